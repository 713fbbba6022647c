//! The orders for instances, which their agents carry out.
//!
//! An order is decided from a row that may be outdated when its record is applied, and it cannot be
//! recalled once an agent may have it. So these rules are checked in log order.
//!
//! # Guarantees
//! - One number stands for one order, because an agent carries out each number once.
//! - No order destroys data that commits rely on.
//! - No replica is promoted while an order to rebuild it may still be carried out. Its source would
//!   not stop that, because a primary that is cut off does not know that it was replaced.

use std::num::NonZeroU64;

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, ShardId};

use super::state::{CatalogError, CatalogState};
use super::tables::{Dbid, DesiredState, Instance};

impl CatalogState {
    pub(super) fn order_instance(
        &mut self,
        dbid: Dbid,
        run: u64,
        desired_state: DesiredState,
        max_rate_bytes: Option<NonZeroU64>,
    ) -> Result<(), CatalogError> {
        let old = self.instances.get(&dbid).ok_or(CatalogError::NoInstance { dbid })?;
        let new = Instance { run, max_rate_bytes, ..self.with_order(dbid, old, desired_state)? };

        // The coordinator repeats a decision until it sees it recorded.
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

    pub(super) fn confirm_order(&mut self, dbid: Dbid, run: u64) {
        let Some(row) = self.instances.get(&dbid).filter(|row| row.run == run) else { return };
        let mut row = Instance { may_be_rebuilding: false, ..row.clone() };

        // The voters hold the standby's configuration, so its order is confirmed once it is in sync.
        let config = self.recorded_config(row.shard);
        let is_in_sync = config.is_none_or(|config| config.is_member(row.instance));
        if is_in_sync && row.desired_state.should_run() {
            row.desired_state = DesiredState::Up;
        }

        self.instances.insert(dbid, row);
    }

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
        if after.epoch.number == 0 {
            return;
        }

        let is_member = |row: &&mut Instance| row.shard == shard && after.is_member(row.instance);
        for row in self.instances.values_mut().filter(is_member) {
            // The primary that has let it join grants it no backup any more.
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

    fn recorded_config(&self, shard: ShardId) -> Option<&ShardConfig> {
        self.shards.get(&shard)?.register.config()
    }
}
