//! Runs a replica inside a server process.
//!
//! A [`group::Node`] replicates a [`state_machine`] and fails over by itself. The processes of a
//! cluster run their replicas in the same [`host`]. Embedders use this crate through `outrigger`.
#![forbid(unsafe_code)]

mod backup_service;
pub mod data_dir;
mod disk_probe;
mod error;
pub mod group;
pub mod host;
pub mod identity;
pub mod ownership;
pub mod process;
pub mod rebuild;
pub mod release;
mod repair_worker;
pub mod sessions;
pub mod set_aside;
pub mod settings;
pub mod state_machine;
mod store_check;
pub mod voter_client;
pub mod voter_host;

pub use error::{Error, ErrorKind};
