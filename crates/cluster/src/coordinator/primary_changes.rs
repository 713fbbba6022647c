//! What [`super::failover`] remembers between two decisions about a shard.
//!
//! The coordinator decides about a shard again whenever there is news of its instances, the catalog
//! changes or time passes. To carry out each decision only once, it keeps the last decision, the
//! promotion or switchover that is under way, and the pause after a failed attempt. A change of
//! primary belongs to the epoch in which it was started, and is forgotten when that epoch ends.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::{Epoch, InstanceId, Micros, ShardId};

use super::catalog_writes::RETRY_PAUSE;
use super::change_batches::ChangeBatches;
use super::served_catalog::{Revision, ServedCatalog};
use crate::failover::{Decision, Mirrors, PrimaryChange, SwitchoverAnswer};

/// A switchover that is still not recorded after this multiple of `switchover_timeout` is
/// forgotten, even if the primary has stepped down.
const SWITCHOVER_TIMEOUT_FACTOR: u32 = 3;

/// The decisions, and what was started because of them.
#[derive(Debug)]
pub(super) struct PrimaryChanges {
    decisions: BTreeMap<ShardId, Decision>,
    /// The shards whose last decision may change through time alone.
    unsettled: BTreeSet<ShardId>,
    pending: BTreeMap<ShardId, PendingChange>,
    /// The time until which no failover is attempted.
    retry_at: BTreeMap<ShardId, Micros>,
    /// The last proposal to exclude a mirror that kept reconnecting without catching up.
    exclusions: BTreeMap<ShardId, ProposedExclusion>,
    /// The last evaluated revision of the catalog.
    revision: Option<Revision>,
    /// Whether any shard has a mirror at that revision.
    mirrors: Mirrors,
    /// The replicas that may be rebuilding at that revision; cached so that a decision need not
    /// scan the catalog.
    rebuilding: BTreeSet<InstanceId>,
}

/// A change of primary that was started, and is not recorded yet.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    /// The epoch that the change is to end.
    epoch: Epoch,
    change: PrimaryChange,
}

#[derive(Clone, Copy, Debug)]
struct ProposedExclusion {
    /// The batch of changes that carries the proposal.
    batch: u64,
    at: Micros,
}

impl Default for PrimaryChanges {
    fn default() -> Self {
        Self {
            decisions: BTreeMap::new(),
            unsettled: BTreeSet::new(),
            pending: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            exclusions: BTreeMap::new(),
            revision: None,
            mirrors: Mirrors::Absent,
            rebuilding: BTreeSet::new(),
        }
    }
}

impl PrimaryChanges {
    /// Refreshes the facts that are derived from the catalog. Returns whether the catalog has
    /// changed since the last call.
    pub(super) fn observe(&mut self, catalog: &ServedCatalog) -> bool {
        let revision = Some(catalog.revision());
        if self.revision == revision {
            return false;
        }

        self.revision = revision;
        let has_mirrors = catalog.read(|state| {
            let mut configs = state.shards.values().filter_map(|row| row.register.config());
            configs.any(|config| config.replicas.len() > 1)
        });
        self.mirrors = if has_mirrors { Mirrors::Configured } else { Mirrors::Absent };

        self.rebuilding = catalog.read(|state| {
            let rows = state.instances.values().filter(|row| row.may_be_rebuilding);
            rows.map(|row| row.instance).collect()
        });
        true
    }

    pub(super) fn may_be_rebuilding(&self, instance: InstanceId) -> bool {
        self.rebuilding.contains(&instance)
    }

    pub(super) const fn mirrors(&self) -> Mirrors {
        self.mirrors
    }

    pub(super) fn decision(&self, shard: ShardId) -> Option<&Decision> {
        self.decisions.get(&shard)
    }

    pub(super) fn set_decision(&mut self, shard: ShardId, decision: Decision) {
        if matches!(decision, Decision::Nothing | Decision::MirrorDown { .. }) {
            self.unsettled.remove(&shard);
        } else {
            self.unsettled.insert(shard);
        }
        self.decisions.insert(shard, decision);
    }

    /// Returns the shards whose decision may change through time alone.
    pub(super) fn unsettled(&self) -> impl Iterator<Item = ShardId> {
        self.unsettled.iter().chain(self.pending.keys()).copied()
    }

    /// Forgets the decisions and pending changes, when the cluster is stopped or the catalog is
    /// outdated.
    pub(super) fn clear(&mut self) {
        self.decisions.clear();
        self.unsettled.clear();
        self.pending.clear();
    }

    /// Returns the change of primary that was started in this epoch.
    pub(super) fn pending(&self, shard: ShardId, epoch: Epoch) -> Option<PrimaryChange> {
        let pending = self.pending.get(&shard)?;
        (pending.epoch == epoch).then_some(pending.change)
    }

    /// Records that a change of primary was started in this epoch.
    pub(super) fn start(&mut self, shard: ShardId, epoch: Epoch, change: PrimaryChange) {
        self.pending.insert(shard, PendingChange { epoch, change });
    }

    /// Records that a primary has ended this epoch, as it or its mirror reports.
    pub(super) fn stepped_down(&mut self, shard: ShardId, epoch: Epoch) {
        if let Some(pending) = self.pending.get_mut(&shard)
            && pending.epoch == epoch
            && let PrimaryChange::Switchover { answer, .. } = &mut pending.change
        {
            *answer = SwitchoverAnswer::SteppedDown;
        }
    }

    /// Returns whether the primary of this epoch has stepped down for a switchover.
    pub(super) fn has_stepped_down(&self, shard: ShardId, epoch: Epoch) -> bool {
        matches!(
            self.pending(shard, epoch),
            Some(PrimaryChange::Switchover { answer: SwitchoverAnswer::SteppedDown, .. })
        )
    }

    /// Forgets a pause that is over, a change of an earlier epoch, and a switchover that took too
    /// long.
    pub(super) fn expire(&mut self, shard: ShardId, catalog: &ServedCatalog, now: Micros) {
        if !self.is_backing_off(shard, now) {
            self.retry_at.remove(&shard);
        }
        let Some(PendingChange { epoch, change }) = self.pending.get(&shard) else { return };

        let limit = catalog.settings().switchover_timeout.saturating_mul(SWITCHOVER_TIMEOUT_FACTOR);
        let is_late = match change {
            PrimaryChange::Switchover { since, .. } => now.since(*since) >= limit,
            PrimaryChange::Promotion { .. } => false,
        };
        let is_outdated = catalog.config(shard).is_none_or(|config| config.epoch != *epoch);

        if is_late || is_outdated {
            self.pending.remove(&shard);
        }
    }

    /// Forgets the pending change, because the catalog has recorded it.
    pub(super) fn complete(&mut self, shard: ShardId) {
        self.pending.remove(&shard);
    }

    /// Attempts no failover of a shard before `until`. A pending promotion has failed, and is
    /// forgotten so that it can be tried again.
    pub(super) fn back_off(&mut self, shard: ShardId, until: Micros) {
        let change = self.pending.get(&shard).map(|pending| pending.change);
        if matches!(change, Some(PrimaryChange::Promotion { .. })) {
            self.pending.remove(&shard);
        }
        self.retry_at.insert(shard, until);
    }

    /// Calls `back_off` for every shard that has a decision.
    pub(super) fn back_off_all(&mut self, until: Micros) {
        let shards: Vec<_> = self.decisions.keys().copied().collect();
        for shard in shards {
            self.back_off(shard, until);
        }
    }

    pub(super) fn is_backing_off(&self, shard: ShardId, now: Micros) -> bool {
        self.retry_at.get(&shard).is_some_and(|until| now < *until)
    }

    /// Returns whether the catalog has decided the last proposal to exclude a mirror, and the pause
    /// between two proposals is over.
    pub(super) fn may_propose_exclusion(
        &self,
        shard: ShardId,
        batches: &ChangeBatches,
        now: Micros,
    ) -> bool {
        let Some(last) = self.exclusions.get(&shard) else { return true };
        !batches.contains(last.batch) && now.since(last.at) >= RETRY_PAUSE
    }

    pub(super) fn exclusion_proposed(&mut self, shard: ShardId, batch: u64, now: Micros) {
        self.exclusions.insert(shard, ProposedExclusion { batch, at: now });
    }

    /// Returns when a failover must be tried again.
    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        self.retry_at.values().filter(|retry_at| **retry_at > now).min().copied()
    }
}
