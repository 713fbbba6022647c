//! Tests of the failover decision: the events in `docs/design/failover.md`. Each test has to be
//! listed in `docs/design/evidence.md`.

use std::time::Duration;

use outrigger_cluster::internals::{
    Decision, DetectOptions, DetectorInput, FailureReason, Health, Heartbeat, Mirrors,
    PrimaryChange, Readiness, ReplicaView, ShardView, StoreFaultSummary, SwitchoverAnswer,
    WaitReason, decide_failover,
};
use outrigger_net::ShardConfig;
use outrigger_replica::StoreCall;
use outrigger_replica::internals::ServingBlocker;
use outrigger_wal::{InstanceId, Lsn, Micros};
use proptest::prelude::*;

use crate::detector_world::{Answers, World, beat, recovering};
use crate::support::{A, B, C, in_sync_replica, next, pair};

const NOW: Micros = Micros(60_000_000);
const UP: Health = Health::Up;
const RECOVERING: Health = Health::Recovering { at: Some(Lsn(4096)), advancing: true };

fn ago(millis: u64) -> Micros {
    Micros(NOW.0 - millis * 1_000)
}

fn dead(reason: FailureReason) -> Health {
    Health::Dead { reason, since: ago(500) }
}

fn silent(millis: u64) -> Health {
    Health::Dead { reason: FailureReason::Silent, since: ago(millis) }
}

fn suspect() -> Health {
    Health::Suspect { since: ago(300) }
}

fn replica_view(instance: InstanceId, health: Health) -> ReplicaView {
    ReplicaView {
        outage: Duration::ZERO,
        instance,
        health,
        health_since: ago(10_000),
        was_heard: true,
        primary_last_heard: None,
        durable: Some(Lsn(8192)),
        attempts: 0,
        below_floor: false,
        differs: false,
        may_be_rebuilding: false,
        idle_for: Duration::ZERO,
        isolated_for: Duration::ZERO,
        store_fault: None,
        unapplied_bytes: 0,
        applied: Lsn(8192),
        readiness: Readiness::default(),
        waited_for: Duration::ZERO,
    }
}

/// Lets a replica report a wait, with a store that lags.
fn make_wait(replica: &mut ReplicaView, reason: WaitReason, seconds: u64) {
    let is_serving = replica.instance == A && !matches!(reason, WaitReason::ServingBlocker(_));
    replica.readiness = Readiness { is_serving, waits_for: Some(reason) };
    replica.waited_for = Duration::from_secs(seconds);
    replica.applied = Lsn(4096);
}

struct Case {
    config: ShardConfig,
    replicas: Vec<ReplicaView>,
    pending_change: Option<PrimaryChange>,
    mirrors: Mirrors,
}

impl Case {
    /// A is the primary, and B is in sync.
    fn of(primary: Health, mirror: Health) -> Self {
        Self {
            config: pair(),
            replicas: vec![replica_view(A, primary), replica_view(B, mirror)],
            pending_change: None,
            mirrors: Mirrors::Configured,
        }
    }

    /// The same, but B is not in sync.
    fn out_of_sync(primary: Health, mirror: Health) -> Self {
        let config = next(&pair(), |new| new.replicas[1].is_member = false);
        Self { config, ..Self::of(primary, mirror) }
    }

    fn mirror(mut self, change: impl FnOnce(&mut ReplicaView)) -> Self {
        change(&mut self.replicas[1]);
        self
    }

    fn decide(&self) -> Decision {
        let shard_view = ShardView {
            config: &self.config,
            replicas: &self.replicas,
            pending_change: self.pending_change,
            mirrors: self.mirrors,
            now: NOW,
        };

        let decision = decide_failover(&shard_view, &DetectOptions::default());
        assert_eq!(decision, decide_failover(&shard_view, &DetectOptions::default()));
        decision
    }
}

const PROMOTE_B: Decision = Decision::Promote { to: B };
const HELD: WaitReason = WaitReason::ServingBlocker(ServingBlocker::StoreInUse);

#[test]
fn nothing_happens_while_all_replicas_are_healthy() {
    assert_eq!(Case::of(UP, UP).decide(), Decision::Nothing);
}

#[test]
fn a_primary_with_a_corrupt_store_switches_over_only_to_a_sound_mirror() {
    let fault = |calls_for_switchover| {
        Some(StoreFaultSummary { call: StoreCall::Verify, calls_for_switchover })
    };
    let decide = |mut case: Case, primary_fault| {
        case.replicas[0].store_fault = primary_fault;
        case.mirror(|mirror| mirror.primary_last_heard = Some(NOW)).decide()
    };
    assert_eq!(decide(Case::of(UP, UP), fault(true)), Decision::SwitchoverThrough { mirror: B });
    assert_eq!(decide(Case::of(UP, UP), fault(false)), Decision::Nothing);

    for case in [
        Case::out_of_sync(UP, UP),
        Case::of(UP, suspect()),
        Case::of(UP, UP).mirror(|mirror| mirror.store_fault = fault(false)),
        Case::of(UP, UP).mirror(|mirror| mirror.unapplied_bytes = 1 << 30),
        Case::of(UP, UP).mirror(|mirror| make_wait(mirror, HELD, 0)),
    ] {
        assert_eq!(decide(case, fault(true)), Decision::Nothing);
    }
}

#[test]
fn a_suspicion_alone_changes_nothing() {
    assert_eq!(Case::of(suspect(), UP).decide(), Decision::Nothing);
    assert_eq!(Case::of(UP, suspect()).decide(), Decision::Nothing);
}

#[test]
fn the_mirror_of_an_exited_primary_is_promoted() {
    for reason in [FailureReason::Exited, FailureReason::Refused, FailureReason::Failed] {
        assert_eq!(Case::of(dead(reason), UP).decide(), PROMOTE_B);
        assert_eq!(Case::of(dead(reason), suspect()).decide(), PROMOTE_B);
    }
}

#[test]
fn a_mirror_that_may_be_rebuilding_is_waited_for_and_not_promoted() {
    for health in [UP, suspect()] {
        let case = Case::of(dead(FailureReason::Exited), health)
            .mirror(|mirror| mirror.may_be_rebuilding = true);
        assert_eq!(case.decide(), Decision::WaitFor { replica: B });
    }
}

#[test]
fn the_mirror_of_a_primary_that_answers_and_never_serves_is_promoted() {
    let case = |idle_for| {
        let mut case = Case::of(UP, UP);
        case.replicas[0].idle_for = idle_for;
        case
    };
    assert_eq!(case(Duration::from_micros(9_999_999)).decide(), Decision::Nothing);
    assert_eq!(case(Duration::from_secs(10)).decide(), PROMOTE_B);
    assert_eq!(case(Duration::MAX).decide(), PROMOTE_B);

    // S9: a switchover through the mirror is only for a primary that the coordinator cannot reach.
    let hears =
        case(Duration::from_secs(10)).mirror(|mirror| mirror.primary_last_heard = Some(ago(1)));
    assert_eq!(hears.decide(), PROMOTE_B);

    // S3 and S6 still apply.
    let mut lacks = Case::out_of_sync(UP, UP);
    lacks.replicas[0].idle_for = Duration::from_secs(10);
    assert!(matches!(lacks.decide(), Decision::DoubleFault { .. }));

    let below = case(Duration::from_secs(10)).mirror(|mirror| mirror.below_floor = true);
    assert!(matches!(below.decide(), Decision::DoubleFault { .. }));
}

#[test]
fn a_primary_that_is_held_up_yields_only_to_a_mirror_that_could_serve() {
    let decide = |mut case: Case, seconds| {
        make_wait(&mut case.replicas[0], HELD, seconds);
        case.decide()
    };
    assert_eq!(decide(Case::of(UP, UP), 9), Decision::Nothing);
    assert_eq!(decide(Case::of(UP, UP), 10), PROMOTE_B);

    let waiting = |reason, seconds| {
        Case::of(UP, UP).mirror(|mirror| {
            make_wait(mirror, reason, seconds);
            mirror.applied = Lsn(8192);
        })
    };
    assert_eq!(decide(waiting(WaitReason::Apply, 0), 10), PROMOTE_B);

    for case in [
        waiting(HELD, 0),
        waiting(WaitReason::Apply, 1),
        Case::out_of_sync(UP, UP),
        Case::of(UP, suspect()),
        Case::of(UP, UP).mirror(|mirror| mirror.below_floor = true),
        Case::of(UP, UP).mirror(|mirror| mirror.applied = Lsn(4096)),
    ] {
        assert_eq!(decide(case, 3_600), Decision::Nothing);
    }
}

#[test]
fn a_serving_primary_is_never_replaced_for_a_wait() {
    for reason in [WaitReason::Apply, WaitReason::Mirror, WaitReason::Shortage, WaitReason::Disk] {
        let mut case = Case::of(UP, UP);
        make_wait(&mut case.replicas[0], reason, 3_600);
        assert_eq!(case.decide(), Decision::Nothing);
    }
}

#[test]
fn a_mirror_that_is_held_up_does_not_replace_a_primary_that_it_still_hears() {
    let decide = |heard_millis_ago| {
        let case = Case::of(silent(5_000), UP).mirror(|mirror| {
            make_wait(mirror, HELD, 0);
            mirror.primary_last_heard = Some(ago(heard_millis_ago));
        });
        case.decide()
    };
    assert_eq!(decide(10), Decision::WaitFor { replica: B });
    assert_eq!(decide(500), PROMOTE_B);
}

#[test]
fn without_mirrors_a_primary_that_does_not_serve_yet_takes_nothing_down() {
    let mut case = Case::of(UP, UP);
    case.replicas[0].idle_for = Duration::MAX;
    case.mirrors = Mirrors::Absent;
    case.config.replicas.truncate(1);
    case.replicas.truncate(1);
    assert_eq!(case.decide(), Decision::Nothing);
}

#[test]
fn an_idle_mirror_is_healthy() {
    let idle = Case::of(UP, UP).mirror(|mirror| mirror.idle_for = Duration::MAX);
    assert_eq!(idle.decide(), Decision::Nothing);
}

#[test]
fn the_mirror_of_a_primary_whose_disk_failed_is_promoted() {
    assert_eq!(Case::of(dead(FailureReason::Disk), UP).decide(), PROMOTE_B);
}

#[test]
fn the_mirror_of_a_primary_that_answers_and_is_stuck_is_promoted() {
    assert_eq!(Case::of(dead(FailureReason::Stuck), UP).decide(), PROMOTE_B);
}

#[test]
fn the_mirror_of_a_silent_host_is_promoted_at_the_timeout() {
    // The mirror and the coordinator heard the primary last at the same time.
    let case =
        Case::of(silent(500), UP).mirror(|mirror| mirror.primary_last_heard = Some(ago(480)));
    assert_eq!(case.decide(), PROMOTE_B);
    assert_eq!(Case::of(silent(500), UP).decide(), PROMOTE_B);
}

#[test]
fn a_primary_only_its_mirror_hears_is_asked_through_it_to_switch_over() {
    for millis in [500, 700, 999] {
        let case = Case::of(silent(millis), UP)
            .mirror(|mirror| mirror.primary_last_heard = Some(ago(200)));
        assert_eq!(case.decide(), Decision::SwitchoverThrough { mirror: B });
    }
}

#[test]
fn a_switchover_request_is_repeated_after_a_pause() {
    let mut case =
        Case::of(silent(800), UP).mirror(|mirror| mirror.primary_last_heard = Some(ago(200)));
    let asked =
        |since| Some(PrimaryChange::Switchover { to: B, since, answer: SwitchoverAnswer::Awaited });
    case.pending_change = asked(ago(50));
    assert_eq!(case.decide(), Decision::Nothing);
    case.pending_change = asked(ago(150));
    assert_eq!(case.decide(), Decision::SwitchoverThrough { mirror: B });
}

#[test]
fn a_primary_is_failed_over_regardless_after_twice_the_timeout() {
    let mut case =
        Case::of(silent(1_000), UP).mirror(|mirror| mirror.primary_last_heard = Some(ago(100)));
    assert_eq!(case.decide(), PROMOTE_B);
    let since = ago(50);
    case.pending_change =
        Some(PrimaryChange::Switchover { to: B, since, answer: SwitchoverAnswer::Awaited });
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn the_switchover_target_becomes_the_next_primary() {
    let mut case = Case::of(UP, UP);
    let stepped_down =
        PrimaryChange::Switchover { to: B, since: ago(10), answer: SwitchoverAnswer::SteppedDown };
    case.pending_change = Some(stepped_down);
    assert_eq!(case.decide(), PROMOTE_B);

    // The target died meanwhile, so the old primary takes a new epoch by itself.
    case.replicas[1].health = dead(FailureReason::Exited);
    assert_eq!(case.decide(), Decision::MirrorDown { mirrors: vec![B] });

    case = Case::out_of_sync(UP, UP);
    case.pending_change = Some(stepped_down);
    assert_eq!(case.decide(), Decision::Nothing);
}

#[test]
fn a_planned_switchover_is_left_alone() {
    let mut case = Case::of(UP, UP);
    let since = ago(400);
    case.pending_change =
        Some(PrimaryChange::Switchover { to: B, since, answer: SwitchoverAnswer::Awaited });
    assert_eq!(case.decide(), Decision::Nothing);

    // The primary dies meanwhile.
    case.replicas[0].health = dead(FailureReason::Exited);
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn a_promotion_is_repeated_after_the_timeout() {
    let mut case = Case::of(dead(FailureReason::Exited), UP);
    case.pending_change = Some(PrimaryChange::Promotion { to: B, since: ago(499) });
    assert_eq!(case.decide(), Decision::Nothing);
    case.pending_change = Some(PrimaryChange::Promotion { to: B, since: ago(500) });
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn a_promoted_mirror_that_dies_early_is_followed_by_the_old_primary() {
    // Both are still in the in-sync set, so either has every commit.
    let mut case = Case::of(UP, dead(FailureReason::Exited));
    case.config = next(&case.config, |new| new.primary = B);
    assert_eq!(case.decide(), Decision::Promote { to: A });
}

#[test]
fn losing_both_replicas_is_a_double_fault_with_both_lsns() {
    let case = Case::of(dead(FailureReason::Exited), silent(900))
        .mirror(|mirror| mirror.durable = Some(Lsn(4096)));
    let Decision::DoubleFault { replicas } = case.decide() else { panic!("{:?}", case.decide()) };
    let shown: Vec<_> = replicas
        .iter()
        .map(|replica| (replica.instance, replica.is_member, replica.durable))
        .collect();
    assert_eq!(shown, [(A, true, Some(Lsn(8192))), (B, true, Some(Lsn(4096)))]);
}

#[test]
fn a_mirror_that_may_lack_commits_is_never_promoted() {
    for health in [UP, suspect(), RECOVERING] {
        for reason in [
            FailureReason::Exited,
            FailureReason::Silent,
            FailureReason::Disk,
            FailureReason::Stalled,
        ] {
            let case = Case::out_of_sync(dead(reason), health);
            assert!(matches!(case.decide(), Decision::DoubleFault { .. }), "{health:?} {reason:?}");
        }
    }
}

#[test]
fn a_mirror_below_its_floor_is_never_promoted() {
    let case = Case::of(dead(FailureReason::Exited), UP).mirror(|mirror| mirror.below_floor = true);
    let Decision::DoubleFault { replicas } = case.decide() else { panic!("{:?}", case.decide()) };
    assert!(replicas[1].below_floor);
}

#[test]
fn a_double_fault_ends_when_the_primary_returns() {
    let mut case = Case::of(dead(FailureReason::Exited), dead(FailureReason::Exited));
    assert!(matches!(case.decide(), Decision::DoubleFault { .. }));
    case.replicas[0].health = RECOVERING;
    assert_eq!(case.decide(), Decision::WaitFor { replica: A });
    // The primary restarts (S5) and drops the mirror.
    case.replicas[0].health = UP;
    assert_eq!(case.decide(), Decision::MirrorDown { mirrors: vec![B] });
}

#[test]
fn a_double_fault_ends_when_an_in_sync_mirror_returns() {
    let mut case = Case::of(dead(FailureReason::Exited), RECOVERING);
    assert_eq!(case.decide(), Decision::WaitFor { replica: B });
    case.replicas[1].health = UP;
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn a_double_fault_does_not_end_with_a_mirror_that_may_lack_commits() {
    let case = Case::out_of_sync(dead(FailureReason::Exited), UP);
    assert!(matches!(case.decide(), Decision::DoubleFault { .. }));
}

#[test]
fn a_recovering_primary_is_waited_for() {
    assert_eq!(Case::of(RECOVERING, UP).decide(), Decision::WaitFor { replica: A });
}

#[test]
fn the_mirror_of_a_primary_with_stalled_recovery_is_promoted() {
    assert_eq!(Case::of(dead(FailureReason::Stalled), UP).decide(), PROMOTE_B);
}

#[test]
fn a_mirror_that_was_never_heard_is_waited_for() {
    let case =
        Case::of(dead(FailureReason::Exited), suspect()).mirror(|mirror| mirror.was_heard = false);
    assert_eq!(case.decide(), Decision::WaitFor { replica: B });
}

#[test]
fn silence_of_both_replicas_points_to_the_coordinator() {
    assert_eq!(Case::of(silent(500), suspect()).decide(), Decision::WaitFor { replica: B });
    // The coordinator's own network recovered a moment ago, and the mirror answered first.
    let case = Case::of(silent(5_000), UP).mirror(|mirror| mirror.health_since = ago(1));
    assert_eq!(case.decide(), Decision::WaitFor { replica: B });
    let case = Case::of(silent(5_000), UP).mirror(|mirror| mirror.health_since = ago(151));
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn without_mirrors_a_failed_instance_takes_the_cluster_down() {
    for reason in [
        FailureReason::Exited,
        FailureReason::Refused,
        FailureReason::DiskError,
        FailureReason::Stalled,
        FailureReason::Failed,
    ] {
        let mut case = Case::of(dead(reason), UP);
        case.mirrors = Mirrors::Absent;
        case.config = next(&pair(), |new| drop(new.replicas.pop()));
        case.replicas = vec![case.replicas[0]];
        assert_eq!(case.decide(), Decision::Shutdown { instance: A, reason });
    }
}

#[test]
fn without_mirrors_a_short_silence_takes_nothing_down() {
    for reason in [FailureReason::Silent, FailureReason::Disk] {
        let mut case = Case::of(Health::Dead { reason, since: ago(30_000) }, UP);
        case.mirrors = Mirrors::Absent;
        case.replicas[0].outage = Duration::from_millis(29_999);
        assert_eq!(case.decide(), Decision::WaitFor { replica: A });
        case.replicas[0].outage = Duration::from_secs(30);
        assert_eq!(case.decide(), Decision::Shutdown { instance: A, reason });
        case.replicas[0].health = RECOVERING;
        assert_eq!(case.decide(), Decision::WaitFor { replica: A });
    }
}

#[test]
fn a_dead_mirror_is_reported_and_left_to_its_primary() {
    for reason in [FailureReason::Exited, FailureReason::Silent, FailureReason::Disk] {
        assert_eq!(Case::of(UP, dead(reason)).decide(), Decision::MirrorDown { mirrors: vec![B] });
        assert_eq!(
            Case::out_of_sync(UP, dead(reason)).decide(),
            Decision::MirrorDown { mirrors: vec![B] }
        );
    }
}

#[test]
fn a_recovering_mirror_is_not_down() {
    assert_eq!(Case::of(UP, RECOVERING).decide(), Decision::Nothing);
}

#[test]
fn a_mirror_that_hears_nothing_of_its_primary_is_down_after_the_grace_period() {
    let case =
        |millis| Case::of(UP, UP).mirror(|mirror| mirror.primary_last_heard = Some(ago(millis)));
    assert_eq!(case(499).decide(), Decision::Nothing);
    assert_eq!(case(500).decide(), Decision::MirrorDown { mirrors: vec![B] });
}

#[test]
fn a_mirror_that_never_catches_up_is_dropped() {
    let case = |attempts| Case::of(UP, UP).mirror(|mirror| mirror.attempts = attempts);
    assert_eq!(case(10).decide(), Decision::Nothing);
    assert_eq!(case(11).decide(), Decision::DropMirror { mirror: B, attempts: 11 });
    // Also between two attempts.
    let down = Case::of(UP, suspect()).mirror(|mirror| mirror.attempts = 11);
    assert_eq!(down.decide(), Decision::DropMirror { mirror: B, attempts: 11 });
}

#[test]
fn a_flapping_mirror_is_still_promoted_when_its_primary_dies() {
    let case = Case::of(dead(FailureReason::Exited), UP).mirror(|mirror| mirror.attempts = 99);
    assert_eq!(case.decide(), PROMOTE_B);
}

#[test]
fn the_responsive_mirror_with_the_longest_log_is_promoted() {
    let mut case = Case::of(dead(FailureReason::Exited), suspect());
    case.config = next(&case.config, |new| new.replicas.push(in_sync_replica(C, 0)));
    case.replicas.push(ReplicaView { durable: Some(Lsn(1)), ..replica_view(C, UP) });
    assert_eq!(case.decide(), Decision::Promote { to: C });

    case.replicas[1].health = UP;
    assert_eq!(case.decide(), PROMOTE_B);

    // A replica that is not in sync is never chosen, however long its log is.
    case.config.replicas[1].is_member = false;
    assert_eq!(case.decide(), Decision::Promote { to: C });
}

#[test]
fn a_primary_that_is_not_watched_yet_is_left_alone() {
    let mut case = Case::of(UP, UP);
    case.replicas.remove(0);
    assert_eq!(case.decide(), Decision::Nothing);
}

/// Combines detector and decision.
fn decided(world: &World, config: &ShardConfig) -> Decision {
    let shard_view = ShardView {
        config,
        replicas: &ReplicaView::of_shard(&world.detector, config),
        pending_change: None,
        mirrors: Mirrors::Configured,
        now: Micros(world.now),
    };
    decide_failover(&shard_view, world.detector.options())
}

/// Shard n: instance 2n is the primary, and 2n + 1 is in sync.
fn shard(n: u128) -> ShardConfig {
    let replicas =
        vec![in_sync_replica(InstanceId(2 * n), 0), in_sync_replica(InstanceId(2 * n + 1), 0)];
    ShardConfig { primary: InstanceId(2 * n), replicas, ..pair() }
}

/// Runs until the decision changes, or for this many milliseconds. Returns the time and the
/// decision.
fn until_decided(world: &mut World, config: &ShardConfig, millis: u64) -> (u64, Decision) {
    let before = decided(world, config);
    for passed in 1..=millis {
        world.run(Duration::from_millis(1));
        let now = decided(world, config);
        if now != before {
            return (passed, now);
        }
    }
    (millis, before)
}

#[test]
fn a_killed_primary_is_failed_over_within_one_interval() {
    for line in [true, false] {
        let mut world = World::of(2);
        world.set(0, Answers::Refuses);
        if line {
            world.tell(DetectorInput::Disconnected { instance: InstanceId(0) });
        }

        let (took, decision) = until_decided(&mut world, &shard(0), 1_000);
        assert_eq!(decision, Decision::Promote { to: InstanceId(1) });
        assert!(took <= if line { 1 } else { 101 }, "{took} ms");
    }
}

#[test]
fn a_silent_host_is_failed_over_at_the_timeout() {
    let mut world = World::of(2);
    world.set(0, Answers::Silent);
    let (took, decision) = until_decided(&mut world, &shard(0), 2_000);
    assert_eq!(decision, Decision::Promote { to: InstanceId(1) });
    assert!(took <= 500, "{took} ms");
}

#[test]
fn a_partitioned_primary_is_switched_over_and_then_failed_over() {
    let mut world = World::of(2);
    world.set(0, Answers::Silent);

    // The replication stream sends something at least every 200 ms.
    let hears = Heartbeat { stream_age_micros: Some(199_000), ..beat(InstanceId(1), 1) };
    world.set(1, Answers::With(hears));

    let (took, decision) = until_decided(&mut world, &shard(0), 2_000);
    assert_eq!(decision, Decision::SwitchoverThrough { mirror: InstanceId(1) });
    let (more, decision) = until_decided(&mut world, &shard(0), 2_000);
    assert_eq!(decision, Decision::Promote { to: InstanceId(1) });
    assert!(took <= 500, "{took} + {more} ms");
    assert!(took + more <= 1_000, "{took} + {more} ms");
}

#[test]
fn an_isolated_coordinator_promotes_nobody_then_or_afterwards() {
    let mut world = World::of(2);
    let config = shard(0);
    world.set(0, Answers::Silent);
    world.set(1, Answers::Silent);

    for _ in 0..3_000 {
        world.run(Duration::from_millis(1));
        let decision = decided(&world, &config);
        assert!(!matches!(decision, Decision::Promote { .. }), "{decision:?}");
    }

    // The mirror's answer arrives first.
    world.slow.insert(InstanceId(0), 50_000);
    world.up(0, 1);
    world.up(1, 1);

    for _ in 0..1_000 {
        world.run(Duration::from_millis(1));
        let decision = decided(&world, &config);
        assert!(!matches!(decision, Decision::Promote { .. }), "{decision:?}");
    }
    assert_eq!(decided(&world, &config), Decision::Nothing);
}

#[test]
fn five_pairs_are_decided_independently() {
    // WarehousePG's mixed case: retries for one pair delay neither a dropped mirror nor a promotion
    // elsewhere.
    let mut world = World::of(10);
    world.slow.insert(InstanceId(0), 220_000); // shard 0: slow, no action
    world.set(3, Answers::Refuses); // shard 1: the mirror is lost
    world.set(4, Answers::Refuses); // shard 2: the primary is lost
    world.set(6, Answers::With(recovering(InstanceId(6), 2, Some(4096)))); // shard 3: the primary restarts
    world.set(8, Answers::Refuses); // shard 4: both are lost
    world.set(9, Answers::Refuses);
    world.run(Duration::from_millis(102));

    let wanted = [
        Decision::Nothing,
        Decision::MirrorDown { mirrors: vec![InstanceId(3)] },
        Decision::Promote { to: InstanceId(5) },
        Decision::WaitFor { replica: InstanceId(6) },
    ];
    for (n, wanted) in (0..).zip(wanted) {
        assert_eq!(decided(&world, &shard(n)), wanted, "content {n}");
    }
    assert!(matches!(decided(&world, &shard(4)), Decision::DoubleFault { .. }));
}

fn healths() -> impl Strategy<Value = Health> {
    let reasons = vec![
        FailureReason::Exited,
        FailureReason::Refused,
        FailureReason::Silent,
        FailureReason::Disk,
        FailureReason::Stalled,
        FailureReason::Failed,
    ];

    prop_oneof![
        Just(UP),
        (0_u64..2_000).prop_map(|millis| Health::Suspect { since: ago(millis) }),
        any::<bool>().prop_map(|advancing| Health::Recovering { at: None, advancing }),
        (prop::sample::select(reasons), 0_u64..2_000)
            .prop_map(|(reason, millis)| Health::Dead { reason, since: ago(millis) }),
    ]
}

prop_compose! {
    fn sights(instance: InstanceId)(
        health in healths(),
        stood in 0_u64..2_000,
        was_heard: bool,
        hears in prop::option::of(0_u64..2_000),
        durable in prop::option::of(0_u64..100),
        attempts in 0_u32..20,
        below_floor: bool,
        may_be_rebuilding in prop::bool::weighted(0.2),
        idle_micros in 0_u64..20_000_000,
        isolated_micros in 0_u64..1_200_000,
    ) -> ReplicaView {
        ReplicaView {
            store_fault: None,
            unapplied_bytes: 0,
            applied: Lsn::ZERO,
            readiness: Readiness::default(),
            waited_for: Duration::ZERO,
            instance,
            health,
            health_since: ago(stood),
            outage: Duration::from_secs(stood / 40),
            was_heard,
            primary_last_heard: hears.map(ago),
            durable: durable.map(Lsn),
            attempts,
            below_floor,
            differs: false,
            may_be_rebuilding,
            idle_for: Duration::from_micros(idle_micros),
            isolated_for: Duration::from_micros(isolated_micros),
        }
    }
}

fn begun() -> impl Strategy<Value = Option<PrimaryChange>> {
    let who = || prop::sample::select(vec![A, B, C]);
    let answers = vec![SwitchoverAnswer::Awaited, SwitchoverAnswer::SteppedDown];
    prop::option::of(prop_oneof![
        (who(), 0_u64..2_000)
            .prop_map(|(to, age)| PrimaryChange::Promotion { to, since: ago(age) }),
        (who(), 0_u64..2_000, prop::sample::select(answers)).prop_map(|(to, age, answer)| {
            PrimaryChange::Switchover { to, since: ago(age), answer }
        }),
    ])
}

proptest! {
    /// The coordinator never decides anything that S3, S6, S8 or S9 forbid.
    #[test]
    fn only_a_replica_with_every_commit_is_ever_promoted(
        seen in (sights(A), sights(B), sights(C)),
        watched in prop::array::uniform3(any::<bool>()),
        in_sync in prop::array::uniform2(any::<bool>()),
        pending_change in begun(),
        configured: bool,
    ) {
        let config = next(&pair(), |new| {
            let mut third = in_sync_replica(C, 0);
            third.is_member = in_sync[1];
            new.replicas.push(third);
            new.replicas[1].is_member = in_sync[0];
        });
        let all = [seen.0, seen.1, seen.2];
        let replicas: Vec<_> =
            all.iter().zip(watched).filter(|(_, is_watched)| *is_watched).map(|(replica, _)| *replica).collect();
        let mirrors = if configured { Mirrors::Configured } else { Mirrors::Absent };
        let shard_view = ShardView { config: &config, replicas: &replicas, pending_change, mirrors, now: NOW };
        let stepped_down = matches!(
            pending_change,
            Some(PrimaryChange::Switchover { answer: SwitchoverAnswer::SteppedDown, .. })
        );
        // An instance that answers but never serves counts as dead.
        let idle = configured && all[0].health == UP && all[0].idle_for >= Duration::from_secs(10);
        let isolated = all[0].health == UP && all[0].isolated_for >= Duration::from_secs(1);
        let stands = if idle || isolated { dead(FailureReason::NotServing) } else { all[0].health };
        let primary = watched[0].then_some(stands);
        match decide_failover(&shard_view, &DetectOptions::default()) {
            Decision::Promote { to } => {
                let replica = replicas.iter().find(|replica| replica.instance == to).unwrap();
                prop_assert!(to != A && config.is_member(to) && !replica.below_floor);
                prop_assert!(!replica.may_be_rebuilding);
                prop_assert!(stepped_down || primary.is_some_and(|health| health.is_dead()));
                prop_assert!(replica.health == UP || replica.was_heard);
            }
            Decision::SwitchoverThrough { mirror } => {
                prop_assert!(mirror != A && config.is_member(mirror));
                prop_assert!(configured && primary.is_some_and(|health| health.is_dead()));
            }
            Decision::Shutdown { instance, .. } => prop_assert!(!configured && instance == A),
            Decision::DoubleFault { replicas } => {
                prop_assert!(configured && primary.is_some_and(|health| health.is_dead()));
                prop_assert_eq!(replicas.len(), 3);
            }
            Decision::MirrorDown { .. } | Decision::DropMirror { .. } => {
                prop_assert_eq!(primary, Some(UP));
            }
            Decision::WaitFor { .. } | Decision::Nothing => {}
        }
    }
}
