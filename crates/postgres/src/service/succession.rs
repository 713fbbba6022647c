//! Moves the role away from a primary that cannot do its work, as [`Vacancies`] decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::FutureExt;
use futures_util::future::select_all;
use outrigger::{NodeRole, ReadLevel};
use tokio::time::sleep;

use super::{ARCHIVE, Primary, Service};
use crate::log::{Command, Duty, Log, Performance, Refusal, State, Vacancies};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, identify};
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// On the group's primary: keeps the vacancies true.
pub(super) async fn announce(service: &Service, primary: &Primary) -> Result<()> {
    // A new primary needs a moment to open its stream.
    sleep(service.config.node.takeover).await;

    let node = &service.config.node.address;
    loop {
        let state = service.node.read(ReadLevel::Local, Store::state).await?;
        for duty in [Duty::Stream, Duty::Archive] {
            let performance = performance(service, &state, duty);
            if let Some(change) = state.vacancies.announce(duty, node, primary.epoch(), performance)
            {
                primary.write(Command::Vacancy(change)).await??;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn performance(service: &Service, state: &State, duty: Duty) -> Performance {
    let is_streaming = service.is_streaming.load(Ordering::Relaxed);
    let has_archive = service.config.archive_command.is_some();
    let has_backlog = state.log().is_ok_and(|log| {
        let has_finished_segment = log.source.system.segment(log.archived).end <= log.end();
        has_finished_segment || log.archived_timeline < log.timeline()
    });

    match duty {
        Duty::Stream if state.mode.is_some() && !is_streaming => Performance::Failing,
        Duty::Archive if service.failures.lock().contains_key(ARCHIVE) => Performance::Failing,
        Duty::Archive if has_archive && has_backlog => Performance::CatchingUp,
        Duty::Stream | Duty::Archive => Performance::Working,
    }
}

/// On every node: takes the role whenever the primary fails at this duty and it is this one's turn.
pub(super) async fn stand_by(service: &Service, duty: Duty) {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(error) = relieve(service, duty).await
            && !error.is::<Refusal>()
        {
            tracing::warn!(?duty, "cannot switch over to this node: {error:#}");
        }
    }
}

async fn relieve(service: &Service, duty: Duty) -> Result<()> {
    let node = &service.config.node;
    let Some((epoch, seen)) = look_as_mirror(service).await else { return Ok(()) };
    let Some(claim) = seen.claim(duty, &node.address, epoch, node.takeover) else { return Ok(()) };

    let outdated = async {
        while let Some((latest_epoch, latest)) = look_as_mirror(service).await
            && latest_epoch == epoch
            && latest.of(duty) == seen.of(duty)
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    let ready = async {
        sleep(claim.pause).await;
        let servers = service.servers.iter();
        select_all(servers.map(|server| prove_ability(service, server, duty).boxed_local())).await;
    };
    tokio::select! {
        () = outdated => return Ok(()),
        () = ready => {}
    }

    service.node.write(Command::Vacancy(claim.change)).await??;
    tracing::warn!(?duty, "the group's primary fails at a duty; switching over to this node");
    Ok(service.node.switch_over(&node.address).await?)
}

/// Returns the epoch and the vacancies, unless this node is unfit to be the primary.
async fn look_as_mirror(service: &Service) -> Option<(u64, Vacancies)> {
    let status = service.node.status().borrow().clone();
    if status.role != NodeRole::Mirror || status.paused.is_some() {
        return None;
    }

    let state = service.node.read(ReadLevel::Local, Store::state).await.ok()?;
    Some((status.epoch, state.vacancies))
}

/// Returns once two probes in a row have succeeded. A server that has just started or been promoted
/// is new to the primary, too, which gets the time in between to connect.
async fn prove_ability(service: &Service, server: &Endpoint, duty: Duty) {
    loop {
        if probe(service, server, duty).await.is_ok() {
            sleep(service.config.node.takeover * 3).await;
            if probe(service, server, duty).await.is_ok() {
                return;
            }
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Checks that this node could stream from a server. It uses neither the group's name nor its slot,
/// so it cannot release a commit or disturb the primary's stream.
async fn probe(service: &Service, endpoint: &Endpoint, duty: Duty) -> Result<()> {
    let mut state = service.state().await?;
    let purpose = Purpose::Standby { name: "outrigger-pg", timeout: endpoint.timeout };
    let mut client = Client::connect(endpoint, purpose).await?;
    let server = Arc::new(identify(&mut client).await?);
    state.admit_for(duty, &server)?;

    match duty {
        Duty::Stream => {
            let log = state.log.clone().unwrap_or_else(|| Log::new(&server));
            let (_, tail) = LogStream::open(client, Arc::clone(&server), &log, None).await?;
            state.apply(&Command::Connect { seen: state.receipt(), server, tail })?;
        }
        Duty::Archive => {
            ensure!(service.config.archive_command.is_some(), "this node has no archive_command");
        }
    }
    Ok(())
}
