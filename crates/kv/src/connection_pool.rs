//! A pool of connections to primaries, with one per shard and purpose, so that acknowledgements
//! never queue behind the results of reads.
//!
//! A connection leads to the instance that the routing table named when it was requested. When
//! another instance becomes the primary, the connection is closed and its pending requests fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_cluster::internals::{PrimaryRoute, RoutingTable};
use outrigger_net::internals::first_success;
use outrigger_net::internals::rpc::{RpcConnection, RpcError, RpcTarget};
use outrigger_net::{Role, Tls};
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::server_error::ServerError;

/// Time limit for one address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to one address. If its network path fails, the connection is closed so that the other
/// addresses are tried.
async fn open(
    tls: Option<Tls>,
    target: RpcTarget,
    alternatives: Vec<String>,
) -> Result<Arc<RpcConnection>, ServerError> {
    let opening = timeout(ADDRESS_TIMEOUT, RpcConnection::connect(&target, tls.as_ref())).await;
    let opened = opening.unwrap_or(Err(RpcError::Timeout { limit: ADDRESS_TIMEOUT }));
    let mut connection = opened.map_err(|cause| {
        let role = format!("the primary of shard {}", target.shard);
        ServerError::at(&role, &target.addresses.join(", "), cause)
    })?;
    connection.set_alternatives(alternatives);
    Ok(Arc::new(connection))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Purpose {
    Writes,
    Reads,
    Migration,
}

#[derive(Default)]
struct Slot {
    connection: Mutex<Option<(InstanceId, Arc<RpcConnection>)>>,
    /// Held while connecting, so that only one task does it.
    connect_lock: tokio::sync::Mutex<()>,
}

impl Slot {
    fn current(&self, primary: InstanceId) -> Option<Arc<RpcConnection>> {
        let open = self.connection.lock();
        let (instance, connection) = open.as_ref()?;
        if *instance != primary || connection.is_closed() {
            return None;
        }
        Some(Arc::clone(connection))
    }
}

pub(crate) struct ConnectionPool {
    tls: Option<Tls>,
    slots: Mutex<BTreeMap<(ShardId, Purpose), Arc<Slot>>>,
}

impl ConnectionPool {
    pub(crate) fn new(tls: Option<Tls>) -> Self {
        Self { tls, slots: Mutex::default() }
    }

    /// Returns a connection to the primary of a shard.
    pub(crate) async fn connection(
        &self,
        cluster: ClusterId,
        shard: ShardId,
        route: &PrimaryRoute,
        purpose: Purpose,
    ) -> Result<Arc<RpcConnection>, ServerError> {
        let slot = Arc::clone(self.slots.lock().entry((shard, purpose)).or_default());
        if let Some(connection) = slot.current(route.primary) {
            return Ok(connection);
        }

        let _connecting = slot.connect_lock.lock().await;
        if let Some(connection) = slot.current(route.primary) {
            return Ok(connection);
        }

        let mut attempts = Vec::new();
        for address in &route.addresses {
            let alternatives = route.addresses.iter().filter(|other| *other != address);
            let alternatives: Vec<_> = alternatives.cloned().collect();
            let target = RpcTarget {
                addresses: vec![address.clone()],
                cluster,
                shard,
                instance: route.primary,
                role: if purpose == Purpose::Migration { Role::Operator } else { Role::Client },
            };
            attempts.push(open(self.tls.clone(), target, alternatives));
        }

        let connection = Box::pin(first_success(attempts, ServerError::NoAddress)).await?;
        *slot.connection.lock() = Some((route.primary, Arc::clone(&connection)));
        Ok(connection)
    }

    /// Returns the number of writes to a shard that wait for their answers.
    #[cfg(test)]
    pub(crate) fn pending_writes(&self, shard: ShardId) -> usize {
        let slot = self.slots.lock().get(&(shard, Purpose::Writes)).cloned();
        let connection = slot.and_then(|slot| {
            slot.connection.lock().as_ref().map(|(_, connection)| Arc::clone(connection))
        });
        connection.map_or(0, |connection| connection.pending_requests())
    }

    /// Closes the connections to instances that are no longer primaries.
    pub(crate) fn close_stale(&self, table: &RoutingTable) {
        let slots: Vec<_> =
            self.slots.lock().iter().map(|(key, slot)| (*key, Arc::clone(slot))).collect();
        for ((shard, _), slot) in slots {
            let primary = table.shards.get(&shard).map(|route| route.primary);
            let mut open = slot.connection.lock();
            let is_stale = open
                .as_ref()
                .is_some_and(|(instance, _)| !table.is_serving || Some(*instance) != primary);
            if is_stale && let Some((_, connection)) = open.take() {
                connection.close("another instance is the primary now");
            }
        }
    }
}
