//! On the group's primary: finds PostgreSQL's primary, streams its log, and acknowledges it.
//!
//! The other servers are not looked at while a stream works, so a standby that is promoted by
//! mistake does not displace a healthy primary.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::BytesMut;
use futures_util::future::select_all;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use outrigger::WriteOptions;
use outrigger::wal::Lsn;
use tokio::time::{Instant, interval, sleep, timeout};

use super::{Primary, RETRY_PAUSE, Service};
use crate::log::{Command, CommitGuarantee, Log, Mode, Receipt, Refusal};
use crate::protocol::{
    Client, Endpoint, LogStream, Purpose, REPORT_INTERVAL, SqlError, code, identify,
};
use crate::version;

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a standby is watched over one connection, because its address may move.
const STANDBY_VISIT: Duration = Duration::from_secs(5);
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The most log that one command carries.
const COMMAND_BYTES: usize = 768 << 10;
const MAX_IN_FLIGHT: usize = 4;
/// When writes are faster than this, syncs and thread switches dominate their cost, so small writes
/// run inline, one at a time. Slower writes overlap, which leaves this thread free to send status
/// updates.
const FAST_WRITE: Duration = Duration::from_millis(3);

/// A server that has passed the checks on this node's copy of the state.
struct Candidate<'a> {
    endpoint: &'a Endpoint,
    stream: LogStream,
    /// The command that opens its session.
    connect: Command,
}

/// The outcome of one committed [`Command::AppendByMagic`].
struct Appended {
    acknowledged: u64,
    duration: Duration,
}

/// Looks at all servers at once, and streams from the first acceptable one until that fails.
pub(super) async fn run(service: &Service, primary: &Primary) -> Result<()> {
    service.is_streaming.store(false, Ordering::Relaxed);

    let searches = service.servers.iter().map(|server| search(service, server).boxed_local());
    let (candidate, _, _) = select_all(searches).await;

    let server = candidate.endpoint;
    run_session(service, primary, candidate)
        .await
        .inspect_err(|error| service.note_failure(server, error))
}

/// Retries one server until it is acceptable.
async fn search<'a>(service: &Service, server: &'a Endpoint) -> Candidate<'a> {
    loop {
        match approach(service, server).await {
            Ok(Some(candidate)) => return candidate,
            Ok(None) => {}
            Err(error) => {
                service.note_failure(server, &error);
                sleep(pause_after(&error)).await;
            }
        }
    }
}

fn pause_after(error: &anyhow::Error) -> Duration {
    if error.is::<Refusal>() {
        return REFUSED_PAUSE;
    }
    match SqlError::code_of(error) {
        // The group's previous primary still holds the slot, and commits wait meanwhile.
        Some(code::IN_USE) => POLL_INTERVAL,
        Some(code::CANNOT_CONNECT_NOW) | None => RETRY_PAUSE,
        Some(_) => REFUSED_PAUSE,
    }
}

/// Checks a server, and opens its stream. Returns `None` if the caller should look again at once.
async fn approach<'a>(service: &Service, endpoint: &'a Endpoint) -> Result<Option<Candidate<'a>>> {
    let mut state = service.state().await?;
    let mode = state.mode.context("the group waits for `outrigger-pg init`")?;

    // A silent node holds the slot until the server gives up on it, by default after a minute.
    let timeout = service.config.node.takeover + 2 * REPORT_INTERVAL;
    let name = service.stream_name(&state);

    // ORDER: if the server has only one free walsender, the stream gets it.
    let mut client = Client::connect(endpoint, Purpose::Standby { name: &name, timeout }).await?;
    let survey = service.visit(endpoint).await;

    let mut server = identify(&mut client).await?;
    if server.is_standby {
        watch_for_promotion(&mut client).await?;
        return Ok(None);
    }

    // Commits must not depend on the survey, which may block on a lock that a waiting commit holds.
    // Without a survey, the guarantee stays unknown.
    if let Ok(survey) = &survey {
        server.guarantee = survey.server.guarantee.clone();
    }
    state.admit(&server)?;

    let slot = match mode {
        Mode::Protect => Some(name),
        Mode::Observe => None,
    };
    if let Some(slot) = &slot {
        if survey.is_ok_and(|survey| survey.is_slot_lost) {
            client.query(&format!("DROP_REPLICATION_SLOT \"{slot}\"")).await?;
        }

        let slot_type = client.value(&format!("READ_REPLICATION_SLOT \"{slot}\"")).await?;
        if slot_type.is_empty() {
            // ORDER: a new log must begin at a position that was read after the slot began to
            // retain it, so the approach starts over.
            let create = format!("CREATE_REPLICATION_SLOT \"{slot}\" PHYSICAL RESERVE_WAL");
            client.query(&create).await?;
            return Ok(None);
        }
    }

    let server = Arc::new(server);
    let log = state.log.clone().unwrap_or_else(|| Log::new(&server));
    if server.guarantee != CommitGuarantee::Unknown {
        service.observations.lock().record(&server, &server.guarantee, server.flushed);
    }

    let (stream, tail) = LogStream::open(client, Arc::clone(&server), &log, slot).await?;

    // Try the command on a copy of the state first, so that a refused server does not interrupt the
    // search for the right one.
    let connect = Command::Connect { seen: state.receipt(), server, tail };
    state.apply(&connect)?;
    Ok(Some(Candidate { endpoint, stream, connect }))
}

/// Returns when the standby is promoted, or after [`STANDBY_VISIT`].
async fn watch_for_promotion(standby: &mut Client) -> Result<()> {
    let deadline = Instant::now() + STANDBY_VISIT;
    while Instant::now() < deadline && standby.value("SHOW in_hot_standby").await? != "off" {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn run_session(service: &Service, primary: &Primary, candidate: Candidate<'_>) -> Result<()> {
    let Candidate { endpoint, mut stream, connect } = candidate;

    let mut opening = std::pin::pin!(primary.write(connect));
    let opened = loop {
        match timeout(REPORT_INTERVAL, &mut opening).await {
            Ok(reply) => break reply??,
            Err(_) => stream.keep_alive().await?,
        }
    };
    tracing::info!(server = %endpoint, from = %Lsn(opened.end), "streaming");

    tokio::select! {
        failure = relay(service, primary, endpoint, stream, opened) => failure,
        failure = supervise(service, endpoint, opened) => failure,
    }
}

/// Fails when the stream has become useless, so that it frees the slot even while no log arrives.
async fn supervise(service: &Service, server: &Endpoint, opened: Receipt) -> Result<()> {
    loop {
        sleep(REPORT_INTERVAL).await;

        let applied_before = service.node.changed(Lsn::ZERO).await?;
        match service.state().await {
            Ok(state) => ensure!(state.session == opened.session, Refusal::Stale),
            Err(error) => {
                // A group that still commits is only slow. It keeps its session, because a new one
                // would have to receive a large record again from its start.
                let is_committing = service.node.changed(Lsn::ZERO).await? > applied_before;
                if !is_committing {
                    return Err(error);
                }
            }
        }

        service.clear_failure(server);
        service.is_streaming.store(true, Ordering::Relaxed);
    }
}

/// Writes the stream into the group, and tells the server what has been committed.
async fn relay(
    service: &Service,
    primary: &Primary,
    server: &Endpoint,
    mut stream: LogStream,
    opened: Receipt,
) -> Result<()> {
    let session = opened.session;
    let max_silence = service.config.node.takeover * 3;
    let lowest_version = service.node.status().borrow().command_version;
    let is_by_magic = lowest_version.is_some_and(|lowest| lowest >= version::APPEND_BY_MAGIC);

    // The bytes that are received but not yet in a command, and the position of the first one.
    let mut pending = BytesMut::new();
    let mut position = opened.end;

    let mut writes = FuturesOrdered::new();
    let mut acknowledged = opened.acknowledged;
    let mut is_fast = false;

    let mut ticks = interval(REPORT_INTERVAL);
    let mut heard_at = Instant::now();

    loop {
        let is_reading = pending.len() < COMMAND_BYTES;
        let window = if is_fast && is_reading { 1 } else { MAX_IN_FLIGHT };
        let can_write = !pending.is_empty() && writes.len() < window;

        // Reading comes before writing, so that one command takes all that has arrived.
        tokio::select! {
            biased;

            Some(appended) = writes.next() => {
                let appended: Appended = appended?;
                acknowledged = appended.acknowledged;
                is_fast = appended.duration < FAST_WRITE;
                stream.report(acknowledged, heard_at.elapsed() >= REPORT_INTERVAL).await?;
            }

            bytes = stream.next(), if is_reading => {
                pending.extend_from_slice(&bytes?);
                heard_at = Instant::now();
            }

            () = std::future::ready(()), if can_write => {
                // An inline write can stall this thread until the server closes the stream. That
                // is risked only between records, since an unfinished one would be sent again.
                let is_inline = is_fast && position == acknowledged;

                let length = pending.len().min(COMMAND_BYTES);
                let bytes = pending.split_to(length).freeze();
                let command = if is_by_magic {
                    Command::AppendByMagic { session, position, bytes }
                } else {
                    Command::Append { session, position, bytes }
                };
                writes.push_back(append(primary, command, is_inline));
                position += length as u64;
            }

            _ = ticks.tick() => {
                let silence = heard_at.elapsed();
                if is_reading && silence >= max_silence {
                    bail!("no data or keepalive from {server} for {max_silence:?}; reconnecting");
                }
                stream.report(acknowledged, silence >= REPORT_INTERVAL).await?;
            }
        }
    }
}

async fn append(primary: &Primary, command: Command, is_inline: bool) -> Result<Appended> {
    let began = Instant::now();
    let mut options = WriteOptions::new();
    if is_inline {
        options = options.inline();
    }
    if matches!(command, Command::AppendByMagic { .. }) {
        options = options.require_version(version::APPEND_BY_MAGIC);
    }

    let reply = primary.write_with(command, options).await?.reply;
    Ok(Appended { acknowledged: reply?.acknowledged, duration: began.elapsed() })
}
