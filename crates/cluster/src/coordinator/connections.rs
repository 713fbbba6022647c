//! Connections to instances, administrators and clients after their handshake.
//!
//! Each connected instance is sent the newest configuration of its shard, once per version. That is
//! how a mirror learns of its promotion. An instance sends something every second, so its
//! connection is closed when it falls silent. The transport sends the keepalives in the other
//! direction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::{ConfigVersion, Message, Role, SessionId, ShardConfig};
use outrigger_replica::internals::LinkId;
use outrigger_wal::{InstanceId, Micros, ShardId};

use super::event::Action;
use super::served_catalog::ServedCatalog;
use super::{CATALOG, CoordinatorOptions};
use crate::timers::Timers;

/// The peer of a connection, as its handshake named it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) role: Role,
    pub(super) shard: ShardId,
    pub(super) instance: InstanceId,
    pub(super) session: SessionId,
}

/// A request on a connection, to which the answer belongs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) link: LinkId,
    pub(super) op: u64,
}

#[derive(Debug)]
struct Connection {
    peer: Peer,
    administrator: Option<String>,
    client_addresses: Vec<String>,
    last_received: Micros,
    /// The last configuration version that was sent.
    notified_version: Option<ConfigVersion>,
}

/// The open connections.
#[derive(Debug)]
pub(super) struct Connections {
    open: BTreeMap<LinkId, Connection>,
    /// The connection to each instance.
    by_instance: BTreeMap<(ShardId, InstanceId), LinkId>,
    /// Whether any instance has announced a client address to this coordinator.
    has_announcements: bool,
    /// When each connection to an instance is silent for too long.
    timers: Timers<LinkId>,
    /// The replicas of the catalog that are connected to the coordinator's own replica.
    catalog_replicas: BTreeSet<InstanceId>,
    silence: Duration,
}

impl Connections {
    pub(super) const fn new(options: &CoordinatorOptions) -> Self {
        Self {
            open: BTreeMap::new(),
            by_instance: BTreeMap::new(),
            has_announcements: false,
            timers: Timers::new(),
            catalog_replicas: BTreeSet::new(),
            silence: options.silence,
        }
    }

    pub(super) fn insert(&mut self, link: LinkId, peer: Peer, now: Micros) {
        let connection = Connection {
            peer,
            administrator: None,
            client_addresses: Vec::new(),
            last_received: now,
            notified_version: None,
        };
        self.open.insert(link, connection);

        if peer.role == Role::Instance {
            self.by_instance.insert((peer.shard, peer.instance), link);
            self.set_timer(link);
        }
    }

    fn set_timer(&mut self, link: LinkId) {
        if let Some(connection) = self.open.get(&link)
            && connection.peer.role == Role::Instance
        {
            self.timers.set(link, connection.last_received.plus(self.silence));
        }
    }

    pub(super) fn set_administrator(&mut self, link: LinkId, name: String) {
        if let Some(connection) = self.open.get_mut(&link) {
            connection.administrator = Some(name);
        }
    }

    /// Returns who has sent a request that changes something: the name in the certificate, or
    /// `user@host`.
    pub(super) fn administrator(&self, requester: Requester) -> Option<String> {
        self.open.get(&requester.link)?.administrator.clone()
    }

    pub(super) fn set_client_addresses(&mut self, link: LinkId, addresses: Vec<String>) {
        if let Some(connection) = self.open.get_mut(&link) {
            connection.client_addresses = addresses;
            self.has_announcements = true;
        }
    }

    /// Returns the addresses that a connected instance has announced.
    pub(super) fn client_addresses(&self, shard: ShardId, instance: InstanceId) -> Vec<String> {
        let connection = self.to(shard, instance).and_then(|link| self.open.get(&link));
        connection.map(|connection| connection.client_addresses.clone()).unwrap_or_default()
    }

    /// Returns whether a connected instance has announced no address, although others have.
    pub(super) fn lacks_client_address(&self, shard: ShardId, instance: InstanceId) -> bool {
        let connection = self.to(shard, instance).and_then(|link| self.open.get(&link));
        self.has_announcements && connection.is_some_and(|open| open.client_addresses.is_empty())
    }

    pub(super) fn remove(&mut self, link: LinkId) -> Option<Peer> {
        let peer = self.open.remove(&link)?.peer;
        if peer.role == Role::Instance {
            self.by_instance.remove(&(peer.shard, peer.instance));
            self.timers.remove(link);
        }
        Some(peer)
    }

    pub(super) fn close_all(&mut self, out: &mut Vec<Action>) {
        out.extend(std::mem::take(&mut self.open).into_keys().map(Action::CloseLink));
        self.by_instance.clear();
        self.timers = Timers::new();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn peer(&self, link: LinkId) -> Option<Peer> {
        self.open.get(&link).map(|connection| connection.peer)
    }

    /// Returns the connection to an instance.
    pub(super) fn to(&self, shard: ShardId, instance: InstanceId) -> Option<LinkId> {
        self.by_instance.get(&(shard, instance)).copied()
    }

    /// Returns whether an instance is connected and was heard recently.
    pub(super) fn is_reachable(&self, shard: ShardId, instance: InstanceId, now: Micros) -> bool {
        if shard == CATALOG {
            return self.catalog_replicas.contains(&instance);
        }
        let connection = self.to(shard, instance).and_then(|link| self.open.get(&link));
        connection.is_some_and(|connection| now < connection.last_received.plus(self.silence))
    }

    /// Records whether a replica of the catalog is connected to the coordinator's own one.
    pub(super) fn set_catalog_replica(&mut self, instance: InstanceId, connected: bool) {
        if connected {
            self.catalog_replicas.insert(instance);
        } else {
            self.catalog_replicas.remove(&instance);
        }
    }

    /// Records that a message arrived.
    pub(super) fn record_received(&mut self, link: LinkId, now: Micros) {
        if let Some(connection) = self.open.get_mut(&link) {
            connection.last_received = now;
            self.set_timer(link);
        }
    }

    /// Sends a message, unless the connection is closed.
    pub(super) fn send(
        &mut self,
        link: LinkId,
        message: Message,
        catalog: &ServedCatalog,
        out: &mut Vec<Action>,
    ) {
        let Some(connection) = self.open.get_mut(&link) else { return };
        let sent_version = match &message {
            Message::ConfigUpdate { config, .. } => config.as_ref().map(|config| config.version),
            Message::CompareAndSwapResult { current, .. } => Some(current.version),
            _ => None,
        };
        connection.notified_version = connection.notified_version.max(sent_version);

        let envelope = catalog.envelope(connection.peer.shard, connection.peer.session);
        out.push(Action::Send { link, envelope, message });
    }

    /// Sends each instance the newest configuration of its shard.
    pub(super) fn push_configs(&mut self, catalog: &ServedCatalog, out: &mut Vec<Action>) {
        let mut due: Vec<(LinkId, ShardConfig)> = Vec::new();
        catalog.read(|state| {
            for (link, connection) in self.instances() {
                let shard = connection.peer.shard;
                if let Some(config) = catalog.config_in(state, shard)
                    && connection.notified_version < Some(config.version)
                {
                    due.push((link, config.clone()));
                }
            }
        });

        for (link, config) in due {
            let update = Message::ConfigUpdate { op: 0, config: Some(config) };
            self.send(link, update, catalog, out);
        }
    }

    /// Returns the connections to instances that were silent for too long.
    pub(super) fn silent(&self, now: Micros) -> Vec<LinkId> {
        self.timers.due(now).collect()
    }

    /// Returns when the next connection is silent for too long.
    pub(super) fn deadline(&self) -> Option<Micros> {
        self.timers.next()
    }

    fn instances(&self) -> impl Iterator<Item = (LinkId, &Connection)> {
        let open = self.open.iter().map(|(id, connection)| (*id, connection));
        open.filter(|(_, connection)| connection.peer.role == Role::Instance)
    }

    pub(super) fn check_invariants(&self, catalog: &ServedCatalog) {
        for (link, connection) in self.instances() {
            let Peer { shard, instance, .. } = connection.peer;
            assert_eq!(self.to(shard, instance), Some(link), "{instance} has two connections");

            // The shard of a cancelled expansion has no configuration any more.
            let recorded = catalog.read(|state| Some(catalog.config_in(state, shard)?.version));
            assert!(
                recorded.is_none() || connection.notified_version <= recorded,
                "S1: {instance} was sent a configuration that is not recorded"
            );
        }
    }
}
