//! The configuration of a shard, and who may change it.
//!
//! A [`Register`](register::Register) holds one configuration and every rule about its changes.
//! What keeps the register is a parameter: the catalog of a cluster, a majority of [`voters`], or
//! the memory of one process.

mod denial;
pub(crate) mod dual_slot_file;
mod error;
mod local;
pub(crate) mod register;

pub use denial::{Denial, DenialReason};
pub use error::ConfigError;
pub use local::LocalCluster;
