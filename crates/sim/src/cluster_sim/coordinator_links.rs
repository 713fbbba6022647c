//! Connections between instances and the coordinator, driven as the process of an instance does.
//!
//! An instance tries the coordinators in turn until one accepts it. It handles only messages of its
//! current connection. It repeats the report of a truncation on each new connection until the next
//! epoch begins. The replica core decides on requests, the coordinator on responses.

use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::{DiskVerdict, FingerprintRequest, HeartbeatRequest};
use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::internals::{LocalIdentity, check_welcome};
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, History, Message, Role, SessionId, ShardConfig,
};
use outrigger_replica::internals::{Action, ControlFile, Input, LinkId};
use outrigger_replica::{Identity, SwitchoverRequest};
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros};

use super::{CATALOG_NODES, ClusterSim};
use crate::world::{FIRST_CONTROL_LINK, Packet, instance};

/// How long a coordinator may take to answer `Hello`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// Both ends send a message at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// What an instance knows of the coordinator. It outlives the connections.
#[derive(Default)]
pub(super) struct CoordinatorLink {
    connection: Option<Connection>,
    attempts: usize,
    version: ConfigVersion,
    coordinator_epoch: u64,
    /// The highest coordinator epoch that is durable.
    durable_coordinator_epoch: u64,
    truncation_report: Option<(Epoch, Message)>,
}

struct Connection {
    link: LinkId,
    envelope: Envelope,
    hello: Message,
    is_open: bool,
    /// When the instance sent `Hello` or its last `Keepalive`.
    last_sent: Micros,
    last_received: Micros,
    /// How much of the committed log the replica held at its first report, and when that was.
    first_report: Option<(Lsn, Micros)>,
}

impl ClusterSim {
    fn link_of(&mut self, node: usize) -> &mut CoordinatorLink {
        &mut self.control.instances[node].coordinator_link
    }

    /// Periodically connects an instance to the next coordinator, or closes a silent connection.
    pub(super) fn update_coordinator_link(&mut self, node: usize) {
        let now = self.now;
        let delay = self.rng.micros(20_000..60_000);
        let process = self.process_id(node);
        self.after_if_alive(delay, process, move |world| world.update_coordinator_link(node));

        if self.is_paused(node) {
            return;
        }
        let Some(connection) = &mut self.link_of(node).connection else {
            return self.dial_coordinator(node);
        };

        let Connection { link, is_open, last_sent, last_received, .. } = *connection;
        let has_timed_out = if is_open {
            now.since(last_received) > MAX_SILENCE
        } else {
            now.since(last_sent) > HANDSHAKE_TIMEOUT
        };

        if has_timed_out {
            self.close_coordinator_link(node, link);
        } else if is_open && now.since(last_sent) > KEEPALIVE_INTERVAL {
            connection.last_sent = now;
            self.send_to_coordinator(node, Epoch::NONE, Message::Keepalive);
        }
    }

    fn dial_coordinator(&mut self, node: usize) {
        let coordinator = self.link_of(node).attempts % CATALOG_NODES.len();
        self.link_of(node).attempts += 1;
        let Some(control) = self.core(node).map(|core| core.control()) else { return };
        if self.core(coordinator).is_none() || !self.can_connect(node, coordinator) {
            return;
        }

        let held_version = control.config.as_ref().map(|config| config.version).unwrap_or_default();

        // The accepted version survives a restart, so that a coordinator with an older catalog
        // learns about it.
        let ControlFile { version, coordinator_epoch, .. } = *control;
        self.link_of(node).learn(version, coordinator_epoch);

        let link = LinkId(FIRST_CONTROL_LINK.0 + self.control.new_id());
        self.connect(node, link, coordinator, link);
        let Identity { cluster, shard, instance, log, .. } = self.nodes[node].identity;
        let CoordinatorLink { version, coordinator_epoch, .. } = *self.link_of(node);
        let version = version.min(held_version);
        let session = SessionId(self.rng.next_u64());
        let epoch = Epoch::NONE;
        let envelope = Envelope { cluster, shard, epoch, coordinator_epoch, version, session };

        let hello = Message::Hello {
            role: Role::Instance,
            from: instance,
            to: InstanceId::default(),
            log,
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        self.send(node, link, envelope, hello.clone(), &[]);

        let last_sent = self.now;
        let last_received = self.now;
        self.link_of(node).connection = Some(Connection {
            link,
            envelope,
            hello,
            is_open: false,
            last_sent,
            last_received,
            first_report: None,
        });
    }

    /// Sends the request of a replica core to the coordinator.
    pub(super) fn forward_to_coordinator(&mut self, node: usize, request: Action) {
        let op = self.control.new_id();
        let (epoch, message) = match request {
            Action::SwapConfig { expected, new } => {
                let recorded = &self.shard_of(node).config;
                let removes = new.epoch == recorded.epoch
                    && recorded.members().any(|replica| !new.is_member(replica));
                let is_open = self
                    .link_of(node)
                    .connection
                    .as_ref()
                    .is_some_and(|connection| connection.is_open);
                if removes && !is_open {
                    self.stats.blocked_removals += 1;
                }
                (Epoch::NONE, Message::CompareAndSwap { op, expected, new })
            }
            Action::Report {
                epoch,
                log_epoch,
                durable,
                commit,
                applied,
                truncated_at,
                coordinator_epoch,
            } => {
                self.note_reported_log(node);

                let report = Message::Report {
                    log_epoch,
                    durable,
                    commit,
                    applied,
                    truncated_to: truncated_at,
                };
                self.link_of(node).durable_coordinator_epoch = coordinator_epoch;
                if truncated_at.is_some() {
                    self.link_of(node).truncation_report = Some((epoch, report.clone()));
                }
                (epoch, report)
            }
            Action::SteppedDown { epoch, at } => (epoch, Message::SteppedDown { epoch, at }),
            _ => (Epoch::NONE, Message::ReadConfig { op }),
        };
        self.send_to_coordinator(node, epoch, message);
    }

    fn note_reported_log(&mut self, node: usize) {
        let shadow = &self.nodes[node].shadow;
        let held = self.shard_of(node).checker.committed_prefix(shadow, shadow.durable);
        let now = self.now;
        if let Some(Connection { is_open: true, first_report, .. }) =
            &mut self.link_of(node).connection
        {
            first_report.get_or_insert((held, now));
        }
    }

    /// Returns a lower bound for the committed log that a replica holds, if it has reported that to
    /// its coordinator and is still connected.
    pub(super) fn reported_log(&self, node: usize) -> Option<Lsn> {
        let connection = self.control.instances[node].coordinator_link.connection.as_ref()?;
        let (held, reported_at) = connection.first_report?;
        let coordinator = self.serving_coordinator()?;
        let is_heard = self.now.since(reported_at) > MAX_SILENCE
            && self.now.since(connection.last_received) < KEEPALIVE_INTERVAL
            && self.can_connect(node, coordinator)
            && self.can_connect(coordinator, node)
            && !self.is_paused(node);
        is_heard.then_some(held)
    }

    /// Without an open connection the message is dropped, because the core repeats it.
    fn send_to_coordinator(&mut self, node: usize, epoch: Epoch, message: Message) {
        let known = self.link_of(node);
        let Some(Connection { link, envelope, is_open: true, .. }) = known.connection else {
            return;
        };

        let coordinator_epoch = match message {
            Message::Report { .. } => known.durable_coordinator_epoch,
            _ => known.coordinator_epoch,
        };
        let envelope = Envelope { epoch, version: known.version, coordinator_epoch, ..envelope };
        self.send(node, link, envelope, message, &[]);
    }

    pub(super) fn close_coordinator_link(&mut self, node: usize, link: LinkId) {
        self.hang_up(node, link);
        self.link_of(node).connection.take_if(|connection| connection.link == link);
    }

    pub(super) fn on_coordinator_message(&mut self, node: usize, link: LinkId, packet: Packet) {
        let now = self.now;
        let Packet { envelope, message, .. } = packet;
        let Some(connection) = &mut self.link_of(node).connection else { return };
        if connection.link != link || connection.envelope.session != envelope.session {
            return;
        }

        connection.last_received = now;
        let request = |to, max_pause_millis| {
            let Envelope { epoch, version, coordinator_epoch, .. } = envelope;
            SwitchoverRequest {
                to,
                max_pause: Duration::from_millis(max_pause_millis),
                epoch,
                version,
                coordinator_epoch,
            }
        };

        match message {
            Message::Welcome { .. } => self.on_welcome(node, link, &envelope, &message),
            Message::Request { op, service, body } => {
                if service == Service::DiskVerdict
                    && let Ok(DiskVerdict(mirror)) = DiskVerdict::decode(&body)
                {
                    self.stats.disk_verdicts += 1;
                    self.deliver(node, Input::MirrorDiskFailed(mirror));
                } else if service == Service::Fingerprints
                    && let Ok(request) = FingerprintRequest::decode(&body)
                    && let Ok(body) = self.answer_fingerprint_request(node, request).encode()
                {
                    self.send_to_coordinator(node, Epoch::NONE, Message::Response { op, body });
                } else if let Ok(request) = HeartbeatRequest::decode(&body) {
                    self.stats.stream_heartbeats += 1;
                    let body = Bytes::copy_from_slice(&self.heartbeat(node, &request).encode());
                    self.send_to_coordinator(node, Epoch::NONE, Message::Response { op, body });
                }
            }
            Message::ConfigUpdate { config: Some(config), .. }
            | Message::CompareAndSwapResult { current: config, .. } => {
                self.on_config(node, envelope.coordinator_epoch, config);
            }
            Message::Switchover { to, timeout_millis } => {
                self.deliver_and_repeat(node, Input::Switchover(request(to, timeout_millis)));
            }
            Message::StepDown { to, timeout_millis } => {
                self.deliver_and_repeat(node, Input::StepDown(request(to, timeout_millis)));
            }
            Message::Refuse { reason, text } => {
                self.trace(|| format!("the coordinator refuses n{node}: {reason:?}: {text}"));
                self.close_coordinator_link(node, link);
            }
            _ => {}
        }
    }

    /// Delivers a request, and sometimes again much later, even to the next process.
    fn deliver_and_repeat(&mut self, node: usize, request: Input) {
        if self.happens(300) {
            self.stats.late_orders += 1;
            let delay = self.faults.micros(1_000..4_000_000);
            let late = request.clone();
            self.after(delay, move |world| world.deliver(node, late));
        }
        self.deliver(node, request);
    }

    fn on_welcome(&mut self, node: usize, link: LinkId, envelope: &Envelope, welcome: &Message) {
        let Identity { cluster, shard, instance, log, .. } = self.nodes[node].identity;
        let own =
            LocalIdentity { cluster, shard, instance, log, capabilities: Capabilities::CURRENT };
        let Some(connection) = &mut self.link_of(node).connection else { return };
        if check_welcome(&own, &connection.envelope, &connection.hello, envelope, welcome).is_err()
        {
            return self.close_coordinator_link(node, link);
        }

        connection.is_open = true;
        self.forward_to_coordinator(node, Action::ReadConfig);
        if let Some((epoch, report)) = self.link_of(node).truncation_report.clone() {
            self.send_to_coordinator(node, epoch, report);
        }
    }

    fn on_config(&mut self, node: usize, coordinator_epoch: u64, config: ShardConfig) {
        let known = self.link_of(node);
        known.learn(config.version, coordinator_epoch);
        known.truncation_report.take_if(|(epoch, _)| epoch.number < config.epoch.number);

        let is_late = self.shard_of(node).config.epoch.number > config.epoch.number;
        if is_late && config.primary == instance(node) {
            self.stats.late_promotions += 1;
        }
        self.deliver(node, Input::Config { config, coordinator_epoch });
    }
}

impl CoordinatorLink {
    fn learn(&mut self, version: ConfigVersion, coordinator_epoch: u64) {
        self.version = self.version.max(version);
        self.coordinator_epoch = self.coordinator_epoch.max(coordinator_epoch);
    }
}
