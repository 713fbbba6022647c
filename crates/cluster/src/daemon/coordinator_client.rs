//! An instance's client of the coordinator: one connection, re-established whenever it is lost.
//!
//! The coordinator is the replica's [`ConfigStore`]. The replica's reads, proposals and reports go
//! out over this connection, and each recorded configuration comes back over it. That is how a
//! mirror learns that it has been promoted. The instance dials the coordinator and the standby in
//! turn, and only the one that serves accepts it.
//!
//! No call waits. A message that cannot be sent is dropped, because the replica asks again. The
//! exception is the report of a truncation: the coordinator keeps reports only in memory until a
//! configuration records them, so it is repeated on each new connection while its epoch is current.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Encoding, Service, path_failover};
use outrigger_net::internals::{
    Dialer, LocalIdentity, Outbox, PathOptions, PeerEvent, TransportConfig, check_welcome, dial,
};
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, FrameLimits, History, Message, RefusalReason, Role,
    SessionId, ShardConfig, Tls, encode_frame,
};
use outrigger_replica::internals::AcceptedVersion;
use outrigger_replica::{ConfigSink, ConfigStore, Identity, LogReport, SwitchoverRequest};
use outrigger_wal::{Epoch, InstanceId, Lsn};
use parking_lot::Mutex;

use crate::admin::Request;
use crate::daemon::fingerprint_responder::FingerprintResponder;
use crate::daemon::heartbeat_responder::HeartbeatAnswers;
use crate::failover::detect::DiskVerdict;
use crate::fingerprints::FingerprintRequest;
use crate::placement::CATALOG;

/// A connection that delivers nothing for this long is abandoned. An idle coordinator sends a
/// keepalive every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for connecting to one address of a coordinator or its standby, and again for the TLS
/// handshake: the host may be far away. The next address is tried long before that.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns when an address is given up in favour of another one: after half a second of silence and
/// two round trips, provided that a serving coordinator answers at the other address.
fn path_options() -> PathOptions {
    PathOptions::default()
        .with_quiet(Duration::from_millis(200))
        .with_probe_timeout(Duration::from_millis(300))
        .with_retry_delay(Duration::from_millis(300))
}

/// The coordinator, as the configuration store of this instance.
pub(crate) struct CoordinatorClient {
    identity: Identity,
    state: Mutex<State>,
    heartbeats: OnceLock<HeartbeatAnswers>,
    fingerprints: OnceLock<FingerprintResponder>,
}

#[derive(Default)]
struct State {
    config_sink: Option<ConfigSink>,
    connection: Option<CoordinatorConnection>,
    /// The id of the last request.
    last_op: u64,
    /// The newest version of the configuration that the replica knows of.
    version: ConfigVersion,
    /// The version of the configuration that it holds, which its `Hello` names. This is lower if a
    /// primary has told it only the number of a newer one.
    held_version: ConfigVersion,
    /// The highest coordinator epoch that was seen.
    coordinator_epoch: u64,
    /// The coordinator epoch that was accepted durably. Reports carry this one.
    durable_coordinator_epoch: u64,
    truncation: Option<TruncationReport>,
    client_addresses: Vec<String>,
}

/// The report of a truncation, which is repeated on each new connection.
struct TruncationReport {
    epoch: Epoch,
    message: Message,
}

impl State {
    /// Returns the connection if the coordinator has accepted it.
    fn open_connection(&self) -> Option<&CoordinatorConnection> {
        self.connection.as_ref().filter(|connection| connection.is_open)
    }

    /// Sends the message that `message` builds from a new request id, if there is a connection.
    fn send(&mut self, epoch: Epoch, message: impl FnOnce(u64) -> Message) {
        self.last_op += 1;
        let Some(connection) = self.open_connection() else { return };

        let envelope = Envelope {
            epoch,
            version: self.version,
            coordinator_epoch: self.coordinator_epoch,
            ..connection.envelope
        };
        connection.send(&envelope, &message(self.last_op));
    }

    /// Sends a report. It proves that this replica follows a coordinator (S8), so it carries the
    /// coordinator epoch that was accepted durably, not the latest one received.
    fn send_report(&self, epoch: Epoch, report: &Message) {
        let Some(connection) = self.open_connection() else { return };

        let envelope = Envelope {
            epoch,
            version: self.version,
            coordinator_epoch: self.durable_coordinator_epoch,
            ..connection.envelope
        };
        connection.send(&envelope, report);
    }

    fn request_config(&mut self) {
        self.send(Epoch::NONE, |op| Message::ReadConfig { op });
    }

    fn send_client_addresses(&mut self) {
        let addresses = self.client_addresses.clone();
        if !addresses.is_empty()
            && let Ok(body) = (Request::Announce { addresses }).encode()
        {
            let service = Service::ClientAddress;
            self.send(Epoch::NONE, |op| Message::Request { op, service, body });
        }
    }
}

struct CoordinatorConnection {
    outbox: Outbox,
    /// The envelope of `hello`, from which those of later messages are derived.
    envelope: Envelope,
    hello: Message,
    /// Whether the coordinator has answered with a valid `Welcome`.
    is_open: bool,
}

impl CoordinatorConnection {
    fn send(&self, envelope: &Envelope, message: &Message) {
        match encode_frame(envelope, message) {
            Ok(head) => {
                if self.outbox.try_send(head, Vec::new()).is_err() {
                    tracing::debug!(
                        "dropped a message, because the coordinator is not reading from the \
                         connection"
                    );
                }
            }
            Err(error) => tracing::error!(
                %error,
                "a message to the coordinator is too large for a frame; it was not sent"
            ),
        }
    }
}

impl CoordinatorClient {
    /// Returns a client without a connection. It starts from the configuration version and the
    /// coordinator epoch that this instance has accepted. A coordinator with an older catalog must
    /// not count this replica as its follower (S8).
    pub(crate) fn new(identity: Identity, accepted: AcceptedVersion) -> Arc<Self> {
        let AcceptedVersion { version, held_version, coordinator_epoch } = accepted;
        let state = State {
            version,
            held_version,
            coordinator_epoch,
            durable_coordinator_epoch: coordinator_epoch,
            ..State::default()
        };
        Arc::new(Self {
            identity,
            state: Mutex::new(state),
            heartbeats: OnceLock::new(),
            fingerprints: OnceLock::new(),
        })
    }

    /// Answers the heartbeat requests that arrive over the connection from now on.
    pub(crate) fn answer_heartbeats(&self, answers: HeartbeatAnswers) {
        // There is only one responder in a process.
        drop(self.heartbeats.set(answers));
    }

    /// Answers the requests for fingerprints from now on.
    pub(crate) fn answer_fingerprints(&self, responder: FingerprintResponder) {
        drop(self.fingerprints.set(responder));
    }

    /// Keeps a connection to one of the coordinators until the dialer is dropped. Must be called
    /// within a tokio runtime.
    pub(crate) fn connect(
        self: &Arc<Self>,
        coordinators: Vec<String>,
        tls: Option<&Tls>,
    ) -> Dialer {
        let client = Arc::downgrade(self);
        let on_event = Arc::new(move |event| {
            if let Some(client) = Weak::upgrade(&client) {
                client.on_event(event);
            }
        });

        // A coordinator that is cut off is abandoned long before TCP would notice, so that the
        // instance soon hears from the next one.
        let failover = path_failover(path_options(), self.identity.cluster, CATALOG, tls.cloned());
        let settings = TransportConfig::default()
            .with_idle_timeout(IDLE_TIMEOUT)
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_tls(tls.cloned())
            .with_path_failover(Some(failover));
        dial(coordinators, settings, on_event)
    }

    /// Returns whether a coordinator has accepted this instance.
    pub(crate) fn is_connected(&self) -> bool {
        self.state.lock().open_connection().is_some()
    }

    /// Reports the client addresses of this instance, now and on every later connection.
    pub(crate) fn announce(&self, addresses: Vec<String>) {
        let state = &mut *self.state.lock();
        state.client_addresses = addresses;
        state.send_client_addresses();
    }

    fn on_event(self: &Arc<Self>, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, .. } => self.send_hello(outbox),
            PeerEvent::Frame { frame, .. } => self.on_message(&frame.envelope, frame.message),
            PeerEvent::Closed { error, .. } => {
                let reason = match error {
                    Some(error) => error.to_string(),
                    None => "it closed the connection".to_owned(),
                };
                tracing::info!(
                    why = %reason,
                    "lost the connection to the coordinator; reconnecting"
                );
                self.state.lock().connection = None;
            }
            PeerEvent::Unreachable { address, error } => {
                tracing::debug!(%address, %error, "the coordinator cannot be reached");
            }
            _ => {}
        }
    }

    fn send_hello(&self, outbox: Outbox) {
        let state = &mut *self.state.lock();
        let session = SessionId(outbox.id().0 ^ getrandom::u64().unwrap_or(0));
        let envelope = Envelope {
            cluster: self.identity.cluster,
            shard: self.identity.shard,
            epoch: Epoch::NONE,
            coordinator_epoch: state.coordinator_epoch,
            version: state.held_version,
            session,
        };

        let hello = Message::Hello {
            role: Role::Instance,
            from: self.identity.instance,
            to: InstanceId::default(),
            log: self.identity.log,
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };

        let connection = CoordinatorConnection { outbox, envelope, hello, is_open: false };
        connection.send(&envelope, &connection.hello);
        state.connection = Some(connection);
    }

    fn on_message(self: &Arc<Self>, envelope: &Envelope, message: Message) {
        match message {
            Message::Welcome { .. } => self.on_welcome(envelope, &message),
            Message::Request { service: Service::DiskVerdict, body, .. } => {
                self.on_disk_verdict(envelope, &body);
            }
            Message::Request { op, service: Service::Heartbeat, body } => {
                self.on_heartbeat_request(envelope, op, &body);
            }
            Message::Request { op, service: Service::Fingerprints, body } => {
                self.on_fingerprint_request(envelope, op, &body);
            }
            Message::ConfigUpdate { config: Some(config), .. }
            | Message::CompareAndSwapResult { current: config, .. } => {
                self.on_config(envelope, config);
            }
            Message::Switchover { to, timeout_millis } => {
                let request = switchover_request(envelope, to, timeout_millis);
                if let Some(sink) = self.config_sink(envelope) {
                    sink.request_switchover(request);
                }
            }
            Message::StepDown { to, timeout_millis } => {
                let request = switchover_request(envelope, to, timeout_millis);
                if let Some(sink) = self.config_sink(envelope) {
                    sink.request_step_down(request);
                }
            }
            // A standby answers like this whenever the instance looks for the coordinator.
            Message::Refuse { reason: RefusalReason::NotReady, .. } => self.disconnect(),
            Message::Refuse { reason, text } => {
                tracing::warn!(
                    ?reason, %text,
                    "the coordinator refused this instance, so it cannot serve; see `outrigger \
                     state -e`"
                );
                self.disconnect();
            }
            _ => {}
        }
    }

    /// Tells a primary that the coordinator has found the disk of its mirror to have failed.
    fn on_disk_verdict(&self, envelope: &Envelope, body: &Bytes) {
        if let Ok(DiskVerdict(mirror)) = DiskVerdict::decode(body)
            && let Some(sink) = self.config_sink(envelope)
        {
            sink.mirror_disk_failed(mirror);
        }
    }

    /// Answers a heartbeat request that has come over this connection instead of by UDP.
    fn on_heartbeat_request(&self, envelope: &Envelope, op: u64, request: &[u8]) {
        if self.is_for_this_connection(envelope)
            && let Some(answer) = self.heartbeats.get()
            && let Some(body) = answer(request)
        {
            self.state.lock().send(Epoch::NONE, |_| Message::Response { op, body });
        }
    }

    fn on_fingerprint_request(self: &Arc<Self>, envelope: &Envelope, op: u64, request: &Bytes) {
        if self.is_for_this_connection(envelope)
            && let Some(responder) = self.fingerprints.get()
            && let Ok(request) = FingerprintRequest::decode(request)
        {
            let client = Arc::clone(self);
            let envelope = *envelope;
            responder.respond(request, move |report| {
                // The next coordinator may use the same id for another request.
                if client.is_for_this_connection(&envelope)
                    && let Ok(body) = report.encode()
                {
                    client.state.lock().send(Epoch::NONE, |_| Message::Response { op, body });
                }
            });
        }
    }

    /// Returns the replica's configuration sink, if the message belongs to the current connection.
    fn config_sink(&self, envelope: &Envelope) -> Option<ConfigSink> {
        if !self.is_for_this_connection(envelope) {
            return None;
        }
        self.state.lock().config_sink.clone()
    }

    /// Completes the handshake, and tells the coordinator what it may not know.
    fn on_welcome(&self, envelope: &Envelope, welcome: &Message) {
        let state = &mut *self.state.lock();
        let Some(connection) = &mut state.connection else { return };
        let local = LocalIdentity {
            cluster: self.identity.cluster,
            shard: self.identity.shard,
            instance: self.identity.instance,
            log: self.identity.log,
            capabilities: Capabilities::CURRENT,
        };

        let CoordinatorConnection { envelope: sent, hello, .. } = &*connection;
        if let Err((reason, text)) = check_welcome(&local, sent, hello, envelope, welcome) {
            tracing::warn!(
                ?reason, %text,
                "the coordinator's answer does not match this instance; disconnecting"
            );
            connection.outbox.close();
            return;
        }

        connection.is_open = true;
        connection.outbox.open(FrameLimits::REQUESTS);
        let sent = Envelope { epoch: Epoch::NONE, ..connection.envelope };
        if let Ok(keepalive) = encode_frame(&sent, &Message::Keepalive) {
            connection.outbox.set_keepalive(keepalive);
        }

        tracing::info!("connected to the coordinator");
        state.send_client_addresses();
        state.request_config();
        if let Some(TruncationReport { epoch, message }) = &state.truncation {
            state.send_report(*epoch, message);
        }
    }

    /// Passes a recorded configuration on to the replica, which takes its role from it.
    fn on_config(&self, envelope: &Envelope, config: ShardConfig) {
        if !self.is_for_this_connection(envelope) {
            return;
        }

        let sink = {
            let mut state = self.state.lock();
            state.version = state.version.max(config.version);
            state.held_version = state.held_version.max(config.version);
            state.coordinator_epoch = state.coordinator_epoch.max(envelope.coordinator_epoch);

            // The report of a truncation is repeated only while its epoch is current.
            state.truncation.take_if(|report| report.epoch.number < config.epoch.number);
            state.config_sink.clone()
        };
        if let Some(sink) = sink {
            sink.config_recorded(config, envelope.coordinator_epoch);
        }
    }

    /// Returns whether a message is for this shard and belongs to the current connection.
    fn is_for_this_connection(&self, envelope: &Envelope) -> bool {
        let state = self.state.lock();
        let session = state.connection.as_ref().map(|connection| connection.envelope.session);
        envelope.cluster == self.identity.cluster
            && envelope.shard == self.identity.shard
            && session == Some(envelope.session)
    }

    fn disconnect(&self) {
        if let Some(connection) = &self.state.lock().connection {
            connection.outbox.close();
        }
    }
}

const fn switchover_request(
    envelope: &Envelope,
    to: InstanceId,
    max_pause_millis: u64,
) -> SwitchoverRequest {
    SwitchoverRequest {
        to,
        max_pause: Duration::from_millis(max_pause_millis),
        epoch: envelope.epoch,
        version: envelope.version,
        coordinator_epoch: envelope.coordinator_epoch,
    }
}

impl ConfigStore for CoordinatorClient {
    fn attach(&self, sink: ConfigSink) {
        let mut state = self.state.lock();
        state.config_sink = Some(sink);
        state.request_config();
    }

    fn read(&self) {
        self.state.lock().request_config();
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        // The envelope names the accepted version, not the proposed one.
        self.state.lock().send(Epoch::NONE, |op| Message::CompareAndSwap {
            op,
            expected: seen,
            new,
        });
    }

    fn report_coordinator_epoch(&self, coordinator_epoch: u64) {
        self.state.lock().durable_coordinator_epoch = coordinator_epoch;
    }

    fn report(&self, report: LogReport) {
        let LogReport { epoch, log_epoch, durable, commit, applied, truncated_at, .. } = report;
        let message =
            Message::Report { log_epoch, durable, commit, applied, truncated_to: truncated_at };

        let mut state = self.state.lock();
        if truncated_at.is_some() {
            state.truncation = Some(TruncationReport { epoch, message: message.clone() });
        }
        state.send_report(epoch, &message);
    }

    fn report_step_down(&self, epoch: Epoch, at: Lsn) {
        self.state.lock().send(epoch, |_| Message::SteppedDown { epoch, at });
    }

    fn report_switchover_failed(&self, to: InstanceId, reason: &str) {
        tracing::info!(%to, why = %reason, "the switchover did not take place");
    }
}
