//! Progress of recovering replicas, until each of them is in sync.
//!
//! An interrupted command can simply be run again. A replica without progress for the given time
//! counts as failed, with its last known condition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use outrigger_cluster::admin::{ClusterState, RecoverMode, Request, Subject};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::{DesiredState, Rebuild};
use outrigger_wal::InstanceId;
use tokio::time::{Instant, sleep};

use super::streamed_bytes::streamed_bytes;
use crate::Error;
use crate::cli::admin_client::AdminClient;
use crate::cli::state::problems::{percent, recovery_type};
use crate::cli::state::replicas::{ReplicaEntry, pairs};
use crate::output::{is_interactive, print_error};

/// Time between two requests for the state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Longer than the coordinator needs to try the next way of recovery.
const EXITED_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a process runs that cannot start.
const FAILED_START_TIME: Duration = Duration::from_secs(2);
/// Longer than the coordinator needs to connect to an agent that was just started.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The ways of recovery, as they are displayed.
pub(in crate::cli) const INCREMENTAL: &str = "incremental";
pub(in crate::cli) const DIFFERENTIAL: &str = "differential";
pub(in crate::cli) const FULL: &str = "full";

/// How to show progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cli) enum ProgressMode {
    /// One line per instance, refreshed in place; only on a terminal.
    Bars,
    /// A new line for each percent.
    Lines,
    Hidden,
}

/// The progress of a replica. One that is recorded as in sync but does not run is still in
/// progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::cli) enum RecoveryStatus {
    InSync,
    /// Bytes that are done, of a total.
    InProgress {
        done: u64,
        total: u64,
        how: String,
    },
    Failed {
        reason: String,
    },
}

/// The result for one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::cli) struct RecoveryResult {
    pub(in crate::cli) instance: InstanceId,
    pub(in crate::cli) host: String,
    pub(in crate::cli) port: u16,
    pub(in crate::cli) dbid: Option<u16>,
    pub(in crate::cli) shard: i32,
    /// The way of recovery, as last seen.
    pub(in crate::cli) method: &'static str,
    /// Bytes sent to the replica until it was in sync, with its base backup; `None` if unknown.
    pub(in crate::cli) moved_bytes: Option<u64>,
    /// Why the recovery failed.
    pub(in crate::cli) failed: Option<String>,
}

/// The largest lag seen of each replica, from which progress is computed.
#[derive(Debug, Default)]
pub(in crate::cli) struct LagTracker(BTreeMap<InstanceId, u64>);

impl LagTracker {
    /// Returns the progress of a replica.
    pub(in crate::cli) fn status(&mut self, replica: &ReplicaEntry<'_>) -> RecoveryStatus {
        if replica.in_sync() && replica.is_alive() {
            return RecoveryStatus::InSync;
        }
        if replica.is_being_removed() {
            return RecoveryStatus::Failed { reason: "it is being removed".to_owned() };
        }
        if let Some(ProcessState::Rebuilding { done_bytes, total_bytes }) = replica.process() {
            let how = recovery_type(replica).to_owned();
            return RecoveryStatus::InProgress { done: *done_bytes, total: *total_bytes, how };
        }
        if !replica.is_alive() || replica.is_excluded() {
            // No bytes flow, so a percentage would hide the reason.
            return RecoveryStatus::InProgress { done: 0, total: 0, how: replica.symptom() };
        }
        let lag = replica.lag_bytes();
        let most = self.0.entry(replica.id()).or_default();
        *most = lag.max(*most);
        RecoveryStatus::InProgress { done: *most - lag, total: *most, how: replica.symptom() }
    }
}

/// What a replica has reached. That its primary writes more is no progress, and neither is a
/// process that starts and exits again and again.
#[derive(Debug, Default)]
struct ReplicaProgress {
    seen: BTreeSet<(u64, u64, String)>,
    last: Option<Instant>,
    was_readmitted: bool,
    /// When it was last seen without a process, and how that had exited.
    last_exit: Option<(Instant, String)>,
}

impl ReplicaProgress {
    /// Returns whether a running replica was excluded only after the request to recover it, because
    /// it still counted as in sync then. One that fails after its readmission stays excluded.
    fn needs_readmission(&mut self, replica: &ReplicaEntry<'_>) -> bool {
        let needs = !self.was_readmitted && replica.is_excluded() && replica.is_alive();
        self.was_readmitted |= needs || !(replica.in_sync() || replica.is_excluded());
        needs
    }

    /// Returns how its process has just ended. The agent's next attempt hides that for a moment.
    fn recent_exit(&self, now: Instant) -> Option<&String> {
        let (at, reason) = self.last_exit.as_ref()?;
        (now < *at + FAILED_START_TIME).then_some(reason)
    }

    /// Records the present state. Returns when something new was last seen.
    fn record(&mut self, replica: &ReplicaEntry<'_>) -> Instant {
        if let Some(ProcessState::Exited { .. }) = replica.process() {
            self.last_exit = Some((Instant::now(), replica.symptom()));
        }
        let copied = match replica.process() {
            Some(ProcessState::Rebuilding { done_bytes, .. }) => *done_bytes,
            _ => 0,
        };
        let state = (replica.durable().0, copied, replica.health_text().to_owned());
        let is_new = self.seen.insert(state);
        if is_new {
            *self.last.insert(Instant::now())
        } else {
            *self.last.get_or_insert_with(Instant::now)
        }
    }
}

/// Returns how long a replica may go without progress. It is short if its process has exited and
/// nobody starts it again.
fn stall_timeout(replica: &ReplicaEntry<'_>, stall_limit: Duration) -> Duration {
    match replica.process() {
        Some(ProcessState::Exited { .. }) => stall_limit.min(EXITED_PROCESS_TIMEOUT),
        _ => stall_limit,
    }
}

/// Returns a line such as `sdw1 (dbid 5): 164848/1371715 kB (84%)`.
pub(in crate::cli) fn progress_line(replica: &ReplicaEntry<'_>, status: &RecoveryStatus) -> String {
    let what = match status {
        RecoveryStatus::InSync => "in sync".to_owned(),
        RecoveryStatus::Failed { reason } => format!("failed: {reason}"),
        RecoveryStatus::InProgress { done, total, how } => match percent(*done, *total) {
            Some(percent) => format!("{}/{} kB ({percent}%)", done / 1024, total / 1024),
            None => how.clone(),
        },
    };
    format!("{} ({}): {what}", replica.host(), replica.name())
}

/// Shows one line per instance.
struct ProgressDisplay {
    mode: ProgressMode,
    all: MultiProgress,
    bars: BTreeMap<InstanceId, ProgressBar>,
    printed: BTreeMap<InstanceId, String>,
}

impl ProgressDisplay {
    fn new(mode: ProgressMode) -> Self {
        let watched = mode == ProgressMode::Bars && is_interactive();
        let target =
            if watched { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let all = MultiProgress::with_draw_target(target);
        Self { mode, all, bars: BTreeMap::new(), printed: BTreeMap::new() }
    }

    fn show(&mut self, replica: &ReplicaEntry<'_>, status: &RecoveryStatus) {
        let text = progress_line(replica, status);
        match self.mode {
            ProgressMode::Hidden => {}
            ProgressMode::Lines => {
                if self.printed.get(&replica.id()) != Some(&text) {
                    print_error(format_args!("{text}"));
                    self.printed.insert(replica.id(), text);
                }
            }
            ProgressMode::Bars => {
                let all = &self.all;
                let bar = self.bars.entry(replica.id()).or_insert_with(|| {
                    let bar = all.add(ProgressBar::new(1));
                    if let Ok(style) = ProgressStyle::with_template("{bar:20} {msg}") {
                        bar.set_style(style);
                    }
                    bar
                });
                let (done, total) = match status {
                    RecoveryStatus::InProgress { done, total, .. } => (*done, (*total).max(1)),
                    RecoveryStatus::InSync => (1, 1),
                    RecoveryStatus::Failed { .. } => (0, 1),
                };
                bar.set_length(total);
                bar.set_position(done);
                bar.set_message(text);
            }
        }
    }

    fn clear(self) {
        self.bars.values().for_each(ProgressBar::finish_and_clear);
    }
}

/// Returns the way in which a replica is rebuilt; `None` if it only catches up, or if that is no
/// longer known.
const fn rebuild_method(wanted: DesiredState) -> Option<&'static str> {
    match wanted {
        DesiredState::Rebuild(Rebuild::Full) => Some(FULL),
        DesiredState::Rebuild(Rebuild::Differential) => Some(DIFFERENTIAL),
        _ => None,
    }
}

/// Waits until each replica is in sync or has failed. Each comes with the requested way of
/// recovery, because a short one may be over before it is seen.
///
/// # Errors
/// The coordinator has not answered for the given time.
pub(in crate::cli) async fn follow(
    client: &AdminClient,
    instances: &[(InstanceId, &'static str)],
    mode: ProgressMode,
) -> Result<Vec<RecoveryResult>, Error> {
    let mut display = ProgressDisplay::new(mode);
    let mut lags = LagTracker::default();
    let mut progress: BTreeMap<InstanceId, ReplicaProgress> = BTreeMap::new();
    let mut results: BTreeMap<InstanceId, RecoveryResult> = BTreeMap::new();
    let mut methods: BTreeMap<InstanceId, &'static str> = instances.iter().copied().collect();
    let stall_limit = client.timeouts.stall();
    let mut last_answer = Instant::now();
    while results.len() < methods.len() {
        let state = match client.state().await {
            Ok(state) => state,
            // The coordinator itself may be failing over.
            Err(error) if last_answer.elapsed() >= stall_limit => return Err(error),
            Err(_) => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        last_answer = Instant::now();
        let replicas = replicas_by_id(&state);
        let left = methods.keys().copied().filter(|id| !results.contains_key(id));
        for id in left.collect::<Vec<_>>() {
            let Some(replica) = replicas.get(&id) else {
                let reason = "it is no longer in the catalog".to_owned();
                results.insert(id, missing_instance(id, reason));
                continue;
            };
            let mut status = lags.status(replica);
            if let Some(how) =
                replica.instance.and_then(|instance| rebuild_method(instance.row.desired_state))
            {
                methods.insert(id, how);
            }
            if progress.entry(id).or_default().needs_readmission(replica) {
                let (shards, mode) = (vec![replica.shard], RecoverMode::Auto);
                // If this fails, the replica is reported as without progress.
                drop(
                    client.ask(&Request::RecoverReplicas { shards, mode, max_rate_bytes: 0 }).await,
                );
            }
            let since = progress.entry(id).or_default().record(replica);
            if let RecoveryStatus::InProgress { how, .. } = &status
                && since.elapsed() >= stall_timeout(replica, stall_limit)
            {
                let seconds = stall_timeout(replica, stall_limit).as_secs_f64();
                let last_exit = progress.get(&id).and_then(|it| it.recent_exit(Instant::now()));
                let mut reason =
                    format!("no progress for {seconds} s: {}", last_exit.unwrap_or(how));
                if replica.is_alive()
                    && let Some(cause) = known_cause(client, replica).await
                {
                    reason = format!("{reason}: {cause}");
                }
                status = RecoveryStatus::Failed { reason };
            }
            if since.elapsed() >= stall_limit.min(AGENT_TIMEOUT)
                && let Some(reason) = missing_agent(&state, replica)
            {
                status = RecoveryStatus::Failed { reason };
            }
            display.show(replica, &status);
            let failed = match status {
                RecoveryStatus::InProgress { .. } => continue,
                RecoveryStatus::InSync => None,
                RecoveryStatus::Failed { reason } => Some(reason),
            };
            let how = methods.get(&id).copied().unwrap_or(INCREMENTAL);
            let mut result = recovery_result(replica, how, failed);
            if result.failed.is_none() {
                result.moved_bytes = streamed_bytes(&client.cluster, &state, replica).await;
            }
            results.insert(id, result);
        }
        if results.len() < methods.len() {
            sleep(POLL_INTERVAL).await;
        }
    }
    display.clear();
    Ok(results.into_values().collect())
}

/// Returns what keeps a replica out, as far as the coordinator knows.
async fn known_cause(client: &AdminClient, replica: &ReplicaEntry<'_>) -> Option<String> {
    let diagnostics = client.diagnostics().await?;
    let incident = diagnostics.incident(&Subject::Instance(replica.dbid()?))?;
    Some(incident.cause.clone()).filter(|cause| !cause.is_empty())
}

/// Returns what to do if a replica is down and has no agent that could start it.
fn missing_agent(state: &ClusterState, replica: &ReplicaEntry<'_>) -> Option<String> {
    let host = state.hosts.iter().find(|at| at.host.name == replica.host())?;
    let (name, addresses) = (&host.host.name, host.host.agent_addresses.join(", "));
    (!host.agent_connected && !replica.is_alive())
        .then(|| format!("the agent of {name} ({addresses}) does not answer; start it first"))
}

fn replicas_by_id(state: &ClusterState) -> BTreeMap<InstanceId, ReplicaEntry<'_>> {
    pairs(state)
        .into_iter()
        .flat_map(|pair| pair.replicas)
        .map(|replica| (replica.id(), replica))
        .collect()
}

fn recovery_result(
    replica: &ReplicaEntry<'_>,
    how: &'static str,
    failed: Option<String>,
) -> RecoveryResult {
    RecoveryResult {
        instance: replica.id(),
        host: replica.host().to_owned(),
        port: replica.port(),
        dbid: replica.dbid().map(|dbid| dbid.0),
        shard: replica.shard.0,
        method: how,
        moved_bytes: None,
        failed,
    }
}

fn missing_instance(instance: InstanceId, reason: String) -> RecoveryResult {
    RecoveryResult {
        instance,
        host: String::new(),
        port: 0,
        dbid: None,
        shard: -1,
        method: "incremental",
        moved_bytes: None,
        failed: Some(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::state::tests::sample_clusters;

    #[test]
    fn a_replica_that_does_not_run_shows_its_reason_and_no_percentage() {
        let state = sample_clusters::failed_over();
        let replica = replicas_by_id(&state)[&InstanceId(2)];
        let status = LagTracker::default().status(&replica);
        assert_eq!(progress_line(&replica, &status), "sdw1 (dbid 2): dead: refused");
    }

    #[test]
    fn the_reason_of_a_process_outlasts_the_next_attempt_to_start_it() {
        let (mut progress, mut retry) =
            (ReplicaProgress::default(), sample_clusters::failed_over());
        let instance = sample_clusters::instance(&mut retry, 2);
        (instance.process, instance.health_text) =
            (Some(ProcessState::Starting), "dead".to_owned());
        let before = Instant::now();
        for state in [sample_clusters::failed_over(), retry] {
            progress.record(&replicas_by_id(&state)[&InstanceId(2)]);
        }
        assert_eq!(progress.recent_exit(before).unwrap(), "dead: refused");
        assert_eq!(progress.recent_exit(Instant::now() + FAILED_START_TIME), None);
    }

    #[test]
    fn a_replica_that_is_excluded_after_the_request_is_readmitted_once() {
        use crate::cli::state::tests::sample_clusters::{healthy, with_replica};
        let requests = |states: &[(bool, bool)]| {
            let mut progress = ReplicaProgress::default();
            let asks = |flags: &&(bool, bool)| {
                let mut state = healthy();
                with_replica(&mut state, 4, |it| (it.in_sync, it.excluded) = **flags);
                progress.needs_readmission(
                    crate::cli::state::replicas::data_pairs(&state)[0].mirrors().next().unwrap(),
                )
            };
            states.iter().filter(asks).count()
        };
        let (in_sync, joining, excluded) = ((true, false), (false, false), (false, true));
        assert_eq!(requests(&[in_sync, excluded, excluded]), 1);
        assert_eq!(requests(&[joining, excluded]), 0);
    }
}
