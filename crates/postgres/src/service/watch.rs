//! Keeps the source's guarantee in the replicated state, because the source is usually down by the
//! time `take-over` needs it.
//!
//! Every node polls the source. An administrator removes the group from `synchronous_standby_names`
//! when commits block, which is exactly when the group may have no working primary or majority.

use std::io;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use outrigger::{Node, OnDisk, ReadLevel};
use tokio::time::{sleep, timeout};

use super::{RETRY_PAUSE, Service};
use crate::log::{
    CatchUp, Command, CommitGuarantee, Log, Refusal, Revision, State, parse_position,
};
use crate::protocol::{Client, Endpoint, Purpose, SqlError, code};
use crate::store::Store;

const INTERVAL: Duration = Duration::from_secs(1);
/// Connections are reopened periodically, because a smart shutdown waits for them and an address
/// may move to another server.
const POLLS_PER_CONNECTION: u32 = 10;

/// The system id, timeline and position of a primary. Plain SQL needs none of its few walsenders.
const IDENTITY: &str = "
    select system_identifier, left(pg_walfile_name(flushed), 8), flushed
    from pg_control_system(), pg_current_wal_flush_lsn() flushed";

struct Watch<'a> {
    service: &'a Service,
    client: Option<Client>,
    polls_left: u32,
    /// The last weaker guarantee that this node has set out to record.
    withdrawal: Option<(Revision, CommitGuarantee)>,
}

pub(super) async fn run(service: &Service) {
    let mut watch = Watch { service, client: None, polls_left: 0, withdrawal: None };
    loop {
        sleep(INTERVAL).await;

        // ORDER: the state is read first, so that an old answer never counts for a newer revision.
        // The read is local, so that a node without a majority still looks.
        let Ok(state) = service.node.read(ReadLevel::Local, Store::state).await else { continue };

        // The report says why a server or the group does not answer.
        watch.poll(&state).await.ok();
        if state.log().is_ok_and(|log| log.catch_up == CatchUp::PrimaryUnknown) {
            find_newest_timeline(service, &state).await.ok();
        }
    }
}

impl Watch<'_> {
    async fn poll(&mut self, state: &State) -> Result<()> {
        let service = self.service;
        let log = state.log()?;
        let seen = state.revision()?;
        let source = source_of(service, log).ok_or(Refusal::Stale)?;

        let (guarantee, flushed) = match self.ask(source, log).await {
            Ok(answer) => answer,
            Err(error) => {
                if is_rejection(&error) {
                    service.observations.lock().record(&log.source, &CommitGuarantee::Unknown, 0);
                }
                return Err(error);
            }
        };
        service.observations.lock().record(&log.source, &guarantee, flushed);

        let command = Command::CommitGuarantee { seen, guarantee: guarantee.clone(), flushed };
        let news = format!("{source}: {guarantee}");
        if guarantee.is_weaker_than(&log.guarantee) {
            let withdrawal = Some((seen, guarantee));
            if self.withdrawal != withdrawal {
                self.withdrawal = withdrawal;
                tracing::warn!("{source} has changed its settings; withdrawing the guarantee");
                tokio::spawn(write_until_committed(service.node.clone(), command, news));
            }
        } else if guarantee != log.guarantee {
            // Without a majority the write would block, and might be out of date by the time it
            // takes effect.
            service.state().await?;
            service.node.write(command).await??;
            tracing::info!("{news}");
        }
        Ok(())
    }

    /// Returns the source's guarantee, and where its log ended when it gave that.
    async fn ask(&mut self, source: &Endpoint, log: &Log) -> Result<(CommitGuarantee, u64)> {
        let mut client = self.take_connection(source).await?;
        if client.value("SHOW in_hot_standby").await? != "off" {
            // A source that has restarted as a standby can still show that it did not wait.
            let survey = self.service.visit(source).await.or(Err(Refusal::InRecovery))?;
            let is_source = self.service.record_observation(&survey, log);
            ensure!(is_source && !survey.server.guarantee.is_given(), Refusal::InRecovery);
            return Ok((survey.server.guarantee, survey.server.flushed));
        }

        // ORDER: the position is read after the settings, so that it covers all commits that were
        // made under earlier ones.
        let guarantee = self.service.read_settings(&mut client).await?.guarantee;
        let [system, timeline, flushed] = client.row(IDENTITY).await?;
        let flushed = parse_position(&flushed)?;
        self.client = Some(client);

        // Another server may have taken the source's address.
        let is_source = system.parse::<i64>()?.cast_unsigned() == log.source.system.id
            && u32::from_str_radix(&timeline, 16)? == log.source.history.timeline()
            && flushed >= log.end();
        ensure!(is_source, Refusal::Stale);
        Ok((guarantee, flushed))
    }

    async fn take_connection(&mut self, source: &Endpoint) -> Result<Client> {
        let mut open = self.client.take().filter(|client| client.address == source.to_string());
        if let Some(client) = open.take_if(|_| self.polls_left > 0) {
            self.polls_left -= 1;
            return Ok(client);
        }

        self.polls_left = POLLS_PER_CONNECTION;
        match Client::connect(source, Purpose::Sql).await {
            // Waiting commits soon use up `max_connections`, so the old connection is worth keeping.
            Err(error) if is_rejection(&error) => open.ok_or(error),
            renewed => renewed,
        }
    }
}

/// Returns the position since which this node has observed the source waiting for the group. It
/// polls once more first, because a running source whose settings have just changed would keep
/// committing despite the fence.
pub(super) async fn watched_from(service: &Service) -> Result<Result<u64, Refusal>> {
    let state = service.state().await?;
    let log = state.log()?;

    // An unresponsive source must not delay its own failover.
    if let Some(source) = source_of(service, log)
        && let Ok(Ok(survey)) = timeout(service.config.node.takeover, service.visit(source)).await
    {
        service.record_observation(&survey, log);
    }
    Ok(service.observations.lock().watched_from(log))
}

fn source_of<'a>(service: &'a Service, log: &Log) -> Option<&'a Endpoint> {
    service.servers.iter().find(|server| server.to_string() == log.source.address)
}

/// Returns whether the error comes from a server that runs, and may commit for other clients.
fn is_rejection(error: &anyhow::Error) -> bool {
    if let Some(found) = SqlError::code_of(error) {
        return !code::DOWN_CLASSES.iter().any(|class| found.starts_with(class));
    }

    // The rejection may also come from our side, for example when the server's certificate has
    // expired.
    match error.downcast_ref::<io::Error>() {
        Some(error) => error.kind() == io::ErrorKind::InvalidData,
        None => !error.is::<Refusal>(),
    }
}

/// Repeats a write until the group has a majority for it. The source may be gone by then.
async fn write_until_committed(node: Node<OnDisk<Store>>, command: Command, news: String) {
    while node.write(command.clone()).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
    tracing::info!("{news}");
}

/// After a forced recovery, records the database's newest timeline, if every server answers.
async fn find_newest_timeline(service: &Service, state: &State) -> Result<()> {
    let source = &state.log()?.source;
    let surveys = try_join_all(service.servers.iter().map(|server| service.visit(server))).await?;

    let mut primaries = Vec::new();
    let mut standbys = Vec::new();
    let servers = surveys.iter().map(|survey| &survey.server);
    for server in servers.filter(|server| server.system == source.system) {
        if server.is_standby {
            standbys.push((&server.history, server.flushed));
        } else {
            primaries.push(&server.history);
        }
    }
    let timeline =
        CatchUp::choose_timeline(&primaries, &standbys).ok_or(Refusal::PrimaryUnknown)?;

    service
        .node
        .write(Command::NewestTimeline { generation: state.generation, timeline })
        .await??;
    Ok(())
}
