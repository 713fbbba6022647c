//! The step of an expansion that creates its shards.
//!
//! A founding takes the layout from the backups of the surviving agents (S11). If none of them
//! listed a shard that already has rows, the plan would not warn of their loss, and their buckets
//! would have no owner, because the old owner's log has released them. So the new instances are
//! recorded first, and their shards only once the hosts of the other shards have stored that. Every
//! founding needs some of those hosts.

use std::collections::BTreeSet;

use outrigger_replica::Rule;

use super::Turn;
use crate::admin::{ClusterSpec, Wait};
use crate::catalog::tables::DesiredState;
use crate::catalog::{CatalogState, Change};
use crate::coordinator::{CATALOG, Coordinator};

impl Coordinator {
    pub(super) fn add_shards(
        &mut self,
        spec: &ClusterSpec,
        turn: &mut Turn<'_>,
    ) -> Result<(), String> {
        let state = turn.state;
        turn.changes = self.shard_additions(state, spec)?;
        if turn.changes.is_empty() || !self.catalog.rules().enforces(Rule::S11LayoutFirst) {
            return Ok(());
        }

        if spec.rows.iter().any(|(dbid, _)| !state.instances.contains_key(dbid)) {
            turn.changes.retain(|change| !matches!(change, Change::CreateShard { .. }));
            turn.wait("the new instances are not recorded yet");
            return Ok(());
        }

        // ORDER: the layout is durable on these hosts before a new shard can commit.
        for host in hosts_of_other_shards(state, spec) {
            if !self.agents.has_stored_layout(host, state) {
                let text = format!("the agent of {host} has not stored the new layout yet");
                let is_blocked = !self.agents.is_cooperating(host);
                turn.waits.push(Wait { text, is_blocked, ..Wait::default() });
                turn.changes.clear();
            }
        }
        Ok(())
    }
}

fn hosts_of_other_shards<'a>(state: &'a CatalogState, spec: &ClusterSpec) -> BTreeSet<&'a str> {
    let added: BTreeSet<_> = spec.rows.iter().map(|(_, row)| row.shard).collect();
    let others = state.instances.values().filter(|row| {
        row.shard != CATALOG
            && !added.contains(&row.shard)
            && row.desired_state != DesiredState::Removed
    });
    others.map(|row| row.host.as_str()).collect()
}
