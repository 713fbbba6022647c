//! Expansion of the cluster: new shards on new hosts, and the rows that move to them.
//!
//! The coordinator only creates the shards, as [`super::operations`] directs. The service that owns
//! the data moves the rows, and records its progress in the catalog's partition map. The operation
//! waits until that map shows every shard in use.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_replica::internals::Denial;
use outrigger_wal::ShardId;

use super::event::Action;
use super::{CATALOG, Coordinator, PendingRecord};
use crate::admin::{ClusterSpec, ExpansionState, OperationId, Wait, WaitProgress};
use crate::archive::ArchiveSettings;
use crate::catalog::addresses::at_present_addresses;
use crate::catalog::operation::OperationKind;
use crate::catalog::{CatalogState, Change, MoveProgress, PartitionMap};

impl Coordinator {
    /// Returns the changes that new shards still need. Rows move to them once they are in sync.
    pub(super) fn shard_additions(
        &mut self,
        state: &CatalogState,
        spec: &ClusterSpec,
    ) -> Result<Vec<Change>, Denial> {
        self.creation_changes(missing_parts(state, spec)?)
    }

    /// Returns whether all planned shards exist, so that rows can be distributed over them.
    #[must_use]
    pub fn is_layout_complete(&self) -> bool {
        self.batches.is_empty()
            && self.catalog.read(|state| {
                let mut rows = state.instances.values();
                rows.all(|row| row.shard == CATALOG || state.shards.contains_key(&row.shard))
            })
    }

    /// Records a new partition map for the service.
    pub(super) fn set_partition_map(
        &mut self,
        id: u64,
        expected: Option<u64>,
        map: Arc<PartitionMap>,
        out: &mut Vec<Action>,
    ) {
        let change = Change::SetPartitionMap { expected, map };
        if !self.append(change, PendingRecord::PartitionMap { id }, out) {
            let result = Err("the catalog cannot accept changes at the moment".into());
            out.push(Action::PartitionMapDecided { id, result });
        }
    }
}

/// Returns what an expansion waits for; `None` once every shard has its rows.
pub(super) fn remaining(state: &CatalogState) -> Option<Wait> {
    match ArchiveSettings::of(state) {
        // The new shards of a second site get their rows from the log of its source.
        Ok(settings) if settings.follow.is_some() => return None,
        Ok(_) => {}
        Err(error) => {
            let text = error.to_string();
            return Some(Wait { text, is_blocked: true, ..Wait::default() });
        }
    }

    let map = state.partition_map.as_ref()?;
    if let Some(MoveProgress { moved, planned }) = map.moves {
        let text = format!("{moved} of {planned} buckets of rows have moved");
        let done = moved.into();
        let progress = Some(WaitProgress { done, total: planned.into() });
        return Some(Wait { text, progress, position: done, is_blocked: false });
    }

    let empty = state.shards.keys().find(|shard| !map.shards.contains(shard))?;
    let text = format!("content {empty} comes into use once all new contents are in sync");
    Some(Wait { text, ..Wait::default() })
}

/// Returns the running expansion, for the state of the cluster.
pub(super) fn describe(state: &CatalogState) -> Option<ExpansionState> {
    let operation = state.running_operations().find(|it| it.kind == OperationKind::Expansion)?.id;

    let is_cancellable = check_cancellable(state, operation).is_ok();

    // After a forced recovery, the map may not know that rows have moved to a shard.
    let mut unused_shards = state.unused_shards();
    unused_shards.retain(|_| !state.has_inherited_expansion);

    // The map names the new shards once rows are copied to them, which is before any has moved.
    if is_cancellable && let Some(&first) = state.settings.get(&first_shard_key(operation)) {
        let is_new = |shard: &ShardId| u64::try_from(shard.0).is_ok_and(|shard| shard >= first);
        unused_shards.extend(state.data_shards().filter(is_new));
    }
    Some(ExpansionState { operation, unused_shards, is_cancellable })
}

/// Returns the change that records which shards an expansion adds, unless that is recorded. It is
/// kept among the settings, because a standby of 0.2 knows no other place for it.
pub(super) fn record_first_shard(state: &CatalogState, operation: OperationId) -> Option<Change> {
    let key = first_shard_key(operation);
    let last = state.data_shards().max()?;
    let value = u64::try_from(last.0).ok()?.saturating_add(1);
    (!state.settings.contains_key(&key)).then_some(Change::Set { key, value })
}

/// Stored in catalogs, so this is a format.
fn first_shard_key(operation: OperationId) -> String {
    format!("first_new_content.{}", operation.0)
}

pub(super) fn check_cancellable(state: &CatalogState, id: OperationId) -> Result<(), Denial> {
    let archive = ArchiveSettings::of(state).map_err(|error| error.to_string())?;
    if archive.follow.is_some() {
        let text = "the expansion of a second site cannot be cancelled, because its new contents \
                    follow those of its source";
        return Err(text.into());
    }

    state.check_cancellable(id).map_err(|error| {
        Denial::from(format!(
            "{error}; if a new content has lost all its replicas, see `outrigger standby activate \
             --lost HOST,... --dry-run`"
        ))
    })
}

/// Checks whether an expansion may begin.
pub(super) fn check_ready(state: &CatalogState) -> Result<(), Denial> {
    if let Some(MoveProgress { moved, planned }) = state.move_progress() {
        let text = format!(
            "an expansion is in progress: {moved} of {planned} buckets have moved; wait until it \
             is complete"
        );
        return Err(text.into());
    }

    let lagging: Vec<_> = state
        .data_shards()
        .filter(|shard| !state.is_fully_in_sync(*shard))
        .map(|shard| format!("content {shard}"))
        .collect();

    if !lagging.is_empty() {
        let lagging = lagging.join(", ");
        let text = format!(
            "the cluster cannot be expanded while contents are not in sync: {lagging}; run \
             `outrigger recover` first"
        );
        return Err(text.into());
    }
    Ok(())
}

/// Returns the parts of the specification that do not exist yet. Fails if they cannot be added.
fn missing_parts(state: &CatalogState, spec: &ClusterSpec) -> Result<ClusterSpec, Denial> {
    let mut rows = BTreeMap::new();
    for (dbid, row) in &spec.rows {
        match state.instances.get(dbid) {
            Some(known) if (known.instance, known.shard) == (row.instance, row.shard) => {
                // The instances of a shard are recorded before the shard itself.
                if row.shard.0 >= 0 && !state.shards.contains_key(&row.shard) {
                    rows.insert(*dbid, at_present_addresses(state, row));
                }
            }
            Some(_) => {
                let text = format!(
                    "instance {dbid} exists already with another identity \
                     or content; plan the expansion again"
                );
                return Err(text.into());
            }
            None if row.shard.0 < 0 || state.shards.contains_key(&row.shard) => {
                let text = format!(
                    "content {} exists already, and an expansion only adds new ones; use \
                     `outrigger add-mirrors` to add its replica",
                    row.shard
                );
                return Err(text.into());
            }
            None => {
                rows.insert(*dbid, at_present_addresses(state, row));
            }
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
