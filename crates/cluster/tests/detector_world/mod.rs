//! Simulated instances for the failure detector. The test sets how each one responds; time is a
//! number.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::internals::{
    DetectOptions, Detector, DetectorAction, DetectorInput, Health, Heartbeat, InstancePhase,
    Observation, Readiness, ReplicaProgress,
};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros, ShardId};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xC1);
/// Time from a probe to its response, in microseconds.
const ROUND_TRIP: u64 = 300;

/// Behaviour of an instance.
#[expect(clippy::large_enum_variant, reason = "most instances respond")]
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answers {
    /// Responds with this heartbeat.
    With(Heartbeat),
    /// Refuses the connection.
    Refuses,
    /// Does not respond.
    Silent,
}

pub(crate) struct World {
    pub(crate) detector: Detector,
    pub(crate) now: u64,
    pub(crate) answers: BTreeMap<InstanceId, Answers>,
    /// Inputs in flight, by time and order.
    in_flight: BTreeMap<(u64, u64), DetectorInput>,
    order: u64,
    /// All reported changes, with their time.
    pub(crate) changes: Vec<(u64, InstanceId, Health)>,
    pub(crate) strangers: Vec<InstanceId>,
    pub(crate) asked: BTreeMap<InstanceId, Vec<u64>>,
    /// Additional response time in microseconds, by instance.
    pub(crate) slow: BTreeMap<InstanceId, u64>,
}

/// Heartbeat of a healthy mirror.
pub(crate) fn beat(instance: InstanceId, incarnation: u64) -> Heartbeat {
    Heartbeat {
        cluster: CLUSTER,
        shard: shard_of(instance),
        instance,
        counter: 0,
        incarnation,
        phase: InstancePhase::Mirror,
        progress: Some(ReplicaProgress::default()),
        oldest_write_micros: None,
        stream_age_micros: None,
        probe_age_micros: Some(1_000),
        has_probe_failed: false,
        replication_age_millis: None,
        recovering_at: None,
        flapping: None,
        liveness_counter: 0,
        free_mib: None,
        store_fault: None,
        readiness: Readiness::default(),
        usage: outrigger_cluster::internals::Usage::NONE,
    }
}

pub(crate) fn recovering(instance: InstanceId, incarnation: u64, at: Option<u64>) -> Heartbeat {
    Heartbeat {
        phase: InstancePhase::Recovering,
        progress: None,
        recovering_at: at.map(Lsn),
        ..beat(instance, incarnation)
    }
}

/// Two instances for each shard.
pub(crate) fn shard_of(instance: InstanceId) -> ShardId {
    ShardId(i32::try_from(instance.0 / 2).unwrap_or(-2))
}

impl World {
    /// Watches instances 0 to `count` - 1, all healthy. The next probes follow after half an
    /// interval.
    pub(crate) fn of(count: u128) -> Self {
        Self::with(count, DetectOptions::default())
    }

    pub(crate) fn with(count: u128, options: DetectOptions) -> Self {
        let mut world = Self {
            detector: Detector::new(CLUSTER, options, Micros(0)),
            now: 0,
            answers: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            order: 0,
            changes: Vec::new(),
            strangers: Vec::new(),
            asked: BTreeMap::new(),
            slow: BTreeMap::new(),
        };

        for instance in (0..count).map(InstanceId) {
            world.answers.insert(instance, Answers::With(beat(instance, 1)));
            world.watch(instance);
        }

        world.run(Duration::from_millis(1_050));
        for instance in (0..count).map(InstanceId) {
            assert_eq!(world.health(instance), Health::Up);
        }

        world.changes.clear();
        world
    }

    pub(crate) fn watch(&mut self, instance: InstanceId) {
        self.tell(DetectorInput::Watch { instance, shard: shard_of(instance) });
    }

    pub(crate) fn set(&mut self, instance: u128, answers: Answers) {
        self.answers.insert(InstanceId(instance), answers);
    }

    pub(crate) fn up(&mut self, instance: u128, incarnation: u64) {
        self.set(instance, Answers::With(beat(InstanceId(instance), incarnation)));
    }

    /// Handles one input and everything that follows from it.
    pub(crate) fn tell(&mut self, event: DetectorInput) {
        let mut out = Vec::new();
        self.detector.step(Micros(self.now), event, &mut out);
        for out in out {
            match out {
                DetectorAction::Ping { instance, shard, counter } => {
                    assert_eq!(shard, shard_of(instance));
                    self.asked.entry(instance).or_default().push(counter);
                    self.answer(instance, counter);
                }
                DetectorAction::HealthChanged { instance, health, .. } => {
                    self.changes.push((self.now, instance, health));
                }
                DetectorAction::IdentityMismatch { instance, .. } => self.strangers.push(instance),
            }
        }

        let due = self.detector.deadline();
        assert!(
            due.is_none_or(|due| due > Micros(self.now)),
            "the deadline must lie in the \
            future: {due:?}"
        );
    }

    fn answer(&mut self, instance: InstanceId, counter: u64) {
        let event = match self.answers.get(&instance) {
            Some(Answers::With(beat)) => DetectorInput::Heartbeat {
                from: instance,
                heartbeat: Heartbeat { counter, ..*beat },
            },
            Some(Answers::Refuses) => DetectorInput::ConnectionRefused { instance },
            Some(Answers::Silent) | None => return,
        };

        let slow = self.slow.get(&instance).copied().unwrap_or_default();
        self.order += 1;
        self.in_flight.insert((self.now + ROUND_TRIP + slow, self.order), event);
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, span: Duration) {
        let until = self.now + Micros::from_elapsed(span).0;
        loop {
            let due = self.detector.deadline().map_or(u64::MAX, |due| due.0);
            let in_flight = self.in_flight.keys().next().copied();
            match in_flight {
                Some(key) if key.0 <= due && key.0 <= until => {
                    self.now = self.now.max(key.0);
                    if let Some(event) = self.in_flight.remove(&key) {
                        self.tell(event);
                    }
                }
                _ if due <= until => {
                    self.now = self.now.max(due);
                    self.tell(DetectorInput::Tick);
                }
                _ => break,
            }
        }

        self.now = until;
    }

    /// Suspends the coordinator's process; inputs wait meanwhile.
    pub(crate) fn sleep_through(&mut self, span: Duration) {
        self.now += Micros::from_elapsed(span).0;
    }

    pub(crate) fn known(&self, instance: InstanceId) -> Option<Observation> {
        self.detector.observation(instance)
    }

    /// Returns the current health of an instance.
    pub(crate) fn health(&self, instance: InstanceId) -> Health {
        let known = self.known(instance);
        known.map_or(Health::Suspect { since: Micros(0) }, |known| known.health)
    }

    /// Returns the instances that were reported dead.
    pub(crate) fn dead(&self) -> BTreeSet<InstanceId> {
        let dead = self.changes.iter().filter(|(_, _, health)| health.is_dead());
        dead.map(|(_, instance, _)| *instance).collect()
    }
}
