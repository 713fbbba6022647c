//! Test fixture: a fake replica with a manual clock, and an in-memory archive.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::internals::Replay;
use outrigger_replica::{Identity, PairStore, StateStore, StoreError};
use outrigger_wal::internals::format::EpochBegin;
use outrigger_wal::{
    Block, BlockBuilder, ClusterId, Epoch, InstanceId, Lsn, Record, RecordFlag, Seal, ShardId,
};
use parking_lot::Mutex;

use crate::error::Result;
use crate::internals::*;
use crate::*;

pub(super) const fn time(seconds: u64) -> Time {
    Time(seconds * 1_000_000)
}

pub(super) fn open_store(dir: &Path) -> std::result::Result<Arc<dyn StateStore>, StoreError> {
    Ok(Arc::new(PairStore::open(dir)?))
}

/// Returns a store that has only this row at an LSN.
pub(super) fn store_with(key: &str, value: &[u8], at: Position) -> PairStore {
    let body = PairStore::record(key, value);
    let record = Record { lsn: Lsn::ZERO, end: Lsn(at.lsn), flag: RecordFlag::Record, body };

    let store = PairStore::default();
    store.apply(&[record]).unwrap();
    store
}

type Hook = Box<dyn FnMut(&str) -> Result<()> + Send>;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: Mutex<BTreeMap<String, Bytes>>,
    pub(super) writes: Mutex<Vec<(String, Bytes, Condition)>>,
    pub(super) place: Mutex<Option<u64>>,
    pub(super) denies_deletion: bool,
    /// Whether releasing the reserve ends all refusals.
    pub(super) has_reserve: bool,
    /// Reads are denied for names that contain this.
    pub(super) unreadable: Mutex<Option<&'static str>>,
    /// The objects in cold storage.
    pub(super) cold: Mutex<Vec<String>>,
    /// Whether a write that expects a version always fails, as on some stores.
    pub(super) refuses_versions: bool,
    pub(super) before_write: Mutex<Option<Hook>>,
}

impl Bucket {
    /// Runs `hook` before each write, except those of the hook itself.
    pub(super) fn set_hook(&self, hook: impl FnMut(&str) -> Result<()> + Send + 'static) {
        *self.before_write.lock() = Some(Box::new(hook));
    }

    pub(super) fn refuse(&self, part: &'static str) {
        let full = || ArchiveError::Unavailable("full".to_owned());
        self.set_hook(move |name| if name.contains(part) { Err(full()) } else { Ok(()) });
    }

    pub(super) fn names(&self, part: &str) -> Vec<String> {
        self.objects.lock().keys().filter(|name| name.contains(part)).cloned().collect()
    }
}

fn version(bytes: &Bytes) -> Version {
    Version { tag: Some(xxhash_rust::xxh3::xxh3_64(bytes).to_string()), generation: None }
}

impl Objects for Bucket {
    fn write(&self, name: &str, bytes: Bytes, condition: Condition) -> Result<bool> {
        let mut hook = self.before_write.lock().take();
        let allowed = match &mut hook {
            Some(hook) => hook(name),
            None => Ok(()),
        };
        *self.before_write.lock() = hook;
        allowed?;

        let mut objects = self.objects.lock();
        let found = objects.get(name).map(version).map_or(Condition::Absent, Condition::Unchanged);
        let is_refused = self.refuses_versions && matches!(condition, Condition::Unchanged(_));
        let holds = (condition == Condition::Always || condition == found) && !is_refused;
        if holds {
            objects.insert(name.to_owned(), bytes.clone());
        }
        self.writes.lock().push((name.to_owned(), bytes, condition));
        Ok(holds)
    }

    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>> {
        if self.unreadable.lock().is_some_and(|part| name.contains(part)) {
            return Err(ArchiveError::Unavailable("denied".to_owned()));
        }
        if !self.find_cold(&[name])?.is_empty() {
            return Err(ArchiveError::Cold { object: name.to_owned() });
        }
        Ok(self.objects.lock().get(name).map(|bytes| (bytes.clone(), version(bytes))))
    }

    fn find_cold<'a>(&self, names: &[&'a str]) -> Result<Vec<&'a str>> {
        let cold = self.cold.lock();
        Ok(names.iter().copied().filter(|name| cold.iter().any(|cold| cold == name)).collect())
    }

    fn list(&self, directory: &str, found: &mut dyn FnMut(Listed)) -> Result<()> {
        for (name, bytes) in self.objects.lock().iter() {
            if name.starts_with(directory) {
                let written_at =
                    self.writes.lock().iter().position(|(written, ..)| written == name);
                let written_at = written_at.unwrap_or(0) as i64;
                found(Listed { name: name.clone(), bytes: bytes.len() as u64, written_at });
            }
        }
        Ok(())
    }

    fn delete(&self, names: Vec<String>) -> Result<()> {
        if self.denies_deletion {
            return Err(ArchiveError::Unavailable("denied".to_owned()));
        }
        self.objects.lock().retain(|name, _| !names.contains(name));
        Ok(())
    }

    fn release_reserve(&self) -> bool {
        if self.has_reserve {
            self.set_hook(|_| Ok(()));
        }
        self.has_reserve
    }

    fn place(&self) -> Option<u64> {
        *self.place.lock()
    }
}

#[derive(Default)]
pub(super) struct Replica {
    pub(super) cluster: ClusterId,
    shard: ShardId,
    pub(super) log: outrigger_wal::LogId,
    pub(super) is_mirror: bool,
    pub(super) has_mirror: bool,
    pub(super) accepted_loss_epoch: u64,
    pub(super) store: PairStore,
    pub(super) log_start: Lsn,
    pub(super) fuzzy_until: Lsn,
    pub(super) padding_bytes: usize,
    now: Time,
    blocks: Vec<(Epoch, Block)>,
}

impl Replica {
    /// Commits a row, or the first block of this epoch.
    pub(super) fn commit(&mut self, number: u64, seconds: u64) {
        let epoch = Epoch { number, nonce: 7 + self.log.0 };
        let log = self.identity().log;
        let last =
            self.blocks.last().map(|(epoch, block)| (*epoch, block.end(), block.hash_after()));
        let (previous, lsn, hash_before) = last.unwrap_or_default();
        let sealed_micros = time(seconds).0;
        let seal =
            Seal { log, lsn, epoch: number, hash_before, durable: lsn, commit: lsn, sealed_micros };
        let block = if previous == epoch {
            let value = seconds.to_string() + &" ".repeat(self.padding_bytes);
            let mut builder = BlockBuilder::new();
            builder.push(&PairStore::record("key", value), RecordFlag::Record);
            builder.seal(&seal)
        } else {
            let begin = EpochBegin { epoch, instance: InstanceId(1), from: lsn, previous };
            Block::epoch_begin(&begin, &seal)
        };
        self.push((epoch, block));
    }

    pub(super) fn catch_up(&mut self, other: &Self) {
        other.blocks[self.blocks.len()..].iter().for_each(|block| self.push(block.clone()));
    }

    fn push(&mut self, (epoch, block): (Epoch, Block)) {
        assert!(Replay::new().apply(&self.store, std::slice::from_ref(&block)).is_ok());
        self.blocks.push((epoch, block));
    }

    pub(super) fn end(&self) -> Position {
        self.position(self.view().commit).unwrap()
    }
}

impl Source for Replica {
    fn identity(&self) -> Identity {
        let instance = InstanceId(1 + u128::from(self.is_mirror));
        let Self { cluster, shard, log, .. } = *self;
        Identity { cluster, shard, log, instance, ..Identity::default() }
    }

    fn now(&self) -> Time {
        self.now
    }

    fn view(&self) -> View {
        View {
            start: self.log_start,
            commit: self.blocks.last().map_or(Lsn::ZERO, |(_, block)| block.end()),
            fuzzy_until: self.fuzzy_until,
            is_preferred: !self.has_mirror,
            accepted_loss_epoch: self.accepted_loss_epoch,
        }
    }

    fn position(&self, lsn: Lsn) -> Option<Position> {
        self.blocks
            .iter()
            .rfind(|(_, block)| block.lsn() < lsn)
            .map(|(epoch, _)| Position::new(*epoch, lsn))
    }

    fn confirm(&self) -> Option<Position> {
        (!self.is_mirror).then(|| self.end())
    }

    fn blocks(&self, from: Lsn, to: Lsn) -> Result<Vec<Block>> {
        let all = self.blocks.iter().map(|(_, block)| block);
        Ok(all.filter(|block| block.lsn() >= from && block.end() <= to).cloned().collect())
    }

    fn retain(&self, _: Lsn) {}

    fn store(&self) -> &dyn StateStore {
        &self.store
    }
}

pub(super) struct Site {
    pub(super) bucket: Arc<Bucket>,
    pub(super) archive: Archive,
    pub(super) replica: Replica,
    pub(super) uploader: Uploader,
    pub(super) maintenance: Maintenance,
}

impl Site {
    /// Returns a primary whose archive is restorable from second 1,000 to second 1,005.
    pub(super) fn new() -> Self {
        Self::with_options(ArchiveOptions::default())
    }

    /// As [`Self::new`]. It takes a snapshot after each commit, and keeps 600 s.
    pub(super) fn brief() -> Self {
        let keep = Duration::from_secs(600);
        Self::with_options(ArchiveOptions { keep, snapshot_bytes: 1, ..ArchiveOptions::default() })
    }

    pub(super) fn with_options(options: ArchiveOptions) -> Self {
        Self::in_bucket(Bucket::default(), options)
    }

    pub(super) fn in_bucket(bucket: Bucket, options: ArchiveOptions) -> Self {
        let mut site = Self::open(Arc::new(bucket), options);
        site.archive.claim(ClusterId(0), 0).unwrap();
        site.write([1000]);
        site.round(1005).unwrap();
        site
    }

    fn open(bucket: Arc<Bucket>, options: ArchiveOptions) -> Self {
        let archive = Archive::new(Arc::<Bucket>::clone(&bucket), None);
        let uploader = Uploader::new(archive.clone(), options.clone());
        let maintenance = Maintenance::new(archive.clone(), options);
        Self { bucket, archive, replica: Replica::default(), uploader, maintenance }
    }

    /// Commits and archives a row at each of these seconds.
    pub(super) fn write(&mut self, seconds: impl IntoIterator<Item = u64>) {
        for at in seconds {
            self.replica.commit(1, at);
            self.round(at).unwrap();
        }
    }

    pub(super) fn round(&mut self, seconds: u64) -> Result<()> {
        self.replica.now = time(seconds);
        let is_urgent = false;
        let mut uploaded = Ok(true);
        while matches!(uploaded, Ok(true)) {
            uploaded = self.uploader.round(&self.replica, is_urgent);
        }
        let maintained = self.maintenance.round(&self.replica);
        uploaded?;
        maintained?;
        Ok(())
    }

    /// Returns a process on a copy of the disks, with the same archive.
    pub(super) fn copy(&self) -> Self {
        let mut copy = Self::open(Arc::clone(&self.bucket), ArchiveOptions::default());
        copy.replica.catch_up(&self.replica);
        copy
    }

    /// Returns the empty primary of another shard, with the same archive.
    pub(super) fn other_shard(&self, shard: i32) -> Self {
        let mut other = Self::open(Arc::clone(&self.bucket), ArchiveOptions::default());
        other.replica.shard = ShardId(shard);
        other
    }

    pub(super) fn inventory(&self) -> Inventory {
        Inventory::read(&self.archive).unwrap()
    }

    pub(super) fn restorable(&self) -> Vec<RangeInclusive<Time>> {
        self.inventory().restorable()
    }

    pub(super) fn latest(&self) -> Position {
        self.inventory().plan(&Target::Latest).unwrap().shards[0].end
    }

    /// Returns a restore point at the end of the log.
    pub(super) fn point(&self, name: &str) -> RestorePoint {
        let now = self.replica.now;
        let positions = [(0, self.replica.end())].into();
        let layout = Layout { shards: [0].into(), ..Layout::default() };
        RestorePoint {
            name: name.to_owned(),
            layout,
            cut: ConsistentCut { began: now, ended: now, positions },
        }
    }
}
