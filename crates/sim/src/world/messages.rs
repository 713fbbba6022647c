//! Configurations and switchover requests that reach the replicas of a single shard from outside.
//!
//! They come from the host after the last node, and may be lost, repeated or very late.

use std::time::Duration;

use outrigger_replica::SwitchoverRequest;
use outrigger_replica::internals::Input;

use super::node::instance;
use super::{ControlPlane, RecordedConfig, World};

impl<C: ControlPlane> World<C> {
    /// Returns the host of the scripted coordinator, or of a group's administrator.
    pub(crate) const fn outside_host(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn deliver_recorded_config(&mut self, node: usize, recorded: RecordedConfig) {
        let RecordedConfig { coordinator_epoch, config } = recorded;
        self.deliver(node, Input::Config { config, coordinator_epoch });
    }

    pub(crate) fn send_config(&mut self, node: usize, recorded: RecordedConfig) {
        let is_lost = self.network.rng.chance_per_mille(self.network.conditions.loss_per_mille);
        if !is_lost && !self.is_blocked(self.outside_host(), node) {
            let delay = self.network.datagram_delay();
            let generation = self.nodes[node].identity.cluster;
            self.after(delay, move |world| {
                if world.nodes[node].identity.cluster == generation {
                    world.deliver_recorded_config(node, recorded);
                }
            });
        }
    }

    /// Sends a random node an old configuration, usually a recent one.
    pub(crate) fn send_old_config(&mut self) {
        let node = self.random_node();
        let history = self.shard_of(node).history.clone();
        let oldest =
            if self.faults.chance_per_mille(700) { history.len().saturating_sub(4) } else { 0 };
        let Some(old) = self.faults.pick(&history[oldest..]).cloned() else { return };
        self.trace(|| format!("sending the old configuration {} to n{node}", old.config.version.0));
        self.send_config(node, old);
    }

    /// Returns a request to hand the recorded primary's role to node `to`.
    pub(crate) fn switchover_request(
        &self,
        to: usize,
        max_pause_millis: u64,
        coordinator_epoch: u64,
    ) -> SwitchoverRequest {
        let epoch = self.shards[0].config.epoch;
        let version = self.shards[0].config.version;
        SwitchoverRequest {
            to: instance(to),
            max_pause: Duration::from_millis(max_pause_millis),
            epoch,
            version,
            coordinator_epoch,
        }
    }

    pub(crate) fn deliver_request(&mut self, node: usize, request: Input) {
        if !self.is_blocked(self.outside_host(), node) {
            self.deliver(node, request);
        }
    }

    /// Sends a request once, and again within each of these times.
    pub(crate) fn send_request(&mut self, node: usize, request: &Input, repeat_micros: &[u64]) {
        self.trace(|| format!("n{node} is sent {request:?}"));
        let mut delays = vec![self.network.datagram_delay()];
        delays.extend(repeat_micros.iter().map(|longest| self.faults.micros(0..*longest)));
        for delay in delays {
            self.deliver_request_after(delay, node, request.clone());
        }
    }

    fn deliver_request_after(&mut self, delay: Duration, node: usize, request: Input) {
        self.last_request_at = self.last_request_at.max(self.now.plus(delay));
        self.after(delay, move |world| world.deliver_request(node, request));
    }

    /// Asks the primary, or the mirror that is to take over, for a switchover.
    pub(crate) fn request_random_switchover(
        &mut self,
        coordinator_epoch: u64,
    ) -> Option<SwitchoverRequest> {
        let to = self.pick_node(Self::is_member_mirror)?;
        let primary = self.primary(0)?;
        let max_pause_millis = self.faults.range(20..800);
        let request = self.switchover_request(to, max_pause_millis, coordinator_epoch);
        let node = if self.faults.chance_per_mille(500) { to } else { primary };

        self.stats.switchovers_requested += 1;

        // Some repetitions arrive during the switchover, the last one possibly long after it.
        self.send_request(node, &Input::Switchover(request), &[max_pause_millis * 1000; 3]);
        let node = if self.faults.chance_per_mille(300) { primary } else { node };
        let delay = self.faults.micros(0..4_000_000);
        self.deliver_request_after(delay, node, Input::Switchover(request));
        Some(request)
    }
}
