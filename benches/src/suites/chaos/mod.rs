//! `outrigger-bench chaos`: injects faults into a cluster under load, and verifies that no
//! acknowledged row is lost.
//!
//! The same seed draws the same faults. At the end, every acknowledged row is looked up, whichever
//! process acknowledged it and however late. No process is left behind.

mod archive;
mod faults;
mod probe;
pub(super) mod verify;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use outrigger_node::process;
use outrigger_server::output::{print_error, print_json, print_line};
use outrigger_server::{Error, Verdict};
use outrigger_wal::ShardId;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::faults::{Fault, SeededRng};
use self::probe::Probes;
use super::InterruptFlag;
use super::cluster::{Cluster, ClusterSpec, HostNetwork, run_dir};
use super::load::{BackgroundLoad, WriterOptions, direct, routed};

/// Time limit for a cluster to be healthy again.
const MAX_WAIT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Cycles between two rebalances.
const REBALANCE_EVERY: u32 = 5;
const WRITE_PAUSE: Duration = Duration::from_millis(2);
const VALUE_BYTES: usize = 400;

#[derive(Clone, Debug)]
pub(crate) struct ChaosOptions {
    /// Folder for files; `None` for the system's temporary folder.
    pub(crate) dir: Option<PathBuf>,
    /// Number of faults.
    pub(crate) cycles: u32,
    pub(crate) seed: u64,
    /// Longest time for which a process is stopped.
    pub(crate) longest_stop: Duration,
    /// Number of networks. If set, each host has a network namespace, and network faults are drawn,
    /// too.
    pub(crate) networks: Option<u8>,
    pub(crate) json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    seed: u64,
    cycles: u32,
    networks: u8,
    faults: BTreeMap<String, u32>,
    activations: u32,
    /// Replicas that left the in-sync set because a host lost one of its two networks.
    dropped_by_one_network: u64,
    longest_recovery_ms: u64,
    requests_failed: u64,
    #[serde(flatten)]
    found: verify::VerifyReport,
    /// Shards whose restore from the archive has the rows of their primary.
    restored: usize,
    seconds: u64,
    ok: bool,
}

pub(crate) fn chaos(options: &ChaosOptions) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let net = match options.networks {
        None => HostNetwork::Loopback,
        Some(bridges) => {
            HostNetwork::check_available().map_err(|with_context| {
                Error::Partial(format!("no network namespaces: {with_context}"))
            })?;
            HostNetwork::Namespaces { bridges }
        }
    };
    let spec = ClusterSpec {
        dir: run_dir(options.dir.as_deref())?,
        hosts: 4,
        segments_per_host: 1,
        segment_bytes: 4 << 20,
        keep_files: false,
    };
    let runtime = process::runtime()?;
    let began = Instant::now();
    let mut report = runtime.block_on(async {
        let mut cluster = Cluster::start(&spec, net).await?;
        let result = run(options, &mut cluster, &interrupts).await;
        if !result.as_ref().is_ok_and(|report| report.ok) {
            cluster.hosts.keep_files();
            print_error(format_args!(
                "seed {}: files are left in {}",
                options.seed,
                spec.dir.display()
            ));
        }
        result
    })?;
    report.seconds = began.elapsed().as_secs();
    if options.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "seed {}: {} cycles, {} rows acknowledged, {} lost, {} acknowledged by an outdated \
             epoch, {} of {} pairs of replicas equal, {} of {} logs sound, {} shards restored",
            report.seed,
            report.cycles,
            report.found.acked,
            report.found.lost,
            report.found.out_of_turn,
            report.found.equal,
            report.found.compared,
            report.found.sound,
            report.found.logs,
            report.restored,
        ))?;
    }
    Ok(Verdict::good_if(report.ok))
}

async fn run(
    options: &ChaosOptions,
    cluster: &mut Cluster,
    interrupts: &InterruptFlag,
) -> Result<Report, Error> {
    let shards: Vec<ShardId> = (0..4).map(ShardId).collect();
    let location = archive::start(cluster).await?;
    let mut writers = Vec::new();
    let mut replicas = BTreeMap::new();
    for shard in &shards {
        let placed = cluster.layout.instances.iter().filter(|placed| placed.shard == *shard);
        let addresses: Vec<String> = placed
            .clone()
            .map(|placed| format!("{}:{}", placed.location.address, placed.location.port))
            .collect();
        let all_addresses = placed.flat_map(|placed| {
            let host = cluster.layout.host(&placed.location.host);
            let addresses = host.into_iter().flat_map(|host| &host.addresses);
            addresses.map(|address| format!("{address}:{}", placed.location.port))
        });
        writers.push(routed(*shard, &cluster.coordinators, REQUEST_TIMEOUT));
        writers.push(routed(*shard, &cluster.coordinators, REQUEST_TIMEOUT));
        writers.push(direct(*shard, all_addresses.collect(), REQUEST_TIMEOUT));
        replicas.insert(*shard, addresses);
    }
    let writer_options = WriterOptions { pause: WRITE_PAUSE, value_bytes: VALUE_BYTES };
    let mut load = BackgroundLoad::start(writers, &shards, writer_options)?;
    let probes = Probes::start(&replicas, load.started_at(), VALUE_BYTES)?;
    let mut rng = SeededRng::new(options.seed);
    let mut report = Report {
        bench: "chaos",
        seed: options.seed,
        cycles: 0,
        networks: options.networks.unwrap_or(0),
        faults: BTreeMap::new(),
        activations: 0,
        dropped_by_one_network: 0,
        longest_recovery_ms: 0,
        requests_failed: 0,
        found: verify::VerifyReport::default(),
        restored: 0,
        seconds: 0,
        ok: false,
    };
    for cycle in 1..=options.cycles {
        interrupts.check()?;
        let state = recover_cluster(cluster).await?;
        let fault = Fault::draw(&mut rng, options, &cluster.hosts.net, shards.len());
        let fault_name = fault.name();
        let with_context = |error: Error| {
            Error::Partial(format!("seed {}, cycle {cycle}, {fault:?}: {error}", options.seed))
        };
        sleep(Duration::from_millis(rng.below(150))).await;
        let activated =
            faults::inject(&fault, cluster, &state, &mut rng).await.map_err(with_context)?;
        if matches!(fault, Fault::HostNetworkLoss(..)) {
            report.dropped_by_one_network +=
                cluster.state().await.map_or(0, |state| out_of_sync_replicas(&state));
        }
        let recovery_start = Instant::now();
        recover_cluster(cluster).await.map_err(with_context)?;
        let recovery_millis =
            u64::try_from(recovery_start.elapsed().as_millis()).unwrap_or(u64::MAX);
        report.longest_recovery_ms = report.longest_recovery_ms.max(recovery_millis);
        report.activations += u32::from(activated);
        *report.faults.entry(fault_name).or_default() += 1;
        report.cycles = cycle;
        if cycle % REBALANCE_EVERY == 0 {
            cluster.rebalance(MAX_WAIT).await.map_err(with_context)?;
        }
        if !options.json {
            print_line(format_args!(
                "{cycle} of {}: {fault:?}, healthy after {recovery_millis} ms, {} rows",
                options.cycles,
                load.acked()
            ))?;
        }
    }
    recover_cluster(cluster).await?;
    load.stop();
    let mut acked = load.take_acked();
    acked.extend(probes.end().await);
    let (refused, in_doubt) = load.failed_requests();
    report.requests_failed = refused + in_doubt;
    if report.requests_failed > 0 {
        print_error(format_args!(
            "{} requests failed: {}",
            report.requests_failed,
            load.last_error()
        ));
    }
    archive::wait_complete(cluster, MAX_WAIT).await?;
    report.found = verify::verify(cluster, &shards, &acked, VALUE_BYTES).await?;
    report.restored = archive::restore_all(cluster, location).await?;
    report.ok = report.found.is_good() && report.restored == shards.len();
    Ok(report)
}

/// Counts the replicas that are not in sync.
fn out_of_sync_replicas(state: &outrigger_cluster::admin::ClusterState) -> u64 {
    state.shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| !replica.in_sync).count()
        as u64
}

/// Starts everything that is not running, and waits until all replicas are in sync.
async fn recover_cluster(
    cluster: &mut Cluster,
) -> Result<outrigger_cluster::admin::ClusterState, Error> {
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        for at in 0..cluster.hosts.all.len() {
            cluster.hosts.start_agent(at)?;
        }
        cluster.run_coordinators().await;
        match cluster.recover(Duration::from_secs(5)).await {
            Ok(state) => return Ok(state),
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => {}
        }
    }
}
