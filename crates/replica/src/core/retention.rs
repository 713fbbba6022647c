//! The log that a replica keeps for its readers: the latest `retain_bytes`, and what its state
//! [retains](crate::StateStore::retain_from).
//!
//! The state's LSN follows from the log, so every replica decides for itself, and nothing is sent or
//! stored. A store that replays names the LSN of an older state, which a later command may have
//! moved back. So the whole log counts as retained until the replay has passed everything that the
//! store can have applied before.
//!
//! Beyond a limit the oldest log is recycled nevertheless. Pausing writes instead would also stop
//! the commands that release the log.

use std::fmt;

use outrigger_wal::Lsn;

use super::ReplicaCore;
use crate::rules::Rule;

/// A replica warns from this many quarters of the limit on.
const WARNING_QUARTERS: u64 = 3;
/// The least space that stays free. With less, the disk could fill before the oldest segment as a
/// whole is beyond the limit.
const MIN_FREE_SEGMENTS: u64 = 2;

/// The log that a state [retains](crate::StateStore::retain_from) on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Retention {
    /// The LSN that the state names.
    pub from: Lsn,
    /// How much of the log after it this replica has, in bytes of log space.
    pub bytes: u64,
    /// The most that it keeps: `slot_max_bytes`, or less if the disk has no room for that.
    pub limit_bytes: u64,
    /// Set from three quarters of the limit on, and while some of that log is missing.
    pub warning: Option<RetentionWarning>,
}

/// The log that a state retains is close to its limit, beyond it, or partly missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RetentionWarning {
    /// The lower of the two limits.
    pub limit: RetentionLimit,
    /// Whether the replica recycles log that its state retains.
    pub is_exceeded: bool,
    /// Whether the replica lacks the start of that log, as after it has exceeded the limit, was
    /// rebuilt from one that had, or was restored from an archive.
    pub is_missing: bool,
}

/// What limits the log that a state retains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RetentionLimit {
    /// The setting `slot_max_bytes`.
    MaxBytes,
    /// The log's disk, on which `slot_min_free_bytes` must stay free.
    DiskSpace,
}

impl fmt::Display for RetentionWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_missing && !self.is_exceeded {
            return f.write_str(
                "it lacks the oldest log that its state retains; switch over to a replica that has \
                 it and rebuild this one, or let the state release that log",
            );
        }

        let (limit, remedy) = match self.limit {
            RetentionLimit::MaxBytes => ("`slot_max_bytes`", "raise that setting"),
            RetentionLimit::DiskSpace => {
                ("the room on its disk, less `slot_min_free_bytes`", "free some disk space")
            }
        };

        f.write_str("the log that its state retains ")?;
        if self.is_exceeded {
            write!(f, "exceeds {limit}, so the oldest part is being recycled")?;
        } else {
            write!(f, "takes three quarters of {limit}, beyond which it is recycled")?;
        }
        write!(f, "; let the state release some log, or {remedy}")
    }
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct StateRetention {
    from: Option<Lsn>,
    /// An earlier process may have applied the log up to here.
    replay_end: Lsn,
    /// How long the log may be on its disk. It is computed when the free space is measured, because
    /// an old measurement does not show what has been recycled since.
    room_bytes: u64,
}

impl StateRetention {
    pub(super) const fn new(log_end: Lsn) -> Self {
        Self { from: None, replay_end: log_end, room_bytes: u64::MAX }
    }
}

impl ReplicaCore {
    /// Sets the LSN that the store names. A driver calls this before the first step, and before it
    /// reports the records as applied that have changed that LSN.
    pub const fn set_state_retention(&mut self, from: Option<Lsn>) {
        self.state_retention.from = from;
    }

    pub(super) fn measure_room(&mut self, free_bytes: u64) {
        let reserve_bytes = self.log.segment_bytes().saturating_mul(MIN_FREE_SEGMENTS);
        let reserve_bytes = reserve_bytes.max(self.options.slots.min_free_bytes);
        let log_bytes = self.log.end().since(self.log.start());
        self.state_retention.room_bytes =
            log_bytes.saturating_add(free_bytes).saturating_sub(reserve_bytes);
    }

    /// Returns the log that the state retains, if it names an LSN.
    #[must_use]
    pub fn retention(&self) -> Option<Retention> {
        let from = self.state_retention.from?;
        let bytes = self.log.end().since(from.max(self.log.start()));
        let (limit, limit_bytes) = self.retention_limit();

        let limit_bytes = match limit {
            RetentionLimit::MaxBytes => limit_bytes.max(self.recent_bytes()),
            RetentionLimit::DiskSpace => limit_bytes,
        };

        let is_near = bytes >= (limit_bytes / 4).saturating_mul(WARNING_QUARTERS);
        let is_missing = from < self.log.start() && !self.is_replaying();
        let warning = RetentionWarning { limit, is_exceeded: bytes > limit_bytes, is_missing };
        let warning = (is_near || is_missing).then_some(warning);
        Some(Retention { from, bytes, limit_bytes, warning })
    }

    /// Returns the LSN from which the log is kept for readers.
    pub(super) fn readers_need(&self) -> Lsn {
        // Counted from the applied LSN, so that a command finds as much log before it on a replica
        // whose store lags as on any other.
        let recent = Lsn(self.apply_queue.applied().0.saturating_sub(self.recent_bytes()));

        let named = if self.is_replaying() { Some(Lsn::ZERO) } else { self.state_retention.from };
        let Some(named) = named else { return recent };

        let (_, limit_bytes) = self.retention_limit();
        let oldest = Lsn(self.log.end().0.saturating_sub(limit_bytes));
        recent.min(named.max(oldest))
    }

    /// Returns how much log is kept whatever the state names.
    fn recent_bytes(&self) -> u64 {
        if self.slots.is_disk_low() { 0 } else { self.options.retain_bytes }
    }

    /// Returns whether the store may have been further than it is, before a restart or a reopening.
    fn is_replaying(&self) -> bool {
        // A truncation may have removed the end of the recovered log.
        let replay_end = self.state_retention.replay_end.min(self.log.end());
        self.apply_queue.position() < replay_end.max(self.apply_queue.applied())
            && self.rules.enforces(Rule::L10Replay)
    }

    const fn retention_limit(&self) -> (RetentionLimit, u64) {
        let max_bytes = self.options.slots.max_bytes;
        match self.state_retention.room_bytes {
            room_bytes if room_bytes < max_bytes => (RetentionLimit::DiskSpace, room_bytes),
            _ => (RetentionLimit::MaxBytes, max_bytes),
        }
    }
}
