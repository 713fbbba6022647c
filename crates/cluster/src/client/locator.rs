//! The client that finds the primaries of an embedder's program.
//!
//! It keeps one request waiting at the coordinator and one at the standby. So it needs no failure
//! detection of its own: whichever of them has newer routes sends them at once.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::Role;
use outrigger_net::rpc::{RpcClient, RpcError, RpcTarget};
use outrigger_node::{Certificates, Error, ErrorKind, ProcessKind, build_runtime, spawn_thread};
use outrigger_wal::{InstanceId, ShardId};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::routes::{Primary, Routes, RoutesVersion, WatchRoutes};
use crate::placement::CATALOG;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Finds the primary of each shard, at the address that it has
/// [announced](crate::ClusterInstance::announce).
///
/// The coordinator sends every change, so a lookup is answered from memory: make one for each
/// attempt. The locator follows the activation of the standby and a new generation, and keeps its
/// last routes while no coordinator serves. A route may be out of date, which is harmless, because a
/// deposed primary can neither commit nor confirm a read.
///
/// Clones share one thread and its connections, which close with the last clone. The async methods
/// need a tokio runtime, and are cancel safe.
///
/// ```no_run
/// use std::net::TcpStream;
/// use outrigger_cluster::Locator;
///
/// let locator = Locator::new(["cdw:7000", "scdw:7000"], None)?;
/// for shard in locator.blocking().routes()?.shards() {
///     let primary = locator.blocking().primary(shard)?;
///     let connection = TcpStream::connect(&primary.address)?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Locator {
    known: watch::Receiver<Known>,
    timeout: Duration,
    runtime: Handle,
    /// The thread exits when this is dropped.
    _running: Arc<oneshot::Sender<Infallible>>,
}

#[derive(Default, Debug)]
struct Known {
    routes: Routes,
    /// Why each address has no connection.
    failures: BTreeMap<String, RpcError>,
}

impl Locator {
    /// Starts to connect to the coordinator and its standby, each given as `host:port`, and returns
    /// at once.
    ///
    /// In a cluster with TLS, `tls` is the directory of a certificate, which is read once. That of a
    /// client or a reader suffices.
    ///
    /// # Errors
    /// No address is given, the certificate cannot be used, or the thread cannot be started.
    pub fn new(
        coordinators: impl IntoIterator<Item = impl ToString>,
        tls: Option<&Path>,
    ) -> Result<Self, Error> {
        let addresses: Vec<_> =
            coordinators.into_iter().map(|address| address.to_string()).collect();
        if addresses.is_empty() {
            return Err(Error::new(ErrorKind::Config, "a locator needs a coordinator's address"));
        }

        let client = Certificates::load(tls, ProcessKind::Command)?.client();
        let runtime = build_runtime()?;
        let (sender, known) = watch::channel(Known::default());
        for address in addresses {
            runtime.spawn(keep_watching(client.clone(), address, sender.clone()));
        }

        let handle = runtime.handle().clone();
        let (running, dropped) = oneshot::channel();
        spawn_thread("locator", move || {
            let Err(_) = runtime.block_on(dropped);
        })?;
        Ok(Self { known, timeout: DEFAULT_TIMEOUT, runtime: handle, _running: Arc::new(running) })
    }

    /// Returns a clone whose methods wait for at most `timeout`. The default is 10 seconds.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns the latest routes. Waits only until a coordinator has answered for the first time.
    ///
    /// # Errors
    /// [`ErrorKind::Unreachable`] if none has within the time limit.
    pub async fn routes(&self) -> Result<Routes, Error> {
        self.wait(|routes| Ok(routes.clone())).await
    }

    /// Waits for routes that differ from `seen`.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] if nothing has changed within the time limit.
    pub async fn changed(&self, seen: &Routes) -> Result<Routes, Error> {
        self.wait(|routes| {
            if routes.shards == seen.shards {
                return Err("the routes have not changed".to_owned());
            }
            Ok(routes.clone())
        })
        .await
    }

    /// Returns the primary of a shard, and waits if its address is not known. A new primary is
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
    /// [`ErrorKind::Timeout`] if there is no other one within the time limit.
    pub async fn next_primary(&self, seen: &Primary) -> Result<Primary, Error> {
        self.wait(|routes| {
            let primary = find_primary(routes, seen.shard)?;
            if primary == *seen {
                return Err(format!("shard {} still has its primary {}", seen.shard, seen.address));
            }
            Ok(primary)
        })
        .await
    }

    /// Returns the same methods for threads outside of an async runtime.
    #[must_use]
    pub const fn blocking(&self) -> BlockingLocator<'_> {
        BlockingLocator(self)
    }

    /// Waits until `find` succeeds. Its error says what is missing.
    async fn wait<T>(&self, find: impl Fn(&Routes) -> Result<T, String>) -> Result<T, Error> {
        let look = |known: &Known| {
            if known.routes.version == RoutesVersion::default() {
                return Err((ErrorKind::Unreachable, "no acting coordinator answers".to_owned()));
            }
            find(&known.routes).map_err(|missing| (ErrorKind::Timeout, missing))
        };

        let mut receiver = self.known.clone();
        let found = receiver.wait_for(|known| look(known).is_ok());
        let known = match tokio::time::timeout(self.timeout, found).await {
            Ok(Ok(known)) => known,
            _ => self.known.borrow(),
        };

        look(&known).map_err(|(kind, missing)| {
            let mut message = format!("after {:?}, {missing}", self.timeout);
            for (address, failure) in &known.failures {
                message.push_str(&format!("; {address}: {failure}"));
            }
            Error::new(kind, message)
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
}

fn find_primary(routes: &Routes, shard: ShardId) -> Result<Primary, String> {
    if !routes.shards.contains_key(&shard) {
        return Err(format!("the cluster has no shard {shard}"));
    }

    routes.primary(shard).ok_or_else(|| {
        format!("the primary of shard {shard} is down, or has announced no client address")
    })
}

async fn keep_watching(client: RpcClient, address: String, known: watch::Sender<Known>) {
    loop {
        let Err(failure) = watch_routes(&client, &address, &known).await;
        known.send_modify(|known| drop(known.failures.insert(address.clone(), failure)));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn watch_routes(
    client: &RpcClient,
    address: &str,
    known: &watch::Sender<Known>,
) -> Result<Infallible, RpcError> {
    // The role `Client` leads to the router of rows, which a standby does not open. Rights come from
    // the certificate, whatever the role is.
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
        let request = WatchRoutes { known: known.borrow().routes.version };
        let routes = connection.call(&request).await?;
        known.send_modify(|known| known.routes.update(routes));
    }
}
