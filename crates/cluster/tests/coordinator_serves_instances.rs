//! Tests of the coordinator's service for instances: configurations, compare-and-swap, durability
//! reports and refusals.

use std::time::Duration;

use outrigger_cluster::internals::{Action, Event, Input};
use outrigger_net::internals::rpc::Encoding;
use outrigger_net::{Envelope, Message, RefusalReason, Role, SessionId, ShardConfig};
use outrigger_replica::internals::LinkId;
use outrigger_wal::{ClusterId, DurableMark, Epoch, LogId, Lsn, ShardId};

use crate::support::{A, B, C, SHARD, World, create, epoch, hello, next, pair};

fn swap_request(op: u64, seen: &ShardConfig, new: ShardConfig) -> Message {
    Message::CompareAndSwap { op, expected: seen.version, new }
}

#[test]
fn an_instance_gets_its_configuration_on_connect_and_on_every_change() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    let b = world.connect(B);
    assert_eq!((world.pushed(a), world.pushed(b)), (vec![5], vec![5]));

    world.say(a, swap_request(9, &pair(), next(&pair(), |new| new.epoch = epoch(2))));
    assert_eq!(world.pushed(b), [5], "nothing is sent before it is applied");
    world.apply();
    assert_eq!(world.pushed(b), [5, 6]);

    let (won, current) = world.swapped(a, 9).unwrap();
    assert!(won);
    assert_eq!(current.epoch, epoch(2));
    world.step(Input::Closed(b));

    let again = LinkId(77);
    world.hello(again, Role::Instance, B);
    assert_eq!(world.pushed(again), [6], "it gets the configuration again after a reconnect");
}

#[test]
fn every_message_carries_cluster_shard_epochs_version_and_session() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    let carried = world.out.iter().find_map(|out| match out {
        Action::Send { link, envelope, .. } if *link == a => Some(*envelope),
        _ => None,
    });

    let expected = Envelope {
        epoch: epoch(1),
        coordinator_epoch: 3,
        version: pair().version,
        session: SessionId(a.0),
        ..world.envelope(a)
    };
    assert_eq!(carried, Some(expected));
}

#[test]
fn a_read_returns_the_applied_configuration() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    world.say(a, swap_request(1, &pair(), next(&pair(), |new| new.epoch = epoch(2))));
    world.say(a, Message::ReadConfig { op: 2 });
    let answer = Message::ConfigUpdate { op: 2, config: Some(pair()) };
    assert!(world.sent(a).contains(&answer), "a change that is not applied is not visible");
}

#[test]
fn the_log_order_decides_between_concurrent_swaps() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    let b = world.connect(B);
    let of = |nonce| next(&pair(), |new| new.epoch = Epoch { number: 2, nonce });
    world.say(a, swap_request(1, &pair(), of(1)));
    world.say(a, swap_request(2, &pair(), of(2)));
    assert_eq!(world.waiting.len(), 2);
    assert_eq!(world.swapped(a, 1), None, "no reply before the record is applied");

    world.apply();
    let first = world.swapped(a, 1).unwrap();
    let second = world.swapped(a, 2).unwrap();
    assert_eq!((first.0, second.0), (true, false));
    assert_eq!(first.1, second.1, "the loser gets the recorded configuration");
    assert_eq!(world.config().epoch.nonce, 1);
    assert_eq!(world.pushed(b), [5, 6]);
}

#[test]
fn a_retried_swap_is_logged_once_and_answered_to_the_last_request() {
    let mut world = World::with_pair();
    world.connect(A);
    let new = next(&pair(), |new| new.epoch = epoch(2));
    world.say(LinkId(0xA), swap_request(1, &pair(), new.clone()));
    world.step(Input::Closed(LinkId(0xA)));

    let again = LinkId(81);
    world.hello(again, Role::Instance, A);
    world.say(again, swap_request(2, &pair(), new.clone()));
    assert_eq!(world.waiting.len(), 1);

    world.apply();
    assert!(world.swapped(again, 2).unwrap().0);
    world.say(again, swap_request(3, &pair(), new));
    assert!(world.swapped(again, 3).unwrap().0, "the reply was lost; the retry still succeeds");
    assert!(world.waiting.is_empty());
}

#[test]
fn a_swap_that_cannot_win_is_answered_at_once_and_not_logged() {
    let mut world = World::with_pair();
    let b = world.connect(B);
    let stolen = next(&pair(), |new| {
        new.primary = B;
        new.epoch = epoch(2);
    });
    world.say(b, swap_request(4, &pair(), stolen));
    assert_eq!(world.swapped(b, 4), Some((false, pair())));
    assert!(world.waiting.is_empty());
}

#[test]
fn reports_are_recorded_with_the_next_change() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    world.connect(B);
    world.report(B, epoch(1), 500, None);
    world.report(B, epoch(1), 400, None);
    assert!(world.waiting.is_empty(), "a report alone is not logged");

    world.say(a, swap_request(1, &pair(), next(&pair(), |new| new.epoch = epoch(2))));
    world.apply();
    assert_eq!(world.config().replica(B).unwrap().durable.lsn, Lsn(500));

    world.report(B, epoch(0), 900, None);
    let config = world.config();
    world.say(a, swap_request(2, &config, next(&config, |_| {})));
    world.apply();
    assert_eq!(
        world.config().replica(B).unwrap().durable.lsn,
        Lsn(500),
        "a report of a lower epoch is \
        ignored"
    );

    world.report(B, epoch(2), 300, Some(300));
    let config = world.config();
    world.say(a, swap_request(3, &config, next(&config, |_| {})));
    world.apply();
    assert_eq!(
        world.config().replica(B).unwrap().durable.lsn,
        Lsn(300),
        "a truncation lowers the floor"
    );
    assert_eq!(world.coordinator.counters().stale_reports, 1);
}

/// A held 900, truncates to 300 for epoch 2, and is then durable up to 700, which commits rely on.
/// The truncation is reported again, or only now, because A repeats it to each new coordinator. A's
/// floor must stay at 700 (S6), also for a coordinator that reads the catalog after a restart.
#[test]
fn a_late_or_duplicate_truncation_report_lowers_no_floor() {
    for first in [true, false] {
        let mut world = World::with_pair();
        let a = world.connect(A);
        world.report(A, epoch(1), 900, None);
        world.say(a, swap_request(1, &pair(), next(&pair(), |new| new.epoch = epoch(2))));
        world.apply();
        if first {
            world.report(A, epoch(2), 300, Some(300));
        }

        world.report(A, epoch(2), 700, None);
        world.report(A, epoch(2), 300, Some(300));
        let mut asked = 2;
        let mut record = |world: &mut World| {
            let config = world.config();
            world.say(a, swap_request(asked, &config, next(&config, |_| {})));
            world.apply();
            asked += 1;
            world.config().replica(A).unwrap().durable
        };

        let mark = DurableMark { epoch: 2, lsn: Lsn(700) };
        assert_eq!(record(&mut world), mark, "{first}");

        // A new coordinator epoch knows only what the catalog has recorded.
        world.step(Input::Serving(None));
        world.begin(7);
        world.connect(A);
        world.report(A, epoch(2), 300, Some(300));
        assert_eq!(record(&mut world), mark, "{first}, after a restart");

        world.report(A, epoch(2), 800, None);
        assert_eq!(record(&mut world).lsn, Lsn(800));
    }
}

#[test]
fn a_connection_with_a_wrong_envelope_is_refused_with_the_reason() {
    let link = LinkId(50);
    let outcome_with = |change: fn(&mut Envelope)| {
        let mut world = World::with_pair();
        let mut envelope = world.envelope(link);
        change(&mut envelope);
        world.frame(link, envelope, hello(Role::Instance, A));
        (world.refusal(link), world.is_closed(link), world.alarms())
    };

    let refused = |reason, alarms| (Some(reason), true, alarms);
    assert_eq!(
        outcome_with(|envelope| envelope.cluster = ClusterId(9)),
        refused(RefusalReason::WrongCluster, 0)
    );
    assert_eq!(
        outcome_with(|envelope| envelope.cluster = ClusterId::default()),
        refused(RefusalReason::WrongCluster, 0)
    );
    assert_eq!(
        outcome_with(|envelope| envelope.shard = ShardId(9)),
        refused(RefusalReason::WrongShard, 0)
    );
    assert_eq!(
        outcome_with(|envelope| envelope.coordinator_epoch = 4),
        refused(RefusalReason::StaleCoordinator, 1)
    );
    assert_eq!(
        outcome_with(|envelope| envelope.version.0 = 6),
        refused(RefusalReason::StaleVersion, 1)
    );
    assert_eq!(
        outcome_with(|envelope| envelope.epoch = epoch(2)),
        refused(RefusalReason::StaleEpoch, 1)
    );

    let foreign = |envelope: &mut Envelope| envelope.epoch = Epoch { number: 1, nonce: 1 };
    assert_eq!(outcome_with(foreign), refused(RefusalReason::EpochConflict, 1));
    assert_eq!(outcome_with(|envelope| envelope.epoch = epoch(1)), (None, false, 0));
    assert_eq!(outcome_with(|envelope| envelope.coordinator_epoch = 2), (None, false, 0));
}

/// A restored replica may report before the first primary of its shard has begun an epoch.
#[test]
fn the_report_of_a_seeded_log_before_the_first_epoch_raises_no_alarm() {
    let mut world = World::new(vec![create(ShardConfig { epoch: Epoch::NONE, ..pair() })]);
    let link = world.connect(A);

    let seeded = Epoch { number: 0, nonce: 0x5eed };
    world.report(A, seeded, 4_096, None);

    assert_eq!((world.refusal(link), world.is_closed(link), world.alarms()), (None, false, 0));
}

#[test]
fn an_invalid_handshake_is_refused_with_the_reason() {
    let greet = |message: Message| {
        let mut world = World::with_pair();
        world.say(LinkId(50), message);
        world.refusal(LinkId(50))
    };
    assert_eq!(greet(Message::Keepalive), Some(RefusalReason::UnexpectedMessage));
    assert_eq!(greet(hello(Role::Instance, C)), Some(RefusalReason::NotInConfiguration));
    assert_eq!(greet(hello(Role::Primary, A)), Some(RefusalReason::NotInConfiguration));
    assert_eq!(greet(hello(Role::Operator, A)), Some(RefusalReason::WrongShard));

    let other_log = match hello(Role::Instance, A) {
        Message::Hello { role, from, to, capabilities, history, .. } => {
            Message::Hello { role, from, to, log: LogId(5), capabilities, history }
        }
        other => other,
    };
    assert_eq!(greet(other_log), Some(RefusalReason::WrongLog));

    let newer = match hello(Role::Instance, A) {
        Message::Hello { role, from, to, log, mut capabilities, history } => {
            capabilities.protocols = (7, 9);
            Message::Hello { role, from, to, log, capabilities, history }
        }
        other => other,
    };
    assert_eq!(greet(newer), Some(RefusalReason::NoCommonVersion));
}

#[test]
fn every_message_after_the_handshake_is_fenced() {
    let after = |change: fn(&mut Envelope)| {
        let mut world = World::with_pair();
        let a = world.connect(A);
        let mut envelope = world.envelope(a);
        change(&mut envelope);
        world.frame(a, envelope, Message::ReadConfig { op: 1 });
        assert!(
            !world.sent(a).iter().any(|sent| matches!(sent, Message::ConfigUpdate { op: 1, .. }))
        );
        world.refusal(a)
    };

    assert_eq!(
        after(|envelope| envelope.session = SessionId(1)),
        Some(RefusalReason::UnexpectedMessage)
    );
    assert_eq!(after(|envelope| envelope.shard = ShardId(1)), Some(RefusalReason::WrongShard));
    assert_eq!(
        after(|envelope| envelope.cluster = ClusterId(1)),
        Some(RefusalReason::WrongCluster)
    );
    assert_eq!(after(|envelope| envelope.version.0 = 99), Some(RefusalReason::StaleVersion));

    let mut world = World::with_pair();
    let a = world.connect(A);
    world.say(a, Message::Ready { at: Lsn(0) });
    assert_eq!(world.refusal(a), Some(RefusalReason::UnexpectedMessage));
}

#[test]
fn the_coordinator_serves_only_while_its_own_replica_is_primary() {
    let mut world = World::not_serving(vec![create(pair())]);
    world.connect(A);
    assert_eq!(world.refusal(LinkId(0xA)), Some(RefusalReason::NotReady));

    world.step(Input::Serving(Some(epoch(3))));
    world.apply();
    let a = LinkId(60);
    world.hello(a, Role::Instance, A);
    world.say(a, swap_request(1, &pair(), next(&pair(), |new| new.epoch = epoch(2))));
    world.out.clear();
    world.step(Input::Serving(None));
    assert!(world.is_closed(a));

    world.apply();
    assert_eq!(world.sent(a), [], "the outcome belongs to an epoch that has ended");
    world.step(Input::Frame {
        link: LinkId(61),
        envelope: world.envelope(LinkId(61)),
        message: hello(Role::Instance, A),
    });
    assert_eq!(world.refusal(LinkId(61)), Some(RefusalReason::NotReady));
}

#[test]
fn a_coordinator_over_the_catalog_of_another_cluster_does_not_serve() {
    let created = outrigger_cluster::internals::Change::CreateCluster { cluster: ClusterId(0xBAD) };
    let mut world = World::not_serving(vec![created, create(pair())]);
    world.step(Input::Serving(Some(epoch(3))));
    assert_eq!((world.alarms(), world.coordinator.serving()), (1, None));
}

#[test]
fn a_silent_connection_is_closed_and_one_with_keepalives_stays_open() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    let b = world.connect(B);
    world.pass(Duration::from_secs(2));
    world.say(a, Message::Keepalive);

    world.pass(Duration::from_secs(2));
    assert!(world.is_closed(b));
    assert!(!world.is_closed(a));

    let gone = Action::Event(Event::InstanceDisconnected { shard: SHARD, instance: B });
    assert!(world.out.contains(&gone));
}

#[test]
fn a_new_connection_replaces_the_old_one_of_an_instance() {
    let mut world = World::with_pair();
    let old = world.connect(A);
    world.hello(LinkId(70), Role::Instance, A);
    assert!(world.is_closed(old));

    world.say(LinkId(70), Message::ReadConfig { op: 5 });
    assert!(
        world.sent(LinkId(70)).contains(&Message::ConfigUpdate { op: 5, config: Some(pair()) })
    );
}

#[test]
fn a_swap_that_failed_to_append_can_be_retried() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    let new = next(&pair(), |new| new.epoch = epoch(2));
    world.say(a, swap_request(1, &pair(), new.clone()));
    world.waiting.clear();

    let ticket = world.out.iter().find_map(|out| match out {
        Action::Append { ticket, .. } => Some(*ticket),
        _ => None,
    });
    world.step(Input::AppendFailed { ticket: ticket.unwrap(), text: "full".to_owned() });
    world.say(a, swap_request(2, &pair(), new));
    world.apply();
    assert!(world.swapped(a, 2).unwrap().0);
}

#[test]
fn an_instance_may_look_up_but_not_administer() {
    use outrigger_cluster::internals::admin::{Answer, LossPolicy, Request};

    let mut world = World::with_pair();
    let a = world.connect(A);
    let request = |request: Request| crate::support::request_message(1, &request);
    world.say(a, request(Request::Promote { shard: SHARD, loss: LossPolicy::None }));
    world.say(a, request(Request::LookUp { shard: SHARD }));

    let answers: Vec<_> = world
        .sent(a)
        .into_iter()
        .filter_map(|message| match message {
            Message::Response { body, .. } => Some(Answer::decode(&body).unwrap()),
            _ => None,
        })
        .collect();
    assert!(matches!(answers[..], [Answer::Denied(_), Answer::Location(_)]));
}
