//! Sums up the condition of a shard in one line, for the table of `outrigger state`.
//!
//! A change of primary or a double fault is all that matters while it lasts. Otherwise the line
//! lists everything that is not as it should be, or says "ok".

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, ShardId};

use super::{CATALOG, Coordinator};
use crate::admin::ShardCondition;
use crate::catalog::CatalogState;
use crate::failover::{Decision, PrimaryChange, ReplicaFault};

/// The condition of a shard, for programs and for people.
pub(super) struct ShardStatus {
    pub(super) condition: ShardCondition,
    pub(super) note: String,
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

        let mut notes = Vec::new();
        if let Some(Decision::MirrorDown { mirrors }) = self.primary_changes.decision(shard) {
            let members = mirrors.iter().filter(|mirror| config.is_member(**mirror));
            notes.extend(members.map(|mirror| format!("{} down", name(state, *mirror))));
        }
        if shard != CATALOG && !self.is_reachable(shard, config.primary) {
            notes.push("the primary is not connected".to_owned());
        }

        let mut condition = ShardCondition::Steady;
        if self.detection.lacks_min_in_sync(config) {
            condition = ShardCondition::BelowMinInSync;
            notes.push("writes wait for `min_in_sync`".to_owned());
        }

        notes.extend(self.readiness_notes(state, shard, config, condition));
        notes.extend(self.replication_notes(state, config));

        // S10: shown until all replicas have the log of the promoted one.
        if let Some(loss) = config.accepted_loss
            && !notes.is_empty()
            && shard != CATALOG
        {
            notes.push(format!(
                "data loss after LSN {} was accepted in epoch {}",
                loss.end, loss.epoch
            ));
        }

        let note = if notes.is_empty() { "ok".to_owned() } else { notes.join(", ") };
        ShardStatus { condition, note }
    }

    /// Returns the status of a shard that failover is dealing with.
    fn failover_status(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> Option<ShardStatus> {
        use ShardCondition::{Changing, DoubleFault, Steady};

        let (condition, note) = match self.primary_changes.decision(shard) {
            None | Some(Decision::Nothing) => {
                (Changing, self.pending_change_note(state, shard, config)?)
            }
            Some(Decision::MirrorDown { .. }) => return None,
            Some(Decision::Promote { to }) => (Changing, format!("promoting {}", name(state, *to))),
            Some(Decision::SwitchoverThrough { mirror }) => {
                (Changing, format!("switching over through {}", name(state, *mirror)))
            }
            Some(Decision::WaitFor { replica }) => {
                (Changing, format!("waiting for {}", name(state, *replica)))
            }
            Some(Decision::DoubleFault { replicas }) => {
                (DoubleFault, double_fault_note(state, shard, replicas))
            }
            Some(decision @ Decision::Shutdown { .. }) => (Changing, decision.as_str().to_owned()),
            Some(decision @ Decision::DropMirror { .. }) => (Steady, decision.as_str().to_owned()),
        };
        Some(ShardStatus { condition, note })
    }

    /// Describes a change of primary that has been started, and needs no further decision.
    fn pending_change_note(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> Option<String> {
        let pending = self.primary_changes.pending(shard, config.epoch);
        if let Some(PrimaryChange::Switchover { to, .. }) = pending {
            return Some(format!("switching over to {}", name(state, to)));
        }

        let is_proposed = self.records.has_failover(shard);
        is_proposed.then(|| "a failover waits for the catalog's commit".to_owned())
    }

    /// Describes the members that cannot serve.
    fn readiness_notes(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
        condition: ShardCondition,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        for member in config.members() {
            let Some(readiness) = self.detection.readiness(member, config.epoch) else { continue };

            // The missing mirror already explains every wait, except one for the store.
            if condition == ShardCondition::BelowMinInSync && !readiness.is_held_up() {
                continue;
            }

            let name = name(state, member);
            if let Some(reason) = readiness.waits_for {
                notes.push(format!("{name} is not ready: {reason}"));
            } else if member == config.primary && !readiness.is_serving {
                notes.push(format!("{name} does not serve yet"));
            } else if readiness.is_serving && self.connections.lacks_client_address(shard, member) {
                notes.push(format!("{name} has announced no client address"));
            }
        }
        notes
    }

    /// Describes the replicas that do not follow their primary, or have not caught up.
    fn replication_notes(&self, state: &CatalogState, config: &ShardConfig) -> Vec<String> {
        let mut notes = Vec::new();
        for replica in &config.replicas {
            let problem = if replica.excluded {
                "excluded"
            } else if self.detection.is_unlinked(replica.instance) {
                "has no link to its primary"
            } else if !replica.is_member {
                "catching up"
            } else {
                continue;
            };
            notes.push(format!("{} {problem}", name(state, replica.instance)));
        }
        notes
    }
}

/// Lists how much log each replica has, so that an administrator can judge what a promotion loses.
fn double_fault_note(state: &CatalogState, shard: ShardId, replicas: &[ReplicaFault]) -> String {
    let row = state.shards.get(&shard);
    let mut parts = Vec::new();
    for replica in replicas {
        let floor = row.map(|row| row.register.durable_floor(replica.instance).lsn);
        let durable = replica.durable.max(floor).unwrap_or_default();
        let sync = if replica.is_member { "in sync" } else { "not in sync" };
        parts.push(format!("{} {sync}, durable to {durable}", name(state, replica.instance)));
    }
    format!("double fault: {}", parts.join("; "))
}

/// Names an instance by its dbid, or by its id if it has no row.
fn name(state: &CatalogState, instance: InstanceId) -> String {
    state.row_of(instance).map_or(instance.to_string(), |(dbid, _)| format!("dbid {dbid}"))
}
