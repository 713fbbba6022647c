//! The command line of `outrigger-bench`.

use std::path::PathBuf;

use clap::{Args, Parser};
use outrigger_testkit::Error;

use crate::output::Verdict;
use crate::suites::{append, engine, stream};
#[cfg(feature = "cluster")]
use crate::suites::{calm, chaos, failover, group, paths, rows, scale};

#[cfg(not(feature = "cluster"))]
pub(crate) const BUILD_WITH_CLUSTER: &str =
    "build with `cargo build --release -p outrigger-bench --features cluster`";

/// Measure Outrigger next to the bare machine, and inject faults into running clusters
#[derive(Debug, Parser)]
#[command(name = "outrigger-bench", version, max_term_width = 100)]
#[cfg_attr(
    not(feature = "cluster"),
    command(after_help = format!("For `failover`, `group`, `rows` and `scale`, {BUILD_WITH_CLUSTER}."))
)]
pub(crate) enum Bench {
    /// Append to a local log, case by case, next to the raw device
    Append(append::Options),
    /// Stream a log to a mirror in another process or on another host, durable on both sides
    Stream(stream::Options),
    /// Log an engine's own redo through three nodes, next to SQLite alone and to bare replicas
    Engine(engine::Options),
    /// Run a mirror of `engine`
    #[command(hide = true)]
    EngineMirror(engine::MirrorOptions),
    /// Measure how long writers wait when a cluster loses a primary, a mirror or a host
    #[cfg(feature = "cluster")]
    Failover(failover::Options),
    /// Measure the coordinator of clusters with up to 2,048 instances, for which this process
    /// stands in
    #[cfg(feature = "cluster")]
    Scale(scale::Options),
    /// Write through a group of nodes, next to bare records through a replica
    #[cfg(feature = "cluster")]
    Group(group::Options),
    /// Write and scan rows of the key-value store, next to valkey and to a count
    #[cfg(feature = "cluster")]
    Rows(rows::Options),
    /// Run a node that `group` kills
    #[command(hide = true)]
    #[cfg(feature = "cluster")]
    GroupNode(group::NodeOptions),
    /// Kill and suspend the processes of a cluster at random under load, then check every
    /// acknowledged row
    #[command(hide = true)]
    #[cfg(feature = "cluster")]
    Chaos(chaos::Options),
    /// Measure how long writers wait when a cluster loses one of its two networks (needs root, `ip`
    /// and `nft`)
    #[command(hide = true)]
    #[cfg(feature = "cluster")]
    Paths(paths::Options),
    /// Load a cluster fully and count the events it records; there should be none
    #[command(hide = true)]
    #[cfg(feature = "cluster")]
    Calm(calm::Options),
    #[cfg(not(feature = "cluster"))]
    #[command(external_subcommand)]
    NotBuilt(Vec<String>),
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
            Self::Append(options) => append::run(options),
            Self::Stream(options) => stream::run(options),
            Self::Engine(options) => engine::run(options),
            Self::EngineMirror(options) => engine::run_mirror(options),
            #[cfg(feature = "cluster")]
            Self::Failover(options) => failover::run(options),
            #[cfg(feature = "cluster")]
            Self::Scale(options) => scale::run(options),
            #[cfg(feature = "cluster")]
            Self::Group(options) => group::run(options),
            #[cfg(feature = "cluster")]
            Self::Rows(options) => rows::run(options),
            #[cfg(feature = "cluster")]
            Self::GroupNode(options) => group::run_node(options),
            #[cfg(feature = "cluster")]
            Self::Chaos(options) => chaos::run(options),
            #[cfg(feature = "cluster")]
            Self::Paths(options) => paths::run(options),
            #[cfg(feature = "cluster")]
            Self::Calm(options) => calm::run(options),
            #[cfg(not(feature = "cluster"))]
            Self::NotBuilt(words) => {
                let name = words.first().map_or("", String::as_str);
                Err(format!("this build has no `{name}`; for all benchmarks, {BUILD_WITH_CLUSTER}")
                    .into())
            }
        }
    }
}

/// Returns whether the command line names one of the benchmarks.
#[cfg(feature = "cluster")]
pub(crate) fn is_benchmark_command() -> bool {
    let name = std::env::args_os().nth(1).unwrap_or_default();
    <Bench as clap::CommandFactory>::command().find_subcommand(name).is_some()
}

pub(crate) fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    match text.parse() {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number from 0.1 to 3600"),
    }
}
