//! The command line of `outrigger-bench`.

use std::path::PathBuf;

use clap::{Args, Parser};
use outrigger_server::Verdict;
use outrigger_testkit::Error;

use crate::suites::{archive, calm, chaos, failover, group, paths, stream, suite};

/// Measure Outrigger next to the bare machine, and inject faults into running clusters
#[derive(Debug, Parser)]
#[command(name = "outrigger-bench", version, max_term_width = 100)]
pub(crate) enum Bench {
    /// Append to a local log, case by case, next to the raw device
    Append(suite::Options),
    /// Stream a log to a mirror in another process or on another host, durable on both sides
    Stream(stream::Options),
    /// Measure how long writers wait when a cluster loses a primary, a mirror or a host
    Failover(failover::Options),
    /// Write through a group of nodes, next to bare records through a replica
    Group(group::Options),
    /// Archive and restore, next to plain programs
    Archive(archive::Options),
    /// Run a node that `group` kills
    #[command(hide = true)]
    GroupNode(group::NodeOptions),
    /// Kill and suspend the processes of a cluster at random under load, then check every
    /// acknowledged row
    #[command(hide = true)]
    Chaos(chaos::Options),
    /// Measure how long writers wait when a cluster loses one of its two networks (needs root, `ip`
    /// and `nft`)
    #[command(hide = true)]
    Paths(paths::Options),
    /// Load a cluster fully and count the events it records; there should be none
    #[command(hide = true)]
    Calm(calm::Options),
}

/// The options that every benchmark has.
#[derive(Debug, Default, Args)]
pub(crate) struct Common {
    /// Create the temporary directory here, on the device to measure
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub(crate) dir: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

impl Bench {
    pub(crate) fn run(&self) -> Result<Verdict, Error> {
        match self {
            Self::Append(options) => suite::run(options),
            Self::Stream(options) => stream::run(options),
            Self::Failover(options) => failover::run(options),
            Self::Group(options) => group::run(options),
            Self::Archive(options) => archive::run(options),
            Self::GroupNode(options) => group::run_node(options),
            Self::Chaos(options) => chaos::run(options),
            Self::Paths(options) => paths::run(options),
            Self::Calm(options) => calm::run(options),
        }
    }
}
