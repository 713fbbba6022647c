//! The coordinator's side of the heartbeats: one connected UDP socket for each address of each
//! instance.
//!
//! One thread serves all sockets, each with its own task. A request goes to every last known
//! address of every name at once, so that neither a look-up nor a lost network costs time.
//!
//! The [detector](crate::failover::detect) decides whom to probe and when an instance is dead. This
//! module only reports what comes back: a heartbeat, or a refusal. A connected socket gets a
//! refusal when the host is up and the process is gone, so a crash shows long before a timeout
//! would.

mod address_probe;
mod reachability;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use outrigger_net::internals::Resolver;
use outrigger_node::Error;
use outrigger_wal::InstanceId;
use parking_lot::Mutex;
use tokio::sync::mpsc::{Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};

use self::address_probe::AddressProbe;
use self::reachability::{DialQueue, Reachability};
use crate::admin::HeartbeatSecret;
use crate::coordinator::Input;
use crate::daemon::heartbeat_auth::HeartbeatKey;
use crate::failover::heartbeat::{DATAGRAM_BYTES, HeartbeatRequest};

/// Requests that may wait for one socket. Further ones are dropped, as the network might do.
const MAX_QUEUED_REQUESTS: usize = 4;

/// Receives the events for the coordinator.
type EventSink = Arc<dyn Fn(Input) + Send + Sync>;

/// The heartbeat keys of the instances, under TLS.
type InstanceKeys = Arc<Mutex<BTreeMap<InstanceId, Arc<HeartbeatKey>>>>;

/// The thread that sends heartbeat requests. It exits when this is dropped.
pub(crate) struct HeartbeatProber {
    requests: UnboundedSender<ProbeRequest>,
    keys: Option<InstanceKeys>,
}

struct ProbeRequest {
    addresses: Vec<String>,
    ping: HeartbeatRequest,
}

/// One address at which an instance is probed.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Target {
    /// The address as it is configured, `host:port`.
    name: String,
    /// One of its IP addresses; `None` if none is known.
    resolved: Option<SocketAddr>,
}

/// An instance that is being probed.
struct ProbedInstance {
    addresses: Vec<Target>,
    /// One queue for each address.
    senders: Vec<Sender<[u8; DATAGRAM_BYTES]>>,
}

impl HeartbeatProber {
    /// Starts the thread, which sends from `source`, or from any address if there is none or it is
    /// unspecified. `on_event` receives heartbeats and refusals on that thread and must not block.
    /// With `is_signed`, only instances with a known key are heard.
    ///
    /// # Errors
    /// No thread or no network is available.
    pub(crate) fn start(
        source: Option<IpAddr>,
        is_signed: bool,
        on_event: impl Fn(Input) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let runtime = outrigger_node::internals::build_runtime()?;
        let (requests, queue) = unbounded_channel();
        let source = source.filter(|source| !source.is_unspecified());
        let keys = is_signed.then(InstanceKeys::default);
        let context = ProbeContext {
            source,
            on_event: Arc::new(on_event),
            keys: keys.clone(),
            dial_queue: DialQueue::default(),
        };
        let task = ProberTask { context, instances: BTreeMap::new() };

        outrigger_node::internals::spawn_thread("probe", move || {
            runtime.block_on(task.run(queue));
            // A pending name resolution must not keep the thread alive.
            runtime.shutdown_background();
        })?;
        Ok(Self { requests, keys })
    }

    /// Sets the key that an instance has sent; later requests are signed with it.
    pub(crate) fn set_key(&self, instance: InstanceId, key: HeartbeatSecret) {
        if let Some(keys) = &self.keys {
            keys.lock().insert(instance, HeartbeatKey::new(key));
        }
    }

    /// Sends a request to an instance at these addresses (`host:port`).
    pub(crate) fn probe(&self, addresses: Vec<String>, ping: &HeartbeatRequest) {
        if self.requests.send(ProbeRequest { addresses, ping: *ping }).is_err() {
            tracing::error!(
                "the heartbeat thread has exited, so failures are no longer detected; \
                 restart the coordinator"
            );
        }
    }
}

/// The task that hands each request to the probes of its instance.
struct ProberTask {
    context: ProbeContext,
    instances: BTreeMap<InstanceId, ProbedInstance>,
}

impl ProberTask {
    async fn run(mut self, mut queue: UnboundedReceiver<ProbeRequest>) {
        while let Some(ProbeRequest { addresses, ping }) = queue.recv().await {
            let probed = self.instance(ping.to, targets(addresses));
            for sender in &probed.senders {
                if sender.try_send(ping.encode()).is_err() {
                    tracing::debug!(
                        to = %ping.to,
                        "dropped a heartbeat request, because earlier ones are still waiting"
                    );
                }
            }
        }
    }

    /// Returns the probes of an instance. They are started anew if its addresses have changed.
    fn instance(&mut self, instance: InstanceId, addresses: Vec<Target>) -> &ProbedInstance {
        if self.instances.get(&instance).is_some_and(|probed| probed.addresses != addresses) {
            self.instances.remove(&instance);

            // What was reported about the old addresses no longer holds.
            (self.context.on_event)(Input::UnreachableAddresses {
                instance,
                addresses: Vec::new(),
            });
        }
        self.instances.entry(instance).or_insert_with(|| self.context.start(instance, addresses))
    }
}

/// What the probes of all instances share.
struct ProbeContext {
    source: Option<IpAddr>,
    on_event: EventSink,
    keys: Option<InstanceKeys>,
    dial_queue: DialQueue,
}

impl ProbeContext {
    /// Starts a task for each address of an instance.
    fn start(&self, instance: InstanceId, addresses: Vec<Target>) -> ProbedInstance {
        let reachability =
            Reachability::new(instance, addresses.clone(), Arc::clone(&self.on_event));
        let senders = (0..addresses.len()).map(|index| self.spawn(&reachability, index)).collect();
        ProbedInstance { addresses, senders }
    }

    /// Starts the task for one address. It ends when the returned sender is dropped.
    fn spawn(
        &self,
        reachability: &Arc<Reachability>,
        index: usize,
    ) -> Sender<[u8; DATAGRAM_BYTES]> {
        let (sender, queue) = channel(MAX_QUEUED_REQUESTS);
        let udp =
            AddressProbe::new(Arc::clone(reachability), index, self.source, self.keys.clone());
        let tcp = Arc::clone(reachability).dial(index, self.dial_queue.clone());

        tokio::spawn(async {
            tokio::select! {
                () = udp.run(queue) => {}
                () = tcp => {}
            }
        });
        sender
    }
}

/// Returns one target for each known IP address of these names. It waits for no look-up.
fn targets(names: Vec<String>) -> Vec<Target> {
    let mut targets = Vec::new();
    for name in names {
        let mut known = Resolver::system().last_known(&name).unwrap_or_default();
        if Resolver::system().is_retired(&name) {
            known.clear();
        }

        // A name service may rotate its answers, which must not look like a change of addresses.
        known.sort_unstable();
        for resolved in &known {
            targets.push(Target { name: name.clone(), resolved: Some(*resolved) });
        }

        // A name without an IP address is kept, so that it is reported as silent.
        if known.is_empty() {
            targets.push(Target { name, resolved: None });
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket as Plain};
    use std::sync::mpsc;
    use std::time::Duration;

    use crate::failover::heartbeat::Heartbeat;
    use outrigger_replica::Identity;
    use outrigger_wal::{ClusterId, LogId, ShardId};

    use super::*;
    use crate::daemon::heartbeat_auth::{self, HeartbeatKeyring, SIGNED_BYTES};
    use crate::daemon::heartbeat_responder::HeartbeatResponder;

    const A: InstanceId = InstanceId(3);
    const SHARD: ShardId = ShardId(2);
    const CLUSTER: ClusterId = ClusterId(1);

    fn identity(cluster: ClusterId) -> Identity {
        Identity { cluster, shard: SHARD, instance: A, log: LogId(4), segment_bytes: 1 << 20 }
    }

    fn start_unsigned() -> (HeartbeatProber, mpsc::Receiver<Input>) {
        start(false)
    }

    fn start_signed() -> (HeartbeatProber, mpsc::Receiver<Input>) {
        start(true)
    }

    fn start(is_signed: bool) -> (HeartbeatProber, mpsc::Receiver<Input>) {
        let (inputs, received) = mpsc::channel();
        let inputs = Mutex::new(inputs);
        let callback = move |event| {
            inputs.lock().send(event).ok();
        };
        (
            HeartbeatProber::start(Some(IpAddr::from(Ipv4Addr::LOCALHOST)), is_signed, callback)
                .unwrap(),
            received,
        )
    }

    fn ping(counter: u64) -> HeartbeatRequest {
        HeartbeatRequest {
            cluster: CLUSTER,
            shard: SHARD,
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
        let address = unused_address();
        let responder = HeartbeatResponder::start(
            &[&address],
            identity(CLUSTER),
            7,
            None,
            Arc::default(),
            None,
        )
        .unwrap();
        let (prober, received) = start_unsigned();
        prober.probe(vec![address.clone()], &ping(1));

        let Input::Heartbeat { from, heartbeat } = received.recv().unwrap() else { panic!() };
        assert_eq!((from, heartbeat.incarnation, heartbeat.counter), (A, 7, 1));
        drop(responder);
        prober.probe(vec![address], &ping(2));
        assert!(matches!(received.recv().unwrap(), Input::ConnectionRefused { instance: A }));
    }

    #[test]
    fn one_answering_address_suffices_and_silent_ones_are_reported() {
        let address = unused_address();
        let _responder = HeartbeatResponder::start(
            &[&address],
            identity(CLUSTER),
            7,
            None,
            Arc::default(),
            None,
        )
        .unwrap();
        let (prober, received) = start_unsigned();

        // One refuses, the other does not resolve.
        let silent = vec![unused_address(), "no.such.host.invalid:1".to_owned()];
        let addresses = [silent.clone(), vec![address]].concat();
        let mut counter = 0;
        let mut beats = 0;
        let reported = loop {
            // Each request waits for the last answer, because a slow responder counts as silent.
            if beats == counter {
                counter += 1;
                prober.probe(addresses.clone(), &ping(counter));
            }

            match received.recv_timeout(Duration::from_secs(60)).unwrap() {
                Input::Heartbeat { heartbeat, .. } if heartbeat.incarnation == 7 => beats += 1,
                Input::UnreachableAddresses { instance: A, addresses: reported }
                    if reported.len() == silent.len() =>
                {
                    break reported;
                }
                Input::ConnectionRefused { .. } => panic!("the instance is alive"),
                _ => {}
            }
        };
        assert_eq!(reported, silent);
        assert!(beats > 0);
    }

    #[test]
    fn one_request_reaches_every_last_known_address_of_a_name() {
        let first = Plain::bind("127.0.0.2:0").unwrap();
        let port = first.local_addr().unwrap().port();
        let sockets = [first, Plain::bind(("127.0.0.3", port)).unwrap()];
        let ips = sockets.iter().map(|socket| socket.local_addr().unwrap().ip());
        Resolver::system().remember("two.invalid", ips.collect());

        let (prober, _heard) = start_unsigned();
        prober.probe(vec![format!("two.invalid:{port}")], &ping(1));
        for socket in sockets {
            socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            assert_eq!(socket.recv(&mut [0; SIGNED_BYTES]).unwrap(), DATAGRAM_BYTES);
        }
    }

    #[test]
    fn with_tls_only_requests_signed_with_a_known_key_are_answered() {
        let address = unused_address();
        let (prober, received) = start_signed();
        let prober = Arc::new(prober);

        // Replaces the TLS connection over which keys are sent.
        let coordinator = Arc::downgrade(&prober);
        let (key_sender, sent_keys) = mpsc::channel();
        let callback = move |key| {
            key_sender.send(key).ok();
            let Some(prober) = coordinator.upgrade() else { return false };
            prober.set_key(A, key);
            true
        };
        let keyring = HeartbeatKeyring::start(callback).unwrap();
        let _responder = HeartbeatResponder::start(
            &[&address],
            identity(CLUSTER),
            7,
            None,
            Arc::default(),
            Some(keyring),
        )
        .unwrap();

        prober.probe(vec![address.clone()], &ping(1));
        let key = sent_keys.recv().unwrap();

        // The first request only triggered the key; the later ones are answered.
        let mut counter = 1;
        let beat = loop {
            counter += 1;
            prober.probe(vec![address.clone()], &ping(counter));
            if let Ok(Input::Heartbeat { heartbeat: beat, .. }) =
                received.recv_timeout(Duration::from_millis(50))
            {
                break beat;
            }
        };
        assert_eq!(beat.incarnation, 7);

        // A stranger sends an unsigned request and a replayed one. Only new requests under the key
        // are answered.
        let stranger = Plain::bind("127.0.0.1:0").unwrap();
        stranger.connect(&address).unwrap();
        stranger.send(&ping(70).encode()).unwrap();
        let signer = HeartbeatKey::new(key);
        let last = signer.sign(heartbeat_auth::Direction::Request, &ping(71).encode(), 1_000_000);
        stranger.send(&last).unwrap();
        stranger.send(&last).unwrap();
        stranger
            .send(&signer.sign(heartbeat_auth::Direction::Request, &ping(72).encode(), 1_000_001))
            .unwrap();

        let mut buffer = [0; 300];
        let counters = [71, 72].map(|_| {
            let len = stranger.recv(&mut buffer).unwrap();
            let (payload, _) = HeartbeatKey::new(key)
                .verify(heartbeat_auth::Direction::Response, &buffer[..len])
                .unwrap();
            Heartbeat::decode(payload).unwrap().counter
        });
        assert_eq!(counters, [71, 72]);
    }
}
