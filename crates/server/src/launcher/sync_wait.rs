//! The wait for the instances of a new cluster.
//!
//! It ends early if a process keeps exiting, because that has a cause which only the administrator
//! can remove, such as a port that is in use.

use outrigger_cluster::internals::admin::{Answer, ClusterState, InstanceState, Request, Task};
use outrigger_cluster::internals::{ClusterRunState, ProcessState, ask_coordinator};
use tokio::time::{Instant, sleep};

use super::bootstrap::{ClusterCreation, POLL_INTERVAL, REPEAT, REQUEST_TIMEOUT};
use super::host_survey::EXITED_PROCESS_TIMEOUT;
use crate::Error;
use crate::wait_progress::WaitProgress;

/// Waits until every replica is in sync, and every primary serves.
///
/// # Errors
/// A process keeps exiting, or replicas are still missing after the time limit.
pub(super) async fn wait_in_sync(
    creation: &ClusterCreation<'_>,
    address: &str,
) -> Result<ClusterState, Error> {
    let mut wait = SyncWait {
        creation,
        address,
        progress: WaitProgress::new("waiting for the instances", creation.show_progress),
        first_exit: None,
    };
    let deadline = Instant::now() + creation.timeout;

    loop {
        let missing = match wait.ask(&Request::State).await {
            Some(Answer::State(state)) if is_complete(&state) => return Ok(state),
            Some(Answer::State(state)) => wait.observe(&state).await?,
            _ => "the coordinator does not answer".to_owned(),
        };

        if Instant::now() >= deadline {
            return Err(Error::Partial(format!(
                "not in sync within {} s: {missing}; see `outrigger state -e`",
                creation.timeout.as_secs()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

struct SyncWait<'a> {
    creation: &'a ClusterCreation<'a>,
    /// The address of the coordinator.
    address: &'a str,
    progress: WaitProgress,
    /// When a process was first seen to have exited.
    first_exit: Option<Instant>,
}

impl SyncWait<'_> {
    async fn ask(&self, request: &Request) -> Option<Answer> {
        ask_coordinator(&self.creation.client, self.address, request, REQUEST_TIMEOUT).await.ok()
    }

    /// Shows the progress of an incomplete cluster, and returns a description of what is missing.
    async fn observe(&mut self, state: &ClusterState) -> Result<String, Error> {
        let late = notes_of_late_replicas(state);
        let total = state.instances.len();
        self.progress.set(total.saturating_sub(late.len()), total, "instances are in sync");

        let exits: Vec<_> = state.instances.iter().filter_map(exit_reason).collect();
        if !exits.is_empty() {
            let exits = exits.join("; ");
            self.retry_exited(state, &exits).await?;
            return Ok(exits);
        }

        let notes = if late.is_empty() { notes_of_unhealthy_shards(state) } else { late };
        Ok(notes.join("; "))
    }

    /// Has the exited processes started once more, and gives up if one is still down a while later.
    async fn retry_exited(&mut self, state: &ClusterState, exits: &str) -> Result<(), Error> {
        let has_shut_down = matches!(state.run_state, ClusterRunState::ShutDown { .. });
        if self.first_exit.is_none() && (state.run_state.is_running() || has_shut_down) {
            // The cause may be gone, and the agent's next attempt a minute away. The next state
            // shows the outcome, so the answer does not matter.
            self.ask(&Request::Submit(Task::Start)).await;
        }

        if self.first_exit.get_or_insert_with(Instant::now).elapsed() >= EXITED_PROCESS_TIMEOUT {
            return Err(Error::Partial(format!("{exits}; {REPEAT}")));
        }
        Ok(())
    }
}

fn is_complete(state: &ClusterState) -> bool {
    !state.shards.is_empty()
        && notes_of_late_replicas(state).is_empty()
        && state.unhealthy_shards().is_empty()
}

/// Returns, for each replica that is still awaited, the note of its shard.
fn notes_of_late_replicas(state: &ClusterState) -> Vec<&str> {
    let mut notes = Vec::new();
    for shard in &state.shards {
        for replica in &shard.replicas {
            // A primary is in sync by definition, even if its process has never started.
            if !replica.in_sync || !replica.is_reachable {
                notes.push(shard.note.as_str());
            }
        }
    }
    notes
}

fn notes_of_unhealthy_shards(state: &ClusterState) -> Vec<&str> {
    let unhealthy = state.unhealthy_shards();
    let shards = state.shards.iter().filter(|shard| unhealthy.contains(&shard.shard));
    shards.map(|shard| shard.note.as_str()).collect()
}

/// Returns why the process of an instance has exited, if it has.
fn exit_reason(instance: &InstanceState) -> Option<String> {
    let Some(ProcessState::Exited { text, .. }) = &instance.process else { return None };
    Some(format!("{} is down: {text}", instance.label()))
}
