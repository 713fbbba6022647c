//! A candidate, step by step: whom it waits for, and whose log it takes (S5, S6).

use std::time::Duration;

use bytes::Bytes;
use outrigger_net::{AcceptedDataLoss, History, Message};
use outrigger_replica::internals::{Action, CoreOptions, Event, Fitness, Input};
use outrigger_wal::{DurableMark, EpochEntry, InstanceId};

use crate::configs::{epoch, in_sync_replica, pair};
use crate::scripted_peer::{ScriptedPeer, THIRD, promotion, record, same_log};
use crate::world::{ME, PEER, World};

/// Returns the candidate of a set of three, whose process has compared its log before.
fn candidate() -> World {
    let mut world = World::primary_with_blocks();
    let config = promotion(&world);
    record(&mut world, config);
    world
}

/// Returns the candidate of a set of three, whose process has just started.
fn restarted_candidate() -> World {
    let mut world = World::primary_with_blocks().restarted();
    let config = promotion(&world);
    record(&mut world, config);

    let proposal = world.actions.iter().find_map(|action| match action {
        Action::SwapConfig { new, .. } => Some(new.clone()),
        _ => None,
    });
    record(&mut world, proposal.unwrap());
    world
}

fn has_begun_its_epoch(world: &World) -> bool {
    world.core.log().epoch() == world.core.epoch()
}

fn longer_log(world: &World) -> History {
    History { end: world.core.log().end().saturating_add(8192), ..same_log(world) }
}

fn is_fetch(message: &Message) -> bool {
    matches!(message, Message::Fetch { .. })
}

/// Lets time pass, while this peer answers each keepalive and sends nothing else.
fn wait(world: &mut World, peer: &ScriptedPeer, span: Duration) {
    let is_keepalive = |it: &Message| matches!(it, Message::Keepalive);
    let step = Duration::from_millis(50);
    for _ in 0..span.as_millis() / step.as_millis() {
        let before = peer.received(world, is_keepalive);
        world.pass(step);
        world.give(Input::Tick);
        if peer.received(world, is_keepalive) > before {
            peer.send(world, Message::Keepalive);
        }
    }
}

#[test]
fn a_candidate_whose_log_was_compared_before_waits_only_for_a_quorum() {
    let mut world = candidate();
    assert!(!has_begun_its_epoch(&world));

    let history = same_log(&world);
    ScriptedPeer::mirror(&mut world, PEER, history);
    assert!(has_begun_its_epoch(&world));
}

/// Its disk may have forgotten a commit that it shared with that member alone.
#[test]
fn a_restarted_candidate_waits_for_the_last_member_and_fetches_its_log() {
    let mut world = restarted_candidate();
    let history = same_log(&world);
    let first = ScriptedPeer::mirror(&mut world, PEER, history);
    wait(&mut world, &first, CoreOptions::default().startup_grace / 2);
    assert!(!has_begun_its_epoch(&world));

    let history = longer_log(&world);
    let last = ScriptedPeer::mirror(&mut world, THIRD, history);
    assert_eq!(last.received(&world, is_fetch), 1);
}

#[test]
fn a_restarted_candidate_keeps_its_quorum_until_it_gives_up_on_the_last_member() {
    let mut world = restarted_candidate();
    let history = same_log(&world);
    let first = ScriptedPeer::mirror(&mut world, PEER, history);

    wait(&mut world, &first, CoreOptions::default().startup_grace);
    assert!(has_begun_its_epoch(&world));
    assert_eq!(world.core.counters().restarts, 1);
}

#[test]
fn a_candidate_asks_for_a_tail_once_and_ignores_the_blocks_of_other_members() {
    let mut world = candidate();
    let history = longer_log(&world);
    let best = ScriptedPeer::mirror(&mut world, PEER, history);
    let history = same_log(&world);
    let other = ScriptedPeer::mirror(&mut world, THIRD, history);
    assert_eq!(best.received(&world, is_fetch), 1);

    // These bytes are no block, so whoever reads them hangs up.
    let end = world.core.log().end();
    for peer in [&other, &best] {
        let lens = vec![(200, 200)];
        let message = Message::Data { start: end, commit: end, retain_from: end, lens };
        let body = Bytes::from_static(&[7; 200]);
        world.give(Input::Frame { link: peer.link, envelope: peer.envelope, message, body });
    }
    assert!(best.is_hung_up(&world));
    assert!(!other.is_hung_up(&world));
}

#[test]
fn an_only_member_that_lacks_a_recorded_commit_says_so_and_begins_no_epoch() {
    let mut world = World::primary_with_blocks();
    let mut config = promotion(&world);
    config.replicas.truncate(1);
    config.commit = DurableMark { epoch: 1, lsn: longer_log(&world).end };
    record(&mut world, config);

    assert!(!has_begun_its_epoch(&world));
    assert!(matches!(world.core.fitness(), Fitness::SteppedDown(_)));
    let is_report = |it: &Action| matches!(it, Action::Event(Event::BelowDurableFloor { .. }));
    assert!(world.actions.iter().any(is_report));
}

#[test]
fn a_request_to_the_configuration_store_is_repeated_once_per_interval() {
    let mut waiting = World::started();
    waiting.give(Input::Tick);
    let mut proposing = World::started();
    proposing.propose_epoch();

    for mut world in [waiting, proposing] {
        for expected in [0, 1, 0, 1] {
            world.actions.clear();
            world.pass(CoreOptions::default().config_retry_interval / 2);
            world.give(Input::Tick);

            let is_request =
                |it: &&Action| matches!(it, Action::ReadConfig | Action::SwapConfig { .. });
            assert_eq!(world.actions.iter().filter(is_request).count(), expected);
        }
    }
}

/// After a crash, the mark would truncate the fetched blocks too.
#[test]
fn a_candidate_fetches_nothing_until_the_mark_of_its_truncation_is_durably_cleared() {
    let mut world = candidate();
    let common = same_log(&world);
    let mut better = longer_log(&world);
    better.epochs.push(EpochEntry { epoch: epoch(3), start: common.end, instance: THIRD });
    ScriptedPeer::mirror(&mut world, PEER, common);

    let mut config = promotion(&world);
    config.epoch = epoch(4);
    record(&mut world, config);
    let best = ScriptedPeer::mirror(&mut world, THIRD, better);

    world.delays_slots = true;
    world.truncate();
    assert_eq!(best.received(&world, is_fetch), 0);
    world.release();
    assert_eq!(best.received(&world, is_fetch), 1);
}

#[test]
fn an_only_member_below_its_durable_floor_begins_an_epoch_once_the_loss_is_accepted() {
    for is_accepted in [false, true] {
        let mut world = World::primary_with_blocks();
        let mut config = promotion(&world);
        config.replicas.truncate(1);
        config.replicas[0].durable = DurableMark { epoch: 1, lsn: longer_log(&world).end };
        let loss = AcceptedDataLoss { instance: ME, epoch: 2, end: world.core.log().end() };
        config.accepted_loss = is_accepted.then_some(loss);

        record(&mut world, config);
        assert_eq!(has_begun_its_epoch(&world), is_accepted);
    }
}

#[test]
fn the_quorums_of_a_commit_and_of_an_election_are_just_large_enough_to_share_a_member() {
    let mut config = pair();
    for (members, quorums) in [(1, (1, 1)), (2, (2, 1)), (3, (2, 2)), (4, (3, 2)), (5, (3, 3))] {
        config.replicas = (0..members).map(|id| in_sync_replica(InstanceId(id), 0)).collect();
        assert_eq!((config.write_quorum(), config.election_quorum()), quorums);
    }
}
