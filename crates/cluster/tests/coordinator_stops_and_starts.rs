//! Tests of stopping, starting and rebalancing a cluster, as a whole or host by host.

use std::time::Duration;

use outrigger_cluster::internals::admin::{LossPolicy, Request, ShardCondition, Task};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{
    Action, ClusterRunState, Dbid, DesiredState, Input, ProcessState,
};
use outrigger_wal::ShardId;

use crate::support::OPERATOR;
use crate::support::fleet::{Fleet, dbid_of, instance_of};

const STOP: Request = Request::Submit(Task::Stop);

fn stop_host(host: &str) -> Request {
    Request::Submit(Task::StopHost(host.to_owned()))
}

/// Submits a start, and returns what it waits for.
fn waiting_start(fleet: &mut Fleet) -> String {
    let id = fleet.submit(Task::Start);
    fleet.run(Duration::from_millis(500));
    fleet.operation(id).waits.remove(0).text
}

/// Returns the instances in the order in which they were stopped.
fn stop_order(fleet: &Fleet) -> Vec<Dbid> {
    let downs = fleet.orders.iter().filter(|(_, wanted, _)| *wanted == DesiredState::Down);
    downs.map(|(dbid, ..)| *dbid).collect()
}

#[test]
fn without_mirrors_a_failed_instance_shuts_down_all_but_the_coordinator() {
    let mut fleet = Fleet::unmirrored(4, 4);
    fleet.kill(dbid_of(2, Primary));
    fleet.run(Duration::from_secs(1));

    let ClusterRunState::ShutDown { reason } = fleet.run_state() else {
        panic!("{:?}", fleet.run_state())
    };
    assert!(reason.contains("content 2"), "{reason}");
    assert!(reason.contains("its process exited"), "{reason}");
    assert!((0..4).all(|shard| !fleet.running(dbid_of(shard, Primary))));
    assert!(
        !stop_order(&fleet).contains(&Dbid(1)),
        "the coordinator keeps running to report the state"
    );
    assert_eq!(fleet.history("the cluster is down"), 1);

    fleet.run(Duration::from_secs(5));
    assert_eq!(fleet.history("the cluster is down"), 1, "once");
}

#[test]
fn without_mirrors_a_short_silence_shuts_nothing_down() {
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_millis(800));
    assert_eq!(fleet.run_state(), ClusterRunState::Running);

    fleet.fake(0, Primary).silent = false;
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.run_state(), ClusterRunState::Running);

    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_millis(30_500));
    assert!(matches!(fleet.run_state(), ClusterRunState::ShutDown { .. }));
}

#[test]
fn a_shutdown_that_failed_to_append_is_retried() {
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.applies = false;
    fleet.kill(dbid_of(0, Primary));
    assert_eq!(fleet.world.waiting.len(), 1);

    fleet.world.waiting.clear();
    let ticket = fleet.world.out.iter().rev().find_map(|out| match out {
        Action::Append { ticket, .. } => Some(*ticket),
        _ => None,
    });
    fleet.world.step(Input::AppendFailed { ticket: ticket.unwrap(), text: "full".to_owned() });
    assert!(fleet.world.waiting.is_empty(), "not at once");

    fleet.applies = true;
    fleet.run(Duration::from_millis(500));
    assert!(matches!(fleet.run_state(), ClusterRunState::ShutDown { .. }));
}

#[test]
fn a_start_is_refused_with_the_reason_until_all_data_is_there() {
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(1));
    fleet.bad.insert(dbid_of(0, Primary), "the data directory is missing".to_owned());

    let text = fleet.failures_of(Task::Start);
    assert!(text.contains("content 0"), "{text}");
    assert!(text.contains("directory is missing"), "{text}");
    fleet.bad.clear();
    fleet.lose_host("sdw2");

    let text = waiting_start(&mut fleet);
    assert!(text.contains("content 1"), "{text}");
    assert!(text.contains("the agent of host sdw2"), "{text}");
    assert!((0..2).all(|shard| !fleet.running(dbid_of(shard, Primary))), "nothing is served");

    fleet.restore_host("sdw2");
    fleet.settle();
    assert_eq!(fleet.run_state(), ClusterRunState::Running);
    assert!((0..2).all(|shard| fleet.running(dbid_of(shard, Primary))));
    assert_eq!(fleet.failures_of(Task::Start), "");
}

#[test]
fn a_start_of_a_running_cluster_starts_the_instances_that_are_missing() {
    let mut fleet = Fleet::mirrored(2, 2);
    let mirror = dbid_of(0, Mirror);
    fleet.kill(mirror);
    fleet.run(Duration::from_secs(2));
    assert!(!fleet.running(mirror));

    fleet.submit(Task::Start);
    fleet.settle();
    assert!(fleet.running(mirror));
}

#[test]
fn a_start_waits_while_instances_are_still_stopping() {
    // An unmirrored cluster was started right after its shutdown. An instance that was still
    // stopping reported in its heartbeats that it was down, which shut the cluster down again.
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(2));
    assert!(!fleet.run_state().is_running());

    fleet.fake(1, Primary).process = ProcessState::Running { pid: 7 };
    fleet.status("sdw2");
    assert!(waiting_start(&mut fleet).contains("is still shutting down"));

    fleet.fake(1, Primary).process = ProcessState::Stopped;
    fleet.status("sdw2");
    fleet.run(Duration::from_secs(2));
    assert!(fleet.run_state().is_running());
}

#[test]
fn a_start_asks_an_agent_again_that_disconnects_before_it_answers() {
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(1));
    fleet.unresponsive.insert("sdw2".to_owned());
    assert!(waiting_start(&mut fleet).contains("sdw2 has not answered"));

    fleet.lose_host("sdw2");
    fleet.unresponsive.clear();
    fleet.restore_host("sdw2");
    fleet.settle();
    assert!(fleet.run_state().is_running());
}

#[test]
fn a_stop_stops_primaries_then_mirrors_then_the_coordinator() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(2));

    let downs = stop_order(&fleet);
    assert_eq!(downs.len(), 5, "{downs:?}");
    let mut primaries = downs[..2].to_vec();
    primaries.sort();
    assert_eq!(primaries, [dbid_of(0, Primary), dbid_of(1, Primary)]);
    assert_eq!(downs[4], Dbid(1), "the coordinator last");
    assert_eq!(fleet.run_state(), ClusterRunState::Stopped);
}

#[test]
fn a_stop_waits_for_a_lost_host_for_a_limited_time() {
    let mut fleet = Fleet::mirrored(2, 3);
    disconnect_agent(&mut fleet, "sdw1");
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(2));
    assert!(fleet.running(dbid_of(1, Mirror)), "the lost host may still have a primary");

    fleet.run(Duration::from_secs(10));
    assert!(!fleet.running(dbid_of(1, Mirror)));
    assert!(stop_order(&fleet).contains(&Dbid(1)), "the coordinator stops, too");
}

/// The connection to an agent is lost, while its instances go on.
fn disconnect_agent(fleet: &mut Fleet, host: &str) {
    fleet.hosts.insert(host.to_owned(), false);
    fleet.world.step(Input::AgentConnection { host: host.to_owned(), connected: false });
}

#[test]
fn a_stop_reaches_a_host_that_reconnects() {
    // The coordinator stopped itself first, and the instances of that host ran on.
    let mut fleet = Fleet::mirrored(2, 3);
    disconnect_agent(&mut fleet, "sdw1");
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(3));
    assert!(!stop_order(&fleet).contains(&Dbid(1)));

    fleet.restore_host("sdw1");
    fleet.run(Duration::from_secs(3));
    let left: Vec<_> = fleet.fakes.keys().filter(|dbid| fleet.running(**dbid)).collect();
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(stop_order(&fleet).last(), Some(&Dbid(1)), "the coordinator last");
}

#[test]
fn a_new_coordinator_stops_no_cluster_before_it_knows_all_processes() {
    let mut fleet = Fleet::mirrored(2, 3);
    fleet.unreachable.insert("sdw1".to_owned());
    fleet.restart(4);
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(3));
    assert!(!stop_order(&fleet).contains(&Dbid(1)), "sdw1 has not been heard yet");

    fleet.restore_host("sdw1");
    fleet.run(Duration::from_secs(3));
    let left: Vec<_> = fleet.fakes.keys().filter(|dbid| fleet.running(**dbid)).collect();
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(stop_order(&fleet).last(), Some(&Dbid(1)), "the coordinator last");
}

#[test]
fn a_coordinator_started_in_a_stopped_cluster_keeps_running() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(2));
    fleet.restart(4);
    fleet.orders.clear();
    fleet.run(Duration::from_secs(3));
    assert!(!stop_order(&fleet).contains(&Dbid(1)), "{:?}", fleet.orders);

    fleet.done(&Request::Submit(Task::Start));
    fleet.settle();
    assert_eq!([fleet.note(0), fleet.note(1)], ["ok", "ok"]);
    assert_eq!(fleet.world.coordinator.counters().promotions, 0);
}

#[test]
fn a_host_is_stopped_after_its_primaries_were_switched_over() {
    let mut fleet = Fleet::mirrored(4, 4);
    fleet.done(&stop_host("sdw1"));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.switchovers, [(instance_of(0, Primary), instance_of(0, Mirror))]);
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert!(!fleet.running(dbid_of(0, Primary)));
    assert!(!fleet.running(dbid_of(3, Mirror)));

    let others = [dbid_of(0, Mirror), dbid_of(1, Primary), dbid_of(3, Primary)];
    assert!(others.into_iter().all(|dbid| fleet.running(dbid)));
    assert_eq!(fleet.history("double fault"), 0);
    assert_eq!(fleet.world.coordinator.counters().promotions, 1, "by the switchover alone");

    // It stays down until an administrator recovers it.
    fleet.done(&Request::Set { key: "auto_rejoin".to_owned(), value: 0 });
    fleet.run(Duration::from_secs(3));
    assert!(!fleet.running(dbid_of(0, Primary)));
}

#[test]
fn a_host_that_is_still_needed_is_not_stopped() {
    let mut fleet = Fleet::mirrored(4, 4);
    assert!(fleet.denied(&stop_host("nowhere")).contains("no host"));
    assert!(fleet.denied(&stop_host("cdw")).contains("no standby is in sync"));

    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));
    let text = fleet.denied(&stop_host("sdw1"));
    assert!(text.contains("content 0 would have no in-sync replica"), "{text}");
    assert!(fleet.running(dbid_of(0, Primary)));
    assert!(fleet.running(dbid_of(3, Mirror)));
}

#[test]
fn a_host_whose_primary_does_not_switch_over_is_not_stopped() {
    let mut fleet = Fleet::mirrored(4, 4);
    fleet.steps_down = false;
    let id = fleet.submit(Task::StopHost("sdw1".to_owned()));
    fleet.run(Duration::from_secs(1));
    assert!(fleet.denied(&stop_host("sdw2")).contains("(stop host sdw1) is still running"));
    assert!(
        fleet
            .denied(&Request::Submit(Task::Switchover(ShardId(2))))
            .contains("(stop host sdw1) is still running")
    );

    let text = fleet.finish(id).failures.remove(0);
    assert!(text.contains("content 0 could not switch over"), "{text}");
    assert!(fleet.running(dbid_of(0, Primary)));
}

#[test]
fn a_host_stop_goes_on_without_its_command() {
    let mut fleet = Fleet::mirrored(4, 4);
    fleet.begin(&stop_host("sdw1"));
    fleet.world.step(Input::Closed(OPERATOR));
    fleet.run(Duration::from_secs(3));
    assert!(!fleet.running(dbid_of(0, Primary)));
}

#[test]
fn a_stop_that_has_failed_does_not_come_true_later() {
    let mut fleet = Fleet::mirrored(2, 2);
    // Without a majority the catalog commits nothing, and the command gives up.
    fleet.applies = false;
    fleet.begin(&Request::Submit(Task::Stop));
    fleet.world.step(Input::Closed(OPERATOR));
    fleet.applies = true;
    fleet.settle();
    assert!(fleet.run_state().is_running());
    assert!(fleet.running(dbid_of(0, Primary)));
    assert!(fleet.running(Dbid(1)));
}

/// With a hanging disk under the catalog, `state -e` once found nothing wrong while writes stood.
#[test]
fn a_failover_that_the_catalog_does_not_commit_stays_visible() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.applies = false;
    fleet.kill(dbid_of(0, Primary));

    for _ in 0..30 {
        fleet.run(Duration::from_millis(100));
        let shard = fleet.state().shards.into_iter().find(|row| row.shard == ShardId(0)).unwrap();
        assert_eq!(shard.condition, ShardCondition::Changing, "{}", shard.note);
    }
}

// Rebalance.

/// Four pairs in sync; 0 and 1 have swapped their roles.
fn unbalanced() -> Fleet {
    let mut fleet = Fleet::mirrored(4, 4);
    for shard in [0, 1] {
        fleet.kill(dbid_of(shard, Primary));
    }

    fleet.run(Duration::from_secs(2));
    fleet.done(&Request::Submit(Task::Recover(
        outrigger_cluster::internals::admin::RecoverMode::Auto,
    )));
    fleet.run(Duration::from_secs(3));
    assert!((0..4).all(|shard| fleet.note(shard) == "ok"));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    fleet
}

#[test]
fn a_rebalance_switches_one_pair_at_a_time() {
    let mut fleet = unbalanced();
    // The first pair cannot come in sync again while its old primary sends nothing.
    fleet.fakes.get_mut(&dbid_of(0, Mirror)).unwrap().quiet = true;
    assert_eq!(fleet.submit(Task::Rebalance), fleet.submit(Task::Rebalance));

    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.switchovers.len(), 1, "{:?}", fleet.switchovers);
    assert_eq!(fleet.primary(0), instance_of(0, Primary));

    fleet.fakes.get_mut(&dbid_of(0, Mirror)).unwrap().quiet = false;
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.switchovers.len(), 2, "{:?}", fleet.switchovers);
    assert!((0..4).all(|shard| fleet.primary(shard) == instance_of(shard, Primary)));
    assert!(fleet.done(&Request::Submit(Task::Rebalance)).contains("nothing has to be done"));
}

#[test]
fn a_switchover_is_not_done_before_the_old_primary_streams_from_the_new_one() {
    let mut fleet = unbalanced();
    fleet.fake(0, Mirror).stream_age = None;
    let operation = fleet.submit(Task::Switchover(ShardId(0)));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert_eq!(fleet.state().operations.len(), 1, "it still runs");

    fleet.fake(0, Mirror).stream_age = Some(0);
    fleet.finish(operation);
    assert_eq!(fleet.config(0).members().count(), 2);
}

#[test]
fn a_rebalance_skips_a_pair_that_is_not_in_sync_with_the_reason() {
    let mut fleet = unbalanced();
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(2));
    let text = fleet.failures_of(Task::Rebalance);
    assert!(text.contains("0 could not switch over: the replicas are not in sync"), "{text}");
    assert_eq!(fleet.primary(1), instance_of(1, Primary));
}

#[test]
fn a_rebalance_waits_for_the_first_heartbeat_of_a_returned_replica() {
    // A readmitted replica can be in sync before the coordinator gets its first heartbeat. A
    // rebalance at that moment once reported that a replica was down.
    let mut fleet = unbalanced();
    fleet.shrinks = false;
    fleet.fakes.get_mut(&dbid_of(0, Primary)).unwrap().silent = true;
    fleet.run(Duration::from_secs(1));
    fleet.submit(Task::Rebalance);
    fleet.run(Duration::from_millis(500));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));

    fleet.fakes.get_mut(&dbid_of(0, Primary)).unwrap().silent = false;
    fleet.run(Duration::from_secs(3));
    assert!((0..4).all(|shard| fleet.primary(shard) == instance_of(shard, Primary)));
}

#[test]
fn a_rebalance_skips_a_pair_that_stays_incomplete_and_continues() {
    let mut fleet = unbalanced();
    fleet.shrinks = false;
    fleet.fakes.get_mut(&dbid_of(0, Primary)).unwrap().silent = true;
    fleet.run(Duration::from_secs(1));
    fleet.done(&Request::Submit(Task::Rebalance));
    fleet.run(Duration::from_secs(25));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert_eq!(fleet.primary(1), instance_of(1, Primary));
    assert_eq!(fleet.history("0 could not switch over: the primary or its mirror is not up"), 1);
}

#[test]
fn an_unresponsive_primary_delays_a_rebalance_only_for_a_while() {
    let mut fleet = unbalanced();
    fleet.refusing.insert(instance_of(0, Mirror));
    fleet.done(&Request::Submit(Task::Rebalance));
    fleet.run(Duration::from_secs(30));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert_eq!(fleet.primary(1), instance_of(1, Primary));
    assert_eq!(fleet.history("the primary has not stepped down"), 1);
}

#[test]
fn a_rebalance_stops_while_a_switched_pair_is_not_in_sync() {
    // The first pair never comes in sync again, so the second one keeps its roles.
    let mut fleet = unbalanced();
    fleet.fakes.get_mut(&dbid_of(0, Mirror)).unwrap().quiet = true;
    fleet.done(&Request::Submit(Task::Rebalance));
    fleet.run(Duration::from_secs(45));
    assert_eq!(fleet.primary(1), instance_of(1, Mirror));
    assert_eq!(fleet.history("is not in sync again"), 1);
}

#[test]
fn a_switchover_readmits_an_old_primary_that_its_successor_has_not_reached_in_time() {
    let mut fleet = unbalanced();
    fleet.fake(0, Mirror).quiet = true;
    fleet.submit(Task::Rebalance);
    fleet.run(Duration::from_secs(3));

    let mut alone = fleet.config(0);
    for replica in &mut alone.replicas {
        replica.is_member = replica.instance == alone.primary;
    }
    fleet.force_config(0, alone);

    let seen = fleet.config(0);
    let mut excluding = fleet.config(0);
    excluding.version = seen.version.next();
    for replica in &mut excluding.replicas {
        replica.excluded = !replica.is_member;
    }
    fleet.change(0, &seen, excluding);
    fleet.run(Duration::from_secs(3));
    assert!(fleet.config(0).version > seen.version.next());
    assert!(!fleet.config(0).is_excluded(instance_of(0, Mirror)));
}

#[test]
fn a_stopped_cluster_is_neither_probed_nor_failed_over() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.done(&STOP);
    fleet.run(Duration::from_secs(3));

    let pings = |fleet: &Fleet| {
        fleet.world.out.iter().filter(|out| matches!(out, Action::Ping { .. })).count()
    };
    let before = pings(&fleet);
    fleet.run(Duration::from_secs(5));
    assert_eq!(pings(&fleet), before);

    let promote = Request::Promote { shard: ShardId(0), loss: LossPolicy::None };
    fleet.denied(&promote);
    assert!(matches!(fleet.fake(0, Primary).process, ProcessState::Stopped));
    assert!(fleet.denied(&stop_host("sdw1")).contains("not up"));
}
