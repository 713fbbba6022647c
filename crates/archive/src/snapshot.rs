//! Archived snapshots, which hold the files of a store as content-addressed chunks.
//!
//! A chunk is not uploaded again if any file of the previous snapshot contains it, or if an
//! interrupted attempt has already uploaded it, unless it has since moved to cold storage.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_replica::internals::is_safe_name;
use serde::{Deserialize, Serialize};

use crate::archive::{Archive, ObjectRef};
use crate::chunker::Chunker;
use crate::document::Flaw;
use crate::error::{ArchiveError, Result};
use crate::listing::ColdSearch;
use crate::manifest::Manifest;
use crate::timeline::Snapshot;

const READ_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) file: String,
    pub(crate) offset: u64,
    pub(crate) object: ObjectRef,
}

/// Uploads the files of a store, and returns their chunks.
pub(crate) fn upload(
    archive: &Archive,
    manifest: &Manifest,
    mut files: outrigger_replica::Snapshot,
) -> Result<Vec<Chunk>> {
    let mut known = previous_chunks(archive, manifest)?;

    // An earlier attempt may have uploaded most of the state.
    let directory = format!("{}/state", Manifest::directory(manifest.shard));
    let listing = archive.readable_listing(&directory, ColdSearch::All)?;
    known.retain(|_, object| listing.has_complete(object));

    let mut uploaded = BTreeSet::new();
    let mut chunks = Vec::new();
    let mut add = |file: &str, offset, payload: Vec<u8>| {
        archive.check_running()?;
        let new = archive.hashed(manifest, "state", &payload)?;
        let object = known.get(&new.hash).cloned().unwrap_or(new);
        if !listing.has_complete(&object) && uploaded.insert(object.hash) {
            let created = archive.create_hashed(&object, payload);
            if matches!(created, Err(ArchiveError::Corrupt { .. } | ArchiveError::Cold { .. })) {
                // An unreadable object occupies this name, so the next attempt needs new names.
                archive.change(manifest.shard, Manifest::raise_series)?;
            }
            created?;
        }

        chunks.push(Chunk { file: file.to_owned(), offset, object });
        Ok::<_, ArchiveError>(())
    };

    let mut chunker = Chunker::new();
    let mut offset = 0;
    let mut next = files.next_chunk(READ_BYTES)?;
    while let Some(read) = next {
        let file = &read.position.name;
        let mut input = &read.bytes[..];
        while let Some(payload) = chunker.next_chunk(&mut input) {
            let len = payload.len() as u64;
            add(file, offset, payload)?;
            offset += len;
        }

        next = files.next_chunk(READ_BYTES)?;
        let is_end_of_file = next.as_ref().is_none_or(|next| next.position.offset == 0);
        if is_end_of_file {
            // An empty file needs a chunk too, or a restore would not create it.
            let rest = chunker.finish();
            if !rest.is_empty() || offset == 0 {
                add(file, offset, rest)?;
            }
            offset = 0;
        }
    }
    Ok(chunks)
}

/// Returns the chunks of the previous snapshot that a new one may share, by their hashes.
fn previous_chunks(
    archive: &Archive,
    manifest: &Manifest,
) -> Result<BTreeMap<[u8; 32], ObjectRef>> {
    let previous = match manifest.windows().next() {
        Some(window) if !manifest.wants_snapshot => window.snapshot,
        _ => return Ok(BTreeMap::new()),
    };

    let chunks = match archive.chunks(previous) {
        Err(ArchiveError::Corrupt { .. } | ArchiveError::Cold { .. }) => Vec::new(),
        chunks => chunks?,
    };
    Ok(chunks.into_iter().map(|chunk| (chunk.object.hash, chunk.object)).collect())
}

impl Archive {
    /// Reads the index of a snapshot.
    pub(crate) fn chunks(&self, snapshot: &Snapshot) -> Result<Vec<Chunk>> {
        let chunks: Vec<Chunk> = self.read_index(&snapshot.index)?;
        check(&chunks).map_err(|flaw| ArchiveError::corrupt(&snapshot.index.name, flaw))?;
        Ok(chunks)
    }
}

/// Checks that a restore would write each byte once, and only inside its directory.
pub(crate) fn check(chunks: &[Chunk]) -> std::result::Result<(), Flaw> {
    let mut seen = BTreeSet::new();
    let mut end = None;
    for Chunk { file, offset, object } in chunks {
        if !is_safe_name(file) {
            return Err("has an invalid file name");
        }

        let is_new = match offset {
            0 => seen.insert(file),
            _ => end == Some((file, *offset)) && object.bytes > 0,
        };
        if !is_new {
            return Err("repeats or skips a part of the state");
        }
        end = Some((file, offset.saturating_add(object.bytes)));
    }

    Ok(())
}
