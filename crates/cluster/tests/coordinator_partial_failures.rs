//! Instances that run while a disk or a channel fails, and recoveries that race with their past.

use std::time::Duration;

use outrigger_cluster::internals::admin::{
    InstanceCondition, RecoverMode, Request, ShardCondition, Task,
};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{Action, DiskVerdict, FlappingReplica, Input};
use outrigger_net::Message;
use outrigger_net::internals::rpc::Encoding;

use crate::support::fleet::{Fleet, dbid_of, instance_of};
use crate::support::next;

const RECOVER: Request = Request::Submit(Task::Recover(RecoverMode::Auto));

#[test]
fn the_primary_is_told_that_the_disk_of_its_mirror_hangs() {
    let mut fleet = Fleet::mirrored(1, 2);
    let link = fleet.fake(0, Primary).link.unwrap();
    let verdict = Message::Request {
        op: 0,
        service: outrigger_net::internals::rpc::Service::DiskVerdict,
        body: DiskVerdict(instance_of(0, Mirror)).encode().unwrap(),
    };
    assert!(!fleet.world.sent(link).contains(&verdict));

    fleet.fake(0, Mirror).disk_hangs = true;
    fleet.run(Duration::from_millis(200));
    assert!(fleet.world.sent(link).contains(&verdict));
}

/// Lets the time pass while the mirror answers only over its connection.
fn run_without_datagrams(fleet: &mut Fleet, span: Duration) {
    let mirror = fleet.fake(0, Mirror).clone();
    fleet.fake(0, Mirror).silent = true;
    for _ in 0..span.as_millis() / 50 {
        let known = fleet.world.out.len();
        fleet.run(Duration::from_millis(50));
        let actions = fleet.world.out[known..].to_vec();
        for action in actions {
            if let Action::Send { link, message: Message::Request { op, .. }, .. } = action
                && Some(link) == mirror.link
            {
                let body = fleet.beat(&mirror, op).unwrap().encode().to_vec().into();
                fleet.send_message(&mirror, Message::Response { op, body });
            }
        }
    }

    fleet.fake(0, Mirror).silent = false;
}

#[test]
fn a_mirror_that_answers_only_on_tcp_is_named_and_takes_over() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    run_without_datagrams(&mut fleet, Duration::from_secs(3));

    let mirror =
        fleet.state().instances.into_iter().find(|instance| instance.dbid == dbid_of(0, Mirror));
    let silent = mirror.unwrap().unreachable_addresses.concat();
    assert!(silent.contains("UDP"), "{silent}");
    assert!(silent.contains("TCP"), "{silent}");

    fleet.kill(dbid_of(0, Primary));
    run_without_datagrams(&mut fleet, Duration::from_secs(1));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

/// Lets the primary ask for a configuration without its mirror.
fn remove_mirror(fleet: &mut Fleet) {
    let config = fleet.config(0);
    let primary = fleet.fake(0, Primary).clone();
    let new = next(&config, |new| {
        for replica in &mut new.replicas {
            replica.is_member = replica.instance == primary.instance;
        }
    });
    fleet.send_message(&primary, Message::CompareAndSwap { op: 1, expected: config.version, new });
    fleet.carry_out();
}

#[test]
fn a_primary_that_sends_and_hears_nothing_cannot_remove_the_mirror_that_replaces_it() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Primary).quiet = true;
    remove_mirror(&mut fleet);
    fleet.fake(0, Primary).silent = true;
    fleet.fake(0, Mirror).stream_age = None;
    fleet.run(Duration::from_secs(1));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_primary_that_hears_only_datagrams_is_replaced_while_its_connection_is_open() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Primary).quiet = true;
    fleet.fake(0, Mirror).stream_age = Some(700_000);
    remove_mirror(&mut fleet);
    fleet.run(Duration::from_millis(1_400));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_primary_that_answers_removes_a_healthy_mirror_without_a_pause() {
    let mut fleet = Fleet::mirrored(1, 2);
    remove_mirror(&mut fleet);
    assert!(!fleet.config(0).is_member(instance_of(0, Mirror)));
}

#[test]
fn a_primary_that_answers_only_datagrams_is_replaced_once_its_mirror_has_no_stream() {
    let mut fleet = Fleet::mirrored(1, 2);
    // The coordinator closes its silent connection, and no new one comes about.
    fleet.fake(0, Primary).quiet = true;
    fleet.fake(0, Primary).connects = false;
    fleet.run(Duration::from_secs(10));
    assert_eq!(fleet.primary(0), instance_of(0, Primary), "it still commits");

    fleet.fake(0, Mirror).stream_age = None;
    fleet.run(Duration::from_millis(800));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));

    fleet.run(Duration::from_millis(600));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

fn is_unlinked(fleet: &mut Fleet) -> bool {
    let instances = fleet.state().instances;
    instances.iter().any(|instance| instance.condition == InstanceCondition::Unlinked)
}

#[test]
fn a_mirror_without_a_stream_is_not_said_to_catch_up() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    fleet.fake(0, Mirror).stream_age = None;
    remove_mirror(&mut fleet);
    fleet.run(Duration::from_secs(2));
    assert_eq!(fleet.note(0), "dbid 11 catching up", "its primary may still be dialling");

    fleet.run(Duration::from_secs(5));
    assert!(is_unlinked(&mut fleet));
    assert_eq!(fleet.note(0), "dbid 11 has no link to its primary");

    fleet.fake(0, Mirror).stream_age = Some(0);
    fleet.run(Duration::from_secs(1));
    assert_eq!(fleet.note(0), "dbid 11 catching up");
}

#[test]
fn the_link_is_not_blamed_while_the_primary_is_down() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    fleet.fake(0, Mirror).stream_age = None;
    remove_mirror(&mut fleet);
    fleet.run(Duration::from_secs(7));
    assert!(is_unlinked(&mut fleet));

    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_secs(1));
    assert!(!is_unlinked(&mut fleet));
}

#[test]
fn writes_are_said_to_wait_for_a_required_mirror_without_a_link() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.done(&Request::Set { key: "min_in_sync".to_owned(), value: 2 });
    fleet.fake(0, Mirror).stream_age = None;
    fleet.run(Duration::from_secs(7));
    assert_eq!(fleet.state().shards[1].condition, ShardCondition::BelowMinInSync);
}

/// Returns a pair whose mirror was recovered, and does not catch up.
fn pair_with_lagging_mirror() -> Fleet {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));

    fleet.grows = false;
    fleet.done(&RECOVER);
    fleet.run(Duration::from_secs(20));
    fleet
}

/// Lets the primary report for a second how often its mirror has connected without progress.
fn report_attempts(fleet: &mut Fleet, attempts: u32) {
    let replica = instance_of(0, Mirror);
    fleet.fake(0, Primary).flapping = Some(FlappingReplica { replica, attempts });
    fleet.run(Duration::from_secs(1));
}

fn is_mirror_excluded(fleet: &Fleet) -> bool {
    fleet.config(0).is_excluded(instance_of(0, Mirror))
}

#[test]
fn recover_begins_a_new_count_for_a_flapping_mirror() {
    let mut fleet = pair_with_lagging_mirror();
    for attempts in [11, 22] {
        assert!(!is_mirror_excluded(&fleet));
        report_attempts(&mut fleet, attempts);
        assert!(is_mirror_excluded(&fleet));

        fleet.done(&RECOVER);
        fleet.run(Duration::from_secs(20));
    }
    assert_eq!(fleet.history("MTU"), 2);
}

#[test]
fn a_new_count_of_the_primary_is_not_reduced_by_the_attempts_before_a_recovery() {
    let mut fleet = pair_with_lagging_mirror();
    report_attempts(&mut fleet, 11);
    fleet.done(&RECOVER);
    fleet.run(Duration::from_secs(20));

    for attempts in 1..=11 {
        assert!(!is_mirror_excluded(&fleet), "before attempt {attempts}");
        report_attempts(&mut fleet, attempts);
    }
    assert!(is_mirror_excluded(&fleet));
}

#[test]
fn a_flapping_mirror_is_excluded_once_the_catalog_accepts_writes_again() {
    let mut fleet = pair_with_lagging_mirror();
    fleet.applies = false;
    let known = fleet.world.out.len();
    report_attempts(&mut fleet, 11);

    fleet.world.waiting.clear();
    let actions = fleet.world.out[known..].to_vec();
    for action in actions {
        if let Action::Append { ticket, .. } = action {
            fleet.world.step(Input::AppendFailed { ticket, text: "the disk is full".to_owned() });
        }
    }
    assert!(!is_mirror_excluded(&fleet));

    fleet.applies = true;
    fleet.run(Duration::from_secs(1));
    assert!(is_mirror_excluded(&fleet));
    assert_eq!(fleet.history("MTU"), 1);
}

#[test]
fn a_slow_catalog_records_the_exclusion_of_a_flapping_mirror_once() {
    let mut fleet = pair_with_lagging_mirror();
    fleet.applies = false;
    report_attempts(&mut fleet, 11);

    fleet.applies = true;
    fleet.run(Duration::from_secs(1));
    assert!(is_mirror_excluded(&fleet));
    assert_eq!(fleet.history("MTU"), 1);
}

/// Recovers a mirror that is down and still counts as in sync.
fn assert_recovers_before_its_removal(fleet: &mut Fleet) {
    fleet.fake(0, Mirror).silent = true;
    fleet.done(&RECOVER);

    // Only now does the primary give up on the mirror, which is still starting.
    fleet.shrinks = true;
    fleet.fake(0, Mirror).silent = true;
    fleet.run(Duration::from_millis(200));
    assert!(!fleet.config(0).is_member(instance_of(0, Mirror)));

    fleet.fake(0, Mirror).silent = false;
    fleet.run(Duration::from_secs(2));
    assert!(fleet.config(0).is_member(instance_of(0, Mirror)));
}

#[test]
fn recover_right_after_the_stop_of_a_host_brings_its_mirror_back() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    fleet.done(&Request::Submit(Task::StopHost(fleet.host_of(dbid_of(0, Mirror)))));
    fleet.run(Duration::from_millis(100));
    assert_recovers_before_its_removal(&mut fleet);
}

#[test]
fn a_mirror_that_fails_soon_after_its_recovery_stays_out() {
    for (pause_millis, loses_host) in [(0, false), (2_000, false), (2_000, true)] {
        let mut fleet = Fleet::mirrored(1, 2);
        let mirror = dbid_of(0, Mirror);
        let host = fleet.host_of(mirror);
        fleet.kill(mirror);
        fleet.run(Duration::from_millis(pause_millis));
        fleet.done(&RECOVER);
        fleet.run(Duration::from_secs(2));
        assert!(fleet.config(0).is_member(instance_of(0, Mirror)));

        if loses_host {
            fleet.lose_host(&host)
        } else {
            fleet.kill(mirror)
        }

        fleet.run(Duration::from_secs(2));
        assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)), "{pause_millis} {loses_host}");
    }
}

#[test]
fn recover_right_after_the_crash_of_a_mirror_brings_it_back() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    fleet.kill(dbid_of(0, Mirror));
    assert_recovers_before_its_removal(&mut fleet);
}

#[test]
fn a_mirror_that_is_stopped_soon_after_its_recovery_stays_stopped() {
    let mut fleet = Fleet::mirrored(1, 2);
    let dbid = dbid_of(0, Mirror);
    fleet.shrinks = false;
    fleet.kill(dbid);
    fleet.done(&RECOVER);
    fleet.run(Duration::from_secs(2));
    fleet.shrinks = true;
    fleet.done(&Request::Submit(Task::StopHost(fleet.host_of(dbid))));
    fleet.run(Duration::from_secs(2));
    assert!(!fleet.running(dbid));
}
