//! Restores one shard by downloading a snapshot and replaying the archived log on top of it.
//!
//! A restore never writes to the archive, and verifies all data before passing it to the store. An
//! interrupted restore resumes when it is run again with the same plan.

mod files;
pub(crate) mod new_replica;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::internals::disk::{
    create_private, make_dir, move_to, remove_all, replace, write_private,
};
use outrigger_wal::{Block, Lsn};

pub use self::new_replica::{create_replica, is_staged, stage, unstage};
use crate::archive::Archive;
use crate::document::{MAX_MANIFEST_BYTES, encode};
use crate::error::{ArchiveError, Result};
use crate::inventory::ShardPlan;
use crate::log_reader::records;
use crate::manifest::Manifest;

/// The file that records which plan a directory is being restored from. It also proves that a
/// restore created everything else in that directory.
const PLAN: &str = "restore-plan";
/// Limits of the records that a store gets at once.
const RUN_RECORDS: usize = 4096;
const RUN_BYTES: u64 = 1 << 20;
/// The most log, in bytes, that an interrupted restore has to replay again.
const CHECKPOINT_BYTES: u64 = 1 << 30;

/// Opens a store in a directory, and creates the directory if it is missing.
pub type OpenStore<'a, S = dyn StateStore> =
    &'a dyn Fn(&Path) -> std::result::Result<Arc<S>, StoreError>;

/// Restores a shard into `dir/store`. `progress` gets how much of [`ShardPlan::bytes`] is done.
///
/// The directory must be missing, empty, or left by this function. Work for another plan is
/// removed.
///
/// # Errors
/// An object is corrupt or cannot be read, the directory has other files, or the local disk fails.
pub fn into_directory<S: StateStore + ?Sized>(
    archive: &Archive,
    plan: &ShardPlan,
    dir: &Path,
    open: OpenStore<'_, S>,
    progress: &mut dyn FnMut(u64),
) -> Result<Arc<S>> {
    prepare(dir, &encode(plan, MAX_MANIFEST_BYTES)?)?;
    let directory = dir.join("store");
    let download = dir.join("download");
    if !directory.exists() {
        let chunks = archive.chunks(&plan.snapshot)?;
        files::download(archive, &chunks, &download, progress)?;

        // ORDER: the snapshot is complete and durable before it is renamed to the store's
        // directory.
        move_to(&download, &directory).map_err(ArchiveError::disk)?;
    }

    let store = open(&directory)?;
    replay(archive, plan, &*store, progress)?;
    Ok(store)
}

/// Does what a restore would, short of opening the store, which needs the program that wrote it.
pub(crate) fn rehearse(archive: &Archive, plan: &ShardPlan, dir: &Path) -> Result<()> {
    prepare(dir, &encode(plan, MAX_MANIFEST_BYTES)?)?;
    let chunks = archive.chunks(&plan.snapshot)?;
    files::download(archive, &chunks, &dir.join("download"), &mut |_| {})?;

    let from = plan.snapshot.from;
    read_log(archive, plan, from, |block| records(&block, from, plan.end.lsn).map(drop))
}

/// Restores a shard without a disk, for tests and simulators. `open` gets the files by their names.
///
/// # Errors
/// An object is corrupt or cannot be read, or the store fails.
pub fn into_memory<S: StateStore>(
    archive: &Archive,
    plan: &ShardPlan,
    open: impl FnOnce(&BTreeMap<String, Bytes>) -> std::result::Result<S, StoreError>,
) -> Result<S> {
    let chunks = archive.chunks(&plan.snapshot)?;
    let payloads = archive.read_each(chunks.iter().map(|chunk| chunk.object.clone()).collect());

    let mut files = BTreeMap::<_, Vec<u8>>::new();
    for (chunk, payload) in chunks.into_iter().zip(payloads) {
        files.entry(chunk.file).or_default().extend_from_slice(&payload?);
    }

    let store = open(&files.into_iter().map(|(name, bytes)| (name, bytes.into())).collect())?;
    replay(archive, plan, &store, &mut |_| {})?;
    Ok(store)
}

/// Returns whether a restore has marked this directory as its own.
#[must_use]
pub fn has_begun(dir: &Path) -> bool {
    dir.join(PLAN).is_file()
}

/// Marks a directory as the work of a restore, unless it has other files.
fn claim(dir: &Path) -> Result<()> {
    if has_begun(dir) {
        return Ok(());
    }

    make_dir(dir).map_err(ArchiveError::disk)?;
    if std::fs::read_dir(dir).map_err(ArchiveError::file(dir))?.next().is_some() {
        return Err(not_empty(dir));
    }

    // ORDER: the marker is durable before we create anything that a later attempt may remove.
    let marked = create_private(dir.join(PLAN)).and_then(|_| File::open(dir)?.sync_all());
    marked.map_err(ArchiveError::file(dir))
}

fn not_empty(dir: &Path) -> ArchiveError {
    ArchiveError::Local(format!(
        "{} is not empty, and a restore overwrites nothing; choose another directory",
        dir.display()
    ))
}

/// Removes the work of an earlier restore, unless it is that of this plan.
fn prepare(dir: &Path, plan: &[u8]) -> Result<()> {
    claim(dir)?;
    let path = dir.join(PLAN);
    if std::fs::read(&path).is_ok_and(|found| found == plan) {
        return Ok(());
    }

    // ORDER: the plan file is cleared first, so that it never describes files that are partly
    // removed or belong to another plan.
    write_durably(&path, &[])?;
    for name in [new_replica::COMPLETE, "store", "download"] {
        remove_all(&dir.join(name)).map_err(ArchiveError::disk)?;
    }
    write_durably(&path, plan)
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    write_private(&new, bytes).map_err(ArchiveError::file(&new))?;
    replace(&new, path).map_err(ArchiveError::disk)
}

fn another_program() -> ArchiveError {
    ArchiveError::local(
        "this store cannot open the snapshot; restore with the program that wrote the archive",
    )
}

/// Applies the log from the store's position to the end of the plan.
pub(crate) fn replay(
    archive: &Archive,
    plan: &ShardPlan,
    store: &(impl StateStore + ?Sized),
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    let from = store.applied().0;
    let to = plan.end.lsn;
    if from < plan.snapshot.from {
        return Err(another_program());
    }

    let mut run = Vec::new();
    read_log(archive, plan, from, |block| {
        run.append(&mut records(&block, from, to)?);
        let end = block.end().min(Lsn(to));
        if run.len() >= RUN_RECORDS || end.since(store.applied()) >= RUN_BYTES || end.0 == to {
            if !run.is_empty() {
                store.apply(&run)?;
                run.clear();
            }

            store.advance(end);
            if end.since(store.checkpointed()) >= CHECKPOINT_BYTES {
                store.checkpoint()?;
            }
            progress(plan.bytes().saturating_sub(to - end.0));
        }

        Ok(())
    })
}

/// Passes the blocks from `from` to the end of the plan to `on_block`.
fn read_log(
    archive: &Archive,
    plan: &ShardPlan,
    from: u64,
    on_block: impl FnMut(Block) -> Result<()>,
) -> Result<()> {
    let manifest =
        archive.check_manifest::<Manifest>(&Manifest::name(plan.shard), &mut Vec::new())?;
    let manifest = manifest.ok_or(ArchiveError::NoArchive)?;
    let timeline = manifest.timeline(plan.timeline)?;
    if timeline.branch.log != plan.log {
        return Err(ArchiveError::NoArchive);
    }
    archive.read_log(&manifest, timeline, from, plan.end.lsn, on_block)
}
