//! Backup of the catalog that the coordinator leaves with every agent.
//!
//! It holds the catalog's rows without configurations and history. [`crate::forced_recovery`] takes
//! hosts, locations, preferred roles, settings and the bucket map from it, and lets the logs decide
//! the rest. [`crate::agent`] stores the backup.

use std::collections::BTreeSet;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::Encoding;
use outrigger_wal::{InstanceId, ShardId};
use serde::{Deserialize, Serialize};

use super::record::CODEC;
use super::state::CatalogState;
use crate::placement::CATALOG;

/// Maximum size of an encoded backup, in bytes.
pub(super) const MAX_BACKUP_BYTES: usize = 256 << 10;

/// The rows of a catalog, and who served them.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct CatalogBackup {
    /// The acting coordinator.
    pub coordinator: InstanceId,
    /// The catalog without shards and history.
    pub rows: CatalogState,
    /// The shards that have never had a primary. A forced recovery can do without a replica of
    /// these.
    pub uninitialized_shards: BTreeSet<ShardId>,
}

impl CatalogBackup {
    /// Returns the backup of a catalog that `coordinator` serves.
    #[must_use]
    pub fn from_state(state: &CatalogState, coordinator: InstanceId) -> Self {
        let mut rows = CatalogState {
            cluster: state.cluster,
            name: state.name.clone(),
            in_sync_sets: state.in_sync_sets.clone(),
            emptied_shards: state.emptied_shards.clone(),
            hosts: state.hosts.clone(),
            instances: state.instances.clone(),
            settings: state.settings.clone(),
            run_state: state.run_state.clone(),
            partition_map: state.partition_map.clone(),
            has_expanded: state.has_expanded,
            archive_settings: state.archive_settings.clone(),
            revision: state.revision,
            ..CatalogState::default()
        };

        // The only operation that a backup keeps is a cancelled expansion. A forced recovery would
        // otherwise resume that expansion, and create the shards that it planned.
        if let Some(operation) = state.cancelled_expansion() {
            rows.operations.push(operation.clone());
            rows.last_operation = operation.id;
            rows.instances
                .retain(|_, row| row.shard == CATALOG || state.shards.contains_key(&row.shard));
        }

        let shards = rows.instances.values().map(|row| row.shard);
        let uninitialized_shards =
            shards.filter(|shard| *shard != CATALOG && !has_had_primary(state, *shard)).collect();
        Self { coordinator, rows, uninitialized_shards }
    }
}

fn has_had_primary(state: &CatalogState, shard: ShardId) -> bool {
    state.recorded_config(shard).is_some_and(|config| config.epoch.number > 0)
}

impl Encoding for CatalogBackup {
    fn encode(&self) -> Result<Bytes, CodecError> {
        let bytes = CODEC.encode_compressed(self)?;
        let found = bytes.len();
        let cap = MAX_BACKUP_BYTES;
        if found > cap {
            Err(CodecError::TooLong { what: "a backup", found, cap })
        } else {
            Ok(bytes)
        }
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        crate::stored::decode_compressed(CODEC, bytes)
    }
}
