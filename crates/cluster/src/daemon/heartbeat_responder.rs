//! An instance's side of the heartbeats: a thread for each address answers requests, from before
//! the log is recovered.
//!
//! The threads wait only for their sockets and for a lock that nobody holds for long. Values that
//! are not known yet are reported as unknown. Each request gets at most one response, which is
//! never longer than the request. A misaddressed request is answered with the identity of this
//! instance. Under TLS only requests signed with a known key are answered
//! ([`super::heartbeat_auth`]).

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use outrigger_node::Error;
use outrigger_node::internals::ProbeAge;
use outrigger_replica::{Identity, Replica, Role, Status};
use outrigger_wal::Lsn;

use crate::daemon::datagram;
use crate::daemon::heartbeat_auth::{HeartbeatKeyring, SIGNED_BYTES};
use crate::daemon::port_holder::{self, Protocol};
use crate::failover::heartbeat::{
    FlappingReplica, Heartbeat, HeartbeatRequest, InstancePhase, ReplicaProgress,
};
use crate::failover::readiness::Readiness;
use crate::service::usage::Usage;

/// How often a thread checks whether it has to stop, in case the datagram that wakes it is lost.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the answer to an encoded heartbeat request.
pub(crate) type HeartbeatAnswers = Box<dyn Fn(&[u8]) -> Option<Bytes> + Send + Sync>;

/// The threads that answer heartbeats. They stop when this is dropped.
#[derive(Debug)]
pub(crate) struct HeartbeatResponder {
    state: Arc<ResponderState>,
    listeners: Vec<HeartbeatListener>,
}

/// The thread that listens on one address.
#[derive(Debug)]
struct HeartbeatListener {
    /// Where a datagram wakes the thread.
    address: SocketAddr,
    thread: JoinHandle<()>,
}

/// The values from which responses are made.
struct ResponderState {
    identity: Identity,
    incarnation: u64,
    /// The state of the test writes that show whether the disk works.
    probe: Option<ProbeAge>,
    /// Empty until the log is recovered.
    replica: OnceLock<Replica>,
    /// How far the log has been recovered, while there is no replica yet.
    progress: Arc<AtomicU64>,
    stopping: AtomicBool,
    /// The keys that sign heartbeats; `None` without TLS.
    keys: Option<HeartbeatKeyring>,
}

impl std::fmt::Debug for ResponderState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResponderState")
            .field("incarnation", &self.incarnation)
            .finish_non_exhaustive()
    }
}

impl HeartbeatResponder {
    /// Starts to answer on `listen`, the addresses of the instance's port. `incarnation` is a
    /// random number that is new for each process.
    ///
    /// # Errors
    /// An address is in use, or no thread is available.
    pub(crate) fn start(
        listen: &[impl AsRef<str>],
        identity: Identity,
        incarnation: u64,
        probe: Option<ProbeAge>,
        progress: Arc<AtomicU64>,
        keys: Option<HeartbeatKeyring>,
    ) -> Result<Self, Error> {
        let state = Arc::new(ResponderState {
            identity,
            incarnation,
            probe,
            replica: OnceLock::new(),
            progress,
            stopping: AtomicBool::new(false),
            keys,
        });

        let mut responder = Self { state, listeners: Vec::new() };
        for address in listen.iter().map(AsRef::as_ref) {
            let listener = HeartbeatListener::open(address, &responder.state)
                .map_err(|cause| bind_error(address, &cause))?;
            responder.listeners.push(listener);
        }
        Ok(responder)
    }

    /// Returns a function that answers requests which arrive over a connection. It answers nothing
    /// after this responder is dropped.
    pub(crate) fn over_connections(&self) -> HeartbeatAnswers {
        let state = Arc::downgrade(&self.state);
        Box::new(move |request| {
            let heartbeat = state.upgrade()?.heartbeat_for(request)?;
            Some(Bytes::copy_from_slice(&heartbeat.encode()))
        })
    }

    /// Reports the state of this replica from now on.
    pub(crate) fn set_replica(&self, replica: &Replica) {
        // There is only one replica in a process.
        self.state.replica.set(replica.clone()).ok();
    }
}

impl Drop for HeartbeatResponder {
    fn drop(&mut self) {
        self.state.stopping.store(true, Ordering::SeqCst);
        for listener in &self.listeners {
            let wake_up = datagram::bind_shared(SocketAddr::new(listener.address.ip(), 0));
            // If the datagram is lost, the thread stops at its next check.
            wake_up.and_then(|socket| socket.send_to(&[], listener.address)).ok();
        }

        for listener in self.listeners.drain(..) {
            if listener.thread.join().is_err() {
                tracing::error!(
                    "a heartbeat thread panicked, so this instance may have looked dead; please \
                     report this bug"
                );
            }
        }
    }
}

impl HeartbeatListener {
    fn open(listen: &str, state: &Arc<ResponderState>) -> std::io::Result<Self> {
        let socket = bind(listen)?;
        let address = loopback_if_wildcard(socket.local_addr()?);
        socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;

        let state = Arc::clone(state);
        let builder = thread::Builder::new().name("heartbeat".to_owned());
        let thread = builder.spawn(move || state.serve(&socket))?;
        Ok(Self { address, thread })
    }
}

impl ResponderState {
    fn serve(&self, socket: &UdpSocket) {
        // One byte more than a request has, so that a longer datagram is recognized.
        let mut buffer = [0; SIGNED_BYTES + 1];
        while !self.stopping.load(Ordering::SeqCst) {
            match socket.recv_from(&mut buffer) {
                Ok((len, from)) => self.answer(socket, buffer.get(..len).unwrap_or_default(), from),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {}
                    // The error belongs to an earlier response, whose receiver is gone.
                    ErrorKind::ConnectionRefused => {}
                    _ => {
                        tracing::warn!(%error, "heartbeats cannot be received; retrying");
                        thread::park_timeout(STOP_CHECK_INTERVAL);
                    }
                },
            }
        }
    }

    fn answer(&self, socket: &UdpSocket, request: &[u8], from: SocketAddr) {
        let Some(response) = self.response_to(request) else { return };
        if let Err(cause) = socket.send_to(&response, from) {
            outrigger_net::limited!(
                tracing::debug!(%from, %cause, "a heartbeat response could not be sent")
            );
        }
    }

    /// Returns the response to a request, signed with the key of the request where there are keys.
    fn response_to(&self, request: &[u8]) -> Option<Vec<u8>> {
        let Some(keys) = &self.keys else {
            return self.heartbeat_for(request).map(|heartbeat| heartbeat.encode().to_vec());
        };

        let request = keys.verify(request)?;
        let heartbeat = self.heartbeat_for(request.datagram)?;
        Some(request.sign_response(&heartbeat.encode()))
    }

    /// Returns the heartbeat that answers a request; `None` if it is invalid. A request for another
    /// instance or another cluster gets this instance's identity, so that the coordinator
    /// recognizes the mistake.
    fn heartbeat_for(&self, request: &[u8]) -> Option<Heartbeat> {
        let ping = match HeartbeatRequest::decode(request) {
            Ok(ping) => ping,
            Err(error) => {
                outrigger_net::limited!(
                    tracing::debug!(%error, "ignored an invalid heartbeat request")
                );
                return None;
            }
        };

        let status = self.replica.get().map(Replica::status);
        Some(self.heartbeat(ping.counter, status.as_ref()))
    }

    /// Returns the heartbeat of this moment. There is no `status` while the log is being recovered.
    fn heartbeat(&self, counter: u64, status: Option<&Status>) -> Heartbeat {
        let Identity { cluster, shard, instance, .. } = self.identity;
        Heartbeat {
            cluster,
            shard,
            instance,
            counter,
            incarnation: self.incarnation,
            phase: status.map_or(InstancePhase::Recovering, phase),
            progress: status.map(ReplicaProgress::of),
            oldest_write_micros: status.map(oldest_write_micros),
            replication_age_millis: status.and_then(replication_age_millis),
            stream_age_micros: status.and_then(stream_age_micros),
            // Relaxed: the number is only displayed; nothing depends on its order.
            recovering_at: status.is_none().then(|| Lsn(self.progress.load(Ordering::Relaxed))),
            probe_age_micros: self.probe.as_ref().map(probe_delay_micros),
            has_probe_failed: self.probe.as_ref().is_some_and(ProbeAge::has_failed),
            flapping: status.and_then(flapping_replica),
            liveness_counter: status.map_or(0, |status| status.ticks),
            free_mib: status.and_then(free_mib),
            usage: Usage::of_process(status),
            store_fault: status.and_then(|status| status.store_fault.as_ref()).map(Into::into),
            readiness: status.map(Readiness::of).unwrap_or_default(),
        }
    }
}

/// Returns for how long the oldest write of the log has waited for the disk, or 0 if none waits.
fn oldest_write_micros(status: &Status) -> u64 {
    status.unsynced_since.map_or(0, |since| status.taken_at.0.saturating_sub(since.0))
}

fn replication_age_millis(status: &Status) -> Option<u32> {
    let age = status.taken_at.since(status.replicated_at?);
    Some(u32::try_from(age.as_millis()).unwrap_or(u32::MAX))
}

/// Returns for how long a mirror has not heard its primary.
fn stream_age_micros(status: &Status) -> Option<u64> {
    Some(status.taken_at.0.saturating_sub(status.primary_heard_at?.0))
}

/// Returns by how much the disk probe is overdue. The pause between two probes is a setting, and
/// must not count as a slow disk.
fn probe_delay_micros(probe: &ProbeAge) -> u64 {
    u64::try_from(probe.delay().as_micros()).unwrap_or(u64::MAX)
}

fn flapping_replica(status: &Status) -> Option<FlappingReplica> {
    let (replica, attempts) = status.flapping?;
    Some(FlappingReplica { replica, attempts })
}

/// Returns the free space of the fuller disk. A datagram stores it plus one, so that 0 can stand
/// for an unknown value.
fn free_mib(status: &Status) -> Option<u32> {
    let mib = status.least_free_bytes()? >> 20;
    Some(u32::try_from(mib).unwrap_or(u32::MAX).min(u32::MAX - 1))
}

fn loopback_if_wildcard(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}

fn bind_error(address: &str, cause: &std::io::Error) -> Error {
    let advice = "stop the process that uses it, or choose another address";
    Error::peer(address, "cannot be bound for heartbeats (UDP)", cause, advice)
        .with_kind(outrigger_node::ErrorKind::InUse)
}

/// Binds to the first IP address of `listen` that can be bound.
fn bind(listen: &str) -> std::io::Result<UdpSocket> {
    let mut last_error = std::io::Error::other("the host name has no address");
    for address in listen.to_socket_addrs()? {
        match datagram::bind_shared(address) {
            Ok(socket) => return Ok(socket),
            Err(error) => last_error = port_holder::explain(error, Protocol::Udp, address),
        }
    }
    Err(last_error)
}

const fn phase(status: &Status) -> InstancePhase {
    if status.failed.is_some() {
        return InstancePhase::Down;
    }

    match status.role {
        Role::Mirror => InstancePhase::Mirror,
        Role::Promoting => InstancePhase::Promoting,
        Role::Primary => InstancePhase::Primary,
        Role::Down => InstancePhase::Down,
        // The replica has no role yet, or one that heartbeats do not distinguish.
        _ => InstancePhase::Waiting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

    const IDENTITY: Identity = Identity {
        cluster: ClusterId(1),
        shard: ShardId(2),
        instance: InstanceId(3),
        log: LogId(4),
        segment_bytes: 1 << 20,
    };

    fn request(counter: u64) -> HeartbeatRequest {
        HeartbeatRequest {
            cluster: ClusterId(1),
            shard: ShardId(2),
            from: InstanceId(9),
            to: InstanceId(3),
            counter,
            coordinator_epoch: 1,
        }
    }

    fn client(to: SocketAddr) -> UdpSocket {
        let socket = datagram::bind_shared("127.0.0.1:0".parse().unwrap()).unwrap();
        socket.connect(to).unwrap();
        socket
    }

    #[test]
    fn heartbeats_are_answered_before_log_recovery() {
        let responder =
            HeartbeatResponder::start(&["127.0.0.1:0"], IDENTITY, 7, None, Arc::default(), None)
                .unwrap();
        let socket = client(responder.listeners[0].address);

        let mut buffer = [0; 300];
        for counter in [1, 2, 3] {
            // An invalid request gets no response and does not disturb the valid one.
            socket.send(b"hello").unwrap();
            socket.send(&request(counter).encode()).unwrap();

            let len = socket.recv(&mut buffer).unwrap();
            let beat = Heartbeat::decode(&buffer[..len]).unwrap();
            assert_eq!((beat.counter, beat.incarnation), (counter, 7));
            assert_eq!((beat.phase, beat.progress), (InstancePhase::Recovering, None));
            assert_eq!((beat.probe_age_micros, beat.recovering_at), (None, Some(Lsn(0))));
        }
    }

    #[test]
    fn heartbeats_are_answered_on_every_network() {
        let networks = ["127.0.0.1:0", "127.0.1.1:0"];
        let responder =
            HeartbeatResponder::start(&networks, IDENTITY, 7, None, Arc::default(), None).unwrap();
        for (listener, network) in responder.listeners.iter().zip(networks) {
            assert!(network.starts_with(&listener.address.ip().to_string()));
            let socket = client(listener.address);
            socket.send(&request(5).encode()).unwrap();
            let mut buffer = [0; 300];
            let len = socket.recv(&mut buffer).unwrap();
            assert_eq!(Heartbeat::decode(&buffer[..len]).unwrap().counter, 5);
        }

        let all: Vec<_> =
            responder.listeners.iter().map(|listener| client(listener.address)).collect();
        drop(responder);

        for socket in all {
            socket.send(&request(6).encode()).unwrap();
            let refused = socket.recv(&mut [0; 300]).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        }
    }

    #[test]
    fn a_misaddressed_request_gets_the_actual_identity() {
        let responder =
            HeartbeatResponder::start(&["127.0.0.1:0"], IDENTITY, 7, None, Arc::default(), None)
                .unwrap();
        let socket = client(responder.listeners[0].address);
        let wrong = HeartbeatRequest { to: InstanceId(77), cluster: ClusterId(66), ..request(1) };
        socket.send(&wrong.encode()).unwrap();

        let mut buffer = [0; 300];
        let len = socket.recv(&mut buffer).unwrap();
        let beat = Heartbeat::decode(&buffer[..len]).unwrap();
        assert_eq!((beat.cluster, beat.instance), (ClusterId(1), InstanceId(3)));
    }

    #[test]
    fn a_stopped_responder_releases_its_port() {
        let responder =
            HeartbeatResponder::start(&["127.0.0.1:0"], IDENTITY, 7, None, Arc::default(), None)
                .unwrap();
        let socket = client(responder.listeners[0].address);
        drop(responder);
        socket.send(&request(1).encode()).unwrap();
        let refused = socket.recv(&mut [0; 300]).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }

    #[test]
    fn a_prober_on_the_same_port_does_not_block_startup() {
        let other =
            HeartbeatResponder::start(&["127.0.0.1:0"], IDENTITY, 7, None, Arc::default(), None)
                .unwrap();
        let taken = client(other.listeners[0].address);
        let port = taken.local_addr().unwrap().to_string();
        let responder =
            HeartbeatResponder::start(&[&port], IDENTITY, 8, None, Arc::default(), None).unwrap();
        let socket = client(responder.listeners[0].address);
        socket.send(&request(1).encode()).unwrap();

        let mut buffer = [0; 300];
        let len = socket.recv(&mut buffer).unwrap();
        assert_eq!(Heartbeat::decode(&buffer[..len]).unwrap().incarnation, 8);
    }
}
