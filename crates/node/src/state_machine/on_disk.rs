//! State machines that store their state themselves, for example in a database on disk.
//!
//! The database belongs to the embedder, so the node needs proof that its contents came from the
//! log. The proof is a marker entry that holds the applied LSN, and is updated in the same
//! transaction as the embedder's data. The node adds the marker when it creates a database in an
//! empty directory or imports one, and refuses a database without it.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_replica::internals::batches;
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::{DirLock, make_dir};
use outrigger_wal::{Lsn, Record};
use parking_lot::{FairMutex, Mutex};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::ReplayEnd;
use super::file_snapshot::{self, SnapshotDir};
use super::history::History;
use super::layout::LayoutFile;
use super::maintenance::MaintenanceTracker;
use super::replies::Replies;
use super::{CommandEncoding, ReplicatedState};

/// The key of the mark.
pub(super) const MARK: &[u8] = &[0];
/// Its value, followed by [`VERSION`] and the fields of a [`Mark`], big-endian.
const APPLIED_PREFIX: &[u8] = b"outrigger: applied ";
/// The version of all entries of the node.
const VERSION: u8 = 2;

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
/// Every method may fail, and [`StoreError::other`] takes the error of any storage. The replica
/// then ends, and continues from the last synced state after a restart. Only after
/// [`StoreError::DiskFull`] and [`StoreError::TryAgain`] does it try again.
pub trait OnDiskStateMachine: Send + Sync + Sized + 'static {
    /// A change, as [`StateMachine::Command`](super::StateMachine::Command).
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. A refusal by the application is a reply, too.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// What [`open`](Self::open) needs besides a directory, such as a cache size or a key; `()` for
    /// nothing. It comes from `Node::open_with`, and must not influence what a command does.
    type Options: Send + Sync + 'static;
    /// Changes that are not committed. Dropping them undoes them.
    type Transaction<'a>
    where
        Self: 'a;

    /// The version of the database's schema, as
    /// [`StateMachine::STATE_VERSION`](super::StateMachine::STATE_VERSION). Default 0.
    ///
    /// It is one of the node's entries, so it is checked and recorded right after
    /// [`open`](Self::open), which must leave a schema that it does not know unchanged.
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

    /// Returns a job that hashes the rows that are committed now, without the node's entries.
    /// Replicas are compared by it, so it must not depend on the layout of files. With the default,
    /// `None`, they are not compared.
    ///
    /// Commands wait for this call but not for the job, so only begin a read transaction here.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(None)
    }

    /// Reads the database, and returns [`StoreError::Corrupt`] if it is damaged. The node calls this
    /// for each copy before anybody relies on it, and from time to time on a mirror, which is
    /// rebuilt if it is corrupt. The default checks nothing.
    ///
    /// Call `keep_going` with the number of bytes read, at least once per MiB. It paces the check,
    /// which should end early if it returns `false`.
    fn verify(&self, _keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Names a state machine on disk as the state of a node: `Node::<OnDisk<Ledger>>`.
pub struct OnDisk<M>(PhantomData<fn() -> M>);

/// A [`StateStore`] that drives an [`OnDiskStateMachine`] from the log.
pub struct OnDiskStore<M: OnDiskStateMachine> {
    machine: M,
    dir: PathBuf,
    options: Arc<M::Options>,
    layouts: LayoutFile,
    /// Fair, so that a backlog of commands cannot keep a checkpoint waiting.
    live: FairMutex<Live>,
    applied: AtomicU64,
    checkpointed: AtomicU64,
    /// A snapshot begins with a checkpoint, which must not overlap with one of the replica.
    checkpointing: Mutex<()>,
    replay_end: ReplayEnd,
    maintenance: MaintenanceTracker,
    pub(super) replies: Replies<M::Reply>,
    /// The last field, so that the directory is unlocked only after the rest is dropped.
    pub(super) lock: Option<Arc<DirLock>>,
}

struct Live {
    history: History,
    /// Whether `history` has the changes of a transaction that was undone.
    is_history_ahead: bool,
    applied: Lsn,
    /// The applied LSN that the last commit contains.
    committed: Lsn,
    failed: Option<StoreError>,
}

impl Live {
    /// Returns the error that has made the store unusable, if there is one.
    fn check_intact(&self) -> Result<(), StoreError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    /// Opens the store in a directory, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// The state cannot be opened or read, or was not created by a node
    /// ([`StoreError::ForeignDatabase`]).
    pub fn open(dir: &Path, options: &Arc<M::Options>) -> Result<Self, StoreError> {
        let layouts = LayoutFile::check(dir, OnDisk::<M>::CODEC.layout())?;
        make_dir(dir)?;
        SnapshotDir::remove_abandoned(dir)?;
        let is_new = file_snapshot::mark_if_new(dir)?;
        let machine = M::open(dir, options)?;
        let entries = machine.node_entries()?;
        let at = match mark_of(&entries, dir, M::STATE_VERSION)? {
            Some(Mark { applied, state_version }) => {
                // `open` may have migrated the database, even if no command follows.
                if state_version < M::STATE_VERSION {
                    commit_mark(&machine, applied)?;
                }
                applied
            }
            None if is_new && entries.is_empty() => {
                commit_mark(&machine, Lsn::ZERO)?;
                Lsn::ZERO
            }
            None => return Err(StoreError::ForeignDatabase { path: dir.to_owned() }),
        };

        // ORDER: the log may be recycled up to here as soon as this returns.
        machine.sync()?;
        file_snapshot::unmark_new(dir)?;

        let history = history_of(&entries)?;
        history.check_encoding(M::ENCODING)?;
        layouts.record()?;
        Ok(Self {
            machine,
            dir: dir.to_owned(),
            options: Arc::clone(options),
            layouts,
            live: FairMutex::new(Live {
                history,
                is_history_ahead: false,
                applied: at,
                committed: at,
                failed: None,
            }),
            applied: AtomicU64::new(at.0),
            checkpointed: AtomicU64::new(at.0),
            checkpointing: Mutex::default(),
            replay_end: ReplayEnd::default(),
            maintenance: MaintenanceTracker::default(),
            replies: Replies::new()?,
            lock: None,
        })
    }

    /// Returns the state machine, to read from it.
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    pub(super) fn were_skipped(&self, ends: &[Lsn]) -> Option<Vec<bool>> {
        let live = self.live.lock();
        ends.iter().map(|end| live.history.was_skipped(*end)).collect()
    }

    /// Copies the database in `from` to `dir`, and marks the copy as the state at `at`.
    pub(super) fn import(
        from: &Path,
        dir: &Path,
        at: Lsn,
        options: &M::Options,
    ) -> Result<(), StoreError> {
        file_snapshot::copy_files(from, dir)?;
        let machine = M::open(dir, options)?;
        let entries = machine.node_entries()?;
        let is_marked = match mark_of(&entries, from, M::STATE_VERSION) {
            // An import replaces all entries, so it is the way to keep the rows of such a database.
            Err(StoreError::UnknownFormat { .. }) => true,
            mark => mark?.is_some(),
        };
        if !entries.is_empty() && !is_marked {
            return Err(StoreError::other(
                "`node_entries` returns entries of the database that no node has written",
            ));
        }

        // The client sessions of an earlier group name the LSNs of its log.
        let mut transaction = machine.begin()?;
        for key in entries.keys() {
            M::set_node_entry(&mut transaction, key, None)?;
        }
        M::set_node_entry(&mut transaction, MARK, Some(&applied_mark(at, M::STATE_VERSION)))?;
        machine.commit(transaction)?;
        machine.sync()
    }

    /// Returns the store that another replica would have after fetching this one into the empty
    /// directory `dir`.
    ///
    /// # Errors
    /// The snapshot cannot be made, or cannot be read back.
    pub fn copy_through_snapshot(&self, dir: &Path) -> Result<Self, StoreError> {
        self.write_copy(dir)?;
        Self::open(dir, &self.options)
    }

    /// Copies the state into an empty directory, checks the copy, and returns its LSN. The copy is
    /// not synced, because it is deleted after a crash.
    fn write_copy(&self, dir: &Path) -> Result<Lsn, StoreError> {
        let oldest = self.checkpoint()?;
        self.machine.copy_to(dir)?;

        // Commands have gone on meanwhile, so only the mark in the copy can tell its LSN.
        let copy = M::open(dir, &self.options)?;
        let entries = copy.node_entries()?;
        let mark = mark_of(&entries, dir, M::STATE_VERSION)?;
        let Some(at) = mark.map(|mark| mark.applied).filter(|at| *at >= oldest) else {
            return Err(StoreError::other(format_args!(
                "a copy of the state lacks what was committed before, up to LSN {oldest}; correct \
                 `copy_to`"
            )));
        };

        history_of(&entries)?;
        copy.verify(&mut |_| true)?;
        Ok(at)
    }

    fn apply_run(&self, live: &mut Live, run: &[Record]) -> Result<(), StoreError> {
        let mut records = batches(run, live.applied)?.flatten().peekable();
        if records.peek().is_none() {
            return Ok(());
        }

        if live.is_history_ahead {
            live.history = history_of(&self.machine.node_entries()?)?;
            live.is_history_ahead = false;
        }

        let mut transaction = self.machine.begin()?;
        let mut replies = Vec::new();
        let mut end = live.applied;
        for record in records {
            let apply = |command| M::apply(&mut transaction, command);
            replies.push(live.history.apply(
                &OnDisk::<M>::CODEC,
                record,
                &self.replay_end,
                apply,
            )?);
            end = record.end;
        }

        for (key, value) in live.history.drain_changed() {
            M::set_node_entry(&mut transaction, &key, value.as_deref())?;
        }

        M::set_node_entry(&mut transaction, MARK, Some(&applied_mark(end, M::STATE_VERSION)))?;
        self.machine.commit(transaction)?;
        live.applied = end;
        live.committed = end;
        self.replies.note_skipped(&live.history);
        self.applied.store(end.0, Ordering::Release);

        for (head, reply) in replies {
            self.replies.hand_out(&head, end, reply);
        }
        Ok(())
    }
}

pub(super) struct Mark {
    pub(super) applied: Lsn,
    state_version: u32,
}

impl Mark {
    fn decode(fields: &[u8]) -> Option<Self> {
        let (applied, state_version) = fields.split_first_chunk()?;
        Some(Self {
            applied: Lsn(u64::from_be_bytes(*applied)),
            state_version: u32::from_be_bytes(state_version.try_into().ok()?),
        })
    }
}

pub(super) fn applied_mark(at: Lsn, state_version: u32) -> Vec<u8> {
    [APPLIED_PREFIX, &[VERSION], &at.0.to_be_bytes(), &state_version.to_be_bytes()].concat()
}

fn commit_mark<M: OnDiskStateMachine>(machine: &M, at: Lsn) -> Result<(), StoreError> {
    let mut transaction = machine.begin()?;
    M::set_node_entry(&mut transaction, MARK, Some(&applied_mark(at, M::STATE_VERSION)))?;
    machine.commit(transaction)
}

/// Returns the mark if there is one, and refuses a state whose version is above `supported`.
pub(super) fn mark_of(
    entries: &NodeEntries,
    dir: &Path,
    supported: u32,
) -> Result<Option<Mark>, StoreError> {
    match entries.get(MARK).and_then(|mark| mark.strip_prefix(APPLIED_PREFIX)) {
        Some([VERSION, fields @ ..]) => match Mark::decode(fields) {
            Some(mark) if mark.state_version > supported => Err(StoreError::NewerState {
                path: dir.to_owned(),
                found: mark.state_version,
                supported,
            }),
            mark => Ok(mark),
        },
        Some(&[found, ..]) => Err(StoreError::other_version(dir, found, VERSION)),
        _ => Ok(None),
    }
}

pub(super) fn history_of(entries: &NodeEntries) -> Result<History, StoreError> {
    let mut history = History::default();
    for (key, value) in entries {
        if key != MARK {
            history.import(key, value)?;
        }
    }
    Ok(history)
}

impl<M: OnDiskStateMachine> StateStore for OnDiskStore<M> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        live.check_intact()?;
        let Err(error) = self.apply_run(&mut live, run) else { return Ok(()) };

        if error.shortage().is_some() {
            // The shortage may prevent the read as well, so the next attempt restores the history.
            live.is_history_ahead = true;
        } else if !error.is_invalid_run() {
            live.failed = Some(error.clone());
        }
        Err(error)
    }

    fn end_replay(&self, at: Lsn) {
        self.replay_end.set(at);
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        self.machine.fingerprint()
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.lock();
        live.applied = live.applied.max(to);
        self.applied.store(live.applied.0, Ordering::Release);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let _checkpointing = self.checkpointing.lock();
        let applied = {
            let mut live = self.live.lock();
            live.check_intact()?;
            if live.committed != live.applied {
                commit_mark(&self.machine, live.applied)?;
                live.committed = live.applied;
            }
            live.applied
        };

        self.maintenance.run(|| self.machine.sync()).inspect_err(|error| {
            // A replica outlives the error of a snapshot, but no later sync could be trusted.
            if error.shortage().is_none() {
                self.live.lock().failed.get_or_insert_with(|| error.clone());
            }
        })?;
        self.checkpointed.fetch_max(applied.0, Ordering::AcqRel);
        Ok(applied)
    }

    fn is_busy(&self) -> bool {
        self.maintenance.is_running()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let dir = SnapshotDir::create(&self.dir)?;
        // ORDER: the copy is closed before its files are listed.
        let at = self.maintenance.run(|| self.write_copy(dir.path()))?;
        Ok(self.layouts.add_to(dir.into_files(at)?))
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.machine.verify(keep_going)
    }
}
