//! Demo with mirrors: kill under load, failover, recovery, rebalance, verification.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_cluster::admin::{ClusterState, RecoverMode, Request};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::{DesiredState, PreferredRole, Rebuild};
use outrigger_cluster::placement::{CATALOG, Role};
use outrigger_kv::protocol::ReplicaJoin;
use outrigger_wal::ShardId;

use super::cluster::{Cluster, address, cluster_error, find_shard};
use super::report::{MIN_MISSED_BYTES, Observations, Summary};
use super::stalls::{TimeSpan, longest_gap, p99};
use super::victim::Kill;
use super::writers::{WriteReport, WriterOptions, Writers};
use super::{ACK_LOG, DemoRun, LOAD_TIME, MAX_WAIT};
use crate::Error;
use crate::load::ack_log::AckLog;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the recovered cluster stays under load.
const BALANCED_LOAD_TIME: Duration = Duration::from_millis(600);
/// Setting that is written to show that the catalog commits. The value is its default.
const TEST_SETTING: (&str, u64) = ("fts_probe_retries", 1);

const RECOVER: Request =
    Request::RecoverReplicas { shards: Vec::new(), mode: RecoverMode::Auto, max_rate_bytes: 0 };

/// How replicas joined the in-sync set, by shard.
type Joins = BTreeMap<ShardId, ReplicaJoin>;

/// Events of a run, as times since the load began.
struct Timeline {
    killed_at: Duration,
    /// When all shards committed again.
    resumed_at: Duration,
    rebalance: TimeSpan,
}

#[derive(Default)]
struct Recovery {
    mode: Option<&'static str>,
    joins: Joins,
    wire_bytes: u64,
    truncated_bytes: u64,
}

impl DemoRun<'_> {
    pub(super) async fn run_mirrored(&self, cluster: &mut Cluster) -> Result<Summary, Error> {
        let writers = Writers::start(WriterOptions {
            coordinators: cluster.coordinators(),
            shards: cluster.shards(),
            input: self.input,
            rate: self.rate(),
            key_prefix: "",
            request_timeout: REQUEST_TIMEOUT,
            log: AckLog::create(&self.work_dir.path().join(ACK_LOG))?,
        })?;
        writers.wait_acked(self.rows_before(), LOAD_TIME, MAX_WAIT).await?;
        // On a busy machine a replica may have left already. The kill would be a second fault then.
        cluster.command(&RECOVER).await?;
        cluster.wait_healthy(MAX_WAIT).await?;
        self.rebalance(cluster).await?;
        let mut observed =
            Observations { acked_before_kill: writers.acked(), ..Observations::default() };
        self.print(format!("{} rows are acknowledged", observed.acked_before_kill))?;

        let joined_before = self.joins(cluster).await?;
        let killed_at = utc_micros();
        let killed = writers.elapsed();
        self.kill(cluster).await?;
        self.print(format!("{} is killed (SIGKILL) under load", self.victim.title()))?;
        observed.detect_ms = self.wait_failover(cluster, &writers, killed_at).await?;
        let resumed_at = writers.elapsed();

        tokio::time::sleep(LOAD_TIME).await;
        if self.victim.kill.affects_data() {
            // A quarter more than required: this counts the acknowledged bytes of all shards, the
            // report counts stored bytes.
            writers
                .wait_unmirrored_bytes(MIN_MISSED_BYTES + MIN_MISSED_BYTES / 4, MAX_WAIT)
                .await?;
        }
        if self.options.input.is_some() {
            writers.wait_rows_done(MAX_WAIT * 2).await?;
        }
        self.show_state(cluster, "-e").await?;

        let recovered = self.recover(cluster, &joined_before).await?;
        writers.set_missing_replicas(&std::collections::BTreeSet::new());
        if let Some(mode) = recovered.mode {
            self.print(format!("all replicas are in sync again: {mode}"))?;
        }
        let from = writers.elapsed();
        observed.out_of_role = self.rebalance(cluster).await?;
        let rebalance = TimeSpan { from, to: writers.elapsed() };
        tokio::time::sleep(BALANCED_LOAD_TIME).await;

        let times = Timeline { killed_at: killed, resumed_at, rebalance };
        let written = writers.finish(MAX_WAIT).await?;
        self.record_pauses(cluster, &times, &written, &mut observed);
        observed.recover_mode = recovered.mode;
        observed.recover_bytes = recovered.wire_bytes;
        observed.truncated_bytes = recovered.truncated_bytes;
        self.show_state(cluster, "-c").await?;
        cluster.wait_applied(MAX_WAIT).await?;
        cluster.shut_down(MAX_WAIT).await?;
        let missed =
            |shard| recovered.joins.get(&shard).map(|join: &ReplicaJoin| (join.from, join.to));
        let proof = self.verify(cluster, missed).await?;
        let scenario = (self.victim.kill, self.size);
        Ok(Summary::new(scenario, proof, observed, &written, cluster.peak_memory()))
    }

    async fn kill(&self, cluster: &mut Cluster) -> Result<(), Error> {
        if self.victim.kill == Kill::Host {
            return cluster.kill_host(&self.victim.host).await;
        }
        for placed in &self.victim.killed {
            cluster.kill_instance(placed.dbid).await?;
        }
        Ok(())
    }

    /// Waits until the cluster works without the victim. Returns how long it took to detect the
    /// loss, in milliseconds.
    async fn wait_failover(
        &self,
        cluster: &Cluster,
        writers: &Writers,
        killed_at: u64,
    ) -> Result<Option<u64>, Error> {
        let mut detected = None;
        if self.victim.kill == Kill::Coordinator {
            cluster.activate_standby(MAX_WAIT).await?;
            self.print("the standby is the coordinator now".to_owned())?;
        }
        cluster
            .wait("the loss was not detected", MAX_WAIT, async || {
                // Its agent starts a coordinator again, which may be back in sync as the standby.
                Ok(self.is_excluded(&cluster.state().await?)
                    || self.victim.kill == Kill::Coordinator)
            })
            .await?;
        let affected = self.victim.affected(cluster.layout());
        if self.victim.kill.affects_data() {
            writers.set_missing_replicas(&affected);
            detected = self.detection_millis(cluster, killed_at).await?;
        }
        if self.victim.kill == Kill::Standby {
            detected = Some(utc_micros().saturating_sub(killed_at) / 1000);
            let (key, value) = (TEST_SETTING.0.to_owned(), TEST_SETTING.1);
            cluster.command(&Request::Set { key, value }).await?;
            self.print("the catalog commits without its standby".to_owned())?;
        }
        writers.wait_committed(&affected, writers.elapsed(), MAX_WAIT).await?;
        self.print("every shard commits again".to_owned())?;
        Ok(detected)
    }

    /// Whether the cluster no longer depends on the victim.
    fn is_excluded(&self, state: &ClusterState) -> bool {
        self.victim.killed.iter().all(|placed| {
            let row = state.instances.iter().find(|row| row.dbid == placed.dbid);
            let shard = find_shard(state, placed.shard);
            row.zip(shard).is_some_and(|(row, shard)| {
                let dead = row.row.instance;
                let replica = shard.replicas.iter().find(|replica| replica.instance == dead);
                // The in-sync set may still contain a standby, but it is disconnected.
                shard.primary != dead
                    && replica.is_none_or(|replica| {
                        !replica.in_sync || (shard.shard == CATALOG && !replica.is_reachable)
                    })
            })
        })
    }

    /// Returns when the coordinator's history records the last role change of the killed instances,
    /// in milliseconds after the kill.
    async fn detection_millis(
        &self,
        cluster: &Cluster,
        killed_at: u64,
    ) -> Result<Option<u64>, Error> {
        let rows = cluster.history().await?;
        let first = |dbid| {
            let mut found = rows.iter().filter(|row| row.dbid == dbid && row.at >= killed_at);
            found.next().map(|row| row.at.saturating_sub(killed_at) / 1000)
        };
        let all: Option<Vec<u64>> = self.victim.killed.iter().map(|at| first(at.dbid)).collect();
        Ok(all.and_then(|all| all.into_iter().max()))
    }

    /// Returns how replicas joined last, as the acting primaries of the affected shards report it.
    async fn joins(&self, cluster: &Cluster) -> Result<Joins, Error> {
        let state = cluster.state().await?;
        let mut joins = Joins::new();
        if !self.victim.kill.affects_data() {
            return Ok(joins);
        }
        for shard in self.victim.affected(cluster.layout()) {
            let primary = find_shard(&state, shard).and_then(|at| {
                let mut replicas = at.replicas.iter();
                replicas.find(|replica| replica.instance == at.primary)?.addresses.first().cloned()
            });
            let primary = primary.ok_or_else(|| cluster_error("a shard has no primary"))?;
            if let Some(joined) = cluster.status(&primary, shard).await?.last_join {
                joins.insert(shard, joined);
            }
        }
        Ok(joins)
    }

    /// Brings the victim back, and waits until all replicas are in sync.
    async fn recover(&self, cluster: &mut Cluster, before: &Joins) -> Result<Recovery, Error> {
        match self.victim.kill {
            Kill::Host => {
                let host = &self.victim.host;
                cluster.start_agent(host).await?;
                self.print(format!("the agent of host {host} was started again"))?;
                cluster
                    .wait("the agent is not connected", MAX_WAIT, async || {
                        Ok(cluster.state().await?.hosts.iter().all(|host| host.agent_connected))
                    })
                    .await?;
            }
            Kill::Coordinator | Kill::Standby => {
                for placed in &self.victim.killed {
                    cluster.start_catalog(placed).await?;
                }
                self.print(format!("{} was started again, as a standby", self.victim.title()))?;
            }
            Kill::Primary | Kill::Mirror => {}
        }
        if !self.victim.kill.affects_data() {
            cluster.enable_auto_rejoin(MAX_WAIT).await?;
            cluster.wait_healthy(MAX_WAIT).await?;
            return Ok(Recovery::default());
        }
        let answer = cluster.command(&RECOVER).await?;
        self.print(format!("recover: {answer}"))?;
        cluster.enable_auto_rejoin(MAX_WAIT).await?;
        let max_copied = std::sync::atomic::AtomicU64::new(0);
        cluster
            .wait("not all replicas are in sync", MAX_WAIT * 2, async || {
                let state = cluster.state().await?;
                let rebuilding = state.instances.iter().map(|row| match row.process {
                    Some(ProcessState::Rebuilding { done_bytes, .. }) => done_bytes,
                    _ => 0,
                });
                let bytes: u64 = rebuilding.sum();
                max_copied.fetch_max(bytes, std::sync::atomic::Ordering::Relaxed);
                Ok(state
                    .shards
                    .iter()
                    .all(|shard| shard.replicas.iter().all(|replica| replica.in_sync)))
            })
            .await?;
        let state = cluster.wait_healthy(MAX_WAIT).await?;
        let affected = self.victim.affected(cluster.layout()).len();
        cluster
            .wait("a primary does not report how its mirror joined", MAX_WAIT, async || {
                let joins = self.joins(cluster).await?;
                let fresh = joins.iter().filter(|(shard, join)| before.get(shard) != Some(join));
                Ok(fresh.count() == affected)
            })
            .await?;
        let mut recovered = Recovery { joins: self.joins(cluster).await?, ..Recovery::default() };
        let wire: u64 = recovered.joins.values().map(|join| join.wire_bytes).sum();
        recovered.wire_bytes = wire.saturating_add(max_copied.into_inner());
        recovered.mode = Some(self.recovery_mode(&state));
        for placed in self.victim.killed.iter().filter(|at| at.role == Role::Primary) {
            let truncation = cluster.status(&address(placed), placed.shard).await?.last_truncation;
            let truncation = truncation.map_or(0, |truncation| truncation.saved_bytes);
            recovered.truncated_bytes = recovered.truncated_bytes.saturating_add(truncation);
        }
        Ok(recovered)
    }

    /// Returns the most expensive mode in which any of the killed replicas recovered.
    fn recovery_mode(&self, state: &ClusterState) -> &'static str {
        let wanted = self.victim.killed.iter().filter_map(|placed| {
            Some(state.instances.iter().find(|row| row.dbid == placed.dbid)?.row.desired_state)
        });
        let rank = wanted.map(|wanted| match wanted {
            DesiredState::Rebuild(Rebuild::Full) => 2,
            DesiredState::Rebuild(Rebuild::Differential) => 1,
            _ => 0,
        });
        match rank.max() {
            Some(2) => "full",
            Some(1) => "differential",
            _ => "incremental",
        }
    }

    /// Returns all instances to their preferred roles. The result counts those that are not in
    /// theirs.
    async fn rebalance(&self, cluster: &Cluster) -> Result<u64, Error> {
        if out_of_role(&cluster.state().await?) == 0 {
            return Ok(0);
        }
        let answer = cluster.command(&Request::Rebalance).await?;
        self.print(format!("recover -r: {answer}"))?;
        cluster
            .wait("not every instance has its preferred role", MAX_WAIT, async || {
                let state = cluster.state().await?;
                let whole = |shard: &&outrigger_cluster::admin::ShardState| {
                    shard.replicas.iter().all(|replica| replica.in_sync)
                };
                if out_of_role(&state) > 0 {
                    // On a busy machine a switchover may be abandoned.
                    cluster.command(&Request::Rebalance).await?;
                }
                Ok(out_of_role(&state) == 0 && state.shards.iter().all(|at| whole(&at)))
            })
            .await?;
        self.print("every instance has its preferred role again".to_owned())?;
        Ok(out_of_role(&cluster.state().await?))
    }

    fn record_pauses(
        &self,
        cluster: &Cluster,
        times: &Timeline,
        written: &WriteReport,
        observed: &mut Observations,
    ) {
        let affected = self.victim.affected(cluster.layout());
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let Timeline { killed_at: killed, resumed_at, rebalance } = *times;
        let failover = TimeSpan { from: killed, to: resumed_at };
        observed.failover_ms = longest_gap(&written.samples, &affected, failover).map(millis);
        let around = TimeSpan { from: killed, to: resumed_at + LOAD_TIME };
        observed.stall_p99_ms = p99(&written.samples, &affected, around).map(millis);
        let switched = self.victim.shards(Role::Primary);
        if !switched.is_empty() {
            let pause = longest_gap(&written.samples, &switched, rebalance);
            observed.rebalance_pause_ms = pause.map(millis);
        }
    }
}

/// Counts the data shards whose primary is not the preferred one.
fn out_of_role(state: &ClusterState) -> u64 {
    let preferred = state
        .instances
        .iter()
        .filter(|row| row.row.shard != CATALOG && row.row.preferred_role == PreferredRole::Primary);
    let other = preferred.filter(|row| {
        find_shard(state, row.row.shard).is_none_or(|at| at.primary != row.row.instance)
    });
    other.count() as u64
}

/// Current UTC time in microseconds. The coordinator has the same clock, because it runs on this
/// machine.
pub(super) fn utc_micros() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
