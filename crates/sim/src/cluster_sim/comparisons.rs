//! Comparisons of states: how instances answer the coordinator, and the scenario of a mirror whose
//! state goes wrong.
//!
//! A fingerprint stands for a state here: it depends only on the mark, the build, and whether the
//! state has gone wrong. The checker compares the real stores.

use std::time::Duration;

use outrigger_cluster::internals::admin::{ClusterState, LossPolicy, Request, Task};
use outrigger_cluster::internals::{FingerprintReport, FingerprintRequest};
use outrigger_replica::internals::Fingerprint;
use outrigger_wal::Lsn;

use super::operator::RequestKind;
use super::{Bug, ClusterSim, DATA_SHARDS};
use crate::clock::Pause;
use crate::world::instance;

/// The setting `compare_interval`, in the runs that compare.
pub(super) const INTERVAL_MILLIS: u64 = 500;
/// A round that a fault has left waiting for an answer ends after 30 s.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(40);

impl ClusterSim {
    pub(super) fn answer_fingerprint_request(
        &mut self,
        node: usize,
        request: FingerprintRequest,
    ) -> FingerprintReport {
        let shard = self.nodes[node].shard;
        let mut mark = None;
        if request == FingerprintRequest::Begin
            && let Some((_, end)) = self.append_probe(node)
        {
            self.stats.state_comparisons += 1;
            self.control.marks.insert(shard, end);
            mark = Some(end);
        }

        // During the faults, each process runs one of two builds, which hash differently.
        let own = &self.control.instances[node];
        let build = if self.healed { 0 } else { own.incarnation % 2 };

        let applied = self.nodes[node].store.applied();
        let latest = self.control.marks.get(&shard).filter(|at| **at <= applied);
        let at = latest.copied().unwrap_or(Lsn::ZERO);
        let fingerprint = Fingerprint::Taken(at.0 * 4 + build * 2 + u64::from(own.has_wrong_state));

        let build = if self.control.has_bug(Bug::HideBuild) { 0 } else { build };
        FingerprintReport { build, is_busy: false, mark, applied, at, fingerprint }
    }

    /// Checks that only a replica whose state has gone wrong is reported as differing.
    pub(super) fn check_mismatches(&mut self, state: &ClusterState) {
        for node in 0..self.nodes.len() {
            if state.state_mismatch(instance(node)).is_some()
                && self.control.differing_node != Some(node)
            {
                self.record_violation(format!("n{node} is said to differ, but has a right state"));
            }
        }
    }

    /// Lets the state of a mirror go wrong. The timer must find that, and nothing may promote the
    /// mirror until a recovery has rebuilt it.
    pub(super) fn survive_state_mismatch(&mut self) {
        let shard = DATA_SHARDS.start;
        let Some(primary) = self.primary(shard) else { return };
        let mut nodes = self.shards[shard].nodes.clone();
        let Some(mirror) = nodes.find(|node| *node != primary) else { return };

        self.start_clients();
        self.control.operator.is_away = true;
        self.control.differing_node = Some(mirror);
        self.control.instances[mirror].has_wrong_state = true;

        if !self.await_mismatch(mirror) {
            return self.record_violation(format!("the wrong state of n{mirror} is not found"));
        }
        self.stats.differing_mirrors += 1;

        if self.faults.chance_per_mille(500)
            && let Some(coordinator) = self.serving_coordinator()
        {
            self.kill(coordinator);
            self.run_for(Duration::from_secs(5));
        }

        let id = self.shards[shard].id;
        self.submit_task(Task::Switchover(id));
        self.submit_task(Task::Rebalance);
        self.run_for(Duration::from_secs(2));

        if self.faults.chance_per_mille(500) {
            self.kill(primary);
        } else {
            self.pause(primary, Pause::Process, Duration::from_secs(6));
        }
        self.run_for(Duration::from_secs(4));

        let request = Request::Promote { shard: id, loss: LossPolicy::None };
        self.send_admin_request(&request, RequestKind::Promote);
        self.run_for(Duration::from_secs(4));

        self.control.operator.is_away = false;
        self.converge();
    }

    fn await_mismatch(&mut self, mirror: usize) -> bool {
        let deadline = self.now.plus(DETECTION_TIMEOUT);
        while self.now < deadline && self.violation.is_none() {
            self.run_for(Duration::from_millis(250));
            let state = self.reported_state();
            if state.is_some_and(|state| state.state_mismatch(instance(mirror)).is_some()) {
                return true;
            }
        }
        false
    }

    /// Returns the state of the cluster, as the serving coordinator reports it.
    pub(super) fn reported_state(&self) -> Option<ClusterState> {
        let runtime = self.control.instances[self.serving_coordinator()?].runtime.as_ref()?;
        Some(runtime.coordinator.cluster_state())
    }
}
