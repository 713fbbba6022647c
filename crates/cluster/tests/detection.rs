//! Tests of the failure detector: heartbeats, refused connections, lost connections and reports of
//! agents.

use std::time::Duration;

use outrigger_cluster::internals::{
    DetectOptions, Detector, DetectorAction, DetectorInput, FailureReason, Health, Heartbeat,
    InstancePhase, ReplicaProgress,
};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros, ShardId};
use proptest::prelude::*;

use crate::detector_world::{Answers, CLUSTER, World, beat, recovering, shard_of};

const A: InstanceId = InstanceId(0);
const B: InstanceId = InstanceId(1);

fn reason(health: Health) -> FailureReason {
    match health {
        Health::Dead { reason, .. } => reason,
        other => panic!("{other:?} is not dead"),
    }
}

/// Returns the milliseconds until the instance was reported dead.
fn detected_after(world: &World, instance: InstanceId, began: u64) -> u64 {
    let found = world.changes.iter().find(|(_, whose, now)| *whose == instance && now.is_dead());
    (found.unwrap().0 - began) / 1_000
}

#[test]
fn a_responding_instance_is_up_and_probed_each_interval() {
    let mut world = World::of(2);
    world.asked.clear();
    world.run(Duration::from_secs(10));
    assert_eq!((world.changes.len(), world.asked[&A].len()), (0, 100));
}

#[test]
fn an_exited_process_is_reported_by_its_agent_at_once() {
    let mut world = World::of(2);
    world.set(0, Answers::Silent);
    world.tell(DetectorInput::Exited { instance: A, incarnation: Some(1) });
    assert_eq!(reason(world.health(A)), FailureReason::Exited);
    assert_eq!(world.changes.len(), 1);
}

#[test]
fn a_lost_connection_and_one_refusal_prove_a_death() {
    let mut world = World::of(2);
    let began = world.now;
    world.set(0, Answers::Refuses);
    world.tell(DetectorInput::Disconnected { instance: A });
    assert!(matches!(world.health(A), Health::Suspect { .. }));

    world.run(Duration::from_millis(2));
    assert_eq!(reason(world.health(A)), FailureReason::Refused);
    assert!(detected_after(&world, A, began) < 1);
}

#[test]
fn two_refusals_prove_a_death_and_the_second_probe_follows_at_once() {
    let mut world = World::of(2);
    let began = world.now;
    world.set(0, Answers::Refuses);
    world.run(Duration::from_millis(200));
    assert_eq!(reason(world.health(A)), FailureReason::Refused);
    assert!(detected_after(&world, A, began) <= 101);
}

#[test]
fn one_refusal_only_raises_suspicion() {
    let mut world = World::of(2);
    world.tell(DetectorInput::ConnectionRefused { instance: A });
    assert!(matches!(world.health(A), Health::Suspect { .. }));

    world.run(Duration::from_millis(10));
    assert_eq!(world.health(A), Health::Up);

    // A second refusal long afterwards counts as a first one.
    world.tell(DetectorInput::ConnectionRefused { instance: A });
    world.run(Duration::from_millis(10));
    assert_eq!(world.health(A), Health::Up);
    assert!(world.dead().is_empty());
}

#[test]
fn more_retries_take_more_refusals() {
    let options = |retries| {
        let mut options = DetectOptions::default();
        options.fts_probe_retries = retries;
        options
    };

    for retries in [0, 1, 5] {
        let mut world = World::with(1, options(retries));
        for refusal in 0..=retries {
            assert!(!world.health(A).is_dead(), "{refusal} of {retries}");
            world.tell(DetectorInput::ConnectionRefused { instance: A });
        }
        assert_eq!(reason(world.health(A)), FailureReason::Refused);
    }
}

#[test]
fn a_process_that_has_connected_is_not_dead_for_the_exit_of_the_one_before() {
    let mut world = World::of(2);
    world.set(0, Answers::Refuses);
    world.tell(DetectorInput::Exited { instance: A, incarnation: None });
    world.run(Duration::from_millis(200));
    world.up(0, 2);
    world.tell(DetectorInput::Connected { instance: A });
    assert!(!world.health(A).is_dead(), "{:?}", world.health(A));
}

#[test]
fn a_silent_instance_is_asked_as_soon_as_it_connects() {
    let mut world = World::of(2);
    world.set(0, Answers::Silent);
    world.run(Duration::from_millis(1_020));
    world.up(0, 2);
    world.tell(DetectorInput::Connected { instance: A });
    assert_eq!(reason(world.health(A)), FailureReason::Silent);

    world.run(Duration::from_millis(1));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn a_lost_connection_alone_proves_nothing() {
    let mut world = World::of(2);
    world.tell(DetectorInput::Disconnected { instance: A });
    assert!(matches!(world.health(A), Health::Suspect { .. }));
    // It is probed at once, and responds.
    world.run(Duration::from_millis(1));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn an_answer_from_before_the_connection_was_lost_clears_no_suspicion() {
    let mut world = World::of(1);
    world.set(0, Answers::Silent);
    world.run(Duration::from_millis(100));

    let last = *world.asked[&A].last().unwrap();
    world.tell(DetectorInput::Disconnected { instance: A });

    // The heartbeat was sent before the process died.
    world.tell(DetectorInput::Heartbeat {
        from: A,
        heartbeat: Heartbeat { counter: last, ..beat(A, 1) },
    });
    assert!(matches!(world.health(A), Health::Suspect { .. }));

    world.tell(DetectorInput::ConnectionRefused { instance: A });
    assert_eq!(reason(world.health(A)), FailureReason::Refused);
}

#[test]
fn silence_means_suspect_at_half_the_timeout_and_dead_at_the_timeout() {
    let mut world = World::of(2);
    world.set(0, Answers::Silent);
    let heard = world.known(A).unwrap().last_heard.unwrap();
    world.run(Duration::from_secs(1));

    let changes: Vec<_> =
        world.changes.iter().map(|(time, _, health)| (time - heard.0, *health)).collect();
    let silent = Health::Dead { reason: FailureReason::Silent, since: heard };
    assert_eq!(changes, [(250_000, Health::Suspect { since: heard }), (500_000, silent)]);

    // It is probed all the time, and responds again.
    world.up(0, 1);
    world.run(Duration::from_millis(101));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn a_few_lost_datagrams_declare_nobody_dead() {
    let mut world = World::of(2);
    for _ in 0..50 {
        world.set(0, Answers::Silent);
        world.run(Duration::from_millis(300));
        world.up(0, 1);
        world.run(Duration::from_millis(100));
    }
    assert!(world.dead().is_empty(), "{:?}", world.changes);
}

#[test]
fn a_slow_instance_does_not_delay_others() {
    let mut world = World::of(16);
    world.slow.insert(InstanceId(3), 10_000_000);
    world.set(5, Answers::Refuses);

    let began = world.now;
    world.asked.clear();
    world.run(Duration::from_secs(1));
    assert!(detected_after(&world, InstanceId(5), began) <= 101);
    assert!(detected_after(&world, InstanceId(3), began) <= 500);

    for other in [0, 1, 2, 4, 6, 15].map(InstanceId) {
        assert_eq!((world.health(other), world.asked[&other].len()), (Health::Up, 10));
    }
}

#[test]
fn a_suspended_coordinator_declares_nobody_dead() {
    // The coordinator was suspended for 30 s, and could not receive anything.
    let mut world = World::of(8);
    world.sleep_through(Duration::from_secs(30));
    world.run(Duration::from_secs(1));
    assert!(world.dead().is_empty(), "{:?}", world.changes);
    assert_eq!(world.detector.counters().own_stalls, 1);
}

#[test]
fn a_repeatedly_suspended_coordinator_declares_nobody_dead() {
    let mut world = World::of(8);
    for _ in 0..100 {
        world.sleep_through(Duration::from_millis(350));
        world.run(Duration::from_millis(1));
    }
    assert!(world.dead().is_empty(), "{:?}", world.changes);
}

#[test]
fn deaths_while_the_coordinator_was_suspended_are_detected_afterwards() {
    let mut world = World::of(8);
    world.set(0, Answers::Silent);
    world.set(1, Answers::Refuses);
    world.sleep_through(Duration::from_secs(30));

    let began = world.now;
    world.run(Duration::from_secs(1));
    assert_eq!(world.dead(), [A, B].into());
    assert!(detected_after(&world, B, began) <= 2);
    assert!(detected_after(&world, A, began) <= 501);

    // The silence is counted from the end of the suspension, and never starts in the future.
    let Health::Dead { since, .. } = world.health(A) else { panic!() };
    assert!(since.0 <= world.now);
}

#[test]
fn late_and_duplicate_heartbeats_have_no_effect() {
    let mut world = World::of(1);
    let old = *world.asked[&A].last().unwrap();
    world.set(0, Answers::Silent);

    for _ in 0..5 {
        world.run(Duration::from_millis(100));
        world.tell(DetectorInput::Heartbeat {
            from: A,
            heartbeat: Heartbeat { counter: old, ..beat(A, 1) },
        });
    }

    assert_eq!(reason(world.health(A)), FailureReason::Silent);
    assert_eq!(world.detector.counters().late, 5);
}

#[test]
fn delayed_heartbeats_keep_nobody_alive() {
    let mut world = World::of(1);
    world.slow.insert(A, 2_000_000);
    world.run(Duration::from_millis(1_500));
    assert_eq!(reason(world.health(A)), FailureReason::Silent);

    // The instance dies; its earlier responses arrive late, one by one.
    world.set(0, Answers::Silent);
    world.run(Duration::from_secs(3));
    assert_eq!(reason(world.health(A)), FailureReason::Silent);
    assert_eq!(world.changes.len(), 2, "{:?}", world.changes);
}

#[test]
fn a_heartbeat_counts_from_its_request_and_not_its_arrival() {
    let mut world = World::of(1);
    world.slow.insert(A, 300_000);
    world.run(Duration::from_secs(2));
    assert!(world.dead().is_empty());

    world.set(0, Answers::Silent);
    let began = world.now;
    world.run(Duration::from_secs(1));
    assert!(detected_after(&world, A, began) <= 500);
}

#[test]
fn heartbeats_within_the_timeout_count() {
    let mut world = World::of(1);
    world.slow.insert(A, 200_000);
    world.run(Duration::from_secs(5));
    assert!(world.dead().is_empty());
    world.slow.insert(A, 0);
    world.run(Duration::from_millis(100));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn an_unsolicited_heartbeat_is_refused_and_counted() {
    let mut world = World::of(1);
    world.set(0, Answers::Silent);
    world.run(Duration::from_millis(400));
    world.tell(DetectorInput::Heartbeat {
        from: A,
        heartbeat: Heartbeat { counter: 1 << 40, ..beat(A, 1) },
    });
    world.run(Duration::from_millis(200));
    assert_eq!(reason(world.health(A)), FailureReason::Silent);
    assert_eq!((world.detector.counters().mismatches, &world.strangers[..]), (1, &[A][..]));
}

#[test]
fn a_heartbeat_of_another_cluster_shard_or_instance_is_refused_and_counted() {
    let own = beat(A, 1);
    let wrong = [
        Heartbeat { cluster: ClusterId(7), ..own },
        Heartbeat { shard: ShardId(9), ..own },
        Heartbeat { instance: B, ..own },
    ];

    for beat in wrong {
        let mut world = World::of(1);
        world.set(0, Answers::With(beat));
        world.run(Duration::from_secs(1));
        assert_eq!(reason(world.health(A)), FailureReason::Silent);
        assert_eq!(world.detector.counters().mismatches, 10);
        // The alarm is raised only once.
        assert_eq!(world.strangers, [A]);
    }
}

#[test]
fn a_second_process_with_the_same_instance_id_is_detected() {
    let mut world = World::of(1);
    world.up(0, 2);
    world.run(Duration::from_millis(100));
    assert_eq!(world.detector.counters().restarts, 1);

    // The replaced process responds to newer probes.
    world.up(0, 1);
    world.run(Duration::from_millis(100));
    assert_eq!((world.strangers.clone(), world.health(A)), (vec![A], Health::Up));

    world.run(Duration::from_secs(1));
    assert_eq!(reason(world.health(A)), FailureReason::Silent);
}

#[test]
fn a_late_heartbeat_of_an_exited_process_is_ignored() {
    let mut world = World::of(1);
    world.set(0, Answers::Silent);
    world.run(Duration::from_millis(100));

    let last = *world.asked[&A].last().unwrap();
    world.tell(DetectorInput::Exited { instance: A, incarnation: Some(1) });
    world.tell(DetectorInput::Heartbeat {
        from: A,
        heartbeat: Heartbeat { counter: last, ..beat(A, 1) },
    });
    assert_eq!(reason(world.health(A)), FailureReason::Exited);
    assert_eq!((world.detector.counters().late, world.strangers.len()), (1, 0));

    // The new process is recognized.
    world.up(0, 2);
    world.run(Duration::from_millis(100));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn an_exit_report_of_an_earlier_process_is_ignored() {
    let mut world = World::of(1);
    world.up(0, 2);
    world.run(Duration::from_millis(100));
    world.tell(DetectorInput::Exited { instance: A, incarnation: Some(1) });
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn an_exit_without_an_incarnation_counts_until_the_next_heartbeat() {
    let mut world = World::of(1);
    world.tell(DetectorInput::Exited { instance: A, incarnation: None });
    assert_eq!(reason(world.health(A)), FailureReason::Exited);
    world.run(Duration::from_millis(101));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn a_restart_between_two_probes_is_detected() {
    let mut world = World::of(1);
    world.set(0, Answers::With(recovering(A, 2, Some(4096))));
    world.run(Duration::from_millis(100));
    let at = Some(Lsn(4096));
    assert_eq!(world.health(A), Health::Recovering { at, advancing: true });
    assert_eq!(world.detector.counters().restarts, 1);
}

#[test]
fn recovery_that_advances_is_not_dead_however_long_it_takes() {
    let mut world = World::of(1);
    for block in 1..100_u64 {
        world.set(0, Answers::With(recovering(A, 2, Some(block * 4096))));
        world.run(Duration::from_millis(900));
        let at = Some(Lsn(block * 4096));
        assert_eq!(world.health(A), Health::Recovering { at, advancing: true });
    }

    world.up(0, 2);
    world.run(Duration::from_millis(100));
    assert_eq!(world.health(A), Health::Up);
    assert!(world.dead().is_empty());
}

#[test]
fn stalled_recovery_is_dead() {
    let mut world = World::of(1);
    world.set(0, Answers::With(recovering(A, 2, Some(4096))));
    let began = world.now;
    world.run(Duration::from_secs(3));
    assert_eq!(reason(world.health(A)), FailureReason::Stalled);
    assert!((2_000..=2_101).contains(&detected_after(&world, A, began)));

    // It makes progress after all.
    world.set(0, Answers::With(recovering(A, 2, Some(8192))));
    world.run(Duration::from_millis(100));
    let at = Some(Lsn(8192));
    assert_eq!(world.health(A), Health::Recovering { at, advancing: true });
}

#[test]
fn recovery_without_progress_reports_times_out_like_a_stalled_one() {
    let mut world = World::of(1);
    world.set(0, Answers::With(recovering(A, 2, None)));
    world.run(Duration::from_millis(1_900));
    assert!(!world.health(A).is_dead());
    world.run(Duration::from_millis(300));
    assert_eq!(reason(world.health(A)), FailureReason::Stalled);
}

#[test]
fn recovery_that_restarts_repeatedly_counts_as_stalled() {
    // It crashes at the same block each time, before a connection is refused.
    let mut world = World::of(1);
    for incarnation in 2..40 {
        for block in 1..4_u64 {
            world.set(0, Answers::With(recovering(A, incarnation, Some(block * 4096))));
            world.run(Duration::from_millis(50));
        }
    }
    assert_eq!(reason(world.health(A)), FailureReason::Stalled);
}

#[test]
fn recovery_that_briefly_reports_zero_is_not_dead() {
    let mut world = World::of(1);
    for lsn in [8192, 0, 0, 16_384, 0, 20_480] {
        world.set(0, Answers::With(recovering(A, 2, Some(lsn))));
        world.run(Duration::from_millis(300));
    }
    assert!(world.dead().is_empty());
    assert_eq!(world.known(A).unwrap().recovered_to, Some(Lsn(20_480)));
}

#[test]
fn a_hanging_disk_fails_the_instance() {
    let mut world = World::of(1);
    for (age, dead) in [(1_999_999, false), (2_000_000, true), (u64::MAX - 1, true)] {
        let slow = Heartbeat { probe_age_micros: Some(age), ..beat(A, 1) };
        world.set(0, Answers::With(slow));
        world.run(Duration::from_millis(100));
        assert_eq!(world.health(A).is_dead(), dead, "{age}");
    }

    assert_eq!(reason(world.health(A)), FailureReason::Disk);

    // The disk accepts writes again.
    world.up(0, 1);
    world.run(Duration::from_millis(100));
    assert_eq!(world.health(A), Health::Up);

    let stuck = Heartbeat { oldest_write_micros: Some(2_500_000), ..beat(A, 1) };
    world.set(0, Answers::With(stuck));
    world.run(Duration::from_millis(100));
    assert_eq!(reason(world.health(A)), FailureReason::Disk);
}

/// The instance responds in each interval, with these progress counters.
fn run_with_progress(world: &mut World, answers: u64, turns: impl Fn(u64) -> u64) -> Vec<bool> {
    let mut dead = Vec::new();
    for round in 0..answers {
        world.set(0, Answers::With(Heartbeat { liveness_counter: turns(round), ..beat(A, 1) }));
        world.run(Duration::from_millis(100));
        dead.push(world.health(A).is_dead());
    }
    dead
}

#[test]
fn an_instance_with_stalled_threads_is_stuck_until_they_progress() {
    let mut world = World::of(1);
    assert!(run_with_progress(&mut world, 20, |round| 5 + round).iter().all(|dead| !dead));
    let dead = run_with_progress(&mut world, 40, |_| 30);

    // The first response is the baseline for the others.
    assert_eq!(dead.iter().position(|dead| *dead), Some(30));
    assert_eq!(reason(world.health(A)), FailureReason::Stuck);
    assert!(run_with_progress(&mut world, 1, |_| 31).iter().all(|dead| !dead));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn missing_progress_counters_and_restarts_make_nobody_stuck() {
    let mut world = World::of(1);
    assert!(run_with_progress(&mut world, 60, |_| 0).iter().all(|dead| !dead));
    for incarnation in 2..8 {
        world.set(0, Answers::With(Heartbeat { liveness_counter: 7, ..beat(A, incarnation) }));
        world.run(Duration::from_secs(2));
        assert_eq!(world.health(A), Health::Up);
    }
}

#[test]
fn a_resumed_process_is_not_stuck() {
    let mut options = DetectOptions::default();
    options.fts_probe_timeout = Duration::from_secs(60);
    let mut world = World::with(1, options);
    assert!(run_with_progress(&mut world, 5, |round| 5 + round).iter().all(|dead| !dead));

    world.set(0, Answers::Silent);
    world.run(Duration::from_secs(20));

    // The thread that responds resumes first.
    assert!(run_with_progress(&mut world, 10, |_| 9).iter().all(|dead| !dead));
    assert!(run_with_progress(&mut world, 10, |round| 10 + round).iter().all(|dead| !dead));
}

#[test]
fn an_unknown_probe_age_declares_nobody_dead() {
    let mut world = World::of(1);
    let quiet = Heartbeat { probe_age_micros: None, oldest_write_micros: None, ..beat(A, 1) };
    world.set(0, Answers::With(quiet));
    world.run(Duration::from_secs(10));
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn an_instance_that_reports_its_failure_is_believed() {
    let mut world = World::of(1);
    world.set(0, Answers::With(Heartbeat { phase: InstancePhase::Down, ..beat(A, 1) }));
    world.run(Duration::from_millis(100));
    assert_eq!(reason(world.health(A)), FailureReason::Failed);
}

#[test]
fn a_new_instance_has_time_to_start() {
    let mut world = World::of(1);
    let late = InstanceId(2);
    let never = InstanceId(3);
    world.set(2, Answers::Refuses);
    world.set(3, Answers::Silent);
    world.watch(late);
    world.watch(never);
    world.run(Duration::from_millis(1_900));
    assert!(world.dead().is_empty());

    world.up(2, 1);
    world.run(Duration::from_millis(200));
    assert_eq!(world.health(late), Health::Up);
    assert_eq!(reason(world.health(never)), FailureReason::Silent);

    // From now on it is treated like any other instance.
    world.set(2, Answers::Refuses);
    world.run(Duration::from_millis(102));
    assert_eq!(reason(world.health(late)), FailureReason::Refused);
}

#[test]
fn a_process_that_never_started_is_reported_by_its_agent() {
    let mut world = World::of(1);
    world.set(2, Answers::Refuses);
    world.watch(InstanceId(2));
    world.tell(DetectorInput::Exited { instance: InstanceId(2), incarnation: None });
    assert_eq!(reason(world.health(InstanceId(2))), FailureReason::Exited);
}

#[test]
fn a_lost_agent_proves_nothing() {
    let mut world = World::of(2);
    world.asked.clear();
    world.tell(DetectorInput::AgentDisconnected { instance: A });
    assert_eq!((world.asked[&A].len(), world.health(A)), (1, Health::Up));
}

#[test]
fn an_unwatched_instance_is_neither_probed_nor_judged() {
    let mut world = World::of(2);
    world.tell(DetectorInput::Unwatch { instance: A });
    world.set(0, Answers::Silent);
    world.asked.clear();
    world.run(Duration::from_secs(5));
    assert!(!world.asked.contains_key(&A));
    assert!(world.dead().is_empty());
    assert_eq!(world.known(A), None);
}

#[test]
fn a_heartbeat_of_an_earlier_watch_does_not_count() {
    let mut world = World::of(1);
    let old = *world.asked[&A].last().unwrap();
    world.set(0, Answers::Silent);
    world.tell(DetectorInput::Unwatch { instance: A });
    world.watch(A);
    world.tell(DetectorInput::Heartbeat {
        from: A,
        heartbeat: Heartbeat { counter: old, ..beat(A, 1) },
    });
    assert!(matches!(world.health(A), Health::Suspect { .. }));
    assert_eq!((world.detector.counters().late, world.strangers.len()), (1, 0));
}

#[test]
fn watching_an_instance_again_keeps_its_health() {
    let mut world = World::of(1);
    world.watch(A);
    assert_eq!(world.health(A), Health::Up);
}

#[test]
fn a_detector_without_instances_sends_nothing() {
    // As in WarehousePG without segments, where FTS is inactive.
    let mut detector = Detector::new(CLUSTER, DetectOptions::default(), Micros(0));
    let mut out = Vec::new();
    detector.step(Micros(5), DetectorInput::Tick, &mut out);
    assert_eq!((out.len(), detector.deadline()), (0, None));
}

#[test]
fn a_mirror_reports_when_it_last_heard_its_primary() {
    let mut world = World::of(1);
    let heard = Heartbeat { stream_age_micros: Some(40_000), ..beat(A, 1) };
    world.set(0, Answers::With(heard));
    world.run(Duration::from_millis(100));
    let known = world.known(A).unwrap();
    assert_eq!(known.primary_last_heard.unwrap().0 + 40_000, known.last_heard.unwrap().0);
}

#[derive(Clone, Debug)]
enum Step {
    Pass(u64),
    Event(u8, u128, u64, u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        (0_u64..400_000).prop_map(Step::Pass),
        (0_u8..10, 0_u128..4, 0_u64..40, 0_u64..3).prop_map(|(a, b, c, d)| Step::Event(a, b, c, d)),
    ];
    prop::collection::vec(step, 0..80)
}

fn event(kind: u8, instance: u128, counter: u64, incarnation: u64) -> DetectorInput {
    let instance = InstanceId(instance);
    let named = Heartbeat { counter, ..beat(instance, incarnation) };
    let reading = Heartbeat { counter, ..recovering(instance, incarnation, Some(counter)) };
    match kind {
        0 | 1 => DetectorInput::Watch { instance, shard: shard_of(instance) },
        2 => DetectorInput::Unwatch { instance },
        3 => DetectorInput::Heartbeat { from: instance, heartbeat: named },
        4 => DetectorInput::Heartbeat { from: instance, heartbeat: reading },
        5 => DetectorInput::ConnectionRefused { instance },
        6 => DetectorInput::Disconnected { instance },
        7 => DetectorInput::Connected { instance },
        8 => DetectorInput::Exited { instance, incarnation: incarnation.checked_sub(1) },
        _ => DetectorInput::AgentDisconnected { instance },
    }
}

proptest! {
    /// For any sequence of inputs: the detector never spins, reports each change once and dates
    /// nothing into the future. It never declares an instance dead for silence that responded
    /// within the timeout.
    #[test]
    fn any_sequence_of_events_keeps_the_rules(steps in steps()) {
        let options = DetectOptions::default();
        let mut detector = Detector::new(CLUSTER, options, Micros(0));
        let mut now = Micros(0);
        let mut changes: std::collections::BTreeMap<InstanceId, Health> = Default::default();
        for step in steps {
            let mut out = Vec::new();
            let event = match step {
                Step::Pass(micros) => {
                    now = now.plus(Duration::from_micros(micros));
                    DetectorInput::Tick
                }
                Step::Event(kind, instance, counter, incarnation) => {
                    event(kind, instance, counter, incarnation)
                }
            };
            if let DetectorInput::Unwatch { instance } = event {
                changes.remove(&instance);
            }
            detector.step(now, event, &mut out);
            prop_assert!(detector.deadline().is_none_or(|due| due > now));
            for out in out {
                let DetectorAction::HealthChanged { instance, health, .. } = out else { continue };
                let before = changes.insert(instance, health);
                prop_assert!(before.is_none_or(|before| !before.is_same_state(&health)));
                let known = detector.observation(instance).unwrap();
                prop_assert_eq!(known.health, health);
                if let Health::Dead { reason: FailureReason::Silent, since } = health {
                    let silence = now.since(since);
                    prop_assert!(silence >= Duration::from_millis(500), "{:?}", (health, now));
                }
                if let Health::Dead { since, .. } | Health::Suspect { since } = health {
                    prop_assert!(since <= now);
                }
            }
        }
    }
}

fn idle_millis(world: &World, instance: InstanceId, from: Micros) -> u128 {
    world.detector.idle_for(instance, from).as_millis()
}

#[test]
fn an_instance_is_idle_until_it_makes_progress() {
    let mut world = World::of(2);
    let mut heartbeat = beat(A, 1);
    heartbeat.phase = InstancePhase::Promoting;
    world.set(0, Answers::With(heartbeat));
    world.run(Duration::from_secs(5));

    let idle = idle_millis(&world, A, Micros(0));
    assert!((4_700..=5_000).contains(&idle), "{idle}");

    // Time before `from` does not count.
    let from = Micros(world.detector.awake().0 - 1_000_000);
    assert!((800..=1_000).contains(&idle_millis(&world, A, from)));

    // A restart, another phase and a further block all count as progress.
    for change in 0..4_u64 {
        match change {
            0 => heartbeat.incarnation = 2,
            1 => heartbeat.phase = InstancePhase::Waiting,
            2 => {
                heartbeat.progress =
                    Some(ReplicaProgress { durable: Lsn(4096), ..ReplicaProgress::default() })
            }
            _ => {
                heartbeat.progress =
                    Some(ReplicaProgress { applied: Lsn(4096), ..heartbeat.progress.unwrap() })
            }
        }

        world.set(0, Answers::With(heartbeat));
        world.run(Duration::from_secs(1));
        let idle = idle_millis(&world, A, Micros(0));
        assert!((700..=1_000).contains(&idle), "{change}: {idle}");
    }

    // A primary is not idle, however long a commit waits for a mirror. Neither is a recovering
    // instance.
    heartbeat.phase = InstancePhase::Primary;
    world.set(0, Answers::With(heartbeat));
    world.run(Duration::from_secs(20));
    assert_eq!(idle_millis(&world, A, Micros(0)), 0);

    world.set(0, Answers::With(recovering(A, 2, Some(1))));
    world.run(Duration::from_secs(20));
    assert_eq!(idle_millis(&world, A, Micros(0)), 0);
}

#[test]
fn silence_does_not_count_as_idle_time() {
    let mut world = World::of(2);
    let mut heartbeat = beat(A, 1);
    heartbeat.phase = InstancePhase::Promoting;
    world.set(0, Answers::With(heartbeat));
    world.run(Duration::from_secs(1));
    world.set(0, Answers::Silent);
    world.run(Duration::from_secs(30));
    assert!(idle_millis(&world, A, Micros(0)) <= 1_000);
}
