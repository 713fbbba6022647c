//! The cancellation of an expansion, as long as the old shards have every row.
//!
//! A new shard takes writes for a bucket only after the partition map has recorded that bucket as
//! moved. The cancellation and the maps are decided in log order, so either the first such map
//! refuses the cancellation, or the cancellation refuses that map. The service then drops its
//! moves, and the shards that the map no longer names are removed.
//!
//! That argument needs the newest map. A forced recovery takes its map from a backup, so an
//! expansion that it has inherited cannot be cancelled. A cancellation that the backup records
//! still holds.

use std::collections::BTreeSet;

use outrigger_wal::ShardId;

use super::operation::{Operation, OperationId, Step};
use super::tables::{ClusterSpec, DesiredState};
use super::{CatalogError, CatalogState};
use crate::placement::CATALOG;

impl CatalogState {
    /// Returns whether a cancelled expansion is being undone.
    pub(crate) fn is_undoing_expansion(&self) -> bool {
        self.cancelled_expansion().is_some()
    }

    /// Returns the operation that undoes a cancelled expansion.
    pub(super) fn cancelled_expansion(&self) -> Option<&Operation> {
        self.running_operations().find(|operation| operation.steps.contains(&Step::RemoveShards))
    }

    /// Returns the shards that are only planned, or that the partition map does not name.
    pub(crate) fn unused_shards(&self) -> BTreeSet<ShardId> {
        let shards = self.instances.values().map(|row| row.shard);
        shards.filter(|shard| *shard != CATALOG && !self.may_hold_rows(*shard)).collect()
    }

    /// Returns whether the partition map names a shard. Without a map, every created shard counts.
    fn may_hold_rows(&self, shard: ShardId) -> bool {
        match &self.partition_map {
            Some(map) => map.shards.contains(&shard),
            None => self.shards.contains_key(&shard),
        }
    }

    /// Returns whether an expansion has neither created a shard nor begun to move rows.
    fn is_only_planned(&self, expansion: &ClusterSpec) -> bool {
        let mut new_shards =
            expansion.rows.values().map(|row| row.shard).chain(self.unused_shards());
        self.move_progress().is_none() && new_shards.all(|shard| !self.shards.contains_key(&shard))
    }

    /// Checks that no shard of a running expansion can have taken a write.
    pub(crate) fn check_cancellable(&self, id: OperationId) -> Result<(), CatalogError> {
        let operation = self.running_operations().find(|operation| operation.id == id);
        match operation.and_then(|operation| operation.steps.front()) {
            // It has been cancelled already.
            Some(Step::RemoveShards) => return Ok(()),
            Some(Step::AddShards(spec)) if self.is_only_planned(spec) => return Ok(()),
            _ => {}
        }

        // An embedder's clients write without the map, so it says nothing about their writes.
        let is_written_by_map = self.partition_map.is_some() && !self.has_embedders_program();
        let has_moved = match self.move_progress() {
            Some(progress) => progress.moved > 0,
            // The moves have either not begun, or they have ended and the map names every shard.
            None => self.unused_shards().is_empty(),
        };

        let reason = if !is_written_by_map {
            "the new contents may have accepted writes"
        } else if has_moved {
            "rows have moved, and cannot move back"
        } else if self.has_inherited_expansion {
            "rows may have moved before this generation was started"
        } else {
            return Ok(());
        };
        Err(CatalogError::NotCancellable { reason })
    }

    /// Replaces the remaining steps of an expansion with the one that undoes it.
    pub(super) fn cancel_expansion(&mut self, id: OperationId) -> Result<(), CatalogError> {
        self.check_cancellable(id)?;

        let mut running =
            self.operations.iter_mut().filter(|operation| operation.outcome.is_none());
        if let Some(operation) = running.find(|operation| operation.id == id) {
            operation.steps = [Step::RemoveShards].into();
        }
        Ok(())
    }

    /// Removes a shard of a cancelled expansion, and orders its agents to remove its instances.
    pub(super) fn remove_shard(&mut self, at: u64, shard: ShardId) -> Result<(), CatalogError> {
        if !self.is_undoing_expansion() || !self.unused_shards().contains(&shard) {
            return Err(CatalogError::ShardInUse { shard });
        }

        // No agent has had an order for a shard that was only planned, so its rows can go at once.
        if self.shards.remove(&shard).is_none() {
            self.instances.retain(|_, row| row.shard != shard);
        }
        for row in self.instances.values_mut().filter(|row| row.shard == shard) {
            row.desired_state = DesiredState::Removed;
            row.run = row.run.saturating_add(1);
        }

        self.in_sync_sets.remove(&shard);
        self.emptied_shards.remove(&shard);
        self.add_history(at, None, format!("contentid {shard} was removed"));
        Ok(())
    }
}
