//! The properties of an archive, checked at random moments between any two requests.
//!
//! - Every object that a manifest names exists and is sound.
//! - A restore yields the state that the shard had at its position.
//! - A restore to a time has all earlier commits, and no later one.
//! - A restorable moment stays so within the retention, and a restore point until it is deleted.
//! - Once the faults are over, the archive gets every commit.

use std::error::Error;
use std::ops::RangeInclusive;

use outrigger_archive::internals::{
    Archive, Inventory, Position, RestorePoint, Source, restore, verify,
};
use outrigger_archive::{ArchiveError, Target, Time};
use outrigger_kv::internals::MemoryStore;

use super::KEEP;
use super::replicas::{Shard, fingerprint};
use super::scheduler::Scheduler;

type Checked<T> = Result<T, Box<dyn Error>>;

pub(super) struct Checker {
    archive: Archive,
    /// The times that could be restored at the last check.
    restorable: Vec<RangeInclusive<Time>>,
}

impl Checker {
    pub(super) const fn new(archive: Archive) -> Self {
        Self { archive, restorable: Vec::new() }
    }

    pub(super) fn check(
        &mut self,
        sim: &Scheduler,
        shard: &Shard,
        points: &[RestorePoint],
    ) -> Result<(), String> {
        self.check_all(sim, shard, points).map_err(|error| format!("at {}: {error}", sim.now().0))
    }

    fn check_all(
        &mut self,
        sim: &Scheduler,
        shard: &Shard,
        points: &[RestorePoint],
    ) -> Checked<()> {
        // The first manifest and its copy may not be written yet.
        let manifests = ["shards/0/manifest", "shards/0/manifest-copy"];
        for finding in verify(&self.archive, &mut |_| {})?.findings {
            match &finding {
                ArchiveError::Corrupt { object, .. } if manifests.contains(&&**object) => {}
                _ => return Err(finding.into()),
            }
        }

        let inventory = Inventory::read(&self.archive)?;
        let before = std::mem::replace(&mut self.restorable, inventory.restorable());
        let horizon = Time(sim.now().0.saturating_sub(KEEP.as_micros().try_into()?));
        for (from, to) in before.iter().map(|range| (horizon.max(*range.start()), *range.end())) {
            if from <= to
                && !self.restorable.iter().any(|range| range.contains(&from) && range.contains(&to))
            {
                return Err(format!(
                    "{from:?} to {to:?} was restorable, and now only {:?} is",
                    self.restorable
                )
                .into());
            }
        }

        for range in &self.restorable {
            sim.count("restores of a time");
            let time = Time(range.start().0 + sim.below(range.end().0 - range.start().0 + 1));
            self.restore(&inventory, shard, &Target::Time(time))?;
        }

        if !self.restorable.is_empty() {
            sim.count("restores of the latest state");
            self.restore(&inventory, shard, &Target::Latest)?;
        }

        for point in points {
            if !sim.chance_per_mille(300) {
                continue;
            }

            sim.count("restores of a point");
            let restored = self.restore(&inventory, shard, &Target::Name(point.name.clone()))?;
            if point.cut.positions.get(&0) != Some(&restored) {
                return Err(format!("the restore point {} has moved", point.name).into());
            }
        }

        Ok(())
    }

    pub(super) fn check_complete(&self, shard: &Shard) -> Result<(), String> {
        let inventory = Inventory::read(&self.archive).map_err(|error| error.to_string())?;
        match (self.restore(&inventory, shard, &Target::Latest), shard.primary().confirm()) {
            (Ok(end), Some(commit)) if end == commit => Ok(()),
            (end, commit) => Err(format!(
                "without faults, the archive stays at {end:?}, and the commits end at {commit:?}"
            )),
        }
    }

    fn restore(&self, inventory: &Inventory, shard: &Shard, target: &Target) -> Checked<Position> {
        let plan = inventory.plan(target)?;
        let end = plan.shards[0].end;
        let store = restore::into_memory(&self.archive, &plan.shards[0], MemoryStore::from_files)?;

        let (committed, hash) =
            shard.history.get(&end).ok_or("the restored position was never committed")?;

        // Once commits have been lost the history is a tree, so the next entry may be on another
        // branch.
        let next = if shard.accepts_losses { None } else { shard.history.range(end..).nth(1) };
        let problem = if hash.is_none() || *hash != fingerprint(&store) {
            "has a state that the shard never had there"
        } else if matches!(target, Target::Time(time) if committed > time) {
            "has a later commit"
        } else if next.is_some_and(|(_, (committed, _))| *committed < plan.time) {
            "lacks a commit before the time that it reports"
        } else {
            return Ok(end);
        };
        Err(format!("the restore of {target:?} at {end:?} {problem}").into())
    }
}
