//! The decisions that a failure detector or an operator would take: promotions, switchovers,
//! changes of the members, excluded replicas and accepted losses.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_replica::SwitchoverRequest;
use outrigger_replica::internals::{Input, Rule};
use outrigger_wal::Epoch;

use super::ShardSim;
use crate::world::instance;

impl ShardSim {
    pub(super) fn inject_operator_requests(&mut self) {
        let faults = self.plan.faults;
        if self.happens(faults.stale_config) {
            self.send_old_config();
        }

        if self.happens(faults.switchover)
            && let Some(request) = self.request_random_switchover(self.control.store.epoch)
        {
            self.control.pending_switchover = Some(request);
        }

        if self.happens(faults.forced_step_down) {
            self.request_random_step_down();
        }

        if self.happens(faults.exclude)
            && let Some(node) = self.pick_node(|world, node| !world.is_member(node))
        {
            self.set_excluded(node, !self.config().is_excluded(instance(node)));
        }

        if self.happens(faults.promote_alive) {
            self.promote_while_alive();
        }

        if self.happens(faults.reshape) {
            self.reshape();
        }
    }

    /// Lets a member leave the recorded set, or another replica join it or replace a member.
    fn reshape(&mut self) {
        let Some(node) = self.pick_node(|world, node| world.primary(0) != Some(node)) else {
            return;
        };

        let replaced = self.pick_node(Self::is_member_mirror);
        let kind = match replaced {
            _ if self.is_member(node) && self.faults.chance_per_mille(600) => {
                ReplicaKind::ReadReplica
            }
            Some(old) if !self.is_member(node) && self.faults.chance_per_mille(400) => {
                ReplicaKind::Replacement { of: instance(old) }
            }
            _ => ReplicaKind::Full,
        };
        self.set_kind(node, kind);
    }

    /// Tells the primary whether a replica belongs in the recorded set.
    pub fn set_kind(&mut self, node: usize, kind: ReplicaKind) {
        if !self.control.is_down {
            self.trace(|| format!("n{node} becomes {kind:?}"));
            self.control.store.set_kind(instance(node), kind);
            self.await_decision();
        }
    }

    /// Promotes another replica if the primary does not serve, or sometimes if it is only stalled.
    pub(super) fn check_primary(&mut self) {
        let delay = self.faults.micros(150_000..400_000);
        self.after(delay, Self::check_primary);
        for node in 0..self.nodes.len() {
            if self.healed && self.config().is_excluded(instance(node)) {
                self.set_excluded(node, false);
            }
            if self.healed && self.config().kind(instance(node)) != Some(ReplicaKind::Full) {
                self.set_kind(node, ReplicaKind::Full);
            }
        }

        let Some(primary) = self.primary(0) else { return };
        let host = self.outside_host();
        if self.network.is_stalled(primary, self.now)
            && self.happens(self.plan.faults.promote_stalled)
        {
            self.promote_random();
        }

        let is_reachable = !self.is_blocked(primary, host) && !self.is_blocked(host, primary);
        if is_reachable && self.is_serving(primary) {
            self.control.last_served = self.now;
        }

        let timeout = if self.healed { Duration::from_secs(4) } else { Duration::from_millis(700) };
        if self.now.since(self.control.last_served) > timeout && !self.happens(300) {
            self.promote_random();
        }
    }

    /// Replaces a healthy primary. Sometimes neither the coordinator nor the successor can tell it
    /// so, and it competes for a third replica.
    fn promote_while_alive(&mut self) {
        let old = self.primary(0);
        let new = self.promote_random();
        if let Some((old, new)) = old.zip(new)
            && self.faults.chance_per_mille(200)
        {
            let duration = self.faults.micros(50_000..1_000_000);
            self.block_for(self.outside_host(), old, duration);
            self.block_for(new, old, duration);
        }
    }

    fn promote_random(&mut self) -> Option<usize> {
        let candidate = self.pick_node(|world, node| {
            world.primary(0) != Some(node)
                && (world.is_member(node) || !world.plan.rules.enforces(Rule::S3Member))
                && (world.is_up(node) || !world.healed)
        });
        if let Some(node) = candidate {
            self.promote_to(node);
        }
        candidate
    }

    /// Promotes this replica.
    pub fn promote_to(&mut self, node: usize) {
        if self.control.is_down {
            return;
        }
        self.trace(|| format!("promoting n{node}"));
        self.control.last_served = self.now;
        self.control.store.promote(instance(node), self.rng.u128());
        self.await_decision();
    }

    /// Asks a primary, which may be healthy, to step down for a replica that is not in sync. At
    /// most one such loss is recorded per run; otherwise the operator gives up the plan.
    fn request_random_step_down(&mut self) {
        let target = self.pick_node(|world, node| world.is_up(node) && !world.is_member(node));
        let Some(to) = target.filter(|to| self.primary(0) != Some(*to)) else { return };
        let max_pause_millis = self.faults.range(20..500);
        self.send_step_down(to, max_pause_millis, &[200_000, 200_000, 4_000_000]);
        if self.stats.losses > 0 || self.faults.chance_per_mille(100) {
            self.control.pending_step_down = None;
        }
    }

    pub(super) fn send_step_down(
        &mut self,
        to: usize,
        max_pause_millis: u64,
        repeat_micros: &[u64],
    ) -> SwitchoverRequest {
        let request = self.switchover_request(to, max_pause_millis, self.control.store.epoch);
        self.control.pending_step_down = Some(request);
        if let Some(primary) = self.primary(0) {
            self.send_request(primary, &Input::StepDown(request), repeat_micros);
        }
        request
    }

    /// Promotes the intended replica after a node has reported a step-down.
    pub(super) fn on_stepped_down(&mut self, epoch: Epoch) {
        let is_current = epoch == self.config().epoch;
        let is_answered = |request: &mut SwitchoverRequest| is_current && request.epoch == epoch;
        if let Some(request) = self.control.pending_step_down.take_if(is_answered) {
            // The end of the log is unknown while the node is down, because a truncation may be
            // pending.
            if let Some(node) = self.node_of(request.to)
                && self.is_up(node)
            {
                self.accept_loss(node);
            }
        } else if let Some(request) = self.control.pending_switchover.take_if(is_answered) {
            self.stats.switchovers += 1;
            self.control.last_served = self.now;
            self.control.store.switchover(request.to, self.rng.u128());
            self.await_decision();
        }
    }

    /// Excludes a replica, or includes it again.
    pub fn set_excluded(&mut self, node: usize, excluded: bool) {
        if self.control.is_down {
            return;
        }

        self.trace(|| format!("n{node} excluded: {excluded}"));
        if excluded {
            self.stats.exclusions += 1;
        }

        self.control.store.set_excluded(instance(node), excluded);
        self.await_decision();
    }

    /// Makes a node the primary and accepts the loss of everything that it lacks (S10). From then
    /// on only its log counts as committed.
    pub fn accept_loss(&mut self, node: usize) {
        // A pending truncation is not counted. Otherwise the replica would end below its durable
        // floor and refuse to become primary.
        let durable = self.log_end(node);
        let truncation = self.core(node).and_then(|core| core.control().truncation);
        let end = truncation.map_or(durable, |truncation| durable.min(truncation.to));
        self.trace(|| format!("n{node} is promoted at {end}; the rest is accepted as lost"));
        self.control.last_served = self.now;

        let proposed = self.control.store.accept_loss(instance(node), self.rng.u128(), end);
        self.record_verdict(proposed);
        self.await_decision();
    }
}
