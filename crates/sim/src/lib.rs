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
#![cfg_attr(
    not(feature = "simulators"),
    allow(
        dead_code,
        unused_imports,
        unreachable_pub,
        reason = "only the simulators use all of the world"
    )
)]

#[cfg(feature = "simulators")]
pub mod archive_sim;
#[cfg(feature = "state-machine")]
mod checker;
mod clock;
#[cfg(feature = "simulators")]
pub mod cluster_sim;
pub mod disk;
#[cfg(feature = "state-machine")]
mod effects;
#[cfg(feature = "simulators")]
mod group_sim;
#[cfg(feature = "simulators")]
pub mod model;
#[cfg(feature = "state-machine")]
mod panics;
mod rng;
#[cfg(feature = "state-machine")]
pub mod shard_sim;
#[cfg(feature = "state-machine")]
pub mod state_machine;
#[cfg(feature = "state-machine")]
pub mod stats;
#[cfg(feature = "simulators")]
pub mod suite;
#[cfg(feature = "state-machine")]
pub mod world;

pub use clock::{NodeClock, Pause};
pub use disk::SimDisk;
pub use rng::Rng;

/// Compiles and runs the code of the guide, which needs the simulator and the cluster too.
#[cfg(all(doctest, feature = "simulators"))]
#[doc = include_str!("../../../docs/embedding.md")]
struct Embedding;
