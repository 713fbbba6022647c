//! The client that finds the primaries of an embedder's program.
//!
//! It keeps one request waiting at the coordinator and one at the standby. So it needs no failure
//! detection of its own: whichever of them has newer routes sends them at once. The acting
//! coordinator also confirms unchanged routes, which gives them an age.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_input::AddressList;
use outrigger_net::internals::rpc::{RpcClient, RpcError, RpcTarget};
use outrigger_net::internals::{PeerIdentity, connect_to_any};
use outrigger_net::{RefusalReason, Role, TcpOptions, Tls};
use outrigger_node::internals::{build_runtime, spawn_thread};
use outrigger_node::{Certificates, Error, ErrorKind, ProcessKind};
use outrigger_wal::{InstanceId, ShardId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::routes::{CONFIRM_INTERVAL, Primary, Routes, RoutesUpdate, WatchRoutes};
use crate::placement::CATALOG;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// How long a connection's network may be silent if the server has another address.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);

/// Finds the primary of each shard, at the addresses that it has
/// [announced](crate::ClusterInstance::announce).
///
/// The coordinator sends every change, so a lookup is answered from memory: make one for each
/// attempt. The locator follows the activation of the standby and a new generation, and keeps its
/// last routes while no coordinator serves. A route may be out of date, which is harmless, because
/// a deposed primary can neither commit nor confirm a read. [`Self::routes_age`] tells how old the
/// routes are.
///
/// A locator belongs to the first cluster that answers. If it is refused, or finds another cluster
/// at one of its addresses, and no coordinator confirms its routes, lookups fail with
/// [`ErrorKind::Refused`] until one does. A cluster that was created anew or restored from an
/// archive is another cluster, and needs a new locator.
///
/// Clones share one thread and its connections, which close with the last clone. The async methods
/// need a tokio runtime, and are cancel safe.
///
/// ```no_run
/// use outrigger_cluster::Locator;
///
/// let locator = Locator::new(["cdw:7000", "scdw:7000"], None)?;
/// for shard in locator.blocking().routes()?.shards() {
///     let primary = locator.blocking().primary(shard)?;
///     let connection = locator.blocking().connect(&primary.addresses)?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Locator {
    known: watch::Receiver<Known>,
    tls: Option<Tls>,
    timeout: Duration,
    runtime: Handle,
    /// The thread exits when this is dropped.
    _running: Arc<oneshot::Sender<Infallible>>,
}

/// Why a lookup has no result yet.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("{reason}")]
    Rejected { reason: String },
    #[error("no acting coordinator answers")]
    NoCoordinator,
    #[error("the routes have not changed")]
    SameRoutes,
    #[error("the cluster has no shard {0}")]
    NoShard(ShardId),
    #[error("the primary of shard {0} is down, or has announced no client address")]
    NoPrimary(ShardId),
    #[error("shard {} still has its primary {}", .0.shard, .0.addresses.join(","))]
    SamePrimary(Primary),
}

impl LookupError {
    /// Returns the kind of the error once the time limit has passed.
    const fn kind(&self) -> ErrorKind {
        match self {
            Self::Rejected { .. } => ErrorKind::Refused,
            Self::NoCoordinator => ErrorKind::Unreachable,
            Self::SameRoutes | Self::NoShard(_) | Self::NoPrimary(_) | Self::SamePrimary(_) => {
                ErrorKind::Timeout
            }
        }
    }
}

/// What a locator has learned from the coordinators.
#[derive(Default, Debug)]
struct Known {
    routes: Routes,
    /// Why each address has no connection.
    failures: BTreeMap<String, RpcError>,
    confirmed: Option<Confirmation>,
    /// Why the routes are withheld. Only a confirmation clears it, because an address that stops
    /// answering does not make them any better.
    rejection: Option<String>,
}

/// The last time that a coordinator has sent or confirmed the known routes.
#[derive(Debug)]
struct Confirmation {
    at: Instant,
    address: String,
}

impl Known {
    fn on_update(
        &mut self,
        now: Instant,
        address: &str,
        request: WatchRoutes,
        update: RoutesUpdate,
    ) {
        let version = match update {
            RoutesUpdate::Unchanged => request.known,
            RoutesUpdate::Changed(routes) => {
                let version = routes.known_version();
                self.routes.update(routes);
                version
            }
        };

        // A deposed coordinator confirms only older routes, which says nothing about ours.
        if version == self.routes.known_version() {
            self.confirmed = Some(Confirmation { at: now, address: address.to_owned() });
            self.rejection = None;
        }
    }

    fn on_failure(&mut self, now: Instant, address: &str, failure: RpcError) {
        self.failures.insert(address.to_owned(), failure.clone());

        // An address may have been reused, which does not matter while our own coordinator answers.
        if !self.hears_coordinator(now)
            && let Some(rejection) = describe_rejection(&failure)
        {
            self.rejection = Some(format!("{address} {rejection}"));
        }
    }

    /// Returns whether a coordinator has lately confirmed the routes, and is still connected.
    fn hears_coordinator(&self, now: Instant) -> bool {
        self.confirmed.as_ref().is_some_and(|last| {
            !self.failures.contains_key(&last.address)
                && now.duration_since(last.at) < 3 * CONFIRM_INTERVAL
        })
    }

    /// Returns the routes, or why there are none to give out.
    fn routes(&self) -> Result<&Routes, LookupError> {
        if let Some(reason) = &self.rejection {
            return Err(LookupError::Rejected { reason: reason.clone() });
        }
        if self.routes.known_version().is_none() {
            return Err(LookupError::NoCoordinator);
        }
        Ok(&self.routes)
    }
}

/// Returns `None` for a failure that an outage explains, after which routes will arrive again.
fn describe_rejection(failure: &RpcError) -> Option<&'static str> {
    let is_refused = match failure {
        RpcError::WrongCluster { .. }
        | RpcError::Refused { reason: RefusalReason::WrongCluster, .. } => {
            return Some("has answered as another cluster");
        }
        RpcError::Refused { reason, .. } => matches!(
            reason,
            RefusalReason::Denied | RefusalReason::NoCommonVersion | RefusalReason::UnknownFeature
        ),
        RpcError::Transport(error) => match &**error {
            // In TLS 1.3, a client learns from its first read that its certificate was rejected.
            outrigger_net::Error::Io { cause, .. } => cause.kind() == io::ErrorKind::InvalidData,
            error => error.is_protocol_violation(),
        },
        RpcError::Identity(_) | RpcError::Codec(_) => true,
        _ => false,
    };
    is_refused.then_some("has refused this locator")
}

impl Locator {
    /// Starts to connect to the coordinator and its standby, each given as `host:port`, and returns
    /// at once. If their hosts have several networks, give their address on each.
    ///
    /// In a cluster with TLS, `tls` is the directory of a certificate, which is read again when its
    /// files change. That of a client or a reader suffices.
    ///
    /// # Errors
    /// No address is given or one is invalid, the certificate cannot be used, or the thread cannot
    /// be started.
    pub fn new(
        coordinators: impl IntoIterator<Item = impl ToString>,
        tls: Option<&Path>,
    ) -> Result<Self, Error> {
        let addresses =
            coordinators.into_iter().map(|list| AddressList::parse_remote(&list.to_string()));
        let addresses = addresses
            .collect::<Result<Vec<_>, _>>()
            .map_err(|cause| Error::new(ErrorKind::Config, cause))?
            .concat();
        if addresses.is_empty() {
            return Err(Error::new(ErrorKind::Config, "a locator needs a coordinator's address"));
        }

        let certificates = Certificates::load(tls, ProcessKind::Gateway)?;
        let client = certificates.client();
        let tls = certificates.tls().cloned();
        let runtime = build_runtime()?;
        let (sender, known) = watch::channel(Known::default());
        for address in addresses {
            runtime.spawn(keep_watching(client.clone(), address, sender.clone()));
        }

        let handle = runtime.handle().clone();
        let (running, dropped) = oneshot::channel();
        spawn_thread("locator", move || {
            // The runtime runs until the last clone of the locator has dropped the sender.
            let Err(_) = runtime.block_on(dropped);

            // The certificate is renewed for as long as this value exists.
            drop(certificates);
        })?;
        Ok(Self {
            known,
            tls,
            timeout: DEFAULT_TIMEOUT,
            runtime: handle,
            _running: Arc::new(running),
        })
    }

    /// Returns a clone whose methods wait for at most `timeout`. The default is 10 seconds.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns the latest routes. Waits only until a coordinator has answered for the first time,
    /// or while the locator is refused.
    ///
    /// # Errors
    /// [`ErrorKind::Unreachable`] if none has answered within the time limit.
    /// [`ErrorKind::Refused`] if the locator is still refused then, or finds another cluster.
    pub async fn routes(&self) -> Result<Routes, Error> {
        self.wait(|routes| Ok(routes.clone())).await
    }

    /// Returns the time since a coordinator last sent or confirmed the latest routes, or `None` if
    /// none ever has. The acting coordinator does so every second, so an age of more than a few
    /// seconds means that the locator may be missing failovers.
    ///
    /// A small age proves only that the locator hears a coordinator that takes itself for the
    /// acting one, and has heard of no later one. If the two are cut off together while the standby
    /// is activated, the age stays small although the routes are out of date. Epochs still keep a
    /// deposed primary from committing and from confirming a read.
    #[must_use]
    pub fn routes_age(&self) -> Option<Duration> {
        self.known.borrow().confirmed.as_ref().map(|last| last.at.elapsed())
    }

    /// Waits for routes that differ from `seen`.
    ///
    /// # Errors
    /// As [`Self::routes`], or [`ErrorKind::Timeout`] if nothing has changed within the time limit.
    pub async fn changed(&self, seen: &Routes) -> Result<Routes, Error> {
        self.wait(|routes| {
            if routes.shards == seen.shards {
                return Err(LookupError::SameRoutes);
            }
            Ok(routes.clone())
        })
        .await
    }

    /// Returns the primary of a shard, and waits if its addresses are not known. A new primary is
    /// returned a moment before it serves.
    ///
    /// # Errors
    /// As [`Self::routes`], or [`ErrorKind::Timeout`] if there is no address within the time limit.
    pub async fn primary(&self, shard: ShardId) -> Result<Primary, Error> {
        self.wait(|routes| find_primary(routes, shard)).await
    }

    /// Waits until the shard of `seen` has another primary, epoch or address.
    ///
    /// Run it beside a request to learn that a silent primary was replaced. Between two attempts,
    /// give it a short time limit, because a connection can also fail without a failover.
    ///
    /// # Errors
    /// As [`Self::routes`], or [`ErrorKind::Timeout`] if there is no other one within the time
    /// limit.
    pub async fn next_primary(&self, seen: &Primary) -> Result<Primary, Error> {
        self.wait(|routes| {
            let primary = find_primary(routes, seen.shard)?;
            if primary == *seen {
                return Err(LookupError::SamePrimary(primary));
            }
            Ok(primary)
        })
        .await
    }

    /// Connects to the first that answers of an instance's `host:port` addresses, which are
    /// [`Primary::addresses`] or an entry of [`Routes::mirrors`]. A silent address delays the next
    /// one by 50 ms. The stream has `TCP_NODELAY` set.
    ///
    /// If there are several addresses, the stream fails once its network has been silent for 4
    /// seconds, so that you can connect again over another one. A slow request does not cause that,
    /// because the server's kernel answers the probes, but a server that leaves its receive buffer
    /// full for as long does.
    ///
    /// # Errors
    /// That of the last address to fail, or [`io::ErrorKind::TimedOut`] after the time limit.
    pub async fn connect(&self, addresses: &[String]) -> io::Result<TcpStream> {
        let (stream, _) = connect_to_any(addresses, self.timeout).await?;

        let mut options = TcpOptions::default();
        if addresses.len() > 1 {
            options = options.with_keepalive(SILENCE_LIMIT / 4).with_user_timeout(SILENCE_LIMIT);
        }
        options.apply_to(&stream);
        Ok(stream)
    }

    /// Returns whether this locator has a certificate, as it must in a cluster with TLS.
    #[must_use]
    pub const fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// As [`Self::connect`], followed by a TLS 1.3 handshake with the locator's certificate, for an
    /// instance that calls [`accept_tls`](crate::ClusterInstance::accept_tls) with this `protocol`.
    ///
    /// # Errors
    /// As [`Self::connect`], or the locator has no certificate, or the peer is no instance of the
    /// cluster. If the instance rejects this client, the first read fails.
    pub async fn connect_tls(
        &self,
        addresses: &[String],
        protocol: &str,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + use<>> {
        let tls =
            self.tls.as_ref().ok_or_else(|| io::Error::other("the locator has no certificate"))?;
        let handshake = tls.connect_protocol(self.connect(addresses).await?, protocol.as_bytes());

        match tokio::time::timeout(self.timeout, handshake).await?.map_err(io::Error::other)? {
            (stream, PeerIdentity::Instance { .. }) => Ok(stream),
            (_, other) => Err(io::Error::other(format!("{other} answers, which is no instance"))),
        }
    }

    /// Returns the same methods for threads outside of an async runtime.
    #[must_use]
    pub const fn blocking(&self) -> BlockingLocator<'_> {
        BlockingLocator(self)
    }

    /// Waits until `find` succeeds on the latest routes.
    async fn wait<T>(&self, find: impl Fn(&Routes) -> Result<T, LookupError>) -> Result<T, Error> {
        let mut receiver = self.known.clone();
        let found = receiver.wait_for(|known| known.routes().and_then(&find).is_ok());
        let known = match tokio::time::timeout(self.timeout, found).await {
            Ok(Ok(known)) => known,
            _ => self.known.borrow(),
        };

        known.routes().and_then(&find).map_err(|error| {
            let mut message = format!("after {:?}, {error}", self.timeout);
            for (address, failure) in &known.failures {
                message.push_str(&format!("; {address}: {failure}"));
            }
            Error::new(error.kind(), message)
        })
    }
}

/// The methods of a [`Locator`] that block their thread. They panic within an async task.
#[derive(Clone, Copy, Debug)]
pub struct BlockingLocator<'a>(&'a Locator);

impl BlockingLocator<'_> {
    /// As [`Locator::routes`].
    pub fn routes(self) -> Result<Routes, Error> {
        self.0.runtime.block_on(self.0.routes())
    }

    /// As [`Locator::changed`].
    pub fn changed(self, seen: &Routes) -> Result<Routes, Error> {
        self.0.runtime.block_on(self.0.changed(seen))
    }

    /// As [`Locator::primary`].
    pub fn primary(self, shard: ShardId) -> Result<Primary, Error> {
        self.0.runtime.block_on(self.0.primary(shard))
    }

    /// As [`Locator::next_primary`].
    pub fn next_primary(self, seen: &Primary) -> Result<Primary, Error> {
        self.0.runtime.block_on(self.0.next_primary(seen))
    }

    /// As [`Locator::connect`].
    pub fn connect(self, addresses: &[String]) -> io::Result<std::net::TcpStream> {
        let stream = self.0.runtime.block_on(self.0.connect(addresses))?.into_std()?;
        stream.set_nonblocking(false)?;
        Ok(stream)
    }
}

fn find_primary(routes: &Routes, shard: ShardId) -> Result<Primary, LookupError> {
    if !routes.shards.contains_key(&shard) {
        return Err(LookupError::NoShard(shard));
    }
    routes.primary(shard).ok_or(LookupError::NoPrimary(shard))
}

/// Follows the routes of one coordinator or standby, and reconnects after each failure.
async fn keep_watching(client: RpcClient, address: String, known: watch::Sender<Known>) {
    loop {
        let Err(failure) = watch_routes(&client, &address, &known).await;
        known.send_modify(|known| known.on_failure(Instant::now(), &address, failure));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn watch_routes(
    client: &RpcClient,
    address: &str,
    known: &watch::Sender<Known>,
) -> Result<Infallible, RpcError> {
    // The role `Client` leads to the router of rows, which a standby does not open. Rights come
    // from the certificate, whatever the role is.
    let target = RpcTarget {
        addresses: vec![address.to_owned()],
        cluster: client.id(),
        shard: CATALOG,
        instance: InstanceId::default(),
        role: Role::Operator,
    };
    let connection = client.connect(&target).await?;
    known.send_modify(|known| drop(known.failures.remove(address)));

    loop {
        let request = WatchRoutes { known: known.borrow().routes.known_version() };
        let update = connection.call(&request).await?;
        known.send_modify(|known| known.on_update(Instant::now(), address, request, update));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::routes::RoutesVersion;

    const OTHER_CLUSTER: RpcError =
        RpcError::Refused { reason: RefusalReason::WrongCluster, text: String::new() };

    fn following(now: Instant) -> Known {
        let version = RoutesVersion { coordinator_epoch: 2, ..RoutesVersion::default() };
        let update = RoutesUpdate::Changed(Routes { version, ..Routes::default() });

        let mut known = Known::default();
        known.on_update(now, "cdw", WatchRoutes { known: None }, update);
        known
    }

    fn error_kind(known: &Known) -> Option<ErrorKind> {
        known.routes().err().map(|error| error.kind())
    }

    #[test]
    fn routes_outlast_an_outage_but_are_withheld_from_a_refusal_until_they_are_confirmed() {
        let now = Instant::now();
        let mut known = following(now);
        known.on_failure(now, "cdw", RpcError::Closed);
        assert_eq!(error_kind(&known), None);

        known.on_failure(now, "cdw", OTHER_CLUSTER);
        known.on_failure(now, "cdw", RpcError::Closed);
        assert_eq!(error_kind(&known), Some(ErrorKind::Refused));

        let current = known.routes.version;
        let deposed = RoutesVersion { coordinator_epoch: 1, ..current };
        known.on_update(now, "scdw", WatchRoutes { known: Some(deposed) }, RoutesUpdate::Unchanged);
        assert_eq!(error_kind(&known), Some(ErrorKind::Refused));

        known.on_update(now, "scdw", WatchRoutes { known: Some(current) }, RoutesUpdate::Unchanged);
        assert_eq!(error_kind(&known), None);
    }

    #[test]
    fn a_reused_address_is_ignored_only_while_the_coordinator_confirms_the_routes() {
        let now = Instant::now();
        let mut known = following(now);
        known.on_failure(now + CONFIRM_INTERVAL, "scdw", OTHER_CLUSTER);
        assert_eq!(error_kind(&known), None);

        known.on_failure(now + 5 * CONFIRM_INTERVAL, "scdw", OTHER_CLUSTER);
        assert_eq!(error_kind(&known), Some(ErrorKind::Refused));
    }
}
