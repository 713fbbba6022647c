//! `outrigger-bench stream`: a primary and its mirror, both durable, compared with the bare disks
//! and network in the same run.
//!
//! Both replicas are real ones, each in a process of its own, on one host or two. Our rounds
//! alternate with those of the baselines. Segments were written before, and each side keeps less
//! than 2 GiB of them. Results are printed even if a later case fails.

mod backup;
mod baseline;
mod catch_up;
mod checkpoints;
mod file_store;
mod loads;
mod peer;
mod peer_connection;
mod protocol;
mod replay;
mod replica_pair;
mod switchover;
mod test_credentials;
mod test_replica;
mod under_tls;

use std::path::PathBuf;
use std::time::Duration;

use outrigger_server::output::{log_to_stderr, print_error};
use outrigger_server::{Error, Verdict};
use outrigger_wal::Compress;
use replica_pair::ReplicaPair;

use super::row::{ResultTable, Row};

pub(crate) use peer::listen;

/// Location of the other side.
#[derive(Clone, Debug)]
pub(crate) enum PeerLocation {
    /// A process on this host, which the benchmark starts.
    Loopback,
    /// Address at which `outrigger-bench stream --listen` runs.
    Remote(String),
}

#[derive(Clone, Debug)]
pub(crate) struct StreamOptions {
    /// Folder for files. The benchmark measures its device.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) peer: PeerLocation,
    /// Run all cases, instead of the load below.
    pub(crate) suite: bool,
    /// Run only cases whose names contain this text.
    pub(crate) only: Option<String>,
    /// Connect the replicas with TLS.
    pub(crate) tls: bool,
    /// Compression of the primary's log.
    pub(crate) compress: Compress,
    /// Use several networks at once (MPTCP).
    pub(crate) multipath: bool,
    /// Rounds of ours, and of each baseline.
    pub(crate) rounds: u32,
    /// Commits in flight.
    pub(crate) in_flight: usize,
    pub(crate) record_bytes: usize,
    /// Duration of a round of that load.
    pub(crate) round_time: Duration,
    pub(crate) json: bool,
}

/// Rows of the table that are measured together.
struct Case {
    names: &'static [&'static str],
    measure: fn(&ReplicaPair) -> Result<Vec<Row>, Error>,
}

const CASES: [Case; 13] = [
    Case {
        names: &["commit, 1 caller, 128 B, p50", "commit, 1 caller, 128 B, p99 over p50"],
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
        measure: checkpoints::measure,
    },
    Case { names: &["replay into nothing, 100 B"], measure: replay::into_null_store },
    Case {
        names: &["replay into the store, 200 B, 1 worker", "replay into the store, 2 workers"],
        measure: replay::into_lsm_store,
    },
    Case {
        names: &["base backup, rows of 200 B", "base backup, transport alone"],
        measure: backup::measure,
    },
    Case {
        names: &["switchover under load, p50", "switchover under load, longest"],
        measure: switchover::pauses,
    },
];

/// Like [`Case`], for the load that the options describe.
struct CustomCase {
    names: &'static [&'static str],
    measure: fn(&ReplicaPair, &StreamOptions) -> Result<Vec<Row>, Error>,
}

const CUSTOM_CASES: [CustomCase; 3] = [
    CustomCase { names: &["commits"], measure: loads::custom_rate },
    CustomCase { names: &["p50", "p99 over p50"], measure: loads::custom_latency },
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
pub(crate) fn stream(options: &StreamOptions) -> Result<Verdict, Error> {
    let wanted = |case: &&Case| {
        let only = options.only.as_ref();
        only.is_none_or(|only| case.names.iter().any(|name| name.contains(only.as_str())))
    };
    let cases: Vec<_> = CASES.iter().filter(wanted).collect();
    if cases.is_empty() {
        let names: Vec<_> = CASES.iter().flat_map(|case| case.names).copied().collect();
        let cause = format!("no case contains this text; the cases are: {}", names.join("; "));
        return Err(Error::Option { option: "--only", cause });
    }
    log_to_stderr("error")?;
    let dir = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    let link = (options.compress, options.multipath);
    let pair = ReplicaPair::new(&dir, &options.peer, options.rounds, options.tls, link)?;
    let mut table = ResultTable::new("stream", pair.method(), options.rounds);
    let measured = measure(&pair, options, &cases, &mut table);
    let result = measured.and_then(|()| pair.close());
    table.finish(options.json, result)
}

/// Measures all cases, and adds each row to the table as soon as it is there.
fn measure(
    pair: &ReplicaPair,
    options: &StreamOptions,
    cases: &[&Case],
    table: &mut ResultTable,
) -> Result<(), Error> {
    let mut add = |names: &[&'static str], rows: Vec<Row>| {
        names.iter().zip(rows).try_for_each(|(name, row)| {
            if !options.json {
                row.print(name)?;
            }
            table.add(name, row);
            Ok::<_, Error>(())
        })
    };
    if !options.suite {
        return CUSTOM_CASES
            .iter()
            .try_for_each(|case| add(case.names, (case.measure)(pair, options)?));
    }
    for case in cases {
        if options.json {
            print_error(format_args!("{}", case.names.join("; ")));
        }
        add(case.names, (case.measure)(pair)?)?;
    }
    Ok(())
}
