//! Failover timing in a group: when the primary steps down, and which mirror tries to take over
//! first.
//!
//! These delays affect only which replica asks the voters, and when. The voters decide which
//! replica becomes primary, so safety does not depend on the timing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{InstanceId, Micros};

use super::VoterReply;
use super::list::VoterId;
use crate::core::Fitness;

/// A mirror waits this long and one round trip for each one before it in the configuration. That is
/// about the time in which the voters hear of a candidate, so that two of them rarely compete.
const DELAY_PER_RANK: Duration = Duration::from_millis(25);
/// A mirror waits this long for each doubling of the log that it has yet to apply.
const DELAY_PER_DOUBLING: Duration = Duration::from_millis(40);
/// A primary that could not work leaves the others this many takeover times. After that it is
/// better than none, because its successor may have failed too.
const HOLD_OFF_FACTOR: u32 = 4;
/// How often a primary's wait for a majority can double.
const MAX_DOUBLINGS: u32 = 5;
/// How often a hold-off can double. Every node may be holding off when the fault ends.
const MAX_HOLD_OFF_DOUBLINGS: u32 = 2;

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct FailoverTiming {
    answered_at: BTreeMap<VoterId, Micros>,
    /// When this process last recorded an epoch.
    pub(super) elected_at: Micros,
    /// Since when its replica has taken the primary for lost.
    orphaned_at: Option<Micros>,
    hold_off_until: Micros,
    /// Hold-offs since a primary last began to serve.
    hold_offs: u32,
    /// Epochs that this process has let go of since its replica last worked.
    pub(super) step_downs: u32,
    /// How long the last two reads or watches of the voters have taken.
    read_times: [Option<Duration>; 2],
    /// The request id and the time of the watch that is being timed. A primary does not read, and
    /// would otherwise keep the round trip of the outage that has preceded its election.
    timed_watch: Option<(u64, Micros)>,
    /// The voters that have answered that watch, or a later request.
    watch_answers: BTreeSet<VoterId>,
}

impl FailoverTiming {
    pub(super) fn on_answer(&mut self, voter: VoterId, now: Micros) {
        self.answered_at.insert(voter, now);
    }

    pub(super) const fn on_read(&mut self, took: Duration) {
        self.read_times = [self.read_times[1], Some(took)];
    }

    pub(super) fn on_watch(&mut self, op: u64, now: Micros) {
        self.timed_watch.get_or_insert((op, now));
    }

    /// Takes note of a reply, and returns how long the timed watch has taken if that completes it.
    pub(super) fn time_watch(
        &mut self,
        reply: &VoterReply,
        now: Micros,
        is_majority: impl FnOnce(&BTreeSet<VoterId>) -> bool,
    ) -> Option<Duration> {
        let (_, sent_at) = self.timed_watch.filter(|(op, _)| *op <= reply.op)?;
        self.watch_answers.insert(reply.voter);
        if !is_majority(&self.watch_answers) {
            return None;
        }

        self.timed_watch = None;
        self.watch_answers.clear();
        Some(now.since(sent_at))
    }

    /// Returns the round trip to the nearest majority. A single slow read says nothing about the
    /// distance, because it may have waited for a connection or for the end of a partition.
    pub(super) fn round_trip(&self) -> Duration {
        self.read_times.into_iter().flatten().min().unwrap_or_default()
    }

    /// Returns the voters that have answered within the last `span`.
    pub(super) fn answering(&self, now: Micros, span: Duration) -> BTreeSet<VoterId> {
        let recent =
            self.answered_at.iter().filter(|(_, answered_at)| now.since(**answered_at) < span);
        recent.map(|(voter, _)| *voter).collect()
    }

    /// Returns for how many takeover times a primary waits for a majority.
    pub(super) fn patience_factor(&mut self, fitness: Fitness) -> u32 {
        if matches!(fitness, Fitness::Working(_)) {
            self.step_downs = 0;
        }
        1 << self.step_downs.min(MAX_DOUBLINGS)
    }

    /// Leaves the next epoch to the others, for twice as long as the last time.
    pub(super) fn hold_off(&mut self, now: Micros, takeover: Duration) {
        let factor = HOLD_OFF_FACTOR << self.hold_offs.min(MAX_HOLD_OFF_DOUBLINGS);
        self.hold_off_until = now.plus(takeover.saturating_mul(factor));
        self.hold_offs = self.hold_offs.saturating_add(1);
    }

    pub(super) const fn on_primary_served(&mut self) {
        self.hold_offs = 0;
    }

    /// Returns the voters that have answered after this time.
    pub(super) fn answering_after(&self, since: Micros) -> BTreeSet<VoterId> {
        let later = self.answered_at.iter().filter(|(_, answered_at)| **answered_at > since);
        later.map(|(voter, _)| *voter).collect()
    }

    /// Returns whether this process leaves the next epoch to the others.
    pub(super) fn is_holding_off(&self, now: Micros) -> bool {
        now < self.hold_off_until
    }

    /// Returns for how long the primary has counted as lost.
    pub(super) fn orphaned_for(&mut self, now: Micros, is_primary_lost: bool) -> Duration {
        if !is_primary_lost {
            self.orphaned_at = None;
            return Duration::ZERO;
        }
        now.since(*self.orphaned_at.get_or_insert(now))
    }
}

/// Returns how long the mirror `me` leaves to better candidates. A new primary serves only when it
/// has applied its whole log, so the one with the least left goes first. No mirror needs to hear
/// from another one for that.
pub(super) fn takeover_delay(
    config: &ShardConfig,
    me: InstanceId,
    unapplied_bytes: u64,
    round_trip: Duration,
) -> Duration {
    let mirrors = config.members().filter(|instance| *instance != config.primary);
    let rank = mirrors.take_while(|instance| *instance != me).count();
    let rank = u32::try_from(rank).unwrap_or(u32::MAX);
    let doublings = (unapplied_bytes.div_ceil(PAGE_BYTES) + 1).ilog2();
    DELAY_PER_RANK.saturating_add(round_trip).saturating_mul(rank) + DELAY_PER_DOUBLING * doublings
}
