//! The traits through which the transfer service reads a replica, and their implementation for a
//! running replica.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_wal::internals::disk::{DiskExt, InlineDisk};
use outrigger_wal::{DiskError, FileId, InstanceId, Lsn};

use super::ReplicaSummary;
use crate::core::{BackupGrant, BackupRefused, RetainReason, Role};
use crate::runtime::{FingerprintRound, Replica, ReplicaError, UnrepairedRange};
use crate::store::{Snapshot, StateStore, StoreError};

/// The log of a replica, which is all that a repair reads.
pub trait LogSource {
    /// Returns the positions of the log and the store.
    fn summary(&self) -> ReplicaSummary;

    /// Reads bytes of a segment.
    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError>;
}

/// A replica that a [`TransferServer`](super::TransferServer) reads.
pub trait TransferSource: LogSource {
    /// Returns the store that the log drives.
    fn store(&mut self) -> &dyn StateStore;

    /// Writes a checkpoint of the store.
    ///
    /// # Errors
    /// Those of the store.
    fn checkpoint(&mut self) -> Result<(), StoreError> {
        self.store().checkpoint().map(drop)
    }

    /// Takes a snapshot of the store.
    ///
    /// # Errors
    /// Those of the store.
    fn snapshot(&mut self) -> Result<Snapshot, StoreError> {
        self.store().snapshot()
    }

    /// Returns the reason, if the store is known to be corrupt.
    fn store_corruption(&self) -> Option<String> {
        None
    }

    /// Returns the corrupt ranges of the log that are not repaired yet.
    fn corrupt_ranges(&self) -> Vec<UnrepairedRange>;

    /// Begins a round of fingerprints, and returns its LSN.
    ///
    /// # Errors
    /// Those of [`Replica::request_fingerprints`].
    fn request_fingerprints(&mut self) -> Result<Lsn, ReplicaError>;

    /// Returns the latest round of fingerprints.
    fn fingerprint_round(&self) -> FingerprintRound;

    /// Grants a base backup to this instance, and describes the committed log.
    ///
    /// # Errors
    /// Returns why there is no grant.
    fn grant(&mut self, to: InstanceId) -> Result<BackupGrant, BackupRefused>;

    /// Retains the log from `from` on for a replica, until it is in sync. `None` ends that. Returns
    /// the start of the log.
    fn retain_log(&mut self, replica: InstanceId, from: Option<Lsn>) -> Lsn;

    /// Counts bytes of state or log that were sent to a replica.
    fn count_sent(&mut self, replica: InstanceId, bytes: u64);
}

/// A running replica as a source. Its methods block on disks.
pub struct ReplicaSource {
    replica: Replica,
    store: Arc<dyn StateStore>,
    disk: InlineDisk,
}

impl std::fmt::Debug for ReplicaSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaSource").field("replica", &self.replica).finish_non_exhaustive()
    }
}

impl ReplicaSource {
    /// Creates a source from a replica and its store.
    #[must_use]
    pub fn new(replica: Replica, store: Arc<dyn StateStore>) -> Self {
        Self { disk: replica.log_files(), replica, store }
    }
}

impl LogSource for ReplicaSource {
    fn summary(&self) -> ReplicaSummary {
        ReplicaSummary::of(&self.replica)
    }

    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        self.disk.blocking().read(file, at, len)
    }
}

impl TransferSource for ReplicaSource {
    fn store(&mut self) -> &dyn StateStore {
        &*self.store
    }

    fn checkpoint(&mut self) -> Result<(), StoreError> {
        self.replica.checkpoint(&*self.store)
    }

    fn snapshot(&mut self) -> Result<Snapshot, StoreError> {
        self.replica.snapshot(&*self.store)
    }

    fn store_corruption(&self) -> Option<String> {
        self.replica.status().store_fault?.corruption()
    }

    fn corrupt_ranges(&self) -> Vec<UnrepairedRange> {
        self.replica.corrupt_ranges()
    }

    fn request_fingerprints(&mut self) -> Result<Lsn, ReplicaError> {
        self.replica.request_fingerprints()
    }

    fn fingerprint_round(&self) -> FingerprintRound {
        self.replica.fingerprint_rounds().borrow().clone()
    }

    fn grant(&mut self, to: InstanceId) -> Result<BackupGrant, BackupRefused> {
        self.replica.grant_backup(to)
    }

    fn retain_log(&mut self, replica: InstanceId, from: Option<Lsn>) -> Lsn {
        self.replica.retain_log(RetainReason::Rebuild(replica), from)
    }

    fn count_sent(&mut self, replica: InstanceId, bytes: u64) {
        self.replica.count_sent(replica, bytes);
    }
}

impl ReplicaSummary {
    /// Returns the summary of a running replica, without waiting for a disk.
    #[must_use]
    pub fn of(replica: &Replica) -> Self {
        let status = replica.status();
        let identity = replica.identity();
        Self {
            log: identity.log,
            segment_bytes: identity.segment_bytes,
            is_primary: status.role == Role::Primary,
            start: replica.log_start(),
            durable: status.durable,
            commit: status.commit,
            applied: status.applied,
            last_join: status.last_join,
        }
    }
}
