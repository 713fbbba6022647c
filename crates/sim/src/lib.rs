//! Deterministic simulation of disks, clocks, a network and whole clusters. One seed is one run.
//!
//! Only tests use this crate. It implements the I/O interfaces of the other crates, and none of
//! them depends on it.
//!
//! There is one [`world`] of replicas, and three control planes decide their configuration: a
//! scripted coordinator ([`shard_sim`]), the votes of the nodes themselves (`group_sim`), or the
//! production coordinator with its agents ([`cluster_sim`]). The archive has a simulator of its own
//! ([`archive_sim`]), and [`model`] puts the failover protocol under a model checker.
#![forbid(unsafe_code)]

#[cfg(feature = "cluster")]
pub mod archive_sim;
#[cfg(feature = "cluster")]
mod checker;
mod clock;
#[cfg(feature = "cluster")]
pub mod cluster_sim;
pub mod disk;
#[cfg(feature = "cluster")]
mod effects;
#[cfg(feature = "cluster")]
mod group_sim;
#[cfg(feature = "cluster")]
pub mod model;
mod rng;
#[cfg(feature = "cluster")]
pub mod shard_sim;
#[cfg(feature = "state-machine")]
pub mod state_machine;
#[cfg(feature = "cluster")]
pub mod stats;
#[cfg(feature = "cluster")]
pub mod suite;
#[cfg(feature = "cluster")]
pub mod world;

pub use clock::{NodeClock, Pause};
pub use disk::SimDisk;
pub use rng::Rng;

/// Compiles and runs the code of the guide, which needs the simulator and the cluster too.
#[cfg(all(doctest, feature = "state-machine"))]
#[doc = include_str!("../../../docs/embedding.md")]
struct Embedding;
