//! `outrigger-bench stream`: a primary and its mirror, both durable, compared with the bare disks
//! and network in the same run.
//!
//! Both replicas are real ones, each in a process of its own, on one host or two. Our rounds
//! alternate with those of the baselines. The first case has new logs, and the others recycle
//! their segments. Each side keeps less than 2 GiB of them.
//! Results are printed even if a later case fails.

#[cfg(feature = "cluster")]
mod backup;
mod baseline;
mod catch_up;
#[cfg(feature = "cluster")]
mod checkpoints;
mod loads;
#[cfg(feature = "cluster")]
mod lone_primary;
mod peer;
mod peer_connection;
mod protocol;
#[cfg(feature = "cluster")]
mod replay;
mod replica_pair;
#[cfg(feature = "cluster")]
mod switchover;
mod test_credentials;
mod under_tls;

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use outrigger_testkit::Error;
use outrigger_wal::Compress;

use self::replica_pair::ReplicaPair;
use super::row::{ResultTable, Row};
use super::test_replica::LinkOptions;
use crate::arguments::{Common, parse_seconds};
use crate::output::{Verdict, log_to_stderr, print_error};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    side: Side,
    /// Run all cases next to the raw disks and network; the load options below are ignored
    #[arg(long)]
    suite: bool,
    /// Run only the cases whose names contain this text; may be repeated
    #[arg(long, value_name = "TEXT", requires = "suite")]
    only: Vec<String>,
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
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Records in flight at the same time
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = SizeParser::new().range(1..=4096))]
    in_flight: usize,
    /// Size of a record in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 128)]
    #[arg(value_parser = SizeParser::new().range(1..=1 << 20))]
    record_bytes: usize,
    /// Duration of a round in seconds
    #[arg(long, value_name = "S", default_value_t = 0.5, value_parser = parse_seconds)]
    seconds: f64,
    /// Kill this process when its parent, which has this process id, exits
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
    #[command(flatten)]
    common: Common,
}

type SizeParser = clap::builder::RangedU64ValueParser<usize>;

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

#[derive(Clone, Copy, Default, Debug, ValueEnum)]
enum CompressArg {
    #[default]
    Off,
    On,
}

impl Options {
    fn round_time(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

/// Rows of the table that are measured together.
struct Case {
    names: &'static [&'static str],
    measure: fn(&ReplicaPair) -> Result<Vec<Row>, Error>,
}

/// Names the function of a case that only the feature `cluster` builds.
#[cfg(feature = "cluster")]
macro_rules! with_cluster {
    ($measure:path) => {
        $measure
    };
}

/// Without that feature, the case keeps its rows, which say how to get it. None has more than two.
#[cfg(not(feature = "cluster"))]
macro_rules! with_cluster {
    ($measure:path) => {
        |_| Ok(vec![Row::skipped("", crate::arguments::BUILD_WITH_CLUSTER); 2])
    };
}

/// This case comes first, because the others need warm logs.
const NEW_LOGS: &str = "bulk, 16 KiB, new logs";

const CASES: [Case; 14] = [
    Case { names: &[NEW_LOGS], measure: loads::bulk_new },
    Case {
        names: &[
            "commit, 1 caller, 128 B, p50",
            "commit, 1 caller, 128 B, p99 over p50",
            "commit, 1 caller, 128 B, longest",
        ],
        measure: loads::one_caller,
    },
    Case {
        names: &["commit, 1 caller that spins, 128 B, p50"],
        measure: loads::one_caller_spinning,
    },
    Case { names: &["64 in flight, 128 B"], measure: loads::in_flight_64 },
    Case { names: &["256 in flight, 128 B"], measure: loads::in_flight_256 },
    Case {
        names: &[
            "bulk, 16 KiB",
            "bulk, 16 KiB, beside the link",
            "bulk, 16 KiB, processor of the primary",
            "bulk, 16 KiB, processor of the mirror",
            "memory of the larger side",
        ],
        measure: loads::bulk,
    },
    Case { names: &["bulk, 1 KiB"], measure: loads::bulk_small },
    Case { names: &["bulk, 16 KiB, under TLS"], measure: under_tls::bulk },
    Case { names: &["catch-up from cold segments"], measure: catch_up::from_cold_segments },
    Case {
        names: &["commits beside checkpoints, 16 in flight, p99"],
        measure: with_cluster!(checkpoints::measure),
    },
    Case {
        names: &["replay into nothing, 100 B"],
        measure: with_cluster!(replay::into_null_store),
    },
    Case {
        names: &["replay into the store, 200 B"],
        measure: with_cluster!(replay::into_lsm_store),
    },
    Case {
        names: &["base backup, rows of 200 B", "base backup, transport alone"],
        measure: with_cluster!(backup::measure),
    },
    Case {
        names: &["switchover under load, p50", "switchover under load, longest"],
        measure: with_cluster!(switchover::pauses),
    },
];

/// Like [`Case`], for the load that the options describe.
struct CustomCase {
    names: &'static [&'static str],
    measure: fn(&ReplicaPair, &Options) -> Result<Vec<Row>, Error>,
}

const CUSTOM_CASES: [CustomCase; 3] = [
    CustomCase { names: &["commits"], measure: loads::custom_rate },
    CustomCase { names: &["p50", "p99 over p50", "longest"], measure: loads::custom_latency },
    CustomCase {
        names: &[
            "processor of the primary",
            "processor of the mirror",
            "memory of the larger side",
        ],
        measure: loads::custom_costs,
    },
];

/// Runs the benchmark and prints the results.
///
/// # Errors
/// If no case has such a name, or a disk or the network fails.
pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let Common { dir, json } = &options.common;
    if let Some(parent) = options.die_with {
        crate::signals::die_with(parent)?;
    }

    if let Some(address) = &options.side.listen {
        return peer::listen(address, dir);
    }

    let wanted = |case: &&Case| {
        let is_named = |text: &String| case.names.iter().any(|name| name.contains(text));
        options.only.is_empty() || options.only.iter().any(is_named)
    };
    let cases: Vec<_> = CASES.iter().filter(wanted).collect();
    if cases.is_empty() {
        let names: Vec<_> = CASES.iter().flat_map(|case| case.names).copied().collect();
        return Err(format!("--only: no case contains this text; the cases are: {names:?}").into());
    }

    log_to_stderr()?;
    let compress = match options.compress {
        CompressArg::Off => Compress::Off,
        CompressArg::On => Compress::On,
    };

    let link = LinkOptions { tls: None, compress, multipath: options.multipath };
    let remote = options.side.connect.as_deref();
    let pair = ReplicaPair::new(dir, remote, options.rounds, options.under_tls, link)?;
    let mut table = ResultTable::new("stream", pair.method(), options.rounds, *json);
    let measured = measure(&pair, options, &cases, &mut table);
    let result = measured.and_then(|()| pair.close());
    table.finish(result)
}

/// Measures all cases, and adds each row to the table as soon as it is there.
fn measure(
    pair: &ReplicaPair,
    options: &Options,
    cases: &[&Case],
    table: &mut ResultTable,
) -> Result<(), Error> {
    let mut add = |names: &[&'static str], rows: Vec<Row>| {
        names.iter().zip(rows).try_for_each(|(name, row)| table.add(name, row))
    };
    if !options.suite {
        pair.warm_up()?;
        return CUSTOM_CASES
            .iter()
            .try_for_each(|case| add(case.names, (case.measure)(pair, options)?));
    }

    for case in cases {
        if options.common.json {
            print_error(format_args!("{}", case.names.join("; ")));
        }
        if case.names != [NEW_LOGS] {
            pair.warm_up()?;
        }
        add(case.names, (case.measure)(pair)?)?;
    }
    Ok(())
}
