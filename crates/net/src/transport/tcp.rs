//! TCP sockets and their options, with optional MPTCP.
//!
//! An option that the kernel rejects is skipped. If the kernel does not support MPTCP, the
//! connection uses plain TCP.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use outrigger_input::{Table, table};
use serde::Serialize;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::connection_task::{Side, new_shared};
use super::establish::establish_and_run;
use super::outbox::Shared;
use super::{OnEvent, TransportConfig};
use crate::platform::platform;

/// Length of the queue of connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// Number of unanswered keepalive probes after which the kernel closes the connection.
const PROBES: u32 = 3;

table! {
    /// Options of TCP sockets, in addition to `TCP_NODELAY`, which is always set. Zero leaves a
    /// value to the kernel. `docs/operating/settings.md` lists the defaults.
    ///
    /// The kernel sizes the buffers of a socket, up to `net.ipv4.tcp_wmem` and `net.ipv4.tcp_rmem`.
    /// Raise those for a distant replica. On other systems than Linux, only `keepalive` applies.
    ///
    /// A setting that is marked *advanced* should rarely need a change. It is outside the
    /// compatibility promise, so any version may rename or remove it.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
    #[non_exhaustive]
    pub struct TcpOptions in "tcp." {
        /// Advanced: how many bytes may wait in a socket to be sent for the first time. Urgent
        /// frames wait only for these.
        pub unsent_bytes: u32 = 512 << 10;
        /// Advanced: how long the peer's kernel may acknowledge nothing, or keep its window closed.
        /// It counts as at least 1 s.
        #[serde(with = "humantime_serde")]
        pub user_timeout: Duration = Duration::from_secs(30);
        /// Advanced: the silence after which the kernel probes the peer, in whole seconds.
        #[serde(with = "humantime_serde")]
        pub keepalive: Duration = Duration::from_secs(10);
        /// Whether one connection uses several networks at once (MPTCP), if both kernels support it.
        pub multipath: bool = false;
    }
}

impl Default for TcpOptions {
    fn default() -> Self {
        Self::defaults()
    }
}

/// Runs one TCP connection from `Connected` to `Closed`, like [`super::run_connection`]; the
/// calling thread writes small frames directly to the socket. Returns `false` if the TLS handshake
/// failed; there was no event then.
///
/// # Cancel safety
/// Dropping the future closes the connection and delivers `Closed`.
pub async fn run_tcp_connection(
    stream: TcpStream,
    remote: String,
    side: Side,
    settings: &TransportConfig,
    on_event: &OnEvent,
) -> bool {
    let shared = new_shared(settings);
    establish_and_run(stream, remote, side, settings, on_event, shared, &()).await.is_ok()
}

/// Sets the socket's options, and enables direct writes by callers.
pub(super) fn prepare(stream: &TcpStream, options: &TcpOptions, shared: &Shared) {
    options.apply_to(stream);
    // The duplicate refers to the same socket, so it is non-blocking too.
    match stream.as_fd().try_clone_to_owned() {
        Ok(socket) => shared.set_inline_socket(socket.into()),
        Err(error) => tracing::debug!(%error, "cannot duplicate a socket's descriptor; the \
                                               connection's task sends all frames"),
    }
}

impl TcpOptions {
    /// Sets all options on a TCP socket, of either tokio or the standard library.
    pub fn apply_to(&self, stream: &impl AsFd) {
        let socket = SockRef::from(stream);
        let note = |what: &str, done: io::Result<()>| {
            if let Err(error) = done {
                tracing::debug!(%error, what, "the kernel rejected a socket option; continuing \
                                               without it");
            }
        };

        note("no-delay", socket.set_tcp_nodelay(true));
        if self.unsent_bytes > 0 {
            note("not-sent-low-water", platform().set_unsent_bytes(&socket, self.unsent_bytes));
        }

        if !self.user_timeout.is_zero() {
            let timeout = self.user_timeout.max(Duration::from_secs(1));
            note("user timeout", platform().set_user_timeout(&socket, timeout));
        }

        if !self.keepalive.is_zero() {
            let idle = self.keepalive.max(Duration::from_secs(1));
            let between = (idle / PROBES).max(Duration::from_secs(1));
            let probes = TcpKeepalive::new().with_time(idle).with_interval(between);
            note("keepalive", socket.set_tcp_keepalive(&probes.with_retries(PROBES)));
        }
    }

    outrigger_wal::setters! {
        with_unsent_bytes(unsent_bytes: u32);
        with_user_timeout(user_timeout: Duration);
        with_keepalive(keepalive: Duration);
        with_multipath(multipath: bool);
    }
}

/// Creates an MPTCP socket; `None` if the kernel does not support MPTCP.
fn multipath(to: SocketAddr) -> Option<Socket> {
    let create = || -> io::Result<Socket> {
        let socket = platform().multipath_socket(Domain::for_address(to))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    };

    match create() {
        Ok(socket) => Some(socket),
        Err(error) => {
            tracing::debug!(%error, "MPTCP is not available; using plain TCP");
            None
        }
    }
}

pub(super) fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::AddrNotAvailable, "the host name has no address")
}

/// Connects to one address.
pub(super) async fn connect_to(to: SocketAddr, options: &TcpOptions) -> io::Result<TcpStream> {
    if options.multipath
        && let Some(socket) = multipath(to)
    {
        return TcpSocket::from_std_stream(socket.into()).connect(to).await;
    }
    TcpStream::connect(to).await
}

/// Listens on the first address that can be used. An MPTCP socket also accepts plain TCP.
pub(super) fn listen(
    addresses: impl Iterator<Item = SocketAddr>,
    options: &TcpOptions,
) -> io::Result<TcpListener> {
    let mut last_error = no_address();
    for at in addresses {
        match listen_at(at, options) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn listen_at(at: SocketAddr, options: &TcpOptions) -> io::Result<TcpListener> {
    let socket = match options.multipath.then(|| multipath(at)).flatten() {
        Some(socket) => socket,
        None => Socket::new(Domain::for_address(at), Type::STREAM, None)?,
    };

    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&at.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn pair(ours: &TcpOptions, theirs: &TcpOptions) -> (TcpStream, TcpStream) {
        let listener = listen_at(([127, 0, 0, 1], 0).into(), theirs).unwrap();
        let at = listener.local_addr().unwrap();
        let (here, there) = tokio::join!(connect_to(at, ours), listener.accept());
        (here.unwrap(), there.unwrap().0)
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_socket_has_what_is_configured() {
        let options = TcpOptions { unsent_bytes: 70_000, ..TcpOptions::default() };
        let (stream, _other) = pair(&options, &options).await;
        options.apply_to(&stream);

        let socket = SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_notsent_lowat().unwrap(), 70_000);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(30)));
    }

    /// Setting a size would switch the kernel's tuning off, and so limit a distant mirror.
    #[tokio::test]
    async fn the_sizes_of_buffers_are_left_to_the_kernel() {
        let options = TcpOptions::default();
        let (stream, _other) = pair(&options, &options).await;
        let socket = SockRef::from(&stream);
        let sizes = || [socket.send_buffer_size().unwrap(), socket.recv_buffer_size().unwrap()];

        let before = sizes();
        options.apply_to(&stream);
        assert_eq!(sizes(), before);
    }

    #[tokio::test]
    async fn plain_tcp_and_multipath_peers_interoperate() {
        let plain = TcpOptions::default();
        let many = TcpOptions { multipath: true, ..TcpOptions::default() };
        for (ours, theirs) in [(&plain, &many), (&many, &plain), (&many, &many)] {
            let (mut here, mut there) = pair(ours, theirs).await;
            ours.apply_to(&here);
            here.write_all(b"ping").await.unwrap();
            let mut got = [0; 4];
            there.read_exact(&mut got).await.unwrap();
            assert_eq!(&got, b"ping");
        }
    }
}
