//! Connections over tokio: listener, dialer, bounded send queues, and deadlines.
//!
//! The state machine behind a connection may run on any thread. It receives [`PeerEvent`]s through
//! a callback, and sends through an [`Outbox`], which accepts frames from any thread:
//!
//! 1. `Connected` delivers the outbox. The side that dialled sends its `Hello`.
//! 2. One frame is read under [`Limits::GREETING`](crate::frame::FrameLimits::GREETING) and delivered.
//!    Nothing more is read until the state machine calls [`Outbox::open`] or [`Outbox::close`].
//! 3. Then frames are delivered as they arrive, until `Closed`, which is always the last event.
//!
//! Until its first frame has arrived, a peer can occupy less than 64 KiB of memory, and for no
//! longer than `handshake_timeout`. Afterwards its memory is bounded by the send and receive
//! windows plus one frame. The transport never resends a frame.
//!
//! With TLS (see [`TransportConfig`]), no event is delivered until both sides are authenticated. A
//! peer whose first frame contradicts its certificate is disconnected ([`Outbox::peer_identity`]).

mod admission;
mod backoff;
mod connection;
mod connection_task;
mod dial;
mod establish;
mod happy_eyeballs;
mod listener;
mod outbox;
mod path_failover;
mod port;
mod resolver;
mod tcp;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

pub use admission::ExpectedPeers;
pub use backoff::{Backoff, redial_delay};
pub use connection::{Connection, Reader, Writer};
pub use connection_task::{Side, run_connection};
pub use dial::{Dialer, dial};
pub use happy_eyeballs::{connect_to_any, connect_to_any_with, first_success};
pub use listener::Listener;
pub use outbox::{Outbox, OutboxFull};
pub(crate) use path_failover::wait_for_path_failover;
pub(crate) use path_failover::{LastReceived, PathFailover};
pub use port::Port;
pub use resolver::Resolver;
pub use tcp::{TcpOptions, run_tcp_connection};

use crate::error::Error;
use crate::frame::Frame;

/// Id of a connection within this process; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub u64);

/// Deadlines, windows and limits of connections.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TransportConfig {
    /// Time for the complete first frame of a connecting peer. Default 5 s.
    pub handshake_timeout: Duration,
    /// Time for the answer to a `Hello`, on both sides. A replica finishes its disk writes and
    /// persists the epoch before it answers. Default 30 s.
    pub answer_timeout: Duration,
    /// Longest silence of an open connection; then it is closed. Default 10 s.
    pub idle_timeout: Duration,
    /// Time without an outgoing frame after which a keepalive is sent. Default 1 s.
    pub keepalive_interval: Duration,
    /// Longest time in which a write may make no progress. Default 30 s.
    pub stall_timeout: Duration,
    /// Time for connecting. Default 3 s.
    pub connect_timeout: Duration,
    /// For a [`Dialer`] with several addresses: when a silent connection fails over to another
    /// address that serves. Default `None`: a silent connection is closed after `idle_timeout`.
    pub path_failover: Option<PathFailover>,
    /// Options of TCP sockets.
    pub tcp: TcpOptions,
    /// Capacity of an outbox in bytes. Default 4 MiB.
    pub send_window_bytes: u64,
    /// Bytes of delivered frames that the state machine may hold before reading pauses. Default 8
    /// MiB.
    pub receive_window_bytes: u32,
    /// Largest number of clients on a listener. Default 256.
    pub max_clients: usize,
    /// Number of further connections on a listener, which clients cannot use: for replicas, the
    /// coordinator, agents and administrators. These may also use what clients leave free. The
    /// certificate identifies clients; without TLS, the greeting does. Default 64.
    pub reserved_connections: usize,
    /// Largest number of connections on a listener without a certificate or greeting so far; a new
    /// one replaces the oldest. Default 32.
    pub max_unidentified: usize,
    /// A number that is added to both of these limits, and may change while the listener runs.
    /// Default 0.
    pub expected_peers: ExpectedPeers,
    /// This side's certificates and the trusted ones. Default `None`: no encryption.
    pub tls: Option<tls::Tls>,
    /// Whether a listener without TLS admits every user at a loopback address. Default `false`: only
    /// the process's own user and root.
    pub plaintext: bool,
}

impl TransportConfig {
    outrigger_wal::setters! {
        with_handshake_timeout(handshake_timeout: Duration);
        with_answer_timeout(answer_timeout: Duration);
        with_idle_timeout(idle_timeout: Duration);
        with_keepalive_interval(keepalive_interval: Duration);
        with_stall_timeout(stall_timeout: Duration);
        with_connect_timeout(connect_timeout: Duration);
        with_path_failover(path_failover: Option<PathFailover>);
        with_tcp(tcp: TcpOptions);
        with_send_window_bytes(send_window_bytes: u64);
        with_receive_window_bytes(receive_window_bytes: u32);
        with_max_clients(max_clients: usize);
        with_reserved_connections(reserved_connections: usize);
        with_max_unidentified(max_unidentified: usize);
        with_expected_peers(expected_peers: ExpectedPeers);
        with_tls(tls: Option<tls::Tls>);
        with_plaintext(plaintext: bool);
    }
}

impl Default for TransportConfig {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(5),
            answer_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(10),
            keepalive_interval: Duration::from_secs(1),
            stall_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(3),
            path_failover: None,
            tcp: TcpOptions::default(),
            send_window_bytes: 4 * 1024 * 1024,
            receive_window_bytes: 8 * 1024 * 1024,
            max_clients: 256,
            reserved_connections: 64,
            max_unidentified: 32,
            expected_peers: ExpectedPeers::default(),
            tls: None,
            plaintext: false,
        }
    }
}

/// Event of a connection. The order is `Connected`, then any number of `Frame` and `Writable`, then
/// `Closed`.
#[derive(Debug)]
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "nearly all events are frames")]
pub enum PeerEvent {
    /// A connection was made.
    Connected {
        /// The sending side of the connection; also identifies it.
        outbox: Outbox,
        /// Address of the peer.
        remote: String,
        /// Which side opened the connection.
        side: Side,
    },
    /// A frame has arrived.
    Frame {
        /// The connection, as `Connected` has announced it.
        id: ConnectionId,
        /// The message, with its envelope and any blocks.
        frame: Frame,
        /// Share of the receive window that the frame uses; drop it when the frame's bytes are
        /// released.
        permit: ReceivePermit,
    },
    /// An outbox that was full has space again.
    Writable {
        /// The connection, as `Connected` has announced it.
        id: ConnectionId,
    },
    /// The connection has closed. Frames in flight are lost.
    Closed {
        /// The connection, as `Connected` has announced it.
        id: ConnectionId,
        /// Cause; `None` if either side closed the connection in order.
        error: Option<Error>,
    },
    /// Dialling has failed; the dialer will try again.
    Unreachable {
        /// The address that was dialled.
        address: String,
        /// Cause of the failure.
        error: Error,
    },
}

/// Callback for events. It runs on tokio's threads and must not block: pass the event on and
/// return.
pub type OnEvent = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// Share of a receive window; dropping it returns the share.
#[derive(Default)]
pub struct ReceivePermit {
    permit: Option<OwnedSemaphorePermit>,
}

impl std::fmt::Debug for ReceivePermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        write!(f, "Held({bytes} bytes)")
    }
}
