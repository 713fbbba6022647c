//! Creates the initial log of a replica whose store was restored from an archive or imported.
//!
//! The log starts at a non-zero LSN, as if everything before had been recycled. This forces an
//! empty replica to fetch a base backup, since the initial state is not in the log.

use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::{DirLock, DiskExt, DiskOp, PlainDisk, PlainOptions};
use outrigger_wal::internals::format::{MAX_SEGMENT_BYTES, SegmentHead};
use outrigger_wal::{
    Block, DurableMark, Epoch, EpochEntry, FileId, InstanceId, Lsn, RunningHash, Seal,
};

use super::ReplicaError;
use super::open::control_error;
use crate::control::{ControlFile, Identity};
use crate::data_part::{DataPart, claim_volumes};

/// Returns where the log after a state at `applied` starts: a boundary for segments of any size.
#[must_use]
pub const fn seeded_log_start(applied: Lsn) -> Lsn {
    Lsn((applied.0 / MAX_SEGMENT_BYTES + 2).saturating_mul(MAX_SEGMENT_BYTES))
}

/// Creates the log and the control file in a locked directory that has no control file. The store
/// must be durable at `start`, and `hash` identifies its history. The log of an interrupted call is
/// replaced.
///
/// # Errors
/// The disk fails.
pub fn create_seeded_log(
    lock: &DirLock,
    identity: Identity,
    start: Lsn,
    hash: RunningHash,
) -> Result<(), ReplicaError> {
    let data_dir = lock.dir();
    let Identity { log, shard, segment_bytes, .. } = identity;

    // Epoch 0 stands for the history of the store, so the first primary has epoch 1, as everywhere.
    let epoch = Epoch { number: 0, nonce: hash.0 };
    let epochs =
        vec![EpochEntry { epoch, start: Lsn(PAGE_BYTES), instance: InstanceId::default() }];
    let head = SegmentHead {
        log,
        shard,
        segment_bytes,
        start,
        predecessor_end: start,
        predecessor_hash: hash,
        epochs: epochs.clone(),
    };

    let seal = Seal {
        log,
        lsn: start,
        epoch: 0,
        hash_before: hash,
        durable: start,
        commit: start,
        sealed_micros: 0,
    };

    let block = Block::segment_head(&head, &seal);
    let part = DataPart::log(data_dir);
    claim_volumes(data_dir)?;
    part.clear()?;

    let mut options = PlainOptions::new(part.path());
    options.instance_dir = Some(data_dir.to_owned());
    options.threads = 1;
    options.create = true;

    let mut disk = PlainDisk::open(options)?;
    let file = FileId::Prepared(0);
    disk.blocking().run(DiskOp::Create(file))?;
    disk.blocking().run(DiskOp::Zero { file, at: 0, len: segment_bytes })?;
    disk.blocking().run(DiskOp::Write {
        file,
        at: 0,
        parts: vec![block.stored().clone()],
        dsync: false,
    })?;

    disk.blocking().publish(file, FileId::Segment(start.0 / segment_bytes))?;
    let mark = DurableMark { epoch: 0, lsn: block.end() };
    let control = ControlFile {
        identity,
        durable: mark,
        commit: mark,
        retain_from: start,
        epochs,
        ..ControlFile::default()
    };

    // ORDER: the control file is written last. The replica exists once it is there.
    control.create(&mut disk.blocking()).map_err(control_error(data_dir))?;
    disk.close();
    Ok(())
}
