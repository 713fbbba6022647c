//! The monitor of one instance: heartbeat requests, answers, and the health that follows.
//!
//! The `record_*` methods collect evidence, and [`InstanceMonitor::evaluate`] turns it into a
//! [`Health`], the strongest evidence first:
//!
//! 1. The agent has seen the process exit.
//! 2. The host refuses connections to the instance's port.
//! 3. No request of the last `fts_probe_timeout` was answered.
//! 4. The instance answers, but its heartbeats show a failure, a hanging disk, stuck threads, or a
//!    recovery without progress.
//!
//! A heartbeat does not count if it is late, a duplicate, from a replaced process, or from another
//! instance. It is late after the timeout, or after the answer to a newer request.
//!
//! All times in this file are on the awake clock of [`super::Detector`], which excludes the periods
//! in which the coordinator was suspended.

use std::collections::VecDeque;
use std::time::Duration;

use outrigger_wal::{Lsn, Micros, ShardId};

use super::health::{FailureReason, Health};
use super::options::DetectOptions;
use crate::failover::earlier_by;
use crate::failover::heartbeat::{Heartbeat, InstancePhase, ReplicaProgress};

/// Limit of unanswered requests. It is reached only if the interval is very short compared with the
/// timeout.
const MAX_OUTSTANDING: usize = 1_024;

/// A sign that the instance has failed. An answer to request `counter` or a later one removes it.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    counter: u64,
    since: Micros,
}

/// A heartbeat request that has not been answered yet.
#[derive(Clone, Copy, Debug)]
struct PendingPing {
    counter: u64,
    sent_at: Micros,
}

/// How far the instance has recovered its log.
#[derive(Clone, Copy, Debug)]
struct RecoveryProgress {
    /// The highest position that any process of this instance has reached.
    best: Option<Lsn>,
    /// When `best` last advanced.
    advanced_at: Micros,
}

/// A value that one process has reported in every heartbeat for some time.
///
/// The span is measured between answered requests, so silence does not lengthen it.
#[derive(Clone, Copy, Debug)]
struct Unchanged<T> {
    incarnation: u64,
    value: T,
    /// When the first request with this answer was sent.
    since: Micros,
    /// When the last request with this answer was sent.
    until: Micros,
}

impl<T: PartialEq> Unchanged<T> {
    /// Extends the `earlier` span if the same process reports the same value, or starts a new one.
    fn after(earlier: Option<Self>, heartbeat: &Heartbeat, value: T, asked_at: Micros) -> Self {
        let incarnation = heartbeat.incarnation;
        let since = match earlier {
            Some(span) if span.incarnation == incarnation && span.value == value => span.since,
            _ => asked_at,
        };
        Self { incarnation, value, since, until: asked_at }
    }

    fn duration(&self) -> Duration {
        self.until.since(self.since)
    }
}

/// The parts of a heartbeat that change while an instance is on its way to serving.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Activity {
    phase: InstancePhase,
    progress: Option<ReplicaProgress>,
}

/// The result of checking a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HeartbeatOutcome {
    /// It counts.
    Accepted,
    /// It counts, and comes from a new process.
    Restarted,
    /// It is late or a duplicate.
    Late,
    /// It comes from another instance, or from a replaced process that still runs.
    Mismatch,
}

/// The evidence about one instance. See the module documentation.
#[derive(Debug)]
pub(super) struct InstanceMonitor {
    pub(super) shard: ShardId,
    watched_since: Micros,
    /// The number of the last request.
    last_counter: u64,
    last_ping: Option<Micros>,
    /// The requests after the last answered one whose answers would still count, oldest first.
    outstanding: VecDeque<PendingPing>,
    /// When the last answered request was sent.
    pub(super) last_heard: Option<Micros>,
    pub(super) last_heartbeat: Option<Heartbeat>,
    /// The incarnation that was replaced or has exited. Its heartbeats do not count.
    replaced_process: Option<u64>,
    /// How many connections in a row were refused.
    refusals: u32,
    refused: Option<Suspicion>,
    connection_lost: Option<Suspicion>,
    exited: Option<Suspicion>,
    recovery: Option<RecoveryProgress>,
    /// What the instance reports while it is open but not primary.
    idle: Option<Unchanged<Activity>>,
    /// The LSN at which the instance waits, while it reports a wait.
    wait: Option<Unchanged<Lsn>>,
    /// The counter of the worker threads, which stands still if they are stuck.
    liveness: Option<Unchanged<u64>>,
    /// Only an answer to a request from this time on can show that the disk has failed.
    disk_judged_from: Micros,
    /// Whether an identity mismatch was reported since the instance last answered itself.
    pub(super) mismatch_reported: bool,
    pub(super) health: Health,
    pub(super) health_since: Micros,
}

impl InstanceMonitor {
    /// Creates a monitor. `counter` is the last request to any instance: answers to it or earlier
    /// ones do not count.
    pub(super) const fn new(shard: ShardId, counter: u64, now: Micros) -> Self {
        Self {
            shard,
            watched_since: now,
            last_counter: counter,
            last_ping: None,
            outstanding: VecDeque::new(),
            last_heard: None,
            last_heartbeat: None,
            replaced_process: None,
            refusals: 0,
            refused: None,
            connection_lost: None,
            exited: None,
            recovery: None,
            idle: None,
            wait: None,
            liveness: None,
            disk_judged_from: now,
            mismatch_reported: false,
            health: Health::Suspect { since: now },
            health_since: now,
        }
    }

    pub(super) fn record_ping(&mut self, counter: u64, now: Micros, options: &DetectOptions) {
        self.last_counter = counter;
        self.last_ping = Some(now);

        while let Some(oldest) = self.outstanding.front() {
            let has_timed_out = now.since(oldest.sent_at) >= options.timeout();
            if !has_timed_out && self.outstanding.len() < MAX_OUTSTANDING {
                break;
            }
            self.outstanding.pop_front();
        }
        self.outstanding.push_back(PendingPing { counter, sent_at: now });
    }

    /// Records a heartbeat that names this instance.
    pub(super) fn record_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        now: Micros,
        options: &DetectOptions,
    ) -> HeartbeatOutcome {
        // No request with this number was sent.
        if heartbeat.counter > self.last_counter {
            return HeartbeatOutcome::Mismatch;
        }

        // An answer proves that the instance was alive when the request was sent, not later.
        // Otherwise a network that delays answers would keep a dead instance alive.
        let request = self.outstanding.iter().find(|ping| ping.counter == heartbeat.counter);
        let Some(asked_at) = request.map(|ping| ping.sent_at) else {
            return HeartbeatOutcome::Late;
        };

        let previous = self.last_incarnation();
        let is_other_process = previous.is_some_and(|previous| previous != heartbeat.incarnation);
        if self.replaced_process == Some(heartbeat.incarnation) {
            // If its successor has answered already, two processes run under one identity.
            return if is_other_process {
                HeartbeatOutcome::Mismatch
            } else {
                HeartbeatOutcome::Late
            };
        }
        if is_other_process {
            self.replaced_process = previous;
            self.exited = None;
        }

        if self.may_have_been_paused(now, options) {
            self.restart_disk_timeout(now, options);
        }

        self.outstanding.retain(|ping| ping.counter > heartbeat.counter);
        self.last_heard = Some(asked_at);
        self.last_heartbeat = Some(*heartbeat);
        self.mismatch_reported = false;
        self.clear_suspicions(heartbeat.counter);

        self.track_recovery(heartbeat, now);
        self.track_idleness(heartbeat, asked_at);
        self.track_wait(heartbeat, asked_at);
        self.track_liveness(heartbeat, asked_at, options);
        if is_other_process { HeartbeatOutcome::Restarted } else { HeartbeatOutcome::Accepted }
    }

    /// Returns the process that has answered last.
    fn last_incarnation(&self) -> Option<u64> {
        self.last_heartbeat.map(|heartbeat| heartbeat.incarnation)
    }

    /// Returns whether the silence before an answer was so long that the instance's machine may
    /// have been paused.
    fn may_have_been_paused(&self, now: Micros, options: &DetectOptions) -> bool {
        match self.last_heard {
            Some(heard) => now.since(heard) >= options.interval() + options.disk_timeout() / 2,
            None => now.since(self.watched_since) > options.interval(),
        }
    }

    /// Drops the suspicions that the answer to request number `answered` refutes.
    fn clear_suspicions(&mut self, answered: u64) {
        for suspicion in [&mut self.connection_lost, &mut self.exited, &mut self.refused] {
            suspicion.take_if(|suspicion| suspicion.counter <= answered);
        }
        if self.refused.is_none() {
            self.refusals = 0;
        }
    }

    /// Gives the disk its whole timeout again, unless it has failed already. A machine that was
    /// paused reports writes as old as the pause, although its disk has had no time for them.
    pub(super) fn restart_disk_timeout(&mut self, now: Micros, options: &DetectOptions) {
        if self.failed_write(options).is_none() {
            self.disk_judged_from = now.plus(options.disk_timeout());
        }
    }

    /// Returns the age of a write that is overdue by the last heartbeat.
    fn overdue_write(&self, options: &DetectOptions) -> Option<Duration> {
        let heartbeat = self.last_heartbeat.as_ref()?;
        let slowest = heartbeat.probe_age_micros.max(heartbeat.oldest_write_micros);
        slowest.map(Duration::from_micros).filter(|age| *age >= options.disk_timeout())
    }

    /// Returns the age of an overdue write that no pause explains.
    fn failed_write(&self, options: &DetectOptions) -> Option<Duration> {
        self.overdue_write(options).filter(|_| self.last_heard >= Some(self.disk_judged_from))
    }

    fn track_recovery(&mut self, heartbeat: &Heartbeat, now: Micros) {
        if heartbeat.phase != InstancePhase::Recovering {
            self.recovery = None;
            return;
        }

        // The highest position over all processes counts: a process that crashes and starts over
        // makes no progress.
        let recovery =
            self.recovery.get_or_insert(RecoveryProgress { best: None, advanced_at: now });
        if heartbeat.recovering_at > recovery.best {
            *recovery = RecoveryProgress { best: heartbeat.recovering_at, advanced_at: now };
        }
    }

    /// Measures for how long an open instance that is not primary has made no progress. This shows
    /// a recorded primary that never starts to serve.
    fn track_idleness(&mut self, heartbeat: &Heartbeat, asked_at: Micros) {
        let Heartbeat { phase, progress, .. } = *heartbeat;
        self.idle = match phase {
            InstancePhase::Recovering | InstancePhase::Primary | InstancePhase::Down => None,
            InstancePhase::Waiting | InstancePhase::Mirror | InstancePhase::Promoting => {
                let activity = Activity { phase, progress };
                Some(Unchanged::after(self.idle, heartbeat, activity, asked_at))
            }
        };
    }

    /// Measures for how long the instance has waited at the same LSN.
    fn track_wait(&mut self, heartbeat: &Heartbeat, asked_at: Micros) {
        let progress = heartbeat.progress.unwrap_or_default();
        let position = heartbeat.readiness.waits_at(progress.commit, progress.applied);
        self.wait = position.map(|lsn| Unchanged::after(self.wait, heartbeat, lsn, asked_at));
    }

    /// Measures for how long the worker threads have made no progress.
    fn track_liveness(&mut self, heartbeat: &Heartbeat, asked_at: Micros, options: &DetectOptions) {
        let counter = heartbeat.liveness_counter;
        let is_counted = heartbeat.progress.is_some() && counter != 0;

        // Threads that wait for a late disk are not stuck, and need a moment when it is back.
        if !is_counted || self.overdue_write(options).is_some() {
            self.liveness = None;
            return;
        }

        // If two answers are far apart, the whole process may have been suspended. It then answers
        // before its worker threads have run again, so the measurement starts over.
        let earlier = self.liveness.filter(|span| asked_at.since(span.until) < options.stuck() / 2);
        self.liveness = Some(Unchanged::after(earlier, heartbeat, counter, asked_at));
    }

    /// Returns how long the wait in the last heartbeat had lasted by then.
    pub(super) fn waited_for(&self) -> Duration {
        self.wait.map_or(Duration::ZERO, |span| span.duration())
    }

    /// Returns for how long after `from` the instance has answered, while it was open, not primary,
    /// and made no progress.
    pub(super) fn idle_for(&self, from: Micros) -> Duration {
        self.idle.map_or(Duration::ZERO, |span| span.until.since(span.since.max(from)))
    }

    pub(super) fn record_refusal(&mut self, now: Micros) {
        self.refusals = self.refusals.saturating_add(1);
        let since = self.refused.map_or(now, |suspicion| suspicion.since);
        self.refused = Some(Suspicion { counter: self.last_counter, since });
    }

    /// Returns whether another attempt right after a refusal could settle the instance's health.
    /// One that was never heard may still be starting, and is asked at the usual interval.
    pub(super) fn should_retry_refusal(&self, options: &DetectOptions) -> bool {
        self.last_heard.is_some() && !self.has_enough_refusals(options) && !self.health.is_dead()
    }

    /// A connection shows that a process runs, whatever became of the one before.
    pub(super) const fn record_connected(&mut self) {
        self.connection_lost = None;
        self.exited = None;
        self.refused = None;
        self.refusals = 0;
    }

    pub(super) const fn record_disconnected(&mut self, now: Micros) {
        // Requests sent before may have been answered before the connection was lost.
        self.connection_lost =
            Some(Suspicion { counter: self.last_counter.saturating_add(1), since: now });
    }

    /// Records the exit of the process. A report about an earlier process is late and ignored.
    pub(super) fn record_exit(&mut self, incarnation: Option<u64>, now: Micros) {
        if let (Some(gone), Some(live)) = (incarnation, self.last_incarnation())
            && gone != live
        {
            return;
        }

        if incarnation.is_some() {
            self.replaced_process = incarnation;
        }
        self.exited = Some(Suspicion { counter: self.last_counter.saturating_add(1), since: now });
    }

    /// Returns whether enough connections were refused to count the instance as dead. A connection
    /// that was lost before is a second piece of evidence, so one refusal then suffices.
    fn has_enough_refusals(&self, options: &DetectOptions) -> bool {
        let needed = match self.connection_lost {
            Some(_) => 1,
            None => options.fts_probe_retries.saturating_add(1),
        };
        self.refusals >= needed
    }

    /// Returns the health at this moment.
    pub(super) fn evaluate(&self, now: Micros, options: &DetectOptions) -> Health {
        if let Some(Suspicion { since, .. }) = self.exited {
            return Health::Dead { reason: FailureReason::Exited, since };
        }

        // An instance that is still starting refuses connections and is silent.
        let is_starting = now.since(self.watched_since) < options.first_heartbeat();
        if self.last_heard.is_none() && is_starting {
            return Health::Suspect { since: self.watched_since };
        }

        if let Some(Suspicion { since, .. }) = self.refused
            && self.has_enough_refusals(options)
        {
            return Health::Dead { reason: FailureReason::Refused, since };
        }

        let Some(last_heard) = self.last_heard else {
            return Health::Dead { reason: FailureReason::Silent, since: self.watched_since };
        };
        let silence = now.since(last_heard);
        if silence >= options.timeout() {
            return Health::Dead { reason: FailureReason::Silent, since: last_heard };
        }

        if let Some(dead) = self.failure_in_heartbeats(now, last_heard, options) {
            return dead;
        }

        if silence >= options.timeout() / 2 || self.has_sign_of_failure(options) {
            return Health::Suspect { since: last_heard };
        }

        match self.recovery {
            Some(RecoveryProgress { best, advanced_at }) => {
                let at = self.last_heartbeat.and_then(|heartbeat| heartbeat.recovering_at).or(best);
                let advancing = now.since(advanced_at) < options.stall() / 2;
                Health::Recovering { at, advancing }
            }
            None => Health::Up,
        }
    }

    /// Returns whether something points to a failure, although it is not enough to prove one.
    fn has_sign_of_failure(&self, options: &DetectOptions) -> bool {
        self.refused.is_some()
            || self.connection_lost.is_some()
            || self.overdue_write(options).is_some()
    }

    /// Returns [`Health::Dead`] if the instance answers, but its heartbeats show that it cannot
    /// work.
    fn failure_in_heartbeats(
        &self,
        now: Micros,
        last_heard: Micros,
        options: &DetectOptions,
    ) -> Option<Health> {
        let heartbeat = self.last_heartbeat.as_ref()?;
        if heartbeat.phase == InstancePhase::Down {
            return Some(Health::Dead { reason: FailureReason::Failed, since: last_heard });
        }

        if let Some(age) = self.failed_write(options) {
            let is_rejected = heartbeat.has_probe_failed || heartbeat.free_mib == Some(0);
            let reason = if is_rejected { FailureReason::DiskError } else { FailureReason::Disk };
            return Some(Health::Dead { reason, since: earlier_by(last_heard, age) });
        }

        if let Some(span) = self.liveness
            && span.duration() >= options.stuck()
        {
            return Some(Health::Dead { reason: FailureReason::Stuck, since: span.since });
        }

        if let Some(RecoveryProgress { advanced_at, .. }) = self.recovery
            && now.since(advanced_at) >= options.stall()
        {
            return Some(Health::Dead { reason: FailureReason::Stalled, since: advanced_at });
        }

        None
    }

    /// Returns the highest LSN that the present recovery has reached.
    pub(super) fn recovered_to(&self) -> Option<Lsn> {
        self.recovery.and_then(|recovery| recovery.best)
    }

    /// Returns when the next heartbeat request is due.
    pub(super) fn next_ping(&self, options: &DetectOptions) -> Micros {
        self.last_ping.map_or(self.watched_since, |pinged| pinged.plus(options.interval()))
    }

    /// Returns when the health may change without an event.
    pub(super) fn next_change(&self, now: Micros, options: &DetectOptions) -> Option<Micros> {
        let first_heartbeat_due = self.watched_since.plus(options.first_heartbeat());
        let silent = match self.last_heard {
            Some(last_heard) => next_threshold(last_heard, options.timeout(), now),
            None if first_heartbeat_due > now => Some(first_heartbeat_due),
            None => None,
        };
        let stalled = self
            .recovery
            .and_then(|recovery| next_threshold(recovery.advanced_at, options.stall(), now));

        silent.into_iter().chain(stalled).min()
    }
}

/// Returns when a time limit that began at `since` next affects the health. That happens when half
/// of it has passed, and again when all of it has.
fn next_threshold(since: Micros, limit: Duration, now: Micros) -> Option<Micros> {
    [since.plus(limit / 2), since.plus(limit)].into_iter().find(|time| *time > now)
}
