//! Continuous archiving of replicas to a directory or an object store, and point-in-time restore.
//!
//! Open an [`Archive`], and start an [`Archiver`] beside every replica of a shard. To restore, read
//! the [`Inventory`], ask it for a [`Plan`] that reaches your [`Target`], and pass each shard's
//! plan to [`restore::into_directory`]. [`verify`] reads every object, and reports what can be
//! restored.
//!
//! An archive consists of immutable objects, and of manifests that list them. It needs no lock,
//! because its [`Rule`]s make deposed primaries and delayed or repeated requests harmless. All
//! functions block, so an async program should call them in `spawn_blocking`.
//!
//! The default feature `directory` supports `file://` URLs. The feature `cloud` adds `s3://`,
//! `gs://` and `az://`.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod archive;
mod archiver;
#[cfg(feature = "directory")]
mod backend;
mod chunker;
mod clock;
mod cluster_manifest;
mod copy;
mod detached;
mod document;
mod envelope;
mod error;
mod follow_source;
mod follower;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod formats;
mod health;
mod inventory;
mod listing;
mod log_reader;
mod maintenance;
mod manifest;
mod objects;
mod options;
mod owner;
mod redact;
mod replica_source;
pub mod restore;
mod restore_point;
mod retention;
mod snapshot;
mod source;
mod target;
#[cfg(test)]
#[cfg(feature = "directory")]
mod tests;
mod timeline;
mod uploader;
mod verification;
mod worker;

pub use archive::{Archive, Rule};
pub use archiver::{ArchiveInitializer, ArchiveStatus, Archiver};
pub use cluster_manifest::{ConsistentCut, Layout, RestorePoint, RowMap};
pub use detached::detached;
pub use error::ArchiveError;
pub use follow_source::{FollowSource, SourceActivity};
pub use follower::{FollowMark, FollowMode, FollowStatus, Follower, MarkCodec, StoredMarks};
pub use health::Health;
pub use inventory::{Inventory, Plan, ShardPlan, ShardSummary};
pub use maintenance::Maintenance;
pub use objects::{Condition, Objects, Version};
pub use options::{ArchiveOptions, Location};
pub use replica_source::confirmed_position;
pub use source::{Source, View};
pub use target::{Target, Time};
pub use timeline::Position;
pub use uploader::Uploader;
pub use verification::{Verification, verify};
pub use worker::Failure;
