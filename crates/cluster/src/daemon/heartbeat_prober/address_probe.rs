//! The probe of one address of an instance, over a connected UDP socket.
//!
//! Under TLS only datagrams signed with the instance's key count
//! ([`crate::daemon::heartbeat_auth`]).

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::sync::mpsc::Receiver;

use super::reachability::{MAX_UNANSWERED, Reachability};
use super::{InstanceKeys, Target};
use crate::coordinator::Input;
use crate::daemon::datagram;
use crate::daemon::heartbeat_auth::{Direction, HeartbeatKey, SIGNED_BYTES};
use crate::failover::heartbeat::{DATAGRAM_BYTES, Heartbeat};

pub(super) struct AddressProbe {
    reachability: Arc<Reachability>,
    /// The position of this probe's address in `reachability.addresses`.
    index: usize,
    /// The local address from which to send; `None` lets the system choose.
    source: Option<IpAddr>,
    /// Requests on this socket since the last response.
    unanswered: u32,
    socket: Option<UdpSocket>,
    /// The keys that instances have sent; `None` without TLS, where nothing is signed.
    keys: Option<InstanceKeys>,
}

impl AddressProbe {
    pub(super) const fn new(
        reachability: Arc<Reachability>,
        index: usize,
        source: Option<IpAddr>,
        keys: Option<InstanceKeys>,
    ) -> Self {
        Self { reachability, index, source, unanswered: 0, socket: None, keys }
    }

    /// Sends the requests and receives the responses, until the queue is closed.
    pub(super) async fn run(mut self, mut requests: Receiver<[u8; DATAGRAM_BYTES]>) {
        // With one spare byte, a datagram that is too long is not truncated to a valid length.
        let mut buffer = [0; SIGNED_BYTES + 1];
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.send_request(&request).await,
                    None => return,
                },
                received = receive(self.socket.as_ref(), &mut buffer) => match received {
                    Ok(len) => self.on_response(buffer.get(..len).unwrap_or_default()),
                    Err(error) => self.on_error(&error),
                },
            }
        }
    }

    fn key(&self) -> Option<Arc<HeartbeatKey>> {
        self.keys.as_ref().and_then(|keys| keys.lock().get(&self.reachability.instance).cloned())
    }

    async fn send_request(&mut self, request: &[u8; DATAGRAM_BYTES]) {
        // Under TLS, a request is unsigned while no key of the instance is known. That is how the
        // key is obtained: the instance does not answer, but sends a new key over its connection.
        let signed = self.key().map(|key| key.sign_request(request));
        let request = signed.as_deref().unwrap_or(request);

        if self.unanswered >= MAX_UNANSWERED {
            self.reset_socket();
        }

        self.unanswered = self.unanswered.saturating_add(1);
        self.reachability.record_request(self.index);
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => match self.connect() {
                Ok(socket) => socket,
                Err(error) => return self.on_error(&error),
            },
        };

        let mut sent = socket.send(request).await;
        if sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            // The error belongs to the previous request; this one was not sent.
            self.on_refused();
            sent = socket.send(request).await;
        }

        self.socket = Some(socket);
        if let Err(error) = sent {
            self.on_error(&error);
        }
    }

    fn on_response(&mut self, datagram: &[u8]) {
        let instance = self.reachability.instance;
        let Some(payload) = self.authenticate(datagram) else {
            outrigger_net::limited!(tracing::debug!(
                %instance,
                "ignored a heartbeat that is forged, repeated or too old"
            ));
            return;
        };

        match Heartbeat::decode(payload) {
            Ok(heartbeat) => {
                self.unanswered = 0;
                self.reachability.record_heartbeat(
                    self.index,
                    heartbeat.incarnation,
                    heartbeat.phase,
                );
                (self.reachability.on_event)(Input::Heartbeat { from: instance, heartbeat });
            }
            Err(error) => outrigger_net::limited!(
                tracing::debug!(%instance, %error, "received an invalid heartbeat")
            ),
        }
    }

    /// Returns the payload of a response, unless it should be signed and fails the check.
    fn authenticate<'a>(&self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        if self.keys.is_none() {
            return Some(datagram);
        }

        let (payload, _sequence) = self.key()?.verify(Direction::Response, datagram)?;
        Some(payload)
    }

    fn on_error(&mut self, error: &io::Error) {
        if error.kind() == ErrorKind::ConnectionRefused {
            self.on_refused();
        } else {
            // A missing route or name says nothing about the instance, which therefore counts as
            // silent.
            let instance = self.reachability.instance;
            let address = self.target().map(|target| &target.name);
            tracing::debug!(%instance, ?address, %error, "the socket for heartbeats has failed");
            self.reset_socket();
        }
    }

    fn on_refused(&mut self) {
        self.reachability.record_refusal(self.index);
    }

    fn reset_socket(&mut self) {
        self.socket = None;
        self.unanswered = 0;
    }

    fn target(&self) -> Option<&Target> {
        self.reachability.addresses.get(self.index)
    }

    fn connect(&self) -> io::Result<UdpSocket> {
        let Some(to) = self.target().and_then(|target| target.resolved) else {
            return Err(io::Error::other("the host name has no address"));
        };
        let any = if to.is_ipv4() {
            IpAddr::from(Ipv4Addr::UNSPECIFIED)
        } else {
            IpAddr::from(Ipv6Addr::UNSPECIFIED)
        };

        // The configured source cannot be used towards another address family.
        let source = self.source.filter(|source| source.is_ipv4() == to.is_ipv4());
        let socket = datagram::bind_shared(SocketAddr::new(source.unwrap_or(any), 0))?;
        socket.set_nonblocking(true)?;
        socket.connect(to)?;
        UdpSocket::from_std(socket)
    }
}

async fn receive(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> io::Result<usize> {
    match socket {
        Some(socket) => socket.recv(buffer).await,
        None => pending().await,
    }
}
