//! A group of nodes that replicates a state machine or an engine, and fails over without a
//! coordinator.
//!
//! The nodes agree on their primary and their members by voting ([`outrigger_replica::internals::voters`]).
//! Timeouts start a failover, but the safety of a write never depends on a clock.
//!
//! This module does the I/O of a node and carries its writes. [`crate::node_core`] makes the
//! decisions, and [`crate::handle`] serves reads and guards.
//!
//! - `control` steps the core and carries out its actions.
//! - `write` takes a write to this node's log, or to the primary.
//! - `replica` opens, closes and rebuilds the node's replica.
//! - `rpc` answers other nodes, and forwards requests to the primary.
//! - `storage` manages the data directory and the archive.
//! - `admin` inspects the group and changes its members.
//!
//! # Guarantees
//! - An acknowledged write is durable on a majority of the members, and survives a failover.
//! - A deposed primary cannot commit.
//! - A group is bootstrapped only on request. Its id is random, so nodes of other groups cannot
//!   affect it.
//! - A member replaces a primary that has exited, cannot work, or is cut off from the majority.

pub(crate) mod admin;
mod blocking;
#[cfg(feature = "tls")]
mod client_tls;
mod config;
#[cfg(feature = "conformance")]
pub(crate) mod conformance;
mod control;
mod local_node;
mod metrics;
mod owner;
mod port;
pub(crate) mod replica;
pub(crate) mod rpc;
mod storage;
#[cfg(test)]
mod tests;
mod write;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use outrigger_replica::ReadLevel;
use outrigger_replica::internals::RequestPort;
use outrigger_wal::Lsn;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::control::inbox::Inbox;
use self::local_node::LocalNode;
use self::replica::lifecycle;
use self::replica::running::Running;
use self::rpc::forwarding::Forwarder;
use self::rpc::read_index::ReadIndexRounds;
use self::rpc::write_batch::WriteBatches;
use self::storage::directory;
use crate::ErrorKind;
use crate::error::Error;
use crate::feed::ChangeFeed;
use crate::handle::{PrimaryGuard, StateHandle, WriteOptions, Written, no_replica};
use crate::node_core::{Failure, NodeRole, NodeStatus, Request, Response};
use crate::process::{TaskThread, blocking_task};
use crate::state_machine::ReplicatedState;

pub use self::admin::members::{MemberKind, MemberStatus};
pub use self::admin::report::ReportedCondition;
pub use self::config::NodeConfig;
#[cfg(feature = "archive")]
pub use self::storage::{
    archive::Restore,
    backup::{Backup, open as open_backup},
};
#[cfg(feature = "clap")]
pub use self::{admin::command::GroupCommand, config::NodeArgs};
pub use crate::state_machine::write::WriteError;

/// One node of a group, with its state machine. Clones are handles to the same node.
///
/// ```no_run
/// # use outrigger_node::{Node, NodeConfig, StateMachine};
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = u64;
/// #     type Reply = u64;
/// #     fn apply(&mut self, add: u64) -> u64 { self.0 = self.0.saturating_add(add); self.0 }
/// # }
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let peers = ["db1:7000", "db2:7000", "db3:7000"];
/// let config = NodeConfig::new("/var/lib/counter", "db1:7000", peers)
///     // Only for a private network. Elsewhere, give `with_tls` a secret or certificates.
///     .with_plaintext(true);
/// let node = Node::<Counter>::open(config).await?;
/// # let is_first_start = true;
/// if is_first_start {
///     node.init().await?;
/// }
/// let total = node.write(5).await?;
/// # Ok(()) }
/// ```
///
/// # Dropping a node
/// The node runs until [`Node::shutdown`], or until its last handle is dropped. A [`StateHandle`],
/// a [`PrimaryGuard`] and a [`ChangeFeed`] count as handles.
///
/// To the group, that drop is like a crash, and loses no acknowledged write. A primary does not
/// switch over, so writes wait for a failover. The state is not saved, so the next start replays the
/// log since the last snapshot. Some of the node's threads finish in the background: `apply` may
/// still be running, and the directory and the port may stay in use for a moment. Call `shutdown`
/// if you want to open the node again, or to delete its files.
pub struct Node<S: ReplicatedState> {
    shared: Arc<Shared<S>>,
    handle: StateHandle<S>,
}

/// Interrupts a rebuild, or the wait for a group, when the last handle is dropped.
struct LastHandle(watch::Sender<bool>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

/// The state that all handles and tasks of a node share.
struct Shared<S: ReplicatedState> {
    local: Arc<LocalNode>,
    options: Arc<S::Options>,
    /// Whether the node's group had started before the node was opened.
    opened_as_member: bool,
    /// `None` while the node is empty, is being rebuilt, or is closed.
    running: ArcSwapOption<Running<S>>,
    /// Serves the node's port whenever the replica is closed. `None` once the node has withdrawn.
    requests: Mutex<Option<RequestPort>>,
    /// Interrupts whatever would keep the node from closing.
    closing: watch::Sender<bool>,
    forwarder: Arc<Forwarder>,
    write_batches: Arc<WriteBatches>,
    read_index: Arc<ReadIndexRounds>,
    /// Runs the tasks of the node, even while the embedder's runtime is busy.
    control: TaskThread,
}

impl<S: ReplicatedState> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), handle: self.handle.clone() }
    }
}

impl<S: ReplicatedState> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("status", &*self.shared.local.status.borrow()).finish()
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Opens the node. This does not wait for the rest of the group; the first write does.
    ///
    /// A node with an empty directory joins the group of its peers if that group expects it.
    /// Otherwise it waits for [`Node::init`], and [`NodeStatus::waiting`] reports that. With
    /// [`NodeConfig::join`], it adds itself to the group of its seeds.
    ///
    /// # Errors
    /// The configuration or the files are invalid, the port is taken, another process uses the
    /// directory, or the directory holds data that no node has written. After an error with a
    /// [`shortage`](Error::shortage), the same call may succeed later.
    pub async fn open(config: NodeConfig) -> Result<Self, Error>
    where
        S::Options: Default,
    {
        Self::open_with(config, S::Options::default()).await
    }

    /// As [`Node::open`], with the value of an [`ExternalStateMachine`](crate::ExternalStateMachine),
    /// with an [`Engine`](crate::Engine), or with the options for
    /// [`OnDiskStateMachine::open`](crate::state_machine::OnDiskStateMachine::open).
    ///
    /// # Errors
    /// As [`Node::open`].
    pub async fn open_with(config: NodeConfig, options: S::Options) -> Result<Self, Error> {
        blocking_task(move || Self::open_with_blocking(config, options)).await
    }

    /// As [`Node::open`], for threads without a runtime. See also [`Node::blocking`].
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open_blocking(config: NodeConfig) -> Result<Self, Error>
    where
        S::Options: Default,
    {
        Self::open_with_blocking(config, S::Options::default())
    }

    /// As [`Node::open_with`], for threads without a runtime.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open_with_blocking(mut config: NodeConfig, options: S::Options) -> Result<Self, Error> {
        config.check()?;
        config.data_dir = crate::process::absolute(&config.data_dir)?;
        if !S::HAS_COMMANDS && config.sync_level != outrigger_replica::SyncLevel::Durable {
            let message =
                "`sync_level` does not apply to an engine, which waits for its own commits";
            let advice = "remove the setting, and pass the level to `PendingCommit::with_level`";
            return Err(Error::new(ErrorKind::Config, message).with_advice(advice));
        }

        // ORDER: before the directory is opened, which creates a store that would bar an import.
        if !config.imports_value_here() {
            let data_dir = &config.data_dir;
            S::check_value(&options, data_dir).map_err(|error| Error::at(data_dir, error))?;
        }

        crate::state_machine::on_disk::abandoned::wait_for(&config.data_dir);
        let options = Arc::new(options);
        let files = directory::open(&config, &lifecycle::store_opener::<S>(&options))?;
        let opened_as_member =
            files.vote.as_ref().is_some_and(|vote| vote.acceptor().promised().number > 0);
        config.check_init(opened_as_member)?;
        storage::encoding::settle(&config.data_dir, &files, S::CODEC.encoding)?;
        storage::migration::move_from_port_zero(&mut config, &files);

        let generation_state = files.generation_state.clone();
        let (inbox, messages) = Inbox::new();
        let control = TaskThread::start("node")?;

        // The node's deadlines count from now, and the caller's clock may be paused.
        let runtime = control.handle().clone();
        let _within = runtime.enter();
        let port = port::bind(&mut config)?;
        let local = Arc::new(LocalNode::new(config, files, port, inbox, &runtime)?);

        let forwarder = Arc::new(Forwarder::new(control.handle().clone(), local.tls().cloned()));
        let shared = Arc::new(Shared {
            options,
            opened_as_member,
            running: ArcSwapOption::empty(),
            requests: Mutex::default(),
            closing: watch::Sender::new(false),
            write_batches: WriteBatches::new(
                Arc::clone(&local),
                Arc::clone(&forwarder),
                S::CODEC.encoding,
            ),
            forwarder,
            read_index: Arc::default(),
            local,
            control,
        });

        shared.start(generation_state, messages)?;
        shared.control.spawn(Box::pin(owner::catch_up(Arc::downgrade(&shared))));

        let last_handle = Arc::new(LastHandle(shared.closing.clone()));
        let handle = StateHandle::new(Arc::clone(&shared) as _, last_handle);
        Ok(Self { shared, handle })
    }

    /// Bootstraps a new group from this node and its peers, and returns once this node is a member.
    ///
    /// Every peer must answer, be empty, and have the same `peers`, `replicas`, `min_in_sync`,
    /// `segment_bytes`, `import` and `restore`. To start with fewer nodes, list fewer peers and add
    /// the rest with [`Node::add_node`]. You can call this on any node, or on several at once. It
    /// does nothing on a node that has entered a group since it was opened.
    ///
    /// With [`NodeConfig::join`], call it on the first seed, which becomes the only member. Any
    /// other empty node refuses it. A seed that members have contacted since it was opened
    /// bootstraps nothing: it takes its old place in their group, or refuses.
    ///
    /// # Errors
    /// - [`ErrorKind::Config`] if the node was a member when it was opened, so that this call cannot
    ///   stay in a server's start. Nodes that have lost their disks look like new ones, and would
    ///   bootstrap a second, empty group there. The node itself keeps running.
    /// - [`ErrorKind::Refused`] if a peer is not empty or has different settings.
    /// - [`ErrorKind::Timeout`] if a peer does not answer within [`NodeConfig::write_timeout`], not
    ///   counting the time spent on a restore. It is safe to retry.
    ///
    /// # Durability
    /// On success, every peer has durably accepted this bootstrap, and will accept no other.
    ///
    /// # Cancel safety
    /// If the future is dropped, a bootstrap that has already begun continues.
    pub async fn init(&self) -> Result<(), Error> {
        if self.shared.opened_as_member {
            let message = "`init` was called, but this node belongs to a group already";
            return Err(Error::new(ErrorKind::Config, message).with_advice(
                "call it only when an administrator asks for a new group; at every start, it would \
                 bootstrap a second, empty group if the nodes ever started without their disks",
            ));
        }

        match self.shared.local.inbox.request(Request::Init).await {
            Response::Done => Ok(()),
            Response::Refused(reason) => Err(Error::new(ErrorKind::Refused, reason)),
            Response::InDoubt(reason) => Err(Error::new(ErrorKind::Timeout, reason)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Writes a command, and returns the reply of the state machine. Any node accepts a write, and
    /// forwards it to the primary if necessary.
    ///
    /// # Errors
    /// The [`WriteError`] shows whether the command may have taken effect. If the primary changes
    /// during the call, the node looks for the write in the new primary's log, and retries it if it
    /// was lost. A failover therefore leaves a write in doubt only if [`NodeConfig::write_timeout`]
    /// expires, or if the old primary does not answer and this node has no log, as on a witness.
    ///
    /// # Durability
    /// When the reply arrives, the command is durable on a majority of the members. Concurrent
    /// writes share a block of the log, and a write on its own takes a block of 4 KiB.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may or may not take effect. It counts against
    /// [`NodeConfig::max_pending_writes`] until it is applied or lost.
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        Ok(self.shared.write(command, &const { WriteOptions::new() }, None).await?.reply)
    }

    /// As [`Node::write`], with options. It also returns a read token. A read with that token sees
    /// this write on any replica.
    ///
    /// # Errors
    /// As [`Node::write`], and the errors documented in [`WriteOptions`].
    pub async fn write_with(
        &self,
        command: S::Command,
        options: WriteOptions,
    ) -> Result<Written<S::Reply>, WriteError> {
        self.shared.write(command, &options, None).await
    }

    /// Begins a client session, whose writes take effect at most once. Short for
    /// [`StateHandle::new_session`].
    pub async fn new_session(&self) -> Result<u128, Error> {
        self.handle.new_session().await
    }

    /// Returns the address by which the group knows this node: [`NodeConfig::address`], with the
    /// real port in place of port 0.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.shared.local.config.address
    }

    /// Returns the time of this node's clock, which is the system's unless
    /// [`NodeConfig::with_clock`] has replaced it.
    ///
    /// The clocks of the nodes differ. Use this time to decide when to write a command, such as one
    /// that removes expired keys, but never in `apply` or to decide what a read returns.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        self.shared.local.config.clock.now()
    }

    /// Returns the handle for reads and transactions. An instance of a cluster provides the same
    /// type, so code that takes a handle runs in both a group and a cluster.
    #[must_use]
    pub const fn handle(&self) -> &StateHandle<S> {
        &self.handle
    }

    /// Reads this node's state once it is as recent as `level` requires. Short for
    /// [`StateHandle::read`].
    pub async fn read<T>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T,
    ) -> Result<T, Error> {
        self.handle.read(level, look).await
    }

    /// Reads on a thread for blocking work. Short for [`StateHandle::spawn_read`].
    pub async fn spawn_read<T: Send + 'static>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.handle.spawn_read(level, look).await
    }

    /// Waits until this node has applied the log past `seen`. Short for [`StateHandle::changed`].
    pub async fn changed(&self, seen: Lsn) -> Result<Lsn, Error> {
        self.handle.changed(seen).await
    }

    /// Returns a feed of all changes after the LSN `from`. Short for [`StateHandle::subscribe`].
    #[must_use]
    pub fn subscribe(&self, from: Lsn) -> ChangeFeed<S> {
        self.handle.subscribe(from)
    }

    /// Returns the first and the last LSN from which this node can serve a feed. Short for
    /// [`StateHandle::log_range`].
    pub async fn log_range(&self) -> Result<RangeInclusive<Lsn>, Error> {
        self.handle.log_range().await
    }

    /// Waits until this node is the primary. Short for [`StateHandle::primary`].
    pub async fn primary(&self) -> Result<PrimaryGuard<S>, Error> {
        self.handle.primary().await
    }

    /// Returns a guard if this node is the primary. Short for [`StateHandle::try_primary`].
    #[must_use]
    pub fn try_primary(&self) -> Option<PrimaryGuard<S>> {
        self.handle.try_primary()
    }

    /// Takes a snapshot of the state now, and returns when it is durable. Writes continue
    /// meanwhile. A node also takes snapshots automatically as its log grows.
    ///
    /// # Errors
    /// The state machine has failed, or the snapshot cannot be written or read back.
    pub async fn take_snapshot(&self) -> Result<(), Error> {
        let running = self.shared.running().ok_or_else(no_replica)?;
        blocking_task(move || running.member.replica().checkpoint(&*running.store)).await?;
        Ok(())
    }

    /// Returns a channel that holds the status of this node and signals when it changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<NodeStatus> {
        self.shared.local.status.subscribe()
    }

    /// Waits until this node fails, and returns the reason. The process should then exit. Use
    /// [`Failure::can_restart_help`] to decide whether to restart it.
    pub async fn failed(&self) -> Failure {
        let mut status = self.status();
        loop {
            if let Some(failure) = status.borrow_and_update().failed.clone() {
                return failure;
            }

            // The sender lives as long as this handle.
            status.changed().await.ok();
        }
    }

    /// Switches over to a mirror if this node is the primary, saves the state, and closes the node.
    /// Writes through other nodes do not fail because of it.
    ///
    /// Requests through other handles to this node fail from then on: reads with
    /// [`ErrorKind::Closed`], and writes with [`WriteError::Closed`], or with
    /// [`WriteError::InDoubt`] if they were under way. To spare your clients those errors, stop
    /// accepting requests and let the running ones finish first.
    ///
    /// On success the store has been dropped, and the directory can be opened again. A `copy_to` or
    /// `verify` that is under way is not awaited: it keeps its database open until it or the process
    /// ends, and [`Node::open`] waits for it. Commands that wait for a slow read are applied at the
    /// next start.
    ///
    /// # Errors
    /// - [`ErrorKind::InUse`] if a read, a transaction or an import is still under way after
    ///   [`NodeConfig::write_timeout`]. The node is closed, but its directory stays locked until that
    ///   has ended.
    /// - Any other error if the state or the log could not be saved. The next start then replays
    ///   the log.
    pub async fn shutdown(self) -> Result<(), Error> {
        // The response is ignored, because the node closes even if no mirror could take over.
        let inbox = &self.shared.local.inbox;
        inbox.request(Request::Leave).await;
        self.shared.closing.send_replace(true);

        match inbox.request(Request::Close).await {
            Response::Done => Ok(()),
            Response::Failed(error) => Err(error),
            Response::InDoubt(reason) => Err(Error::new(ErrorKind::Closed, reason)),
            other => Err(unexpected_response(&other)),
        }
    }
}

impl<S: ReplicatedState> Shared<S> {
    fn running(&self) -> Option<Arc<Running<S>>> {
        self.running.load_full()
    }
}

/// An unexpected response proves neither success nor a refusal, so the outcome is unknown.
fn unexpected_response(response: &Response) -> Error {
    Error::new(ErrorKind::InvalidData, format_args!("the node answered unexpectedly: {response:?}"))
}
