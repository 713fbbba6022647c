//! Faults that leave the primary of a group alive but useless, and do not heal.
//!
//! Some nodes still hear such a primary, so the group commits again only if it steps down.

use std::time::Duration;

use super::GroupSim;
use crate::disk::Latency;

/// The time in which another primary has to commit.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);

impl GroupSim {
    /// Impairs the primary of a group that has converged, if all of its voters hold the data.
    pub(super) fn survive_lasting_fault(&mut self) {
        let config = &self.shards[0].config;
        let voters = self.newest_value(self.present_nodes()).map_or(0, |it| it.voters.len());
        let mirrors: Vec<_> =
            self.present_nodes().filter(|at| self.is_member_mirror(*at)).collect();
        let is_whole = voters >= 3
            && config.members().count() == voters
            && config.required_copies() * 2 > voters;
        let Some(primary) = self.primary(0).filter(|_| is_whole) else { return };
        let lasting = 2 * REPLACE_TIMEOUT;
        let fault = match self.faults.below(3) {
            0 if voters > 3 => {
                // Only one mirror still reaches a majority, and that one hears the primary.
                let mut spokes = mirrors;
                let hub = self.faults.index(spokes.len());
                spokes[hub] = primary;
                for from in &spokes {
                    for to in spokes.iter().filter(|to| *to != from) {
                        self.block_for(*from, *to, lasting);
                    }
                }
                "reaches no majority"
            }
            1 => {
                self.control.nodes[primary].is_inbound_blocked = true;
                "cannot be reached"
            }
            _ => {
                let hang_micros = u64::try_from(lasting.as_micros()).unwrap_or(u64::MAX);
                let latency =
                    Latency { sync_micros: hang_micros..hang_micros + 1, ..Latency::default() };
                self.nodes[primary].disk.set_latency(latency);
                "has a hung disk"
            }
        };
        self.trace(|| format!("the primary n{primary} {fault}"));
        self.start_clients();
        let is_replaced = |sim: &Self| {
            sim.primary(0).is_some_and(|new| new != primary && sim.is_serving(new))
                && !sim.is_serving(primary)
        };
        if !self.run_while(REPLACE_TIMEOUT, |sim| !is_replaced(sim)) {
            self.record_violation(format!("the primary n{primary} {fault}, and is not replaced"));
        }
    }
}
