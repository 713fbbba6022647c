//! State machines in memory, on disk or owned by the application, with replies, exactly-once
//! writes, and snapshots.

pub(crate) mod appender;
mod byte_runs;
#[cfg(test)]
mod clone_tests;
mod clone_thread;
mod codec;
#[cfg(test)]
mod codec_tests;
mod command_digest;
mod context;
mod depth;
mod driven;
#[cfg(test)]
mod driven_tests;
mod encoding;
pub(crate) mod entry;
pub(crate) mod external;
#[cfg(test)]
mod fidelity_tests;
mod file_snapshot;
#[cfg(test)]
pub(crate) mod file_snapshot_tests;
mod fingerprint;
#[cfg(feature = "testing")]
pub(crate) mod formats;
mod history;
#[cfg(test)]
mod history_tests;
mod in_memory;
pub mod large_map;
mod layout;
mod lost_fields;
mod maintenance;
pub(crate) mod on_disk;
#[cfg(test)]
pub(crate) mod on_disk_tests;
mod replies;
mod skips;
mod snapshot_file;
#[cfg(test)]
mod snapshot_tests;
mod store;
mod strict;
#[cfg(test)]
mod tests;
pub(crate) mod write;

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use outrigger_replica::{PendingCommit, Replica, StateStore, StoreError};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{Lsn, Record};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use crate::sessions::WriteName;
pub(crate) use codec::CommandCodec;
pub use codec::CommandEncoding;
pub use context::ApplyContext;
pub(crate) use driven::DrivenStore;
pub use encoding::copy_through_snapshot;
pub use external::{External, ExternalStateMachine, InMemorySnapshot};
#[cfg(feature = "conformance")]
pub(crate) use file_snapshot::Listing;
pub(crate) use file_snapshot::STATE_MISMATCH_FILE;
pub(crate) use file_snapshot::{check_import, copy_files};
pub(crate) use in_memory::MachineStore;
pub(crate) use in_memory::{ClonedStore, FetchSnapshot, MirrorSnapshots};
pub use layout::CommandLayout;
pub(crate) use layout::{LayoutMismatch, forget_layouts};
pub use on_disk::{
    CopyProgress, CopyStep, Migration, Migrator, NodeEntries, OnDisk, OnDiskStateMachine,
    OnDiskStore, SchemaView,
};
pub(crate) use replies::Replies;
pub(crate) use replies::{ReplyId, ReplyTicket, WriteReply};
pub use skips::{CommandFilter, CommandId, FailedCommand};
pub(crate) use snapshot_file::FILE as SNAPSHOT_FILE;

/// A state in memory that changes only by commands.
///
/// All replicas apply the same commands in the same order, so [`apply`](Self::apply) must depend on
/// the state and the command alone. It must not read a clock, draw random numbers, or depend on the
/// order of a `HashMap`. [`ApplyContext`] has a time that is the same on all replicas.
///
/// Snapshots are encoded from a clone, in the background. A snapshot is CBOR, with fields and
/// variants stored by name, and it replaces the previous one only after it was read back unchanged.
///
/// ```
/// # use outrigger_node::StateMachine;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     type Command = u64;
///     type Reply = u64;
///
///     fn apply(&mut self, add: u64) -> u64 {
///         self.0 = self.0.saturating_add(add);
///         self.0
///     }
/// }
/// ```
pub trait StateMachine:
    Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// A change. It is encoded into the log, so later releases of the program must be able to
    /// decode it: add variants at the end. A release that reorders fields or variants is refused.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. A refusal by the application is a reply, too.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The version of the state's shape, which every snapshot carries. Default 0.
    ///
    /// Raise it in a release whose snapshots the previous one would misread, as after renaming a
    /// field. A program refuses a snapshot with a higher version than its own, whether from its
    /// disk, a primary or an archive ([`StoreError::NewerState`]), and must read all lower ones.
    const STATE_VERSION: u32 = 0;

    /// How commands and replies are encoded. Default: postcard. Choose [`CommandEncoding::Cbor`] if
    /// they contain `serde_json::Value`, untagged enums, or flattened or skipped fields. A group
    /// cannot change this after its bootstrap.
    const ENCODING: CommandEncoding = CommandEncoding::Postcard;

    /// Whether [`WriteOptions::inline`](crate::WriteOptions::inline) may call `apply` on a writer's
    /// thread. Default `false`: `apply` then runs only on a thread of the node, where it may block
    /// and call `Handle::block_on`.
    ///
    /// Set it only if `apply` neither waits for async code nor needs a lock that a writer holds.
    const APPLIES_INLINE: bool = false;

    /// Applies a command. If it panics, the replica fails, and its status names the LSN.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Returns the LSN from which the log must be kept, such as the position of the slowest
    /// consumer. A [feed](crate::StateHandle::subscribe) can then start there on every replica, also
    /// after a restart or a rebuild. With the default, `None`, only `retain_bytes` of log are kept.
    ///
    /// It is called after each run of commands, so it should be cheap. It may move back, but that
    /// does not bring recycled log back.
    ///
    /// A replica keeps at most `slot_max_bytes`, and leaves `slot_min_free_bytes` of its disk free.
    /// Beyond that it recycles the oldest log.
    /// [`Condition::Retention`](crate::Condition::Retention) warns beforehand.
    fn retain_from(&self) -> Option<Lsn> {
        None
    }
}

/// A state that a node replicates: a [`StateMachine`], an [`OnDiskStateMachine`] as [`OnDisk`], an
/// [`ExternalStateMachine`] as [`External`], or any [`StateStore`] as an [`Engine`](crate::Engine).
/// Embedders do not implement it.
pub trait ReplicatedState: 'static {
    /// A change.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// What a [`ChangeFeed`](crate::ChangeFeed) delivers: a command, or the [`Record`] of an engine.
    type Change: Send + 'static;
    /// What the state is opened with: [`OnDiskStateMachine::Options`], the application's own value,
    /// the `Engine`, or `()`.
    type Options: Send + Sync + 'static;
    /// What readers see.
    type View;
    /// The store that the log drives.
    #[doc(hidden)]
    type Store: StateStore + 'static;
    /// What one read needs besides the store.
    #[doc(hidden)]
    type Reader: Send + 'static;

    /// Whether the log holds commands, and not the redo of an engine.
    #[doc(hidden)]
    const HAS_COMMANDS: bool = true;

    /// The `STATE_VERSION` of a state machine.
    #[doc(hidden)]
    const VERSION_OF_STATE: u32 = 0;

    /// Whether commands may be applied on a writer's thread.
    #[doc(hidden)]
    const MAY_APPLY_INLINE: bool = false;

    /// Whether opening a replica takes a value of the application back to the latest snapshot.
    #[doc(hidden)]
    const RESTORES_VALUE: bool = false;

    /// Encodes and decodes commands and replies.
    #[doc(hidden)]
    const CODEC: CommandCodec<Self::Command, Self::Reply>;

    /// Opens the store in a directory, and creates the directory if it does not exist. The
    /// directory may hold a copy, so nothing outside it changes.
    ///
    /// # Errors
    /// The state cannot be opened or read.
    #[doc(hidden)]
    fn open_store(dir: &Path, options: &Arc<Self::Options>) -> Result<Self::Store, StoreError>;

    /// Refuses an application's value that the node in `data_dir` would refuse to overwrite.
    #[doc(hidden)]
    fn check_value(_: &Self::Options, _data_dir: &Path) -> Result<(), StoreError> {
        Ok(())
    }

    /// Creates a durable store in `staging/store` that has the application's value as its state at
    /// `at`.
    #[doc(hidden)]
    fn import_value(_staging: &Path, _at: Lsn, _: &Self::Options) -> Result<(), StoreError> {
        Err(StoreError::other("only an `ExternalStateMachine` has a value; use `import` instead"))
    }

    /// Creates a durable store in `dir` that has the data in `from` as its state at `at`.
    #[doc(hidden)]
    fn import(from: &Path, dir: &Path, at: Lsn, options: &Self::Options) -> Result<(), StoreError>;

    /// Makes the store hold a share of its directory's lock until it is dropped.
    #[doc(hidden)]
    fn keep_locked(store: &mut Self::Store, lock: Arc<DirLock>);

    /// Returns the store to which the log must be applied. It passes only whole records on to
    /// `store`, and holds the parts of an incomplete one, so each open store needs just one.
    #[doc(hidden)]
    fn driven(store: Arc<Self::Store>, filter: Arc<CommandFilter>) -> Arc<dyn DrivenStore> {
        let whole = Self::replies(&store).whole.clone();
        Arc::new(driven::CommandStore::new(store, whole, filter, entry::describe::<Self>))
    }

    /// Returns the number of migrations that the program has.
    #[doc(hidden)]
    #[must_use]
    fn migration_count() -> u32 {
        0
    }

    /// Returns the store, if it has a schema that a node looks after.
    #[doc(hidden)]
    fn migrator(_: &Self::Store) -> Option<&dyn Migrator> {
        None
    }

    /// Returns how far a copy has come that the store is making of itself.
    #[doc(hidden)]
    fn copy_progress(_: &Self::Store) -> Option<CopyProgress> {
        None
    }

    /// Returns the store, if commands wait while it clones its state.
    #[doc(hidden)]
    fn cloned(_: &Self::Store) -> Option<&dyn ClonedStore> {
        None
    }

    /// Returns `None` while the store is being reopened.
    #[doc(hidden)]
    fn reader(store: &Arc<Self::Store>, replica: &Replica) -> Option<Self::Reader>;

    /// Returns what a reader has to wait for after [`read`](Self::read).
    #[doc(hidden)]
    fn seen(_: &Self::Reader, _: &Replica) -> Seen {
        Seen::Committed
    }

    /// Calls `look` with the current state.
    ///
    /// # Errors
    /// The state machine has failed, and may have applied a part of a command.
    #[doc(hidden)]
    fn read<T>(
        store: &Self::Store,
        reader: &Self::Reader,
        look: impl FnOnce(&Self::View) -> T,
    ) -> Result<T, StoreError>;

    /// Returns the replies of the store, and the callers that wait for them.
    #[doc(hidden)]
    fn replies(store: &Self::Store) -> &Replies<Self::Reply>;

    /// Returns for each applied record whether it only repeated a named write; `None` if that is
    /// forgotten.
    #[doc(hidden)]
    fn were_skipped(store: &Self::Store, ends: &[Lsn]) -> Option<Vec<bool>>;

    /// Decodes a whole record for a feed, with its time if it has one.
    #[doc(hidden)]
    fn change_of(record: &Record) -> Result<(Option<SystemTime>, Self::Change), StoreError>;
}

/// What a reader has to wait for before it may reveal what it has seen.
#[derive(Debug)]
pub enum Seen {
    /// Nothing.
    Committed,
    /// The commit of these records.
    Pending(PendingCommit),
    /// It may have seen changes that will never be committed.
    InDoubt,
}

impl<S: StateMachine> ReplicatedState for S {
    type Command = S::Command;
    type Reply = S::Reply;
    type Change = S::Command;
    type Options = ();
    type View = S;
    type Store = MachineStore<S>;
    type Reader = ();

    const VERSION_OF_STATE: u32 = S::STATE_VERSION;
    const MAY_APPLY_INLINE: bool = S::APPLIES_INLINE;
    const CODEC: CommandCodec<S::Command, S::Reply> = CommandCodec::new(S::ENCODING);

    fn open_store(dir: &Path, _: &Arc<()>) -> Result<MachineStore<S>, StoreError> {
        MachineStore::open(dir)
    }

    fn import(from: &Path, dir: &Path, at: Lsn, (): &()) -> Result<(), StoreError> {
        MachineStore::<S>::import(from, dir, at)
    }

    fn keep_locked(store: &mut MachineStore<S>, lock: Arc<DirLock>) {
        store.lock = Some(lock);
    }

    fn cloned(store: &MachineStore<S>) -> Option<&dyn ClonedStore> {
        Some(store)
    }

    fn reader(_: &Arc<Self::Store>, _: &Replica) -> Option<()> {
        Some(())
    }

    fn read<T>(store: &Self::Store, (): &(), look: impl FnOnce(&S) -> T) -> Result<T, StoreError> {
        store.read(look)
    }

    fn replies(store: &MachineStore<S>) -> &Replies<S::Reply> {
        &store.replies
    }

    fn were_skipped(store: &Self::Store, ends: &[Lsn]) -> Option<Vec<bool>> {
        store.were_skipped(ends)
    }

    fn change_of(record: &Record) -> Result<(Option<SystemTime>, S::Command), StoreError> {
        entry::timed_command(&Self::CODEC, record)
    }
}

impl<M: OnDiskStateMachine> ReplicatedState for OnDisk<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type Change = M::Command;
    type Options = M::Options;
    type View = M;
    type Store = OnDiskStore<M>;
    type Reader = ();

    const VERSION_OF_STATE: u32 = M::STATE_VERSION;
    const MAY_APPLY_INLINE: bool = M::APPLIES_INLINE;
    const CODEC: CommandCodec<M::Command, M::Reply> = CommandCodec::new(M::ENCODING);

    fn open_store(dir: &Path, options: &Arc<M::Options>) -> Result<OnDiskStore<M>, StoreError> {
        OnDiskStore::open(dir, options)
    }

    fn import(from: &Path, dir: &Path, at: Lsn, options: &M::Options) -> Result<(), StoreError> {
        OnDiskStore::<M>::import(from, dir, at, options)
    }

    fn migration_count() -> u32 {
        M::migrations().len().try_into().unwrap_or(u32::MAX)
    }

    fn migrator(store: &OnDiskStore<M>) -> Option<&dyn Migrator> {
        Some(store)
    }

    fn copy_progress(store: &OnDiskStore<M>) -> Option<CopyProgress> {
        store.copy_progress()
    }

    fn keep_locked(store: &mut OnDiskStore<M>, lock: Arc<DirLock>) {
        store.lock = Some(lock);
    }

    fn reader(_: &Arc<Self::Store>, _: &Replica) -> Option<()> {
        Some(())
    }

    fn read<T>(store: &Self::Store, (): &(), look: impl FnOnce(&M) -> T) -> Result<T, StoreError> {
        Ok(look(store.machine()))
    }

    fn replies(store: &OnDiskStore<M>) -> &Replies<M::Reply> {
        &store.replies
    }

    fn were_skipped(store: &Self::Store, ends: &[Lsn]) -> Option<Vec<bool>> {
        store.were_skipped(ends)
    }

    fn change_of(record: &Record) -> Result<(Option<SystemTime>, M::Command), StoreError> {
        entry::timed_command(&Self::CODEC, record)
    }
}
