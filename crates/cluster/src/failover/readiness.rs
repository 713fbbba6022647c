//! Whether an instance serves, and what it waits for, as the instance itself reports it.
//!
//! A role is no evidence of that: a recorded primary may be unable to begin its epoch, and an
//! in-sync mirror may be unable to take over. The status of a cluster, its switchovers and the
//! replacement of a primary that is stuck with its store therefore rely on a [`Readiness`].

use std::fmt::{self, Display, Formatter};

use outrigger_replica::Status;
use outrigger_replica::internals::{Fitness, ServingBlocker};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

/// Whether an instance serves, and what it waits for.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Readiness {
    /// Whether it serves reads and accepts writes as the primary.
    pub is_serving: bool,
    /// What the writes of a serving primary wait for, or what any other instance would have to wait
    /// for before it could serve. Under load, brief waits are normal.
    pub waits_for: Option<WaitReason>,
}

/// What an instance waits for. It is displayed as a clause about that instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WaitReason {
    /// It cannot serve as primary yet.
    ServingBlocker(ServingBlocker),
    /// It refuses writes until a range of its log is repaired, which is corrupt on every replica.
    Repair,
    /// Its disk is full, or the operating system refuses to open its files.
    Shortage,
    /// Its disk has yet to complete a write of the log.
    Disk,
    /// It cannot commit until a mirror answers, catches up or leaves the in-sync set.
    Mirror,
    /// Its store has yet to apply records that are committed.
    Apply,
}

impl WaitReason {
    /// Returns the first thing that a replica with this status waits for.
    fn of(status: &Status) -> Option<Self> {
        if let Some(blocker) = status.serving_blocker {
            return Some(Self::ServingBlocker(blocker));
        }
        if status.is_read_only {
            return Some(Self::Repair);
        }
        if status.paused.is_some() {
            return Some(Self::Shortage);
        }

        // A reopened store has yet to return to where the old one was.
        if store_position(status) < status.applied.min(status.commit) {
            return Some(Self::ServingBlocker(ServingBlocker::Replay));
        }

        // ORDER: the store comes before the commit, because commits go on while the store hangs.
        if status.unapplied_bytes.is_some_and(|bytes| bytes > 0) {
            return Some(Self::Apply);
        }

        // If all that is durable here is committed, the mirror is not what the next commit lacks.
        let has_uncommitted_writes = status.serving_epoch.is_some() && status.commit < status.end;
        if has_uncommitted_writes && status.commit == status.durable {
            return Some(Self::Disk);
        }

        let lacks_mirror = matches!(status.fitness, Fitness::Blocked(_));
        (has_uncommitted_writes || lacks_mirror).then_some(Self::Mirror)
    }
}

impl Readiness {
    /// The readiness of a primary that would accept a write.
    pub const SERVING: Self = Self { is_serving: true, waits_for: None };

    /// Returns the readiness of a replica with this status.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        Self { is_serving: status.serving_epoch.is_some(), waits_for: WaitReason::of(status) }
    }

    /// Returns whether the instance is *held up*: it cannot serve until its store or its log is
    /// ready.
    #[must_use]
    pub const fn is_held_up(&self) -> bool {
        matches!(self.waits_for, Some(WaitReason::ServingBlocker(_)))
    }

    /// Returns whether work of an epoch that has ended still uses the store. Only the embedder can
    /// end that work, so the remedy is a restart.
    #[must_use]
    pub const fn is_held_by_old_store(&self) -> bool {
        matches!(self.waits_for, Some(WaitReason::ServingBlocker(ServingBlocker::StoreInUse)))
    }

    /// Returns where a replica with these LSNs waits; `None` if it does not. A wait lasts as long
    /// as this stays the same, so a replica that is slow but advances never waits for long.
    pub(crate) fn waits_at(&self, commit: Lsn, applied: Lsn) -> Option<Lsn> {
        Some(match self.waits_for? {
            // Replication goes on during these waits, but does not bring their end any closer.
            WaitReason::ServingBlocker(_) | WaitReason::Repair => Lsn::ZERO,
            WaitReason::Shortage | WaitReason::Disk | WaitReason::Mirror => commit,
            WaitReason::Apply => applied,
        })
    }
}

/// Returns the LSN up to which the present store has the committed log. Unlike the applied LSN,
/// this follows the replay of a store that was reopened.
pub(crate) fn store_position(status: &Status) -> Lsn {
    match status.unapplied_bytes {
        Some(bytes) => Lsn(status.commit.0.saturating_sub(bytes)),
        None => status.applied,
    }
}

impl Display for WaitReason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServingBlocker(serving_blocker) => serving_blocker.fmt(f),
            Self::Repair => f.write_str("a part of its log is corrupt on every replica"),
            Self::Shortage => f.write_str("its disk is full, or it cannot open its files"),
            Self::Disk => f.write_str("its disk is late in completing a write"),
            Self::Mirror => f.write_str("it waits for a mirror that lags or does not answer"),
            Self::Apply => f.write_str("its store does not apply the committed log"),
        }
    }
}
