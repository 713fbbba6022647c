//! Tails: the log that the shards have archived after the last cut of an expansion.
//!
//! A cut needs an answer from every shard, and can be restored only once every shard has uploaded
//! it. So one silent shard stops the cuts, while the others go on committing and uploading. Their
//! logs then contain moves of rows that the last restorable partition map does not know of.
//!
//! The archive cannot read those records, but the service that has written them can. It
//! [reconciles](Reconcile) the map with the tails, and the latest state then includes them.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::{Lsn, Record};

use super::{Inventory, Plan, ShardPlan};
use crate::archive::Archive;
use crate::cluster_manifest::{Layout, Period, RowMap};
use crate::error::Result;
use crate::log_reader::records;
use crate::manifest::Manifest;
use crate::timeline::Position;

/// Works out the partition map that results from a map and the tails after it.
pub type Reconcile = fn(&Layout, &[Tail<'_>]) -> Result<Reconciled>;

/// The result of [`Reconcile`].
#[derive(Debug)]
pub struct Reconciled {
    /// A map under which exactly one shard serves each row.
    pub map: RowMap,
    /// The newest epoch of a coordinator that has moved rows in the tails.
    pub epoch: u64,
    /// The shards that the map names.
    pub shards: BTreeSet<i32>,
    /// The shards whose tails delete rows that no other tail has received, each with the start of
    /// the first block that does.
    pub stops: BTreeMap<i32, Lsn>,
}

/// The end of a shard's archived log.
#[derive(Debug)]
pub struct Tail<'a> {
    pub shard: i32,
    archive: &'a Archive,
    manifest: Manifest,
    from: u64,
}

impl<'a> Tail<'a> {
    /// Returns the log after `from`, unless a gap or a fork is between `from` and the end.
    fn after(archive: &'a Archive, manifest: Manifest, from: Position) -> Option<Self> {
        let timeline = &manifest.current;
        let end = timeline.end();
        if !timeline.restores_its_end() {
            return None;
        }

        // A new shard may not have uploaded anything since it was empty.
        let is_continued =
            timeline.windows().any(|window| window.contains(from) && window.contains(end));
        let is_before_snapshot = timeline.contains(from)
            && timeline.snapshots.first().is_some_and(|first| from.lsn < first.at);
        (is_continued || is_before_snapshot || end < from).then(|| Self {
            shard: manifest.shard,
            archive,
            from: from.lsn.min(end.lsn),
            manifest,
        })
    }

    /// Passes each record to `take`, with the start of its block.
    ///
    /// # Errors
    /// The log cannot be read, or `take` fails.
    pub fn read(&self, mut take: impl FnMut(Lsn, Record) -> Result<()>) -> Result<()> {
        let timeline = &self.manifest.current;
        let to = timeline.tip.lsn;
        self.archive.read_log(&self.manifest, timeline, self.from, to, |block| {
            for record in records(&block, self.from, to)? {
                take(block.lsn(), record)?;
            }
            Ok(())
        })
    }

    /// Plans the restore of the shard up to `stop`, or else up to the end of the tail.
    fn plan(&self, stop: Option<Lsn>) -> Result<ShardPlan> {
        let Self { manifest, from, .. } = self;
        let tip = &manifest.current.tip;
        let end = tip.position(stop.map_or(tip.lsn, |stop| stop.0.max(*from)));
        let window = manifest.windows().find(|window| window.contains(end));
        Ok(ShardPlan::new(manifest, &window.ok_or_else(|| manifest.expired())?, end))
    }
}

/// A plan of the latest state.
pub(crate) struct LatestPlan {
    pub(crate) plan: Plan,
    /// A shard with archived commits that the plan leaves out.
    pub(crate) cut_short: Option<i32>,
}

impl Inventory {
    /// Returns the position at which each shard's tail begins, or nothing if no expansion limits the
    /// latest state. A stall may last longer than the retention, which must keep the tails.
    pub(crate) fn last_cut(&self) -> BTreeMap<i32, Position> {
        let plan = self.plan_latest();
        let period = match &plan {
            Some(plan) => self.cluster.period(plan.layout.fingerprint()).ok(),
            // A shard may only be waiting for the snapshot that replaces a corrupt one.
            None => self.cluster.periods.last(),
        };
        let Some(period) = period.filter(|period| !period.is_open) else { return BTreeMap::new() };

        let mut cut = period.last.positions.clone();
        let planned = plan.iter().flat_map(|plan| &plan.shards);
        cut.extend(planned.map(|planned| (planned.shard, planned.end)));
        cut
    }

    /// Continues a plan that ends with its period, as far as no row is lost.
    pub(crate) fn add_tails(&self, mut plan: Plan, reconcile: Reconcile) -> Result<LatestPlan> {
        let period = self.cluster.period(plan.layout.fingerprint())?;
        if period.is_open {
            return Ok(LatestPlan { cut_short: self.cut_short_by(&plan), plan });
        }

        let mut tails = Vec::new();
        let mut cut_short = None;
        for manifest in self.manifests_since(period)? {
            let shard = manifest.shard;
            let planned = plan.shards.iter().find(|planned| planned.shard == shard);
            let from = match planned {
                Some(planned) => Some(planned.end),
                None => period.last.positions.get(&shard).copied(),
            };

            let archived = manifest.windows().next().map(|window| window.end);
            match from.and_then(|from| Tail::after(&self.archive, manifest, from)) {
                Some(tail) => tails.push(tail),
                None if planned.map(|planned| planned.end.lsn) < archived => {
                    cut_short = Some(shard);
                }
                None => {}
            }
        }

        let Reconciled { map, epoch, shards, stops } = reconcile(&plan.layout, &tails)?;

        // A new shard that has received no bucket has no commits either. It is restored only if a
        // higher one is, because the shards of a cluster are numbered without gaps.
        let highest = shards.iter().chain(&plan.layout.shards).max().copied();
        for tail in tails.iter().filter(|tail| Some(tail.shard) <= highest) {
            plan.shards.retain(|planned| planned.shard != tail.shard);
            plan.shards.push(tail.plan(stops.get(&tail.shard).copied())?);
            plan.layout.shards.insert(tail.shard);
        }
        plan.shards.sort_by_key(|planned| planned.shard);
        plan.layout.map = Some(map);
        plan.epoch = plan.epoch.max(epoch);

        Ok(LatestPlan { plan, cut_short: cut_short.or(stops.into_keys().next()) })
    }

    /// Returns the manifests of the shards that may have had rows in this period or since.
    pub(crate) fn manifests_since(&self, period: &Period) -> Result<Vec<Manifest>> {
        let mut shards = period.layout.shards.clone();

        // Rows may reach a new shard before any cut has a layout that lists it.
        if let Some(newest) = self.cluster.periods.last() {
            shards.extend(&newest.layout.shards);
            if !newest.is_open {
                shards.extend(newest.last.positions.keys());
            }
        }

        let mut manifests = Vec::new();
        for shard in shards {
            match self.shards.get(&shard) {
                Some(manifest) => manifests.push(manifest.clone()),
                None if self.lost.contains(&Manifest::name(shard)) => {}
                None => manifests.extend(self.archive.read_manifest(&Manifest::name(shard))?),
            }
        }
        Ok(manifests)
    }
}
