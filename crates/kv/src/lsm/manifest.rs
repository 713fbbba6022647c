//! The manifest of the tree's directory, as the crate `lsm-tree` 3.1.14 writes it. It is verified
//! before the tree is opened or sent in a base backup.
//!
//! | name | purpose |
//! |---|---|
//! | `current` | names the valid manifest, with its checksum |
//! | `v4711` | a manifest: the list of valid tables; opening the tree deletes all others |
//! | `tables/17` | a table; its last 38 bytes say where its parts are listed |
//!
//! A manifest whose checksum is wrong is neither opened nor sent.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use outrigger_replica::StoreError;
use xxhash_rust::xxh3::xxh3_128;

use super::tree::{corrupt, io_error};

pub(super) const TABLES: &str = "tables";
pub(super) const CURRENT: &str = "current";

/// Length of the trailer of a table: `SFA!`, version `u8`, kind of the checksum `u8`, checksum
/// `u128`, and where the parts are listed (`u64`, `u64`).
const TRAILER_BYTES: usize = 38;
/// Smallest size of an entry in the list of parts.
const PART_BYTES: u64 = 18;

/// The file `current`: number and XXH3-128 of the valid manifest.
pub(super) struct CurrentVersion {
    pub(super) version: u64,
    hash: u128,
}

impl CurrentVersion {
    /// Encodes the version number `u64`, the hash `u128`, and the kind of the hash `u8` (0).
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.version);
        out.put_u128_le(self.hash);
        out.put_u8(0);
        out.freeze()
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let version = bytes.try_get_u64_le().ok()?;
        let hash = bytes.try_get_u128_le().ok()?;
        match bytes {
            [0] => Some(Self { version, hash }),
            _ => None,
        }
    }

    pub(super) fn manifest_name(&self) -> String {
        format!("v{}", self.version)
    }
}

/// Reads the manifest and verifies its checksum. Returns `None` if there is no tree yet.
///
/// The crate writes that checksum without ever checking it, and it deletes every table that the
/// manifest does not name.
pub(super) fn read_manifest(path: &Path) -> Result<Option<(CurrentVersion, Bytes)>, StoreError> {
    let current = match std::fs::read(path.join(CURRENT)) {
        Ok(current) => current,
        Err(cause) if cause.kind() == ErrorKind::NotFound => {
            let mut tables = std::fs::read_dir(path.join(TABLES)).into_iter().flatten();
            return match tables.next() {
                None => Ok(None),
                Some(_) => Err(corrupt(path, "it has tables but no file `current`".to_owned())),
            };
        }
        Err(cause) => return Err(io_error(path, "reading `current`", &cause)),
    };
    let Some(current) = CurrentVersion::decode(&current) else {
        return Err(corrupt(path, "`current` is malformed".to_owned()));
    };

    let name = current.manifest_name();
    let manifest = std::fs::read(path.join(&name))
        .map_err(|cause| io_error(path, "reading the manifest", &cause))?;
    if xxh3_128(&manifest) != current.hash {
        return Err(corrupt(path, format!("the manifest {name} has a wrong checksum")));
    }
    Ok(Some((current, manifest.into())))
}

/// Checks whether the crate can safely open the directory.
pub(super) fn check(path: &Path) -> Result<(), StoreError> {
    if read_manifest(path)?.is_none() {
        return Ok(());
    }

    let failed = |cause: io::Error| io_error(path, "checking the tables", &cause);
    let tables = match std::fs::read_dir(path.join(TABLES)) {
        // The snapshot of an empty store has no table, and so no directory for them. The crate
        // creates it, and notices if the manifest names a table that is missing.
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(()),
        listed => listed.map_err(failed)?,
    };

    for table in tables {
        let table = table.map_err(failed)?.path();
        if !part_count_fits(&table).map_err(failed)? {
            let what = "it claims to have more parts than fit into it".to_owned();
            return Err(corrupt(&table, what));
        }
    }
    Ok(())
}

/// Returns whether the number of parts that a table claims is plausible.
///
/// The crate allocates memory for that number before it verifies it. One flipped bit could
/// therefore exhaust the memory and kill the process. The crate finds any other corruption of a
/// table itself.
fn part_count_fits(table: &Path) -> io::Result<bool> {
    let file = File::open(table)?;
    let mut trailer = [0; TRAILER_BYTES];
    let mut head = [0; 8];
    let len = file.metadata()?.len();
    let Some(at) = len.checked_sub(TRAILER_BYTES as u64) else { return Ok(true) };

    file.read_exact_at(&mut trailer, at)?;
    let mut rest = &trailer[..];
    if !rest.starts_with(b"SFA!") {
        return Ok(true);
    }

    // Skips the magic, the version, and the checksum with its kind.
    rest.advance(22);
    let parts_at = rest.get_u64_le();
    let Some(room) = len.checked_sub(parts_at.saturating_add(8)) else { return Ok(true) };

    file.read_exact_at(&mut head, parts_at)?;
    let mut head = &head[..];
    if !head.starts_with(b"TOC!") {
        return Ok(true);
    }

    head.advance(4);
    Ok(u64::from(head.get_u32_le()).saturating_mul(PART_BYTES) <= room)
}
