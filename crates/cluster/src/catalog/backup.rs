//! Backup of the catalog that the coordinator leaves with every agent.
//!
//! It holds the catalog's rows without configurations and history. If the catalog is lost,
//! [`crate::coordinator::catalog_recovery`] takes hosts, locations, preferred roles, settings and the bucket map
//! from it. The configurations come from the instances, which have newer ones. [`crate::agent`]
//! stores the backup.

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::rpc::{self, Encoding};
use serde::{Deserialize, Serialize};

use super::state::CatalogState;

/// Maximum size of an encoded backup, in bytes.
pub(super) const MAX_BACKUP_BYTES: usize = 256 << 10;

/// The rows of a catalog, and the voters for its configuration.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct CatalogBackup {
    /// Addresses of the voters' agents, in the order of the voter list.
    pub voters: Vec<Vec<String>>,
    /// The catalog without shards and history.
    pub rows: CatalogState,
}

impl CatalogBackup {
    #[must_use]
    pub fn from_state(state: &CatalogState, voters: &[Vec<String>]) -> Self {
        let rows = CatalogState {
            cluster: state.cluster,
            name: state.name.clone(),
            hosts: state.hosts.clone(),
            instances: state.instances.clone(),
            settings: state.settings.clone(),
            run_state: state.run_state.clone(),
            partition_map: state.partition_map.clone(),
            archive_settings: state.archive_settings.clone(),
            ..CatalogState::default()
        };
        Self { voters: voters.to_vec(), rows }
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
