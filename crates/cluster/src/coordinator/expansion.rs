//! Expansion of the cluster: new shards on new hosts, and the rows that move to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::connections::Requester;
use super::event::Action;
use super::{CATALOG, Coordinator, PendingRecord};
use crate::admin::ClusterSpec;
use crate::catalog::tables::{ClusterRunState, Dbid, Instance};
use crate::catalog::{CatalogState, Change, MoveProgress, PartitionMap};

impl Coordinator {
    /// Adds hosts and instances. Rows move to the new shards as soon as these are in sync.
    pub(super) fn expand(
        &mut self,
        requester: Requester,
        spec: ClusterSpec,
        out: &mut Vec<Action>,
    ) {
        let fresh = match self.catalog.read(|state| missing_parts(state, &spec)) {
            Ok(fresh) => fresh,
            Err(text) => return self.deny(requester, text, out),
        };
        if fresh.rows.is_empty() {
            let text = "all of these instances exist already".to_owned();
            return self.respond_done(requester, text, out);
        }
        let shards: BTreeSet<_> = fresh.rows.iter().map(|(_, row)| row.shard).collect();
        match self.creation_changes(fresh) {
            Ok(changes) => {
                let many = shards.len();
                let text = format!(
                    "{many} contents are being created; rows move there once they are in \
                             sync"
                );
                self.submit_changes(changes, Some(requester), text, out);
            }
            Err(text) => self.deny(requester, text, out),
        }
    }

    /// Returns whether all planned shards exist, so that rows can be distributed over them.
    #[must_use]
    pub fn is_layout_complete(&self) -> bool {
        let has_shard = |state: &CatalogState, row: &Instance| {
            row.shard == CATALOG || state.shards.contains_key(&row.shard)
        };
        self.batches.is_empty()
            && self.catalog.read(|state| state.instances.values().all(|row| has_shard(state, row)))
    }

    /// Records a new partition map for the service.
    pub(super) fn set_partition_map(
        &mut self,
        id: u64,
        expected: u64,
        map: Arc<PartitionMap>,
        out: &mut Vec<Action>,
    ) {
        let change = Change::SetPartitionMap { expected, map };
        if !self.append(change, PendingRecord::PartitionMap { id }, out) {
            let result = Err("the catalog accepts no changes at the moment".to_owned());
            out.push(Action::PartitionMapDecided { id, result });
        }
    }
}

/// Returns the parts of the specification that do not exist yet. Fails if they cannot be added.
fn missing_parts(state: &CatalogState, spec: &ClusterSpec) -> Result<ClusterSpec, String> {
    match &state.run_state {
        ClusterRunState::Running => {}
        ClusterRunState::Creating => {
            return Err("there is no cluster yet; `outrigger init` creates one".to_owned());
        }
        ClusterRunState::Stopped | ClusterRunState::ShutDown { .. } => {
            return Err("the cluster is down; start it with `outrigger start` first".to_owned());
        }
    }
    if let Some(MoveProgress { moved, planned }) = state.move_progress() {
        return Err(format!(
            "an expansion is in progress: {moved} of {planned} buckets have moved; wait until it \
             is complete"
        ));
    }
    let late: Vec<_> = state
        .data_shards()
        .filter(|shard| !state.is_fully_in_sync(*shard))
        .map(|shard| format!("content {shard}"))
        .collect();
    if !late.is_empty() {
        let late = late.join(", ");
        return Err(format!("not in sync: {late}; use `outrigger recover` first"));
    }
    let mut rows: Vec<(Dbid, Instance)> = Vec::new();
    for (dbid, row) in &spec.rows {
        match state.instances.get(dbid) {
            Some(known) if (known.instance, known.shard) == (row.instance, row.shard) => {
                // An earlier request was interrupted before it had created the shard.
                if row.shard.0 >= 0 && !state.shards.contains_key(&row.shard) {
                    rows.push((*dbid, row.clone()));
                }
            }
            Some(_) => {
                return Err(format!(
                    "instance {dbid} exists already with another identity \
                                           or content; plan the expansion again"
                ));
            }
            None if row.shard.0 < 0 || state.shards.contains_key(&row.shard) => {
                return Err(format!(
                    "content {} exists already, and an expansion only adds new ones; use \
                     `outrigger add-mirrors` to add its replica",
                    row.shard
                ));
            }
            None => rows.push((*dbid, row.clone())),
        }
    }
    let hosts = spec.hosts.iter().filter(|host| !state.hosts.contains_key(&host.name));
    Ok(ClusterSpec {
        hosts: hosts.cloned().collect(),
        rows,
        segment_bytes: spec.segment_bytes,
        ..ClusterSpec::default()
    })
}
