//! Space that a directory keeps for its manifests.
//!
//! Retention and the deletion of a restore point must replace a manifest before they may delete
//! anything, and a full disk is when they are needed. So a file holds some space. A manifest that
//! finds no room frees it, and no other object is written until the file is complete again.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use outrigger_wal::disk::private_options;
use xxhash_rust::xxh3::xxh3_64;

/// The listings of `object_store` leave out names of this form.
const NAME: &str = "reserve#0";
const BYTES: usize = 2 << 20;

/// Creates the reserve below `root`, unless it exists.
pub(super) fn keep(root: &Path) -> io::Result<()> {
    let path = root.join(NAME);
    let mut file = match private_options().create_new(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };

    // A file system that compresses would keep no space for zeros.
    let words = (0..BYTES / 8).map(|index| xxh3_64(&index.to_le_bytes()));
    let filling: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();

    let result = file.write_all(&filling).and_then(|()| file.sync_all());
    if result.is_err() {
        release(root);
    }
    result
}

pub(super) fn release(root: &Path) {
    // Another writer may have released it already.
    drop(fs::remove_file(root.join(NAME)));
}

pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
