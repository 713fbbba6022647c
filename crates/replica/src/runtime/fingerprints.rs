//! Fingerprint rounds, in which all replicas hash their state at the same LSN.
//!
//! Replicas apply records at their own pace and write checkpoints at different LSNs, so the point
//! of comparison has to come from the log, as in TiKV's consistency check. The primary logs a mark.
//! On reaching the mark, every replica captures its state and hashes it in the background. This
//! module only publishes the hashes, and leaves it to the caller to act on a state mismatch.

use std::time::Duration;

use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::applier::Mark;
use super::{PendingCommit, Replica, ReplicaError, append_error};

/// The latest round of fingerprints that a replica has taken part in since it was opened.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct FingerprintRound {
    /// The LSN of the state, as [`Replica::request_fingerprints`] returned it; zero before the
    /// first round.
    pub at: Lsn,
    /// The fingerprint of this replica.
    pub own: Fingerprint,
    /// That of the primary, once [`Replica::announce_fingerprint`] has reached this replica.
    pub announced: Option<AnnouncedFingerprint>,
    /// How long the latest job of this replica took, which may be that of an earlier round.
    pub cost: Duration,
}

/// The primary's result in a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnnouncedFingerprint {
    /// The fingerprint of its state.
    pub value: u64,
    /// Identifies its program. Another build may have another fingerprint for the same state.
    pub build: u64,
}

/// What has become of one replica's fingerprint in a round.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum Fingerprint {
    /// The store has offered none.
    #[default]
    Declined,
    /// The store's job is running.
    Running,
    /// The result of the job.
    Taken(u64),
    /// The state could not be read, for this reason.
    Failed(String),
}

impl Fingerprint {
    /// Returns the fingerprint if it was taken.
    #[must_use]
    pub const fn value(&self) -> Option<u64> {
        match self {
            Self::Taken(value) => Some(*value),
            _ => None,
        }
    }
}

#[doc(hidden)]
impl Replica {
    /// Begins a round on the primary: every replica takes a
    /// [fingerprint](crate::StateStore::fingerprint) when its store reaches the returned LSN, and
    /// shows it in [`Replica::fingerprint_rounds`]. One that is still busy with an earlier round
    /// misses this one.
    ///
    /// The request is a mark in the log that neither stores nor readers of records see. Like a
    /// record, it may be lost if the epoch ends before it is committed.
    ///
    /// # Errors
    /// The same as for [`Replica::append`].
    pub fn request_fingerprints(&self) -> Result<Lsn, ReplicaError> {
        self.append_mark(Mark::Request)
    }

    /// As [`Replica::request_fingerprints`], but this replica takes no part, and goes on showing its
    /// previous round.
    ///
    /// # Errors
    /// The same as for [`Replica::append`].
    pub fn request_fingerprints_of_mirrors(&self) -> Result<Lsn, ReplicaError> {
        self.shared.applier.skip_round(|| self.append_mark(Mark::Request))
    }

    /// Tells all replicas, through the log, the primary's fingerprint in the round at `at`.
    ///
    /// # Errors
    /// The same as for [`Replica::append`].
    pub fn announce_fingerprint(
        &self,
        at: Lsn,
        fingerprint: AnnouncedFingerprint,
    ) -> Result<(), ReplicaError> {
        self.append_mark(Mark::Result { at, fingerprint }).map(drop)
    }

    /// Returns the latest round, and its changes until the replica closes.
    #[must_use]
    pub fn fingerprint_rounds(&self) -> watch::Receiver<FingerprintRound> {
        self.shared.applier.rounds.clone()
    }

    /// Returns a channel that changes when it is a good time for a round: after each checkpoint
    /// that the replica or its owner has asked for. Those that a store makes on its own count once
    /// in half of [`checkpoint_bytes`](super::ReplicaOptions::checkpoint_bytes), since the marks of
    /// one round could otherwise cause the next. The value is the LSN of the checkpoint.
    #[must_use]
    pub fn fingerprints_due(&self) -> watch::Receiver<Lsn> {
        self.shared.fingerprints_due.subscribe()
    }

    fn append_mark(&self, mark: Mark) -> Result<Lsn, ReplicaError> {
        self.shared.corruption.check_writable()?;
        let handle = self.shared.serving_handle().ok_or_else(|| self.not_serving_error())?;

        let (range, is_due) = handle
            .appender
            .append_void_in_with_hint(handle.append_epoch, &mark.encode())
            .map_err(append_error)?;
        if is_due {
            self.shared.drive();
        }

        // Dropping the handle starts the write.
        drop(PendingCommit::new(handle, range));
        Ok(range.end)
    }
}
