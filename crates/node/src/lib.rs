//! What a server process embeds to live in a cluster.
//!
//! The crate runs the three kinds of processes: the agent of a host, the coordinator, and the
//! instances. A server brings its own store and the handler of its clients' requests
//! ([`application`]); the key-value server of this repository is one such server.
//!
//! # Layout
//! - [`group`]: nodes that replicate a state machine and fail over by themselves
//! - [`state_machine`]: state machines in memory
//! - [`instance`]: one replica of one shard, and its clients
//! - [`cluster_instance`]: an embedder's program as an instance
//! - [`agent`]: the agent of a host, which starts and watches its instances
//! - [`coordinator`]: the coordinator and its standby
//! - [`application`]: what a server brings along
//! - [`archive`]: a cluster's archive, its restore, and a second site
//! - [`client_port`]: clients at the coordinator's port
//! - [`config`]: the configuration files of these processes
//! - [`identity`]: their certificates
//! - [`monitoring`]: their health and metrics
//! - [`rpc`], [`admin_rpc`], [`agent_rpc`]: requests to instances, the coordinator, and agents
//! - [`known_cluster`]: the cluster that a client means; [`machine_rpc`]: moved and copied machines
//! - [`coordinator_client`]: an instance's connection to the coordinator
//! - `voter_host`: the voter of a process; `voter_client`: the voters as a configuration store
//! - `heartbeat_responder`, `heartbeat_prober`: heartbeats over UDP, from both sides
//! - `heartbeat_auth`: their authentication under TLS; `datagram`: their sockets
//! - [`backup_service`]: serves base backups and replica comparisons
//! - [`rebuild`]: rebuilds a stopped instance from another replica
//! - [`repair_worker`]: scrubs the log and repairs it from another replica
//! - [`comparison`]: compares two replicas over the network
//! - `store_check`: verifies the checksums of the store
//! - `disk_probe`: whether a replica's disks still accept writes
//! - [`routing_table`]: where the primary of each shard is; [`partition_map_writer`]: records which
//!   shards hold which rows
//! - [`data_dir`]: creates data directories; `reserved_ports`: keeps ports reserved during startup
//! - `ownership`: proves whose a data directory is, and removes only that
//! - `port_holder`: names the process that holds a port
//! - `known_addresses`: the addresses of hosts, for starts while the name service is down
//! - `set_aside`: keeps the old data of a rebuilt replica until it is in sync
//! - [`exit_report`]: how a child process reports its error to the agent
//! - [`process`], [`signals`], [`error`]: what these processes share
#![forbid(unsafe_code)]

pub mod admin_rpc;
pub mod agent;
pub mod agent_rpc;
pub mod application;
pub mod archive;
pub mod backup_service;
pub mod client_port;
pub mod cluster_instance;
pub mod comparison;
pub mod config;
pub mod coordinator;
pub mod coordinator_client;
pub mod data_dir;
mod datagram;
mod disk_probe;
pub mod error;
pub mod exit_report;
pub mod group;
mod heartbeat_auth;
mod heartbeat_prober;
mod heartbeat_responder;
pub mod identity;
pub mod instance;
mod instance_program;
mod known_addresses;
pub mod machine_rpc;
pub mod monitoring;
mod ownership;
pub mod partition_map_writer;
mod port_holder;
pub mod process;
pub mod rebuild;
pub mod release;
pub mod repair_worker;
mod reserved_ports;
pub mod routing_table;
pub mod sessions;
mod set_aside;
pub mod signals;
pub mod state_machine;
mod store_check;
mod voter_client;
mod voter_host;

pub use error::{Error, ErrorKind};

/// The `tracing` target of the cluster's events: failovers, replicas that leave and return, and
/// activations.
pub const EVENT_TARGET: &str = "outrigger::event";
