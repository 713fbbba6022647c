//! One replica of a replicated log: a primary that streams its log, or a mirror that follows it.
//!
//! Create a directory with [`Replica::init`], open it with [`Replica::open`], and append records
//! on the primary. A record is committed once every in-sync replica holds it durably. You provide
//! a [`StateStore`], to which each replica applies the committed records, and a [`ConfigStore`],
//! which records who is primary and who is in sync.
//!
//! This example takes both from the feature `testing`. It streams a log to a mirror over TCP, and
//! then promotes the mirror:
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use outrigger_replica::config::LocalCluster;
//! use outrigger_replica::store::PairStore;
//!
//! let dir = tempfile::tempdir()?;
//! let cluster = LocalCluster::new()?;
//! let primary = cluster.open(&dir.path().join("a"), Arc::new(PairStore::default()))?;
//! let mirror_store = Arc::new(PairStore::default());
//! let mirror = cluster.open(&dir.path().join("b"), mirror_store.clone())?;
//! assert!(cluster.wait_in_sync(&primary, 2));
//!
//! let write = primary.append(PairStore::record("colour", "blue"))?;
//! assert!(write.wait().is_committed());
//!
//! // The commit is on both disks, so it outlives its primary.
//! primary.close()?;
//! cluster.promote(mirror.instance())?;
//! assert!(mirror.wait_serving(Duration::from_secs(60)));
//! assert_eq!(mirror_store.get(b"colour"), Some("blue".into()));
//! mirror.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! If a primary is deposed while a write waits, the outcome is [`CommitOutcome::InDoubt`], because
//! its successor may or may not have the record. [`Replica::commit_status`] tells later which.
//!
//! A replica does not start a failover by itself. If you want a group that does, use `Node` from
//! the crate `outrigger`, which is built on this one.
//!
//! [`ReplicaCore`] makes the same decisions without threads, clocks or I/O. You need it only to
//! write your own driver, such as a simulator.
//!
//! [`CommitOutcome::InDoubt`]: crate::runtime::CommitOutcome::InDoubt
//! [`ConfigStore`]: crate::runtime::ConfigStore
//! [`Replica::commit_status`]: crate::runtime::Replica::commit_status
//! [`Replica::init`]: crate::runtime::Replica::init
//! [`Replica::open`]: crate::runtime::Replica::open
//! [`ReplicaCore`]: crate::core::ReplicaCore
//! [`StateStore`]: crate::store::StateStore
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

pub mod commit_status;
#[cfg(feature = "compare")]
pub mod compare;
pub mod config;
#[cfg(feature = "testing")]
pub mod conformance;
pub mod control;
pub mod core;
mod epoch_table;
pub mod log_recovery;
pub mod panic;
pub mod rebuild;
pub mod repair;
pub mod rules;
pub mod runtime;
pub mod slot;
pub mod store;
pub mod transfer;
