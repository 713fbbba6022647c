//! The simulated administrator: creates the cluster, recovers failed replicas, rebalances, stops
//! hosts, activates the standby, and sends invalid requests.
//!
//! Requests go to the serving coordinator, with two exceptions. `activate-standby` goes to the
//! quorum client in the standby's process, and the start of a coordinator to its agent.

use std::collections::BTreeMap;

use outrigger_cluster::admin::{Answer, ClusterSpec, LossPolicy, RecoverMode, Request};
use outrigger_cluster::agent::AgentRequest;
use outrigger_cluster::catalog::tables::{
    ClusterRunState, Dbid, DesiredState, Host, Instance, PreferredRole,
};
use outrigger_cluster::coordinator::{self, CATALOG};
use outrigger_net::message::{Capabilities, Envelope, History, Message, Role, SessionId};
use outrigger_net::rpc::{Call, Encoding};
use outrigger_net::shard_config::ConfigVersion;
use outrigger_replica::config::DenialReason;
use outrigger_replica::config::voters::{self, ElectionOutcome};
use outrigger_replica::core::LinkId;
use outrigger_wal::{Epoch, InstanceId, LogId, Lsn, Micros, ShardId};

use super::ClusterSim;
use super::event::{AgentClient, CoordinatorInput, Event, NodeInput};
use super::initial_state::{CLUSTER, DATA_SHARDS, SEGMENT_BYTES};
use crate::shard_sim::queue::Life;

/// The kind of a request to a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestKind {
    Other,
    Promote,
    Invalid,
    StopHost,
}

/// An administrator.
#[derive(Debug, Default)]
pub(super) struct Operator {
    session: Option<(usize, Life, LinkId, SessionId)>,
    op: u64,
    pending_requests: BTreeMap<u64, RequestKind>,
    /// Since when no coordinator has been serving.
    no_coordinator_since: Option<Micros>,
    /// When it last recovered replicas.
    last_recovery: Micros,
    /// The only host whose vote it takes.
    host_without_vote: Option<String>,
    /// The hosts that it has renamed, with their present names in the network.
    new_names: BTreeMap<usize, String>,
}

impl ClusterSim {
    pub(super) fn run_operator(&mut self) {
        let micros = self.faults.range(150_000..450_000);
        self.schedule_in(micros, Event::OperatorCheck);
        if self.plan.is_unattended && self.groups[1].commits > 0 {
            return;
        }
        let Some(at) = self.serving_coordinator() else {
            let since = *self.operator.no_coordinator_since.get_or_insert(self.now);
            let timeout =
                if self.healed { 2_000_000 } else { self.faults.range(500_000..4_000_000) };
            if self.now.since(since) > timeout {
                self.restore_coordinator(self.now.since(since));
            }
            return;
        };
        self.operator.no_coordinator_since = None;
        let Some(store) = self.nodes[at].replica.store.as_catalog() else { return };
        let run_state = store.catalog.read(|state| state.run_state.clone());
        let hosts = self.cluster_spec().hosts;
        let has_names = store.catalog.read(|state| state.hosts.values().eq(&hosts));
        match run_state {
            ClusterRunState::Creating => return self.create_cluster(),
            _ if !has_names => {
                self.send_admin_request(&Request::Readdress { hosts }, RequestKind::Other)
            }
            ClusterRunState::Stopped | ClusterRunState::ShutDown { .. } => {
                self.send_admin_request(&Request::Start, RequestKind::Other)
            }
            ClusterRunState::Running => {}
        }
        for standby in self.groups[0].members.clone() {
            if !self.nodes[standby].has_process() && (self.healed || self.faults.chance(250)) {
                self.start_catalog_node(standby);
            }
        }
        let due = self.now.since(self.operator.last_recovery) > 1_500_000;
        if (self.healed && due) || self.faults.chance(150) {
            self.operator.last_recovery = self.now;
            let shards = Vec::new();
            let mode = match self.faults.below(10) {
                0 if !self.healed => RecoverMode::Full,
                1 if !self.healed => RecoverMode::Differential,
                _ => RecoverMode::Auto,
            };
            let request = Request::RecoverReplicas { shards, mode, max_rate_bytes: 0 };
            self.send_admin_request(&request, RequestKind::Other);
        }
        if !self.healed {
            self.send_random_requests();
        }
    }

    /// Sends random requests beyond recovery.
    fn send_random_requests(&mut self) {
        let faults = self.plan.faults;
        if self.faults.chance(faults.admin_requests) {
            self.send_admin_request(&Request::Rebalance, RequestKind::Other);
        }
        if self.faults.chance(faults.admin_requests) {
            let shard = ShardId(i32::from(self.faults.chance(500)));
            let request = Request::Promote { shard, loss: LossPolicy::None };
            self.send_admin_request(&request, RequestKind::Promote);
            if self.faults.chance(300) {
                // A second, concurrent request.
                self.send_admin_request(&request, RequestKind::Promote);
            }
        }
        if self.faults.chance(faults.admin_requests / 2) {
            let host = self.faults.below(self.hosts.len() as u64);
            let host = Some(format!("h{host}"));
            self.send_admin_request(&Request::Stop { host }, RequestKind::StopHost);
        }
        if self.faults.chance(faults.admin_requests / 2) {
            let request = self.invalid_request();
            self.send_admin_request(&request, RequestKind::Invalid);
        }
        if self.faults.chance(faults.move_vote) {
            let host = format!("h{}", self.faults.below(self.hosts.len() as u64));
            // With fewer than three voters, an activation would need force.
            let votes = self.hosts.len() < 4 || self.faults.chance(400);
            if votes || self.operator.host_without_vote.get_or_insert_with(|| host.clone()) == &host
            {
                self.send_admin_request(&Request::SetVote { host, votes }, RequestKind::Other);
            }
        }
        if self.faults.chance(faults.activate_standby) {
            self.activate_random(false);
        }
        if self.faults.chance(faults.accept_loss) && !self.has_lost_catalog_records {
            self.promote_with_loss();
        }
        if faults.rename_host > 0 && self.faults.chance(faults.rename_host) {
            self.rename_host();
        }
    }

    /// Renames a host in the network. The administrator's next check tells the catalog.
    fn rename_host(&mut self) {
        let host = self.faults.index(self.hosts.len());
        let name = format!("h{host}-{}", self.new_id());
        self.trace(|| format!("h{host} is now at {name}"));
        self.counts.count_row(65);
        for node in self.nodes.iter_mut().filter(|node| node.host == host) {
            node.address.replace_range(..node.address.find(':').unwrap_or(0), &name);
        }
        self.operator.new_names.insert(host, name);
    }

    /// Promotes the mirror of a shard whose primary is unavailable, and accepts the loss of what it
    /// lacks (S10). The request claims that the old primary is fenced only if its process has
    /// ended.
    fn promote_with_loss(&mut self) {
        let shard = ShardId(i32::from(self.faults.chance(500)));
        let Some(group) = self.groups.iter().find(|group| group.shard == shard) else { return };
        let Some(config) = &group.config else { return };
        let mut members = group.members.iter();
        let Some(old) = members.find(|at| self.nodes[**at].replica.instance == config.primary)
        else {
            return;
        };
        let loss = if self.nodes[*old].has_process() {
            LossPolicy::Accepted
        } else {
            LossPolicy::AcceptedAndFenced
        };
        self.send_admin_request(&Request::Promote { shard, loss }, RequestKind::Promote);
    }

    /// Records an accepted loss. From then on only the log of the promoted replica counts as
    /// committed.
    pub(super) fn on_loss_recorded(
        &mut self,
        group: usize,
        loss: outrigger_net::shard_config::AcceptedDataLoss,
    ) {
        self.counts.count("accepted losses");
        let members = self.groups[group].members.clone();
        for at in members {
            if self.nodes[at].replica.instance == loss.instance {
                let shadow = &self.nodes[at].replica.shadow;
                self.groups[group].checker.record_loss(loss.end, shadow);
            } else {
                self.nodes[at].replica.shadow.holds_lost_commits = true;
            }
        }
    }

    /// Returns a request that the coordinator must refuse.
    fn invalid_request(&mut self) -> Request {
        match self.faults.below(5) {
            0 => Request::Promote { shard: CATALOG, loss: LossPolicy::None },
            1 => {
                // A second replica on a host that already has one.
                let mut row = self.instance_row(2);
                row.instance = InstanceId(u128::from(self.faults.next_u64()) + 1_000);
                row.data_dir = "/elsewhere".to_owned();
                Request::AddReplicas { hosts: Vec::new(), rows: vec![(Dbid(99), row)] }
            }
            2 => Request::Set { key: "fts_probe_intervall".to_owned(), value: 1 },
            3 => {
                // A second cluster on hosts that have one.
                let mut spec = self.cluster_spec();
                spec.rows.truncate(3);
                Request::CreateCluster(spec)
            }
            _ => Request::DropReplicas { dbids: vec![Dbid(77)] },
        }
    }

    fn instance_row(&self, at: usize) -> Instance {
        let node = &self.nodes[at];
        let data = node.group > 0;
        Instance {
            shard: node.replica.identity.shard,
            instance: node.replica.instance,
            preferred_role: if node.slot == 0 {
                PreferredRole::Primary
            } else {
                PreferredRole::Mirror
            },
            host: self.hosts[node.host].name.clone(),
            addresses: vec![node.address.clone()],
            data_dir: format!("/data/{}", node.dbid),
            desired_state: if data { DesiredState::New } else { DesiredState::Up },
            run: 1,
            max_rate_bytes: 0,
        }
    }

    fn cluster_spec(&self) -> ClusterSpec {
        let hosts = self.hosts.iter().enumerate().map(|(at, host)| Host {
            name: host.name.clone(),
            addresses: vec![self.operator.new_names.get(&at).unwrap_or(&host.name).clone()],
            agent_addresses: vec![host.agent_address()],
            rack: None,
            storage: None,
            program: Vec::new(),
        });
        let rows = (0..self.nodes.len()).map(|at| (self.nodes[at].dbid, self.instance_row(at)));
        let rejoin = self.plan.auto_rejoin_millis;
        let settings = rejoin.map(|millis| ("auto_rejoin".to_owned(), millis));
        ClusterSpec {
            hosts: hosts.collect(),
            rows: rows.collect(),
            segment_bytes: SEGMENT_BYTES,
            settings: settings.into_iter().collect(),
        }
    }

    fn create_cluster(&mut self) {
        let spec = self.cluster_spec();
        self.send_admin_request(&Request::CreateCluster(spec), RequestKind::Other);
    }

    /// Restarts the coordinator or activates the standby when no coordinator serves.
    fn restore_coordinator(&mut self, absent_micros: u64) {
        for at in self.groups[0].members.clone() {
            if !self.nodes[at].has_process() && (self.healed || self.faults.chance(500)) {
                self.start_catalog_node(at);
            }
        }
        if self.plan.takeover_millis.is_some() && !self.outage.nodes.is_empty() {
            // An activation would hide a takeover that never finishes.
            return;
        }
        let patient = absent_micros < 8_000_000;
        if (self.healed && !patient) || (!self.healed && self.faults.chance(350)) {
            self.activate_random(self.healed);
        }
    }

    /// Asks the agent to start an instance of the catalog.
    pub(super) fn start_catalog_node(&mut self, at: usize) {
        let (host, dbid) = (self.nodes[at].host, self.nodes[at].dbid);
        if self.hosts[host].agent.is_some() && !self.hosts[host].is_paused {
            let ask = Box::new(AgentRequest::SetRunning { dbid, up: true });
            let from = AgentClient::Administrator;
            self.schedule_in(
                1_000,
                Event::AgentRequest { host, agent: u64::MAX, from, request: ask },
            );
        }
    }

    /// Activates a catalog instance that is not serving, as `activate-standby` does.
    fn activate_random(&mut self, any: bool) {
        let candidates: Vec<usize> = self.groups[0]
            .members
            .iter()
            .filter(|at| {
                let runtime = self.nodes[**at].runtime.as_ref();
                runtime.is_some_and(|runtime| runtime.coordinator.serving().is_none())
            })
            .filter(|at| any || !self.is_recorded_coordinator(**at))
            .copied()
            .collect();
        let Some(at) = self.faults.pick(&candidates).copied() else { return };
        self.trace(|| format!("activating p{at}"));
        self.counts.count("activation requests");
        self.activate(at, false);
    }

    fn is_recorded_coordinator(&self, at: usize) -> bool {
        let config = self.groups[0].config.as_ref();
        config.is_some_and(|config| config.primary == self.nodes[at].replica.instance)
    }

    pub(super) fn activate(&mut self, at: usize, force: bool) {
        let op = self.new_id();
        let activate = voters::Input::Activate { op, force };
        self.deliver(at, NodeInput::Coordinator(CoordinatorInput::Quorum(activate)));
    }

    /// Handles a refused activation. If the coordinator is lost, the administrator may force it.
    pub(super) fn on_activation_refused(&mut self, at: usize, reason: DenialReason) {
        self.counts.count("activations refused");
        let behind = reason == DenialReason::DataLoss;
        if behind {
            self.counts.count_row(54);
        }
        let others = self.groups[0].members.iter().filter(|other| **other != at);
        let gone = others.clone().all(|other| !self.nodes[*other].has_process());
        if behind && gone && !self.healed && self.faults.chance(self.plan.faults.force_activation) {
            self.trace(|| format!("activating p{at} by force"));
            self.activate(at, true);
        }
    }

    /// Handles a recorded activation. If it was forced, the records that the new coordinator lacks
    /// are lost (S8).
    pub(super) fn on_activated(&mut self, at: usize, election: ElectionOutcome) {
        self.counts.count("activations");
        if !election.is_forced() {
            return;
        }
        self.counts.count("forced activations");
        if let Some(runtime) = &mut self.nodes[at].runtime {
            runtime.was_forced = true;
        }
        if self.faults.chance(500) && !self.healed {
            // The coordinator can crash before it has recorded anything.
            self.counts.count("coordinators that crash right after a forced activation");
            let (life, micros) = (self.nodes[at].replica.life, self.faults.range(0..20_000));
            self.schedule_in(micros, Event::Kill { at, life, row: None });
        }
        let end = self.shadow(at).durable;
        let top = self.groups[0].checker.committed_end();
        // A log of equal length can have another history, from a coordinator that was forced
        // earlier.
        let holds_all = self.groups[0].checker.has_all_commits(self.shadow(at));
        if holds_all && election.had_majority {
            return;
        }
        self.trace(|| format!("p{at} has the catalog up to {end} of {top}; the rest is lost"));
        self.counts.count("catalogs that lost records");
        self.has_lost_catalog_records = true;
        self.is_log_tail_unread = true;
        let shadow = &self.nodes[at].replica.shadow;
        self.groups[0].checker.record_loss(end, shadow);
        self.catalog_end = self.catalog_end.min(end).max(Lsn::ZERO);
        for other in self.groups[0].members.clone() {
            if other != at {
                self.nodes[other].replica.shadow.holds_lost_commits = true;
            }
        }
    }

    /// Sends a request to the serving coordinator.
    fn send_admin_request(&mut self, request: &Request, kind: RequestKind) {
        let Some(at) = self.serving_coordinator() else { return };
        let life = self.nodes[at].replica.life;
        let body = match request.encode() {
            Ok(body) => body,
            Err(error) => return self.record_violation(error.to_string()),
        };
        let open_session =
            self.operator.session.filter(|(there, then, ..)| (*there, *then) == (at, life));
        let (link, session) = match open_session {
            Some((_, _, link, session)) => (link, session),
            None => {
                let link = LinkId((1 << 30) + self.new_id());
                let session = SessionId(self.rng.next_u64());
                self.operator.session = Some((at, life, link, session));
                let hello = Message::Hello {
                    role: Role::Operator,
                    from: InstanceId::default(),
                    to: InstanceId::default(),
                    log: LogId::default(),
                    capabilities: Capabilities::CURRENT,
                    history: History::default(),
                };
                self.send_admin_message(at, link, session, hello);
                (link, session)
            }
        };
        self.operator.op += 1;
        let op = self.operator.op;
        self.operator.pending_requests.insert(op, kind);
        self.send_admin_message(
            at,
            link,
            session,
            Message::Request { op, service: request.service(), body },
        );
    }

    fn send_admin_message(
        &mut self,
        at: usize,
        link: LinkId,
        session: SessionId,
        message: Message,
    ) {
        let envelope = Envelope {
            cluster: CLUSTER,
            shard: CATALOG,
            epoch: Epoch::NONE,
            coordinator_epoch: 0,
            version: ConfigVersion(0),
            session,
        };
        let frame = coordinator::Input::Frame { link, envelope, message };
        self.step_coordinator(at, CoordinatorInput::Coordinator(frame));
    }

    pub(super) fn on_admin_link_closed(&mut self, link: LinkId) {
        if self.operator.session.is_some_and(|(_, _, known, _)| known == link) {
            self.operator.session = None;
        }
    }

    /// Handles a response of the coordinator.
    pub(super) fn on_admin_response(&mut self, message: Message) {
        let Message::Response { op, body } = message else { return };
        let Some(kind) = self.operator.pending_requests.remove(&op) else { return };
        let answer = match Answer::decode(&body) {
            Ok(answer) => answer,
            Err(error) => {
                return self.record_violation(format!("cannot decode a response: {error}"));
            }
        };
        self.trace(|| format!("the operator receives {answer:?}"));
        match (kind, answer) {
            (RequestKind::Invalid, Answer::Denied(_)) => self.counts.count_row(59),
            (RequestKind::Invalid, Answer::Done { text }) => {
                self.record_violation(format!("an invalid request was executed: {text}"));
            }
            (RequestKind::Promote, Answer::Denied(denial)) => {
                if denial.reason == DenialReason::DataLoss {
                    self.counts.count_row(45);
                } else if denial.reason == DenialReason::Conflict {
                    self.counts.count_row(44);
                }
            }
            (RequestKind::Promote, Answer::Promoted { .. }) => {
                self.counts.count("promotions by the operator");
            }
            (RequestKind::StopHost, Answer::Done { .. }) => self.counts.count_row(58),
            _ => {}
        }
    }

    /// Returns the groups that hold rows.
    pub(super) fn data_groups(&self) -> std::ops::RangeInclusive<usize> {
        1..=DATA_SHARDS.min(self.groups.len() - 1)
    }
}
