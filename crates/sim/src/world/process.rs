//! The lifecycle of a replica's process: it opens its log, steps its core while the checker
//! watches, is paused, and exits.

use std::ops::Range;
use std::time::Duration;

use outrigger_replica::internals::{Action, Event as CoreEvent, Input, ReplicaCore};
use outrigger_replica::{Identity, Role};
use outrigger_wal::internals::disk::Disk as _;
use outrigger_wal::{DiskError, Epoch, Lsn};

use super::node::{DiskActivity, NodeState, OpenError, Process, ProcessId, instance};
use super::shard::Shard;
use super::trace_format::format_input;
use super::{ControlPlane, World};
use crate::checker::Shadow;
use crate::clock::Pause;

/// How soon the peers of a process learn of its exit if its host closes the connections.
const EXIT_NOTICE_MICROS: Range<u64> = 500..3_000;

/// Why a process exits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    Killed,
    PowerCut,
    /// It was asked to stop, or has finished its task.
    Completed,
    /// A segment is gone that the store still needs.
    MissingLog,
    /// It is of an earlier generation, and no primary has answered.
    SourceUnavailable,
    /// It is of an earlier generation, and has commits that the present one lacks.
    HasOtherCommits,
    Failed(&'static str),
}

impl<C: ControlPlane> World<C> {
    /// Returns the replica core of a node while its process runs.
    #[must_use]
    pub fn core(&self, node: usize) -> Option<&ReplicaCore> {
        self.nodes[node].process.as_ref().map(|process| &process.core)
    }

    /// Returns whether a node serves as primary.
    #[must_use]
    pub fn is_serving(&self, node: usize) -> bool {
        !self.is_paused(node) && self.core(node).is_some_and(|core| core.serving_epoch().is_some())
    }

    pub(crate) fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].clock.is_paused()
    }

    pub(crate) fn is_up(&self, node: usize) -> bool {
        self.nodes[node].state == NodeState::Up
    }

    pub(crate) fn process_id(&self, node: usize) -> ProcessId {
        ProcessId { node, process_number: self.nodes[node].process_number }
    }

    /// Returns whether a process has opened its log and has not exited.
    pub(crate) fn is_alive(&self, process: ProcessId) -> bool {
        self.process_id(process.node) == process && self.core(process.node).is_some()
    }

    /// Creates an empty log and a control file.
    pub(crate) fn create_files(&mut self, node: usize, in_sync: bool) {
        let created = self.nodes[node].create_files(in_sync);
        self.record_verdict(created.map_err(|error| format!("node {node}: {error}")));
    }

    /// Recovers the log of a node and starts its core, unless a crash interrupts that.
    pub(crate) fn open_log(&mut self, node: usize) -> Result<(), OpenError> {
        self.plan_disk_crash(node, self.plan.faults.crash_open);
        let opened = self.nodes[node].open(self.now, self.rng.next_u64(), &self.plan);
        if self.has_disk_crashed(node) {
            self.stats.crashes_while_opening += 1;
            self.exit(node, Exit::Killed);
            return Ok(());
        }

        let (core, has_torn_tail) =
            opened.inspect_err(|error| self.trace(|| format!("n{node} cannot start: {error}")))?;
        let end = core.log().end();
        let commit = core.commit();
        self.trace(|| format!("n{node} starts: end {end}, commit {commit}"));
        self.mix_into_hash(node, end.0);

        let is_alone = self
            .shard_of(node)
            .nodes
            .clone()
            .all(|replica| replica == node || !self.is_up(replica));
        if is_alone && commit > Lsn::ZERO {
            self.stats.lone_starts += 1;
        }
        if has_torn_tail {
            self.stats.torn_tails += 1;
        }

        let started = &mut self.nodes[node];
        started.shadow.commit = commit;
        started.process = Some(Process::new(core));
        started.state = NodeState::Up;
        self.check(node, |checker, shadow| checker.check_opened(node, commit, shadow));
        self.report_retention(node);
        C::on_opened(self, node);
        self.step(node, Input::Tick);
        Ok(())
    }

    /// With this probability, lets a disk crash during the synchronous work that follows.
    pub(super) fn plan_disk_crash(&mut self, node: usize, per_mille: u32) {
        if self.happens(per_mille) {
            self.nodes[node].disk.crash_after(self.faults.range(0..60));
        }
    }

    /// Returns whether the planned crash has happened, and cancels it otherwise.
    pub(super) fn has_disk_crashed(&self, node: usize) -> bool {
        let disk = &self.nodes[node].disk;
        if !disk.is_crashed() {
            disk.crash_after(u64::MAX / 2);
        }
        disk.is_crashed()
    }

    /// Passes an input to a replica core, or queues it while the process is paused.
    pub(crate) fn deliver(&mut self, node: usize, input: Input) {
        self.run_in(node, move |world| world.step(node, input));
    }

    /// Steps a replica core, checks its claims, and executes its actions.
    fn step(&mut self, node: usize, input: Input) {
        self.trace(|| format!("n{node} <- {}", format_input(&input)));
        let id = self.process_id(node);
        let now = self.nodes[node].clock.node_now(self.now);
        let Some(Process { core, .. }) = &mut self.nodes[node].process else { return };

        let known_epoch = core.control().coordinator_epoch;
        let version = core.control().version;
        let is_from_deposed = matches!(
            input, Input::Config { coordinator_epoch, .. } if coordinator_epoch < known_epoch
        );
        let log_start = core.log().start();
        let mut actions = Vec::new();
        core.step(now, input, &mut actions);
        core.check_invariants();

        let accepted = core.control().version;
        let durable = core.log().durable();
        let state = core.commit().0 ^ durable.0.rotate_left(20);
        self.mix_into_hash(node, state ^ (actions.len() as u64).rotate_left(50));

        if is_from_deposed && accepted != version {
            self.record_violation(format!(
                "node {node} knows coordinator epoch {known_epoch}, but accepts configuration {} \
                 from an earlier one",
                accepted.0
            ));
        }

        self.update_shadow(node);
        self.check_recycling(node, log_start);

        // The checker must know a new primary before it examines the commits of the same step.
        for action in &actions {
            if let Action::Event(CoreEvent::BecamePrimary { epoch, from, heard }) = action {
                if self.relies_on_forgetful_disk(node, *from, heard) {
                    self.end_at_limit();
                }
                self.check_new_primary(node, *epoch, *from);
            }
        }

        self.check_commit(node);
        for action in actions {
            if !self.is_alive(id) {
                return;
            }
            self.perform(node, action);
        }

        self.acknowledge_committed(node);
        self.check_confirmed_reads(node);
        self.schedule_wakeups(node);
    }

    fn update_shadow(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        let Some(Process { core, .. }) = &node.process else { return };

        // While its files are being truncated, a core still reports the old end of its log.
        if core.log().durable() < node.shadow.durable {
            node.shadow.truncate(core.log().durable());
        }

        node.shadow.add_boundary(core.log().durable(), core.log().durable_hash());
        node.shadow.durable = core.log().durable();
        node.shadow.epoch = core.epoch().number;
    }

    fn check_new_primary(&mut self, node: usize, epoch: Epoch, from: Lsn) {
        let shard = self.shard_of(node);
        let is_longer = |other: usize| other != node && self.nodes[other].shadow.durable > from;
        let has_longer_log = shard.nodes.clone().any(is_longer);
        if shard.config.accepted_loss.is_none_or(|loss| epoch.number >= loss.epoch) {
            // A primary that was promoted after the loss holds only retained commits.
            self.nodes[node].shadow.holds_lost_commits = false;
        }

        self.nodes[node].shadow.on_caught_up();
        if has_longer_log {
            self.stats.longer_logs += 1;
        }
        self.check(node, |checker, shadow| checker.check_new_primary(node, epoch, from, shadow));
    }

    fn check_commit(&mut self, node: usize) {
        let Some(core) = self.core(node) else { return };
        let commit = core.commit();
        let serving = core.serving_epoch();
        let primary_epoch = (core.role() == Role::Primary).then(|| core.epoch());

        self.check(node, |checker, _| checker.check_serving_epoch(node, serving));
        let shadow = &mut self.nodes[node].shadow;
        let before = std::mem::replace(&mut shadow.commit, commit);
        if commit < before {
            self.record_violation(format!(
                "node {node} moves its commit LSN from {before} back to {commit}"
            ));
        } else if commit > before && (primary_epoch.is_some() || !shadow.holds_lost_commits) {
            self.trace(|| format!("n{node} commits {commit}"));
            let shadow_of = |number: usize| &self.nodes[number].shadow;
            let Identity { cluster, .. } = self.nodes[node].identity;
            let shard = self.nodes[node].shard;
            let earlier = self.earlier_generations.get_mut(&(shard, cluster));
            let Shard { nodes, config, checker, departed, .. } =
                earlier.unwrap_or(&mut self.shards[shard]);

            let members: Vec<_> =
                nodes.clone().filter(|replica| config.is_member(instance(*replica))).collect();
            let shadows = (0..self.nodes.len()).map(|number| match departed.get(&number) {
                Some(left) if self.nodes[number].identity.cluster != cluster => left,
                _ => shadow_of(number),
            });
            let shadows: Vec<&Shadow> = shadows.collect();

            let verdict = checker.check_commit(node, commit, primary_epoch, &shadows, &members);
            self.record_verdict(verdict);
            self.check_inheritances(node);
        }
    }

    /// Schedules the next deadline of a replica core and of its disk.
    fn schedule_wakeups(&mut self, node: usize) {
        let id = self.process_id(node);
        let now = self.now;
        let waking = &mut self.nodes[node];
        let Some(process) = &mut waking.process else { return };
        let deadline = process.core.deadline().and_then(|at| waking.clock.global_at(at, now));

        // An event is needed only if it comes before the one that is scheduled already.
        let mut new_deadline = None;
        if let Some(due) = deadline.map(|due| due.max(now.plus(Duration::from_micros(200))))
            && process.deadline_at.is_none_or(|scheduled| due < scheduled || scheduled < now)
        {
            process.deadline_at = Some(due);
            new_deadline = Some(due);
        }

        let mut new_completion = None;
        if let Some(due) = waking.disk.next_due().map(|due| due.max(now))
            && process.disk_at.is_none_or(|scheduled| due < scheduled)
        {
            process.disk_at = Some(due);
            new_completion = Some(due);
        }

        if let Some(due) = new_deadline {
            self.after_if_alive(due.since(now), id, move |world| world.on_deadline(node));
        }
        if let Some(due) = new_completion {
            self.after_if_alive(due.since(now), id, move |world| world.complete_disk_ops(node));
        }
    }

    fn on_deadline(&mut self, node: usize) {
        if !self.is_paused(node)
            && let Some(process) = &mut self.nodes[node].process
            && process.deadline_at.take_if(|at| *at <= self.now).is_some()
        {
            self.step(node, Input::Tick);
        }
    }

    fn complete_disk_ops(&mut self, node: usize) {
        let mut completions = Vec::new();
        self.nodes[node].disk.advance(self.now);
        self.nodes[node].disk.reap(None, &mut completions);
        if let Some(process) = &mut self.nodes[node].process {
            process.disk_at = None;
            process.disk_activity.retain(|op, _| completions.iter().all(|(done, _)| done != op));
        }

        for (op, result) in completions {
            self.stats.refused_opens += u64::from(matches!(result, Err(DiskError::Refused { .. })));
            self.deliver(node, Input::Io(op, result));
        }
        self.schedule_wakeups(node);
    }

    /// Pauses a process for a while. Returns `false` if there is none, or if it is paused already.
    pub(crate) fn pause(&mut self, node: usize, kind: Pause, duration: Duration) -> bool {
        if self.is_paused(node) || self.core(node).is_none() {
            return false;
        }

        self.trace(|| format!("n{node} is paused for {duration:?}"));
        self.stats.pauses += 1;
        self.nodes[node].clock.pause(self.now, kind);
        self.after_if_alive(duration, self.process_id(node), move |world| world.resume(node));
        true
    }

    /// Resumes a paused process.
    pub fn resume(&mut self, node: usize) {
        if !self.is_paused(node) {
            return;
        }

        self.trace(|| format!("n{node} resumes"));
        self.nodes[node].clock.resume(self.now);
        if let Some(process) = &mut self.nodes[node].process {
            process.deadline_at = None;
        }

        for event in self.deferred.remove(&node).unwrap_or_default() {
            self.run_in(node, event);
        }

        self.deliver(node, Input::Tick);
        C::on_resumed(self, node);
    }

    /// Kills a process. The page cache survives.
    pub fn kill(&mut self, node: usize) {
        if self.is_up(node) {
            self.stats.kills += 1;
            let report = self.nodes[node].disk.kill();
            self.mix_into_hash(node, report.in_flight);
            self.clean_up(node, Exit::Killed, EXIT_NOTICE_MICROS);
        }
    }

    /// Kills the present process of a node later, unless the faults have ended by then.
    pub(crate) fn kill_later(&mut self, node: usize, delay: Duration) {
        let id = self.process_id(node);
        self.after(delay, move |world| {
            if world.process_id(node) == id && !world.healed {
                world.kill(node);
            }
        });
    }

    /// Cuts the power of a node. Its peers may not notice for seconds.
    pub fn cut_power(&mut self, node: usize) {
        self.stats.power_cuts += 1;
        let report = self.nodes[node].disk.power_cut();
        self.mix_into_hash(node, report.pages_lost);
        let notice =
            if self.faults.chance_per_mille(500) { 1_000..5_000 } else { 10_000..3_000_000 };
        self.clean_up(node, Exit::PowerCut, notice);
    }

    /// Lets a process exit by itself. Half of the time its disk loses power right afterwards.
    pub(crate) fn exit(&mut self, node: usize, exit: Exit) {
        if self.faults.chance_per_mille(500) {
            self.nodes[node].disk.kill();
        } else {
            self.nodes[node].disk.power_cut();
            self.stats.power_cuts += 1;
        }
        self.clean_up(node, exit, EXIT_NOTICE_MICROS);
    }

    /// Discards everything that lived in the memory of a process.
    fn clean_up(&mut self, node: usize, exit: Exit, notice_micros: Range<u64>) {
        self.trace(|| format!("n{node} exits: {exit:?}"));
        self.fail_all_writes(node);
        self.collect_counters(node);
        self.deferred.remove(&node);

        let exited = &mut self.nodes[node];
        if let Some(process) = exited.process.take() {
            let interrupts =
                |activity| process.disk_activity.values().any(|pending| *pending == activity);
            if interrupts(DiskActivity::SegmentFiles) {
                self.stats.segment_crashes += 1;
            }
            if interrupts(DiskActivity::ControlFile) || process.is_checkpointing {
                self.stats.checkpoint_crashes += 1;
            }
        }

        exited.process_number += 1;
        if exited.clock.is_paused() {
            exited.clock.resume(self.now);
        }
        if exited.state == NodeState::Up {
            exited.state = NodeState::Down;
        }

        match exited.store.after_crash() {
            Ok(store) => exited.store = store,
            Err(error) => self.record_violation(format!("node {node}: {error}")),
        }

        for connection in self.network.connections_of(node) {
            self.cut(connection, notice_micros.clone());
        }

        C::on_exit(self, node, exit);
        if self.happens(self.plan.faults.control_bit_flip) {
            let slot = u8::from(self.faults.chance_per_mille(500));
            self.flip_control_bit(node, slot);
        }
    }

    /// Adds what the core of a process has counted, once, at its exit or at the end of the run.
    pub(super) fn collect_counters(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let counters = process.core.counters();
        self.stats.promotions += counters.promotions;
        self.stats.restart_epochs += counters.restarts;
        self.stats.truncations += counters.truncations;
        self.stats.refused_frames += counters.refusals;
    }
}
