//! Impossible log positions from a peer lead to a refusal of that peer, and to nothing else.

use outrigger_net::{Capabilities, Envelope, Message, RebuildRisk, SessionId};
use outrigger_replica::Role;
use outrigger_replica::internals::{Action, Event, Input, LinkId};
use outrigger_wal::{Epoch, Lsn};

use crate::world::{self, CLUSTER, PEER, SHARD, World};

/// A replica claims that its log ends inside a block of its primary. The primary has nothing to
/// compare there, so it cannot continue that log. Everything else goes on.
#[test]
fn a_log_end_inside_a_block_is_refused_and_the_primary_keeps_serving() {
    let mut world = World::primary_with_blocks();
    let link = world.actions.iter().rev().find_map(|action| match action {
        Action::Dial { link, .. } => Some(*link),
        _ => None,
    });
    let link = link.unwrap();
    world.give(Input::Connected(link));

    let envelope = world.actions.iter().rev().find_map(|action| match action {
        Action::Send { envelope, message: Message::Hello { .. }, .. } => Some(*envelope),
        _ => None,
    });
    let welcome = Message::Welcome {
        from: PEER,
        protocol: Capabilities::CURRENT.protocols.1,
        capabilities: Capabilities::CURRENT,
        history: world.history(world.within()),
    };
    world.hear(link, envelope.unwrap(), welcome);

    let refused = |action: &Action| {
        matches!(action, Action::Event(Event::NeedsBaseBackup { risk: RebuildRisk::Unproven, .. }))
    };
    assert!(world.actions.iter().any(refused), "{:?}", world.actions.last());
    assert_eq!(world.core.role(), Role::Primary);

    let commit = world.core.commit();
    assert!(world.core.appender().append_batch(&[b"it goes on"]).is_ok());
    world.give(Input::Tick);
    assert!(world.core.commit() > commit);
    assert!(world.core.serving_epoch().is_some());
}

/// A restarted primary requests the tail of a log from a position inside a block, or after its
/// end. The replica refuses, and accepts the next connection.
#[test]
fn a_fetch_from_inside_a_block_is_refused_and_the_replica_keeps_running() {
    for after in [0, 1 << 30] {
        let mut world = World::primary_with_blocks();
        let config = world.core.config().unwrap();
        let mut envelope = Envelope {
            cluster: CLUSTER,
            shard: SHARD,
            epoch: Epoch { number: 9, nonce: 9 },
            coordinator_epoch: 1,
            version: config.version,
            session: SessionId(5),
        };

        for call in 1..3 {
            envelope.session = SessionId(call);
            let link = LinkId(call * 2);
            let hello = world::hello();
            world.hear(link, envelope, hello);

            let greeted = |action: &Action| match action {
                Action::Send { link: sent_on, message: Message::Welcome { .. }, .. } => {
                    *sent_on == link
                }
                _ => false,
            };
            assert!(world.actions.iter().any(greeted), "call {call}: {:?}", world.actions.last());
            let from = Lsn(world.within().0 + after);
            world.hear(link, envelope, Message::Fetch { from, to: Lsn(u64::MAX) });

            let hung_up = |action: &Action| matches!(action, Action::Hangup(at) if *at == link);
            assert!(world.actions.iter().any(hung_up), "call {call}: {:?}", world.actions.last());
            assert_eq!(world.core.role(), Role::Mirror);
        }
    }
}
