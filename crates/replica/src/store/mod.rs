//! The `StateStore` trait: the contract between a replica and the state to which it applies the
//! log. With the feature `testing`, the module `conformance` tests a store against this contract.
//!
//! [`crate::core`] decides when records are applied and when checkpoints are made.

mod error;
mod fault;
pub(crate) mod files;
mod fingerprint;
mod hooks;
#[cfg(feature = "testing")]
mod pairs;
pub(crate) mod run;

pub use error::{RunError, StoreError};
pub(crate) use fault::StoreFaults;
pub use fault::{CORRUPTION_MARKER, StoreCall, StoreFault};
pub use files::Snapshot;
pub use fingerprint::{FingerprintJob, Fingerprinter};
pub use hooks::StoreHooks;
#[cfg(feature = "testing")]
pub use pairs::PairStore;

use std::path::Path;

use outrigger_wal::{Lsn, Record};

/// A state that is a deterministic function of the log.
///
/// # The contract
/// - *Order.* One caller at a time calls [`apply`](Self::apply), with records in LSN order. The
///   state depends on the records alone, never on a clock or on randomness.
/// - *Concurrency.* Readers, snapshots and [`checkpoint`](Self::checkpoint) run concurrently with
///   `apply`. Each sees the state after some call of `apply` or [`advance`](Self::advance), and
///   never an older state than the one before.
/// - *Atomicity.* The records of a batch come in one run. All but the last have the flag
///   [`BatchContinues`](outrigger_wal::RecordFlag::BatchContinues). A reader, a
///   [`snapshot`](Self::snapshot) and a restart see the whole batch or nothing of it.
/// - *Idempotence.* The store ignores records that end at or before [`applied`](Self::applied), so
///   that replay may start earlier. A `Node` filters them out for the store of an `Engine`.
/// - *Checkpoints.* After a crash at any moment the store has the state of its latest checkpoint.
///   [`applied`](Self::applied) and [`checkpointed`](Self::checkpointed) then return that LSN. A
///   store may make checkpoints on its own. If replaying a record twice is harmless, a checkpoint may
///   be *fuzzy*, with parts of later committed records. Nobody may then read the store before it has
///   caught up, which a `Node` ensures. The same goes for a snapshot.
/// - *Sticky errors.* After an error, every later call that changes the state returns the same
///   error. Nothing is retried, and reopening the store falls back to the checkpoint. Invalid runs
///   ([`StoreError::is_invalid_run`]), a shortage ([`StoreError::DiskFull`] and
///   [`StoreError::TryAgain`]) and a checkpoint that cannot be read back
///   ([`StoreError::UnreadableSnapshot`]) are exceptions.
///
/// # Errors and panics
/// A panic counts as an error, on whichever thread the replica makes the call. An error of `apply`
/// or `checkpoint` fails the replica, except for a shortage and a checkpoint that cannot be read
/// back. So does a panic in a method that cannot return an error. Every other error shows as a
/// [`StoreFault`] in the status until the same call succeeds.
pub trait StateStore: Send + Sync {
    /// Applies records in LSN order. The caller leaves out void records and never splits a batch.
    /// Readers see the whole run when this returns.
    ///
    /// # Memory
    /// The records are not copied for this call. Each body is a slice of the buffer in which its
    /// block was built, received or read, which has 4 MiB on a busy primary. A clone of the record,
    /// or any slice of its body, keeps that whole buffer in memory. Copy the bytes that you keep
    /// after the call, with `record.body.to_vec()` or `Bytes::copy_from_slice(&record.body)`.
    ///
    /// # Errors
    /// Fails if the run breaks the contract (then nothing is applied), if a record cannot be
    /// decoded, or if the store's disk fails.
    fn apply(&self, run: &[Record]) -> Result<(), StoreError>;

    /// Tells the store that the replica in the locked `data_dir` is about to run on it. The log has
    /// been recovered by then, and begins at `log_start`. A store that is a copy, or is only
    /// inspected, never gets this call.
    ///
    /// # Errors
    /// The replica does not open.
    #[doc(hidden)]
    fn attach(&self, _data_dir: &Path, _log_start: Lsn) -> Result<(), StoreError> {
        Ok(())
    }

    /// Tells the store that the records after `at` were committed since its replica first reached a
    /// primary. It is called once, before the first of them is applied.
    #[doc(hidden)]
    fn end_replay(&self, _at: Lsn) {}

    /// Returns the end of the last applied record, or a later position that was passed to
    /// [`advance`](Self::advance).
    fn applied(&self) -> Lsn;

    /// Moves the applied LSN to `to`, because everything before it is committed, and the store has
    /// those records. A position at or before `applied` is ignored.
    fn advance(&self, to: Lsn);

    /// Makes everything applied so far durable and returns its LSN. A later crash falls back to
    /// this state or a newer one. Records are applied concurrently, so slow work here must not
    /// block `apply`. A replica never runs two checkpoints at once.
    ///
    /// A store for which the moment is bad may return the LSN of its previous checkpoint, and the
    /// log from there on is kept.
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
    /// Fails if the state cannot be read. The replica then takes no part either.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(None)
    }

    /// Returns the LSN from which the log must be kept, such as the position of the slowest
    /// consumer. A change feed can then start there on every replica, also after a restart or a
    /// rebuild. With the default, `None`, only `retain_bytes` of old log are kept.
    ///
    /// The replica asks when it opens and after each run of records, so this should be cheap. Derive
    /// the answer from committed records alone, even if the store [runs ahead](Self::runs_ahead).
    /// It may move back, but that does not bring recycled log back. During a replay it releases no
    /// log, so a fuzzy checkpoint may give any answer.
    ///
    /// A replica keeps at most `slot_max_bytes`, and leaves `slot_min_free_bytes` of its disk free.
    /// Beyond that it recycles the oldest log. [`Status::retention`](crate::Status::retention) warns
    /// beforehand.
    ///
    /// # Errors
    /// An error has the same effect as one of [`apply`](Self::apply).
    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        Ok(None)
    }

    /// Returns the size of the latest checkpoint in bytes, if each one writes the whole state again.
    /// The next is then due after about as much log, and the replicas take turns. The default,
    /// `None`, suits a store that writes only what has changed. This must not block.
    fn rewritten_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns whether the engine changes this store on the primary before it appends the records,
    /// as a database does that executes transactions in place. The answer never changes, and the
    /// default is `false`.
    ///
    /// - Such a store is not given its own records. It learns from [`advance`](Self::advance) how
    ///   far they are committed.
    /// - *The WAL rule.* Only committed changes may be in the state that it opens with, in a
    ///   snapshot or in a fingerprint. It keeps the others in memory, or in files that it discards
    ///   when it opens.
    /// - A checkpoint or a snapshot must not wait for a commit that is
    ///   [blocked](crate::PendingCommit::wait_unless_blocked).
    /// - When its epoch ends, it is dropped, opened again, and given the records from its checkpoint
    ///   on.
    /// - While its epoch serves, it may block `advance` for any time, as a long transaction does.
    ///   That causes no failover, so the engine has to watch for its own deadlocks.
    fn runs_ahead(&self) -> bool {
        false
    }

    /// Returns whether work of the store's own, such as a snapshot, may be holding up
    /// [`StateStore::apply`]. The primary of a group then has much longer before it steps down.
    /// A store that [runs ahead](Self::runs_ahead) has no need for that. This must not block.
    fn is_busy(&self) -> bool {
        false
    }

    /// Tells the store that its replica is closing, so that [`snapshot`](Self::snapshot) and
    /// [`verify`](Self::verify) may end with [`StoreError::Cancelled`] from now on.
    #[doc(hidden)]
    fn cancel_copies(&self) {}

    /// Returns the LSN of the latest durable checkpoint, where replay starts after a crash.
    fn checkpointed(&self) -> Lsn;

    /// Returns files that, in an empty directory, open as this store at [`Snapshot::at`]. Other
    /// replicas and the archive get the state in this way. Later records and checkpoints must not
    /// change the files while the snapshot exists.
    ///
    /// It may be the latest checkpoint or any later state, so the caller first retains the log from
    /// [`checkpointed`](Self::checkpointed) on. A transfer skips the bytes that its target has under
    /// the same name at the same offset, so keep the names from one snapshot to the next.
    ///
    /// # Errors
    /// Fails if the files cannot be written or listed.
    fn snapshot(&self) -> Result<Snapshot, StoreError>;

    /// Reads all durable data from its device and verifies its checksums. Calls `keep_going` after
    /// each chunk of at most 1 MiB, with its length in bytes. The check ends early if that returns
    /// `false`. The default checks nothing.
    ///
    /// This may be called before or during a replay, so it must accept whatever the replay will repair in a
    /// fuzzy checkpoint.
    ///
    /// # Errors
    /// Reports data that is corrupt or cannot be read. The store remains usable.
    fn verify(&self, _keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the approximate size of the state in bytes, or `None` if that is expensive to find
    /// out.
    fn approximate_bytes(&self) -> Option<u64> {
        None
    }
}
