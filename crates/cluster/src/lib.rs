//! A cluster of many shards with the redundancy and failover of WarehousePG.
//!
//! A [`coordinator`] keeps the configuration of every shard in its [`catalog`], [`detect`]s failed
//! instances and decides on their [`failover`]. An [`agent`] on each host starts and watches the
//! instances that [`placement`] has put there. These modules are step functions without I/O, clock
//! or randomness, and run under the simulator. [`daemon`] has the processes around them.
//!
//! To serve the shards with your own state machine, see [`ClusterInstance`]. A server that also
//! routes its clients and moves rows between shards builds on [`service`].
//!
//! The in-sync set and its configuration store follow Kafka's ISR and PacificA.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

pub mod admin;
pub mod admin_rpc;
pub mod agent;
pub mod agent_rpc;
pub mod archive;
pub mod catalog;
pub mod catalog_recovery;
mod cluster_instance;
pub mod comparison;
pub mod config;
pub mod coordinator;
pub mod daemon;
pub mod detect;
pub mod failover;
pub mod heartbeat;
pub mod machine_rpc;
pub mod placement;
pub mod service;
pub mod settings;

pub use cluster_instance::ClusterInstance;

/// The `tracing` target of the cluster's events: failovers, replicas that leave and return, and
/// activations.
pub const EVENT_TARGET: &str = "outrigger::event";
