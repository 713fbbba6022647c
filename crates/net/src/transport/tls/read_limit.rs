//! Socket with a limit on the bytes that are read before the peer is authenticated.
//!
//! Before [`ReadLimited::lift_limit`], at most [`MAX_HANDSHAKE_BYTES`] are read, and then reads
//! fail.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A handshake with two certificates takes about 2 KiB. The TLS library alone would buffer 64 KiB.
pub(super) const MAX_HANDSHAKE_BYTES: usize = 16 * 1024;

/// Socket with a read limit.
#[derive(Debug)]
pub struct ReadLimited<S> {
    io: S,
    /// Bytes that may still be read; `None` for no limit.
    remaining: Option<usize>,
}

impl<S> ReadLimited<S> {
    pub(super) const fn new(io: S) -> Self {
        Self { io, remaining: Some(MAX_HANDSHAKE_BYTES) }
    }

    /// Removes the limit, after the peer was authenticated.
    pub(super) const fn lift_limit(&mut self) {
        self.remaining = None;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadLimited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(remaining) = self.remaining else {
            return Pin::new(&mut self.io).poll_read(context, buffer);
        };
        if remaining == 0 {
            let text = "the TLS handshake exceeds the limit of 16 KiB";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, text)));
        }

        let room = buffer.remaining().min(remaining);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(room));
        ready!(Pin::new(&mut self.io).poll_read(context, &mut part))?;

        let read = part.filled().len();
        buffer.advance(read);
        self.remaining = Some(remaining.saturating_sub(read));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadLimited<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
