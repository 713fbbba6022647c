//! Partition map: which shards hold the rows of the service that runs on the cluster.
//!
//! The catalog stores the map and replaces it as a whole, but never reads its value. Two maps never
//! share a version: each coordinator epoch uses versions above those of all earlier epochs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::ShardId;

use super::record::MAX_RESTORED_BYTES;
use super::state::{CatalogError, CatalogState, MAX_SHARDS};
use super::tables::Dbid;

const SHARDS: &str = "the number of shards with rows";
const VALUE: &str = "the encoded partition map";

/// Distribution of rows over shards, in the encoding of the service that owns them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionMap {
    /// Grows with each change.
    pub version: u64,
    /// The shards that hold rows, or take part in a move.
    pub shards: BTreeSet<ShardId>,
    /// The moves in progress.
    pub moves: Option<MoveProgress>,
    /// The map. Only the service reads it.
    pub value: Bytes,
}

/// Progress of the moves that follow an expansion, in buckets of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MoveProgress {
    /// Buckets that their new shard serves.
    pub moved: u32,
    /// All buckets that move.
    pub planned: u32,
}

impl PartitionMap {
    /// Returns the lowest version that a coordinator may use in this epoch.
    #[must_use]
    pub const fn first_version(epoch: u64) -> u64 {
        epoch.saturating_mul(1 << 32)
    }

    pub(crate) fn put(&self, put: &mut FieldWriter) {
        put.u64(self.version);
        let shards: Vec<_> = self.shards.iter().collect();
        put.list(SHARDS, MAX_SHARDS, &shards, |put, shard| put.i32(shard.0));
        put.option(self.moves, |put, moves| {
            put.u32(moves.moved);
            put.u32(moves.planned);
        });
        put.bytes(VALUE, MAX_RESTORED_BYTES, &self.value);
    }

    pub(crate) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        let version = take.u64()?;
        let shards = take.list(SHARDS, MAX_SHARDS, 4, FieldReader::shard)?;
        if !shards.is_sorted_by(|a, b| a < b) {
            return Err(CodecError::Malformed { what: "a list is not in ascending order" });
        }
        let moves =
            take.option(|take| Ok(MoveProgress { moved: take.u32()?, planned: take.u32()? }))?;
        let value = take.bytes(VALUE, MAX_RESTORED_BYTES)?;
        Ok(Self { version, shards: shards.into_iter().collect(), moves, value })
    }
}

impl CatalogState {
    /// Replaces the map of version `expected`; 0 stands for no map.
    pub(super) fn set_partition_map(
        &mut self,
        at: u64,
        expected: u64,
        new: &Arc<PartitionMap>,
    ) -> Result<(), CatalogError> {
        let found = self.partition_map.as_ref().map_or(0, |map| map.version);
        if found != expected || new.version <= found {
            return Err(CatalogError::PartitionMapChanged { found });
        }
        if let Some(shard) = new.shards.iter().find(|shard| !self.shards.contains_key(shard)) {
            return Err(CatalogError::NoShard { shard: *shard });
        }
        let before = self.partition_map.replace(Arc::clone(new)).and_then(|map| map.moves);
        let text = match (before, new.moves) {
            (None, Some(MoveProgress { planned, .. })) => {
                format!("expansion begun: {planned} buckets of rows are to move")
            }
            (Some(MoveProgress { planned, .. }), None) => {
                format!("expansion ended: {planned} buckets of rows have moved")
            }
            _ => return Ok(()),
        };
        self.add_history(at, Dbid(0), text);
        Ok(())
    }

    /// Returns the shards that can hold rows: all but the catalog's own.
    pub fn data_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.keys().copied().filter(|shard| shard.0 >= 0)
    }

    /// Returns whether all replicas of a shard are in sync.
    #[must_use]
    pub fn is_fully_in_sync(&self, shard: ShardId) -> bool {
        let config = self.shards.get(&shard).and_then(|entry| entry.register.config());
        config.is_some_and(|config| config.in_sync_set().count() == config.replicas.len())
    }
}
