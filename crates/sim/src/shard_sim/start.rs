//! Starts processes, restarts them after a crash, and resumes paused nodes.
//!
//! `node` opens the log, `faults` stops the processes.

use outrigger_replica::core::Input;

use super::ShardSim;
use super::node::{NodeState, OpenResult};
use super::queue::Event;

impl ShardSim {
    pub(super) fn start_process(&mut self, node: usize) {
        self.nodes[node].is_start_scheduled = false;
        let is_unusable = matches!(self.nodes[node].state, NodeState::Corrupt | NodeState::Absent);
        if is_unusable || self.dead.contains(&node) || self.nodes[node].process.is_some() {
            return;
        }
        if self.faults.chance(self.plan.crash_open_per_mille) && !self.healed {
            let after = self.faults.range(0..60);
            self.nodes[node].disk.crash_after(after);
        }
        let seed = self.rng.next_u64();
        let (now, rules) = (self.now, self.plan.rules);
        self.nodes[node].life += 1;
        let opened = self.nodes[node].open(now, seed, rules);
        if self.nodes[node].disk.is_crashed() {
            self.trace(|| format!("n{node} crashes while it opens its log"));
            self.end_process(node);
            return;
        }
        self.nodes[node].disk.crash_after(u64::MAX / 2);
        match opened {
            OpenResult::Core(core, has_torn_tail) => {
                self.stats.torn_tails += u64::from(has_torn_tail);
                let (end, commit) = (core.log().end(), core.commit());
                self.trace(|| format!("n{node} starts: end {end}, commit {commit}"));
                self.mix_into_hash(2, node, end.0);
                self.nodes[node].start(*core);
                self.start_quorum(node);
                let shadow = &self.nodes[node].shadow;
                let verdict = self.checker.check_opened(node, commit, shadow);
                self.record_verdict(verdict);
                self.step(node, Input::Tick);
            }
            OpenResult::DiskError(text) => {
                self.trace(|| format!("n{node} cannot start: {text}"));
                self.schedule_restart(node);
            }
            OpenResult::Corrupt(text) => {
                self.trace(|| format!("n{node} refuses to start: {text}"));
                self.stats.refused_logs += 1;
                self.nodes[node].state = NodeState::Corrupt;
                if self.plan.repairs && self.repair(node) {
                    self.schedule_restart(node);
                }
            }
            OpenResult::Violation(text) => self.record_violation(format!("node {node}: {text}")),
        }
    }

    /// Schedules the start of a node's process, unless one is scheduled already.
    pub(super) fn schedule_restart(&mut self, node: usize) {
        if std::mem::replace(&mut self.nodes[node].is_start_scheduled, true) {
            return;
        }
        let quick = self.healed || self.faults.chance(self.plan.quick_restart_per_mille);
        let micros = if quick {
            self.faults.range(2_000..120_000)
        } else {
            self.faults.range(200_000..4_000_000)
        };
        self.schedule_in(micros, Event::Start { node });
    }

    pub(super) fn resume(&mut self, node: usize) {
        let now = self.now;
        self.nodes[node].clock.resume(now);
        self.trace(|| format!("n{node} resumes"));
        let life = self.nodes[node].life;
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        process.deadline_at = None;
        for event in std::mem::take(&mut process.inbox) {
            if self.is_alive(node, life) && !self.nodes[node].clock.is_paused() {
                self.step(node, event);
            }
        }
        if self.is_alive(node, life) {
            self.step(node, Input::Tick);
        }
    }
}
