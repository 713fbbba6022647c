//! The restore of one shard: its snapshot, then its log.
//!
//! A restore only reads the archive. Every byte is verified before a store gets it. A restore that
//! was killed continues when it is repeated with the same plan.

mod files;
mod new_replica;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::Lsn;
use outrigger_wal::disk::{create_private, make_dir, move_to, remove_all, replace, write_private};

pub use self::new_replica::{STAGING_DIR, create_replica, is_staged, stage, unstage};
use crate::archive::Archive;
use crate::document::{MAX_MANIFEST_BYTES, encode};
use crate::error::{ArchiveError, Result};
use crate::inventory::ShardPlan;
use crate::log_reader::records;
use crate::manifest::Manifest;
use crate::snapshot;

/// The file with the plan that a directory holds the work of. It also proves that a restore has
/// created everything else in that directory.
const PLAN: &str = "restore-plan";
/// Limits of the records that a store gets at once.
const RUN_RECORDS: usize = 4096;
const RUN_BYTES: u64 = 1 << 20;
/// Log space that a restore replays again after it was killed.
const CHECKPOINT_BYTES: u64 = 1 << 30;

/// Opens a store in a directory, and creates the directory if it is missing.
pub type OpenStore<'a> = &'a dyn Fn(&Path) -> std::result::Result<Arc<dyn StateStore>, StoreError>;

/// Restores a shard into `dir/store`. `progress` gets how much of [`ShardPlan::bytes`] is done.
///
/// The directory must be missing, empty, or left by this function. Work for another plan is
/// removed.
///
/// # Errors
/// An object is corrupt or cannot be read, the directory has other files, or the local disk fails.
pub fn into_directory(
    archive: &Archive,
    plan: &ShardPlan,
    dir: &Path,
    open: OpenStore<'_>,
    progress: &mut dyn FnMut(u64),
) -> Result<Arc<dyn StateStore>> {
    prepare(dir, &encode(plan, MAX_MANIFEST_BYTES)?)?;
    let directory = dir.join("store");
    let download = dir.join("download");
    if !directory.exists() {
        let chunks = archive.chunks(&plan.snapshot)?;
        if chunks.iter().all(|chunk| chunk.place.is_some()) {
            files::download(archive, &chunks, &download, progress)?;
        } else {
            remove_all(&download).map_err(ArchiveError::local)?;
            make_dir(&download).map_err(ArchiveError::local)?;
            load_pairs(archive, plan, &*open(&download)?, progress)?;
        }

        // ORDER: the snapshot is complete and durable before it has the store's name.
        move_to(&download, &directory).map_err(ArchiveError::local)?;
    }

    let store = open(&directory)?;

    // A store in memory has forgotten the pairs.
    if store.applied() == Lsn::ZERO {
        load_pairs(archive, plan, &*store, progress)?;
    }

    replay(archive, plan, &*store, progress)?;
    Ok(store)
}

/// Restores a shard whose snapshots consist of pairs into an empty store.
///
/// # Errors
/// As [`into_directory`].
pub fn into_store(archive: &Archive, plan: &ShardPlan, store: &dyn StateStore) -> Result<()> {
    load_pairs(archive, plan, store, &mut |_| {})?;
    replay(archive, plan, store, &mut |_| {})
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

    make_dir(dir).map_err(ArchiveError::local)?;
    if std::fs::read_dir(dir).map_err(ArchiveError::file(dir))?.next().is_some() {
        return Err(not_empty(dir));
    }

    // ORDER: the marker is durable before anything that a later attempt may remove.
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

    // ORDER: no plan claims files that are partly removed, or are those of another one.
    write_durably(&path, &[])?;
    for name in [new_replica::COMPLETE, "store", "download"] {
        remove_all(&dir.join(name)).map_err(ArchiveError::local)?;
    }
    write_durably(&path, plan)
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    write_private(&new, bytes).map_err(ArchiveError::file(&new))?;
    replace(&new, path).map_err(ArchiveError::local)
}

fn load_pairs(
    archive: &Archive,
    plan: &ShardPlan,
    store: &dyn StateStore,
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    let chunks = archive.chunks(&plan.snapshot)?;
    if chunks.iter().any(|chunk| chunk.place.is_some()) {
        return Err(another_program());
    }
    let mut failure = None;
    let mut done = 0;
    let objects = chunks.into_iter().map(|chunk| chunk.object).collect();
    let mut pairs = archive.read_each(objects).flat_map(|payload| {
        done += payload.as_ref().map_or(0, |payload| payload.len() as u64);
        progress(done);
        match payload.and_then(snapshot::pairs) {
            Ok(pairs) => pairs.into_iter().map(Ok).collect(),
            Err(error) => {
                let cause = error.to_string();
                failure = Some(error);
                vec![Err(StoreError::Other { cause })]
            }
        }
    });
    let restored = store.restore(Lsn(plan.snapshot.at), &mut pairs);
    drop(pairs);

    // The store has seen an error of the archive only as text, so the original is returned.
    match failure {
        Some(error) => Err(error),
        None => Ok(restored?),
    }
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
    store: &dyn StateStore,
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    let from = store.applied().0;
    let to = plan.end.lsn;
    if from < plan.snapshot.at {
        return Err(another_program());
    }

    let manifest =
        archive.check_manifest::<Manifest>(&Manifest::name(plan.shard), &mut Vec::new())?;
    let manifest =
        manifest.filter(|manifest| manifest.log == plan.log).ok_or(ArchiveError::NoArchive)?;
    let mut run = Vec::new();
    archive.read_log(&manifest, manifest.timeline(plan.timeline)?, from, to, |block| {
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
