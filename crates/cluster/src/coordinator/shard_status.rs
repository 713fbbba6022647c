//! Finds the condition and the problems of a shard, for `outrigger state`.
//!
//! A change of primary or a double fault is all that matters while it lasts. Otherwise everything
//! that is not as it should be is listed.

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, ShardId};

use super::{CATALOG, Coordinator};
use crate::admin::{ReplicaExtent, ReplicaName, ShardCondition, ShardProblem};
use crate::catalog::CatalogState;
use crate::failover::{Decision, PrimaryChange, ReplicaFault};

pub(super) struct ShardStatus {
    pub(super) condition: ShardCondition,
    pub(super) problems: Vec<ShardProblem>,
}

impl Coordinator {
    pub(super) fn shard_status(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> ShardStatus {
        if let Some(status) = self.failover_status(state, shard, config) {
            return status;
        }

        let mut problems = Vec::new();
        if let Some(Decision::MirrorDown { mirrors }) = self.primary_changes.decision(shard) {
            let members = mirrors.iter().filter(|mirror| config.is_member(**mirror));
            problems.extend(members.map(|mirror| ShardProblem::Down(name(state, *mirror))));
        }
        if shard != CATALOG && !self.is_reachable(shard, config.primary) {
            problems.push(ShardProblem::PrimaryDisconnected);
        }

        let mut condition = ShardCondition::Steady;
        if self.detection.lacks_min_in_sync(config) {
            condition = ShardCondition::BelowMinInSync;
            problems.push(ShardProblem::BelowMinInSync);
        }

        problems.extend(self.readiness_problems(state, shard, config, condition));
        problems.extend(self.replication_problems(state, config));

        // S10: shown until all replicas have the log of the promoted one.
        if let Some(loss) = config.accepted_loss
            && !problems.is_empty()
            && shard != CATALOG
        {
            problems.push(ShardProblem::AcceptedLoss { end: loss.end, epoch: loss.epoch });
        }

        ShardStatus { condition, problems }
    }

    /// Returns the status of a shard that failover is dealing with.
    fn failover_status(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> Option<ShardStatus> {
        use ShardCondition::{Changing, DoubleFault, Steady};

        let (condition, problem) = match self.primary_changes.decision(shard) {
            None | Some(Decision::Nothing) => {
                (Changing, self.pending_change(state, shard, config)?)
            }
            Some(Decision::MirrorDown { .. }) => return None,
            Some(Decision::Promote { to }) => (Changing, ShardProblem::Promoting(name(state, *to))),
            Some(Decision::SwitchoverThrough { mirror }) => {
                (Changing, ShardProblem::SwitchingOverThrough(name(state, *mirror)))
            }
            Some(Decision::WaitFor { replica }) => {
                (Changing, ShardProblem::WaitingFor(name(state, *replica)))
            }
            Some(Decision::DoubleFault { replicas }) => {
                (DoubleFault, double_fault(state, shard, replicas))
            }
            Some(Decision::Shutdown { .. }) => (Changing, ShardProblem::ShuttingDown),
            Some(Decision::DropMirror { .. }) => (Steady, ShardProblem::DroppingMirror),
        };
        Some(ShardStatus { condition, problems: vec![problem] })
    }

    /// Describes a change of primary that has been started, and needs no further decision.
    fn pending_change(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> Option<ShardProblem> {
        let pending = self.primary_changes.pending(shard, config.epoch);
        if let Some(PrimaryChange::Switchover { to, .. }) = pending {
            return Some(ShardProblem::SwitchingOverTo(name(state, to)));
        }

        let is_proposed = self.records.has_failover(shard);
        is_proposed.then_some(ShardProblem::FailoverUncommitted)
    }

    /// Describes the members that cannot serve.
    fn readiness_problems(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
        condition: ShardCondition,
    ) -> Vec<ShardProblem> {
        let mut problems = Vec::new();
        for member in config.members() {
            let Some(readiness) = self.detection.readiness(member, config.epoch) else { continue };

            // The missing mirror already explains every wait, except one for the store.
            if condition == ShardCondition::BelowMinInSync && !readiness.is_held_up() {
                continue;
            }

            let name = name(state, member);
            if let Some(reason) = readiness.waits_for {
                problems.push(ShardProblem::NotReady(name, reason));
            } else if member == config.primary && !readiness.is_serving {
                problems.push(ShardProblem::NotServing(name));
            } else if readiness.is_serving && self.connections.lacks_client_address(shard, member) {
                problems.push(ShardProblem::NoClientAddress(name));
            }
        }
        problems
    }

    /// Describes the replicas that do not follow their primary, or have not caught up.
    fn replication_problems(
        &self,
        state: &CatalogState,
        config: &ShardConfig,
    ) -> Vec<ShardProblem> {
        let mut problems = Vec::new();
        for replica in &config.replicas {
            let problem = if replica.excluded {
                ShardProblem::Excluded
            } else if self.detection.is_unlinked(replica.instance) {
                ShardProblem::Unlinked
            } else if !replica.is_member {
                ShardProblem::CatchingUp
            } else {
                continue;
            };
            problems.push(problem(name(state, replica.instance)));
        }
        problems
    }
}

fn double_fault(state: &CatalogState, shard: ShardId, replicas: &[ReplicaFault]) -> ShardProblem {
    let row = state.shards.get(&shard);
    let extent = |replica: &ReplicaFault| {
        let floor = row.map(|row| row.register.durable_floor(replica.instance).lsn);
        ReplicaExtent {
            replica: name(state, replica.instance),
            is_in_sync: replica.is_member,
            durable: replica.durable.max(floor).unwrap_or_default(),
        }
    };
    ShardProblem::DoubleFault(replicas.iter().map(extent).collect())
}

fn name(state: &CatalogState, instance: InstanceId) -> ReplicaName {
    match state.row_of(instance) {
        Some((dbid, _)) => ReplicaName::Dbid(dbid),
        None => ReplicaName::Instance(instance),
    }
}
