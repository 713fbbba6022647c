//! The coordinator's side of the heartbeats: one connected UDP socket for each address of each
//! instance.
//!
//! One thread serves all sockets, each with its own task. A request goes to every last known
//! address of every name at once. So neither a look-up nor a lost network costs time.
//!
//! Under TLS only datagrams signed with the instance's key count ([`super::heartbeat_auth`]). A
//! closed port is reported only if every other address refuses too or is silent. An address that is
//! silent while another one answers is reported, and so is its return. The coordinator's detector
//! decides whom to probe and what a heartbeat means.
//!
//! Clients and replicas use TCP, which a firewall may close alone. So an address that answers
//! datagrams is dialled every few seconds, and is reported as well if that fails.

use std::collections::BTreeMap;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use outrigger_cluster::coordinator::Input;
use outrigger_net::heartbeat::{DATAGRAM_BYTES, Heartbeat, HeartbeatRequest, InstancePhase};
use outrigger_net::transport::Resolver;
use outrigger_wal::InstanceId;
use parking_lot::Mutex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};
use tokio::time::{sleep, timeout};

use crate::datagram;
use crate::error::Error;
use crate::heartbeat_auth::{self, HeartbeatKey, SIGNED_BYTES};

/// Requests that may wait for one socket. Further ones are dropped, as the network might do.
const MAX_QUEUED_REQUESTS: usize = 4;
/// Unanswered requests after which an address gets a new socket and no longer counts as alive.
const MAX_UNANSWERED: u32 = 3;
/// Unanswered requests after which an address is reported as silent, if another one answers.
const SILENT_AFTER: u32 = 5;
/// The pause between two TCP connections to an address, and the time limit of each.
const DIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Failed connections in a row after which an address is reported.
const CLOSED_AFTER: u32 = 2;

/// Receives the events for the coordinator.
type EventSink = Arc<dyn Fn(Input) + Send + Sync>;

/// The heartbeat keys of the instances, under TLS.
type InstanceKeys = Arc<Mutex<BTreeMap<InstanceId, Arc<HeartbeatKey>>>>;

/// The thread that sends heartbeat requests. It ends when this is dropped.
pub(crate) struct HeartbeatProber {
    requests: UnboundedSender<ProbeRequest>,
    keys: Option<InstanceKeys>,
}

struct ProbeRequest {
    addresses: Vec<String>,
    ping: HeartbeatRequest,
}

/// An address as it is configured, and one of its IP addresses if any is known.
type Target = (String, Option<SocketAddr>);

/// An instance that is being probed.
struct ProbedInstance {
    addresses: Vec<Target>,
    /// One queue for each address.
    senders: Vec<Sender<[u8; DATAGRAM_BYTES]>>,
}

impl HeartbeatProber {
    /// Starts the thread, which sends from `source`, or from any address if there is none or it is
    /// unspecified. `tell` receives heartbeats and refusals on that thread and must not block. If
    /// `sealed` is set, only instances with a known key are heard.
    ///
    /// # Errors
    /// No thread or no network is available.
    pub(crate) fn start(
        source: Option<IpAddr>,
        sealed: bool,
        tell: impl Fn(Input) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let runtime = crate::process::runtime()?;
        let (questions, queue) = unbounded_channel();
        let source = source.filter(|source| !source.is_unspecified());
        let seals = sealed.then(InstanceKeys::default);
        let asking = ProberTask {
            source,
            on_event: Arc::new(tell),
            instances: BTreeMap::new(),
            keys: seals.clone(),
        };
        thread::Builder::new()
            .name("probe".to_owned())
            .spawn(move || {
                runtime.block_on(asking.run(queue));
                // A pending name resolution must not keep the thread alive.
                runtime.shutdown_background();
            })
            .map_err(|cause| Error::System {
                what: "the heartbeat thread cannot be started",
                cause,
                advice: "check the process limit (ulimit -u)",
            })?;
        Ok(Self { requests: questions, keys: seals })
    }

    /// Sets the key that an instance has sent; later requests are signed with it.
    pub(crate) fn set_key(&self, instance: InstanceId, key: u128) {
        if let Some(seals) = &self.keys {
            seals.lock().insert(instance, HeartbeatKey::new(key));
        }
    }

    /// Sends a request to an instance at these addresses (`host:port`).
    pub(crate) fn probe(&self, addresses: Vec<String>, ping: &HeartbeatRequest) {
        if self.requests.send(ProbeRequest { addresses, ping: *ping }).is_err() {
            tracing::error!(
                "the heartbeat thread has ended, so failures are no longer detected; \
                             restart the coordinator"
            );
        }
    }
}

struct ProberTask {
    source: Option<IpAddr>,
    on_event: EventSink,
    instances: BTreeMap<InstanceId, ProbedInstance>,
    keys: Option<InstanceKeys>,
}

impl ProberTask {
    async fn run(mut self, mut queue: UnboundedReceiver<ProbeRequest>) {
        while let Some(ProbeRequest { addresses, ping }) = queue.recv().await {
            let line = self.instance(ping.to, targets(addresses));
            for questions in &line.senders {
                if questions.try_send(ping.encode()).is_err() {
                    tracing::debug!(to = %ping.to, "dropped a heartbeat request, because earlier \
                                                    ones are still waiting");
                }
            }
        }
    }

    fn instance(&mut self, instance: InstanceId, addresses: Vec<Target>) -> &ProbedInstance {
        let same = self.instances.get(&instance).is_some_and(|line| line.addresses == addresses);
        if !same && self.instances.remove(&instance).is_some() {
            (self.on_event)(Input::UnreachableAddresses { instance, addresses: Vec::new() });
        }
        let (source, tell, seals) = (self.source, &self.on_event, &self.keys);
        self.instances.entry(instance).or_insert_with(|| {
            let statuses = vec![AddressStatus::default(); addresses.len()];
            let dials = vec![DialStatus::default(); addresses.len()];
            let status = ProbeStatus { statuses, dials, reported_silent: Vec::new() };
            let whole = Arc::new(SharedStatus {
                instance,
                addresses: addresses.clone(),
                on_event: Arc::clone(tell),
                status: Mutex::new(status),
            });
            let questions = (0..addresses.len()).map(|at| {
                let (questions, queue) = channel(MAX_QUEUED_REQUESTS);
                // The task ends with its queue, which the `ProbedInstance` owns.
                let (whole, seals) = (Arc::clone(&whole), seals.clone());
                let talk = AddressProbe {
                    shared: whole,
                    index: at,
                    source,
                    unanswered: 0,
                    socket: None,
                    keys: seals,
                };
                let dials = Arc::clone(&talk.shared).dial(at);
                tokio::spawn(async {
                    tokio::select! { () = talk.run(queue) => {}, () = dials => {} }
                });
                questions
            });
            ProbedInstance { senders: questions.collect(), addresses }
        })
    }
}

fn targets(addresses: Vec<String>) -> Vec<Target> {
    let mut targets = Vec::new();
    for address in addresses {
        let mut known = Resolver::system().last_known(&address).unwrap_or_default();
        // A name service may rotate its answers.
        known.sort_unstable();
        targets.extend(known.iter().map(|at| (address.clone(), Some(*at))));
        targets.extend(known.is_empty().then_some((address, None)));
    }
    targets
}

/// The known state of one address of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct AddressStatus {
    /// Requests since the last response.
    unanswered: u32,
    /// The host has answered that the port is closed.
    refused: bool,
}

impl AddressStatus {
    const fn answers(&self) -> bool {
        self.unanswered < MAX_UNANSWERED && !self.refused
    }
}

/// Returns whether the instance counts as refused: at least one address refuses, and all others
/// refuse or are silent.
fn is_refused(statuses: &[AddressStatus]) -> bool {
    statuses.iter().any(|status| status.refused)
        && statuses.iter().all(|status| status.refused || status.unanswered >= MAX_UNANSWERED)
}

/// Returns the addresses that are silent while another one answers.
fn silent_addresses(statuses: &[AddressStatus]) -> Vec<usize> {
    let answers = statuses.iter().any(AddressStatus::answers);
    let silent = statuses
        .iter()
        .enumerate()
        .filter(|(_, status)| answers && status.unanswered >= SILENT_AFTER);
    silent.map(|(at, _)| at).collect()
}

/// State shared by the probes of all addresses of an instance.
struct SharedStatus {
    instance: InstanceId,
    addresses: Vec<Target>,
    on_event: EventSink,
    status: Mutex<ProbeStatus>,
}

struct ProbeStatus {
    statuses: Vec<AddressStatus>,
    dials: Vec<DialStatus>,
    reported_silent: Vec<String>,
}

/// The TCP connections to one address.
#[derive(Clone, Copy, Default)]
struct DialStatus {
    /// An open instance has answered a datagram since the last connection.
    is_due: bool,
    /// Failed connections in a row.
    failures: u32,
}

impl SharedStatus {
    /// Dials an address for as long as an open instance answers datagrams there. The next datagram
    /// reports the result.
    async fn dial(self: Arc<Self>, at: usize) {
        let Some((_, Some(to))) = self.addresses.get(at) else { return pending().await };
        loop {
            sleep(DIAL_INTERVAL).await;
            let is_due =
                self.status.lock().dials.get_mut(at).is_some_and(|it| take(&mut it.is_due));
            let has_failed = is_due
                && !matches!(timeout(DIAL_INTERVAL, TcpStream::connect(to)).await, Ok(Ok(_)));
            if let Some(dials) = self.status.lock().dials.get_mut(at) {
                dials.failures = if has_failed { dials.failures.saturating_add(1) } else { 0 };
            }
        }
    }

    /// Returns the configured names whose IP addresses all have one of these indexes.
    fn names(&self, among: &[usize]) -> Vec<String> {
        let all = self.addresses.iter().map(|(name, _)| name);
        let is_among = |name: &&String| {
            all.clone().enumerate().all(|(at, other)| other != *name || among.contains(&at))
        };
        let mut names: Vec<_> = all.clone().filter(is_among).cloned().collect();
        names.dedup();
        names
    }

    /// Updates the status of one address and reports the consequences.
    fn update(&self, at: usize, change: impl FnOnce(&mut AddressStatus)) {
        let probe = &mut *self.status.lock();
        if let Some(status) = probe.statuses.get_mut(at) {
            change(status);
        }
        if is_refused(&probe.statuses) {
            // Only new refusals count from now on.
            probe.statuses.iter_mut().for_each(|status| status.refused = false);
            (self.on_event)(Input::ConnectionRefused { instance: self.instance });
        }
        let silent = silent_addresses(&probe.statuses);
        let mut names = self.names(&silent);
        let is_closed = |at: &usize| {
            probe.dials.get(*at).is_some_and(|it| it.failures >= CLOSED_AFTER)
                && probe.statuses.get(*at).is_some_and(AddressStatus::answers)
        };
        let closed: Vec<_> = (0..self.addresses.len()).filter(is_closed).chain(silent).collect();
        for name in self.names(&closed) {
            if !names.contains(&name) {
                names.push(format!("{name} (TCP; it answers on UDP)"));
            }
        }
        if names != probe.reported_silent {
            tracing::warn!(
                instance = %self.instance, silent = ?names,
                "the set of addresses at which an instance does not answer has changed; check \
                 their networks, see `outrigger state -e`"
            );
            (self.on_event)(Input::UnreachableAddresses {
                instance: self.instance,
                addresses: names.clone(),
            });
            probe.reported_silent = names;
        }
    }
}

/// The probe of one address.
struct AddressProbe {
    shared: Arc<SharedStatus>,
    index: usize,
    source: Option<IpAddr>,
    /// Requests on this socket since the last response.
    unanswered: u32,
    socket: Option<UdpSocket>,
    keys: Option<InstanceKeys>,
}

impl AddressProbe {
    async fn run(mut self, mut questions: Receiver<[u8; DATAGRAM_BYTES]>) {
        let mut buffer = [0; SIGNED_BYTES + 1];
        loop {
            tokio::select! {
                request = questions.recv() => match request {
                    Some(request) => self.send_request(&request).await,
                    None => return,
                },
                got = receive(self.socket.as_ref(), &mut buffer) => match got {
                    Ok(len) => self.on_response(buffer.get(..len).unwrap_or_default()),
                    Err(error) => self.on_error(&error),
                },
            }
        }
    }

    fn key(&self) -> Option<Arc<HeartbeatKey>> {
        self.keys.as_ref().and_then(|seals| seals.lock().get(&self.shared.instance).cloned())
    }

    async fn send_request(&mut self, request: &[u8; DATAGRAM_BYTES]) {
        // The instance does not answer an unsigned request, but sends a new key.
        let marked = self.key().map(|seal| seal.sign_request(request));
        let request = marked.as_deref().unwrap_or(request);
        if self.unanswered >= MAX_UNANSWERED {
            self.reset_socket();
        }
        self.unanswered = self.unanswered.saturating_add(1);
        self.shared
            .update(self.index, |status| status.unanswered = status.unanswered.saturating_add(1));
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

    fn on_response(&mut self, mut datagram: &[u8]) {
        if self.keys.is_some() {
            let key = self.key();
            let opened = key
                .as_ref()
                .and_then(|key| key.verify(heartbeat_auth::Direction::Response, datagram));
            let Some((inside, _)) = opened else {
                tracing::debug!(instance = %self.shared.instance, "ignored a heartbeat that is \
                    forged, repeated or too old");
                return;
            };
            datagram = inside;
        }
        match Heartbeat::decode(datagram) {
            Ok(beat) => {
                self.unanswered = 0;
                if let Some(dials) = self.shared.status.lock().dials.get_mut(self.index) {
                    // An instance listens on TCP only once it has recovered its log.
                    dials.is_due = beat.phase != InstancePhase::Recovering;
                }
                self.shared.update(self.index, |status| *status = AddressStatus::default());
                (self.shared.on_event)(Input::Heartbeat {
                    from: self.shared.instance,
                    heartbeat: beat,
                });
            }
            Err(error) => {
                tracing::debug!(instance = %self.shared.instance, %error, "received an invalid heartbeat")
            }
        }
    }

    fn on_error(&mut self, error: &io::Error) {
        if error.kind() == ErrorKind::ConnectionRefused {
            self.on_refused();
        } else {
            // A missing route or name says nothing about the instance, which therefore counts as
            // silent.
            tracing::debug!(instance = %self.shared.instance, %error, "a heartbeat request could not \
                be sent");
            self.reset_socket();
        }
    }

    fn on_refused(&mut self) {
        self.shared.update(self.index, |status| status.refused = true);
    }

    fn reset_socket(&mut self) {
        self.socket = None;
        self.unanswered = 0;
    }

    fn connect(&self) -> io::Result<UdpSocket> {
        let to = self.shared.addresses.get(self.index).and_then(|(_, to)| *to);
        let to = to.ok_or_else(|| io::Error::other("the host name has no address"))?;
        let any = if to.is_ipv4() {
            IpAddr::from(Ipv4Addr::UNSPECIFIED)
        } else {
            IpAddr::from(Ipv6Addr::UNSPECIFIED)
        };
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

#[cfg(test)]
mod tests {
    use std::net::UdpSocket as Plain;
    use std::sync::mpsc;

    use outrigger_replica::control::Identity;
    use outrigger_wal::{ClusterId, LogId, ShardId};

    use super::*;
    use crate::heartbeat_auth::HeartbeatKeyring;
    use crate::heartbeat_responder::HeartbeatResponder;

    const A: InstanceId = InstanceId(3);
    const SHARD: ShardId = ShardId(2);
    const CLUSTER: ClusterId = ClusterId(1);

    fn identity(cluster: ClusterId) -> Identity {
        Identity { cluster, shard: SHARD, instance: A, log: LogId(4), segment_bytes: 1 << 20 }
    }

    fn start(sealed: bool) -> (HeartbeatProber, mpsc::Receiver<Input>) {
        let (inputs, heard) = mpsc::channel();
        let inputs = Mutex::new(inputs);
        let tell = move |event| {
            inputs.lock().send(event).ok();
        };
        (
            HeartbeatProber::start(Some(IpAddr::from(Ipv4Addr::LOCALHOST)), sealed, tell).unwrap(),
            heard,
        )
    }

    fn ping(counter: u64) -> HeartbeatRequest {
        let (cluster, shard) = (CLUSTER, SHARD);
        HeartbeatRequest {
            cluster,
            shard,
            from: InstanceId(9),
            to: A,
            counter,
            coordinator_epoch: 1,
        }
    }

    /// Returns an address on which nobody listens.
    fn unused_address() -> String {
        Plain::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
    }

    #[test]
    fn a_closed_port_reports_a_refused_instance() {
        let at = unused_address();
        let beating =
            HeartbeatResponder::start(&[&at], identity(CLUSTER), 7, None, Arc::default(), None)
                .unwrap();
        let (pinging, heard) = start(false);
        pinging.probe(vec![at.clone()], &ping(1));
        let Input::Heartbeat { from, heartbeat: beat } = heard.recv().unwrap() else { panic!() };
        assert_eq!((from, beat.incarnation, beat.counter), (A, 7, 1));
        drop(beating);
        pinging.probe(vec![at], &ping(2));
        assert!(matches!(heard.recv().unwrap(), Input::ConnectionRefused { instance: A }));
    }

    #[test]
    fn one_answering_address_suffices_and_silent_ones_are_reported() {
        let at = unused_address();
        let _beating =
            HeartbeatResponder::start(&[&at], identity(CLUSTER), 7, None, Arc::default(), None)
                .unwrap();
        let (pinging, heard) = start(false);
        // One refuses, the other does not resolve.
        let silent = vec![unused_address(), "no.such.host.invalid:1".to_owned()];
        let addresses = [silent.clone(), vec![at]].concat();
        let (mut counter, mut beats) = (0, 0);
        let reported = loop {
            counter += 1;
            pinging.probe(addresses.clone(), &ping(counter));
            match heard.recv_timeout(Duration::from_millis(50)) {
                Ok(Input::Heartbeat { heartbeat: beat, .. }) => {
                    beats += u64::from(beat.incarnation == 7)
                }
                Ok(Input::UnreachableAddresses { instance: A, addresses: reported })
                    if reported.len() == silent.len() =>
                {
                    break reported;
                }
                Ok(Input::ConnectionRefused { .. }) => panic!("the instance is alive"),
                _ => {}
            }
        };
        assert_eq!(reported, silent);
        assert!(beats > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_open_instance_is_reported_for_a_closed_tcp_port() {
        let port = tokio::net::TcpSocket::new_v4().unwrap();
        port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let shared = Arc::new(SharedStatus {
            instance: A,
            addresses: vec![("sdw1:6000".to_owned(), port.local_addr().ok())],
            on_event: Arc::new(drop),
            status: Mutex::new(ProbeStatus {
                statuses: vec![ANSWERS],
                dials: vec![DialStatus::default()],
                reported_silent: Vec::new(),
            }),
        });
        let mut dials = std::pin::pin!(Arc::clone(&shared).dial(0));
        for (is_open, reports) in [(false, 0), (true, 1), (false, 0)] {
            for _ in 0..20 {
                shared.status.lock().dials[0].is_due = is_open;
                timeout(DIAL_INTERVAL / 2, &mut dials).await.unwrap_err();
            }
            shared.update(0, |_| {});
            let expected = vec!["sdw1:6000 (TCP; it answers on UDP)"; reports];
            assert_eq!(shared.status.lock().reported_silent, expected);
        }
    }

    #[test]
    fn one_request_reaches_every_last_known_address_of_a_name() {
        let first = Plain::bind("127.0.0.2:0").unwrap();
        let port = first.local_addr().unwrap().port();
        let sockets = [first, Plain::bind(("127.0.0.3", port)).unwrap()];
        let ips = sockets.iter().map(|socket| socket.local_addr().unwrap().ip());
        Resolver::system().remember("two.invalid", ips.collect());
        let (prober, _heard) = start(false);
        prober.probe(vec![format!("two.invalid:{port}")], &ping(1));
        for socket in sockets {
            socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            assert_eq!(socket.recv(&mut [0; SIGNED_BYTES]).unwrap(), DATAGRAM_BYTES);
        }
    }

    const ANSWERS: AddressStatus = AddressStatus { unanswered: 1, refused: false };
    const REFUSES: AddressStatus = AddressStatus { unanswered: 1, refused: true };
    const LATE: AddressStatus = AddressStatus { unanswered: MAX_UNANSWERED, refused: false };
    const SAYS_NOTHING: AddressStatus = AddressStatus { unanswered: SILENT_AFTER, refused: false };

    #[test]
    fn a_refusal_counts_only_if_no_other_address_may_answer() {
        assert!(is_refused(&[REFUSES]));
        assert!(is_refused(&[REFUSES, REFUSES]));
        assert!(is_refused(&[SAYS_NOTHING, REFUSES]), "on a lost network no host can refuse");
        assert!(!is_refused(&[ANSWERS, REFUSES]));
        assert!(!is_refused(&[SAYS_NOTHING, SAYS_NOTHING]), "silence is not a refusal");
    }

    #[test]
    fn an_address_is_silent_only_while_another_one_answers() {
        assert_eq!(silent_addresses(&[ANSWERS, SAYS_NOTHING]), [1]);
        assert_eq!(silent_addresses(&[ANSWERS, LATE]), [0; 0]);
        assert_eq!(
            silent_addresses(&[LATE, SAYS_NOTHING]),
            [0; 0],
            "the instance is silent, not a network"
        );
        assert_eq!(silent_addresses(&[REFUSES, SAYS_NOTHING]), [0; 0]);
    }

    #[test]
    fn with_tls_only_requests_signed_with_a_known_key_are_answered() {
        let at = unused_address();
        let (pinging, heard) = start(true);
        let pinging = Arc::new(pinging);
        // Replaces the TLS connection over which keys are sent.
        let (coordinator, keys) = (Arc::downgrade(&pinging), mpsc::channel());
        let tell = move |key| {
            keys.0.send(key).ok();
            coordinator.upgrade().is_some_and(|pinging| {
                pinging.set_key(A, key);
                true
            })
        };
        let keyring = HeartbeatKeyring::start(tell).unwrap();
        let _beating = HeartbeatResponder::start(
            &[&at],
            identity(CLUSTER),
            7,
            None,
            Arc::default(),
            Some(keyring),
        )
        .unwrap();
        pinging.probe(vec![at.clone()], &ping(1));
        let key = keys.1.recv().unwrap();
        // The first request only triggered the key; the later ones are answered.
        let mut counter = 1;
        let beat = loop {
            counter += 1;
            pinging.probe(vec![at.clone()], &ping(counter));
            if let Ok(Input::Heartbeat { heartbeat: beat, .. }) =
                heard.recv_timeout(Duration::from_millis(50))
            {
                break beat;
            }
        };
        assert_eq!(beat.incarnation, 7);

        // A stranger sends an unsigned request and a replayed one. Only new requests under the key
        // are answered.
        let stranger = Plain::bind("127.0.0.1:0").unwrap();
        stranger.connect(&at).unwrap();
        stranger.send(&ping(70).encode()).unwrap();
        let seal = HeartbeatKey::new(key);
        let last = seal.sign(heartbeat_auth::Direction::Request, &ping(71).encode(), 1_000_000);
        stranger.send(&last).unwrap();
        stranger.send(&last).unwrap();
        stranger
            .send(&seal.sign(heartbeat_auth::Direction::Request, &ping(72).encode(), 1_000_001))
            .unwrap();
        let mut buffer = [0; 300];
        let counters = [71, 72].map(|_| {
            let len = stranger.recv(&mut buffer).unwrap();
            let (inside, _) = HeartbeatKey::new(key)
                .verify(heartbeat_auth::Direction::Response, &buffer[..len])
                .unwrap();
            Heartbeat::decode(inside).unwrap().counter
        });
        assert_eq!(counters, [71, 72]);
    }
}
