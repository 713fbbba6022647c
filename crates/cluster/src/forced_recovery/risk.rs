//! What the survivors know about the commits that a content may lose.
//!
//! Only the logs choose the primaries. The in-sync sets and the archive that are read here inform
//! the administrator, and decide whether a forced recovery needs consent.

use std::collections::BTreeMap;
use std::fmt;

use outrigger_archive::Time;
use outrigger_net::ShardConfig;
use outrigger_replica::internals::generation::{Absence, ForcedRecovery};
use outrigger_wal::{ClusterId, DurableMark, ShardId};

use super::ClusterRecovery;
use crate::agent::ControlState;
use crate::catalog::tables::Dbid;
use crate::catalog::{CatalogBackup, InSyncSet, state_mismatch};

/// A content that may lose commits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContentRisk {
    pub absent: Vec<AbsentReplica>,
    pub survivor: Survivor,
    /// Whether the best log is that of a mirror whose state differs from its primary's.
    pub differs: bool,
    pub archive: ArchiveLead,
}

impl ContentRisk {
    /// Returns whether the content continues from a replica that is known to be out of sync.
    #[must_use]
    pub const fn is_stale(&self) -> bool {
        match self.survivor {
            Survivor::OutOfSync { .. } => true,
            // Commits that only the archive has prove that the survivor was left behind.
            Survivor::InSync | Survivor::Unknown => {
                matches!(self.archive, ArchiveLead::More { .. })
            }
            Survivor::None => false,
        }
    }
}

/// A replica that may lack commits which it has acknowledged, or whose log cannot be used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AbsentReplica {
    /// How messages name the replica: by its dbid, or by its host.
    pub name: String,
    pub absence: Absence,
}

impl fmt::Display for AbsentReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.absence)
    }
}

/// The state of the best replica that a content has left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Survivor {
    /// It is in the newest in-sync set that a survivor knows. The lost hosts may know a later one.
    InSync,
    /// It has left the in-sync set, or has lost data.
    OutOfSync {
        /// When it left the set, in microseconds UTC, if a survivor knows it.
        since: Option<u64>,
    },
    /// No survivor has a record of the content's in-sync set.
    Unknown,
    /// No replica is left, so the content can only begin empty.
    None,
}

/// A replica whose log may be chosen.
pub(super) struct Candidate<'a> {
    dbid: Dbid,
    control: &'a ControlState,
    /// Whether it has all that it has acknowledged.
    is_intact: bool,
    /// Whether a comparison has found its state to differ.
    differs: bool,
}

/// Returns whether a replica that differs would become the primary. Among equal logs it comes last.
fn would_promote_mismatch(candidates: &[Candidate<'_>]) -> bool {
    let best = candidates.iter().max_by_key(|replica| (replica.control.end, !replica.differs));
    best.is_some_and(|replica| replica.differs)
}

impl Survivor {
    /// Judges the candidates of a content. `recorded` is its in-sync set according to the catalog.
    fn of(candidates: &[Candidate<'_>], recorded: Option<&InSyncSet>) -> Self {
        let intact: Vec<_> = candidates.iter().filter(|candidate| candidate.is_intact).collect();

        let is_in_sync = match (newer_config(&intact, recorded), recorded) {
            (Some(config), _) => {
                intact.iter().any(|replica| config.is_member(replica.control.identity.instance))
            }
            (None, Some(set)) => intact.iter().any(|replica| set.members.contains(&replica.dbid)),
            // No record is needed to judge replicas that have all lost data.
            (None, None) if intact.is_empty() && !candidates.is_empty() => false,
            (None, None) => return Self::Unknown,
        };
        if is_in_sync {
            return Self::InSync;
        }

        // The time of the recorded set tells when they left it only if it has none of them.
        let set_without_candidates = recorded
            .filter(|set| candidates.iter().all(|replica| !set.members.contains(&replica.dbid)));
        Self::OutOfSync { since: set_without_candidates.map(|set| set.since) }
    }

    /// Returns whether the replica is known to have left the in-sync set before this time.
    pub(super) const fn left_sync_before(self, utc_micros: u64) -> bool {
        matches!(self, Self::OutOfSync { since: Some(since) } if since < utc_micros)
    }
}

/// Returns the newest configuration in the files of these replicas, if it is newer than the
/// recorded set. Either may be the newer one: a replica hears of changes while its agent is down,
/// and an agent while its replica is.
fn newer_config<'a>(
    replicas: &[&Candidate<'a>],
    recorded: Option<&InSyncSet>,
) -> Option<&'a ShardConfig> {
    let configs = replicas.iter().filter_map(|replica| replica.control.config.as_ref());
    let newest = configs.max_by_key(|config| config.version)?;

    let has_had_primary = newest.epoch.number > 0;
    let is_newer = recorded.is_none_or(|set| newest.version > set.version);
    (has_had_primary && is_newer).then_some(newest)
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
    /// The archive cannot be read, or cannot be compared with the surviving logs.
    Unknown,
    /// A surviving log has everything that is archived.
    NoMore,
    /// The archive goes further than all surviving logs.
    More {
        /// The newest time to which it restores the content.
        point: Time,
    },
}

impl ArchiveLead {
    /// Compares the archive with the surviving logs. `parent` is the generation that the forced
    /// recovery continues.
    fn of(archived: ArchivedContent, candidates: &[Candidate<'_>], parent: ClusterId) -> Self {
        // Epochs of two generations say nothing about each other.
        if archived.generation != parent && !candidates.is_empty() {
            return Self::Unknown;
        }

        if candidates.iter().any(|replica| replica.control.end >= Some(archived.end)) {
            Self::NoMore
        } else if candidates.iter().any(|replica| replica.control.end.is_none()) {
            Self::Unknown
        } else {
            Self::More { point: archived.point }
        }
    }
}

impl ClusterRecovery {
    /// Returns the risk of each content that has an absent replica. All others lose nothing.
    pub(super) fn assess_risks(
        &self,
        recovery: &ForcedRecovery,
        layout: &CatalogBackup,
    ) -> BTreeMap<ShardId, ContentRisk> {
        let rows = &layout.rows;
        let parent = recovery.fence().parent;
        let uninitialized = self.inventory.uninitialized_shards(layout);
        let absences: BTreeMap<_, _> =
            recovery.absent().iter().map(|(place, absence)| (place.instance, absence)).collect();

        let mut absent: BTreeMap<ShardId, Vec<AbsentReplica>> = BTreeMap::new();
        let mut candidates: BTreeMap<ShardId, Vec<Candidate<'_>>> = BTreeMap::new();
        for (&dbid, row) in &rows.instances {
            // A content that seems never to have had a primary may have commits on a lost host,
            // because the backup may be a moment older than its first commit.
            let is_uninitialized = uninitialized.contains(&row.shard);
            let absence = if is_uninitialized && self.options.lost.contains(&row.host) {
                Some(Absence::HostLost)
            } else {
                absences.get(&row.instance).copied().cloned()
            };

            let log_counts =
                matches!(absence, None | Some(Absence::Incomplete | Absence::OtherGeneration));
            if log_counts
                && !is_uninitialized
                && let Some(control) = self.inventory.control(row)
            {
                let differs = state_mismatch::recorded(&rows.settings, row.instance).is_some();
                let candidate = Candidate { dbid, control, is_intact: absence.is_none(), differs };
                candidates.entry(row.shard).or_default().push(candidate);
            }

            if let Some(absence) = absence {
                let replica = AbsentReplica { name: row.label(dbid), absence };
                absent.entry(row.shard).or_default().push(replica);
            }
        }

        let mut risks = BTreeMap::new();
        for (shard, absent) in absent {
            let candidates = candidates.remove(&shard).unwrap_or_default();
            // The in-sync sets of another generation say nothing about these logs.
            let recorded = rows.in_sync_sets.get(&shard).filter(|_| rows.cluster == Some(parent));

            let survivor = Survivor::of(&candidates, recorded);
            let archive = self.archive_lead(shard, &candidates, parent);
            let differs = would_promote_mismatch(&candidates);
            risks.insert(shard, ContentRisk { absent, survivor, differs, archive });
        }
        risks
    }

    /// Returns whether the archive has more of a content than its `candidates`.
    pub(super) fn archive_lead(
        &self,
        shard: ShardId,
        candidates: &[Candidate<'_>],
        parent: ClusterId,
    ) -> ArchiveLead {
        let contents = match &self.archived {
            Some(Ok(contents)) => contents,
            Some(Err(_)) => return ArchiveLead::Unknown,
            None => return ArchiveLead::NotArchived,
        };
        match contents.get(&shard) {
            Some(archived) => ArchiveLead::of(*archived, candidates, parent),
            None => ArchiveLead::NotArchived,
        }
    }
}
