//! Connections that fail once their peer's certificate is no longer accepted.
//!
//! TLS checks a certificate only in the handshake, and a connection can stay open for months. So
//! each connection keeps its peer's chain, which is verified again whenever this side has loaded
//! new credentials. The check is part of the stream, because it must also reach the connections
//! that an embedder runs.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::explain;
use super::verify::{Purpose, Verifier};
use crate::peer_identity::PeerIdentity;

/// A stream whose reads and writes fail once its peer is rejected, including those that are waiting.
#[derive(Debug)]
pub struct Revocable<S> {
    io: S,
    peer: Arc<Peer>,
}

impl<S: Unpin> Revocable<S> {
    pub(super) const fn new(io: S, peer: Arc<Peer>) -> Self {
        Self { io, peer }
    }

    fn poll_unless_rejected<T>(
        &mut self,
        direction: Direction,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.peer.ensure_accepted()?;
        let result = poll(Pin::new(&mut self.io), context);

        if result.is_pending() {
            // ORDER: the waker is stored before the second check, so a rejection in between is
            // either seen here or wakes the task.
            lock(&self.peer.wakers)[direction as usize].clone_from(context.waker());
            self.peer.ensure_accepted()?;
        }
        result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_unless_rejected(Direction::Read, context, |io, context| {
            io.poll_read(context, buffer)
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_unless_rejected(Direction::Write, context, |io, context| {
            io.poll_write(context, bytes)
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_unless_rejected(Direction::Write, context, |io, context| {
            io.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_unless_rejected(Direction::Write, context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_unless_rejected(Direction::Write, context, AsyncWrite::poll_shutdown)
    }
}

/// The two halves of a stream may belong to different tasks, so each has its own waker.
#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

/// The other side of one connection.
#[derive(Debug)]
pub(super) struct Peer {
    identity: PeerIdentity,
    chain: Vec<CertificateDer<'static>>,
    purpose: Purpose,
    connected_at: UnixTime,
    rejection: OnceLock<String>,
    wakers: Mutex<[Waker; 2]>,
}

impl Peer {
    /// Records the chain that a handshake has just verified.
    pub(super) fn new(
        identity: PeerIdentity,
        chain: Vec<CertificateDer<'static>>,
        purpose: Purpose,
    ) -> Self {
        Self {
            identity,
            chain,
            purpose,
            connected_at: UnixTime::now(),
            rejection: OnceLock::new(),
            wakers: Mutex::new([Waker::noop().clone(), Waker::noop().clone()]),
        }
    }

    /// Makes the connection fail unless `verifier` would have accepted its handshake.
    pub(super) fn verify_again(&self, verifier: &Verifier) {
        let Some((leaf, others)) = self.chain.split_first() else { return };

        // A process signs itself a certificate that lasts a day. Checked against the present time,
        // it would close every healthy connection that is older.
        let Err(error) = verifier.check(leaf, others, self.connected_at, self.purpose) else {
            return;
        };

        let reason = explain(&error, &verifier.trust);
        let rejection = format!("{} is no longer accepted: {reason}", self.identity);
        if self.rejection.set(rejection).is_ok() {
            crate::limited!(
                tracing::warn!(peer = %self.identity, "closing a connection: {reason}")
            );

            // A waker runs foreign code, so the lock is released first.
            let wakers = lock(&self.wakers).clone();
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn rejection(&self) -> Option<&str> {
        self.rejection.get().map(String::as_str)
    }

    fn ensure_accepted(&self) -> io::Result<()> {
        match self.rejection() {
            Some(reason) => Err(io::Error::new(ErrorKind::ConnectionAborted, reason)),
            None => Ok(()),
        }
    }
}

/// The peers of all open connections of one TLS identity.
#[derive(Default)]
pub(super) struct Peers(Mutex<Vec<Weak<Peer>>>);

impl Peers {
    pub(super) fn add(&self, peer: &Arc<Peer>) {
        let mut peers = lock(&self.0);

        // Closed connections are forgotten only when the list is full, and half of it is free
        // afterwards, so adding takes constant time on average.
        if peers.len() == peers.capacity() {
            peers.retain(|peer| peer.strong_count() > 0);
            let open = peers.len();
            peers.reserve(open);
        }
        peers.push(Arc::downgrade(peer));
    }

    pub(super) fn verify_again(&self, verifier: &Verifier) {
        // Signatures take time to verify, and new connections must not wait for that.
        let peers = lock(&self.0).clone();
        for peer in peers.iter().filter_map(Weak::upgrade) {
            peer.verify_again(verifier);
        }
    }
}

/// These are the standard library's mutexes, because a `Tls` has to be unwind safe. No panic can
/// leave their values inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
