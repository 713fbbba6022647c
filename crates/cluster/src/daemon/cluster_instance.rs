//! An embedder's program as an instance of a cluster: it serves a shard under an agent and a
//! coordinator, and the administrator's commands work for it.
//!
//! The cluster file names the program (`program`), and the agent starts it with a
//! [command](super::arguments) after the program's own arguments. SIGTERM stops it cleanly, and a
//! process that fails prints its error as the last line.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use outrigger_net::RefusalReason;
use outrigger_net::internals::rpc::{ClientHandle, Service, Services};
use outrigger_node::internals::{OpenStore, accept_client};
use outrigger_node::{Error, ErrorKind, ReplicatedState, StateHandle, Subject};
use outrigger_replica::internals::catch_panic;
use outrigger_replica::{Replica, StateStore, Status, StoreError};
use outrigger_wal::ShardId;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::archive::restore;
use crate::config::InstanceConfig;
use crate::daemon::arguments::SegmentCommand;
use crate::daemon::exit_report;
use crate::daemon::segment_main::{InstanceProgram, print_json, run_segment};
use crate::daemon::signals::Stop;
use crate::service::announcer::Announcer;
use crate::service::application::{Application, ApplicationRequests};
use crate::service::client_access::{ClientAccess, PortSecurity};

/// An instance of a cluster that serves one replica of a shard: a state machine, or an
/// [`Engine`](outrigger_node::Engine) with its own redo. Clones refer to the same instance.
///
/// ```no_run
/// # use outrigger_node::StateMachine;
/// # use outrigger_cluster::ClusterInstance;
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = u64;
/// #     type Reply = u64;
/// #     fn apply(&mut self, add: u64) -> u64 { self.0 = self.0.saturating_add(add); self.0 }
/// # }
/// # fn serve_clients(_: ClusterInstance<Counter>) -> std::io::Result<()> { Ok(()) }
/// fn main() -> std::process::ExitCode {
///     let ended = ClusterInstance::<Counter>::run_if_started_by_agent((), serve_clients);
///     ended.unwrap_or_else(|| {
///         // Nobody has asked for an instance: the program can do something else.
///         std::process::ExitCode::SUCCESS
///     })
/// }
/// ```
pub struct ClusterInstance<S: ReplicatedState> {
    replica: Replica,
    announcer: Announcer,
    security: PortSecurity,
    handle: StateHandle<S>,
}

impl<S: ReplicatedState> Clone for ClusterInstance<S> {
    fn clone(&self) -> Self {
        Self {
            replica: self.replica.clone(),
            announcer: self.announcer.clone(),
            security: self.security.clone(),
            handle: self.handle.clone(),
        }
    }
}

impl<S: ReplicatedState> std::fmt::Debug for ClusterInstance<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterInstance").field("replica", &self.replica).finish_non_exhaustive()
    }
}

impl<S: ReplicatedState> ClusterInstance<S> {
    /// Serves a shard until the process is told to stop, if an agent has started this process. Call
    /// it before anything else and outside of any async runtime, and return the exit code from
    /// `main`. Otherwise returns `None` at once.
    ///
    /// `options` are those of [`Node::open_with`](outrigger_node::Node::open_with): `()` for a
    /// state machine in memory, the value of an external one, or the `Engine`. The agent also
    /// starts the program to rebuild or restore a replica, which uses `options` and does not call
    /// `serve`.
    ///
    /// `serve` runs on a thread of its own as soon as the instance is open, also on a mirror. If it
    /// fails or panics, the process exits, so that another replica takes over. Write logs to
    /// standard error, because the agent reads standard output.
    pub fn run_if_started_by_agent(
        options: S::Options,
        serve: impl FnOnce(Self) -> io::Result<()> + Send + 'static,
    ) -> Option<ExitCode> {
        // The agent looks for these bytes in the executable.
        std::hint::black_box(crate::daemon::instance_program::MARK);

        let command = SegmentCommand::of_this_process()?;
        let serve: Serve<S> = Box::new(serve);
        let program =
            Embedded { options: Arc::new(options), serve: Arc::new(Mutex::new(Some(serve))) };
        Some(match command.and_then(|command| run_segment(&command, &program)) {
            Ok(Stop::Terminated) => ExitCode::SUCCESS,
            Ok(Stop::Interrupted) => ExitCode::from(130),
            Err(error) => {
                print_exit_report(&error);
                tracing::error!(%error, "the instance has stopped; see `outrigger state -e`");
                ExitCode::from(2)
            }
        })
    }

    /// Returns the handle for reads and transactions, which is the same as that of a node.
    #[must_use]
    pub const fn handle(&self) -> &StateHandle<S> {
        &self.handle
    }

    /// Returns the status of the replica, with its role, its LSNs and the configuration of the
    /// shard.
    #[must_use]
    pub fn status(&self) -> Status {
        self.replica.status()
    }

    /// Announces where this instance serves its clients, who find it with a
    /// [`Locator`](crate::Locator). Call it as soon as you listen, also on a mirror. It does not
    /// wait, and holds until the next call or until the process exits.
    ///
    /// The address is any text that your clients understand, such as `host:port` or a URL. The
    /// wildcards `0.0.0.0` and `[::]` stand for each of the host's addresses in the cluster, so
    /// that clients reach the instance on any of its networks.
    ///
    /// # Errors
    /// The address is empty, longer than 255 bytes, or not printable ASCII without spaces.
    pub fn announce(&self, client_address: impl ToString) -> io::Result<()> {
        self.announce_all([client_address])
    }

    /// Like [`Self::announce`], for an instance that has a listener or a URL on each network.
    /// Clients try the addresses in this order.
    ///
    /// # Errors
    /// As [`Self::announce`], or there is no address, or there are more than 32.
    pub fn announce_all(
        &self,
        client_addresses: impl IntoIterator<Item = impl ToString>,
    ) -> io::Result<()> {
        self.announcer.announce(client_addresses)
    }

    /// Returns whom the cluster's own ports admit. Admit the same to yours.
    #[must_use]
    pub const fn client_access(&self) -> ClientAccess {
        self.security.access()
    }

    /// Performs a TLS 1.3 handshake with a client of your own protocol, whose ALPN name is
    /// `protocol`, and returns the stream and the subject of the client's certificate. The client
    /// calls [`Locator::connect_tls`](crate::Locator::connect_tls).
    ///
    /// Every certificate of the cluster is accepted, so let a [`Subject::Reader`] only read.
    ///
    /// # Errors
    /// [`ErrorKind::Config`] if the cluster has no TLS, and [`ErrorKind::Refused`] if the client
    /// presents no valid certificate.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. It has no time limit of its own.
    pub async fn accept_tls<Io: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: Io,
        protocol: &str,
    ) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<S, Io>, Subject), Error> {
        let Some(tls) = &self.security.tls else {
            return Err(Error::new(ErrorKind::Config, "this instance has no certificate"));
        };
        accept_client(tls, io, protocol).await
    }

    /// Returns the shard that this instance holds, which administrators call its content.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.replica.identity().shard
    }

    /// Returns the address of the instance. Its port is for the cluster, so clients need another
    /// one. On a host with several networks, its IP address is a wildcard.
    #[must_use]
    pub fn address(&self) -> std::net::SocketAddr {
        self.replica.local_addr()
    }
}

/// Returns the data directory of the instance for which an agent has started this process, or
/// `None` if no agent has.
///
/// A host runs several instances of one program. So an
/// [`ExternalStateMachine`](outrigger_node::ExternalStateMachine) with files of its own derives
/// their place from this path. They must lie outside the directory, which may not exist yet.
///
/// ```no_run
/// let data_dir = outrigger_cluster::instance_data_dir()?;
/// let tables = data_dir.map_or_else(|| "tables".into(), |dir| dir.with_extension("tables"));
/// # Ok::<(), outrigger_node::Error>(())
/// ```
///
/// # Errors
/// The file with the agent's instructions cannot be read.
pub fn instance_data_dir() -> Result<Option<PathBuf>, Error> {
    let dir = match SegmentCommand::of_this_process().transpose()? {
        None => return Ok(None),
        Some(SegmentCommand::Restore(process)) => restore::Task::data_dir(&process.config)?,
        Some(command) => InstanceConfig::read(&command.process().config)?.data_dir,
    };
    Ok(Some(dir))
}

/// An embedder's program.
struct Embedded<S: ReplicatedState> {
    options: Arc<S::Options>,
    serve: PendingServe<S>,
}

impl<S: ReplicatedState> InstanceProgram for Embedded<S> {
    type Error = Error;

    fn read_config(&self, file: &Path) -> Result<InstanceConfig, Error> {
        let config = InstanceConfig::read(file)?;
        if !config.has_embedders_program {
            // The coordinator would try to move key-value rows between the shards, and the archive
            // would be marked as one of the key-value store.
            let cause = "the agent has started an embedder's program in a key-value cluster";
            return Err(Error::new(ErrorKind::Config, cause)
                .with_advice("create the cluster with `program` in the cluster file"));
        }
        Ok(config)
    }

    fn open(&self, dir: &Path, _: &InstanceConfig) -> Result<Application, StoreError> {
        // No instance of a cluster knows which release the others run.
        if S::migration_count() > 0 {
            return Err(StoreError::Unsupported { what: "run migrations in a cluster" });
        }

        let store = Arc::new(S::open_store(dir, &self.options)?);
        let requests =
            Arc::new(Requests { store: Arc::clone(&store), serve: Arc::clone(&self.serve) });
        let store = S::driven(store, Arc::default());
        let store_hooks = Some(Arc::clone(&store) as _);
        Ok(Application { store, store_hooks, requests, follow_marks: None })
    }

    fn store_opener(&self, _: &InstanceConfig) -> OpenStore {
        let options = Arc::clone(&self.options);
        Arc::new(move |dir: &Path| open_store::<S>(dir, &options))
    }

    fn restore(&self, task: &Path) -> Result<(), Error> {
        restore::run_restore(task, &|dir| open_store::<S>(dir, &self.options), None)
    }
}

fn open_store<S: ReplicatedState>(
    dir: &Path,
    options: &Arc<S::Options>,
) -> Result<Arc<dyn StateStore>, StoreError> {
    Ok(S::driven(Arc::new(S::open_store(dir, options)?), Arc::default()))
}

/// Tells the agent why this process is about to exit.
fn print_exit_report(error: &Error) {
    if let Some(report) = exit_report::requested_exit_report(error) {
        print_json(&report);
    }
}

/// The embedder's function that serves its clients.
type Serve<S> = Box<dyn FnOnce(ClusterInstance<S>) -> io::Result<()> + Send>;

/// Holds that function until the replica is open. It is shared because the application may be
/// opened twice: first to admit the replica to a new generation, and then to run it.
type PendingServe<S> = Arc<Mutex<Option<Serve<S>>>>;

/// The requests at the instance's port. The embedder's clients use another port.
struct Requests<S: ReplicatedState> {
    store: Arc<S::Store>,
    serve: PendingServe<S>,
}

impl<S: ReplicatedState> ApplicationRequests for Requests<S> {
    fn set_replica(&self, replica: &Replica, announcer: Announcer, security: PortSecurity) {
        let Some(serve) = self.serve.lock().take() else { return };
        let replica = replica.clone();
        let store = Arc::clone(&self.store);

        let thread = std::thread::Builder::new().name("serve".to_owned());
        let spawned = thread.spawn(move || {
            serve_or_exit(move || {
                let handle =
                    StateHandle::of_replica(replica.clone(), store).map_err(io::Error::other)?;
                serve(ClusterInstance { announcer, security, replica, handle })
            });
        });

        if let Err(error) = spawned {
            tracing::error!(
                %error,
                "the thread that serves clients cannot be started; check the process limit \
                 (ulimit -u)"
            );
        }
    }

    fn services(self: Arc<Self>) -> Services {
        Services::default().serve_encoded(
            Service::Rows,
            Arc::new(|caller: &ClientHandle, _op, _body| {
                let text = "this content (shard) is served by an embedder's program, not by the \
                            key-value store";
                caller.refuse(RefusalReason::NoSuchService, text.to_owned());
            }),
        )
    }
}

/// Runs the embedder's server, and exits the process if it fails or panics. Otherwise the instance
/// would go on answering heartbeats and remain the primary, although no client can reach it.
fn serve_or_exit(serve: impl FnOnce() -> io::Result<()>) {
    let cause = match catch_panic(serve) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(panic) => format!("the thread that serves clients has panicked: {panic}"),
    };

    tracing::error!(
        %cause,
        "this instance cannot serve clients any more, and exits so that a mirror can take over; \
         see `outrigger state -e`"
    );
    print_exit_report(&Error::new(ErrorKind::Closed, format!("clients cannot be served: {cause}")));

    // No clean shutdown is needed, because everything that was acknowledged is durable.
    std::process::exit(1);
}
