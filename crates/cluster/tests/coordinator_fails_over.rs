//! Tests of failover by the coordinator: when it must act, and when it must not.

use std::time::Duration;

use outrigger_cluster::internals::admin::{Answer, LossPolicy, RecoverMode, Request, Task};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{Action, Change, Input, Mirrors};
use outrigger_net::{ConfigVersion, Envelope, Role, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::{Denial, LinkId};
use outrigger_wal::ShardId;

use crate::support::fleet::{Fleet, cluster_spec, dbid_of, instance_of};
use crate::support::{self, create, epoch, hello, next};

const SHARD: ShardId = ShardId(0);

fn pair() -> Fleet {
    Fleet::mirrored(1, 2)
}

fn count_appends(fleet: &Fleet) -> usize {
    fleet.world.out.iter().filter(|out| matches!(out, Action::Append { .. })).count()
}

#[test]
fn a_primary_whose_process_exited_is_failed_over_at_once() {
    let mut fleet = pair();
    let before = fleet.world.now;
    fleet.kill(dbid_of(0, Primary));
    assert_eq!(fleet.world.now, before, "it does not wait");

    let config = fleet.config(0);
    assert_eq!((config.primary, config.epoch.number), (instance_of(0, Mirror), 2));
    assert!(config.is_member(instance_of(0, Primary)), "the old primary leaves the set later (S2)");

    let link = fleet.fake(0, Mirror).link.unwrap();
    assert_eq!(fleet.world.pushed(link).last(), Some(&config.version.0));
    fleet.run(Duration::from_secs(2));
    assert!(
        fleet.config(0).replica(instance_of(0, Primary)).unwrap().excluded,
        "it stays excluded"
    );
    assert_eq!(fleet.world.coordinator.counters().promotions, 1);
}

#[test]
fn a_silent_primary_is_failed_over_after_the_timeout_and_not_before() {
    let mut fleet = pair();
    fleet.fake(0, Primary).silent = true;
    fleet.fake(0, Mirror).stream_age = None;
    fleet.shrinks = false;
    fleet.run(Duration::from_millis(400));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));

    fleet.run(Duration::from_millis(400));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert!(fleet.switchovers.is_empty());
}

#[test]
fn a_primary_reachable_by_its_mirror_is_switched_over_through_it() {
    let mut fleet = pair();
    fleet.fake(0, Primary).silent = true;
    fleet.fake(0, Mirror).stream_age = Some(0);
    fleet.run(Duration::from_millis(900));
    assert_eq!(fleet.switchovers.first(), Some(&(instance_of(0, Mirror), instance_of(0, Mirror))));
    assert_eq!(
        fleet.primary(0),
        instance_of(0, Mirror),
        "it stepped down, so the mirror is promoted before twice the timeout"
    );
}

#[test]
fn a_primary_that_does_not_step_down_is_failed_over_after_twice_the_timeout() {
    let mut fleet = pair();
    fleet.steps_down = false;
    fleet.shrinks = false;
    fleet.fake(0, Primary).silent = true;
    fleet.fake(0, Mirror).stream_age = Some(0);
    fleet.run(Duration::from_millis(900));
    assert!(!fleet.switchovers.is_empty());
    assert_eq!(fleet.primary(0), instance_of(0, Primary), "the coordinator waits for its answer");
    assert!(fleet.note(0).contains("switching over"), "{}", fleet.note(0));

    fleet.run(Duration::from_millis(400));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_step_down_of_an_earlier_epoch_is_ignored_later() {
    // The primary stepped down, but nothing was recorded. It then took a new epoch and serves
    // again.
    let mut fleet = pair();
    fleet.steps_down = false;
    fleet.shrinks = false;
    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_millis(700));
    fleet.applies = false;
    fleet.step_down(instance_of(0, Mirror));
    fleet.fake(0, Primary).silent = false;

    let lost = std::mem::take(&mut fleet.world.waiting);
    drop(lost);
    let config = fleet.config(0);
    let new = next(&config, |new| new.epoch = epoch(2));
    let change = Change::SwapConfig {
        shard: SHARD,
        seen: config.version,
        new,
        proposer: Initiator::Instance(config.primary),
        reports: Vec::new(),
    };
    fleet.world.log.change(999, change);
    fleet.applies = true;

    let log = fleet.world.log.records.clone();
    outrigger_replica::StateStore::apply(&*fleet.world.catalog, &log).unwrap();
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert_eq!(fleet.world.coordinator.counters().promotions, 0);
}

fn recover_request(mode: RecoverMode) -> Request {
    Request::Submit(Task::Recover(mode))
}

/// A mirror that fell behind was readmitted, and does not come in sync.
fn with_readmitted_mirror() -> Fleet {
    let mut fleet = pair();
    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));
    fleet.grows = false;
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(2));
    fleet
}

/// The primary is lost while its mirror is not in sync.
fn with_double_fault() -> Fleet {
    let mut fleet = pair();
    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));
    assert!(!fleet.config(0).is_member(instance_of(0, Mirror)));

    fleet.fake(0, Primary).durable = 90_000;
    fleet.run(Duration::from_millis(1_500));
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    fleet
}

#[test]
fn a_double_fault_promotes_nobody_and_is_reported_once_with_both_lsns() {
    let mut fleet = with_double_fault();
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    let note = fleet.note(0);
    assert!(note.contains("0/15F90"), "{note}");
    assert!(note.contains("0/1000"), "{note}");
    assert!(note.contains("dbid 10 in sync"), "{note}");
    assert!(note.contains("dbid 11 not in sync"), "{note}");

    fleet.run(Duration::from_secs(10));
    assert_eq!(fleet.history("double fault of contentid 0"), 1);
    assert_eq!(fleet.world.coordinator.counters().promotions, 0);
}

#[test]
fn a_double_fault_keeps_its_lsns_over_a_restart_of_the_coordinator() {
    let mut fleet = with_double_fault();
    let text = fleet.note(0);
    fleet.restart(4);
    fleet.run(Duration::from_secs(6));
    assert!(fleet.note(0).contains("double fault"), "{}", fleet.note(0));
    assert!(!fleet.note(0).contains("unknown"), "{} was {text}", fleet.note(0));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
}

#[test]
fn a_double_fault_heals_when_the_primary_returns() {
    let mut fleet = with_double_fault();
    let answer = fleet.done(&recover_request(RecoverMode::Full));
    fleet.run(Duration::from_secs(4));
    assert_eq!(fleet.note(0), "ok", "{answer}");
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert!(
        fleet.orders.iter().all(|(dbid, wanted, _)| {
            *dbid != dbid_of(0, Primary)
                || !matches!(wanted, outrigger_cluster::internals::DesiredState::Rebuild(_))
        }),
        "the last replica is never rebuilt: {:?}",
        fleet.orders
    );
}

#[test]
fn a_double_fault_heals_when_an_in_sync_mirror_returns() {
    let mut fleet = pair();
    fleet.shrinks = false;
    fleet.kill(dbid_of(0, Mirror));
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    assert!(fleet.note(0).contains("double fault"), "{}", fleet.note(0));

    // An administrator restarts the mirror; the primary's host stays lost.
    fleet.lose_host("sdw1");
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(2));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_mirror_whose_report_runs_ahead_of_its_heartbeats_is_promoted_without_a_double_fault() {
    // Reports arrive over TCP, heartbeats at intervals. Under load the last heartbeat is always
    // older than the last report, and shows less than the durable floor. That does not mean that
    // the replica lost data.
    let mut fleet = pair();

    for round in 0..20_u64 {
        fleet.fake(0, Primary).durable = 100_000 * (round + 1);
        fleet.fake(0, Mirror).durable = 100_000 * (round + 1);
        fleet.run(Duration::from_secs(1));
    }

    fleet.fake(0, Mirror).durable += 5_000;
    let mirror = fleet.fake(0, Mirror).clone();
    fleet.fakes.get_mut(&dbid_of(0, Mirror)).unwrap().durable += 1;
    fleet.world.report_on(mirror.link.unwrap(), SHARD, &fleet.config(0), mirror.durable);
    fleet.kill(dbid_of(0, Primary));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror), "{}", fleet.note(0));
    assert_eq!(fleet.history("double fault"), 0);
}

#[test]
fn a_mirror_that_lost_durable_records_is_not_promoted() {
    let mut fleet = pair();
    fleet.fake(0, Mirror).durable = 500_000;
    fleet.run(Duration::from_secs(2));
    fleet.shrinks = false;
    fleet.fake(0, Mirror).durable = 300_000;
    fleet.run(Duration::from_millis(500));
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert!(fleet.note(0).contains("double fault"), "{}", fleet.note(0));
}

#[test]
fn a_promotion_that_is_refused_is_not_repeated_in_a_tight_loop() {
    // A shrink precedes the promotion in the log, so the mirror may lack commits.
    let mut fleet = pair();
    // The readmission of the mirror would add records of its own.
    fleet.done(&Request::Set { key: "short_outage".to_owned(), value: 0 });
    fleet.applies = false;
    fleet.shrinks = false;
    fleet.kill(dbid_of(0, Primary));

    let config = fleet.config(0);
    let new = next(&config, |new| new.replicas[1].is_member = false);
    let change = Change::SwapConfig {
        shard: SHARD,
        seen: config.version,
        new,
        proposer: Initiator::Instance(config.primary),
        reports: Vec::new(),
    };
    fleet.world.log.change(999, change);

    let before = count_appends(&fleet);
    fleet.applies = true;
    fleet.run(Duration::from_secs(2));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert!(fleet.note(0).contains("double fault"), "{}", fleet.note(0));
    assert!(count_appends(&fleet) <= before + 2, "one history row, and nothing else");
}

#[test]
fn a_failover_that_failed_to_append_is_retried_after_a_delay() {
    let mut fleet = pair();
    fleet.applies = false;
    fleet.shrinks = false;
    fleet.kill(dbid_of(0, Primary));

    for round in 0..3 {
        let asked: Vec<_> = fleet
            .world
            .out
            .iter()
            .filter_map(|out| match out {
                Action::Append { ticket, .. } => Some(*ticket),
                _ => None,
            })
            .collect();

        let count = fleet.world.waiting.len();
        assert_eq!(count, 1, "round {round}");
        fleet.world.waiting.clear();

        let ticket = *asked.last().unwrap();
        fleet.world.step(Input::AppendFailed { ticket, text: "the disk is full".to_owned() });
        assert!(fleet.world.waiting.is_empty(), "not at once");

        fleet.run(Duration::from_millis(100));
        assert!(fleet.world.waiting.is_empty());
        fleet.run(Duration::from_millis(150));
    }

    fleet.applies = true;
    fleet.run(Duration::from_millis(100));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

#[test]
fn a_coordinator_that_takes_over_finishes_a_failover() {
    // The old coordinator appended the failover; whether it was committed is unknown.
    for committed in [false, true] {
        let mut fleet = pair();
        fleet.shrinks = false;
        fleet.applies = false;
        fleet.kill(dbid_of(0, Primary));
        if committed {
            fleet.world.apply();
        }

        fleet.restart(4);
        fleet.applies = true;
        fleet.run(Duration::from_secs(4));
        assert_eq!(fleet.primary(0), instance_of(0, Mirror), "{}", fleet.note(0));
        assert_eq!(fleet.config(0).epoch.number, 2, "once");
    }
}

#[test]
fn a_deposed_coordinator_does_nothing_more() {
    let mut fleet = pair();
    fleet.world.step(Input::Serving(None));
    fleet.world.out.clear();

    let beat = Input::ConnectionRefused { instance: instance_of(0, Primary) };
    for event in
        [beat, Input::Tick, Input::AgentConnection { host: "sdw1".to_owned(), connected: true }]
    {
        fleet.world.step(event);
    }

    fleet.status("sdw1");
    for _ in 0..50 {
        fleet.world.pass(Duration::from_millis(100));
    }

    let did: Vec<_> =
        fleet.world.out.iter().filter(|out| !matches!(out, Action::Event(_))).collect();
    assert!(did.is_empty(), "{did:?}");
    assert_eq!(fleet.world.coordinator.deadline(), None, "it needs no more ticks");
}

#[test]
fn instances_stopped_on_purpose_are_not_failed_over() {
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.shrinks = false;
    fleet.done(&Request::Submit(Task::Stop));
    fleet.run(Duration::from_secs(5));
    assert!((0..2).all(|shard| !fleet.running(dbid_of(shard, Primary))));
    assert_eq!(fleet.world.coordinator.counters().promotions, 0);
    assert_eq!(fleet.history("double fault"), 0);
}

#[test]
fn a_changed_timeout_applies_immediately() {
    let mut fleet = pair();
    fleet.shrinks = false;
    fleet.done(&Request::Set { key: "fts_probe_timeout".to_owned(), value: 5_000 });
    fleet.fake(0, Mirror).stream_age = None;
    fleet.fake(0, Primary).silent = true;
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));

    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
}

// S8.

#[test]
fn a_coordinator_that_meets_a_newer_configuration_fails_over_nothing() {
    // Voters that were restored from a disk snapshot let an old coordinator start again.
    let mut fleet = Fleet::mirrored(2, 2);
    fleet.shrinks = false;
    fleet.restart(4);
    fleet.run(Duration::from_secs(1));
    assert!(!fleet.state().is_outdated);

    let link = LinkId(999);
    let instance = instance_of(1, Primary);
    let version = ConfigVersion(99);
    let ahead = Envelope { shard: ShardId(1), version, ..fleet.world.envelope(link) };
    fleet.world.frame(link, ahead, hello(Role::Instance, instance));
    fleet.run(Duration::from_millis(500));
    assert!(fleet.state().is_outdated);

    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.primary(0), instance_of(0, Primary), "no failover");
}

// S10.

#[test]
fn a_loss_is_not_accepted_while_a_replica_that_has_everything_is_up() {
    let mut fleet = pair();
    for loss in [LossPolicy::Accepted, LossPolicy::AcceptedAndFenced] {
        let text = fleet.denied(&Request::Promote { shard: SHARD, loss });
        assert!(text.contains("no data has to be lost"), "{text}");
    }
}

#[test]
fn a_loss_is_not_accepted_while_a_replica_answers_heartbeats_but_has_not_reported() {
    let mut fleet = with_readmitted_mirror();
    fleet.fake(0, Primary).connects = false;
    fleet.fake(0, Primary).disk_hangs = true;
    fleet.restart(4);
    fleet.settle();

    let promote = Request::Promote { shard: SHARD, loss: LossPolicy::AcceptedAndFenced };
    let text = fleet.denied(&promote);
    assert!(text.contains("dbid 10"), "{text}");
    assert!(text.contains("where its log"), "{text}");

    fleet.kill(dbid_of(0, Primary));
    let answer = fleet.ask(&promote);
    assert!(matches!(answer, Answer::Promoted { .. }), "{answer:?}");
}

#[test]
fn of_two_replicas_that_have_lost_data_the_better_log_is_kept() {
    for (better, worse) in [(Primary, Mirror), (Mirror, Primary)] {
        let mut fleet = pair();
        fleet.shrinks = false;
        fleet.fake(0, better).durable = 500_000;
        fleet.fake(0, worse).durable = 500_000;
        fleet.run(Duration::from_secs(2));

        fleet.fake(0, better).durable = 400_000;
        fleet.fake(0, worse).durable = 300_000;
        fleet.run(Duration::from_secs(2));

        let loss = LossPolicy::AcceptedAndFenced;
        let answer = fleet.ask(&Request::Promote { shard: SHARD, loss });
        assert!(matches!(answer, Answer::Promoted { .. }), "{answer:?}");
        assert_eq!(fleet.primary(0), instance_of(0, better));
    }
}

#[test]
fn accepting_a_loss_needs_a_fenced_primary_and_is_recorded() {
    let mut fleet = with_readmitted_mirror();
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(2));

    let text = fleet.denied(&Request::Promote { shard: SHARD, loss: LossPolicy::Accepted });
    assert!(text.contains("--old-primary-is-fenced"), "{text}");
    assert_eq!(fleet.primary(0), instance_of(0, Primary));

    let loss = LossPolicy::AcceptedAndFenced;
    let answer = fleet.ask(&Request::Promote { shard: SHARD, loss });
    assert!(matches!(answer, Answer::Promoted { .. }), "{answer:?}");

    let config = fleet.config(0);
    assert_eq!(config.primary, instance_of(0, Mirror));
    assert_eq!(config.accepted_loss.unwrap().instance, instance_of(0, Mirror));
    assert!(config.is_excluded(instance_of(0, Primary)));
    assert_eq!(fleet.history("data loss is accepted"), 1);
    assert!(fleet.note(0).contains("loss"), "{}", fleet.note(0));
}

#[test]
fn a_loss_that_was_accepted_long_ago_keeps_no_old_primary_out_after_a_switchover() {
    let mut fleet = with_readmitted_mirror();
    fleet.kill(dbid_of(0, Primary));
    fleet.run(Duration::from_secs(2));
    fleet.ask(&Request::Promote { shard: SHARD, loss: LossPolicy::AcceptedAndFenced });
    fleet.grows = true;

    for task in [Task::Recover(RecoverMode::Full), Task::Rebalance] {
        fleet.submit(task);
        fleet.run(Duration::from_secs(10));
    }

    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    fleet.fake(0, Primary).quiet = true;
    fleet.submit(Task::Switchover(SHARD));
    fleet.run(Duration::from_secs(3));

    let config @ ShardConfig { version: seen, primary, .. } = fleet.config(0);
    assert_eq!(config.accepted_loss.unwrap().instance, primary);
    let new = next(&config, |new| {
        for replica in &mut new.replicas {
            replica.is_member = replica.instance == primary;
        }
    });
    let exclusion = new.version;
    let proposer = Initiator::Instance(primary);

    fleet.grows = false;
    fleet.append(Change::SwapConfig { shard: SHARD, seen, new, proposer, reports: Vec::new() });
    fleet.run(Duration::from_secs(3));
    assert_eq!(fleet.config(0).version, exclusion.next());
    assert!(!fleet.config(0).is_excluded(instance_of(0, Primary)));
}

#[test]
fn a_reachable_primary_is_asked_to_step_down_before_a_loss_is_accepted() {
    for steps_down in [true, false] {
        let mut fleet = with_readmitted_mirror();
        // Its heartbeats report a disk that does not accept writes, but its connection works.
        fleet.fake(0, Primary).disk_hangs = true;
        fleet.steps_down = steps_down;
        fleet.run(Duration::from_secs(1));

        let answer = fleet.ask(&Request::Promote { shard: SHARD, loss: LossPolicy::Accepted });
        assert_eq!(
            fleet.switchovers.first(),
            Some(&(instance_of(0, Primary), instance_of(0, Mirror)))
        );
        assert_eq!(matches!(answer, Answer::Promoted { .. }), steps_down, "{answer:?}");
        assert_eq!(fleet.primary(0), instance_of(0, if steps_down { Mirror } else { Primary }));

        let message =
            "the commits after LSN 0/1000, up to LSN 0/1000, where the old primary stepped down";
        assert_eq!(fleet.history(message), usize::from(steps_down));

        if let Answer::Denied(Denial { text, .. }) = answer {
            assert!(text.contains("has not confirmed that it stepped down"));
            assert!(text.contains("--old-primary-is-fenced"));
        }
    }
}

/// The primary steps down, but reports it only after the administrator was told that it did not
/// answer. Nobody waits by then, so nothing is recorded, and the report does not answer a later
/// request for another epoch.
#[test]
fn a_late_step_down_accepts_no_loss() {
    let mut fleet = pair();
    fleet.kill(dbid_of(0, Mirror));
    fleet.run(Duration::from_secs(2));
    fleet.fake(0, Primary).disk_hangs = true;
    fleet.grows = false;
    fleet.done(&recover_request(RecoverMode::Auto));
    fleet.run(Duration::from_secs(2));
    fleet.steps_down = false;

    let text = fleet.denied(&Request::Promote { shard: SHARD, loss: LossPolicy::Accepted });
    assert!(text.contains("has not confirmed that it stepped down"), "{text}");
    fleet.step_down(instance_of(0, Primary));
    fleet.run(Duration::from_secs(5));
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert_eq!(fleet.history("data loss is accepted"), 0);
}

#[test]
fn a_shard_without_agents_is_failed_over_only_by_an_administrator() {
    let mut world = support::World::new(vec![create(support::pair())]);
    world.connect(support::B);
    world.pass(Duration::from_secs(10));
    assert_eq!(world.config().primary, support::A);
}

#[test]
fn instances_that_are_slow_to_start_for_the_first_time_are_no_double_fault_in_the_history() {
    let mut fleet = Fleet::without_cluster();
    fleet.ask(&Request::CreateCluster(cluster_spec(1, 2, Mirrors::Configured)));
    for _ in 0..100 {
        fleet.world.pass(Duration::from_millis(50));
        for fake in fleet.fakes.values_mut() {
            fake.silent = true;
        }
        fleet.carry_out();
    }

    assert!(fleet.note(0).contains("double fault"), "{}", fleet.note(0));
    assert_eq!(fleet.history("double fault"), 0);
}
