//! Support for volumes, which are log or store directories on a separate disk.
//!
//! This module detects mount points, and distinguishes a volume's bookkeeping files from the data
//! on it.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{Dir, FileId, LOCK_NAME, PROBE_NAME};
use crate::platform::platform;

/// The directory on a volume in which its replica stages files and sets them aside.
pub const VOLUME_DIR: &str = "outrigger-volume";
/// The file with which an administrator accepts an empty disk in place of a lost one.
pub const NEW_DISK_NAME: &str = "outrigger-new-disk";
/// The name of [`Dir::Saved`] in the directory of a log.
pub(super) const SAVED_NAME: &str = "saved";

/// Returns whether an entry belongs to a volume itself, and not to the log or store on it.
#[must_use]
pub fn is_volume_entry(name: &OsStr) -> bool {
    name == "lost+found" || name == VOLUME_DIR || name == NEW_DISK_NAME
}

/// Returns whether a log uses this name in its directory.
#[must_use]
pub fn is_log_entry(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else { return false };
    FileId::parse(Dir::Log, name).is_some() || [SAVED_NAME, LOCK_NAME, PROBE_NAME].contains(&name)
}

/// Returns whether something is mounted at a directory. A bind mount within one file system is
/// recognized only on Linux 5.8 and later.
#[must_use]
pub fn is_mount_point(dir: &Path) -> bool {
    let Ok(own) = dir.metadata() else { return false };
    let Ok(parent) = dir.join("..").metadata() else { return false };
    own.dev() != parent.dev() || platform().is_mount_root(dir)
}
