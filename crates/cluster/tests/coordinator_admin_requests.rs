//! Tests of the coordinator's service for operators, clients and new instances.

use std::time::Duration;

use outrigger_cluster::internals::admin::{Answer, LossPolicy, Request};
use outrigger_cluster::internals::{CATALOG, Input, placement};
use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::{ConfigVersion, Envelope, Message, Role};
use outrigger_replica::internals::{Denial, LinkId};
use outrigger_wal::{ClusterId, InstanceId, Lsn, ShardId};

use crate::support::{
    self, A, B, CLUSTER, OPERATOR, SHARD, World, create, epoch, next, pair, request_message,
};

const PROMOTE: Request = Request::Promote { shard: SHARD, loss: LossPolicy::None };

#[test]
fn a_shard_whose_primary_is_gone_is_failed_over_to_its_in_sync_replica() {
    let mut world = World::with_pair();
    let b = world.connect(B);
    world.report(B, epoch(1), 4_000, None);

    let answer = world.ask(&PROMOTE);
    let config = world.config();
    let Answer::Promoted { primary, epoch: new_epoch, version, .. } = answer else {
        panic!("{answer:?}");
    };

    assert_eq!((primary, new_epoch.number, version), (B, 2, ConfigVersion(6)));
    assert_eq!((config.primary, config.epoch), (B, new_epoch));
    assert!(config.is_member(A), "the old primary leaves the set later (S2)");
    assert_eq!(config.replica(B).unwrap().durable.lsn, Lsn(4_000), "it carries the durable floor");
    assert_ne!(new_epoch.nonce, epoch(1).nonce);
    assert_eq!(world.pushed(b), [5, 6]);
    assert_eq!(world.coordinator.counters().promotions, 1);
}

#[test]
fn a_shard_whose_primary_is_connected_is_not_failed_over() {
    let mut world = World::with_pair();
    world.connect(A);
    world.connect(B);
    let text = world.denied(&PROMOTE);
    assert!(text.contains("is alive and answers the coordinator"), "{text}");
    world.step(Input::Closed(LinkId(0xA)));
    assert!(matches!(world.ask(&PROMOTE), Answer::Promoted { .. }));
}

#[test]
fn a_silent_primary_counts_as_disconnected() {
    let mut world = World::with_pair();
    world.connect(A);
    world.connect(B);
    world.pass(Duration::from_millis(2_900));
    world.say(LinkId(0xB), Message::Keepalive);
    assert!(world.denied(&PROMOTE).contains("is alive and answers the coordinator"));

    world.pass(Duration::from_millis(200));
    assert!(matches!(world.ask(&PROMOTE), Answer::Promoted { .. }));
}

#[test]
fn a_replica_that_may_lack_commits_is_not_promoted() {
    let alone = next(&pair(), |new| new.replicas[1].is_member = false);
    let mut world = World::new(vec![create(alone.clone())]);
    world.connect(B);
    let text = world.denied(&PROMOTE);
    assert!(text.contains("is not in sync and may lack commits"), "{text}");
    assert_eq!(world.config(), alone);
}

/// A replica had everything, lost its disk, and restarts with an empty log. Accepting a loss before
/// its first report would record an end that the log does not reach. The replica could never serve,
/// and the reported loss would be too small.
#[test]
fn an_accepted_loss_uses_the_current_lsn_of_the_replica() {
    let alone = next(&pair(), |new| new.replicas[1].is_member = false);
    let mut world = World::new(vec![create(alone)]);
    world.connect(B);
    world.report(B, epoch(1), 4_000, None);
    world.step(Input::Closed(LinkId(0xB)));

    let promote = Request::Promote { shard: SHARD, loss: LossPolicy::AcceptedAndFenced };
    world.connect(B);
    let text = world.denied(&promote);
    assert!(text.contains("has not reported yet where its log"), "{text}");

    world.report(B, epoch(0), 0, None);
    let answer = world.ask(&promote);
    assert!(matches!(answer, Answer::Promoted { primary: B, .. }), "{answer:?}");
    assert_eq!(world.config().accepted_loss.map(|loss| loss.end), Some(Lsn(0)));
}

#[test]
fn a_disconnected_replica_is_not_promoted() {
    let mut world = World::with_pair();
    let text = world.denied(&PROMOTE);
    assert!(text.contains("in sync, but not connected: start it"), "{text}");
}

#[test]
fn a_new_coordinator_waits_for_the_primary_before_a_failover() {
    let mut world = World::not_serving(vec![create(pair())]);
    world.begin(3);
    world.apply();
    world.connect(B);
    let text = world.denied(&PROMOTE);
    assert!(text.contains("try again after that"), "{text}");
    assert_eq!(world.config(), pair());
}

#[test]
fn promotion_without_a_candidate_is_refused() {
    let mut world = World::with_pair();
    assert!(
        world
            .denied(&Request::Promote { shard: CATALOG, loss: LossPolicy::None })
            .contains("standby activate")
    );

    let unknown = Request::Promote { shard: ShardId(8), loss: LossPolicy::None };
    assert!(world.denied(&unknown).contains("no content 8"));
    let single = outrigger_replica::internals::first_config(A, vec!["a:1".to_owned()]);
    let mut world = World::new(vec![create(single)]);
    assert!(world.denied(&PROMOTE).contains("no other replica"));
}

#[test]
fn a_promotion_that_conflicts_with_another_change_is_refused() {
    let mut world = World::with_pair();
    let a = world.connect(A);
    world.connect(B);

    let without_b = next(&pair(), |new| new.replicas[1].is_member = false);
    world.say(
        a,
        Message::CompareAndSwap { op: 1, expected: ConfigVersion(5), new: without_b.clone() },
    );
    world.step(Input::Closed(a));

    // The shrink precedes the promotion in the log, so B may lack later commits of A.
    let text = world.denied(&PROMOTE);
    assert!(text.contains("changed meanwhile"), "{text}");
    assert_eq!(world.config().primary, A);
    assert!(!world.config().is_member(B));
}

#[test]
fn the_state_shows_the_progress_of_every_replica() {
    let mut world = World::with_pair();
    world.connect(A);
    world.report(A, epoch(1), 10_000, None);
    world.connect(B);
    world.report(B, epoch(1), 4_000, None);
    world.step(Input::Closed(LinkId(0xB)));

    let Answer::State(state) = world.ask(&Request::State) else { panic!("no state") };
    assert_eq!((state.cluster, state.coordinator_epoch), (CLUSTER, 3));
    let shard = state.shards.iter().find(|row| row.shard == ShardId(0)).unwrap();
    assert_eq!((shard.version, shard.epoch, shard.primary), (ConfigVersion(5), epoch(1), A));

    let [a, b] = &shard.replicas[..] else { panic!("two copies") };
    assert_eq!((a.role, a.in_sync, a.is_reachable), (placement::Role::Primary, true, true));
    assert_eq!((a.durable, a.commit, a.lag_bytes), (Lsn(10_000), Some(Lsn(10_000)), 0));
    assert_eq!((b.role, b.in_sync, b.is_reachable), (placement::Role::Mirror, true, false));
    assert_eq!((b.durable, b.lag_bytes), (Lsn(4_000), 6_000));
}

#[test]
fn a_client_without_a_cluster_id_may_only_look_up_the_primary() {
    let mut world = World::with_pair();
    let link = LinkId(500);
    let nameless =
        Envelope { cluster: ClusterId::default(), shard: CATALOG, ..world.envelope(link) };
    world.frame(link, nameless, support::hello(Role::Client, InstanceId::default()));

    for (op, request) in [(1, Request::LookUp { shard: SHARD }), (2, PROMOTE)] {
        world.frame(link, nameless, request_message(op, &request));
    }

    world.frame(
        link,
        nameless,
        Message::Request {
            op: 3,
            service: Service::ClusterStatus,
            body: bytes::Bytes::from_static(b"?"),
        },
    );

    let answers: Vec<_> = world
        .sent(link)
        .into_iter()
        .filter_map(|message| match message {
            Message::Response { op, body } => Some((op, Answer::decode(&body).unwrap())),
            _ => None,
        })
        .collect();

    let [(1, Answer::Location(place)), (2, Answer::Denied(_)), (3, Answer::Denied(_))] =
        &answers[..]
    else {
        panic!("{answers:?}");
    };

    assert_eq!((place.cluster, place.config.primary), (CLUSTER, A));
    assert!(world.waiting.is_empty());
}

#[test]
fn an_operator_of_another_cluster_is_refused() {
    let mut world = World::with_pair();
    let foreign = Envelope { cluster: ClusterId(7), ..world.envelope(OPERATOR) };
    world.frame(OPERATOR, foreign, support::hello(Role::Operator, InstanceId::default()));
    assert_eq!(world.refusal(OPERATOR), Some(outrigger_net::RefusalReason::WrongCluster));
}

#[test]
fn a_request_that_failed_to_append_is_refused_with_the_cause() {
    let mut world = World::with_pair();
    world.connect(B);
    world.hello(OPERATOR, Role::Operator, InstanceId::default());
    world.say(OPERATOR, request_message(7, &PROMOTE));
    world.waiting.clear();

    let ticket = world.out.iter().find_map(|out| match out {
        outrigger_cluster::internals::Action::Append { ticket, .. } => Some(*ticket),
        _ => None,
    });
    world
        .step(Input::AppendFailed { ticket: ticket.unwrap(), text: "the disk is full".to_owned() });
    let Some(Answer::Denied(Denial { text, .. })) = world.answer(7) else { panic!("not denied") };
    assert!(text.contains("the disk is full"), "{text}");
}
