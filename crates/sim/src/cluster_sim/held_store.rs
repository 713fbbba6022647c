//! The scenario in which work of an earlier epoch never releases an engine's store.
//!
//! The affected replica rejoins after a short outage, and is promoted after another one. It must
//! yield to its mirror without an administrator, and `recover` must restart it afterwards.

use std::time::Duration;

use super::{ClusterSim, DATA_SHARDS};
use crate::clock::Pause;
use crate::world::Slowness;

/// Longer than any run.
const FOR_EVER: Duration = Duration::from_secs(100_000);
const OUTAGE: Duration = Duration::from_millis(1_500);
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Twice the default `serve_within`.
const YIELD_TIMEOUT: Duration = Duration::from_secs(20);

impl ClusterSim {
    pub(super) fn survive_held_store(&mut self) {
        let shard = DATA_SHARDS.start;
        let Some(held) = self.primary(shard) else { return };
        self.start_clients();
        self.control.operator.is_away = true;

        let slowness = [Slowness::Lock, Slowness::Reader][self.faults.index(2)];
        self.slow_down_store(held, slowness, FOR_EVER);
        self.run_for(Duration::from_secs(2));
        if self.primary(shard) != Some(held) {
            self.record_violation("a long transaction has caused a failover");
        }

        if let Some(successor) = self.depose(held)
            && self.depose(successor) == Some(held)
        {
            self.stats.held_primaries += 1;
            let lacks_primary = |world: &Self| !world.is_serving(successor);
            if !self.run_while(YIELD_TIMEOUT, lacks_primary) {
                self.record_violation(format!("n{held} is held by its store, and does not yield"));
            }
        }

        self.control.operator.is_away = false;
        self.converge();
    }

    /// Pauses a primary. Returns its successor, if the paused replica is in sync again afterwards.
    fn depose(&mut self, primary: usize) -> Option<usize> {
        self.pause(primary, Pause::Process, OUTAGE);
        self.run_for(OUTAGE + Duration::from_secs(1));
        self.run_while(REJOIN_TIMEOUT, |world| !world.is_member(primary));

        let successor = self.primary(self.nodes[primary].shard)?;
        (successor != primary && self.is_member(primary)).then_some(successor)
    }
}
