//! Waiting for the removal of replicas, so that their places are free for the next command.
//!
//! Nothing is changed here. A replica on a lost host is awaited only while it is configured,
//! because its data cannot be removed before its agent returns.

use outrigger_cluster::admin::{CaveatKind, ClusterState};
use outrigger_cluster::catalog::tables::Dbid;
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use crate::Error;
use crate::cli::admin_client::AdminClient;
use crate::cli::page::Page;
use crate::cli::state::replicas::{ReplicaEntry, pairs};

/// Adds a line to a plan for each of these replicas that may have the last copy of some commits.
pub(in crate::cli) fn warn_of_lost_commits(
    plan: &mut Page,
    state: &ClusterState,
    replaced: impl Iterator<Item = Dbid>,
) {
    let kinds = [CaveatKind::HasLostCommits, CaveatKind::EpochConflict, CaveatKind::AheadOfCatalog];
    for dbid in replaced {
        for caveat in state.caveats.iter().filter(|it| it.dbid == dbid && kinds.contains(&it.kind))
        {
            plan.line(format!(
                "WARNING: {}. If dbid {dbid} is rebuilt or removed, the commits that only it has \
                 are deleted; copy its data directory first",
                caveat.text
            ));
        }
    }
}

/// Waits until these replicas are removed, and adds a remark for each one that remains.
///
/// # Errors
/// The coordinator has not answered for the given time.
pub(in crate::cli) async fn wait_until_removed(
    client: &AdminClient,
    dbids: &[Dbid],
    page: &mut Page,
) -> Result<(), Error> {
    let until = Instant::now() + client.timeouts.stall();
    let left = loop {
        let late = Instant::now() >= until;
        match client.state().await {
            Ok(state) => {
                let (waiting, lost) = remaining(&state, dbids);
                if waiting.is_empty() || late {
                    break [waiting, lost].concat();
                }
            }
            Err(error) if late => return Err(error),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    for name in left {
        page.remark(
            "leaving",
            format!(
                "{name}: its data will be removed when its agent is \
                                        connected"
            ),
        );
    }
    Ok(())
}

/// Returns the replicas that still exist: those that will soon be gone, and those on lost hosts.
fn remaining(state: &ClusterState, dbids: &[Dbid]) -> (Vec<String>, Vec<String>) {
    let pairs = pairs(state);
    let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
    let named =
        |replica: &&ReplicaEntry<'_>| replica.dbid().is_some_and(|dbid| dbids.contains(&dbid));
    let is_lost = |replica: &&ReplicaEntry<'_>| {
        let here =
            state.hosts.iter().any(|at| at.host.name == replica.host() && at.agent_connected);
        replica.status.is_none() && !here
    };
    let (lost, waiting): (Vec<_>, Vec<_>) = replicas.filter(named).partition(is_lost);
    let name =
        |replica: &ReplicaEntry<'_>| format!("{} on host {}", replica.name(), replica.host());
    (waiting.into_iter().map(name).collect(), lost.into_iter().map(name).collect())
}

#[cfg(test)]
mod tests {
    use outrigger_cluster::admin::Caveat;
    use outrigger_cluster::catalog::tables::DesiredState;

    use super::*;
    use crate::cli::state::tests::sample_clusters;

    #[test]
    fn a_plan_names_a_replica_whose_commits_would_be_deleted() {
        let mut state = sample_clusters::healthy();
        let (kind, text) = (CaveatKind::HasLostCommits, "it has commits".to_owned());
        state.caveats.push(Caveat { kind, dbid: Dbid(4), since_micros: 0, text });
        let warns = |dbid| {
            let mut plan = Page::default();
            warn_of_lost_commits(&mut plan, &state, [Dbid(dbid)].into_iter());
            format!("{plan:?}").contains("it has commits")
        };
        assert_eq!((warns(4), warns(5)), (true, false));
    }

    #[test]
    fn a_replica_on_a_lost_host_is_awaited_only_while_it_is_configured() {
        let mut state = sample_clusters::healthy();
        sample_clusters::instance(&mut state, 4).row.desired_state = DesiredState::Removed;
        let name = vec!["dbid 4 on host sdw2".to_owned()];
        assert_eq!(remaining(&state, &[Dbid(4)]), (name.clone(), Vec::new()));
        let host = state.hosts.iter_mut().find(|at| at.host.name == "sdw2").unwrap();
        host.agent_connected = false;
        assert_eq!(
            remaining(&state, &[Dbid(4)]),
            (name.clone(), Vec::new()),
            "it is still configured"
        );
        let shard = state.shards.iter_mut().find(|at| at.shard.0 == 0).unwrap();
        shard.replicas.pop();
        assert_eq!(remaining(&state, &[Dbid(4)]), (Vec::new(), name));
        state.instances.retain(|at| at.dbid != Dbid(4));
        assert_eq!(remaining(&state, &[Dbid(4)]), (Vec::new(), Vec::new()));
    }
}
