//! Downloads the files of a snapshot.
//!
//! Chunks that an earlier attempt has written are verified and reused. File names cannot escape the
//! target directory, because [`Archive::chunks`] has validated them.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::{evict, free_bytes, make_dir, private_options};

use crate::archive::{Archive, ObjectRef, content_hash};
use crate::error::{ArchiveError, Result};
use crate::objects::MAX_OBJECT_BYTES;
use crate::snapshot::Chunk;

/// A chunk that has not been written to its file yet.
struct MissingChunk<'a> {
    path: PathBuf,
    offset: u64,
    object: &'a ObjectRef,
}

/// Writes the files into `dir`, durably.
pub(super) fn download(
    archive: &Archive,
    chunks: &[Chunk],
    dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    make_dir(dir).map_err(ArchiveError::disk)?;

    let mut missing = Vec::new();
    let mut paths = BTreeSet::new();
    let mut done = 0;
    for Chunk { file, offset, object } in chunks {
        let path = dir.join(file);
        let directory = path.parent().unwrap_or(dir);
        if paths.insert(directory.to_owned()) {
            make_dir(directory).map_err(ArchiveError::disk)?;
        }

        paths.insert(path.clone());
        if existing_hash(&path, *offset, object) == Some(object.hash) {
            done = object.bytes.saturating_add(done);
            progress(done);
        } else {
            missing.push(MissingChunk { path, offset: *offset, object });
        }
    }

    // Files may repeat a chunk, so a small archive can describe a state that fills any disk.
    let needed = missing.iter().map(|chunk| chunk.object.bytes).fold(0, u64::saturating_add);
    if let Some(free) = free_bytes(dir)
        && free < needed
    {
        return Err(ArchiveError::Local(format!(
            "{}: the snapshot needs {needed} more bytes, and the disk has {free}; free some space",
            dir.display()
        )));
    }

    let objects = missing.iter().map(|chunk| chunk.object.clone()).collect();
    let payloads = archive.read_each(objects);
    for (MissingChunk { path, offset, .. }, payload) in missing.iter().zip(payloads) {
        let payload = payload?;
        let file = private_options().open(path).map_err(ArchiveError::file(path))?;
        file.write_all_at(&payload, *offset).map_err(failed_write(path, "write"))?;

        // This hint starts the write-back, so the disk works while the next chunks are read.
        evict(&file, *offset..offset.saturating_add(payload.len() as u64));
        done = done.saturating_add(payload.len() as u64);
        progress(done);
    }

    for path in &paths {
        let file = File::open(path).map_err(ArchiveError::file(path))?;
        file.sync_all().map_err(failed_write(path, "fsync"))?;
    }
    Ok(())
}

/// Unlike a refused open, this is never retried: the next attempt would find the chunks in the page
/// cache, and its fsync could succeed without having written them.
fn failed_write(path: &Path, operation: &'static str) -> impl Fn(std::io::Error) -> ArchiveError {
    move |cause| ArchiveError::disk(DiskError::of_write(path, operation, &cause))
}

/// Returns the hash of the bytes that a file has in the place of a chunk, if it is long enough.
fn existing_hash(path: &Path, offset: u64, object: &ObjectRef) -> Option<[u8; 32]> {
    let file = File::open(path).ok()?;
    if file.metadata().ok()?.len() < offset.checked_add(object.bytes)? {
        return None;
    }
    let mut bytes = vec![0; usize::try_from(object.bytes.min(MAX_OBJECT_BYTES)).ok()?];
    file.read_exact_at(&mut bytes, offset).ok()?;
    Some(content_hash(&bytes))
}
