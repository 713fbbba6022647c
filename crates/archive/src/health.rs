//! Scheduled health checks of an archive.
//!
//! A frequent check lists the objects, and an infrequent check reads all of them. Both record
//! missing and corrupt objects in the archive itself, and the frequent check rereads those objects.
//! Corruption that a listing cannot show is thus remembered across restarts, and a repair is
//! noticed quickly.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::archive::{Archive, name_hash};
use crate::document::{Checked, Flaw, Migrated};
use crate::error::{ArchiveError, Result};
use crate::target::Time;
use crate::verification::{Depth, Verification, check};

const NAME: &str = "health";

/// The pause between two checks of a small archive, in intervals of its uploads.
const CHECK_INTERVALS: f64 = 12.0;
/// The pause grows by one interval for this many objects of a shard, because listing a thousand
/// objects costs as much as one upload.
const OBJECTS_PER_INTERVAL: f64 = 500.0;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct HealthRecord {
    /// Identifies the location at which the archive is written, so that copies can be recognized.
    pub(crate) home: Option<u64>,
    /// The shards that have ever had a manifest. Recreating a missing one would hide the loss of
    /// its history.
    pub(crate) shards: BTreeSet<i32>,
    /// When all objects were last read, and when such a read last found no new loss.
    read_at: Option<Time>,
    read_sound_at: Option<Time>,
    /// The hashes of the names of missing and corrupt objects.
    lost: BTreeSet<u64>,
    /// The subset of those losses that an administrator has accepted.
    accepted: BTreeSet<u64>,
}

impl Migrated for HealthRecord {}

impl Checked for HealthRecord {
    fn check(&self) -> std::result::Result<(), Flaw> {
        Ok(())
    }
}

/// The result of [`Archive::check_health`].
#[derive(Debug)]
pub struct Health {
    /// The missing and corrupt objects whose loss is not accepted, or all of them while `is_broken`
    /// is set.
    pub losses: Vec<ArchiveError>,
    /// The moments that the sound objects restore, the oldest first.
    pub restorable: Vec<RangeInclusive<Time>>,
    /// The shards of the newest layout that have a manifest.
    pub shards: BTreeSet<i32>,
    /// Whether the latest state of a shard is lost, until the requested snapshot is complete.
    pub is_broken: bool,
    /// When every object was last read, and found sound.
    pub read_at: Option<Time>,
    /// The objects of the largest shard, which determine what a check costs.
    pub objects: usize,
}

impl Health {
    /// Returns the pause after a check that took this long, if uploads have this `interval`. It is
    /// short while the archive is damaged, so that a repair shows soon.
    #[must_use]
    pub fn next_check_in(&self, interval: Duration, took: Duration) -> Duration {
        let by_size = interval.mul_f64(self.objects as f64 / OBJECTS_PER_INTERVAL);
        let pause = if self.is_broken {
            MIN_PAUSE + took
        } else if self.losses.is_empty() {
            interval.mul_f64(CHECK_INTERVALS) + by_size
        } else {
            MIN_PAUSE + took + by_size
        };
        pause.min(MAX_PAUSE)
    }
}

impl Verification {
    /// Returns the hashes of the lost objects' names. Manifests are left out, because their writers
    /// repair them or report that they cannot.
    pub fn lost(&self) -> impl Iterator<Item = u64> {
        let names = self.findings.iter().filter_map(ArchiveError::object);
        names.filter(|name| self.sound.lost.iter().all(|manifest| manifest != name)).map(name_hash)
    }
}

impl Archive {
    pub(crate) fn health(&self) -> Result<HealthRecord> {
        Ok(self.read_manifest(NAME)?.unwrap_or_default())
    }

    pub(crate) fn change_health(&self, change: impl Fn(&mut HealthRecord)) -> Result<HealthRecord> {
        self.update(NAME, |found| {
            let mut record = found.unwrap_or_default();
            change(&mut record);
            Ok(record)
        })
    }

    /// Checks that every needed object exists and has its size, and asks for a snapshot of each
    /// shard whose latest state is lost. Only the owner of the archive may call this.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn check_health(&self) -> Result<Health> {
        // Nothing is written where the archive is missing.
        self.cluster_manifest()?;

        let before = self.mark_home()?;
        let depth = Depth::Existence { suspects: &before.lost };
        let mut found = check(self, depth, &mut BTreeSet::new(), &mut |_| {})?;
        let lost: BTreeSet<_> = found.lost().collect();
        let has_new_shard = found.sound.shards.keys().any(|shard| !before.shards.contains(shard));

        // Errors of the writes below are ignored, because a store that takes no writes must not
        // hide a loss. The next check repeats them.
        if lost != before.lost || has_new_shard {
            drop(self.change_health(|record| {
                record.shards.extend(found.sound.shards.keys());
                record.lost.retain(|hash| !before.lost.contains(hash));
                record.lost.extend(&lost);
                record.accepted.retain(|hash| record.lost.contains(hash));
            }));
        }
        for manifest in found.sound.shards.values() {
            if found.broken.contains(&manifest.shard) && !manifest.wants_snapshot {
                // If this fails, the next check finds the shard still broken and asks again.
                drop(self.request_snapshot(manifest.shard));
            }
        }
        let reported = if found.broken.is_empty() { &lost - &before.accepted } else { lost };
        found.findings.retain(|finding| {
            finding.object().is_some_and(|name| reported.contains(&name_hash(name)))
        });
        Ok(Health {
            losses: found.findings,
            restorable: found.sound.restorable(),
            shards: found.sound.present_shards().map(|manifest| manifest.shard).collect(),
            is_broken: !found.broken.is_empty(),
            read_at: before.read_sound_at,
            objects: found.listed,
        })
    }

    /// Reads every object if that was not done within `interval`, and leaves the findings to
    /// [`Self::check_health`]. Returns the time until it is due again.
    ///
    /// # Errors
    /// The archive cannot be read. A call with the same `done` continues.
    pub fn read_back(
        &self,
        now: Time,
        interval: Duration,
        done: &mut BTreeSet<u64>,
    ) -> Result<Duration> {
        if let Some(read_at) = self.health()?.read_at
            && read_at <= now
            && now.since(read_at) < interval
        {
            return Ok(interval - now.since(read_at));
        }

        let lost: BTreeSet<_> = check(self, Depth::Contents, done, &mut |_| {})?.lost().collect();
        self.change_health(|record| {
            record.lost.extend(&lost);
            record.read_at = Some(now);
            if lost.is_subset(&record.accepted) {
                record.read_sound_at = Some(now);
            }
        })?;
        Ok(interval)
    }

    /// Makes [`Self::check_health`] read these objects of [`Verification::lost`].
    ///
    /// # Errors
    /// The record cannot be replaced.
    pub fn suspect(&self, lost: &[u64]) -> Result<()> {
        self.change_health(|record| record.lost.extend(lost))?;
        Ok(())
    }

    /// Stops [`Self::check_health`] from reporting the losses that it has found so far.
    ///
    /// # Errors
    /// The record cannot be replaced.
    pub fn accept_losses(&self) -> Result<()> {
        self.change_health(|record| record.accepted.clone_from(&record.lost))?;
        Ok(())
    }
}
