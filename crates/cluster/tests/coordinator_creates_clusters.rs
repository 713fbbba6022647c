//! Tests of creating a cluster, and of sending orders to agents until they confirm them.

use std::time::Duration;

use outrigger_cluster::internals::admin::Request;
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{
    Action, AgentResponse, ClusterRunState, DesiredState, Event, Input, Mirrors,
};
use outrigger_wal::InstanceId;

use crate::support::fleet::{Fleet, cluster_spec, dbid_of, host_of, instance_of};

#[test]
fn a_created_cluster_has_its_hosts_instances_and_shards_and_runs() {
    let mut fleet = Fleet::mirrored(4, 4);
    let state = fleet.state();
    assert_eq!(state.run_state, ClusterRunState::Running);
    assert_eq!(state.name, "fleet");
    assert_eq!((state.hosts.len(), state.instances.len(), state.shards.len()), (5, 9, 5));

    for shard in 0..4 {
        assert_eq!(fleet.note(shard), "ok");
        assert_eq!(fleet.primary(shard), instance_of(shard, Primary));
        for role in [Primary, Mirror] {
            assert!(fleet.running(dbid_of(shard, role)));
            assert_eq!(fleet.fake(shard, role).starts, 1);
            let row = fleet.row(dbid_of(shard, role));
            assert_eq!(
                row.desired_state,
                DesiredState::Up,
                "a new instance only has to run from now on"
            );
        }
    }
}

#[test]
fn the_coordinator_that_created_an_unmirrored_cluster_can_shut_it_down() {
    // The coordinator once believed that it had already shut the cluster down, because the cluster
    // was not up when its epoch started. It ignored the dead primary, and the other shards kept
    // serving.
    let mut fleet = Fleet::unmirrored(2, 2);
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    assert!(
        matches!(fleet.run_state(), ClusterRunState::ShutDown { .. }),
        "{:?}",
        fleet.run_state()
    );
}

#[test]
fn creating_the_same_cluster_again_changes_nothing_and_another_is_refused() {
    let mut fleet = Fleet::mirrored(2, 2);
    let before = fleet.world.catalog.read(Clone::clone);
    let text = fleet.done(&Request::CreateCluster(cluster_spec(2, 2, Mirrors::Configured)));
    assert!(text.contains("exists already"), "{text}");
    let text = fleet.denied(&Request::CreateCluster(cluster_spec(2, 2, Mirrors::Absent)));
    assert!(text.contains("exists already"), "{text}");
    assert_eq!(fleet.world.catalog.read(Clone::clone), before);
}

#[test]
fn one_of_two_concurrent_cluster_creations_is_refused() {
    let mut fleet = Fleet::without_cluster();
    fleet.applies = false;
    let one = fleet.begin(&Request::CreateCluster(cluster_spec(2, 2, Mirrors::Configured)));
    let two = fleet.begin(&Request::CreateCluster(cluster_spec(4, 4, Mirrors::Configured)));
    fleet.applies = true;
    fleet.carry_out();
    assert!(format!("{:?}", fleet.world.answer(one)).contains("the cluster is created"));
    assert!(format!("{:?}", fleet.world.answer(two)).contains("Denied"));
    assert_eq!(fleet.state().instances.len(), 5);
}

#[test]
fn an_interrupted_cluster_creation_is_finished_by_repeating_the_request() {
    // The coordinator stopped while it appended the rows. Some are applied, and the cluster is not
    // up.
    let mut fleet = Fleet::without_cluster();
    fleet.applies = false;
    fleet.begin(&Request::CreateCluster(cluster_spec(2, 2, Mirrors::Configured)));

    // The first record shows that the catalog accepts changes.
    fleet.world.apply_waiting();
    fleet.world.waiting.truncate(6);
    fleet.world.apply();
    fleet.restart(4);
    fleet.applies = true;
    fleet.run(Duration::from_millis(100));
    assert_eq!(fleet.run_state(), ClusterRunState::Creating);

    let mut other = cluster_spec(2, 2, Mirrors::Configured);
    other.rows.get_mut(&dbid_of(0, Primary)).unwrap().instance = InstanceId(0xDEAD);
    assert!(fleet.denied(&Request::CreateCluster(other)).contains("partly created"));

    fleet.done(&Request::CreateCluster(cluster_spec(2, 2, Mirrors::Configured)));
    assert_eq!(fleet.run_state(), ClusterRunState::Running);
    assert_eq!(fleet.state().instances.len(), 5);
}

#[test]
fn an_invalid_cluster_spec_is_refused_before_anything_is_recorded() {
    let mut fleet = Fleet::without_cluster();
    let before = fleet.world.catalog.read(Clone::clone);
    let mut same_host = cluster_spec(2, 2, Mirrors::Configured);
    same_host.rows.get_mut(&dbid_of(0, Mirror)).unwrap().host = host_of(1);

    let mut no_host = cluster_spec(2, 2, Mirrors::Configured);
    no_host.rows.get_mut(&dbid_of(0, Primary)).unwrap().host = "nowhere".to_owned();
    let mut twice = cluster_spec(2, 2, Mirrors::Configured);
    twice.rows.get_mut(&dbid_of(0, Mirror)).unwrap().instance = instance_of(0, Primary);

    let mut setting = cluster_spec(2, 2, Mirrors::Configured);
    setting.settings.insert("no_such_setting".to_owned(), 1);
    let mut size = cluster_spec(2, 2, Mirrors::Configured);
    size.segment_bytes = Some(12_345);

    for cluster_spec in [same_host, no_host, twice, setting, size] {
        fleet.denied(&Request::CreateCluster(cluster_spec));
    }
    assert_eq!(fleet.world.catalog.read(Clone::clone), before);
}

#[test]
fn orders_are_resent_until_confirmed_and_after_a_reconnect() {
    let mut fleet = Fleet::mirrored(2, 2);
    let orders_sent = |fleet: &Fleet| fleet.wants.iter().filter(|(host, _)| host == "sdw1").count();
    let before = orders_sent(&fleet);
    fleet.run(Duration::from_secs(3));
    assert_eq!(orders_sent(&fleet), before, "confirmed orders are not sent again");

    fleet.unconfirming.insert("sdw1".to_owned());
    fleet.done(&Request::Set { key: "replica_grace".to_owned(), value: 700 });
    fleet.run(Duration::from_millis(3_500));
    assert_eq!(orders_sent(&fleet), before + 4, "at once, and then every second");

    let number = fleet.wants.iter().rev().find(|(host, _)| host == "sdw1").unwrap().1;
    fleet.unconfirming.clear();
    fleet.world.step(Input::AgentResponse {
        host: "sdw1".to_owned(),
        response: AgentResponse::Accepted { number: Some(number) },
    });
    fleet.run(Duration::from_secs(3));
    assert_eq!(orders_sent(&fleet), before + 4);

    fleet.world.step(Input::AgentConnection { host: "sdw1".to_owned(), connected: false });
    fleet.restore_host("sdw1");
    assert_eq!(orders_sent(&fleet), before + 5);
}

#[test]
fn an_incompatible_agent_is_reported_as_such_until_it_connects_again() {
    let mut fleet = Fleet::mirrored(2, 2);
    let refusal = |fleet: &mut Fleet| {
        let mut hosts = fleet.state().hosts.into_iter();
        hosts.find(|state| state.host.name == "sdw1").unwrap().refusal
    };

    let host = "sdw1".to_owned();
    fleet.world.step(Input::AgentConnection { host: host.clone(), connected: false });
    fleet.world.step(Input::AgentIncompatible { host, cause: "unreadable".to_owned() });
    assert!(refusal(&mut fleet).unwrap().contains("incompatible"));

    fleet.restore_host("sdw1");
    assert_eq!(refusal(&mut fleet), None);
}

#[test]
fn a_late_confirmation_of_older_orders_confirms_nothing_newer() {
    // Two orders are in flight. The agent confirms the first one, and the second is lost.
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.unconfirming.insert("sdw1".to_owned());

    let last = |fleet: &Fleet| fleet.wants.iter().rev().find(|(host, _)| host == "sdw1").unwrap().1;
    fleet.done(&Request::Set { key: "replica_grace".to_owned(), value: 700 });
    let older = last(&fleet);
    fleet.done(&Request::Set { key: "replica_grace".to_owned(), value: 800 });

    let newer = last(&fleet);
    assert!(newer > older);
    let count_before = fleet.wants.len();
    fleet.world.step(Input::AgentResponse {
        host: "sdw1".to_owned(),
        response: AgentResponse::Accepted { number: Some(older) },
    });
    fleet.run(Duration::from_millis(1_200));
    let again = fleet.wants[count_before..].iter().filter(|(host, _)| host == "sdw1");
    assert_eq!(again.map(|(_, number)| *number).collect::<Vec<_>>(), [newer]);
}

#[test]
fn a_refusing_agent_raises_one_alarm() {
    let mut fleet = Fleet::mirrored(2, 2);
    for _ in 0..3 {
        let reply = AgentResponse::Denied(("heard one of epoch 9".to_owned()).into());
        fleet.world.step(Input::AgentResponse { host: "sdw1".to_owned(), response: reply });
    }
    assert_eq!(fleet.world.alarms(), 1);
}

#[test]
fn history_uses_warehousepg_wording_and_wall_clock_time() {
    let mut fleet = Fleet::mirrored(1, 2);
    let rows = fleet.world.catalog.read(|state| state.history.clone());
    let find_row = |text: &str| rows.iter().find(|row| row.description == text).cloned();
    let text = "FTS: update role, status, and mode for dbid 11 with contentid 0 to m, u, and s";
    let row = find_row(text).unwrap_or_else(|| panic!("{rows:?}"));
    assert_eq!(row.dbid, Some(dbid_of(0, Mirror)));

    let now = fleet.world.now.0;
    assert!(row.at <= now);
    assert!(row.at + 10_000_000 > now);
    assert!(find_row("added for contentid 0 on host sdw1").is_some());

    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(2));
    for text in ["dbid 11 with contentid 0 to p, u, and", "dbid 10 with contentid 0 to m, d, and n"]
    {
        assert_eq!(fleet.history(text).min(1), 1, "{text}");
    }
}

#[test]
fn a_step_evaluates_only_the_affected_shard() {
    let mut fleet = Fleet::mirrored(64, 8);
    let evaluations = fleet.world.coordinator.counters().evaluations;
    let orders_sent = fleet.wants.len();
    let pings = count_pings(&fleet);
    let beats = 20;
    for _ in 0..beats {
        fleet.world.pass(Duration::from_millis(10));
    }

    let asked = count_pings(&fleet) - pings;
    fleet.carry_out();
    let evaluations = fleet.world.coordinator.counters().evaluations - evaluations;

    // Each heartbeat, and each tick without one, evaluates at most one shard. The recorded reports
    // of the replicas have all 64 evaluated, once a second.
    assert!(asked >= 128, "{asked} questions");
    assert!(
        evaluations <= u64::try_from(asked).unwrap() + beats + 64,
        "{evaluations} for {asked} beats"
    );
    assert_eq!(fleet.wants.len(), orders_sent, "agents get no new orders");
}

fn count_pings(fleet: &Fleet) -> usize {
    fleet.world.out.iter().filter(|out| matches!(out, Action::Ping { .. })).count()
}

#[test]
fn a_healthy_cluster_raises_no_alarm() {
    let fleet = Fleet::mirrored(4, 4);
    let alarms: Vec<_> = fleet
        .world
        .out
        .iter()
        .filter(|out| matches!(out, Action::Event(Event::Alarm { .. })))
        .collect();
    assert!(alarms.is_empty(), "{alarms:?}");
}
