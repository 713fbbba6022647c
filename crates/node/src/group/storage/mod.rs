//! The data directory of a node, its archive, and the data from which a new group starts.

#[cfg_attr(not(feature = "archive"), path = "no_archive.rs")]
pub(super) mod archive;
#[cfg(feature = "archive")]
pub(super) mod backup;
pub(super) mod directory;
pub(super) mod encoding;
pub(super) mod import;
pub(super) mod migration;
pub(super) mod origin;
pub(super) mod skips;
