//! Which answers of a mirror its primary believes, and for how long (S1, S6).

use outrigger_net::{History, Message};
use outrigger_replica::internals::{CoreOptions, Input};
use outrigger_wal::{DurableMark, InstanceId, Lsn};

use crate::scripted_peer::{ScriptedPeer, THIRD, promotion, record, same_log};
use crate::world::{PEER, World};

/// Returns the primary of a set of three, and a mirror that has acknowledged its whole log.
fn primary_and_mirror() -> (World, ScriptedPeer) {
    let mut world = World::primary_with_blocks();
    let config = promotion(&world);
    record(&mut world, config);

    let history = same_log(&world);
    let at = history.end;
    let mirror = ScriptedPeer::mirror(&mut world, PEER, history);
    mirror.send(&mut world, Message::Ready { at });

    let ack = acknowledgement(&world);
    mirror.send(&mut world, ack);
    assert!(world.core.serving_epoch().is_some());
    (world, mirror)
}

fn acknowledgement(world: &World) -> Message {
    let log = world.core.log();
    Message::Ack { received: log.end(), durable: log.end(), hash: log.hash(), applied: Lsn::ZERO }
}

/// Appends a record, and returns its acknowledgement.
fn append(world: &mut World) -> Message {
    assert!(world.core.appender().append_batch(&[b"record"]).is_ok());
    world.give(Input::Tick);
    acknowledgement(world)
}

fn is_told_of_a_loss(world: &World, mirror: &ScriptedPeer) -> bool {
    mirror.received(world, |it| matches!(it, Message::Lost)) > 0
}

#[test]
fn a_member_that_returns_with_less_than_it_acknowledged_is_told_so_until_it_has_persisted_that() {
    let (mut world, mirror) = primary_and_mirror();
    let shorter = same_log(&world);
    let ack = append(&mut world);
    mirror.send(&mut world, ack);

    let complete = same_log(&world);
    let mut mirror = mirror.reconnect(&mut world, complete);
    assert!(!is_told_of_a_loss(&world, &mirror));

    for _ in 0..2 {
        mirror = mirror.reconnect(&mut world, shorter.clone());
        assert!(is_told_of_a_loss(&world, &mirror));

        // Nobody has asked it to join, so this proves nothing.
        mirror.send(&mut world, Message::Joined);
    }

    mirror.send(&mut world, Message::Ready { at: shorter.end });
    assert!(!mirror.is_hung_up(&world));
    let mirror = mirror.reconnect(&mut world, shorter);
    assert!(!is_told_of_a_loss(&world, &mirror));
}

#[test]
fn a_member_that_truncates_what_it_acknowledged_is_lost() {
    let (mut world, mirror) = primary_and_mirror();
    let history = same_log(&world);
    let mirror = mirror.reconnect(&mut world, history.clone());

    mirror.send(&mut world, Message::Ready { at: Lsn::ZERO });
    assert!(mirror.is_hung_up(&world));
    let mirror = mirror.reconnect(&mut world, history);
    assert!(is_told_of_a_loss(&world, &mirror));
}

#[test]
fn only_a_member_is_lost_when_its_log_ends_below_its_durable_floor() {
    for is_member in [true, false] {
        let mut world = World::primary_with_blocks();
        let mut config = promotion(&world);
        config.replicas[1].is_member = is_member;
        config.replicas[1].durable = DurableMark { epoch: 1, lsn: world.core.log().end() };
        record(&mut world, config);

        let mirror = ScriptedPeer::mirror(&mut world, PEER, History::default());
        assert_eq!(is_told_of_a_loss(&world, &mirror), is_member);
    }
}

#[test]
fn only_the_answer_to_the_open_request_confirms_a_read() {
    let (mut world, mirror) = primary_and_mirror();
    world.give(Input::LinearizableReads { epoch: world.core.epoch(), count: 1 });

    mirror.send(&mut world, Message::ReadIndexAck { last_read: 7 });
    assert_eq!(world.core.confirmed_reads(), 0);
    mirror.send(&mut world, Message::ReadIndexAck { last_read: 1 });
    assert_eq!(world.core.confirmed_reads(), 1);
}

#[test]
fn a_mirror_that_lags_counts_as_stalled_only_if_it_makes_no_progress() {
    // The mirror is always a record behind. `answer` gets the acknowledgements that it could send.
    let is_dropped = |answer: fn(&[Message]) -> Message| {
        let (mut world, mirror) = primary_and_mirror();
        let mut acks = vec![acknowledgement(&world)];
        for _ in 0..30 {
            let ack = append(&mut world);
            world.pass(CoreOptions::default().replica_stall_timeout / 20);
            mirror.send(&mut world, answer(&acks));
            acks.push(ack);
        }
        mirror.is_hung_up(&world)
    };

    assert!(is_dropped(|acks| acks[0].clone()));
    assert!(!is_dropped(|acks| acks[acks.len() - 1].clone()));
    assert!(!is_dropped(|_| Message::Keepalive));
}

/// Recovery needs the commit LSN in a block to tell corruption from a torn tail (L5).
#[test]
fn blocks_name_the_commits_that_all_members_hold_whatever_other_replicas_lack() {
    let mut world = World::primary_with_blocks();
    let committed = world.core.commit();
    append(&mut world);
    assert!(world.core.log().sealed_commit() >= committed);
}

#[test]
fn log_is_retained_without_a_limit_only_for_a_member_that_commits_wait_for() {
    let unlimited = |world: &World| -> Vec<InstanceId> {
        let streams = world.core.streams().into_iter();
        streams.filter(|it| it.slot.time_left.is_none()).map(|it| it.replica).collect()
    };

    // The time that is left is known once the log has grown for a while.
    let (mut world, mirror) = primary_and_mirror();
    for _ in 0..10 {
        let ack = append(&mut world);
        world.pass(CoreOptions::default().silence_timeout / 2);
        mirror.send(&mut world, ack);
    }
    assert_eq!(unlimited(&world), [PEER]);

    world.give(Input::Closed(mirror.link));
    assert_eq!(unlimited(&world), [PEER, THIRD]);
}
