//! Connections between instances and the coordinator, driven as the server's
//! `process::coordinator_client` does.
//!
//! An instance tries the coordinators in turn until one accepts it. It handles only messages of its
//! current connection. It repeats the report of a truncation on each new connection until the next
//! epoch begins. The replica core decides on requests, the coordinator on responses.

use bytes::Bytes;
use outrigger_cluster::detect::DiskVerdict;
use outrigger_net::handshake::{LocalIdentity, check_welcome};
use outrigger_net::heartbeat::HeartbeatRequest;
use outrigger_net::message::{Capabilities, Envelope, History, Message, Role, SessionId};
use outrigger_net::rpc::{Encoding, Service};
use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::core::{Input, LinkId, SwitchoverRequest};
use outrigger_wal::{Epoch, InstanceId};

use super::ClusterSim;
use super::event::{CoordinatorInput, Event, NodeInput};
use super::plan::Bug;
use crate::shard_sim::network::{Endpoint, Packet};
use crate::shard_sim::queue::Life;

/// The first link number of these connections. Instances have odd numbers, coordinators even ones.
const FIRST_LINK: u64 = 1 << 40;
/// How long a coordinator may take to answer `Hello`, in microseconds.
const HANDSHAKE_TIMEOUT_MICROS: u64 = 1_000_000;
/// How long a connection may be silent, in microseconds. The coordinator sends a message every 500
/// ms.
const MAX_SILENCE_MICROS: u64 = 2_000_000;

/// An instance's connection to the coordinator.
#[derive(Debug, Default)]
pub(super) struct CoordinatorLink {
    link: Option<LinkId>,
    hello: Option<(Envelope, Message)>,
    pub(super) is_open: bool,
    since: u64,
    last_received: u64,
    /// The coordinator to try next.
    next_coordinator: usize,
    version: outrigger_net::shard_config::ConfigVersion,
    coordinator_epoch: u64,
    /// The highest coordinator epoch that is durable.
    pub(super) durable_coordinator_epoch: u64,
    last_op: u64,
    truncation_report: Option<(Epoch, Message)>,
}

pub(super) const fn is_coordinator_link(link: LinkId) -> bool {
    link.0 >= FIRST_LINK
}

impl ClusterSim {
    /// Connects an instance to the next coordinator, and closes a connection that is silent.
    pub(super) fn update_coordinator_link(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) || self.nodes[at].group == 0 {
            return;
        }
        let micros = self.rng.range(20_000..60_000);
        self.schedule_in(micros, Event::CoordinatorLinkCheck { at, life });
        if self.nodes[at].replica.clock.is_paused() {
            return;
        }
        let now = self.now.0;
        let connection = &self.nodes[at].coordinator_link;
        if let Some(link) = connection.link {
            let late = !connection.is_open
                && now.saturating_sub(connection.since) > HANDSHAKE_TIMEOUT_MICROS;
            let silent = connection.is_open
                && now.saturating_sub(connection.last_received) > MAX_SILENCE_MICROS;
            if late || silent {
                self.close_coordinator_link(at, link);
            } else if connection.is_open && now.saturating_sub(connection.since) > 500_000 {
                self.nodes[at].coordinator_link.since = now;
                self.send_to_coordinator(at, Epoch::NONE, Message::Keepalive);
            }
            return;
        }
        let coordinators = self.groups[0].members.clone();
        let turn = self.nodes[at].coordinator_link.next_coordinator;
        self.nodes[at].coordinator_link.next_coordinator += 1;
        let Some(to) = coordinators.get(turn % coordinators.len()).copied() else { return };
        let (here, there) = (self.nodes[at].host, self.nodes[to].host);
        if self.nodes[to].replica.process.is_none()
            || !self.can_reach(here, there)
            || !self.can_reach(there, here)
        {
            return;
        }
        let name = FIRST_LINK + 2 * self.new_id();
        let other = self.nodes[to].replica.life;
        let (link, theirs) = (LinkId(name + 1), LinkId(name));
        let ends = [
            Endpoint { node: at, life, link, closed: false },
            Endpoint { node: to, life: other, link: theirs, closed: false },
        ];
        self.network.connect(self.now, ends, &mut self.queue);
        let identity = self.nodes[at].replica.identity;
        let session = SessionId(self.rng.next_u64());
        // The accepted version survives a restart, so that a coordinator with an older catalog
        // learns about it.
        let accepted = self.nodes[at].replica.process.as_ref().map(|process| {
            let control = process.core.control();
            (control.version, control.coordinator_epoch)
        });
        let forgets = self.plan.bug == Some(Bug::ForgetVersion);
        let connection = &mut self.nodes[at].coordinator_link;
        if let Some((version, coordinator_epoch)) = accepted.filter(|_| !forgets) {
            connection.version = connection.version.max(version);
            connection.coordinator_epoch = connection.coordinator_epoch.max(coordinator_epoch);
        }
        let envelope = Envelope {
            cluster: identity.cluster,
            shard: identity.shard,
            epoch: Epoch::NONE,
            coordinator_epoch: connection.coordinator_epoch,
            version: connection.version,
            session,
        };
        let hello = Message::Hello {
            role: Role::Instance,
            from: identity.instance,
            to: InstanceId::default(),
            log: identity.log,
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        connection.link = Some(link);
        connection.hello = Some((envelope, hello.clone()));
        connection.is_open = false;
        connection.since = now;
        connection.last_received = now;
        self.send_packet(at, link, envelope, hello);
    }

    pub(super) fn send_packet(
        &mut self,
        at: usize,
        link: LinkId,
        envelope: Envelope,
        message: Message,
    ) {
        let life = self.nodes[at].replica.life;
        let Some((conn, side)) = self.network.find(at, life, link) else { return };
        let per_mille = self.network.conditions.encode_per_mille;
        match Packet::pack(envelope, message, &[], &mut self.network.rng, per_mille) {
            Ok(packet) => self.network.send(self.now, conn, side, packet, &mut self.queue),
            Err(text) => self.record_violation(text),
        }
    }

    /// Sends a message to the coordinator. Without a connection the message is dropped, because the
    /// core repeats it.
    pub(super) fn send_to_coordinator(&mut self, at: usize, epoch: Epoch, message: Message) {
        let connection = &self.nodes[at].coordinator_link;
        let (Some(link), Some((greeting, _)), true) =
            (connection.link, &connection.hello, connection.is_open)
        else {
            return;
        };
        // A report carries only the coordinator epoch that is durable.
        let is_report = matches!(message, Message::Report { .. });
        let coordinator_epoch = if is_report {
            connection.durable_coordinator_epoch
        } else {
            connection.coordinator_epoch
        };
        let envelope =
            Envelope { epoch, version: connection.version, coordinator_epoch, ..*greeting };
        self.send_packet(at, link, envelope, message);
    }

    pub(super) fn next_op(&mut self, at: usize) -> u64 {
        self.nodes[at].coordinator_link.last_op += 1;
        self.nodes[at].coordinator_link.last_op
    }

    /// Sends a report of the core, and remembers the report of a truncation.
    pub(super) fn send_report(&mut self, at: usize, epoch: Epoch, message: Message) {
        if matches!(message, Message::Report { truncated_to: Some(_), .. }) {
            self.nodes[at].coordinator_link.truncation_report = Some((epoch, message.clone()));
        }
        self.send_to_coordinator(at, epoch, message);
    }

    pub(super) fn close_coordinator_link(&mut self, at: usize, link: LinkId) {
        let life = self.nodes[at].replica.life;
        if let Some((conn, side)) = self.network.find(at, life, link) {
            self.network.close(self.now, conn, side, &mut self.queue);
        }
        self.forget_coordinator_link(at, link);
    }

    fn forget_coordinator_link(&mut self, at: usize, link: LinkId) {
        let connection = &mut self.nodes[at].coordinator_link;
        if connection.link == Some(link) {
            connection.link = None;
            connection.is_open = false;
        }
    }

    pub(super) fn on_coordinator_link_closed(&mut self, at: usize, link: LinkId) {
        if link.0 % 2 == 1 {
            self.forget_coordinator_link(at, link);
        } else {
            self.step_coordinator(
                at,
                CoordinatorInput::Coordinator(outrigger_cluster::coordinator::Input::Closed(link)),
            );
        }
    }

    /// Handles a message on such a connection, at the coordinator or at the instance.
    pub(super) fn on_coordinator_message(&mut self, at: usize, link: LinkId, packet: Packet) {
        let Packet { envelope, message, .. } = packet;
        if link.0.is_multiple_of(2) {
            let frame = outrigger_cluster::coordinator::Input::Frame { link, envelope, message };
            return self.step_coordinator(at, CoordinatorInput::Coordinator(frame));
        }
        let now = self.now.0;
        let connection = &mut self.nodes[at].coordinator_link;
        let session = connection.hello.as_ref().map(|(sent, _)| sent.session);
        let ours = connection.link == Some(link) && session == Some(envelope.session);
        if !ours {
            return;
        }
        connection.last_received = now;
        let is_switchover = matches!(message, Message::Switchover { .. });
        match message {
            Message::Welcome { .. } => self.on_welcome(at, link, &envelope, &message),
            Message::Request { op, service, body } => {
                if service == Service::DiskVerdict
                    && let Ok(DiskVerdict(mirror)) = DiskVerdict::decode(&body)
                {
                    self.counts.count("verdicts on disks of mirrors");
                    return self.deliver(at, NodeInput::Core(Input::MirrorDiskFailed(mirror)));
                }
                let request = HeartbeatRequest::decode(&body).ok();
                let beat = request.and_then(|request| self.open_heartbeat(at, &request));
                if let Some(beat) = beat {
                    self.counts.count("heartbeats over connections");
                    let body = Bytes::copy_from_slice(&beat.encode());
                    self.send_to_coordinator(at, Epoch::NONE, Message::Response { op, body });
                }
            }
            Message::ConfigUpdate { config: Some(config), .. }
            | Message::CompareAndSwapResult { current: config, .. } => {
                self.on_config(at, &envelope, config)
            }
            Message::Switchover { to, timeout_millis: at_most_millis }
            | Message::StepDown { to, timeout_millis: at_most_millis } => {
                let request = SwitchoverRequest {
                    to,
                    max_pause_millis: at_most_millis,
                    epoch: envelope.epoch,
                    version: envelope.version,
                    coordinator_epoch: envelope.coordinator_epoch,
                };
                let (command, repeated) = if is_switchover {
                    (Input::Switchover(request), Event::Switchover { at, request })
                } else {
                    (Input::StepDown(request), Event::StepDown { at, request })
                };
                if self.faults.chance(300) && !self.healed {
                    self.counts.count("late requests to instances");
                    let micros = self.faults.range(1_000..4_000_000);
                    self.schedule_in(micros, repeated);
                }
                self.step(at, command);
            }
            Message::Refuse { reason, text } => {
                self.trace(|| format!("the coordinator refuses p{at}: {reason:?}: {text}"));
                self.close_coordinator_link(at, link);
            }
            _ => {}
        }
    }

    fn on_welcome(&mut self, at: usize, link: LinkId, envelope: &Envelope, welcome: &Message) {
        let identity = self.nodes[at].replica.identity;
        let me = LocalIdentity {
            cluster: identity.cluster,
            shard: identity.shard,
            instance: identity.instance,
            log: identity.log,
            capabilities: Capabilities::CURRENT,
        };
        let connection = &mut self.nodes[at].coordinator_link;
        let Some((sent, hello)) = &connection.hello else { return };
        if check_welcome(&me, sent, hello, envelope, welcome).is_err() {
            return self.close_coordinator_link(at, link);
        }
        connection.is_open = true;
        let cut = connection.truncation_report.clone();
        let op = self.next_op(at);
        self.send_to_coordinator(at, Epoch::NONE, Message::ReadConfig { op });
        if let Some((epoch, report)) = cut {
            self.send_to_coordinator(at, epoch, report);
        }
    }

    fn on_config(&mut self, at: usize, envelope: &Envelope, config: ShardConfig) {
        let connection = &mut self.nodes[at].coordinator_link;
        connection.version = connection.version.max(config.version);
        connection.coordinator_epoch = connection.coordinator_epoch.max(envelope.coordinator_epoch);
        if connection
            .truncation_report
            .as_ref()
            .is_some_and(|(epoch, _)| epoch.number < config.epoch.number)
        {
            connection.truncation_report = None;
        }
        let (group, instance) = (self.nodes[at].group, self.nodes[at].replica.instance);
        let recorded = self.groups[group].config.as_ref();
        if config.primary == instance
            && recorded.is_some_and(|recorded| recorded.epoch.number > config.epoch.number)
        {
            self.counts.count_row(43);
        }
        let coordinator_epoch = envelope.coordinator_epoch;
        self.step(at, Input::Config { config, coordinator_epoch });
    }

    /// Delivers a message to a process.
    pub(super) fn deliver_packet(&mut self, at: usize, link: LinkId, packet: Packet) {
        if is_coordinator_link(link) {
            return self.deliver(at, NodeInput::CoordinatorMessage(link, packet));
        }
        let Packet { envelope, message, body } = packet;
        self.deliver(at, NodeInput::Core(Input::Frame { link, envelope, message, body }));
    }
}
