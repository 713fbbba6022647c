//! The cluster that a client means, and how a client that has only addresses comes to name it.
//!
//! Addresses are reused, so a process serves nothing but discovery to a connection that does not
//! name it. The first process that answers a client decides which cluster the client means. From
//! then on, a process of another cluster refuses the client, whichever address it has taken.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use outrigger_wal::{ClusterId, InstanceId};

use crate::rpc::{RpcConnection, RpcError, RpcTarget};

/// The id of a cluster, from the moment it is known. Clones share it.
///
/// The default knows none yet.
#[derive(Clone, Default, Debug)]
pub struct KnownCluster(Arc<OnceLock<ClusterId>>);

impl From<ClusterId> for KnownCluster {
    /// A nil id is not known yet.
    fn from(cluster: ClusterId) -> Self {
        let known = Self::default();
        known.learn(cluster);
        known
    }
}

impl KnownCluster {
    /// Returns the id; nil while it is not known.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.0.get().copied().unwrap_or_default()
    }

    /// Connects under the names of both this cluster and an instance. If either is not known, a
    /// first connection finds it out. The cluster in `target` is ignored.
    ///
    /// # Errors
    /// As [`RpcConnection::connect`], also if the process belongs to another cluster.
    pub async fn connect(&self, target: &RpcTarget) -> Result<RpcConnection, RpcError> {
        let was_known = self.id() != ClusterId::default();
        let first = self.discover(target).await?;
        let (cluster, instance) = (first.cluster(), first.instance());
        // A process that belongs to no cluster yet has no names.
        let is_nameless = cluster == ClusterId::default() || instance == InstanceId::default();
        if is_nameless || (was_known && instance == target.instance) {
            return Ok(first);
        }
        drop(first);
        connect_boxed(&RpcTarget { cluster, instance, ..target.clone() }).await
    }

    /// Connects under the names that are known so far, which suffices for discovery.
    pub(crate) async fn discover(&self, target: &RpcTarget) -> Result<RpcConnection, RpcError> {
        let target = RpcTarget { cluster: self.id(), ..target.clone() };
        let connection = connect_boxed(&target).await?;
        let found = connection.cluster();
        self.learn(found);
        // Another connection may have learned the id in the meantime.
        if found != ClusterId::default() && found != self.id() {
            return Err(RpcError(format!("cluster {found} answered instead of {}", self.id())));
        }
        Ok(connection)
    }

    fn learn(&self, cluster: ClusterId) {
        if cluster != ClusterId::default() {
            self.0.get_or_init(|| cluster);
        }
    }
}

/// Hides the type of the future. Commands nest it too deeply for the compiler otherwise.
fn connect_boxed(
    target: &RpcTarget,
) -> Pin<Box<dyn Future<Output = Result<RpcConnection, RpcError>> + Send + '_>> {
    Box::pin(RpcConnection::connect(target))
}
