//! On the group's primary: finds PostgreSQL's primary, streams its log, and acknowledges it.
//!
//! The other servers are not looked at while a stream works, so a standby that is promoted by
//! mistake does not displace a healthy primary.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use futures_util::future::select_all;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use outrigger::wal::Lsn;
use tokio::time::{Instant, interval, sleep};

use super::{Primary, RETRY_PAUSE, Service};
use crate::log::{Command, Log, Mode, Promise, Receipt, Refusal, Server};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, REPORT_INTERVAL, SqlError, code};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a standby is watched over one connection, because its address may move.
const STANDBY_VISIT: Duration = Duration::from_secs(5);
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
const COMMAND_BYTES: usize = 768 << 10;
const MAX_IN_FLIGHT: usize = 4;
/// While writes are faster than this, syncs and thread switches are most of their cost, so small
/// ones go one at a time and inline. Slower ones overlap, and leave this thread free to report.
const FAST_WRITE: Duration = Duration::from_millis(3);

pub(super) async fn run(service: &Service, primary: &Primary) -> Result<()> {
    let searches = service.servers.iter().map(|server| search(service, server).boxed_local());
    let ((mut stream, connect), index, _) = select_all(searches).await;
    let (server, silence) = (&service.servers[index], service.config.node.takeover * 3);
    let streaming = async {
        let mut opening = std::pin::pin!(primary.write(connect));
        let opened = loop {
            match tokio::time::timeout(REPORT_INTERVAL, &mut opening).await {
                Ok(reply) => break reply??,
                Err(_) => stream.report(0, false).await?,
            }
        };
        tracing::info!(%server, from = %Lsn(opened.end), "streaming");
        tokio::select! {
            ended = relay(primary, stream, opened, silence) => ended,
            ended = supervise(service, server, opened) => ended,
        }
    };
    streaming.await.inspect_err(|error| service.note(server, Some(error)))
}

async fn search(service: &Service, server: &Endpoint) -> (LogStream, Command) {
    loop {
        let error = match approach(service, server).await {
            Ok(Some(candidate)) => return candidate,
            Ok(None) => continue,
            Err(error) => error,
        };
        service.note(server, Some(&error));
        let pause = match SqlError::code_of(&error) {
            Some(code::IN_USE) => POLL_INTERVAL,
            Some(code::CANNOT_CONNECT_NOW) | None if !error.is::<Refusal>() => RETRY_PAUSE,
            _ => REFUSED_PAUSE,
        };
        sleep(pause).await;
    }
}

/// Returns a stream with the command that opens its session, or `None` to look again.
async fn approach(service: &Service, endpoint: &Endpoint) -> Result<Option<(LogStream, Command)>> {
    let mut state = service.state().await?;
    let mode = state.mode.context("the group waits for `outrigger-pg init`")?;
    check_space(service)?;
    // A silent node holds the slot until the server gives up on it, by default after a minute.
    let silence = service.config.node.takeover + 2 * REPORT_INTERVAL;
    let name = service.stream_name(&state);
    let connecting = Client::connect(endpoint, Purpose::Standby(&name, silence));
    // Commits must not depend on the survey, which may wait for a lock that one of them holds.
    let (client, survey) = tokio::join!(connecting, service.visit(endpoint));
    let (mut client, until) = (client?, Instant::now() + STANDBY_VISIT);
    let promise = survey.as_ref().map_or(Promise::Unknown, |it| it.server.promise.clone());
    let server = Arc::new(Server { promise, ..crate::protocol::identify(&mut client).await? });
    if server.is_standby {
        while Instant::now() < until && client.value("SHOW in_hot_standby").await? != "off" {
            sleep(POLL_INTERVAL).await;
        }
        return Ok(None);
    }
    state.admit(&server)?;
    let slot = if mode == Mode::Protect { format!("SLOT \"{name}\"") } else { String::new() };
    if !slot.is_empty() && survey.is_ok_and(|it| it.is_slot_lost) {
        client.query(&format!("DROP_REPLICATION_{slot}")).await?;
    }
    if !slot.is_empty() && client.value(&format!("READ_REPLICATION_{slot}")).await?.is_empty() {
        // ORDER: a new log begins at a position that was read after the slot began to retain it.
        client.query(&format!("CREATE_REPLICATION_{slot} PHYSICAL RESERVE_WAL")).await?;
        return Ok(None);
    }
    let log = state.log.clone().unwrap_or_else(|| Log::new(&server));
    let (stream, tail) = LogStream::open(client, Arc::clone(&server), &log, slot).await?;
    let connect = Command::Connect { seen: state.receipt(), server, tail };
    // A trial on this copy keeps a refused server from interrupting the search for the right one.
    state.apply(&connect)?;
    Ok(Some((stream, connect)))
}

/// On a full disk the group could not even record that it may trim.
fn check_space(service: &Service) -> Result<()> {
    let has_space = service.free_bytes() >= service.config.min_free_bytes;
    ensure!(has_space, "the disk of the group's primary has less space than `min_free_bytes`");
    Ok(())
}

/// Fails when the stream has become useless, so that it frees the slot even while no log arrives.
async fn supervise(service: &Service, server: &Endpoint, opened: Receipt) -> Result<()> {
    loop {
        sleep(REPORT_INTERVAL).await;
        // A group that still commits is only slow, and a new session would repeat a large record.
        let (applied, state) = (service.node.changed(Lsn::ZERO).await?, service.state().await);
        let is_slow = state.is_err() && service.node.changed(Lsn::ZERO).await? > applied;
        ensure!(is_slow || state?.session == opened.session, Refusal::Stale);
        check_space(service)?;
        service.note(server, None);
    }
}

async fn relay(to: &Primary, mut from: LogStream, opened: Receipt, limit: Duration) -> Result<()> {
    let Receipt { session, end: mut position, mut acknowledged } = opened;
    let (mut pending, mut writes) = (BytesMut::new(), FuturesOrdered::new());
    let (mut ticks, mut heard_at, mut is_fast) = (interval(REPORT_INTERVAL), Instant::now(), false);
    let write = async |append, is_inline| {
        let began = Instant::now();
        let reply = if is_inline { to.write_inline(append).await } else { to.write(append).await };
        anyhow::Ok((reply??.acknowledged, began.elapsed() < FAST_WRITE))
    };
    loop {
        let is_reading = pending.len() < COMMAND_BYTES;
        let window = if is_fast && is_reading { 1 } else { MAX_IN_FLIGHT };
        tokio::select! {
            biased;
            Some(reply) = writes.next() => (acknowledged, is_fast) = reply?,
            bytes = from.next(), if is_reading => {
                pending.extend_from_slice(&bytes?);
                heard_at = Instant::now();
                continue;
            }
            () = async {}, if !pending.is_empty() && writes.len() < window => {
                let bytes = pending.split_to(pending.len().min(COMMAND_BYTES)).freeze();
                // A stall of this thread may close the stream, which repeats an unfinished record.
                let (is_inline, length) = (is_fast && position == acknowledged, bytes.len() as u64);
                writes.push_back(write(Command::Append { session, position, bytes }, is_inline));
                position += length;
                continue;
            }
            _ = ticks.tick() => ensure!(!is_reading || heard_at.elapsed() < limit, "it is silent"),
        }
        from.report(acknowledged, heard_at.elapsed() >= REPORT_INTERVAL).await?;
    }
}
