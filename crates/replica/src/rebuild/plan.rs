//! The types with which a caller drives a rebuild: options, actions and progress reports.

use outrigger_wal::{Epoch, Lsn, Micros};

use super::state_file::RebuildStep;
use crate::control::Identity;
use crate::transfer::TransferRequest;
use crate::transfer::chunk::MAX_CHUNK_BYTES;

/// Options of a rebuild.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RebuildPlan {
    /// Identity of the replica. A segment size of 0 stands for that of the source.
    pub identity: Identity,
    /// Limit for the average rate, in bytes per second. Default none.
    pub bytes_per_second: Option<u64>,
    /// Size of the chunks in which files are compared and fetched, in bytes. The default, 256 KiB, is
    /// also the maximum.
    pub chunk_bytes: u32,
    /// Whether the old files stay in `set-aside/`. They also do if an interrupted attempt of the
    /// same rebuild was told to keep them. Default false.
    pub keep_old: bool,
    /// Whether the old replica still has its control file and all the log that it acknowledged, as
    /// when it has only fallen behind or only its store is corrupt. The new one then counts in
    /// elections at once, and otherwise when it has caught up. Default false.
    pub is_log_intact: bool,
    /// The epoch in which the source must serve, for a caller that has compared the old replica
    /// with that primary only. Default: any that is not stale.
    pub source_epoch: Option<Epoch>,
}

impl RebuildPlan {
    /// Creates the default options for this replica.
    #[must_use]
    pub const fn new(identity: Identity) -> Self {
        Self {
            identity,
            bytes_per_second: None,
            chunk_bytes: MAX_CHUNK_BYTES,
            keep_old: false,
            is_log_intact: false,
            source_epoch: None,
        }
    }
}

/// The next step of the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebuildAction {
    /// Send this request to the source, and pass its response on.
    Send(TransferRequest),
    /// Wait until this time.
    Wait(Micros),
    /// Some local work is done. Ask for the next step.
    Continue,
    /// The replica can be started.
    Ready,
}

/// Progress of a rebuild.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// What the rebuild is doing at the moment.
    pub step: RebuildStep,
    /// Bytes of state and log that are present, whether fetched or reused.
    pub done_bytes: u64,
    /// Final value of `done_bytes`.
    pub total_bytes: u64,
    /// Number of bytes that this process has received from the source.
    pub received_bytes: u64,
    /// LSN of the state; 0 until a source has reported it.
    pub state_lsn: Lsn,
}
