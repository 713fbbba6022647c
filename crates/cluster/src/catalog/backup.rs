//! Backup of the catalog that the coordinator leaves with every agent.
//!
//! It holds the catalog's rows without configurations and history. [`crate::founding`] takes hosts,
//! locations, preferred roles, settings and the bucket map from it, and lets the logs decide the
//! rest. [`crate::agent`] stores the backup.

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::rpc::{self, Encoding};
use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

use super::state::CatalogState;

/// Maximum size of an encoded backup, in bytes.
pub(super) const MAX_BACKUP_BYTES: usize = 256 << 10;

/// The rows of a catalog, and who served them.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct CatalogBackup {
    /// The acting coordinator.
    pub coordinator: InstanceId,
    /// The catalog without shards and history.
    pub rows: CatalogState,
}

impl CatalogBackup {
    #[must_use]
    pub fn from_state(state: &CatalogState, coordinator: InstanceId) -> Self {
        let rows = CatalogState {
            cluster: state.cluster,
            name: state.name.clone(),
            hosts: state.hosts.clone(),
            instances: state.instances.clone(),
            settings: state.settings.clone(),
            run_state: state.run_state.clone(),
            partition_map: state.partition_map.clone(),
            archive_settings: state.archive_settings.clone(),
            revision: state.revision,
            ..CatalogState::default()
        };
        Self { coordinator, rows }
    }
}

impl Encoding for CatalogBackup {
    fn encode(&self) -> Result<Bytes, CodecError> {
        let bytes = rpc::encode_compressed(self)?;
        let found = bytes.len();
        let cap = MAX_BACKUP_BYTES;
        if found > cap {
            Err(CodecError::TooLong { what: "a backup", found, cap })
        } else {
            Ok(bytes)
        }
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        rpc::decode_compressed(bytes)
    }
}
