//! `StateHandle`, through which a server reads its replicated state and obtains the guard for
//! writing on the primary.
//!
//! The handle hides two differences between groups and clusters. The node of a group may replace
//! its replica at run time, and can send requests to its primary. An instance of a cluster does
//! neither, and keeps one replica for the life of its process.

mod blocking;
mod client_sessions;
mod feed;
mod fixed_replica;
mod primary_guard;
mod reads;
mod redo;
mod retries;
mod write_options;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrigger_replica::{ReadLevel, Replica};
use outrigger_wal::{Epoch, Lsn};
use tokio::runtime::Handle;
use tokio::time::Instant;

pub use self::blocking::Blocking;
pub use self::primary_guard::PrimaryGuard;
pub(crate) use self::retries::write_with_retries;
pub use self::write_options::{WriteOptions, Written};
use crate::overload::Limit;
use crate::process::BoxFuture;
use crate::state_machine::CommandFilter;
use crate::state_machine::appender::CommandAppender;
use crate::{Error, ErrorKind, ReplicatedState, WriteError};

/// Pause between two attempts of a wait that has no time limit.
pub(crate) const PATIENT_INTERVAL: Duration = Duration::from_millis(50);

/// The replicated state in this process, for reads, change feeds and transactions.
///
/// [`Node::handle`](crate::Node::handle) returns one, and so does `ClusterInstance::handle` in the
/// crate `outrigger-cluster`. A server that is written against this type runs unchanged in a group
/// or as the shards of a cluster. Clones are cheap, and keep their node open.
///
/// ```
/// # use outrigger_node::{Engine, StateHandle};
/// # use outrigger_replica::PairStore as Database;
/// fn commit(state: &StateHandle<Engine<Database>>, redo: &[u8]) -> Result<(), &'static str> {
///     let primary = state.try_primary().ok_or("ask the primary")?;
///     let commit = primary.append(redo).or(Err("ask the next primary"))?;
///     if commit.wait().is_committed() { Ok(()) } else { Err("the outcome is in doubt") }
/// }
/// ```
///
/// # Time limit
/// Reads and commands wait for at most [`write_timeout`](crate::NodeConfig::write_timeout) in a
/// group, and for 10 s in a cluster. These limits run in real time, even if the caller's runtime
/// has paused its clock.
pub struct StateHandle<S: ReplicatedState> {
    owner: Arc<dyn Owner<S>>,
    /// Dropped with the last handle. The owner itself is also held by its own tasks.
    in_use: Arc<dyn Send + Sync>,
}

impl<S: ReplicatedState> StateHandle<S> {
    pub(crate) fn new(owner: Arc<dyn Owner<S>>, in_use: Arc<dyn Send + Sync>) -> Self {
        Self { owner, in_use }
    }

    /// Reports that the files of the store are corrupt, as when a query meets a bad checksum.
    ///
    /// The effect is that of a failed [`verify`](outrigger_replica::StateStore::verify). The status
    /// shows `reason`. A primary switches over as soon as a mirror is sound, and serves until then.
    /// A mirror is rebuilt from a sound primary: by itself in a group, and by the next recovery in
    /// a cluster. Its old store is set aside. While no replica is sound, all keep their stores and
    /// go on working, but none is ready.
    ///
    /// # Durability
    /// The replica records the report within a second, in the file `store/outrigger-damaged`, and
    /// remembers it until the store is replaced or that file is deleted. A crash before then, or a
    /// report while the replica is closed, loses it, so report a corruption each time you meet it.
    pub fn report_corruption(&self, reason: impl fmt::Display) {
        if let Some(state) = self.owner.open_state() {
            state.replica.report_store_corruption(reason.to_string());
        }
    }
}

impl<S: ReplicatedState> Clone for StateHandle<S> {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.owner), Arc::clone(&self.in_use))
    }
}

impl<S: ReplicatedState> fmt::Debug for StateHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateHandle").finish_non_exhaustive()
    }
}

/// Whoever opens and closes the replica behind a handle.
pub(crate) trait Owner<S: ReplicatedState>: Send + Sync {
    /// A rebuild waits for the holders of the result, so it must not be held during a long wait.
    fn open_state(&self) -> Option<Arc<OpenState<S>>>;

    /// Calls `read` with the open state, unless [`Self::check_can_read`] might refuse a local read.
    /// This writes to no memory that readers share, so that they do not slow each other down.
    fn lend_for_local_read(&self, read: &mut dyn FnMut(&OpenState<S>));

    /// Returns why the replica is not open yet, if the owner knows what it waits for.
    fn waiting(&self) -> Option<String> {
        None
    }

    /// Returns whether the state lacks a migration that is due.
    fn awaits_migration(&self) -> bool {
        false
    }

    /// Fails once the owner has failed or is shut down.
    fn check_open(&self) -> Result<(), Error>;

    /// Fails if waiting would not make a read at this level possible.
    fn check_can_read(&self, level: ReadLevel) -> Result<(), Error>;

    /// Returns whether the owner's status has followed the replica into this epoch. Whoever gets a
    /// guard expects the status to show a primary.
    fn shows_primary(&self, epoch: Epoch) -> bool;

    /// Waits until `is_done`, which is asked at each change of the status, or until the owner stops.
    fn until<'a>(&'a self, is_done: &'a (dyn Fn() -> bool + Sync)) -> BoxFuture<'a, ()>;

    /// Waits until a mirror has applied what its primary had committed: at some time after this
    /// call for a linearizable read, and otherwise at any time since the mirror was opened.
    fn catch_up<'a>(
        &'a self,
        mirror: &'a Replica,
        level: ReadLevel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Error>>;

    fn write_in(
        &self,
        epoch: Epoch,
        command: S::Command,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<Written<S::Reply>, WriteError>>;

    /// Returns an LSN that is committed, and not long ago.
    fn committed(&self, deadline: Instant) -> BoxFuture<'_, Result<Lsn, Error>>;

    /// As [`FeedSource::read_index`](crate::feed::FeedSource::read_index).
    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>>;

    /// As [`FeedSource::until_stale`](crate::feed::FeedSource::until_stale).
    fn until_stale(&self) -> BoxFuture<'_, String>;

    /// Returns the commands that were skipped, if this owner can skip any.
    fn command_filter(&self) -> Option<Arc<CommandFilter>> {
        None
    }

    fn reads(&self) -> &Arc<Limit>;

    fn feeds(&self) -> &Arc<Limit>;

    fn timeout(&self) -> Duration;

    /// Returns the runtime whose clock and timers serve all calls.
    fn runtime(&self) -> &Handle;
}

/// An open replica with its store.
pub(crate) struct OpenState<S: ReplicatedState> {
    replica: Replica,
    store: Arc<S::Store>,
    pub(crate) appender: Arc<CommandAppender>,
    /// Whether the store has had everything that was committed at some time since it was opened.
    caught_up: AtomicBool,
}

impl<S: ReplicatedState> OpenState<S> {
    pub(crate) fn new(replica: Replica, store: Arc<S::Store>) -> Arc<Self> {
        let appender = Arc::new(CommandAppender::new(replica.clone()));
        Arc::new(Self { replica, store, appender, caught_up: AtomicBool::new(false) })
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }
}

pub(crate) fn no_replica() -> Error {
    Error::new(ErrorKind::Closed, "this node has no open replica")
}
