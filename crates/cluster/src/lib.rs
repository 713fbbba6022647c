//! Control plane for many shards: who owns their configurations, and how those change.
//!
//! The protocols have published relatives. The in-sync set and its configuration store follow
//! Kafka's ISR and PacificA. The voters implement a Paxos register for the configuration of the
//! catalog.
//!
//! # Layout
//! - [`register`]: the compare-and-swap register of one shard; it holds every rule about changes
//! - [`catalog`]: the registers of all shards, as a state store behind the coordinator's own log
//! - [`coordinator`]: the step function that serves instances and administrators from the catalog
//! - [`agent`]: the step function that starts, stops and watches the instances of one host
//! - [`detect`]: failure detection from heartbeats, connections and agents
//! - [`failover`]: the decision that follows for each shard
//! - [`admin`]: requests of administrators and clients, and their answers
//! - [`config_store`]: registers without a log: one for the catalog itself, one in memory for tests
//! - [`local`]: one shard whose replicas run in this process
//! - [`placement`]: the assignment of instances to hosts, and what the loss of hosts would cost
//! - [`catalog_recovery`]: rebuilds a lost catalog from agents, instances and voters
//! - [`authorization`]: which principal may send which request
//! - [`settings`]: the cluster's settings, with defaults and ranges
//! - [`voters`]: the majority that owns the configuration of the catalog
//! - [`dual_slot_file`]: small files that are replaced atomically
//!
//! Only [`local`] uses clocks, sockets and random numbers. Only [`dual_slot_file`] touches files.
#![forbid(unsafe_code)]

pub mod admin;
pub mod agent;
pub mod catalog;
pub mod catalog_recovery;
pub mod coordinator;
pub mod detect;
pub mod failover;
pub mod placement;
pub mod settings;
