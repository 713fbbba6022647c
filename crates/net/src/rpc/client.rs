//! An RPC client, pinned to the first cluster that answers.
//!
//! Addresses get reused, so a caller that does not state which cluster it wants may use only a few
//! services, such as asking who the server is. The client learns the cluster id from the first
//! server that answers, and sends it in every later handshake. If a process of another cluster
//! takes over an address, that process refuses the client. The learned id matches every generation
//! of the cluster, so the client keeps working after a forced recovery.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrigger_wal::{ClusterId, InstanceId};

use super::{Call, Naming, RpcConnection, RpcError, RpcTarget};
use crate::transport::tls::Tls;

/// Connects to the processes of one cluster. Clones share what they learn of its id.
#[derive(Clone, Debug)]
pub struct RpcClient {
    cluster: Arc<OnceLock<ClusterId>>,
    tls: Option<Tls>,
}

impl RpcClient {
    /// Returns a client that knows no cluster yet. Without `tls` it connects in plaintext.
    #[must_use]
    pub fn new(tls: Option<Tls>) -> Self {
        Self { cluster: Arc::default(), tls }
    }

    /// Returns a client with the same certificate for `cluster`, or for any cluster if that is nil.
    #[must_use]
    pub fn for_cluster(&self, cluster: ClusterId) -> Self {
        let client = Self::new(self.tls.clone());
        client.learn(cluster);
        client
    }

    /// Returns its certificate.
    #[must_use]
    pub const fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Sends one request over a connection of its own, which names what the service requires.
    ///
    /// # Errors
    /// As [`Self::connect`] and [`RpcConnection::call`], or `max_wait` is over.
    pub async fn call<C: Call>(
        &self,
        target: &RpcTarget,
        request: &C,
        max_wait: Duration,
    ) -> Result<C::Response, RpcError> {
        let exchange = async {
            let mut connection = match request.service().naming() {
                Naming::Instance => self.connect(target).await?,
                _ => self.discover(target).await?,
            };

            // A server is silent while it syncs its files. That must not be taken for a dead
            // network path, because nobody would repeat the request.
            connection.set_alternatives(Vec::new());
            connection.call(request).await
        };
        match tokio::time::timeout(max_wait, exchange).await {
            Ok(result) => result,
            Err(_) => Err(RpcError::Timeout { limit: max_wait }),
        }
    }

    /// Returns the id by which it asks for its cluster; nil while that is not known.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.cluster.get().copied().unwrap_or_default()
    }

    /// Connects under the names of both this cluster and an instance. If either is not known, a
    /// first connection finds it out. The cluster in `target` is ignored.
    ///
    /// # Errors
    /// As [`RpcConnection::connect`], also if the process belongs to another cluster.
    pub async fn connect(&self, target: &RpcTarget) -> Result<RpcConnection, RpcError> {
        let was_known = self.id() != ClusterId::default();
        let first = self.discover(target).await?;
        let cluster = first.cluster();
        let instance = first.instance();

        // A process that belongs to no cluster yet has no names.
        let is_nameless = cluster == ClusterId::default() || instance == InstanceId::default();
        if is_nameless || (was_known && instance == target.instance) {
            return Ok(first);
        }

        drop(first);
        self.connect_boxed(&RpcTarget { cluster, instance, ..target.clone() }).await
    }

    /// Connects under the names that are known so far, which suffices for discovery.
    async fn discover(&self, target: &RpcTarget) -> Result<RpcConnection, RpcError> {
        let target = RpcTarget { cluster: self.id(), ..target.clone() };
        let connection = self.connect_boxed(&target).await?;
        let found = connection.cluster();
        self.learn(found.any_generation());

        // Another connection may have learned the id in the meantime.
        if found != ClusterId::default() && !self.id().accepts(found) {
            return Err(RpcError::WrongCluster { expected: self.id(), found });
        }
        Ok(connection)
    }

    /// Hides the type of the future. Commands nest it too deeply for the compiler otherwise.
    fn connect_boxed<'a>(
        &'a self,
        target: &'a RpcTarget,
    ) -> Pin<Box<dyn Future<Output = Result<RpcConnection, RpcError>> + Send + 'a>> {
        Box::pin(RpcConnection::connect(target, self.tls()))
    }

    fn learn(&self, cluster: ClusterId) {
        if cluster != ClusterId::default() {
            self.cluster.get_or_init(|| cluster);
        }
    }
}
