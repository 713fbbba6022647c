//! The coordinator: serves configurations to instances, replaces failed primaries, and carries out
//! the requests of administrators.
//!
//! It is a step function: it receives events, returns actions, and has no clock, socket, thread or
//! random source. Its durable state is the catalog, which is itself a replicated shard (number -1).
//! It serves only while its own replica of the catalog is primary, and is a standby otherwise.
//!
//! [`Coordinator::receive`] routes an event to the part that it concerns. [`Coordinator::settle`]
//! then lets each part compare the cluster with the catalog, and propose the changes that follow.
//! A change takes effect only after the catalog has committed and applied it.
//!
//! # Where to start
//! - A primary dies: `detection` notices it, and `failover` promotes the mirror.
//! - An administrator runs `outrigger recover`: `operations::recovery` readmits the replica, and
//!   `replica_recovery` falls back to a rebuild if the missing log is not enough.
//! - The coordinator's host dies: `standby` describes how the standby is activated.
//!
//! # Guarantees
//! - Every incoming message is fenced (S0).
//! - It reveals only what the catalog has applied, so peers never learn anything uncommitted (S1).
//!   Each connected instance receives the newest configuration of its shard.
//! - A request is answered after the catalog has decided the change.
//! - A failover promotes only a member of the in-sync set (S3) whose state is not known to differ,
//!   unless an administrator accepts data loss (S10).
//! - Once a peer has shown that the catalog lacks changes, no configuration changes any more. Only
//!   the logs can tell then who should be primary, in a new generation (S11).
//!
//! S0 to S14 are the safety rules in `docs/design/failover.md`.
//!
//! # Files
//! The rules for configurations are in [`outrigger_replica::Register`], and those for failover in
//! [`crate::failover`]. These files each hold a part of the coordinator's state:
//! - `served_catalog`: the applied catalog; every other part reads it
//! - `connections`: connections after their handshake
//! - `agents`: specifications for agents, and the statuses they report; `instance_specs` derives
//!   the specifications
//! - `replica_reports`: the progress that replicas report
//! - `consistency_warnings`: replicas whose logs may contradict the catalog or their primary
//! - `comparisons`: when the states of replicas are compared; `state_mismatches`: those that differ
//! - `votes`: the voters of the agents; `vote_placement` decides which of them vote
//! - `detection`: the health of instances
//! - `mirror_removals`: requests to remove healthy mirrors, until their primary has answered
//! - `primary_changes`: failover decisions, and the changes of primary that were started
//! - `pending_records`, `change_batches`: changes on their way through the catalog
//! - `operations`: what administrators submit: recovery, moves, maintenance, start and stop
//! - `short_outages`: which excluded replicas have not failed, and rejoin by themselves;
//!   `outage_clock` measures their outages
//! - `review`: when all instances are looked at, and not just those that an event concerns
//! - `recovery_schedule`, `step_down_requests`, `standby`: other changes that take several steps
//!
//! These connect the parts:
//! - `event`: input and actions
//! - `handshake`: admission of connections, and the fence on every message (S0); `messages`: all
//!   other messages of peers; `agent_events`: those of agents
//! - `catalog_writes`: changes, from the proposal to the answer
//! - `commands`: requests of administrators and clients
//! - `failover`, `manual_promotion`, `forced_promotion`: changes of primary
//! - `replica_recovery`, `replica_changes`: readmission, addition and removal of replicas
//! - `cluster_creation`, `expansion`: creation and expansion of a cluster
//! - `host_changes`, `address_changes`: removal of hosts, their votes and their addresses
//! - `status`, `shard_status`: the state of the cluster for administrators

mod address_changes;
mod agent_events;
mod agents;
mod catalog_writes;
mod change_batches;
mod cluster_creation;
mod commands;
mod comparisons;
mod connections;
mod consistency_warnings;
mod detection;
mod event;
mod expansion;
mod failover;
mod forced_promotion;
mod handshake;
mod host_changes;
mod instance_specs;
mod invariants;
mod manual_promotion;
mod messages;
mod min_in_sync;
mod mirror_removals;
mod operations;
mod outage_clock;
mod pending_records;
mod primary_changes;
mod recovery_schedule;
mod replica_changes;
mod replica_recovery;
mod replica_reports;
mod review;
mod served_catalog;
mod shard_status;
mod short_outages;
mod standby;
mod state_mismatches;
mod status;
mod step_down_requests;
mod vote_placement;
mod votes;

use std::sync::Arc;
use std::time::Duration;

use agents::Agents;
use change_batches::ChangeBatches;
use comparisons::Comparisons;
use connections::Connections;
use consistency_warnings::ConsistencyWarnings;
use detection::Detection;
use operations::Operations;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Micros};
use pending_records::{PendingRecord, PendingRecords};
use primary_changes::PrimaryChanges;
use recovery_schedule::RecoverySchedule;
use replica_reports::{ReplicaReports, ReportedProgress};
use review::ReviewSchedule;
use served_catalog::{Revision, ServedCatalog};
use short_outages::ShortOutages;
use standby::StandbyChanges;
use state_mismatches::StateMismatches;
use step_down_requests::StepDownRequests;
use votes::Votes;

use crate::catalog::{Catalog, Change};
use crate::failover::detect::{self, DetectOptions};

pub use crate::placement::CATALOG;
pub use event::{Action, AlarmKind, Event, Input};
pub use vote_placement::first_voters;

/// Options of a coordinator.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct CoordinatorOptions {
    /// How long an instance may be silent before its connection is closed. Instances send something
    /// every second. Default 3 s.
    pub silence: Duration,
    /// The number of replicas of a shard. Further ones may not register. Default 2.
    pub replicas: usize,
    /// The limit of changes that wait to be applied. Default 1,024.
    pub max_pending: usize,
    /// The wall-clock time at the zero of the coordinator's clock, in microseconds UTC. Only the
    /// history and the age of operations use it. Default 0.
    pub utc_micros: u64,
    /// The cluster from which this one was copied. A catalog that still has that id is taken over.
    /// Default `None`.
    pub copied_from: Option<ClusterId>,
}

impl Default for CoordinatorOptions {
    fn default() -> Self {
        Self {
            silence: Duration::from_secs(3),
            replicas: 2,
            max_pending: 1_024,
            utc_micros: 0,
            copied_from: None,
        }
    }
}

/// The identity of a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoordinatorIdentity {
    pub cluster: ClusterId,
    /// The instance that serves the catalog.
    pub instance: InstanceId,
    /// The log of the catalog.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
}

/// Counters of a coordinator since its creation.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Counters {
    /// Recorded promotions.
    pub promotions: u64,
    /// Denied requests.
    pub denials: u64,
    /// Ignored reports.
    pub stale_reports: u64,
    /// Failover decisions made.
    pub evaluations: u64,
}

/// Serves a cluster from its catalog. See the module documentation.
#[derive(Debug)]
pub struct Coordinator {
    options: CoordinatorOptions,
    catalog: ServedCatalog,
    /// The source of nonces and ids, which must be unique but need not be secret.
    random: fastrand::Rng,
    now: Micros,
    counters: Counters,
    connections: Connections,
    agents: Agents,
    reports: ReplicaReports,
    consistency_warnings: ConsistencyWarnings,
    comparisons: Comparisons,
    mismatches: StateMismatches,
    votes: Votes,
    mirror_removals: mirror_removals::MirrorRemovals,
    detection: Detection,
    primary_changes: PrimaryChanges,
    records: PendingRecords,
    batches: ChangeBatches,
    recovery: RecoverySchedule,
    outages: ShortOutages,
    operations: Operations,
    step_downs: StepDownRequests,
    standby: StandbyChanges,
    review: ReviewSchedule,
    /// Whether events were received since the last [`Coordinator::settle`].
    is_unsettled: bool,
    /// Whether this coordinator has stopped the cluster, and now stops its standby and itself.
    is_stopping_cluster: bool,
    /// Whether an instance or an agent has shown in this epoch that the catalog lacks changes.
    is_outdated: bool,
}

impl Coordinator {
    /// Creates a coordinator over this catalog.
    ///
    /// `seed` must be random, and new at each start, because nonces and the ids of logs and voters
    /// are derived from it.
    #[must_use]
    pub fn new(
        identity: CoordinatorIdentity,
        catalog: Arc<Catalog>,
        seed: u64,
        options: CoordinatorOptions,
        now: Micros,
    ) -> Self {
        Self {
            options,
            catalog: ServedCatalog::new(identity, catalog),
            random: fastrand::Rng::with_seed(seed),
            now,
            counters: Counters::default(),
            connections: Connections::new(&options),
            agents: Agents::default(),
            reports: ReplicaReports::default(),
            consistency_warnings: ConsistencyWarnings::default(),
            comparisons: Comparisons::default(),
            mismatches: StateMismatches::default(),
            votes: Votes::default(),
            mirror_removals: mirror_removals::MirrorRemovals::new(),
            detection: Detection::new(identity.cluster, DetectOptions::default(), now),
            primary_changes: PrimaryChanges::default(),
            records: PendingRecords::new(options.max_pending),
            batches: ChangeBatches::default(),
            recovery: RecoverySchedule::default(),
            outages: ShortOutages::default(),
            operations: Operations::default(),
            step_downs: StepDownRequests::default(),
            standby: StandbyChanges::default(),
            review: ReviewSchedule::default(),
            is_unsettled: false,
            is_stopping_cluster: false,
            is_outdated: false,
        }
    }

    /// Sets the voters of the catalog: the addresses of their agents, in their fixed order.
    #[must_use]
    pub fn with_voters(mut self, voters: Vec<Vec<String>>) -> Self {
        self.catalog.set_voters(voters);
        self
    }

    /// Handles one event and appends the actions that follow.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Action>) {
        self.receive(now, input, out);
        self.settle(out);
    }

    /// The first half of [`Coordinator::step`]. One [`Coordinator::settle`] suffices for any number
    /// of events, so a coordinator that falls behind does less work for each.
    pub fn receive(&mut self, now: Micros, input: Input, out: &mut Vec<Action>) {
        self.now = self.now.max(now);
        self.is_unsettled = true;
        self.review.observe(&input);
        self.handle(input, out);
    }

    /// Appends the actions that follow from all events so far.
    pub fn settle(&mut self, out: &mut Vec<Action>) {
        self.is_unsettled = false;

        // ORDER: decisions of the catalog come first. The steps below would otherwise repeat
        // changes that are decided already.
        self.take_outcomes(out);

        // ORDER: failover comes before every other proposal. It updates the health of instances, on
        // which the others depend. Of two changes to one shard the first in the log wins, and that
        // must be the one that restores service.
        self.settle_failover(out);
        self.settle_forced_promotions(out);

        // ORDER: failover expires old switchover requests, which are then repeated here.
        self.settle_operations(out);

        let revision = self.catalog.revision();
        let has_outdated_specs = self.agents.has_outdated_specs() || self.recovery.has_late();
        let is_review_due = has_outdated_specs || self.review.is_due(revision, self.now);
        if is_review_due {
            self.review_instances(revision, out);
        }
        self.settle_reports(out);

        // ORDER: an agent gets a voter only after it has accepted its specifications.
        self.settle_votes(out);

        // ORDER: the catalog may have applied more meanwhile. The answer to a compare-and-swap
        // contains the new configuration, so it comes before the updates, which then omit it.
        self.take_outcomes(out);

        // Every change of the catalog makes a review due, so a promotion does not wait for the
        // review's interval.
        if is_review_due {
            self.connections.push_configs(&self.catalog, out);
        }

        self.close_silent_links(out);

        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Does the work that has to look at every instance. [`review`] says when it is due.
    fn review_instances(&mut self, revision: Revision, out: &mut Vec<Action>) {
        // The order of these two does not matter: a change that loses is proposed again.
        self.settle_recovery(out);
        self.settle_removals(out);

        // The order of these two does not matter: both follow what the catalog has applied.
        self.settle_standby(out);
        self.settle_agents(out);

        // ORDER: what a comparison has just found is proposed at once.
        let next_comparison = self.settle_comparisons(out);
        let next_proposal = self.settle_mismatches(out);

        let deadlines = [
            next_comparison,
            next_proposal,
            self.agents.deadline(),
            self.recovery.deadline(self.catalog.settings().auto_rejoin, self.now),
            self.standby.deadline(self.now),
        ];
        self.review.done(revision, self.now, deadlines.into_iter().flatten().min());
    }

    /// Routes an event to the part that it concerns.
    fn handle(&mut self, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Serving(epoch) => self.set_serving(epoch, out),
            Input::Frame { link, envelope, message } => {
                self.handle_frame(link, envelope, message, out)
            }
            Input::Closed(link) => self.link_closed(link, out),
            Input::Applied | Input::Tick => {}
            Input::Administrator { link, name } => self.connections.set_administrator(link, name),
            Input::Submit(change) => self.submit_changes(vec![*change], out),
            Input::Note { dbid, text } => self.add_history(dbid, text, out),
            Input::AppendFailed { ticket, text } => self.append_failed(ticket, &text, out),
            Input::Voters(value) => self.voters_recorded(value, out),
            Input::CatalogConfig { config } => {
                if self.catalog.set_own_config(config) {
                    self.standby.config_recorded();
                }
            }
            Input::CatalogReplicaProgress { instance, connected, durable, commit, applied } => {
                let epoch = self.catalog.epoch_number();
                let progress =
                    ReportedProgress { epoch, log_epoch: epoch, durable, commit, applied };
                self.reports.set_progress(CATALOG, instance, progress);
                self.connections.set_catalog_replica(instance, connected);
            }
            Input::SetPartitionMap { id, expected, map } => {
                self.set_partition_map(id, expected, map, out)
            }
            Input::AgentConnection { host, connected } => {
                self.agent_connection_changed(&host, connected, out)
            }
            Input::AgentIncompatible { host, cause } => {
                self.agents.set_incompatible(&host, &cause, out)
            }
            Input::AgentResponse { host, response } => self.agent_responded(&host, response, out),
            Input::Heartbeat { from, heartbeat } => {
                self.detection.heard_by_datagram(from);
                self.detect(detect::DetectorInput::Heartbeat { from, heartbeat }, out);
            }
            Input::ConnectionRefused { instance } => self.datagram_refused(instance, out),
            Input::UnreachableAddresses { instance, addresses } => {
                self.detection.set_unreachable_addresses(instance, addresses);
            }
        }
    }

    /// Returns when [`Coordinator::step`] must be called next, with [`Input::Tick`] if nothing else
    /// happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        let now = self.now;

        let deadlines = [
            self.connections.deadline(),
            self.reports.deadline(),
            self.detection.deadline(),
            self.primary_changes.deadline(now),
            self.votes.deadline(now),
            self.step_downs.deadline(),
            self.operations.deadline(),
            self.review.deadline(),
            self.is_unsettled.then_some(now),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the epoch in which the coordinator serves.
    #[must_use]
    pub fn serving(&self) -> Option<Epoch> {
        self.catalog.epoch()
    }

    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    const fn utc_micros(&self) -> u64 {
        self.options.utc_micros.saturating_add(self.now.0)
    }

    /// Starts or stops serving when the coordinator's replica of the catalog becomes primary, or no
    /// longer is. The activation of a standby ends here.
    fn set_serving(&mut self, epoch: Option<Epoch>, out: &mut Vec<Action>) {
        if epoch == self.serving() {
            return;
        }

        self.forget_epoch(out);
        self.catalog.serve(epoch, self.now);

        match epoch {
            Some(epoch) => self.start_serving(epoch, out),
            None => out.push(Action::Event(Event::ServingStopped)),
        }
    }

    /// Drops what was learned in the previous epoch. Another coordinator may have served since, so
    /// only the catalog can be trusted.
    fn forget_epoch(&mut self, out: &mut Vec<Action>) {
        // Requests of another epoch remain unanswered: their changes may or may not have been
        // recorded.
        self.connections.close_all(out);
        self.records.clear();
        self.batches.clear();

        self.agents.disconnect(self.now, out);
        self.reports = ReplicaReports::default();
        self.is_outdated = false;
        self.consistency_warnings = self.catalog.read(ConsistencyWarnings::new);
        self.comparisons = Comparisons::default();
        self.mismatches = StateMismatches::default();
        self.votes.restart();
        self.mirror_removals.clear();
        self.primary_changes = PrimaryChanges::default();
        self.recovery = RecoverySchedule::default();
        self.outages = ShortOutages::default();
        self.operations = Operations::default();
        self.step_downs = StepDownRequests::default();
        self.standby = StandbyChanges::default();
        self.is_stopping_cluster = false;

        let cluster = self.catalog.identity().cluster;
        self.detection = Detection::new(cluster, self.catalog.detect_options(), self.now);
    }

    /// Records the cluster's id in a new or copied catalog, and refuses to serve a foreign one.
    fn start_serving(&mut self, epoch: Epoch, out: &mut Vec<Action>) {
        let cluster = self.catalog.identity().cluster;
        match self.catalog.read(|state| state.cluster) {
            None => {
                self.append(Change::CreateCluster { cluster }, PendingRecord::RecordClusterId, out);
            }
            Some(found) if found == cluster => {}
            Some(found) if Some(found) == self.options.copied_from => {
                self.append(Change::AdoptCopy { cluster }, PendingRecord::RecordClusterId, out);
            }
            Some(found) => {
                self.catalog.reject();
                let text = format!(
                    "the catalog belongs to cluster {found}, but this is a coordinator of \
                     {cluster}; give each cluster its own data directory"
                );
                out.push(Action::Event(Event::Alarm { kind: AlarmKind::Other, text }));
                return;
            }
        }

        out.push(Action::Event(Event::ServingStarted { epoch }));
    }
}
