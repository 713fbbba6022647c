//! `outrigger-bench failover`: how long writers wait when a primary, a mirror or a host is lost,
//! and when roles are switched.
//!
//! A pause is the time between two acknowledgements of writers that write one row after the other.
//! Some go through the coordinator's port, others directly to the primary. Before each loss, all
//! replicas are in sync and have their preferred roles.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_cluster::admin::ClusterState;
use outrigger_node::process;
use outrigger_server::output::{print_error, print_json, print_line};
use outrigger_server::{Error, Verdict};
use outrigger_wal::ShardId;
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::sleep;

use super::cluster::{CATALOG, Cluster, ClusterSpec, HostNetwork, replica_pair, run_dir, signal};
use super::latency::as_f64;
use super::load::{AckedRow, BackgroundLoad, WritePath, WriterOptions, direct, routed};
use super::{InterruptFlag, load_average};

/// Time limit for a cluster to be healthy again.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long the load runs undisturbed before and after each event.
const QUIET_TIME: Duration = Duration::from_millis(300);
/// Pause that is reported if writers do not recover.
const MAX_PAUSE: Duration = Duration::from_secs(20);
const HOSTS: u8 = 4;

#[derive(Clone, Debug)]
pub(crate) struct FailoverOptions {
    /// Folder for files; `None` for the system's temporary folder.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) runs: u32,
    /// Writers per shard and path.
    pub(crate) writers: u32,
    pub(crate) json: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Pauses {
    p50_ms: f64,
    max_ms: f64,
    all_ms: Vec<f64>,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    runs: u32,
    hosts: u8,
    /// Method of isolating a host: `namespaces` or `sigstop`.
    isolated_by: &'static str,
    writers: u32,
    acked: u64,
    requests_failed: u64,
    /// Those of `requests_failed` that failed while roles were switched back.
    requests_failed_in_rebalance: u64,
    load_average: String,
    pauses: BTreeMap<&'static str, Pauses>,
}

pub(crate) fn failover(options: &FailoverOptions) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let net = match HostNetwork::check_available() {
        Ok(()) => HostNetwork::Namespaces { bridges: 1 },
        Err(why) => {
            print_error(format_args!("stopping hosts instead of isolating them: {why}"));
            HostNetwork::Loopback
        }
    };
    let isolated_by = if matches!(net, HostNetwork::Loopback) { "sigstop" } else { "namespaces" };
    let shape = cluster_spec(options.dir.as_deref())?;
    let runtime = process::runtime()?;
    let report = runtime.block_on(async {
        let cluster = Cluster::start(&shape, net).await?;
        let mut run = Run::new(&cluster, options.writers)?;
        for round in 0..options.runs {
            interrupts.check()?;
            run.round(round).await?;
            if !options.json {
                print_line(format_args!("{} of {}: {}", round + 1, options.runs, run.latest()))?;
            }
        }
        Ok::<_, Error>(run.report(options, isolated_by))
    })?;
    if options.json {
        print_json(&report)?;
    } else {
        for (name, pauses) in &report.pauses {
            print_line(format_args!(
                "{name:<40} p50 {:>7.1} ms  max {:>7.1} ms",
                pauses.p50_ms, pauses.max_ms
            ))?;
        }
        print_line(format_args!(
            "{} rows acknowledged, {} requests failed, {} of them while roles were switched \
             back; hosts isolated by {isolated_by}",
            report.acked, report.requests_failed, report.requests_failed_in_rebalance
        ))?;
    }
    Ok(Verdict::Good)
}

/// Measures the pauses of writers while a primary and its mirror switch roles, `changes` times.
/// Returns them in milliseconds, with the number of failed requests.
pub(super) fn switchover_pauses(
    dir: &Path,
    changes: u32,
    interrupts: &InterruptFlag,
) -> Result<(Vec<f64>, u64), Error> {
    let shape = cluster_spec(Some(dir))?;
    process::runtime()?.block_on(interrupts.run_until_interrupted(async {
        let cluster = Cluster::start(&shape, HostNetwork::Loopback).await?;
        let mut run = Run::new(&cluster, 1)?;
        for change in 0..changes {
            // After this, the mirror is the primary, and the old primary is its mirror.
            let state = cluster.recover(MAX_WAIT).await?;
            run.kill(&state, run.shard_for_round(change), 0, PRIMARY_KILLED).await?;
            run.rebalance().await?;
        }
        run.load.stop();
        let pauses = REBALANCE.iter().filter_map(|name| run.pauses.remove(name)).flatten();
        Ok::<_, Error>((pauses.collect(), run.failed_in_rebalance))
    }))
}

fn cluster_spec(dir: Option<&Path>) -> Result<ClusterSpec, Error> {
    Ok(ClusterSpec {
        dir: run_dir(dir)?,
        hosts: HOSTS,
        segments_per_host: 1,
        segment_bytes: 8 << 20,
        keep_files: std::env::var_os("OUTRIGGER_KEEP").is_some(),
    })
}

struct Run<'a> {
    cluster: &'a Cluster,
    load: BackgroundLoad,
    shards: Vec<ShardId>,
    pauses: BTreeMap<&'static str, Vec<f64>>,
    acked: u64,
    failed_in_rebalance: u64,
}

/// Names under which pauses are reported: routed, direct.
type MetricNames = [&'static str; 2];

const PRIMARY_KILLED: MetricNames = ["primary_killed_routed", "primary_killed_direct"];
const MIRROR_KILLED: MetricNames = ["mirror_killed_routed", "mirror_killed_direct"];
const HOST_ISOLATED: MetricNames = ["host_cut_primary_routed", "host_cut_primary_direct"];
const HOST_ISOLATED_MIRROR: MetricNames = ["host_cut_mirror_routed", "host_cut_mirror_direct"];
const REBALANCE: MetricNames = ["rebalance_routed", "rebalance_direct"];

impl<'a> Run<'a> {
    fn new(cluster: &'a Cluster, writers: u32) -> Result<Self, Error> {
        let shards: Vec<ShardId> = (0..i32::from(HOSTS)).map(ShardId).collect();
        let mut all = Vec::new();
        for shard in &shards {
            let replicas = cluster.layout.instances.iter().filter(|placed| placed.shard == *shard);
            let addresses: Vec<String> = replicas
                .map(|placed| format!("{}:{}", placed.location.address, placed.location.port))
                .collect();
            for _ in 0..writers {
                all.push(routed(*shard, &cluster.coordinators, MAX_PAUSE));
                all.push(direct(*shard, addresses.clone(), MAX_PAUSE));
            }
        }
        let writer_options = WriterOptions { pause: Duration::ZERO, value_bytes: 100 };
        let load = BackgroundLoad::start(all, &shards, writer_options)?;
        let pauses = BTreeMap::new();
        Ok(Self { cluster, load, shards, pauses, acked: 0, failed_in_rebalance: 0 })
    }

    async fn round(&mut self, round: u32) -> Result<(), Error> {
        let state = self.cluster.recover(MAX_WAIT).await?;
        self.kill(&state, self.shard_for_round(round), 0, PRIMARY_KILLED).await?;
        self.rebalance().await?;
        let state = self.cluster.recover(MAX_WAIT).await?;
        self.kill(&state, self.shard_for_round(round + 1), 1, MIRROR_KILLED).await?;
        let state = self.cluster.recover(MAX_WAIT).await?;
        self.isolate_host(&state, round).await?;
        self.rebalance().await?;
        self.acked += self.load.take_acked().len() as u64;
        Ok(())
    }

    /// Returns the shard whose turn it is.
    fn shard_for_round(&self, round: u32) -> ShardId {
        let count = u32::try_from(self.shards.len()).unwrap_or(1);
        ShardId(i32::try_from(round % count.max(1)).unwrap_or(0))
    }

    /// Kills the primary (0) or the mirror (1) of a shard.
    async fn kill(
        &mut self,
        state: &ClusterState,
        shard: ShardId,
        replica_index: usize,
        names: MetricNames,
    ) -> Result<(), Error> {
        let Some((dbid, host)) =
            replica_pair(state, shard).and_then(|pair| pair.into_iter().nth(replica_index))
        else {
            return Ok(());
        };
        let epoch = epoch_of(state, shard);
        let pids = self.cluster.hosts.instance_processes(&host, dbid);
        let from = self.load.acked();
        sleep(QUIET_TIME).await;
        let killed = self.load.elapsed_micros();
        signal(&pids, Signal::KILL);
        self.wait_recovered(shard, killed, (replica_index == 0).then_some(epoch)).await;
        let acks = self.load.acked_since(from);
        for (path, name) in [WritePath::Routed, WritePath::Direct].into_iter().zip(names) {
            let pause = match replica_index {
                0 => failover_pause(&acks, shard, path, epoch, killed),
                _ => longest_pause(&acks, shard, path, killed),
            };
            self.record(name, pause);
        }
        Ok(())
    }

    /// Isolates a host other than the coordinator's, a different one in each round.
    async fn isolate_host(&mut self, state: &ClusterState, round: u32) -> Result<(), Error> {
        let hosts = &self.cluster.hosts;
        let at = 1 + usize::try_from(round).unwrap_or(0) % hosts.all.len().saturating_sub(1).max(1);
        let Some(host) = hosts.all.get(at).map(|host| host.name.clone()) else { return Ok(()) };
        let acked = |replica_index: usize| {
            let here = |shard: &&ShardId| {
                let pair = replica_pair(state, **shard)
                    .and_then(|pair| pair.into_iter().nth(replica_index));
                pair.is_some_and(|(_, on)| on == host)
            };
            self.shards.iter().find(here).copied()
        };
        let (without_primary, without_mirror) = (acked(0), acked(1));
        let from = self.load.acked();
        sleep(QUIET_TIME).await;
        let isolated_at = self.load.elapsed_micros();
        let stopped = hosts.all_processes(&host);
        if matches!(hosts.net, HostNetwork::Loopback) {
            signal(&stopped, Signal::STOP);
        } else {
            hosts.net.isolate_host(at)?;
        }
        if let Some(shard) = without_primary {
            self.wait_recovered(shard, isolated_at, Some(epoch_of(state, shard))).await;
        }
        if let Some(shard) = without_mirror {
            self.wait_recovered(shard, isolated_at, None).await;
        }
        let acks = self.load.acked_since(from);
        if matches!(self.cluster.hosts.net, HostNetwork::Loopback) {
            signal(&stopped, Signal::CONT);
        } else {
            self.cluster.hosts.net.restore()?;
        }
        for (place, path) in [WritePath::Routed, WritePath::Direct].into_iter().enumerate() {
            let name = |names: MetricNames| names.into_iter().nth(place).unwrap_or_default();
            if let Some(shard) = without_primary {
                self.record(
                    name(HOST_ISOLATED),
                    failover_pause(&acks, shard, path, epoch_of(state, shard), isolated_at),
                );
            }
            if let Some(shard) = without_mirror {
                self.record(
                    name(HOST_ISOLATED_MIRROR),
                    longest_pause(&acks, shard, path, isolated_at),
                );
            }
        }
        Ok(())
    }

    async fn rebalance(&mut self) -> Result<(), Error> {
        let state = self.cluster.recover(MAX_WAIT).await?;
        let switched: Vec<ShardId> = state
            .shards
            .iter()
            .filter(|shard| shard.shard != CATALOG)
            .filter(|shard| {
                use outrigger_cluster::catalog::tables::PreferredRole;
                super::cluster::find_instance(&state, shard.primary)
                    .is_some_and(|row| row.row.preferred_role == PreferredRole::Mirror)
            })
            .map(|shard| shard.shard)
            .collect();
        let (before, from) = (self.failures(), self.load.acked());
        sleep(QUIET_TIME).await;
        let began = self.load.elapsed_micros();
        self.cluster.rebalance(MAX_WAIT).await?;
        sleep(QUIET_TIME).await;
        let acks = self.load.acked_since(from);
        self.failed_in_rebalance += self.failures() - before;
        for shard in switched {
            for (path, name) in [WritePath::Routed, WritePath::Direct].into_iter().zip(REBALANCE) {
                self.record(name, longest_pause(&acks, shard, path, began));
            }
        }
        Ok(())
    }

    /// Waits until writers on both paths are acknowledged again. If an epoch is given, the
    /// acknowledgement must belong to a newer one.
    async fn wait_recovered(&self, shard: ShardId, after: u64, epoch: Option<u64>) {
        let until = tokio::time::Instant::now() + MAX_PAUSE;
        // An acknowledgement that was already in flight says nothing, so wait until the loss must
        // have had an effect.
        let min_acked_at = after + 1_200_000;
        let mut from = self.load.acked();
        let (mut routed, mut direct) = (false, false);
        while !(routed && direct) && tokio::time::Instant::now() < until {
            sleep(Duration::from_millis(5)).await;
            let acks = self.load.acked_since(from);
            from += acks.len();
            for ack in acks.iter().filter(|ack| ack.shard == shard) {
                let is_recovered =
                    epoch.map_or(ack.acked_at >= min_acked_at, |epoch| ack.epoch > epoch);
                match ack.path {
                    WritePath::Routed => routed |= is_recovered,
                    WritePath::Direct => direct |= is_recovered,
                    WritePath::Replica(_) => {}
                }
            }
        }
        sleep(QUIET_TIME).await;
    }

    fn failures(&self) -> u64 {
        let (refused, in_doubt) = self.load.failed_requests();
        refused + in_doubt
    }

    fn record(&mut self, name: &'static str, pause: Option<u64>) {
        let longest = u64::try_from(MAX_PAUSE.as_micros()).unwrap_or(u64::MAX);
        let millis = as_f64(pause.unwrap_or(longest)) / 1000.0;
        self.pauses.entry(name).or_default().push(millis);
    }

    fn latest(&self) -> String {
        let latest =
            |(name, all): (&&str, &Vec<f64>)| all.last().map(|last| format!("{name} {last:.0}"));
        self.pauses.iter().filter_map(latest).collect::<Vec<_>>().join(", ")
    }

    fn report(mut self, options: &FailoverOptions, isolated_by: &'static str) -> Report {
        let failed = self.failures();
        if failed > 0 {
            print_error(format_args!("{failed} requests failed: {}", self.load.last_error()));
        }
        self.load.stop();
        let pauses = self.pauses.into_iter().map(|(name, mut all)| {
            all.sort_by(f64::total_cmp);
            let p50_ms = all.get(all.len() / 2).copied().unwrap_or_default();
            let max_ms = all.last().copied().unwrap_or_default();
            (name, Pauses { p50_ms, max_ms, all_ms: all })
        });
        Report {
            bench: "failover",
            runs: options.runs,
            hosts: HOSTS,
            isolated_by,
            writers: options.writers,
            acked: self.acked,
            requests_failed: failed,
            requests_failed_in_rebalance: self.failed_in_rebalance,
            load_average: load_average(),
            pauses: pauses.collect(),
        }
    }
}

fn epoch_of(state: &ClusterState, shard: ShardId) -> u64 {
    let found = state.shards.iter().find(|row| row.shard == shard);
    found.map_or(0, |row| row.epoch.number)
}

/// Returns the time from the last acknowledgement before `failed_at` to the first one of a newer
/// epoch, in microseconds.
fn failover_pause(
    acks: &[AckedRow],
    shard: ShardId,
    path: WritePath,
    epoch: u64,
    failed_at: u64,
) -> Option<u64> {
    let acked = || acks.iter().filter(|ack| ack.shard == shard && ack.path == path);
    let first = acked().filter(|ack| ack.epoch > epoch).map(|ack| ack.acked_at).min()?;
    // The new primary also reports writes that were in flight before. They do not count as
    // acknowledged before the failure.
    let before = acked().filter(|ack| ack.acked_at <= failed_at).map(|ack| ack.acked_at).max()?;
    Some(first - before)
}

/// Returns the longest time between two acknowledgements that ends after this moment, in
/// microseconds.
fn longest_pause(acks: &[AckedRow], shard: ShardId, path: WritePath, after: u64) -> Option<u64> {
    let mut at: Vec<u64> = acks
        .iter()
        .filter(|ack| ack.shard == shard && ack.path == path)
        .map(|ack| ack.acked_at)
        .collect();
    at.sort_unstable();
    let pairs = at.iter().zip(at.iter().skip(1)).filter(|(_, next)| **next >= after);
    pairs.map(|(one, next)| next - one).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(epoch: u64, at: u64) -> AckedRow {
        let (shard, path) = (ShardId(0), WritePath::Routed);
        AckedRow { shard, path, writer: 0, number: at, epoch, started_at: at, acked_at: at }
    }

    #[test]
    fn a_failover_pause_runs_from_the_last_old_ack_to_the_first_new_one() {
        // An acknowledgement of the old epoch may arrive after the first one of the new epoch.
        let acks = [ack(1, 10), ack(1, 20), ack(1, 89), ack(2, 90), ack(1, 95), ack(2, 100)];
        assert_eq!(failover_pause(&acks, ShardId(0), WritePath::Routed, 1, 30), Some(70));
        assert_eq!(failover_pause(&acks, ShardId(0), WritePath::Direct, 1, 30), None);
    }

    #[test]
    fn only_pauses_that_end_after_the_failure_count() {
        let acks = [ack(1, 10), ack(1, 500), ack(1, 510), ack(1, 600)];
        assert_eq!(longest_pause(&acks, ShardId(0), WritePath::Routed, 505), Some(90));
        assert_eq!(longest_pause(&acks, ShardId(0), WritePath::Routed, 20), Some(490));
    }
}
