//! Snapshots: the files or the pairs of a store, in chunks that are named by their contents.
//!
//! A chunk that the previous snapshot has is not sent again. Chunks of pairs end at keys that their
//! hash selects, so a change in one place leaves the other chunks as they are.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use outrigger_replica::{KeyRange, Pair, StateStore, is_safe_name};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::{Archive, ObjectRef};
use crate::document::Flaw;
use crate::error::{ArchiveError, Result};
use crate::manifest::Manifest;
use crate::timeline::Snapshot;

const CHUNK_BYTES: usize = 4 << 20;
const MEAN_PAIR_CHUNK_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The file and the offset in it; `None` for pairs.
    pub(crate) place: Option<(String, u64)>,
    pub(crate) object: ObjectRef,
}

/// Uploads the state of a store, and returns its LSN and its chunks.
pub(crate) fn upload(
    archive: &Archive,
    manifest: &Manifest,
    store: &dyn StateStore,
) -> Result<(Lsn, Vec<Chunk>)> {
    let mut known = previous_chunks(archive, manifest)?;

    // An earlier attempt may have uploaded most of the state.
    let listing = archive.listing(&format!("{}/state", Manifest::directory(manifest.shard)))?;
    known.retain(|_, object| listing.has_whole(object));

    let mut uploaded = BTreeSet::new();
    let mut chunks = Vec::new();
    let mut add = |place, payload: Vec<u8>| {
        archive.check_running()?;
        let new = archive.hashed(manifest, "state", &payload)?;
        let object = known.get(&new.hash).cloned().unwrap_or(new);
        if !listing.has_whole(&object) && uploaded.insert(object.hash) {
            let created = archive.create_hashed(&object, payload);
            if matches!(created, Err(ArchiveError::Corrupt { .. })) {
                // A corrupt object has taken the name, so the next attempt needs other names.
                archive.change(manifest.shard, Manifest::raise_series)?;
            }
            created?;
        }

        chunks.push(Chunk { place, object });
        Ok::<_, ArchiveError>(())
    };

    if let Some(mut files) = store.files()? {
        while let Some(chunk) = files.next_chunk(CHUNK_BYTES)? {
            add(Some((chunk.position.name, chunk.position.offset)), chunk.bytes.into())?;
        }
        return Ok((files.at(), chunks));
    }

    let pairs = store.snapshot(&KeyRange::all())?;
    let at = pairs.at();
    let mut payload = Vec::new();
    for pair in pairs {
        let (key, value) = pair?;
        for field in [&key, &value] {
            payload.put_u32_le(field.len().try_into().map_err(ArchiveError::local)?);
            payload.put_slice(field);
        }

        let is_boundary = xxh3_64(&key) % MEAN_PAIR_CHUNK_BYTES < (key.len() + value.len()) as u64;
        if is_boundary || payload.len() >= CHUNK_BYTES {
            add(None, std::mem::take(&mut payload))?;
        }
    }

    add(None, payload)?;
    Ok((at, chunks))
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
        Err(ArchiveError::Corrupt { .. }) => Vec::new(),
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
    for Chunk { place, object } in chunks {
        let is_new = match place {
            Some((name, _)) if !is_safe_name(name) => return Err("has an invalid file name"),
            Some((name, 0)) => seen.insert(name),
            Some((name, offset)) => end == Some((name, *offset)) && object.bytes > 0,
            // Keys are unique, so no two chunks of pairs are equal.
            None => seen.insert(&object.name),
        };
        if !is_new {
            return Err("repeats or skips a part of the state");
        }
        end = place.as_ref().map(|(name, offset)| (name, offset.saturating_add(object.bytes)));
    }

    Ok(())
}

/// Decodes a chunk of pairs.
pub(crate) fn pairs(mut payload: Bytes) -> Result<Vec<Pair>> {
    let mut pairs = Vec::new();
    while !payload.is_empty() {
        // A pair has at least 8 bytes, and only the last one may exceed the size of a chunk.
        let max_pairs = CHUNK_BYTES / 8 + 1;
        if pairs.len() >= max_pairs {
            let cause = format!("has too many pairs: more than {max_pairs}");
            return Err(ArchiveError::corrupt("a chunk of a snapshot", cause));
        }
        let key = take_field(&mut payload)?;
        let value = take_field(&mut payload)?;
        pairs.push((key, value));
    }
    Ok(pairs)
}

/// Takes a key or a value, with the length before it, from the front of a chunk.
fn take_field(payload: &mut Bytes) -> Result<Bytes> {
    match payload.try_get_u32_le() {
        Ok(len) if len as usize <= payload.len() => Ok(payload.split_to(len as usize)),
        _ => Err(ArchiveError::corrupt("a chunk of a snapshot", "cannot be decoded")),
    }
}
