//! Reserved disk space, which lets an archive directory update its manifests on a full disk.
//!
//! Retention and the deletion of a restore point must update a manifest before they can free any
//! space. Two placeholder files therefore hold space for manifests, and no other object is written
//! until both files exist.
//!
//! One file is released for routine updates, which record the uptime that makes objects expire.
//! Whatever has filled the disk may consume that space too, so the other file is released only for
//! an update that allows a deletion.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use outrigger_wal::internals::disk::private_options;
use xxhash_rust::xxh3::xxh3_64;

#[derive(Clone, Copy)]
pub(super) enum Reserve {
    /// Released for any manifest update that finds the disk full.
    Routine,
    /// Freed only for a manifest that lets objects be deleted.
    Deletion,
}

impl Reserve {
    /// The listings of `object_store` leave out names of this form.
    const fn name(self) -> &'static str {
        match self {
            Self::Routine => "reserve#0",
            Self::Deletion => "reserve#1",
        }
    }

    const fn bytes(self) -> usize {
        match self {
            Self::Routine => 1 << 20,
            Self::Deletion => 2 << 20,
        }
    }
}

/// Creates the reserves below `root`, unless they exist.
pub(super) fn keep(root: &Path) -> io::Result<()> {
    // ORDER: the routine file comes first. If it takes space that was just released for a deletion,
    // that deletion's manifest update can release the space again.
    create(root, Reserve::Routine)?;
    create(root, Reserve::Deletion)
}

fn create(root: &Path, reserve: Reserve) -> io::Result<()> {
    let path = root.join(reserve.name());
    let mut file = match private_options().create_new(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };

    // Zeros would reserve no space on a compressing file system.
    let words = (0..reserve.bytes() / 8).map(|index| xxh3_64(&index.to_le_bytes()));
    let filling: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();

    let result = file.write_all(&filling).and_then(|()| file.sync_all());
    if result.is_err() {
        release(root, reserve);
    }
    result
}

pub(super) fn release(root: &Path, reserve: Reserve) {
    // Another writer may have released it already.
    drop(fs::remove_file(root.join(reserve.name())));
}

pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
