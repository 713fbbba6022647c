//! State that a replica has accepted survives a restart, and costs no more writes of the control
//! file than necessary.
//!
//! During a switchover the replicas used to write their control files at each step: for the
//! configuration, for its epoch, and for being in sync. Each time commits waited for two more
//! durable writes. A step now waits only for what the slots of the control file do not have yet.

use outrigger_net::{
    ConfigVersion, Envelope, Message, MinInSync, RefusalReason, ReplicaInfo, ReplicaKind,
    SessionId, ShardConfig,
};
use outrigger_replica::Role;
use outrigger_replica::internals::{Action, Event, Input, LinkId};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

use crate::world::{self, CLUSTER, ME, PEER, SHARD, World};

const fn epoch(number: u64) -> Epoch {
    Epoch { number, nonce: number as u128 }
}

fn config_event(number: u64, primary: InstanceId) -> Input {
    let replica = |instance| ReplicaInfo {
        instance,
        addresses: Vec::new(),
        is_member: true,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    };

    let config = ShardConfig {
        version: ConfigVersion(number),
        epoch: epoch(number),
        primary,
        replicas: vec![replica(ME), replica(PEER)],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    };
    Input::Config { config, coordinator_epoch: 1 }
}

/// The peer connects as the primary of this epoch. Returns the answer.
fn hello_from_peer(world: &mut World, link: u64, number: u64) -> Message {
    let link = LinkId(link);
    world.hear(link, envelope(link, number), world::hello());
    last_answer(world, link)
}

fn last_answer(world: &World, link: LinkId) -> Message {
    let last = world.actions.iter().rev().find_map(|action| match action {
        Action::Send { link: on, message, .. } if *on == link => Some(message.clone()),
        _ => None,
    });
    last.unwrap()
}

const fn envelope(link: LinkId, number: u64) -> Envelope {
    Envelope {
        cluster: CLUSTER,
        shard: SHARD,
        epoch: epoch(number),
        coordinator_epoch: 1,
        version: ConfigVersion(number),
        session: SessionId(link.0),
    }
}

/// The primary starts the stream at the end of the log. Returns whether the replica is ready.
fn start_stream(world: &mut World, link: u64, number: u64, in_sync: bool) -> bool {
    let link = LinkId(link);
    let from = world.core.log().end();
    let hash = world.core.log().hash();
    world.hear(
        link,
        envelope(link, number),
        Message::Start { from, hash, in_sync, is_store_corrupt: false },
    );
    let ready = |action: &Action| match action {
        Action::Send { link: sent_on, message: Message::Ready { .. }, .. } => *sent_on == link,
        _ => false,
    };
    world.actions.iter().any(ready)
}

/// The configuration names the primary that connects, so both slots already have everything that
/// must be durable.
#[test]
fn following_the_recorded_primary_needs_no_control_write() {
    let mut world = World::started();
    world.give(config_event(5, PEER));
    let before = world.slots_written;
    assert!(matches!(hello_from_peer(&mut world, 1, 5), Message::Welcome { .. }));
    assert!(start_stream(&mut world, 1, 5, true));
    assert_eq!(world.slots_written, before);
}

/// The store answers each request with the same old version. A request for each answer would keep a
/// core busy.
#[test]
fn an_outdated_configuration_is_not_requested_again_at_once() {
    let mut world = World::started();
    world.give(config_event(5, PEER));
    let mut world = world.restarted();
    world.actions.clear();
    world.give(config_event(4, PEER));
    let is_request = |action: &Action| matches!(action, Action::ReadConfig);
    assert!(!world.actions.iter().any(is_request), "{:?}", world.actions);
}

/// After a restart the same replica refuses the previous primary, even if only the configuration
/// proves that it is the previous one.
#[test]
fn a_restarted_mirror_refuses_the_previous_primary() {
    let mut world = World::started();
    assert!(matches!(hello_from_peer(&mut world, 1, 4), Message::Welcome { .. }));
    world.give(config_event(5, PEER));
    assert!(matches!(hello_from_peer(&mut world, 2, 5), Message::Welcome { .. }));

    let mut world = world.restarted();
    let refused = hello_from_peer(&mut world, 1, 4);
    assert!(
        matches!(refused, Message::Refuse { reason: RefusalReason::StaleEpoch, .. }),
        "{refused:?}"
    );

    // It learns the reason: a primary ends its epoch when a replica has accepted a higher one.
    let told = |action: &Action| matches!(action, Action::Send { envelope, .. } if envelope.epoch == epoch(5));
    assert!(world.actions.iter().any(told));
    assert!(matches!(hello_from_peer(&mut world, 2, 5), Message::Welcome { .. }));
}

/// A primary that is not known here is accepted durably before it gets an answer. So is a change of
/// being in sync.
#[test]
fn newly_accepted_state_is_durable_before_the_answer() {
    let mut world = World::started();
    world.give(config_event(5, PEER));
    let before = world.slots_written;
    assert!(matches!(hello_from_peer(&mut world, 1, 6), Message::Welcome { .. }));
    assert_eq!(world.slots_written, before + 2, "both slots");
    assert!(start_stream(&mut world, 1, 6, false));
    assert_eq!(world.slots_written, before + 4, "both slots");

    let world = world.restarted();
    assert_eq!(world.core.control().epoch, epoch(6));
    assert!(!world.core.control().has_joined);
}

/// A promoted replica serves as soon as its acceptance is durable, which takes one write of each
/// slot. After a crash it takes a new epoch above that one.
#[test]
fn a_promotion_waits_for_one_write_of_each_control_slot() {
    let mut world = World::started();
    world.give(config_event(4, PEER));
    assert!(matches!(hello_from_peer(&mut world, 1, 4), Message::Welcome { .. }));
    assert!(start_stream(&mut world, 1, 4, true));
    let before = world.slots_written;
    world.give(config_event(5, ME));
    assert_eq!(world.core.role(), Role::Primary);

    let became_primary =
        |action: &Action| matches!(action, Action::Event(Event::BecamePrimary { .. }));
    assert!(world.actions.iter().any(became_primary));

    // The second write is for the epoch itself, and runs together with the first block.
    assert_eq!(world.slots_written, before + 4);
    let mut world = world.restarted();
    world.give(config_event(5, ME));

    let asked = world.actions.iter().find_map(|action| match action {
        Action::SwapConfig { new, .. } => Some(new.epoch),
        _ => None,
    });
    assert!(asked.unwrap().number > 5);
}

/// Only a configuration that is recorded after the start has every durable floor that the replica
/// reported before, and so shows whether its disk was rolled back.
#[test]
fn a_replica_that_was_promoted_before_it_started_takes_a_new_epoch() {
    let mut world = World::started();
    assert!(matches!(hello_from_peer(&mut world, 1, 4), Message::Welcome { .. }));
    world.give(config_event(5, ME));

    let is_proposal =
        |action: &Action| matches!(action, Action::SwapConfig { new, .. } if new.epoch.number > 5);
    assert!(world.actions.iter().any(is_proposal));
}

/// Returns a replica that must truncate its log and has not marked that in both slots yet, with the
/// end of its log.
fn replica_with_marked_truncation() -> (World, Lsn) {
    let mut world = World::started();
    world.give(config_event(4, PEER));
    assert!(matches!(hello_from_peer(&mut world, 9, 4), Message::Welcome { .. }));
    assert!(start_stream(&mut world, 9, 4, true));
    world.give(config_event(5, ME));

    let begin = world.core.log().end();
    let hash = world.core.log().hash();
    assert!(world.core.appender().append_batch(&[&[7; 9_000]]).is_ok());

    world.give(Input::Tick);
    let end = world.core.log().end();
    assert!(end > begin);
    assert!(matches!(hello_from_peer(&mut world, 1, 8), Message::Welcome { .. }));

    world.delays_slots = true;
    let start = Message::Start { from: begin, hash, in_sync: true, is_store_corrupt: false };
    world.hear(LinkId(1), envelope(LinkId(1), 8), start);
    assert!(world.core.control().truncation.is_some(), "{:?}", last_answer(&world, LinkId(1)));
    (world, end)
}

/// A replica in this state was told to shut down and never did. Its durable mark was below the end
/// of its log, so it wrote its control file again and again. Found by seed 6926 of the whole
/// cluster.
#[test]
fn a_replica_about_to_truncate_its_log_shuts_down_on_request() {
    let (mut world, _) = replica_with_marked_truncation();
    world.give(Input::Close);
    world.release();
    assert_eq!(world.core.role(), Role::Down);
}

/// A truncation was marked, and the connection closed before anything was truncated. The primary
/// connects again. It learns the end of the log only after the mark is gone from both slots.
/// Otherwise a crash would truncate what this replica has just reported.
#[test]
fn a_truncation_mark_is_cleared_before_the_log_end_is_reported() {
    let (mut world, end) = replica_with_marked_truncation();
    world.give(Input::Closed(LinkId(1)));
    let count_before = world.actions.len();
    world.hear(LinkId(2), envelope(LinkId(2), 8), world::hello());
    assert_eq!(world.actions.len(), count_before, "{:?}", world.actions.last());

    world.release();
    assert!(matches!(last_answer(&world, LinkId(2)), Message::Welcome { .. }));
    assert_eq!(world.restarted().core.log().end(), end);
}
