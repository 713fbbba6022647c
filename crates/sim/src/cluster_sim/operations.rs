//! The operations that the simulated administrator submits and cancels, and the loss of their
//! coordinator at any step. Convergence requires that each of them gets an outcome.

use outrigger_cluster::internals::admin::{ClusterSpec, Replacement, ReplicaPlan, Request, Task};
use outrigger_wal::ShardId;

use super::agents::host_name;
use super::instances::dbid;
use super::operator::RequestKind;
use super::{ClusterSim, LAST_SHARD, SPARE_NODE};
use crate::world::instance;

impl ClusterSim {
    pub(super) fn submit_task(&mut self, task: Task) {
        let kind = match task {
            Task::StopHost(_) => RequestKind::StopHost,
            _ => RequestKind::Other,
        };
        self.send_admin_request(&Request::Submit(task), kind);
    }

    pub(super) fn submit_random_task(&mut self) {
        let host = self.random_host();
        let task = match self.faults.below(12) {
            0..3 => Task::Rebalance,
            3 => Task::Switchover(ShardId(i32::from(self.faults.chance_per_mille(500)))),
            4..6 => Task::StopHost(host_name(host)),
            6 => Task::StartHost(host_name(host)),
            7..9 => Task::RollingRestart(self.nodes_on(host).into_iter().map(instance).collect()),
            9 if self.faults.chance_per_mille(500) => Task::Stop,
            9 => Task::Restart,
            _ => return self.cancel_operation(),
        };
        self.submit_task(task);
    }

    fn cancel_operation(&mut self) {
        let instance = self.serving_coordinator().map(|node| &self.control.instances[node]);
        let Some(runtime) = instance.and_then(|instance| instance.runtime.as_ref()) else { return };
        if let Some(operation) = runtime.coordinator.cluster_state().operations.first() {
            self.stats.cancelled_operations += 1;
            self.send_admin_request(&Request::Cancel(operation.id), RequestKind::Other);
        }
    }

    /// Adds the last shard if the cluster was created without it, and then moves its mirror to the
    /// spare node, if there is one. Neither is submitted again once the catalog has a row of it, so
    /// only the operation can complete it.
    pub(super) fn change_layout(&mut self, has_row: impl Fn(usize) -> bool) {
        let shard = &self.shards[LAST_SHARD];
        let mut pair = shard.nodes.start..SPARE_NODE;
        let primary = self.primary(LAST_SHARD);
        let new = instance(SPARE_NODE);
        let was_added = shard.history.iter().any(|recorded| recorded.config.replica(new).is_some());

        if !pair.clone().any(&has_row) {
            let rows = pair.map(|node| (dbid(node), self.instance_row(node))).collect();
            self.stats.expansions += 1;
            self.hide_expansion();
            self.submit_task(Task::Expand(ClusterSpec { rows, ..self.cluster_spec() }));
        } else if shard.nodes.contains(&SPARE_NODE)
            && !(was_added || has_row(SPARE_NODE) || self.control.instances[SPARE_NODE].is_removed)
            && let Some(old) = pair.find(|node| Some(*node) != primary)
            && self.happens(100)
        {
            let rows = [(dbid(SPARE_NODE), self.instance_row(SPARE_NODE))].into();
            let added = ClusterSpec { rows, ..ClusterSpec::default() };
            let replaced = vec![Replacement { old: instance(old), new }];
            self.submit_task(ReplicaPlan { added, replaced, ..ReplicaPlan::default() }.into());
        }
    }

    pub(super) fn on_operation_step(&mut self, coordinator: usize) {
        if self.happens(self.control.plan.faults.kill_operation) {
            self.stats.operation_kills += 1;
            // Short delays kill the coordinator between the step's records, and long ones while the
            // step waits.
            let longest = if self.faults.chance_per_mille(700) { 10_000 } else { 500_000 };
            let delay = self.faults.micros(0..longest);
            self.kill_later(coordinator, delay);
        }
    }

    /// Checks that a replica is deleted only when no commit relies on it, and a moved one only
    /// after its replacement was in sync.
    pub(super) fn on_data_removed(&mut self, node: usize) {
        let shard = self.shard_in(
            self.nodes[node].shard,
            self.generation_state_of(self.nodes[node].host).generation(),
        );
        let mut configs = shard.history.iter();
        let is_replaced = configs.any(|recorded| recorded.config.is_member(instance(SPARE_NODE)));

        // A forced recovery keeps a removal that the earlier generation has begun.
        let was_listed = shard.history.iter().any(|it| it.config.replica(instance(node)).is_some());
        if shard.config.is_member(instance(node))
            || !(is_replaced || node == SPARE_NODE || !was_listed)
        {
            self.record_violation(format!("the data of n{node} is removed while it is needed"));
        }
        if node != SPARE_NODE {
            self.stats.moved_mirrors += 1;
        }
        self.control.instances[node].is_removed = true;
    }
}
