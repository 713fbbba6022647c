//! A simulated instance: a disk and a store that survive crashes, and a process that does not.
//!
//! `actions` executes the actions of its replica core, `agents` starts its process.

use std::collections::{BTreeMap, VecDeque};

use outrigger_cluster::agent::ExitCause;
use outrigger_cluster::catalog::tables::Dbid;
use outrigger_replica::core::{CoreOptions, Input};
use outrigger_wal::disk::OpId;
use outrigger_wal::{Lsn, Micros};

use super::ClusterSim;
use super::coordinator_links::CoordinatorLink;
use super::coordinator_runtime::CoordinatorRuntime;
use super::event::{Event, NodeInput};
use super::replica_store::ReplicaStore;
use crate::shard_sim::node::{Node, NodeState, OpenResult, core_options};
use crate::shard_sim::queue::Life;

/// One replica of one shard on one host.
pub(super) struct ReplicaNode {
    pub(super) replica: Node<ReplicaStore>,
    pub(super) group: usize,
    /// Its number in the group.
    pub(super) slot: usize,
    pub(super) host: usize,
    pub(super) dbid: Dbid,
    pub(super) address: String,
    /// Its log and control file exist.
    pub(super) is_created: bool,
    /// A rebuild is running or was interrupted.
    pub(super) is_partly_rebuilt: bool,
    /// The run number of the order that last rebuilt it.
    pub(super) last_rebuild_run: u64,
    /// Since when a process has been reading its log.
    pub(super) opening_since: Option<Micros>,
    /// A process is rebuilding it.
    pub(super) is_rebuilding: bool,
    pub(super) incarnation: u64,
    pub(super) pid: u32,
    pub(super) inbox: VecDeque<NodeInput>,
    /// The connection to the coordinator.
    pub(super) coordinator_link: CoordinatorLink,
    /// The state machines above the catalog's replica core.
    pub(super) runtime: Option<CoordinatorRuntime>,
    /// All threads are frozen except the one that answers heartbeats. It reports this liveness
    /// counter.
    pub(super) frozen_liveness: Option<u64>,
    /// Since when its disk hangs.
    pub(super) disk_hangs_since: Option<Micros>,
    /// The incarnation of a second process that answers under its identity.
    pub(super) duplicate_incarnation: Option<u64>,
    pub(super) had_duplicate: bool,
    /// The kinds of disk operations in flight.
    pub(super) disk_activity: BTreeMap<OpId, DiskActivity>,
}

/// Disk activities whose interruption has its own row in the fault table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskActivity {
    /// A segment is created, renamed or removed.
    SegmentFiles,
    /// The control file is written.
    ControlFile,
}

impl ReplicaNode {
    pub(super) const fn has_process(&self) -> bool {
        self.replica.process.is_some() || self.opening_since.is_some() || self.is_rebuilding
    }

    /// Returns the liveness counter of its heartbeats at a given time.
    pub(super) fn liveness_counter(&self, now: Micros) -> u64 {
        self.frozen_liveness.unwrap_or(now.0 / 100_000 + 1)
    }

    /// Returns the options of its replica core. All log is retained for rebuilt replicas, which
    /// stream it from the beginning.
    pub(super) fn core_options() -> CoreOptions {
        let mut options = core_options();
        options.retain_bytes = u64::MAX / 4;
        options
    }
}

/// The beginning of the error for a failed recovery.
const RECOVERY_FAILED: &str = "recovery failed";

impl ClusterSim {
    /// Opens the log of a started process.
    pub(super) fn open_log(&mut self, at: usize, life: Life) {
        let node = &mut self.nodes[at];
        if node.replica.life != life || node.opening_since.is_none() {
            return;
        }
        if self.faults.chance(self.plan.crash_open_per_mille) && !self.healed {
            let after = self.faults.range(0..60);
            self.nodes[at].replica.disk.crash_after(after);
        }
        let seed = self.rng.next_u64();
        let (now, rules) = (self.now, self.plan.rules());
        let opened = self.nodes[at].replica.open(now, seed, rules);
        if self.nodes[at].replica.disk.is_crashed() {
            self.trace(|| format!("p{at} crashes while it opens"));
            self.counts.count("crashes while opening a log");
            self.nodes[at].replica.disk.kill();
            self.end_process(at, ExitCause::Interrupted, "signal 9");
            return;
        }
        self.nodes[at].replica.disk.crash_after(u64::MAX / 2);
        let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
        match opened {
            OpenResult::Core(core, has_torn_tail) => {
                if has_torn_tail {
                    self.counts.count("torn tails");
                }
                let (end, commit) = (core.log().end(), core.commit());
                self.trace(|| format!("p{at} opens: end {end}, commit {commit}"));
                self.mix_into_hash(2, at, end.0);
                let others = self.groups[group].members.iter();
                let alone = others
                    .filter(|other| **other != at)
                    .all(|other| !self.nodes[*other].has_process());
                if alone && commit > Lsn::ZERO {
                    self.counts.count_row(55);
                }
                self.nodes[at].opening_since = None;
                self.nodes[at].replica.start(*core);
                let verdict = self.groups[group].checker.check_opened(
                    slot,
                    commit,
                    &self.nodes[at].replica.shadow,
                );
                self.record_verdict(group, verdict);
                if group == 0 {
                    self.create_runtime(at);
                }
                self.schedule_in(1_000, Event::CoordinatorLinkCheck { at, life });
                self.step(at, Input::Tick);
            }
            OpenResult::DiskError(text) => {
                self.trace(|| format!("p{at} cannot open: {text}"));
                self.end_process(at, ExitCause::Failed, "exit status 2: its disk failed");
            }
            OpenResult::Corrupt(text) => {
                self.trace(|| format!("p{at} refuses to open: {text}"));
                self.nodes[at].replica.state = NodeState::Down;
                self.end_process(at, ExitCause::Failed, "exit status 2: its log is corrupt");
            }
            // A rebuilt replica streams blocks that it may have sealed itself before the rebuild.
            // Recovery then takes their watermarks for durable marks of the new log and refuses it.
            // The production rebuild avoids this: it makes these blocks durable before the replica
            // opens. Here the replica is rebuilt once more. An in-sync replica must never be
            // refused.
            OpenResult::Violation(text)
                if text.starts_with(RECOVERY_FAILED) && self.may_be_rebuilt_again(at) =>
            {
                self.trace(|| format!("p{at} refuses to open: {text}"));
                self.counts.count("partly streamed replicas rebuilt again");
                self.end_process(at, ExitCause::Failed, "exit status 2: its log is corrupt");
            }
            OpenResult::Violation(text) => self.record_violation(format!("p{at}: {text}")),
        }
    }

    fn may_be_rebuilt_again(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        let config = self.groups[node.group].config.as_ref();
        // A replica from an image streams its own blocks too, in production as well.
        (node.last_rebuild_run > 0 || node.replica.shadow.rolled_back_from > Lsn::ZERO)
            && config.is_some_and(|config| !config.is_in_sync(node.replica.instance))
    }

    /// Ends a process after its disk was killed or lost power, and notifies its agent.
    pub(super) fn end_process(&mut self, at: usize, cause: ExitCause, text: &str) {
        if !self.nodes[at].has_process() {
            return;
        }
        self.trace(|| format!("p{at} exits: {text}"));
        self.mix_into_hash(3, at, self.nodes[at].replica.life);
        let busy = |doing: DiskActivity| {
            self.nodes[at].disk_activity.values().any(|other| *other == doing)
        };
        let (names, control) = (busy(DiskActivity::SegmentFiles), busy(DiskActivity::ControlFile));
        let checkpoints =
            self.nodes[at].replica.process.as_ref().is_some_and(|process| process.is_checkpointing);
        if names {
            self.counts.count_row(51);
        }
        if control || checkpoints {
            self.counts.count_row(52);
        }
        if self.nodes[at].is_rebuilding {
            self.counts.count_row(50);
        }
        self.fail_all_writes(at);
        let now = self.now;
        let node = &mut self.nodes[at];
        node.replica.process = None;
        node.replica.life += 1;
        node.opening_since = None;
        node.is_rebuilding = false;
        node.inbox.clear();
        node.disk_activity.clear();
        node.runtime = None;
        node.coordinator_link = CoordinatorLink::default();
        node.replica.state = NodeState::Down;
        node.frozen_liveness = None;
        if node.replica.clock.is_paused() {
            node.replica.clock.resume(now);
        }
        match node.replica.store.after_crash() {
            Ok(store) => node.replica.store = store,
            Err(text) => return self.record_violation(format!("p{at}: {text}")),
        }
        for conn in self.network.connections_of(at) {
            let read = self.network.cut(now, conn, 500..3_000, &mut self.queue);
            if let Err(text) = read {
                self.record_violation(text);
            }
        }
        let (host, dbid) = (self.nodes[at].host, self.nodes[at].dbid);
        if self.hosts[host].is_up {
            let micros = self.rng.range(100..3_000);
            self.schedule_in(
                micros,
                Event::ProcessExited { host, dbid, cause, text: text.to_owned() },
            );
        }
    }

    pub(super) fn resume(&mut self, at: usize) {
        if !self.nodes[at].replica.clock.is_paused() {
            return;
        }
        let now = self.now;
        self.nodes[at].replica.clock.resume(now);
        self.nodes[at].frozen_liveness = None;
        self.trace(|| format!("p{at} resumes"));
        let life = self.nodes[at].replica.life;
        if let Some(process) = self.nodes[at].replica.process.as_mut() {
            process.deadline_at = None;
        }
        for input in std::mem::take(&mut self.nodes[at].inbox) {
            if self.is_alive(at, life) && !self.nodes[at].replica.clock.is_paused() {
                self.deliver(at, input);
            }
        }
        if self.is_alive(at, life) {
            self.step(at, Input::Tick);
            self.on_coordinator_deadline(at, life);
        }
    }
}
