//! Failure detection: derives the [`Health`] of each instance from heartbeats, connections and
//! agents.
//!
//! The [`Detector`] is a step function: it receives events, returns actions, and has no clock,
//! socket, thread or random source. It asks each instance for a heartbeat at every interval, and at
//! once when a connection to that instance changes. An instance counts as dead when its agent
//! reports its exit, its port refuses connections, it stays silent, or its heartbeats show that it
//! cannot work ([`FailureReason`]).
//!
//! Heartbeats travel as UDP datagrams, which `daemon/heartbeat_prober` sends and
//! `daemon/heartbeat_responder.rs` answers. A *refused connection* is the host's refusal of such a
//! datagram, whereas a *lost connection* is the instance's TCP connection to the coordinator.
//!
//! Each instance has a [`monitor`] of its own, so a slow instance delays no other. A step visits
//! only the monitors that its event or the time concerns.
//!
//! Monitors measure time on the *awake* clock ([`Detector::awake`]), which stands still while the
//! coordinator is suspended. Times that the detector reports are converted back to the caller's
//! clock.
//!
//! # Guarantees
//! - Time raises suspicion, but proves nothing. [`crate::failover`] decides what follows, and
//!   epochs fence it.
//! - A process that exited is detected by the first refused connection after its connection was
//!   lost. Without a lost connection it takes `fts_probe_retries` more, attempted at once.
//! - Silence counts after `fts_probe_timeout`. Periods in which the coordinator itself was
//!   suspended or starved do not count.
//! - A heartbeat counts once, for a request that was sent, and from the current process only.

mod event;
mod health;
mod monitor;
mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use monitor::{HeartbeatOutcome, InstanceMonitor};
use outrigger_net::derive_encoding;
use outrigger_wal::{ClusterId, InstanceId, Micros, ShardId};
use serde::{Deserialize, Serialize};

use super::earlier_by;
use super::heartbeat::Heartbeat;
use crate::timers::Timers;

pub(crate) use event::DetectorCounters;
pub use event::{DetectorAction, DetectorInput, Observation};
pub use health::{FailureReason, Health};
pub use options::DetectOptions;

/// Watches all instances of a cluster for one coordinator. See the module documentation.
#[derive(Debug)]
pub struct Detector {
    cluster: ClusterId,
    options: DetectOptions,
    monitors: BTreeMap<InstanceId, InstanceMonitor>,
    /// When each monitor next has to send a request or be evaluated, on the awake clock.
    timers: Timers<InstanceId>,
    /// The monitors that have changed since they were last evaluated.
    changed: BTreeSet<InstanceId>,
    now: Micros,
    /// When the last step asked to be woken.
    next_due: Option<Micros>,
    /// How long the coordinator itself was suspended.
    suspended: Duration,
    /// The number of the last heartbeat request to any instance.
    last_request: u64,
    counters: DetectorCounters,
}

impl Detector {
    /// Creates a detector that watches no instance yet.
    #[must_use]
    pub const fn new(cluster: ClusterId, options: DetectOptions, now: Micros) -> Self {
        Self {
            cluster,
            options,
            monitors: BTreeMap::new(),
            timers: Timers::new(),
            changed: BTreeSet::new(),
            now,
            next_due: None,
            suspended: Duration::ZERO,
            last_request: 0,
            counters: DetectorCounters { late: 0, mismatches: 0, restarts: 0, own_stalls: 0 },
        }
    }

    /// Handles one event and appends the actions that follow.
    pub fn step(&mut self, now: Micros, input: DetectorInput, out: &mut Vec<DetectorAction>) {
        self.now = self.now.max(now);
        self.detect_own_stall();
        self.changed.extend(input.instance());

        match input {
            DetectorInput::Watch { instance, shard } => self.watch(instance, shard),
            DetectorInput::Unwatch { instance } => {
                self.monitors.remove(&instance);
                self.timers.remove(instance);
            }
            DetectorInput::Heartbeat { from, heartbeat } => {
                self.record_heartbeat(from, &heartbeat, out)
            }
            DetectorInput::ConnectionRefused { instance } => self.record_refusal(instance, out),
            DetectorInput::Connected { instance } => {
                self.with_monitor(instance, |monitor, _| monitor.record_connected());
                self.ping(instance, out);
            }
            // A lost connection proves nothing, but the request that follows is answered or refused
            // within a round trip.
            DetectorInput::Disconnected { instance } => {
                self.with_monitor(instance, InstanceMonitor::record_disconnected);
                self.ping(instance, out);
            }
            DetectorInput::Exited { instance, incarnation } => {
                self.with_monitor(instance, |monitor, now| monitor.record_exit(incarnation, now));
            }
            DetectorInput::AgentDisconnected { instance } => self.ping(instance, out),
            DetectorInput::Tick => {}
        }

        self.run_due(out);
        self.next_due = self.deadline();
    }

    /// Returns when [`Detector::step`] must be called next, with [`DetectorInput::Tick`] if nothing
    /// else happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        self.timers.next().map(|due| due.plus(self.suspended))
    }

    /// Returns what is known of a watched instance.
    #[must_use]
    pub fn observation(&self, instance: InstanceId) -> Option<Observation> {
        let monitor = self.monitors.get(&instance)?;
        let heard = monitor.last_heard.map(|heard| heard.plus(self.suspended));
        let stream_age = monitor.last_heartbeat.and_then(|heartbeat| heartbeat.stream_age_micros);
        let primary_last_heard =
            heard.zip(stream_age).map(|(heard, age)| earlier_by(heard, Duration::from_micros(age)));

        Some(Observation {
            shard: monitor.shard,
            health: monitor.health.shifted(self.suspended),
            health_since: monitor.health_since.plus(self.suspended),
            last_heard: heard,
            primary_last_heard,
            last_heartbeat: monitor.last_heartbeat,
            waited_for: monitor.waited_for(),
            recovered_to: monitor.recovered_to(),
        })
    }

    /// Returns for how long an open instance has answered heartbeats without being
    /// primary and without making progress.
    ///
    /// The time before `from` does not count; `from` is a time of [`Detector::awake`]. A mirror is
    /// idle in this sense whenever nothing is written.
    #[must_use]
    pub fn idle_for(&self, instance: InstanceId, from: Micros) -> Duration {
        self.monitors.get(&instance).map_or(Duration::ZERO, |monitor| monitor.idle_for(from))
    }

    /// Returns whether an instance has answered a request that was sent after `time`, which is a
    /// time of [`Detector::awake`].
    pub(crate) fn was_heard_after(&self, instance: InstanceId, time: Micros) -> bool {
        self.monitors.get(&instance).is_some_and(|monitor| monitor.last_heard > Some(time))
    }

    #[must_use]
    pub const fn counters(&self) -> DetectorCounters {
        self.counters
    }

    #[must_use]
    pub const fn options(&self) -> &DetectOptions {
        &self.options
    }

    /// Replaces the options. The next step evaluates all instances with them.
    pub fn set_options(&mut self, options: DetectOptions) {
        if self.options != options {
            self.options = options;
            self.changed.extend(self.monitors.keys());
        }
    }

    /// Returns the current time without the periods in which the coordinator was suspended.
    #[must_use]
    pub const fn awake(&self) -> Micros {
        earlier_by(self.now, self.suspended)
    }

    /// Stops the awake clock for as long as this step comes late. The coordinator was then
    /// suspended or busy, and could not hear any answer.
    fn detect_own_stall(&mut self) {
        let delay = self.next_due.map_or(Duration::ZERO, |due| self.now.since(due));

        // With a larger tolerance, two late rounds would add up to the silence that makes an
        // instance suspect, and no mirror would stay up long enough to be promoted.
        if delay > self.options.interval() / 5 {
            self.suspended = self.suspended.saturating_add(delay);
            self.counters.own_stalls = self.counters.own_stalls.saturating_add(1);
        }

        // Instances on the same machine may have been paused too, without seeming silent. Their
        // writes then look overdue through no fault of the disk.
        if delay >= self.options.disk_timeout() / 2 {
            let now = self.awake();
            for monitor in self.monitors.values_mut() {
                monitor.restart_disk_timeout(now, &self.options);
            }
        }
    }

    fn watch(&mut self, instance: InstanceId, shard: ShardId) {
        let now = self.awake();
        let known = self.monitors.get(&instance).map(|monitor| monitor.shard);
        if known != Some(shard) {
            self.monitors.insert(instance, InstanceMonitor::new(shard, self.last_request, now));
        }
    }

    fn with_monitor(
        &mut self,
        instance: InstanceId,
        update: impl FnOnce(&mut InstanceMonitor, Micros),
    ) {
        let now = self.awake();
        if let Some(monitor) = self.monitors.get_mut(&instance) {
            update(monitor, now);
        }
    }

    fn record_heartbeat(
        &mut self,
        from: InstanceId,
        heartbeat: &Heartbeat,
        out: &mut Vec<DetectorAction>,
    ) {
        let now = self.awake();
        let Some(monitor) = self.monitors.get_mut(&from) else { return };

        // The address may have been reused by an instance of another shard or cluster.
        let is_expected_sender = heartbeat.cluster == self.cluster
            && heartbeat.shard == monitor.shard
            && heartbeat.instance == from;
        let outcome = if is_expected_sender {
            monitor.record_heartbeat(heartbeat, now, &self.options)
        } else {
            HeartbeatOutcome::Mismatch
        };

        let counters = &mut self.counters;
        match outcome {
            HeartbeatOutcome::Accepted => {}
            HeartbeatOutcome::Restarted => counters.restarts = counters.restarts.saturating_add(1),
            HeartbeatOutcome::Late => counters.late = counters.late.saturating_add(1),
            HeartbeatOutcome::Mismatch => {
                counters.mismatches = counters.mismatches.saturating_add(1);
                if !monitor.mismatch_reported {
                    monitor.mismatch_reported = true;
                    out.push(DetectorAction::IdentityMismatch {
                        instance: from,
                        answer: *heartbeat,
                    });
                }
            }
        }
    }

    fn record_refusal(&mut self, instance: InstanceId, out: &mut Vec<DetectorAction>) {
        let now = self.awake();
        let Some(monitor) = self.monitors.get_mut(&instance) else { return };
        monitor.record_refusal(now);
        if monitor.should_retry_refusal(&self.options) {
            self.ping(instance, out);
        }
    }

    fn ping(&mut self, instance: InstanceId, out: &mut Vec<DetectorAction>) {
        let now = self.awake();
        let Some(monitor) = self.monitors.get_mut(&instance) else { return };
        self.last_request = self.last_request.saturating_add(1);
        monitor.record_ping(self.last_request, now, &self.options);
        out.push(DetectorAction::Ping {
            instance,
            shard: monitor.shard,
            counter: self.last_request,
        });
    }

    /// Sends due heartbeat requests, and reports changes of health.
    fn run_due(&mut self, out: &mut Vec<DetectorAction>) {
        let now = self.awake();
        let mut due = std::mem::take(&mut self.changed);
        due.extend(self.timers.due(now));

        for &instance in &due {
            let monitor = self.monitors.get(&instance);
            if monitor.is_some_and(|monitor| monitor.next_ping(&self.options) <= now) {
                self.ping(instance, out);
            }
        }

        for instance in due {
            self.update_health(instance, out);
        }
    }

    /// Evaluates one monitor, reports a change of its health, and sets its timer.
    fn update_health(&mut self, instance: InstanceId, out: &mut Vec<DetectorAction>) {
        let now = self.awake();
        let Some(monitor) = self.monitors.get_mut(&instance) else { return };

        let health = monitor.evaluate(now, &self.options);
        if !health.is_same_state(&monitor.health) {
            monitor.health_since = now;
            let shard = monitor.shard;
            let reported = health.shifted(self.suspended);
            out.push(DetectorAction::HealthChanged { instance, shard, health: reported });
        }
        monitor.health = health;

        let ping = monitor.next_ping(&self.options);
        let change = monitor.next_change(now, &self.options);
        self.timers.set(instance, change.map_or(ping, |change| change.min(ping)));
    }
}

/// The coordinator's notice to a primary that the disk of this mirror fails or hangs. It is the
/// body of a request that gets no response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskVerdict(pub InstanceId);

derive_encoding!(DiskVerdict);
