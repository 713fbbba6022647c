//! The commit LSN that a primary reports applies only to its own log.
//!
//! A replica learned from a primary a commit LSN beyond the end of its own log. Then an accepted
//! data loss gave its log other blocks at the same LSNs, because it was promoted or followed a
//! promoted replica. It used to take these blocks for committed. So it applied blocks that no other
//! replica had. And a primary that had stepped down committed beyond the LSN that it had reported.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_net::{
    ConfigVersion, Envelope, Message, MinInSync, ReplicaInfo, ReplicaKind, SessionId, ShardConfig,
};
use outrigger_replica::internals::{Action, Input, LinkId};
use outrigger_replica::{Role, SwitchoverRequest};
use outrigger_wal::internals::Fetch;
use outrigger_wal::{DurableMark, Epoch, Lsn};

use crate::world::{self, CLUSTER, ME, PEER, SHARD, World};

/// Far beyond the end of every log in this file.
const FAR: Lsn = Lsn(64 << 20);

/// The peer connects as the primary of `epoch`, and streams from the end of the log here.
fn follow_peer(world: &mut World, link: LinkId, epoch: Epoch) -> Envelope {
    let session = SessionId(link.0);
    let envelope = Envelope {
        cluster: CLUSTER,
        shard: SHARD,
        epoch,
        coordinator_epoch: 1,
        version: ConfigVersion(1),
        session,
    };

    let hello = world::hello();
    world.hear(link, envelope, hello);
    let from = world.core.log().end();
    let hash = world.core.log().hash();
    world.hear(
        link,
        envelope,
        Message::Start { from, hash, in_sync: false, is_store_corrupt: false },
    );

    let ready = |action: &Action| match action {
        Action::Send { link: sent_on, message: Message::Ready { .. }, .. } => *sent_on == link,
        _ => false,
    };
    assert!(world.actions.iter().any(ready), "{:?}", world.actions.last());
    envelope
}

/// Returns the blocks of another replica that served in `epoch`, from the start of its epoch.
fn another_history(ahead: u64) -> (Epoch, Message, Bytes) {
    let mut other = World::started_with_tail(8 << 20);
    let mut proposed = other.propose_epoch();
    proposed.epoch.number += ahead;

    let epoch = proposed.epoch;
    let start = other.core.log().end();
    other.give(Input::Config { config: proposed, coordinator_epoch: 1 });
    assert!(other.core.appender().append_batch(&[&[7; 9_000]]).is_ok());

    other.give(Input::Tick);
    let Ok(Fetch::Blocks(blocks)) = other.core.log().fetch(start, 1 << 20) else {
        panic!("the blocks are in memory")
    };

    let lens =
        blocks.iter().map(|block| (block.header().true_len, block.header().stored_len)).collect();
    let mut body = BytesMut::new();
    blocks.iter().for_each(|block| body.extend_from_slice(block.stored()));
    (epoch, Message::Data { start, commit: start, retain_from: Lsn::ZERO, lens }, body.freeze())
}

/// The first primary reported FAR as committed, and is gone. The second one streams blocks that
/// nobody else has, and reports that.
#[test]
fn a_commit_lsn_counts_only_for_the_blocks_of_its_primary() {
    let (epoch, data, body) = another_history(5);
    let mut world = World::started();
    let before = world.core.commit();
    let first = Epoch { number: 1, nonce: 1 };
    let envelope = follow_peer(&mut world, LinkId(1), first);
    world.hear(LinkId(1), envelope, Message::Commit { commit: FAR, retain_from: Lsn::ZERO });
    world.give(Input::Closed(LinkId(1)));

    let envelope = follow_peer(&mut world, LinkId(2), epoch);
    world.give(Input::Frame { link: LinkId(2), envelope, message: data, body });
    assert!(world.core.log().durable() > before, "{:?}", world.actions.last());
    assert_eq!(world.core.commit(), before);

    // The commit LSN of that primary itself counts.
    let durable = world.core.log().durable();
    world.hear(LinkId(2), envelope, Message::Commit { commit: durable, retain_from: Lsn::ZERO });
    assert_eq!(world.core.commit(), durable);
}

/// A replica that knows the commit LSN FAR is promoted, and its peer joins the in-sync set. It
/// seals blocks that the peer does not have, and steps down. None of these blocks becomes committed
/// here.
#[test]
fn stepping_down_ignores_the_commit_lsn_of_an_earlier_primary() {
    let mut world = World::started();
    let envelope = follow_peer(&mut world, LinkId(1), Epoch { number: 1, nonce: 1 });
    world.hear(LinkId(1), envelope, Message::Commit { commit: FAR, retain_from: Lsn::ZERO });
    world.give(Input::Closed(LinkId(1)));

    let replica = |instance| ReplicaInfo {
        instance,
        addresses: Vec::new(),
        is_member: instance == ME,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    };

    let known = ShardConfig {
        version: ConfigVersion(2),
        epoch: Epoch { number: 8, nonce: 8 },
        primary: ME,
        replicas: vec![replica(ME), replica(PEER)],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    };
    let earlier = ShardConfig {
        version: ConfigVersion(1),
        epoch: envelope.epoch,
        primary: PEER,
        ..known.clone()
    };
    world.give(Input::Config { config: earlier, coordinator_epoch: 1 });
    world.give(Input::Config { config: known.clone(), coordinator_epoch: 1 });
    assert_eq!(world.core.role(), Role::Primary);

    let mut both = ShardConfig { version: known.version.next(), ..known };
    both.replicas[1].is_member = true;
    world.give(Input::Config { config: both.clone(), coordinator_epoch: 1 });

    let committed = world.core.commit();
    assert!(world.core.appender().append_batch(&[&[7; 9_000]]).is_ok());
    world.give(Input::Tick);
    assert!(world.core.log().durable() > committed);
    assert_eq!(world.core.commit(), committed, "the peer does not have it");

    world.give(Input::StepDown(SwitchoverRequest {
        to: PEER,
        max_pause: Duration::from_millis(100),
        epoch: both.epoch,
        version: both.version,
        coordinator_epoch: 1,
    }));

    assert_eq!(world.core.role(), Role::Mirror);
    assert_eq!(world.core.commit(), committed);
    let is_step_down =
        |action: &Action| matches!(action, Action::SteppedDown { at, .. } if *at == committed);
    assert!(world.actions.iter().any(is_step_down), "{:?}", world.actions.last());
}
