//! Task of one connection: delivers received frames to the callback, sends queued ones, and
//! enforces all deadlines.
//!
//! The first event is `Connected` and the last one is `Closed`, also when the task is aborted.
//! Frames that were queued before [`super::Outbox::close`] are sent.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::admission::PeerClass;
use super::connection::{Connection, Reader, Writer, timed_out};
use super::outbox::{Batch, Outbox, ProgressNotifier, Shared};
use super::{ConnectionId, OnEvent, PeerEvent, ReceivePermit, TransportConfig};
use crate::error::Error;
use crate::frame::Frame;
use crate::message::Message;

/// Largest number of queued bytes in one batch of writes.
const BATCH_BYTES: u64 = 256 * 1024;
/// Number of requests after which the other connections of the thread get their turn. Tokio would
/// allow 128, and a new client needs about ten turns until its first answer. A few dozen clients
/// that never pause could then make handshakes and heartbeats miss their deadlines.
const REQUESTS_PER_TURN: u64 = 8;
/// Limits on time and bytes for reading from a connection that this side has closed.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES: usize = 64 * 1024;
/// The first bytes that a TLS client sends.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
/// The answer to them. Any bytes would do that are not a TLS record.
const NOT_TLS: &[u8] = b"this port does not use TLS\n";

/// Which side opened a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Side {
    /// The peer opened it; its `Hello` must arrive within `handshake_timeout`.
    Accepted,
    /// This side opened it and sends the `Hello`; the answer must arrive within `answer_timeout`.
    Dialled,
}

/// Result of a connection that has closed.
#[derive(Debug)]
pub(super) struct ConnectionEnd {
    /// Whether the handshake was completed.
    pub(super) handshake_done: bool,
}

/// Callbacks for the owner of many connections.
pub(super) trait ConnectionObserver {
    /// Called when the peer has identified itself. An error rejects it.
    fn on_identified(&self, _class: PeerClass) -> Result<(), Error> {
        Ok(())
    }
    fn on_opened(&self) {}
    fn on_closed(&self, _error: Option<&Error>) {}
}

impl ConnectionObserver for () {}

/// Runs one connection over `io`, from `Connected` to `Closed`.
///
/// # Cancel safety
/// Dropping the future closes the connection and delivers `Closed`.
pub async fn run_connection<S: AsyncRead + AsyncWrite + Unpin>(
    io: S,
    remote: String,
    side: Side,
    settings: &TransportConfig,
    on_event: &OnEvent,
) {
    let shared = new_shared(settings);
    run_observed(io, remote, side, settings, on_event, shared, &()).await;
}

pub(super) fn new_shared(settings: &TransportConfig) -> Arc<Shared> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    // Relaxed: only uniqueness matters.
    Shared::new(ConnectionId(NEXT.fetch_add(1, Ordering::Relaxed)), settings.send_window_bytes)
}

pub(super) async fn run_observed<S: AsyncRead + AsyncWrite + Unpin, W: ConnectionObserver>(
    io: S,
    remote: String,
    side: Side,
    settings: &TransportConfig,
    on_event: &OnEvent,
    shared: Arc<Shared>,
    observer: &W,
) -> ConnectionEnd {
    let mut closing = ClosedEventGuard { shared: &shared, on_event, error: None };
    on_event(PeerEvent::Connected { outbox: Outbox::new(Arc::clone(&shared)), remote, side });

    let Connection { mut reader, mut writer } =
        Connection::new(io, settings.idle_timeout, settings.stall_timeout);
    reader.last_received = shared.last_received.clone();
    reader.progress = Some(ProgressNotifier::new(&shared));

    let task = Task { side, settings, on_event, shared: &shared, observer };
    let ended = {
        let mut reading = pin!(task.read(&mut reader));
        let mut writing = pin!(task.write(&mut writer));
        tokio::select! {
            ended = &mut reading => ended.map(|()| ClosedBy::Peer),
            ended = &mut writing => match ended {
                Ok(()) => Ok(ClosedBy::LocalSide),
                Err(error @ Error::TimedOut { .. }) => Err(error),
                Err(error) => {
                    // The peer's last message, such as a refusal, explains more than the broken
                    // pipe.
                    timeout(LINGER, reading).await.ok();
                    Err(error)
                }
            },
            () = shared.evicted.notified() => Err(Error::Evicted),
        }
    };

    if matches!(ended, Ok(ClosedBy::LocalSide)) {
        // After the deadline the connection is closed anyway; the peer will notice.
        timeout(LINGER, reader.drain(LINGER_BYTES)).await.ok();
    }

    let opened = shared.limits().is_some();

    // To a TLS client, a connection that merely closes looks like a server that restarts.
    if side == Side::Accepted
        && !opened
        && matches!(&ended, Err(Error::NotAFrame { found }) if found.starts_with(TLS_HANDSHAKE))
    {
        timeout(LINGER, writer.send(NOT_TLS.into(), Vec::new())).await.ok();
    }

    if let Err(error) = ended {
        closing.error = Some(error);
    }

    observer.on_closed(closing.error.as_ref());
    ConnectionEnd { handshake_done: opened }
}

enum ClosedBy {
    Peer,
    LocalSide,
}

/// Delivers `Closed` on drop, because the task can be aborted at any await.
struct ClosedEventGuard<'a> {
    shared: &'a Shared,
    on_event: &'a OnEvent,
    error: Option<Error>,
}

impl Drop for ClosedEventGuard<'_> {
    fn drop(&mut self) {
        self.shared.mark_closed();
        (self.on_event)(PeerEvent::Closed { id: self.shared.id, error: self.error.take() });
    }
}

struct Task<'a, W> {
    side: Side,
    settings: &'a TransportConfig,
    on_event: &'a OnEvent,
    shared: &'a Arc<Shared>,
    observer: &'a W,
}

impl<W: ConnectionObserver> Task<'_, W> {
    async fn read<R: AsyncRead + Unpin>(&self, reader: &mut Reader<R>) -> Result<(), Error> {
        let window = Arc::new(Semaphore::new(self.window_permits()));
        let (what, since, deadline) = match self.side {
            Side::Accepted => {
                ("the peer's greeting", self.shared.created_at, self.settings.handshake_timeout)
            }
            Side::Dialled => {
                ("the peer's answer to the greeting", Instant::now(), self.settings.answer_timeout)
            }
        };

        let greeting = timeout(deadline.saturating_sub(since.elapsed()), reader.next()).await;
        let Some(frame) = greeting.map_err(|_| timed_out(what, deadline))?? else {
            return Ok(());
        };
        if let Some(identity) = self.shared.peer_identity.get()
            && let Err(error) = identity.check_greeting(&frame.message)
        {
            let text = error.to_string();
            crate::limited!(tracing::warn!(
                %text,
                "rejecting a peer: its greeting contradicts its certificate; check which \
                 certificate that peer uses"
            ));
            return Err(Error::IdentityMismatch { text });
        }
        if self.side == Side::Accepted && self.shared.peer_identity.get().is_none() {
            self.observer.on_identified(PeerClass::from_greeting(&frame.message))?;
        }
        self.deliver(frame, &window).await;

        // Nothing more is read until the greeting was accepted.
        let deadline = self.settings.answer_timeout;
        let limits = timeout(deadline, async {
            loop {
                if let Some(limits) = self.shared.limits() {
                    return limits;
                }
                self.shared.opened.notified().await;
            }
        });
        let limits = limits.await.map_err(|_| timed_out("this side's answer", deadline))?;
        reader.open(limits);
        self.observer.on_opened();

        let mut requests: u64 = 0;
        while let Some(frame) = reader.next().await? {
            // Only the first greeting was checked against the certificate, and an owner that has
            // forgotten this connection would take another one at its word.
            if matches!(frame.message, Message::Hello { .. } | Message::Welcome { .. }) {
                let kind = crate::frame::meta::kind(&frame.message);
                return Err(Error::UnexpectedMessage { kind, place: "after the handshake" });
            }

            // The answer shows the side that dialled that the path works, even while it waits for a
            // slow response.
            if self.side == Side::Accepted && matches!(frame.message, Message::Keepalive) {
                self.shared.send_keepalive();
            }

            let is_request = matches!(frame.message, Message::Request { .. });
            self.shared.unanswered.fetch_add(is_request.into(), Ordering::Relaxed);
            self.deliver(frame, &window).await;
            if is_request {
                requests += 1;
                if requests.is_multiple_of(REQUESTS_PER_TURN) {
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(())
    }

    fn window_permits(&self) -> usize {
        usize::try_from(self.settings.receive_window_bytes).unwrap_or(usize::MAX)
    }

    /// Delivers a frame when the receive window has space; a frame larger than the window takes all
    /// of it.
    async fn deliver(&self, frame: Frame, window: &Arc<Semaphore>) {
        if !matches!(frame.message, Message::Keepalive) {
            self.shared.mark_active();
        }

        let cap = self.settings.receive_window_bytes;
        let bytes = u32::try_from(frame.memory_bytes()).unwrap_or(u32::MAX).min(cap);

        // The semaphore is never closed, so this cannot fail.
        let permit = Arc::clone(window).acquire_many_owned(bytes).await.ok();
        (self.on_event)(PeerEvent::Frame {
            id: self.shared.id,
            frame,
            permit: ReceivePermit { permit },
        });
    }

    async fn write<Io: AsyncWrite + Unpin>(&self, writer: &mut Writer<Io>) -> Result<(), Error> {
        let keepalive = self.settings.keepalive_interval;
        let mut batch = Batch::default();
        loop {
            let closing = self.shared.take(BATCH_BYTES, &mut batch);
            if batch.pieces.is_empty() {
                if closing {
                    return writer.shutdown().await;
                }
                let quiet = timeout(keepalive, self.shared.to_send.notified()).await.is_err();
                if quiet && let Some(head) = self.shared.take_keepalive() {
                    batch.pieces.push_back(head);
                }
            }

            writer.send_pieces(&mut batch.pieces).await?;
            if self.shared.on_written(batch.bytes) {
                (self.on_event)(PeerEvent::Writable { id: self.shared.id });
            }
        }
    }
}
