//! The archive of a key-value cluster that grows from two shards to four, while shards fall silent.
//!
//! The shipped uploaders, the recording of layouts, the planner and the stores run here. The moves
//! of rows are a model with the steps and records of the real migration. These properties are
//! checked at random moments:
//!
//! - The latest state has each row on the shard that its map names, and lacks no archived write.
//! - That state is refused only if a source has deleted rows which its target has not archived.
//!   Coordinators of 0.2 allow that, so some runs do. The nearest state then loses no bucket.
//! - Each shard by itself can be read to the end of its archive.
//! - The commits that a second site cannot follow are counted exactly.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::Target;
use outrigger_archive::internals::{
    Archive, ArchiveOptions, ConsistentCut, FollowSource, Inventory, Layout, Maintenance, Plan,
    RowMap, Source, Uploader, restore,
};
use outrigger_cluster::internals::PartitionMap;
use outrigger_kv::internals::{
    BucketMove, Buckets, MapVersion, MemoryStore, MoveStep, MoveToken, Op, OwnershipChange, Rows,
    is_client_write, reconcile,
};
use outrigger_wal::ShardId;
use parking_lot::Mutex;

use super::object_store::{Bucket, Client};
use super::replicas::{CLUSTER, Replica};
use super::scheduler::Scheduler;

const SHARDS: [ShardId; 4] = [ShardId(0), ShardId(1), ShardId(2), ShardId(3)];
const OLD_SHARDS: usize = 2;
const KEYS: u64 = 16;
const STEPS: usize = 250;

type Checked<T = ()> = Result<T, Box<dyn Error>>;

struct Shard {
    replica: Arc<Replica>,
    uploader: Uploader,
    maintenance: Maintenance,
    is_silent: bool,
    /// The end of its archived log.
    archived: u64,
}

/// A client's write. Its value is its index in the history.
struct Commit {
    key: Bytes,
    shard: i32,
    end: u64,
}

/// A step in the move of a bucket.
#[derive(Clone, Copy)]
enum Step {
    Receive,
    Record(MoveStep),
    Release,
    Copy,
    Acquire,
    Delete,
}

const MOVE: [Step; 8] = [
    Step::Receive,
    Step::Record(MoveStep::BeginHandoff),
    Step::Release,
    Step::Copy,
    Step::Record(MoveStep::FinishHandoff),
    Step::Acquire,
    Step::Delete,
    Step::Record(MoveStep::End),
];

struct Expansion<'a> {
    sim: &'a Arc<Scheduler>,
    archive: Archive,
    shards: Vec<Shard>,
    map: Buckets,
    steps: VecDeque<(Step, BucketMove)>,
    /// The newest map that the archive restores; `None` if no deletion waits for that.
    archived_version: Option<MapVersion>,
    history: Vec<Commit>,
    /// A second site that was created before the expansion.
    site: FollowSource,
}

pub(super) fn simulate(sim: &Arc<Scheduler>) -> Result<(), String> {
    let run = || -> Checked {
        let mut expansion = Expansion::begin(sim)?;
        for _ in 0..STEPS {
            expansion.step()?;
        }
        expansion.check()
    };
    run().map_err(|error| format!("in an expansion, at {}: {error}", sim.now().0))
}

fn key(number: u64) -> Bytes {
    number.to_string().into()
}

impl<'a> Expansion<'a> {
    /// Archives a cluster with rows, adds its new shards, and plans the moves.
    fn begin(sim: &'a Arc<Scheduler>) -> Checked<Self> {
        let bucket = Arc::new(Mutex::new(Bucket::default()));
        let client = Client { sim: Arc::clone(sim), bucket, is_faulty: false };
        let archive = Archive::new(Arc::new(client), None);
        archive.begin(CLUSTER)?;

        let shards = SHARDS.map(|shard| Shard {
            replica: Replica::lone_primary(sim, shard),
            uploader: Uploader::new(archive.clone(), ArchiveOptions::default()),
            maintenance: Maintenance::new(archive.clone(), ArchiveOptions::default()),
            is_silent: false,
            archived: 0,
        });

        let mut this = Self {
            sim,
            archive,
            shards: shards.into(),
            map: Buckets::even(&SHARDS[..OLD_SHARDS])?,
            steps: VecDeque::new(),
            archived_version: sim.chance_per_mille(700).then_some(MapVersion::FIRST),
            history: Vec::new(),
            site: FollowSource::default(),
        };

        this.survey()?;
        for _ in 0..4 {
            sim.wait(Duration::from_secs(1));
            this.upload_all()?;
        }
        for number in 0..KEYS {
            this.write(key(number));
        }
        this.upload_all()?;
        this.survey()?;
        this.site = FollowSource::new(&Inventory::read(&this.archive)?.plan(&Target::Latest)?);

        let mut moves = this.map.plan_expansion(&SHARDS)?;
        let count = this.map.count();
        moves.retain(|moving| (0..KEYS).any(|at| count.bucket_of(&key(at)) == moving.bucket));
        this.map.take_step(MoveStep::Begin, &moves, MapVersion::FIRST)?;
        this.steps = moves.iter().flat_map(|moving| MOVE.map(|step| (step, *moving))).collect();
        Ok(this)
    }

    fn step(&mut self) -> Checked {
        let sim = self.sim;
        sim.wait(sim.duration_below(Duration::from_millis(500)));

        let shard = usize::try_from(sim.below(SHARDS.len() as u64))?;
        match sim.below(100) {
            0..25 => self.write(key(sim.below(KEYS))),
            25..55 => self.move_rows()?,
            55..80 => self.upload(shard)?,
            80..90 => self.survey()?,
            90..92 => {
                sim.count("shards that fell silent in an expansion");
                self.shards[shard].is_silent = true;
            }
            92..95 => self.shards[shard].is_silent = false,
            _ => self.check()?,
        }
        Ok(())
    }

    /// Returns the replica of a shard, unless it is silent.
    fn primary(&self, shard: ShardId) -> Option<&Arc<Replica>> {
        let shard = self.shards.get(usize::try_from(shard.0).ok()?)?;
        (!shard.is_silent).then_some(&shard.replica)
    }

    fn write(&mut self, key: Bytes) {
        let shard = self.map.shard_of(&key);
        let Some(primary) = self.primary(shard) else { return };
        if primary.store.bucket_ownership().may_read(&key).is_none() {
            return;
        }

        let value = self.history.len().to_string().into();
        let end = primary.commit_alone(Op::Put { key: key.clone(), value }).lsn;
        self.history.push(Commit { key, shard: shard.0, end });
    }

    /// Takes the next step of the migration, unless a shard is silent or the archive lags.
    fn move_rows(&mut self) -> Checked {
        let Some(&(step, moving)) = self.steps.front() else { return Ok(()) };
        let (Some(source), Some(target)) = (self.primary(moving.from), self.primary(moving.to))
        else {
            return Ok(());
        };

        let map_version = self.map.version().0;
        let token = MoveToken::default();
        let ownership = |change| Op::ChangeOwnership { bucket: moving.bucket.number(), change };
        let mut rows = source.store.rows();
        rows.retain(|(key, _)| self.map.count().bucket_of(key) == moving.bucket);

        match step {
            Step::Record(step) => self.map.take_step(step, &[moving], MapVersion::FIRST)?,
            Step::Receive => {
                target.commit_alone(ownership(OwnershipChange::Receive { token }));
            }
            Step::Release => {
                source.commit_alone(ownership(OwnershipChange::Release { map_version, token }));
            }
            Step::Copy => {
                for (key, value) in rows {
                    target.commit_alone(Op::MoveRow { token, key, value: Some(value) });
                }
            }
            Step::Acquire => {
                target.commit_alone(ownership(OwnershipChange::Acquire { map_version }));
            }
            Step::Delete if self.archived_version.is_some_and(|at| at.0 < map_version) => {
                return Ok(());
            }
            Step::Delete => {
                source.commit_alone(ownership(OwnershipChange::Release { map_version, token }));
                for (key, _) in rows {
                    source.commit_alone(Op::MoveRow { token, key, value: None });
                }
            }
        }
        self.steps.pop_front();
        Ok(())
    }

    fn upload_all(&mut self) -> Checked {
        (0..SHARDS.len()).try_for_each(|shard| self.upload(shard))
    }

    fn upload(&mut self, shard: usize) -> Checked {
        let Shard { replica, uploader, maintenance, is_silent, archived } = &mut self.shards[shard];
        if !*is_silent {
            while uploader.round(&**replica, true)? {}
            maintenance.round(&**replica)?;
            *archived = replica.view().commit.0;
        }
        Ok(())
    }

    /// Records what the coordinator would. The period stays closed, as it does in an expansion.
    fn survey(&mut self) -> Checked {
        let PartitionMap { version, shards, moves, value } = self.map.to_partition_map(0);
        let layout = Layout {
            shards: shards.iter().map(|shard| shard.0).collect(),
            map: Some(RowMap { version, moves, value: value.to_vec() }),
            is_key_value: true,
        };
        let position = |shard: &ShardId| Some((shard.0, self.primary(*shard)?.confirm()?));
        let positions: BTreeMap<_, _> = SHARDS.iter().filter_map(position).collect();

        if !layout.shards.iter().all(|shard| positions.contains_key(shard)) {
            self.archive.record_layout(CLUSTER, 1, &layout, false, None)?;
            return Ok(self.archive.record_positions(CLUSTER, 1, &layout, &positions)?);
        }

        let cut = ConsistentCut { began: self.sim.now(), ended: self.sim.now(), positions };
        self.archive.record_layout(CLUSTER, 1, &layout, false, Some(&cut))?;
        if let Some(archived) = &mut self.archived_version
            && !Inventory::read(&self.archive)?.awaits_first_cut()
        {
            *archived = self.map.version();
        }
        Ok(())
    }

    fn check(&self) -> Checked {
        let archived: BTreeMap<_, _> =
            (0..).zip(self.shards.iter().map(|shard| shard.archived)).collect();

        match self.inventory(false)?.plan(&Target::Latest) {
            Ok(plan) => {
                if Inventory::read(&self.archive)?.plan(&Target::Latest).is_err() {
                    self.sim.count("restores beyond the last cut");
                }
                self.check_rows(&plan, &archived)?;
            }
            Err(error) if self.archived_version.is_some() => return Err(error.into()),
            Err(_) => {
                self.sim.count("restores that stop before a deletion");
                let plan = self.inventory(true)?.plan(&Target::Latest)?;
                let ends = plan.shards.iter().map(|plan| (plan.shard, plan.end.lsn)).collect();
                self.check_rows(&plan, &ends)?;
            }
        }

        for (shard, end) in archived.iter().take(OLD_SHARDS) {
            let mut inventory = self.inventory(false)?;
            inventory.retain_shard(*shard)?;
            let plan = inventory.plan(&Target::Latest)?;
            if !plan.shards.iter().map(|plan| plan.end.lsn).eq([*end]) {
                return Err(format!("shard {shard} cannot be read to LSN {end}").into());
            }
        }

        self.check_site(&archived)
    }

    fn inventory(&self, accepts_nearest: bool) -> Checked<Inventory> {
        let mut inventory = Inventory::for_restore(&self.archive, accepts_nearest)?;
        inventory.reconcile_with(reconcile);
        Ok(inventory)
    }

    /// Checks that the owner of each row has its last write before these ends, or a later one.
    fn check_rows(&self, plan: &Plan, ends: &BTreeMap<i32, u64>) -> Checked {
        let map = PartitionMap::of_layout(&plan.layout).ok_or("the plan has no map")?;
        let map = Buckets::from_partition_map(&map)?;
        let mut stores = BTreeMap::new();
        for plan in &plan.shards {
            let store = restore::into_memory(&self.archive, plan, MemoryStore::from_files)?;
            stores.insert(plan.shard, store);
        }

        for (index, Commit { key, shard, end }) in self.history.iter().enumerate() {
            if ends.get(shard) < Some(end) {
                continue;
            }

            let owner = stores.get(&map.shard_of(key).0).ok_or("an owner is not restored")?;
            let value = owner.get(key)?.ok_or_else(|| format!("the row {key:?} is lost"))?;
            if str::from_utf8(&value)?.parse::<usize>()? < index {
                return Err(format!("the row {key:?} has {value:?}, and not write {index}").into());
            }
        }
        Ok(())
    }

    fn check_site(&self, archived: &BTreeMap<i32, u64>) -> Checked {
        // A promotion takes the site to the last cut that can be restored.
        let inventory = Inventory::read(&self.archive)?;
        let site = self.site.expanded(&inventory)?.unwrap_or_else(|| self.site.clone());
        let reached = inventory.plan_nearest(&Target::Latest)?.shards;

        let is_left_out = |commit: &&Commit| {
            let own = reached.iter().find(|plan| plan.shard == commit.shard);
            own.is_none_or(|plan| plan.end.lsn < commit.end)
                && archived.get(&commit.shard) >= Some(&commit.end)
        };
        let expected = self.history.iter().filter(is_left_out).count() as u64;
        let counted = site.count_unfollowed(&inventory, is_client_write)?;
        if counted != expected {
            return Err(format!("a promotion leaves out {expected} commits, not {counted}").into());
        }

        if counted > 0 {
            self.sim.count("promotions that would leave out commits");
        }
        Ok(())
    }
}
