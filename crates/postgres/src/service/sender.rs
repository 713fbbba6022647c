//! The port at which a node speaks PostgreSQL's protocol, to standbys and to the commands.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use outrigger::ReadLevel;
use outrigger::tls::Subject;
use outrigger::wal::Lsn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::interval;

use super::requests::{Answer, Cursor, Next, answer};
use super::{Report, Request, Service, take_over_check, watch};
use crate::log::{Branch, Command};
use crate::protocol::{SSL_REQUEST, Socket, SqlError, Wire, code, tag, within};
use crate::store::Store;

const GSS_REQUEST: u32 = 80_877_104;
const VERSION_3_0: u32 = 3 << 16;
const MAX_STARTUP_BYTES: u32 = 10_000;
const MAX_READERS: usize = 32;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Limits the sessions of readers. Operators do not count, so that readers cannot stand in the way
/// of a failover.
static READERS: Semaphore = Semaphore::const_new(MAX_READERS);

/// How a client has opened its connection.
pub(crate) enum Opening {
    /// The client has asked for TLS, and its handshake comes next.
    Tls,
    Startup(Startup),
}

pub(crate) struct Startup {
    version: u32,
    is_standby: bool,
}

struct Session {
    service: Arc<Service>,
    wire: Wire,
    subject: Subject,
    startup: Startup,
}

/// Authenticates a client, and starts its session.
pub(super) async fn greet(service: Arc<Service>, mut socket: TcpStream) -> Result<()> {
    socket.set_nodelay(true)?;
    let has_tls = service.config.node.tls.is_some();
    let peer = socket.peer_addr()?.to_string();

    let tls = if has_tls { TlsRequest::Accept } else { TlsRequest::Decline };
    let session = match negotiate(&mut socket, tls).await? {
        Opening::Tls => {
            let (mut socket, subject) = service
                .node
                .accept_tls(socket, "postgresql")
                .await
                .inspect_err(|error| log_failed_handshake(&peer, error))?;
            let Opening::Startup(startup) = negotiate(&mut socket, TlsRequest::Decline).await?
            else {
                bail!("the client has asked for TLS twice");
            };
            Session { service, wire: Wire::new(socket), subject, startup }
        }
        Opening::Startup(_) if has_tls => {
            let refusal =
                SqlError::new(code::NOT_AUTHORIZED, "this node needs TLS and a certificate");
            return Wire::new(socket).send_error(&refusal.into()).await;
        }
        // With `plaintext = true`, everybody who reaches the port is trusted.
        Opening::Startup(startup) => {
            Session { service, wire: Wire::new(socket), subject: Subject::Operator(peer), startup }
        }
    };

    // Run the session in its own task, so that the limits on unauthenticated connections no longer
    // apply to it.
    tokio::spawn(session.run());
    Ok(())
}

/// A command closes its other connections as soon as one node has answered, so a client that merely
/// leaves deserves no warning.
fn log_failed_handshake(peer: &str, error: &outrigger::Error) {
    if error.downcast_ref::<std::io::Error>().is_some() {
        tracing::debug!("{peer}: {error}");
    } else {
        tracing::warn!("{peer}: {error}");
    }
}

/// The answer to a client that asks for TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsRequest {
    Accept,
    Decline,
}

/// Reads until the startup message, or until TLS begins. It must not read ahead, because plaintext
/// bytes that follow would count as authenticated.
pub(crate) async fn negotiate(socket: &mut impl Socket, tls: TlsRequest) -> Result<Opening> {
    loop {
        let length = socket.read_u32().await?;
        let version = socket.read_u32().await?;
        ensure!(
            (8..=MAX_STARTUP_BYTES).contains(&length),
            "the startup message is invalid: it has {length} bytes, not 8 to {MAX_STARTUP_BYTES}"
        );

        let mut body = vec![0; length as usize - 8];
        socket.read_exact(&mut body).await?;

        match version {
            SSL_REQUEST if tls == TlsRequest::Accept => {
                socket.write_u8(b'S').await?;
                return Ok(Opening::Tls);
            }
            SSL_REQUEST | GSS_REQUEST => socket.write_u8(b'N').await?,
            _ => {
                let mut keys = body.split(|byte| *byte == 0).step_by(2);
                let is_standby = keys.any(|key| key == b"replication");
                return Ok(Opening::Startup(Startup { version, is_standby }));
            }
        }
    }
}

impl Session {
    async fn run(mut self) -> Result<()> {
        let Err(error) = self.serve_queries().await;
        within(CLIENT_TIMEOUT, self.wire.send_error(&error)).await
    }

    const fn is_operator(&self) -> bool {
        matches!(self.subject, Subject::Operator(_))
    }

    /// Answers queries until the connection fails or closes.
    async fn serve_queries(&mut self) -> Result<Infallible> {
        let _permit = if self.is_operator() {
            None
        } else {
            let Ok(permit) = READERS.try_acquire() else {
                let text = format!("this node has too many readers; its limit is {MAX_READERS}");
                return Err(not_now(&text).into());
            };
            Some(permit)
        };
        self.welcome().await?;

        loop {
            self.wire.put(tag::READY_FOR_QUERY, &[b"I"]);
            let query = self.wait_for(tag::QUERY).await?;
            match self.execute(&query).await {
                Ok(()) => self.wire.put(tag::COMMAND_COMPLETE, &[b"OK\0"]),
                Err(error) => within(CLIENT_TIMEOUT, self.wire.send_error(&error)).await?,
            }
        }
    }

    /// Completes the login. To a standby, the node claims the version of the source.
    async fn welcome(&mut self) -> Result<()> {
        if self.startup.version != VERSION_3_0 {
            self.wire.put(tag::NEGOTIATE_PROTOCOL_VERSION, &[&VERSION_3_0.to_be_bytes(), &[0; 4]]);
        }

        // ORDER: libpq tries its next host only after an error that precedes the login.
        let log = if self.startup.is_standby {
            self.service.state().await.map_err(not_now)?.log
        } else {
            None
        };
        let version = log.as_ref().map_or("", |log| &log.source.version);

        self.wire.put(tag::AUTHENTICATION, &[&[0; 4]]);
        self.wire.put(tag::PARAMETER_STATUS, &[b"server_version\0", version.as_bytes(), b"\0"]);
        self.wire.put(tag::PARAMETER_STATUS, &[b"integer_datetimes\0on\0"]);
        Ok(())
    }

    /// Returns the text of the next message with this tag, and skips the rest of a stream.
    async fn wait_for(&mut self, wanted_tag: u8) -> Result<String> {
        loop {
            let message = within(CLIENT_TIMEOUT, self.wire.receive()).await?;
            if message.tag == wanted_tag {
                return Ok(message.strings().collect());
            }

            let is_of_stream = matches!(message.tag, tag::COPY_DATA | tag::COPY_DONE);
            ensure!(is_of_stream, "only simple queries work here");
        }
    }

    async fn execute(&mut self, query: &str) -> Result<()> {
        if let Some(request) = Request::from_query(query)? {
            let json = self.administer(request).await?;
            self.wire.put_row(&[("json", json)]);
            return Ok(());
        }

        let state = self.service.state().await?;
        match answer(state.log()?, query)? {
            Answer::Row(columns) => self.wire.put_row(&columns),
            Answer::Stream(cursor) => self.replicate(cursor, state.resets).await?,
        }
        Ok(())
    }

    /// Performs the request of a command, and returns the answer as JSON.
    async fn administer(&mut self, request: Request) -> Result<String> {
        let is_read_only =
            matches!(request, Request::Report | Request::State | Request::WatchedFrom);
        if !is_read_only {
            let message = "changing the group needs an operator's certificate";
            ensure!(self.is_operator(), SqlError::new(code::NOT_AUTHORIZED, message));
            tracing::info!(by = self.subject.directory(), ?request, "changing the group");
        }

        let service = &self.service;
        let json = match request {
            Request::Report => serde_json::to_string(&Report::of(service).await)?,
            Request::State => {
                let state = service.state().await?;
                serde_json::to_string(&(state, &service.config.name))?
            }
            Request::WatchedFrom => serde_json::to_string(&watch::watched_from(service).await?)?,
            Request::Init => match service.node.init().await {
                // The node opened as a member, and an administrator may repeat the command.
                Err(error) if error.kind() == outrigger::ErrorKind::Config => {
                    serde_json::to_string(&())?
                }
                bootstrapped => serde_json::to_string(&bootstrapped?)?,
            },
            Request::TakeOverChecked { started_at, outcome } => serde_json::to_string(
                &take_over_check::record(service, &started_at, outcome).await?,
            )?,
            Request::Order(order) => {
                let reply = service.node.write(Command::Order(order)).await?;
                serde_json::to_string(&reply)?
            }
        };
        Ok(json)
    }

    /// Performs `START_REPLICATION`: streams one timeline, and names the next if there is one.
    async fn replicate(&mut self, cursor: Cursor, resets: u32) -> Result<()> {
        self.wire.put(tag::COPY_BOTH_RESPONSE, &[&[0; 3]]);
        let child = self.stream(cursor, resets).await?;
        self.wire.put(tag::COPY_DONE, &[]);

        if let Some(child) = child {
            self.wait_for(tag::COPY_DONE).await?;
            self.wire.put_row(&[
                ("next_tli", child.timeline.to_string()),
                ("next_tli_startpos", Lsn(child.begin).to_string()),
            ]);
        }

        self.wire.put(tag::COMMAND_COMPLETE, &[b"START_STREAMING\0"]);
        Ok(())
    }

    /// Streams until the client stops, or until the timeline has a child, which it returns.
    async fn stream(&mut self, mut cursor: Cursor, resets: u32) -> Result<Option<Branch>> {
        let Self { service, wire, .. } = self;
        let mut seen = Lsn::ZERO;
        let mut keepalives = interval(KEEPALIVE_INTERVAL);

        loop {
            within(CLIENT_TIMEOUT, wire.flush()).await?;

            let segments = service.node.read(ReadLevel::Local, Store::segments).await??;
            ensure!(segments.resets == resets, "the group was reset");
            let end = segments.log.end().to_be_bytes();
            let next = cursor.next(&segments.log)?;

            tokio::select! {
                biased;

                // The standby's status is ignored, and any other message stops the stream.
                message = wire.receive() => {
                    if message?.tag != tag::COPY_DATA {
                        return Ok(None);
                    }
                    continue;
                }

                () = ready(()), if next != Next::Wait => {}

                applied = service.node.changed(seen) => seen = applied?,

                _ = keepalives.tick() => {
                    // A node that is cut off must fail here, or it would look like one that has no
                    // new log.
                    service.state().await?;
                    keepalives.reset();
                    wire.put(tag::COPY_DATA, &[tag::KEEPALIVE, &end, &Wire::now(), &[0]]);
                }
            }

            match next {
                Next::Send(range) => {
                    let start = range.start.to_be_bytes();
                    let bytes = tokio::task::spawn_blocking(move || segments.read(range)).await??;
                    wire.put(tag::COPY_DATA, &[tag::XLOG_DATA, &start, &end, &Wire::now(), &bytes]);
                    cursor.position += bytes.len() as u64;
                }
                Next::Switch(child) => return Ok(Some(child)),
                Next::Wait => {}
            }
        }
    }
}

/// Returns an error after which libpq tries the next node.
fn not_now(reason: impl ToString) -> SqlError {
    SqlError::new(code::CANNOT_CONNECT_NOW, reason)
}
