//! What the tests, the benchmarks and the demo share: real processes, and waiting for them.
//!
//! A [`Process`] is a child that is killed when it is dropped, and [`run`] runs a command to its
//! end. A test waits for a named condition with [`eventually`]. These parts depend on none of the
//! other crates, so that the tests of every crate can use them.
//!
//! With the feature `cluster`, a `Cluster` runs an `outrigger` executable on simulated hosts of
//! this machine. A `Load` writes to it and remembers what was acknowledged, and `verify` looks for
//! each of those rows in the files of every replica.
#![forbid(unsafe_code)]

#[cfg(feature = "cluster")]
mod cluster;
mod command;
mod loopback;
mod memory;
mod pauses;
mod process;
mod wait;

use std::fmt::Display;
use std::path::Path;

#[cfg(feature = "cluster")]
pub use cluster::{
    Cluster, ClusterSpec,
    admin::{acting_replica, find_shard, switched_shards},
    files::{AGENT_PORT, PORTS, write_cluster_file},
    load::{Ack, Failures, Load, Row, WritePath, Writer},
    namespaces::{Endpoint, Namespaces},
    verify::{Verification, store_digest, verify},
};
pub use command::{CommandResult, run};
pub use loopback::LoopbackNetwork;
pub use memory::MemorySampler;
#[cfg(feature = "cluster")]
pub use outrigger_cluster::internals::placement::{CATALOG, Dbid, PlacedInstance, Role};
pub use pauses::longest_pause;
pub use process::{Process, is_alive, signal};
pub use wait::{Observation, TIMEOUT, eventually, eventually_async, retry};

/// Why a run could not be completed. Callers only report it, so any error will do.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns an error that names the file or directory which it concerns.
pub fn error_at(path: &Path, cause: impl Display) -> Error {
    format!("{}: {cause}", path.display()).into()
}

/// Fails with `reason` unless the condition holds.
pub fn ensure(holds: bool, reason: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(reason.into()) }
}
