//! Send queue of one connection, bounded in bytes and filled from any thread.
//!
//! If the queue is empty, the calling thread writes a small frame directly to the socket, because
//! waking the connection's task can take longer than an fsync. Responses are left to the task while
//! many others are due, so that they share a system call.
//!
//! Frames are sent whole and in the order of the calls. After an [`OutboxFull`] error, one
//! `Writable` event follows when there is space. A frame larger than the whole window is sent
//! alone. [`super::connection_task`] empties the queue.

use std::collections::VecDeque;
use std::fmt;
use std::io::{IoSlice, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connection::advance_pieces;
use super::path_failover::LastReceived;
use super::{ConnectionId, ReceivePermit};
use crate::frame::FrameLimits;
use crate::peer_identity::PeerIdentity;

/// Largest frame that the calling thread writes itself, in bytes: copying more would take longer
/// than waking the task.
const MAX_INLINE_BYTES: u64 = 64 * 1024;
/// Largest number of buffers in such a frame.
const MAX_INLINE_SLICES: usize = 16;
/// The most requests that may be unanswered while the calling thread writes a response itself.
const MAX_INLINE_REQUESTS: u64 = 4;

/// The outbox has no space for the frame; a `Writable` event will follow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the connection's send queue is full")]
pub struct OutboxFull;

/// The sending side of a connection.
#[derive(Clone)]
pub struct Outbox {
    pub(super) shared: Arc<Shared>,
    /// Released with the last clone; see [`Outbox::with_permit`].
    _permit: Option<Arc<ReceivePermit>>,
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Outbox").field(&self.id()).finish_non_exhaustive()
    }
}

impl Outbox {
    pub(super) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared, _permit: None }
    }

    /// Returns a handle for a task that processes a message later. The message's share of the
    /// receive window is released when this handle and all its clones are dropped. So a peer cannot
    /// send more than is processed.
    #[must_use]
    pub fn with_permit(&self, permit: ReceivePermit) -> Self {
        Self { shared: Arc::clone(&self.shared), _permit: Some(Arc::new(permit)) }
    }

    /// Returns the connection's id.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        self.shared.id
    }

    /// Returns the peer's identity by its certificate; `None` without TLS.
    #[must_use]
    pub fn peer_identity(&self) -> Option<&PeerIdentity> {
        self.shared.peer_identity.get()
    }

    /// Queues a frame: a head from [`crate::frame::encode_frame`], and the blocks after it. On a
    /// closing or closed connection the frame is dropped, like all frames in flight; the `Closed`
    /// event reports that.
    ///
    /// # Errors
    /// [`OutboxFull`] if the window has no space for the frame; nothing was queued.
    pub fn try_send(&self, head: Bytes, body: Vec<Bytes>) -> Result<(), OutboxFull> {
        self.shared.mark_active();
        self.queue(head, body, Delivery::Inline)
    }

    /// As [`Self::try_send`], for the response to a request of this connection.
    pub(crate) fn try_respond(&self, head: Bytes, body: Vec<Bytes>) -> Result<(), OutboxFull> {
        self.shared.mark_active();
        let unanswered = &self.shared.unanswered;
        let count_down = |count: u64| count.checked_sub(1);
        match unanswered.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down) {
            Ok(count) if count > MAX_INLINE_REQUESTS => self.queue(head, body, Delivery::Batched),
            _ => self.queue(head, body, Delivery::Inline),
        }
    }

    fn queue(&self, head: Bytes, body: Vec<Bytes>, delivery: Delivery) -> Result<(), OutboxFull> {
        let bytes = body.iter().fold(head.len(), |sum, piece| sum.saturating_add(piece.len()));
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let mut state = self.shared.lock();
        if state.phase != Phase::Open {
            return Ok(());
        }
        if state.bytes > 0 && state.bytes.saturating_add(bytes) > self.shared.window_bytes {
            state.awaits_writable = true;
            return Err(OutboxFull);
        }

        let mut frame = OutgoingFrame { head, body, bytes };
        let is_idle = state.bytes == 0 && !state.writing;
        if delivery == Delivery::Inline && is_idle && state.send_inline(&mut frame) {
            return Ok(());
        }

        state.bytes = state.bytes.saturating_add(frame.bytes);
        state.frames.push_back(frame);
        drop(state);
        self.shared.to_send.notify_one();
        Ok(())
    }

    /// Completes the handshake: from now on, frames within `limits` are read.
    pub fn open(&self, limits: FrameLimits) {
        self.shared.lock().limits = Some(limits);
        self.shared.opened.notify_one();
    }

    /// Closes the connection after all queued frames were sent.
    pub fn close(&self) {
        self.shared.lock().begin_closing();
        self.shared.to_send.notify_one();
    }

    /// Sets the encoded `Keepalive` that is sent when nothing else was sent for a while. Without
    /// one, an idle connection closes at the peer's deadline.
    ///
    /// Set it when the connection opens, and again when the epoch in its envelope changes: peers
    /// refuse a lower epoch.
    pub fn set_keepalive(&self, head: Bytes) {
        self.shared.lock().keepalive = Some(head);
    }

    /// Sets an encoded `Keepalive` that is sent from time to time while a large frame arrives, and
    /// only then. On a slow link, the sender of that frame would otherwise hear nothing until it is
    /// complete.
    pub fn set_progress_keepalive(&self, head: Bytes) {
        self.shared.lock().progress_keepalive = Some(head);
    }

    /// Returns the number of bytes that are queued or being written.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.shared.lock().bytes
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.shared.lock().phase == Phase::Closed
    }

    /// Returns when the connection has closed.
    ///
    /// # Cancel safety
    /// Dropping the future only stops the wait.
    pub async fn ended(&self) {
        let mut closed = pin!(self.shared.ended.notified());
        // From here on, no notification is missed.
        closed.as_mut().enable();
        let is_gone = self.shared.lock().phase == Phase::Closed;
        if !is_gone {
            closed.await;
        }
    }
}

/// Who writes a small frame to an idle socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Inline,
    /// The task, together with the frames that are queued until it runs.
    Batched,
}

/// Shortest interval between the keepalives of a [`ProgressNotifier`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Sends keepalives while a large frame arrives.
pub(super) struct ProgressNotifier {
    shared: Arc<Shared>,
    last: Instant,
}

impl ProgressNotifier {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: Arc::clone(shared), last: Instant::now() }
    }

    pub(super) fn on_progress(&mut self) {
        if self.last.elapsed() >= PROGRESS_INTERVAL {
            self.last = Instant::now();
            self.shared.send_progress_keepalive();
        }
    }
}

impl fmt::Debug for ProgressNotifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProgressNotifier").finish_non_exhaustive()
    }
}

pub(super) struct Shared {
    pub(super) id: ConnectionId,
    /// When the connection last received something.
    pub(super) last_received: LastReceived,
    window_bytes: u64,
    /// When the socket was connected.
    pub(super) created_at: Instant,
    /// Time of the last message other than a keepalive, in milliseconds since `created_at`.
    last_active: AtomicU64,
    /// The number of requests that have arrived, and have no response yet.
    pub(super) unanswered: AtomicU64,
    /// Set before the first event, or never.
    pub(super) peer_identity: OnceLock<PeerIdentity>,
    state: Mutex<State>,
    /// Notified when a frame was queued or the connection should close.
    pub(super) to_send: Notify,
    /// Notified when `limits` was set.
    pub(super) opened: Notify,
    /// Notified when the connection is evicted.
    pub(super) evicted: Notify,
    /// Notified when the connection has closed.
    ended: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Open,
    /// No further frames are accepted. The connection closes when the queued ones are written.
    Closing,
    Closed,
}

#[derive(Default)]
struct State {
    frames: VecDeque<OutgoingFrame>,
    /// Total of the queued frames, and of those that are being written.
    bytes: u64,
    awaits_writable: bool,
    limits: Option<FrameLimits>,
    phase: Phase,
    keepalive: Option<Bytes>,
    progress_keepalive: Option<Bytes>,
    /// Whether the task has taken frames and is writing them.
    writing: bool,
    /// Second descriptor of the socket, if callers may write to it directly.
    socket: Option<TcpStream>,
}

struct OutgoingFrame {
    head: Bytes,
    body: Vec<Bytes>,
    bytes: u64,
}

impl State {
    fn begin_closing(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Closing;
        }
    }

    fn keepalive_if_idle(&self) -> Option<Bytes> {
        if self.frames.is_empty() { self.keepalive.clone() } else { None }
    }

    /// Writes `frame` to the socket, and returns whether that was all; the rest stays in `frame`.
    /// Errors are ignored here, because the task will meet them too.
    fn send_inline(&self, frame: &mut OutgoingFrame) -> bool {
        let Some(mut socket) = self.socket.as_ref() else { return false };
        if frame.bytes > MAX_INLINE_BYTES || frame.body.len() >= MAX_INLINE_SLICES {
            return false;
        }

        let mut slices = [IoSlice::new(&[]); MAX_INLINE_SLICES];
        let pieces = std::iter::once(&frame.head).chain(&frame.body);
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
        }

        let count = 1 + frame.body.len();
        let Ok(sent) = socket.write_vectored(slices.get(..count).unwrap_or_default()) else {
            return false;
        };

        let left = frame.bytes.saturating_sub(sent as u64);
        if left > 0 {
            let mut pieces: VecDeque<Bytes> = std::mem::take(&mut frame.body).into();
            pieces.push_front(std::mem::take(&mut frame.head));
            advance_pieces(&mut pieces, sent);
            *frame = OutgoingFrame { head: Bytes::new(), body: pieces.into(), bytes: left };
        }
        left == 0
    }
}

/// Frames that are written together, as a list of buffers.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) pieces: VecDeque<Bytes>,
    pub(super) bytes: u64,
}

impl Shared {
    pub(super) fn new(id: ConnectionId, window_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            id,
            last_received: LastReceived::default(),
            window_bytes,
            created_at: Instant::now(),
            last_active: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            peer_identity: OnceLock::new(),
            state: Mutex::default(),
            to_send: Notify::new(),
            opened: Notify::new(),
            evicted: Notify::new(),
            ended: Notify::new(),
        })
    }

    /// Records that a message other than a keepalive was sent or received.
    pub(super) fn mark_active(&self) {
        let millis = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_active.store(millis, Ordering::Relaxed);
    }

    /// Returns when a message other than a keepalive was last sent or received.
    pub(super) fn last_active_at(&self) -> Instant {
        self.created_at + Duration::from_millis(self.last_active.load(Ordering::Relaxed))
    }

    /// No code panics while it holds this lock; even then, the state would be consistent.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fills an empty `batch` with at least one frame, and more up to `bytes` bytes. Returns whether
    /// to close the connection when there are none.
    pub(super) fn take(&self, bytes: u64, batch: &mut Batch) -> bool {
        let mut state = self.lock();
        batch.bytes = 0;
        while let Some(next) = state.frames.front() {
            if batch.bytes > 0 && batch.bytes.saturating_add(next.bytes) > bytes {
                break;
            }
            let Some(frame) = state.frames.pop_front() else {
                break;
            };

            batch.bytes = batch.bytes.saturating_add(frame.bytes);
            batch.pieces.push_back(frame.head);
            batch.pieces.extend(frame.body);
        }

        state.writing = batch.bytes > 0;
        state.phase == Phase::Closing
    }

    /// Returns the keepalive to write now, unless frames are queued.
    pub(super) fn take_keepalive(&self) -> Option<Bytes> {
        let mut state = self.lock();
        let head = state.keepalive_if_idle();
        state.writing = head.is_some();
        head
    }

    /// Sends a keepalive, unless frames are queued.
    pub(super) fn send_keepalive(self: &Arc<Self>) {
        let state = self.lock();
        let head = state.keepalive_if_idle();
        drop(state);
        if let Some(head) = head {
            // If the queue is full, the peer is not reading anyway.
            Outbox::new(Arc::clone(self)).queue(head, Vec::new(), Delivery::Inline).ok();
        }
    }

    /// Sends a keepalive that reports the progress of a large frame.
    fn send_progress_keepalive(self: &Arc<Self>) {
        let head = self.lock().progress_keepalive.clone();
        if let Some(head) = head {
            // If the queue is full, the peer is not reading anyway.
            Outbox::new(Arc::clone(self)).queue(head, Vec::new(), Delivery::Inline).ok();
        }
    }

    /// Lets callers write small frames directly to `socket`, which is the connection's.
    pub(super) fn set_inline_socket(&self, socket: TcpStream) {
        let mut state = self.lock();
        if state.phase != Phase::Closed {
            state.socket = Some(socket);
        }
    }

    /// Makes the task write all frames from now on: it encrypts them, and their order must be the
    /// same.
    pub(super) fn disable_inline_sends(&self) {
        self.lock().socket = None;
    }

    /// Records that `bytes` bytes were written. Returns whether a `Writable` event is due.
    pub(super) fn on_written(&self, bytes: u64) -> bool {
        let mut state = self.lock();
        state.writing = false;
        state.bytes = state.bytes.saturating_sub(bytes);

        let wake = state.awaits_writable && state.bytes <= self.window_bytes / 2;
        if wake {
            state.awaits_writable = false;
        }
        wake
    }

    pub(super) fn limits(&self) -> Option<FrameLimits> {
        self.lock().limits
    }

    pub(super) fn mark_closed(&self) {
        let mut state = self.lock();
        state.phase = Phase::Closed;
        state.frames.clear();
        state.keepalive = None;
        state.progress_keepalive = None;
        state.bytes = 0;

        // The connection closes with its last descriptor.
        state.socket = None;
        drop(state);
        self.ended.notify_waiters();
    }
}
