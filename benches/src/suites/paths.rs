//! `outrigger-bench paths`: a cluster on two networks under load, of which one at a time fails and
//! comes back.
//!
//! A network fails because its links go down, or because it drops all packets. Some writers go
//! through the coordinator's port, others directly to the primaries.
//!
//! A stall is the longest time in which a writer with a row in flight gets no answer. It is
//! measured from the fault until the network has been back for a while. At the end, every
//! acknowledged row is looked up.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use clap::{Args, value_parser};
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{
    Ack, Cluster, ClusterSpec, Error, Load, Namespaces, Verification, WritePath, longest_pause,
};
use serde::Serialize;
use tokio::time::sleep;

use super::{InterruptFlag, cluster};
use crate::arguments::Common;
use crate::output::{Verdict, print_json, print_line};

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

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How often each network is lost in each way
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    #[command(flatten)]
    common: Common,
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
    stall_routed_ms: u128,
    /// Longest stall of a writer directly to a primary.
    stall_direct_ms: u128,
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
    longest_stall_ms: u128,
    requests_failed: u64,
    #[serde(flatten)]
    found: Verification,
    ok: bool,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let networks = Namespaces::new(2)?;
    let spec = cluster::spec(&options.common.dir, HOSTS, 4 << 20)?;
    let report = build_runtime()?.block_on(async {
        let mut cluster =
            cluster::start(ClusterSpec { namespaces: Some(networks), ..spec }).await?;
        let result = run_outages(options, &mut cluster, &interrupts).await;
        if !result.as_ref().is_ok_and(|report| report.ok) {
            cluster::keep_files(&cluster);
        }
        result
    })?;

    if options.common.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "{} rows acknowledged, {} lost, longest stall {} ms",
            report.found.acked, report.found.lost, report.longest_stall_ms
        ))?;
    }
    Ok(Verdict::good_if(report.ok))
}

async fn run_outages(
    options: &Options,
    cluster: &mut Cluster,
    interrupts: &InterruptFlag,
) -> Result<Report, Error> {
    cluster.recover(MAX_WAIT).await?;
    let mut load = Load::start(REQUEST_TIMEOUT)?;
    let paths = [WritePath::Routed, WritePath::Direct];
    load.add_to_each_shard(cluster, &paths, WRITE_PAUSE, VALUE_BYTES)?;

    let mut cases = Vec::new();
    for _ in 0..options.rounds {
        for (network, fault) in FAULTS {
            interrupts.check()?;
            let case = run_outage(cluster, &load, network, fault).await?;
            if !options.common.json {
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

    let requests_failed = cluster::stop_load(&load).await;
    let found = cluster::verify(cluster, &load).await?;
    let stalls = cases.iter().map(|case| case.stall_routed_ms.max(case.stall_direct_ms));
    let longest_stall_ms = stalls.max().unwrap_or(0);
    let ok = found.is_good()
        && requests_failed == 0
        && longest_stall_ms < MAX_STALL.as_millis()
        && cases.iter().all(|case| case.acked > 0 && case.instances_reported > 0);
    Ok(Report { bench: "paths", cases, longest_stall_ms, requests_failed, found, ok })
}

/// Lets one network fail and come back.
async fn run_outage(
    cluster: &mut Cluster,
    load: &Load,
    network: u8,
    fault: Fault,
) -> Result<Case, Error> {
    let networks = cluster.spec.namespaces.ok_or("the hosts have no namespaces")?;
    let before_outage = cluster.recover(MAX_WAIT).await?;
    sleep(RECOVERY_TIME / 2).await;

    let from = load.elapsed();
    let acked_before = load.acked();
    match fault {
        Fault::Cut => networks.set_links_up(network, false)?,
        Fault::BlackHole => networks.drop_network(network)?,
    }

    let all_coordinators = cluster::avoid_network(cluster, network);
    sleep(OUTAGE_TIME.mul_f64(0.7)).await;
    let during_outage = cluster.state().await;
    cluster.coordinators = all_coordinators;
    sleep((from + OUTAGE_TIME).saturating_sub(load.elapsed())).await;

    let acked = load.acked() - acked_before;
    match fault {
        Fault::Cut => networks.set_links_up(network, true)?,
        Fault::BlackHole => networks.restore()?,
    }

    sleep(RECOVERY_TIME).await;
    let during_outage = during_outage?;
    let until = load.elapsed();
    let rows = load.acks_since(acked_before.saturating_sub(1_000));
    let silent = during_outage
        .instances
        .iter()
        .filter(|instance| !instance.unreachable_addresses.is_empty());
    Ok(Case {
        network,
        fault,
        stall_routed_ms: longest_stall_millis(&rows, WritePath::Routed, from..until),
        stall_direct_ms: longest_stall_millis(&rows, WritePath::Direct, from..until),
        acked,
        instances_reported: silent.count(),
        config_changes: cluster::versions(&during_outage)
            .saturating_sub(cluster::versions(&before_outage)),
    })
}

/// Returns the longest time within the span in which a writer on this path had no answer.
fn longest_stall_millis(acks: &[Ack], path: WritePath, span: Range<Duration>) -> u128 {
    let writers: BTreeSet<_> =
        acks.iter().filter(|ack| ack.path == path).map(|ack| ack.writer).collect();
    let stalls = writers.into_iter().filter_map(|writer| {
        let times = acks.iter().filter(|ack| ack.writer == writer).map(|ack| ack.acked_at);
        longest_pause(times.chain([span.start, span.end]), span.clone())
    });
    stalls.max().unwrap_or(span.end - span.start).as_micros().div_ceil(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_are_measured_per_writer_and_a_silent_path_stalls_throughout() {
        let ack = |(writer, millis)| Ack { writer, ..cluster::routed_ack(1, millis) };
        let acks = [(1, 90), (1, 110), (1, 160), (2, 105), (2, 190)].map(ack);
        let span = || Duration::from_millis(100)..Duration::from_millis(200);
        assert_eq!(longest_stall_millis(&acks, WritePath::Routed, span()), 85);
        assert_eq!(longest_stall_millis(&acks[..1], WritePath::Routed, span()), 100);
        assert_eq!(longest_stall_millis(&acks, WritePath::Direct, span()), 100);
    }
}
