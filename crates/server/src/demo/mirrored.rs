//! The demo with mirrors: a kill under load, the failover, the recovery and the rebalance.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::{CATALOG, Role};
use outrigger_cluster::internals::{DesiredState, ProcessState};
use outrigger_kv::internals::ReplicaJoin;
use outrigger_testkit::{
    Ack, Error, Load, acting_replica, ensure, find_shard, longest_pause, retry, switched_shards,
};
use outrigger_wal::ShardId;
use tokio::time::sleep;

use super::report::{MIN_MISSED_BYTES, Summary, millis, percentile};
use super::story::{Story, list, wait_committed};
use super::victim::Kill;
use super::{LOAD_TIME, MAX_WAIT, timeline};
use crate::load::ack_log::AckLog;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the recovered cluster stays under load.
const BALANCED_LOAD_TIME: Duration = Duration::from_millis(600);
/// The size of the rows that make the killed replicas miss enough.
const LARGE_VALUE_BYTES: usize = 16 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// How replicas joined the in-sync set, by shard.
type Joins = BTreeMap<ShardId, ReplicaJoin>;

impl Story<'_> {
    pub(super) async fn fail_over(
        &mut self,
        log: AckLog,
        summary: &mut Summary,
    ) -> Result<(), Error> {
        let mut load = Load::start(REQUEST_TIMEOUT)?;
        let input = self.start_load(&mut load).await?;
        // On a busy machine a replica may have failed already. The kill would be a second fault.
        self.cluster.rebalance(MAX_WAIT).await?;
        let joined_before = self.joins().await?;

        let killed_at = self.kill(&load, summary).await?;
        self.wait_failover(killed_at, summary).await?;
        let affected = self.victim.affected(&self.cluster.layout);
        wait_committed(&load, &affected, load.elapsed()).await?;
        let failover = summary.killed_at..load.elapsed();
        sleep(LOAD_TIME).await;
        self.show_failover(&load.acks_since(0), &affected, failover, summary)?;

        if self.victim.kill.affects_data() {
            self.write_missed_rows(&mut load, &affected).await?;
        }
        load.wait_finished(&input).await?;
        self.show_state("-e").await?;

        let joins = self.recover(&joined_before, summary).await?;
        self.rebalance(&load, summary).await?;
        let found = self.prove(&load, log, summary).await?;
        let missed =
            joins.iter().map(|(shard, join)| found.compared_bytes(*shard, join.from..join.to));
        let missed: Option<u64> = missed.sum();
        summary.divergences_compared = missed.is_some();
        summary.missed_bytes = missed.unwrap_or(0);
        Ok(())
    }

    /// Waits until the cluster works without the victim.
    async fn wait_failover(&self, killed_at: u64, summary: &mut Summary) -> Result<(), Error> {
        if self.victim.kill == Kill::Coordinator {
            self.cluster.activate_standby(1, MAX_WAIT).await?;
            return self.say("The standby is activated, and instances and clients find it.");
        }

        let began = std::time::Instant::now();
        retry(MAX_WAIT, async || {
            ensure(self.is_excluded(&self.cluster.state().await?), "the loss is not detected")
        })
        .await?;

        if self.victim.kill == Kill::Standby {
            summary.detect_ms = Some(millis(began.elapsed()));
            // Setting a default value changes nothing, but needs a commit of the catalog.
            self.cluster.run(&["config", "--set", "fts_probe_retries=1"]).await?;
            return self.say("The catalog commits without its standby.");
        }

        let dbids = self.victim.killed.iter().map(|placed| Some(placed.dbid));
        summary.detect_ms = self.detection_millis(dbids, killed_at).await?;
        for (role, outcome) in [
            (Role::Primary, "the mirror takes over as primary"),
            (Role::Mirror, "the primary continues without its mirror"),
        ] {
            let shards = self.victim.shards(role);
            let noun = if shards.len() == 1 { "shard" } else { "shards" };
            if !shards.is_empty() {
                self.say(format!("  {noun} {}: {outcome}", list(shards)))?;
            }
        }

        Ok(())
    }

    /// Returns whether the cluster no longer depends on the victim.
    fn is_excluded(&self, state: &ClusterState) -> bool {
        self.victim.killed.iter().all(|placed| {
            let row = state.instances.iter().find(|row| row.dbid == placed.dbid);
            let Some(row) = row else { return false };
            let Some(shard) = find_shard(state, placed.shard) else { return false };
            let dead = row.row.instance;
            if shard.primary == dead {
                return false;
            }

            // The in-sync set may still contain a standby, but it is disconnected.
            let replica = shard.replicas.iter().find(|replica| replica.instance == dead);
            replica.is_none_or(|replica| {
                !replica.in_sync || (shard.shard == CATALOG && !replica.is_reachable)
            })
        })
    }

    fn show_failover(
        &self,
        acks: &[Ack],
        affected: &[ShardId],
        span: Range<Duration>,
        summary: &mut Summary,
    ) -> Result<(), Error> {
        let pause = longest_shard_pause(acks, affected, &span);
        summary.failover_ms = pause.map(millis);
        let mut commits: Vec<_> = acks.iter().filter(|ack| affected.contains(&ack.shard)).collect();
        commits.dedup_by_key(|ack| (ack.writer, ack.acked_at));

        let after_kill = commits.iter().copied().filter(|ack| ack.acked_at > span.start);
        summary.stall_p99_ms = percentile(after_kill, 99).map(millis);
        let times: Vec<_> = commits.iter().map(|ack| ack.acked_at).collect();
        self.say("\n  commits per second on the affected shards (the load is paced)")?;
        self.say(timeline::render(&times, span.start, pause.unwrap_or_default()))?;
        self.say(format!("No shard paused for more than {} ms.", summary.failover_ms.unwrap_or(0)))
    }

    /// Writes so much to these shards that their recovery shows whether it sends only what the
    /// replicas have missed.
    async fn write_missed_rows(&self, load: &mut Load, shards: &[ShardId]) -> Result<(), Error> {
        let mut rows = Vec::new();
        for shard in shards {
            let mut bytes = 0;
            let large = load.new_rows(&self.cluster, *shard, LARGE_VALUE_BYTES);
            rows.extend(large.take_while(|(_, value)| {
                bytes += value.len() as u64;
                bytes <= 2 * MIN_MISSED_BYTES
            }));
        }

        let writers = self.write_rows(load, &rows, Duration::ZERO)?;
        load.wait_finished(&writers).await
    }

    /// Returns how replicas joined last, as the acting primaries of the affected shards report it.
    async fn joins(&self) -> Result<Joins, Error> {
        let state = self.cluster.state().await?;
        let mut joins = Joins::new();
        for shard in
            self.victim.killed.iter().map(|placed| placed.shard).filter(|shard| *shard != CATALOG)
        {
            let primary = acting_replica(&state, shard, Role::Primary);
            let primary = primary.and_then(|primary| self.cluster.layout.instance(primary.dbid));
            let status = self.cluster.status(primary.ok_or("a shard has no primary")?).await?;
            if let Some(join) = status.last_join {
                joins.insert(shard, join);
            }
        }
        Ok(joins)
    }

    /// Brings the victim back, and waits until all replicas are in sync.
    async fn recover(&mut self, before: &Joins, summary: &mut Summary) -> Result<Joins, Error> {
        self.cluster.start_agents()?;
        self.cluster.start_coordinators().await?;
        let mut copied_bytes = 0;
        let watch_rebuilds = async {
            loop {
                let state = self.cluster.state().await;
                let rows = state.iter().flat_map(|state| &state.instances);
                let done = rows.filter_map(|row| match row.process {
                    Some(ProcessState::Rebuilding { done_bytes, .. }) => Some(done_bytes),
                    _ => None,
                });
                copied_bytes = done.sum::<u64>().max(copied_bytes);
                sleep(PROGRESS_INTERVAL).await;
            }
        };

        let state = tokio::select! {
            state = self.cluster.recover(MAX_WAIT) => state?,
            never = watch_rebuilds => never,
        };
        self.watch_memory();

        if !self.victim.kill.affects_data() {
            self.say("\nThe killed process runs again, and is the standby now.")?;
            return Ok(Joins::new());
        }

        let joins = retry(MAX_WAIT, async || {
            let joins = self.joins().await?;
            let new = joins.iter().filter(|(shard, join)| before.get(shard) != Some(join));
            let are_known = new.count() == self.victim.killed.len();
            ensure(are_known, "a primary does not report how its mirror joined")?;
            Ok(joins)
        })
        .await?;

        for placed in self.victim.killed.iter().filter(|placed| placed.role == Role::Primary) {
            let truncation = self.cluster.status(placed).await?.last_truncation;
            summary.truncated_bytes += truncation.map_or(0, |truncation| truncation.saved_bytes);
        }

        let streamed_bytes: u64 = joins.values().map(|join| join.wire_bytes).sum();
        let mode = self.recovery_mode(&state);
        let bytes = streamed_bytes + copied_bytes;
        summary.recover_mode = Some(mode);
        summary.recover_bytes = bytes;
        self.say(format!(
            "\nStill under load, {} returns and catches up: {mode} recovery, {:.1} MB.",
            self.victim.title(),
            bytes as f64 / 1e6
        ))?;
        Ok(joins)
    }

    /// Returns the most expensive mode in which any of the killed replicas recovered.
    fn recovery_mode(&self, state: &ClusterState) -> &'static str {
        let was_rebuilt = state.instances.iter().any(|row| {
            matches!(row.row.desired_state, DesiredState::Rebuild(_))
                && self.victim.killed.iter().any(|placed| placed.dbid == row.dbid)
        });
        if was_rebuilt { "full" } else { "incremental" }
    }

    async fn rebalance(&self, load: &Load, summary: &mut Summary) -> Result<(), Error> {
        let switched = switched_shards(&self.cluster.state().await?);
        let began = load.elapsed();
        self.cluster.rebalance(MAX_WAIT).await?;

        let span = began..load.elapsed();
        sleep(BALANCED_LOAD_TIME).await;
        summary.out_of_role = switched_shards(&self.cluster.state().await?).len();
        if let Some(pause) = longest_shard_pause(&load.acks_since(0), &switched, &span).map(millis)
        {
            summary.rebalance_pause_ms = Some(pause);
            self.say(format!(
                "The original primaries take over again, with a pause of {pause} ms."
            ))?;
        }
        Ok(())
    }
}

/// Returns the longest pause of any of these shards. `None` if one of them never continued.
fn longest_shard_pause(
    acks: &[Ack],
    shards: &[ShardId],
    span: &Range<Duration>,
) -> Option<Duration> {
    let pauses = shards.iter().map(|shard| {
        let own = acks.iter().filter(|ack| ack.shard == *shard);
        longest_pause(own.map(|ack| ack.acked_at), span.clone())
    });
    pauses.collect::<Option<Vec<_>>>()?.into_iter().max()
}
