//! How a healthy group must react when its primary's store is slow or faulty: it keeps the primary
//! while no other replica could do better, and changes it as soon as one could.

use std::time::Duration;

use outrigger_replica::internals::ReplicaCore;
use outrigger_replica::{StoreCall, StoreError, StoreFault};
use outrigger_wal::Epoch;

use super::GroupSim;
use crate::world::Slowness;

// These are the times for a takeover time of up to a second.
const TRANSACTION_TIME: Duration = Duration::from_secs(4);
/// Long enough to end the epoch of any primary that needs a mirror.
const OUTAGE_TIME: Duration = Duration::from_secs(3);
/// The time in which a healthy replica has to serve. The slow store takes as long.
const YIELD_TIMEOUT: Duration = Duration::from_secs(9);
/// The time for two attempts to switch over.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(25);

impl GroupSim {
    /// Slows down the store of the primary, while clients write.
    pub(super) fn survive_slow_store(&mut self) {
        let Some(primary) = self.replaceable_primary() else { return };
        match self.faults.below(4) {
            _ if !self.plan.core.store_runs_ahead => self.replace_hung_store(primary),
            0 | 1 => self.keep_epoch_during_transaction(primary),
            2 => self.serve_beside_closed_store(primary, Slowness::Reader),
            _ => self.serve_beside_closed_store(primary, Slowness::Opening),
        }
    }

    /// Lets all stores fail to supply snapshots, and then repairs that of one mirror.
    pub(super) fn survive_faulty_stores(&mut self) {
        let Some(primary) = self.replaceable_primary() else { return };
        let Some(mirror) = self.pick_node(Self::is_member_mirror) else { return };
        let nodes: Vec<_> = self.present_nodes().collect();
        let error = StoreError::other("its files are gone");
        let fault = StoreFault { call: StoreCall::Snapshot, error, is_repeated: true };

        let before = self.serving_epoch_of(primary);
        for node in &nodes {
            self.set_store_fault(*node, Some(fault.clone()));
        }
        self.run_for(self.scaled(TRANSACTION_TIME));
        if self.serving_epoch_of(primary) != before {
            self.record_violation(format!("n{primary} switches over, although no store is sound"));
        }

        self.set_store_fault(mirror, None);
        if !self.run_while(SWITCHOVER_TIMEOUT, |sim| !sim.is_serving(mirror)) {
            self.record_violation(format!(
                "n{mirror} has the only sound store, and does not serve"
            ));
        }
        for node in nodes {
            self.set_store_fault(node, None);
        }
    }

    fn replace_hung_store(&mut self, primary: usize) {
        let timeout = self.scaled(YIELD_TIMEOUT);
        self.slow_down_store(primary, Slowness::Lock, timeout);

        let is_replaced =
            |sim: &Self| sim.primary(0).is_some_and(|new| new != primary && sim.is_serving(new));
        if !self.run_while(timeout, |sim| !is_replaced(sim)) {
            self.record_violation(format!("n{primary} applies nothing, and is not replaced"));
        }
    }

    fn keep_epoch_during_transaction(&mut self, primary: usize) {
        let before = self.serving_epoch_of(primary);
        let duration = self.scaled(TRANSACTION_TIME);

        self.slow_down_store(primary, Slowness::Lock, duration);
        self.run_for(duration);
        if self.serving_epoch_of(primary) != before {
            self.record_violation(format!("a long transaction has ended the epoch of n{primary}"));
        }
    }

    /// Ends the epoch with an outage of the whole network, after which any node may be elected.
    fn serve_beside_closed_store(&mut self, primary: usize, slowness: Slowness) {
        let outage = self.scaled(OUTAGE_TIME);
        let timeout = self.scaled(YIELD_TIMEOUT);
        self.slow_down_store(primary, slowness, outage + timeout);
        for node in self.present_nodes().collect::<Vec<_>>() {
            self.isolate(node, outage);
        }
        self.run_for(outage);

        let commits = self.shards[0].commits;
        if !self.run_while(timeout, |sim| sim.shards[0].commits == commits) {
            self.record_violation(format!(
                "nothing commits while the store of n{primary} cannot be reopened ({slowness:?})"
            ));
        }
    }

    fn set_store_fault(&mut self, node: usize, fault: Option<StoreFault>) {
        if let Some(process) = &mut self.control.nodes[node].process {
            process.store_fault = fault;
        }
    }

    /// Returns the primary, if it has a mirror.
    fn replaceable_primary(&self) -> Option<usize> {
        self.primary(0).filter(|_| self.shards[0].config.members().count() > 1)
    }

    fn serving_epoch_of(&self, node: usize) -> Option<Epoch> {
        self.core(node).and_then(ReplicaCore::serving_epoch)
    }

    fn scaled(&self, time: Duration) -> Duration {
        time.mul_f64(self.control.plan.takeover.as_secs_f64().max(1.0))
    }
}
