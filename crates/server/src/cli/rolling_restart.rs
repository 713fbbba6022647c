//! `outrigger restart --content N` and `--host H`: restarts instances while the cluster serves.
//!
//! One instance restarts at a time, and is in sync before the next one stops. A primary switches
//! over first, and gets its role back. After an interruption, `recover` or `start` starts what is
//! still stopped.

use outrigger_cluster::admin::{Answer, ClusterState, InstanceState, RecoverMode, Request};
use outrigger_cluster::agent::{AgentRequest, AgentResponse, ProcessState};
use outrigger_cluster::catalog::tables::DesiredState;
use outrigger_replica::config::{Denial, DenialReason};
use tokio::time::Instant;

use super::admin_client::{AdminClient, Confirm, answer_error};
use super::hosts::ask_host;
use super::page::Page;
use super::state::replicas::{CATALOG, ReplicaEntry};
use super::switchover::{pair_of, switch_over, wait_for};
use crate::{Error, Verdict};

/// Restarts the selected instances. `name` describes the selection.
pub(super) async fn restart(
    client: &AdminClient,
    confirm: Confirm,
    name: &str,
    is_selected: impl Fn(&InstanceState) -> bool,
) -> Result<Verdict, Error> {
    let state = client.state().await?;
    let remaining =
        state.instances.iter().filter(|it| it.row.desired_state != DesiredState::Removed);
    let mut selected: Vec<_> = remaining.filter(|it| is_selected(it)).collect();
    selected.sort_by_key(|it| (it.row.shard == CATALOG, is(&state, it, |it| it.is_primary())));
    if selected.is_empty() {
        return Err(Error::refused(format!("{name} has no instance; see `outrigger state -c`")));
    }
    let mut plan = Page::default();
    for it in &selected {
        let (dbid, shard) = (it.dbid, it.row.shard);
        if shard != CATALOG && !pair_of(&state, shard).is_some_and(|pair| pair.is_synchronized()) {
            let text = format!(
                "content {shard} has no mirror in sync, so nothing was restarted; run `outrigger \
                 recover` first, or restart the whole cluster"
            );
            return Err(Error::refused(text));
        }
        plan.line(format!("plan: restart dbid {dbid} of content {shard} on {}", it.row.host));
    }
    confirm.plan(&plan, client, "Restart?").await?;
    for it in &selected {
        let was_primary = is(&client.state().await?, it, |it| it.is_primary());
        if it.row.shard == CATALOG {
            restart_coordinator(client, &state, it).await?;
            wait_in_sync(client, it).await?;
        } else if was_primary {
            switch_over(client, it.row.shard).await?;
            restart_mirror(client, it).await?;
            switch_over(client, it.row.shard).await?;
        } else {
            restart_mirror(client, it).await?;
        }
    }
    client.print_done(&format!("{name}: {} instances were restarted", selected.len()))?;
    Ok(Verdict::Good)
}

/// Returns whether an instance has a property in this state.
fn is(
    state: &ClusterState,
    it: &InstanceState,
    property: impl Fn(&ReplicaEntry<'_>) -> bool,
) -> bool {
    let replicas = pair_of(state, it.row.shard).map(|pair| pair.replicas).unwrap_or_default();
    replicas.iter().any(|replica| replica.id() == it.row.instance && property(replica))
}

const fn runs(process: &ProcessState) -> bool {
    matches!(process, ProcessState::Running { .. } | ProcessState::Starting)
}

async fn restart_mirror(client: &AdminClient, it: &InstanceState) -> Result<(), Error> {
    let (dbid, failure) = (it.dbid, format!("dbid {} did not stop", it.dbid));
    let stop = async |_: &ClusterState| match client.ask(&Request::StopReplica { dbid }).await {
        Ok(Answer::Done { .. }) => Some(Ok(())),
        Ok(Answer::Denied(Denial { reason: DenialReason::NotReady, .. })) => None,
        answer => Some(answer.and_then(|answer| Err(answer_error(answer)))),
    };
    wait_for(client, &failure, stop).await??;
    // ORDER: it leaves the in-sync set first, so that "in sync" speaks of the new process. If the
    // floor keeps it there, the coordinator has to miss it instead.
    let is_out = |state: &ClusterState| {
        let is_missed = pair_of(state, it.row.shard).is_some_and(|it| it.is_below_min_in_sync());
        is(state, it, |it| (is_missed || !it.in_sync()) && it.process().is_some_and(|it| !runs(it)))
    };
    wait_for(client, &failure, async |state| is_out(state).then_some(())).await?;
    let (shards, mode) = (vec![it.row.shard], RecoverMode::Auto);
    client.execute(&Request::RecoverReplicas { shards, mode, max_rate_bytes: 0 }).await?;
    wait_in_sync(client, it).await
}

/// Has the agent restart a coordinator or standby. Clients wait for a coordinator meanwhile.
pub(super) async fn restart_coordinator(
    client: &AdminClient,
    state: &ClusterState,
    it: &InstanceState,
) -> Result<(), Error> {
    let (dbid, mut known_generation) = (it.dbid, 0);
    let host = state.hosts.iter().map(|at| &at.host).find(|host| host.name == it.row.host);
    let host = host.ok_or_else(|| Error::Partial(format!("dbid {dbid} has no host")))?;
    ask_host(client, host, &AgentRequest::SetRunning { dbid, up: false }).await?;
    let until = Instant::now() + client.timeouts.stall();
    let stopped = loop {
        match ask_host(client, host, &AgentRequest::Watch { known_generation }).await {
            Ok(AgentResponse::Status { generation, instances, .. })
                if instances.iter().any(|seen| seen.dbid == dbid && runs(&seen.process)) =>
            {
                if Instant::now() >= until {
                    break Err(Error::Partial(format!(
                        "dbid {dbid} has not exited within --timeout; its agent kills it and \
                         starts it again; if that fails, check the disk of {}",
                        host.name
                    )));
                }
                known_generation = generation;
            }
            answer => break answer,
        }
    };
    // ORDER: also after an error, the coordinator must not stay down.
    ask_host(client, host, &AgentRequest::SetRunning { dbid, up: true }).await?;
    stopped.map(drop)
}

/// Waits until the instance is in sync, and the coordinator hears all replicas that are.
async fn wait_in_sync(client: &AdminClient, it: &InstanceState) -> Result<(), Error> {
    let is_back = |it: &ReplicaEntry<'_>| it.in_sync() && it.process().is_some_and(runs);
    wait_for(client, &format!("dbid {} is not in sync yet", it.dbid), async |state| {
        let is_missing = |other| is(state, other, |it| it.in_sync() && !it.is_alive());
        (is(state, it, is_back) && !state.instances.iter().any(is_missing)).then_some(())
    })
    .await
}
