//! Checks how quickly a group recovers if it loses its primary while a member is fetching its
//! state.
//!
//! In a group of three, the next primary needs that member for its election and for every commit. A
//! fetch that waits for a dead source eventually times out, so only a short time limit detects the
//! problem.

use std::time::Duration;

use outrigger_node::internals::node_core::FileJob;

use super::GroupSim;

/// The time in which writes have to resume, apart from the transfer itself.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which an emptied node has to begin its fetch, if it needs one.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

impl GroupSim {
    /// Empties a mirror of a group of nearby nodes, and loses the primary during its rebuild.
    pub(super) fn survive_lost_source(&mut self) {
        let Some(mirror) = self.pick_node(Self::is_member_mirror) else { return };
        if self.plan.replicas < 3 || self.plan.topology.remote_hosts != 0 {
            return;
        }

        let node = self.replace_disk(mirror);
        let is_fetching = |sim: &Self| {
            let job = sim.control.nodes[node].process.as_ref().and_then(|it| it.jobs.front());
            sim.is_member(node) && matches!(job, Some(FileJob::FetchState { .. }))
        };
        self.run_while(JOIN_TIMEOUT, |sim| !is_fetching(sim) && !sim.is_ready(node));
        let Some(primary) = self.primary(0).filter(|_| is_fetching(self)) else { return };

        self.trace(|| format!("the primary n{primary} is lost while n{node} fetches its state"));
        let limit = FAILOVER_TIMEOUT + self.control.plan.transfer_time;
        if self.faults.chance_per_mille(500) {
            self.isolate(primary, limit);
        } else {
            self.dead.insert(primary);
            self.kill(primary);
        }

        let is_replaced =
            |sim: &Self| sim.primary(0).is_some_and(|new| new != primary && sim.is_serving(new));
        if !self.run_while(limit, |sim| !is_replaced(sim)) {
            self.record_violation("the transfer of a state delays a failover");
        }
        self.dead.clear();
        self.restart(primary);
    }
}
