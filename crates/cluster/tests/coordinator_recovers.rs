//! Tests of recovering excluded replicas, and of adding and removing replicas, including the
//! standby.

use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, PlannedRecovery, RecoverMode, ReplicaPlan, Request, Task,
};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{
    Action, AgentRequest, AgentResponse, CATALOG, Change, Dbid, DesiredState, ExitCause, Input,
    ProcessState, Rebuild,
};
use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{DurableMark, InstanceId, ShardId};
use proptest::prelude::*;

use crate::support::fleet::{Fleet, STANDBY, catalog_row, dbid_of, host, instance_of, row};
use crate::support::operations::{addition, removal};
use crate::support::{COORDINATOR, next};

const REPAIR_FIRST: DesiredState = DesiredState::Rebuild(Rebuild::RepairFirst);
const FULL: DesiredState = DesiredState::Rebuild(Rebuild::Full);

fn recover_request(mode: RecoverMode) -> Request {
    Request::Submit(Task::Recover(mode))
}

/// A pair whose mirror was killed and excluded.
fn with_excluded_mirror() -> Fleet {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));
    assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)));
    fleet
}

fn orders_of(fleet: &Fleet, dbid: Dbid) -> Vec<DesiredState> {
    fleet
        .orders
        .iter()
        .filter(|(ordered, ..)| *ordered == dbid)
        .map(|(_, wanted, _)| *wanted)
        .collect()
}

#[test]
fn an_excluded_replica_stays_out_until_it_is_recovered() {
    let mut fleet = with_excluded_mirror();
    fleet.run(Duration::from_secs(60));
    assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)));
    assert_eq!(fleet.fake(0, Mirror).starts, 1);

    let others = [dbid_of(0, Primary), dbid_of(1, Primary), dbid_of(1, Mirror)];
    let before = others.map(|dbid| fleet.row(dbid).run);
    let text = fleet.done(&recover_request(RecoverMode::Auto));
    assert!(text == "recover dbid 11", "{text}");

    fleet.run(Duration::from_secs(2));
    assert_eq!((fleet.note(0), fleet.fake(0, Mirror).starts), ("ok".to_owned(), 2));
    let after = others.map(|dbid| fleet.row(dbid).run);
    assert_eq!(before, after, "no other instance is restarted");
    assert!(fleet.done(&recover_request(RecoverMode::Auto)).contains("nothing has to be done"));
}

#[test]
fn the_remaining_retention_time_follows_the_slot_budget_and_the_disk() {
    let mut fleet = with_excluded_mirror();
    let left = |fleet: &mut Fleet| {
        for _ in 0..20 {
            fleet.fake(0, Primary).durable += 10 << 20;
            fleet.run(Duration::from_secs(1));
        }

        let shard = fleet.state().shards.into_iter().find(|state| state.shard == ShardId(0));
        let replicas = shard.unwrap().replicas;
        assert_eq!(replicas.iter().find(|replica| replica.in_sync).unwrap().slot_left_ms, None);
        replicas.iter().find(|replica| !replica.in_sync).unwrap().slot_left_ms.unwrap() / 1_000
    };

    // 64 GiB at 10 MiB/s.
    let budget = left(&mut fleet);
    assert!((6_000..7_200).contains(&budget), "{budget} s");

    // 300 MiB above the reserve.
    fleet.fake(0, Primary).free_mib = Some(1_324);
    let room = left(&mut fleet);
    assert!((28..=33).contains(&room), "{room} s");

    fleet.fake(0, Primary).free_mib = Some(7);
    assert_eq!(left(&mut fleet), 0);
}

#[test]
fn a_running_excluded_replica_is_readmitted_without_a_restart() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Mirror).silent = true;
    fleet.run(Duration::from_secs(2));
    fleet.fake(0, Mirror).silent = false;
    assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)));

    let text = fleet.done(&recover_request(RecoverMode::Auto));
    assert!(text == "recover dbid 11", "{text}");
    fleet.run(Duration::from_secs(2));
    assert_eq!((fleet.note(0), fleet.fake(0, Mirror).starts), ("ok".to_owned(), 1));
}

#[test]
fn recovery_includes_in_sync_replicas_on_disconnected_hosts() {
    // Both hosts of a pair were back, but their agents not yet connected, when an administrator
    // asked for a recovery. The coordinator took in-sync replicas without a process for starting
    // ones. It reported success, and both stayed down.
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.lose_host("sdw1");
    fleet.lose_host("sdw2");
    fleet.run(Duration::from_secs(30));
    assert!(fleet.note(0).starts_with("double fault"), "{}", fleet.note(0));

    let text = fleet.done(&recover_request(RecoverMode::Auto));
    assert!(text == "recover dbid 10, 11", "{text}");
    fleet.restore_host("sdw1");
    fleet.restore_host("sdw2");
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.note(0), "ok");
    assert!(fleet.running(dbid_of(0, Primary)));
    assert!(fleet.running(dbid_of(0, Mirror)));
}

#[test]
fn recovery_is_refused_while_the_cluster_is_down() {
    let mut fleet = with_excluded_mirror();
    fleet.ask(&Request::Submit(Task::Stop));
    fleet.run(Duration::from_secs(2));
    let before = fleet.row(dbid_of(0, Mirror)).run;
    let text = fleet.denied(&recover_request(RecoverMode::Auto));
    assert!(text.contains("`outrigger start` brings it up"), "{text}");
    assert_eq!(fleet.row(dbid_of(0, Mirror)).run, before);
}

#[test]
fn a_repeated_rebuild_request_starts_one_rebuild() {
    let mut fleet = with_excluded_mirror();
    fleet.grows = false;
    for _ in 0..3 {
        fleet.done(&recover_request(RecoverMode::Full));
        fleet.fake(0, Mirror).process = ProcessState::Rebuilding { done_bytes: 1, total_bytes: 2 };
        fleet.status("sdw2");
    }

    fleet.done(&recover_request(RecoverMode::Auto));
    assert_eq!(fleet.fake(0, Mirror).starts, 2);
    assert_eq!(fleet.row(dbid_of(0, Mirror)).desired_state, FULL);
}

/// Its agent may be starting the killed process again, which would join with the old data.
#[test]
fn a_killed_replica_is_ordered_down_before_it_is_readmitted_for_a_rebuild() {
    let mut fleet = with_excluded_mirror();
    fleet.done(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(3));

    let orders = orders_of(&fleet, dbid_of(0, Mirror));
    assert!(orders.windows(2).any(|pair| pair == [DesiredState::Down, FULL]), "{orders:?}");
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_replica_that_came_in_sync_meanwhile_is_not_rebuilt() {
    // The rebuild follows the change in the log that brings the replica in sync.
    let mut fleet = with_excluded_mirror();
    fleet.grows = false;
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(1));
    fleet.applies = false;
    fleet.grows = true;
    fleet.run(Duration::from_millis(50));
    assert!(!fleet.world.waiting.is_empty(), "it is about to come in sync");

    fleet.begin(&recover_request(RecoverMode::Full));
    fleet.applies = true;
    fleet.run(Duration::from_secs(1));
    assert_eq!(fleet.note(0), "ok");
    assert!(!orders_of(&fleet, dbid_of(0, Mirror)).contains(&FULL));
}

#[test]
fn failed_recoveries_escalate_to_a_full_rebuild_and_then_to_an_administrator() {
    let mut fleet = with_excluded_mirror();
    fleet.fake(0, Mirror).fails =
        Some((ExitCause::Failed, "exit code 2: the log has a gap".to_owned()));
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(120));

    let dbid = dbid_of(0, Mirror);
    let asked = orders_of(&fleet, dbid);
    assert!(
        asked.ends_with(&[DesiredState::Up, REPAIR_FIRST, FULL, FULL, FULL, DesiredState::Down]),
        "{asked:?}"
    );
    assert_eq!(fleet.history("could not be rebuilt in 3 attempts"), 1);
    assert!(fleet.config(0).is_excluded(instance_of(0, Mirror)));

    let starts = fleet.fake(0, Mirror).starts;

    // Neither the rejoin policy nor a new coordinator restarts it.
    fleet.done(&Request::Set { key: "auto_rejoin".to_owned(), value: 0 });
    fleet.restart(4);
    fleet.run(Duration::from_secs(120));
    assert_eq!(fleet.fake(0, Mirror).starts, starts);

    fleet.fake(0, Mirror).fails = None;
    fleet.done(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_rebuild_waits_for_its_primary_and_keeps_its_mode() {
    let mut fleet = with_excluded_mirror();
    let dbid = dbid_of(0, Mirror);
    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_secs(5));

    let reason = "sdw1:6000: no greeting within 3 s".to_owned();
    fleet.fake(0, Mirror).fails = Some((ExitCause::SourceUnavailable, reason.clone()));
    fleet.done(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(45));
    assert_eq!(fleet.fake(0, Mirror).starts, 2, "no base backup was available");

    let state = fleet.state();
    let seen = state
        .instances
        .iter()
        .find(|instance| instance.dbid == dbid)
        .map(|instance| instance.health_text.clone());
    assert_eq!(seen, Some(format!("waiting: {reason}")));

    fleet.fake(0, Mirror).fails = None;
    fleet.fake(0, Primary).silent = false;
    fleet.run(Duration::from_secs(5));
    assert_eq!(fleet.note(0), "ok");

    let mut rebuilds = orders_of(&fleet, dbid);
    rebuilds.retain(|wanted| matches!(wanted, DesiredState::Rebuild(_)));
    assert_eq!(rebuilds, [FULL, FULL]);
}

/// Recovers a mirror that fails on its own data, and whose further processes exit with `cause`.
fn recover_until_repair_exits(fleet: &mut Fleet, cause: ExitCause, text: &str) {
    fleet.fake(0, Mirror).fails = Some((cause, text.to_owned()));
    fleet.fake(0, Mirror).fails_once = Some((ExitCause::Failed, "exit code 2".to_owned()));
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(1));
    assert!(orders_of(fleet, dbid_of(0, Mirror)).contains(&REPAIR_FIRST));
}

#[test]
fn a_rebuild_without_a_base_backup_is_retried_forever() {
    let mut fleet = with_excluded_mirror();
    recover_until_repair_exits(
        &mut fleet,
        ExitCause::SourceUnavailable,
        "sdw1:6000: no greeting within 3 s",
    );
    fleet.run(Duration::from_secs(120));
    assert!(!fleet.config(0).is_excluded(instance_of(0, Mirror)));
    assert!(!orders_of(&fleet, dbid_of(0, Mirror)).contains(&FULL));

    fleet.fake(0, Mirror).fails = None;
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_rebuild_with_an_unknown_result_is_repeated_in_the_same_mode() {
    // The agent was killed, and restarted before the rebuild ended on its closed output.
    let mut fleet = with_excluded_mirror();
    recover_until_repair_exits(&mut fleet, ExitCause::Unobserved, "ended");
    fleet.run(Duration::from_secs(1));
    fleet.fake(0, Mirror).fails = None;
    fleet.run(Duration::from_secs(10));
    assert_eq!(fleet.note(0), "ok");
    assert!(!orders_of(&fleet, dbid_of(0, Mirror)).contains(&FULL));
}

#[test]
fn restarts_of_a_repeatedly_killed_replica_back_off() {
    let mut fleet = with_excluded_mirror();
    fleet.fake(0, Mirror).fails = Some((ExitCause::Interrupted, "signal 9".to_owned()));
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(10));

    let soon = fleet.fake(0, Mirror).starts;
    assert!((4..=8).contains(&soon), "{soon}");
    fleet.run(Duration::from_secs(600));

    let late = fleet.fake(0, Mirror).starts - soon;
    assert!((8..=20).contains(&late), "{late}: once a minute");
    assert!(
        !orders_of(&fleet, dbid_of(0, Mirror)).contains(&REPAIR_FIRST),
        "its data is not the cause"
    );

    fleet.fake(0, Mirror).fails = None;
    fleet.run(Duration::from_secs(70));
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_replica_that_is_excluded_again_is_not_restarted() {
    let mut fleet = with_excluded_mirror();
    fleet.fake(0, Mirror).fails = Some((ExitCause::Interrupted, "signal 9".to_owned()));
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(3));

    let config = fleet.config(0);
    let new = next(&config, |new| new.replicas[1].excluded = true);
    fleet.change(0, &config, new);
    fleet.run(Duration::from_secs(1));

    let starts = fleet.fake(0, Mirror).starts;
    fleet.run(Duration::from_secs(120));
    assert_eq!(fleet.fake(0, Mirror).starts, starts);
}

#[test]
fn the_rejoin_policy_readmits_replicas_at_once_or_after_a_delay() {
    for (millis, early) in [(0_u64, true), (30_000, false)] {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.done(&Request::Set { key: "auto_rejoin".to_owned(), value: millis });
        fleet.kill(dbid_of(0, Mirror));
        fleet.run(Duration::from_secs(5));
        assert_eq!(fleet.note(0) == "ok", early, "{millis}: {}", fleet.note(0));

        fleet.run(Duration::from_millis(millis));
        assert_eq!(fleet.note(0), "ok");
        assert_eq!(fleet.fake(0, Mirror).starts, 2, "started once");
        assert!(fleet.row(dbid_of(0, Mirror)).run <= 3);
    }
}

#[test]
fn the_recovery_of_any_replica_readmits_a_returned_host_without_instances() {
    let mut fleet = with_excluded_mirror();
    fleet.unconfirming.insert("empty".to_owned());
    fleet.append(Change::PutHost(host("empty")));
    let denial = Denial { reason: DenialReason::Superseded, text: "it was lost".to_owned() };
    let response = AgentResponse::Denied(denial);
    fleet.world.step(Input::AgentResponse { host: "empty".to_owned(), response });

    let recovered =
        vec![PlannedRecovery { instance: instance_of(0, Mirror), mode: RecoverMode::Auto }];
    fleet.submit(ReplicaPlan { recovered, ..ReplicaPlan::default() }.into());
    assert!(fleet.world.out.iter().any(|action| matches!(
        action,
        Action::AskAgent { host, request: AgentRequest::Readmit { .. } } if host == "empty"
    )));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// For any configuration, process state and request: an in-sync replica is never rebuilt.
    #[test]
    fn an_in_sync_replica_is_never_rebuilt(
        primary in 0..2_usize,
        in_sync in prop::array::uniform2(any::<bool>()),
        held in prop::array::uniform2(any::<bool>()),
        ended in prop::array::uniform2(0..4_u8),
        modes in prop::collection::vec(0..2_u8, 1..4),
    ) {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.grows = false;
        fleet.shrinks = false;

        let config = fleet.config(0);
        let replicas: Vec<ReplicaInfo> = config.replicas.iter().enumerate().map(|(at, replica)| {
            let in_sync = in_sync[at] || at == primary;
            ReplicaInfo { is_member: in_sync, excluded: held[at] && !in_sync, ..replica.clone() }
        }).collect();
        let dbids = [dbid_of(0, Primary), dbid_of(0, Mirror)];
        let instance = config.replicas[primary].instance;
        fleet.force_config(0, ShardConfig { primary: instance, replicas, ..config });

        for (at, how) in ended.iter().enumerate() {
            let fake = fleet.fakes.get_mut(&dbids[at]).unwrap();
            match how {
                1 => fake.fails = Some((ExitCause::Failed, "exit code 2".to_owned())),
                2 => fake.fails = Some((ExitCause::Interrupted, "signal 9".to_owned())),
                _ => {}
            }
            if *how != 0 {
                fleet.kill(dbids[at]);
            }
        }

        for mode in modes {
            let all = [RecoverMode::Auto, RecoverMode::Full];
            let mode = all[usize::from(mode)];
            fleet.ask(&recover_request(mode));
            fleet.run(Duration::from_secs(3));
        }

        // The in-sync set does not change, so these replicas are in sync all the time.
        for (at, dbid) in dbids.iter().enumerate() {
            if in_sync[at] || at == primary {
                let asked = orders_of(&fleet, *dbid);
                let is_rebuild = |wanted| matches!(wanted, &DesiredState::Rebuild(_));
                prop_assert!(!asked.iter().any(is_rebuild), "{asked:?}");
            }
        }
    }
}

/// Returns a shard that keeps its mirror in the set, and whose mirror has exited.
fn strict_pair_without_its_mirror() -> Fleet {
    let mut fleet = Fleet::mirrored(1, 2);
    let config = fleet.config(0);
    let strict = next(&config, |new| new.min_in_sync = MinInSync::Two);
    fleet.change(0, &config, strict);

    fleet.kill(dbid_of(0, Mirror));
    fleet.settle();
    fleet.orders.clear();
    fleet
}

#[test]
fn the_mirror_of_a_strict_pair_is_rebuilt_on_request_without_leaving_the_set() {
    let mut fleet = strict_pair_without_its_mirror();
    fleet.ask(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(5));

    let mirror = dbid_of(0, Mirror);
    assert_eq!(orders_of(&fleet, mirror)[0], DesiredState::Rebuild(Rebuild::Full));
    assert_eq!(fleet.row(mirror).desired_state, DesiredState::Up);
    assert!(fleet.config(0).is_member(instance_of(0, Mirror)));
}

#[test]
fn a_member_whose_source_dies_is_started_instead_of_rebuilt() {
    let mut fleet = strict_pair_without_its_mirror();
    let mirror = dbid_of(0, Mirror);
    let host = fleet.host_of(mirror);
    fleet.lose_host(&host);
    fleet.ask(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(1));
    assert_eq!(fleet.row(mirror).desired_state, DesiredState::Rebuild(Rebuild::Full));

    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    fleet.restore_host(&host);
    fleet.run(Duration::from_secs(5));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert_eq!(orders_of(&fleet, mirror), [DesiredState::Up]);
}

fn third_replica() -> (Dbid, outrigger_cluster::internals::Instance) {
    let mut third = row(0, Mirror, "sdw3");
    third.instance = InstanceId(0x3333);
    third.data_dir = "/data/third".to_owned();
    (Dbid(100), third)
}

#[test]
fn a_moved_mirror_takes_the_place_of_the_old_one_before_that_is_removed() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.add(&[third_replica()]);
    fleet.run(Duration::from_secs(3));
    let members: Vec<_> = fleet.config(0).members().collect();
    assert_eq!(members, [instance_of(0, Primary), third_replica().1.instance]);

    let mut fourth = third_replica();
    fourth.0 = Dbid(101);
    fourth.1.instance = InstanceId(0x4444);
    fourth.1.host = "sdw4".to_owned();

    let rows = vec![fourth];
    let text = fleet.denied(&addition(vec![host("sdw4")], rows));
    assert!(text.contains("more than 3 replicas"), "{text}");
    assert!(fleet.orders.iter().all(|(dbid, ..)| *dbid != Dbid(101)));

    let dbid = dbid_of(0, Mirror);
    fleet.orders.clear();
    fleet.done(&removal(instance_of(0, Mirror)));
    fleet.run(Duration::from_secs(4));
    assert_eq!(orders_of(&fleet, dbid).last(), Some(&DesiredState::Removed));
    assert!(fleet.config(0).replicas.iter().all(|replica| replica.kind == ReplicaKind::Full));
    assert_eq!(fleet.config(0).replicas.len(), 2);
    assert!(
        fleet.state().instances.iter().all(|instance| instance.dbid != dbid),
        "its row is gone"
    );
    assert_eq!(fleet.history("removed, was for contentid 0"), 1);
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn the_replacement_of_a_lost_primary_takes_over_its_role() {
    // `recover -p` had replaced a primary whose host was lost. `recover -r` then waited for the
    // lost instance, whose row stays until its host is back.
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.lose_host("sdw1");
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));

    let (dbid, mut third) = third_replica();
    third.preferred_role = Primary;
    let third = (dbid, third);
    fleet.add(std::slice::from_ref(&third));
    fleet.run(Duration::from_secs(3));
    fleet.done(&removal(instance_of(0, Primary)));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.row(dbid_of(0, Primary)).desired_state, DesiredState::Removed);

    fleet.done(&Request::Submit(Task::Rebalance));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), third.1.instance);
}

#[test]
fn a_replica_that_waits_for_its_removal_is_not_recovered() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.add(&[third_replica()]);
    fleet.run(Duration::from_secs(3));
    fleet.lose_host("sdw2");
    fleet.run(Duration::from_secs(2));
    fleet.done(&removal(instance_of(0, Mirror)));
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(2));
    assert_eq!(fleet.config(0).replicas.len(), 2);
    assert_eq!(
        fleet.row(dbid_of(0, Mirror)).desired_state,
        DesiredState::Removed,
        "until its host is back"
    );

    fleet.restore_host("sdw2");
    fleet.run(Duration::from_secs(2));
    assert!(fleet.state().instances.iter().all(|instance| instance.dbid != dbid_of(0, Mirror)));
}

#[test]
fn replicas_that_cannot_be_added_or_removed_are_refused() {
    let mut fleet = Fleet::mirrored(2, 2);
    let before = fleet.world.catalog.read(Clone::clone);
    let text = fleet.denied(&removal(instance_of(0, Primary)));
    assert!(text.contains("is primary"), "{text}");
    assert!(fleet.denied(&removal(InstanceId(77))).contains("no instance"));

    let on = |host: &str| {
        let (dbid, mut row) = third_replica();
        row.host = host.to_owned();
        vec![(dbid, row)]
    };

    let mut add = |rows| fleet.denied(&addition(Vec::new(), rows));
    assert!(add(on("sdw1")).contains("already has a replica on host sdw1"));
    assert!(add(on("sdw9")).contains("no host"));

    let (_, third) = third_replica();
    assert!(add(vec![(dbid_of(0, Mirror), third)]).contains("already"));
    assert_eq!(fleet.world.catalog.read(Clone::clone), before);
}

#[test]
fn mirrors_are_added_to_an_unmirrored_cluster() {
    let mut fleet = Fleet::unmirrored(4, 4);
    let rows: Vec<_> = (0..4)
        .map(|shard| {
            (
                dbid_of(shard, Mirror),
                row(shard, Mirror, ["sdw2", "sdw3", "sdw4", "sdw1"][shard as usize]),
            )
        })
        .collect();
    fleet.done(&addition(Vec::new(), rows));
    fleet.run(Duration::from_secs(3));
    assert!((0..4).all(|shard| fleet.note(shard) == "ok"));
    assert!((0..4).all(|shard| fleet.config(shard).members().count() == 2));
}

// The standby.

fn add_standby_request(host_name: &str) -> Request {
    let mut row = catalog_row(STANDBY, host_name);
    row.desired_state = DesiredState::New;
    addition(vec![host(host_name)], vec![(Dbid(2), row)])
}

/// The voters record the proposed configuration.
fn record_own_config(fleet: &mut Fleet) {
    let (_, config) = fleet.swaps.last().cloned().unwrap();
    fleet.world.step(Input::CatalogConfig { config });
    fleet.carry_out();
}

#[test]
fn a_standby_is_added_through_the_voters_and_removed_again() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.done(&add_standby_request("smdw"));
    fleet.run(Duration::from_millis(100));

    let (seen, new) = fleet.swaps.last().cloned().unwrap();
    assert_eq!((seen.0, new.version.0), (1, 2));
    let replica = new.replica(STANDBY).unwrap();
    assert_eq!((replica.is_member, &replica.addresses[..]), (false, &["smdw:5432".to_owned()][..]));

    let asked = fleet.swaps.len();
    fleet.run(Duration::from_millis(1_200));
    assert_eq!(fleet.swaps.len(), asked + 2, "proposed again until it is recorded");

    record_own_config(&mut fleet);
    let asked = fleet.swaps.len();
    fleet.run(Duration::from_secs(2));
    assert_eq!(fleet.swaps.len(), asked);
    assert_eq!(orders_of(&fleet, Dbid(2)), [DesiredState::New]);

    let config = fleet.state().shards[0].clone();
    assert_eq!((config.shard, config.replicas.len()), (CATALOG, 2));

    // It comes in sync, and only has to run from now on.
    let own = next(&fleet.swaps.last().unwrap().1.clone(), |new| new.replicas[1].is_member = true);
    fleet.world.step(Input::CatalogConfig { config: own.clone() });
    fleet.run(Duration::from_secs(1));
    assert_eq!(fleet.row(Dbid(2)).desired_state, DesiredState::Up);
    assert_eq!(fleet.fakes[&Dbid(2)].starts, 1);

    // Its removal: stop it, take it out of the in-sync set and the configuration, then remove its
    // data and its row.
    fleet.done(&removal(STANDBY));
    fleet.run(Duration::from_secs(1));
    assert_eq!(orders_of(&fleet, Dbid(2)).last(), Some(&DesiredState::Down));
    assert_eq!(fleet.swaps.len(), asked, "no proposal before it has left the in-sync set");

    let own = next(&own, |new| new.replicas[1].is_member = false);
    fleet.world.step(Input::CatalogConfig { config: own });
    fleet.run(Duration::from_millis(100));
    assert!(fleet.swaps.last().unwrap().1.replica(STANDBY).is_none());

    record_own_config(&mut fleet);
    fleet.run(Duration::from_secs(2));
    assert_eq!(orders_of(&fleet, Dbid(2)).last(), Some(&DesiredState::Removed));
    assert!(fleet.state().instances.iter().all(|instance| instance.dbid != Dbid(2)));
}

/// The standby is in sync. Also returns the configuration of the catalog.
fn with_standby() -> (Fleet, ShardConfig) {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.done(&add_standby_request("smdw"));
    fleet.run(Duration::from_millis(100));
    record_own_config(&mut fleet);
    fleet.run(Duration::from_secs(1));

    let own = next(&fleet.swaps.last().unwrap().1.clone(), |new| new.replicas[1].is_member = true);
    fleet.world.step(Input::CatalogConfig { config: own.clone() });
    fleet.run(Duration::from_secs(1));
    (fleet, own)
}

#[test]
fn a_switchover_to_the_standby_is_answered_before_the_standby_can_act_on_it() {
    let (mut fleet, _) = with_standby();
    fleet.applies = false;
    let op = fleet.begin(&Request::Submit(Task::Switchover(CATALOG)));
    let answer = (0..20).find_map(|_| {
        fleet.run(Duration::from_millis(50));
        fleet.world.apply_waiting();
        fleet.world.answer(op)
    });
    let Some(Answer::Submitted(id)) = answer else { panic!("{answer:?}") };
    assert!(!fleet.operation(id).step.is_some_and(|step| step.starts_with("switching over")));

    fleet.applies = true;
    fleet.run(Duration::from_secs(1));
    assert!(fleet.operation(id).step.is_some_and(|step| step.starts_with("switching over")));
}

/// The standby was in sync, and its host is lost.
fn with_lost_standby() -> Fleet {
    let (mut fleet, own) = with_standby();
    fleet.lose_host("smdw");

    let own = next(&own, |new| new.replicas[1].is_member = false);
    fleet.world.step(Input::CatalogConfig { config: own });
    fleet.run(Duration::from_secs(1));
    fleet
}

#[test]
fn a_new_standby_is_created_while_the_host_of_the_old_one_is_lost() {
    // The row of a removed standby stays until its host has removed the data. A host that never
    // returned kept the cluster from ever getting another standby.
    let mut fleet = with_lost_standby();
    let other = || {
        let mut row = catalog_row(InstanceId(0xC2), "sdw1");
        row.desired_state = DesiredState::New;
        addition(Vec::new(), vec![(Dbid(3), row)])
    };
    assert!(fleet.denied(&other()).contains("there is a standby already, on host smdw"));

    fleet.done(&removal(STANDBY));

    // The configuration still names the old standby.
    assert!(fleet.denied(&other()).contains("there is a standby already, on host smdw"));
    fleet.run(Duration::from_secs(1));
    record_own_config(&mut fleet);
    fleet.done(&other());
    fleet.run(Duration::from_secs(1));
    assert!(fleet.swaps.last().unwrap().1.replica(InstanceId(0xC2)).is_some());

    record_own_config(&mut fleet);

    // The lost host is back, and removes its data.
    fleet.restore_host("smdw");
    fleet.run(Duration::from_secs(2));
    assert!(fleet.state().instances.iter().all(|instance| instance.dbid != Dbid(2)));
}

#[test]
fn a_manually_started_standby_is_removed_when_its_host_returns() {
    // `outrigger start --agent` had used a run number that the coordinator never saw. The order to
    // remove the data had the same number and was ignored, so the old coordinator's data stayed
    // forever.
    let mut fleet = with_lost_standby();
    fleet.done(&removal(STANDBY));
    fleet.run(Duration::from_secs(1));
    record_own_config(&mut fleet);

    let run = fleet.row(Dbid(2)).run;
    let fake = fleet.fakes.get_mut(&Dbid(2)).unwrap();
    fake.run = run + 3;
    fake.done = run + 3;
    fleet.restore_host("smdw");
    fleet.run(Duration::from_secs(3));
    assert_eq!(orders_of(&fleet, Dbid(2)).last(), Some(&DesiredState::Removed));
    assert!(fleet.state().instances.iter().all(|instance| instance.dbid != Dbid(2)));
}

#[test]
fn an_invalid_standby_is_refused() {
    let mut fleet = Fleet::mirrored(2, 2);
    assert!(fleet.denied(&add_standby_request("cdw")).contains("has the coordinator"));
    let mut other_port = catalog_row(STANDBY, "sdw1");
    other_port.desired_state = DesiredState::New;
    other_port.addresses = vec!["sdw1:9999".to_owned()];

    let rows = vec![(Dbid(2), other_port)];
    let text = fleet.denied(&addition(Vec::new(), rows));
    assert!(text.contains("port 5432"), "{text}");

    fleet.done(&add_standby_request("smdw"));
    let mut second = catalog_row(InstanceId(0xC2), "sdw1");
    second.desired_state = DesiredState::New;

    let rows = vec![(Dbid(3), second)];
    let text = fleet.denied(&addition(Vec::new(), rows));
    assert!(text.contains("there is a standby already, on host smdw"), "{text}");
    assert!(fleet.denied(&removal(COORDINATOR)).contains("is primary"));
}

#[test]
fn a_new_coordinator_continues_adding_a_standby() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.done(&add_standby_request("smdw"));
    fleet.swaps.clear();
    fleet.restart(4);
    fleet.run(Duration::from_secs(1));
    assert!(fleet.swaps.last().unwrap().1.replica(STANDBY).is_some());

    let floor = DurableMark::NONE;
    assert_eq!(fleet.swaps.last().unwrap().1.replica(STANDBY).unwrap().durable, floor);
    assert_eq!(ShardId(-1), CATALOG);
}

/// Reports that the store of a mirror is corrupt, and asks for its rebuild.
fn recover_corrupt_mirror(fleet: &mut Fleet) -> outrigger_cluster::internals::admin::OperationId {
    let call = outrigger_replica::StoreCall::Verify;
    let fault =
        outrigger_cluster::internals::StoreFaultSummary { call, calls_for_switchover: true };
    fleet.fake(0, Mirror).store_fault = Some(fault);
    fleet.settle();
    fleet.orders.clear();

    let recovered =
        vec![PlannedRecovery { instance: instance_of(0, Mirror), mode: RecoverMode::Full }];
    fleet.submit(ReplicaPlan { recovered, ..Default::default() }.into())
}

fn has_ordered_a_rebuild(fleet: &Fleet) -> bool {
    fleet.orders.iter().any(|(_, order, _)| matches!(order, DesiredState::Rebuild(_)))
}

#[test]
fn a_corrupt_mirror_that_is_in_sync_is_rebuilt_on_request() {
    for min_in_sync in [MinInSync::One, MinInSync::Two] {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.shrinks = min_in_sync == MinInSync::One;
        let config = fleet.config(0);
        fleet.change(0, &config, next(&config, |new| new.min_in_sync = min_in_sync));

        let operation = recover_corrupt_mirror(&mut fleet);
        assert!(fleet.finish(operation).failures.is_empty());
        assert!(has_ordered_a_rebuild(&fleet), "{min_in_sync:?}");
    }
}

#[test]
fn a_corrupt_mirror_keeps_its_files_if_the_primary_fails_before_it_has_left_the_set() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    let operation = recover_corrupt_mirror(&mut fleet);
    fleet.settle();
    assert!(!fleet.running(dbid_of(0, Mirror)));

    fleet.lose_host(&fleet.host_of(dbid_of(0, Primary)));
    assert!(!fleet.finish(operation).failures.is_empty());
    fleet.settle();
    assert!(!has_ordered_a_rebuild(&fleet));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_corrupt_mirror_keeps_its_files_if_the_primary_turns_out_to_be_corrupt_too() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    let operation = recover_corrupt_mirror(&mut fleet);
    let fault = fleet.fake(0, Mirror).store_fault;
    fleet.settle();
    assert!(!fleet.running(dbid_of(0, Mirror)));

    fleet.fake(0, Primary).store_fault = fault;
    assert!(!fleet.finish(operation).failures.is_empty());
    fleet.settle();
    assert!(!has_ordered_a_rebuild(&fleet));
    assert!(fleet.running(dbid_of(0, Mirror)));
}

#[test]
fn a_recovery_fails_if_the_member_returns_with_its_old_files_because_its_source_has_died() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    let config = fleet.config(0);
    fleet.change(0, &config, next(&config, |new| new.min_in_sync = MinInSync::Two));
    let dbid = dbid_of(0, Mirror);

    fleet.fake(0, Mirror).rebuilds_slowly = true;
    let operation = recover_corrupt_mirror(&mut fleet);
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.row(dbid).desired_state, FULL);

    fleet.lose_host(&fleet.host_of(dbid_of(0, Primary)));
    fleet.orders.clear();
    let outcome = fleet.finish(operation);
    assert!(outcome.failures.iter().any(|it| it.contains("during the rebuild")), "{outcome:?}");
    fleet.run(Duration::from_secs(3));
    assert!(fleet.running(dbid) && !has_ordered_a_rebuild(&fleet));
}

/// An empty member may copy a corrupt primary, and only the primary knows whether it is empty.
#[test]
fn the_rebuild_of_a_member_from_a_corrupt_primary_ends_only_when_it_is_refused() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.shrinks = false;
    let config = fleet.config(0);
    fleet.change(0, &config, next(&config, |new| new.min_in_sync = MinInSync::Two));
    let dbid = dbid_of(0, Mirror);

    fleet.fake(0, Mirror).rebuilds_slowly = true;
    let operation = recover_corrupt_mirror(&mut fleet);
    fleet.run(Duration::from_secs(3));
    fleet.fake(0, Primary).store_fault = fleet.fake(0, Mirror).store_fault;
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.row(dbid).desired_state, FULL);

    let text = "the source refuses the base backup".to_owned();
    fleet.fake(0, Mirror).process = ProcessState::Exited { cause: ExitCause::Failed, text };
    fleet.orders.clear();
    fleet.status(&fleet.host_of(dbid));
    assert!(!fleet.finish(operation).failures.is_empty());
    fleet.run(Duration::from_secs(3));
    assert!(fleet.running(dbid) && !has_ordered_a_rebuild(&fleet));
}
