//! Test support: the other end of a connection of the replica in a [`World`], played by the test.

use std::time::Duration;

use outrigger_net::{Capabilities, Envelope, History, Message, SessionId, ShardConfig};
use outrigger_replica::internals::{Action, Input, LinkId};
use outrigger_wal::InstanceId;

use crate::configs::{epoch, in_sync_replica, next};
use crate::world::{CLUSTER, ME, PEER, SHARD, World, hello};

pub(crate) const THIRD: InstanceId = InstanceId(3);

/// Returns the configuration that makes the replica the candidate of a set of three.
pub(crate) fn promotion(world: &World) -> ShardConfig {
    next(world.core.control().config.as_ref().unwrap(), |config| {
        config.epoch = epoch(config.epoch.number + 1);
        config.replicas = [ME, PEER, THIRD].map(|member| in_sync_replica(member, 0)).into();
    })
}

pub(crate) fn record(world: &mut World, config: ShardConfig) {
    world.give(Input::Config { config, coordinator_epoch: 1 });
}

/// Returns the history of a peer that holds the same log as the replica.
pub(crate) fn same_log(world: &World) -> History {
    let log = world.core.log();
    History { hash: log.hash(), followed_epoch: log.epoch().number, ..world.history(log.end()) }
}

pub(crate) struct ScriptedPeer {
    instance: InstanceId,
    pub(crate) link: LinkId,
    pub(crate) envelope: Envelope,
}

impl ScriptedPeer {
    /// Connects as the primary of a later epoch.
    pub(crate) fn primary(world: &mut World) -> Self {
        let envelope = Envelope {
            cluster: CLUSTER,
            shard: SHARD,
            epoch: epoch(9),
            coordinator_epoch: 1,
            version: world.core.control().version,
            session: SessionId(5),
        };

        let peer = Self { instance: PEER, link: LinkId(2), envelope };
        peer.send(world, hello());
        peer
    }

    /// Accepts the replica's last connection to `instance`, and answers with this history.
    pub(crate) fn mirror(world: &mut World, instance: InstanceId, history: History) -> Self {
        let link = world.actions.iter().rev().find_map(|action| match action {
            Action::Dial { link, peer, .. } if *peer == instance => Some(*link),
            _ => None,
        });
        let link = link.expect("the replica has dialled");
        world.give(Input::Connected(link));

        let envelope = world.actions.iter().rev().find_map(|action| match action {
            Action::Send { envelope, message: Message::Hello { .. }, .. } => Some(*envelope),
            _ => None,
        });
        let peer = Self { instance, link, envelope: envelope.unwrap() };

        let capabilities = Capabilities::CURRENT;
        let protocol = capabilities.protocols.1;
        peer.send(world, Message::Welcome { from: instance, protocol, capabilities, history });
        peer
    }

    /// Closes the connection of a mirror, and answers the next one with this history.
    pub(crate) fn reconnect(self, world: &mut World, history: History) -> Self {
        world.give(Input::Closed(self.link));
        world.pass(Duration::from_secs(1));
        world.give(Input::Tick);
        Self::mirror(world, self.instance, history)
    }

    pub(crate) fn send(&self, world: &mut World, message: Message) {
        world.hear(self.link, self.envelope, message);
    }

    /// Returns how many such messages the replica has sent on this connection.
    pub(crate) fn received(&self, world: &World, is_wanted: impl Fn(&Message) -> bool) -> usize {
        let wanted = world.actions.iter().filter(|action| match action {
            Action::Send { link, message, .. } => *link == self.link && is_wanted(message),
            _ => false,
        });
        wanted.count()
    }

    pub(crate) fn is_hung_up(&self, world: &World) -> bool {
        world.actions.iter().any(|it| matches!(it, Action::Hangup(link) if *link == self.link))
    }
}
