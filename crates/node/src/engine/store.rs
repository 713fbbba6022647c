//! The adapter between a replica and an engine's store.
//!
//! The adapter reassembles large records. If the store runs ahead of the commit LSN, the adapter
//! also skips the records that the store itself produced on the primary, and reopens the store when
//! the epoch ends. The adapter does no I/O of its own, so the simulator can run it.

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use outrigger_replica::internals::StoreHooks;
use outrigger_replica::{FingerprintJob, PendingCommit, Replica, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{Epoch, Lsn, LsnRange, Record};
use parking_lot::Mutex;

use crate::parts::{self, PART_BYTES, Reassembly, WholeLsn};
use crate::state_machine::{Replies, Seen};

type Open<S> = Box<dyn Fn() -> Result<S, StoreError> + Send + Sync>;

/// Drives an engine's store from the log.
pub struct EngineStore<S> {
    open: Open<S>,
    runs_ahead: bool,
    slot: Mutex<Slot<S>>,
    /// The last known positions, for the time in which no store is open.
    applied: AtomicU64,
    checkpointed: AtomicU64,
    pub(super) replies: Replies<()>,
    /// The last field, so that the directory is unlocked only after the rest is dropped.
    pub(super) lock: Option<Arc<DirLock>>,
}

enum Slot<S> {
    Open(Arc<Instance<S>>),
    /// Its epoch has ended, and it gets no new users.
    Retired(Arc<Instance<S>>),
    Empty,
}

/// An engine's store, from when it is opened until it is dropped.
struct Instance<S> {
    store: S,
    parts: Reassembly,
    /// How far its predecessor had come. Before that LSN its state is old, and may be fuzzy.
    replay_end: Lsn,
    /// The epoch in which it runs ahead. All records from then on are its own.
    ahead_in: OnceLock<Epoch>,
    /// Locked during an append, so that the parts of two records do not mix.
    appending: Mutex<()>,
    #[cfg(feature = "conformance")]
    begun_appends: AtomicU64,
    appended: AtomicU64,
    is_retired: AtomicBool,
}

/// An engine's store, borrowed by
/// [`PrimaryGuard::store`](crate::PrimaryGuard::store).
///
/// The node cannot reopen or replace the store while this exists, so keep it for one transaction at
/// most.
pub struct StoreRef<S> {
    instance: Arc<Instance<S>>,
    /// A rebuild waits for the users of this one.
    _owner: Arc<EngineStore<S>>,
}

impl<S: StateStore> EngineStore<S> {
    /// Opens a store with `open`, and keeps that function to reopen it.
    ///
    /// # Errors
    /// Those of `open`.
    pub fn open(
        open: impl Fn() -> Result<S, StoreError> + Send + Sync + 'static,
    ) -> Result<Self, StoreError> {
        let store = open()?;
        let replies = Replies::new()?;
        Ok(Self {
            open: Box::new(open),
            runs_ahead: store.runs_ahead(),
            applied: store.applied().0.into(),
            checkpointed: store.checkpointed().0.into(),
            slot: Mutex::new(Slot::Open(Instance::new(store, Lsn::ZERO, &replies.whole))),
            replies,
            lock: None,
        })
    }

    /// Returns the store for transactions, if `serving_epoch` is still `epoch`.
    pub fn for_primary(
        self: &Arc<Self>,
        epoch: Epoch,
        serving_epoch: impl FnOnce() -> Option<Epoch>,
    ) -> Option<StoreRef<S>> {
        // ORDER: the epoch is checked while the instance is held. Otherwise its successor could be
        // marked, and would skip the records of the next primary.
        let instance = self.instance()?;
        if serving_epoch() != Some(epoch) {
            return None;
        }

        if self.runs_ahead && *instance.ahead_in.get_or_init(|| epoch) != epoch {
            return None;
        }
        Some(StoreRef { instance, _owner: Arc::clone(self) })
    }

    /// Returns the store for a read, unless it has yet to be reopened or to finish its replay.
    pub fn for_reader(
        self: &Arc<Self>,
        serving_epoch: impl FnOnce() -> Option<Epoch>,
    ) -> Option<StoreRef<S>> {
        let instance = self.instance()?;
        let is_outdated = instance.ahead_in.get().is_some_and(|it| serving_epoch() != Some(*it));
        if is_outdated || instance.position() < instance.replay_end {
            return None;
        }
        Some(StoreRef { instance, _owner: Arc::clone(self) })
    }

    fn instance(&self) -> Option<Arc<Instance<S>>> {
        match &*self.slot.lock() {
            Slot::Open(instance) => Some(Arc::clone(instance)),
            Slot::Retired(_) | Slot::Empty => None,
        }
    }
}

impl<S: StateStore> StoreHooks for EngineStore<S> {
    fn try_close(&self) -> bool {
        let mut slot = self.slot.lock();
        let (Slot::Open(instance) | Slot::Retired(instance)) =
            std::mem::replace(&mut *slot, Slot::Empty)
        else {
            return true;
        };

        instance.is_retired.store(true, Ordering::Release);
        match Arc::try_unwrap(instance) {
            Ok(instance) => {
                // Closing a database may take long.
                drop(slot);
                drop(instance);
                true
            }
            Err(instance) => {
                *slot = Slot::Retired(instance);
                false
            }
        }
    }

    fn reopen(&self) -> Result<(), StoreError> {
        debug_assert!(matches!(*self.slot.lock(), Slot::Empty), "the store is still open");

        let committed = Lsn(self.applied.load(Ordering::Acquire));
        let store = (self.open)()?;
        let opened_at = store.applied().max(store.checkpointed());
        if opened_at > committed {
            return Err(StoreError::Corrupt {
                place: "the store".to_owned(),
                what: format!(
                    "it opens at LSN {opened_at}, but its epoch has committed only up to \
                     {committed}, so it breaks the WAL rule"
                ),
            });
        }

        self.applied.store(store.applied().0, Ordering::Release);
        *self.slot.lock() = Slot::Open(Instance::new(store, committed, &self.replies.whole));
        Ok(())
    }

    fn on_epoch_applied(&self, start: Lsn) {
        if let Some(instance) = self.instance() {
            instance.parts.on_epoch_applied(&instance.store, start);
        }
    }
}

impl<S: StateStore + 'static> StateStore for EngineStore<S> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let instance = self.instance().ok_or(StoreError::Reopening)?;
        let store = &instance.store;

        instance.parts.apply(store, run, |complete| {
            let is_own = instance.ahead_in.get().is_some();
            if is_own {
                return Ok(());
            }

            let applied = store.applied();
            let records = complete.into_iter().map(Record::from);
            let records: Vec<_> = records.filter(|record| record.end > applied).collect();
            if records.is_empty() { Ok(()) } else { store.apply(&records) }
        })?;

        self.applied.store(instance.position().0, Ordering::Release);
        Ok(())
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn advance(&self, to: Lsn) {
        if let Some(instance) = self.instance() {
            instance.parts.advance(&instance.store, to);
            self.applied.store(instance.position().0, Ordering::Release);
        }
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        match self.instance() {
            Some(instance) => instance.store.checkpoint(),
            None => Ok(self.checkpointed()),
        }
    }

    fn checkpointed(&self) -> Lsn {
        let Some(instance) = self.instance() else {
            return Lsn(self.checkpointed.load(Ordering::Acquire));
        };

        let checkpointed = instance.store.checkpointed();
        self.checkpointed.store(checkpointed.0, Ordering::Release);
        checkpointed
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        // Only this instance knows that it must leave the files alone.
        let instance = self.instance().ok_or(StoreError::Reopening)?;
        Ok(instance.store.snapshot()?.revocable(move || instance.is_retired()))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let Some(instance) = self.instance() else { return Ok(None) };
        let position = instance.position();
        if position < instance.replay_end || position != instance.store.applied() {
            return Ok(None);
        }
        let Some(job) = instance.store.fingerprint()? else { return Ok(None) };

        Ok(Some(FingerprintJob::new(move |fingerprint| {
            let is_cancelled = || instance.is_retired() || fingerprint.check_cancelled().is_err();
            let hash = job.run_until(&is_cancelled)?;
            fingerprint.add(hash.to_le_bytes())
        })))
    }

    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        self.instance().ok_or(StoreError::Reopening)?.store.retain_from()
    }

    fn runs_ahead(&self) -> bool {
        self.runs_ahead
    }

    fn is_busy(&self) -> bool {
        self.instance().is_some_and(|instance| instance.store.is_busy())
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        let instance = self.instance().ok_or(StoreError::Reopening)?;
        instance.store.verify(&mut |bytes| keep_going(bytes) && !instance.is_retired())?;

        // A check that was interrupted has not shown that the files are sound.
        if instance.is_retired() { Err(StoreError::Reopening) } else { Ok(()) }
    }

    fn rewritten_bytes(&self) -> Option<u64> {
        self.instance()?.store.rewritten_bytes()
    }

    fn approximate_bytes(&self) -> Option<u64> {
        self.instance()?.store.approximate_bytes()
    }
}

impl<S> fmt::Debug for EngineStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineStore").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl<S: StateStore> Instance<S> {
    fn new(store: S, replay_end: Lsn, whole: &WholeLsn) -> Arc<Self> {
        Arc::new(Self {
            parts: Reassembly::new(&store, whole.clone()),
            store,
            replay_end,
            ahead_in: OnceLock::new(),
            appending: Mutex::default(),
            #[cfg(feature = "conformance")]
            begun_appends: AtomicU64::default(),
            appended: AtomicU64::default(),
            is_retired: AtomicBool::default(),
        })
    }

    fn position(&self) -> Lsn {
        self.parts.position()
    }

    fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }
}

impl<S> StoreRef<S> {
    /// Appends a record of any size. Returns `None` if the epoch has ended.
    pub(crate) fn append_to(
        this: &Self,
        replica: &Replica,
        epoch: Epoch,
        record: &[u8],
    ) -> Option<PendingCommit> {
        #[cfg(feature = "conformance")]
        this.instance.begun_appends.fetch_add(1, Ordering::Relaxed);

        let _appending = this.instance.appending.lock();
        let pending = if record.len() <= PART_BYTES {
            replica.append_or_wait(epoch, &[record])?
        } else {
            let mut parts = parts::split(record);
            let mut whole = replica.append_or_wait(epoch, &parts.next()?)?;
            for part in parts {
                whole.extend_to(&replica.append_or_wait(epoch, &part)?);
            }
            whole
        };

        this.instance.appended.store(pending.end().0, Ordering::Release);
        Some(pending)
    }

    /// Tells a reader that has looked at the store what it may have seen.
    pub(crate) fn seen(this: &Self, replica: &Replica) -> Seen {
        let Some(epoch) = this.instance.ahead_in.get() else { return Seen::Committed };

        // A change whose append has failed is in no record, but then the epoch has ended.
        Self::last_append(this, replica, *epoch).map_or(Seen::InDoubt, Seen::Pending)
    }

    /// Returns the commit of everything that was appended so far, or `None` if `epoch` has ended.
    pub(crate) fn last_append(
        this: &Self,
        replica: &Replica,
        epoch: Epoch,
    ) -> Option<PendingCommit> {
        let end = Lsn(this.instance.appended.load(Ordering::Acquire));
        replica.pending_commit(epoch, LsnRange { start: end, end })
    }

    /// Blocks all appends until the result is dropped.
    #[cfg(feature = "conformance")]
    pub(crate) fn hold_appends(this: &Self) -> parking_lot::MutexGuard<'_, ()> {
        this.instance.appending.lock()
    }

    /// Returns how many appends have begun, including those that are blocked.
    #[cfg(feature = "conformance")]
    pub(crate) fn begun_appends(this: &Self) -> u64 {
        this.instance.begun_appends.load(Ordering::Relaxed)
    }
}

impl<S> Deref for StoreRef<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.instance.store
    }
}

impl<S> fmt::Debug for StoreRef<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreRef").finish_non_exhaustive()
    }
}
