//! The default key-value store: rows on disk in an LSM tree. The tree has no write-ahead log,
//! because the replicated log takes its place.
//!
//! The store fulfils the whole contract. A checkpoint is one flush of the memtable: rows, client
//! sessions and the applied LSN become durable together or not at all. So a crash leaves exactly
//! one checkpoint. [`LsmOptions`] bounds the memory: about three memtables, the cache, the client
//! sessions, and the read-ahead of a compaction.
//!
//! Only one process may use the directory. The owner of the instance's directory locks it. The
//! directory has mode 0700, and its files have the default mode of the process.
//!
//! # Keys in the tree
//! The key `m` has the metadata of the store (`meta`). All other keys are those of the exported
//! state ([`crate::store`]).
//!
//! `tree` wraps the LSM tree itself. `flusher` and `compactor` are its threads.

mod compactor;
mod flusher;
pub(crate) mod follow_marks;
mod manifest;
pub(crate) mod meta;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use compactor::Compactor;
use flusher::Flusher;
use meta::{META_KEY, Meta};
use outrigger_replica::internals::MAX_LSN;
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::free_bytes;
use outrigger_wal::{Lsn, Record};
use parking_lot::{FairMutex, Mutex};
use tree::{Tree, seqno};

use crate::store::{
    self, BucketOwnership, Change, ClientId, ClientSessions, OWNERSHIP_PREFIX, ROW_PREFIX, Rows,
    SESSION_PREFIX, SessionLimits, WriteStatus, take_rows,
};

const OWNERSHIP_END: u8 = OWNERSHIP_PREFIX + 1;
const SESSIONS_END: u8 = SESSION_PREFIX + 1;
const ROWS_END: u8 = ROW_PREFIX + 1;

/// Limits and buffer sizes of an [`LsmStore`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LsmOptions {
    /// The size in bytes, as the memtable measures it, at which the memtable is flushed. The
    /// previous memtable may still be flushing then. Default 12 MiB.
    pub memtable_bytes: u64,
    /// Size of the cache for blocks of tables, in bytes. Default 8 MiB.
    pub cache_bytes: u64,
    /// Limits of the client sessions. They must be the same on all replicas.
    pub sessions: SessionLimits,
}

impl LsmOptions {
    outrigger_wal::setters! {
        with_memtable_bytes(memtable_bytes: u64);
        with_cache_bytes(cache_bytes: u64);
        with_sessions(sessions: SessionLimits);
    }
}

impl Default for LsmOptions {
    fn default() -> Self {
        Self {
            memtable_bytes: 12 * 1024 * 1024,
            cache_bytes: 8 * 1024 * 1024,
            sessions: SessionLimits::default(),
        }
    }
}

/// A key-value store on disk.
pub struct LsmStore {
    // Dropped in this order, because the flush thread may wait for the compaction thread.
    flusher: Flusher,
    _compactor: Arc<Compactor>,
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    options: LsmOptions,
    tree: Tree,
    /// Fair, so that a backlog of records cannot keep a checkpoint or a client waiting.
    writer: FairMutex<Writer>,
    /// The bucket ownership at the applied LSN. It changes only while the writer lock is held.
    ownership: BucketOwnership,
    checkpointed: AtomicU64,
    /// `checkpointed` is updated under this lock, together with the durable state.
    durable: Mutex<()>,
    failed: OnceLock<StoreError>,
}

struct Writer {
    sessions: ClientSessions,
    /// The applied LSN when the memtable was last sealed.
    sealed: Lsn,
    changes: Vec<Change>,
    key: Vec<u8>,
}

/// Number of changes that are inserted together, sorted by key. The position of the next key is
/// then mostly in the processor's cache already.
const INSERT_BATCH_CHANGES: usize = 4096;

/// Changes that are inserted together may take up to this fraction of the memtable: one eighth. The
/// memtable is full once one of them fills it, and it still takes the others.
const INSERT_BATCH_DIVISOR: u64 = 8;

enum ApplyProgress {
    Complete,
    /// The memtable is full, and the rest of the run is not applied yet.
    MemtableFull,
}

impl LsmStore {
    /// Opens the store in a directory, which is created if it is missing. The store has the state
    /// of its latest checkpoint. Snapshots from an earlier opening can no longer be read, because
    /// files that only they need are deleted.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or created, is corrupt, or was written by a newer
    /// release.
    pub fn open(path: &Path, options: LsmOptions) -> Result<Self, StoreError> {
        let tree = Tree::open(path, options.cache_bytes)?;
        let meta = Meta::read(&tree, path)?;

        let mut sessions = ClientSessions::new(options.sessions);
        for pair in tree.newest_range(&[SESSION_PREFIX], &[SESSIONS_END]) {
            let (key, value) = pair?;
            sessions.import(&key, &value)?;
        }

        let ownership = BucketOwnership::default();
        for pair in tree.newest_range(&[OWNERSHIP_PREFIX], &[OWNERSHIP_END]) {
            let (key, value) = pair?;
            ownership.import(&key, &value)?;
        }

        ownership.drain_changed();
        tree.publish(meta.applied);
        let writer =
            Writer { sessions, sealed: meta.applied, changes: Vec::new(), key: Vec::new() };
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            options,
            tree,
            writer: FairMutex::new(writer),
            ownership,
            checkpointed: AtomicU64::new(meta.applied.0),
            durable: Mutex::new(()),
            failed: OnceLock::new(),
        });

        let compactor = Arc::new(Compactor::start(Arc::clone(&shared))?);
        let flusher = Flusher::start(Arc::clone(&shared), Arc::clone(&compactor))?;
        Ok(Self { flusher, _compactor: compactor, shared })
    }

    /// Returns whether a directory has the files of such a store, even if they are corrupt.
    #[must_use]
    pub fn exists(path: &Path) -> bool {
        [manifest::CURRENT, manifest::TABLES].iter().any(|name| path.join(name).exists())
    }

    /// Returns all rows in key order. Records that are applied later do not change them.
    pub fn rows(&self) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> {
        let rows = self.shared.tree.range(&[ROW_PREFIX], &[ROWS_END]);
        rows.map(|row| row.map(|(key, value)| (key.slice(1..), value)))
    }

    /// Returns the value of a follower's mark.
    pub(crate) fn mark(&self, client: ClientId) -> Option<u64> {
        self.shared.writer.lock().sessions.mark(client)
    }
}

impl Shared {
    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    /// Makes the memtable that was sealed at `at` durable.
    fn flush(&self, at: Lsn) -> Result<(), StoreError> {
        let _changing = self.durable.lock();
        self.tree.flush()?;
        self.checkpointed.store(at.0, Ordering::Release);
        Ok(())
    }

    /// Returns an error if the disk has less free space than that. Succeeds if the free space is
    /// not known.
    fn check_free_space(&self, needed_bytes: u64) -> Result<(), StoreError> {
        match free_bytes(&self.path).filter(|free| *free < needed_bytes) {
            None => Ok(()),
            Some(free) => Err(StoreError::DiskFull {
                path: self.path.clone(),
                operation: "writing tables",
                cause: format!("{free} bytes are free, {needed_bytes} are needed"),
            }),
        }
    }

    fn check_not_failed(&self) -> Result<(), StoreError> {
        match self.failed.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Stores the first error permanently, and returns it.
    fn set_failed(&self, error: StoreError) -> StoreError {
        self.failed.get_or_init(|| error).clone()
    }

    /// Applies whole batches until the memtable is full or the run ends.
    fn apply_until_full(&self, run: &[Record]) -> Result<ApplyProgress, StoreError> {
        let writer = &mut *self.writer.lock();
        self.check_not_failed()?;
        let mut applied = self.tree.visible();
        let mut batches = outrigger_replica::internals::batches(run, applied)?;
        let result = loop {
            let mut decided_end = None;
            let mut failed = None;
            let mut taken_bytes = 0;

            // One batch is always inserted, however small the memtable is.
            let max_bytes = self.options.memtable_bytes / INSERT_BATCH_DIVISOR;
            for batch in batches.by_ref() {
                let Writer { sessions, changes, .. } = writer;
                if let Err(error) = store::decide(sessions, &self.ownership, batch, changes) {
                    failed = Some(error);
                    break;
                }

                decided_end = batch.last().map(|last| last.end);
                taken_bytes += batch.iter().map(|record| record.body.len() as u64).sum::<u64>();
                if changes.len() >= INSERT_BATCH_CHANGES || taken_bytes >= max_bytes {
                    break;
                }
            }

            let bytes = match writer.insert_changes(&self.tree) {
                Ok(bytes) => bytes,
                Err(error) => break Err(self.set_failed(error)),
            };
            applied = decided_end.unwrap_or(applied);

            if let Some(error) = failed {
                break Err(self.set_failed(error));
            }
            if decided_end.is_none() {
                break Ok(ApplyProgress::Complete);
            }
            if bytes >= self.options.memtable_bytes {
                break Ok(ApplyProgress::MemtableFull);
            }
        };

        // ORDER: whole batches are in the tree before readers see any of them.
        self.tree.publish(applied);
        result
    }
}

impl Writer {
    /// Moves the decided changes into the tree, and returns the size of the memtable in bytes.
    fn insert_changes(&mut self, tree: &Tree) -> Result<u64, StoreError> {
        self.changes.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        let mut bytes = 0;
        for change in self.changes.drain(..) {
            self.key.clear();
            self.key.push(ROW_PREFIX);
            self.key.extend_from_slice(&change.key);
            bytes = tree.insert(&self.key, change.value.as_deref(), seqno(change.lsn))?;
        }
        Ok(bytes)
    }

    /// Writes the metadata that makes the memtable a checkpoint, and seals it.
    fn seal(
        &mut self,
        tree: &Tree,
        ownership: &BucketOwnership,
        at: Lsn,
    ) -> Result<(), StoreError> {
        // Use the sequence number of the last record before `at`, or a lower one, so that readers
        // at `at` see these entries.
        let number = seqno(at).saturating_sub(1);
        for (key, value) in self.sessions.drain_changed() {
            tree.insert(&key, value.as_deref(), number)?;
        }

        for (key, value) in ownership.drain_changed() {
            tree.insert(&key, Some(&value), number)?;
        }

        let meta = Meta { applied: at };
        tree.insert(META_KEY, Some(&meta.encode()), number)?;
        tree.seal()?;
        self.sealed = at;
        Ok(())
    }
}

impl StateStore for LsmStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        self.flusher.check_space()?;
        loop {
            match self.shared.apply_until_full(run)? {
                ApplyProgress::Complete => return Ok(()),
                ApplyProgress::MemtableFull => self.flusher.seal(&self.shared)?,
            };
        }
    }

    fn applied(&self) -> Lsn {
        self.shared.tree.visible()
    }

    fn advance(&self, to: Lsn) {
        let _writer = self.shared.writer.lock();
        self.shared.tree.publish(to.min(MAX_LSN));
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let at = self.flusher.seal(&self.shared)?;
        self.flusher.wait(&self.shared, at)?;
        Ok(at)
    }

    fn checkpointed(&self) -> Lsn {
        self.shared.checkpointed()
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        // Under this lock, the client sessions are those of the visible LSN.
        let writer = self.shared.writer.lock();
        let mut other_pairs = self.shared.ownership.export();
        other_pairs.extend(writer.sessions.export());

        let rows = self.shared.tree.range(&[ROW_PREFIX], &[ROWS_END]);
        Ok(Some(FingerprintJob::of_entries(other_pairs.into_iter().map(Ok).chain(rows))))
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.shared.tree.verify(keep_going)
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        // Otherwise the data that is only in memory would have to be sent as log.
        self.checkpoint()?;
        let _unchanged = self.shared.durable.lock();
        let at = self.shared.checkpointed();
        let (files, guard) = self.shared.tree.files()?;
        Ok(Snapshot::new(at, files, guard))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        Some(self.shared.tree.file_bytes())
    }
}

impl Rows for LsmStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if key.len() > store::MAX_KEY_BYTES {
            return Ok(None);
        }
        self.shared.tree.get(&store::row_key(key))
    }

    fn scan(&self, from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let rows = self.shared.tree.range(&store::row_key(from), &[ROWS_END]);
        take_rows(rows.map(|row| row.map(|(key, value)| (key.slice(1..), value))), limit)
    }

    fn count(&self) -> Result<u64, StoreError> {
        let rows = self.shared.tree.range(&[ROW_PREFIX], &[ROWS_END]);
        rows.map(|row| row.map(|_| 1)).sum()
    }

    fn write_status(&self, client: ClientId, sequence: u64) -> WriteStatus {
        self.shared.writer.lock().sessions.status(client, sequence)
    }

    fn bucket_ownership(&self) -> &BucketOwnership {
        &self.shared.ownership
    }
}

impl std::fmt::Debug for LsmStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LsmStore")
            .field("path", &self.shared.path)
            .field("applied", &self.applied())
            .field("checkpointed", &self.checkpointed())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use outrigger_testkit::eventually;
    use outrigger_wal::RecordFlag;

    use super::*;
    use crate::store::{Op, Write};

    fn store(dir: &Path, memtable_bytes: u64) -> LsmStore {
        LsmStore::open(dir, LsmOptions { memtable_bytes, ..LsmOptions::default() }).unwrap()
    }

    /// Rows of 8 KiB.
    fn rows(count: u64) -> Vec<Record> {
        let rows = (0..count).map(|number| {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let op = Op::Put { key, value: vec![7; 8 << 10].into() };
            let body = Write { client: ClientId::NONE, sequence: 0, op }.encode().unwrap();
            let lsn = Lsn(4096 * (number + 1));
            let end = Lsn(4096 * (number + 2));
            Record { lsn, end, flag: RecordFlag::Record, body }
        });
        rows.collect()
    }

    #[test]
    fn a_tiny_memtable_still_accepts_every_row() {
        for memtable_bytes in [0, 1, 7] {
            let dir = tempfile::tempdir().unwrap();
            let store = store(dir.path(), memtable_bytes);
            store.apply(&rows(5)).unwrap();
            assert_eq!(store.count().unwrap(), 5, "{memtable_bytes}");
        }
    }

    #[test]
    fn a_panic_in_a_compaction_fails_the_store_instead_of_blocking_its_flushes() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = store(dir.path(), 64 << 10);
        let compactor = Compactor::start_with(Arc::clone(&store.shared), |_| panic!("a defect"));
        let compactor = Arc::new(compactor.unwrap());
        store.flusher = Flusher::start(Arc::clone(&store.shared), compactor).unwrap();

        // Each checkpoint adds a run to level 0, so one of these flushes waits for compaction.
        let writer = std::thread::spawn(move || -> Result<(), StoreError> {
            for row in rows(40) {
                store.apply(&[row])?;
                store.checkpoint()?;
            }
            Ok(())
        });

        eventually("the writer has returned", || writer.is_finished());
        let error = writer.join().unwrap().unwrap_err();
        assert!(matches!(error, StoreError::Io { operation: "compacting", .. }), "{error}");
    }

    #[test]
    fn applying_stops_when_the_memtable_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), 64 << 10);
        let run = rows(100);
        for _ in 0..2 {
            let before = store.count().unwrap();
            let applied = store.shared.apply_until_full(&run).unwrap();
            assert!(matches!(applied, ApplyProgress::MemtableFull));
            let taken = store.count().unwrap() - before;
            assert!((7..=9).contains(&taken), "{taken} rows of 8 KiB in one of 64 KiB");
            store.checkpoint().unwrap();
        }
    }
}
