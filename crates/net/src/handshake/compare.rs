//! Finds the divergence point of two logs by comparing their epoch tables.
//!
//! If the tables share an epoch, the result is the exact end of the logs' common prefix. The first
//! block of an epoch contains the hash of everything before it, so two logs with the same entry
//! (number, nonce *and* start LSN) are equal up to that start. Within the epoch, both logs hold a
//! prefix of what one primary wrote. Equal epoch numbers alone prove nothing (safety rule S7).
//!
//! As a further check, the primary's `Start` message carries the running hash at the divergence
//! point, and the replica compares it with its own.

use std::fmt;

use outrigger_wal::{Epoch, EpochEntry, Lsn};

use crate::message::{History, RebuildRisk};

/// How a replica can follow a primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Verdict {
    /// The replica's log is a prefix of the primary's: the stream continues at its end.
    Continue {
        /// End of the replica's log.
        at: Lsn,
    },
    /// The logs diverge at `to`: the replica truncates its log to this point first.
    Truncate {
        /// The divergence point.
        to: Lsn,
    },
    /// The primary's log is a proper prefix of the replica's. A restarted primary that looks for
    /// the longest log fetches the rest (S5). A primary that serves lets the replica truncate to
    /// `at`.
    ReplicaAhead {
        /// End of the primary's log.
        at: Lsn,
    },
    /// The replica cannot continue from the primary's log and must be rebuilt from a base backup.
    NeedsBaseBackup {
        /// Why streaming cannot bring the replica up to date.
        reason: RebuildReason,
    },
}

/// Reason why a replica must be rebuilt from a base backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RebuildReason {
    /// An epoch table is out of order, or extends beyond the end of its log.
    MalformedHistory,
    /// The logs have no epoch in common.
    NoCommonEpoch,
    /// The primary has recycled the log that follows the divergence point.
    Recycled {
        /// The divergence point.
        divergence: Lsn,
        /// Start of the primary's log.
        start: Lsn,
    },
    /// The replica has recycled its log before the divergence point: a truncation would leave
    /// nothing.
    BeforeReplicaStart {
        /// The divergence point.
        divergence: Lsn,
        /// Start of the replica's log.
        start: Lsn,
    },
    /// The replica would have to truncate log that it knows as committed.
    BelowCommit {
        /// The divergence point.
        divergence: Lsn,
        /// Commit LSN of the replica.
        commit: Lsn,
    },
    /// The logs have the same epochs and the same end, but different running hashes.
    HashMismatch {
        /// End of both logs.
        at: Lsn,
    },
}

impl RebuildReason {
    /// Whether this can never happen while the safety rules hold, so that somebody must
    /// investigate.
    #[must_use]
    pub const fn is_alarm(&self) -> bool {
        matches!(
            self,
            Self::MalformedHistory | Self::BelowCommit { .. } | Self::HashMismatch { .. }
        )
    }

    /// Returns what a rebuild for this reason would cost. The histories are the ones that
    /// [`compare_histories`] was given.
    #[must_use]
    pub fn risk(&self, primary: &History, replica: &History) -> RebuildRisk {
        // Without a common epoch, a replica whose whole history precedes the oldest epoch that the
        // primary remembers is probably behind. But it may have diverged in a forgotten epoch.
        let is_older = |(last, first): (&EpochEntry, &EpochEntry)| {
            last.epoch.number < first.epoch.number && replica.commit <= first.start
        };

        if self.is_alarm() {
            RebuildRisk::LosesCommits
        } else if *self != Self::NoCommonEpoch || replica.commit == Lsn::ZERO {
            RebuildRisk::None
        } else if replica.epochs.last().zip(primary.epochs.first()).is_some_and(is_older) {
            RebuildRisk::Unproven
        } else {
            RebuildRisk::LosesCommits
        }
    }
}

impl fmt::Display for RebuildReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MalformedHistory => f.write_str("ALARM: an epoch table is out of order"),
            Self::NoCommonEpoch => f.write_str(
                "the logs have no epoch in common; the replica is too old, or from another history",
            ),
            Self::Recycled { divergence, start } => {
                write!(
                    f,
                    "the replica needs the log from {divergence} on, but the primary's now begins \
                     at {start}"
                )
            }
            Self::BeforeReplicaStart { divergence, start } => {
                write!(
                    f,
                    "the logs diverge at {divergence}, before the start of the replica's log at \
                     {start}"
                )
            }
            Self::BelowCommit { divergence, commit } => write!(
                f,
                "ALARM: the logs diverge at {divergence}, but the replica has commits up to \
                 {commit}; following would lose them, so nothing was truncated"
            ),
            Self::HashMismatch { at } => {
                write!(f, "ALARM: both logs end at {at} with the same epochs but different bytes")
            }
        }
    }
}

/// The first block that two logs do not share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Divergence {
    /// Start of the block.
    pub at: Lsn,
    /// Epoch of the primary's block there; `None` if the primary's log ends there.
    pub primary_epoch: Option<Epoch>,
    /// Epoch of the replica's block there; `None` if the replica's log ends there.
    pub replica_epoch: Option<Epoch>,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |epoch: Option<Epoch>| {
            epoch.map_or("no block".to_owned(), |epoch| format!("epoch {epoch}"))
        };
        write!(
            f,
            "the first block that differs begins at LSN {} (primary: {}, replica: {})",
            self.at,
            describe(self.primary_epoch),
            describe(self.replica_epoch)
        )
    }
}

/// Returns the first block that two logs do not share, as far as their epoch tables tell. Returns
/// `None` if they have no epoch in common, or if one log is a prefix of the other.
#[must_use]
pub fn find_divergence(primary: &History, replica: &History) -> Option<Divergence> {
    if !is_valid(primary) || !is_valid(replica) {
        return None;
    }

    let at = common_prefix_end(primary, replica)?;
    if at >= primary.end || at >= replica.end {
        return None;
    }

    let epoch_at = |history: &History| {
        let entry = history.epochs.iter().rev().find(|entry| entry.start <= at);
        entry.map(|entry| entry.epoch)
    };
    let primary_epoch = epoch_at(primary)?;
    let replica_epoch = epoch_at(replica)?;
    Some(Divergence { at, primary_epoch: Some(primary_epoch), replica_epoch: Some(replica_epoch) })
}

/// Compares the log of a primary with the log of a replica.
#[must_use]
pub fn compare_histories(primary: &History, replica: &History) -> Verdict {
    if !is_valid(primary) || !is_valid(replica) {
        return Verdict::NeedsBaseBackup { reason: RebuildReason::MalformedHistory };
    }
    let Some(divergence) = common_prefix_end(primary, replica) else {
        return Verdict::NeedsBaseBackup { reason: RebuildReason::NoCommonEpoch };
    };
    if let Some(reason) = rebuild_reason(primary, replica, divergence) {
        return Verdict::NeedsBaseBackup { reason };
    }

    if replica.end == divergence {
        Verdict::Continue { at: divergence }
    } else if primary.end == divergence {
        Verdict::ReplicaAhead { at: divergence }
    } else {
        Verdict::Truncate { to: divergence }
    }
}

fn common_prefix_end(primary: &History, replica: &History) -> Option<Lsn> {
    for (index, entry) in primary.epochs.iter().enumerate().rev() {
        let same = |other: &EpochEntry| other.epoch == entry.epoch && other.start == entry.start;
        if let Some(at) = replica.epochs.iter().position(same) {
            return Some(epoch_end(primary, index).min(epoch_end(replica, at)));
        }
    }

    // A replica without any epoch holds nothing, or a part of the log's first segment head.
    // Streaming the whole log is cheaper than a base backup.
    //
    // If both tables go back to the start of the log, only the first epochs differ. One of them was
    // started and lost before any replica followed it.
    let is_whole =
        |history: &History| history.epochs.first().is_some_and(|first| first.start == Lsn::ZERO);
    let is_replica_empty = replica.epochs.is_empty() && replica.start == Lsn::ZERO;
    if is_replica_empty || (is_whole(primary) && is_whole(replica)) {
        return Some(Lsn::ZERO);
    }
    None
}

fn rebuild_reason(primary: &History, replica: &History, divergence: Lsn) -> Option<RebuildReason> {
    if divergence < replica.commit {
        return Some(RebuildReason::BelowCommit { divergence, commit: replica.commit });
    }
    if divergence < replica.start {
        return Some(RebuildReason::BeforeReplicaStart { divergence, start: replica.start });
    }
    if divergence < primary.start {
        return Some(RebuildReason::Recycled { divergence, start: primary.start });
    }

    // At LSN 0 nothing was hashed yet, and a replica without a log knows no hash.
    let both_end_here =
        divergence == primary.end && divergence == replica.end && divergence > Lsn::ZERO;
    if both_end_here && primary.hash != replica.hash {
        return Some(RebuildReason::HashMismatch { at: divergence });
    }
    None
}

/// Returns the end of the epoch at `index`: the start of the next one, or the end of the log.
fn epoch_end(history: &History, index: usize) -> Lsn {
    history.epochs.get(index + 1).map_or(history.end, |next| next.start)
}

/// Whether epoch numbers and starts increase, and lie within the log.
fn is_valid(history: &History) -> bool {
    let grows = |pair: &[EpochEntry]| match pair {
        [earlier, later] => {
            earlier.epoch.number < later.epoch.number && earlier.start < later.start
        }
        _ => true,
    };
    let within = history.epochs.last().is_none_or(|last| last.start < history.end);
    let has_epoch = history.epochs.iter().all(|entry| entry.epoch != Epoch::NONE);
    history.start <= history.end && within && has_epoch && history.epochs.windows(2).all(grows)
}
