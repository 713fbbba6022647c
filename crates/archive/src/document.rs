//! Encoding and size limits of *documents*, which are the manifests and indexes of an archive.
//!
//! Anyone who can write to an unencrypted archive can forge a document, so readers limit the work
//! that one can cause. A document may decompress to at most 16 times its stored size, and may list
//! each range of the log or of a file only once. Writers observe the same limits, so that they
//! never archive anything that a restore would reject.

use std::fmt::Display;

use postcard::from_bytes_exact;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{ArchiveError, Result};

/// A manifest is uploaded in full after each change, so a real one stays far below this limit.
pub(crate) const MAX_MANIFEST_BYTES: usize = 16 << 20;
pub(crate) const MAX_INDEX_BYTES: usize = 63 << 20;
/// More genuine entries than this cannot fit into [`MAX_INDEX_BYTES`], but forged entries can be
/// much shorter.
const MAX_INDEX_ENTRIES: u64 = 1 << 20;
const MAX_EXPANSION: usize = 16;
/// The magic number of a frame that decoders of Zstandard skip (RFC 8878, section 3.1.2).
const SKIPPABLE_FRAME: u32 = 0x184D_2A50;

/// What is wrong with a document, as the end of a sentence that begins with its name.
pub(crate) type Flaw = &'static str;

/// A document that changes by compare-and-swap.
pub(crate) trait Checked: Migrated + Serialize + DeserializeOwned {
    /// Checks the invariants that readers rely on to bound their work.
    fn check(&self) -> std::result::Result<(), Flaw>;
}

/// The earlier layouts of a document, which the module `migration` describes.
pub(crate) trait Migrated: Sized {
    /// Decodes the document with its revision, if its bytes fit an earlier layout than the current
    /// one.
    fn decode_earlier(_plain: &[u8]) -> Option<(u64, Self)> {
        None
    }
}

/// Encodes a document of at most `max_bytes`.
pub(crate) fn encode(value: &impl Serialize, max_bytes: usize) -> Result<Vec<u8>> {
    let plain = postcard::to_vec(value).map_err(ArchiveError::local)?;
    if plain.len() > max_bytes {
        return Err(ArchiveError::Local(format!(
            "a manifest or an index of the archive would exceed {} MiB; keep a shorter history \
             or fewer restore points, or use more contents",
            max_bytes >> 20
        )));
    }

    compress(&plain)
}

pub(crate) fn compress(plain: &[u8]) -> Result<Vec<u8>> {
    let mut payload = zstd::bulk::compress(plain, 1).map_err(ArchiveError::local)?;

    // A document that compresses too well is padded, because readers would refuse it.
    let missing = plain.len().div_ceil(MAX_EXPANSION).saturating_sub(payload.len());
    if missing > 0 {
        payload.extend(SKIPPABLE_FRAME.to_le_bytes());
        payload.extend(u32::try_from(missing).map_err(ArchiveError::local)?.to_le_bytes());
        payload.resize(payload.len() + missing, 0);
    }
    Ok(payload)
}

/// Decodes a manifest with its revision.
pub(crate) fn decode_manifest<T: Checked>(name: &str, payload: &[u8]) -> Result<(u64, T)> {
    let plain = decompress(name, payload, MAX_MANIFEST_BYTES)?;
    let (revision, manifest) = match (from_bytes_exact(&plain), T::decode_earlier(&plain)) {
        (Ok(decoded), None) | (Err(_), Some(decoded)) => decoded,
        (Ok(_), Some(_)) => return Err(unknown_format(name, "fits the layouts of two releases")),
        (Err(error), None) => return Err(undecodable(name, &error)),
    };

    manifest.check().map_err(|flaw| ArchiveError::corrupt(name, flaw))?;
    Ok((revision, manifest))
}

/// Decodes a list.
pub(crate) fn decode_index<T: DeserializeOwned>(name: &str, payload: &[u8]) -> Result<T> {
    let plain = decompress(name, payload, MAX_INDEX_BYTES)?;
    let entries: u64 = postcard::from_bytes(&plain).map_err(|error| undecodable(name, &error))?;
    if entries > MAX_INDEX_ENTRIES {
        let cause =
            format!("has too many entries: {entries}, and the limit is {MAX_INDEX_ENTRIES}");
        return Err(ArchiveError::corrupt(name, cause));
    }
    from_bytes_exact(&plain).map_err(|error| undecodable(name, &error))
}

fn decompress(name: &str, payload: &[u8], max_bytes: usize) -> Result<Vec<u8>> {
    let limit = payload.len().saturating_mul(MAX_EXPANSION).min(max_bytes);
    zstd::bulk::decompress(payload, limit).map_err(|error| {
        let cause = format!("cannot be decompressed within its limit of {limit} bytes: {error}");
        ArchiveError::corrupt(name, cause)
    })
}

/// The envelope's checksum was right, so these are the bytes that were written. If they counted as
/// corrupt, a writer would replace them.
fn undecodable(name: &str, error: &impl Display) -> ArchiveError {
    unknown_format(name, &format!("is intact, but this release cannot decode it ({error})"))
}

fn unknown_format(name: &str, cause: &str) -> ArchiveError {
    ArchiveError::UnknownFormat { object: name.to_owned(), cause: cause.to_owned() }
}
