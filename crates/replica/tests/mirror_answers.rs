//! What a mirror checks and persists before it answers its primary (S0, S4, S5, S7).

use outrigger_net::{ConfigVersion, Envelope, Message};
use outrigger_wal::{Epoch, Lsn, RunningHash};

use crate::scripted_peer::ScriptedPeer;
use crate::world::{World, hello};

#[test]
fn a_mirror_refuses_a_start_that_does_not_continue_its_committed_log() {
    let sample = World::primary_with_blocks();
    let end = sample.core.log().end();
    let hash = sample.core.log().hash();

    for (from, hash, refusals) in [
        (end, hash, 0),
        (end, RunningHash(hash.0 ^ 1), 1),
        (end.saturating_add(4096), hash, 1),
        (Lsn::ZERO, RunningHash::default(), 1),
    ] {
        let mut world = World::primary_with_blocks();
        let primary = ScriptedPeer::primary(&mut world);
        primary.send(
            &mut world,
            Message::Start { from, hash, in_sync: true, is_store_corrupt: false },
        );

        let is_refusal = |it: &Message| matches!(it, Message::NeedsBaseBackup { .. });
        assert_eq!(primary.received(&world, is_refusal), refusals, "from {from}");
        assert!(world.core.control().truncation.is_none());
    }
}

#[test]
fn each_answer_of_a_mirror_waits_until_its_control_file_is_durable() {
    let mut world = World::primary_with_blocks();
    world.delays_slots = true;
    let primary = ScriptedPeer::primary(&mut world);

    let assert_waits = |world: &mut World, is_answer: fn(&Message) -> bool| {
        assert_eq!(primary.received(world, is_answer), 0);
        world.release();
        assert_eq!(primary.received(world, is_answer), 1);
        world.delays_slots = true;
    };
    assert_waits(&mut world, |it| matches!(it, Message::Welcome { .. }));

    let log = world.core.log();
    let start = Message::Start {
        from: log.end(),
        hash: log.hash(),
        in_sync: false,
        is_store_corrupt: false,
    };
    primary.send(&mut world, start);
    assert_waits(&mut world, |it| matches!(it, Message::Ready { .. }));

    primary.send(&mut world, Message::Join);
    assert_waits(&mut world, |it| matches!(it, Message::Joined));
}

#[test]
fn a_mirror_refuses_a_rival_of_its_primary_and_an_older_version() {
    let mut world = World::primary_with_blocks();
    let mut peer = ScriptedPeer::primary(&mut world);
    let rival = Envelope { epoch: Epoch { nonce: 0, ..peer.envelope.epoch }, ..peer.envelope };
    let older = Envelope { version: ConfigVersion(1), ..peer.envelope };

    for envelope in [rival, older] {
        peer.link.0 += 2;
        peer.envelope = envelope;
        peer.send(&mut world, hello());
        assert!(peer.is_hung_up(&world));
    }
}
