//! The command line of `outrigger-bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use outrigger_server::{Error, Verdict, parse_seconds};
use outrigger_wal::Compress;

use crate::suites as bench;

/// Measure Outrigger next to the bare machine, and inject faults into running clusters
#[derive(Debug, Parser)]
#[command(name = "outrigger-bench", version, max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    bench: Bench,
}

impl Arguments {
    pub(crate) fn run(self) -> Result<Verdict, Error> {
        self.bench.run()
    }
}

#[derive(Debug, Subcommand)]
enum Bench {
    /// Append to a local log; each caller waits until its record is durable
    Append(Append),
    /// Commit on a primary with a mirror in another process; each caller waits for its commit
    Commit(Load),
    /// Stream a log to a mirror in another process or on another host, durable on both sides
    Stream(Stream),
    /// Measure how long writers wait when a cluster loses a primary, a mirror or a host
    Failover(Failover),
    /// Write through a group of nodes, next to bare records through a replica
    Group(Group),
    /// Archive and restore, next to plain programs
    Archive(bench::ArchiveBench),
    /// Run a node that `group` kills
    #[command(hide = true)]
    GroupNode(GroupNode),
    /// Kill and suspend the processes of a cluster at random under load, then check every
    /// acknowledged row
    #[command(hide = true)]
    Chaos(Chaos),
    /// Measure how long writers wait when a cluster loses one of its two networks (needs root, `ip`
    /// and `nft`)
    #[command(hide = true)]
    Paths(Paths),
    /// Load a cluster fully and count the events it records; there should be none
    #[command(hide = true)]
    Calm(Calm),
    /// Measure how long each command takes in a cluster with many instances
    #[command(hide = true)]
    Commands(Commands),
}

#[derive(Debug, Args)]
pub(super) struct Group {
    /// Create the temporary directory here, on the device to measure [default: the system's
    /// directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Rounds per case, and number of failovers
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Size of the state whose snapshots are measured; the nodes need some four times as much
    /// memory
    #[arg(long, value_name = "MIB", default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    state_mib: u64,
    /// Seconds of full load in which no failover may happen
    #[arg(long, value_name = "S", default_value_t = 600.0, value_parser = parse_seconds)]
    calm_seconds: f64,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct GroupNode {
    dir: PathBuf,
    /// The place of the node among the peers
    at: usize,
    #[arg(value_delimiter = ',')]
    peers: Vec<String>,
    /// Kill this process when its parent, which has this process id, ends
    #[arg(long, value_name = "PID")]
    die_with: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct Commands {
    /// Create the temporary directory here [default: the system's directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Number of hosts, with 4 primaries and 4 mirrors each
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u8).range(3..=32))]
    hosts: u8,
    /// Runs of each command
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    runs: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Paths {
    /// Create the temporary directory here [default: the system's directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// How often each network is lost in each way
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Calm {
    /// Create the temporary directory here [default: the system's directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Duration in seconds
    #[arg(long, value_name = "S", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Writers per content through the coordinator, and as many directly to the primary
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    writers: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Chaos {
    /// Create the temporary directory here [default: the system's directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Number of faults to inject
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    cycles: u32,
    /// Seed of the faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Longest suspension of a process in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 3_000, value_parser = clap::value_parser!(u64).range(200..=60_000))]
    longest_stop_ms: u64,
    /// Put each host into a network namespace with this many networks, and cut these too (needs
    /// root, `ip` and `nft`)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=2))]
    networks: Option<u8>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Failover {
    /// Create the temporary directory here [default: the system's directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// How often each of them is lost
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    runs: u32,
    /// Writers per content through the coordinator, and as many directly to the primary
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    writers: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Append {
    /// Run all cases next to the raw device; other options than --dir and --json are ignored
    #[arg(long)]
    suite: bool,
    /// Run only the cases whose names contain this text
    #[arg(long, value_name = "TEXT", requires = "suite")]
    only: Option<String>,
    /// Rounds per case, each with the log and the raw device
    #[arg(long, value_name = "N", default_value_t = 5, requires = "suite", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    load: Load,
}

#[derive(Debug, Args)]
pub(super) struct Stream {
    #[command(flatten)]
    side: Side,
    /// Create the temporary directory here, on the device to measure [default: the system's
    /// directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Run all cases next to the raw disks and network; the load options below are ignored
    #[arg(long)]
    suite: bool,
    /// Run only the cases whose names contain this text
    #[arg(long, value_name = "TEXT", requires = "suite")]
    only: Option<String>,
    /// Use TLS, with temporary certificates
    #[arg(long)]
    under_tls: bool,
    /// Whether the primary compresses its log, for itself and its mirror
    #[arg(long, value_enum, default_value_t)]
    compress: CompressArg,
    /// Use all networks between the two hosts for one connection (MPTCP), if both kernels support
    /// it
    #[arg(long)]
    multipath: bool,
    /// Rounds per case, each with Outrigger and the bare machine
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Records in flight at the same time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Size of a record in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=(1 << 20)))]
    record_bytes: u32,
    /// Duration of a round in seconds
    #[arg(long, value_name = "S", default_value_t = 0.5, value_parser = parse_seconds)]
    seconds: f64,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Kill this process when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
}

/// The side that this process plays, and the place of the other one.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Side {
    /// Run both sides on this host, each in its own process
    #[arg(long)]
    loopback: bool,
    /// Be the mirror for anybody who connects, until Ctrl-C; use a private network, and only while
    /// you measure
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// Measure with the mirror that listens at this address
    #[arg(long, value_name = "ADDR")]
    connect: Option<String>,
}

/// The load to measure.
#[derive(Debug, Args)]
pub(super) struct Load {
    /// Create the temporary directory here, on the device to measure [default: the system's
    /// directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Callers at the same time, each with one record in flight
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    writers: u16,
    /// Size of a record in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=(4 << 20)))]
    record_bytes: u32,
    /// Duration in seconds; measuring the raw device takes as long again
    #[arg(long, value_name = "S", default_value_t = 5.0, value_parser = parse_seconds)]
    seconds: f64,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Default, Debug, ValueEnum)]
enum CompressArg {
    #[default]
    Off,
    On,
    Auto,
}

impl From<CompressArg> for Compress {
    fn from(argument: CompressArg) -> Self {
        match argument {
            CompressArg::Off => Self::Off,
            CompressArg::On => Self::On,
            CompressArg::Auto => Self::Auto,
        }
    }
}

impl Bench {
    fn run(self) -> Result<Verdict, Error> {
        match self {
            Self::Append(Append { suite: true, only, rounds, load: Load { dir, json, .. } }) => {
                bench::suite(&bench::SuiteOptions { dir, only, rounds, json })
            }
            Self::Append(Append { load, .. }) => bench::append(&load.options()?),
            Self::Commit(load) => bench::commit(&load.options()?),
            Self::Stream(stream) => stream.run(),
            Self::Paths(Paths { dir, rounds, json }) => {
                bench::paths(&bench::PathsOptions { dir, rounds, json })
            }
            Self::Calm(Calm { dir, seconds, writers, json }) => {
                let time = Duration::from_secs(seconds);
                bench::calm(&bench::CalmOptions { dir, time, writers, json })
            }
            Self::Commands(Commands { dir, hosts, runs, json }) => {
                bench::commands(&bench::CommandsOptions { dir, hosts, runs, json })
            }
            Self::Chaos(Chaos { dir, cycles, seed, longest_stop_ms, networks, json }) => {
                let seed = match seed {
                    Some(seed) => seed,
                    None => {
                        u64::try_from(outrigger_node::data_dir::random()? >> 64).unwrap_or_default()
                    }
                };
                let longest_stop = Duration::from_millis(longest_stop_ms);
                let options =
                    bench::ChaosOptions { dir, cycles, seed, longest_stop, networks, json };
                bench::chaos(&options)
            }
            Self::Group(Group { dir, rounds, state_mib, calm_seconds, json }) => {
                let calm = Duration::from_secs_f64(calm_seconds);
                bench::group(&bench::GroupOptions { dir, rounds, state_mib, calm, json })
            }
            Self::Archive(options) => bench::archive(&options),
            Self::GroupNode(GroupNode { dir, at, peers, die_with }) => {
                die_with.map_or(Ok(()), outrigger_cluster::daemon::signals::die_with)?;
                bench::group_node(&dir, at, &peers)
            }
            Self::Failover(Failover { dir, runs, writers, json }) => {
                bench::failover(&bench::FailoverOptions { dir, runs, writers, json })
            }
        }
    }
}

impl Stream {
    fn run(self) -> Result<Verdict, Error> {
        self.die_with.map_or(Ok(()), outrigger_cluster::daemon::signals::die_with)?;
        if let Some(address) = self.side.listen {
            return bench::listen(&address, self.dir.as_deref());
        }
        bench::stream(&bench::StreamOptions {
            dir: self.dir,
            peer: self
                .side
                .connect
                .map_or(bench::PeerLocation::Loopback, bench::PeerLocation::Remote),
            suite: self.suite,
            only: self.only,
            tls: self.under_tls,
            compress: self.compress.into(),
            multipath: self.multipath,
            rounds: self.rounds,
            in_flight: usize::from(self.in_flight),
            record_bytes: usize::try_from(self.record_bytes).unwrap_or(usize::MAX),
            round_time: Duration::from_secs_f64(self.seconds),
            json: self.json,
        })
    }
}

impl Load {
    fn options(self) -> Result<bench::Options, Error> {
        let record_bytes = usize::try_from(self.record_bytes).map_err(|_| Error::Option {
            option: "--record-bytes",
            cause: "too large for this machine".to_owned(),
        })?;
        Ok(bench::Options {
            dir: self.dir.unwrap_or_else(std::env::temp_dir),
            writers: usize::from(self.writers),
            record_bytes,
            time: Duration::from_secs_f64(self.seconds),
            json: self.json,
        })
    }
}
