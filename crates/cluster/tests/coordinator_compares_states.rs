//! The coordinator compares states, and never promotes a mirror that differs.
//!
//! `outrigger compare` once only printed a mismatch. The next failover promoted that mirror, and a
//! linearizable read returned a value that no client had written.

use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, LossPolicy, RecoverMode, Request, ShardCondition, StateComparison, Task,
};
use outrigger_cluster::internals::placement::Role::{self, Mirror, Primary};
use outrigger_cluster::internals::{DesiredState, FingerprintRequest, Rebuild};
use outrigger_replica::internals::Fingerprint;
use outrigger_wal::{Lsn, ShardId};

use crate::support::fleet::{Fleet, RIGHT_STATE, dbid_of, instance_of};

const WRONG_STATE: Fingerprint = Fingerprint::Taken(2);
const AT: Lsn = Lsn(4096);
const DIFFERS: &str = "differs from that of its primary";

fn compare(fleet: &mut Fleet, mirror: Role) -> StateComparison {
    let mirror = instance_of(0, mirror);
    let mut request = Request::CompareStates { mirror, since: None };
    for _ in 0..1_000 {
        match fleet.ask(&request) {
            Answer::Comparing { since } => {
                request = Request::CompareStates { mirror, since: Some(since) };
            }
            Answer::Compared(outcome) => return outcome,
            other => panic!("{other:?}"),
        }
        fleet.run(Duration::from_millis(50));
    }
    panic!("the comparison does not end");
}

fn mismatch(fleet: &mut Fleet, role: Role) -> Option<Lsn> {
    fleet.state().state_mismatch(instance_of(0, role))
}

fn set(fleet: &mut Fleet, key: &str, value: u64) {
    fleet.done(&Request::Set { key: key.to_owned(), value });
}

fn with_differing_mirror() -> Fleet {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).fingerprint = WRONG_STATE;
    let expected = StateComparison::Different { at: AT, fingerprints: [1, 2] };
    assert_eq!(compare(&mut fleet, Mirror), expected);
    assert_eq!(mismatch(&mut fleet, Mirror), Some(AT));
    fleet
}

fn was_rebuilt(fleet: &Fleet, role: Role) -> bool {
    let full = DesiredState::Rebuild(Rebuild::Full);
    fleet.orders.iter().any(|(dbid, order, _)| *dbid == dbid_of(0, role) && *order == full)
}

fn rounds(fleet: &mut Fleet) -> usize {
    let requests = &fleet.fake(0, Primary).fingerprint_requests;
    requests.iter().filter(|request| **request == FingerprintRequest::Begin).count()
}

#[test]
fn a_mirror_that_differs_is_not_promoted_even_by_the_next_coordinator() {
    let mut fleet = with_differing_mirror();
    assert_eq!(fleet.history(DIFFERS), 1);
    assert!(fleet.config(0).is_member(instance_of(0, Mirror)), "its log is still a copy");
    assert!(fleet.fake(0, Primary).fingerprint_requests.contains(&FingerprintRequest::Checkpoint));

    // The new coordinator cannot find the mismatch again, so only the catalog can tell it.
    fleet.fake(0, Mirror).build = None;
    fleet.restart(4);
    fleet.settle();

    let host = fleet.host_of(dbid_of(0, Primary));
    for task in [
        Task::Switchover(ShardId(0)),
        Task::StopHost(host.clone()),
        Task::RollingRestart(vec![instance_of(0, Primary)]),
    ] {
        assert!(fleet.denied(&Request::Submit(task)).contains(DIFFERS));
    }

    fleet.lose_host(&host);
    fleet.settle();
    assert_eq!(fleet.state().shards[1].condition, ShardCondition::DoubleFault);

    let promote = Request::Promote { shard: ShardId(0), loss: LossPolicy::None };
    assert!(fleet.denied(&promote).contains("its state differs"));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
}

#[test]
fn a_rebalance_does_not_return_to_a_replica_that_differs() {
    let mut fleet = Fleet::mirrored(1, 2);
    assert_eq!(fleet.failures_of(Task::Switchover(ShardId(0))), "");
    fleet.fake(0, Primary).fingerprint = WRONG_STATE;
    compare(&mut fleet, Primary);

    assert!(fleet.failures_of(Task::Rebalance).contains(DIFFERS));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_mismatch_counts_before_it_is_recorded_and_is_reported_only_then() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).fingerprint = WRONG_STATE;
    fleet.applies = false;

    let mirror = instance_of(0, Mirror);
    let first = fleet.ask(&Request::CompareStates { mirror, since: None });
    let Answer::Comparing { since } = first else { panic!("{first:?}") };
    fleet.settle();
    assert_eq!(fleet.ask(&Request::CompareStates { mirror, since: Some(since) }), first);

    fleet.lose_host(&fleet.host_of(dbid_of(0, Primary)));
    fleet.settle();
    fleet.applies = true;
    fleet.settle();
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert_eq!(mismatch(&mut fleet, Mirror), Some(AT));
}

#[test]
fn an_ordinary_recovery_rebuilds_the_mirror_which_can_then_be_promoted() {
    for (min_in_sync, build) in [(1, 1), (2, 1), (1, 2)] {
        let mut fleet = with_differing_mirror();
        set(&mut fleet, "min_in_sync", min_in_sync);
        fleet.fake(0, Mirror).build = Some(build);

        assert_eq!(fleet.failures_of(Task::Recover(RecoverMode::Auto)), "");
        assert!(was_rebuilt(&fleet, Mirror));
        assert_eq!(mismatch(&mut fleet, Mirror), None);
        assert_eq!(fleet.failures_of(Task::Switchover(ShardId(0))), "");
    }
}

#[test]
fn a_recovery_fails_if_the_rebuilt_mirror_differs_again() {
    let mut fleet = with_differing_mirror();
    fleet.fake(0, Primary).fingerprint = Fingerprint::Taken(3);

    assert!(fleet.failures_of(Task::Recover(RecoverMode::Auto)).contains("even after a rebuild"));
    assert_eq!(mismatch(&mut fleet, Mirror), Some(AT));
}

#[test]
fn a_mirror_that_rejoins_with_its_old_store_still_differs() {
    let mut fleet = with_differing_mirror();
    fleet.fake(0, Mirror).build = Some(2);

    assert_eq!(fleet.failures_of(Task::RollingRestart(vec![instance_of(0, Mirror)])), "");
    fleet.settle();
    assert!(!was_rebuilt(&fleet, Mirror));
    assert_eq!(mismatch(&mut fleet, Mirror), Some(AT));
}

#[test]
fn equal_states_withdraw_the_record() {
    let mut fleet = with_differing_mirror();
    fleet.fake(0, Mirror).fingerprint = RIGHT_STATE;
    assert_eq!(compare(&mut fleet, Mirror), StateComparison::Equal { at: AT, fingerprint: 1 });
    assert_eq!(mismatch(&mut fleet, Mirror), None);
}

#[test]
fn after_an_accepted_loss_the_old_primary_is_the_one_that_differs() {
    let mut fleet = with_differing_mirror();
    fleet.lose_host(&fleet.host_of(dbid_of(0, Primary)));
    fleet.settle();

    let promote = Request::Promote { shard: ShardId(0), loss: LossPolicy::AcceptedAndFenced };
    assert!(matches!(fleet.ask(&promote), Answer::Promoted { .. }));
    fleet.settle();
    assert_eq!(fleet.history("differs from the one that clients have seen"), 1);
    assert_eq!([Primary, Mirror].map(|role| mismatch(&mut fleet, role)), [Some(AT), None]);
}

#[test]
fn the_timer_finds_a_mismatch_unless_it_is_switched_off() {
    let mut fleet = Fleet::mirrored(1, 2);
    set(&mut fleet, "compare_interval", 10_000);
    fleet.run(Duration::from_secs(30));
    assert_eq!(rounds(&mut fleet), 3);

    set(&mut fleet, "compare_interval", 0);
    fleet.fake(0, Mirror).fingerprint = WRONG_STATE;
    fleet.run(Duration::from_secs(30));
    assert_eq!(rounds(&mut fleet), 3);

    set(&mut fleet, "compare_interval", 10_000);
    fleet.settle();
    assert_eq!(mismatch(&mut fleet, Mirror), Some(AT));
}

#[test]
fn another_build_an_older_release_and_a_store_without_a_fingerprint_are_no_mismatch() {
    for (build, fingerprint, expected) in [
        (Some(2), WRONG_STATE, "different builds"),
        (None, WRONG_STATE, "older release"),
        (Some(1), Fingerprint::Declined, "NoFingerprint"),
        (Some(1), Fingerprint::Failed("no memory".to_owned()), "no memory"),
    ] {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.fake(0, Mirror).build = build;
        fleet.fake(0, Mirror).fingerprint = fingerprint;

        let outcome = format!("{:?}", compare(&mut fleet, Mirror));
        assert!(outcome.contains(expected), "{outcome}");
        assert_eq!(mismatch(&mut fleet, Mirror), None);
        assert_eq!(rounds(&mut fleet), usize::from(build == Some(1)));
    }
}
