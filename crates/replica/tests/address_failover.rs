//! Failover between two addresses of a replica, on a network that drops packets silently.
//!
//! The primary used to wait for half a second before it connected again, and commits waited with
//! it. A replica with a hung disk was silent as well while blocks kept arriving, so it could not be
//! told apart from a lost path.

use std::time::Duration;

use outrigger_net::{Capabilities, Envelope, History, Message};
use outrigger_replica::internals::{Action, Event, Input, LinkId};
use outrigger_wal::Lsn;

use crate::world::{PEER, World};

/// Returns the latest connection that was dialled, and the one that it is an alternative to.
fn last_dial(world: &World) -> (LinkId, Option<LinkId>) {
    let dials = world.actions.iter().rev().find_map(|action| match action {
        Action::Dial { link, avoid, .. } => Some((*link, *avoid)),
        _ => None,
    });
    dials.unwrap()
}

fn last_sent(world: &World, on: LinkId, is: fn(&Message) -> bool) -> Option<(Envelope, Message)> {
    world.actions.iter().rev().find_map(|action| match action {
        Action::Send { link, envelope, message, .. } if *link == on && is(message) => {
            Some((*envelope, message.clone()))
        }
        _ => None,
    })
}

fn is_hello(message: &Message) -> bool {
    matches!(message, Message::Hello { .. })
}

/// The replica welcomes the primary on this connection, and is ready when the stream starts.
fn start_stream(world: &mut World, link: LinkId, end: Lsn) -> Envelope {
    world.give(Input::Connected(link));
    let (envelope, _) = last_sent(world, link, is_hello).unwrap();
    let history = History { hash: world.core.log().hash(), ..world.history(end) };
    let protocol = Capabilities::CURRENT.protocols.1;
    let abilities = Capabilities::CURRENT;
    world.hear(
        link,
        envelope,
        Message::Welcome { from: PEER, protocol, capabilities: abilities, history },
    );

    let started = last_sent(world, link, |message| matches!(message, Message::Start { .. }));
    let Some((_, Message::Start { from, .. })) = started else {
        panic!("{:?}", world.actions.last());
    };

    world.hear(link, envelope, Message::Ready { at: from });
    envelope
}

/// Acknowledges the whole log of the primary as durable.
fn ack(world: &World) -> Message {
    let end = world.core.log().end();
    let hash = world.core.log().hash();
    Message::Ack { received: end, durable: end, hash, applied: Lsn::ZERO }
}

/// A primary whose replica has two addresses and is in sync, with a record that is not acknowledged
/// yet.
fn in_sync_primary() -> (World, LinkId, Envelope) {
    let mut world = World::primary_with_two_paths();
    let (link, beside) = last_dial(&world);
    assert_eq!(beside, None);

    let end = world.core.log().end();
    let envelope = start_stream(&mut world, link, end);
    world.hear(link, envelope, ack(&world));

    world.hear(link, envelope, Message::Joined);
    let asked = world.actions.iter().rev().find_map(|action| match action {
        Action::SwapConfig { new, .. } if new.is_member(PEER) => Some(new.clone()),
        _ => None,
    });
    world.give(Input::Config { config: asked.unwrap(), coordinator_epoch: 1 });
    assert!(world.core.appender().append_batch(&[b"who has it?"]).is_ok());

    world.give(Input::Tick);
    assert!(world.core.commit() < world.core.log().end());
    (world, link, envelope)
}

/// Time passes without any message from the replica.
fn silence(world: &mut World, span: Duration) {
    for _ in 0..span.as_millis() / 10 {
        world.pass(Duration::from_millis(10));
        world.give(Input::Tick);
    }
}

fn reroutes(world: &World) -> usize {
    let is = |action: &&Action| matches!(action, Action::Event(Event::Rerouted { replica: PEER }));
    world.actions.iter().filter(is).count()
}

#[test]
fn a_stream_moves_to_the_other_address_and_late_acks_commit_nothing() {
    let (mut world, link, envelope) = in_sync_primary();
    let late = ack(&world);
    silence(&mut world, Duration::from_millis(320));
    let (spare, beside) = last_dial(&world);
    assert_eq!(beside, Some(link));
    // The replica reports its position again, because the record was lost with the first
    // connection.
    let before = world.core.commit();
    let other = start_stream(&mut world, spare, before);
    assert_eq!(reroutes(&world), 1);
    assert_ne!(other.session, envelope.session);

    // The first connection recovers, and messages that were in flight arrive.
    let refusals = world.core.counters().refusals;
    world.hear(link, envelope, late.clone());
    assert_eq!(world.core.commit(), before, "an ended session has committed something");
    assert!(world.core.counters().refusals > refusals);
    let shipped = last_sent(&world, spare, |message| matches!(message, Message::Data { .. }));
    assert!(shipped.is_some(), "the record is sent again");
    let end = world.core.log().end();
    world.hear(spare, other, ack(&world));
    assert_eq!(world.core.commit(), end);
}

#[test]
fn a_replica_with_a_hung_disk_keeps_its_connection() {
    let (mut world, link, envelope) = in_sync_primary();
    let held = world.core.commit();
    let hash = world.core.log().hash_at(held).unwrap();
    for round in 0..300 {
        let asked = world.actions.len();
        world.pass(Duration::from_millis(10));

        // Blocks keep arriving, so the replica gets messages all the time, but has nothing new to
        // acknowledge.
        assert!(world.core.appender().append_batch(&[b"more"]).is_ok());

        world.give(Input::Tick);
        let asks = |action: &Action| {
            matches!(action, Action::Send { message: Message::Commit { .. }, .. })
        };
        if world.actions.iter().skip(asked).any(asks) {
            let received = world.core.log().end();
            let ack = Message::Ack { received, durable: held, hash, applied: Lsn::ZERO };
            world.hear(link, envelope, ack);
        }
        assert_eq!(last_dial(&world).0, link, "round {round}");
    }

    assert_eq!(reroutes(&world), 0);
    assert_eq!(world.core.commit(), held);
}

/// A row of 16 MiB takes more than a second at 100 Mbit/s. The replica used to be silent until all
/// of it had arrived. So the stream started again at the other address, with the same row, and
/// nothing was committed any more.
#[test]
fn a_replica_receiving_a_large_block_keeps_its_connection() {
    let (mut world, link, envelope) = in_sync_primary();
    for round in 0..400 {
        silence(&mut world, Duration::from_millis(50));
        world.hear(link, envelope, Message::Keepalive);
        assert_eq!(last_dial(&world).0, link, "round {round}");
    }

    assert!(
        !world.actions.iter().any(|action| matches!(action, Action::Hangup(at) if *at == link))
    );
    let end = world.core.log().end();
    world.hear(link, envelope, ack(&world));
    assert_eq!(world.core.commit(), end);
}

#[test]
fn a_connection_that_recovers_before_the_other_answers_is_kept() {
    let (mut world, link, envelope) = in_sync_primary();
    silence(&mut world, Duration::from_millis(320));
    let (spare, _) = last_dial(&world);
    world.hear(link, envelope, ack(&world));
    world.give(Input::Connected(spare));
    assert!(
        world.actions.iter().any(|action| matches!(action, Action::Hangup(at) if *at == spare))
    );
    assert_eq!((reroutes(&world), last_sent(&world, spare, is_hello)), (0, None));

    // The connection is silent again, so the other address is tried again.
    silence(&mut world, Duration::from_millis(320));
    assert_eq!(last_dial(&world).1, Some(link));
    assert_ne!(last_dial(&world).0, spare);
}

#[test]
fn without_another_address_the_connection_is_kept_until_its_timeout() {
    let (mut world, link, _) = in_sync_primary();
    silence(&mut world, Duration::from_millis(320));
    let (spare, _) = last_dial(&world);
    world.give(Input::Closed(spare));

    let hung_up = |world: &World| {
        world.actions.iter().any(|action| matches!(action, Action::Hangup(at) if *at == link))
    };
    silence(&mut world, Duration::from_millis(100));
    assert!(!hung_up(&world));

    silence(&mut world, Duration::from_millis(200));
    assert!(hung_up(&world), "half a second of silence still closes the connection");
}
