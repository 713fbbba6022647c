//! A running node: the tasks around the replicated state, which move bytes and decide nothing.

mod archive_command;
mod archiver;
mod monitoring;
mod receiver;
mod report;
mod requests;
mod retention;
mod sender;
mod survey;
mod switchover;
mod take_over_check;
mod watch;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use metrics_exporter_prometheus::PrometheusBuilder;
use outrigger::{Node, OnDisk, PrimaryGuard, ReadLevel};
use outrigger_input::join_address;
use parking_lot::Mutex;
use sd_notify::NotifyState;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

pub(crate) use self::report::{Kind, Report};
pub(crate) use self::requests::Request;
pub(crate) use self::take_over_check::STARTED_AT;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::{
    requests::{Answer, Next, answer},
    sender::{TlsRequest, negotiate},
};
use crate::config::{Config, client_address};
use crate::log::{Command, Mode, Observations, PrimaryTask, State};
use crate::protocol::Endpoint;
use crate::store::Store;

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The subject of the archive's failures and findings.
const ARCHIVE: &str = "archive";
/// How many connections to one port may be unauthenticated at a time.
const MAX_GREETINGS: usize = 64;
const GREETING_TIMEOUT: Duration = Duration::from_secs(20);

type Primary = PrimaryGuard<OnDisk<Store>>;

struct Service {
    node: Node<OnDisk<Store>>,
    config: Config,
    servers: Vec<Endpoint>,
    /// The last error of the stream from each server, and of the archive.
    failures: Mutex<BTreeMap<String, String>>,
    /// Whether this node has a stream that did not fail immediately after it opened.
    is_streaming: AtomicBool,
    observations: Mutex<Observations>,
}

/// Runs a node until it fails or `stop` completes.
pub(crate) async fn serve(config: Config, stop: impl Future<Output = ()>) -> Result<()> {
    let servers = Endpoint::parse(&config.postgresql).context("`postgresql` is invalid")?;
    let node_address = config.node.listen.as_ref().unwrap_or(&config.node.address);
    let (host, port) = client_address(node_address)?;
    let clients = listen(&join_address(host, port)).await?;

    // ORDER: the node registers its metrics when it opens.
    let pages = match &config.metrics {
        Some(address) => {
            Some((listen(address).await?, PrometheusBuilder::new().install_recorder()?))
        }
        None => None,
    };
    let node = Node::open(config.node.clone()).await?;
    let service = Arc::new(Service {
        node: node.clone(),
        config,
        servers,
        failures: Mutex::default(),
        is_streaming: AtomicBool::new(false),
        observations: Mutex::default(),
    });

    // The receiver has a thread of its own, so that no client can delay a commit.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let shared = Arc::clone(&service);
    let receiver = spawn_blocking(move || runtime.block_on(shared.as_primary(receiver::run)));

    // The node is ready without a majority and without PostgreSQL, because those may be waiting
    // for this node's start.
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!("cannot tell systemd that this node is ready: {error}");
    }

    tokio::select! {
        biased;
        () = stop => return Ok(node.shutdown().await?),
        reason = node.failed() => bail!(reason),
        () = monitoring::serve(&service, pages) => {}
        () = log_failovers(&node) => {}
        _ = receiver => {}
        () = service.as_primary(archiver::run) => {}
        () = watch::run(&service) => {}
        () = service.as_primary(retention::run) => {}
        () = retention::declare_policy(&service) => {}
        () = retention::log_commit_waits(&service) => {}
        () = retention::poll_blocking_standbys(&service) => {}
        () = retention::remove_trimmed(&service) => {}
        () = service.as_primary(switchover::announce) => {}
        () = switchover::watch_requests(&service, PrimaryTask::Stream) => {}
        () = switchover::watch_requests(&service, PrimaryTask::Archive) => {}
        () = accept(clients, |socket| sender::greet(Arc::clone(&service), socket)) => {}
    }
    bail!("a task of the node has stopped")
}

impl Service {
    /// Repeats `work` whenever this node is the group's primary.
    async fn as_primary(&self, work: impl AsyncFn(&Self, &Primary) -> Result<()>) {
        while let Ok(primary) = self.node.primary().await {
            tokio::select! {
                biased;
                () = primary.ended() => self.failures.lock().clear(),
                outcome = work(self, &primary) => {
                    if outcome.is_err() {
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
        }
    }

    /// Returns the latest state of the group, which fails on a node that is cut off from it.
    async fn state(&self) -> Result<State> {
        match timeout(self.config.node.takeover * 2, self.state_of_this_generation()).await {
            Ok(state) => state,
            Err(_) => bail!("this node cannot confirm the group's state with enough other nodes"),
        }
    }

    /// Records a new generation in the state before anyone can act on what the old generation left
    /// there.
    async fn state_of_this_generation(&self) -> Result<State> {
        loop {
            // ORDER: the id is read afterwards, so it is never older than the state.
            let state = self.node.read(ReadLevel::Linearizable, Store::state).await?;
            let group = self.node.status().borrow().group.context("this node is in no group")?;
            if state.generation == group.0 {
                return Ok(state);
            }
            self.node.write(Command::Generation(group.0)).await??;
        }
    }

    /// Remembers a failure for the report, and logs it unless it repeats the previous one.
    fn note_failure(&self, subject: impl Display, error: &anyhow::Error) {
        let reason = format!("{error:#}");
        let previous = self.failures.lock().insert(subject.to_string(), reason.clone());
        if previous.as_ref() != Some(&reason) {
            tracing::warn!("{subject}: {reason}");
        }
    }

    fn clear_failure(&self, subject: impl Display) {
        self.failures.lock().remove(&subject.to_string());
    }

    /// Returns the group's name as a standby. An observer uses one that PostgreSQL does not list.
    fn stream_name(&self, state: &State) -> String {
        match state.mode {
            Some(Mode::Observe) => format!("{}_observer", self.config.name),
            Some(Mode::Protect) | None => self.config.name.clone(),
        }
    }

    /// Returns the free space of the store's disk. A disk that cannot be queried counts as full.
    fn free_bytes(&self) -> u64 {
        // The store is missing for a moment while a rebuild replaces it.
        let dir = &self.config.node.data_dir;
        match rustix::fs::statvfs(dir.join("store")).or_else(|_| rustix::fs::statvfs(dir)) {
            Ok(disk) => disk.f_bavail.saturating_mul(disk.f_frsize),
            Err(_) => 0,
        }
    }
}

/// Warns whenever this node becomes the group's primary. The library logs that only at the info
/// level.
async fn log_failovers(node: &Node<OnDisk<Store>>) {
    while let Ok(primary) = node.primary().await {
        let epoch = primary.epoch();
        if epoch > 1 {
            tracing::warn!(epoch, "this node has taken over as the group's primary");
        }
        primary.ended().await;
    }

    // The node has failed, and `serve` reports why.
    std::future::pending().await
}

async fn listen(address: &str) -> Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))
}

/// Runs `greet` for each connection. At the limit, a new connection replaces the oldest, so that
/// unauthenticated clients can neither exhaust the node's memory nor lock others out by staying
/// silent.
async fn accept<F>(listener: TcpListener, greet: impl Fn(TcpStream) -> F)
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let mut greetings = Vec::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            sleep(RETRY_PAUSE).await;
            continue;
        };

        greetings.push(tokio::spawn(timeout(GREETING_TIMEOUT, greet(socket))));
        greetings.retain(|task| !task.is_finished());
        if greetings.len() > MAX_GREETINGS {
            greetings.remove(0).abort();
        }
    }
}
