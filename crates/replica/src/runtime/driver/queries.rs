//! Queries and settings that access the core without a step.

use std::sync::Arc;
use std::time::Duration;

use outrigger_wal::internals::Log;
use outrigger_wal::internals::disk::{DiskExt, InlineDisk};
use outrigger_wal::{DiskError, Epoch, FileId, InstanceId, Lsn, WriteMethod};

use super::{DriverState, Shared};
use crate::commit_status::{CommitStatus, commit_status};
use crate::core::{
    BackupGrant, BackupRefused, Input, RetainReason, StreamStatus, SwitchoverRequest,
};
use crate::runtime::ReplicaError;

impl Shared {
    pub(in crate::runtime) fn write_method(self: &Arc<Self>) -> WriteMethod {
        self.with_state(|state| state.disk.method())
    }

    pub(in crate::runtime) fn commit_status(
        self: &Arc<Self>,
        epoch: Epoch,
        end: Lsn,
    ) -> CommitStatus {
        self.with_state(|DriverState { core, .. }| {
            commit_status(core.log().epochs(), core.commit(), epoch, end)
        })
    }

    /// Returns how often the last epoch in the log has changed, and where that epoch begins.
    pub(in crate::runtime) fn last_epoch(self: &Arc<Self>) -> (u64, Lsn) {
        self.with_state(|state| {
            let last = state.core.log().epochs().last();
            (state.epoch_changes, last.map_or(Lsn::ZERO, |entry| entry.start))
        })
    }

    pub(in crate::runtime) fn has_epoch(self: &Arc<Self>, epoch: Epoch) -> bool {
        self.with_state(|state| state.core.log().epochs().iter().any(|entry| entry.epoch == epoch))
    }

    pub(in crate::runtime) fn epoch_at(self: &Arc<Self>, end: Lsn) -> Option<Epoch> {
        self.with_state(|state| {
            let epochs = state.core.log().epochs();
            epochs.iter().rev().find(|entry| entry.start < end).map(|entry| entry.epoch)
        })
    }

    pub(in crate::runtime) fn streams(self: &Arc<Self>) -> Vec<StreamStatus> {
        self.with_state(|state| state.core.streams())
    }

    pub(in crate::runtime) fn set_free_bytes(self: &Arc<Self>, free_bytes: u64) {
        self.with_state(|state| state.core.set_free_bytes(free_bytes));
    }

    pub(in crate::runtime) fn set_state_retention(self: &Arc<Self>, from: Option<Lsn>) {
        let before = std::mem::replace(&mut *self.state_retention.lock(), from);
        if before != from {
            self.with_state(|state| state.core.set_state_retention(from));
        }
    }

    pub(in crate::runtime) fn grant_backup(
        self: &Arc<Self>,
        to: InstanceId,
    ) -> Result<BackupGrant, BackupRefused> {
        self.with_state(|state| state.core.grant_backup(to))
    }

    pub(in crate::runtime) fn retain_log(
        self: &Arc<Self>,
        reason: RetainReason,
        from: Option<Lsn>,
    ) -> Lsn {
        self.with_state(|state| state.core.retain_log(reason, from))
    }

    pub(in crate::runtime) fn with_log<R>(self: &Arc<Self>, look: impl FnOnce(&Log) -> R) -> R {
        self.with_state(|state| look(state.core.log()))
    }

    /// Returns access to the log's files for background work.
    pub(in crate::runtime) fn log_files(self: &Arc<Self>) -> InlineDisk {
        self.with_state(|state| state.disk.inline_disk())
    }

    pub(in crate::runtime) fn log_generation(self: &Arc<Self>) -> u64 {
        self.with_state(|state| state.core.log_generation())
    }

    /// Replaces a segment by its repaired version. Returns false if the old one has changed since
    /// or is still being written.
    pub(in crate::runtime) fn replace_segment(
        self: &Arc<Self>,
        log_generation: u64,
        segment: u64,
    ) -> Result<bool, DiskError> {
        let size = self.identity.segment_bytes;
        // The lock is held during this, so that no truncation or recycling of the segment can
        // start.
        self.with_state(|state| {
            let start = Lsn(segment.saturating_mul(size));
            let log = state.core.log();
            let is_closed_segment =
                log.start() <= start && start.saturating_add(size) <= log.durable();
            if state.is_truncating
                || state.is_closed
                || state.core.log_generation() != log_generation
                || !is_closed_segment
            {
                return Ok(false);
            }

            state
                .disk
                .inline_disk()
                .blocking()
                .publish(FileId::REPAIRED_SEGMENT, FileId::Segment(segment))?;
            Ok(true)
        })
    }

    pub(in crate::runtime) fn log_start(self: &Arc<Self>) -> Lsn {
        self.with_state(|state| state.core.log().start())
    }

    pub(in crate::runtime) fn request_switchover(
        self: &Arc<Self>,
        to: InstanceId,
        max_pause: Duration,
    ) -> Result<(), ReplicaError> {
        let known = self.with_state(|state| {
            let version = state.core.config().map(|config| config.version)?;
            Some((version, state.core.epoch(), state.core.control().coordinator_epoch))
        });
        let (version, epoch, coordinator_epoch) = known.ok_or(ReplicaError::NotPrimary)?;
        self.push(Input::Switchover(SwitchoverRequest {
            to,
            max_pause,
            epoch,
            version,
            coordinator_epoch,
        }));
        Ok(())
    }

    pub(in crate::runtime) fn on_applied(self: &Arc<Self>, to: Lsn) {
        self.push(Input::Applied(to));
    }
}
