//! Listener: accepts connections, and runs them within its limits.
//!
//! A peer that does not send its `Hello` in time is disconnected. If too many peers have yet to
//! send one, the oldest is disconnected first, so silent peers cannot keep out those that identify
//! themselves promptly. When `accept` fails, for example for lack of file descriptors, the listener
//! pauses and tries again.
//!
//! [`super::admission`] applies the limits. The listener's owner accepts a peer by calling
//! [`super::Outbox::open`].

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use outrigger_wal::Shortage;
use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::{AbortHandle, JoinSet};

use super::admission::{AdmissionControl, AdmissionError, PeerClass};
use super::connection_task::{ConnectionObserver, Side, new_shared};
use super::establish::establish_and_run;
use super::port::{Accepted, Place, Port};
use super::{ConnectionId, OnEvent, TransportConfig};
use crate::error::Error;

/// Statistics of a listener since its start.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct TransportCounters {
    /// Accepted connections.
    pub accepted: u64,
    /// Connections that were dropped at a limit, on arrival or after the peer had identified
    /// itself.
    pub over_limit: u64,
    /// Unidentified connections that were dropped to make room for newer ones.
    pub evicted: u64,
    /// Connections that were dropped because the peer violated the protocol.
    pub protocol_violations: u64,
    /// Connections that were dropped at a deadline.
    pub timed_out: u64,
    /// Completed handshakes.
    pub opened: u64,
    /// Connections that have closed, for any reason.
    pub closed: u64,
}

#[derive(Default)]
struct Counts {
    accepted: AtomicU64,
    over_limit: AtomicU64,
    evicted: AtomicU64,
    protocol_violations: AtomicU64,
    timed_out: AtomicU64,
    opened: AtomicU64,
    closed: AtomicU64,
    /// What the last attempt to accept a connection lacked.
    shortage: Mutex<Option<Shortage>>,
}

fn count(counter: &AtomicU64) {
    // Relaxed: statistics, which order nothing else.
    counter.fetch_add(1, Ordering::Relaxed);
}

/// One connection, as its listener tracks it; dropping it frees its slot.
struct TrackedConnection {
    id: ConnectionId,
    remote: SocketAddr,
    counts: Arc<Counts>,
    admission: Arc<AdmissionControl>,
}

impl ConnectionObserver for TrackedConnection {
    fn on_identified(&self, class: PeerClass) -> Result<(), Error> {
        self.admission.identify(self.id, class).map_err(|rejected| match rejected {
            AdmissionError::Evicted => Error::Evicted,
            AdmissionError::Full => {
                count(&self.counts.over_limit);
                crate::limited!(
                    tracing::warn!(remote = %self.remote, ?class, "connection limit reached; \
                                                                   dropping a new connection")
                );

                let cause =
                    io::Error::other("the connection limit for this kind of peer is reached");
                Error::Io { doing: "admitting a peer", cause }
            }
        })
    }

    fn on_opened(&self) {
        count(&self.counts.opened);
    }

    fn on_closed(&self, error: Option<&Error>) {
        count(&self.counts.closed);
        match error {
            Some(Error::Evicted) => count(&self.counts.evicted),
            Some(Error::TimedOut { .. }) => count(&self.counts.timed_out),
            Some(error) if error.is_protocol_violation() => count(&self.counts.protocol_violations),
            _ => {}
        }
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        self.admission.release(self.id);
    }
}

/// Listening sockets and their connections; dropping it closes all of them. A [`Port`] that has
/// another listener stays open.
pub struct Listener {
    local: SocketAddr,
    places: Vec<Place>,
    counts: Arc<Counts>,
    task: AbortHandle,
}

impl Listener {
    /// Listens on `address` (`host:port`; port 0 selects a free port). Must be called within a
    /// tokio runtime.
    ///
    /// # Errors
    /// [`Error::Io`] if the address cannot be used.
    pub async fn bind(
        address: &str,
        settings: TransportConfig,
        on_event: OnEvent,
    ) -> Result<Self, Error> {
        Self::bind_all(&[address], settings, on_event).await
    }

    /// Listens on several addresses, with common limits.
    ///
    /// # Errors
    /// [`Error::Io`] if `addresses` is empty, or one of them cannot be used.
    pub async fn bind_all(
        addresses: &[impl AsRef<str>],
        settings: TransportConfig,
        on_event: OnEvent,
    ) -> Result<Self, Error> {
        let failed = |cause| Error::Io { doing: "listening", cause };
        let mut ports = Vec::new();
        for address in addresses {
            let resolved = lookup_host(address.as_ref()).await.map_err(failed)?;
            ports.push(Port::bind_any(resolved, &settings.tcp).map_err(failed)?);
        }

        let Some(first) = ports.first() else {
            return Err(failed(io::Error::other("there is no address to listen on")));
        };
        Ok(Self::start(first.local_addr(), &ports, settings, on_event))
    }

    /// Serves the connections of `port` whenever no newer listener does. The listener that has
    /// served them so far closes its connections. Must be called within a tokio runtime.
    #[must_use]
    pub fn on_port(port: &Port, settings: TransportConfig, on_event: OnEvent) -> Self {
        Self::start(port.local_addr(), std::slice::from_ref(port), settings, on_event)
    }

    fn start(
        local: SocketAddr,
        ports: &[Port],
        settings: TransportConfig,
        on_event: OnEvent,
    ) -> Self {
        let places: Vec<_> = ports.iter().map(Port::add_listener).collect();
        let counts = Arc::new(Counts::default());
        let admission = Arc::new(AdmissionControl::new(&settings));

        let accept = AcceptLoop { settings, on_event, counts: Arc::clone(&counts), admission };
        let task = tokio::spawn(accept.run(places.clone())).abort_handle();
        Self { local, places, counts, task }
    }

    /// Returns the first address on which it listens.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Returns a function that reports why no connection can be accepted at the moment, if the
    /// operating system lacks something. Peers wait in the backlog meanwhile.
    pub fn shortage(&self) -> impl Fn() -> Option<Shortage> + Send + Sync + use<> {
        let counts = Arc::clone(&self.counts);
        move || *counts.shortage.lock()
    }

    /// Returns the statistics.
    #[must_use]
    pub fn counters(&self) -> TransportCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TransportCounters {
            accepted: read(&self.counts.accepted),
            over_limit: read(&self.counts.over_limit),
            evicted: read(&self.counts.evicted),
            protocol_violations: read(&self.counts.protocol_violations),
            timed_out: read(&self.counts.timed_out),
            opened: read(&self.counts.opened),
            closed: read(&self.counts.closed),
        }
    }
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Listener").field(&self.local).finish()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.places.iter().for_each(Place::leave);

        // The accepting task owns the connections' tasks, which end with it.
        self.task.abort();
    }
}

/// Returns what has arrived on any of these ports, and the port's index. Polls the ports in turn,
/// starting at `first`.
fn poll_accept_any(
    places: &[Place],
    first: usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<(usize, Accepted)>> {
    for step in 0..places.len() {
        let at = first.wrapping_add(step) % places.len();
        let Some(place) = places.get(at) else { continue };
        if let Poll::Ready(accepted) = place.poll_accept(context) {
            return Poll::Ready(accepted.map(|accepted| (at, accepted)));
        }
    }
    Poll::Pending
}

struct AcceptLoop {
    settings: TransportConfig,
    on_event: OnEvent,
    counts: Arc<Counts>,
    admission: Arc<AdmissionControl>,
}

impl AcceptLoop {
    async fn run(self, places: Vec<Place>) {
        let mut tasks = JoinSet::new();
        let mut first = 0;
        loop {
            let accept = poll_fn(|context| {
                let polled = poll_accept_any(&places, first, context);
                *self.counts.shortage.lock() = match &polled {
                    Poll::Ready(Err(error)) => Shortage::of(error),
                    _ => None,
                };
                polled
            });

            tokio::select! {
                accepted = accept => match accepted {
                    Ok((_, Accepted::Displaced)) => tasks.abort_all(),
                    Ok((at, Accepted::Connection(stream, remote))) => {
                        // A busy address must not starve the others.
                        first = at.wrapping_add(1);
                        self.admit(stream, remote, &mut tasks);
                    }
                    Err(error) => {
                        crate::limited!(tracing::warn!(
                            %error,
                            "accepting a connection failed; trying again"
                        ));
                        tokio::time::sleep(Shortage::RETRY_DELAY).await;
                    }
                },
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    fn admit(&self, stream: TcpStream, remote: SocketAddr, tasks: &mut JoinSet<()>) {
        let shared = new_shared(&self.settings);
        if !self.admission.admit(&shared) {
            count(&self.counts.over_limit);
            crate::limited!(
                tracing::warn!(%remote, "connection limit reached; dropping a new connection")
            );
            return;
        }

        count(&self.counts.accepted);
        let counts = Arc::clone(&self.counts);
        let admission = Arc::clone(&self.admission);
        let connection = TrackedConnection { id: shared.id, remote, counts, admission };
        let settings = self.settings.clone();
        let on_event = Arc::clone(&self.on_event);
        tasks.spawn(async move {
            let remote = remote.to_string();
            let side = Side::Accepted;
            let finished =
                establish_and_run(stream, remote, side, &settings, &on_event, shared, &connection)
                    .await;
            if let Err(error) = finished {
                connection.on_closed(Some(&error));
            }
        });
    }
}
