//! What an agent keeps on disk, so that it can resume after a restart without a coordinator.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::{Codec, Encoding};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};

use super::{InstanceSpec, StoredCatalogBackup};
use crate::catalog::tables::Dbid;

/// The persistent state of an agent.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct AgentState {
    /// The generation of the cluster that claimed the agent; nil if none did yet.
    pub generation_state: GenerationState,
    /// The name of its host in the cluster; `None` until the agent is claimed.
    pub host: Option<String>,
    /// The highest epoch of a coordinator that it has seen (S0).
    pub coordinator_epoch: u64,
    /// The specification of each instance.
    pub specs: BTreeMap<Dbid, InstanceSpec>,
    /// The run number of the last specification that was carried out, for each instance.
    pub done: BTreeMap<Dbid, u64>,
    /// The newest catalog backup that a coordinator has stored here.
    pub catalog_backup: Option<StoredCatalogBackup>,
}

const CODEC: Codec = Codec { version: 1 };

impl AgentState {
    /// Returns the id of its cluster, in the last generation that it has entered.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.generation_state.generation()
    }

    /// Returns whether the agent belongs to a cluster.
    pub(crate) fn is_claimed(&self) -> bool {
        self.cluster() != ClusterId::default()
    }

    /// Returns the name of its host, if the agent belongs to a cluster.
    pub(crate) fn claimed_host(&self) -> Option<&str> {
        self.host.as_deref().filter(|_| self.is_claimed())
    }

    /// Returns the encoded catalog backup, unless none was stored yet.
    pub(crate) fn backup_body(&self) -> Option<&Bytes> {
        self.catalog_backup.as_ref().map(|stored| &stored.body)
    }

    pub(super) fn has_newer_backup_than(&self, backup: &StoredCatalogBackup) -> bool {
        self.catalog_backup.as_ref().is_some_and(|stored| stored.is_newer_than(backup))
    }

    pub(super) fn store_backup_if_newer(&mut self, backup: StoredCatalogBackup) {
        if self.catalog_backup.as_ref().is_none_or(|stored| backup.is_newer_than(stored)) {
            self.catalog_backup = Some(backup);
        }
    }

    /// Returns whether an instance that is not removed has this data directory.
    pub(super) fn uses_directory(&self, data_dir: &str) -> bool {
        self.specs.values().any(|spec| !spec.is_removed() && spec.data_dir == data_dir)
    }
}

impl Encoding for AgentState {
    fn encode(&self) -> Result<Bytes, CodecError> {
        CODEC.encode(self)
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        crate::stored::decode(CODEC, bytes)
    }
}
