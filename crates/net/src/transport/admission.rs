//! Admission control of a listener: connection limits, and the eviction of unidentified peers.
//!
//! A flood of unidentified peers never evicts an identified one. When the client limit is reached,
//! a new client evicts the client that has been idle longest, so an application that leaks
//! connections cannot lock others out. Some connections are reserved for the cluster's own
//! processes and its administrators. An evicted connection stops counting against the limits at
//! once, even if its task is still running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::outbox::Shared;
use super::{ConnectionId, TransportConfig};
use crate::message::{Message, Role};
use crate::peer_identity::PeerIdentity;

/// A client may wait for an answer for some time, so its connection is idle only after this.
const CLIENT_IDLE_AFTER: Duration = Duration::from_secs(30);

/// How many peers of the cluster connect to a listener, possibly all at once. Clones share the
/// number.
#[derive(Clone, Debug, Default)]
pub struct ExpectedPeers(Arc<AtomicUsize>);

impl ExpectedPeers {
    /// Changes the number. Connections that are open stay so.
    pub fn set(&self, count: usize) {
        self.0.store(count, Ordering::Relaxed);
    }

    fn add_to(&self, limit: usize) -> usize {
        limit.saturating_add(self.0.load(Ordering::Relaxed))
    }
}

/// Class of a peer, which determines its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerClass {
    Client,
    /// A replica, the coordinator, an agent or an administrator.
    Cluster,
}

impl PeerClass {
    /// Returns the class by the certificate, whatever the peer states.
    pub(super) const fn from_certificate(identity: &PeerIdentity) -> Self {
        match identity {
            PeerIdentity::Client(_) | PeerIdentity::Reader(_) => Self::Client,
            _ => Self::Cluster,
        }
    }

    /// Returns the class by the greeting; without TLS there is nothing else.
    pub(super) const fn from_greeting(greeting: &Message) -> Self {
        match greeting {
            Message::Hello { role: Role::Client, .. } => Self::Client,
            _ => Self::Cluster,
        }
    }
}

/// Reason why an identified peer is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AdmissionError {
    /// It was evicted before.
    Evicted,
    /// The limit for its class is reached.
    Full,
}

/// Admission control of one listener.
pub(super) struct AdmissionControl {
    max_unidentified: usize,
    max_clients: usize,
    /// Limit for all identified peers together.
    max_identified: usize,
    expected_peers: ExpectedPeers,
    connections: Mutex<OpenConnections>,
}

#[derive(Default)]
struct OpenConnections {
    /// Peers that have not identified themselves; the oldest first.
    unidentified: BTreeMap<ConnectionId, Arc<Shared>>,
    clients: BTreeMap<ConnectionId, Arc<Shared>>,
    cluster: BTreeSet<ConnectionId>,
}

impl OpenConnections {
    fn identified_count(&self) -> usize {
        self.clients.len().saturating_add(self.cluster.len())
    }

    /// Evicts the client that has been idle for longest, if one is idle.
    fn evict_idle_client(&mut self) {
        let Some(oldest) = self.clients.values().min_by_key(|client| client.last_active_at())
        else {
            return;
        };

        if oldest.last_active_at().elapsed() >= CLIENT_IDLE_AFTER {
            let id = oldest.id;
            oldest.evicted.notify_one();
            self.clients.remove(&id);
        }
    }
}

impl AdmissionControl {
    pub(super) fn new(settings: &TransportConfig) -> Self {
        Self {
            max_unidentified: settings.max_unidentified.max(1),
            max_clients: settings.max_clients,
            max_identified: settings.max_clients.saturating_add(settings.reserved_connections),
            expected_peers: settings.expected_peers.clone(),
            connections: Mutex::default(),
        }
    }

    /// Admits an unidentified peer, and evicts the oldest ones if necessary. Returns `false` if
    /// identified peers use all connections.
    pub(super) fn admit(&self, connection: &Arc<Shared>) -> bool {
        let mut connections = self.lock();
        if connections.identified_count() >= self.expected_peers.add_to(self.max_identified) {
            connections.evict_idle_client();
        }

        if connections.identified_count() >= self.expected_peers.add_to(self.max_identified) {
            return false;
        }

        while connections.unidentified.len() >= self.expected_peers.add_to(self.max_unidentified) {
            let Some((_, oldest)) = connections.unidentified.pop_first() else { break };
            oldest.evicted.notify_one();
        }

        connections.unidentified.insert(connection.id, Arc::clone(connection));
        true
    }

    /// Records that a peer has identified itself; it will not be evicted any more.
    pub(super) fn identify(
        &self,
        id: ConnectionId,
        class: PeerClass,
    ) -> Result<(), AdmissionError> {
        let mut connections = self.lock();
        let peer = connections.unidentified.remove(&id).ok_or(AdmissionError::Evicted)?;
        let is_full = |connections: &OpenConnections| {
            let clients = connections.clients.len();
            (class == PeerClass::Client && clients >= self.max_clients)
                || connections.identified_count() >= self.expected_peers.add_to(self.max_identified)
        };
        if is_full(&connections) {
            connections.evict_idle_client();
        }

        if is_full(&connections) {
            return Err(AdmissionError::Full);
        }

        match class {
            PeerClass::Client => {
                connections.clients.insert(id, peer);
            }
            PeerClass::Cluster => {
                connections.cluster.insert(id);
            }
        }
        Ok(())
    }

    /// Removes a connection that has closed.
    pub(super) fn release(&self, id: ConnectionId) {
        let mut connections = self.lock();
        connections.unidentified.remove(&id);
        connections.clients.remove(&id);
        connections.cluster.remove(&id);
    }

    /// No code panics while it holds this lock; even then, the state would be consistent.
    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission_control(max_connections: usize, kept_connections: usize) -> AdmissionControl {
        let settings = TransportConfig {
            max_clients: max_connections,
            reserved_connections: kept_connections,
            ..TransportConfig::default()
        };
        AdmissionControl::new(&settings)
    }

    fn connect(
        admission: &AdmissionControl,
        id: u64,
        class: PeerClass,
    ) -> Result<(), AdmissionError> {
        assert!(
            admission.admit(&Shared::new(ConnectionId(id), 0)),
            "connection {id} is not admitted"
        );
        admission.identify(ConnectionId(id), class)
    }

    #[test]
    fn clients_cannot_use_reserved_connections_and_the_cluster_can_use_all() {
        let all = admission_control(2, 1);
        assert_eq!(connect(&all, 1, PeerClass::Client), Ok(()));
        assert_eq!(connect(&all, 2, PeerClass::Client), Ok(()));
        assert_eq!(connect(&all, 3, PeerClass::Client), Err(AdmissionError::Full));
        assert_eq!(connect(&all, 4, PeerClass::Cluster), Ok(()));
        assert!(!all.admit(&Shared::new(ConnectionId(5), 0)), "no connection is free");

        let all = admission_control(2, 1);
        for id in 1..=3 {
            assert_eq!(connect(&all, id, PeerClass::Cluster), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leaked_connections_make_room_for_a_new_client() {
        let all = admission_control(3, 1);
        for id in 1..=3 {
            assert_eq!(connect(&all, id, PeerClass::Client), Ok(()));
            tokio::time::advance(Duration::from_secs(1)).await;
        }

        assert_eq!(connect(&all, 4, PeerClass::Client), Err(AdmissionError::Full), "all are busy");
        tokio::time::advance(CLIENT_IDLE_AFTER).await;
        all.lock().clients[&ConnectionId(1)].mark_active();
        assert_eq!(connect(&all, 5, PeerClass::Client), Ok(()));

        let kept: Vec<u64> = all.lock().clients.keys().map(|id| id.0).collect();
        assert_eq!(kept, [1, 3, 5], "the one that was idle for longest has gone");
    }

    #[test]
    fn each_expected_peer_gets_a_connection_that_no_client_can_take() {
        let all = admission_control(1, 0);
        all.expected_peers.set(2);

        assert_eq!(connect(&all, 1, PeerClass::Client), Ok(()));
        assert_eq!(connect(&all, 2, PeerClass::Client), Err(AdmissionError::Full));
        assert_eq!(connect(&all, 3, PeerClass::Cluster), Ok(()));
        assert_eq!(connect(&all, 4, PeerClass::Cluster), Ok(()));
        assert!(!all.admit(&Shared::new(ConnectionId(5), 0)));
    }

    #[test]
    fn a_closed_connection_frees_its_slot() {
        let all = admission_control(1, 0);
        for id in 1..10 {
            let class = if id % 2 == 0 { PeerClass::Client } else { PeerClass::Cluster };
            assert_eq!(connect(&all, id, class), Ok(()));
            assert!(!all.admit(&Shared::new(ConnectionId(100), 0)));
            all.release(ConnectionId(id));
        }
    }
}
