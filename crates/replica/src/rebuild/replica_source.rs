//! Access to a running replica, as the source of a base backup and for comparisons.
//!
//! Segments of its log are read with plain reads of durable files, independently of the log itself.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_wal::disk::plain::InlineDisk;
use outrigger_wal::disk::{DiskError, DiskExt, FileId};
use outrigger_wal::{Epoch, InstanceId, Lsn};

use super::server::BackupSource;
use crate::compare::ReplicaReader;
use crate::compare::protocol::ReplicaSummary;
use crate::core::{BackupGrant, BackupRefused, PauseAt, RetainReason};
use crate::runtime::Replica;
use crate::store::files::StoreFiles;
use crate::store::{KeyRange, Snapshot, StateStore, StoreError};
use crate::transfer::UnrepairedRange;

/// A running replica as the source of a base backup. Its methods block on disks.
pub struct ReplicaBackupSource {
    replica: Replica,
    store: Arc<dyn StateStore>,
    disk: InlineDisk,
}

impl std::fmt::Debug for ReplicaBackupSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaBackupSource")
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}

impl ReplicaBackupSource {
    /// Creates a source from a replica and its store.
    #[must_use]
    pub fn new(replica: Replica, store: Arc<dyn StateStore>) -> Self {
        let disk = replica.log_files();
        Self { replica, store, disk }
    }
}

impl BackupSource for ReplicaBackupSource {
    fn grant(&mut self, to: InstanceId) -> Result<BackupGrant, BackupRefused> {
        self.replica.grant_backup(to)
    }

    fn grant_as_mirror(
        &mut self,
        to: InstanceId,
        epoch: Epoch,
    ) -> Result<BackupGrant, BackupRefused> {
        self.replica.grant_backup_as_mirror(to, epoch)
    }

    fn snapshot(&mut self) -> Result<Snapshot, StoreError> {
        self.store.snapshot(&KeyRange::all())
    }

    fn store_files(&mut self) -> Result<Option<StoreFiles>, StoreError> {
        self.store.files()
    }

    fn approximate_bytes(&self) -> Option<u64> {
        self.store.approximate_bytes()
    }

    fn retain_log(&mut self, replica: InstanceId, from: Option<Lsn>) -> Lsn {
        self.replica.retain_log(RetainReason::Rebuild(replica), from)
    }

    fn count_sent(&mut self, replica: InstanceId, bytes: u64) {
        self.replica.count_sent(replica, bytes);
    }

    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        self.disk.blocking().read(file, at, len)
    }
}

impl ReplicaReader for ReplicaBackupSource {
    fn summary(&self) -> ReplicaSummary {
        let (status, identity) = (self.replica.status(), self.replica.identity());
        ReplicaSummary {
            log: identity.log,
            segment_bytes: identity.segment_bytes,
            start: self.replica.log_start(),
            durable: status.durable,
            commit: status.commit,
            applied: status.applied,
        }
    }

    fn corrupt_ranges(&self) -> Vec<UnrepairedRange> {
        self.replica.corrupt_ranges()
    }

    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        self.disk.blocking().read(file, at, len)
    }

    fn pause_apply(&mut self, at: PauseAt, millis: u64) -> Lsn {
        self.replica.pause_apply(at, millis)
    }

    fn resume_apply(&mut self) {
        self.replica.resume_apply();
    }

    fn state_snapshot(&mut self) -> Result<Snapshot, StoreError> {
        self.store.snapshot(&KeyRange::all())
    }
}
