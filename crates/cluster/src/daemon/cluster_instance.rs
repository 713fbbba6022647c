//! An embedder's program as an instance of a cluster: it serves a shard under an agent and a
//! coordinator, and the administrator's commands work for it.
//!
//! The cluster file names the program (`program`). The agent starts it with one of these commands
//! after the program's own arguments:
//!
//! | command | options |
//! |---|---|
//! | `instance` | `--config FILE`, and `--init` for an empty data directory |
//! | `rebuild` | `--config FILE`, `--from ADDRESSES`, `--repair`, `--max-rate BYTES`, `--progress json` |
//! | `restore-content` | `--config FILE` |
//!
//! With `--die-with PID` the process exits with that one. SIGTERM stops it cleanly. A rebuild
//! prints its progress as lines of JSON, and a process that fails prints its error as the last
//! line. [`ClusterInstance::run_if_started_by_agent`] does all of that.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::RefusalReason;
use outrigger_net::internals::rpc::{ClientHandle, Service, Services};
use outrigger_node::internals::{RebuildOptions, accept_client};
use outrigger_node::{Error, ErrorKind, ReplicatedState, StateHandle, Subject};
use outrigger_replica::internals::catch_panic;
use outrigger_replica::{Replica, StateStore, Status, StoreError};
use outrigger_wal::ShardId;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::archive::restore;
use crate::config::InstanceConfig;
use crate::daemon::signals::{self, Stop};
use crate::daemon::{StartMode, exit_report, instance, rebuild};
use crate::service::announcer::Announcer;
use crate::service::application::{Application, ApplicationRequests};
use crate::service::client_access::{ClientAccess, PortSecurity};

/// How long the source of a rebuild may refuse or be unreachable.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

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

        let arguments = Arguments::of_this_process()?;
        Some(match arguments.run(Arc::new(options), serve) {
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
    let Some(arguments) = Arguments::of_this_process() else { return Ok(None) };
    let dir = match arguments.command {
        Command::Restore => restore::Task::data_dir(&arguments.config)?,
        Command::Instance | Command::Rebuild => InstanceConfig::read(&arguments.config)?.data_dir,
    };
    Ok(Some(dir))
}

/// What an agent has started the program for.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Command {
    #[default]
    Instance,
    Rebuild,
    Restore,
}

impl Command {
    fn parse(word: &str) -> Option<Self> {
        match word {
            "instance" => Some(Self::Instance),
            "rebuild" => Some(Self::Rebuild),
            restore::RESTORE_COMMAND => Some(Self::Restore),
            _ => None,
        }
    }
}

/// The command line that an agent passes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Arguments {
    command: Command,
    /// The file with the instance's configuration, or with the task of a restore.
    config: PathBuf,
    init: bool,
    repair: bool,
    from: Vec<String>,
    max_rate: Option<u64>,
    die_with: Option<u32>,
}

impl Arguments {
    /// Returns `None` unless an agent has started this process.
    fn of_this_process() -> Option<Self> {
        if !exit_report::is_child_of_agent() {
            return None;
        }

        let arguments: Vec<_> =
            std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
        Self::parse(&arguments)
    }

    /// Returns `None` if the arguments contain no command of an agent.
    fn parse(arguments: &[String]) -> Option<Self> {
        // The program's own arguments come first and may contain these words too, so the last match
        // counts.
        let position = arguments
            .windows(2)
            .rposition(|pair| Command::parse(&pair[0]).is_some() && pair[1] == "--config")?;
        let mut rest = arguments[position..].iter();
        let mut parsed = Self { command: Command::parse(rest.next()?)?, ..Self::default() };

        while let Some(option) = rest.next() {
            match option.as_str() {
                "--init" => parsed.init = true,
                "--repair" => parsed.repair = true,
                "--config" => parsed.config = rest.next()?.into(),
                "--from" => parsed.from = rest.next()?.split(',').map(str::to_owned).collect(),
                "--max-rate" => parsed.max_rate = rest.next()?.parse().ok(),
                "--die-with" => parsed.die_with = rest.next()?.parse().ok(),
                // Any other option is skipped together with its value.
                _ => {
                    rest.next();
                }
            }
        }

        Some(parsed)
    }

    fn run<S: ReplicatedState>(
        self,
        options: Arc<S::Options>,
        serve: impl FnOnce(ClusterInstance<S>) -> io::Result<()> + Send + 'static,
    ) -> Result<Stop, Error> {
        if let Some(parent) = self.die_with {
            signals::die_with(parent)?;
        }

        match self.command {
            Command::Instance => self.run_instance(&options, Box::new(serve)),
            Command::Rebuild => {
                let config = self.read_config()?;
                rebuild::run_rebuild(&config, &self.rebuild_options::<S>(&config, options))
            }
            Command::Restore => {
                restore::run_restore(
                    &self.config,
                    &|dir| Ok(S::driven(Arc::new(S::open_store(dir, &options)?))),
                    None,
                )?;
                Ok(Stop::Terminated)
            }
        }
    }

    fn read_config(&self) -> Result<InstanceConfig, Error> {
        let config = InstanceConfig::read(&self.config)?;
        if !config.has_embedders_program {
            // The coordinator would try to move key-value rows between the shards, and the archive
            // would be marked as one of the key-value store.
            let cause = "the agent has started an embedder's program in a key-value cluster";
            return Err(Error::new(ErrorKind::Config, cause)
                .with_advice("create the cluster with `program` in the cluster file"));
        }
        Ok(config)
    }

    fn run_instance<S: ReplicatedState>(
        &self,
        options: &Arc<S::Options>,
        serve: Serve<S>,
    ) -> Result<Stop, Error> {
        let config = self.read_config()?;
        let mode = if self.init { StartMode::Init } else { StartMode::Existing };
        let serve = Arc::new(Mutex::new(Some(serve)));
        instance::run_instance(
            &config,
            &self.config,
            mode,
            None,
            &|dir, _config| open_application(dir, options, Arc::clone(&serve)),
            |_address| {},
        )
    }

    fn rebuild_options<S: ReplicatedState>(
        &self,
        config: &InstanceConfig,
        options: Arc<S::Options>,
    ) -> RebuildOptions {
        let open_store = Arc::new(move |directory: &Path| {
            S::open_store(directory, &options)
                .map(|store| S::driven(Arc::new(store)) as Arc<dyn StateStore>)
        });

        RebuildOptions::new(self.from.clone(), open_store)
            .with_bytes_per_second(self.max_rate)
            .with_repair(self.repair)
            .with_identity(Some(config.identity))
            .with_keep_until_in_sync(exit_report::is_child_of_agent())
            .with_source_timeout(SOURCE_TIMEOUT)
            .with_on_progress(Arc::new(|progress| {
                print_json(&ProgressLine {
                    done_bytes: progress.done_bytes,
                    total_bytes: progress.total_bytes,
                });
            }))
    }
}

fn open_application<S: ReplicatedState>(
    dir: &Path,
    options: &Arc<S::Options>,
    serve: PendingServe<S>,
) -> Result<Application, StoreError> {
    let store = Arc::new(S::open_store(dir, options)?);
    let requests = Arc::new(Requests { store: Arc::clone(&store), serve });
    let store = S::driven(store);
    let store_hooks = Some(Arc::clone(&store) as _);
    Ok(Application { store, store_hooks, requests, follow_marks: None })
}

/// The progress of a rebuild, as the agent reads it.
#[derive(Serialize)]
struct ProgressLine {
    done_bytes: u64,
    total_bytes: u64,
}

/// Prints a line for the agent. Errors are ignored, because they mean that the agent is gone.
fn print_json(value: &impl Serialize) {
    let line = serde_json::to_string(value).unwrap_or_default();
    drop(writeln!(io::stdout().lock(), "{line}"));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Arguments> {
        Arguments::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn the_arguments_of_an_agent_follow_those_of_the_program() {
        assert_eq!(parse("accounts --role instance"), None);
        let instance = parse("accounts --role instance instance --config a.toml --init").unwrap();
        let expected = Arguments { config: "a.toml".into(), init: true, ..Arguments::default() };
        assert_eq!(instance, expected);

        let rebuild = "accounts rebuild --config a.toml --repair --from a:1,b:2 --progress json \
                       --max-rate 7 --die-with 9";
        let expected = Arguments {
            command: Command::Rebuild,
            config: "a.toml".into(),
            repair: true,
            from: vec!["a:1".to_owned(), "b:2".to_owned()],
            max_rate: Some(7),
            die_with: Some(9),
            ..Arguments::default()
        };
        assert_eq!(parse(rebuild), Some(expected));
    }
}
