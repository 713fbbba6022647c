//! The event loop of a coordinator process: it steps the coordinator and carries out its actions.
//!
//! [`Coordinator`] makes all decisions and does no I/O. Each round of the loop:
//!
//! 1. does the [periodic work](super::periodic), if that is due;
//! 2. waits for a batch of events, or for the coordinator's next deadline;
//! 3. passes the events to the coordinator in the order of their arrival;
//! 4. lets the coordinator settle, which is where it decides on failovers.
//!
//! Nothing here waits for the disk or the network. An action that takes time runs as a task, and
//! its result comes back as another event.
//!
//! A failover passes through this loop three times. First the coordinator learns that a primary is
//! dead, because its agent reports the exit or because [`Action::Ping`] gets a refusal or no
//! answer. Then [`Action::Append`] writes the mirror's promotion to the catalog's log. Once that
//! record is committed and applied, the router gets new routes, and [`Action::Send`] tells the
//! mirror.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::ExpectedPeers;
use outrigger_node::internals::{PrimarySilence, ReplicaHost, VoterClient};
use outrigger_replica::internals::LinkId;
use outrigger_replica::{Replica, StateStore};
use outrigger_wal::{Epoch, Lsn, Micros};

use super::agent_connections::AgentConnections;
use super::event_log::EventLog;
use super::event_queue::{Batch, EventQueue};
use super::events::{EventSender, LoopEvent};
use super::map_requests::MapRequests;
use super::peers::Peers;
use super::periodic::Schedule;
use crate::admin::Notice;
use crate::archive::ClusterArchive;
use crate::catalog::{Catalog, Ticket};
use crate::client::routes::RoutesPublisher;
use crate::coordinator::{Action, Coordinator, CoordinatorIdentity, Event, Input};
use crate::daemon::EVENT_TARGET;
use crate::daemon::heartbeat_prober::HeartbeatProber;
use crate::daemon::monitoring::ReplicaReporter;
use crate::failover::heartbeat::HeartbeatRequest;
use crate::service::routing_table::RoutingTablePublisher;

/// How long an exiting process waits for its last events to reach the history and the agents.
pub(super) const LAST_EVENTS_TIME: Duration = Duration::from_millis(500);

pub(super) struct EventLoop {
    pub(super) identity: CoordinatorIdentity,
    pub(super) coordinator: Coordinator,
    /// The time of the current [`Batch`].
    pub(super) now: Micros,
    /// The loop's own queue, to which its tasks send their results.
    pub(super) events: EventSender,

    /// The state that this process's replica of the catalog has applied.
    pub(super) catalog: Arc<Catalog>,
    pub(super) replica: Replica,
    pub(super) host: ReplicaHost,
    /// The voters decide which replica of the catalog is its primary, and so the coordinator.
    pub(super) voter_client: Arc<VoterClient>,
    pub(super) primary_silence: PrimarySilence,
    /// Whether the standby replaces a silent coordinator without an administrator.
    pub(super) has_automatic_takeover: bool,

    /// The instances and administrators that have connected to this process.
    pub(super) peers: Peers,
    /// Tells the listener how many connections to keep free for instances.
    pub(super) expected_peers: ExpectedPeers,
    pub(super) agents: AgentConnections,
    pub(super) prober: HeartbeatProber,

    /// The routing table that the router reads.
    pub(super) routes: RoutingTablePublisher,
    /// The routes for which the clients of an embedder's program wait.
    pub(super) client_routes: RoutesPublisher,
    /// The state from which both were last built.
    pub(super) published: CatalogView,
    pub(super) map_requests: MapRequests,
    pub(super) archive: ClusterArchive,

    pub(super) event_log: EventLog,
    pub(super) reporter: ReplicaReporter,
}

/// Identifies a state of the catalog as this process sees it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CatalogView {
    applied: Lsn,
    /// The epoch in which this process is the coordinator, if it is.
    serving: Option<Epoch>,
}

impl CatalogView {
    pub(super) const EMPTY: Self = Self { applied: Lsn::ZERO, serving: None };
}

impl EventLoop {
    /// Runs until the replica fails or is removed from the catalog's configuration. Returns the
    /// reason, for the administrator.
    pub(super) async fn run(&mut self, queue: &mut EventQueue<LoopEvent>) -> String {
        let mut schedule = Schedule::starting_at(self.now);
        loop {
            // The periodic work does not wait for an empty queue, because under load there is none.
            if schedule.is_due(self.now) {
                let status = self.replica.status();
                if let Some(reason) = status.failed {
                    return reason;
                }
                self.do_periodic_work(&status, &mut schedule);
            } else if self.event_log.is_stale && queue.is_empty() {
                self.report_events();
            }

            let batch = queue.next(schedule.wake_up_time(self.coordinator.deadline())).await;
            if let ControlFlow::Break(reason) = self.handle_batch(batch) {
                return reason;
            }

            schedule.let_events_gather().await;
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

    /// Returns whether this process is the coordinator, rather than its standby.
    pub(super) fn is_serving(&self) -> bool {
        self.coordinator.serving().is_some()
    }

    /// Breaks with the reason if the process must exit.
    fn handle_batch(&mut self, batch: Batch<LoopEvent>) -> ControlFlow<String> {
        self.now = batch.now;
        if batch.events.is_empty() {
            // A deadline has passed, and the coordinator learns the time only with an input.
            self.tell_coordinator(Input::Tick);
        }
        for event in batch.events {
            self.handle(event)?;
        }

        // Settling once for the whole batch lets a coordinator that has fallen behind catch up.
        let mut actions = Vec::new();
        self.coordinator.settle(&mut actions);
        self.perform_all(actions);
        ControlFlow::Continue(())
    }

    fn handle(&mut self, event: LoopEvent) -> ControlFlow<String> {
        match event {
            LoopEvent::Coordinator(input) => self.tell_coordinator(input),
            LoopEvent::Message { connection, envelope, message } => {
                self.handle_message(connection, envelope, message);
            }
            LoopEvent::Disconnected(id) => {
                let link = LinkId(id.0);
                self.peers.forget(link);
                self.tell_coordinator(Input::Closed(link));
            }
            LoopEvent::Certificate { host, report } => {
                self.event_log.certificates.insert(host, report);
            }
            LoopEvent::StandbyCannotFollow { reason } => {
                self.catalog.read(|state| self.event_log.set_standby_cause(state, &reason));
            }
            LoopEvent::NotACatalogReplica { reason } => return ControlFlow::Break(reason),
            LoopEvent::ActivationEnded { reply, answer } => self.finish_activation(reply, &answer),
            LoopEvent::PartitionMap(request) => {
                let input = self.map_requests.insert(request);
                self.tell_coordinator(input);
            }
        }
        ControlFlow::Continue(())
    }

    /// Passes one input to the coordinator, and carries out its immediate actions.
    pub(super) fn tell_coordinator(&mut self, input: Input) {
        if let Input::CatalogConfig { config } = &input {
            self.event_log.set_config(Some(config));
        }

        let mut actions = Vec::new();
        self.coordinator.receive(self.now, input, &mut actions);
        self.perform_all(actions);
    }

    fn perform_all(&mut self, actions: Vec<Action>) {
        // ORDER: routes are published before any action is carried out, so that the service finds
        // its new partition map as soon as it is told that the map is recorded.
        if self.published != self.catalog_view() {
            self.publish();
        }

        for action in actions {
            self.perform(action);
        }

        let epoch = self.coordinator.serving();
        self.map_requests.set_epoch(epoch);
        if epoch.is_none() {
            // Only the coordinator gives orders to agents.
            self.agents.clear();
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Append { ticket, record } => self.append(ticket, &record),
            Action::Send { link, envelope, message } => self.peers.send(link, &envelope, &message),
            Action::CloseLink(link) => self.peers.hang_up(link),
            Action::Ping { address, ping } => self.ping(address, &ping),
            Action::ConnectAgents { agents } => self.agents.set_agents(agents),
            Action::AskAgent { host, request } => self.agents.send(&host, request),
            Action::SwapCatalogConfig { seen, new } => {
                self.voter_client.swap_as_operator(seen, new);
            }
            Action::ChangeVoters(change) => {
                tracing::warn!(?change, "changing the voters; see `outrigger votes`");
                self.voter_client.change_voters(change);
            }
            Action::Activate { administrator } => self.activate_for_operation(administrator),
            Action::PartitionMapDecided { id, result } => self.map_requests.answer(id, result),
            Action::Event(event) => self.record_event(&event),
        }
    }

    /// Appends a record to the catalog's log, and wakes the coordinator once it is applied.
    fn append(&self, ticket: Ticket, record: &Bytes) {
        let pending = match self.replica.append(record) {
            Ok(pending) => pending,
            Err(error) => {
                self.events.send_input(Input::AppendFailed { ticket, text: error.to_string() });
                return;
            }
        };

        let events = self.events.clone();
        let replica = self.replica.clone();
        tokio::spawn(async move {
            // If the commit is in doubt, the coordinator learns of it when its epoch ends.
            let end = pending.end();
            if pending.committed().await.is_committed() && replica.applied(end).await.is_ok() {
                events.send_input(Input::Applied);
            }
        });
    }

    /// Asks an instance for a heartbeat at all its addresses, so that the loss of one network does
    /// not make it look dead. `fallback` serves for an instance that is in no configuration.
    fn ping(&self, fallback: String, ping: &HeartbeatRequest) {
        let addresses = self.catalog.read(|state| {
            let config = state.shards.get(&ping.shard)?.register.config()?;
            Some(config.replica(ping.to)?.addresses.clone())
        });
        self.prober.probe(addresses.unwrap_or_else(|| vec![fallback]), ping);
    }

    /// Logs an event of the coordinator, and notes whether administrators must hear of it.
    fn record_event(&mut self, event: &Event) {
        match event {
            Event::ConfigRecorded { .. } | Event::FailoverStarted { .. } => {
                self.event_log.is_stale = true;
            }
            Event::HealthChanged { instance, health, .. } if health.is_dead() => {
                self.event_log.record_death(*instance);
            }
            _ => {}
        }
        log_event(event);
    }

    /// Writes new events to the log and the history, and sends them to the agents concerned.
    pub(super) fn report_events(&mut self) {
        self.event_log.is_stale = false;
        if !self.is_serving() {
            self.event_log.clear();
            return;
        }

        let notices = self.event_log.observe(self.coordinator.cluster_state());
        for Notice { dbid, hosts, text } in notices {
            tracing::warn!(target: EVENT_TARGET, "{text}");
            for host in &hosts {
                self.agents.log_event(host, &text);
            }
            self.tell_coordinator(Input::Note { dbid: Some(dbid), text });
        }
    }

    fn catalog_view(&self) -> CatalogView {
        CatalogView { applied: self.catalog.applied(), serving: self.coordinator.serving() }
    }

    /// Passes the state of the catalog on to the archive, the router and the waiting clients.
    pub(super) fn publish(&mut self) {
        self.published = self.catalog_view();

        let epoch = self.published.serving.map(|epoch| epoch.number);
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
}

fn log_event(event: &Event) {
    match event {
        Event::Alarm { text, .. } => {
            tracing::error!(%text, "the coordinator raised an alarm; see `outrigger state -e`");
        }
        Event::Refused { text } => outrigger_net::limited!(tracing::info!(%text, "refused")),
        Event::ConfigRecorded { shard, version, epoch, primary } => {
            tracing::info!(%shard, version = version.0, %epoch, %primary, "recorded");
        }
        event => tracing::info!(?event, "coordinator"),
    }
}
