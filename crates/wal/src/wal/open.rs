//! Opening a log: locks its directory, recovers or creates the log, and prepares it for appends.
//!
//! The clean-close mark is removed durably before anything is written. The first segment of an
//! existing log has a durable head, which identifies the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use super::WalOptions;
use super::driver::{Core, Shared};
use super::timer::Timer;
use crate::create::{CreateOptions, create_with_blocks};
use crate::disk::lock::{DirLock, LockError};
use crate::disk::plain::{PlainDisk, PlainOptions};
use crate::disk::{Disk, DiskError, DiskExt, OpId, choose_method};
use crate::error::Error;
use crate::format::{Block, EpochBegin, EpochEntry, Seal, SegmentHead};
use crate::group_wait::LogDriver;
use crate::index::BlockIndex;
use crate::log::{Log, LogOptions};
use crate::lsn::{Epoch, InstanceId, LogId, Lsn, PAGE_BYTES, RunningHash};
use crate::recover::{RecoverOptions, RecoveredLog, recover};

/// A standalone log that is recovered, with its disk and directory lock.
pub(super) struct OpenedLog {
    pub(super) disk: PlainDisk,
    pub(super) lock: DirLock,
    pub(super) recovered: RecoveredLog,
}

/// Locks the directory, and recovers the log in it or creates one.
pub(super) fn open(dir: &Path, options: &WalOptions) -> Result<OpenedLog, Error> {
    let mut plain =
        PlainOptions { threads: options.threads, create: options.create, ..PlainOptions::new(dir) };

    // ORDER: the directory exists before it is locked, and is locked before direct I/O is tried.
    let directory = match PlainDisk::open(plain.clone()) {
        Err(DiskError::NotFound { .. }) => {
            return Err(Error::NoLog { directory: dir.display().to_string() });
        }
        opened => opened?,
    };

    let lock = DirLock::acquire(dir).map_err(lock_error)?;
    drop(directory);
    plain.method = choose_method(dir, options.disk.with_environment()?);

    // One more thread is for slow operations, such as writing the zeros of the next segment.
    plain.threads = plain.threads.max(plain.method.in_flight.saturating_add(1));
    let mut disk = PlainDisk::open(plain)?;
    tracing::info!(
        dir = %dir.display(), method = %disk.method(),
        "selected the write method of the log"
    );

    let recovered = match recover(&mut disk, &recover_options(options, None))? {
        Some(recovered) => recovered,
        None if options.create => create_log(&mut disk, options)?,
        None => return Err(Error::NoLog { directory: dir.display().to_string() }),
    };
    Ok(OpenedLog { disk, lock, recovered })
}

pub(super) fn recover_options(options: &WalOptions, truncate_at: Option<Lsn>) -> RecoverOptions {
    RecoverOptions {
        shard: Some(options.shard),
        instance: InstanceId::STANDALONE,
        is_standalone: true,
        truncate_at,
        ..RecoverOptions::default()
    }
}

/// Prepares a recovered log for appends, with an `OpenMark` block after its end.
pub(super) fn start(opened: OpenedLog, options: &WalOptions) -> Result<Arc<Shared>, Error> {
    let OpenedLog { mut disk, lock, recovered } = opened;
    // ORDER: the clean-close mark says where the log ends, so it is removed before the first byte
    // after that is written.
    disk.blocking().remove_clean_mark()?;

    let max_writes_in_flight = disk.method().in_flight;
    let log_options = LogOptions { standalone: true, max_writes_in_flight, ..options.log.clone() };
    let mut log = Log::new(recovered, log_options, OpId(0));
    log.reopen(InstanceId::STANDALONE)?;

    let timer = Timer::new();
    let disk_handle = disk.clone();
    let shared = Arc::new(Shared::new(Core::new(log, disk, lock), Arc::clone(&timer)));
    let weak = Arc::downgrade(&shared);
    let on_done = Weak::clone(&weak);
    disk_handle.set_on_done(Arc::new(move || {
        if let Some(shared) = on_done.upgrade() {
            shared.drive();
        }
    }));
    timer.start(move || {
        let Some(shared) = weak.upgrade() else { return false };
        shared.drive();
        true
    })?;
    shared.drive();
    Ok(shared)
}

/// Creates a log whose first segment identifies it as soon as the segment has its name.
fn create_log(disk: &mut dyn Disk, options: &WalOptions) -> Result<RecoveredLog, Error> {
    let log = LogId(random()?);
    let epoch = Epoch { number: 1, nonce: random()? };
    let entry = EpochEntry { epoch, start: Lsn::ZERO, instance: InstanceId::STANDALONE };
    let shard = options.shard;
    let segment_bytes = options.segment_bytes;

    let seal = |lsn, hash_before| Seal {
        log,
        lsn,
        epoch: epoch.number,
        hash_before,
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    };

    let head = SegmentHead {
        log,
        shard,
        segment_bytes,
        start: Lsn::ZERO,
        predecessor_end: Lsn::ZERO,
        predecessor_hash: RunningHash::default(),
        epochs: vec![entry],
    };

    let begin = EpochBegin {
        epoch,
        instance: InstanceId::STANDALONE,
        from: Lsn::ZERO,
        previous: Epoch::NONE,
    };
    let head = Block::segment_head(&head, &seal(Lsn::ZERO, RunningHash::default()));
    let begin = Block::epoch_begin(&begin, &seal(Lsn(PAGE_BYTES), head.hash_after()));
    let end = begin.end();
    let hash = begin.hash_after();

    create_with_blocks(disk, &CreateOptions { log, shard, segment_bytes }, &[head, begin])?;
    let mut index = BlockIndex::default();
    index.insert(Lsn::ZERO);
    Ok(RecoveredLog {
        log,
        shard,
        segment_bytes,
        start: Lsn::ZERO,
        end,
        hash,
        epochs: vec![entry],
        commit: Lsn::ZERO,
        durable_floor: end,
        segments: vec![0],
        spares: Vec::new(),
        shared: BTreeMap::new(),
        index,
        torn_tail: None,
        truncated: None,
        was_clean: true,
    })
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| DiskError::Failed {
        file: "the random source of the system".to_owned(),
        operation: "read",
        cause: error.to_string(),
    })?;
    Ok(u128::from_le_bytes(bytes))
}

fn lock_error(error: LockError) -> Error {
    match error {
        LockError::InUse { dir, holder } => Error::Locked {
            directory: dir,
            holder: holder.map_or_else(String::new, |pid| format!(" ({pid})")),
        },
        LockError::Failed { dir, cause } => {
            DiskError::of_open(Path::new(&dir), "lock", &cause).into()
        }
    }
}
