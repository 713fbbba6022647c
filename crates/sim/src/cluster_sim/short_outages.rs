//! The scenario in which a cluster suffers only short outages, one at a time. No operator helps it,
//! and after each outage every replica must be in sync again, the standby too.

use std::time::Duration;

use super::ClusterSim;
use crate::clock::Pause;

/// A fifth stall of the same disk would count as a failure.
const OUTAGES: usize = 4;
/// The time in which redundancy must return after an outage.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

impl ClusterSim {
    pub(super) fn survive_short_outages(&mut self) {
        self.start_clients();
        self.expect_redundancy();

        for _ in 0..OUTAGES {
            let calm = self.faults.micros(500_000..2_000_000);
            self.run_for(calm);

            let longest = if self.faults.chance_per_mille(150) { 28_000_000 } else { 5_000_000 };
            let duration = self.faults.micros(200_000..longest);
            self.begin_outage(duration);

            // Changes that the outage has triggered may be recorded only after it has ended.
            self.run_for(duration + Duration::from_secs(1));
            self.expect_redundancy();
        }
    }

    fn begin_outage(&mut self, duration: Duration) {
        self.stats.short_outages += 1;
        let (host, other) = self.random_host_pair();

        match self.faults.below(8) {
            0 => self.isolate(host, duration),
            1 => self.block_incoming(host, duration),
            2 => {
                self.block_for(host, other, duration);
                self.block_for(other, host, duration);
            }
            3 => {
                for host in 0..self.host_count {
                    self.block_incoming(host, duration);
                }
            }
            4 => {
                let node = self.random_node();
                self.pause(node, Pause::Process, duration);
            }
            5 => self.pause_host(host, Pause::Process, duration),
            6 => {
                for node in self.nodes_on(host) {
                    self.hang_disk(node, duration);
                }
            }
            _ => self.pause_host(host, Pause::Machine, duration),
        }
    }

    fn pause_host(&mut self, host: usize, kind: Pause, duration: Duration) {
        self.pause_agent(host, duration);
        for node in self.nodes_on(host) {
            self.pause(node, kind, duration);
        }
    }

    fn expect_redundancy(&mut self) {
        let missing = |world: &Self| {
            (0..world.nodes.len()).find(|node| {
                let primary = world.primary(world.nodes[*node].shard);
                !world.is_member(*node) || !primary.is_some_and(|it| world.is_serving(it))
            })
        };

        self.run_while(REJOIN_TIMEOUT, |world| missing(world).is_some());
        if let Some(node) = missing(self) {
            self.record_violation(format!("n{node} is not in sync again after a short outage"));
        }
    }
}
