//! The harness for real processes, which the demo, the benchmarks and the server's tests share.
//!
//! A [`Cluster`] runs a given `outrigger` executable on simulated hosts of this machine. A [`Load`]
//! writes to it and remembers what was acknowledged, and [`verify`] looks for each of those rows in
//! the files of every replica. Nothing that the harness starts outlives the process that uses it.
#![forbid(unsafe_code)]

mod admin;
mod cluster;
mod files;
mod load;
mod loopback;
mod memory;
mod namespaces;
mod pauses;
mod process;
mod verify;

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

pub use admin::{acting_replica, find_shard, switched_shards};
pub use cluster::{Cluster, ClusterSpec};
pub use files::{AGENT_PORT, PORTS, write_cluster_file};
pub use load::{Ack, Failures, Load, Row, WritePath, Writer};
pub use loopback::LoopbackNetwork;
pub use memory::MemorySampler;
pub use namespaces::{Endpoint, Namespaces};
pub use pauses::longest_pause;
pub use process::{Process, signal};
pub use verify::{Verification, store_digest, verify};

/// Why a run could not be completed. Callers only report it, so any error will do.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns an error that names the file or directory which it concerns.
pub fn error_at(path: &Path, cause: impl Display) -> Error {
    format!("{}: {cause}", path.display()).into()
}

/// Fails with `reason` unless the condition holds.
pub fn ensure(holds: bool, reason: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(reason.into()) }
}

/// Repeats an attempt until it succeeds. After `limit`, the last error says what is missing.
pub async fn retry<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(error) if began.elapsed() >= limit => {
                return Err(format!("after {} s: {error}", limit.as_secs()).into());
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            done => return done,
        }
    }
}
