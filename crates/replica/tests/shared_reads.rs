//! Two replicas were away, and return at the same position of the log.
//!
//! Their primary used to read each segment once for each of them. The second read came from the
//! page cache, but the data was still transferred, verified and held in memory twice.

use bytes::Bytes;
use outrigger_net::{
    Capabilities, Envelope, History, Message, ReplicaInfo, ReplicaKind, ShardConfig,
};
use outrigger_replica::internals::{Action, Input, LinkId};
use outrigger_wal::{DurableMark, InstanceId, Lsn};

use crate::world::{PEER, World};

const THIRD: InstanceId = InstanceId(3);

/// A primary with two mirrors that are not connected yet. Nothing of its log is in memory.
fn primary_with_two_mirrors() -> World {
    let mut world = World::primary_with_blocks();
    let config = ShardConfig::clone(world.core.config().unwrap());
    let mut replicas = config.replicas.clone();
    let addresses = vec!["10.0.0.3:1".to_owned()];
    replicas.push(ReplicaInfo {
        instance: THIRD,
        addresses,
        is_member: false,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    });

    let config = ShardConfig { version: config.version.next(), replicas, ..config };
    world.give(Input::Config { config, coordinator_epoch: 1 });
    world
}

/// A replica with an empty log answers on its connection, up to the start of the stream.
fn reconnect(world: &mut World, replica: InstanceId) -> (LinkId, Envelope) {
    let dialled = world.actions.iter().rev().find_map(|action| match action {
        Action::Dial { link, peer, .. } if *peer == replica => Some(*link),
        _ => None,
    });
    let link = dialled.unwrap();
    world.give(Input::Connected(link));

    let greeted = world.actions.iter().find_map(|action| match action {
        Action::Send { link: on, envelope, message: Message::Hello { .. }, .. } if *on == link => {
            Some(*envelope)
        }
        _ => None,
    });

    let envelope = greeted.unwrap();
    let history = History::default();
    let capabilities = Capabilities::CURRENT;
    let protocol = capabilities.protocols.1;
    world.hear(link, envelope, Message::Welcome { from: replica, protocol, capabilities, history });
    world.hear(link, envelope, Message::Ready { at: Lsn::ZERO });
    (link, envelope)
}

/// Returns the blocks that were sent on a connection.
fn sent_blocks(world: &World, link: LinkId) -> Vec<Bytes> {
    let mut blocks = Vec::new();
    for action in &world.actions {
        if let Action::Send { link: on, message: Message::Data { .. }, body, .. } = action
            && *on == link
        {
            blocks.extend(body.iter().cloned());
        }
    }
    blocks
}

#[test]
fn replicas_that_need_the_same_blocks_share_one_read() {
    let mut world = primary_with_two_mirrors();
    world.delays_reads = true;
    let (first, _) = reconnect(&mut world, PEER);
    assert_eq!(world.held.len(), 1);

    let (second, _) = reconnect(&mut world, THIRD);
    assert_eq!(world.held.len(), 1, "the blocks that it needs are already being read");
    world.release();

    let one = sent_blocks(&world, first);
    let other = sent_blocks(&world, second);
    assert!(one.len() > 4, "{} blocks", one.len());

    let places = |blocks: &[Bytes]| blocks.iter().map(|block| block.as_ptr()).collect::<Vec<_>>();
    assert_eq!(places(&one), places(&other), "both get the same memory");
}

/// The connection that caused the read breaks meanwhile. Its result then belongs to nobody, and the
/// other replica would wait for it for ever.
#[test]
fn a_shared_read_is_repeated_when_its_requester_disconnects() {
    let mut world = primary_with_two_mirrors();
    world.delays_reads = true;
    let (first, _) = reconnect(&mut world, PEER);
    let (second, _) = reconnect(&mut world, THIRD);
    world.give(Input::Closed(first));
    assert_eq!(world.held.len(), 2);

    world.release();
    assert!(sent_blocks(&world, first).is_empty());
    assert!(sent_blocks(&world, second).len() > 4);
}
