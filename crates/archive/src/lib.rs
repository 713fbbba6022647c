//! Continuous archiving of replicas to a directory or an object store, and point-in-time restore.
//!
//! Use it through the module `outrigger::archive`, which re-exports these types: a [`Location`] says
//! where an archive is, an [`ArchiveStatus`] how far it reaches, and a [`Target`] what to restore.
//!
//! An archive consists of immutable objects, and of manifests that list them. It needs no lock,
//! because its rules make deposed primaries and delayed or repeated requests harmless.
//!
//! The default feature `directory` supports `file://` URLs. The feature `cloud` adds `s3://`,
//! `gs://` and `az://`.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

// An `Archiver` runs beside every replica of a shard. A restore reads the `Inventory`, asks it for
// a `Plan`, and passes each shard's plan to `restore::into_directory`. `verify` reads every object,
// and reports what can be restored. All functions block.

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
mod formats;
mod health;
#[expect(missing_docs, reason = "internal")]
mod inventory;
mod listing;
mod log_reader;
#[expect(missing_docs, reason = "internal")]
mod maintenance;
mod manifest;
mod migration;
mod objects;
mod options;
mod owner;
mod probe;
mod redact;
mod replica_source;
mod restore;
mod restore_point;
mod retention;
mod skipped;
mod snapshot;
#[expect(missing_docs, reason = "internal")]
mod source;
mod target;
#[cfg(test)]
#[cfg(feature = "directory")]
mod tests;
#[expect(missing_docs, reason = "internal")]
mod timeline;
mod uploader;
mod url;
mod verification;
mod worker;

pub use archiver::ArchiveStatus;
pub use error::ArchiveError;
pub use options::Location;
pub use target::{Target, Time};
pub use worker::Failure;

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::archive::{Archive, Rule};
    pub use crate::archiver::{ArchiveInitializer, Archiver};
    pub use crate::cluster_manifest::{ConsistentCut, Layout, MoveProgress, RestorePoint, RowMap};
    pub use crate::detached::detached;
    pub use crate::follow_source::{FollowSource, SourceActivity};
    pub use crate::follower::{
        FollowMark, FollowMode, FollowStatus, Follower, MarkCodec, StoredMarks,
    };
    pub use crate::health::Health;
    pub use crate::inventory::{
        Inventory, Plan, Reconcile, Reconciled, ShardPlan, ShardSummary, Tail,
    };
    pub use crate::maintenance::Maintenance;
    pub use crate::objects::{Condition, Listed, Objects, Version};
    pub use crate::options::ArchiveOptions;
    pub use crate::replica_source::confirmed_position;
    pub use crate::skipped::SkippedCommands;
    pub use crate::source::{Source, View};
    pub use crate::timeline::Position;
    pub use crate::uploader::Uploader;
    pub use crate::url::ArchiveUrl;
    pub use crate::verification::{Verification, verify};

    #[cfg(feature = "testing")]
    pub mod formats {
        pub use crate::formats::objects;
    }

    pub mod restore {
        pub use crate::restore::{
            OpenStore, create_replica, has_begun, into_directory, into_memory, is_staged, stage,
            unstage,
        };
    }
}
