//! The orders for instances, which their agents carry out.
//!
//! An *order* is an instance's [`DesiredState`] together with a number, [`Instance::run`]. The
//! coordinator decides on it from a row that may be outdated by the time its record is applied, and
//! it cannot be recalled once an agent may have it. So these rules are checked in log order.
//!
//! # Guarantees
//! - One number stands for one order, because an agent carries out each number once.
//! - No order destroys data that commits rely on.
//! - No replica is promoted while an order to rebuild it may still be carried out. The old primary
//!   would still serve that rebuild, because it may be cut off and not know that it was replaced.

use std::num::NonZeroU64;

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, ShardId};

use super::tables::{Dbid, DesiredState, Instance};
use super::{CatalogError, CatalogState};

impl CatalogState {
    /// Gives an instance the order with the number `run`.
    pub(super) fn order_instance(
        &mut self,
        dbid: Dbid,
        run: u64,
        desired_state: DesiredState,
        max_rate_bytes: Option<NonZeroU64>,
    ) -> Result<(), CatalogError> {
        let old = self.instances.get(&dbid).ok_or(CatalogError::NoInstance { dbid })?;
        let new = Instance { run, max_rate_bytes, ..self.with_order(dbid, old, desired_state)? };

        // A used number is accepted only for the same order, because the coordinator repeats a
        // decision until it sees it recorded.
        if run <= old.run && new != *old {
            return Err(CatalogError::OrderOvertaken { dbid });
        }

        self.instances.insert(dbid, new);
        Ok(())
    }

    /// Returns a row with this desired state, unless that would destroy data that commits rely on.
    pub(super) fn with_order(
        &self,
        dbid: Dbid,
        row: &Instance,
        desired_state: DesiredState,
    ) -> Result<Instance, CatalogError> {
        let config = self.recorded_config(row.shard);
        let is_needed = config.is_some_and(|config| match desired_state {
            DesiredState::Rebuild(_) => !config.may_rebuild(row.instance),
            DesiredState::Removed => config.primary == row.instance,
            DesiredState::Down | DesiredState::New | DesiredState::Up => false,
        });
        if is_needed {
            return Err(CatalogError::DataNeeded { dbid });
        }

        let rebuilds = config.is_some() && matches!(desired_state, DesiredState::Rebuild(_));
        let may_be_rebuilding = row.may_be_rebuilding || rebuilds;
        Ok(Instance { desired_state, may_be_rebuilding, ..row.clone() })
    }

    /// Records that an instance runs under order `run`, so that no earlier rebuild is pending. The
    /// confirmation of an outdated order has no effect.
    pub(super) fn confirm_order(&mut self, dbid: Dbid, run: u64) {
        let Some(row) = self.instances.get(&dbid).filter(|row| row.run == run) else { return };
        let mut row = Instance { may_be_rebuilding: false, ..row.clone() };

        // The catalog has no configuration of the standby, because the voters hold that. The
        // coordinator confirms the standby's order only once it is in sync.
        let config = self.recorded_config(row.shard);
        let is_in_sync = config.is_none_or(|config| config.is_member(row.instance));
        if is_in_sync && row.desired_state.should_run() {
            row.desired_state = DesiredState::Up;
        }

        self.instances.insert(dbid, row);
    }

    /// Checks that no pending rebuild can replace the data of this instance.
    pub(super) fn check_promotable(&self, instance: InstanceId) -> Result<(), CatalogError> {
        match self.row_of(instance) {
            Some((dbid, row)) if row.may_be_rebuilding => {
                Err(CatalogError::MayBeRebuilding { dbid })
            }
            _ => Ok(()),
        }
    }

    /// Marks new and rebuilt replicas as complete once they are in sync; from then on they only
    /// have to run.
    pub(super) fn finish_builds(
        &mut self,
        shard: ShardId,
        before: &ShardConfig,
        after: &ShardConfig,
    ) {
        // Before its first epoch, a shard's members may not even have been created.
        if after.epoch.number == 0 {
            return;
        }

        let rows = self.instances.values_mut().filter(|row| row.shard == shard);
        for row in rows.filter(|row| after.is_member(row.instance)) {
            // Once commits rely on a replica that has just joined, the primary refuses it a base
            // backup. So a pending order can no longer rebuild it.
            let is_needed = !after.may_rebuild(row.instance);
            if is_needed && !before.is_member(row.instance) {
                row.may_be_rebuilding = false;
            }

            let is_built = match row.desired_state {
                DesiredState::New => true,
                DesiredState::Rebuild(_) => is_needed || !row.may_be_rebuilding,
                _ => false,
            };
            if is_built {
                row.desired_state = DesiredState::Up;
            }
        }
    }
}
