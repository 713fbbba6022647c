//! `outrigger-bench chaos`: injects faults into a cluster under load, and verifies that no
//! acknowledged row is lost.
//!
//! The same seed draws the same faults. At the end, every acknowledged row is looked up, whichever
//! process acknowledged it and however late. After each fault, and again after its recovery, a
//! shard that is called healthy must take a write. No process is left behind.

mod archive;
mod faults;
mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, value_parser};
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::CATALOG;
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{
    Cluster, ClusterSpec, Error, Load, Namespaces, Verification, WritePath, Writer, retry,
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::faults::Fault;
use super::{InterruptFlag, cluster};
use crate::arguments::Common;
use crate::output::{Verdict, print_error, print_json, print_line};

const HOSTS: u8 = 4;
/// Time limit for a cluster to be healthy again.
const MAX_WAIT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Cycles between two rebalances.
const REBALANCE_EVERY: u32 = 5;
const WRITE_PAUSE: Duration = Duration::from_millis(2);
const PROBE_PAUSE: Duration = Duration::from_millis(10);
const VALUE_BYTES: usize = 400;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of faults to inject
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000_000))]
    cycles: u32,
    /// Seed of the faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Longest suspension of a process in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 3_000)]
    #[arg(value_parser = value_parser!(u64).range(200..=60_000))]
    longest_stop_ms: u64,
    /// Put each host into a network namespace with this many networks, and cut these too (needs
    /// root, `ip` and `nft`)
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=2))]
    networks: Option<u8>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    bench: &'static str,
    seed: u64,
    cycles: u32,
    networks: u8,
    faults: BTreeMap<String, u32>,
    activations: u32,
    /// Replicas that left the in-sync set because a host lost one of its two networks.
    dropped_by_one_network: usize,
    /// How often a shard that was called healthy took a write, and all its replicas stored it.
    confirmed_verdicts: u32,
    longest_recovery_ms: u128,
    requests_failed: u64,
    #[serde(flatten)]
    found: Verification,
    /// Shards whose restore from the archive has the rows of their primary.
    restored: usize,
    seconds: u64,
    ok: bool,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let mut report = Report {
        bench: "chaos",
        seed: options.seed.unwrap_or_else(|| fastrand::u64(..)),
        networks: options.networks.unwrap_or(0),
        ..Report::default()
    };

    let namespaces = options.networks.map(Namespaces::new).transpose()?;
    let spec = ClusterSpec { namespaces, ..cluster::spec(&options.common.dir, HOSTS, 4 << 20)? };
    let began = Instant::now();
    build_runtime()?.block_on(async {
        let mut cluster = cluster::start(spec).await?;
        let result = run_cycles(options, &mut cluster, &interrupts, &mut report).await;
        if !report.ok {
            print_error(format_args!("seed {}, after {} cycles:", report.seed, report.cycles));
            cluster::keep_files(&cluster);
        }
        result
    })?;

    report.seconds = began.elapsed().as_secs();
    if options.common.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "seed {}: {} cycles, {} rows acknowledged, {} lost, {} acknowledged by an outdated \
             epoch, {} of {} pairs of replicas equal, {} of {} logs sound, {} shards restored, {} \
             healthy verdicts confirmed",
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
            report.confirmed_verdicts,
        ))?;
    }

    Ok(Verdict::good_if(report.ok))
}

async fn run_cycles(
    options: &Options,
    cluster: &mut Cluster,
    interrupts: &InterruptFlag,
    report: &mut Report,
) -> Result<(), Error> {
    let location = archive::start(cluster).await?;
    let load = start_load(cluster)?;
    let mut rng = fastrand::Rng::with_seed(report.seed);

    // How often an injection draws depends on the cluster, which must not change the list of faults.
    let mut timing = rng.fork();
    for cycle in 1..=options.cycles {
        interrupts.check()?;
        let state = recover_cluster(cluster).await?;
        let fault = Fault::draw(&mut rng, report.networks, options.longest_stop_ms);
        let with_context = |error| format!("{fault:?}: {error}");
        sleep(Duration::from_millis(timing.u64(..150))).await;

        let activated =
            faults::inject(&fault, cluster, &state, &mut timing).await.map_err(with_context)?;
        if matches!(fault, Fault::HostNetworkLoss(..))
            && let Ok(state) = cluster.state().await
        {
            let replicas = state.shards.iter().flat_map(|shard| &shard.replicas);
            report.dropped_by_one_network += replicas.filter(|replica| !replica.in_sync).count();
        }

        report.confirmed_verdicts += verdict::check(cluster, &load).await.map_err(with_context)?;
        let recovery_start = Instant::now();
        recover_cluster(cluster).await.map_err(with_context)?;
        let recovery_millis = recovery_start.elapsed().as_millis();
        report.confirmed_verdicts += verdict::check(cluster, &load).await.map_err(with_context)?;

        report.longest_recovery_ms = report.longest_recovery_ms.max(recovery_millis);
        if activated {
            report.activations += 1;
        }

        *report.faults.entry(fault.name()).or_default() += 1;
        report.cycles = cycle;
        if cycle % REBALANCE_EVERY == 0 {
            cluster.rebalance(MAX_WAIT).await.map_err(with_context)?;
        }

        if !options.common.json {
            print_line(format_args!(
                "{cycle} of {}: {fault:?}, healthy after {recovery_millis} ms, {} rows",
                options.cycles,
                load.acked()
            ))?;
        }
    }

    recover_cluster(cluster).await?;
    report.requests_failed = cluster::stop_load(&load).await;
    cluster.wait_archived(MAX_WAIT).await?;
    report.found = cluster::verify(cluster, &load).await?;
    report.restored = archive::restore_all(cluster, location).await?;
    report.ok = report.found.is_good() && report.restored == cluster.shards().len();
    Ok(())
}

/// Starts three writers for each shard, and one for each of its replicas.
fn start_load(cluster: &Cluster) -> Result<Load, Error> {
    let mut load = Load::start(REQUEST_TIMEOUT)?;
    let paths = [WritePath::Routed, WritePath::Routed, WritePath::Direct];
    load.add_to_each_shard(cluster, &paths, WRITE_PAUSE, VALUE_BYTES)?;

    for placed in cluster.layout.instances.iter().filter(|placed| placed.shard != CATALOG) {
        let shard = placed.shard;
        let path = WritePath::Replica(placed.dbid);
        let batches = Box::new(load.new_rows(cluster, shard, VALUE_BYTES).map(|row| vec![row]));
        load.add(cluster, Writer { shard, path, pause: PROBE_PAUSE, batches })?;
    }
    Ok(load)
}

/// Starts everything that is not running, and waits until all replicas are in sync.
async fn recover_cluster(cluster: &mut Cluster) -> Result<ClusterState, Error> {
    retry(MAX_WAIT, async || {
        cluster.start_agents()?;
        cluster.start_coordinators().await?;
        cluster.recover(Duration::from_secs(5)).await
    })
    .await
}
