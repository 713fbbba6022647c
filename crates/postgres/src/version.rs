//! The versions of the formats that are stored or exchanged between releases.
//!
//! `tests/formats.rs` compares each with a fixture. Once a version is released, a change of its
//! fixture needs a new version.

/// The version of the file `state` in the store, which also travels in snapshots.
pub(crate) const STATE: u16 = 2;

/// The version of a state file without [`crate::log::Waiting`]. It is written for as long as that is
/// empty, so that a node of the previous release can be rebuilt from this one.
pub(crate) const STATE_WITHOUT_WAITING: u16 = 1;

/// The version of the replicated commands. Each node announces it to its group. A new command goes
/// at the end of its enum, raises this, and is written with `WriteOptions::require_version`.
pub(crate) const COMMANDS: u32 = 3;

/// The version that added [`crate::log::Command::Declare`].
pub(crate) const DECLARE: u32 = 2;

/// The version that added [`crate::log::Command::AppendByMagic`].
pub(crate) const APPEND_BY_MAGIC: u32 = 3;

/// The version of the requests from the command line to a node, and of their answers.
pub(crate) const REQUESTS: u32 = 1;
