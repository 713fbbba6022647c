//! The administrator who forces a recovery, as the runbook says: name the hosts that do not
//! answer, and repeat the command until it succeeds.
//!
//! The production [`ClusterRecovery`] decides. The command may die at any step, and a second one
//! may run at the same time. The named hosts may be off, or cut off and still serving.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::internals::admin::Request;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentState, Catalog, ClusterRecovery, ClusterRecoveryError,
    ClusterRunState, ControlState, DataDirState, Dbid, ForcedRecoveryAction, ForcedRecoveryInput,
    ForcedRecoveryOptions, ForcedRecoveryOutcome, ForcedRecoveryPlan, Host, InstanceSpec,
};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::generation::{GenerationState, Unavailable};
use outrigger_wal::{ClusterId, Micros, ShardId};

use super::agents::{Client, host_name};
use super::instances::dbid;
use super::operator::RequestKind;
use super::{CATALOG_NODES, ClusterSim, DATA_SHARDS};
use crate::world::{CLUSTER, Exit, instance};

/// How long the command waits for agents, and for the new coordinator.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in which a forced recovery has to succeed once the faults have ended.
const FORCED_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Even without faults, the first attempt may collide with an earlier one or find a host still
/// starting.
const MAX_HEALTHY_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(super) struct RecoveryAdmin {
    /// Whether it has decided on a forced recovery that has not succeeded yet.
    pub(super) is_wanted: bool,
    /// Whether the last attempt was refused because a shard has no replica left.
    is_impossible: bool,
    /// Whether a refusal has told the operator to list all agents, and not only the local one.
    names_all_agents: bool,
    /// The running commands, by their numbers.
    commands: BTreeMap<u64, Command>,
    next_attempt: Micros,
    healthy_attempts: u32,
}

struct Command {
    recovery: ClusterRecovery,
    options: ForcedRecoveryOptions,
    /// The host on which the command runs.
    host: usize,
    lost: BTreeSet<usize>,
    plan: Option<Box<ForcedRecoveryPlan>>,
    /// The generation that its fence continues.
    parent: ClusterId,
    /// Counts the command's steps, so that late answers can be ignored.
    step: u64,
    answers: Vec<Option<Result<AgentResponse, Unavailable>>>,
}

/// Names the request of a command to one agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Question {
    command: u64,
    step: u64,
    index: usize,
}

/// Returns whether a generation was started without a host, which knows of no later one.
pub(super) fn was_left_out(generation_state: &GenerationState, generation: ClusterId) -> bool {
    let is_fenced =
        generation_state.last_fence().is_some_and(|fence| fence.generation >= generation);
    generation.is_later_than(generation_state.generation())
        && !generation_state.latest_started().is_later_than(generation)
        && !is_fenced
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

    /// Checks that a host whose logs are about to be read can honour the fence of that forced
    /// recovery.
    pub(super) fn check_fence(&mut self, host: usize, generation: ClusterId) {
        if let Some(node) = self.nodes_on(host).into_iter().find(|node| self.is_up(*node)) {
            self.record_violation(format!("n{node} is fenced while its process runs"));
        }

        let latest = std::mem::replace(&mut self.control.hosts[host].latest_fence, generation);
        if latest.is_later_than(generation) {
            self.record_violation(format!("h{host} is fenced for {generation} after {latest}"));
        }
    }

    /// Begins or repeats a forced recovery if one is due. Returns whether one is wanted.
    pub(super) fn continue_generation(&mut self) -> bool {
        let is_unfinished = self.is_forced_recovery_unfinished();
        let admin = &mut self.control.recovery_admin;
        let is_under_way = !admin.commands.is_empty();
        admin.is_wanted |= is_unfinished && !is_under_way;
        if !admin.is_wanted || self.now < admin.next_attempt {
            return admin.is_wanted;
        }

        if !is_under_way || self.happens(200) {
            self.stats.double_forced_recoveries += u64::from(is_under_way);
            self.begin_forced_recovery();
        }
        true
    }

    /// Returns whether a host is fenced, or a coordinator waits for the catalog of its generation.
    fn is_forced_recovery_unfinished(&self) -> bool {
        let latest = self.latest_generation();
        let is_fenced = |host: usize| {
            let generation_state = self.generation_state_of(host);
            generation_state
                .last_fence()
                .is_some_and(|fence| fence.generation.is_later_than(latest))
        };

        let has_catalog = DATA_SHARDS.into_iter().any(|it| self.shards[it].generation == latest);
        let catalog = self.serving_coordinator().and_then(|node| self.nodes[node].store.catalog());
        let is_empty =
            catalog.is_some_and(|it| it.read(|state| state.run_state == ClusterRunState::Creating));
        let mut living = (0..self.host_count).filter(|host| self.control.hosts[*host].is_up);
        living.any(is_fenced) || (latest != CLUSTER && (is_empty || !has_catalog))
    }

    pub(super) fn latest_generation(&self) -> ClusterId {
        let entered = (0..self.host_count).map(|host| self.generation_state_of(host).generation());
        entered.max().unwrap_or(CLUSTER)
    }

    /// Returns whether a generation has recorded a configuration of a shard.
    pub(super) fn has_shard(&self, generation: ClusterId, shard: usize) -> bool {
        let shard = self.shard_in(shard, generation);
        shard.generation == generation && !shard.history.is_empty()
    }

    pub(super) fn generation_state_of(&self, host: usize) -> GenerationState {
        let host = &self.control.hosts[host];
        match &host.agent {
            Some(agent) => agent.state().generation_state.clone(),
            None => AgentState::decode(&host.agent_state).unwrap_or_default().generation_state,
        }
    }

    /// Runs the command on a host with a replica of the catalog, because only those two hosts can
    /// run the coordinator in this simulator.
    fn begin_forced_recovery(&mut self) {
        let answers = |from: usize, host: usize| {
            self.control.hosts[host].agent.is_some()
                && self.can_reach_agent(from, host)
                && self.can_reach(host, from)
        };
        let coordinator_hosts = CATALOG_NODES.map(|node| self.nodes[node].host);
        let coordinator_hosts: Vec<_> =
            coordinator_hosts.filter(|host| answers(*host, *host)).collect();

        let survivors_of = |coordinator_host: usize| {
            let reached: Vec<_> =
                (0..self.host_count).filter(|it| answers(coordinator_host, *it)).collect();
            let parent =
                reached.iter().map(|host| self.generation_state_of(*host).generation()).max();
            let is_successor =
                |host: &usize| parent.is_some_and(|it| self.generation_state_of(*host).is_of(it));
            let survivors: BTreeSet<_> = reached.into_iter().filter(is_successor).collect();
            survivors.contains(&coordinator_host).then_some((coordinator_host, survivors))
        };
        let choices: Vec<_> = coordinator_hosts.into_iter().filter_map(survivors_of).collect();
        let Some((host, survivors)) = self.faults.pick(&choices).cloned() else {
            self.control.recovery_admin.is_impossible = true;
            return;
        };

        let mut lost: BTreeSet<_> =
            (0..self.host_count).filter(|it| !survivors.contains(it)).collect();

        // The administrator may overlook a host.
        if self.happens(150) {
            lost.pop_last();
        }

        let mut agents = self.cluster_spec().hosts;
        if !self.control.recovery_admin.names_all_agents {
            agents = vec![agents.swap_remove(host)];
        }

        // The administrator may distrust all replicas of a shard, which then has none left.
        let mut excluded = BTreeSet::new();
        if self.happens(self.control.plan.faults.exclude_shard) {
            excluded.extend(self.shards[DATA_SHARDS.start].nodes.clone().map(dbid));
        }

        let options = ForcedRecoveryOptions::default()
            .with_excluded(excluded)
            .with_agents(agents)
            .with_lost(lost.iter().copied().map(host_name).collect())
            .with_host(Some(host_name(host)));
        self.trace(|| format!("the operator forces a recovery on h{host}, without {lost:?}"));

        let (recovery, action) = self.new_forced_recovery(options.clone());
        let id = self.control.new_id();
        let command = Command {
            recovery,
            options,
            host,
            lost,
            plan: None,
            parent: CLUSTER,
            step: 0,
            answers: Vec::new(),
        };
        let admin = &mut self.control.recovery_admin;
        admin.commands.insert(id, command);
        admin.healthy_attempts += u32::from(self.healed);
        self.perform_forced_recovery_action(id, action);
    }

    fn new_forced_recovery(
        &mut self,
        options: ForcedRecoveryOptions,
    ) -> (ClusterRecovery, ForcedRecoveryAction) {
        // The clock of an administrator may be wrong.
        let unix_seconds = self.now.0 / 1_000_000 + self.faults.below(3);
        ClusterRecovery::begin(options, unix_seconds, self.rng.next_u64(), self.plan.rules)
    }

    /// Runs a command again, with the options that its refusal asked for.
    fn consent_to(&mut self, id: u64, plan: &ForcedRecoveryPlan) {
        let Some(mut command) = self.control.recovery_admin.commands.remove(&id) else { return };
        if command.plan.is_some() {
            self.record_violation("a forced recovery asks for consent after its fence");
        }

        self.stats.consents += 1;
        command.options.accepts_data_loss |= plan.has_known_loss();
        command.options.may_begin_empty.extend(plan.emptied());
        let (recovery, action) = self.new_forced_recovery(command.options.clone());
        self.control.recovery_admin.commands.insert(id, Command { recovery, ..command });
        self.perform_forced_recovery_action(id, action);
    }

    fn step_forced_recovery(&mut self, id: u64, input: ForcedRecoveryInput) {
        let dies = self.happens(self.control.plan.faults.kill_forced_recovery);
        let Some(command) = self.control.recovery_admin.commands.get_mut(&id) else { return };
        if dies {
            return self.end_forced_recovery(id, "it is killed");
        }

        match command.recovery.step(input) {
            Ok(action) => self.perform_forced_recovery_action(id, action),
            Err(ClusterRecoveryError::NeedsConsent(plan)) => self.consent_to(id, &plan),
            Err(error) => {
                self.control.recovery_admin.is_impossible = self.is_unrecoverable(id, &error);
                self.control.recovery_admin.names_all_agents |=
                    matches!(error, ClusterRecoveryError::NoBackup { .. });
                self.end_forced_recovery(id, &error.to_string());
            }
        }
    }

    /// Returns whether a refusal is right, because no survivor has the files of some shard.
    fn is_unrecoverable(&self, id: u64, error: &ClusterRecoveryError) -> bool {
        let lost = &self.control.recovery_admin.commands[&id].lost;
        let is_gone = |shard: ShardId| {
            let mut nodes = (0..self.nodes.len()).filter(|node| self.shard_of(*node).id == shard);
            nodes.all(|node| lost.contains(&self.nodes[node].host) || !self.has_files(node))
        };

        match error {
            ClusterRecoveryError::NoPlace { shard } => is_gone(*shard),
            // An agent gets the layout with the order to create its first replica.
            ClusterRecoveryError::NoBackup { .. } | ClusterRecoveryError::Incomplete => {
                self.shards[DATA_SHARDS].iter().all(|shard| is_gone(shard.id))
            }
            _ => false,
        }
    }

    fn end_forced_recovery(&mut self, id: u64, reason: &str) {
        self.trace(|| format!("the forced recovery ends: {reason}"));
        let admin = &mut self.control.recovery_admin;
        let has_fenced = admin.commands.remove(&id).is_some_and(|it| it.plan.is_some());
        admin.next_attempt = self.now.plus(Duration::from_millis(300));
        self.stats.interrupted_forced_recoveries += u64::from(has_fenced);

        // Nothing has changed, so the cluster may have come back by itself.
        if !has_fenced && !self.healed {
            self.control.recovery_admin.is_wanted = false;
        }
    }

    fn perform_forced_recovery_action(&mut self, id: u64, action: ForcedRecoveryAction) {
        match action {
            ForcedRecoveryAction::AskAgents { hosts, request } => {
                self.ask_agents(id, &hosts, &request)
            }
            ForcedRecoveryAction::ReadArchive(_) => {
                self.record_violation("the cluster has no archive")
            }
            ForcedRecoveryAction::Confirm(plan) => {
                // Nodes are bound to their hosts here, so no shard can begin on another one.
                let mut replicas = plan.empty_replicas.iter();
                if let Some(row) = replicas.find(|row| self.node_of(row.instance).is_none()) {
                    let error = ClusterRecoveryError::NoPlace { shard: row.shard };
                    self.control.recovery_admin.is_impossible = self.is_unrecoverable(id, &error);
                    return self.end_forced_recovery(id, &error.to_string());
                }

                self.trace(|| format!("the operator confirms {plan:?}"));
                if let Some(command) = self.control.recovery_admin.commands.get_mut(&id) {
                    command.plan = Some(plan);
                }

                let delay = self.faults.micros(1_000..800_000);
                self.after(delay, move |world| {
                    world.step_forced_recovery(id, ForcedRecoveryInput::Confirmed)
                });
            }
            ForcedRecoveryAction::Restore { request, outcome } => {
                self.on_generation_started(id, &outcome);
                self.restore_catalog(id, request, self.now.plus(STEP_TIMEOUT));
            }
        }
    }

    fn ask_agents(&mut self, id: u64, hosts: &[Host], request: &AgentRequest) {
        let Some(command) = self.control.recovery_admin.commands.get_mut(&id) else { return };
        command.step += 1;
        command.answers = vec![None; hosts.len()];
        let Command { host: from, step, .. } = *command;
        if let AgentRequest::Fence(fence) = request {
            command.parent = fence.parent;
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
                    world.handle_agent_request(
                        host,
                        Some(Client::ForcedRecovery(question)),
                        request,
                    );
                } else {
                    world.answer_forced_recovery(
                        question,
                        Err(Unavailable::new("it cannot be reached")),
                    );
                }
            });

            self.after(STEP_TIMEOUT, move |world| {
                world.answer_forced_recovery(question, Err(Unavailable::new("it does not answer")));
            });
        }
    }

    pub(super) fn answer_forced_recovery(
        &mut self,
        question: Question,
        answer: Result<AgentResponse, Unavailable>,
    ) {
        let command = self.control.recovery_admin.commands.get_mut(&question.command);
        let Some(command) = command.filter(|command| command.step == question.step) else { return };
        let Some(slot @ None) = command.answers.get_mut(question.index) else { return };

        *slot = Some(answer);
        if command.answers.iter().all(Option::is_some) {
            let answers = std::mem::take(&mut command.answers).into_iter().flatten().collect();
            self.step_forced_recovery(question.command, ForcedRecoveryInput::Answers(answers));
        }
    }

    /// Notifies the shards' checkers of the new generation, and checks that the plan reported every
    /// possible loss.
    fn on_generation_started(&mut self, id: u64, outcome: &ForcedRecoveryOutcome) {
        let command = self.control.recovery_admin.commands.get(&id);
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
            self.start_generation(number, plan.generation, config, &survivors);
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
        let Some(Command { plan: Some(plan), .. }) = self.control.recovery_admin.commands.get(&id)
        else {
            return;
        };

        let serving = self.serving_coordinator();
        let serving = serving.filter(|node| self.nodes[*node].identity.cluster == plan.generation);
        let catalog = serving.and_then(|node| self.nodes[node].store.catalog());
        match catalog.map(|catalog| catalog.read(|state| state.run_state.is_running())) {
            Some(true) => {
                self.control.recovery_admin.commands.remove(&id);
                self.control.recovery_admin.is_wanted = false;
                return;
            }
            _ if self.now >= until => return self.end_forced_recovery(id, "no coordinator serves"),
            Some(false) => self.send_admin_request(&request, RequestKind::Other),
            None => {}
        }

        let delay = Duration::from_millis(100);
        self.after(delay, move |world| world.restore_catalog(id, request, until));
    }

    /// Waits until no forced recovery is left to do. Returns `false` if none is possible.
    pub(super) fn finish_generations(&mut self) -> bool {
        let is_settled = |world: &Self| {
            let admin = &world.control.recovery_admin;
            !admin.is_wanted && admin.commands.is_empty() && !world.is_forced_recovery_unfinished()
        };
        if is_settled(self) {
            return true;
        }

        // Hosts and their agents start within this time.
        self.control.recovery_admin.next_attempt = self.now.plus(Duration::from_secs(2));
        self.run_for(Duration::from_secs(2));

        let deadline = self.now.plus(FORCED_RECOVERY_TIMEOUT);
        self.control.recovery_admin.healthy_attempts = 0;
        self.control.recovery_admin.is_impossible = false;
        while !is_settled(self) && self.violation.is_none() {
            let RecoveryAdmin { is_impossible, healthy_attempts, .. } = self.control.recovery_admin;
            if is_impossible {
                return false;
            }
            if healthy_attempts > MAX_HEALTHY_ATTEMPTS || self.now > deadline {
                self.record_violation("no generation is started, although the faults have ended");
            }
            self.run_for(Duration::from_millis(100));
        }
        true
    }

    /// Reads the directories of a host as its agent does, and fences them if its generation state
    /// says so.
    pub(super) fn inspect_data_dirs(
        &mut self,
        host: usize,
        specs: &[(Dbid, InstanceSpec)],
        fenced: Option<&GenerationState>,
    ) -> Vec<(Dbid, DataDirState)> {
        let mut nodes = self.nodes_on(host);
        nodes.retain(|node| specs.iter().any(|(wanted, _)| *wanted == dbid(*node)));
        nodes.into_iter().map(|node| (dbid(node), self.inspect_data_dir(node, fenced))).collect()
    }

    fn inspect_data_dir(&mut self, node: usize, fenced: Option<&GenerationState>) -> DataDirState {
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
            catalog_checkpoint: None,
            config: control.config,
            last_upload: None,
        };

        match (fenced, self.nodes[node].store.catalog_slots()) {
            (_, Some(mut slots)) => {
                state.catalog_checkpoint = Catalog::read_checkpoint(&mut slots).ok();
            }
            (None, _) => {}
            (Some(_), _) if self.is_up(node) => {
                return DataDirState::Unreadable { reason: "it is locked".to_owned() };
            }
            (Some(generation_state), None) => match self.fence_files(node, generation_state) {
                Ok(report) => {
                    self.move_to_parent(node, generation_state, report.generation);
                    state.identity.cluster = report.generation;
                    state.log = report.log;
                }
                Err(error) => return DataDirState::Unreadable { reason: error.to_string() },
            },
        }
        DataDirState::Replica(Box::new(state))
    }

    /// Moves a replica to the checker of a forced recovery's parent generation, if that generation
    /// inherited the replica but never started it. `label` is the id that the fence wrote to its
    /// control file.
    fn move_to_parent(
        &mut self,
        node: usize,
        generation_state: &GenerationState,
        label: ClusterId,
    ) {
        let Some(fence) = generation_state.last_fence() else { return };
        let is_of_parent =
            label == fence.generation && !fence.adopted.contains_key(&instance(node));

        // The checker does not know a generation whose forced recovery was interrupted.
        let is_known = self.has_shard(fence.parent, self.nodes[node].shard);
        if is_of_parent && is_known && fence.parent.is_later_than(self.nodes[node].identity.cluster)
        {
            self.move_to_generation(node, fence.parent);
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

        // A forced recovery that follows at once may find logs of two generations.
        if self.happens(300) {
            self.want_generation();
        }

        let grant = self.grant_in(generation, node).ok_or(Exit::SourceUnavailable)?;
        self.admit_files(node, generation, &grant.into()).map_err(|error| match error {
            outrigger_replica::internals::generation::AdmissionError::HasOtherCommits {
                ..
            } => Exit::HasOtherCommits,
            _ => Exit::Failed("it cannot be admitted"),
        })
    }
}
