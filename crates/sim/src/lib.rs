//! Deterministic simulation of disks, clocks, a network and whole clusters. One seed is one run.
//!
//! Only tests use this crate. It implements the I/O interfaces of the other crates, and none of
//! them depends on it.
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
