//! When and how the recovery of each replica continues.
//!
//! Recovery escalates:
//!
//! 1. The replica starts on its own data, and its primary sends the missing log.
//! 2. If its process exits with an error, its log is repaired if that is corrupt, and otherwise it
//!    is rebuilt.
//! 3. If that fails too, it is rebuilt without an attempt at repair.
//! 4. After [`MAX_FULL_REBUILDS`] such failures it is excluded, and waits for an administrator.
//!
//! While the source of the copy is unavailable, the replica waits and continues with the same
//! method.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::internals::Backoff;
use outrigger_wal::{InstanceId, Micros, ShardId};

use crate::agent::ExitCause;
use crate::catalog::tables::{Dbid, DesiredState, Rebuild};
use crate::config::settings::AutoRejoin;

/// The pause before a replica is started again. It doubles with every failure, up to
/// [`MAX_PAUSE`].
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(60);
const RESTART_BACKOFF: Backoff = Backoff::new(RETRY_PAUSE, MAX_PAUSE);
/// After this many failed full rebuilds a replica stays excluded until an administrator readmits
/// it.
pub(super) const MAX_FULL_REBUILDS: u32 = 3;

/// The excluded replicas, and the recovery attempts.
#[derive(Debug, Default)]
pub(super) struct RecoverySchedule {
    excluded_since: BTreeMap<InstanceId, Micros>,
    /// When the replicas of each shard were last readmitted.
    readmitted_at: BTreeMap<ShardId, Micros>,
    attempts: BTreeMap<Dbid, Attempts>,
    /// Shards with a replica that was only late after a restart.
    late: BTreeSet<ShardId>,
    /// The replicas that an administrator has readmitted, until they are in sync.
    requested: BTreeSet<InstanceId>,
    /// When the deletion of removed replicas was last proposed.
    deleted_at: Option<Micros>,
}

/// The recovery attempts of a replica since it was last in sync.
#[derive(Clone, Copy, Debug, Default)]
struct Attempts {
    /// The run number of the last order that failed.
    run: u64,
    failures: u32,
    full_failures: u32,
    retry_at: Micros,
}

impl Attempts {
    /// Counts the failure of the order `run`, once however often it is seen. The first failure is
    /// retried at once, and later ones after a growing pause.
    fn record_failure(&mut self, run: u64, is_full_rebuild: bool, now: Micros) {
        let is_first = self.failures == 0;
        if !is_first && run <= self.run {
            return;
        }

        let pause = RESTART_BACKOFF.delay(self.failures);
        *self = Self {
            run,
            failures: self.failures.saturating_add(1),
            full_failures: self.full_failures.saturating_add(u32::from(is_full_rebuild)),
            retry_at: if is_first { now } else { now.plus(pause) },
        };
    }
}

/// The next step for a replica whose process has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextStep {
    Retry(DesiredState),
    Exclude,
}

impl RecoverySchedule {
    /// Forgets the attempts of a replica.
    pub(super) fn forget(&mut self, dbid: Dbid) {
        self.attempts.remove(&dbid);
    }

    pub(super) fn mark_requested(&mut self, instance: InstanceId) {
        self.requested.insert(instance);
    }

    pub(super) fn is_requested(&self, instance: InstanceId) -> bool {
        self.requested.contains(&instance)
    }

    /// Forgets the requests that have been fulfilled.
    pub(super) fn forget_requests(&mut self, is_in_sync: impl Fn(InstanceId) -> bool) {
        self.requested.retain(|instance| !is_in_sync(*instance));
    }

    /// Returns the next step for a replica whose process has exited, if it is due.
    ///
    /// `wanted` is the desired state that the process was to bring about, under the number `run`.
    /// `is_source_up` tells whether a copy of the primary's data is possible now.
    pub(super) fn next_step(
        &mut self,
        dbid: Dbid,
        wanted: DesiredState,
        run: u64,
        cause: ExitCause,
        is_source_up: bool,
        now: Micros,
    ) -> Option<NextStep> {
        let attempts = self.attempts.entry(dbid).or_default();
        if cause == ExitCause::SourceUnavailable {
            // This does not count as a failure. The pause does not grow, because the process has
            // already waited before it exited.
            if !is_source_up || now < attempts.retry_at {
                return None;
            }
            attempts.retry_at = now.plus(RETRY_PAUSE);
            return Some(NextStep::Retry(wanted));
        }

        let by_error = matches!(cause, ExitCause::Failed | ExitCause::NoData);
        let is_failed_rebuild = by_error && wanted == DesiredState::Rebuild(Rebuild::Full);
        attempts.record_failure(run, is_failed_rebuild, now);
        if now < attempts.retry_at {
            return None;
        }

        // If the catalog does not accept the change, it is proposed again.
        attempts.retry_at = now.plus(RETRY_PAUSE);
        Some(escalate(wanted, by_error, attempts.full_failures))
    }

    /// Returns the shards with replicas that were excluded for `delay`.
    pub(super) fn due_for_rejoin(
        &mut self,
        excluded: Vec<(InstanceId, ShardId)>,
        delay: Duration,
        now: Micros,
    ) -> BTreeSet<ShardId> {
        let known = std::mem::take(&mut self.excluded_since);
        let mut due = BTreeSet::new();
        for (instance, shard) in excluded {
            let since = known.get(&instance).copied().unwrap_or(now);
            self.excluded_since.insert(instance, since);
            let last_readmission = self.readmitted_at.get(&shard);
            let is_too_soon = last_readmission.is_some_and(|time| now.since(*time) < RETRY_PAUSE);
            if now >= since.plus(delay) && !is_too_soon {
                due.insert(shard);
            }
        }

        self.readmitted_at.extend(due.iter().map(|shard| (*shard, now)));
        due
    }

    /// Forgets since when replicas are excluded, because none of them rejoins by itself.
    pub(super) fn forget_exclusions(&mut self) {
        self.excluded_since.clear();
    }

    /// Schedules the readmission of a shard's replicas, because one of them has only started late.
    pub(super) fn readmit_late(&mut self, shard: ShardId) {
        self.late.insert(shard);
    }

    pub(super) fn take_late(&mut self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.late)
    }

    pub(super) fn has_late(&self) -> bool {
        !self.late.is_empty()
    }

    /// Returns whether the deletion of removed replicas may be proposed now. If so, the next
    /// proposal has to wait for a pause.
    pub(super) fn start_deletion(&mut self, now: Micros) -> bool {
        if self.deleted_at.is_some_and(|time| now.since(time) < RETRY_PAUSE) {
            return false;
        }

        self.deleted_at = Some(now);
        true
    }

    /// Returns when the recovery must continue.
    pub(super) fn deadline(&self, auto_rejoin: AutoRejoin, now: Micros) -> Option<Micros> {
        let rejoins = self.excluded_since.values().filter_map(|since| {
            let AutoRejoin::After(delay) = auto_rejoin else { return None };
            let due = since.plus(delay);
            Some(if due > now { due } else { now.plus(RETRY_PAUSE) })
        });
        let attempts = self.attempts.values().map(|attempts| attempts.retry_at);
        let deletion = self.deleted_at.map(|time| time.plus(RETRY_PAUSE));
        rejoins.chain(attempts.chain(deletion).filter(|time| *time > now)).min()
    }
}

/// Returns the next attempt for a replica whose process has exited.
const fn escalate(wanted: DesiredState, by_error: bool, full_failures: u32) -> NextStep {
    if !by_error {
        // The process was killed, or its host or agent restarted: the same attempt again.
        return NextStep::Retry(wanted);
    }

    match wanted {
        DesiredState::Rebuild(Rebuild::RepairFirst) => {
            NextStep::Retry(DesiredState::Rebuild(Rebuild::Full))
        }
        DesiredState::Rebuild(Rebuild::Full) if full_failures >= MAX_FULL_REBUILDS => {
            NextStep::Exclude
        }
        DesiredState::Rebuild(Rebuild::Full) => NextStep::Retry(wanted),
        _ => NextStep::Retry(DesiredState::Rebuild(Rebuild::RepairFirst)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPAIR_FIRST: DesiredState = DesiredState::Rebuild(Rebuild::RepairFirst);
    const FULL: DesiredState = DesiredState::Rebuild(Rebuild::Full);

    #[test]
    fn recovery_escalates_to_full_rebuilds_and_ends() {
        let mut schedule = RecoverySchedule::default();
        let mut now = Micros(0);
        let mut wanted = DesiredState::Up;
        let mut tried = Vec::new();

        for run in 1.. {
            match schedule.next_step(Dbid(2), wanted, run, ExitCause::Failed, true, now) {
                Some(NextStep::Retry(next)) => wanted = next,
                Some(NextStep::Exclude) => break,
                None => panic!("not due after the longest pause"),
            }

            tried.push(wanted);
            now = now.plus(MAX_PAUSE);

            // The pause after a failure starts when the failure is first seen.
            let next = schedule.next_step(Dbid(2), wanted, run + 1, ExitCause::Failed, true, now);
            assert_eq!(next, None);
            now = now.plus(MAX_PAUSE);
        }

        assert_eq!(tried, [REPAIR_FIRST, FULL, FULL, FULL]);
    }

    #[test]
    fn a_rebuild_waits_for_its_source_and_keeps_its_method() {
        let mut schedule = RecoverySchedule::default();
        let mut next = |is_source_up, now| {
            let cause = ExitCause::SourceUnavailable;
            schedule.next_step(Dbid(2), REPAIR_FIRST, 1, cause, is_source_up, now)
        };
        assert_eq!(next(false, Micros(0)), None);
        assert_eq!(next(true, Micros(1)), Some(NextStep::Retry(REPAIR_FIRST)));
        assert_eq!(next(true, Micros(2)), None);
        assert_eq!(next(true, Micros(1).plus(RETRY_PAUSE)), Some(NextStep::Retry(REPAIR_FIRST)));
    }
}
