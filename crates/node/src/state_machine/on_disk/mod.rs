//! State machines that store their state themselves, for example in a database on disk.
//!
//! The database belongs to the embedder, so the node needs proof that its contents came from the
//! log. The proof is a marker entry that holds the applied LSN, and is updated in the same
//! transaction as the embedder's data. The node adds the marker when it creates a database in an
//! empty directory or imports one, and refuses a database without it.

pub(crate) mod abandoned;
mod copies;
pub(super) mod entries;
mod import;
mod migration;
mod run;
mod store;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::path::Path;

use outrigger_replica::{FingerprintJob, StoreError};
use outrigger_wal::Lsn;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::copies::{CopyProgress, CopyStep};
pub use self::migration::{Migration, Migrator, SchemaView};
pub use self::store::OnDiskStore;
use super::CommandEncoding;

/// The keys and values that a node keeps in the database of an [`OnDiskStateMachine`].
pub type NodeEntries = BTreeMap<Vec<u8>, Vec<u8>>;

/// A state that is stored by its author, and changes only by commands.
///
/// As for a [`StateMachine`](super::StateMachine), all replicas must reach the same state. The
/// storage needs transactions, and readers that do not wait for them. `Node::<OnDisk<M>>`
/// replicates it.
///
/// The node keeps a few entries of its own in the same transactions, best in a table of their own.
/// They record how far the log is applied, and the replies to writes that take effect only once.
///
/// # Errors
/// Every method may fail, and [`StoreError::other`] takes the error of any storage. The node then
/// fails, and continues from the last synced state after a restart. Only after
/// [`StoreError::DiskFull`] and [`StoreError::TryAgain`] does it try again. An error of `apply` is
/// [that command's failure](crate::Failure::Command), unless it is one of those two,
/// [`StoreError::Io`] or [`StoreError::Corrupt`].
pub trait OnDiskStateMachine: Send + Sync + Sized + 'static {
    /// A change, as [`StateMachine::Command`](super::StateMachine::Command).
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command, which may be [a refusal](Self::is_refusal).
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// What [`open`](Self::open) needs besides a directory, such as a cache size or a key; `()` for
    /// nothing. It comes from `Node::open_with`, and must not influence what a command does.
    type Options: Send + Sync + 'static;
    /// Changes that are not committed. Dropping them undoes them.
    type Transaction<'a>
    where
        Self: 'a;

    /// The version of the database's files, as
    /// [`StateMachine::STATE_VERSION`](super::StateMachine::STATE_VERSION). Default 0.
    ///
    /// Change a schema with [`migrations`](Self::migrations) instead. A release that raises this
    /// version converts each node at another point of the log, so every mirror is rebuilt from the
    /// primary afterwards. [`open`](Self::open) must leave files that it does not know unchanged.
    const STATE_VERSION: u32 = 0;

    /// How commands and replies are encoded, as
    /// [`StateMachine::ENCODING`](super::StateMachine::ENCODING). Default: postcard.
    const ENCODING: CommandEncoding = CommandEncoding::Postcard;

    /// Whether a writer's thread may run transactions, as
    /// [`StateMachine::APPLIES_INLINE`](super::StateMachine::APPLIES_INLINE). Default `false`.
    const APPLIES_INLINE: bool = false;

    /// Opens the state in a directory that belongs to it. The directory is empty at the first
    /// start, except for `lost+found` and names that begin with `outrigger-`, and a rebuild
    /// replaces it as a whole.
    /// A node also opens copies of the state, in other directories and at the same time.
    ///
    /// It may create tables, but every row must come from a command. A node refuses a database that
    /// it has neither created nor imported ([`StoreError::ForeignDatabase`]).
    fn open(dir: &Path, options: &Self::Options) -> Result<Self, StoreError>;

    /// Returns the changes of the schema, the oldest first. A new release may only append to them.
    ///
    /// Each runs at the same point of the log on every replica, once all of them have it. Until
    /// then `apply` sees the previous schema, and finds its number in
    /// [`ApplyContext::schema_version`](super::ApplyContext::schema_version). Migrations need a
    /// group; an instance of a cluster refuses to open with them.
    #[must_use]
    fn migrations() -> Vec<Migration<Self>> {
        Vec::new()
    }

    /// Copies the data that a new group [imports](crate::NodeConfig::import) into the empty `dir`.
    /// The default copies the files of the directory `from`.
    fn copy_import(from: &Path, dir: &Path) -> Result<(), StoreError> {
        super::copy_files(from, dir)
    }

    /// Returns how many of the migrations this imported database has had already. The import runs
    /// the others. The default is none.
    fn imported_schema_version(&self) -> Result<u32, StoreError> {
        Ok(0)
    }

    /// Begins a transaction. There is one at a time.
    fn begin(&self) -> Result<Self::Transaction<'_>, StoreError>;

    /// Applies a command within a transaction. [`ApplyContext`](super::ApplyContext) has its time.
    ///
    /// The transaction may be dropped and repeated. So collect notifications for watchers in it, and
    /// send them at the end of [`commit`](Self::commit).
    fn apply(
        transaction: &mut Self::Transaction<'_>,
        command: Self::Command,
    ) -> Result<Self::Reply, StoreError>;

    /// Returns whether a reply refuses its command. The node then undoes whatever that command has
    /// changed, and keeps the other commands of the transaction. The default refuses nothing.
    ///
    /// Refuse only for a reason that every replica finds, such as a duplicate key. A full disk or an
    /// I/O error is an error of `apply`.
    fn is_refusal(_reply: &Self::Reply) -> bool {
        false
    }

    /// Sets one of the node's entries, or removes it if there is no value.
    fn set_node_entry(
        transaction: &mut Self::Transaction<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError>;

    /// Shows the changes of a transaction to all readers at once. After a crash, the state must be
    /// that of some commit at or after the last [`sync`](Self::sync).
    fn commit(&self, transaction: Self::Transaction<'_>) -> Result<(), StoreError>;

    /// Makes everything durable that was committed before this call.
    fn sync(&self) -> Result<(), StoreError>;

    /// Returns all committed entries of the node.
    fn node_entries(&self) -> Result<NodeEntries, StoreError>;

    /// Copies the state into an empty directory, for a new replica or the archive.
    ///
    /// Commands are applied meanwhile. In the files, [`open`](Self::open) must find the state of one
    /// commit, with the node's entries, that is no older than this call. They need not be synced,
    /// and their names consist of ASCII letters, digits, `.`, `_` and `-`.
    fn copy_to(&self, dir: &Path) -> Result<(), StoreError>;

    /// Tells a running [`copy_to`](Self::copy_to) that it may end with any error, because the node
    /// is closing this state. Otherwise the copy runs to its end in the background.
    fn cancel_copies(&self) {}

    /// Returns a job that hashes the rows that are committed now, without the node's entries.
    /// Replicas are compared by it, so it must not depend on the layout of files. With the default,
    /// `None`, they are not compared.
    ///
    /// Commands wait for this call but not for the job, so only begin a read transaction here.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(None)
    }

    /// Returns the LSN from which the log must be kept, as
    /// [`StateMachine::retain_from`](super::StateMachine::retain_from). Default: none. It is called
    /// between transactions. While a migration has yet to run, an error keeps the whole log.
    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        Ok(None)
    }

    /// Reads the database, and returns [`StoreError::Corrupt`] if it is damaged. The node calls this
    /// once for each copy, and in the background after a start and then hourly. A replica that is
    /// corrupt is rebuilt. The default checks nothing.
    ///
    /// Call `keep_going` now and then with the number of bytes read, and end early if it returns
    /// `false`. It never pauses, so one read transaction may span the whole check.
    fn verify(&self, _keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Names a state machine on disk as the state of a node: `Node::<OnDisk<Ledger>>`.
pub struct OnDisk<M>(PhantomData<fn() -> M>);
