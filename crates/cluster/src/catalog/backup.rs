//! Backup of the catalog that the coordinator leaves with every agent.
//!
//! It holds the catalog's rows without configurations and history. If the catalog is lost,
//! [`crate::catalog_recovery`] takes hosts, locations, preferred roles, settings and the bucket map
//! from it. The configurations come from the instances, which have newer ones. [`crate::agent`]
//! stores the backup. Decoding is total.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_replica::config::voters::MAX_VOTERS;
use outrigger_wal::Lsn;

use super::image;
use super::state::CatalogState;

const VERSION: u8 = 1;
const VOTERS: &str = "the number of voters";
const IMAGE: &str = "the rows of a catalog backup";
/// Maximum size of an encoded backup, in bytes.
pub const MAX_BACKUP_BYTES: usize = 256 << 10;

/// The rows of a catalog, and the voters for its configuration.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CatalogBackup {
    /// Addresses of the voters' agents, in the order of the voter list.
    pub voters: Vec<Vec<String>>,
    /// The catalog without shards and history.
    pub rows: CatalogState,
}

impl CatalogBackup {
    /// Creates a backup of this catalog.
    #[must_use]
    pub fn from_state(state: &CatalogState, voters: &[Vec<String>]) -> Self {
        let rows = CatalogState {
            cluster: state.cluster,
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

    /// Encodes the backup.
    ///
    /// # Errors
    /// Fails if the backup exceeds [`MAX_BACKUP_BYTES`] or another limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        put.list(VOTERS, MAX_VOTERS, &self.voters, |put, addresses| put.addresses(addresses));
        let image = image::encode(&self.rows, Lsn::ZERO)?;
        put.bytes(IMAGE, MAX_BACKUP_BYTES, &image);
        put.finish()
    }

    /// Decodes a backup.
    ///
    /// # Errors
    /// Fails on malformed bytes and on another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let voters = take.list(VOTERS, MAX_VOTERS, 2, FieldReader::addresses)?;
        let image = take.bytes(IMAGE, MAX_BACKUP_BYTES)?;
        take.expect_end()?;
        let (rows, _) = image::decode(&image)?;
        Ok(Self { voters, rows })
    }
}
