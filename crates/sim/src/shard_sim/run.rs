//! A complete run: a phase with faults, one in which a minority stays dead, and one with all nodes
//! in which the shard must converge.
//!
//! The shard has converged when the recorded primary serves and all replicas without corruption are
//! in sync. Their logs end at one LSN with one hash, and everything is committed and applied. The
//! stores are equal and hold what was acknowledged and took effect. A new write commits.

use std::ops::Range;

use outrigger_wal::{Lsn, Micros};

use super::group::GroupEvent;
use super::node::{NodeState, instance};
use super::queue::Event;
use super::{ShardSim, Stats};

/// The time limit for convergence, in simulated microseconds.
const CONVERGE_MICROS: u64 = 60_000_000;
/// The maximum number of events of a run.
const MAX_EVENTS: u64 = 5_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The counters.
    pub stats: Stats,
    /// Equal for two runs of one plan.
    pub trace_hash: u64,
    /// The first violated property.
    pub violation: Option<String>,
}

impl ShardSim {
    /// Runs the plan to its end.
    #[must_use]
    pub fn run(mut self) -> Outcome {
        self.start();
        let until = self.now.plus(self.plan.fault_micros);
        self.run_until(until);
        self.survive_outage();
        self.heal();
        let think_micros = self.plan.think_micros.clone();
        self.converge();
        let has_rollback = self.plan.group.is_some_and(|group| group.has_rollback);
        if has_rollback && self.violation.is_none() && !self.may_stay_unavailable() {
            self.survive_rollback(&think_micros);
        }
        self.finish()
    }

    /// Returns the result so far.
    #[must_use]
    pub fn finish(mut self) -> Outcome {
        for node in &self.nodes {
            if let Some(process) = &node.process {
                let counters = process.core.counters();
                self.stats.promotions += counters.promotions;
                self.stats.restart_epochs += counters.restarts;
                self.stats.truncations += counters.truncations;
                self.stats.refused_frames += counters.refusals;
            }
        }
        Outcome { stats: self.stats, trace_hash: self.trace_hash(), violation: self.violation }
    }

    /// Starts all nodes, the clients and the periodic events.
    pub fn start(&mut self) {
        for node in 0..self.nodes.len() {
            let micros = self.rng.range(0..50_000);
            self.nodes[node].is_start_scheduled = true;
            self.schedule_in(micros, Event::Start { node });
        }
        let has_coordinator = self.plan.group.is_none();
        if has_coordinator {
            self.schedule_in(300_000, Event::BroadcastConfig);
        }
        if !self.is_scripted() {
            self.resume_clients(&self.plan.think_micros.clone());
            self.schedule_in(200_000, Event::Fault);
            let check =
                if has_coordinator { Event::OperatorCheck } else { GroupEvent::Members.into() };
            self.schedule_in(200_000, check);
        }
    }

    /// Runs all events up to a simulated time.
    pub fn run_until(&mut self, until: Micros) {
        while self.violation.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            if !self.run_next_event() {
                return;
            }
            if self.stats.events > MAX_EVENTS {
                self.record_violation("the run has too many events and does not end".to_owned());
            }
        }
        self.now = self.now.max(until);
    }

    /// Runs for this many simulated milliseconds.
    pub fn run_millis(&mut self, millis: u64) {
        let until = self.now.plus(millis * 1000);
        self.run_until(until);
    }

    /// Runs while the condition holds, at most for this time. Returns `false` if it still holds
    /// then.
    pub fn run_while(&mut self, millis: u64, mut wait: impl FnMut(&Self) -> bool) -> bool {
        let until = self.now.plus(millis * 1000);
        while self.violation.is_none() {
            if !wait(self) {
                return true;
            }
            if self.queue.next_at().is_none_or(|at| at > until) || !self.run_next_event() {
                break;
            }
        }
        self.violation.is_none() && !wait(self)
    }

    /// Runs until the shard has converged.
    pub fn converge(&mut self) {
        let deadline = self.now.plus(CONVERGE_MICROS);
        let commits = self.stats.commits;
        let mut clients_until = self.now.plus(1_000_000);
        while self.violation.is_none() {
            let until = self.now.plus(250_000);
            self.run_until(until);
            if self.violation.is_some() || self.may_stay_unavailable() {
                return;
            }
            let wrote = self.stats.commits > commits || self.is_scripted();
            if wrote && self.now >= clients_until {
                self.stop_clients();
                clients_until = Micros(u64::MAX);
            }
            match self.unconverged_reason() {
                None if wrote && self.are_clients_idle() => return,
                why if self.now >= deadline => {
                    let why = why.unwrap_or_else(|| "no new write was committed".to_owned());
                    self.record_violation(format!("the shard does not converge: {why}"));
                }
                _ => {}
            }
        }
    }

    pub(super) fn resume_clients(&mut self, think_micros: &Range<u64>) {
        self.plan.think_micros = think_micros.clone();
        for client in 0..self.clients.len() {
            self.schedule_in(10_000, Event::Client { client });
        }
    }

    pub(super) fn stop_clients(&mut self) {
        self.plan.think_micros = u64::MAX / 4..u64::MAX / 2;
    }

    fn are_clients_idle(&self) -> bool {
        self.clients.iter().all(|client| client.in_flight == 0)
    }

    /// Returns whether no usable replica may be left in the in-sync set. Then the shard need not
    /// converge.
    pub(super) fn may_stay_unavailable(&self) -> bool {
        let config = self.newest_config();
        let corrupt = |node: usize| {
            matches!(self.nodes[node].state, NodeState::Corrupt | NodeState::Absent)
                || self.nodes[node].shadow.corrupt_block.is_some()
        };
        let rolled = |node: usize| self.nodes[node].shadow.rolled_back_from > Lsn::ZERO;
        (0..self.nodes.len())
            .filter(|node| config.is_in_sync(instance(*node)))
            .all(|node| corrupt(node) || rolled(node) || self.dead.contains(&node))
    }

    /// Returns why the shard has not converged yet.
    fn unconverged_reason(&self) -> Option<String> {
        let config = self.config_store.config();
        let primary = self.nodes.iter().position(|node| node.instance == config.primary)?;
        if !self.nodes[primary].is_serving() {
            return Some(format!("the primary n{primary} is not serving"));
        }
        if self.is_changing_members() {
            return Some("a change of the members does not end".to_owned());
        }
        let lead = self.nodes[primary].process.as_ref()?;
        let (end, hash) = (lead.core.log().end(), lead.core.log().hash());
        for (at, node) in self.nodes.iter().enumerate() {
            // After corruption or a rollback, a replica may need a base backup, which this
            // simulator does not have. A group retains its whole log.
            let rolled = node.shadow.rolled_back_from > Lsn::ZERO
                && !config.is_in_sync(node.instance)
                && self.plan.group.is_none();
            let corrupt = node.shadow.corrupt_block.is_some() || node.state == NodeState::Corrupt;
            // The same holds for a replica with commits that were accepted as lost.
            let beyond = self.checker.retained_end().is_some_and(|kept| node.shadow.commit > kept);
            let lost =
                node.shadow.holds_lost_commits && beyond && !config.is_in_sync(node.instance);
            // The replica may lack blocks that are corrupt on the primary. Then it needs a rebuild.
            let unread = self.nodes[primary].shadow.corrupt_block.is_some()
                && !config.is_in_sync(node.instance);
            let holds_no_data = config.replica(node.instance).is_none();
            if corrupt || rolled || lost || unread || holds_no_data {
                continue;
            }
            let Some(process) = &node.process else { return Some(format!("n{at} is down")) };
            let member = &process.core;
            if !config.is_in_sync(node.instance) {
                return Some(format!("n{at} is not in sync ({:?})", member.role()));
            }
            if node.config().map(|known| known.version) != Some(config.version) {
                return Some(format!("n{at} does not know configuration {}", config.version.0));
            }
            if (member.log().end(), member.log().hash()) != (end, hash) {
                return Some(format!("the log of n{at} ends at {}, not {end}", member.log().end()));
            }
            let (commit, applied) = (member.commit(), node.store.applied());
            if commit != end || applied != end {
                return Some(format!("n{at} committed {commit}, applied {applied} of {end}"));
            }
            let first = &self.nodes[primary].store;
            if node.store.records() != first.records() || node.store.hash() != first.hash() {
                return Some(format!("the store of n{at} differs"));
            }
        }
        let records = self.nodes[primary].store.records();
        let missing =
            self.checker.acked().iter().find(|(at, digest)| records.get(at) != Some(digest));
        if let Some((at, _)) = missing {
            return Some(format!("the write acknowledged at {at} is missing"));
        }
        if self.checker.committed_end() != end {
            return Some(format!("{end} is not committed"));
        }
        let differs = self.nodes[primary].store.rows().as_ref() != Ok(&self.checker.rows());
        differs.then(|| format!("the rows of n{primary} differ from the writes that took effect"))
    }
}
