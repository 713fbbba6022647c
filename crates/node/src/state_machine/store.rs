//! The `StateStore` of a state machine that starts from its latest snapshot: it applies commands
//! from the log, delivers their replies, and decides when the snapshot has to be written again.
//!
//! Where the machine lives and what its snapshot looks like is left to a [`MachineKind`].

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use outrigger_replica::internals::batches;
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{Lsn, Record};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use super::codec::CommandCodec;
use super::context::ReplayEnd;
use super::history::History;
use super::layout::LayoutFile;
use super::maintenance::MaintenanceTracker;
use super::replies::Replies;

/// What differs between a state machine in memory and one that the application owns.
pub trait MachineKind: Send + Sync + Sized + 'static {
    type Command;
    type Reply: Send + 'static;
    /// What changes under the same lock as the [`Progress`].
    type Value: Send + Sync + 'static;

    const CODEC: CommandCodec<Self::Command, Self::Reply>;

    /// As [`StateStore::attach`].
    fn attach(
        _: &SnapshotStore<Self>,
        _data_dir: &Path,
        _log_start: Lsn,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    /// Applies batches that are valid and new. A shortage or a slow read must leave everything
    /// unchanged, and any other error makes the store unusable.
    fn apply<'a>(
        store: &SnapshotStore<Self>,
        live: &mut RwLockWriteGuard<'_, Live<Self::Value>>,
        batches: impl Iterator<Item = &'a [Record]>,
    ) -> Result<(), StoreError>;

    /// Durably replaces the snapshot with one of the live state. Calls do not overlap.
    fn save(store: &SnapshotStore<Self>) -> Result<Saved, StoreError>;

    /// As [`StateStore::fingerprint`].
    fn fingerprint(store: &SnapshotStore<Self>) -> Result<Option<FingerprintJob>, StoreError>;

    /// As [`StateStore::retain_from`].
    fn retain_from(store: &SnapshotStore<Self>, value: &Self::Value) -> Option<Lsn>;

    /// Returns the snapshot under names that outlive its replacement; `None` if there is no intact
    /// snapshot.
    fn share(&self) -> Result<Option<Snapshot>, StoreError>;

    /// Verifies the snapshot, as [`StateStore::verify`].
    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError>;

    /// Returns whether work outside the store's calls may be holding up commands.
    fn is_busy(&self) -> bool {
        false
    }
}

pub struct Live<V> {
    pub(super) value: V,
    pub(super) progress: Progress,
}

/// What the node knows about the commands that a state contains.
#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) history: History,
    pub(super) applied: Lsn,
}

/// The numbers of a snapshot that is durable.
#[derive(Clone, Copy, Default)]
pub struct Saved {
    pub(super) at: Lsn,
    pub(super) bytes: u64,
    /// Without the files that it shares with the previous snapshot.
    pub(super) written_bytes: u64,
}

/// The error that has made a store unusable. It has no lock, so a reader can check it while a
/// command runs.
#[derive(Clone, Default)]
pub(super) struct StickyError(Arc<OnceLock<StoreError>>);

impl StickyError {
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns the first error that was set.
    pub(super) fn set(&self, error: StoreError) -> StoreError {
        self.0.get_or_init(|| error).clone()
    }
}

/// A [`StateStore`] whose checkpoints are snapshots of the whole state, so the log can be recycled,
/// and a restart replays only what is after the last one. A snapshot that cannot be read back is
/// refused with [`StoreError::UnreadableSnapshot`], and the previous one stays.
pub struct SnapshotStore<K: MachineKind> {
    pub(super) live: Arc<RwLock<Live<K::Value>>>,
    pub(super) kind: K,
    pub(super) failure: StickyError,
    layouts: LayoutFile,
    latest: Latest,
    /// Held while the snapshot is replaced.
    saving: Mutex<()>,
    replay_end: ReplayEnd,
    pub(super) maintenance: MaintenanceTracker,
    pub(super) replies: Replies<K::Reply>,
    /// The last field, so that the directory is unlocked only after the rest is dropped.
    pub(super) lock: Option<Arc<DirLock>>,
}

/// The latest snapshot. The thread that applies commands reads its numbers, so they have no lock.
#[derive(Default)]
struct Latest {
    at: AtomicU64,
    bytes: AtomicU64,
    written_bytes: AtomicU64,
    /// Whether the last check has found it corrupt.
    is_rotten: AtomicBool,
}

impl Latest {
    fn set(&self, saved: Saved) {
        self.bytes.store(saved.bytes, Ordering::Release);
        self.written_bytes.store(saved.written_bytes, Ordering::Release);
        self.at.store(saved.at.0, Ordering::Release);
    }
}

impl<K: MachineKind> SnapshotStore<K> {
    /// Creates the store of a state that is at its snapshot.
    pub(super) fn new(
        kind: K,
        value: K::Value,
        history: History,
        saved: Saved,
        layouts: LayoutFile,
    ) -> Result<Self, StoreError> {
        history.check_encoding(K::CODEC.encoding)?;
        layouts.record()?;

        let replies = Replies::new()?;
        replies.note_skipped(&history);

        let progress = Progress { history, applied: saved.at };
        let latest = Latest::default();
        latest.set(saved);

        Ok(Self {
            live: Arc::new(RwLock::new(Live { value, progress })),
            kind,
            failure: StickyError::default(),
            layouts,
            latest,
            saving: Mutex::default(),
            replay_end: ReplayEnd::default(),
            maintenance: MaintenanceTracker::default(),
            replies,
            lock: None,
        })
    }

    /// Gives the commands of a batch to `apply`, and their replies to those who wait for them.
    pub(super) fn apply_batch(
        &self,
        progress: &mut Progress,
        batch: &[Record],
        mut apply: impl FnMut(K::Command) -> Result<K::Reply, StoreError>,
    ) -> Result<(), StoreError> {
        for record in batch {
            let (head, reply) =
                progress.history.apply(&K::CODEC, record, &self.replay_end, &mut apply)?;
            self.replies.hand_out(&head, record.end, reply);
        }

        self.replies.note_skipped(&progress.history);
        if let Some(last) = batch.last() {
            progress.applied = progress.applied.max(last.end);
        }
        Ok(())
    }

    pub(super) fn were_skipped(&self, ends: &[Lsn]) -> Option<Vec<bool>> {
        let live = self.live.read();
        ends.iter().map(|end| live.progress.history.was_skipped(*end)).collect()
    }

    /// Replaces the snapshot, unless `is_current` accepts it once an earlier replacement is done.
    fn save_unless(&self, is_current: impl FnOnce() -> bool) -> Result<Lsn, StoreError> {
        self.maintenance.run(|| {
            let _saving = self.saving.lock();
            self.failure.check()?;
            if !is_current() {
                let saved = K::save(self)?;
                self.latest.set(saved);
                tracing::info!(at = %saved.at, bytes = saved.bytes, "took a snapshot of the state");
            }
            Ok(self.checkpointed())
        })
    }
}

impl<K: MachineKind> StateStore for SnapshotStore<K> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.write();
        self.failure.check()?;

        let batches = batches(run, live.progress.applied)?;
        let result = match K::apply(self, &mut live, batches) {
            Err(StoreError::BeingRead) => Err(StoreError::BeingRead),
            Err(error) if error.shortage().is_none() => Err(self.failure.set(error)),
            result => result,
        };

        // Otherwise a backlog of commands would keep readers and snapshots waiting until its end.
        RwLockWriteGuard::unlock_fair(live);
        result
    }

    fn attach(&self, data_dir: &Path, log_start: Lsn) -> Result<(), StoreError> {
        K::attach(self, data_dir, log_start).map_err(|error| self.failure.set(error))?;

        let bytes = self.latest.bytes.load(Ordering::Acquire);
        if bytes > 0 {
            tracing::info!(at = %self.checkpointed(), bytes, "restored the state from a snapshot");
        }
        Ok(())
    }

    fn end_replay(&self, at: Lsn) {
        self.replay_end.set(at);
    }

    fn applied(&self) -> Lsn {
        self.live.read().progress.applied
    }

    fn advance(&self, to: Lsn) {
        let progress = &mut self.live.write().progress;
        progress.applied = progress.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.save_unless(|| self.applied() == self.checkpointed())
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.failure.check()?;
        if let Some(snapshot) = self.kind.share()? {
            return Ok(self.layouts.add_to(snapshot));
        }

        // The live state is sound, whatever has happened to its snapshot.
        self.save_unless(|| false)?;
        let snapshot = self.kind.share()?;
        snapshot.map(|snapshot| self.layouts.add_to(snapshot)).ok_or_else(|| {
            StoreError::other("a snapshot was lost or corrupt as soon as it was written")
        })
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        K::fingerprint(self)
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        // The corruption was reported, and no other replica has been able to replace this one. The
        // live state is sound, and others can be rebuilt from it only once its snapshot is too.
        if self.latest.is_rotten.load(Ordering::Acquire) {
            self.save_unless(|| false)?;
        }

        let verified = self.kind.verify(keep_going);
        let is_rotten = matches!(verified, Err(StoreError::Corrupt { .. }));
        self.latest.is_rotten.store(is_rotten, Ordering::Release);
        verified
    }

    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        let mut live = self.live.write();
        self.failure.check()?;

        let from = K::retain_from(self, &live.value);
        live.progress.history.retained_from = from;
        Ok(from)
    }

    fn rewritten_bytes(&self) -> Option<u64> {
        Some(self.latest.written_bytes.load(Ordering::Acquire))
    }

    fn approximate_bytes(&self) -> Option<u64> {
        Some(self.latest.bytes.load(Ordering::Acquire))
    }

    fn is_busy(&self) -> bool {
        self.maintenance.is_running() || self.kind.is_busy()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.latest.at.load(Ordering::Acquire))
    }
}
