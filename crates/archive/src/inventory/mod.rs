//! The inventory of an archive: which points in time can be restored, and the plan for restoring
//! one.
//!
//! A target that the archive does not cover is an error. The planner never silently substitutes
//! another target.

mod tail;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use outrigger_wal::{ClusterId, LogId};
use serde::{Deserialize, Serialize};

use self::tail::LatestPlan;
pub use self::tail::{Reconcile, Reconciled, Tail};
use crate::archive::{Archive, OUTDATED};
use crate::clock::{intersection, merged};
use crate::cluster_manifest::{self, ClusterManifest, Layout, Period, RestorePoint};
use crate::error::{ArchiveError, Result};
use crate::manifest::{Manifest, not_archived};
use crate::options::ArchiveOptions;
use crate::retention::expire;
use crate::target::{Target, Time};
use crate::timeline::{Branch, Position, Snapshot, Window};

/// A new shard is empty, so its first snapshot is quick. If there is none after this time,
/// archiving has failed or the snapshot is lost.
const FIRST_SNAPSHOT_TIME: Duration = Duration::from_secs(20);
/// An interrupted restore of the latest state starts over if the archive has advanced by more than
/// this.
const MAX_PLAN_AGE: Duration = Duration::from_secs(3600);

/// How to restore one state of a shard: a snapshot, and the log from there to the target position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardPlan {
    pub shard: i32,
    /// The end of the restored log.
    pub end: Position,
    /// The segment size of the archived log, in bytes.
    pub segment_bytes: u64,
    pub(crate) log: LogId,
    pub(crate) timeline: u64,
    pub(crate) snapshot: Snapshot,
}

impl ShardPlan {
    pub(crate) fn new(manifest: &Manifest, window: &Window<'_>, end: Position) -> Self {
        let Branch { log, segment_bytes, .. } = window.timeline.branch;
        Self {
            shard: manifest.shard,
            end,
            segment_bytes,
            log,
            timeline: window.timeline.number,
            snapshot: window.snapshot.clone(),
        }
    }

    /// Returns whether this manifest still lists every object that the plan needs.
    pub(crate) fn is_kept_by(&self, manifest: &Manifest) -> bool {
        manifest
            .windows()
            .any(|window| *window.snapshot == self.snapshot && window.contains(self.end))
    }

    /// Returns the size of the snapshot plus the log space to replay, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.snapshot.bytes.saturating_add(self.end.lsn.saturating_sub(self.snapshot.from))
    }
}

/// How to restore one state of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Plan {
    /// The state has every commit that was acknowledged before this time.
    pub time: Time,
    /// The distribution of its rows.
    pub layout: Layout,
    /// The newest epoch of the source's coordinator.
    pub epoch: u64,
    /// In the order of their numbers.
    pub shards: Vec<ShardPlan>,
}

/// The contents of an archive for one shard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShardSummary {
    pub shard: i32,
    /// The latest generation that has archived it.
    pub generation: ClusterId,
    /// The end of its log.
    pub end: Position,
    /// Its newest restorable moment.
    pub restorable_until: Option<Time>,
    /// The size of its log objects.
    pub log_bytes: u64,
    /// The time and the size in bytes of each snapshot, the oldest first.
    pub snapshots: Vec<(Time, u64)>,
    /// Whether a requested snapshot is still missing.
    pub wants_snapshot: bool,
}

impl ShardSummary {
    fn new(manifest: &Manifest) -> Self {
        let extents = manifest.timelines().flat_map(|timeline| &timeline.extents);
        let snapshots = manifest.timelines().flat_map(|timeline| &timeline.snapshots);

        Self {
            shard: manifest.shard,
            generation: manifest.cluster,
            end: manifest.current.end(),
            restorable_until: manifest.restorable_until(),
            log_bytes: extents.map(|extent| extent.log_bytes).fold(0, u64::saturating_add),
            snapshots: snapshots.map(|snapshot| (snapshot.taken, snapshot.bytes)).collect(),
            wants_snapshot: manifest.wants_snapshot,
        }
    }
}

/// The manifests of an archive at one moment.
#[derive(Debug)]
pub struct Inventory {
    pub(crate) archive: Archive,
    pub(crate) cluster: ClusterManifest,
    pub(crate) shards: BTreeMap<i32, Manifest>,
    /// The manifests and copies that are missing or corrupt.
    pub(crate) lost: Vec<String>,
    pub(crate) accepts_nearest: bool,
    /// See [`Self::retain_shard`].
    pub(crate) only_shard: Option<i32>,
    /// See [`Self::reconcile_with`].
    pub(crate) reconcile: Option<Reconcile>,
    /// A warning to show to every user of this inventory.
    pub warning: Option<&'static str>,
}

impl Inventory {
    /// Reads the manifests.
    ///
    /// # Errors
    /// There is no archive, it cannot be read, or the key is wrong.
    pub fn read(archive: &Archive) -> Result<Self> {
        Self::check(archive, &mut Vec::new())
    }

    pub(crate) fn check(archive: &Archive, findings: &mut Vec<ArchiveError>) -> Result<Self> {
        let before = archive.cluster_manifest()?;
        let mut shards = BTreeMap::new();
        for shard in &before.shards() {
            let name = Manifest::name(*shard);
            match archive.check_manifest::<Manifest>(&name, findings)? {
                Some(found) if !found.cluster.is_same_cluster(before.cluster) => {
                    findings.push(ArchiveError::corrupt(&name, "belongs to another cluster"));
                }
                Some(found) => {
                    shards.insert(*shard, found);
                }
                None => {}
            }
        }

        // ORDER: if a period is still open now, no rows have moved in the log that was listed.
        let mut cluster: ClusterManifest = archive
            .check_manifest(cluster_manifest::NAME, findings)?
            .ok_or(ArchiveError::NoArchive)?;

        // The manifests above may be older than a point that was created meanwhile.
        cluster.points.retain(|point| before.points.contains(point));
        crate::migration::split_at_expansions(&mut cluster, &shards);

        let mut is_short = false;
        if archive.is_copy() {
            // Likewise, a manifest and its backup copy were read at different times.
            findings.retain(|finding| match finding {
                ArchiveError::Corrupt { cause, .. } => cause != OUTDATED,
                _ => true,
            });
            for manifest in shards.values_mut() {
                is_short |= archive.end_at_copied(manifest)?;
            }
        }

        let lost = findings.iter().filter_map(ArchiveError::object).map(str::to_owned);
        Ok(Self {
            archive: archive.clone(),
            cluster,
            shards,
            lost: lost.collect(),
            accepts_nearest: false,
            only_shard: None,
            reconcile: None,
            warning: is_short
                .then_some("this copy of an archive lacks the last uploads of its original"),
        })
    }

    /// Returns the restore points, the oldest first.
    #[must_use]
    pub fn points(&self) -> &[RestorePoint] {
        &self.cluster.points
    }

    /// Returns the names of points whose creation or deletion has not ended. They cannot be
    /// restored, and retain log until [`Archive::delete_point`] removes them.
    #[must_use]
    pub fn unfinished_points(&self) -> BTreeSet<&str> {
        let names =
            self.shards.values().flat_map(|manifest| &manifest.pins).map(|pin| pin.name.as_str());
        names.filter(|name| self.points().iter().all(|point| point.name != *name)).collect()
    }

    /// Returns whether the archive is one of the key-value server.
    #[must_use]
    pub fn is_key_value(&self) -> bool {
        self.cluster.periods.iter().all(|period| period.layout.is_key_value)
    }

    /// Returns the shards of the newest layout that have no manifest.
    pub fn missing_shards(&self) -> impl Iterator<Item = i32> {
        let all = self.cluster.periods.last().into_iter().flat_map(|period| &period.layout.shards);
        all.copied().filter(|shard| !self.shards.contains_key(shard))
    }

    /// Returns the shards that an embedder's program uses, although no layout lists them yet.
    pub fn unlisted_shards(&self) -> impl Iterator<Item = i32> {
        let listed = self.cluster.periods.last().map(|period| &period.layout.shards);
        let uncut = self.cluster.uncut_shards.iter().copied();
        uncut.filter(move |shard| listed.is_some_and(|listed| !listed.contains(shard)))
    }

    /// Returns whether a shard has yet to upload the log up to the first cut of the newest layout.
    /// Until it has, no state of that layout can be restored.
    #[must_use]
    pub fn awaits_first_cut(&self) -> bool {
        let Some(period) = self.cluster.periods.last() else { return false };
        if self.missing_shards().next().is_some() {
            return true;
        }

        self.present_shards().any(|manifest| {
            let end = manifest.current.end();
            period.is_ahead_of(manifest.shard, end, &manifest.generations_of(end))
        })
    }

    /// Returns whether rows may have been moving when the archive was last written.
    #[must_use]
    pub fn is_expanding(&self) -> bool {
        self.cluster.periods.last().is_some_and(|period| !period.is_open)
    }

    /// Lets the latest state of a key-value store go on after the last cut of an expansion. Its
    /// layout may then be one that the source never had, so a second site cannot follow from it.
    pub fn reconcile_with(&mut self, reconcile: Reconcile) {
        self.reconcile = Some(reconcile);
    }

    /// Limits all plans to one shard, so that the loss of others does not matter. The latest state
    /// is then the end of its log, which may be after moves that the plan's layout does not show.
    ///
    /// # Errors
    /// The shard has no manifest, or that cannot be read.
    pub fn retain_shard(&mut self, shard: i32) -> Result<()> {
        self.only_shard = Some(shard);

        // Rows may reach a new shard before any cut has a layout that lists it.
        if self.is_expanding()
            && !self.cluster.shards().contains(&shard)
            && let Some(manifest) = self.archive.read_manifest(&Manifest::name(shard))?
        {
            self.shards.insert(shard, manifest);
        }

        if !self.shards.contains_key(&shard) {
            return Err(not_archived(shard));
        }

        let ClusterManifest { periods, points, uncut_shards, .. } = &mut self.cluster;
        uncut_shards.retain(|other| *other == shard);
        for period in periods {
            period.layout.shards.retain(|other| *other == shard);
        }

        for RestorePoint { layout, cut, .. } in points {
            layout.shards.retain(|other| *other == shard);
            cut.positions.retain(|other, _| *other == shard);
        }
        Ok(())
    }

    /// Forgets what retention would delete at the time `now` under these options, so that a change
    /// of the options can be previewed. The archive does not change.
    pub fn apply_retention(&mut self, options: &ArchiveOptions, now: Time) {
        let last_cut = self.last_cut();
        for (shard, manifest) in &mut self.shards {
            expire(manifest, options, now, last_cut.get(shard).copied());
        }
    }

    /// Describes each shard of the newest layout.
    pub fn shards(&self) -> impl Iterator<Item = ShardSummary> {
        self.present_shards().map(ShardSummary::new)
    }

    pub(crate) fn present_shards(&self) -> impl Iterator<Item = &Manifest> {
        let all = self.cluster.periods.last().into_iter().flat_map(|period| &period.layout.shards);
        all.filter_map(|shard| self.shards.get(shard))
    }

    /// Returns the newest time to which one shard can be restored, whatever the others lack.
    #[must_use]
    pub fn latest_time_of(&self, shard: i32) -> Option<Time> {
        let own = merged(self.shards.get(&shard)?.windows().flat_map(|window| window.restorable()));
        let periods = self.cluster.timed_periods();
        let periods = periods.filter(|(period, _)| period.layout.shards.contains(&shard));

        let common = intersection(&own, &merged(periods.map(|(_, times)| times)));
        common.last().map(|times| *times.end())
    }

    /// Returns the layout that a restore to this time has.
    #[must_use]
    pub fn layout_at(&self, time: Time) -> Option<&Layout> {
        let (period, _) = self.cluster.timed_periods().rfind(|(_, times)| times.contains(&time))?;
        Some(&period.layout)
    }

    /// Returns the times to which all shards can be restored, the oldest first.
    #[must_use]
    pub fn restorable(&self) -> Vec<RangeInclusive<Time>> {
        let mut by_shard = BTreeMap::new();
        for (shard, manifest) in &self.shards {
            let times = manifest.windows().flat_map(|window| window.restorable());
            by_shard.insert(shard, merged(times));
        }

        let mut restorable = Vec::new();
        for (period, times) in self.cluster.timed_periods() {
            let mut common = vec![times];
            for shard in &period.layout.shards {
                match by_shard.get(shard) {
                    Some(own) => common = intersection(&common, own),
                    None => common.clear(),
                }
            }
            restorable.append(&mut common);
        }

        merged(restorable.into_iter())
    }

    /// Describes the times of [`Self::restorable`] for a message.
    #[must_use]
    pub fn describe_restorable(&self) -> String {
        let ranges: Vec<_> = self
            .restorable()
            .iter()
            .map(|range| format!("{} to {}", range.start(), range.end()))
            .collect();
        if ranges.is_empty() { "nothing".to_owned() } else { ranges.join(", and ") }
    }

    /// Plans the restore of a target.
    ///
    /// # Errors
    /// [`ArchiveError::NotRestorable`] if the archive lacks it, or the log cannot be read.
    pub fn plan(&self, target: &Target) -> Result<Plan> {
        let plan = if self.accepts_nearest {
            self.plan_nearest(target)?
        } else {
            self.plan_consistent(target)?
        };
        if *target != Target::Latest {
            return Ok(plan);
        }

        // After corruption, the nearest state is an earlier moment, at which all shards stay.
        let is_newest_cut = self.plan_latest().as_ref() == Some(&plan);
        let LatestPlan { plan, cut_short } = match self.reconcile {
            Some(reconcile)
                if plan.layout.is_key_value && is_newest_cut && self.only_shard.is_none() =>
            {
                self.add_tails(plan, reconcile)?
            }
            _ => LatestPlan { cut_short: self.cut_short_by(&plan), plan },
        };

        match cut_short.filter(|_| !self.accepts_nearest) {
            Some(shard) => Err(ArchiveError::NotRestorable(format!(
                "the archive has later commits of content {shard}, but no state of all contents \
                 that includes them, because the cluster was being expanded. It reaches {}; give a \
                 time, or ask for the nearest restorable state",
                plan.time
            ))),
            None => Ok(plan),
        }
    }

    /// Returns a shard whose archived log goes on after the end of a plan, or is not in it at all.
    pub(crate) fn cut_short_by(&self, plan: &Plan) -> Option<i32> {
        let is_cut_short = |manifest: &&Manifest| {
            let planned = plan.shards.iter().find(|planned| planned.shard == manifest.shard);
            let archived = manifest.windows().next().map(|window| window.end);
            planned.map(|planned| planned.end.lsn) < archived
        };
        self.present_shards().find(is_cut_short).map(|manifest| manifest.shard)
    }

    /// As [`Self::plan`], for a reader that goes on to follow the archive, and so loses nothing if
    /// the latest state ends before the log of some shards.
    pub(crate) fn plan_consistent(&self, target: &Target) -> Result<Plan> {
        let plan = self.plan_listed(target)?.ok_or_else(|| self.lacks(target))?;

        if !matches!(target, Target::Name(_))
            && let Some(known_until) = self.layout_known_until()
            && plan.time > known_until
        {
            return Err(ArchiveError::NotRestorable(format!(
                "the coordinator has not written to the archive since a forced recovery, so the \
                 cluster may have had more contents after {known_until}; give a time up to then, \
                 or ask for the nearest restorable state"
            )));
        }

        // Only the latest state may come from an earlier period than its target, or depend on what
        // the copy of a manifest lacks.
        if *target != Target::Latest {
            return Ok(plan);
        }

        if let Some(shard) = self.left_out_by(&plan) {
            return Err(ArchiveError::NotRestorable(format!(
                "the archive has no state of all contents since content {shard} was added. It \
                 reaches {} without that content; give a time, or ask for the nearest restorable \
                 state",
                plan.time
            )));
        }

        let of_shards = plan.shards.iter().map(|plan| Manifest::name(plan.shard));
        let mut manifests = of_shards.chain([cluster_manifest::NAME.to_owned()]);
        match manifests.find(|name| self.lost.contains(name)) {
            Some(name) => Err(ArchiveError::NotRestorable(format!(
                "the archive's object {name} is lost or corrupt, and its copy may lack the last \
                 upload. It reaches {}; give a time, or ask for the nearest restorable state",
                plan.time
            ))),
            None => Ok(plan),
        }
    }

    /// Returns the time after which an embedder's program may have used shards that the archive does
    /// not list, if there is one.
    ///
    /// A forced recovery shows the shards of an unfinished expansion to clients at once, and the
    /// other shards resume their uploads whether or not the new coordinator reaches the archive.
    fn layout_known_until(&self) -> Option<Time> {
        let period = self.cluster.periods.last()?;
        let is_embedders_cluster = period.layout.map.is_some() && !period.layout.is_key_value;
        let is_outdated = self
            .present_shards()
            .any(|manifest| manifest.cluster.is_later_than(self.cluster.cluster));

        (is_embedders_cluster && is_outdated).then_some(period.last.ended)
    }

    /// Returns a shard in use whose data a plan of the latest state would leave out, preferably one
    /// that is lost.
    fn left_out_by(&self, plan: &Plan) -> Option<i32> {
        let newest = &self.cluster.periods.last()?.layout;

        // In the key-value store, a new shard's rows came from the old shards, so the earlier
        // layout's state is complete and can be used until the uploads reach the new layout. Rows
        // move only to a shard that has a snapshot, so once any have moved, a shard without one may
        // be lost.
        let moves = newest.map.as_ref().and_then(|map| map.moves);
        let is_before_moves = moves.is_some_and(|progress| progress.moved == 0);
        let is_only_late =
            |shard: &i32| newest.is_key_value && (is_before_moves || self.has_snapshot(*shard));
        let in_use = &newest.shards | &self.cluster.uncut_shards;
        let added = in_use.difference(&plan.layout.shards).copied();
        added.filter(|shard| !is_only_late(shard)).min_by_key(|shard| self.has_snapshot(*shard))
    }

    fn has_snapshot(&self, shard: i32) -> bool {
        self.shards.get(&shard).is_some_and(|manifest| manifest.windows().next().is_some())
    }

    /// Plans with the manifests as they were read, also from copies.
    fn plan_listed(&self, target: &Target) -> Result<Option<Plan>> {
        match target {
            Target::Name(name) => {
                let RestorePoint { layout, cut, .. } = self.point(name)?;
                Ok(self.plan_positions(layout, cut.began, &cut.positions))
            }
            Target::Time(time) => {
                for (period, times) in self.cluster.timed_periods().rev() {
                    if times.contains(time)
                        && let Some(plan) = self.plan_time(period, *time)?
                    {
                        return Ok(Some(plan));
                    }
                }
                Ok(None)
            }
            Target::Latest => Ok(self.plan_latest()),
        }
    }

    fn plan_latest(&self) -> Option<Plan> {
        if let Some(shard) = self.only_shard {
            return self.plan_end_of(shard);
        }

        for period in self.cluster.periods.iter().rev() {
            let Some((time, positions)) = self.latest(&period.layout) else {
                // An earlier period is used only while the later one has not been uploaded yet.
                if self.is_recent(period) {
                    continue;
                }
                return None;
            };

            if let Some(plan) = self.plan_period(period, time, positions) {
                return Some(plan);
            }
        }

        None
    }

    /// One shard need not agree with any other, so no cut limits it.
    fn plan_end_of(&self, shard: i32) -> Option<Plan> {
        let newest = self.cluster.periods.last()?;
        let layout = Layout { shards: [shard].into(), ..newest.layout.clone() };
        let (time, positions) = self.latest(&layout)?;
        self.plan_positions(&layout, time, &positions)
    }

    /// As [`Self::plan`], but takes the newest earlier state if the archive lacks the target.
    ///
    /// # Errors
    /// As [`Self::plan`], if there is no earlier state either.
    pub fn plan_nearest(&self, target: &Target) -> Result<Plan> {
        let find = |target: &Target| match self.plan_listed(target) {
            Err(ArchiveError::NotRestorable(_)) => Ok(None),
            result => result,
        };
        if let Some(plan) = find(target)? {
            return Ok(plan);
        }

        let wanted = match target {
            Target::Name(name) => self.point(name)?.cut.began,
            Target::Time(time) => *time,
            Target::Latest => Time::MAX,
        };
        let ranges = self.restorable().into_iter().filter(|range| *range.start() <= wanted);
        let times = ranges.map(|range| Target::Time(wanted.min(*range.end())));
        let points = self
            .points()
            .iter()
            .filter(|point| point.cut.ended <= wanted)
            .map(|point| Target::Name(point.name.clone()));
        let mut newest: Option<Plan> = None;
        for candidate in times.chain(points) {
            let Some(plan) = find(&candidate)? else { continue };
            if newest.as_ref().is_none_or(|newest| plan.time >= newest.time) {
                newest = Some(plan);
            }
        }
        newest.ok_or_else(|| self.lacks(target))
    }

    /// Returns whether an interrupted restore may keep its plan, although the same target now gives
    /// `fresh`. Both plans must restore the same state, except that the latest state may have
    /// advanced by up to an hour.
    #[must_use]
    pub fn can_continue(&self, earlier: &Plan, target: &Target, fresh: &Plan) -> bool {
        let ends = |plan: &Plan| Vec::from_iter(plan.shards.iter().map(|shard| shard.end));
        let is_recent = *target == Target::Latest && fresh.time.since(earlier.time) <= MAX_PLAN_AGE;
        let is_kept = |plan: &ShardPlan| {
            self.shards.get(&plan.shard).is_some_and(|manifest| plan.is_kept_by(manifest))
        };
        (is_recent || ends(earlier) == ends(fresh)) && earlier.shards.iter().all(is_kept)
    }

    fn point(&self, name: &str) -> Result<&RestorePoint> {
        self.points().iter().find(|point| point.name == name).ok_or_else(|| {
            ArchiveError::NotRestorable(format!("the archive has no restore point {name}"))
        })
    }

    fn lacks(&self, target: &Target) -> ArchiveError {
        if !self.restorable().is_empty() {
            let restorable = self.describe_restorable();
            let cause = match self.missing_shards().next() {
                Some(shard) => format!(", and lacks content {shard}"),
                None => String::new(),
            };
            return ArchiveError::NotRestorable(format!(
                "the archive cannot restore {target}{cause}; it has {restorable}"
            ));
        }

        for shard in self.cluster.periods.iter().flat_map(|period| &period.layout.shards) {
            if !self.has_snapshot(*shard) {
                return not_archived(*shard);
            }
        }

        ArchiveError::NotRestorable("the archive has no moment of all contents".to_owned())
    }

    fn plan_time(&self, period: &Period, time: Time) -> Result<Option<Plan>> {
        let mut positions = BTreeMap::new();
        for shard in &period.layout.shards {
            let Some(manifest) = self.shards.get(shard) else { return Ok(None) };
            let has_time =
                |window: &Window<'_>| window.restorable().iter().any(|range| range.contains(&time));
            let Some(window) = manifest.windows().find(has_time) else {
                return Ok(None);
            };

            let lsn = self.archive.lsn_at(manifest, &window, time)?;
            positions.insert(*shard, window.timeline.tip.position(lsn));
        }

        Ok(self.plan_period(period, time, positions))
    }

    /// Returns whether the new shards of a period may still be taking their first snapshots.
    fn is_recent(&self, period: &Period) -> bool {
        let newest = self.shards.values().filter_map(Manifest::restorable_until).max();
        newest.is_some_and(|time| time.since(period.first.ended) <= FIRST_SNAPSHOT_TIME)
    }

    /// Returns the end of each shard, and the time up to which all are complete.
    fn latest(&self, layout: &Layout) -> Option<(Time, BTreeMap<i32, Position>)> {
        let mut time = Time::MAX;
        let mut positions = BTreeMap::new();
        for shard in &layout.shards {
            // A window that ends at a hole is not the latest state.
            let window = self.shards.get(shard)?.windows().next()?;
            if window.end != window.timeline.tip.lsn {
                return None;
            }
            time = time.min(window.timeline.complete.max(window.timeline.began));
            positions.insert(*shard, window.timeline.end());
        }
        Some((time, positions))
    }

    fn plan_period(
        &self,
        period: &Period,
        time: Time,
        mut positions: BTreeMap<i32, Position>,
    ) -> Option<Plan> {
        for (shard, position) in &mut positions {
            let generations = self.shards.get(shard)?.generations_of(*position);
            *position = period.clamp(*shard, *position, &generations);
        }
        let time = if period.is_open { time } else { time.min(period.last.began) };
        self.plan_positions(&period.layout, time, &positions)
    }

    fn plan_positions(
        &self,
        layout: &Layout,
        time: Time,
        positions: &BTreeMap<i32, Position>,
    ) -> Option<Plan> {
        let mut shards = Vec::new();
        for (shard, end) in positions {
            let manifest = self.shards.get(shard)?;
            let window = manifest.windows().find(|window| window.contains(*end))?;
            shards.push(ShardPlan::new(manifest, &window, *end));
        }
        Some(Plan { time, layout: layout.clone(), epoch: self.cluster.epoch, shards })
    }
}
