//! Where the clients of an embedder's program find each shard, and how they learn of changes.
//!
//! A client keeps a [`WatchRoutes`] request waiting at the coordinator, which answers it as soon as
//! it has newer routes. Versions order the routes of all coordinators, so a deposed one is ignored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::{Call, ClientHandle, Reply, Service, Services};
use outrigger_net::{RefusalReason, derive_encoding};
use outrigger_wal::{ClusterId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};

/// How often the acting coordinator tells a client that its routes are still the latest.
pub(crate) const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

/// The client addresses of all shards at one moment.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Routes {
    pub(crate) version: RoutesVersion,
    pub(crate) shards: BTreeMap<ShardId, ShardRoute>,
}

impl Routes {
    /// Returns `None` for the empty routes with which clients and standbys start.
    pub(crate) fn known_version(&self) -> Option<RoutesVersion> {
        Some(self.version).filter(|version| *version != RoutesVersion::default())
    }

    /// Returns the shards in ascending order, without the catalog. An expansion adds to them, so
    /// their number is no basis for the place of existing rows.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.shards.keys().copied()
    }

    /// Returns the primary of a shard, if its addresses are known.
    #[must_use]
    pub fn primary(&self, shard: ShardId) -> Option<Primary> {
        let route = self.shards.get(&shard)?;
        if route.primary.is_empty() {
            return None;
        }
        Some(Primary { shard, addresses: route.primary.clone(), epoch: route.epoch })
    }

    /// Returns the client addresses of each mirror of a shard that is in sync and connected to the
    /// coordinator.
    #[must_use]
    pub fn mirrors(&self, shard: ShardId) -> &[Vec<String>] {
        self.shards.get(&shard).map_or(&[], |route| &route.mirrors)
    }

    /// Takes over the routes that a coordinator has sent, unless they are outdated.
    pub(crate) fn update(&mut self, mut received: Self) {
        if received.version <= self.version {
            return;
        }

        // A coordinator knows the addresses only of the instances that are connected to it. A
        // primary keeps serving without that connection, so its addresses hold until its epoch
        // ends.
        if received.version.generation == self.version.generation {
            for (shard, route) in &mut received.shards {
                if let Some(known) = self.shards.remove(shard)
                    && known.epoch == route.epoch
                    && route.primary.is_empty()
                {
                    route.primary = known.primary;
                }
            }
        }
        *self = received;
    }
}

/// The primary of a shard, as the coordinator has recorded it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Primary {
    /// The shard that it serves.
    pub shard: ShardId,
    /// What the instance has [announced](crate::ClusterInstance::announce), usually one address on
    /// each network. The list is never empty. [`Locator::connect`](crate::Locator::connect) tries
    /// all.
    pub addresses: Vec<String>,
    /// The number of its epoch, which grows with every failover and switchover.
    pub epoch: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ShardRoute {
    pub(crate) epoch: u64,
    /// Empty if the addresses are not known.
    pub(crate) primary: Vec<String>,
    pub(crate) mirrors: Vec<Vec<String>>,
}

/// Orders the routes of all coordinators, so that a deposed one cannot mislead a client that has
/// heard its successor. The default precedes every version that is published.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub(crate) struct RoutesVersion {
    /// The ids of a cluster ascend with its generations.
    pub(crate) generation: ClusterId,
    pub(crate) coordinator_epoch: u64,
    /// Counts the changes within the coordinator's epoch.
    pub(crate) revision: u64,
}

/// Asks for routes that are newer than `known`. The response waits until there are some, or
/// until the acting coordinator confirms `known`. A standby answers only once it is activated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WatchRoutes {
    /// `None` if the client has no routes yet.
    pub(crate) known: Option<RoutesVersion>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum RoutesUpdate {
    Changed(Routes),
    /// The version in the request is the one that this coordinator publishes. It takes itself for
    /// the acting one, but may not have heard of its successor.
    Unchanged,
}

derive_encoding!(WatchRoutes);
derive_encoding!(compressed RoutesUpdate);

impl Call for WatchRoutes {
    type Response = RoutesUpdate;

    const SERVICES: &'static [Service] = &[Service::Routes];

    fn service(&self) -> Service {
        Service::Routes
    }
}

/// The coordinator's end of [`WatchRoutes`].
#[derive(Default)]
pub(crate) struct RoutesPublisher(watch::Sender<Routes>);

impl RoutesPublisher {
    /// Gives the routes their revision, and answers the waiting clients if anything has changed.
    pub(crate) fn publish(&self, routes: Option<Routes>) {
        self.0.send_if_modified(|published| {
            let Some(mut routes) = routes else {
                // A standby has nothing to tell, so the waiting clients are not woken.
                *published = Routes::default();
                return false;
            };

            routes.version.revision = published.version.revision;
            if routes == *published {
                return false;
            }

            routes.version.revision += 1;
            *published = routes;
            true
        });
    }

    /// Returns the handler of [`WatchRoutes`], which serves at most `max_clients` connections.
    pub(crate) fn services(&self, max_clients: usize) -> Services {
        let watchers =
            Watchers { published: self.0.subscribe(), max_clients, slots: Arc::default() };
        Services::default().serve(move |request: WatchRoutes, reply| watchers.serve(request, reply))
    }
}

/// The connections that wait for routes.
struct Watchers {
    published: watch::Receiver<Routes>,
    max_clients: usize,
    /// A slot permits one request at a time. A connection keeps its slot until it closes, so that a
    /// newcomer cannot take it between two requests.
    slots: Arc<Mutex<BTreeMap<ConnectionId, Arc<Semaphore>>>>,
}

impl Watchers {
    fn serve(&self, request: WatchRoutes, reply: Reply<WatchRoutes>) {
        // LIMIT: without TLS the listener takes locators for administrators, and they must not use
        // up the connections that it keeps for instances.
        let Some(slot) = self.slot_of(reply.caller()) else {
            // `Denied` would make the locator withhold the routes that it has.
            let text = format!("{} clients wait for routes already", self.max_clients);
            return reply.caller().refuse(RefusalReason::NotReady, text);
        };
        let Ok(permit) = slot.try_acquire_owned() else {
            let text = "this connection has asked for routes already".to_owned();
            return reply.caller().refuse(RefusalReason::UnexpectedMessage, text);
        };

        let published = self.published.clone();
        tokio::spawn(async move {
            let caller = reply.caller().clone();
            tokio::select! {
                Some(update) = wait_for_update(published, request.known) => {
                    // ORDER: the client sends its next request as soon as it has the answer.
                    drop(permit);
                    reply.send(&update);
                }
                () = caller.closed() => {}
            }
        });
    }

    /// Returns the slot of a connection, or `None` if it has none and all are taken.
    fn slot_of(&self, caller: &ClientHandle) -> Option<Arc<Semaphore>> {
        let mut taken = self.slots.lock();
        if let Some(slot) = taken.get(&caller.id()) {
            return Some(Arc::clone(slot));
        }
        if taken.len() >= self.max_clients {
            return None;
        }

        let slot = Arc::new(Semaphore::new(1));
        taken.insert(caller.id(), Arc::clone(&slot));

        let slots = Arc::clone(&self.slots);
        let caller = caller.clone();
        tokio::spawn(async move {
            caller.closed().await;
            slots.lock().remove(&caller.id());
        });
        Some(slot)
    }
}

/// Waits for routes that are newer than `known`, or until `known` can be confirmed. Returns `None`
/// when the coordinator exits.
async fn wait_for_update(
    mut published: watch::Receiver<Routes>,
    known: Option<RoutesVersion>,
) -> Option<RoutesUpdate> {
    loop {
        let newer = published.wait_for(|routes| routes.known_version() > known);
        if let Ok(routes) = tokio::time::timeout(CONFIRM_INTERVAL, newer).await {
            return Some(RoutesUpdate::Changed(routes.ok()?.clone()));
        }

        // A standby has no routes, and those of a deposed coordinator are older than the client's.
        if known.is_some() && published.borrow().known_version() == known {
            return Some(RoutesUpdate::Unchanged);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);

    fn routes(version: [u64; 3], epoch: u64, primary: Option<&str>) -> Routes {
        let [generation, coordinator_epoch, revision] = version;
        let generation = ClusterId(7).next_generation(generation, 1);
        let primary = primary.into_iter().map(str::to_owned).collect();
        let route = ShardRoute { epoch, primary, mirrors: Vec::new() };
        Routes {
            version: RoutesVersion { generation, coordinator_epoch, revision },
            shards: [(SHARD, route)].into(),
        }
    }

    #[test]
    fn a_deposed_coordinator_cannot_replace_the_routes_of_its_successor() {
        let mut known = routes([2, 2, 1], 5, Some("new"));
        known.update(routes([2, 1, 9], 4, Some("deposed")));
        known.update(routes([1, 7, 9], 8, Some("of an earlier generation")));
        assert_eq!(known.primary(SHARD).unwrap().addresses, ["new"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_coordinator_that_publishes_the_same_routes_confirms_them() {
        let ask = async |published: Routes, known: &Routes| {
            let (_sender, published) = watch::channel(published);
            let update = wait_for_update(published, known.known_version());
            tokio::time::timeout(10 * CONFIRM_INTERVAL, update).await.ok().flatten()
        };

        let known = routes([1, 2, 1], 5, Some("new"));
        assert_eq!(ask(known.clone(), &known).await, Some(RoutesUpdate::Unchanged));
        assert_eq!(ask(routes([1, 1, 9], 4, Some("deposed")), &known).await, None);
        assert_eq!(ask(Routes::default(), &known).await, None);
        assert_eq!(ask(Routes::default(), &Routes::default()).await, None);
    }

    #[test]
    fn the_address_of_a_primary_is_kept_until_its_epoch_ends() {
        let mut known = routes([1, 1, 1], 4, Some("first"));
        known.update(routes([1, 2, 1], 4, None));
        assert_eq!(known.primary(SHARD).unwrap().addresses, ["first"]);

        known.update(routes([1, 2, 2], 5, None));
        assert_eq!(known.primary(SHARD), None);
    }
}
