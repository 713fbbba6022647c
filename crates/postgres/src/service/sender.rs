//! The port at which a node speaks PostgreSQL's protocol, to standbys and to the commands.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{OptionFuture, ready};
use outrigger::ReadLevel;
use outrigger::tls::Subject;
use outrigger::wal::Lsn;
use serde_json::to_string;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::interval;

use super::requests::{Answer, Cursor, Next, answer};
use super::{Report, Request, Service};
use crate::log::{Branch, Command};
use crate::protocol::{SSL_REQUEST, Socket, SqlError, Wire, code, within};
use crate::store::Store;

const GSS_REQUEST: u32 = 80_877_104;
const VERSION_3_0: u32 = 3 << 16;
const MAX_STARTUP_BYTES: u32 = 10_000;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Administrators do not count, so that readers cannot stand in the way of a failover.
static READERS: Semaphore = Semaphore::const_new(32);

pub(crate) struct Startup {
    version: u32,
    is_standby: bool,
}

struct Session {
    service: Arc<Service>,
    wire: Wire,
    subject: Subject,
}

/// Authenticates a client, and starts its session.
pub(super) async fn greet(service: Arc<Service>, mut socket: TcpStream) -> Result<()> {
    socket.set_nodelay(true)?;
    let (has_tls, peer) = (service.config.node.tls.is_some(), socket.peer_addr()?.to_string());
    let startup = negotiate(&mut socket, has_tls).await?;
    let (startup, wire, subject) = if startup.is_none() {
        let accepted = service.node.accept_tls(socket, "postgresql").await;
        let (mut socket, subject) = accepted.inspect_err(|it| tracing::warn!("{peer}: {it}"))?;
        (negotiate(&mut socket, false).await?, Wire::new(socket), subject)
    } else if has_tls {
        let refusal = SqlError::new(code::NOT_AUTHORIZED, "this needs TLS and a certificate");
        return Wire::new(socket).send_error(&refusal.into()).await;
    } else {
        (startup, Wire::new(socket), Subject::Operator(peer))
    };
    let mut session = Session { service, wire, subject };
    tokio::spawn(async move {
        let Err(error) = session.converse(&startup.context("TLS was asked for twice")?).await;
        within(CLIENT_TIMEOUT, session.wire.send_error(&error)).await
    });
    Ok(())
}

/// Returns the startup message, or `None` if TLS begins. It reads no byte too many, because those
/// would count as authenticated.
pub(crate) async fn negotiate(socket: &mut impl Socket, has_tls: bool) -> Result<Option<Startup>> {
    loop {
        let (length, version) = (socket.read_u32().await?, socket.read_u32().await?);
        ensure!((8..=MAX_STARTUP_BYTES).contains(&length), "the startup message is invalid");
        let mut body = vec![0; length as usize - 8];
        socket.read_exact(&mut body).await?;
        let is_standby = body.split(|byte| *byte == 0).step_by(2).any(|key| key == b"replication");
        match version {
            SSL_REQUEST if has_tls => return Ok(socket.write_u8(b'S').await.map(|()| None)?),
            SSL_REQUEST | GSS_REQUEST => socket.write_u8(b'N').await?,
            _ => return Ok(Some(Startup { version, is_standby })),
        }
    }
}

impl Session {
    async fn converse(&mut self, startup: &Startup) -> Result<std::convert::Infallible> {
        let not_now = |error| SqlError::new(code::CANNOT_CONNECT_NOW, error);
        let is_reader = !matches!(self.subject, Subject::Operator(_));
        let permit = READERS.try_acquire_many(is_reader.into());
        let _permit = permit.context("this node has too many readers").map_err(not_now)?;
        if startup.version != VERSION_3_0 {
            self.wire.put(b'v', &[&VERSION_3_0.to_be_bytes(), &[0; 4]]);
        }
        // ORDER: libpq tries its next host only after an error that precedes the login.
        let state = OptionFuture::from(startup.is_standby.then(|| self.service.state())).await;
        let log = state.transpose().map_err(not_now)?.and_then(|state| state.log);
        let version = log.as_ref().map_or("", |log| &log.source.version);
        self.wire.put(b'R', &[&[0; 4]]);
        self.wire.put(b'S', &[b"server_version\0", version.as_bytes(), b"\0"]);
        self.wire.put(b'S', &[b"integer_datetimes\0on\0"]);
        loop {
            self.wire.put(b'Z', &[b"I"]);
            let query = self.wait_for(b'Q').await?;
            match self.execute(&query).await {
                Ok(()) => self.wire.put(b'C', &[b"OK\0"]),
                Err(error) => within(CLIENT_TIMEOUT, self.wire.send_error(&error)).await?,
            }
        }
    }

    /// Returns the text of the next message with this tag, and skips the rest of a stream.
    async fn wait_for(&mut self, tag: u8) -> Result<String> {
        loop {
            match within(CLIENT_TIMEOUT, self.wire.receive()).await? {
                message if message.tag == tag => return Ok(message.strings().collect()),
                message => ensure!(b"cd".contains(&message.tag), "only simple queries work here"),
            }
        }
    }

    async fn execute(&mut self, query: &str) -> Result<()> {
        if let Ok(request) = serde_json::from_str(query) {
            return self.administer(request).await.map(|json| self.wire.put_row(&[("json", json)]));
        }
        let state = self.service.state().await?;
        match answer(state.log()?, query)? {
            Answer::Row(columns) => self.wire.put_row(&columns),
            Answer::Stream(cursor) => {
                self.wire.put(b'W', &[&[0; 3]]);
                let child = self.stream(cursor, state.generation).await?;
                self.wire.put(b'c', &[]);
                if let Some(Branch { timeline, begin }) = child {
                    self.wait_for(b'c').await?;
                    let (timeline, begin) = (timeline.to_string(), Lsn(begin).to_string());
                    self.wire.put_row(&[("next_tli", timeline), ("next_tli_startpos", begin)]);
                }
                self.wire.put(b'C', &[b"START_STREAMING\0"]);
            }
        }
        Ok(())
    }

    async fn administer(&mut self, request: Request) -> Result<String> {
        let Self { service, subject: by, .. } = self;
        if !matches!(request, Request::Report | Request::State) {
            let refusal = SqlError::new(code::NOT_AUTHORIZED, "it needs an operator's certificate");
            ensure!(matches!(by, Subject::Operator(_)), refusal);
            tracing::info!(by = by.directory(), ?request, "changing the group");
        }
        Ok(match request {
            Request::Report => to_string(&Report::of(service).await),
            Request::State => to_string(&(service.state().await?, &service.config.name)),
            Request::Init => to_string(&service.node.init().await?),
            Request::Order(order) => to_string(&service.node.write(Command::Order(order)).await?),
        }?)
    }

    /// Streams until the client stops, or until the timeline has a child, which it returns.
    async fn stream(&mut self, mut cursor: Cursor, generation: u32) -> Result<Option<Branch>> {
        let Self { service, wire, .. } = self;
        let (mut seen, mut keepalives) = (Lsn::ZERO, interval(KEEPALIVE_INTERVAL));
        loop {
            within(CLIENT_TIMEOUT, wire.flush()).await?;
            let segments = service.node.read(ReadLevel::Local, Store::segments).await??;
            ensure!(segments.generation == generation, "the group was reset");
            let [position, end] = [cursor.position, segments.log.end()].map(u64::to_be_bytes);
            let next = cursor.next(&segments.log)?;
            tokio::select! {
                biased;
                message = wire.receive() => if message?.tag != b'd' { return Ok(None) },
                Next::Switch(child) = ready(next.clone()) => return Ok(Some(child)),
                Next::Send(range) = ready(next) => {
                    let bytes = tokio::task::spawn_blocking(move || segments.read(range)).await??;
                    cursor.position += bytes.len() as u64;
                    wire.put(b'd', &[b"w", &position, &end, &Wire::now(), &bytes]);
                }
                applied = service.node.changed(seen) => seen = applied?,
                _ = keepalives.tick() => {
                    // A node that is cut off must not pass for one that has nothing new.
                    service.state().await.map(|_| keepalives.reset())?;
                    wire.put(b'd', &[b"k", &end, &Wire::now(), &[0]]);
                }
            }
        }
    }
}
