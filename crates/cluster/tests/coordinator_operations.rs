//! Operations outlive their command and their coordinator, and can be cancelled.

use std::num::NonZeroU64;
use std::time::Duration;

use outrigger_cluster::internals::admin::{
    ClusterSpec, LossPolicy, OperationId, Outcome, PlannedRecovery, RecoverMode, Replacement,
    ReplicaPlan, Request, Task,
};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{
    Change, Dbid, DesiredState, ExitCause, Host, Input, Instance, MoveProgress, PartitionMap,
    ProcessState, StoreFaultSummary,
};
use outrigger_net::Message;
use outrigger_replica::StoreCall;
use outrigger_wal::{InstanceId, ShardId};

use crate::support::fleet::{Fleet, dbid_of, host, instance_of, row};
use crate::support::operations::addition;

const NEW: InstanceId = InstanceId(0x3333);
const RECOVER: Task = Task::Recover(RecoverMode::Auto);

fn mirror_move() -> Task {
    let rows = [(Dbid(100), Instance { instance: NEW, ..row(0, Mirror, "sdw3") })].into();
    let added = ClusterSpec { hosts: vec![host("sdw3")], rows, ..ClusterSpec::default() };
    let replaced = vec![Replacement { old: instance_of(0, Mirror), new: NEW }];
    ReplicaPlan { added, replaced, ..ReplicaPlan::default() }.into()
}

fn rolling_restart() -> Task {
    Task::RollingRestart(vec![instance_of(0, Primary), instance_of(0, Mirror)])
}

fn replicas(fleet: &Fleet) -> Vec<InstanceId> {
    fleet.config(0).replicas.iter().map(|replica| replica.instance).collect()
}

/// Carries out a task again and again, and replaces the coordinator one record later each time.
fn with_a_crash_after_each_record(task: &Task, check: impl Fn(&mut Fleet)) {
    for crash_at in 0.. {
        let mut fleet = Fleet::mirrored(2, 2);
        fleet.applies = false;
        fleet.begin(&Request::Submit(task.clone()));

        let is_recorded = |fleet: &Fleet| fleet.history("operation 1") > 0;
        let is_finished = |fleet: &Fleet| fleet.history("operation 1") > 1;
        let mut applied = 0;
        while !is_recorded(&fleet) || (applied < crash_at && !is_finished(&fleet)) {
            fleet.run(Duration::from_millis(50));
            if !fleet.world.waiting.is_empty() {
                if is_recorded(&fleet) {
                    applied += 1;
                }
                let later = fleet.world.waiting.split_off(1);
                fleet.world.apply_waiting();
                fleet.world.waiting.splice(..0, later);
            }
        }

        if is_finished(&fleet) {
            return assert!(crash_at > 1);
        }

        fleet.restart(4);
        fleet.applies = true;
        let operation = fleet.finish(OperationId(1));
        assert_eq!(operation.outcome, Some(Outcome::Done), "record {crash_at}: {operation:?}");
        check(&mut fleet);
    }
}

#[test]
fn a_move_is_completed_whenever_the_coordinator_is_lost() {
    with_a_crash_after_each_record(&mirror_move(), |fleet| {
        assert_eq!(replicas(fleet), [instance_of(0, Primary), NEW]);
        assert!(fleet.state().instances.iter().all(|instance| instance.dbid != dbid_of(0, Mirror)));
    });
}

#[test]
fn a_moved_mirror_keeps_its_files_if_its_replacement_is_a_copy_of_a_corrupt_primary() {
    let mut fleet = Fleet::mirrored(1, 2);
    let fault = StoreFaultSummary { call: StoreCall::Verify, calls_for_switchover: true };
    for role in [Mirror, Primary] {
        fleet.fake(0, role).store_fault = Some(fault);
        fleet.settle();
    }

    let operation = fleet.submit(mirror_move());
    let outcome = fleet.finish(operation);
    assert!(outcome.failures.iter().any(|it| it.contains("only good copy")), "{outcome:?}");

    fleet.ask(&Request::Submit(RECOVER));
    fleet.run(Duration::from_secs(10));
    assert!(fleet.orders.iter().all(|(_, order, _)| *order != DesiredState::Removed));
}

#[test]
fn a_rolling_restart_restarts_each_process_once_whenever_the_coordinator_is_lost() {
    with_a_crash_after_each_record(&rolling_restart(), |fleet| {
        assert_eq!([Primary, Mirror].map(|role| fleet.fake(0, role).starts), [2, 2]);
        assert_eq!(fleet.primary(0), instance_of(0, Primary));
    });
}

fn expansion() -> Task {
    let places = [(Primary, "sdw3"), (Mirror, "sdw4")];
    let rows = places.map(|(role, name)| (dbid_of(2, role), row(2, role, name))).into();
    let hosts = places.map(|(_, name)| host(name)).to_vec();
    Task::Expand(ClusterSpec { hosts, rows, ..ClusterSpec::default() })
}

#[test]
fn a_shard_is_added_only_after_the_hosts_of_the_others_have_stored_its_place() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.unconfirming.insert("sdw2".to_owned());
    let id = fleet.submit(expansion());
    fleet.run(Duration::from_secs(3));

    assert!(!fleet.fakes.contains_key(&dbid_of(2, Primary)), "the new primary was started");
    let waits: Vec<_> = fleet.operation(id).waits.into_iter().map(|wait| wait.text).collect();
    assert_eq!(waits, ["the agent of sdw2 has not stored the new layout yet"]);

    fleet.unconfirming.clear();
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Done));
    fleet.settle();
    assert_eq!(fleet.config(2).members().count(), 2);
}

/// Proposes a map as the service does. With `moved`, rows are on their way to shard 2.
fn propose_map(fleet: &mut Fleet, expected: Option<u64>, moved: Option<u32>) {
    let moves = moved.map(|moved| MoveProgress { moved, planned: 9 });
    let shards = (0..if moves.is_some() { 3 } else { 2 }).map(ShardId).collect();
    let version = expected.map_or(1, |version| version + 1);
    let map = PartitionMap { version, shards, moves, value: "rows".into() };
    fleet.world.step(Input::SetPartitionMap { id: version, expected, map: map.into() });
    fleet.run(Duration::from_millis(100));
}

/// Returns a cluster whose first operation has begun to copy rows, under map 2.
fn expanding() -> Fleet {
    let mut fleet = Fleet::mirrored(2, 2);
    propose_map(&mut fleet, None, None);
    fleet.submit(expansion());
    fleet.run(Duration::from_secs(3));
    propose_map(&mut fleet, Some(1), Some(0));
    fleet
}

#[test]
fn no_bucket_moves_after_an_expansion_is_cancelled_and_its_shards_are_removed() {
    for lost in [&["sdw3", "sdw4"][..], &["sdw3"], &[]] {
        let mut fleet = expanding();
        for host in lost {
            fleet.lose_host(host);
        }
        fleet.ask(&Request::Cancel(OperationId(1)));

        propose_map(&mut fleet, Some(2), Some(1));
        fleet.restart(4);
        propose_map(&mut fleet, Some(2), None);

        assert_eq!(fleet.finish(OperationId(1)).outcome, Some(Outcome::Cancelled));
        assert!(fleet.state().instances.iter().all(|instance| instance.row.shard != ShardId(2)));
    }
}

#[test]
fn an_expansion_cannot_be_cancelled_once_a_bucket_has_moved() {
    let mut fleet = expanding();
    propose_map(&mut fleet, Some(2), Some(1));
    assert!(fleet.denied(&Request::Cancel(OperationId(1))).contains("rows have moved"));
}

#[test]
fn an_expansion_cannot_be_cancelled_by_a_map_that_comes_from_a_backup() {
    let mut state = expanding().world.catalog.read(Clone::clone);
    state.has_inherited_expansion = true;

    let cancel = Change::CancelExpansion(OperationId(1));
    assert!(state.apply(0, &cancel, outrigger_replica::internals::Rules::all()).is_err());
}

#[test]
fn an_expansion_records_nothing_while_an_agent_is_down() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.world.step(Input::AgentConnection { host: "sdw2".to_owned(), connected: false });
    let id = fleet.submit(expansion());
    fleet.run(Duration::from_secs(1));

    assert!(fleet.operation(id).waits[0].is_blocked);
    assert!(fleet.state().instances.iter().all(|instance| instance.row.shard != ShardId(2)));
}

#[test]
fn a_repeated_expansion_follows_the_one_that_waits_for_an_agent() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.unconfirming.insert("sdw2".to_owned());
    let id = fleet.submit(expansion());
    fleet.run(Duration::from_secs(1));

    assert_eq!(fleet.submit(Task::Expand(ClusterSpec::default())), id);
}

#[test]
fn an_expansion_creates_no_shard_that_would_keep_a_stopped_cluster_from_starting() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.unconfirming.insert("sdw2".to_owned());
    fleet.submit(expansion());
    assert_eq!(fleet.failures_of(Task::Stop), "");

    fleet.lose_host("sdw3");
    fleet.unconfirming.clear();
    fleet.run(Duration::from_secs(3));
    fleet.submit(Task::Start);
    fleet.run(Duration::from_secs(3));
    assert!(fleet.running(dbid_of(0, Primary)));
}

#[test]
fn an_expansion_that_waits_for_a_lost_host_goes_on_when_its_replicas_have_moved() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.unconfirming.insert("sdw2".to_owned());
    let id = fleet.submit(expansion());
    fleet.lose_host("sdw2");
    fleet.run(Duration::from_secs(3));
    assert!(fleet.operation(id).waits[0].is_blocked);

    fleet.submit(mirror_move());
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Done));
}

#[test]
fn an_expansion_is_completed_whenever_the_coordinator_is_lost() {
    with_a_crash_after_each_record(&expansion(), |fleet| {
        fleet.settle();
        assert_eq!(fleet.config(2).members().count(), 2);
    });
}

#[test]
fn a_stop_is_completed_whenever_the_coordinator_is_lost() {
    with_a_crash_after_each_record(&Task::Stop, |fleet| {
        fleet.run(Duration::from_millis(500));
        assert!(fleet.fakes.keys().all(|dbid| !fleet.running(*dbid)));
    });
}

#[test]
fn a_host_is_maintained_whenever_the_coordinator_is_lost() {
    with_a_crash_after_each_record(&Task::StopHost("sdw1".to_owned()), |fleet| {
        assert!(!fleet.running(dbid_of(0, Primary)));
        assert!(!fleet.running(dbid_of(1, Mirror)));
        assert_eq!(fleet.failures_of(Task::StartHost("sdw1".to_owned())), "");
        assert_eq!([fleet.note(0), fleet.note(1)], ["ok", "ok"]);
        assert_eq!(fleet.primary(0), instance_of(0, Primary));
    });
}

#[test]
fn a_restarted_mirror_is_not_excluded_by_a_late_request_of_its_primary() {
    let mut fleet = Fleet::mirrored(1, 2);
    let before = fleet.config(0);
    let primary = fleet.fake(0, Primary).clone();
    assert_eq!(fleet.failures_of(Task::RollingRestart(vec![instance_of(0, Mirror)])), "");

    let new = crate::support::next(&before, |new| new.replicas[1].is_member = false);
    fleet.send_message(&primary, Message::CompareAndSwap { op: 1, expected: before.version, new });
    fleet.settle();
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_cancelled_move_keeps_the_old_mirror_and_removes_the_incomplete_one() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    let id = fleet.submit(mirror_move());
    fleet.run(Duration::from_secs(60));
    assert_eq!(replicas(&fleet).len(), 3);

    fleet.done(&Request::Cancel(id));
    fleet.grows = true;
    fleet.settle();
    assert_eq!(fleet.operation(id).outcome, Some(Outcome::Cancelled));
    assert_eq!(replicas(&fleet), [instance_of(0, Primary), instance_of(0, Mirror)]);
    assert!(fleet.denied(&Request::Cancel(id)).contains("not running"));
}

#[test]
fn a_move_that_is_cancelled_while_the_new_mirror_joins_leaves_a_mirror() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    let id = fleet.submit(mirror_move());
    fleet.run(Duration::from_secs(5));

    fleet.applies = false;
    fleet.grows = true;
    fleet.run(Duration::from_millis(200));
    assert!(!fleet.world.waiting.is_empty(), "the primary asks for the new mirror");

    fleet.begin(&Request::Cancel(id));
    fleet.applies = true;
    fleet.settle();
    assert_eq!(fleet.config(0).members().collect::<Vec<_>>(), [instance_of(0, Primary), NEW]);
}

#[test]
fn a_replacement_that_is_given_up_while_it_joins_leaves_a_mirror() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    fleet.submit(mirror_move());
    fleet.run(Duration::from_secs(5));

    // The removal is recorded, and then its step is decided while the primary's change waits.
    fleet.applies = false;
    let task = ReplicaPlan { removed: vec![NEW], ..ReplicaPlan::default() }.into();
    fleet.begin(&Request::Submit(task));
    fleet.grows = true;
    fleet.run(Duration::from_millis(200));
    fleet.applies = true;
    fleet.settle();

    assert_eq!(fleet.config(0).members().collect::<Vec<_>>(), [instance_of(0, Primary), NEW]);
}

#[test]
fn a_mirror_that_has_become_the_primary_during_its_move_is_kept() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    let id = fleet.submit(mirror_move());
    fleet.kill(dbid_of(0, Primary));
    fleet.settle();
    fleet.grows = true;
    assert!(fleet.finish(id).failures[0].contains("is primary"));
    assert_eq!(fleet.row(dbid_of(0, Mirror)).desired_state, DesiredState::Up);
}

#[test]
fn a_rolling_restart_ends_at_the_first_replica_that_does_not_come_back() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.fake(0, Mirror).fails = Some((ExitCause::Failed, "a bad release".to_owned()));
    let mirrors = Task::RollingRestart(vec![instance_of(0, Mirror), instance_of(1, Mirror)]);
    assert!(fleet.failures_of(mirrors).contains("is not recovered"));
    assert_eq!(fleet.fake(1, Mirror).starts, 1);
}

#[test]
fn repeated_recoveries_of_a_lost_host_are_one_operation_that_says_what_it_waits_for() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.lose_host("sdw2");
    fleet.settle();

    let ids: Vec<_> = (0..40).map(|_| fleet.submit(RECOVER)).collect();
    assert_eq!(fleet.operation(ids[38]).outcome, Some(Outcome::ContinuedAs(ids[39])));
    let [running] = &fleet.state().operations[..] else { panic!("not one") };

    assert!(running.waits[0].is_blocked);
    assert!(running.waits[0].text.contains("agent of sdw2"));
    fleet.restore_host("sdw2");
    assert_eq!(fleet.finish(ids[39]).outcome, Some(Outcome::Done));
}

#[test]
fn a_recovery_from_before_a_loss_was_accepted_leaves_the_old_primary_alone() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.kill(dbid_of(0, Mirror));
    fleet.settle();
    fleet.lose_host("sdw1");
    fleet.settle();

    let id = fleet.submit(RECOVER);
    fleet.settle();
    fleet.ask(&Request::Promote { shard: ShardId(0), loss: LossPolicy::AcceptedAndFenced });
    assert!(fleet.finish(id).failures[0].contains("data loss was accepted"));
    assert!(fleet.config(0).is_excluded(instance_of(0, Primary)));

    let start = Request::Submit(Task::StartHost("sdw1".to_owned()));
    assert!(fleet.denied(&start).contains("commits that its primary lacks"));
}

#[test]
fn a_move_keeps_the_old_mirror_if_the_new_one_was_promoted_with_a_loss() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    let id = fleet.submit(mirror_move());
    fleet.settle();
    fleet.lose_host("sdw1");
    fleet.lose_host("sdw2");
    fleet.run(Duration::from_secs(30));
    fleet.ask(&Request::Promote { shard: ShardId(0), loss: LossPolicy::AcceptedAndFenced });
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Failed));
    assert_eq!(fleet.row(dbid_of(0, Mirror)).desired_state, DesiredState::Up);
}

#[test]
fn a_replica_that_had_every_commit_is_not_rebuilt_by_a_recovery_that_still_waits() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.lose_host("sdw1");
    fleet.lose_host("sdw2");
    fleet.run(Duration::from_secs(30));
    fleet.submit(Task::Recover(RecoverMode::Full));
    fleet.restore_host("sdw1");
    fleet.run(Duration::from_secs(30));
    assert!(!fleet.config(0).is_member(instance_of(0, Mirror)));
    assert_eq!(fleet.row(dbid_of(0, Mirror)).desired_state, DesiredState::Up);
}

#[test]
fn a_stopped_mirror_is_started_again_if_its_primary_fails_while_it_is_in_sync() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    let id = fleet.submit(Task::StopHost("sdw2".to_owned()));
    fleet.kill(dbid_of(0, Primary));
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Failed));
    fleet.settle();
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn neither_a_start_nor_a_switchover_comes_true_when_a_host_returns_much_later() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.lose_host("sdw1");
    fleet.settle();
    fleet.submit(Task::StartHost("sdw1".to_owned()));
    fleet.run(Duration::from_secs(601));
    fleet.restore_host("sdw1");
    fleet.settle();
    assert_eq!((fleet.note(0), fleet.primary(0)), ("ok".to_owned(), instance_of(0, Mirror)));

    fleet.failures_of(Task::Stop);
    fleet.lose_host("sdw1");
    fleet.lose_host("sdw2");
    assert!(fleet.failures_of(Task::Start).contains("is not connected"));
}

#[test]
fn a_running_rebuild_is_restarted_only_for_another_rate() {
    let mut fleet = Fleet::mirrored(1, 2);
    let dbid = dbid_of(0, Mirror);
    fleet.kill(dbid);
    fleet.settle();
    fleet.grows = false;

    let mut recover = |mode, max_rate_bytes| {
        let recovered = vec![PlannedRecovery { instance: instance_of(0, Mirror), mode }];
        fleet.submit(ReplicaPlan { recovered, max_rate_bytes, ..ReplicaPlan::default() }.into());
        fleet.run(Duration::from_millis(200));
        fleet.fake(0, Mirror).process = ProcessState::Rebuilding { done_bytes: 1, total_bytes: 9 };
        fleet.status(&fleet.host_of(dbid));
        fleet.row(dbid)
    };

    let slow = recover(RecoverMode::Full, NonZeroU64::new(1000));
    assert_eq!(recover(RecoverMode::Full, NonZeroU64::new(1000)), slow);
    assert_eq!(recover(RecoverMode::Auto, None), slow);

    let fast = Instance { max_rate_bytes: NonZeroU64::new(9000), run: slow.run + 1, ..slow };
    assert_eq!(recover(RecoverMode::Auto, NonZeroU64::new(9000)), fast);
}

#[test]
fn the_stop_of_a_host_names_the_agent_that_it_waits_for() {
    let mut fleet = Fleet::mirrored(1, 2);
    let host = fleet.host_of(dbid_of(0, Mirror));
    fleet.hosts.insert(host.clone(), false);
    fleet.world.step(Input::AgentConnection { host: host.clone(), connected: false });

    let id = fleet.submit(Task::StopHost(host.clone()));
    fleet.run(Duration::from_secs(1));
    let waits = fleet.operation(id).waits;
    assert!(waits[0].is_blocked, "{waits:?}");
    assert!(waits[0].text.contains("the agent of"), "{waits:?}");

    fleet.restore_host(&host);
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Done));
}

#[test]
fn a_replica_that_is_to_be_rebuilt_does_not_rejoin_with_its_old_data() {
    let mut fleet = Fleet::mirrored(1, 2);
    let dbid = dbid_of(0, Mirror);
    fleet.kill(dbid);
    fleet.settle();

    let host = fleet.host_of(dbid);
    fleet.fake(0, Mirror).process = ProcessState::Running { pid: 7 };
    fleet.status(&host);

    // The agent stays connected, but is slow to carry out its orders.
    fleet.hosts.insert(host.clone(), false);
    let id = fleet.submit(Task::Recover(RecoverMode::Full));
    fleet.run(Duration::from_secs(1));
    assert!(!fleet.config(0).is_member(instance_of(0, Mirror)));

    fleet.world.step(Input::AgentConnection { host: host.clone(), connected: false });
    fleet.run(Duration::from_secs(1));
    assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)), "without its agent");

    fleet.restore_host(&host);
    assert_eq!(fleet.finish(id).outcome, Some(Outcome::Done));
    assert!(fleet.orders.iter().any(|(_, wanted, _)| matches!(wanted, DesiredState::Rebuild(_))));
}

#[test]
fn a_recovery_finishes_when_both_replicas_of_a_shard_are_ready_at_the_same_moment() {
    let mut fleet = Fleet::mirrored(1, 2);
    let dbid = dbid_of(0, Mirror);
    fleet.kill(dbid);
    fleet.settle();

    let mirror = fleet.fake(0, Mirror);
    mirror.process = ProcessState::Running { pid: mirror.starts };
    mirror.silent = true;
    mirror.connects = false;
    fleet.status(&fleet.host_of(dbid));

    let recovered = [Primary, Mirror]
        .map(|role| PlannedRecovery { instance: instance_of(0, role), mode: RecoverMode::Auto });
    let recovered = recovered.to_vec();
    let hung = vec![instance_of(0, Mirror)];

    // The primary is heard and the mirror restarts while the catalog records the first step.
    fleet.applies = false;
    fleet.begin(&Request::Submit(ReplicaPlan { recovered, hung, ..ReplicaPlan::default() }.into()));

    for _ in 0..10 {
        fleet.run(Duration::from_millis(500));
        fleet.world.apply_waiting();
    }

    let mirror = fleet.fake(0, Mirror);
    mirror.silent = false;
    mirror.connects = true;
    fleet.applies = true;
    assert_eq!(fleet.finish(OperationId(1)).outcome, Some(Outcome::Done));
}

#[test]
fn a_mirror_that_is_promoted_during_its_move_is_still_replaced_when_it_fails() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    fleet.begin(&Request::Submit(mirror_move()));
    fleet.settle();

    fleet.kill(dbid_of(0, Primary));
    fleet.settle();
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));

    fleet.grows = true;
    fleet.run(Duration::from_secs(5));
    fleet.lose_host("sdw2");
    fleet.settle();
    assert_eq!(fleet.primary(0), NEW);
}

#[test]
fn a_replica_that_is_added_while_its_host_is_renamed_gets_the_new_address() {
    for records_before in 0..6 {
        let mut fleet = Fleet::mirrored(2, 2);
        fleet.append(Change::PutHost(host("sdw3")));
        let rows = [(Dbid(100), Instance { instance: NEW, ..row(0, Mirror, "sdw3") })].into();
        let hosts = vec![Host { addresses: vec!["renamed".to_owned()], ..host("sdw3") }];

        fleet.applies = false;
        fleet.begin(&addition(vec![host("sdw3")], rows));
        for _ in 0..records_before {
            fleet.world.apply_waiting();
            fleet.run(Duration::from_millis(50));
        }

        fleet.begin(&Request::Readdress { hosts });
        fleet.applies = true;
        fleet.run(Duration::from_secs(1));

        let addresses = fleet.row(Dbid(100)).addresses;
        assert!(addresses[0].starts_with("renamed:"), "{records_before}: {addresses:?}");
        assert_eq!(fleet.config(0).replica(NEW).unwrap().addresses, addresses);
    }
}
