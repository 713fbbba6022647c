//! State stores: the contract between the log and the state that it drives. With the feature
//! `testing`, the module `conformance` tests a store against it.
//!
//! [`crate::core`] decides when records are applied and when checkpoints are made.

mod error;
mod export;
pub(crate) mod files;
mod fingerprint;
#[cfg(feature = "testing")]
mod pairs;
pub(crate) mod run;

pub use error::{RunError, StoreError};
pub(crate) use export::hash_pair;
pub use export::{KeyRange, Pair, Snapshot, StateHash};
pub use fingerprint::{FingerprintJob, Fingerprinter};
#[cfg(feature = "testing")]
pub use pairs::PairStore;

use outrigger_wal::Lsn;
use outrigger_wal::format::Record;

use files::StoreFiles;

/// A state that is a deterministic function of the log.
///
/// # The contract
/// - *Order.* One caller at a time calls [`apply`](Self::apply), with records in LSN order. The
///   state depends on the records alone, never on a clock or on randomness.
/// - *Concurrency.* Readers, snapshots and [`checkpoint`](Self::checkpoint) run concurrently with
///   `apply`. Each sees the state after some call of `apply` or [`advance`](Self::advance), and
///   never an older state than the one before.
/// - *Atomicity.* The records of a batch come in one run. All but the last have the flag
///   [`BatchContinues`](outrigger_wal::format::RecordFlag::BatchContinues). A reader, a
///   [`snapshot`](Self::snapshot) and a restart see the whole batch or nothing of it.
/// - *Idempotence.* The store ignores records that end at or before [`applied`](Self::applied), so
///   that replay may start earlier.
/// - *Exact checkpoints.* After a crash at any moment the store has exactly the state of its latest
///   checkpoint. [`applied`](Self::applied) and [`checkpointed`](Self::checkpointed) then return
///   that LSN. A store may make checkpoints on its own.
/// - *Sticky errors.* After an error, every later call that changes the state returns the same
///   error. Nothing is retried, and reopening the store falls back to the checkpoint. Invalid runs
///   ([`StoreError::is_invalid_run`]), a full disk ([`StoreError::DiskFull`]) and a checkpoint that
///   cannot be read back ([`StoreError::UnreadableSnapshot`]) are exceptions.
pub trait StateStore: Send + Sync {
    /// Applies records in LSN order. The caller leaves out void records and never splits a batch.
    /// Readers see the whole run when this returns.
    ///
    /// # Errors
    /// Fails if the run breaks the contract (then nothing is applied), if a record cannot be
    /// decoded, or if the store's disk fails.
    fn apply(&self, run: &[Record]) -> Result<(), StoreError>;

    /// Returns the end of the last applied record, or a later position that was passed to
    /// [`advance`](Self::advance).
    fn applied(&self) -> Lsn;

    /// Moves the applied LSN to `to`, because the log has no records for the state before it. A
    /// position at or before `applied` is ignored.
    fn advance(&self, to: Lsn);

    /// Makes everything applied so far durable and returns its LSN. A later crash falls back to
    /// this state or a newer one. Records are applied concurrently, so slow work here must not
    /// block `apply`.
    ///
    /// # Durability
    /// Files and directories are synced before this returns.
    ///
    /// # Errors
    /// Fails if the store's disk fails, or has failed before.
    fn checkpoint(&self) -> Result<Lsn, StoreError>;

    /// Captures the state at [`applied`](Self::applied), and returns the job that hashes it.
    /// Replicas are compared by the result, so it must depend on the logical content alone: not on
    /// the layout of files, on when checkpoints were made, or on the applied LSN.
    ///
    /// Records wait during this call, so it should be cheap. The job then runs on another thread
    /// while they are applied. A replica runs one job at a time.
    ///
    /// With `None` the replica takes no part in this comparison, which is always safe. That is the
    /// default, and also suits a store for which the moment is bad.
    ///
    /// # Errors
    /// Fails if the state cannot be read. That is logged, and has the same effect as `None`.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(None)
    }

    /// Returns whether work of the store's own, such as a snapshot, may be holding up
    /// [`StateStore::apply`]. The primary of a group then has much longer before it steps down.
    /// This must not block.
    fn is_busy(&self) -> bool {
        false
    }

    /// Returns the LSN of the latest durable checkpoint, where replay starts after a crash.
    fn checkpointed(&self) -> Lsn;

    /// Returns the pairs of `range` in key order, at one LSN. Records that are applied later do not
    /// change them.
    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError>;

    /// Loads the pairs of a complete snapshot, in key order, into an empty store. The state is
    /// durable when this returns. After an error or a crash the store is empty. The caller ensures
    /// that nobody reads meanwhile.
    ///
    /// # Errors
    /// Fails if the store is not empty, if `pairs` returns an error or an invalid pair, or if the
    /// disk fails.
    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError>;

    /// Returns the files of the store, for a base backup to a replica that has no state of its own.
    /// In an empty directory, under the same names, they open as this store at [`StoreFiles::at`].
    /// This spares both sides the conversion to pairs. The default is `None`: the store offers no
    /// files.
    ///
    /// # Errors
    /// Fails if the state cannot be made durable, or if its files cannot be listed.
    fn files(&self) -> Result<Option<StoreFiles>, StoreError> {
        Ok(None)
    }

    /// Returns whether pairs can restore this store. If not, it must offer [`files`](Self::files),
    /// and a rebuild fetches all of them instead of the ranges that differ.
    fn restores_from_pairs(&self) -> bool {
        true
    }

    /// Reads all durable data from its device and verifies its checksums. Calls `keep_going` after
    /// each chunk of at most 1 MiB, with its length in bytes. The check ends early if that returns
    /// `false`. The default reads each pair once.
    ///
    /// # Errors
    /// Reports data that is corrupt or cannot be read. The store remains usable.
    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        for pair in self.snapshot(&KeyRange::all())? {
            let (key, value) = pair?;
            if !keep_going(key.len().saturating_add(value.len()) as u64) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the approximate size of the state in bytes, or `None` if that is expensive to find
    /// out. Used to report progress and to check for disk space.
    fn approximate_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns the hash of the pairs of a range, and the LSN at which it holds. Replicas of one log
    /// have the same hash at the same LSN.
    fn hash(&self, range: &KeyRange) -> Result<StateHash, StoreError> {
        self.snapshot(range)?.into_hash()
    }
}
