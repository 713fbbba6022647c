//! Deterministic simulation of disks, clocks, a network and whole clusters. One seed is one run.
//!
//! Only tests use this crate. It implements the I/O interfaces of the other crates, and none of
//! them depends on it.
//!
//! # Layout
//! - [`rng`]: random numbers from a seed
//! - [`clock`]: simulated time, with pauses and drift for each node
//! - [`disk`]: a disk with a page cache, crashes and faults
//! - [`shard_sim`]: the replicas of one shard and their environment
//! - [`cluster_sim`]: a whole cluster with coordinator, standby, voting agents and several shards
//! - [`archive_sim`]: the archive of a shard in an unreliable object store
//! - [`model`]: the failover protocol under a model checker
//! - `checker`: the safety properties of every run
//! - [`suite`]: runs over many seeds
//! - `state_machine`: the simulation of an embedder's state machine
#![forbid(unsafe_code)]

#[cfg(feature = "cluster")]
pub mod archive_sim;
#[cfg(feature = "cluster")]
mod checker;
pub mod clock;
#[cfg(feature = "cluster")]
pub mod cluster_sim;
pub mod disk;
#[cfg(feature = "cluster")]
mod effects;
#[cfg(feature = "cluster")]
pub mod model;
pub mod rng;
#[cfg(feature = "cluster")]
pub mod shard_sim;
#[cfg(feature = "state-machine")]
pub mod state_machine;
#[cfg(feature = "cluster")]
pub mod suite;

pub use clock::{NodeClock, Pause};
pub use disk::SimDisk;
pub use rng::Rng;
