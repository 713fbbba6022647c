//! Creates a new replica from a restored store.
//!
//! The store is restored into a staging directory first, and the replica's identity is assigned in
//! a second step. The store's LSNs must keep increasing, so the new log starts after the end of the
//! restored log, as if everything before had been recycled.
//!
//! Replicas that are restored from the same plan get the same first block, so they can replicate
//! without a base backup. Replicas from different plans have no epoch in common.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::internals::layout::RESTORE;
use outrigger_replica::internals::{
    DataPart, SlotError, SlotFormat, create_seeded_log, seeded_log_start,
};
use outrigger_replica::{Identity, Replica, StateStore};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::{DirLock, LOCK_NAME, make_dir, remove_all};
use outrigger_wal::{FileId, Lsn, Record, RecordFlag, RunningHash};

use super::{OpenStore, claim, has_begun, into_directory, not_empty, prepare, write_durably};
use crate::archive::Archive;
use crate::error::{ArchiveError, Result};
use crate::inventory::ShardPlan;
use crate::timeline::Position;

/// The file in [`RESTORE`] that records the end of the restored log once the store is durable.
pub(super) const COMPLETE: &str = "complete";
const COMPLETE_FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORE\r\n\x1a\n", version: 1 };

/// Returns whether a data directory holds a restored store that waits for [`create_replica`].
#[must_use]
pub fn is_staged(data_dir: &Path) -> bool {
    let dir = staging_dir(data_dir);
    has_begun(&dir) && dir.join(COMPLETE).exists()
}

/// Restores a shard into a data directory that is missing or empty. The store gets `last_records`
/// after the archived ones.
///
/// # Errors
/// As [`into_directory`], or the directory holds other files.
///
/// # Durability
/// The store is durable when this returns.
pub fn stage(
    archive: &Archive,
    plan: &ShardPlan,
    data_dir: &Path,
    open: OpenStore<'_>,
    last_records: &[Bytes],
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    make_dir(data_dir).map_err(ArchiveError::disk)?;
    let mut entries = std::fs::read_dir(data_dir).map_err(ArchiveError::file(data_dir))?.flatten();
    let is_allowed = |name: &OsStr| name == RESTORE || name == LOCK_NAME || name == "lost+found";
    if !entries
        .all(|entry| is_allowed(&entry.file_name()) || DataPart::is_preparation(&entry.path()))
    {
        return Err(not_empty(data_dir));
    }

    let lock = DirLock::acquire(data_dir).map_err(ArchiveError::lock)?;
    Replica::claim_volumes(&lock).map_err(ArchiveError::volume)?;
    let dir = staging_dir(data_dir);
    claim(&dir)?;

    // A store that was staged with different last records belongs to another plan.
    let path = dir.join("last-records");
    let wanted = last_records.concat();
    if std::fs::read(&path).ok().as_ref() != Some(&wanted) {
        prepare(&dir, b"no plan")?;
        write_durably(&path, &wanted)?;
    }

    let store = into_directory(archive, plan, &dir, open, progress)?;
    let mut end = Lsn(plan.end.lsn);
    for body in last_records {
        let lsn = end;
        end = lsn.saturating_add(body.len() as u64 + PAGE_BYTES);
        store.apply(&[Record { lsn, end, flag: RecordFlag::Record, body: body.clone() }])?;
    }

    let start = seeded_log_start(Lsn(plan.end.lsn));
    if checkpoint_at(store, start)? < start {
        // The log ends inside a transaction, and the store waits for the rest of it until it is
        // reopened.
        let checkpointed = checkpoint_at(open(&dir.join("store"))?, start)?;
        if checkpointed < start {
            return Err(ArchiveError::Local(format!(
                "the store was advanced to LSN {start}, but its checkpoint is at {checkpointed}"
            )));
        }
    }

    write_durably(&dir.join(COMPLETE), &encode_end(&plan.end)?)
}

fn staging_dir(data_dir: &Path) -> PathBuf {
    DataPart::store(data_dir).work_dir().join(RESTORE)
}

/// Advances a store, closes it, and returns the LSN of its last checkpoint.
fn checkpoint_at(store: Arc<dyn StateStore>, at: Lsn) -> Result<Lsn> {
    store.advance(at);
    Ok(store.checkpoint()?)
}

/// Removes the files of [`stage`] from a data directory, if a marker proves that it created them.
///
/// # Errors
/// The restore still runs, or the disk fails. The call can be repeated.
pub fn unstage(data_dir: &Path) -> Result<()> {
    let dir = staging_dir(data_dir);
    let is_own = DataPart::work_dirs(data_dir).contains(&DataPart::store(data_dir).work_dir());
    if !is_own || !has_begun(&dir) {
        return Ok(());
    }

    let _lock = DirLock::acquire(data_dir).map_err(ArchiveError::lock)?;

    // ORDER: the store is removed before the marker.
    prepare(&dir, b"no plan")?;
    remove_all(&dir).map_err(ArchiveError::disk)
}

/// Reads the end of the restored log, from which the start and the hash of the new log follow.
fn read_end(path: &Path) -> Result<Position> {
    let file = Bytes::from(std::fs::read(path).map_err(ArchiveError::file(path))?);
    decode_end(&file).map_err(|error| {
        let path = path.display();
        ArchiveError::Local(format!("{path}: {error}; restore again into an empty directory"))
    })
}

pub(crate) fn encode_end(end: &Position) -> Result<Bytes> {
    Ok(COMPLETE_FORMAT.encode(0, &postcard::to_vec(end).map_err(ArchiveError::local)?))
}

pub(crate) fn decode_end(file: &Bytes) -> std::result::Result<Position, SlotError> {
    let (_, body) = COMPLETE_FORMAT.decode(file)?;
    postcard::from_bytes(&body).map_err(|_| SlotError::Corrupt("body"))
}

/// Turns a locked data directory with a staged store into a replica with these ids. Its store is in
/// the directory `store`. The call can be repeated after a crash.
///
/// # Errors
/// Nothing is staged, or the disk fails.
pub fn create_replica(lock: &DirLock, identity: Identity) -> Result<()> {
    let data_dir = lock.dir();
    Replica::claim_volumes(lock).map_err(ArchiveError::volume)?;
    let dir = staging_dir(data_dir);
    if !data_dir.join(FileId::Control(0).name()).exists() {
        let end = read_end(&dir.join(COMPLETE))?;
        let store = DataPart::store(data_dir);
        if store.is_vacant() {
            store.move_in(&dir.join("store")).map_err(ArchiveError::disk)?;
        }

        // The hash depends on the restored position, so that logs of different plans differ.
        let hash = RunningHash((end.nonce ^ u128::from(end.lsn) << 1) | 1);
        create_seeded_log(lock, identity, seeded_log_start(Lsn(end.lsn)), hash)
            .map_err(ArchiveError::replica)?;
    }

    if has_begun(&dir) {
        remove_all(&dir).map_err(ArchiveError::disk)?;
    }
    Ok(())
}
