//! `outrigger-bench scale`: what a large cluster costs its coordinator.
//!
//! The coordinator and five voting agents are real processes with default settings. The segment
//! hosts are [`stand_ins`] in this process, which speak the same protocols over loopback sockets.

mod creation;
mod stand_ins;

use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_cluster::internals::admin::{ClusterState, InstanceCondition};
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{Cluster, Error, ensure, retry};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::time::sleep;

use self::creation::COORDINATOR;
use self::stand_ins::StandIns;
use super::cpu_time::cpu_time_of;
use super::{InterruptFlag, cluster, load_average};
use crate::arguments::{Common, parse_seconds};
use crate::output::{Verdict, print_json, print_line};

const VOTING_HOSTS: u8 = 5;
const PRIMARIES_PER_HOST: u16 = 8;
const MAX_WAIT: Duration = Duration::from_secs(120);
/// The time in which the work of the creation ends.
const SETTLING_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The sizes of the clusters, in hosts with 8 primaries and 8 mirrors each
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "4,32,128")]
    #[arg(value_parser = value_parser!(u8).range(2..=159))]
    hosts: Vec<u8>,
    /// How long the idle coordinator is measured
    #[arg(long, default_value_t = 10.0, value_parser = parse_seconds)]
    seconds: f64,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Serialize)]
struct Measurement {
    instances: usize,
    /// From the first request until all replicas are in sync.
    creation_seconds: f64,
    /// Processor time for each second, with the kernel's work.
    idle_cores: f64,
    /// One run of `outrigger state -e`.
    state_ms: f64,
    /// From the silence of a host until the last of its primaries' mirrors knows of its promotion.
    lost_host_ms: f64,
    /// Promotions that the lost host does not explain.
    needless_promotions: usize,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    clusters: Vec<Measurement>,
    load_average: String,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;

    let runtime = build_runtime()?;
    let mut clusters = Vec::new();
    for &hosts in &options.hosts {
        let found = runtime.block_on(interrupts.run_until_interrupted(measure(options, hosts)))?;
        if !options.common.json {
            print_line(format_args!(
                "{:>5} instances: {:.3} cores when idle, a lost host decided in {:.0} ms, {} \
                 needless promotions; created in {:.1} s, `state -e` in {:.0} ms",
                found.instances,
                found.idle_cores,
                found.lost_host_ms,
                found.needless_promotions,
                found.creation_seconds,
                found.state_ms
            ))?;
        }
        clusters.push(found);
    }

    if options.common.json {
        print_json(&Report { bench: "scale", clusters, load_average: load_average() })?;
    }
    Ok(Verdict::Good)
}

async fn measure(options: &Options, hosts: u8) -> Result<Measurement, Error> {
    let mut cluster = Cluster::plan(cluster::spec(&options.common.dir, VOTING_HOSTS, 1 << 20)?)?;
    cluster.start_agents()?;
    cluster.coordinators.truncate(1);

    let began = Instant::now();
    let stand_ins = StandIns::start(hosts, &cluster.coordinators)?;
    creation::create(&cluster, &stand_ins).await?;
    retry(MAX_WAIT, async || ensure(is_healthy(&cluster.state().await?), "not in sync")).await?;
    let creation_seconds = began.elapsed().as_secs_f64();
    sleep(SETTLING_TIME).await;

    let process = *cluster.instance_processes(COORDINATOR).first().ok_or("no coordinator runs")?;
    let began = Instant::now();
    let used = cpu_time_of(process)?;
    sleep(Duration::from_secs_f64(options.seconds)).await;
    let idle_cores = cpu_time_of(process)?.saturating_sub(used).div_duration_f64(began.elapsed());

    let began = Instant::now();
    cluster.output(&["state", "-e"]).await?;
    let state_ms = began.elapsed().as_secs_f64() * 1e3;

    let lost_at = stand_ins.lose_first_host();
    let last = retry(MAX_WAIT, async || stand_ins.last_promotion().ok_or("no failover".into()));
    let lost_host_ms = last.await?.saturating_duration_since(lost_at).as_secs_f64() * 1e3;
    sleep(SETTLING_TIME).await;

    Ok(Measurement {
        instances: usize::from(hosts) * usize::from(PRIMARIES_PER_HOST) * 2,
        creation_seconds,
        idle_cores,
        state_ms,
        lost_host_ms,
        needless_promotions: stand_ins.needless_promotions(),
    })
}

fn is_healthy(state: &ClusterState) -> bool {
    state.run_state.is_running()
        && state.shards.iter().flat_map(|shard| &shard.replicas).all(|replica| replica.in_sync)
        && state.instances.iter().all(|instance| instance.condition == InstanceCondition::Other)
}
