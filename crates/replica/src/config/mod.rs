//! The configuration of a shard, and who may change it.
//!
//! A [`Register`](register::Register) holds one configuration and enforces the rules for changing
//! it. The register does not store itself: it can live in a cluster's catalog, on a majority of
//! [`voters`], or in the memory of one process.

mod denial;
pub(crate) mod dual_slot_file;
mod error;
mod local;
#[cfg(feature = "testing")]
mod memory;
pub(crate) mod register;

pub use denial::{Denial, DenialReason};
pub use error::ConfigError;
pub use local::LocalCluster;
#[cfg(feature = "testing")]
pub use memory::MemoryConfigStore;
