//! The queue of the event loop, which is also the coordinator's clock.
//!
//! The coordinator causes most of its own events, because it asks every instance for a heartbeat at
//! each interval. If time advanced with every event, a loop that is too slow for that would go on
//! asking while the answers pile up, take all instances for silent, and never catch up. So all
//! events that are waiting form one batch with one time. A batch then causes at most one round of
//! requests, and the detector counts a long batch as a stall of its own.

use std::time::Duration;

use outrigger_wal::Micros;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

pub(super) struct EventQueue<T> {
    receiver: UnboundedReceiver<T>,
    started: Instant,
}

/// The events that were waiting at one moment.
pub(super) struct Batch<T> {
    pub(super) events: Vec<T>,
    /// The time since the queue was created.
    pub(super) now: Micros,
}

impl<T> EventQueue<T> {
    pub(super) fn new(receiver: UnboundedReceiver<T>) -> Self {
        Self { receiver, started: Instant::now() }
    }

    /// Takes all waiting events. The batch is empty if none arrives before `deadline`.
    ///
    /// # Cancel safety
    /// No event is lost if the future is dropped.
    pub(super) async fn next(&mut self, deadline: Micros) -> Batch<T> {
        if !self.is_empty() {
            // The connections to the agents are tasks of this thread, and need their turn too.
            tokio::task::yield_now().await;
        }

        let mut events = Vec::new();
        tokio::select! {
            biased;
            // A closed queue yields 0 at once, and must leave the deadline to end the wait.
            1.. = self.receiver.recv_many(&mut events, usize::MAX) => {}
            () = sleep_until(self.started + Duration::from_micros(deadline.0)) => {}
        }
        let now = Micros::from_elapsed(self.started.elapsed());
        Batch { events, now }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.receiver.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use outrigger_wal::{ClusterId, InstanceId, ShardId};

    use super::*;
    use crate::failover::detect::{DetectOptions, Detector, DetectorAction, DetectorInput, Health};
    use crate::failover::heartbeat::{Heartbeat, InstancePhase, ReplicaProgress};
    use crate::failover::readiness::Readiness;

    fn answer(instance: InstanceId, counter: u64) -> DetectorInput {
        let heartbeat = Heartbeat {
            cluster: ClusterId(1),
            shard: ShardId(0),
            instance,
            counter,
            incarnation: 1,
            phase: InstancePhase::Mirror,
            progress: Some(ReplicaProgress::default()),
            oldest_write_micros: None,
            stream_age_micros: None,
            probe_age_micros: Some(0),
            has_probe_failed: false,
            replication_age_millis: None,
            recovering_at: None,
            flapping: None,
            liveness_counter: counter,
            free_mib: None,
            store_fault: None,
            readiness: Readiness::default(),
            usage: crate::service::usage::Usage::NONE,
        };
        DetectorInput::Heartbeat { from: instance, heartbeat }
    }

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_coordinator_takes_only_the_silent_instance_for_dead() {
        // One round of heartbeats takes 1.1 to 13 intervals.
        for step_time in [7, 8, 10, 13, 20, 80].map(Duration::from_millis) {
            let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
            let mut queue = EventQueue::new(receiver);
            let mut detector = Detector::new(ClusterId(1), DetectOptions::default(), Micros(0));
            for instance in (0..16).map(InstanceId) {
                sender.send(DetectorInput::Watch { instance, shard: ShardId(0) }).unwrap();
            }

            let silent = InstanceId(7);
            let mut dead = BTreeSet::new();
            while queue.started.elapsed() < Duration::from_secs(60) {
                let Batch { events, now } =
                    queue.next(detector.deadline().unwrap_or_default()).await;
                for event in events.into_iter().chain([DetectorInput::Tick]) {
                    let mut actions = Vec::new();
                    detector.step(now, event, &mut actions);
                    tokio::time::advance(step_time).await;

                    for action in actions {
                        match action {
                            DetectorAction::Ping { instance, counter, .. }
                                if instance != silent || now < Micros(20_000_000) =>
                            {
                                sender.send(answer(instance, counter)).unwrap();
                            }
                            DetectorAction::HealthChanged {
                                instance,
                                health: Health::Dead { .. },
                                ..
                            } => dead.extend([instance]),
                            DetectorAction::HealthChanged { instance, health, .. }
                                if now > Micros(10_000_000) =>
                            {
                                assert_eq!(instance, silent, "{health:?} at {step_time:?}");
                            }
                            _ => {}
                        }
                    }
                }
            }

            assert_eq!(dead, BTreeSet::from([silent]), "{step_time:?} for each step");
            assert!(queue.receiver.len() <= 16, "{} events wait", queue.receiver.len());
        }
    }
}
