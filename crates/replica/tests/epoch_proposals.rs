//! Reactions of a replica to a configuration: who serves in which epoch, and which connections are
//! opened or accepted.

use std::time::Duration;

use outrigger_net::{
    AcceptedDataLoss, ConfigVersion, Envelope, Message, RefusalReason, SessionId, ShardConfig,
};
use outrigger_replica::internals::{Action, Event, Input, LinkId};
use outrigger_replica::{Role, SwitchoverRequest};
use outrigger_wal::{DurableMark, Epoch, Lsn};

use crate::world::{self, CLUSTER, ME, PEER, SHARD, World};

fn record_config(world: &mut World, config: ShardConfig) {
    world.give(Input::Config { config, coordinator_epoch: 1 });
}

fn next_config(world: &World, change: impl FnOnce(&mut ShardConfig)) -> ShardConfig {
    let config = world.core.config().unwrap();
    let mut new = ShardConfig { version: config.version.next(), ..ShardConfig::clone(config) };
    change(&mut new);
    new
}

/// The configuration store had already recorded a higher epoch number, so it records the proposal
/// under that number. The proposer still wins, with the recorded epoch.
#[test]
fn a_proposal_recorded_under_a_higher_epoch_number_wins() {
    let mut world = World::started();
    let mut proposed = world.propose_epoch();
    proposed.epoch.number += 5;
    record_config(&mut world, proposed.clone());
    assert_eq!(world.core.role(), Role::Primary);
    assert_eq!(world.core.epoch(), proposed.epoch);
    assert_eq!(world.core.serving_epoch(), Some(proposed.epoch));
}

/// Another nonce belongs to another proposer, and a lower number to an older proposal. So the
/// replica proposes an epoch again.
#[test]
fn a_proposal_recorded_with_another_nonce_or_a_lower_number_loses() {
    for (number, nonce) in [(0, 1), (5, 1), (-1, 0)] {
        let mut world = World::started();
        let mut proposed = world.propose_epoch();
        proposed.epoch.number = proposed.epoch.number.saturating_add_signed(number);
        proposed.epoch.nonce ^= nonce;
        record_config(&mut world, proposed.clone());
        assert_eq!(world.core.role(), Role::Promoting, "{number} {nonce}");

        let again = world.actions.iter().rev().find_map(|action| match action {
            Action::SwapConfig { new, .. } => Some(new.epoch),
            _ => None,
        });
        assert!(again.unwrap() != proposed.epoch);
        assert!(again.unwrap().number > proposed.epoch.number);
    }
}

/// The replicas are [me, peer], and the peer is not in sync. While it is excluded, the primary does
/// not dial it.
#[test]
fn an_excluded_replica_is_not_dialled() {
    let mut world = World::started();
    let mut proposed = world.propose_epoch();
    proposed.replicas[1].excluded = true;
    record_config(&mut world, proposed);
    assert_eq!(world.core.role(), Role::Primary);

    let calls = |world: &World| {
        world
            .actions
            .iter()
            .filter(|action| matches!(action, Action::Dial { peer, .. } if *peer == PEER))
            .count()
    };
    assert_eq!(calls(&world), 0);

    let let_in = next_config(&world, |new| new.replicas[1].excluded = false);
    record_config(&mut world, let_in);
    assert_eq!(calls(&world), 1);

    // It is excluded again, and then removed: the connection closes, and no other one is tried.
    let out_again = next_config(&world, |new| new.replicas[1].excluded = true);
    record_config(&mut world, out_again);
    assert!(matches!(world.actions.last(), Some(Action::Hangup(_))), "{:?}", world.actions.last());

    let removed = next_config(&world, |new| new.replicas.truncate(1));
    record_config(&mut world, removed);
    for _ in 0..10_000 {
        world.give(Input::Tick);
    }
    assert_eq!(calls(&world), 1);
    assert!(world.core.serving_epoch().is_some());
    assert!(
        world.core.deadline().is_some_and(|at| at.0 > 0),
        "a deadline in the past would cause a busy loop"
    );
}

fn hello(world: &World, version: ConfigVersion) -> (Envelope, Message) {
    let epoch = Epoch { number: world.core.epoch().number + 1, nonce: 9 };
    let envelope = Envelope {
        cluster: CLUSTER,
        shard: SHARD,
        epoch,
        coordinator_epoch: 1,
        version,
        session: SessionId(5),
    };
    let message = world::hello();
    (envelope, message)
}

/// An excluded replica connects as a primary and is refused. If a configuration that is not known
/// here yet has included and promoted it, it is accepted.
#[test]
fn calls_of_an_excluded_replica_are_refused_unless_its_configuration_is_newer() {
    for newer in [false, true] {
        let mut world = World::primary_with_blocks();
        let held = next_config(&world, |new| new.replicas[1].excluded = true);
        let version = if newer { held.version.next() } else { held.version };
        record_config(&mut world, held);

        let (envelope, message) = hello(&world, version);
        world.hear(LinkId(2), envelope, message);
        let refused = world.actions.iter().any(|action| {
            matches!(
                action,
                Action::Send {
                    message: Message::Refuse { reason: RefusalReason::NotInConfiguration, .. },
                    ..
                }
            )
        });
        assert_eq!(refused, !newer);
        assert_eq!(world.core.role() == Role::Mirror, newer);
    }
}

/// This replica is made primary, but its log ends below its recorded durable floor, so it waits.
/// After an administrator accepts the data loss it serves. Its floor is then the end of its log,
/// whatever the epoch of the older mark.
#[test]
fn an_accepted_data_loss_lowers_the_durable_floor() {
    let mut world = World::started();
    let mut config = world.propose_epoch();
    let end = world.core.log().end();
    config.primary = PEER;
    config.version = config.version.next();
    config.replicas[1].is_member = true;
    record_config(&mut world, config.clone());
    config.primary = ME;
    config.epoch = Epoch { number: 7, nonce: 7 };
    config.version = config.version.next();
    config.replicas[0].durable = DurableMark { epoch: 6, lsn: Lsn(1 << 20) };
    record_config(&mut world, config.clone());

    let below = |action: &Action| matches!(action, Action::Event(Event::BelowDurableFloor { .. }));
    assert!(world.actions.iter().any(below));
    assert!(world.core.control().is_lost);
    assert_eq!(world.core.role(), Role::Promoting, "it waits for the other member");
    config.epoch = Epoch { number: 8, nonce: 8 };
    config.version = config.version.next();
    config.accepted_loss = Some(AcceptedDataLoss { instance: ME, epoch: 8, end });
    config.replicas[1].is_member = false;
    config.replicas[1].excluded = true;
    record_config(&mut world, config.clone());
    assert_eq!(world.core.serving_epoch(), Some(config.epoch), "{:?}", world.actions.last());

    // The accepted loss does not limit marks of the new epoch, or of another replica.
    assert_eq!(config.accepted_loss_end(ME, 7), Some(end));
    assert_eq!(config.accepted_loss_end(ME, 8), None);
    assert_eq!(config.accepted_loss_end(PEER, 7), None);
}

fn refusals(world: &World) -> usize {
    world.actions.iter().filter(|action| matches!(action, Action::SwitchoverFailed { .. })).count()
}

/// Impossible switchovers: the replica does not serve, the epoch or version is wrong, or the
/// coordinator is deposed. Or the successor is not in sync, or has no stream. Each is refused, and
/// writes continue.
#[test]
fn an_impossible_switchover_is_refused_and_writes_continue() {
    let mut starting = World::started();
    let any = SwitchoverRequest {
        to: PEER,
        max_pause: Duration::from_millis(100),
        epoch: Epoch::NONE,
        version: ConfigVersion(0),
        coordinator_epoch: 1,
    };
    starting.give(Input::Switchover(any));
    assert_eq!(refusals(&starting), 1);

    let mut world = World::primary_with_blocks();
    let both = next_config(&world, |new| new.replicas[1].is_member = true);
    let version = both.version;
    let right = SwitchoverRequest { epoch: both.epoch, version, ..any };
    let wrong = [
        SwitchoverRequest { coordinator_epoch: 0, ..right },
        SwitchoverRequest { version: version.next(), ..right },
        SwitchoverRequest {
            epoch: Epoch { number: right.epoch.number + 1, ..right.epoch },
            ..right
        },
        SwitchoverRequest { epoch: Epoch { nonce: 0, ..right.epoch }, ..right },
        SwitchoverRequest { to: ME, ..right },
        // The successor is in sync, but nothing streams to it.
        right,
    ];
    record_config(&mut world, both);
    for (refused, proposed) in wrong.into_iter().enumerate() {
        world.give(Input::Switchover(proposed));
        assert_eq!(refusals(&world), refused + 1, "{proposed:?}");
        assert_eq!(world.core.switchover_target(), None);
        assert!(world.core.appender().append_batch(&[b"it goes on"]).is_ok());
    }
}
