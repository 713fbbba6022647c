//! The event loop of a coordinator process: it steps the coordinator and carries out its actions.
//!
//! Events are handled in the order in which they arrive, and nothing here waits for the disk or the
//! network. While its own replica of the catalog is not primary, the process accepts one request
//! only: to become the coordinator. Requests for routes wait until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Call, ConnectionHandle, ConnectionHandler, Naming, Reply};
use outrigger_net::internals::{
    ConnectionId, ExpectedPeers, LocalIdentity, MAX_NAME_BYTES, PeerIdentity, check_hello, naming,
};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_node::internals::{HANG_LIMIT, PrimarySilence, ReplicaHost, VoterClient};
use outrigger_replica::internals::{LinkId, StreamState, StreamStatus};
use outrigger_replica::{Replica, StateStore, Status};
use outrigger_wal::{DiskError, Epoch, LogId, Lsn, Micros};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::agent_connections::AgentConnections;
use super::event_log::EventLog;
use super::event_queue::{Batch, EventQueue};
use crate::admin::{Answer, CertificateReport, Notice, Request};
use crate::archive::ClusterArchive;
use crate::catalog::{Catalog, Ticket};
use crate::client::routes::RoutesPublisher;
use crate::coordinator::{
    Action, CATALOG, Coordinator, CoordinatorIdentity, Event as CoordinatorEvent, Input,
};
use crate::daemon::EVENT_TARGET;
use crate::daemon::heartbeat_prober::HeartbeatProber;
use crate::daemon::monitoring::{ClusterReport, HISTORY_ENTRIES, ReplicaReporter};
use crate::service::partition_map_writer::MapRequest;
use crate::service::routing_table::RoutingTablePublisher;

/// Time between two checks of the replica.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two searches for events that nothing has announced, for each instance. A search
/// visits all instances, so this keeps its share of the processor the same in every cluster.
const REPORT_PAUSE: Duration = Duration::from_micros(500);
/// Time in which events gather before the next batch, for each instance. To wake up for each
/// heartbeat would cost a large cluster more than to handle it. The limit is well below what the
/// detector takes for a stall of the coordinator.
const GATHERING_TIME: Duration = Duration::from_micros(5);
const MAX_GATHERING_TIME: Duration = Duration::from_millis(10);
/// Time in which an event gets its cause, and reaches the history and the agents.
const LAST_EVENTS_TIME: Duration = Duration::from_millis(500);

/// An event in the loop's queue.
pub(super) enum LoopEvent {
    /// For the coordinator's step function.
    Coordinator(Input),
    /// A message and its sender. The connection holds its share of the receive window, so no client
    /// can fill the queue.
    Message(ConnectionHandle, Envelope, Message),
    /// The agent of this host has reported the state of its certificate files.
    Certificate(String, CertificateReport),
    /// The standby cannot continue from its log; the text says why.
    StandbyCannotFollow(String),
    /// A connection has closed.
    Disconnected(ConnectionId),
    /// The voters say that this process is no replica of the catalog; the text says what to do.
    NotACatalogReplica(String),
    /// An activation has ended, with this answer.
    Activated(Reply<Request>, Answer),
    /// The service replaces the partition map.
    PartitionMap(MapRequest),
}

/// Puts messages from the network into the queue.
pub(super) struct NetworkEvents {
    pub(super) events: UnboundedSender<LoopEvent>,
}

impl ConnectionHandler for NetworkEvents {
    fn message(&self, connection: &ConnectionHandle, envelope: Envelope, message: Message) {
        if !is_relevant(&message, connection.peer_identity()) {
            return;
        }
        // If the queue is closed, the process is exiting.
        drop(self.events.send(LoopEvent::Message(connection.clone(), envelope, message)));
    }

    fn closed(&self, connection: ConnectionId) {
        drop(self.events.send(LoopEvent::Disconnected(connection)));
    }
}

/// Returns whether the event loop needs a message. Keepalives count only from instances; without
/// TLS any peer may be one.
fn is_relevant(message: &Message, peer: Option<&PeerIdentity>) -> bool {
    !matches!(message, Message::Keepalive)
        || peer.is_none_or(|peer| matches!(peer, PeerIdentity::Instance { .. }))
}

pub(super) struct EventLoop {
    pub(super) coordinator: Coordinator,
    pub(super) replica: Replica,
    pub(super) host: ReplicaHost,
    /// The time of the current [`Batch`].
    pub(super) now: Micros,
    pub(super) event_log: EventLog,
    pub(super) connections: BTreeMap<LinkId, ConnectionHandle>,
    /// Administrators who connected while this process was not the coordinator.
    pub(super) standby_clients: BTreeSet<LinkId>,
    /// The role and the names in the `Hello` of each connection.
    pub(super) greetings: BTreeMap<LinkId, (Role, Naming)>,
    /// The names that administrators without a certificate have stated.
    pub(super) introductions: BTreeMap<LinkId, String>,
    pub(super) events: UnboundedSender<LoopEvent>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) identity: CoordinatorIdentity,
    /// The routing table that the router reads.
    pub(super) routes: RoutingTablePublisher,
    /// The applied LSN of the catalog and the epoch with which it was published.
    pub(super) published: (Lsn, Option<Epoch>),
    /// The routes for which the clients of an embedder's program wait.
    pub(super) client_routes: RoutesPublisher,
    /// The listener keeps a connection free for each instance.
    pub(super) expected_peers: ExpectedPeers,
    pub(super) voter_client: Arc<VoterClient>,
    pub(super) reporter: ReplicaReporter,
    pub(super) primary_silence: PrimarySilence,
    pub(super) agents: AgentConnections,
    pub(super) map_requests: MapRequests,
    pub(super) prober: HeartbeatProber,
    /// Whether the standby replaces a silent coordinator without an administrator.
    pub(super) has_automatic_takeover: bool,
    pub(super) archive: ClusterArchive,
}

impl EventLoop {
    /// Runs until the replica fails, or until this process has nothing to coordinate. Returns the
    /// reason.
    pub(super) async fn run(&mut self, queue: &mut EventQueue<LoopEvent>) -> String {
        let mut next_check = self.now;
        let mut next_report = self.now;
        let mut gathering = Duration::ZERO;
        loop {
            // This check does not wait for an empty queue, because under load there is none.
            if self.now >= next_check {
                next_check = self.now.plus(CHECK_INTERVAL);
                let status = self.replica.status();
                if let Some(reason) = status.failed {
                    return reason;
                }

                self.event_log.set_config(status.config.as_deref());
                let own = status
                    .config
                    .as_ref()
                    .and_then(|config| config.replica(self.identity.instance));
                self.event_log.is_below_floor =
                    own.is_some_and(|own| status.durable < own.durable.lsn);
                self.report_progress(&status);
                self.check_disk(&status);

                if self.reporter.is_due() {
                    let cluster = self.cluster_report(&status);
                    self.reporter.report(&self.host, &status, cluster);
                }

                let instances = self.catalog.read(|state| state.instances.len());
                self.expected_peers.set(instances);

                let instances = u32::try_from(instances).unwrap_or(u32::MAX);
                gathering = GATHERING_TIME.saturating_mul(instances).min(MAX_GATHERING_TIME);
                if self.event_log.is_stale || self.now >= next_report {
                    next_report = self.now.plus(REPORT_PAUSE.saturating_mul(instances));
                    self.report_events();
                }
                self.publish();
            } else if self.event_log.is_stale && queue.is_empty() {
                self.report_events();
            }

            let deadline =
                self.coordinator.deadline().map_or(next_check, |due| due.min(next_check));
            let Batch { events, now } = queue.next(deadline).await;
            self.now = now;
            if events.is_empty() {
                self.tell_coordinator(Input::Tick);
            }

            for event in events {
                match event {
                    LoopEvent::NotACatalogReplica(reason) => return reason,
                    event => self.handle(event),
                }
            }
            self.settle();

            if gathering >= Duration::from_millis(1) {
                tokio::time::sleep(gathering).await;
            }
        }
    }

    /// Reports the events that would be lost with this process.
    pub(super) async fn report_last_events(&mut self, queue: &mut EventQueue<LoopEvent>) {
        self.report_events();
        if self.event_log.has_pending() {
            // The loop runs only so that the causes of pending events can arrive. The process exits
            // afterwards, whichever way the loop has ended.
            drop(tokio::time::timeout(LAST_EVENTS_TIME, self.run(queue)).await);
            self.report_events();
        }
    }

    /// Exits the process if its disk hangs and the standby would take over. The standby replaces
    /// only a silent coordinator, and a clean shutdown would wait for the disk.
    fn check_disk(&mut self, status: &Status) {
        let delay = self.host.probe_delay();
        self.event_log.set_disk_state(delay, status.paused.as_ref().and_then(DiskError::shortage));

        // The extra time lets the event about the disk reach the agents first.
        let must_yield = self.has_automatic_takeover && delay > HANG_LIMIT + LAST_EVENTS_TIME;
        let is_ready = |stream: &StreamStatus| stream.state == StreamState::InSync;
        if must_yield
            && status.serving_epoch.is_some()
            && self.replica.streams().iter().any(is_ready)
        {
            std::process::exit(2);
        }
    }

    /// Reports the progress of the catalog's replicas.
    fn report_progress(&mut self, status: &Status) {
        let Status { durable, commit, applied, .. } = *status;
        let instance = self.identity.instance;
        self.voter_client.report_primary_silence(self.primary_silence.measure(status, instance));
        self.tell_coordinator(Input::CatalogReplicaProgress {
            instance,
            connected: true,
            durable,
            commit,
            applied,
        });

        for stream in self.replica.streams() {
            let StreamStatus { replica: instance, state, durable, applied, .. } = stream;
            let connected = matches!(state, StreamState::Catchup | StreamState::InSync);
            let commit = durable.min(commit);
            self.tell_coordinator(Input::CatalogReplicaProgress {
                instance,
                connected,
                durable,
                commit,
                applied,
            });
        }
    }

    fn cluster_report(&self, status: &Status) -> Option<ClusterReport> {
        if self.coordinator.serving().is_none() {
            let config =
                status.config.as_ref().filter(|config| config.primary != self.identity.instance)?;
            let address = |instance| config.replica(instance)?.addresses.first().cloned();
            let age = |heard_at| status.taken_at.since(heard_at);
            return Some(ClusterReport::Standby {
                coordinator: address(config.primary)?,
                is_heard: status
                    .primary_heard_at
                    .is_some_and(|heard_at| age(heard_at) <= HANG_LIMIT),
                own_address: address(self.identity.instance)?,
                cluster_name: self.catalog.read(|state| state.name.clone()),
            });
        }

        let history = self.catalog.read(|state| {
            let older = state.history.len().saturating_sub(HISTORY_ENTRIES.into());
            state.history.iter().skip(older).cloned().collect()
        });
        let diagnostics =
            self.catalog.read(|state| self.event_log.diagnostics(state, self.archive.report()));
        let state = Box::new(self.coordinator.cluster_state());
        Some(ClusterReport::Active { at: std::time::Instant::now(), state, diagnostics, history })
    }

    /// Writes new events to the log and the history, and sends them to the agents concerned.
    fn report_events(&mut self) {
        self.event_log.is_stale = false;
        if self.coordinator.serving().is_none() {
            return self.event_log.clear();
        }

        for Notice { dbid, hosts, text } in self.event_log.observe(self.coordinator.cluster_state())
        {
            tracing::warn!(target: EVENT_TARGET, "{text}");
            for host in &hosts {
                self.agents.log_event(host, &text);
            }
            self.tell_coordinator(Input::Note { dbid: Some(dbid), text });
        }
    }

    fn handle_message(
        &mut self,
        connection: ConnectionHandle,
        envelope: Envelope,
        message: Message,
    ) {
        let link = LinkId(connection.id().0);
        match &message {
            // An instance wants whichever process coordinates its cluster. The coordinator
            // checks its cluster, its own id and its epochs.
            Message::Hello { role: Role::Instance, .. } => {
                self.greetings.entry(link).or_insert((Role::Instance, Naming::Instance));
            }
            Message::Hello { role, .. } => {
                self.greetings.entry(link).or_insert((*role, naming(&envelope, &message)));
            }
            Message::Request { op, service, body } => {
                let greeting = self.greetings.get(&link).copied();
                let (role, naming) = greeting.unwrap_or((Role::Client, Naming::Nothing));
                let caller = connection.client(envelope, role, naming);
                if !Request::SERVICES.contains(service) {
                    return self.host.services().dispatch(&caller, *op, *service, body.clone());
                }

                if !caller.admit(*service) {
                    return;
                }

                // The step function answers a request that cannot be read.
                if let Ok(request) = Request::decode_for(*service, body)
                    && self.handle_outside_of_core(link, request, caller.reply(*op))
                {
                    return;
                }
            }
            _ => {}
        }

        let is_standby = self.coordinator.serving().is_none();
        if (is_standby || self.standby_clients.contains(&link))
            && self.handle_as_standby(link, &connection, &envelope, &message)
        {
            return;
        }

        self.connections.entry(link).or_insert(connection);
        self.tell_coordinator(Input::Frame { link, envelope, message });
    }

    fn handle(&mut self, event: LoopEvent) {
        match event {
            LoopEvent::Coordinator(input) => self.tell_coordinator(input),
            LoopEvent::Message(connection, envelope, message) => {
                self.handle_message(connection, envelope, message);
            }
            LoopEvent::Certificate(host, report) => {
                self.event_log.certificates.insert(host, report);
            }
            LoopEvent::StandbyCannotFollow(text) => {
                self.catalog.read(|state| self.event_log.set_standby_cause(state, &text));
            }
            LoopEvent::Disconnected(id) => {
                let link = LinkId(id.0);
                self.connections.remove(&link);
                self.standby_clients.remove(&link);
                self.greetings.remove(&link);
                self.introductions.remove(&link);
                self.tell_coordinator(Input::Closed(link));
            }
            LoopEvent::Activated(reply, answer) => {
                if !matches!(answer, Answer::Done { .. }) {
                    self.event_log.activated_by = None;
                }
                reply.send(&answer);
            }
            LoopEvent::PartitionMap(request) => {
                let input = self.map_requests.insert(request);
                self.tell_coordinator(input);
            }
            LoopEvent::NotACatalogReplica(_) => {}
        }
    }

    /// Handles the requests that need more than the step function has. Returns `false` for all
    /// others.
    fn handle_outside_of_core(
        &mut self,
        link: LinkId,
        request: Request,
        reply: Reply<Request>,
    ) -> bool {
        let is_serving = self.coordinator.serving().is_some();
        let is_standby_client = self.standby_clients.contains(&link);
        let administrator = match (reply.caller().peer_identity(), self.introductions.get(&link)) {
            (Some(PeerIdentity::Operator(name)), _) | (_, Some(name)) => name.clone(),
            _ => "an administrator".to_owned(),
        };
        if request.change().is_some() {
            self.tell_coordinator(Input::Administrator { link, name: administrator.clone() });
        }

        let answer = match (request, reply.caller().peer_identity()) {
            (Request::Introduce { administrator }, _) => {
                let name = administrator.chars().filter(char::is_ascii_graphic);
                self.introductions.insert(link, name.take(MAX_NAME_BYTES).collect());
                Answer::Done { text: String::new() }
            }
            (Request::Activate, _) if is_standby_client => {
                self.event_log.activated_by = Some(administrator);

                let voters = Arc::clone(&self.voter_client);
                let events = self.events.clone();
                tokio::spawn(async move {
                    let answer = match voters.activate().await {
                        Ok(text) => Answer::Done { text },
                        Err(denial) => Answer::Denied(denial),
                    };
                    drop(events.send(LoopEvent::Activated(reply, answer)));
                });
                return true;
            }
            (Request::Archive(request), _) => {
                let Some(work) = self.archive.serve(request.clone()) else { return false };
                if let Some(change) = request.change() {
                    let text = format!("{administrator} asked to {change}");
                    self.tell_coordinator(Input::Note { dbid: None, text });
                }
                tokio::spawn(async move { answer_with(reply, work.await.map(Answer::Archive)) });
                return true;
            }
            (Request::CreateRestorePoint(name), _) => {
                let Some(creation) = self.archive.create_point(name.clone()) else { return false };
                let text = format!("{administrator} asked to create the restore point {name}");
                self.tell_coordinator(Input::Note { dbid: None, text });
                let done =
                    move |time| format!("the restore point {name} has every commit before {time}");
                tokio::spawn(async move { answer_with(reply, creation.await.map(done)) });
                return true;
            }
            (Request::Diagnostics, _) if is_serving => {
                self.report_events();
                Answer::Diagnostics(
                    self.catalog
                        .read(|state| self.event_log.diagnostics(state, self.archive.report())),
                )
            }
            (Request::ReadSource(location), _) => {
                let Some(read) = self.archive.read_source(location) else { return false };
                tokio::spawn(async move { answer_with(reply, read.await.map(Answer::Source)) });
                return true;
            }
            (Request::HeartbeatKey { key }, Some(PeerIdentity::Instance { id, .. }))
                if is_serving =>
            {
                self.prober.set_key(*id, key);
                Answer::Done { text: "heartbeats use this key from now on".to_owned() }
            }
            _ if is_standby_client => {
                reply.caller().refuse(RefusalReason::NotReady, self.event_log.why_not_serving());
                return true;
            }
            _ => return false,
        };

        reply.send(&answer);
        true
    }

    /// Handles an administrator's message while this process is not the coordinator. Returns
    /// whether it was answered here.
    fn handle_as_standby(
        &mut self,
        link: LinkId,
        connection: &ConnectionHandle,
        envelope: &Envelope,
        message: &Message,
    ) -> bool {
        match message {
            Message::Hello { role: Role::Operator, .. } => {
                self.greet_as_standby(link, connection, *envelope, message);
                true
            }
            Message::Keepalive if self.standby_clients.contains(&link) => true,
            _ => false,
        }
    }

    fn greet_as_standby(
        &mut self,
        link: LinkId,
        connection: &ConnectionHandle,
        mut envelope: Envelope,
        hello: &Message,
    ) {
        let CoordinatorIdentity { cluster, instance, .. } = self.identity;
        let capabilities = Capabilities::CURRENT;
        let own = LocalIdentity {
            cluster,
            shard: CATALOG,
            instance,
            log: LogId::default(),
            capabilities,
        };

        if envelope.cluster.accepts(cluster) {
            envelope.cluster = cluster;
        }

        match check_hello(&own, &envelope, hello) {
            Ok(chosen) => {
                self.standby_clients.insert(link);
                let welcome = Message::Welcome {
                    from: instance,
                    protocol: chosen.protocol,
                    capabilities,
                    history: History::default(),
                };
                connection.send(&envelope, &welcome);
                connection.keep_alive(&envelope);
            }
            Err((reason, text)) => {
                connection.send(&envelope, &Message::Refuse { reason, text });
                connection.hang_up();
            }
        }
    }

    fn tell_coordinator(&mut self, event: Input) {
        if let Input::CatalogConfig { config } = &event {
            self.event_log.set_config(Some(config));
        }

        let mut out = Vec::new();
        self.coordinator.receive(self.now, event, &mut out);
        self.perform_all(out);
    }

    fn settle(&mut self) {
        let mut out = Vec::new();
        self.coordinator.settle(&mut out);
        self.perform_all(out);
    }

    /// Passes the state of the catalog on to the archive, the router and the waiting clients.
    fn publish(&mut self) {
        let serving = self.coordinator.serving();
        self.published = (self.catalog.applied(), serving);

        let epoch = serving.map(|epoch| epoch.number);
        self.archive.update(&self.catalog, self.identity.cluster, epoch);
        let table = super::routes::from_catalog(
            &self.catalog,
            self.identity,
            &self.coordinator,
            &self.archive,
        );
        self.routes.publish(table);
        self.client_routes.publish(self.coordinator.client_routes());
    }

    fn perform_all(&mut self, out: Vec<Action>) {
        // ORDER: the service finds its new partition map here once it is told of the success.
        if self.published != (self.catalog.applied(), self.coordinator.serving()) {
            self.publish();
        }

        for action in out {
            self.perform(action);
        }

        let epoch = self.coordinator.serving();
        self.map_requests.set_epoch(epoch);
        if epoch.is_none() {
            self.agents.clear();
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Send { link, envelope, message } => {
                if let Some(connection) = self.connections.get(&link) {
                    connection.send(&envelope, &message);
                    if matches!(message, Message::Welcome { .. }) {
                        connection.keep_alive(&envelope);
                    }
                }
            }
            Action::CloseLink(link) => {
                if let Some(connection) = self.connections.get(&link) {
                    connection.hang_up();
                }
            }
            Action::Event(event) => {
                match event {
                    CoordinatorEvent::ConfigRecorded { .. }
                    | CoordinatorEvent::FailoverStarted { .. } => self.event_log.is_stale = true,
                    CoordinatorEvent::HealthChanged { instance, health, .. }
                        if health.is_dead() =>
                    {
                        self.event_log.record_death(instance);
                    }
                    _ => {}
                }
                log_event(&event);
            }
            Action::SwapCatalogConfig { seen, new } => {
                self.voter_client.swap_as_operator(seen, new)
            }
            Action::ChangeVoters(change) => {
                tracing::warn!(?change, "changing the voters; see `outrigger votes`");
                self.voter_client.change_voters(change);
            }
            Action::Activate { administrator } => {
                self.event_log.activated_by = Some(administrator);
                let voters = Arc::clone(&self.voter_client);
                tokio::spawn(async move {
                    if let Err(denial) = voters.activate().await {
                        tracing::warn!(%denial, "an operation cannot activate this standby yet");
                    }
                });
            }
            Action::ConnectAgents { agents } => self.agents.set_agents(agents),
            Action::AskAgent { host, request } => self.agents.send(&host, request),
            Action::PartitionMapDecided { id, result } => {
                self.map_requests.decided(id, result.map_err(|denial| denial.text))
            }
            Action::Ping { address, ping } => {
                let addresses = self.catalog.read(|state| {
                    let row = state.shards.get(&ping.shard)?;
                    let config = row.register.config()?;
                    config.replica(ping.to).map(|replica| replica.addresses.clone())
                });
                self.prober.probe(addresses.unwrap_or_else(|| vec![address]), &ping);
            }
            Action::Append { ticket, record } => self.append(ticket, &record),
        }
    }

    /// Appends a record to the catalog's log, and wakes the coordinator once it is applied.
    fn append(&self, ticket: Ticket, record: &Bytes) {
        let pending = match self.replica.append(record) {
            Ok(pending) => pending,
            Err(error) => {
                let failure = Input::AppendFailed { ticket, text: error.to_string() };
                drop(self.events.send(LoopEvent::Coordinator(failure)));
                return;
            }
        };

        let events = self.events.clone();
        let replica = self.replica.clone();
        tokio::spawn(async move {
            // If the commit is in doubt, the coordinator learns of it when its epoch ends.
            let end = pending.end();
            if pending.committed().await.is_committed() && replica.applied(end).await.is_ok() {
                drop(events.send(LoopEvent::Coordinator(Input::Applied)));
            }
        });
    }
}

fn log_event(event: &CoordinatorEvent) {
    match event {
        CoordinatorEvent::Alarm { text, .. } => tracing::error!(
            %text,
            "the coordinator raised an alarm; see `outrigger state -e`"
        ),
        CoordinatorEvent::Refused { text } => {
            outrigger_net::limited!(tracing::info!(%text, "refused"))
        }
        CoordinatorEvent::ConfigRecorded { shard, version, epoch, primary } => {
            tracing::info!(%shard, version = version.0, %epoch, %primary, "recorded");
        }
        event => tracing::info!(?event, "coordinator"),
    }
}

/// Requests for a new partition map that wait for the catalog's decision.
#[derive(Default)]
pub(super) struct MapRequests {
    epoch: Option<Epoch>,
    last_id: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<(), String>>>,
}

impl MapRequests {
    /// Accepts a request, and returns the coordinator's input for it.
    pub(super) fn insert(&mut self, request: MapRequest) -> Input {
        let MapRequest { expected, map, answer } = request;
        self.last_id = self.last_id.wrapping_add(1);
        self.waiting.insert(self.last_id, answer);
        Input::SetPartitionMap { id: self.last_id, expected, map: Arc::new(map) }
    }

    pub(super) fn decided(&mut self, id: u64, result: Result<(), String>) {
        if let Some(answer) = self.waiting.remove(&id) {
            // Sending fails if the service has stopped waiting.
            drop(answer.send(result));
        }
    }

    /// Drops the requests of another epoch: the coordinator will not answer them.
    pub(super) fn set_epoch(&mut self, epoch: Option<Epoch>) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.waiting.clear();
        }
    }
}

fn answer_with(reply: Reply<Request>, result: Result<impl Into<Answer>, impl ToString>) {
    let answer = match result {
        Ok(answer) => answer.into(),
        Err(error) => Answer::Denied(error.to_string().into()),
    };
    reply.send(&answer);
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_wal::InstanceId;

    /// A silent instance is disconnected, so its keepalives must not be dropped.
    #[test]
    fn keepalives_are_processed_only_from_instances() {
        let instance = PeerIdentity::Instance { id: InstanceId(1), host: "h1".to_owned() };
        let others = [
            PeerIdentity::Operator("ann".to_owned()),
            PeerIdentity::Client("app".to_owned()),
            PeerIdentity::Host("h1".to_owned()),
        ];

        assert!(is_relevant(&Message::Keepalive, Some(&instance)));
        assert!(is_relevant(&Message::Keepalive, None));

        for peer in &others {
            assert!(!is_relevant(&Message::Keepalive, Some(peer)), "{peer}");
            assert!(is_relevant(&Message::ReadConfig { op: 1 }, Some(peer)), "{peer}");
        }
    }
}
