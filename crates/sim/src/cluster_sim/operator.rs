//! The simulated administrator: creates the cluster, recovers failed replicas, rebalances, stops
//! hosts, activates the standby, and sends invalid requests.
//!
//! Requests go to the serving coordinator, with two exceptions. An activation goes to the
//! quorum client in the standby's process, and the start of a coordinator to its agent.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, ClusterSpec, LossPolicy, RecoverMode, ReplicaPlan, Request, Task,
};
use outrigger_cluster::internals::{
    AgentRequest, CATALOG, ClusterRunState, Dbid, DesiredState, ExitCause, Host, Input, Instance,
    ProcessState, placement,
};
use outrigger_net::internals::rpc::{Call, Encoding};
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, History, Message, MinInSync, Role, SessionId,
};
use outrigger_replica::internals::{DenialReason, LinkId, voters};
use outrigger_wal::{Epoch, InstanceId, LogId, Micros, ShardId};

use super::agents::{agent_address, host_name};
use super::comparisons::INTERVAL_MILLIS;
use super::instances::dbid;
use super::{CATALOG_NODES, ClusterSim, DATA_SHARDS, LAST_SHARD, SPARE_NODE};
use crate::world::{CLUSTER, ProcessId, SEGMENT_BYTES, instance};

/// The kind of a request to a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    Other,
    Promote,
    Invalid,
    StopHost,
}

/// The operator's connection to a coordinator.
#[derive(Clone, Copy)]
struct Session {
    coordinator: ProcessId,
    link: LinkId,
    id: SessionId,
}

#[derive(Default)]
pub(super) struct Operator {
    /// Whether the operator is idle for now, because a scenario requires the cluster to recover by
    /// itself.
    pub(super) is_away: bool,
    session: Option<Session>,
    pending_requests: BTreeMap<u64, RequestKind>,
    /// Since when no coordinator has been serving.
    no_coordinator_since: Option<Micros>,
    /// When it last recovered replicas.
    last_recovery: Micros,
    /// The only host whose vote the operator removes.
    host_without_vote: Option<String>,
    /// The hosts that it has renamed, with their present names in the network.
    new_names: BTreeMap<usize, String>,
}

impl ClusterSim {
    pub(super) fn run_operator(&mut self) {
        let delay = self.faults.micros(150_000..450_000);
        self.after(delay, Self::run_operator);
        let has_left = self.control.plan.is_unattended && self.shards[1].commits > 0;
        if has_left || self.control.operator.is_away {
            return;
        }
        if self.continue_generation() {
            return;
        }

        let Some(node) = self.serving_coordinator() else {
            let since = *self.control.operator.no_coordinator_since.get_or_insert(self.now);
            let timeout = if self.healed {
                Duration::from_secs(2)
            } else {
                self.faults.micros(500_000..4_000_000)
            };
            if self.now.since(since) > timeout {
                self.restore_coordinator(self.now.since(since));
            }
            return;
        };

        self.control.operator.no_coordinator_since = None;
        let Some(catalog) = self.nodes[node].store.catalog().cloned() else { return };
        let run_state = catalog.read(|state| state.run_state.clone());
        let hosts = self.cluster_spec().hosts;
        let has_names = catalog.read(|state| state.hosts.values().eq(&hosts));

        match run_state {
            ClusterRunState::Creating => {
                let request = Request::CreateCluster(self.cluster_spec());
                return self.send_admin_request(&request, RequestKind::Other);
            }
            _ if !has_names => {
                self.send_admin_request(&Request::Readdress { hosts }, RequestKind::Other)
            }
            ClusterRunState::Stopped | ClusterRunState::ShutDown { .. } => {
                if self.healed || self.faults.chance_per_mille(400) {
                    self.submit_task(Task::Start);
                }
            }
            ClusterRunState::Running => {
                self.change_layout(|node| {
                    catalog.read(|state| state.row_of(instance(node)).is_some())
                });
            }
        }

        for standby in CATALOG_NODES {
            if !self.is_up(standby) && (self.healed || self.faults.chance_per_mille(250)) {
                self.start_catalog_node(standby);
            }
        }

        let due =
            self.now.since(self.control.operator.last_recovery) > Duration::from_millis(1_500);
        if (self.healed && due) || self.faults.chance_per_mille(150) {
            self.control.operator.last_recovery = self.now;
            let mode = match self.faults.below(10) {
                0 | 1 if !self.healed => RecoverMode::Full,
                _ if self.has_kept_replica() => RecoverMode::Full,
                _ => RecoverMode::Auto,
            };
            self.submit_task(Task::Recover(mode));

            if self.healed && self.dead.is_empty() {
                self.accept_certain_losses();
            }

            // A move whose old mirror has become primary asks for a switchover. After a forced
            // recovery, any of the three replicas may be the one that waits.
            let stuck = self.shards.iter().find(|shard| {
                let config = &shard.config;
                let mut displaced = shard.nodes.clone().map(|it| config.displaced_by(instance(it)));
                displaced.any(|member| member == Some(config.primary))
            });
            if let Some(shard) = stuck.map(|shard| shard.id) {
                self.submit_task(Task::Switchover(shard));
            }
        }

        if !self.healed {
            self.send_random_requests();
        }
    }

    /// Follows the runbook for a double fault in which every member has really lost data.
    fn accept_certain_losses(&mut self) {
        let shards = self.shards[DATA_SHARDS].iter();
        let born = shards.filter(|it| it.config.epoch.number > 0);
        let lost = born.filter(|it| self.live_members(&it.config) == 0);
        for shard in lost.map(|shard| shard.id).collect::<Vec<_>>() {
            let request = Request::Promote { shard, loss: LossPolicy::Accepted };
            self.send_admin_request(&request, RequestKind::Promote);
        }
    }

    /// Returns whether a replica that has returned waits for its files to be set aside.
    fn has_kept_replica(&self) -> bool {
        let instance = self.serving_coordinator().map(|node| &self.control.instances[node]);
        let runtime = instance.and_then(|instance| instance.runtime.as_ref());
        let instances = runtime.map(|runtime| runtime.coordinator.cluster_state().instances);
        instances.into_iter().flatten().any(|instance| {
            matches!(instance.process, Some(ProcessState::Exited { cause, .. }) if cause == ExitCause::HasOtherCommits)
        })
    }

    /// Sends random requests beyond recovery.
    fn send_random_requests(&mut self) {
        let faults = self.control.plan.faults;
        if self.faults.chance_per_mille(faults.admin_requests * 3)
            && self.control.plan.stale_standby_at.is_none()
        {
            self.submit_random_task();
        }

        if self.faults.chance_per_mille(faults.admin_requests) {
            let shard = ShardId(i32::from(self.faults.chance_per_mille(500)));
            let request = Request::Promote { shard, loss: LossPolicy::None };
            self.send_admin_request(&request, RequestKind::Promote);
            if self.faults.chance_per_mille(300) {
                // A second, concurrent request.
                self.send_admin_request(&request, RequestKind::Promote);
            }
        }

        if self.faults.chance_per_mille(faults.admin_requests / 2) {
            let request = self.invalid_request();
            self.send_admin_request(&request, RequestKind::Invalid);
        }

        if self.faults.chance_per_mille(faults.move_vote) {
            let host = host_name(self.random_host());
            // With fewer than three voters, no majority survives the loss of a host.
            let votes = self.host_count < 4 || self.faults.chance_per_mille(400);
            let without_vote = &mut self.control.operator.host_without_vote;
            if votes || *without_vote.get_or_insert_with(|| host.clone()) == host {
                self.send_admin_request(&Request::SetVote { host, votes }, RequestKind::Other);
            }
        }

        if self.faults.chance_per_mille(faults.activate_standby) {
            self.activate_random();
        }
        if self.faults.chance_per_mille(faults.accept_loss) {
            self.promote_with_loss();
        }
        if self.faults.chance_per_mille(faults.rename_host) {
            self.rename_host();
        }
    }

    /// Renames a host in the network. The administrator's next check tells the catalog.
    fn rename_host(&mut self) {
        let host = self.random_host();
        let name = format!("h{host}-{}", self.control.new_id());
        self.trace(|| format!("h{host} is now at {name}"));
        self.stats.renamed_hosts += 1;

        for node in self.nodes_on(host) {
            let address = &mut self.control.instances[node].address;
            address.replace_range(..address.find(':').unwrap_or(0), &name);
        }
        self.control.operator.new_names.insert(host, name);
    }

    /// Promotes the mirror of a shard whose primary is unavailable, and accepts the loss of what it
    /// lacks (S10). The request claims that the old primary is fenced only if its process has
    /// exited.
    fn promote_with_loss(&mut self) {
        let node = self.random_data_node();
        let Some(primary) = self.primary(self.nodes[node].shard) else { return };
        let loss =
            if self.is_up(primary) { LossPolicy::Accepted } else { LossPolicy::AcceptedAndFenced };
        let request = Request::Promote { shard: self.shard_of(node).id, loss };
        self.send_admin_request(&request, RequestKind::Promote);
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
                let added =
                    ClusterSpec { rows: [(Dbid(99), row)].into(), ..ClusterSpec::default() };
                Request::Submit(ReplicaPlan { added, ..ReplicaPlan::default() }.into())
            }
            2 => Request::Set { key: "fts_probe_intervall".to_owned(), value: 1 },
            3 => {
                // A second cluster on hosts that have one.
                let mut spec = self.cluster_spec();
                spec.rows = spec.rows.into_iter().take(3).collect();
                Request::CreateCluster(spec)
            }
            _ => Request::Submit(Task::RollingRestart(vec![InstanceId(77)])),
        }
    }

    pub(super) fn instance_row(&self, node: usize) -> Instance {
        let is_first = self.shard_of(node).nodes.start == node;
        let is_catalog = CATALOG_NODES.contains(&node);
        Instance {
            shard: self.shard_of(node).id,
            instance: instance(node),
            preferred_role: if is_first {
                placement::Role::Primary
            } else {
                placement::Role::Mirror
            },
            host: host_name(self.nodes[node].host),
            addresses: vec![self.control.instances[node].address.clone()],
            data_dir: format!("/data/{}", dbid(node)),
            desired_state: if is_catalog { DesiredState::Up } else { DesiredState::New },
            run: 1,
            max_rate_bytes: None,
            may_be_rebuilding: false,
        }
    }

    pub(super) fn cluster_spec(&self) -> ClusterSpec {
        let new_names = &self.control.operator.new_names;
        let hosts = (0..self.host_count).map(|host| Host {
            name: host_name(host),
            addresses: vec![new_names.get(&host).cloned().unwrap_or_else(|| host_name(host))],
            agent_addresses: vec![agent_address(host)],
            rack: None,
            storage: None,
            program: None,
        });

        let nodes = if self.control.plan.expands {
            self.shards[LAST_SHARD].nodes.start
        } else {
            SPARE_NODE
        };

        let rows = (0..nodes).map(|node| (dbid(node), self.instance_row(node)));
        let rejoin = self.control.plan.auto_rejoin_millis;
        let rejoin = rejoin.map(|millis| ("auto_rejoin".to_owned(), millis));
        let outage = self.control.plan.short_outage_millis;
        let outage = outage.map(|millis| ("short_outage".to_owned(), millis));
        let is_strict = self.plan.min_in_sync == MinInSync::Two;
        let min_in_sync = is_strict.then(|| ("min_in_sync".to_owned(), 2));
        let compares = self.control.plan.compares_states();
        let interval = compares.then(|| ("compare_interval".to_owned(), INTERVAL_MILLIS));
        ClusterSpec {
            name: "simulated".to_owned(),
            hosts: hosts.collect(),
            rows: rows.collect(),
            segment_bytes: Some(SEGMENT_BYTES),
            settings: rejoin.into_iter().chain(outage).chain(min_in_sync).chain(interval).collect(),
        }
    }

    /// Restarts the coordinator or activates the standby when no coordinator serves.
    fn restore_coordinator(&mut self, absence: Duration) {
        for node in CATALOG_NODES {
            if !self.is_up(node) && (self.healed || self.faults.chance_per_mille(500)) {
                self.start_catalog_node(node);
            }
        }

        if self.control.plan.takeover_millis.is_some() && !self.dead.is_empty() {
            // An activation would hide a takeover that never finishes.
            return;
        }

        if (self.healed && absence >= Duration::from_secs(8)) || self.happens(350) {
            self.activate_random();
        }
    }

    /// Asks the agent to start an instance of the catalog.
    pub(super) fn start_catalog_node(&mut self, node: usize) {
        let host = self.nodes[node].host;
        if self.control.hosts[host].agent.is_some() && !self.control.hosts[host].is_paused {
            self.post_to_agent(
                Duration::from_millis(1),
                host,
                AgentRequest::SetRunning { dbid: dbid(node), up: true },
            );
        }
    }

    /// Activates a catalog instance that is not serving, as `standby activate` does. Only after the
    /// faults may that be the recorded coordinator.
    fn activate_random(&mut self) {
        let candidate = self.pick_node(|world, node| {
            world.control.instances[node].runtime.is_some()
                && world.is_of_latest_generation(node)
                && world.coordinator_epoch(node).is_none()
                && (world.healed || world.primary(0) != Some(node))
        });
        if let Some(node) = candidate {
            self.activate(node);
        }
    }

    pub(super) fn activate(&mut self, node: usize) {
        self.trace(|| format!("activating n{node}"));
        let op = self.control.new_id();
        self.deliver_to_coordinator(node, voters::Input::Activate { op });
    }

    /// Handles a refused activation. The administrator may then give up the hosts that are missing.
    pub(super) fn on_activation_refused(&mut self, reason: DenialReason) {
        self.stats.refused_activations += 1;
        self.stats.stale_coordinators += u64::from(reason == DenialReason::DataLoss);

        let is_advised = matches!(reason, DenialReason::DataLoss | DenialReason::NoMajority);
        if is_advised && self.happens(self.control.plan.faults.force_recovery) {
            self.want_generation();
        }
    }

    /// Sends a request to the serving coordinator.
    pub(super) fn send_admin_request(&mut self, request: &Request, kind: RequestKind) {
        let Some(node) = self.serving_coordinator() else { return };
        let body = match request.encode() {
            Ok(body) => body,
            Err(error) => return self.record_violation(error),
        };
        let coordinator = self.process_id(node);
        let session = self.control.operator.session.filter(|open| open.coordinator == coordinator);
        let session = session.unwrap_or_else(|| self.open_session(coordinator));
        let op = self.control.new_id();
        self.control.operator.pending_requests.insert(op, kind);
        self.send_admin_message(session, Message::Request { op, service: request.service(), body });
    }

    fn open_session(&mut self, coordinator: ProcessId) -> Session {
        let link = LinkId((1 << 30) + self.control.new_id());
        let session = Session { coordinator, link, id: SessionId(self.rng.next_u64()) };
        self.control.operator.session = Some(session);

        let hello = Message::Hello {
            role: Role::Operator,
            from: InstanceId::default(),
            to: InstanceId::default(),
            log: LogId::default(),
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        self.send_admin_message(session, hello);
        session
    }

    fn send_admin_message(&mut self, session: Session, message: Message) {
        let envelope = Envelope {
            cluster: CLUSTER.any_generation(),
            shard: CATALOG,
            epoch: Epoch::NONE,
            coordinator_epoch: 0,
            version: ConfigVersion(0),
            session: session.id,
        };
        let frame = Input::Frame { link: session.link, envelope, message };
        self.step_coordinator(session.coordinator.node, frame);
    }

    pub(super) fn on_admin_link_closed(&mut self, link: LinkId) {
        self.control.operator.session.take_if(|session| session.link == link);
    }

    /// Handles a response of the coordinator.
    pub(super) fn on_admin_response(&mut self, message: Message) {
        let Message::Response { op, body } = message else { return };
        let Some(kind) = self.control.operator.pending_requests.remove(&op) else { return };
        let answer = match Answer::decode(&body) {
            Ok(answer) => answer,
            Err(error) => {
                return self.record_violation(format!("cannot decode a response: {error}"));
            }
        };
        self.trace(|| format!("the operator receives {answer:?}"));

        match (kind, answer) {
            (RequestKind::Invalid, Answer::Denied(_)) => self.stats.invalid_requests += 1,
            (RequestKind::Invalid, answer) => {
                self.record_violation(format!("an invalid request was executed: {answer:?}"));
            }
            (RequestKind::Promote, Answer::Denied(denial)) => match denial.reason {
                DenialReason::DataLoss => self.stats.refused_promotions += 1,
                DenialReason::Conflict => self.stats.rival_coordinators += 1,
                _ => {}
            },
            (RequestKind::StopHost, Answer::Submitted(_)) => self.stats.stopped_hosts += 1,
            _ => {}
        }
    }
}
