//! Compare-and-swap of a file without a lock, so that a suspended process delays no other one.
//!
//! A writer stages its file, removes the staged files of all others, compares, and renames. Of two
//! writers, the one that lists later either removes the other's file, or sees its result.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use outrigger_wal::disk::{DiskError, plain};
use xxhash_rust::xxh3::xxh3_128;

use crate::objects::{MAX_OBJECT_BYTES, Version};

/// Returns the version of a file with these contents. Times and inodes of files can repeat.
pub(super) fn version(bytes: &[u8]) -> Version {
    Version { tag: Some(xxh3_128(bytes).to_string()), generation: None }
}

/// Replaces a file if it has the expected version. Returns whether it did.
pub(super) fn swap(path: &Path, bytes: &[u8], expected: &Version) -> io::Result<bool> {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new());
    let random =
        u128::from_le_bytes(random.map_err(|_| io::Error::other("no random numbers"))?.expose());
    let staged = path.with_file_name(format!("{random:032x}.staged"));
    let result = match stage_and_swap(path, &staged, bytes, expected) {
        Err(error) if is_gone(&error) => Ok(false),
        result => result,
    };
    drop(fs::remove_file(&staged));
    result
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

fn stage_and_swap(
    path: &Path,
    staged: &Path,
    bytes: &[u8],
    expected: &Version,
) -> io::Result<bool> {
    let mut file = File::create_new(staged)?;
    file.write_all(bytes)?;
    // The slow part comes first. Otherwise two writers would keep removing each other's files.
    file.sync_all()?;
    drop(file);
    fs::metadata(staged)?;
    // ORDER: stage, list, compare, rename.
    for entry in fs::read_dir(path.parent().unwrap_or(path))? {
        let other = entry?.path();
        if other != staged && other.extension() == staged.extension() {
            fs::remove_file(other)
                .or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })?;
        }
    }
    // LIMIT: as in a read, a file that is too large counts as empty.
    let is_too_large = fs::metadata(path)?.len() > MAX_OBJECT_BYTES;
    if version(&if is_too_large { Vec::new() } else { fs::read(path)? }) != *expected {
        return Ok(false);
    }
    match plain::replace(staged, path) {
        Err(DiskError::NotFound { .. }) => Ok(false),
        result => result.map(|()| true).map_err(io::Error::other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_swaps_lose_no_update() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        fs::write(&path, "").unwrap();
        let grow = || {
            let old = fs::read(&path).unwrap();
            swap(&path, &vec![0; old.len() + 1], &version(&old)).unwrap()
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| std::iter::repeat_with(grow).filter(|it| *it).take(100).count());
            }
        });
        assert_eq!(fs::read(&path).unwrap().len(), 400);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
