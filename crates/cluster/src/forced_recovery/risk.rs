//! What the survivors know about the commits that a content may lose.
//!
//! The logs choose the primaries. The records that are read here only inform the administrator, and
//! decide whether a forced recovery needs consent.

use outrigger_archive::Time;
use outrigger_replica::internals::generation::Absence;
use outrigger_wal::{ClusterId, DurableMark};

use crate::agent::ControlState;
use crate::catalog::InSyncSet;
use crate::catalog::tables::Dbid;

/// A content that may lose commits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContentRisk {
    /// The replicas that cannot vouch for what they have acknowledged.
    pub absent: Vec<(String, Absence)>,
    pub survivor: Survivor,
    pub archive: ArchiveLead,
}

impl ContentRisk {
    /// Returns whether the content goes on from a replica that is known to be out of sync.
    #[must_use]
    pub const fn is_stale(&self) -> bool {
        match self.survivor {
            Survivor::OutOfSync { .. } => true,
            Survivor::InSync | Survivor::Unknown => {
                matches!(self.archive, ArchiveLead::More { .. })
            }
            Survivor::None => false,
        }
    }
}

/// The best replica that is left of a content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Survivor {
    /// By the last record that a survivor has. The lost hosts may have recorded more.
    InSync,
    OutOfSync {
        /// In microseconds UTC, if a survivor knows it.
        since: Option<u64>,
    },
    /// No survivor has a record of the content's in-sync set.
    Unknown,
    /// No replica is left, so the content can only begin empty.
    None,
}

/// A replica whose log may be chosen.
pub(super) struct Candidate<'a> {
    pub(super) dbid: Dbid,
    pub(super) control: &'a ControlState,
    /// Whether it has all that it has acknowledged.
    pub(super) is_intact: bool,
}

impl Survivor {
    pub(super) fn of(candidates: &[Candidate<'_>], recorded: Option<&InSyncSet>) -> Self {
        let mut intact = candidates.iter().filter(|candidate| candidate.is_intact);

        // A replica hears of changes while its agent is down, and the other way round.
        let configs = intact.clone().filter_map(|candidate| candidate.control.config.as_ref());
        let newer = configs.max_by_key(|config| config.version).filter(|config| {
            config.epoch.number > 0 && recorded.is_none_or(|set| config.version > set.version)
        });

        let is_in_sync = match (newer, recorded) {
            (Some(config), _) => intact.any(|it| config.is_member(it.control.identity.instance)),
            (None, Some(set)) => intact.any(|it| set.members.contains(&it.dbid)),
            (None, None) if !candidates.is_empty() && intact.next().is_none() => false,
            (None, None) => return Self::Unknown,
        };
        if is_in_sync {
            return Self::InSync;
        }

        let lacks_all =
            |set: &&InSyncSet| candidates.iter().all(|it| !set.members.contains(&it.dbid));
        Self::OutOfSync { since: recorded.filter(lacks_all).map(|set| set.since) }
    }
}

/// What the archive holds of a content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArchivedContent {
    /// The latest generation that has archived it.
    pub generation: ClusterId,
    /// The last epoch and the end of the archived log.
    pub end: DurableMark,
    /// The newest time to which it can be restored.
    pub point: Time,
    /// The fingerprint of the layout at that time, if it is known.
    pub layout: Option<u64>,
}

/// Whether the archive has commits of a content that no survivor has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ArchiveLead {
    /// There is no archive, or it cannot restore this content.
    NotArchived,
    /// It cannot be read, or not be compared with the surviving logs.
    Unknown,
    NoMore,
    More {
        /// The newest time to which it restores the content.
        point: Time,
    },
}

impl ArchiveLead {
    /// `parent` is the generation that the forced recovery continues.
    pub(super) fn of(
        archived: ArchivedContent,
        candidates: &[Candidate<'_>],
        parent: ClusterId,
    ) -> Self {
        let mut ends = candidates.iter().map(|candidate| candidate.control.end);

        // Epochs of two generations say nothing about each other.
        if archived.generation != parent && !candidates.is_empty() {
            Self::Unknown
        } else if ends.clone().any(|end| end >= Some(archived.end)) {
            Self::NoMore
        } else if ends.any(|end| end.is_none()) {
            Self::Unknown
        } else {
            Self::More { point: archived.point }
        }
    }
}
