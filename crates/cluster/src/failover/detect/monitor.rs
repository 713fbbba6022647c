//! The monitor of one instance: heartbeat requests, answers, and the health that follows.
//!
//! Times in this file exclude the periods in which the coordinator was suspended. Heartbeats do not
//! count if they are late, duplicates, from a replaced process, or from another instance. A
//! heartbeat is late after the timeout, or after the answer to a newer request. [`super::Detector`]
//! decides when to wake up.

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

#[derive(Clone, Copy, Debug)]
struct RecoveryProgress {
    /// The highest position that any process of this instance has reached.
    best: Option<Lsn>,
    /// When `best` last advanced.
    moved: Micros,
}

/// An instance that is open, but not primary, and whose progress does not change.
#[derive(Clone, Copy, Debug)]
struct IdleSpan {
    /// The process, and what it reported.
    reported: (u64, InstancePhase, Option<ReplicaProgress>),
    /// When the first request with this answer was sent.
    since: Micros,
}

/// A period in which an instance has reported a wait, without advancing.
#[derive(Clone, Copy, Debug)]
struct WaitSpan {
    /// The process, and the LSN at which it waits.
    reported: (u64, Lsn),
    /// When the first request with this answer was sent.
    since: Micros,
}

/// A period in which the worker threads made no progress. It is measured between answers, so
/// silence does not count.
#[derive(Clone, Copy, Debug)]
struct StuckSpan {
    /// The process, and the liveness counter that it reported.
    reported: (u64, u64),
    /// When the first request with this answer was sent.
    since: Micros,
    /// When the last request with this answer was sent.
    until: Micros,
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

#[derive(Debug)]
pub(super) struct InstanceMonitor {
    pub(super) shard: ShardId,
    watched_since: Micros,
    /// The number of the last request.
    last_counter: u64,
    last_ping: Option<Micros>,
    /// Requests after the last answered one whose answers would still count, with their send times.
    outstanding: VecDeque<(u64, Micros)>,
    pub(super) last_heard: Option<Micros>,
    pub(super) last_heartbeat: Option<Heartbeat>,
    /// The process that was replaced or has exited. Its heartbeats do not count.
    replaced_process: Option<u64>,
    refusals: u32,
    refused: Option<Suspicion>,
    connection_lost: Option<Suspicion>,
    exited: Option<Suspicion>,
    recovery: Option<RecoveryProgress>,
    idle: Option<IdleSpan>,
    wait: Option<WaitSpan>,
    stuck: Option<StuckSpan>,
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
            stuck: None,
            disk_judged_from: now,
            mismatch_reported: false,
            health: Health::Suspect { since: now },
            health_since: now,
        }
    }

    pub(super) fn record_ping(&mut self, counter: u64, now: Micros, options: &DetectOptions) {
        self.last_counter = counter;
        self.last_ping = Some(now);

        let is_old = |(_, sent_at): &(u64, Micros)| now.since(*sent_at) >= options.timeout();
        while self.outstanding.len() >= MAX_OUTSTANDING
            || self.outstanding.front().is_some_and(is_old)
        {
            self.outstanding.pop_front();
        }
        self.outstanding.push_back((counter, now));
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
        let request = self.outstanding.iter().find(|(counter, _)| *counter == heartbeat.counter);
        let Some(&(_, asked_at)) = request else { return HeartbeatOutcome::Late };

        let previous = self.last_heartbeat.map(|heartbeat| heartbeat.incarnation);
        if self.replaced_process == Some(heartbeat.incarnation) {
            // If another process has answered since, two processes run under one identity.
            let is_duplicate =
                previous.is_some_and(|previous| Some(previous) != self.replaced_process);
            return if is_duplicate { HeartbeatOutcome::Mismatch } else { HeartbeatOutcome::Late };
        }

        let restarted = previous.is_some_and(|previous| previous != heartbeat.incarnation);
        if restarted {
            self.replaced_process = previous;
            self.exited = None;
        }

        let was_silent = match self.last_heard {
            Some(heard) => now.since(heard) >= options.interval() + options.disk_timeout() / 2,
            None => now.since(self.watched_since) > options.interval(),
        };
        if was_silent {
            self.restart_disk_timeout(now, options);
        }

        self.outstanding.retain(|(counter, _)| *counter > heartbeat.counter);
        self.last_heard = Some(asked_at);
        self.last_heartbeat = Some(*heartbeat);
        self.mismatch_reported = false;

        let unless_answered = |suspicion: Option<Suspicion>| {
            suspicion.filter(|suspicion| heartbeat.counter < suspicion.counter)
        };
        self.connection_lost = unless_answered(self.connection_lost);
        self.exited = unless_answered(self.exited);
        self.refused = unless_answered(self.refused);
        if self.refused.is_none() {
            self.refusals = 0;
        }

        self.track_recovery(heartbeat, now);
        self.track_idleness(heartbeat, asked_at);
        self.track_wait(heartbeat, asked_at);
        self.track_thread_progress(heartbeat, asked_at, options);
        if restarted { HeartbeatOutcome::Restarted } else { HeartbeatOutcome::Accepted }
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
        let recovery = self.recovery.get_or_insert(RecoveryProgress { best: None, moved: now });
        if heartbeat.recovering_at > recovery.best {
            *recovery = RecoveryProgress { best: heartbeat.recovering_at, moved: now };
        }
    }

    /// The time is measured between answers, so silence does not count.
    fn track_idleness(&mut self, heartbeat: &Heartbeat, asked_at: Micros) {
        if matches!(
            heartbeat.phase,
            InstancePhase::Recovering | InstancePhase::Primary | InstancePhase::Down
        ) {
            self.idle = None;
            return;
        }

        let reported = (heartbeat.incarnation, heartbeat.phase, heartbeat.progress);
        if self.idle.is_none_or(|idle| idle.reported != reported) {
            self.idle = Some(IdleSpan { reported, since: asked_at });
        }
    }

    fn track_wait(&mut self, heartbeat: &Heartbeat, asked_at: Micros) {
        let progress = heartbeat.progress.unwrap_or_default();
        let Some(position) = heartbeat.readiness.waits_at(progress.commit, progress.applied) else {
            self.wait = None;
            return;
        };

        let reported = (heartbeat.incarnation, position);
        if self.wait.is_none_or(|wait| wait.reported != reported) {
            self.wait = Some(WaitSpan { reported, since: asked_at });
        }
    }

    /// Returns how long the wait in the last heartbeat had lasted by then.
    pub(super) fn waited_for(&self) -> Duration {
        let span = self.wait.zip(self.last_heard);
        span.map_or(Duration::ZERO, |(wait, heard)| heard.since(wait.since))
    }

    /// A process that was suspended and resumed answers at once. If two answers are far apart, the
    /// whole process may have been suspended, so that period does not count.
    fn track_thread_progress(
        &mut self,
        heartbeat: &Heartbeat,
        asked_at: Micros,
        options: &DetectOptions,
    ) {
        // Threads that wait for a late disk are not stuck, and need a moment when it is back.
        let waits_for_disk = self.overdue_write(options).is_some();
        if heartbeat.progress.is_none() || heartbeat.liveness_counter == 0 || waits_for_disk {
            self.stuck = None;
            return;
        }

        let reported = (heartbeat.incarnation, heartbeat.liveness_counter);
        let is_continued = |span: StuckSpan| {
            span.reported == reported && asked_at.since(span.until) < options.stuck() / 2
        };
        let since = match self.stuck {
            Some(span) if is_continued(span) => span.since,
            _ => asked_at,
        };
        self.stuck = Some(StuckSpan { reported, since, until: asked_at });
    }

    /// Returns since when the instance answers, is open and not primary, and makes no progress; and
    /// the time of its last answer.
    pub(super) fn idle_span(&self) -> Option<(Micros, Micros)> {
        self.idle.map(|idle| idle.since).zip(self.last_heard)
    }

    /// Records a refused connection. Returns whether to try again at once.
    pub(super) fn record_refusal(&mut self, now: Micros, options: &DetectOptions) -> bool {
        self.refusals = self.refusals.saturating_add(1);
        let since = self.refused.map_or(now, |suspicion| suspicion.since);
        self.refused = Some(Suspicion { counter: self.last_counter, since });
        self.last_heard.is_some() && !self.is_refused(options) && !self.health.is_dead()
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
        let live = self.last_heartbeat.map(|heartbeat| heartbeat.incarnation);
        if let (Some(gone), Some(live)) = (incarnation, live)
            && gone != live
        {
            return;
        }

        if incarnation.is_some() {
            self.replaced_process = incarnation;
        }
        self.exited = Some(Suspicion { counter: self.last_counter.saturating_add(1), since: now });
    }

    fn is_refused(&self, options: &DetectOptions) -> bool {
        let needed = match self.connection_lost {
            Some(_) => 1,
            None => options.fts_probe_retries.saturating_add(1),
        };
        self.refusals >= needed
    }

    /// Returns the health at this moment.
    pub(super) fn evaluate(&self, now: Micros, options: &DetectOptions) -> Health {
        let dead = |reason, since| Health::Dead { reason, since };
        if let Some(Suspicion { since, .. }) = self.exited {
            return dead(FailureReason::Exited, since);
        }

        let refused = if self.is_refused(options) { self.refused } else { None };
        let Some(last_heard) = self.last_heard else {
            if now.since(self.watched_since) < options.first_heartbeat() {
                return Health::Suspect { since: self.watched_since };
            }
            return match refused {
                Some(Suspicion { since, .. }) => dead(FailureReason::Refused, since),
                None => dead(FailureReason::Silent, self.watched_since),
            };
        };

        if let Some(Suspicion { since, .. }) = refused {
            return dead(FailureReason::Refused, since);
        }

        let silence = now.since(last_heard);
        if silence >= options.timeout() {
            return dead(FailureReason::Silent, last_heard);
        }
        if let Some(failed) = self.detect_failure(now, last_heard, options) {
            return failed;
        }

        let is_suspicious = self.refused.is_some()
            || self.connection_lost.is_some()
            || self.overdue_write(options).is_some();
        if is_suspicious || silence >= options.timeout() / 2 {
            return Health::Suspect { since: last_heard };
        }

        match self.recovery {
            Some(RecoveryProgress { best, moved }) => {
                let at = self.last_heartbeat.and_then(|heartbeat| heartbeat.recovering_at).or(best);
                let advancing = now.since(moved) < options.stall() / 2;
                Health::Recovering { at, advancing }
            }
            None => Health::Up,
        }
    }

    /// Returns the failure that an answering instance reports, if any.
    fn detect_failure(
        &self,
        now: Micros,
        last_heard: Micros,
        options: &DetectOptions,
    ) -> Option<Health> {
        let heartbeat = self.last_heartbeat.as_ref()?;
        let dead = |reason, since| Some(Health::Dead { reason, since });
        if heartbeat.phase == InstancePhase::Down {
            return dead(FailureReason::Failed, last_heard);
        }

        if let Some(age) = self.failed_write(options) {
            let is_rejected = heartbeat.has_probe_failed || heartbeat.free_mib == Some(0);
            let reason = if is_rejected { FailureReason::DiskError } else { FailureReason::Disk };
            return dead(reason, earlier_by(last_heard, age));
        }

        if let Some(span) = self.stuck
            && span.until.since(span.since) >= options.stuck()
        {
            return dead(FailureReason::Stuck, span.since);
        }

        if let Some(recovery) = self.recovery
            && now.since(recovery.moved) >= options.stall()
        {
            return dead(FailureReason::Stalled, recovery.moved);
        }

        None
    }

    pub(super) fn recovered_to(&self) -> Option<Lsn> {
        self.recovery.and_then(|recovery| recovery.best)
    }

    /// Returns when the next heartbeat request is due.
    pub(super) fn next_ping(&self, options: &DetectOptions) -> Micros {
        self.last_ping.map_or(self.watched_since, |pinged| pinged.plus(options.interval()))
    }

    /// Returns when the health may change without an event.
    pub(super) fn next_change(&self, now: Micros, options: &DetectOptions) -> Option<Micros> {
        // Health changes when half of a time limit has passed, and again when all of it has.
        let next_threshold = |since: Micros, limit: Duration| {
            [since.plus(limit / 2), since.plus(limit)].into_iter().find(|time| *time > now)
        };

        let first_heartbeat_due = self.watched_since.plus(options.first_heartbeat());
        let silent = match self.last_heard {
            Some(last_heard) => next_threshold(last_heard, options.timeout()),
            None if first_heartbeat_due > now => Some(first_heartbeat_due),
            None => None,
        };
        let stalled =
            self.recovery.and_then(|recovery| next_threshold(recovery.moved, options.stall()));

        silent.into_iter().chain(stalled).min()
    }
}
