//! A bound socket, which several listeners can share.
//!
//! The newest [`Listener`](super::Listener) of a port gets all of its connections. When that one is
//! dropped, the one before it gets them again. So a process can change what serves an address
//! without a moment in which the address is free, or in which nobody answers there.

use std::io;
use std::net::{Shutdown, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};

use super::tcp::{TcpOptions, listen};

/// A listening socket for [`Listener::on_port`](super::Listener::on_port). Clones refer to the same
/// socket, which closes when its last listener is dropped.
///
/// A port must be created within a Tokio runtime that runs for as long as the port is open. Its
/// listeners may belong to other runtimes.
#[derive(Clone, Debug)]
pub struct Port {
    local: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    /// `None` once the port is closed.
    socket: Option<Socket>,
    /// The newest is last.
    listeners: Vec<Waiter>,
    last_id: u64,
}

#[derive(Debug)]
struct Waiter {
    id: u64,
    waker: Waker,
    /// Whether a newer listener has come since this one was last polled.
    is_displaced: bool,
}

impl Port {
    /// Listens on `address` (`host:port`; port 0 selects a free port). It blocks while it resolves
    /// a host name.
    ///
    /// # Errors
    /// The address cannot be used.
    pub fn bind(address: &str, options: &TcpOptions) -> io::Result<Self> {
        Self::bind_any(address.to_socket_addrs()?, options)
    }

    /// Takes over a socket that is listening already, and makes it non-blocking.
    ///
    /// # Errors
    /// The operating system refuses to watch the socket.
    pub fn adopt(listener: std::net::TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Self::new(Socket { listener: TcpListener::from_std(listener)?, origin: Origin::Adopted })
    }

    /// Listens on the first of these addresses that can be used.
    pub(super) fn bind_any(
        addresses: impl Iterator<Item = SocketAddr>,
        options: &TcpOptions,
    ) -> io::Result<Self> {
        Self::new(Socket { listener: listen(addresses, options)?, origin: Origin::Bound })
    }

    fn new(socket: Socket) -> io::Result<Self> {
        let local = socket.listener.local_addr()?;
        let state = State { socket: Some(socket), listeners: Vec::new(), last_id: 0 };
        Ok(Self { local, state: Arc::new(Mutex::new(state)) })
    }

    /// Returns the address to which the socket is bound.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Closes the socket now. Its listeners keep the connections that they have.
    pub fn close(&self) {
        self.state.lock().socket = None;
    }

    /// Adds a listener, which displaces the newest one so far.
    pub(super) fn add_listener(&self) -> Place {
        let mut state = self.state.lock();
        if let Some(previous) = state.listeners.last_mut() {
            previous.is_displaced = true;
            previous.waker.wake_by_ref();
        }

        state.last_id += 1;
        let id = state.last_id;
        state.listeners.push(Waiter { id, waker: Waker::noop().clone(), is_displaced: false });
        Place { port: self.clone(), id }
    }
}

/// The place of one listener at a port.
#[derive(Clone)]
pub(super) struct Place {
    port: Port,
    id: u64,
}

pub(super) enum Accepted {
    Connection(TcpStream, SocketAddr),
    /// A newer listener serves the port, so this one has to close its connections.
    Displaced,
}

impl Place {
    /// A connection belongs to the runtime of the task that calls this.
    pub(super) fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Accepted>> {
        let state = &mut *self.port.state.lock();
        let is_newest = state.listeners.last().is_some_and(|waiter| waiter.id == self.id);
        let Some(waiter) = state.listeners.iter_mut().find(|waiter| waiter.id == self.id) else {
            return Poll::Pending;
        };

        waiter.waker.clone_from(context.waker());
        if std::mem::take(&mut waiter.is_displaced) {
            return Poll::Ready(Ok(Accepted::Displaced));
        }

        match &state.socket {
            Some(socket) if is_newest => socket
                .listener
                .poll_accept(context)
                .map_ok(|(stream, remote)| Accepted::Connection(stream, remote)),
            _ => Poll::Pending,
        }
    }

    /// Leaves the port to the newest other listener, or closes it if there is none.
    pub(super) fn leave(&self) {
        let state = &mut *self.port.state.lock();
        state.listeners.retain(|waiter| waiter.id != self.id);
        match state.listeners.last() {
            Some(newest) => newest.waker.wake_by_ref(),
            // A socket that nobody serves would let peers wait for their time limits.
            None => state.socket = None,
        }
    }
}

#[derive(Debug)]
struct Socket {
    listener: TcpListener,
    origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    Bound,
    /// Others may have descriptors of it, as a service manager does, and go on using them.
    Adopted,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Closing is not enough to free the address, because a child process that the embedder is
        // spawning holds a duplicate of the socket until its `exec`. If this fails, closing is all
        // that can be done.
        if self.origin == Origin::Bound {
            SockRef::from(&self.listener).shutdown(Shutdown::Both).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn child_processes_being_spawned_do_not_hold_the_port() {
        // No other test draws ports on this address.
        let options = TcpOptions::default();
        let port = Port::bind("127.0.11.1:0", &options).unwrap();
        let address = port.local_addr().to_string();
        let _inherited = SockRef::from(&port.state.lock().socket.as_ref().unwrap().listener)
            .try_clone()
            .unwrap();
        drop(port);
        Port::bind(&address, &options).unwrap();
    }
}
