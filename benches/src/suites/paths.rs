//! `outrigger-bench paths`: a cluster on two networks under load, of which one at a time fails and
//! comes back.
//!
//! A network fails because its links go down, or because it drops all packets. Some writers go
//! through the coordinator's port, others directly to the primaries.
//!
//! A stall is the longest time in which a writer with a row in flight gets no answer. It is
//! measured from the fault until the network has been back for a while. At the end, every
//! acknowledged row is looked up.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_cluster::admin::ClusterState;
use outrigger_node::process;
use outrigger_server::output::{print_error, print_json, print_line};
use outrigger_server::{Error, Verdict};
use outrigger_wal::ShardId;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::InterruptFlag;
use super::chaos::verify::{self, VerifyReport};
use super::cluster::{Cluster, ClusterSpec, HostNetwork, run_dir};
use super::load::{AckedRow, BackgroundLoad, WritePath, WriterOptions, direct, routed};

/// Longest stall that is accepted while one of two networks fails.
const MAX_STALL: Duration = Duration::from_secs(1);
/// How long a network fails, and how long the effect of its return is observed.
const OUTAGE_TIME: Duration = Duration::from_secs(3);
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// Time limit for the cluster to be healthy.
const MAX_WAIT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const HOSTS: u8 = 3;
const VALUE_BYTES: usize = 400;
const WRITE_PAUSE: Duration = Duration::from_millis(1);

#[derive(Clone, Debug)]
pub(crate) struct PathsOptions {
    /// Folder for files; `None` for the system's temporary folder.
    pub(crate) dir: Option<PathBuf>,
    /// How often each fault happens.
    pub(crate) rounds: u32,
    pub(crate) json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    /// The network's links go down.
    Cut,
    /// The network drops all packets.
    BlackHole,
}

/// Connections stay on the network to which they failed over, so each fault hits the network in
/// use.
const FAULTS: [(u8, Fault); 4] =
    [(0, Fault::Cut), (1, Fault::BlackHole), (0, Fault::BlackHole), (1, Fault::Cut)];

#[derive(Debug, Serialize)]
struct Case {
    network: u8,
    fault: Fault,
    /// Longest stall of a writer through the coordinator's port.
    stall_routed_ms: u64,
    /// Longest stall of a writer directly to a primary.
    stall_direct_ms: u64,
    /// Rows that were acknowledged while the network was down.
    acked: usize,
    /// Instances that the coordinator reported as silent on the network.
    instances_reported: usize,
    /// Configuration changes because of the fault. None is necessary.
    config_changes: u64,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    cases: Vec<Case>,
    longest_stall_ms: u64,
    requests_failed: u64,
    #[serde(flatten)]
    found: VerifyReport,
    ok: bool,
}

pub(crate) fn paths(options: &PathsOptions) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    HostNetwork::check_available()
        .map_err(|why| Error::Partial(format!("no network namespaces: {why}")))?;
    let spec = ClusterSpec {
        dir: run_dir(options.dir.as_deref())?,
        hosts: HOSTS,
        segments_per_host: 1,
        segment_bytes: 4 << 20,
        keep_files: false,
    };
    let runtime = process::runtime()?;
    let report = runtime.block_on(async {
        let mut cluster = Cluster::start(&spec, HostNetwork::Namespaces { bridges: 2 }).await?;
        let result = run(options, &mut cluster, &interrupts).await;
        if !result.as_ref().is_ok_and(|report| report.ok) {
            cluster.hosts.keep_files();
            print_error(format_args!("files are left in {}", spec.dir.display()));
        }
        result
    })?;
    if options.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "{} rows acknowledged, {} lost, longest stall {} ms",
            report.found.acked, report.found.lost, report.longest_stall_ms
        ))?;
    }
    Ok(Verdict::good_if(report.ok))
}

async fn run(
    options: &PathsOptions,
    cluster: &mut Cluster,
    interrupts: &InterruptFlag,
) -> Result<Report, Error> {
    let shards: Vec<ShardId> = (0..i32::from(HOSTS)).map(ShardId).collect();
    let mut writers = Vec::new();
    for shard in &shards {
        let placed = cluster.layout.instances.iter().filter(|placed| placed.shard == *shard);
        let all_addresses = placed.flat_map(|placed| {
            let host = cluster.layout.host(&placed.location.host);
            let addresses = host.into_iter().flat_map(|host| &host.addresses);
            addresses.map(|address| format!("{address}:{}", placed.location.port))
        });
        writers.push(routed(*shard, &cluster.coordinators, REQUEST_TIMEOUT));
        writers.push(direct(*shard, all_addresses.collect(), REQUEST_TIMEOUT));
    }
    cluster.recover(MAX_WAIT).await?;
    let mut load = BackgroundLoad::start(
        writers,
        &shards,
        WriterOptions { pause: WRITE_PAUSE, value_bytes: VALUE_BYTES },
    )?;
    let mut cases = Vec::new();
    for _ in 0..options.rounds {
        for (network, fault) in FAULTS {
            interrupts.check()?;
            let case = run_outage(cluster, &load, network, fault).await?;
            if !options.json {
                print_line(format_args!(
                    "network {network}, {fault:?}: stalls of {} ms through the coordinator and \
                     {} ms direct; {} rows acknowledged, {} instances reported, {} \
                     configurations changed",
                    case.stall_routed_ms,
                    case.stall_direct_ms,
                    case.acked,
                    case.instances_reported,
                    case.config_changes
                ))?;
            }
            cases.push(case);
        }
    }
    load.stop();
    let (refused, in_doubt) = load.failed_requests();
    if refused + in_doubt > 0 {
        print_error(format_args!("{} requests failed: {}", refused + in_doubt, load.last_error()));
    }
    let found = verify::verify(cluster, &shards, &load.take_acked(), VALUE_BYTES).await?;
    let stalls = cases.iter().map(|case| case.stall_routed_ms.max(case.stall_direct_ms));
    let longest_stall_ms = stalls.max().unwrap_or(0);
    let ok = found.is_good()
        && refused + in_doubt == 0
        && u128::from(longest_stall_ms) < MAX_STALL.as_millis()
        && cases.iter().all(|case| case.acked > 0 && case.instances_reported > 0);
    let requests_failed = refused + in_doubt;
    Ok(Report { bench: "paths", cases, longest_stall_ms, requests_failed, found, ok })
}

/// Lets one network fail and come back.
async fn run_outage(
    cluster: &mut Cluster,
    load: &BackgroundLoad,
    network: u8,
    fault: Fault,
) -> Result<Case, Error> {
    let before_outage = cluster.recover(MAX_WAIT).await?;
    sleep(RECOVERY_TIME / 2).await;
    let (from, acked_before) = (load.elapsed_micros(), load.acked());
    match fault {
        Fault::Cut => cluster.hosts.net.set_links_up(network, false)?,
        Fault::BlackHole => cluster.hosts.net.drop_network(network)?,
    }
    let outage_start = Instant::now();
    // Administrative requests go through the network that works.
    let all_coordinators = cluster.coordinators.clone();
    cluster.coordinators.retain(|address| !HostNetwork::is_on(network, address));
    sleep(OUTAGE_TIME.mul_f64(0.7)).await;
    let during_outage = cluster.state().await;
    cluster.coordinators = all_coordinators;
    sleep(OUTAGE_TIME.saturating_sub(outage_start.elapsed())).await;
    let acked = load.acked() - acked_before;
    match fault {
        Fault::Cut => cluster.hosts.net.set_links_up(network, true)?,
        Fault::BlackHole => cluster.hosts.net.restore()?,
    }
    sleep(RECOVERY_TIME).await;
    let (during_outage, until) = (during_outage?, load.elapsed_micros());
    let rows = load.acked_since(acked_before.saturating_sub(1_000));
    let silent = during_outage
        .instances
        .iter()
        .filter(|instance| !instance.unreachable_addresses.is_empty());
    Ok(Case {
        network,
        fault,
        stall_routed_ms: longest_stall_millis(&rows, WritePath::Routed, from, until),
        stall_direct_ms: longest_stall_millis(&rows, WritePath::Direct, from, until),
        acked,
        instances_reported: silent.count(),
        config_changes: versions(&during_outage).saturating_sub(versions(&before_outage)),
    })
}

fn versions(state: &ClusterState) -> u64 {
    state.shards.iter().map(|shard| shard.version.0).sum()
}

/// Returns the longest time between two acknowledgements of one writer, in milliseconds. The span
/// is in microseconds.
fn longest_stall_millis(rows: &[AckedRow], path: WritePath, from: u64, until: u64) -> u64 {
    let mut writers: Vec<u32> = rows.iter().map(|row| row.writer).collect();
    writers.sort_unstable();
    writers.dedup();
    let longest = writers.iter().filter_map(|writer| {
        let own_rows = rows.iter().filter(|row| row.writer == *writer && row.path == path);
        let mut ack_times: Vec<u64> = own_rows.map(|row| row.acked_at).collect();
        ack_times.first()?;
        ack_times.retain(|at| (from..=until).contains(at));
        ack_times.extend([from, until]);
        ack_times.sort_unstable();
        ack_times.windows(2).map(|two| two.last()?.checked_sub(*two.first()?)).max()?
    });
    longest.max().unwrap_or(until.saturating_sub(from)).div_ceil(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(writer: u32, at: u64) -> AckedRow {
        let (shard, path) = (ShardId(0), WritePath::Routed);
        AckedRow { shard, path, writer, number: 1, epoch: 1, started_at: 0, acked_at: at * 1_000 }
    }

    #[test]
    fn stalls_are_measured_per_writer_and_a_silent_path_stalls_throughout() {
        let rows = [row(1, 90), row(1, 110), row(1, 160), row(2, 105), row(2, 190)];
        assert_eq!(longest_stall_millis(&rows, WritePath::Routed, 100_000, 200_000), 85);
        assert_eq!(longest_stall_millis(&[row(1, 90)], WritePath::Routed, 100_000, 200_000), 100);
        assert_eq!(longest_stall_millis(&rows, WritePath::Direct, 100_000, 200_000), 100);
    }
}
