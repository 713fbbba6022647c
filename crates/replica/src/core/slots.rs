//! Replication slots: log that a primary retains for replicas that lack it.
//!
//! The log is always retained for a member that commits depend on. For any other replica, retention
//! is limited by a budget, so that an absent mirror cannot fill the primary's disk. The pure
//! function [`exceeded_limit`] applies the budget, which `docs/operating/settings.md` describes.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::{SenderStage, ShardConfig};
use outrigger_wal::internals::Log;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::backup_grant::{RetainReason, RetentionHolds};
use super::event::{Action, Event, LinkId};
use super::peers::{ConnectedPeer, Peer, Peers};
use crate::control::ControlFile;

/// Interval between checks. Slots are also checked whenever the log has grown by a segment.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time over which the log's growth is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Limits of the log retained for replicas that commits do not wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotBudget {
    /// Maximum distance of the replica from the end of the log, in bytes of log space. Default 64
    /// GiB.
    pub max_bytes: u64,
    /// Maximum time since the replica last streamed, or since this process started. Default `None`:
    /// unlimited.
    pub max_age: Option<Duration>,
    /// Free space on the log's disk, in bytes, below which only needed log is retained, and none
    /// for absent replicas. Default 1 GiB.
    pub min_free_bytes: u64,
    /// The action when a limit is exceeded.
    pub at_limit: AtLimit,
}

impl Default for SlotBudget {
    fn default() -> Self {
        Self {
            max_bytes: 64 << 30,
            max_age: None,
            min_free_bytes: 1 << 30,
            at_limit: AtLimit::Drop,
        }
    }
}

/// Action when a slot exceeds a limit.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum AtLimit {
    /// Stop retaining log for the replica. If it returns too late, it needs a rebuild.
    #[default]
    Drop,
    /// Pause writes until the replica has caught up or is removed from the configuration.
    PauseWrites,
}

/// Limit that a slot has exceeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Limit {
    /// [`SlotBudget::min_free_bytes`].
    #[error("the log's disk is nearly full")]
    DiskSpace,
    /// [`SlotBudget::max_bytes`].
    #[error("the replica is too far behind")]
    Lag,
    /// [`SlotBudget::max_age`].
    #[error("the replica has been away for too long")]
    Age,
}

/// State of a replica that determines how much log is retained for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotNeed {
    /// Whether commits wait for the replica.
    pub blocks_commits: bool,
    /// Distance from the end of the log, in bytes of log space.
    pub behind_bytes: u64,
    /// Time since it last streamed.
    pub away: Duration,
}

/// Returns the limit that a slot exceeds, if any. `free_bytes` is the free space on the log's disk,
/// if known.
#[must_use]
pub(crate) fn exceeded_limit(
    need: &SlotNeed,
    budget: &SlotBudget,
    segment_bytes: u64,
    free_bytes: Option<u64>,
) -> Option<Limit> {
    // Commits need the log, or dropping the slot would free no segment.
    if need.blocks_commits || need.behind_bytes < segment_bytes {
        return None;
    }
    if let Some(free) = free_bytes
        && free < budget.min_free_bytes
    {
        return Some(Limit::DiskSpace);
    }
    if need.behind_bytes > budget.max_bytes {
        return Some(Limit::Lag);
    }

    if budget.max_age.is_some_and(|max_age| need.away >= max_age) {
        return Some(Limit::Age);
    }
    None
}

/// Returns the time until a slot exceeds a limit at this growth rate. `None`: no limit is in sight.
#[must_use]
pub fn time_left(
    need: &SlotNeed,
    budget: &SlotBudget,
    free_bytes: Option<u64>,
    bytes_per_second: u64,
) -> Option<Duration> {
    if need.blocks_commits {
        return None;
    }

    let time_to_grow = |bytes: u64| {
        bytes.saturating_mul(1000).checked_div(bytes_per_second).map(Duration::from_millis)
    };
    let bytes = time_to_grow(budget.max_bytes.saturating_sub(need.behind_bytes));
    let disk_space =
        free_bytes.and_then(|free| time_to_grow(free.saturating_sub(budget.min_free_bytes)));
    let age = match budget.max_age {
        Some(max_age) if !need.away.is_zero() => Some(max_age.saturating_sub(need.away)),
        _ => None,
    };

    [bytes, disk_space, age].into_iter().flatten().min()
}

/// Growth rate of a log.
#[derive(Clone, Copy, Default, Debug)]
pub struct Growth {
    last: Option<(Micros, Lsn)>,
    bytes_per_second: u64,
}

impl Growth {
    /// Updates the rate with the current end of the log.
    pub fn measure(&mut self, now: Micros, end: Lsn) {
        let Some((at, before)) = self.last else {
            self.last = Some((now, end));
            return;
        };

        let elapsed = now.since(at);
        if elapsed < MEASURE_INTERVAL {
            return;
        }

        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let grown = end.since(before).saturating_mul(1_000_000).checked_div(micros);
        // The previous rate has a weight of three quarters, so that a short pause or burst hardly
        // changes the forecast.
        let sum = self.bytes_per_second.saturating_mul(3).saturating_add(grown.unwrap_or(0));
        self.bytes_per_second = sum / 4;
        self.last = Some((now, end));
    }

    /// Returns the recent growth rate, in bytes of log space per second.
    #[must_use]
    pub const fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second
    }
}

/// Status of a replica's slot.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SlotStatus {
    /// Distance of the replica from the end of the log, in bytes of log space.
    pub behind_bytes: u64,
    /// Time until a limit is exceeded at the current growth rate. `None`: no limit is in sight.
    pub time_left: Option<Duration>,
    /// The exceeded limit, if log is no longer retained for the replica.
    pub dropped: Option<Limit>,
}

/// Log that is retained for others: for absent mirrors within their budget, and for rebuilds and
/// repairs.
///
/// The control file lists what each mirror needs. Everything else is known only here.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Slots {
    budget: SlotBudget,
    /// Time of the last check, and the end of the log at that time.
    last_check: (Micros, Lsn),
    /// When each replica stopped streaming.
    away_since: BTreeMap<InstanceId, Micros>,
    /// Replicas for which log is no longer retained.
    dropped: BTreeMap<InstanceId, Limit>,
    writes_paused_for: Option<InstanceId>,
    /// Log retained for rebuilds and repairs.
    holds: RetentionHolds,
    /// The LSN from which the archive needs the log.
    archive: Option<Lsn>,
    free_bytes: Option<u64>,
    growth: Growth,
}

impl Slots {
    pub(super) fn new(budget: SlotBudget) -> Self {
        Self {
            budget,
            last_check: (Micros(0), Lsn::ZERO),
            away_since: BTreeMap::new(),
            dropped: BTreeMap::new(),
            writes_paused_for: None,
            holds: RetentionHolds::default(),
            archive: None,
            free_bytes: None,
            growth: Growth::default(),
        }
    }

    /// Sets the free space on the log's disk, in bytes.
    pub(super) const fn set_free_bytes(&mut self, free_bytes: u64) {
        self.free_bytes = Some(free_bytes);
    }

    pub(super) const fn free_bytes(&self) -> Option<u64> {
        self.free_bytes
    }

    pub(super) fn is_disk_low(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < self.budget.min_free_bytes)
    }

    /// Returns how much log the disk can spare for rebuilds and repairs. Below a quarter of
    /// `min_free_bytes` that is as much as is still free, so that a rebuild can finish on a small
    /// volume, but cannot fill it.
    const fn spare_bytes_for_holds(&self) -> u64 {
        match self.free_bytes {
            Some(free) if free < self.budget.min_free_bytes / 4 => free,
            _ => u64::MAX,
        }
    }

    /// Returns whether writes wait until a replica has caught up or is removed.
    pub(super) const fn are_writes_paused(&self) -> bool {
        self.writes_paused_for.is_some()
    }

    /// Retains the log from `from` on, or releases it for `None`. `start` is the start of the log.
    pub(super) fn set_hold(&mut self, reason: RetainReason, from: Option<Lsn>, start: Lsn) {
        match reason {
            RetainReason::Archive => self.archive = from.map(|from| from.max(start)),
            reason => self.holds.set(reason, from, start),
        }
    }

    /// Releases the log for the rebuild of a replica that has caught up.
    pub(super) fn release_rebuild(&mut self, replica: InstanceId) {
        self.holds.release_rebuild(replica);
    }

    /// Returns the LSN from which log is retained although no mirror needs it: for readers, and
    /// for rebuilds, repairs and the archive. `end` is the end of the log.
    pub(super) fn retain_from(&self, end: Lsn, readers_need: Lsn, max_hold_bytes: u64) -> Lsn {
        // A rebuild copies all of the readers' log, so only what it holds beyond that is limited.
        let max_hold_bytes = max_hold_bytes.min(self.spare_bytes_for_holds());
        let retained = self.holds.retain_from(readers_need, max_hold_bytes).min(readers_need);

        match self.archive {
            Some(from) if !self.is_disk_low() && end.since(from) <= self.budget.max_bytes => {
                retained.min(from)
            }
            _ => retained,
        }
    }

    /// Returns the LSN from which each mirror needs the log, except those without a slot.
    pub(super) fn needs(
        &self,
        config: &ShardConfig,
        peers: &Peers,
        control: &ControlFile,
    ) -> impl Iterator<Item = (InstanceId, Lsn)> {
        let mirrors = peers.others(config).map(|replica| replica.instance);
        mirrors.filter(|replica| self.has_slot(*replica, peers.get(*replica))).map(|replica| {
            let observed = peers.get(replica).map(Peer::observed_durable).unwrap_or_default();
            (replica, observed.max(recorded_need(control, replica)))
        })
    }

    /// Returns whether log is retained for a replica.
    ///
    /// A replica whose slot was dropped gets it back while it is connected. If the slot was dropped
    /// for lack of disk space, that lasts only until the replica begins to stream.
    fn has_slot(&self, replica: InstanceId, peer: Option<&Peer>) -> bool {
        let Some(limit) = self.dropped.get(&replica) else { return true };
        match peer.and_then(Peer::connection).map(ConnectedPeer::stage) {
            None | Some(SenderStage::NeedsBaseBackup) => false,
            Some(SenderStage::Streaming) => *limit != Limit::DiskSpace,
            Some(_) => true,
        }
    }

    fn need(
        &self,
        replica: InstanceId,
        blocks_commits: bool,
        peer: Option<&Peer>,
        control: &ControlFile,
        now: Micros,
        end: Lsn,
    ) -> SlotNeed {
        let observed = peer.map(Peer::observed_durable).unwrap_or_default();
        let since = self.away_since.get(&replica).copied().unwrap_or(now);
        SlotNeed {
            blocks_commits,
            behind_bytes: end.since(observed.max(recorded_need(control, replica))),
            away: now.since(since),
        }
    }

    /// Checks every slot and drops those that exceed their budget. Returns the connections of the
    /// replicas that lost their slot.
    pub(super) fn check(
        &mut self,
        now: Micros,
        log: &Log,
        config: &ShardConfig,
        peers: &Peers,
        control: &ControlFile,
        out: &mut Vec<Action>,
    ) -> Vec<LinkId> {
        let (checked_at, checked_end) = self.last_check;
        let end = log.end();
        let segment_bytes = log.segment_bytes();
        let mut dropped_links = Vec::new();
        if now.since(checked_at) < CHECK_INTERVAL && end.since(checked_end) < segment_bytes {
            return dropped_links;
        }

        self.last_check = (now, end);
        self.growth.measure(now, end);
        self.away_since.retain(|replica, _| config.replica(*replica).is_some());
        self.dropped.retain(|replica, _| config.replica(*replica).is_some());

        let mut writes_paused_for = None;
        for replica in peers.others(config) {
            let instance = replica.instance;
            let peer = peers.get(replica.instance);
            let is_streaming = peer.is_some_and(Peer::is_streaming);
            let is_needed = peers.is_needed(config, instance);
            let need = self.need(instance, is_needed, peer, control, now, end);

            if is_streaming {
                self.away_since.remove(&instance);
            } else {
                self.away_since.entry(instance).or_insert(now);
            }

            let limit = exceeded_limit(&need, &self.budget, segment_bytes, self.free_bytes);
            // A streaming replica is catching up. It may continue as long as there is disk space.
            let is_spared = is_streaming
                && self.budget.at_limit == AtLimit::Drop
                && limit != Some(Limit::DiskSpace);
            let limit = if is_spared { None } else { limit };
            if is_streaming && limit.is_none() {
                self.dropped.remove(&instance);
            }

            let Some(limit) = limit else { continue };

            // After a rebuild the replica must catch up with what was written meanwhile. If its
            // slot were dropped now, it would need the next rebuild.
            let is_rebuilding = limit == Limit::Lag && self.holds.has_rebuild(instance);
            if is_rebuilding || self.dropped.contains_key(&instance) {
                continue;
            }

            match self.budget.at_limit {
                AtLimit::PauseWrites => {
                    writes_paused_for = Some(instance);
                    if self.writes_paused_for.is_none() {
                        out.push(Action::Event(Event::WritesPaused { replica: instance, limit }));
                    }
                }
                AtLimit::Drop => {
                    self.dropped.insert(instance, limit);
                    // A streaming replica continues for as long as the log that it lacks still
                    // exists.
                    if !is_streaming && let Some(link) = peer.and_then(Peer::link) {
                        dropped_links.push(link);
                    }

                    let needs = Lsn(end.0.saturating_sub(need.behind_bytes));
                    out.push(Action::Event(Event::SlotDropped { replica: instance, needs, limit }));
                }
            }
        }

        self.writes_paused_for = writes_paused_for;
        dropped_links
    }

    /// Returns the status of a replica's slot. `end` is the end of the log.
    pub(super) fn status(
        &self,
        replica: InstanceId,
        blocks_commits: bool,
        peer: &Peer,
        control: &ControlFile,
        now: Micros,
        end: Lsn,
    ) -> SlotStatus {
        let need = self.need(replica, blocks_commits, Some(peer), control, now, end);
        let dropped = self.dropped.get(&replica).copied();
        let rate = self.growth.bytes_per_second();
        let time_left = match dropped {
            Some(_) => None,
            None => time_left(&need, &self.budget, self.free_bytes, rate),
        };
        SlotStatus { behind_bytes: need.behind_bytes, time_left, dropped }
    }
}

/// Returns the LSN from which a replica needed the log when it was last connected.
fn recorded_need(control: &ControlFile, instance: InstanceId) -> Lsn {
    let known = control.slots.iter().find(|(replica, _)| *replica == instance);
    known.map_or(control.retain_from, |(_, needs)| *needs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 1 << 20;
    const BUDGET: SlotBudget = SlotBudget {
        max_bytes: 100 << 20,
        max_age: Some(Duration::from_secs(60)),
        min_free_bytes: 1 << 30,
        at_limit: AtLimit::Drop,
    };
    const PLENTY: Option<u64> = Some(1 << 40);
    const OUT: SlotNeed =
        SlotNeed { blocks_commits: false, behind_bytes: 50 << 20, away: Duration::from_secs(1) };

    #[test]
    fn log_is_retained_within_the_budget_for_a_replica_that_is_away() {
        assert_eq!(exceeded_limit(&OUT, &BUDGET, SEGMENT, PLENTY), None);
        assert_eq!(exceeded_limit(&OUT, &BUDGET, SEGMENT, None), None, "the free space is unknown");
    }

    #[test]
    fn log_for_a_replica_that_blocks_commits_is_always_retained() {
        let need = SlotNeed { blocks_commits: true, behind_bytes: u64::MAX, away: Duration::MAX };
        assert_eq!(exceeded_limit(&need, &BUDGET, SEGMENT, Some(0)), None);
    }

    #[test]
    fn a_replica_less_than_a_segment_behind_retains_nothing() {
        let need = SlotNeed { behind_bytes: SEGMENT - 1, ..OUT };
        assert_eq!(exceeded_limit(&need, &BUDGET, SEGMENT, Some(0)), None);
    }

    #[test]
    fn a_nearly_full_disk_drops_the_slot() {
        assert_eq!(
            exceeded_limit(&OUT, &BUDGET, SEGMENT, Some((1 << 30) - 1)),
            Some(Limit::DiskSpace)
        );
    }

    #[test]
    fn a_replica_too_far_behind_loses_its_slot() {
        let need = SlotNeed { behind_bytes: (100 << 20) + 1, ..OUT };
        assert_eq!(exceeded_limit(&need, &BUDGET, SEGMENT, PLENTY), Some(Limit::Lag));
    }

    #[test]
    fn a_replica_away_for_too_long_loses_its_slot() {
        let need = SlotNeed { away: Duration::from_secs(60), ..OUT };
        assert_eq!(exceeded_limit(&need, &BUDGET, SEGMENT, PLENTY), Some(Limit::Age));
    }

    #[test]
    fn the_time_left_is_that_of_the_nearest_limit() {
        let budget = SlotBudget { max_age: None, ..BUDGET };
        let left = |budget: &SlotBudget, free, rate| time_left(&OUT, budget, free, rate);
        assert_eq!(
            left(&budget, PLENTY, 10 << 20),
            Some(Duration::from_secs(5)),
            "50 MiB at 10 MiB a second"
        );
        assert_eq!(
            left(&budget, Some((1 << 30) + (20 << 20)), 10 << 20),
            Some(Duration::from_secs(2))
        );
        assert_eq!(
            left(&BUDGET, PLENTY, 1 << 10),
            Some(Duration::from_secs(59)),
            "it has been away for a second"
        );
        assert_eq!(left(&budget, PLENTY, 0), None, "nothing is written");
        assert_eq!(time_left(&SlotNeed { blocks_commits: true, ..OUT }, &BUDGET, None, 1), None);
    }

    #[test]
    fn an_archive_that_has_stopped_cannot_fill_the_disk() {
        let mut slots = Slots::new(BUDGET);
        let retained = |slots: &Slots, end| slots.retain_from(Lsn(end), Lsn(end), u64::MAX).0;
        slots.set_hold(RetainReason::Archive, Some(Lsn::ZERO), Lsn(SEGMENT));
        assert_eq!(retained(&slots, 101 * SEGMENT), SEGMENT);
        assert_eq!(retained(&slots, 102 * SEGMENT), 102 * SEGMENT);
        slots.set_free_bytes(BUDGET.min_free_bytes - 1);
        assert_eq!(retained(&slots, 5 * SEGMENT), 5 * SEGMENT);
    }

    #[test]
    fn a_small_volume_retains_log_for_a_rebuild_but_is_not_filled_by_it() {
        let mut slots = Slots::new(BUDGET);
        slots.set_hold(RetainReason::Rebuild(InstanceId(2)), Some(Lsn(SEGMENT)), Lsn::ZERO);
        let end = Lsn(50 * SEGMENT);

        slots.set_free_bytes(100 * SEGMENT);
        assert_eq!(slots.retain_from(end, end, u64::MAX), Lsn(SEGMENT));

        slots.set_free_bytes(40 * SEGMENT);
        assert_eq!(slots.retain_from(end, end, u64::MAX), end);
    }

    #[test]
    fn a_rebuild_may_copy_more_log_for_readers_than_it_could_hold_by_itself() {
        let mut slots = Slots::new(BUDGET);
        slots.set_hold(RetainReason::Rebuild(InstanceId(2)), Some(Lsn(SEGMENT)), Lsn::ZERO);
        let retained = |readers| slots.retain_from(Lsn(90 * SEGMENT), Lsn(readers), 10 * SEGMENT).0;

        assert_eq!(retained(11 * SEGMENT), SEGMENT);
        assert_eq!(retained(12 * SEGMENT), 12 * SEGMENT);
    }

    #[test]
    fn growth_is_measured_over_seconds() {
        let mut growth = Growth::default();
        for second in 0..20 {
            growth.measure(Micros(second * 1_000_000), Lsn(second * 4096));
            growth.measure(Micros(second * 1_000_000 + 5), Lsn(second * 4096 + 100));
        }
        assert!((4000..=4096).contains(&growth.bytes_per_second()), "{growth:?}");
    }
}
