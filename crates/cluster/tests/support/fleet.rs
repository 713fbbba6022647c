//! A simulated cluster around a real coordinator: agents execute its orders, instances send
//! heartbeats, and primaries drop mirrors that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::internals::admin::{Answer, ClusterSpec, ClusterState, Request};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{
    Action, AgentRequest, AgentResponse, CATALOG, Change, ClusterRunState, Dbid, DesiredState,
    ExitCause, FingerprintReport, FingerprintRequest, Heartbeat, Host, Input, Instance,
    InstancePhase, InstanceSpec, InstanceStatus, Mirrors, ProcessState, Readiness, Rebuild,
    ReplicaProgress, WaitReason, placement,
};
use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::{ConfigVersion, Envelope, Message, Role, SessionId, ShardConfig};
use outrigger_replica::internals::{Denial, Fingerprint, LinkId, first_config};
use outrigger_replica::{Initiator, StateStore};
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros, ShardId};

use super::{CLUSTER, COORDINATOR, OPERATOR, World, epoch, hello, next};

pub(crate) const STANDBY: InstanceId = InstanceId(0xC1);
pub(crate) const RIGHT_STATE: Fingerprint = Fingerprint::Taken(1);

/// A simulated instance.
#[derive(Clone, Debug)]
pub(crate) struct FakeInstance {
    pub(crate) shard: ShardId,
    pub(crate) instance: InstanceId,
    pub(crate) wanted: DesiredState,
    pub(crate) run: u64,
    pub(crate) done: u64,
    pub(crate) process: ProcessState,
    pub(crate) incarnation: u64,
    pub(crate) durable: u64,
    /// Disconnected from the coordinator.
    pub(crate) silent: bool,
    /// The coordinator's epoch never becomes durable there.
    pub(crate) forgets: bool,
    /// Sends heartbeats, but nothing on its connection.
    pub(crate) quiet: bool,
    /// Opens a connection to the coordinator when it has none.
    pub(crate) connects: bool,
    /// Its disk probe has not succeeded for a long time.
    pub(crate) disk_hangs: bool,
    /// Its disk probe is overdue by three seconds, so its primary goes on without it.
    pub(crate) disk_is_late: bool,
    pub(crate) has_probe_failed: bool,
    pub(crate) flapping: Option<outrigger_cluster::internals::FlappingReplica>,
    pub(crate) free_mib: Option<u32>,
    /// Whether a rebuild lasts until the test ends it.
    pub(crate) rebuilds_slowly: bool,
    /// Whether a request to restart leaves the process running until the test kills it.
    pub(crate) restarts_slowly: bool,
    pub(crate) store_fault: Option<outrigger_cluster::internals::StoreFaultSummary>,
    /// What it waits for without progress. A restart ends the wait.
    pub(crate) waits_for: Option<WaitReason>,
    /// Time since it last heard its primary.
    pub(crate) stream_age: Option<u64>,
    /// When its process last was a member that could be reached.
    replicated_at: Option<Micros>,
    pub(crate) starts: u32,
    /// A started process exits at once, with this cause.
    pub(crate) fails: Option<(ExitCause, String)>,
    /// Takes the place of `fails` for the next start.
    pub(crate) fails_once: Option<(ExitCause, String)>,
    pub(crate) link: Option<LinkId>,
    /// The fingerprint of its state. A rebuild sets it to [`RIGHT_STATE`].
    pub(crate) fingerprint: Fingerprint,
    /// `None` for a release that ignores requests for fingerprints.
    pub(crate) build: Option<u64>,
    pub(crate) fingerprint_requests: Vec<FingerprintRequest>,
}

impl FakeInstance {
    pub(crate) fn start(&mut self) {
        self.replicated_at = None;
        self.waits_for = None;
        self.starts += 1;
        self.incarnation += 1;
        self.process = match self.fails_once.take().as_ref().or(self.fails.as_ref()) {
            Some((cause, text)) => ProcessState::Exited { cause: *cause, text: text.clone() },
            None => ProcessState::Running { pid: self.starts },
        };
    }
}

pub(crate) struct Fleet {
    pub(crate) world: World,
    pub(crate) hosts: BTreeMap<String, bool>,
    pub(crate) fakes: BTreeMap<Dbid, FakeInstance>,
    /// All orders that agents accepted: dbid, desired state and run number.
    pub(crate) orders: Vec<(Dbid, DesiredState, u64)>,
    /// Hosts whose agents do not confirm orders.
    pub(crate) unconfirming: BTreeSet<String>,
    /// Hosts to which no new connection is possible.
    pub(crate) unreachable: BTreeSet<String>,
    /// Hosts whose agents do not reply to checks of data directories.
    pub(crate) unresponsive: BTreeSet<String>,
    /// Primaries that ignore switchover requests.
    pub(crate) refusing: BTreeSet<InstanceId>,
    /// Numbers of all orders sent to agents, with the host.
    pub(crate) wants: Vec<(String, u64)>,
    pub(crate) switchovers: Vec<(InstanceId, InstanceId)>,
    pub(crate) swaps: Vec<(ConfigVersion, ShardConfig)>,
    pub(crate) bad: BTreeMap<Dbid, String>,
    /// Primaries drop mirrors that do not run.
    pub(crate) shrinks: bool,
    /// Running replicas that are not excluded come in sync.
    pub(crate) grows: bool,
    /// Primaries obey switchover requests.
    pub(crate) steps_down: bool,
    /// Appended records are applied at once.
    pub(crate) applies: bool,
    next_link: u64,
    taken: usize,
}

pub(crate) fn host_of(number: usize) -> String {
    format!("sdw{number}")
}

pub(crate) fn host(name: &str) -> Host {
    let agent = vec![format!("{name}:7070")];
    Host {
        name: name.to_owned(),
        addresses: vec![name.to_owned()],
        agent_addresses: agent,
        ..Host::default()
    }
}

/// Numbers the replicas by shard and by the role that they are created with.
fn ordinal(shard: i32, role: placement::Role) -> u16 {
    let first = u16::try_from(shard).unwrap() * 2;
    match role {
        Primary => first,
        Mirror => first + 1,
    }
}

pub(crate) fn instance_of(shard: i32, role: placement::Role) -> InstanceId {
    InstanceId(0x1000 + u128::from(ordinal(shard, role)))
}

pub(crate) fn dbid_of(shard: i32, role: placement::Role) -> Dbid {
    Dbid(10 + ordinal(shard, role))
}

pub(crate) fn row(shard: i32, role: placement::Role, host: &str) -> Instance {
    let instance = instance_of(shard, role);
    Instance {
        shard: ShardId(shard),
        instance,
        preferred_role: role,
        host: host.to_owned(),
        addresses: vec![format!("{host}:{}", 6000 + shard)],
        data_dir: format!("/data/{instance}"),
        desired_state: DesiredState::New,
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    }
}

pub(crate) fn catalog_row(instance: InstanceId, host: &str) -> Instance {
    Instance {
        shard: CATALOG,
        instance,
        preferred_role: Mirror,
        host: host.to_owned(),
        addresses: vec![format!("{host}:5432")],
        data_dir: format!("/data/{instance}"),
        desired_state: DesiredState::Up,
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    }
}

/// Returns a cluster whose primaries are on sdw1, sdw2, ... in turn. The next host has the mirror.
pub(crate) fn cluster_spec(shards: i32, hosts: usize, mirrors: Mirrors) -> ClusterSpec {
    let mut rows = vec![(Dbid(1), catalog_row(COORDINATOR, "cdw"))];
    for shard in 0..shards {
        let index = usize::try_from(shard).unwrap() % hosts;
        rows.push((dbid_of(shard, Primary), row(shard, Primary, &host_of(index + 1))));
        if mirrors == Mirrors::Configured {
            let other = (index + 1) % hosts;
            rows.push((dbid_of(shard, Mirror), row(shard, Mirror, &host_of(other + 1))));
        }
    }

    let mut names: Vec<_> = (1..=hosts).map(host_of).collect();
    names.push("cdw".to_owned());
    let hosts = names.iter().map(|name| host(name)).collect();
    ClusterSpec {
        name: "fleet".to_owned(),
        hosts,
        rows: rows.into_iter().collect(),
        segment_bytes: Some(1 << 20),
        settings: BTreeMap::new(),
    }
}

pub(crate) fn own() -> ShardConfig {
    ShardConfig { epoch: epoch(3), ..first_config(COORDINATOR, vec!["cdw:5432".to_owned()]) }
}

impl Fleet {
    /// Creates a serving coordinator without a cluster.
    pub(crate) fn without_cluster() -> Self {
        let mut fleet = Self {
            world: World::not_serving(Vec::new()),
            hosts: BTreeMap::new(),
            fakes: BTreeMap::new(),
            orders: Vec::new(),
            unconfirming: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            unresponsive: BTreeSet::new(),
            refusing: BTreeSet::new(),
            wants: Vec::new(),
            switchovers: Vec::new(),
            swaps: Vec::new(),
            bad: BTreeMap::new(),
            shrinks: true,
            grows: true,
            steps_down: true,
            applies: true,
            next_link: 10_000,
            taken: 0,
        };
        fleet.world.step(Input::CatalogConfig { config: own() });
        fleet.world.step(Input::Serving(Some(epoch(3))));
        fleet.run(Duration::from_millis(10));
        fleet
    }

    /// Creates a running cluster in which every shard has an in-sync mirror.
    pub(crate) fn mirrored(shards: i32, hosts: usize) -> Self {
        Self::with_cluster(shards, hosts, Mirrors::Configured)
    }

    /// Creates a running cluster of primaries only.
    pub(crate) fn unmirrored(shards: i32, hosts: usize) -> Self {
        Self::with_cluster(shards, hosts, Mirrors::Absent)
    }

    fn with_cluster(shards: i32, hosts: usize, mirrors: Mirrors) -> Self {
        let mut fleet = Self::without_cluster();
        let answer = fleet.ask(&Request::CreateCluster(cluster_spec(shards, hosts, mirrors)));
        assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");

        fleet.settle();
        for shard in 0..shards {
            let config = fleet.config(shard);
            let count = config.members().count();
            assert_eq!(count, config.replicas.len(), "content {shard}: {config:?}");
        }
        fleet
    }

    /// Runs long enough for everything to become stable.
    pub(crate) fn settle(&mut self) {
        self.run(Duration::from_secs(5));
    }

    /// Advances the time in steps of 50 ms.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.world.now.plus(span);
        self.carry_out();
        while self.world.now < end {
            self.world.pass(Duration::from_millis(50));
            self.carry_out();
            self.run_instances();
            self.carry_out();
        }
    }

    pub(crate) fn config(&self, shard: i32) -> ShardConfig {
        self.world
            .catalog
            .read(|state| state.shards[&ShardId(shard)].register.config().cloned().unwrap())
    }

    pub(crate) fn run_state(&self) -> ClusterRunState {
        self.world.catalog.read(|state| state.run_state.clone())
    }

    pub(crate) fn row(&self, dbid: Dbid) -> Instance {
        self.world.catalog.read(|state| state.instances[&dbid].clone())
    }

    pub(crate) fn setting(&self, name: &str) -> u64 {
        self.world.catalog.read(|state| state.settings.get(name).copied().unwrap_or(0))
    }

    pub(crate) fn history(&self, word: &str) -> usize {
        self.world
            .catalog
            .read(|state| state.history.iter().filter(|row| row.description.contains(word)).count())
    }

    pub(crate) fn state(&mut self) -> ClusterState {
        self.world.coordinator.cluster_state()
    }

    pub(crate) fn note(&mut self, shard: i32) -> String {
        let state = self.state();
        let row = state.shards.iter().find(|row| row.shard == ShardId(shard)).unwrap();
        row.note.clone()
    }

    pub(crate) fn primary(&self, shard: i32) -> InstanceId {
        self.config(shard).primary
    }

    /// Sends a request without waiting for the answer.
    pub(crate) fn begin(&mut self, request: &Request) -> u64 {
        if self.world.sent(OPERATOR).is_empty() {
            self.world.hello(OPERATOR, Role::Operator, InstanceId::default());
        }
        self.world.op += 1;
        let op = self.world.op;

        self.world.say(OPERATOR, super::request_message(op, request));
        self.carry_out();
        op
    }

    pub(crate) fn ask(&mut self, request: &Request) -> Answer {
        let op = self.begin(request);
        for _ in 0..1_200 {
            if let Some(answer) = self.world.answer(op) {
                return answer;
            }
            self.run(Duration::from_millis(50));
        }
        panic!("no answer to {request:?}");
    }

    pub(crate) fn done(&mut self, request: &Request) -> String {
        match self.ask(request) {
            Answer::Done { text } => text,
            Answer::Submitted(id) => self.operation(id).title,
            other => panic!("not done: {other:?}"),
        }
    }

    pub(crate) fn denied(&mut self, request: &Request) -> String {
        match self.ask(request) {
            Answer::Denied(Denial { text, .. }) => text,
            other => panic!("not denied: {other:?}"),
        }
    }

    pub(crate) fn fake(&mut self, shard: i32, role: placement::Role) -> &mut FakeInstance {
        self.fakes.get_mut(&dbid_of(shard, role)).unwrap()
    }

    pub(crate) fn running(&self, dbid: Dbid) -> bool {
        let fake = self.fakes.get(&dbid);
        fake.is_some_and(|fake| matches!(fake.process, ProcessState::Running { .. }))
    }

    pub(crate) fn host_of(&self, dbid: Dbid) -> String {
        self.row(dbid).host
    }

    /// Kills a process: its connection closes, and its agent reports it.
    pub(crate) fn kill(&mut self, dbid: Dbid) {
        self.end(dbid, "signal 9");
        self.tell(dbid);
        self.carry_out();
    }

    fn end(&mut self, dbid: Dbid, text: &str) {
        let fake = self.fakes.get_mut(&dbid).unwrap();
        fake.process =
            ProcessState::Exited { cause: ExitCause::Interrupted, text: text.to_owned() };
        if let Some(link) = fake.link.take() {
            self.world.step(Input::Closed(link));
        }
    }

    fn tell(&mut self, dbid: Dbid) {
        let host = self.host_of(dbid);
        self.status(&host);
    }

    /// Loses a host with everything on it.
    pub(crate) fn lose_host(&mut self, host: &str) {
        let dbids: Vec<_> = self.fakes.keys().copied().collect();
        for dbid in dbids {
            let is_on_host = self
                .world
                .catalog
                .read(|state| state.instances.get(&dbid).is_some_and(|row| row.host == host));
            if is_on_host && self.running(dbid) {
                self.end(dbid, "signal 9");
            }
        }

        self.hosts.insert(host.to_owned(), false);
        self.world.step(Input::AgentConnection { host: host.to_owned(), connected: false });
        self.carry_out();
    }

    pub(crate) fn restore_host(&mut self, host: &str) {
        self.hosts.insert(host.to_owned(), true);
        self.world.step(Input::AgentConnection { host: host.to_owned(), connected: true });
        self.status(host);
        self.carry_out();
    }

    /// An agent reports its status.
    pub(crate) fn status(&mut self, host: &str) {
        if self.hosts.get(host) != Some(&true) {
            return;
        }

        let rows = self.world.catalog.read(|state| state.instances.clone());
        let on_host = self
            .fakes
            .iter()
            .filter(|(dbid, _)| rows.get(*dbid).is_some_and(|row| row.host == host));
        let instances = on_host.map(|(dbid, fake)| InstanceStatus {
            dbid: *dbid,
            shard: fake.shard,
            instance: fake.instance,
            run: fake.done,
            process: fake.process.clone(),
            last_exit: None,
        });

        let response = AgentResponse::Status {
            revision: 1,
            is_active: true,
            cluster: Some(CLUSTER),
            host: Some(host.to_owned()),
            coordinator_epoch: 3,
            instances: instances.collect(),
        };
        self.world.step(Input::AgentResponse { host: host.to_owned(), response });
    }

    /// Carries out the coordinator's actions until there are none left.
    pub(crate) fn carry_out(&mut self) {
        for _ in 0..10_000 {
            if self.applies && !self.world.waiting.is_empty() {
                self.world.apply();
            }
            if self.taken > self.world.out.len() {
                self.taken = 0;
            }

            let fresh: Vec<Action> = self.world.out[self.taken..].to_vec();
            self.taken = self.world.out.len();
            if fresh.is_empty() {
                return;
            }

            for out in fresh {
                self.perform(out);
            }
        }

        panic!("the cluster does not become stable");
    }

    fn perform(&mut self, out: Action) {
        match out {
            Action::ConnectAgents { agents } => {
                let known: Vec<_> = self.hosts.keys().cloned().collect();
                for host in known {
                    if !agents.iter().any(|(name, _)| *name == host) {
                        self.hosts.remove(&host);
                        self.world.step(Input::AgentConnection { host, connected: false });
                    }
                }

                for (host, _) in agents {
                    if !self.hosts.contains_key(&host) && !self.unreachable.contains(&host) {
                        self.hosts.insert(host.clone(), true);
                        self.world
                            .step(Input::AgentConnection { host: host.clone(), connected: true });
                        self.status(&host);
                    }
                }
            }
            Action::AskAgent { host, request } => self.handle_agent_request(&host, request),
            Action::Ping { ping, .. } => {
                let alive = self.fakes.values().find(|fake| fake.instance == ping.to);
                let beat = alive.and_then(|fake| self.beat(fake, ping.counter));
                match beat {
                    Some(beat) => {
                        self.world.step(Input::Heartbeat { from: ping.to, heartbeat: beat })
                    }
                    None if alive.is_some_and(|fake| !fake.silent && self.reachable(fake)) => {
                        self.world.step(Input::ConnectionRefused { instance: ping.to });
                    }
                    None => {}
                }
            }
            Action::Send {
                link,
                message: Message::Switchover { to, .. } | Message::StepDown { to, .. },
                ..
            } => {
                let sender = self.fakes.values().find(|fake| fake.link == Some(link));
                let Some(sender) = sender.map(|fake| fake.instance) else { return };
                self.switchovers.push((sender, to));
                if self.steps_down && !self.refusing.contains(&sender) {
                    self.step_down(sender);
                }
            }
            // The coordinator checks whether a primary that removes a healthy mirror can hear it.
            Action::Send {
                link,
                message: Message::Request { op: op @ u64::MAX, body, .. },
                ..
            } => {
                let sender =
                    self.fakes.values().find(|fake| fake.link == Some(link) && !fake.quiet);
                if let Some(sender) = sender.cloned() {
                    self.send_message(&sender, Message::Response { op, body });
                }
            }
            Action::Send {
                link,
                message: Message::Request { op, service: Service::Fingerprints, body },
                ..
            } => self.report_fingerprint(link, op, FingerprintRequest::decode(&body).unwrap()),
            Action::SwapCatalogConfig { seen, new } => self.swaps.push((seen, new)),
            Action::CloseLink(link) => {
                for fake in self.fakes.values_mut().filter(|fake| fake.link == Some(link)) {
                    fake.link = None;
                }
            }
            _ => {}
        }
    }

    fn report_fingerprint(&mut self, link: LinkId, op: u64, request: FingerprintRequest) {
        let Some(fake) = self.fakes.values_mut().find(|it| it.link == Some(link)) else { return };
        fake.fingerprint_requests.push(request);
        let Some(build) = fake.build else { return };

        let at = Lsn(fake.durable);
        let mark = (request == FingerprintRequest::Begin).then_some(at);
        let fingerprint = fake.fingerprint.clone();
        let report =
            FingerprintReport { build, is_busy: false, mark, applied: at, at, fingerprint };

        let fake = fake.clone();
        self.send_message(&fake, Message::Response { op, body: report.encode().unwrap() });
    }

    /// This replica reports that its shard's primary has stepped down.
    pub(crate) fn step_down(&mut self, sender: InstanceId) {
        let fake = self.fakes.values().find(|fake| fake.instance == sender).unwrap().clone();
        let config = self.config(fake.shard.0);
        let at = Lsn(fake.durable);
        self.send_message(&fake, Message::SteppedDown { epoch: config.epoch, at });
    }

    fn reachable(&self, fake: &FakeInstance) -> bool {
        let host = self
            .world
            .catalog
            .read(|state| state.row_of(fake.instance).map(|(_, row)| row.host.clone()));
        host.is_some_and(|host| self.hosts.get(&host) == Some(&true))
    }

    pub(crate) fn beat(&self, fake: &FakeInstance, counter: u64) -> Option<Heartbeat> {
        if !matches!(fake.process, ProcessState::Running { .. }) || fake.silent {
            return None;
        }

        let config = self.config(fake.shard.0);
        let is_held_up = matches!(fake.waits_for, Some(WaitReason::ServingBlocker(_)));
        let is_serving = config.primary == fake.instance && !is_held_up;
        let probe_age = if fake.disk_is_late { 3_000_000 } else { 0 };
        Some(Heartbeat {
            cluster: CLUSTER,
            shard: fake.shard,
            instance: fake.instance,
            counter,
            incarnation: fake.incarnation,
            phase: if config.primary == fake.instance {
                InstancePhase::Primary
            } else {
                InstancePhase::Mirror
            },
            progress: Some(ReplicaProgress {
                is_lost: false,
                epoch: config.epoch,
                version: config.version,
                durable: Lsn(fake.durable),
                commit: Lsn(fake.durable),
                applied: if is_held_up { Lsn::ZERO } else { Lsn(fake.durable) },
            }),
            oldest_write_micros: Some(0),
            stream_age_micros: fake.stream_age,
            replication_age_millis: fake
                .replicated_at
                .map(|at| self.world.now.since(at).as_millis().try_into().unwrap()),
            probe_age_micros: Some(if fake.disk_hangs { 60_000_000 } else { probe_age }),
            has_probe_failed: fake.has_probe_failed,
            recovering_at: None,
            flapping: fake.flapping,
            liveness_counter: 0,
            free_mib: fake.free_mib,
            store_fault: fake.store_fault,
            readiness: Readiness { is_serving, waits_for: fake.waits_for },
            usage: outrigger_cluster::internals::Usage::NONE,
        })
    }

    fn handle_agent_request(&mut self, host: &str, request: AgentRequest) {
        if self.hosts.get(host) != Some(&true) {
            return;
        }

        match request {
            AgentRequest::SetDesiredStates { number, specs, .. } => {
                self.wants.push((host.to_owned(), number));
                for (dbid, order) in specs {
                    self.take(dbid, order);
                }

                if !self.unconfirming.contains(host) {
                    let response = AgentResponse::Accepted { number: Some(number) };
                    self.world.step(Input::AgentResponse { host: host.to_owned(), response });
                }
                self.status(host);
            }
            AgentRequest::Restart { dbid, .. } if self.fakes[&dbid].restarts_slowly => {}
            AgentRequest::Restart { dbid, pid, .. } if self.fakes[&dbid].starts == pid => {
                self.kill(dbid);
                self.fakes.get_mut(&dbid).unwrap().start();
                self.status(host);
            }
            AgentRequest::CheckDataDirs if self.unresponsive.contains(host) => {}
            AgentRequest::CheckDataDirs => {
                let bad = self.bad.clone();
                let response = AgentResponse::DataDirsChecked { unusable: bad };
                self.world.step(Input::AgentResponse { host: host.to_owned(), response });
            }
            _ => {}
        }
    }

    fn take(&mut self, dbid: Dbid, order: InstanceSpec) {
        let fake = self.fakes.entry(dbid).or_insert_with(|| FakeInstance {
            shard: order.shard,
            instance: order.instance,
            wanted: DesiredState::Down,
            run: 0,
            done: 0,
            process: ProcessState::Stopped,
            incarnation: 0,
            durable: 4096,
            silent: false,
            forgets: false,
            quiet: false,
            connects: true,
            disk_hangs: false,
            disk_is_late: false,
            has_probe_failed: false,
            free_mib: None,
            store_fault: None,
            waits_for: None,
            flapping: None,
            stream_age: Some(0),
            replicated_at: None,
            starts: 0,
            fails: None,
            fails_once: None,
            rebuilds_slowly: false,
            restarts_slowly: false,
            link: None,
            fingerprint: RIGHT_STATE,
            build: Some(1),
            fingerprint_requests: Vec::new(),
        });
        if order.run < fake.run {
            return;
        }

        if (fake.wanted, fake.run) != (order.desired_state, order.run) {
            self.orders.push((dbid, order.desired_state, order.run));
        }

        fake.wanted = order.desired_state;
        fake.run = order.run;
        let fresh = fake.done < order.run;
        fake.done = order.run;

        if fresh && order.desired_state == DesiredState::Rebuild(Rebuild::Full) {
            fake.fingerprint = RIGHT_STATE;
        }

        let running = matches!(fake.process, ProcessState::Running { .. });
        let mut closed = None;
        match order.desired_state {
            DesiredState::Down if running => {
                fake.process = ProcessState::Stopped;
                closed = fake.link.take();
            }
            DesiredState::Removed if fresh => {
                fake.process = ProcessState::Removed;
                closed = fake.link.take();
            }
            DesiredState::New | DesiredState::Up if running => {}
            DesiredState::Rebuild(_) if fresh && fake.rebuilds_slowly => {
                closed = fake.link.take();
                fake.process = ProcessState::Rebuilding { done_bytes: 1, total_bytes: 2 };
            }
            DesiredState::New | DesiredState::Up | DesiredState::Rebuild(_) if fresh => {
                closed = fake.link.take();
                fake.start();
            }
            _ => {}
        }

        if let Some(link) = closed {
            self.world.step(Input::Closed(link));
        }
    }

    fn envelope(&self, fake: &FakeInstance, link: LinkId) -> Envelope {
        let config = self.config(fake.shard.0);
        Envelope {
            cluster: CLUSTER,
            shard: fake.shard,
            epoch: config.epoch,
            version: config.version,
            session: SessionId(link.0),
            coordinator_epoch: if fake.forgets { 0 } else { self.world.serving() },
        }
    }

    pub(crate) fn send_message(&mut self, fake: &FakeInstance, message: Message) {
        let Some(link) = fake.link else { return };
        let envelope = self.envelope(fake, link);
        self.world.frame(link, envelope, message);
    }

    /// Instances connect and report. Primaries take their epochs, and shrink or grow the in-sync
    /// set.
    fn run_instances(&mut self) {
        let dbids: Vec<_> = self.fakes.keys().copied().collect();
        for dbid in dbids {
            let fake = self.fakes[&dbid].clone();
            let is_known = self.world.catalog.read(|state| state.shards.contains_key(&fake.shard));
            if !is_known || !self.running(dbid) || fake.silent {
                continue;
            }

            let named = self.world.catalog.read(|state| state.shard_of(fake.instance).is_some());
            if !named {
                continue;
            }

            if self.config(fake.shard.0).is_member(fake.instance) {
                self.fakes.get_mut(&dbid).unwrap().replicated_at = Some(self.world.now);
            }

            if fake.link.is_none() && fake.connects {
                self.next_link += 1;
                let link = LinkId(self.next_link);
                let envelope = self.envelope(&fake, link);
                self.world.frame(link, envelope, hello(Role::Instance, fake.instance));
                self.fakes.get_mut(&dbid).unwrap().link = Some(link);
            }

            let fake = self.fakes[&dbid].clone();
            let at = Lsn(fake.durable);
            if fake.quiet {
                continue;
            }

            self.send_message(
                &fake,
                Message::Report {
                    log_epoch: 1,
                    durable: at,
                    commit: at,
                    applied: at,
                    truncated_to: None,
                },
            );
            self.act_as_primary(&fake);
        }
    }

    fn act_as_primary(&mut self, fake: &FakeInstance) {
        let config = self.config(fake.shard.0);
        if config.primary != fake.instance {
            return;
        }

        let runs = |instance: InstanceId| {
            let mut fakes = self.fakes.values();
            fakes.any(|fake| {
                fake.instance == instance
                    && !fake.silent
                    && !fake.disk_is_late
                    && matches!(fake.process, ProcessState::Running { .. })
            })
        };

        let mut new = next(&config, |_| {});
        if config.epoch.number == 0 {
            new.epoch = Epoch { number: 1, nonce: 7 };
        } else {
            let is_gone = |member: &InstanceId| self.shrinks && !runs(*member);
            let gone = config.members().find(is_gone).filter(|_| config.shrinks_on_failure());
            let mut instances = config.replicas.iter().map(|replica| replica.instance);
            let joins = instances.find(|at| self.grows && runs(*at) && config.may_join(*at));
            let leaves = joins.and_then(|joins| config.displaced_by(joins)).or(gone);

            for replica in &mut new.replicas {
                replica.is_member |= joins == Some(replica.instance);
                replica.is_member &= leaves != Some(replica.instance);
            }
        }

        if new.replicas != config.replicas || new.epoch != config.epoch {
            let request = Message::CompareAndSwap { op: 1, expected: config.version, new };
            self.send_message(fake, request);
        }
    }

    /// Records an operator's change directly, without the coordinator.
    pub(crate) fn change(&mut self, shard: i32, seen: &ShardConfig, new: ShardConfig) {
        self.append(Change::SwapConfig {
            shard: ShardId(shard),
            seen: seen.version,
            new,
            proposer: Initiator::Operator,
            reports: Vec::new(),
        });
    }

    /// Brings a shard into this configuration by valid changes.
    pub(crate) fn force_config(&mut self, shard: i32, wanted: ShardConfig) {
        let swap = |fleet: &mut Self, proposer, change: &dyn Fn(&mut ShardConfig)| {
            let config = fleet.config(shard);
            let new = next(&config, change);
            fleet.append(Change::SwapConfig {
                shard: ShardId(shard),
                seen: config.version,
                new,
                proposer,
                reports: Vec::new(),
            });
        };

        if self.primary(shard) != wanted.primary {
            swap(self, Initiator::Coordinator, &|new| {
                new.primary = wanted.primary;
                new.epoch = epoch(new.epoch.number + 1);
            });
        }

        let primary = Initiator::Instance(wanted.primary);
        swap(self, primary, &|new| {
            for (replica, wanted) in new.replicas.iter_mut().zip(&wanted.replicas) {
                replica.is_member = wanted.is_member;
            }
        });
        swap(self, Initiator::Operator, &|new| {
            for (replica, wanted) in new.replicas.iter_mut().zip(&wanted.replicas) {
                replica.excluded = wanted.excluded;
            }
        });

        let now = self.config(shard);
        assert_eq!(now.primary, wanted.primary);
        for (replica, wanted) in now.replicas.iter().zip(&wanted.replicas) {
            assert_eq!((replica.is_member, replica.excluded), (wanted.is_member, wanted.excluded));
        }
    }

    pub(crate) fn append(&mut self, change: Change) {
        self.world.log.change(999_999, change);
        let log = self.world.log.records.clone();
        self.world.catalog.apply(&log).unwrap();
        self.world.step(Input::Applied);
        self.carry_out();
    }

    /// Returns the catalog's configuration at this version, with its epoch.
    pub(crate) fn own_config_at(&self, version: u64) -> ShardConfig {
        ShardConfig { version: ConfigVersion(version), epoch: epoch(version / 10), ..own() }
    }

    /// Another coordinator process takes over the same catalog.
    pub(crate) fn restart(&mut self, number: u64) {
        self.world.waiting.clear();
        for fake in self.fakes.values_mut() {
            fake.link = None;
        }

        self.hosts.clear();
        self.world.restart(42 + number);
        self.taken = 0;

        let config =
            ShardConfig { version: ConfigVersion(number * 10), epoch: epoch(number), ..own() };
        self.begin_epoch(number, config);
    }

    /// Starts an epoch with this configuration of the catalog.
    pub(crate) fn begin_epoch(&mut self, number: u64, config: ShardConfig) {
        self.world.step(Input::CatalogConfig { config });
        self.world.step(Input::Serving(Some(epoch(number))));
        self.carry_out();
    }
}
