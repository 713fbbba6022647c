//! The step that removes replicas, and the checks that keep it from deleting data that is needed.
//!
//! The step only orders a removal. [`crate::coordinator::replica_changes`] then takes the replica
//! out of its configuration, and deletes its row when its agent has removed the data.

use outrigger_replica::internals::Denial;
use outrigger_wal::InstanceId;

use super::StepContext;
use crate::catalog::operation::Step;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::replica_changes::{set_replicas, with_exclusion};
use crate::coordinator::{CATALOG, Coordinator};

impl Coordinator {
    /// Orders the removal of replicas, and waits until the next operation can use their places.
    pub(super) fn remove(
        &self,
        replicas: &[InstanceId],
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        let state = context.state;
        let mut unreachable = Vec::new();
        for (dbid, row) in replicas.iter().filter_map(|instance| state.row_of(*instance)) {
            self.check_removable(row)?;
            let config = self.catalog.config_in(state, row.shard);
            let is_listed = config.is_some_and(|config| config.replica(row.instance).is_some());

            if row.desired_state != DesiredState::Removed {
                self.check_replica_is_redundant(state, dbid, row)?;
                context.changes.extend(self.removal(state, dbid, row));
            } else if !is_listed && !self.agents.is_connected(&row.host) {
                // Its place is free, and its host may never return to delete the data.
                unreachable.push(row.label(dbid));
                continue;
            }
            context.wait(format!("{}: it is being removed", row.label(dbid)));
        }

        if context.waits.is_empty() {
            for name in unreachable {
                let text = format!("{name}: its data will be removed when its agent is connected");
                context.warn(text);
            }
        }
        Ok(())
    }

    /// Returns the changes that order the removal of a replica. They must be applied in sequence.
    pub(super) fn removal(&self, state: &CatalogState, dbid: Dbid, row: &Instance) -> Vec<Change> {
        let mut changes = Vec::new();

        // ORDER: a replica that is out of sync is excluded first. That fails if it has just joined,
        // perhaps in the place of the only other mirror, and then the removal is decided again.
        if let Some(config) = state.shards.get(&row.shard).and_then(|entry| entry.register.config())
            && let Some(replica) = config.replica(row.instance)
            && !replica.is_member
            && !replica.excluded
        {
            let replicas = with_exclusion(config, row.instance, true);
            changes.push(set_replicas(row.shard, config, replicas));
        }

        changes.push(self.order(dbid, row, DesiredState::Removed));
        changes
    }

    /// Removes a replica whose replacement is in sync at this moment.
    pub(super) fn retire(&self, old: Option<InstanceId>, context: &mut StepContext<'_>) {
        let Some((dbid, row)) = old.and_then(|old| context.state.row_of(old)) else { return };
        if let Err(denial) = self.check_removable(row) {
            return context.fail(denial.text);
        }

        // The administrator saw older warnings in the plan, and chose to go on.
        if let Some(warning) = self.blocking_warning(context.state, dbid)
            && warning.since_micros > context.operation.submitted_at
        {
            return context.fail(format!("dbid {dbid} is not removed: {}", warning.text));
        }

        if row.desired_state != DesiredState::Removed {
            // S13: the replacement was empty, so it was allowed to copy a corrupt primary.
            if self.has_unsound_peer(row) {
                return context.fail(format!(
                    "dbid {dbid} is not removed: another replica of its content has a faulty \
                     store, so this one may have the only good copy of some rows"
                ));
            }
            context.changes.push(self.order(dbid, row, DesiredState::Removed));
        }
        context.operation.steps.push_front(Step::Remove(vec![row.instance]));
    }

    /// Returns whether another replica of the same shard reports an unsound store.
    fn has_unsound_peer(&self, row: &Instance) -> bool {
        let Some(config) = self.catalog.config(row.shard) else { return false };
        let mut instances = config.replicas.iter().map(|replica| replica.instance);
        instances.any(|other| other != row.instance && self.detection.is_unsound(other))
    }

    /// Refuses to remove the only working mirror of a shard. A plan may give up a replacement that
    /// has caught up since, and has taken the place of the old mirror.
    pub(super) fn check_replica_is_redundant(
        &self,
        state: &CatalogState,
        dbid: Dbid,
        row: &Instance,
    ) -> Result<(), Denial> {
        let is_needed = row.shard != CATALOG && self.other_copies(state, row) < 2;
        if is_needed && self.is_member(state, row) && self.is_alive(row) {
            let text = format!("dbid {dbid} is now the only mirror of its content that is in sync");
            return Err(text.into());
        }
        Ok(())
    }

    pub(super) fn check_removable(&self, row: &Instance) -> Result<(), Denial> {
        if self.is_primary(row) {
            let name = self.catalog.name_of(row.instance);
            return Err(format!("{name} is primary; switch over to another replica first").into());
        }
        Ok(())
    }
}
