//! The administrator who founds a new generation, as the runbook says: name the hosts that do not
//! answer, and repeat the command until it succeeds.
//!
//! The production [`ClusterFounding`] decides. The command may die at any step, and a second one
//! may run at the same time. The named hosts may be off, or cut off and still serving.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::admin::Request;
use outrigger_cluster::{
    AgentRequest, AgentResponse, AgentState, Catalog, ClusterFounding, ClusterFoundingError,
    ClusterRunState, ControlState, DataDirState, Dbid, FoundingAction, FoundingInput,
    FoundingOptions, FoundingOutcome, FoundingPlan, Host, InstanceSpec,
};
use outrigger_net::rpc::Encoding;
use outrigger_replica::generation::Standing;
use outrigger_wal::{ClusterId, Micros, ShardId};

use super::agents::{Client, host_name};
use super::instances::dbid;
use super::operator::RequestKind;
use super::{CATALOG_NODES, ClusterSim, DATA_SHARDS};
use crate::world::{CLUSTER, Exit, instance};

/// How long the command waits for agents, and for the new coordinator.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in which a founding has to succeed once the faults have ended.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);
/// Without faults the first attempt may still meet an earlier one, or a host that is starting.
const MAX_HEALTHY_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(super) struct Founder {
    /// Whether it has decided on a founding that has not succeeded yet.
    pub(super) is_wanted: bool,
    /// Whether the last attempt was refused because a shard has no replica left.
    is_impossible: bool,
    /// Whether a refusal has told it to name all agents, and not only the one beside it.
    names_all_agents: bool,
    /// The running commands, by their numbers.
    commands: BTreeMap<u64, Command>,
    next_attempt: Micros,
    healthy_attempts: u32,
}

struct Command {
    founding: ClusterFounding,
    options: FoundingOptions,
    /// The host on which it was typed.
    host: usize,
    lost: BTreeSet<usize>,
    plan: Option<Box<FoundingPlan>>,
    /// The generation that its seal continues.
    parent: ClusterId,
    /// Counts its steps, so that a late answer belongs to none.
    step: u64,
    answers: Vec<Option<Result<AgentResponse, String>>>,
}

/// Names the request of a command to one agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Question {
    command: u64,
    step: u64,
    index: usize,
}

/// Returns whether a generation was founded without a host, which knows of no later one.
pub(super) fn was_left_out(standing: &Standing, generation: ClusterId) -> bool {
    let is_sealed = standing.last_seal().is_some_and(|seal| seal.generation >= generation);
    generation.is_later_than(standing.generation())
        && !standing.latest_founded().is_later_than(generation)
        && !is_sealed
}

impl ClusterSim {
    /// Checks that the state of a coordinator names a lost host that has just answered it.
    pub(super) fn check_return_is_reported(&mut self, node: usize, host: usize) {
        let Some(runtime) = &self.control.instances[node].runtime else { return };
        if self.serving_coordinator() != Some(node) {
            return;
        }

        let hosts = runtime.coordinator.cluster_state().hosts;
        match hosts.iter().find(|it| it.host.name == host_name(host)) {
            Some(state) if state.has_returned => self.stats.reported_returns += 1,
            _ => self.record_violation(format!("the return of h{host} is not reported")),
        }
    }

    /// Checks that a host whose logs are about to be read can keep its promise to that founding.
    pub(super) fn check_seal(&mut self, host: usize, generation: ClusterId) {
        if let Some(node) = self.nodes_on(host).into_iter().find(|node| self.is_up(*node)) {
            self.record_violation(format!("n{node} is sealed while its process runs"));
        }

        let latest = std::mem::replace(&mut self.control.hosts[host].latest_seal, generation);
        if latest.is_later_than(generation) {
            self.record_violation(format!("h{host} is sealed for {generation} after {latest}"));
        }
    }

    /// Begins or repeats a founding if one is due. Returns whether one is wanted.
    pub(super) fn continue_generation(&mut self) -> bool {
        let is_unfinished = self.is_founding_unfinished();
        let founder = &mut self.control.founder;
        let is_under_way = !founder.commands.is_empty();
        founder.is_wanted |= is_unfinished && !is_under_way;
        if !founder.is_wanted || self.now < founder.next_attempt {
            return founder.is_wanted;
        }

        if !is_under_way || self.happens(200) {
            self.stats.double_foundings += u64::from(is_under_way);
            self.begin_founding();
        }
        true
    }

    /// Returns whether a host is sealed, or a coordinator waits for the catalog of its generation.
    fn is_founding_unfinished(&self) -> bool {
        let latest = self.latest_generation();
        let is_sealed = |host: usize| {
            let standing = self.standing_of(host);
            standing.last_seal().is_some_and(|seal| seal.generation.is_later_than(latest))
        };

        let has_catalog = DATA_SHARDS.into_iter().any(|it| self.shards[it].generation == latest);
        let catalog = self.serving_coordinator().and_then(|node| self.nodes[node].store.catalog());
        let is_empty =
            catalog.is_some_and(|it| it.read(|state| state.run_state == ClusterRunState::Creating));
        let mut living = (0..self.host_count).filter(|host| self.control.hosts[*host].is_up);
        living.any(is_sealed) || (latest != CLUSTER && (is_empty || !has_catalog))
    }

    pub(super) fn latest_generation(&self) -> ClusterId {
        let entered = (0..self.host_count).map(|host| self.standing_of(host).generation());
        entered.max().unwrap_or(CLUSTER)
    }

    /// Returns whether a generation has recorded a configuration of a shard.
    pub(super) fn has_shard(&self, generation: ClusterId, shard: usize) -> bool {
        let shard = self.shard_in(shard, generation);
        shard.generation == generation && !shard.history.is_empty()
    }

    pub(super) fn standing_of(&self, host: usize) -> Standing {
        let host = &self.control.hosts[host];
        match &host.agent {
            Some(agent) => agent.state().standing.clone(),
            None => AgentState::decode(&host.agent_state).unwrap_or_default().standing,
        }
    }

    /// Types the command on a host with a replica of the catalog, because only those two can have
    /// the coordinator here.
    fn begin_founding(&mut self) {
        let answers = |from: usize, host: usize| {
            self.control.hosts[host].agent.is_some()
                && self.can_reach_agent(from, host)
                && self.can_reach(host, from)
        };
        let seats = CATALOG_NODES.map(|node| self.nodes[node].host);
        let seats: Vec<_> = seats.filter(|host| answers(*host, *host)).collect();

        let survivors_of = |seat: usize| {
            let reached: Vec<_> = (0..self.host_count).filter(|it| answers(seat, *it)).collect();
            let parent = reached.iter().map(|host| self.standing_of(*host).generation()).max();
            let is_heir = |host: &usize| parent.is_some_and(|it| self.standing_of(*host).is_of(it));
            let survivors: BTreeSet<_> = reached.into_iter().filter(is_heir).collect();
            survivors.contains(&seat).then_some((seat, survivors))
        };
        let choices: Vec<_> = seats.into_iter().filter_map(survivors_of).collect();
        let Some((host, survivors)) = self.faults.pick(&choices).cloned() else {
            self.control.founder.is_impossible = true;
            return;
        };

        let mut lost: BTreeSet<_> =
            (0..self.host_count).filter(|it| !survivors.contains(it)).collect();

        // The administrator may overlook a host.
        if self.happens(150) {
            lost.pop_last();
        }

        let mut agents = self.cluster_spec().hosts;
        if !self.control.founder.names_all_agents {
            agents = vec![agents.swap_remove(host)];
        }

        // The administrator may distrust all replicas of a shard, which then has none left.
        let mut excluded = BTreeSet::new();
        if self.happens(self.control.plan.faults.exclude_shard) {
            excluded.extend(self.shards[DATA_SHARDS.start].nodes.clone().map(dbid));
        }

        let options = FoundingOptions {
            excluded,
            agents,
            lost: lost.iter().copied().map(host_name).collect(),
            host: Some(host_name(host)),
            ..FoundingOptions::default()
        };
        self.trace(|| format!("the operator founds a generation on h{host}, without {lost:?}"));

        let (founding, action) = self.new_founding(options.clone());
        let id = self.control.new_id();
        let command = Command {
            founding,
            options,
            host,
            lost,
            plan: None,
            parent: CLUSTER,
            step: 0,
            answers: Vec::new(),
        };
        let founder = &mut self.control.founder;
        founder.commands.insert(id, command);
        founder.healthy_attempts += u32::from(self.healed);
        self.perform_founding_action(id, action);
    }

    fn new_founding(&mut self, options: FoundingOptions) -> (ClusterFounding, FoundingAction) {
        // The clock of an administrator may be wrong.
        let unix_seconds = self.now.0 / 1_000_000 + self.faults.below(3);
        ClusterFounding::begin(options, unix_seconds, self.rng.next_u64(), self.plan.rules)
    }

    /// Types a command again, with the options that its refusal has named.
    fn consent_to(&mut self, id: u64, plan: &FoundingPlan) {
        let Some(mut command) = self.control.founder.commands.remove(&id) else { return };
        if command.plan.is_some() {
            self.record_violation("a founding asks for consent after its seal");
        }

        self.stats.consents += 1;
        command.options.accepts_data_loss |= plan.has_stale_content();
        command.options.may_begin_empty.extend(plan.emptied());
        let (founding, action) = self.new_founding(command.options.clone());
        self.control.founder.commands.insert(id, Command { founding, ..command });
        self.perform_founding_action(id, action);
    }

    fn step_founding(&mut self, id: u64, input: FoundingInput) {
        let dies = self.happens(self.control.plan.faults.kill_founding);
        let Some(command) = self.control.founder.commands.get_mut(&id) else { return };
        if dies {
            return self.end_founding(id, "it is killed");
        }

        match command.founding.step(input) {
            Ok(action) => self.perform_founding_action(id, action),
            Err(ClusterFoundingError::NeedsConsent(plan)) => self.consent_to(id, &plan),
            Err(error) => {
                self.control.founder.is_impossible = self.is_hopeless(id, &error);
                self.control.founder.names_all_agents |=
                    matches!(error, ClusterFoundingError::NoBackup { .. });
                self.end_founding(id, &error.to_string());
            }
        }
    }

    /// Returns whether a refusal is right, because no survivor has the files of some shard.
    fn is_hopeless(&self, id: u64, error: &ClusterFoundingError) -> bool {
        let lost = &self.control.founder.commands[&id].lost;
        let is_gone = |shard: ShardId| {
            let mut nodes = (0..self.nodes.len()).filter(|node| self.shard_of(*node).id == shard);
            nodes.all(|node| lost.contains(&self.nodes[node].host) || !self.has_files(node))
        };

        match error {
            ClusterFoundingError::NoPlace { shard } => is_gone(*shard),
            // An agent gets the layout with the order to create its first replica.
            ClusterFoundingError::NoBackup { .. } | ClusterFoundingError::Incomplete => {
                self.shards[DATA_SHARDS].iter().all(|shard| is_gone(shard.id))
            }
            _ => false,
        }
    }

    fn end_founding(&mut self, id: u64, reason: &str) {
        self.trace(|| format!("the founding ends: {reason}"));
        let founder = &mut self.control.founder;
        let has_sealed = founder.commands.remove(&id).is_some_and(|it| it.plan.is_some());
        founder.next_attempt = self.now.plus(Duration::from_millis(300));
        self.stats.interrupted_foundings += u64::from(has_sealed);

        // Nothing has changed, so the cluster may have come back by itself.
        if !has_sealed && !self.healed {
            self.control.founder.is_wanted = false;
        }
    }

    fn perform_founding_action(&mut self, id: u64, action: FoundingAction) {
        match action {
            FoundingAction::AskAgents { hosts, request } => self.ask_agents(id, &hosts, &request),
            FoundingAction::ReadArchive(_) => self.record_violation("the cluster has no archive"),
            FoundingAction::Confirm(plan) => {
                // Nodes are bound to their hosts here, so no shard can begin on another one.
                let mut replicas = plan.empty_replicas.iter();
                if let Some(row) = replicas.find(|row| self.node_of(row.instance).is_none()) {
                    let error = ClusterFoundingError::NoPlace { shard: row.shard };
                    self.control.founder.is_impossible = self.is_hopeless(id, &error);
                    return self.end_founding(id, &error.to_string());
                }

                self.trace(|| format!("the operator confirms {plan:?}"));
                if let Some(command) = self.control.founder.commands.get_mut(&id) {
                    command.plan = Some(plan);
                }

                let delay = self.faults.micros(1_000..800_000);
                self.after(delay, move |world| world.step_founding(id, FoundingInput::Confirmed));
            }
            FoundingAction::Restore { request, outcome } => {
                self.on_generation_founded(id, &outcome);
                self.restore_catalog(id, request, self.now.plus(STEP_TIMEOUT));
            }
        }
    }

    fn ask_agents(&mut self, id: u64, hosts: &[Host], request: &AgentRequest) {
        let Some(command) = self.control.founder.commands.get_mut(&id) else { return };
        command.step += 1;
        command.answers = vec![None; hosts.len()];
        let Command { host: from, step, .. } = *command;
        if let AgentRequest::Seal(seal) = request {
            command.parent = seal.parent;
        }

        for (index, host) in hosts.iter().enumerate() {
            let question = Question { command: id, step, index };
            let Some(host) = self.host_at(&host.agent_addresses) else { continue };
            if self.happens(self.control.plan.faults.late_order) {
                self.stats.late_orders += 1;
                let delay = self.faults.micros(0..2_000_000);
                self.post_to_agent(delay, host, request.clone());
            }

            let request = request.clone();
            let delay = self.network.delay();
            self.after(delay, move |world| {
                if world.can_reach_agent(from, host) && world.control.hosts[host].agent.is_some() {
                    world.handle_agent_request(host, Some(Client::Founding(question)), request);
                } else {
                    world.answer_founding(question, Err("it cannot be reached".to_owned()));
                }
            });

            self.after(STEP_TIMEOUT, move |world| {
                world.answer_founding(question, Err("it does not answer".to_owned()));
            });
        }
    }

    pub(super) fn answer_founding(
        &mut self,
        question: Question,
        answer: Result<AgentResponse, String>,
    ) {
        let command = self.control.founder.commands.get_mut(&question.command);
        let Some(command) = command.filter(|command| command.step == question.step) else { return };
        let Some(slot @ None) = command.answers.get_mut(question.index) else { return };

        *slot = Some(answer);
        if command.answers.iter().all(Option::is_some) {
            let answers = std::mem::take(&mut command.answers).into_iter().flatten().collect();
            self.step_founding(question.command, FoundingInput::Answers(answers));
        }
    }

    /// Tells the checkers of the shards, and checks that the plan has named every possible loss.
    fn on_generation_founded(&mut self, id: u64, outcome: &FoundingOutcome) {
        let command = self.control.founder.commands.get(&id);
        let Some(Command { lost, plan: Some(plan), parent, .. }) = command else { return };
        let parent = *parent;
        let lost = lost.clone();
        let plan = plan.clone();

        let is_running = |host: &&usize| self.nodes_on(**host).iter().any(|it| self.is_up(*it));
        self.stats.running_lost_hosts += lost.iter().filter(is_running).count() as u64;
        self.stats.generations += 1;
        self.stats.two_host_generations += u64::from(self.host_count == 2);

        for number in DATA_SHARDS {
            let shard = &self.shards[number];
            let shard_id = shard.id;
            let entry = outcome.catalog.shards.get(&shard_id);
            let Some(config) = entry.and_then(|entry| entry.register.config()).cloned() else {
                self.stats.abandoned_expansions += 1;
                if self.has_shard(parent, number) {
                    self.record_violation(format!("shard {shard_id} is dropped without a warning"));
                }
                continue;
            };

            let new_log = outcome.catalog.emptied_shards.get(&shard_id);
            let is_given_up = |node: usize| {
                let control = self.nodes[node].read_control();
                new_log.zip(control).is_some_and(|(log, control)| control.identity.log != *log)
            };

            let survives = |node: &usize| {
                !lost.contains(&self.nodes[*node].host)
                    && !is_given_up(*node)
                    && self.has_files(*node)
                    && config.replica(instance(*node)).is_some()
            };
            let survivors: Vec<_> = shard.nodes.clone().filter(survives).collect();

            self.stats.emptied_shards += u64::from(plan.emptied().contains(&shard_id));
            let lossy_before = self.stats.lossy_generations;
            self.found_generation(number, plan.generation, config, &survivors);
            if self.stats.lossy_generations > lossy_before
                && !plan.at_risk.contains_key(&shard_id)
                && self.stats.restored_replicas + self.stats.losses == 0
            {
                self.record_violation(format!("shard {shard_id} loses commits without a warning"));
            }
        }
    }

    /// Gives the new coordinator its catalog as soon as it serves.
    fn restore_catalog(&mut self, id: u64, request: Request, until: Micros) {
        let Some(Command { plan: Some(plan), .. }) = self.control.founder.commands.get(&id) else {
            return;
        };

        let serving = self.serving_coordinator();
        let serving = serving.filter(|node| self.nodes[*node].identity.cluster == plan.generation);
        let catalog = serving.and_then(|node| self.nodes[node].store.catalog());
        match catalog.map(|catalog| catalog.read(|state| state.run_state.is_running())) {
            Some(true) => {
                self.control.founder.commands.remove(&id);
                self.control.founder.is_wanted = false;
                return;
            }
            _ if self.now >= until => return self.end_founding(id, "no coordinator serves"),
            Some(false) => self.send_admin_request(&request, RequestKind::Other),
            None => {}
        }

        let delay = Duration::from_millis(100);
        self.after(delay, move |world| world.restore_catalog(id, request, until));
    }

    /// Waits until no founding is left to do. Returns `false` if none is possible.
    pub(super) fn finish_generations(&mut self) -> bool {
        let is_settled = |world: &Self| {
            let founder = &world.control.founder;
            !founder.is_wanted && founder.commands.is_empty() && !world.is_founding_unfinished()
        };
        if is_settled(self) {
            return true;
        }

        // Hosts and their agents start within this time.
        self.control.founder.next_attempt = self.now.plus(Duration::from_secs(2));
        self.run_for(Duration::from_secs(2));

        let deadline = self.now.plus(FOUNDING_TIMEOUT);
        self.control.founder.healthy_attempts = 0;
        self.control.founder.is_impossible = false;
        while !is_settled(self) && self.violation.is_none() {
            let Founder { is_impossible, healthy_attempts, .. } = self.control.founder;
            if is_impossible {
                return false;
            }
            if healthy_attempts > MAX_HEALTHY_ATTEMPTS || self.now > deadline {
                self.record_violation("no generation is founded, although the faults have ended");
            }
            self.run_for(Duration::from_millis(100));
        }
        true
    }

    /// Reads the directories of a host as its agent does, and seals them if a standing says so.
    pub(super) fn inspect_data_dirs(
        &mut self,
        host: usize,
        specs: &[(Dbid, InstanceSpec)],
        sealed: Option<&Standing>,
    ) -> Vec<(Dbid, DataDirState)> {
        let mut nodes = self.nodes_on(host);
        nodes.retain(|node| specs.iter().any(|(wanted, _)| *wanted == dbid(*node)));
        nodes.into_iter().map(|node| (dbid(node), self.inspect_data_dir(node, sealed))).collect()
    }

    fn inspect_data_dir(&mut self, node: usize, sealed: Option<&Standing>) -> DataDirState {
        if self.control.instances[node].is_partly_rebuilt {
            return DataDirState::Unreadable { reason: "it is only partly rebuilt".to_owned() };
        }
        let control = self.nodes[node].read_control().filter(|_| self.has_files(node));
        let Some(control) = control else { return DataDirState::Empty };

        let mut state = ControlState {
            identity: control.identity,
            epoch: control.epoch,
            coordinator_epoch: control.coordinator_epoch,
            is_lost: control.is_lost,
            end: None,
            log: None,
            catalog_checkpoint: bytes::Bytes::new(),
            config: control.config,
            last_upload: None,
        };

        match (sealed, self.nodes[node].store.catalog_slots()) {
            (_, Some(mut slots)) => {
                state.catalog_checkpoint = Catalog::read_checkpoint(&mut slots).unwrap_or_default();
            }
            (None, _) => {}
            (Some(_), _) if self.is_up(node) => {
                return DataDirState::Unreadable { reason: "it is locked".to_owned() };
            }
            (Some(standing), None) => match self.seal_files(node, standing) {
                Ok(report) => {
                    self.move_to_parent(node, standing, report.generation);
                    state.identity.cluster = report.generation;
                    state.log = report.log;
                }
                Err(error) => return DataDirState::Unreadable { reason: error.to_string() },
            },
        }
        DataDirState::Replica(Box::new(state))
    }

    /// Lets the parent of a founding judge a replica that it has inherited, but never started.
    /// `label` is the id that the seal has left in its control file.
    fn move_to_parent(&mut self, node: usize, standing: &Standing, label: ClusterId) {
        let Some(seal) = standing.last_seal() else { return };
        let is_of_parent = label == seal.generation && !seal.adopted.contains_key(&instance(node));

        // The checker does not know a generation whose founding was interrupted.
        let is_known = self.has_shard(seal.parent, self.nodes[node].shard);
        if is_of_parent && is_known && seal.parent.is_later_than(self.nodes[node].identity.cluster)
        {
            self.move_to_generation(node, seal.parent);
        }
    }

    /// Lets a replica of another generation ask its primary for admission, as its process does.
    /// Returns why the process exits otherwise.
    pub(super) fn admit_instance(
        &mut self,
        node: usize,
        generation: ClusterId,
    ) -> Result<(), Exit> {
        let label = self.label_of(node).unwrap_or(generation);
        if label == generation {
            self.move_to_generation(node, generation);
            return Ok(());
        }
        if CATALOG_NODES.contains(&node) || label.is_later_than(generation) {
            return Err(Exit::Killed);
        }

        // A founding that follows at once may find logs of two generations.
        if self.happens(300) {
            self.want_generation();
        }

        let grant = self.grant_in(generation, node).ok_or(Exit::SourceUnavailable)?;
        self.admit_files(node, generation, &grant.into()).map_err(|error| match error {
            outrigger_replica::generation::AdmissionError::HasOtherCommits { .. } => {
                Exit::HasOtherCommits
            }
            _ => Exit::Failed("it cannot be admitted"),
        })
    }
}
