//! The interface between a replica and its configuration store, such as a cluster's catalog.
//!
//! Requests return without waiting for an answer. The configuration store pushes configurations to
//! a [`ConfigSink`], either in response or unprompted, and may reorder or repeat them.

use std::sync::Weak;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::{Epoch, InstanceId, Lsn};

use super::Status;
use super::driver::Shared;
use crate::core::{Input, SwitchoverRequest};

/// The progress of a replica's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogReport {
    /// The epoch that the log's history belongs to.
    pub epoch: Epoch,
    /// The number of the last epoch that has a block in the durable log. Logs rank by it, and then
    /// by `durable`.
    pub log_epoch: u64,
    /// The LSN up to which the replica has synced its log.
    pub durable: Lsn,
    /// The LSN up to which the replica knows the log to be committed.
    pub commit: Lsn,
    /// The LSN up to which the replica's store has applied the log.
    pub applied: Lsn,
    /// The divergence point, if the log was just truncated.
    pub truncated_at: Option<Lsn>,
}

/// A configuration store: the compare-and-swap register that decides which replica is primary and
/// which ones are in sync.
///
/// The replica makes one call at a time. Calls must not block. They may answer before they return,
/// and may ask the replica anything.
pub trait ConfigStore: Send + Sync {
    /// Registers the sink that receives the configurations of this replica's shard from now on.
    fn attach(&self, sink: ConfigSink);

    /// Requests the recorded configuration.
    fn read(&self);

    /// Replaces the configuration if its version is still `expected`. The configuration recorded
    /// afterwards is sent to the sink in either case.
    fn compare_and_swap(&self, expected: ConfigVersion, new: ShardConfig);

    /// Reports the highest coordinator epoch that the replica has durably accepted. Called before
    /// each [`ConfigStore::report`]. Ignored by default.
    fn report_coordinator_epoch(&self, coordinator_epoch: u64) {
        tracing::trace!(coordinator_epoch, "accepted a coordinator epoch durably");
    }

    /// Reports the replica's progress.
    fn report(&self, report: LogReport);

    /// Reports that the primary has durably ended this epoch, and that nothing beyond `at` was
    /// committed in it. Nothing commits until another primary is recorded.
    ///
    /// After a switchover (S9) the log ends at `at`, and the chosen mirror holds and has applied
    /// all of it. The primary or that mirror sends this report, possibly more than once.
    fn report_step_down(&self, epoch: Epoch, at: Lsn);

    /// Reports that the requested switchover to `to` failed and that the primary continues. The
    /// default logs a warning.
    fn report_switchover_failed(&self, to: InstanceId, reason: &str) {
        tracing::warn!(%to, %reason, "the switchover failed, and the primary continues; repeat it");
    }
}

/// Receives configurations and requests for one replica from its configuration store.
#[derive(Clone)]
pub struct ConfigSink(pub(super) Weak<Shared>);

impl std::fmt::Debug for ConfigSink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ConfigSink")
    }
}

impl ConfigSink {
    /// Tells the replica that `config` is recorded. `coordinator_epoch` is the epoch of the
    /// coordinator that says so, and the replica ignores lower ones from then on. An authority that
    /// is never replaced by another passes the same number each time.
    pub fn config_recorded(&self, config: ShardConfig, coordinator_epoch: u64) {
        self.push(Input::Config { config, coordinator_epoch });
    }

    /// Requests a switchover (S9), from the primary or from the mirror that takes over. The answer
    /// is [`ConfigStore::report_step_down`] or [`ConfigStore::report_switchover_failed`]. The
    /// request may be repeated.
    pub fn request_switchover(&self, request: SwitchoverRequest) {
        self.push(Input::Switchover(request));
    }

    /// Requests that the primary steps down in favour of a replica that may lack commits (S10). The
    /// answer is the same as for a switchover.
    pub fn request_step_down(&self, request: SwitchoverRequest) {
        self.push(Input::StepDown(request));
    }

    /// Tells a primary that the disk of a mirror fails or hangs. If commits wait for that mirror,
    /// the primary asks for its removal from the in-sync set. The call may be repeated.
    #[doc(hidden)]
    pub fn mirror_disk_failed(&self, mirror: InstanceId) {
        self.push(Input::MirrorDiskFailed(mirror));
    }

    /// Makes the primary of this epoch step down, because no majority of the voters answers it.
    #[doc(hidden)]
    pub fn quorum_lost(&self, epoch: Epoch) {
        self.push(Input::QuorumLost(epoch));
    }

    /// Returns the replica's status, if the replica still exists.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        Some(self.0.upgrade()?.status())
    }

    /// Returns the mirror that takes over, if the replica is a primary in a switchover.
    #[doc(hidden)]
    #[must_use]
    pub fn switchover_target(&self) -> Option<InstanceId> {
        self.status()?.switchover_target
    }

    /// Returns whether the replica still exists.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }

    fn push(&self, input: Input) {
        if let Some(shared) = self.0.upgrade() {
            shared.push(input);
        }
    }
}
