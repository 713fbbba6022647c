//! Opens a client's connection: to the router at the coordinator's port, or directly to a replica.
//!
//! An address that does not serve is skipped, and every wait is bounded. The known map version
//! never decreases.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrigger_cluster::internals::admin::ShardLocation;
use outrigger_cluster::internals::{CATALOG, locate_shard};
use outrigger_net::internals::first_success;
use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget, Service};
use outrigger_net::{RefusalReason, Role, Tls};
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::protocol::{Answer, BucketOwners, Change, Request};
use crate::buckets::MapVersion;
use crate::server_error::ServerError;

/// Time limit for one address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for another replica that is tried because the current one does not answer.
const ALTERNATIVE_TIMEOUT: Duration = Duration::from_millis(300);

/// How a client's requests are routed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route {
    /// Through the coordinator's port, which forwards each request to the shard of its row.
    ByKey,
    /// Directly to the primary of one shard. Works without a coordinator.
    Direct {
        /// Shard whose primary answers. All rows of the requests must be on it.
        shard: ShardId,
        /// Addresses of the shard's replicas. If empty, the client asks the coordinator and
        /// remembers its last answer.
        addresses: Vec<String>,
    },
    /// To a replica at one of these addresses, primary or mirror. For reads only.
    AnyReplica {
        /// Shard that all these replicas belong to.
        shard: ShardId,
        /// At least one address. The client uses the first replica that answers.
        addresses: Vec<String>,
    },
}

#[derive(Debug)]
pub(super) struct Connector {
    /// The coordinator and its standby.
    coordinators: Vec<String>,
    /// The cluster that answered first. The client never changes to another one.
    cluster: RpcClient,
    route: Route,
    /// Index of the address that is tried first.
    next: AtomicUsize,
    /// Newest bucket map version that was reported.
    map_version: Mutex<Option<MapVersion>>,
    /// Location of the shard, as the coordinator reported it last.
    last_location: Mutex<Option<ShardLocation>>,
    bucket_owners: tokio::sync::Mutex<KnownOwners>,
}

/// The owners of the buckets as a coordinator reported them last. Only a direct route needs them.
#[derive(Debug, Default)]
struct KnownOwners {
    owners: Option<BucketOwners>,
    asked_at: Option<Instant>,
}

impl Connector {
    pub(super) fn new(coordinators: Vec<String>, route: Route, tls: Option<Tls>) -> Self {
        Self {
            coordinators,
            cluster: RpcClient::new(tls),
            route,
            next: AtomicUsize::new(0),
            map_version: Mutex::default(),
            last_location: Mutex::default(),
            bucket_owners: tokio::sync::Mutex::default(),
        }
    }

    /// The map version that writes carry; `None` if the client chooses the shard itself, or no
    /// router has reported a map yet.
    pub(super) fn map_version(&self) -> Option<MapVersion> {
        *self.map_version.lock()
    }

    /// Records a map version unless a newer one is known.
    pub(super) fn observe_map_version(&self, version: Option<MapVersion>) {
        if self.is_by_key() {
            let mut known = self.map_version.lock();
            *known = version.max(*known);
        }
    }

    pub(super) const fn is_by_key(&self) -> bool {
        matches!(self.route, Route::ByKey)
    }

    const fn accepts_any_replica(&self) -> bool {
        matches!(self.route, Route::AnyReplica { .. })
    }

    /// Whether the shard of a direct route owns all these rows; `None` if no coordinator answers. A
    /// client that was given no coordinator places its rows itself.
    pub(super) async fn owns(&self, changes: &[Change]) -> Option<bool> {
        let Route::Direct { shard, .. } = self.route else { return Some(true) };
        if self.coordinators.is_empty() {
            return Some(true);
        }

        let owns = |owners: &BucketOwners| {
            changes.iter().all(|change| owners.owner(change.key()) == shard)
        };
        let mut known = self.bucket_owners.lock().await;
        let KnownOwners { owners, asked_at } = &mut *known;

        // The shard itself rejects rows that it no longer owns, so the map must be refreshed only
        // before we refuse a write.
        let is_stale = asked_at.is_none_or(|time| time.elapsed() >= ADDRESS_TIMEOUT);
        if is_stale && !owners.as_ref().is_some_and(owns) {
            if let Some(fresh) = Box::pin(self.ask_bucket_owners()).await {
                *owners = Some(fresh);
            }
            *asked_at = Some(Instant::now());
        }
        owners.as_ref().map(owns)
    }

    async fn ask_bucket_owners(&self) -> Option<BucketOwners> {
        let body = &Request::BucketOwners.encode().ok()?;
        let mut attempts = Vec::new();
        for coordinator in &self.coordinators {
            let target = Self::target(coordinator, CATALOG);
            attempts.push(async move {
                let connection = self.cluster.connect(&target).await.map_err(drop)?;
                let answer =
                    connection.request(Service::Rows, body.clone()).map_err(drop)?.wait().await;
                match answer.map(Answer::decode) {
                    Ok(Ok(Answer::BucketOwners(Some(owners)))) => Ok(owners),
                    _ => Err(()),
                }
            });
        }

        timeout(ADDRESS_TIMEOUT, first_success(attempts, ())).await.ok()?.ok()
    }

    /// Starts the next search at the following address.
    pub(super) fn skip_current(&self) {
        self.next.fetch_add(1, Ordering::SeqCst);
    }

    /// Connects to a server that can answer.
    pub(super) async fn connect(&self) -> Result<Arc<RpcConnection>, ServerError> {
        match &self.route {
            Route::ByKey => {
                self.connect_to_first(&self.coordinators, CATALOG, "the coordinator").await
            }
            Route::AnyReplica { shard, addresses } => {
                self.connect_to_first(addresses, *shard, "the replica").await
            }
            Route::Direct { shard, addresses } if !addresses.is_empty() => {
                self.connect_to_first(addresses, *shard, "the replica").await
            }
            Route::Direct { shard, .. } => self.connect_to_primary(*shard).await,
        }
    }

    /// Whether replicas other than the connected one are known.
    pub(super) const fn has_alternatives(&self) -> bool {
        matches!(&self.route, Route::Direct { addresses, .. } if addresses.len() > 1)
    }

    /// Connects to a replica that serves, other than the one that was found last.
    pub(super) async fn connect_to_alternative(&self) -> Option<Arc<RpcConnection>> {
        let Route::Direct { shard, addresses } = &self.route else { return None };
        let current = self.next.load(Ordering::SeqCst);
        for step in 1..addresses.len() {
            let index = current.wrapping_add(step) % addresses.len();
            let target = Self::target(addresses.get(index)?, *shard);
            // An alternative is optional, so an address that fails is only skipped.
            if let Ok(Ok(connection)) = timeout(ALTERNATIVE_TIMEOUT, self.open(&target)).await {
                self.next.store(index, Ordering::SeqCst);
                return Some(connection);
            }
        }
        None
    }

    fn target(address: &str, shard: ShardId) -> RpcTarget {
        RpcTarget {
            addresses: vec![address.to_owned()],
            cluster: ClusterId::default(),
            shard,
            instance: InstanceId::default(),
            role: Role::Client,
        }
    }

    async fn connect_to_first(
        &self,
        addresses: &[String],
        shard: ShardId,
        role: &str,
    ) -> Result<Arc<RpcConnection>, ServerError> {
        let first = self.next.load(Ordering::SeqCst);
        let rejection = &OnceLock::new();
        let mut attempts = Vec::new();
        for step in 0..addresses.len() {
            let index = first.wrapping_add(step) % addresses.len();
            let Some(address) = addresses.get(index) else { break };
            let target = Self::target(address, shard);
            attempts.push(async move {
                match self.open(&target).await {
                    Ok(connection) => Ok((index, connection)),
                    Err(cause) if is_rejection(&cause) => {
                        Err(rejection.get_or_init(|| ServerError::at(role, address, cause)).clone())
                    }
                    Err(cause) => Err(ServerError::at(role, address, cause)),
                }
            });
        }

        // The last error is often that of a standby, which says nothing about the cause.
        let connected = first_success(attempts, ServerError::NoAddress).await;
        let (index, connection) =
            connected.map_err(|last| rejection.get().cloned().unwrap_or(last))?;
        self.next.store(index, Ordering::SeqCst);
        Ok(connection)
    }

    /// Connects, and checks that the server can answer.
    async fn open(&self, target: &RpcTarget) -> Result<Arc<RpcConnection>, RpcError> {
        let request = match self.route {
            Route::ByKey => Request::BucketMap,
            Route::Direct { .. } | Route::AnyReplica { .. } => Request::Status { shard: None },
        };
        let body = request.encode()?;
        let exchange = async {
            let mut connection = self.cluster.connect(target).await?;
            let answer = connection.request(Service::Rows, body)?.wait().await?;
            if self.is_by_key() {
                // The coordinator's addresses on other networks, and the standby that may have
                // taken over.
                let others =
                    self.coordinators.iter().filter(|other| !target.addresses.contains(other));
                connection.set_alternatives(others.cloned().collect());
            }
            Ok::<_, RpcError>((connection, answer))
        };

        let exchanged = timeout(ADDRESS_TIMEOUT, exchange).await;
        let (connection, answer) =
            exchanged.map_err(|_| RpcError::Timeout { limit: ADDRESS_TIMEOUT })??;
        match Answer::decode(answer) {
            Ok(Answer::BucketMap { version, .. }) => {
                self.observe_map_version(version);
                Ok(Arc::new(connection))
            }
            Ok(Answer::Status(status)) if status.is_serving || self.accepts_any_replica() => {
                Ok(Arc::new(connection))
            }
            Ok(Answer::Status(_)) => Err(RpcError::Refused {
                reason: RefusalReason::NotReady,
                text: "it is not serving".to_owned(),
            }),
            Ok(_) => Err(RpcError::UnexpectedAnswer),
            Err(error) => Err(error.into()),
        }
    }

    /// Connects to the primary that the coordinator names, or else to another replica that serves.
    /// Without a coordinator, its last answer is used.
    async fn connect_to_primary(&self, shard: ShardId) -> Result<Arc<RpcConnection>, ServerError> {
        let mut last_error = ServerError::NoAddress;
        let mut attempts = Vec::new();
        for coordinator in &self.coordinators {
            attempts.push(async move {
                locate_shard(&self.cluster, coordinator, shard, ADDRESS_TIMEOUT)
                    .await
                    .map_err(|cause| ServerError::at("the coordinator", coordinator, cause))
            });
        }

        match first_success(attempts, last_error.clone()).await {
            Ok(location) => *self.last_location.lock() = Some(location),
            Err(error) => last_error = error,
        }

        let Some(location) = self.last_location.lock().clone() else { return Err(last_error) };
        let mut replicas = location.config.replicas;
        replicas.sort_by_key(|replica| replica.instance != location.config.primary);

        for replica in replicas {
            for address in replica.addresses {
                let target = RpcTarget {
                    addresses: vec![address.clone()],
                    cluster: location.cluster,
                    shard,
                    instance: replica.instance,
                    role: Role::Client,
                };

                match self.open(&target).await {
                    Ok(connection) => return Ok(connection),
                    Err(cause) => last_error = ServerError::at("the replica", &address, cause),
                }
            }
        }

        Err(last_error)
    }
}

/// Returns whether a server was reached, and could not talk to this client, as with another release or
/// a revoked certificate.
fn is_rejection(error: &RpcError) -> bool {
    error.is_incompatible() || matches!(error, RpcError::Transport(_))
}
