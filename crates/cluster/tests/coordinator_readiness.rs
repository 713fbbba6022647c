//! Tests of what the coordinator makes of instances that answer, but report that they cannot serve.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_cluster::internals::WaitReason;
use outrigger_cluster::internals::admin::{RecoverMode, Request, Task};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_net::Message;
use outrigger_net::internals::rpc::{Call, Encoding};
use outrigger_replica::internals::ServingBlocker;
use outrigger_wal::ShardId;

use crate::support::fleet::{Fleet, dbid_of, instance_of};

const SECOND: Duration = Duration::from_secs(1);
const HELD: Option<WaitReason> = Some(WaitReason::ServingBlocker(ServingBlocker::StoreInUse));

fn is_healthy(fleet: &mut Fleet) -> bool {
    fleet.state().unhealthy_shards().is_empty()
}

#[test]
fn a_shard_is_unhealthy_while_a_replica_reports_a_lasting_wait() {
    let mut fleet = Fleet::mirrored(2, 2);
    for (role, reason) in [
        (Primary, Some(WaitReason::Mirror)),
        (Primary, Some(WaitReason::Apply)),
        (Primary, Some(WaitReason::Shortage)),
        (Mirror, Some(WaitReason::Apply)),
        (Mirror, HELD),
    ] {
        fleet.fake(1, role).waits_for = reason;
        fleet.run(SECOND / 4);
        assert!(is_healthy(&mut fleet), "a brief wait is normal");

        fleet.run(SECOND * 60);
        assert_eq!(fleet.state().unhealthy_shards(), BTreeSet::from([ShardId(1)]));
        assert!(fleet.note(1).contains(&reason.unwrap().to_string()), "{}", fleet.note(1));
        assert_eq!(fleet.primary(1), instance_of(1, Primary));

        fleet.fake(1, role).waits_for = None;
        fleet.run(SECOND / 4);
        assert!(is_healthy(&mut fleet));
    }
}

#[test]
fn a_primary_that_waits_but_keeps_committing_is_healthy() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Primary).waits_for = Some(WaitReason::Mirror);
    for _ in 0..20 {
        fleet.fake(0, Primary).durable += 4096;
        fleet.run(SECOND / 4);
        assert!(is_healthy(&mut fleet));
    }
}

#[test]
fn a_switchover_to_a_held_mirror_is_refused_with_the_reason() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).waits_for = HELD;

    // The wait is too recent for the plan to be refused.
    fleet.run(SECOND / 4);
    let failure = fleet.failures_of(Task::Switchover(ShardId(0)));
    let denial = fleet.denied(&Request::Submit(Task::Switchover(ShardId(0))));
    for text in [failure, denial] {
        assert!(text.contains("still uses it; `outrigger recover` restarts it"), "{text}");
    }
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
}

#[test]
fn a_held_primary_yields_to_its_mirror_and_is_restarted_by_recover() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Primary).waits_for = HELD;
    fleet.run(SECOND / 4);
    assert!(!is_healthy(&mut fleet), "a primary that does not serve is shown at once");

    fleet.run(SECOND * 12);
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert!(!is_healthy(&mut fleet));

    assert_eq!(fleet.failures_of(Task::Recover(RecoverMode::Auto)), "");
    assert_eq!([Primary, Mirror].map(|role| fleet.fake(0, role).starts), [2, 1]);
    assert!(is_healthy(&mut fleet));
}

#[test]
fn recover_restarts_a_held_primary_that_has_no_mirror_to_yield_to() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).waits_for = HELD;
    fleet.kill(dbid_of(0, Primary));
    fleet.run(SECOND * 30);
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));

    assert_eq!(fleet.failures_of(Task::Recover(RecoverMode::Auto)), "");
    assert_eq!(fleet.fake(0, Mirror).starts, 2);
    assert!(is_healthy(&mut fleet));
}

#[test]
fn recover_does_not_shut_down_a_cluster_without_mirrors_for_a_held_instance() {
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.fake(0, Primary).waits_for = HELD;
    fleet.run(SECOND * 30);

    let denial = fleet.denied(&Request::Submit(Task::Recover(RecoverMode::Auto)));
    assert!(denial.contains("run `outrigger restart`"), "{denial}");
    assert!(fleet.run_state().is_running());
}

#[test]
fn a_full_recovery_only_restarts_a_held_mirror_that_is_in_sync() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).waits_for = HELD;
    fleet.fake(0, Mirror).restarts_slowly = true;
    fleet.run(SECOND);
    let id = fleet.submit(Task::Recover(RecoverMode::Full));

    // The primary drops the mirror before the coordinator hears of the restart.
    let mut config = fleet.config(0);
    config.replicas[1].is_member = false;
    config.replicas[1].excluded = true;
    fleet.force_config(0, config);
    fleet.kill(dbid_of(0, Mirror));

    assert_eq!(fleet.finish(id).replicas[0].mode, RecoverMode::Auto);
    assert!(is_healthy(&mut fleet));
}

#[test]
fn a_primary_that_clients_cannot_find_is_not_healthy() {
    let announce = |fleet: &mut Fleet, role| {
        let request = Request::Announce { addresses: vec!["10.0.0.1:5432".to_owned()] };
        let body = request.encode().unwrap();
        let sender = fleet.fake(0, role).clone();
        fleet.send_message(&sender, Message::Request { op: 1, service: request.service(), body });
        fleet.run(SECOND / 4);
    };

    let mut fleet = Fleet::mirrored(1, 2);
    announce(&mut fleet, Mirror);
    assert!(!is_healthy(&mut fleet));
    assert!(fleet.note(0).contains("has announced no client address"), "{}", fleet.note(0));

    announce(&mut fleet, Primary);
    assert!(is_healthy(&mut fleet));
}

#[test]
fn recover_does_not_restart_a_store_that_is_opening() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).waits_for =
        Some(WaitReason::ServingBlocker(ServingBlocker::StoreOpening));
    fleet.run(SECOND * 30);
    let answer = fleet.done(&Request::Submit(Task::Recover(RecoverMode::Auto)));
    assert_eq!(answer, "nothing has to be done");
}
