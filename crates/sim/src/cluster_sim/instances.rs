//! The processes that agents start: those that run a replica, and those that rebuild one.
//!
//! A rebuilt replica starts with an empty log and streams everything. This module checks that an
//! order to rebuild is executed once, unless the agent crashed meanwhile, and that it never hits a
//! replica that is in sync.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_cluster::internals::{AgentInput, Dbid, DesiredState, ExitCause, InstanceSpec};
use outrigger_replica::internals::{BackupGrant, ControlFile, Input as CoreInput};
use outrigger_wal::{ClusterId, FileId, Micros};

use super::coordinator_links::CoordinatorLink;
use super::coordinator_runtime::CoordinatorRuntime;
use super::rows::key_value_store;
use super::{Bug, CATALOG_NODES, ClusterSim};
use crate::checker::Shadow;
use crate::disk::{SimDisk, SimDiskOptions};
use crate::world::{Exit, NodeState, OpenError, Store, instance};

/// A node's cluster-specific state, in addition to its replica.
#[derive(Default)]
pub(super) struct Instance {
    pub(super) address: String,
    /// Its log and control file exist.
    is_created: bool,
    pub(super) is_removed: bool,
    /// A process is rebuilding it.
    is_rebuilding: bool,
    /// A rebuild is running or was interrupted.
    pub(super) is_partly_rebuilt: bool,
    /// For each rebuild order, identified by its generation and run number, the agent process that
    /// executed it.
    executed_rebuilds: BTreeMap<(ClusterId, u64), u64>,
    /// The generation in which its process was started.
    generation: ClusterId,
    /// Since when a process has been reading its log.
    pub(super) opening_since: Option<Micros>,
    pub(super) incarnation: u64,
    pub(super) pid: u32,
    pub(super) coordinator_link: CoordinatorLink,
    /// The state machines above the catalog's replica core.
    pub(super) runtime: Option<CoordinatorRuntime>,
    /// All threads are frozen except the one that answers heartbeats. It reports this liveness
    /// counter.
    pub(super) frozen_liveness: Option<u64>,
    pub(super) disk_hangs_since: Option<Micros>,
    /// The incarnation of a second process that answers under its identity.
    pub(super) duplicate_incarnation: Option<u64>,
    pub(super) had_duplicate: bool,
    /// Its store has made something else of the log than its primary's.
    pub(super) has_wrong_state: bool,
}

impl Instance {
    pub(super) fn new(address: String, is_created: bool) -> Self {
        Self { address, is_created, ..Self::default() }
    }

    /// Returns the liveness counter of its heartbeats at a given time.
    pub(super) fn liveness_counter(&self, now: Micros) -> u64 {
        self.frozen_liveness.unwrap_or(now.0 / 100_000 + 1)
    }
}

pub(super) fn dbid(node: usize) -> Dbid {
    Dbid(u16::try_from(node + 1).unwrap_or(u16::MAX))
}

/// Returns what an agent learns when a process exits.
fn exit_input(node: usize, exit: Exit) -> AgentInput {
    let (cause, text) = match exit {
        Exit::Killed | Exit::PowerCut => (ExitCause::Interrupted, "signal 9".to_owned()),
        Exit::Completed => (ExitCause::Completed, "it exited normally".to_owned()),
        Exit::MissingLog => (ExitCause::Failed, "exit status 2: it lacks log".to_owned()),
        Exit::SourceUnavailable => (ExitCause::SourceUnavailable, "no primary answers".to_owned()),
        Exit::HasOtherCommits => (ExitCause::HasOtherCommits, "it has other commits".to_owned()),
        Exit::Failed(reason) => (ExitCause::Failed, format!("exit status 2: {reason}")),
    };
    AgentInput::Exited { dbid: dbid(node), cause, text }
}

impl ClusterSim {
    /// Starts a process on the order of its agent, and returns what the agent learns at once.
    pub(super) fn start_process(&mut self, node: usize, order: &InstanceSpec) -> AgentInput {
        let fail = |reason| exit_input(node, Exit::Failed(reason));
        if self.dead.contains(&node) {
            return fail("it stays dead");
        }

        self.trace(|| format!("n{node} is started: {:?} run {}", order.desired_state, order.run));
        if self.is_up(node) {
            self.record_violation(format!("a second process of n{node} is started"));
        }

        let pid = u32::try_from(self.control.new_id()).unwrap_or(u32::MAX);
        let generation = self.generation_state_of(self.nodes[node].host).generation();
        let sets_files_aside = order.desired_state == DesiredState::New
            && self.nodes[node].read_control().is_some_and(|it| it.identity.cluster != generation);

        let started = &mut self.control.instances[node];
        started.generation = generation;
        started.incarnation = self.rng.next_u64();
        started.pid = pid;

        if matches!(order.desired_state, DesiredState::Rebuild(_)) {
            if !self.start_rebuild(node, order) {
                return exit_input(node, Exit::SourceUnavailable);
            }
            return AgentInput::RebuildProgress { dbid: dbid(node), done_bytes: 0, total_bytes: 0 };
        }

        if !started.is_created && order.desired_state != DesiredState::New {
            let text = "its directory is empty".to_owned();
            return AgentInput::Exited { dbid: dbid(node), cause: ExitCause::NoData, text };
        }
        if !started.is_created || sets_files_aside {
            started.is_created = true;
            started.is_partly_rebuilt = false;
            self.assign_identity(node, order);
            self.empty_files(node);
            self.create_files(node, self.is_member(node));
        }

        if self.control.instances[node].is_partly_rebuilt {
            let has_old_replica = self.nodes[node].read_control().is_some();
            if !has_old_replica || self.grant_in(generation, node).is_some() {
                return fail("it is only partly rebuilt");
            }
            self.control.instances[node].is_partly_rebuilt = false;
        }

        self.control.instances[node].opening_since = Some(self.now);
        let opening_micros = if self.happens(100) { 200_000..1_500_000 } else { 3_000..80_000 };
        let delay = self.rng.micros(opening_micros);
        self.run_process(node, delay, Self::open_replica);
        AgentInput::Started { dbid: dbid(node), pid }
    }

    /// Lets a new process finish its first task after a delay, unless it exits first.
    fn run_process(&mut self, node: usize, delay: Duration, finish: fn(&mut Self, usize)) {
        let started = &mut self.control.instances[node];
        started.duplicate_incarnation = None;
        started.had_duplicate = false;
        self.nodes[node].state = NodeState::Up;

        let process = self.process_id(node);
        self.after(delay, move |world| {
            if world.process_id(node) == process {
                finish(world, node);
            }
        });
    }

    /// The coordinator draws the ids of logs, and sends them with its orders.
    fn assign_identity(&mut self, node: usize, order: &InstanceSpec) {
        self.move_to_generation(node, self.control.instances[node].generation);
        let identity = &mut self.nodes[node].identity;
        identity.log = order.log;
        identity.segment_bytes = order.segment_bytes;
    }

    fn empty_files(&mut self, node: usize) {
        let is_catalog = CATALOG_NODES.contains(&node);
        let empty_store =
            if is_catalog { Store::for_catalog(self.plan.rules) } else { Ok(key_value_store()) };
        match empty_store {
            Ok(store) => self.nodes[node].store = store,
            Err(error) => self.record_violation(error),
        }

        self.nodes[node].shadow = Shadow::default();
        self.nodes[node].disk = SimDisk::new(SimDiskOptions::new(self.rng.next_u64()));
    }

    /// Returns whether the directory of an instance holds a complete replica.
    pub(super) fn has_files(&self, node: usize) -> bool {
        let own = &self.control.instances[node];
        own.is_created && !own.is_removed && !own.is_partly_rebuilt
    }

    /// Returns what the primary of a generation grants to a replica.
    pub(super) fn grant_in(&self, generation: ClusterId, node: usize) -> Option<BackupGrant> {
        let others = self.shard_of(node).nodes.clone();
        let kin = others.filter(|other| self.nodes[*other].identity.cluster == generation);
        kin.filter_map(|other| self.core(other)?.grant_backup(instance(node)).ok()).next()
    }

    fn open_replica(&mut self, node: usize) {
        if let Err(exit) = self.admit_instance(node, self.control.instances[node].generation) {
            return self.exit(node, exit);
        }

        let primary =
            self.node_of(self.shard_of(node).config.primary).filter(|it| self.core(*it).is_some());
        let own = self.nodes[node].identity;
        if let Some(theirs) = primary.map(|primary| self.nodes[primary].identity)
            && theirs.cluster == own.cluster
            && theirs.log != own.log
        {
            self.record_violation(format!("n{node} runs with a log that was given up"));
        }

        match self.open_log(node) {
            Ok(()) => {}
            Err(OpenError::Disk(_)) => self.exit(node, Exit::Failed("its disk failed")),
            Err(OpenError::Corrupt(_)) => self.exit(node, Exit::Failed("its log is corrupt")),
            Err(error) => self.record_violation(format!("node {node}: {error}")),
        }
    }

    /// Returns `false` if no primary grants a base backup. It refuses a mirror that has yet to leave
    /// its pair, which then stays unchanged.
    fn start_rebuild(&mut self, node: usize, order: &InstanceSpec) -> bool {
        let run = order.run;
        let generation = self.control.instances[node].generation;
        let agent = self.control.hosts[self.nodes[node].host].process_number;
        if self.control.instances[node].executed_rebuilds.insert((generation, run), agent)
            == Some(agent)
        {
            self.record_violation(format!("the order {run} to rebuild n{node} is executed twice"));
        }

        if self.grant_in(generation, node).is_none() {
            self.stats.refused_rebuilds += 1;
            return false;
        }

        self.assign_identity(node, order);
        if !self.shard_of(node).config.may_rebuild(instance(node)) {
            self.record_violation(format!("n{node} is rebuilt although it is in sync"));
        }

        self.stats.rebuilds += 1;
        let rebuilt = &mut self.control.instances[node];
        rebuilt.is_created = true;
        rebuilt.is_rebuilding = true;
        rebuilt.is_partly_rebuilt = true;

        let delay = self.rng.micros(20_000..600_000);
        self.run_process(node, delay, Self::finish_rebuild);
        if self.happens(self.control.plan.faults.kill_rebuild) {
            self.kill_later(node, delay / 2);
        }
        true
    }

    fn finish_rebuild(&mut self, node: usize) {
        let old = std::mem::take(&mut self.nodes[node].shadow);
        self.empty_files(node);

        // A primary may still count what a member has acknowledged before its rebuild.
        if self.is_member(node) {
            self.stats.rebuilt_members += 1;
            self.nodes[node].shadow.rolled_back_from = old.durable.max(old.rolled_back_from);
        }

        let has_joined = false;
        self.create_files(node, has_joined);
        self.mark_files_lost(node);

        let rebuilt = &mut self.control.instances[node];
        rebuilt.is_rebuilding = false;
        rebuilt.is_partly_rebuilt = false;
        rebuilt.has_wrong_state = false;
        self.exit(node, Exit::Completed);
    }

    /// Marks a rebuilt replica as lost, so that it counts in no election until it has caught up, as
    /// a real rebuild does.
    fn mark_files_lost(&mut self, node: usize) {
        let rebuilt = &mut self.nodes[node];
        let identity = rebuilt.identity;
        let control = ControlFile { identity, is_lost: true, ..ControlFile::default() };
        for slot in 0..2 {
            rebuilt.disk.set_file(FileId::Control(slot), &control.encode(1));
        }
        rebuilt.shadow.is_damaged = true;
    }

    pub(super) fn stop_process(&mut self, node: usize) {
        self.trace(|| format!("n{node} is stopped"));
        if self.core(node).is_some() {
            self.deliver(node, CoreInput::Close);
        } else {
            self.kill(node);
        }
    }

    /// Discards the in-memory state of a process that has exited, and notifies its agent.
    pub(super) fn report_exit(&mut self, node: usize, exit: Exit) {
        let exited = &mut self.control.instances[node];
        if std::mem::take(&mut exited.is_rebuilding) {
            self.stats.rebuild_crashes += 1;
        }

        exited.opening_since = None;
        exited.frozen_liveness = None;
        exited.runtime = None;
        exited.coordinator_link = CoordinatorLink::default();

        if exit != Exit::PowerCut {
            let delay = self.rng.micros(100..3_000);
            self.after(delay, move |world| world.notify_agent(node, exit));
        }
    }

    fn notify_agent(&mut self, node: usize, exit: Exit) {
        let host = self.nodes[node].host;
        // An agent that starts later finds the running processes itself.
        let Some(agent) = &self.control.hosts[host].agent else { return };
        if self.control.hosts[host].is_paused {
            return self
                .after(Duration::from_millis(100), move |world| world.notify_agent(node, exit));
        }
        if self.is_up(node) {
            return;
        }

        if self.control.has_bug(Bug::RunAgain)
            && exit == Exit::Killed
            && let Some(order) = agent.state().specs.get(&dbid(node)).cloned()
            && order.desired_state.should_run()
        {
            self.start_process(node, &order);
        } else {
            self.step_agent(host, exit_input(node, exit));
        }
    }
}
