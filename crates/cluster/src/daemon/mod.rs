//! The processes of a cluster: the agent of a host, the coordinator, and the instances.
//!
//! They do the I/O for the step functions in [`crate::agent`] and [`crate::coordinator`].

pub(crate) mod agent;
pub(crate) mod arguments;
pub(crate) mod cluster_instance;
pub(crate) mod coordinator;
mod coordinator_client;
mod datagram;
pub(crate) mod exit_report;
mod fingerprint_responder;
pub(crate) mod heartbeat_auth;
mod heartbeat_prober;
mod heartbeat_responder;
pub(crate) mod instance;
pub(crate) mod instance_program;
pub(crate) mod known_addresses;
pub(crate) mod monitoring;
mod own_directory;
mod port_holder;
pub(crate) mod rebuild;
mod reserved_ports;
pub(crate) mod segment_main;
pub(crate) mod signals;

/// The `tracing` target of the cluster's events: failovers, replicas that leave and return, and
/// activations.
pub const EVENT_TARGET: &str = "outrigger::event";

/// Stands for `--init` when an agent starts this program. An option would show in `ps` for the
/// whole life of the process, and from there find its way into service units.
pub const INIT_VARIABLE: &str = "OUTRIGGER_AGENT_CREATES_INSTANCE";

/// How a process treats its data directory at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartMode {
    /// Create the data directory first (`--init`).
    Init,
    /// Use the existing data directory.
    Existing,
}

/// Returns a number from the system's random source.
fn random_u64() -> Result<u64, outrigger_node::Error> {
    Ok((outrigger_node::internals::random()? >> 64) as u64)
}
