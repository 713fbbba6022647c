//! State machines that the application owns, after the `FSM` of hashicorp/raft.
//!
//! The node cannot construct such a value, and cannot store an LSN in it. So it never trusts what
//! the value holds: whenever its replica opens, it restores the latest snapshot into the value, and
//! replays the log from there.
//!
//! - `store` drives the value, and leaves it alone while it works on a copy of the files.
//! - `snapshot` keeps the files that the value has saved, with their checksums.
//! - `backlog` holds the commands that a restore from an archive has added to a snapshot.
//! - `conversion` reads the snapshot that an in-memory state machine has left.
//! - `markers` proves that the value's contents came from this node.

pub(super) mod backlog;
mod conversion;
pub(crate) mod markers;
pub(super) mod snapshot;
mod store;
#[cfg(test)]
pub(crate) mod tests;

use std::marker::PhantomData;
use std::path::Path;

use outrigger_replica::{FingerprintJob, StoreError};
use outrigger_wal::Lsn;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::conversion::InMemorySnapshot;
use super::CommandEncoding;

/// A state that your application creates and keeps, and that changes only by commands.
///
/// The value may hold channels, caches, handles and files of its own, and the rest of your program
/// may share it, usually through an `Arc`. Pass it to `Node::<External<M>>::open_with`. The node
/// never replaces it: [`restore`](Self::restore) runs on this same value, at every start and after
/// a rebuild. As for a [`StateMachine`](super::StateMachine), all replicas must reach the same
/// state.
///
/// ```
/// use std::path::Path;
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
///
/// # use outrigger_node::{External, ExternalStateMachine, Node, NodeConfig};
/// # use outrigger_replica::StoreError;
/// #[derive(Clone)]
/// struct Counter(Arc<AtomicU64>);
///
/// impl ExternalStateMachine for Counter {
///     type Command = ();
///     type Reply = u64;
///     type Capture = u64;
///
///     fn apply(&self, (): ()) -> Result<u64, StoreError> {
///         Ok(self.0.fetch_add(1, SeqCst))
///     }
///
///     fn capture(&self, _dir: &Path) -> Result<u64, StoreError> {
///         Ok(self.0.load(SeqCst))
///     }
///
///     fn save(&self, count: u64, dir: &Path) -> Result<(), StoreError> {
///         std::fs::write(dir.join("count"), count.to_string())
///             .map_err(|error| StoreError::io(dir, "saving the count", &error))
///     }
///
///     fn verify(&self, dir: &Path) -> Result<(), StoreError> {
///         load(dir).map(drop)
///     }
///
///     fn restore(&self, dir: &Path) -> Result<(), StoreError> {
///         self.0.store(load(dir)?, SeqCst);
///         Ok(())
///     }
///
///     fn reset(&self) -> Result<(), StoreError> {
///         self.0.store(0, SeqCst);
///         Ok(())
///     }
///
///     fn is_empty(&self) -> Result<bool, StoreError> {
///         Ok(self.0.load(SeqCst) == 0)
///     }
/// }
///
/// fn load(dir: &Path) -> Result<u64, StoreError> {
///     let count = std::fs::read_to_string(dir.join("count")).map_err(StoreError::other)?;
///     count.parse().map_err(StoreError::other)
/// }
///
/// # async fn run(config: NodeConfig) -> Result<(), Box<dyn std::error::Error>> {
/// let counter = Counter(Arc::default());
/// let node = Node::<External<Counter>>::open_with(config, counter.clone()).await?;
/// node.write(()).await?;
/// # Ok(()) }
/// ```
///
/// # Threads
/// The methods run on threads that may block. `apply`, `capture`, `fingerprint` and `retain_from`
/// never overlap with each other, but readers, `save` and `verify` run beside them, so the value
/// does its own locking. `restore` and `reset` overlap with no other method, and with no read
/// through the node.
///
/// # Errors
/// [`StoreError::other`] takes any error, and [`StoreError::io`] also recognizes a full disk and a
/// lack of file descriptors. A panic fails the node, except in `fingerprint`.
///
/// # Durability
/// The value need not make anything durable. After a crash, it may hold anything that `restore`
/// and `reset` can replace.
pub trait ExternalStateMachine: Send + Sync + 'static {
    /// A change, as [`StateMachine::Command`](super::StateMachine::Command).
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. A refusal by the application is a reply, too.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// The data at one moment, which later commands do not change: a clone, a persistent map or a
    /// read transaction.
    type Capture;

    /// The version of the files that [`save`](Self::save) writes, as
    /// [`StateMachine::STATE_VERSION`](super::StateMachine::STATE_VERSION). Default 0.
    ///
    /// The node refuses a snapshot with a higher version before it touches the value.
    /// [`restore`](Self::restore) must recognize and read all lower ones.
    const STATE_VERSION: u32 = 0;

    /// How commands and replies are encoded, as
    /// [`StateMachine::ENCODING`](super::StateMachine::ENCODING). Default: postcard.
    const ENCODING: CommandEncoding = CommandEncoding::Postcard;

    /// Applies a command. [`ApplyContext`](super::ApplyContext) has its time. It may also have
    /// local effects, such as notifying watchers.
    ///
    /// # Errors
    /// The command may have been applied in part, so it is never repeated, and the node fails. After
    /// [`StoreError::Corrupt`], the node is rebuilt instead if another one has the data.
    fn apply(&self, command: Self::Command) -> Result<Self::Reply, StoreError>;

    /// Captures the data for [`save`](Self::save). Commands wait for this call, so keep it short.
    ///
    /// `dir` is the empty directory that `save` gets next. Most states ignore it, but a database
    /// that can only link the files of its current state, as RocksDB does, makes its checkpoint
    /// there now.
    ///
    /// # Errors
    /// As `save`.
    fn capture(&self, dir: &Path) -> Result<Self::Capture, StoreError>;

    /// Writes a capture into `dir`, while commands go on. There is no time limit.
    ///
    /// The node syncs the files, checksums them and reads them back. Subdirectories are allowed,
    /// and so are hard links to files that never change again. Names consist of ASCII letters,
    /// digits, `.`, `_` and `-`, and a path below `dir` has at most 185 bytes. Symbolic links are
    /// refused.
    ///
    /// # Errors
    /// The node keeps the previous snapshot and the log after it, and reports the error in its
    /// status. It tries again when the next snapshot is due, or soon if the disk was full.
    fn save(&self, capture: Self::Capture, dir: &Path) -> Result<(), StoreError>;

    /// Replaces all replicated data with what [`save`](Self::save) has written into `dir`, possibly
    /// on another node. Nothing that the value held before may remain, in caches either. There is
    /// no time limit.
    ///
    /// The node has verified the checksums. Leave the files as they are, and do not use `dir` after
    /// this call: read or copy the files, or make hard links to those that you never change.
    ///
    /// # Errors
    /// An error fails the node. Only after [`StoreError::TryAgain`] is the call repeated.
    fn restore(&self, dir: &Path) -> Result<(), StoreError>;

    /// Removes all replicated data. It replaces [`restore`](Self::restore) while the node has no
    /// snapshot yet, so that replaying the whole log applies no command twice.
    ///
    /// # Errors
    /// As `restore`.
    fn reset(&self) -> Result<(), StoreError>;

    /// Returns whether the value has no replicated data, as after [`reset`](Self::reset).
    ///
    /// The node asks until it first fills the value, and refuses one that is not empty
    /// ([`StoreError::ForeignValue`]), because it would later overwrite that data.
    fn is_empty(&self) -> Result<bool, StoreError>;

    /// Checks that [`restore`](Self::restore) could read what [`save`](Self::save) has just written
    /// into `dir`, without changing the value. Commands go on meanwhile.
    ///
    /// The node gives up the previous snapshot and its log on the strength of this check.
    ///
    /// # Errors
    /// As `save`.
    fn verify(&self, dir: &Path) -> Result<(), StoreError>;

    /// Returns a job that hashes the replicated data as it is now. Replicas are compared by it, so
    /// it must not depend on the order of a `HashMap` or the layout of files. With the default,
    /// `None`, replicas that differ go unnoticed.
    ///
    /// Commands wait for this call but not for the job, so only capture the data here.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(None)
    }

    /// Returns the LSN from which the log must be kept, as
    /// [`StateMachine::retain_from`](super::StateMachine::retain_from). Default: none.
    fn retain_from(&self) -> Option<Lsn> {
        None
    }

    /// Converts the snapshot that an earlier release of your program wrote, if its state was a
    /// [`StateMachine`](super::StateMachine) with the same commands. Write it into the empty
    /// directory `dir`, usually with `self.save(snapshot.decode()?, dir)`, and do not touch the value.
    ///
    /// It is called when such a data directory is opened, or such an archive is restored. Stop all
    /// nodes before you start that release, because the two kinds cannot rebuild each other.
    ///
    /// # Errors
    /// An error leaves the snapshot as it is. By default, every such snapshot is refused.
    fn convert(&self, _snapshot: &mut InMemorySnapshot, _dir: &Path) -> Result<(), StoreError> {
        Err(StoreError::Unsupported {
            what: "read the snapshot of a `StateMachine`; implement `ExternalStateMachine::convert`",
        })
    }
}

/// Names a value that the application owns as the state of a node: `Node::<External<Db>>`.
pub struct External<M>(PhantomData<fn() -> M>);
