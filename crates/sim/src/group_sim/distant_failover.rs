//! Checks how quickly a group of distant nodes fails over.
//!
//! A voting round then takes longer than the pause between two attempts, so two candidates can
//! preempt each other repeatedly. They eventually stop by chance, so only a short time limit
//! detects the problem.

use std::time::Duration;

use super::{Group, GroupSim};
use crate::world::ControlPlane;

/// The time in which another primary has to serve.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl GroupSim {
    /// Kills the primary of a group that has converged, and lets the group converge again.
    pub(super) fn survive_distant_failover(&mut self) {
        let is_distant = self.plan.topology.remote_hosts != 0;
        let Some(primary) = self.primary(0).filter(|_| is_distant) else { return };

        self.dead.insert(primary);
        if !Group::must_progress(self, 0) || !self.has_live_majority() {
            return self.dead.clear();
        }

        self.trace(|| format!("the primary n{primary} is killed, and has to be replaced soon"));
        self.kill(primary);
        let is_replaced = |sim: &Self| sim.primary(0).is_some_and(|new| sim.is_serving(new));
        if !self.run_while(FAILOVER_TIMEOUT, |sim| !is_replaced(sim)) {
            return self.record_violation("a failover between distant nodes takes too long");
        }

        self.dead.clear();
        self.heal();
        self.start_clients();
        self.converge();
    }
}
