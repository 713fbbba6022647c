//! A second site's view of the cluster that it follows.
//!
//! From the source cluster's archive alone, this module determines which history to follow, whether
//! the source has been expanded, and whether it is still running.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::{LogId, RecordFlag};
use serde::{Deserialize, Serialize};

use crate::clock::Uptime;
use crate::cluster_manifest::{Layout, Period};
use crate::error::{ArchiveError, Result};
use crate::inventory::{Inventory, Plan, ShardPlan};
use crate::log_reader::records;
use crate::manifest::{Manifest, not_archived};
use crate::target::{Target, Time};
use crate::timeline::Timeline;

/// The time that a live source may need beyond its interval, for a slow upload or a failover.
const SILENCE_MARGIN: Duration = Duration::from_secs(5);

/// The history that a second site was restored from, and follows.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct FollowSource {
    /// The fingerprint of the layout. Followers stop at the end of that layout's period.
    pub layout: u64,
    pub(crate) shards: BTreeMap<i32, FollowedLog>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct FollowedLog {
    log: LogId,
    timeline: u64,
    /// The LSN at which the site began to follow.
    pub(crate) from: u64,
}

impl FollowedLog {
    const fn new(plan: &ShardPlan, from: u64) -> Self {
        Self { log: plan.log, timeline: plan.timeline, from }
    }

    pub(crate) fn timeline_in<'a>(&self, manifest: &'a Manifest) -> Result<&'a Timeline> {
        if manifest.timelines().all(|timeline| timeline.branch.log != self.log) {
            let cause = "the archive is not that of this site's source; create the site again";
            return Err(ArchiveError::NotRestorable(cause.to_owned()));
        }
        manifest.timeline(self.timeline)
    }
}

/// Returns the LSN of a timeline up to which a site that follows this period gets.
pub(crate) fn followed_end(period: &Period, manifest: &Manifest, timeline: &Timeline) -> u64 {
    let end = timeline.end();
    period.clamp(manifest.shard, end, &manifest.generations_of(end)).lsn.min(end.lsn)
}

/// A sample of the source's activity. A primary that can reach its archive updates it in every
/// interval, even without commits, so two samples can be compared without a common clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceActivity {
    uptimes: Vec<Uptime>,
    /// The time without a change after which the source counts as down.
    pub silence_limit: Duration,
    /// When all primaries were shut down cleanly, provided that a follower can reach their last
    /// commits.
    pub stopped_at: Option<Time>,
    /// Why the site cannot go on to the last layout of the source, if it cannot.
    pub obstacle: Option<String>,
}

impl FollowSource {
    /// Returns the history that a plan restores.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let shards =
            plan.shards.iter().map(|plan| (plan.shard, FollowedLog::new(plan, plan.end.lsn)));
        Self { layout: plan.layout.fingerprint(), shards: shards.collect() }
    }

    /// Returns the layout that the followers have, or are on their way to.
    ///
    /// # Errors
    /// The archive no longer has it.
    pub fn layout_in<'a>(&self, inventory: &'a Inventory) -> Result<&'a Layout> {
        Ok(&inventory.cluster.period(self.layout)?.layout)
    }

    /// Returns this history continued to the latest layout, if rows have moved at the source. A new
    /// shard is followed from a position at which it had no rows.
    ///
    /// # Errors
    /// The archive lacks some of the log that leads there.
    pub fn expanded(&self, inventory: &Inventory) -> Result<Option<Self>> {
        let plan = inventory.plan_consistent(&Target::Latest)?;
        let own = inventory.cluster.period(self.layout)?;
        let version = |layout: &Layout| layout.map.as_ref().map(|map| map.version);
        if version(&plan.layout) <= version(&own.layout) {
            return Ok(None);
        }

        let mut shards = self.shards.clone();
        for plan in &plan.shards {
            let shard = plan.shard;
            let manifest = inventory.shards.get(&shard).ok_or_else(|| not_archived(shard))?;

            // A shard that the site has continues from its own period, and a new one from the last
            // period in which it had no rows.
            let mut periods = inventory.cluster.periods.iter();
            let before =
                periods.rfind(|period| *period == own || !period.layout.shards.contains(&shard));
            let Some(from) = before.and_then(|period| period.last.positions.get(&shard)) else {
                return Err(manifest.expired());
            };
            if !manifest.windows().any(|window| window.contains(*from) && window.contains(plan.end))
            {
                return Err(manifest.expired());
            }

            let followed = shards.entry(shard).or_insert(FollowedLog::new(plan, from.lsn));
            if followed.timeline_in(manifest)?.number != plan.timeline {
                return Err(manifest.expired());
            }
        }

        Ok(Some(Self { layout: plan.layout.fingerprint(), shards }))
    }

    /// Counts the archived commits that a site with this history cannot follow. A commit counts
    /// if `is_client_write` holds for one of its records.
    ///
    /// # Errors
    /// The archive does not have this history, or the log after it cannot be read.
    pub fn count_unfollowed(
        &self,
        inventory: &Inventory,
        is_client_write: fn(&Bytes) -> bool,
    ) -> Result<u64> {
        let period = inventory.cluster.period(self.layout)?;
        let mut commits = 0;

        for manifest in &inventory.manifests_since(period)? {
            let own = match self.shards.get(&manifest.shard) {
                Some(followed) => followed.timeline_in(manifest)?.number,
                None => 0,
            };

            for timeline in manifest.timelines().filter(|timeline| timeline.number >= own) {
                let to = timeline.tip.lsn;
                let mut from = timeline.extents.first().map_or(to, |first| first.from);
                if timeline.number == own {
                    from = from.max(followed_end(period, manifest, timeline));
                }

                let mut has_write = false;
                inventory.archive.read_log(manifest, timeline, from, to, |block| {
                    for record in records(&block, from, to)? {
                        has_write |= is_client_write(&record.body);
                        if record.flag != RecordFlag::BatchContinues {
                            commits += u64::from(std::mem::take(&mut has_write));
                        }
                    }
                    Ok(())
                })?;
            }
        }
        Ok(commits)
    }

    /// Samples the source's activity.
    ///
    /// # Errors
    /// The archive does not have this history.
    pub fn activity(&self, inventory: &Inventory) -> Result<SourceActivity> {
        for (shard, log) in &self.shards {
            let manifest = inventory.shards.get(shard).ok_or_else(|| not_archived(*shard))?;
            log.timeline_in(manifest)?;
        }

        let manifests = || inventory.present_shards();
        let interval = manifests().map(|manifest| manifest.interval).max().unwrap_or_default();
        let is_stopped = manifests()
            .all(|manifest| manifest.closed_at == Some(manifest.current.end()))
            && inventory.missing_shards().next().is_none()
            && inventory.cluster.periods.last().is_some_and(|period| period.is_open);
        let complete = manifests().map(|manifest| manifest.current.complete).max();
        Ok(SourceActivity {
            uptimes: manifests().map(|manifest| manifest.uptime).collect(),
            silence_limit: interval.saturating_add(SILENCE_MARGIN),
            stopped_at: if is_stopped { complete } else { None },
            obstacle: None,
        })
    }
}
