//! State machines that store their state themselves, for example in a database on disk.
//!
//! The database belongs to the embedder, so only a mark that we wrote proves that its rows are
//! ours. One pair holds that mark, and a transaction changes it together with the rows:
//!
//! | mark | the other rows | at the next start |
//! |---|---|---|
//! | the applied LSN | are the state at that LSN | they are used |
//! | a restore has begun | are a part of a snapshot | they are removed, and the mark last |
//! | none, or anything else | are somebody else's | the store refuses to open if there are any |

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use outrigger_replica::{
    FingerprintJob, KeyRange, Pair, Snapshot, StateStore, StoreError, StoreFiles, batches,
};
use outrigger_wal::Lsn;
use outrigger_wal::disk::make_dir;
use outrigger_wal::format::Record;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::file_snapshot::{self, SnapshotDir};
use super::history::History;
use super::replies::Replies;
use super::upkeep::Upkeep;

/// Key of the mark. Only this replica has it.
const MARK: &[u8] = &[0];
/// The keys from here on are the embedder's.
const FIRST_OWN_KEY: &[u8] = &[1];
/// The mark during a restore.
const RESTORING: &[u8] = b"outrigger: restoring";
/// The mark at any other time, followed by the LSN up to which everything is applied.
const APPLIED_PREFIX: &[u8] = b"outrigger: applied ";
/// Pairs that are restored or removed in one transaction.
const PAIRS_PER_TRANSACTION: usize = 1_000;

/// Pairs in key order.
pub type Pairs = Box<dyn Iterator<Item = Result<Pair, StoreError>> + Send>;

/// A state that is stored by its author, and changes only by commands.
///
/// As for a [`StateMachine`](super::StateMachine), all replicas must reach the same state. The
/// storage needs transactions, and readers that do not wait for them. `Node::<OnDisk<M>>`
/// replicates it.
///
/// # Pairs
/// To copy and to compare replicas, the state is exported as pairs of bytes. A state machine also
/// keeps pairs of the node, whose keys begin with a zero byte. Keys of its own must begin with
/// another byte.
///
/// A state that is not made of pairs is copied as files instead: see
/// [`file_snapshot`](Self::file_snapshot).
///
/// # Errors
/// Every method may fail, and [`StoreError::other`] takes the error of any storage. The replica
/// then ends, and continues from the last synced state after a restart. Only after
/// [`StoreError::DiskFull`] does it try again.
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

    /// Opens the state in a directory that belongs to it. The directory is empty at the first
    /// start, except for names that begin with `outrigger-`, and a rebuild replaces it as a whole.
    /// A node also opens copies of the state, in other directories and at the same time.
    ///
    /// It may create tables, but no [`pairs`](Self::pairs): every pair comes from a command. A node
    /// refuses a database that has others ([`StoreError::ForeignRows`]), and leaves it as it is.
    fn open(dir: &Path, options: &Self::Options) -> Result<Self, StoreError>;

    /// Begins a transaction. There is one at a time.
    fn begin(&self) -> Result<Self::Transaction<'_>, StoreError>;

    /// Applies a command within a transaction. [`ApplyContext`](super::ApplyContext) has its time.
    fn apply(
        transaction: &mut Self::Transaction<'_>,
        command: Self::Command,
    ) -> Result<Self::Reply, StoreError>;

    /// Sets a pair, or removes it if there is no value.
    fn put(
        transaction: &mut Self::Transaction<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError>;

    /// Shows the changes of a transaction to all readers at once. After a crash, the state must be
    /// that of some commit at or after the last [`sync`](Self::sync).
    fn commit(&self, transaction: Self::Transaction<'_>) -> Result<(), StoreError>;

    /// Makes everything durable that was committed before this call.
    fn sync(&self) -> Result<(), StoreError>;

    /// Returns the committed pairs of a range, in key order. Later commits do not change them.
    fn pairs(&self, range: &KeyRange) -> Result<Pairs, StoreError>;

    /// Returns a function that copies the state into an empty directory, if snapshots are files
    /// instead of pairs. A state machine returns one always or never; the default is never.
    ///
    /// The function runs while commands are applied. In its files, [`open`](Self::open) must find
    /// the state of one commit, with the node's pairs, that is no older than the call. They need
    /// not be synced, and their names consist of ASCII letters, digits, `.`, `_` and `-`.
    ///
    /// [`put`](Self::put) then gets only the node's pairs. Any others that [`pairs`](Self::pairs)
    /// returns serve to compare replicas, so a checksum for each table is enough.
    fn file_snapshot(&self) -> Option<impl FnOnce(&Path) -> Result<(), StoreError>> {
        None::<fn(&Path) -> Result<(), StoreError>>
    }
}

/// Names a state machine on disk as the state of a node: `Node::<OnDisk<Ledger>>`.
pub struct OnDisk<M>(PhantomData<fn() -> M>);

/// A [`StateStore`] that drives an [`OnDiskStateMachine`] from the log.
pub struct OnDiskStore<M: OnDiskStateMachine> {
    machine: M,
    dir: PathBuf,
    options: Arc<M::Options>,
    live: Mutex<Live>,
    applied: AtomicU64,
    checkpointed: AtomicU64,
    upkeep: Upkeep,
    pub(super) replies: Replies<M::Reply>,
}

struct Live {
    history: History,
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
    /// The state cannot be opened or read, or has rows that no command has written
    /// ([`StoreError::ForeignRows`]).
    pub fn open(dir: &Path, options: &Arc<M::Options>) -> Result<Self, StoreError> {
        make_dir(dir).map_err(StoreError::other)?;
        SnapshotDir::remove_abandoned(dir)?;
        let is_new = file_snapshot::mark_if_new(dir)?;
        let machine = M::open(dir, options)?;
        let applied = recover_applied(&machine, is_new)?;

        // ORDER: the log may be recycled up to here as soon as this returns.
        machine.sync()?;
        file_snapshot::unmark_new(dir)?;

        let history = load_history(&machine)?;
        let at = Lsn(applied);
        Ok(Self {
            machine,
            dir: dir.to_owned(),
            options: Arc::clone(options),
            live: Mutex::new(Live { history, applied: at, committed: at, failed: None }),
            applied: AtomicU64::new(applied),
            checkpointed: AtomicU64::new(applied),
            upkeep: Upkeep::default(),
            replies: Replies::new()?,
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
        if read_mark(&machine)?.starts_with(APPLIED_PREFIX) {
            // The sessions of an earlier group name the LSNs of its log.
            remove_pairs(&machine, &node_rows())?;
        } else if let Some(pair) =
            machine.pairs(&KeyRange { from: Bytes::new(), ..node_rows() })?.next()
        {
            return Err(StoreError::other(format_args!(
                "the database has the key {:?}, but the empty key and those that begin with a zero \
                 byte belong to the node",
                pair?.0
            )));
        }

        commit_mark(&machine, Some(&applied_mark(at)))?;
        machine.sync()
    }

    /// Returns the store that another replica would have after fetching this one into the empty
    /// directory `dir`.
    ///
    /// # Errors
    /// The snapshot cannot be made, or cannot be read back.
    pub fn copy_through_snapshot(&self, dir: &Path) -> Result<Self, StoreError> {
        let Some(write_files) = self.machine.file_snapshot() else {
            let copy = Self::open(dir, &self.options)?;
            let mut pairs = self.snapshot(&rows())?;
            copy.restore(pairs.at(), &mut pairs)?;
            return Ok(copy);
        };

        // Commands go on meanwhile, so only the mark in the copy can tell its LSN.
        let oldest = self.checkpoint()?;
        write_files(dir)?;

        let copy = Self::open(dir, &self.options)?;
        if copy.applied() < oldest {
            return Err(StoreError::other(format_args!(
                "the files of a snapshot have the state at LSN {}, although {oldest} was committed \
                 before; correct `file_snapshot`",
                copy.applied()
            )));
        }

        copy.verify(&mut |_| true)?;
        Ok(copy)
    }

    fn apply_run(&self, live: &mut Live, run: &[Record]) -> Result<(), StoreError> {
        let mut records = batches(run, live.applied)?.flatten().peekable();
        if records.peek().is_none() {
            return Ok(());
        }

        let mut transaction = self.machine.begin()?;
        let mut replies = Vec::new();
        let mut end = live.applied;
        for record in records {
            replies
                .push(live.history.apply(record, |command| M::apply(&mut transaction, command))?);
            end = record.end;
        }

        for (key, value) in live.history.drain_changed() {
            M::put(&mut transaction, &key, value.as_deref())?;
        }

        M::put(&mut transaction, MARK, Some(&applied_mark(end)))?;
        self.machine.commit(transaction)?;
        live.applied = end;
        live.committed = end;
        self.applied.store(end.0, Ordering::Release);

        for (head, reply) in replies {
            self.replies.hand_out(&head, end, reply);
        }
        Ok(())
    }

    /// Stores the pairs of a snapshot durably, and checks that the state machine returns the same.
    fn load(
        &self,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<History, StoreError> {
        let mut last = Bytes::from_static(MARK);
        let mut written = PairsHash::default();
        let mut pairs = pairs.peekable();
        while pairs.peek().is_some() {
            let mut transaction = self.machine.begin()?;
            for pair in pairs.by_ref().take(PAIRS_PER_TRANSACTION) {
                let (key, value) = pair?;
                if key <= last {
                    return Err(StoreError::PairOrder);
                }
                M::put(&mut transaction, &key, Some(&value))?;
                written.add(&key, &value);
                last = key;
            }
            self.machine.commit(transaction)?;
        }

        self.machine.sync()?;
        if PairsHash::of(self.machine.pairs(&rows())?)? != written {
            return Err(StoreError::other(
                "the restored state cannot be read back: `pairs` does not return what `put` was \
                 given; correct the state machine",
            ));
        }
        load_history(&self.machine)
    }
}

/// A hash of pairs and their order.
#[derive(Default, PartialEq, Eq)]
struct PairsHash(u64);

impl PairsHash {
    fn of(pairs: impl Iterator<Item = Result<Pair, StoreError>>) -> Result<Self, StoreError> {
        let mut hash = Self::default();
        for pair in pairs {
            let (key, value) = pair?;
            hash.add(&key, &value);
        }
        Ok(hash)
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.0 = xxh3_64_with_seed(value, xxh3_64_with_seed(key, self.0));
    }
}

/// Returns the first key after this one.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the range of all pairs that a snapshot has.
fn rows() -> KeyRange {
    KeyRange { from: after(MARK), to: None }
}

/// Returns the range of the node's pairs, without the mark.
fn node_rows() -> KeyRange {
    KeyRange { from: after(MARK), to: Some(FIRST_OWN_KEY.into()) }
}

/// Returns the mark, which is empty if there is none.
fn read_mark<M: OnDiskStateMachine>(machine: &M) -> Result<Bytes, StoreError> {
    let mut mark = machine.pairs(&KeyRange { from: MARK.into(), to: Some(after(MARK)) })?;
    Ok(mark.next().transpose()?.map(|(_, mark)| mark).unwrap_or_default())
}

/// Returns the applied LSN of a database that has just been opened. One without that LSN in its
/// mark is emptied or refused, as the table at the top of this file says.
fn recover_applied<M: OnDiskStateMachine>(machine: &M, is_new: bool) -> Result<u64, StoreError> {
    let mark = read_mark(machine)?;
    if let Some(lsn) = mark.strip_prefix(APPLIED_PREFIX) {
        return Ok(u64::from_be_bytes(lsn.try_into().map_err(StoreError::other)?));
    }

    if mark == RESTORING {
        undo_restore(machine)?;
    } else if machine.file_snapshot().is_none() {
        refuse_rows(machine.pairs(&KeyRange::all())?)?;
    } else if is_new {
        // The pairs of a database that is copied as files need not show its rows, so it gets the
        // mark as soon as it is created.
        commit_mark(machine, Some(&applied_mark(Lsn::ZERO)))?;
    } else {
        return Err(StoreError::other(
            "the database was not created by a node, so other replicas would lack its rows; move \
             it away, and import it when you found the group",
        ));
    }
    Ok(0)
}

fn applied_mark(at: Lsn) -> Vec<u8> {
    [APPLIED_PREFIX, &at.0.to_be_bytes()].concat()
}

fn commit_mark<M: OnDiskStateMachine>(machine: &M, mark: Option<&[u8]>) -> Result<(), StoreError> {
    let mut transaction = machine.begin()?;
    M::put(&mut transaction, MARK, mark)?;
    machine.commit(transaction)
}

fn load_history<M: OnDiskStateMachine>(machine: &M) -> Result<History, StoreError> {
    let mut history = History::default();
    for pair in machine.pairs(&node_rows())? {
        let (key, value) = pair?;
        history.import(&key, &value)?;
    }
    Ok(history)
}

fn refuse_rows(mut pairs: Pairs) -> Result<(), StoreError> {
    match pairs.next().transpose()? {
        Some((first_key, _)) => Err(StoreError::ForeignRows { first_key }),
        None => Ok(()),
    }
}

/// Removes all pairs of a database whose mark says that a restore has begun.
fn undo_restore<M: OnDiskStateMachine>(machine: &M) -> Result<(), StoreError> {
    remove_pairs(machine, &rows())?;
    // ORDER: the mark goes last, because rows without it are not ours.
    commit_mark(machine, None)?;
    machine.sync()
}

fn remove_pairs<M: OnDiskStateMachine>(machine: &M, range: &KeyRange) -> Result<(), StoreError> {
    loop {
        let pairs = machine.pairs(range)?.take(PAIRS_PER_TRANSACTION);
        let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
        if pairs.is_empty() {
            return Ok(());
        }

        let mut transaction = machine.begin()?;
        for (key, _) in pairs {
            M::put(&mut transaction, &key, None)?;
        }
        machine.commit(transaction)?;
    }
}

impl<M: OnDiskStateMachine> StateStore for OnDiskStore<M> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        live.check_intact()?;
        let Err(error) = self.apply_run(&mut live, run) else { return Ok(()) };

        if let StoreError::DiskFull { .. } = error {
            // The transaction is undone, but the history has its changes.
            match load_history(&self.machine) {
                Ok(history) => live.history = history,
                Err(error) => live.failed = Some(error),
            }
        } else if !error.is_invalid_run() {
            live.failed = Some(error.clone());
        }
        Err(error)
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let pairs = self.machine.pairs(&KeyRange { from: FIRST_OWN_KEY.into(), to: None })?;
        Ok(Some(FingerprintJob::of_entries(pairs)))
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.lock();
        live.applied = live.applied.max(to);
        self.applied.store(live.applied.0, Ordering::Release);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let applied = {
            let mut live = self.live.lock();
            live.check_intact()?;
            if live.committed != live.applied {
                commit_mark(&self.machine, Some(&applied_mark(live.applied)))?;
                live.committed = live.applied;
            }
            live.applied
        };

        self.upkeep.run(|| self.machine.sync())?;
        self.checkpointed.fetch_max(applied.0, Ordering::AcqRel);
        Ok(applied)
    }

    fn is_busy(&self) -> bool {
        self.upkeep.is_running()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        // Nothing is committed while this is locked, so the pairs belong to this LSN.
        let live = self.live.lock();
        let from = range.from.clone().max(after(MARK));
        let pairs = self.machine.pairs(&KeyRange { from, to: range.to.clone() })?;
        Ok(Snapshot::new(live.applied, pairs))
    }

    fn files(&self) -> Result<Option<StoreFiles>, StoreError> {
        let dir = SnapshotDir::create(&self.dir)?;
        // ORDER: the copy is closed before its files are listed.
        let at = self.upkeep.run(|| self.copy_through_snapshot(dir.path()))?.applied();
        dir.into_files(at).map(Some)
    }

    fn restores_from_pairs(&self) -> bool {
        self.machine.file_snapshot().is_none()
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        if !self.restores_from_pairs() {
            return Err(StoreError::Unsupported { what: "be restored from pairs" });
        }

        let mut live = self.live.lock();
        let applied = live.applied;
        if applied > Lsn::ZERO {
            return Err(StoreError::NotEmpty { applied });
        }

        live.check_intact()?;
        refuse_rows(self.machine.pairs(&rows())?)?;

        // Any error from here on may leave the mark. A command must not replace it then, because
        // the rows of the unfinished restore would count as state.
        let mut fail = |error: StoreError| live.failed.insert(error).clone();

        // ORDER: the mark is committed before the first row, and a crash keeps commits in order.
        commit_mark(&self.machine, Some(RESTORING)).map_err(&mut fail)?;
        let history = match self.load(pairs) {
            Ok(history) => history,
            Err(error) => {
                undo_restore(&self.machine).map_err(fail)?;
                return Err(error);
            }
        };

        commit_mark(&self.machine, Some(&applied_mark(at)))
            .and_then(|()| self.machine.sync())
            .map_err(fail)?;
        *live = Live { history, applied: at, committed: at, failed: None };
        self.applied.store(at.0, Ordering::Release);
        self.checkpointed.store(at.0, Ordering::Release);
        Ok(())
    }
}
