//! Test support: a primary and the directory of a replica, in memory. The process that uses the
//! directory can be killed at any operation.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "test support: each test binary uses a part of it"
)]

pub mod directory;
mod file_store;
mod killable_disk;
mod memory_files;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use outrigger_net::ConfigVersion;
use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{
    BackupGrant, BackupRefused, ControlFile, Fingerprint, FingerprintRound, ListedFile, LogCheck,
    LogSource, OldStore, RebuildAction, RebuildError, RebuildPlan, RebuildTarget, ReplicaSummary,
    Room, Rules, StagedFiles, Staging, TransferRequest, TransferResponse, TransferServer,
    TransferSource, UnrepairedRange, recover_log,
};
use outrigger_replica::{Identity, PairStore, ReplicaError, StateStore, StoreError};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, Log, VerifyOptions, create, recover, verify};
use outrigger_wal::{
    Block, ClusterId, Dir, DiskError, Epoch, FileId, InstanceId, LogId, LogOptions, Lsn, Micros,
    ShardId,
};

pub use file_store::FileStore;
pub use killable_disk::{Fuse, KillableDisk};
use memory_files::{MemoryFiles, SharedFiles};

pub const SEGMENT: u64 = 1 << 20;
pub const PRIMARY: InstanceId = InstanceId(10);
pub const REPLICA: InstanceId = InstanceId(20);
pub const CONNECTION: ConnectionId = ConnectionId(1);

pub const fn identity(instance: InstanceId) -> Identity {
    Identity {
        cluster: ClusterId(1),
        shard: ShardId(2),
        instance,
        log: LogId(4),
        segment_bytes: SEGMENT,
    }
}

/// A primary: its log, its store, and all blocks that it has sealed.
pub struct Primary {
    pub disk: MemoryDisk,
    pub log: Log,
    pub store: Arc<PairStore>,
    /// The same state on disk, for backups as files.
    pub files: Option<FileStore>,
    pub blocks: Vec<Block>,
    /// The state at each LSN where a snapshot was taken.
    pub states: BTreeMap<Lsn, BTreeMap<Bytes, Bytes>>,
    pub held: BTreeMap<InstanceId, Lsn>,
    /// Bytes of state and log that were sent to each replica.
    pub given: BTreeMap<InstanceId, u64>,
    pub refuses: Option<BackupRefused>,
    /// Why its store is known to be corrupt.
    pub corruption: Option<String>,
    /// Start of the log, as it is reported.
    pub start: Lsn,
    /// The LSN from which it keeps the log for readers.
    pub readers_need: Lsn,
    pub corrupt_ranges: Vec<UnrepairedRange>,
    pub version: ConfigVersion,
}

impl Primary {
    pub fn new(epoch: u64) -> Self {
        let mut disk = MemoryDisk::new();
        let Identity { log, shard, segment_bytes, .. } = identity(PRIMARY);
        create(&mut disk, &CreateOptions::new(log, shard, segment_bytes)).unwrap();
        Self::open(disk, Arc::new(PairStore::default()), epoch)
    }

    /// Continues with a log and a store, in an epoch of its own.
    pub fn open(mut disk: MemoryDisk, store: Arc<PairStore>, epoch: u64) -> Self {
        let control = ControlFile { identity: identity(PRIMARY), ..ControlFile::default() };
        let recovered = recover(&mut disk, &control.recover_options(Lsn::ZERO)).unwrap();
        let mut log = Log::new(recovered.unwrap(), LogOptions::default(), OpId(0));
        log.begin_epoch(Epoch { number: epoch, nonce: u128::from(epoch) + 100 }, PRIMARY).unwrap();

        let mut primary = Self {
            disk,
            log,
            store,
            files: None,
            blocks: Vec::new(),
            states: BTreeMap::new(),
            held: BTreeMap::new(),
            given: BTreeMap::new(),
            refuses: None,
            corruption: None,
            start: Lsn::ZERO,
            readers_need: Lsn(u64::MAX),
            corrupt_ranges: Vec::new(),
            version: ConfigVersion(5),
        };
        primary.pump();
        primary
    }

    pub fn put(&mut self, key: &str, value: &[u8]) {
        assert!(self.log.appender().append(&PairStore::record(key, value)).is_ok());
        self.pump();
    }

    /// Changes the value of a row and keeps its length, so that the other rows stay in their place.
    pub fn change(&mut self, key: &str) {
        let old = self.store.get(key.as_bytes()).unwrap();
        self.put(key, &old.iter().map(|byte| byte.wrapping_add(1)).collect::<Vec<_>>());
    }

    /// Seals pending records, makes them durable, commits and applies them.
    fn pump(&mut self) {
        let mut sealed = Vec::new();
        let mut out = Vec::new();
        self.log.poll(Micros(0), &mut sealed, &mut out);

        while !out.is_empty() {
            for (op, io) in std::mem::take(&mut out) {
                let result = self.disk.blocking().run(io);
                assert!(self.log.complete(Micros(0), op, &result, &mut out));
            }
            self.log.poll(Micros(0), &mut sealed, &mut out);
        }

        self.log.set_commit(self.log.durable());
        for block in &sealed {
            apply(&*self.store, block);
            if let Some(files) = &self.files {
                apply(files, block);
            }
        }
        self.blocks.append(&mut sealed);
    }

    /// Also stores the state on disk in this directory, for backups as files.
    pub fn with_files(mut self, dir: &Path) -> Self {
        let files = FileStore::open(dir).unwrap();
        for block in &self.blocks {
            apply(&files, block);
        }
        self.files = Some(files);
        self
    }

    /// Writes many rows, and some large ones, so that the log has several segments.
    pub fn fill(&mut self, rows: u32) {
        for row in 0..rows {
            self.put(&format!("row-{row:05}"), format!("value {row} {:0100}", row).as_bytes());
        }
        for row in 0..6_u8 {
            self.put(&format!("wide-{row}"), &[row; 250_000]);
        }
    }
}

pub fn files_of(store: &PairStore) -> BTreeMap<String, Bytes> {
    store.snapshot().unwrap().into_memory().unwrap()
}

pub fn apply(store: &dyn StateStore, block: &Block) {
    let records: Vec<_> = block.records().unwrap().map(Result::unwrap).collect();
    store.apply(&records).unwrap();
    store.advance(block.end());
}

impl TransferSource for Primary {
    fn grant(&mut self, _: InstanceId) -> Result<BackupGrant, BackupRefused> {
        if let Some(error) = &self.refuses {
            return Err(error.clone());
        }

        Ok(BackupGrant {
            primary: InstanceId::default(),
            epoch: self.log.epoch(),
            version: self.version,
            coordinator_epoch: 1,
            commit: self.log.commit(),
            log_end: self.log.commit(),
            readers_need: self.readers_need,
            epochs: self.log.epochs().to_vec(),
        })
    }

    fn store(&mut self) -> &dyn StateStore {
        let at = self.store.applied();
        self.states.entry(at).or_insert_with(|| self.store.pairs());
        self.files.as_ref().map_or(&*self.store as _, |files| files as _)
    }

    fn store_corruption(&self) -> Option<String> {
        self.corruption.clone()
    }

    fn corrupt_ranges(&self) -> Vec<UnrepairedRange> {
        self.corrupt_ranges.clone()
    }

    /// The stores of these tests stand still while they are compared, so they need no mark.
    fn request_fingerprints(&mut self) -> Result<Lsn, ReplicaError> {
        Ok(self.store.applied())
    }

    fn fingerprint_round(&self) -> FingerprintRound {
        let own = Fingerprint::Taken(self.store.fingerprint().unwrap().unwrap().run().unwrap());
        FingerprintRound { at: self.store.applied(), own, ..FingerprintRound::default() }
    }

    fn retain_log(&mut self, replica: InstanceId, from: Option<Lsn>) -> Lsn {
        match from {
            Some(from) => self.held.insert(replica, from),
            None => self.held.remove(&replica),
        };
        self.log.start()
    }

    fn count_sent(&mut self, replica: InstanceId, bytes: u64) {
        *self.given.entry(replica).or_default() += bytes;
    }
}

impl LogSource for Primary {
    fn summary(&self) -> ReplicaSummary {
        ReplicaSummary {
            log: identity(PRIMARY).log,
            segment_bytes: SEGMENT,
            is_primary: true,
            start: self.start,
            durable: self.log.durable(),
            commit: self.log.commit(),
            applied: self.store.applied(),
            last_join: None,
        }
    }

    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        self.disk.blocking().read(file, at, len)
    }
}

/// The directory of a replica.
pub struct Directory {
    pub home: KillableDisk,
    pub made: KillableDisk,
    pub aside: MemoryDisk,
    pub store: Option<Arc<PairStore>>,
    pub made_store: Option<Arc<PairStore>>,
    pub aside_store: Option<Arc<PairStore>>,
    pub made_files: SharedFiles,
    pub old_store_is_corrupt: bool,
    pub room_bytes: Arc<AtomicU64>,
}

impl Default for Directory {
    fn default() -> Self {
        let killable = || KillableDisk {
            disk: MemoryDisk::new(),
            fuse: Fuse::of(i64::MAX),
            refused: Vec::new(),
        };

        Self {
            home: killable(),
            made: killable(),
            aside: MemoryDisk::new(),
            store: None,
            made_store: None,
            aside_store: None,
            made_files: SharedFiles::default(),
            old_store_is_corrupt: false,
            room_bytes: Arc::new(AtomicU64::new(u64::MAX)),
        }
    }
}

fn files(disk: &mut MemoryDisk) -> Vec<FileId> {
    let mut found = disk.blocking().list(Dir::Instance).unwrap().0;
    found.retain(|file| matches!(file, FileId::Control(_)));
    found.extend(disk.blocking().list(Dir::Log).unwrap().0);
    found
}

fn move_file(from: &mut MemoryDisk, to: &mut MemoryDisk, file: FileId) {
    let len = from.blocking().len(file).unwrap().unwrap();
    let bytes = from.blocking().read(file, 0, u32::try_from(len).unwrap()).unwrap();
    let mut to = to.blocking();
    to.run(DiskOp::Create(file)).unwrap();
    to.run(DiskOp::Write { file, at: 0, parts: vec![bytes], dsync: true }).unwrap();
    from.blocking().remove(file).unwrap();
}

impl Directory {
    pub fn with_fuse(&mut self, fuse: &Fuse) {
        self.home.fuse = fuse.clone();
        self.made.fuse = fuse.clone();
    }

    /// Returns a replica with the current state of a primary. It was told that it is in sync.
    pub fn replica_of(primary: &mut Primary) -> Self {
        let mut directory = Self::default();
        let mut disk = directory.home.disk.clone();
        for file in primary.disk.clone().blocking().list(Dir::Log).unwrap().0 {
            let len = primary.disk.blocking().len(file).unwrap().unwrap();
            let len = u32::try_from(len).unwrap();
            let bytes = primary.disk.blocking().read(file, 0, len).unwrap();
            disk.blocking().run(DiskOp::Create(file)).unwrap();
            let write = DiskOp::Write { file, at: 0, parts: vec![bytes], dsync: true };
            disk.blocking().run(write).unwrap();
        }

        let store = Arc::new(PairStore::default());
        for block in &primary.blocks {
            apply(&*store, block);
        }

        store.checkpoint().unwrap();
        directory.store = Some(store);
        let epoch = primary.log.epoch();
        let mark = outrigger_wal::DurableMark { epoch: epoch.number, lsn: primary.log.durable() };
        let control = ControlFile {
            identity: identity(REPLICA),
            epoch,
            version: ConfigVersion(4),
            durable: mark,
            commit: mark,
            has_joined: true,
            epochs: primary.log.epochs().to_vec(),
            ..ControlFile::default()
        };
        control.create(&mut disk.blocking()).unwrap();
        directory
    }

    pub fn is_unfinished(&self) -> bool {
        self.home.disk.clone().blocking().len(FileId::Rebuild).unwrap().is_some()
    }

    pub fn has_control(&self) -> bool {
        self.home.disk.clone().blocking().len(FileId::Control(0)).unwrap().is_some()
    }

    pub fn control(&self) -> ControlFile {
        ControlFile::read(&mut self.home.disk.clone().blocking()).unwrap().1
    }
}

impl Staging for Directory {
    fn instance_dir(&mut self) -> &mut dyn Disk {
        &mut self.home
    }

    fn staging_dir(&mut self) -> &mut dyn Disk {
        &mut self.made
    }

    fn old_store(&mut self, control: Option<&ControlFile>) -> OldStore {
        OldStore::of(&mut self.home, control, self.store.is_some())
    }

    fn reset(&mut self) -> Result<(), DiskError> {
        self.home.fuse.consume()?;
        self.made.disk = MemoryDisk::new();
        self.made_store = None;
        self.aside = MemoryDisk::new();
        self.aside_store = None;
        Ok(())
    }

    fn stage_files(&mut self, files: &[ListedFile]) -> Result<Box<dyn StagedFiles>, StoreError> {
        let fuse = self.home.fuse.clone();
        fuse.consume().map_err(StoreError::other)?;
        self.made_files.lock().retain(|name, bytes| {
            let Some(file) = files.iter().find(|file| file.name == *name) else { return false };
            bytes.truncate(file.bytes.try_into().unwrap());
            true
        });

        let mut old = self.store.as_deref().map(files_of).unwrap_or_default();
        if self.old_store_is_corrupt {
            for file in old.values_mut() {
                *file = [b"corrupt", &file[7..]].concat().into();
            }
        }

        let staged = Arc::clone(&self.made_files);
        Ok(Box::new(MemoryFiles { staged, old, fuse, checked: BTreeMap::new() }))
    }

    fn open_staged_store(&mut self) -> Result<Arc<dyn StateStore>, StoreError> {
        self.home.fuse.consume().map_err(StoreError::other)?;
        let files = self.made_files.lock().clone();
        let files = files.into_iter().map(|(name, bytes)| (name, bytes.into())).collect();
        let store = Arc::new(PairStore::from_files(&files)?);
        self.made_store = Some(Arc::clone(&store));
        Ok(store)
    }

    fn room(&mut self) -> Option<Room> {
        Some(Room::Shared(self.room_bytes.load(Ordering::Relaxed)))
    }

    fn install_next(&mut self) -> Result<bool, DiskError> {
        self.home.fuse.consume()?;
        let mut home = self.home.disk.clone();
        let mut made = self.made.disk.clone();

        // As in a real directory, the missing parts show what is left to do.
        let new = files(&mut made);
        if let Some(store) = self.made_store.take() {
            self.aside_store = self.store.replace(store);
            return Ok(true);
        }

        let old = files(&mut home);
        let nothing_placed = self.aside.blocking().list(Dir::Instance).unwrap().0.is_empty()
            && self.aside.blocking().list(Dir::Log).unwrap().0.is_empty()
            && !old.iter().any(|file| !new.contains(file) && matches!(file, FileId::Control(_)));
        if nothing_placed && !new.is_empty() && !old.is_empty() && self.control_is_old() {
            for file in old {
                move_file(&mut home, &mut self.aside, file);
            }
            return Ok(true);
        }

        let Some(file) = new.first().copied() else { return Ok(false) };
        move_file(&mut made, &mut home, file);
        Ok(true)
    }

    fn clean_up(&mut self, keep_old: bool) -> Result<(), DiskError> {
        self.home.fuse.consume()?;
        self.made.disk = MemoryDisk::new();
        self.made_files = SharedFiles::default();
        if !keep_old {
            self.aside = MemoryDisk::new();
            self.aside_store = None;
        }
        Ok(())
    }
}

impl Directory {
    /// Returns whether no part of the new log and control file is installed yet.
    fn control_is_old(&self) -> bool {
        let made = files(&mut self.made.disk.clone());
        made.contains(&FileId::Control(0)) && made.contains(&FileId::Control(1))
    }
}

/// Carries requests to a source, and its responses back.
pub struct Wire {
    pub source: TransferServer,
    pub now: Micros,
    /// Number of requests so far, by name. A chunk whose bytes were not sent counts as a "hash".
    pub asked: BTreeMap<&'static str, u32>,
    pub moved_bytes: u64,
}

impl Wire {
    pub fn new(seed: u64) -> Self {
        let source = TransferServer::new(identity(PRIMARY), seed, 0);
        Self { source, now: Micros(0), asked: BTreeMap::new(), moved_bytes: 0 }
    }

    pub fn carry(&mut self, primary: &mut Primary, request: TransferRequest) -> Bytes {
        let decoded = TransferRequest::decode(&request.encode().unwrap()).unwrap();
        let response = self.source.answer(self.now, CONNECTION, primary, &decoded);
        let name = match (&decoded, &response) {
            (TransferRequest::OpenBackup(_), _) => "open",
            (TransferRequest::ListFiles { .. }, _) => "list",
            (_, TransferResponse::Chunk { bytes, .. }) if bytes.is_empty() => "hash",
            (_, TransferResponse::Chunk { .. }) => "chunk",
            _ => "other",
        };
        *self.asked.entry(name).or_default() += 1;

        let answer = body(&response);
        self.moved_bytes += answer.len() as u64;
        answer
    }

    /// Runs a rebuild to its end. `between` sees each response first.
    pub fn run(
        &mut self,
        primary: &mut Primary,
        directory: &mut Directory,
        plan: RebuildPlan,
        mut between: impl FnMut(&mut Self, &mut Primary, &mut RebuildTarget, Bytes) -> Bytes,
    ) -> Result<RebuildTarget, RebuildError> {
        let mut target = RebuildTarget::open(directory, plan)?;
        for _ in 0..100_000 {
            match target.next(self.now, directory)? {
                RebuildAction::Ready => return Ok(target),
                RebuildAction::Continue => {}
                RebuildAction::Wait(until) => {
                    assert!(until > self.now);
                    self.now = until;
                }
                RebuildAction::Send(request) => {
                    let answer = self.carry(primary, request);
                    let answer = between(self, primary, &mut target, answer);
                    target.handle_response(self.now, directory, answer)?;
                }
            }
        }

        panic!("the rebuild does not end");
    }
}

/// Returns a response as it arrives.
pub fn body(response: &TransferResponse) -> Bytes {
    response.encode().unwrap()
}

pub fn plan() -> RebuildPlan {
    let mut plan = RebuildPlan::new(identity(REPLICA));
    plan.chunk_bytes = 4096;
    plan
}

/// A plan with few chunks, for tests that repeat a rebuild for each of its steps.
pub fn short_plan() -> RebuildPlan {
    RebuildPlan::new(identity(REPLICA))
}

pub fn unchanged(_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes) -> Bytes {
    answer
}

/// Checks that the replica has a state that the primary had, and opens as a replica that is not in
/// sync. With the rest of the log it must become equal to the primary.
pub fn check_rebuilt(primary: &mut Primary, directory: &mut Directory) -> Lsn {
    assert!(!directory.is_unfinished());
    let store = Arc::clone(directory.store.as_ref().unwrap());
    let at = store.checkpointed();
    assert_eq!(store.applied(), at);
    assert!(store.pairs() == primary.states[&at], "not the primary's state");

    let mut disk = directory.home.disk.clone();
    let report = verify(&mut disk, &VerifyOptions::default()).unwrap();
    assert!(report.is_sound(), "{report:?}");
    assert!(report.tail.is_none(), "{report:?}");
    let (_, mut control) = ControlFile::open(&mut disk.blocking()).unwrap();
    assert!(!control.has_joined);
    assert!(control.truncation.is_none());
    assert_eq!(control.identity, identity(REPLICA));
    let found = recover_log(&mut disk, &mut control, at, LogCheck::Whole, Rules::all(), None)
        .unwrap()
        .unwrap();
    assert!(found.start <= at && at <= found.end && found.end <= primary.log.durable());
    assert_eq!((found.durable_floor, control.commit.lsn), (found.end, found.end));
    let end = found.end;
    let mut log = Log::new(found, LogOptions::default(), OpId(0));
    let mut sealed = Vec::new();
    let mut out = Vec::new();
    for block in primary.blocks.iter().filter(|block| block.end() > at) {
        if block.lsn() >= end {
            log.receive(Micros(0), block.clone()).unwrap();
        }

        apply(&*store, block);
        log.poll(Micros(0), &mut sealed, &mut out);
        while !out.is_empty() {
            for (op, io) in std::mem::take(&mut out) {
                let result = disk.blocking().run(io);
                assert!(log.complete(Micros(0), op, &result, &mut out));
            }
            log.poll(Micros(0), &mut sealed, &mut out);
        }
    }
    assert_eq!((log.durable(), log.hash()), (primary.log.durable(), primary.log.hash()));
    assert_eq!(store.applied(), primary.store.applied());
    assert!(store.pairs() == primary.store.pairs(), "the states differ after the whole log");
    at
}

/// Returns the bytes of a file.
pub fn bytes_of(disk: &mut MemoryDisk, file: FileId) -> Bytes {
    let len = disk.blocking().len(file).unwrap().unwrap();
    disk.blocking().read(file, 0, u32::try_from(len).unwrap()).unwrap()
}

/// Returns another disk with the same log.
pub fn replica_of(from: &mut MemoryDisk) -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    for file in from.blocking().list(Dir::Log).unwrap().0 {
        let bytes = bytes_of(from, file);
        disk.blocking().run(DiskOp::Create(file)).unwrap();
        disk.blocking()
            .run(DiskOp::Write { file, at: 0, parts: vec![bytes], dsync: true })
            .unwrap();
    }
    disk
}
