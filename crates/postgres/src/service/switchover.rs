//! Moves the role away from a primary that cannot do its work, as [`SwitchoverRequests`] decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::FutureExt;
use futures_util::future::select_all;
use outrigger::{NodeRole, ReadLevel};
use tokio::time::sleep;

use super::{ARCHIVE, Primary, Service};
use crate::log::{Command, Log, PrimaryTask, Refusal, State, SwitchoverRequests, TaskHealth};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, identify};
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// On the group's primary: keeps the switchover requests up to date.
pub(super) async fn announce(service: &Service, primary: &Primary) -> Result<()> {
    // A new primary needs a moment to open its stream.
    sleep(service.config.node.takeover).await;

    let node = &service.config.node.address;
    loop {
        let state = service.node.read(ReadLevel::Local, Store::state).await?;
        for task in [PrimaryTask::Stream, PrimaryTask::Archive] {
            let task_health = task_health(service, &state, task);
            if let Some(change) =
                state.switchover_requests.announce(task, node, primary.epoch(), task_health)
            {
                primary.write(Command::SwitchoverRequest(change)).await??;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn task_health(service: &Service, state: &State, task: PrimaryTask) -> TaskHealth {
    let is_streaming = service.is_streaming.load(Ordering::Relaxed);
    let has_archive = service.config.archive_command.is_some();
    let has_backlog = state.log().is_ok_and(|log| {
        let has_finished_segment = log.source.system.segment(log.archived).end <= log.end();
        has_finished_segment || log.archived_timeline < log.timeline()
    });

    match task {
        PrimaryTask::Stream if state.mode.is_some() && !is_streaming => TaskHealth::Failing,
        PrimaryTask::Archive if service.failures.lock().contains_key(ARCHIVE) => {
            TaskHealth::Failing
        }
        PrimaryTask::Archive if has_archive && has_backlog => TaskHealth::CatchingUp,
        PrimaryTask::Stream | PrimaryTask::Archive => TaskHealth::Working,
    }
}

/// Runs on every node, and switches over to it when the primary fails at this task and this node is
/// next in line.
pub(super) async fn watch_requests(service: &Service, task: PrimaryTask) {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(error) = claim_and_switch_over(service, task).await
            && !error.is::<Refusal>()
        {
            tracing::warn!(?task, "cannot switch over to this node: {error:#}");
        }
    }
}

async fn claim_and_switch_over(service: &Service, task: PrimaryTask) -> Result<()> {
    let node = &service.config.node;
    let Some((epoch, seen)) = requests_if_eligible(service).await else { return Ok(()) };
    let Some(claim) = seen.claim(task, &node.address, epoch, node.takeover) else { return Ok(()) };

    let outdated = async {
        while let Some((latest_epoch, latest)) = requests_if_eligible(service).await
            && latest_epoch == epoch
            && latest.of(task) == seen.of(task)
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    let ready = async {
        sleep(claim.pause).await;
        let servers = service.servers.iter();
        select_all(servers.map(|server| wait_for_good_probes(service, server, task).boxed_local()))
            .await;
    };
    tokio::select! {
        () = outdated => return Ok(()),
        () = ready => {}
    }

    service.node.write(Command::SwitchoverRequest(claim.change)).await??;
    tracing::warn!(?task, "the group's primary fails at a task; switching over to this node");
    Ok(service.node.switch_over(&node.address).await?)
}

/// Returns the epoch and the switchover requests, unless this node is unfit to be the primary.
async fn requests_if_eligible(service: &Service) -> Option<(u64, SwitchoverRequests)> {
    let status = service.node.status().borrow().clone();
    if status.role != NodeRole::Mirror || status.paused.is_some() {
        return None;
    }

    let state = service.node.read(ReadLevel::Local, Store::state).await.ok()?;
    Some((status.epoch, state.switchover_requests))
}

/// Returns once two probes in a row have succeeded. A server that has just started or been promoted
/// is new to the primary too, and the pause between the probes gives the primary time to connect.
async fn wait_for_good_probes(service: &Service, server: &Endpoint, task: PrimaryTask) {
    loop {
        if probe(service, server, task).await.is_ok() {
            sleep(service.config.node.takeover * 3).await;
            if probe(service, server, task).await.is_ok() {
                return;
            }
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Checks that this node could stream from a server. It uses neither the group's name nor its slot,
/// so it cannot release a commit or disturb the primary's stream.
async fn probe(service: &Service, endpoint: &Endpoint, task: PrimaryTask) -> Result<()> {
    let mut state = service.state().await?;
    let purpose = Purpose::Standby { name: "outrigger-pg", timeout: endpoint.timeout };
    let mut client = Client::connect(endpoint, purpose).await?;
    let server = Arc::new(identify(&mut client).await?);
    state.admit_for(task, &server)?;

    match task {
        PrimaryTask::Stream => {
            let log = state.log.clone().unwrap_or_else(|| Log::new(&server));
            let (_, tail) = LogStream::open(client, Arc::clone(&server), &log, None).await?;
            state.apply(&Command::Connect { seen: state.receipt(), server, tail })?;
        }
        PrimaryTask::Archive => {
            ensure!(service.config.archive_command.is_some(), "this node has no archive_command");
        }
    }
    Ok(())
}
