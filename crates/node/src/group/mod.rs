//! A group of nodes that governs itself: it replicates a state machine, and fails over without a
//! coordinator.
//!
//! The nodes own the configuration of their shard together, by the same votes that own the
//! coordinators' catalog ([`outrigger_cluster::voters`]). No clock decides about writes.
//!
//! # Guarantees
//! - A write that was answered is durable on every replica that is in sync, and every later primary
//!   has it.
//! - At most one primary answers. An old one that was cut off can commit nothing.
//! - A primary that has ended, or that a majority does not hear, is replaced by a replica in sync.
//!
//! # Layout
//! - [`NodeConfig`]: its configuration; `arguments` and `tuning` parse it
//! - `archive`: the group's archive, and the restore from one
//! - `blocking`: the methods for threads without a runtime
//! - `running`: the open files of a node, and the writes to them
//! - `member`: the replica and the vote of a node
//! - `formation`: how the first votes are created, and how a node finds its group again
//! - `replacement`: how a node gets another replica while it is open
//! - `requests`, `protocol`: what the nodes ask each other
//! - `switchover`: a planned change of the primary; [`admin`]: what administrators ask
//! - `control_thread`: runs the node's tasks

pub mod admin;
mod archive;
#[cfg(feature = "clap")]
mod arguments;
mod blocking;
mod config;
mod control_thread;
mod formation;
mod member;
mod protocol;
mod replacement;
mod requests;
mod running;
mod switchover;
#[cfg(test)]
mod tests;
mod tuning;

use std::sync::Arc;
use std::time::Duration;

use outrigger_archive::{ArchiveError, ArchiveStatus};
use outrigger_replica::runtime::{ReadLevel, ReplicaError};
use outrigger_replica::store::StateStore;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::config::{NodeConfig, Restore};
use self::control_thread::ControlThread;
use self::protocol::{MemberChange, NodeRequest, NodeResponse, decode, encode};
use self::running::Running;
use crate::error::Error;
use crate::rpc::{RpcConnection, RpcError};
pub use crate::state_machine::write::WriteError;
use crate::state_machine::write::{Attempt, encode_command};
use crate::state_machine::{ReplicatedState, WriteName};

/// Pause before a write is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Time that a replaced primary still has for an answer. After a switchover it answers every write.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// How much longer a node waits for a change of the members than the primary does.
const CHANGE_MARGIN: Duration = Duration::from_secs(2);

/// Role of a node in its group.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NodeRole {
    /// It does not know its role yet, or is becoming the primary.
    #[default]
    Starting,
    /// It answers writes.
    Primary,
    /// It holds the data, and follows the primary.
    Mirror,
    /// It only votes.
    Witness,
}

/// Status of a node.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct NodeStatus {
    /// Its role.
    pub role: NodeRole,
    /// The address of the primary, if this node knows it.
    pub primary: Option<String>,
    /// The address at which the primary serves clients, if it has told one
    /// ([`NodeConfig::client_address`]).
    pub primary_client_address: Option<String>,
    /// The number of the primary's epoch. It grows with each change of primary.
    pub epoch: u64,
    /// The number of replicas in sync, the primary included.
    pub in_sync: usize,
    /// Why the log cannot grow, as text for people. Writes wait until the disk has space again.
    pub disk_full: Option<String>,
    /// Why this node has failed, as text for people.
    pub failed: Option<String>,
}

/// One node of a group, with its state machine. Clones are handles to the same node.
///
/// ```no_run
/// # use outrigger_node::state_machine::StateMachine;
/// # use outrigger_node::group::{Node, NodeConfig};
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = u64;
/// #     type Reply = u64;
/// #     fn apply(&mut self, add: u64) -> u64 { self.0 += add; self.0 }
/// # }
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let peers = ["db1:7000", "db2:7000", "db3:7000"];
/// let node = Node::<Counter>::open(NodeConfig::new("/var/lib/counter", "db1:7000", peers)).await?;
/// let total = node.write(5).await?;
/// # Ok(()) }
/// ```
pub struct Node<S: ReplicatedState> {
    shared: Arc<Shared<S>>,
    last_handle: Arc<LastHandle>,
}

/// Ends a replacement in progress when the last handle is dropped.
struct LastHandle(watch::Sender<bool>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

struct Shared<S: ReplicatedState> {
    config: Arc<NodeConfig>,
    status: watch::Sender<NodeStatus>,
    running: RwLock<Arc<Running<S>>>,
    /// Locked while the replica is replaced, and while the node is closed.
    replacing: tokio::sync::Mutex<()>,
    closing: watch::Sender<bool>,
    /// The addresses of the primary, and the connection to it, for writes that are forwarded.
    forward: Mutex<Option<(Vec<String>, Arc<RpcConnection>)>>,
    control: ControlThread,
}

impl<S: ReplicatedState> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), last_handle: Arc::clone(&self.last_handle) }
    }
}

impl<S: ReplicatedState> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("status", &*self.shared.status.borrow()).finish()
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Opens the node, and creates its files if the directory is empty. Returns before the group is
    /// complete; the first write waits for it.
    ///
    /// # Errors
    /// The configuration or the files are invalid, the port is taken, or another process uses the
    /// directory.
    pub async fn open(config: NodeConfig) -> Result<Self, Error> {
        let opening = tokio::task::spawn_blocking(move || Self::open_blocking(config));
        opening.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// As [`Node::open`], for threads without a runtime.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open_blocking(config: NodeConfig) -> Result<Self, Error> {
        let control = ControlThread::start()?;
        let (config, status) = (Arc::new(config), watch::Sender::new(NodeStatus::default()));
        let running = Running::open(Arc::clone(&config), status.clone(), control.handle())?;
        let shared = Arc::new(Shared {
            config,
            status,
            running: RwLock::new(running),
            replacing: tokio::sync::Mutex::default(),
            closing: watch::Sender::new(false),
            forward: Mutex::default(),
            control,
        });
        let replacing = replacement::replace_when_needed(Arc::downgrade(&shared));
        shared.control.handle().spawn(replacing);
        let handles = Arc::new(LastHandle(shared.closing.clone()));
        Ok(Self { shared, last_handle: handles })
    }

    /// Writes a command, and returns the reply of the state machine. Any node accepts it: all but
    /// the primary forward it.
    ///
    /// # Errors
    /// [`WriteError`] tells whether the command may have taken effect.
    ///
    /// # Durability
    /// When the reply arrives, the command is durable on every replica in sync. Concurrent writes
    /// share a block of the log, and a lone one takes 4 KiB.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may or may not take effect.
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, WriteError> {
        self.shared.write(None, &command).await
    }

    /// As [`Node::write`], but the command takes effect at most once, however often this is
    /// repeated, and on whichever node. A repeated write gets the reply of the first one.
    ///
    /// `session` should be random; each of its commands needs another `sequence`, in ascending
    /// order. The group remembers the latest 256 replies of the latest 4,096 sessions, so use one
    /// for each client, not for each command. Writes of a session that has ended are in doubt, and
    /// have no effect.
    ///
    /// # Errors
    /// As [`Node::write`].
    pub async fn write_once(
        &self,
        session: u128,
        sequence: u64,
        command: S::Command,
    ) -> Result<S::Reply, WriteError> {
        self.shared.write(Some(WriteName { session, sequence }), &command).await
    }

    /// Waits until this node's state is as recent as `level` requires, and calls `look` with it.
    ///
    /// # Errors
    /// As [`Replica::readable`](outrigger_replica::runtime::Replica::readable). A linearizable read
    /// works on the primary only. A node without the data answers every read with `NotPrimary`.
    pub async fn read<T>(
        &self,
        level: ReadLevel,
        look: impl FnOnce(&S::View) -> T,
    ) -> Result<T, ReplicaError> {
        let running = self.shared.running();
        if !running.member.holds_data() {
            return Err(ReplicaError::NotPrimary);
        }
        running.member.replica.readable(level, self.shared.config.write_timeout()).await?;
        Ok(S::read(&running.store, look)?)
    }

    /// Adds a new node to the group: one that was started with an empty directory, and with nodes
    /// of this group among its peers. It becomes a voter, and also holds the data if `holds_data`.
    /// Any node accepts this.
    ///
    /// # Errors
    /// The change can be repeated after either error.
    pub async fn add_node(
        &self,
        address: impl Into<String>,
        holds_data: bool,
    ) -> Result<(), WriteError> {
        self.shared.change(MemberChange::Add { address: address.into(), holds_data }).await
    }

    /// Makes this node the primary although no majority of the nodes answers, or although it may
    /// lack writes. Use it only when a majority has lost its files for good. Nodes without files
    /// can then join again.
    ///
    /// By this call an administrator guarantees that no other node serves, and accepts the loss of
    /// what this node lacks. Returns what could not be proved, as text for people.
    ///
    /// # Errors
    /// The reason, as text for people.
    pub async fn force_primary(&self) -> Result<String, String> {
        let member = Arc::clone(&self.shared.running().member);
        member.force_primary().await.map_err(|denial| denial.text)
    }

    /// Removes a node that was shut down. The others need a majority without it.
    ///
    /// # Errors
    /// As [`Node::add_node`].
    pub async fn remove_node(&self, address: impl Into<String>) -> Result<(), WriteError> {
        self.shared.change(MemberChange::Remove { address: address.into() }).await
    }

    /// Takes a snapshot of the state now, and returns when it is durable. Writes go on meanwhile. A
    /// node also takes snapshots by itself, as its log grows.
    ///
    /// # Errors
    /// The state machine has failed, or the snapshot cannot be written.
    pub async fn take_snapshot(&self) -> Result<(), ReplicaError> {
        let store = Arc::clone(&self.shared.running().store);
        let taking = tokio::task::spawn_blocking(move || store.checkpoint());
        taking.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        Ok(())
    }

    /// Returns the lag, the newest restorable moment and the last error of the group's archive.
    /// `None` without an archive, and on a node without the data.
    #[must_use]
    pub fn archive_status(&self) -> Option<ArchiveStatus> {
        let member = &self.shared.running().member;
        let archiver = member.archiver.lock().clone();
        archiver.filter(|_| member.holds_data()).map(|archiver| archiver.status())
    }

    /// Names the present state in the archive, and returns when it can be restored.
    ///
    /// # Errors
    /// This node is not the primary, the name is taken, or the archive lags for longer than a write
    /// may take.
    pub async fn create_restore_point(&self, name: impl Into<String>) -> Result<(), ArchiveError> {
        let archiver = self.shared.running().member.archiver.lock().clone();
        let archiver =
            archiver.ok_or_else(|| ArchiveError::Config("the node has no archive".to_owned()))?;
        let (name, max_wait) = (name.into(), self.shared.config.write_timeout());
        crate::archive::detached(move || archiver.create_restore_point(&name, max_wait)).await
    }

    /// Returns the status of this node, and notifies of its changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<NodeStatus> {
        self.shared.status.subscribe()
    }

    /// Waits until this node fails, and returns the reason. The process should then end, and start
    /// again.
    pub async fn failed(&self) -> String {
        let mut status = self.status();
        let failed = status.wait_for(|status| status.failed.is_some()).await;
        failed.ok().and_then(|status| status.failed.clone()).unwrap_or_default()
    }

    /// Switches over to a mirror if this node is the primary, saves the state, and closes the node.
    /// Other handles to it fail from then on; writes through other nodes do not.
    ///
    /// # Errors
    /// Something could not be written. The next start then replays the log.
    pub async fn shutdown(self) -> Result<(), Error> {
        let member = Arc::clone(&self.shared.running().member);
        let leaving = async move { switchover::leave(&member).await };
        self.shared.control.handle().spawn(leaving).await.ok();
        self.shared.closing.send_replace(true);
        let _replacing = self.shared.replacing.lock().await;
        let member = Arc::clone(&self.shared.running().member);
        let closing = tokio::task::spawn_blocking(move || member.close());
        closing.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

impl<S: ReplicatedState> Shared<S> {
    fn running(&self) -> Arc<Running<S>> {
        Arc::clone(&self.running.read())
    }

    async fn write(
        &self,
        name: Option<WriteName>,
        command: &S::Command,
    ) -> Result<S::Reply, WriteError> {
        let command = encode_command(command)?;
        let deadline = Instant::now() + self.config.write_timeout();
        let mut may_be_written = false;
        loop {
            let reason = match self.attempt(name, &command, deadline).await {
                Attempt::Replied(reply) => return Ok(reply),
                Attempt::ReplyLost(reason) => return Err(WriteError::InDoubt { reason }),
                Attempt::NotWritten(reason) => reason,
                Attempt::InDoubt(reason) => {
                    may_be_written = true;
                    reason
                }
            };
            // Without a name, a write that may have taken effect must not be repeated.
            if Instant::now() >= deadline || (may_be_written && name.is_none()) {
                return Err(if may_be_written {
                    WriteError::InDoubt { reason }
                } else {
                    WriteError::NotWritten { reason }
                });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Writes here if this node is the primary, or else at the primary.
    async fn attempt(
        &self,
        name: Option<WriteName>,
        command: &[u8],
        deadline: Instant,
    ) -> Attempt<S::Reply> {
        let running = self.running();
        if running.member.replica.status().serving_epoch.is_some() {
            return running.write(name, command, deadline).await;
        }
        let request = NodeRequest::Write { name, command: command.to_vec() };
        match self.forward(&running, &request, deadline).await {
            NodeResponse::Written(reply) => match postcard::from_bytes(&reply) {
                Ok(reply) => Attempt::Replied(reply),
                Err(error) => Attempt::InDoubt(format!("the reply cannot be decoded: {error}")),
            },
            NodeResponse::ReplyLost(reason) => Attempt::ReplyLost(reason),
            NodeResponse::NotWritten(reason) => Attempt::NotWritten(reason),
            NodeResponse::InDoubt(reason) => Attempt::InDoubt(reason),
            _ => Attempt::InDoubt("the primary sent an unexpected answer".to_owned()),
        }
    }

    /// Changes the members here if this node is the primary, or else at the primary.
    async fn change(&self, change: MemberChange) -> Result<(), WriteError> {
        let deadline = Instant::now() + self.config.write_timeout();
        loop {
            let running = self.running();
            let response = if running.member.replica.status().serving_epoch.is_some() {
                running.member.change_members(&change).await
            } else {
                let request = NodeRequest::Change(change.clone());
                // The primary's own answer comes at its deadline.
                self.forward(&running, &request, deadline + CHANGE_MARGIN).await
            };
            match response {
                NodeResponse::Changed => return Ok(()),
                NodeResponse::Refused(reason) => return Err(WriteError::NotWritten { reason }),
                NodeResponse::NotWritten(reason) | NodeResponse::InDoubt(reason)
                    if Instant::now() >= deadline =>
                {
                    return Err(WriteError::InDoubt { reason });
                }
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn forward(
        &self,
        running: &Running<S>,
        request: &NodeRequest,
        deadline: Instant,
    ) -> NodeResponse {
        let member = &running.member;
        let Some(primary) = member.primary_addresses() else {
            return NodeResponse::NotWritten("no primary is known yet".to_owned());
        };
        let connection = match timeout_at(deadline, self.primary_connection(&primary)).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(RpcError(reason))) => return NodeResponse::NotWritten(reason),
            Err(_) => return NodeResponse::NotWritten("the primary does not answer".to_owned()),
        };
        let pending = match connection.request(encode(request)) {
            Ok(pending) => pending,
            Err(RpcError(reason)) => return NodeResponse::NotWritten(reason),
        };
        let mut status = self.status.subscribe();
        let replaced = async {
            let is_replaced = |_: &_| member.primary_addresses().as_ref() != Some(&primary);
            drop(status.wait_for(is_replaced).await);
            sleep(LAST_ANSWER_TIMEOUT).await;
        };
        let answered = tokio::select! {
            biased;
            answered = timeout_at(deadline, pending.wait()) => answered,
            // A primary that stands still would keep the write until the deadline. A primary that
            // has only taken a new epoch answers.
            () = replaced => {
                return NodeResponse::InDoubt("another node has become the primary".to_owned());
            }
        };
        match answered {
            Ok(Ok(body)) => decode(&body).unwrap_or_else(|| {
                NodeResponse::InDoubt("the primary sent an unexpected answer".to_owned())
            }),
            Ok(Err(RpcError(reason))) => NodeResponse::InDoubt(reason),
            Err(_) => NodeResponse::InDoubt("the primary did not answer in time".to_owned()),
        }
    }

    /// Returns the connection to this primary, and connects first if there is none.
    async fn primary_connection(&self, primary: &[String]) -> Result<Arc<RpcConnection>, RpcError> {
        let known = self.forward.lock().clone();
        if let Some((addresses, connection)) = known
            && addresses == primary
            && !connection.is_closed()
        {
            return Ok(connection);
        }
        // The tasks of the connection must outlive this write.
        let connecting = self.control.handle().spawn(protocol::connect(primary.to_owned()));
        let connected = connecting.await.map_err(|error| RpcError(error.to_string()))?;
        let connection = Arc::new(connected?);
        *self.forward.lock() = Some((primary.to_owned(), Arc::clone(&connection)));
        Ok(connection)
    }
}
