//! One connection as a stream of frames in each direction, over any byte stream.
//!
//! The reader's memory is bounded by the decoder's limits plus one read-ahead buffer. The writer
//! copies nothing in user space. [`super::run_connection`] adds queues and events.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;
use tokio_util::codec::Decoder;

use super::outbox::ProgressNotifier;
use super::path_failover::LastReceived;
use crate::error::Error;
use crate::frame::page_aligned_body::{BodyBuffers, PageAlignedBody};
use crate::frame::{Frame, FrameDecoder, FrameLimits};

/// Size of a read before the handshake, while no length is known.
const GREETING_READ_BYTES: usize = 4 * 1024;
/// Size of a read after it. At most this much of a large body is copied; the rest is read directly
/// to its destination.
const READ_BYTES: usize = 16 * 1024;
/// Largest vectored write in bytes. A frame of blocks fits into it together with its head.
const WRITE_BYTES: usize = 2 << 20;
const WRITE_SLICES: usize = 64;

/// Both halves of a connection.
#[derive(Debug)]
pub struct Connection<S> {
    /// Receives frames.
    pub reader: Reader<ReadHalf<S>>,
    /// Sends frames.
    pub writer: Writer<WriteHalf<S>>,
}

impl<S: AsyncRead + AsyncWrite> Connection<S> {
    /// Creates a connection before its handshake. After the handshake, `idle` limits each wait for
    /// a byte; the caller limits the greeting as a whole. `stall` limits each wait for the peer to
    /// accept a byte.
    pub fn new(io: S, idle: Duration, stall: Duration) -> Self {
        let (read, write) = tokio::io::split(io);
        Self { reader: Reader::new(read, idle), writer: Writer { io: write, stall } }
    }
}

/// The receiving half of a connection.
#[derive(Debug)]
pub struct Reader<R> {
    io: R,
    idle: Duration,
    buffer: BytesMut,
    decoder: FrameDecoder,
    /// A body that is being read.
    body: Option<PageAlignedBody>,
    body_buffers: BodyBuffers,
    opened: bool,
    pub(super) last_received: LastReceived,
    pub(super) progress: Option<ProgressNotifier>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    fn new(io: R, idle: Duration) -> Self {
        Self {
            io,
            idle,
            buffer: BytesMut::with_capacity(GREETING_READ_BYTES),
            decoder: FrameDecoder::new(FrameLimits::GREETING),
            body: None,
            body_buffers: BodyBuffers::default(),
            opened: false,
            last_received: LastReceived::default(),
            progress: None,
        }
    }

    /// Returns a handle to the time at which it last received something.
    #[doc(hidden)]
    #[must_use]
    pub fn last_received(&self) -> LastReceived {
        self.last_received.clone()
    }

    /// Completes the handshake: sets new limits, and starts to read ahead.
    pub fn open(&mut self, limits: FrameLimits) {
        self.decoder.set_limits(limits);
        self.decoder.defer_bodies();
        self.opened = true;
    }

    /// Returns the capacity of the read buffer in bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn buffer_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns the next frame, or `None` if the peer closed the connection between two frames.
    ///
    /// # Errors
    /// Any error that closes the connection: the socket's, a deadline, or a protocol violation.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing; the next call continues.
    pub async fn next(&mut self) -> Result<Option<Frame>, Error> {
        loop {
            if self.body.is_some() {
                return self.read_body().await.map(Some);
            }
            if let Some(frame) = self.decoder.decode(&mut self.buffer)? {
                return Ok(Some(frame));
            }

            self.body = self.decoder.take_body(&mut self.buffer, &mut self.body_buffers);
            if self.body.is_some() {
                continue;
            }

            // Inside a frame, the decoder has reserved exactly what is missing.
            let ahead = if self.opened { READ_BYTES } else { GREETING_READ_BYTES };
            if self.decoder.is_between_frames() && self.spare() < ahead / 4 {
                self.buffer.reserve(ahead);
            }

            let idle = if self.opened { self.idle } else { Duration::MAX };
            let read = timeout(idle, self.io.read_buf(&mut self.buffer)).await;
            match read.map_err(|_| timed_out("waiting for the peer", idle))? {
                Ok(0) => return self.decoder.decode_eof(&mut self.buffer),
                Ok(_) => self.last_received.touch(),
                // Under TLS, the peer was killed and could not send a close message. A plain socket
                // would report an orderly end.
                Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
                    return self.decoder.decode_eof(&mut self.buffer);
                }
                Err(cause) => {
                    return Err(Error::Io { doing: "reading", cause });
                }
            }
        }
    }

    /// Reads the rest of a body directly to its destination.
    async fn read_body(&mut self) -> Result<Frame, Error> {
        while let Some(body) = self.body.as_mut() {
            let read = timeout(self.idle, self.io.read_buf(&mut body.read_target())).await;
            match read.map_err(|_| timed_out("waiting for the peer", self.idle))? {
                Ok(0) => return Err(Error::UnexpectedEnd),
                Ok(read) => {
                    self.last_received.touch();
                    if body.advance(read) {
                        break;
                    }
                    if let Some(notifier) = &mut self.progress {
                        notifier.on_progress();
                    }
                }
                // Under TLS, the peer was killed, as above.
                Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(Error::UnexpectedEnd);
                }
                Err(cause) => return Err(Error::Io { doing: "reading", cause }),
            }
        }

        let body = self.body.take().ok_or(Error::UnexpectedEnd)?;
        Ok(body.into_frame(&mut self.body_buffers))
    }

    fn spare(&self) -> usize {
        self.buffer.capacity().saturating_sub(self.buffer.len())
    }

    /// Reads and discards up to `bytes` bytes. Closing a socket with unread bytes would reset the
    /// connection, and the peer could lose the last messages.
    pub(super) async fn drain(&mut self, mut bytes: usize) {
        let mut scrap = [0; 4096];
        while let Ok(read @ 1..) = self.io.read(&mut scrap).await {
            match bytes.checked_sub(read) {
                Some(left) => bytes = left,
                None => return,
            }
        }
    }
}

/// The sending half of a connection.
#[derive(Debug)]
pub struct Writer<W> {
    io: W,
    stall: Duration,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Sends one frame: its head, and the blocks after it.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::TimedOut`] if the peer accepts no byte.
    pub async fn send(&mut self, head: Bytes, body: Vec<Bytes>) -> Result<(), Error> {
        let mut pieces = VecDeque::with_capacity(1 + body.len());
        pieces.push_back(head);
        pieces.extend(body);
        self.send_pieces(&mut pieces).await
    }

    /// Sends `pieces` one after the other, and removes what was sent.
    pub(crate) async fn send_pieces(&mut self, pieces: &mut VecDeque<Bytes>) -> Result<(), Error> {
        loop {
            while pieces.front().is_some_and(Bytes::is_empty) {
                pieces.pop_front();
            }

            if pieces.is_empty() {
                return self.flush().await;
            }

            let sent = self.write_some(pieces).await?;
            advance_pieces(pieces, sent);
        }
    }

    async fn write_some(&mut self, pieces: &VecDeque<Bytes>) -> Result<usize, Error> {
        let mut slices = [IoSlice::new(&[]); WRITE_SLICES];
        let mut count = 0;
        let mut room = WRITE_BYTES;
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            let part = piece.get(..piece.len().min(room)).unwrap_or_default();
            *slice = IoSlice::new(part);
            room -= part.len();
            count += 1;
            if room == 0 {
                break;
            }
        }

        let slices = slices.get(..count).unwrap_or_default();
        let written = timeout(self.stall, self.io.write_vectored(slices)).await;
        match written.map_err(|_| timed_out("waiting for the peer to accept data", self.stall))? {
            Ok(0) => Err(write_failed(io::ErrorKind::WriteZero.into())),
            Ok(sent) => Ok(sent),
            Err(cause) => Err(write_failed(cause)),
        }
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let flushed = timeout(self.stall, self.io.flush()).await;
        flushed
            .map_err(|_| timed_out("waiting for the peer to accept data", self.stall))?
            .map_err(write_failed)
    }

    /// Ends the stream to the peer.
    ///
    /// # Errors
    /// As for [`Self::send`].
    pub async fn shutdown(&mut self) -> Result<(), Error> {
        let closed = timeout(self.stall, self.io.shutdown()).await;
        closed.map_err(|_| timed_out("closing", self.stall))?.map_err(write_failed)
    }
}

/// Removes `sent` bytes from the front.
pub(super) fn advance_pieces(pieces: &mut VecDeque<Bytes>, mut sent: usize) {
    while let Some(front) = pieces.front_mut() {
        if sent < front.len() {
            front.advance(sent);
            return;
        }
        sent -= front.len();
        pieces.pop_front();
    }
}

fn write_failed(cause: io::Error) -> Error {
    Error::Io { doing: "writing", cause }
}

pub(super) fn timed_out(what: &'static str, limit: Duration) -> Error {
    Error::TimedOut { what, limit }
}
