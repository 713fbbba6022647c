//! Partition map: which shards hold the rows of the service that runs on the cluster.
//!
//! The catalog stores the map and replaces it as a whole, but never reads its value. Two maps never
//! share a version: each coordinator epoch uses versions above those of all earlier epochs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_archive::internals::MoveProgress;
use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

use super::{CatalogError, CatalogState};

/// Distribution of rows over shards, in the encoding of the service that owns them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionMap {
    /// Grows with each change.
    pub version: u64,
    /// The shards that hold rows, or take part in a move.
    pub shards: BTreeSet<ShardId>,
    /// `None` unless rows are moving.
    pub moves: Option<MoveProgress>,
    /// The map. Only the service reads it.
    pub value: Bytes,
}

impl PartitionMap {
    /// Returns the lowest version that a coordinator may use in this epoch.
    #[must_use]
    pub const fn first_version(epoch: u64) -> u64 {
        epoch.saturating_mul(1 << 32)
    }
}

impl CatalogState {
    /// Replaces the map of version `expected`; `None` stands for no map.
    pub(super) fn set_partition_map(
        &mut self,
        at: u64,
        expected: Option<u64>,
        new: &Arc<PartitionMap>,
    ) -> Result<(), CatalogError> {
        let found = self.partition_map.as_ref().map(|map| map.version);
        if found != expected || new.version <= found.unwrap_or(0) {
            return Err(CatalogError::PartitionMapChanged { found });
        }
        if let Some(shard) = new.shards.iter().find(|shard| !self.shards.contains_key(shard)) {
            return Err(CatalogError::NoShard { shard: *shard });
        }

        let is_undoing = self.is_undoing_expansion();
        if is_undoing && new.moves.is_some() {
            return Err(CatalogError::ExpansionCancelled);
        }

        // An embedder's map has no moves, so setting it completes an expansion at once.
        if self.has_embedders_program() {
            self.has_inherited_expansion = false;
        }

        // Only an expansion replaces the first map. The version shows that even in a restored
        // cluster, whose first map has the version that it had in the source.
        self.has_expanded |= new.version > 1;

        let before = self.partition_map.replace(Arc::clone(new)).and_then(|map| map.moves);
        let text = match (before, new.moves) {
            (None, Some(MoveProgress { planned, .. })) => {
                format!("expansion begun: {planned} buckets of rows are to move")
            }
            (Some(_), None) if is_undoing => "expansion cancelled: no rows have moved".to_owned(),
            (Some(MoveProgress { planned, .. }), None) => {
                self.has_inherited_expansion = false;
                format!("expansion ended: {planned} buckets of rows have moved")
            }
            _ => return Ok(()),
        };
        self.add_history(at, None, text);
        Ok(())
    }

    /// Returns whether the cluster file has named a `program` for the shards.
    pub(crate) fn has_embedders_program(&self) -> bool {
        self.hosts.values().any(|host| host.program.is_some())
    }

    /// Returns the shards that can hold rows: all but the catalog's own.
    pub fn data_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.keys().copied().filter(|shard| shard.0 >= 0)
    }

    /// Returns the shards that clients are shown, and that a backup must therefore cover.
    pub(crate) fn shards_in_use(&self) -> BTreeSet<ShardId> {
        match &self.partition_map {
            None => BTreeSet::new(),
            // A forced recovery may have lost the map that listed new shards. The key-value store
            // finds its rows again by itself, but an embedder's data must not be hidden.
            Some(_) if self.has_inherited_expansion && self.has_embedders_program() => {
                self.data_shards().collect()
            }
            Some(map) => map.shards.clone(),
        }
    }

    /// Returns whether all replicas of a shard are in sync.
    #[must_use]
    pub fn is_fully_in_sync(&self, shard: ShardId) -> bool {
        let config = self.recorded_config(shard);
        config.is_some_and(|config| config.members().count() == config.replicas.len())
    }
}
