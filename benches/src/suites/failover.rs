//! `outrigger-bench failover`: how long writers wait when a primary, a mirror or a host is lost,
//! and when roles are switched.
//!
//! A pause is the time between two acknowledgements of writers that write one row after the other.
//! Some go through the coordinator's port, others directly to the primary. Before each loss, all
//! replicas are in sync and have their preferred roles.
//!
//! Two more times show what the machine has added: the longest pause of a [`BareWriter`] during each
//! event, and how long a killed primary took to exit.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::Role;
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{
    Ack, Cluster, ClusterSpec, Error, Load, Namespaces, WritePath, ensure, find_shard,
    longest_pause, retry, signal, switched_shards,
};
use outrigger_wal::ShardId;
use rustix::process::{Pid, Signal, test_kill_process};
use serde::Serialize;
use tokio::time::sleep;

use super::bare_writer::BareWriter;
use super::{InterruptFlag, cluster, load_average};
use crate::arguments::Common;
use crate::output::{Verdict, print_error, print_json, print_line};

/// Time limit for a cluster to be healthy again.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// How long the load runs undisturbed before and after each event.
const QUIET_TIME: Duration = Duration::from_millis(300);
/// Pause that is reported if writers do not recover.
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// The loss of a mirror changes no epoch, and an acknowledgement right after it may have been in
/// flight. Only one that comes this much later shows that commits go on.
const MIRROR_LOSS_TIME: Duration = Duration::from_millis(1_200);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
const HOSTS: u8 = 4;
const SEGMENT_BYTES: u64 = 8 << 20;
const PATHS: [(WritePath, &str); 2] =
    [(WritePath::Routed, "routed"), (WritePath::Direct, "direct")];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How often a primary, a mirror and a host are each lost
    #[arg(long, value_name = "N", default_value_t = 30)]
    #[arg(value_parser = value_parser!(u32).range(1..=10_000))]
    runs: u32,
    /// Writers per content through the coordinator, and as many directly to the primary
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u8).range(1..=64))]
    writers: u8,
    /// Only kill primaries, and switch their roles back
    #[arg(long)]
    primaries_only: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Pauses {
    p50_ms: f64,
    max_ms: f64,
    /// In the order of the runs.
    all_ms: Vec<f64>,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    runs: u32,
    hosts: u8,
    /// Method of isolating a host: `namespaces` or `sigstop`.
    isolated_by: &'static str,
    writers: u8,
    acked: usize,
    requests_failed: u64,
    /// Those of `requests_failed` that failed while roles were switched back.
    requests_failed_in_rebalance: u64,
    load_average: String,
    pauses: BTreeMap<String, Pauses>,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let namespaces = Namespaces::new(1)
        .inspect_err(|error| print_error(format_args!("hosts are suspended, not cut off: {error}")))
        .ok();
    let isolated_by = if namespaces.is_some() { "namespaces" } else { "sigstop" };
    let spec =
        ClusterSpec { namespaces, ..cluster::spec(&options.common.dir, HOSTS, SEGMENT_BYTES)? };
    let report = build_runtime()?.block_on(async {
        let mut run = Run::start(spec, options.writers).await?;
        let mut acked = 0;
        for round in 0..options.runs {
            interrupts.check()?;
            run.kill(round, Role::Primary).await?;
            run.rebalance().await?;
            if !options.primaries_only {
                run.kill(round + 1, Role::Mirror).await?;
                run.isolate_host(round).await?;
                run.rebalance().await?;
            }

            acked += run.load.take_acks().len();
            if !options.common.json {
                print_line(format_args!("{} of {}: {}", round + 1, options.runs, run.latest()))?;
            }
        }

        let requests_failed = cluster::stop_load(&run.load).await;
        let pauses = run.pauses.into_iter().map(|(name, all_ms)| {
            let mut sorted = all_ms.clone();
            sorted.sort_by(f64::total_cmp);
            let p50_ms = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
            let max_ms = sorted.last().copied().unwrap_or_default();
            (name, Pauses { p50_ms, max_ms, all_ms })
        });

        Ok::<_, Error>(Report {
            bench: "failover",
            runs: options.runs,
            hosts: HOSTS,
            isolated_by,
            writers: options.writers,
            acked,
            requests_failed,
            requests_failed_in_rebalance: run.failed_in_rebalance,
            load_average: load_average(),
            pauses: pauses.collect(),
        })
    })?;

    if options.common.json {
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
    build_runtime()?.block_on(interrupts.run_until_interrupted(async {
        let mut run = Run::start(cluster::spec(dir, HOSTS, SEGMENT_BYTES)?, 1).await?;
        for change in 0..changes {
            run.kill(change, Role::Primary).await?;
            run.rebalance().await?;
        }

        let names = PATHS.map(|(_, path)| format!("rebalance_{path}"));
        let pauses = names.iter().filter_map(|name| run.pauses.remove(name)).flatten();
        Ok((pauses.collect(), run.failed_in_rebalance))
    }))
}

struct Run {
    load: Load,
    bare: BareWriter,
    cluster: Cluster,
    /// Milliseconds, by event and path.
    pauses: BTreeMap<String, Vec<f64>>,
    failed_in_rebalance: u64,
}

/// The moment at which a shard has lost a replica.
#[derive(Clone, Copy)]
struct Loss {
    shard: ShardId,
    at: Duration,
    /// The epoch of the lost replica, if it was the primary.
    epoch: Option<u64>,
}

impl Loss {
    fn of(state: &ClusterState, shard: ShardId, role: Role, at: Duration) -> Self {
        let epoch = match role {
            Role::Primary => find_shard(state, shard).map(|shard| shard.epoch.number),
            Role::Mirror => None,
        };
        Self { shard, at, epoch }
    }

    /// Returns whether this acknowledgement shows that the shard has got over the loss.
    fn is_ended_by(self, ack: &Ack) -> bool {
        if ack.shard != self.shard {
            return false;
        }
        match self.epoch {
            Some(lost_epoch) => ack.position.epoch > Some(lost_epoch),
            None => ack.acked_at >= self.at + MIRROR_LOSS_TIME,
        }
    }

    /// For a primary, the pause runs from the last acknowledgement before the loss to the first one
    /// of a newer epoch. Otherwise it is the longest one after the loss.
    fn pause(self, acks: &[Ack], path: WritePath) -> Option<Duration> {
        let own = || acks.iter().filter(|ack| ack.shard == self.shard && ack.path == path);
        let times = own().map(|ack| ack.acked_at);
        if self.epoch.is_none() {
            return longest_pause(times, self.at..Duration::MAX);
        }

        let first = own().filter(|ack| self.is_ended_by(ack)).map(|ack| ack.acked_at).min()?;
        // The new primary also reports writes that were in flight before. They do not count as
        // acknowledged before the failure. There may be no earlier one, if the disk has stalled.
        first.checked_sub(times.filter(|at| *at <= self.at).max().unwrap_or(self.at))
    }
}

impl Run {
    async fn start(spec: ClusterSpec, writers: u8) -> Result<Self, Error> {
        let cluster = cluster::start(spec).await?;
        let mut load = Load::start(MAX_PAUSE)?;
        if std::env::var_os("OUTRIGGER_KEEP").is_some() {
            cluster::keep_files(&cluster);
        }

        let bare = BareWriter::start(&cluster.spec.dir, Instant::now() - load.elapsed())?;
        let paths = PATHS.map(|(path, _)| path).repeat(writers.into());
        load.add_to_each_shard(&cluster, &paths, Duration::ZERO, 100)?;
        Ok(Self { load, bare, cluster, pauses: BTreeMap::new(), failed_in_rebalance: 0 })
    }

    /// Waits until the cluster is healthy, and has been for a while. Returns its state, and the
    /// index of the first acknowledgement since then.
    async fn settle(&self) -> Result<(ClusterState, usize), Error> {
        let state = self.cluster.recover(MAX_WAIT).await?;
        let first_ack = self.load.acked();
        sleep(QUIET_TIME).await;
        Ok((state, first_ack))
    }

    /// Kills a replica of the shard whose turn it is.
    async fn kill(&mut self, round: u32, role: Role) -> Result<(), Error> {
        let shard = ShardId(i32::try_from(round % u32::from(HOSTS))?);
        let (state, from) = self.settle().await?;
        let pids = cluster::processes(&self.cluster, &state, shard, role);
        let loss = Loss::of(&state, shard, role, self.load.elapsed());
        signal(&pids, Signal::KILL);
        let (exited_at, ()) = tokio::join!(self.wait_exited(&pids), self.wait_recovered(loss));
        if role == Role::Primary {
            self.add("primary_killed_exit".to_owned(), exited_at.checked_sub(loss.at));
        }
        self.record(&format!("{}_killed", name(role)), loss, from)
    }

    /// Returns when the processes were gone. Their connections stay open until then, and the kernel
    /// first lets each of their threads finish its disk operation.
    async fn wait_exited(&self, pids: &[Pid]) -> Duration {
        let began = Instant::now();
        let is_running = || pids.iter().any(|pid| test_kill_process(*pid).is_ok());
        while is_running() && began.elapsed() < MAX_PAUSE {
            sleep(EXIT_POLL_INTERVAL).await;
        }
        self.load.elapsed()
    }

    /// Isolates a host other than the coordinator's, a different one in each round.
    async fn isolate_host(&mut self, round: u32) -> Result<(), Error> {
        let host = 1 + usize::try_from(round % u32::from(HOSTS - 1))?;
        let (state, from) = self.settle().await?;
        let pids = self.cluster.host_processes(host);
        let namespaces = self.cluster.spec.namespaces;
        let isolated_at = self.load.elapsed();

        match namespaces {
            Some(namespaces) => namespaces.isolate_host(host)?,
            None => signal(&pids, Signal::STOP),
        }

        for role in [Role::Primary, Role::Mirror] {
            let is_here =
                |shard: &_| cluster::host_of(&self.cluster, &state, *shard, role) == Some(host);
            if let Some(shard) = self.cluster.shards().into_iter().find(is_here) {
                let loss = Loss::of(&state, shard, role, isolated_at);
                self.wait_recovered(loss).await;
                self.record(&format!("host_cut_{}", name(role)), loss, from)?;
            }
        }

        signal(&pids, Signal::CONT);
        if let Some(namespaces) = namespaces {
            namespaces.restore()?;
        }
        Ok(())
    }

    async fn rebalance(&mut self) -> Result<(), Error> {
        let (state, from) = self.settle().await?;
        let failed_before = self.load.failures().requests;
        let at = self.load.elapsed();
        self.cluster.rebalance(MAX_WAIT).await?;
        sleep(QUIET_TIME).await;
        self.failed_in_rebalance += self.load.failures().requests - failed_before;

        for shard in switched_shards(&state) {
            self.record("rebalance", Loss { shard, at, epoch: None }, from)?;
        }
        Ok(())
    }

    /// Waits until writers on both paths are acknowledged again, or until the longest pause.
    async fn wait_recovered(&self, loss: Loss) {
        let mut waiting = PATHS.to_vec();
        let mut from = self.load.acked();
        let recovered = retry(MAX_PAUSE, async || {
            let acks = self.load.acks_since(from);
            from += acks.len();
            waiting.retain(|(path, _)| {
                !acks.iter().any(|ack| ack.path == *path && loss.is_ended_by(ack))
            });
            ensure(waiting.is_empty(), "the writers still wait")
        });

        // Writers that never recover are reported with the longest pause.
        drop(recovered.await);
        sleep(QUIET_TIME).await;
    }

    /// Records the pauses of both paths, judged by the acknowledgements from index `from` on.
    fn record(&mut self, event: &str, loss: Loss, from: usize) -> Result<(), Error> {
        let acks = self.load.acks_since(from);
        let mut longest = Duration::ZERO;
        for (path, name) in PATHS {
            let pause = loss.pause(&acks, path);
            longest = longest.max(pause.unwrap_or(MAX_PAUSE));
            self.add(format!("{event}_{name}"), pause);
        }

        // Only the pause after the loss of a primary is known to begin with the event.
        let until = if loss.epoch.is_some() { loss.at + longest } else { Duration::MAX };
        self.add(format!("{event}_bare_disk"), self.bare.longest_pause(loss.at..until)?);
        Ok(())
    }

    fn add(&mut self, name: String, pause: Option<Duration>) {
        let millis = pause.unwrap_or(MAX_PAUSE).as_secs_f64() * 1e3;
        self.pauses.entry(name).or_default().push(millis);
    }

    fn latest(&self) -> String {
        let latest =
            self.pauses.iter().filter_map(|(name, all)| Some(format!("{name} {:.0}", all.last()?)));
        latest.collect::<Vec<_>>().join(", ")
    }
}

const fn name(role: Role) -> &'static str {
    match role {
        Role::Primary => "primary",
        Role::Mirror => "mirror",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pause(acks: &[(u64, u64)], at: u64, epoch: Option<u64>, path: WritePath) -> Option<u128> {
        let acks: Vec<_> =
            acks.iter().map(|(epoch, at)| cluster::routed_ack(*epoch, *at)).collect();
        let loss = Loss { shard: ShardId(0), at: Duration::from_millis(at), epoch };
        loss.pause(&acks, path).map(|pause| pause.as_millis())
    }

    #[test]
    fn a_failover_pause_runs_from_the_last_old_ack_to_the_first_new_one() {
        // An acknowledgement of the old epoch may arrive after the first one of the new epoch.
        let acks = [(1, 10), (1, 20), (1, 89), (2, 90), (1, 95), (2, 100)];
        assert_eq!(pause(&acks, 30, Some(1), WritePath::Routed), Some(70));
        assert_eq!(pause(&acks, 30, Some(1), WritePath::Direct), None);
    }

    #[test]
    fn writers_that_were_stalled_before_a_failover_count_as_recovered() {
        assert_eq!(pause(&[(2, 90)], 30, Some(1), WritePath::Routed), Some(60));
    }

    #[test]
    fn only_pauses_that_end_after_the_failure_count() {
        let acks = [(1, 10), (1, 500), (1, 510), (1, 600)];
        assert_eq!(pause(&acks, 505, None, WritePath::Routed), Some(90));
        assert_eq!(pause(&acks, 20, None, WritePath::Routed), Some(490));
    }
}
