//! The steps of an expansion that create its shards, and remove them if it is cancelled.
//!
//! New shards are created in two stages, because of forced recovery (S11). That takes the layout of
//! the cluster from the backups of the surviving agents. If no backup listed a shard that already
//! had rows, its plan would not warn of their loss, and their buckets would be left without an
//! owner. So the new instances are recorded first, and their shards only when the hosts of all
//! other shards have stored that layout. Every forced recovery needs some of those hosts.

use std::collections::BTreeSet;

use outrigger_replica::internals::{Denial, Rule};

use super::StepContext;
use crate::admin::{ClusterSpec, Outcome, Wait};
use crate::agent::ProcessState;
use crate::catalog::tables::DesiredState;
use crate::catalog::{CatalogState, Change};
use crate::coordinator::{CATALOG, Coordinator, expansion};

impl Coordinator {
    pub(super) fn add_shards(
        &mut self,
        spec: &ClusterSpec,
        context: &mut StepContext<'_>,
    ) -> Result<(), Denial> {
        let state = context.state;
        let mut changes = self.shard_additions(state, spec)?;
        if changes.is_empty() || !self.catalog.rules().enforces(Rule::S11LayoutFirst) {
            context.changes = changes;
            return Ok(());
        }

        // A start would need the primary of a new shard, whose host may have failed meanwhile.
        if !state.run_state.is_running() {
            context.wait("the cluster is not up");
            return Ok(());
        }

        // ORDER: the layout is durable on these hosts before a new shard can commit. Even the new
        // instances wait for a missing host, because they look like an outage until their shard
        // exists.
        for host in hosts_of_other_shards(state, spec) {
            if !self.agents.has_stored_layout(host, state) {
                let text = format!("the agent of {host} has not stored the new layout yet");
                let is_blocked = !self.agents.is_cooperating(host);
                context.waits.push(Wait { text, is_blocked, ..Wait::default() });
            }
        }
        if !context.waits.is_empty() {
            return Ok(());
        }

        // The first stage records everything but the shards.
        if spec.rows.keys().any(|dbid| !state.instances.contains_key(dbid)) {
            changes.retain(|change| !matches!(change, Change::CreateShard { .. }));
            changes.extend(expansion::record_first_shard(state, context.operation.id));
            context.wait("the new instances are not recorded yet");
        }
        context.changes = changes;
        Ok(())
    }

    /// Removes the shards of a cancelled expansion, once they have handed their rows back.
    pub(super) fn remove_shards(&self, context: &mut StepContext<'_>) {
        let state = context.state;
        if state.move_progress().is_some() {
            return context.wait("the rows have not moved back to their original contents yet");
        }

        let unused = state.unused_shards();
        if unused.is_empty() {
            context.operation.outcome = Some(Outcome::Cancelled);
        }

        for shard in unused {
            context.wait(format!("content {shard} is being removed"));
            let rows = state.instances.iter().filter(|(_, row)| row.shard == shard);
            let is_ordered =
                rows.clone().all(|(_, row)| row.desired_state == DesiredState::Removed);
            if !is_ordered || state.shards.contains_key(&shard) {
                context.changes.push(Change::RemoveShard { shard });
                continue;
            }

            for (&dbid, row) in rows {
                let is_removed = self.agents.status(dbid, row).is_some_and(|status| {
                    status.run == row.run && status.process == ProcessState::Removed
                });

                // A host that is down keeps its files, and its instances are refused if it returns.
                if is_removed || !self.agents.is_cooperating(&row.host) {
                    context.changes.push(Change::RemoveInstance { dbid });
                }
            }
        }
    }
}

fn hosts_of_other_shards<'a>(state: &'a CatalogState, spec: &ClusterSpec) -> BTreeSet<&'a str> {
    let added: BTreeSet<_> = spec.rows.values().map(|row| row.shard).collect();
    let others = state.instances.values().filter(|row| {
        row.shard != CATALOG
            && !added.contains(&row.shard)
            && row.desired_state != DesiredState::Removed
    });
    others.map(|row| row.host.as_str()).collect()
}
