//! The cluster manifest, which records the archive's owner, the history of the partition map, and
//! the restore points.
//!
//! A restore is consistent if it puts all shards at positions that they had under the same
//! partition map. An unfinished row migration then resumes as it would after a crash. Each map
//! therefore has a *period* that is bounded by two *cuts*, where a cut is one commit position per
//! shard. A restore keeps every shard within one period, regardless of clock skew.
//!
//! The latest period is *open* while no rows can move. The coordinator closes it before a migration
//! starts. From then on it ends, for each shard, at the last position that the shard has reported
//! under that map.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::archive::Archive;
use crate::document::{Checked, Flaw};
use crate::error::{ArchiveError, Result};
use crate::manifest::Manifest;
use crate::owner::check_writer;
use crate::target::Time;
use crate::timeline::{Position, Window};

pub(crate) const NAME: &str = crate::objects::CLUSTER_MANIFEST;
const MAX_SHARDS: usize = u16::MAX as usize;
/// A time between two periods is restored to the end of the first, unless the gap is longer than
/// this.
const MAX_BRIDGED_GAP: Duration = Duration::from_secs(60);

/// The partition map of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RowMap {
    /// Its version in the catalog.
    pub version: u64,
    /// `None` unless an expansion is moving rows.
    pub moves: Option<MoveProgress>,
    /// The map, which only the service reads.
    pub value: Vec<u8>,
}

/// Progress of the moves that follow an expansion, in buckets of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveProgress {
    /// Buckets that their new shard serves.
    pub moved: u32,
    /// All buckets that move.
    pub planned: u32,
}

/// The shards of a cluster, and the distribution of its rows.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Layout {
    /// The shards that hold rows.
    pub shards: BTreeSet<i32>,
    /// `None` for replicas without a coordinator.
    pub map: Option<RowMap>,
    /// Whether the stores are those of the key-value server.
    pub is_key_value: bool,
}

impl Layout {
    /// Returns a value that changes whenever shards are added or rows move. A recovered catalog has
    /// the same one. A second site stores it, so the hash is a format.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let Some(map) = &self.map else { return 0 };

        // The map of an embedder's program is empty, so only the shards tell its layouts apart.
        let shards: Vec<_> = self.shards.iter().flat_map(|shard| shard.to_le_bytes()).collect();
        xxh3_64_with_seed(&map.value, xxh3_64(&shards))
    }
}

/// The commit positions of all shards under one partition map.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ConsistentCut {
    /// The cut has all commits before this time.
    pub began: Time,
    /// The cut has no commits after this time.
    pub ended: Time,
    /// By shard. In a period, it includes new shards that have no rows yet.
    pub positions: BTreeMap<i32, Position>,
}

/// A named state of a cluster. Retention keeps it until it is deleted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestorePoint {
    /// Unique in the archive.
    pub name: String,
    /// The layout during the cut.
    pub layout: Layout,
    /// One LSN for each shard.
    pub cut: ConsistentCut,
}

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Period {
    pub(crate) layout: Layout,
    pub(crate) first: ConsistentCut,
    pub(crate) last: ConsistentCut,
    /// The generations that have recorded these two cuts.
    first_generation: ClusterId,
    last_generation: ClusterId,
    pub(crate) is_open: bool,
}

/// Compares a position from one of `generations` with a `bound` recorded by some generation.
fn compare(
    position: Position,
    generations: &Range<ClusterId>,
    bound: Position,
    recorded_by: ClusterId,
) -> Ordering {
    if generations.contains(&recorded_by) {
        position.cmp(&bound)
    } else {
        generations.start.cmp(&recorded_by)
    }
}

impl Period {
    /// Returns the position within this period that is nearest to `wanted`. For `generations`, see
    /// [`Manifest::generations_of`].
    pub(crate) fn clamp(
        &self,
        shard: i32,
        wanted: Position,
        generations: &Range<ClusterId>,
    ) -> Position {
        if let Some(&first) = self.first.positions.get(&shard)
            && self.is_ahead_of(shard, wanted, generations)
        {
            return first;
        }

        if !self.is_open
            && let Some(&last) = self.last.positions.get(&shard)
            && compare(wanted, generations, last, self.last_generation).is_gt()
        {
            return last;
        }
        wanted
    }

    /// Returns whether a position of one of `generations` is before the first cut.
    pub(crate) fn is_ahead_of(
        &self,
        shard: i32,
        position: Position,
        generations: &Range<ClusterId>,
    ) -> bool {
        let first = self.first.positions.get(&shard);
        first.is_some_and(|at| compare(position, generations, *at, self.first_generation).is_lt())
    }

    /// Returns whether a shard of the cut is before this period. That happens when an earlier
    /// generation has begun the period with commits that no survivor has.
    fn begins_after(&self, cut: &ConsistentCut) -> bool {
        cut.positions.iter().any(|(shard, at)| self.first.positions.get(shard) > Some(at))
    }

    /// Returns whether the end of this period may stand in for the times until `next` begins.
    fn bridges_to(&self, next: &Self) -> bool {
        // After a forced recovery, an embedder's clients can use new shards before any cut includes
        // them.
        let may_lack_shards = !next.layout.is_key_value
            && next.first_generation != self.last_generation
            && !next.layout.shards.is_subset(&self.layout.shards);
        !may_lack_shards && next.first.ended.since(self.last.ended) <= MAX_BRIDGED_GAP
    }

    /// Returns whether retention has removed all states that a shard had in this closed period.
    fn has_expired(&self, manifest: &Manifest) -> bool {
        if self.is_open {
            return false;
        }
        let Some(first) = self.first.positions.get(&manifest.shard) else { return false };
        let Some(last) = self.last.positions.get(&manifest.shard) else { return false };

        let compare_at = |window: &Window<'_>, lsn, bound: &Position, recorded_by| {
            let position = window.timeline.tip.position(lsn);
            compare(position, &manifest.generations_of(position), *bound, recorded_by)
        };

        // If no window reaches the period, its log has not been uploaded yet, so it cannot have
        // expired.
        let mut reaching = manifest
            .windows()
            .filter(|window| compare_at(window, window.end, first, self.first_generation).is_ge())
            .peekable();
        reaching.peek().is_some()
            && reaching.all(|window| {
                compare_at(&window, window.snapshot.at, last, self.last_generation).is_gt()
            })
    }
}

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterManifest {
    /// The latest generation that has written here.
    pub(crate) cluster: ClusterId,
    /// The highest coordinator epoch that has written this manifest.
    pub(crate) epoch: u64,
    pub(crate) periods: Vec<Period>,
    pub(crate) points: Vec<RestorePoint>,
    /// The number of restore point deletions that have begun.
    pub(crate) deletions: u64,
    /// The shards that an embedder's program has had in use since the last cut. After a forced
    /// recovery, its clients may write to some that no period lists yet.
    pub(crate) uncut_shards: BTreeSet<i32>,
}

impl Checked for ClusterManifest {
    fn check(&self) -> std::result::Result<(), Flaw> {
        // Each shard of a layout costs its readers two requests.
        if self.shards().len() > MAX_SHARDS {
            return Err("has more shards than a cluster can have");
        }
        Ok(())
    }
}

impl ClusterManifest {
    fn observe(&mut self, layout: &Layout, is_open: bool, cut: Option<&ConsistentCut>) {
        if cut.is_some() {
            self.uncut_shards.clear();
        } else if !layout.is_key_value {
            self.uncut_shards.extend(&layout.shards);
        }

        if let Some(period) = self.periods.last_mut() {
            let is_same = period.layout.fingerprint() == layout.fingerprint();
            if is_same && let Some(cut) = cut {
                period.last.began = cut.began;
                period.last.ended = cut.ended;
                period.last.positions.extend(&cut.positions);
                period.last_generation = self.cluster;
            }

            let continues = is_same && cut.is_none_or(|cut| !period.begins_after(cut));
            period.is_open = continues && is_open;
            if continues {
                return;
            }
        }

        if let Some(cut) = cut {
            self.periods.push(Period {
                layout: layout.clone(),
                first: cut.clone(),
                last: cut.clone(),
                first_generation: self.cluster,
                last_generation: self.cluster,
                is_open,
            });
        }
    }

    /// Moves the end of the newest period for some of its shards, if it has this layout.
    fn extend(&mut self, layout: &Layout, positions: &BTreeMap<i32, Position>) {
        let Some(period) = self.periods.last_mut() else { return };

        // The positions of two generations cannot be compared.
        if period.layout.fingerprint() != layout.fingerprint()
            || period.last_generation != self.cluster
        {
            return;
        }

        for (shard, position) in positions {
            let last = period.last.positions.entry(*shard).or_insert(*position);
            *last = (*position).max(*last);
        }
    }

    /// Refuses a coordinator that has been replaced.
    fn admit_coordinator(&mut self, epoch: u64) -> Result<()> {
        if self.epoch > epoch {
            return Err(ArchiveError::local(
                "a newer coordinator writes to the archive. If it is that of a copy of this \
                 cluster, stop the copy and restart this coordinator; else stop this one",
            ));
        }

        self.epoch = epoch;
        Ok(())
    }

    /// Returns the shards of all periods and restore points. The newest layout lacks those of an
    /// expansion that was cancelled.
    pub(crate) fn shards(&self) -> BTreeSet<i32> {
        let of_periods = self.periods.iter().map(|period| &period.layout);
        let layouts = of_periods.chain(self.points.iter().map(|point| &point.layout));
        layouts.flat_map(|layout| &layout.shards).copied().collect()
    }

    /// Returns the period of the layout with this fingerprint.
    pub(crate) fn period(&self, layout: u64) -> Result<&Period> {
        self.periods.iter().rfind(|period| period.layout.has_fingerprint(layout)).ok_or_else(|| {
            let cause = "the archive lacks the state that this site has; create the site again";
            ArchiveError::NotRestorable(cause.to_owned())
        })
    }

    /// Returns each period with the times that it restores, the oldest first.
    pub(crate) fn timed_periods(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&Period, RangeInclusive<Time>)> {
        self.periods.iter().enumerate().map(|(index, period)| {
            let until = match self.periods.get(index + 1) {
                _ if period.is_open => Time::MAX,
                Some(next) if period.bridges_to(next) => next.first.ended,
                _ => period.last.ended,
            };
            (period, period.first.ended..=until)
        })
    }
}

impl Archive {
    pub(crate) fn cluster_manifest(&self) -> Result<ClusterManifest> {
        self.read_manifest(NAME)?.ok_or(ArchiveError::NoArchive)
    }

    /// Checks that the archive belongs to this cluster.
    ///
    /// # Errors
    /// [`ArchiveError::Foreign`], [`ArchiveError::Superseded`], [`ArchiveError::NoArchive`], or it
    /// cannot be read.
    pub fn check_owner(&self, cluster: ClusterId) -> Result<()> {
        check_writer(self.cluster_manifest()?.cluster, cluster)
    }

    /// Creates an archive for this cluster, unless it has one here. Nothing else creates an archive,
    /// because a missing one may only be unmounted.
    ///
    /// # Errors
    /// [`ArchiveError::Foreign`], [`ArchiveError::Superseded`], or the manifest cannot be written.
    pub fn begin(&self, cluster: ClusterId) -> Result<()> {
        self.update(NAME, |found: Option<ClusterManifest>| {
            let Some(manifest) = found else {
                self.check_conditions(&format!("probe-{cluster}-{}", Time::now().0))?;
                return Ok(ClusterManifest { cluster, ..ClusterManifest::default() });
            };
            check_writer(manifest.cluster, cluster)?;
            Ok(manifest)
        })?;
        Ok(())
    }

    /// Changes the manifest of this cluster.
    pub(crate) fn change_cluster(
        &self,
        cluster: ClusterId,
        mut change: impl FnMut(&mut ClusterManifest) -> Result<()>,
    ) -> Result<ClusterManifest> {
        let claim_and_change = |found: Option<ClusterManifest>| {
            let mut manifest = found.ok_or(ArchiveError::NoArchive)?;
            check_writer(manifest.cluster, cluster)?;
            if manifest.cluster != cluster {
                // The epochs of two generations cannot be compared.
                manifest.cluster = cluster;
                manifest.epoch = 0;
            }

            change(&mut manifest)?;
            Ok(manifest)
        };
        self.update(NAME, claim_and_change)
    }

    /// Claims the archive for a shard without a coordinator, and creates it if it is missing.
    ///
    /// # Errors
    /// As [`Self::begin`].
    pub fn claim(&self, cluster: ClusterId, shard: i32) -> Result<()> {
        self.begin(cluster)?;
        self.claim_existing(cluster, shard)
    }

    /// Lists a shard without a coordinator in the archive. Its rows never move.
    pub(crate) fn claim_existing(&self, cluster: ClusterId, shard: i32) -> Result<()> {
        self.change_cluster(cluster, |manifest| {
            let mut period = manifest.periods.pop().unwrap_or_default();
            period.layout.shards.insert(shard);
            manifest.periods.push(Period { is_open: true, ..period });
            Ok(())
        })?;

        self.mark_home()?;
        Ok(())
    }

    /// Records the present layout for the coordinator of `epoch`, with a cut if all shards answer.
    /// With `is_open`, no rows may move until a later call without it has succeeded.
    ///
    /// # Errors
    /// As [`Self::check_owner`], or the manifest cannot be replaced.
    pub fn record_layout(
        &self,
        cluster: ClusterId,
        epoch: u64,
        layout: &Layout,
        is_open: bool,
        cut: Option<&ConsistentCut>,
    ) -> Result<()> {
        self.change_cluster(cluster, |manifest| {
            manifest.admit_coordinator(epoch)?;
            manifest.observe(layout, is_open, cut);

            // Each row migration adds a period. Checking one shard is enough to find the expired
            // ones.
            if is_open
                && manifest.periods.len() > 1
                && let Some(shard) = layout.shards.first()
                && let Ok(shard) = self.manifest(*shard)
                && let Some(newest) = manifest.periods.pop()
            {
                manifest.periods.retain(|period| !period.has_expired(&shard));
                manifest.periods.push(newest);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Records positions that some shards have had under the recorded layout, while others were
    /// silent. Any positions under one partition map can be restored together.
    ///
    /// # Errors
    /// As [`Self::record_layout`].
    pub fn record_positions(
        &self,
        cluster: ClusterId,
        epoch: u64,
        layout: &Layout,
        positions: &BTreeMap<i32, Position>,
    ) -> Result<()> {
        self.change_cluster(cluster, |manifest| {
            manifest.admit_coordinator(epoch)?;
            manifest.extend(layout, positions);
            Ok(())
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATIONS: Range<ClusterId> = ClusterId(0)..ClusterId(1);
    const OPEN: bool = true;
    const CLOSED: bool = false;

    fn at(lsn: u64) -> Position {
        Position { epoch: 1, lsn, nonce: 0 }
    }

    fn observe(manifest: &mut ClusterManifest, map: u8, is_open: bool, lsn: Option<u64>) {
        let map = Some(RowMap { version: map.into(), moves: None, value: vec![map] });
        let cut = lsn.map(|lsn| ConsistentCut {
            began: Time(lsn),
            ended: Time(lsn),
            positions: [(0, at(lsn))].into(),
        });
        manifest.observe(&Layout { map, ..Layout::default() }, is_open, cut.as_ref());
    }

    /// The source of a move deletes its rows at LSN 35. Its clock must not affect which map is
    /// restored.
    #[test]
    fn no_clock_takes_a_shard_beyond_its_partition_map() {
        let mut manifest = ClusterManifest::default();
        observe(&mut manifest, 1, OPEN, Some(10));
        assert_eq!(manifest.periods[0].clamp(0, at(15), &GENERATIONS), at(15));
        observe(&mut manifest, 1, CLOSED, Some(20));
        observe(&mut manifest, 2, OPEN, Some(40));
        let clamped =
            manifest.periods.iter().map(|period| period.clamp(0, at(35), &GENERATIONS).lsn);
        assert_eq!(Vec::from_iter(clamped), [20, 40]);
    }

    #[test]
    fn a_shard_advances_without_a_cut_only_under_the_recorded_map() {
        let mut manifest = ClusterManifest::default();
        observe(&mut manifest, 1, CLOSED, Some(10));
        let layout = manifest.periods[0].layout.clone();

        manifest.extend(&layout, &[(0, at(20))].into());
        manifest.extend(&layout, &[(0, at(15))].into());
        manifest.extend(&Layout::default(), &[(0, at(30))].into());
        assert_eq!(manifest.periods[0].clamp(0, at(40), &GENERATIONS), at(20));
        assert_eq!(manifest.periods[0].last.began, Time(10), "the silent shards may lack more");
    }

    #[test]
    fn a_cut_before_its_period_begins_another_one() {
        let mut manifest = ClusterManifest::default();
        observe(&mut manifest, 1, OPEN, Some(30));
        observe(&mut manifest, 1, OPEN, Some(10));
        assert_eq!(manifest.periods.last().unwrap().clamp(0, at(15), &GENERATIONS), at(15));
    }

    #[test]
    fn no_time_after_a_forced_recovery_restores_an_embedder_without_its_new_shards() {
        let end_of_old_layout = |generation, is_key_value| {
            let mut manifest = ClusterManifest::default();
            observe(&mut manifest, 1, CLOSED, Some(10));

            let old = manifest.periods[0].layout.clone();
            let layout = Layout { shards: [0, 1].into(), is_key_value, ..old };
            let cut =
                ConsistentCut { began: Time(20), ended: Time(20), ..ConsistentCut::default() };
            manifest.cluster = ClusterId(generation);
            manifest.observe(&layout, OPEN, Some(&cut));

            let (_, times) = manifest.timed_periods().next().unwrap();
            *times.end()
        };

        assert_eq!(end_of_old_layout(1, false), Time(10));
        assert_eq!(end_of_old_layout(0, false), Time(20), "the archive has listed them first");
        assert_eq!(end_of_old_layout(1, true), Time(20), "the old shards have all rows");
    }

    #[test]
    fn another_map_closes_the_period_even_without_a_cut() {
        let mut manifest = ClusterManifest::default();
        observe(&mut manifest, 1, OPEN, Some(10));
        observe(&mut manifest, 2, OPEN, None);
        assert_eq!(
            Vec::from_iter(manifest.timed_periods().map(|(_, times)| times)),
            [Time(10)..=Time(10)]
        );
    }
}
