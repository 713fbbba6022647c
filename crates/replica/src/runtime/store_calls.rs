//! Error handling for calls into the store, shared by all threads.
//!
//! A panic is treated as an error. An error either fails the replica, or appears in the replica's
//! status until the same call succeeds.
//!
//! An error from `apply` or `checkpoint` fails the replica, because the state or its files may be
//! partly updated. There are two exceptions:
//! - The disk is full, or the operating system lacks something else for the moment. The call has
//!   changed nothing, so it is repeated.
//! - A new checkpoint cannot be read back. Every replica has the same state and would fail in the
//!   same way, which would stop the whole shard although no data is lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use outrigger_wal::Lsn;
use parking_lot::{Mutex, MutexGuard};

use super::Replica;
use super::driver::Shared;
use crate::core::FailureCause;
use crate::store::{Snapshot, StateStore, StoreCall, StoreError, StoreFaults};

#[doc(hidden)]
impl Replica {
    /// Writes a checkpoint of this replica's `store` on the calling thread, after any other one
    /// that is being written.
    ///
    /// # Errors
    /// Those of [`StateStore::checkpoint`], with the [usual effect](StateStore#errors-and-panics).
    pub fn checkpoint(&self, store: &dyn StateStore) -> Result<(), StoreError> {
        let at = self.store_calls().checkpoint(store)?;
        self.shared.on_requested_checkpoint(at);
        Ok(())
    }

    /// Takes a snapshot of this replica's `store` on the calling thread.
    ///
    /// # Errors
    /// Those of [`StateStore::snapshot`], with the [usual effect](StateStore#errors-and-panics). A
    /// file that is missing or has an invalid name counts as one.
    pub fn snapshot(&self, store: &dyn StateStore) -> Result<Snapshot, StoreError> {
        self.store_calls().call(StoreCall::Snapshot, || {
            let snapshot = store.snapshot()?;
            snapshot.check()?;
            Ok(snapshot)
        })
    }

    /// Verifies this replica's `store` on the calling thread.
    ///
    /// # Errors
    /// Those of [`StateStore::verify`], with the [usual effect](StateStore#errors-and-panics).
    pub fn verify(
        &self,
        store: &dyn StateStore,
        keep_going: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StoreError> {
        let calls = self.store_calls();
        let mut is_complete = true;
        let mut go_on = |bytes| {
            let is_needed = !calls.faults.lock().is_corruption_reported();
            is_complete &= is_needed && keep_going(bytes);
            is_complete
        };
        let result = StoreError::catch(|| store.verify(&mut go_on));

        match &result {
            Ok(()) if is_complete => calls.on_success(StoreCall::Verify),
            // A check that was cut short has not shown that the files are sound.
            Ok(()) => {}
            Err(error) => calls.on_error(StoreCall::Verify, error),
        }
        result
    }

    /// Records a corruption that a user of the store has found, as if [`StateStore::verify`] had
    /// returned it. It shows until the replica is closed, because `verify` may be unable to find it.
    ///
    /// A mirror with a corrupt store stops following a sound primary, and reports that it needs a
    /// base backup. A primary with one supplies a base backup only to an empty replica.
    pub fn report_store_corruption(&self, reason: String) {
        self.store_calls().report_corruption(reason);
    }

    /// Runs `work`, which uses this replica's store. If it panics, the replica fails, and the result
    /// is `None`. Wrap the whole body of a thread in this, so that it cannot vanish unnoticed.
    pub fn fail_on_panic<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        self.store_calls().fail_on_panic(work)
    }

    /// Returns the number of the wait, if records wait for [a slow read](StoreError::BeingRead). They
    /// get their turn only if new reads wait too, until that number changes.
    #[must_use]
    pub fn wait_for_read(&self) -> Option<u64> {
        let edges = self.store_calls().read_wait_edges.load(Ordering::Relaxed);
        (edges % 2 == 1).then_some(edges / 2)
    }

    fn store_calls(&self) -> &StoreCalls {
        &self.shared.applier.calls
    }
}

/// What all callers of one store share.
#[derive(Default)]
pub(super) struct StoreCalls {
    shared: Arc<OnceLock<Weak<Shared>>>,
    /// Locked during a checkpoint. It keeps a fatal error, because a sync that is repeated after a
    /// failure may succeed without having written anything.
    checkpoint_failure: Mutex<Option<StoreError>>,
    faults: Mutex<StoreFaults>,
    /// How often a wait for a slow read has begun or ended.
    pub(super) read_wait_edges: AtomicU64,
}

impl StoreCalls {
    pub(super) fn new(shared: Arc<OnceLock<Weak<Shared>>>) -> Self {
        Self { shared, ..Self::default() }
    }

    /// Returns the replica, unless its last handle is gone.
    pub(super) fn shared(&self) -> Option<Arc<Shared>> {
        self.shared.get()?.upgrade()
    }

    pub(super) fn checkpoint(&self, store: &dyn StateStore) -> Result<Lsn, StoreError> {
        let mut failure = self.checkpoint_failure.lock();
        if let Some(error) = &*failure {
            return Err(error.clone());
        }

        let result = self.call(StoreCall::Checkpoint, || {
            store.checkpoint()?;
            Ok(store.checkpointed())
        });
        *failure = result.clone().err().filter(|error| is_fatal(StoreCall::Checkpoint, error));
        result
    }

    pub(super) fn call<T>(
        &self,
        call: StoreCall,
        work: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let result = StoreError::catch(work);
        match &result {
            Ok(_) => self.on_success(call),
            Err(error) => self.on_error(call, error),
        }
        result
    }

    pub(super) fn fail_on_panic<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let result = StoreError::catch(|| Ok(work()));
        result.inspect_err(|error| self.fail(error, error.to_string())).ok()
    }

    pub(super) fn report_corruption(&self, reason: String) {
        let mut faults = self.faults.lock();
        if let Some(fault) = faults.report_corruption(reason) {
            tracing::error!("{fault}");
        }
        self.publish(faults);
    }

    pub(super) fn on_success(&self, call: StoreCall) {
        let mut faults = self.faults.lock();
        if faults.record_success(call) {
            tracing::info!("the store can {call} again");
            self.publish(faults);
        }
    }

    pub(super) fn on_error(&self, call: StoreCall, error: &StoreError) {
        if is_fatal(call, error) {
            return self.fail(error, format!("the store cannot {call}: {error}"));
        }
        if matches!(error, StoreError::Cancelled | StoreError::Reopening) {
            return;
        }

        let mut faults = self.faults.lock();
        if let Some(fault) = faults.insert(call, error) {
            tracing::error!("{fault}");
        }
        self.publish(faults);
    }

    pub(super) fn fail(&self, error: &StoreError, message: String) {
        let cause = match error {
            StoreError::Corrupt { .. } => FailureCause::CorruptStore,
            StoreError::Command { lsn, .. } => FailureCause::Command { lsn: *lsn },
            _ => FailureCause::Other,
        };
        let Some(shared) = self.shared() else { return };

        // ORDER: whoever closes the failed replica reads this from its status, and marks the store.
        // Otherwise it could pass for a sound one after a restart (S13).
        if let StoreError::Corrupt { place, what } = error {
            let mut faults = self.faults.lock();
            faults.report_corruption(format!("{place}: {what}"));
            shared.set_store_fault(faults.worst().cloned());
        }
        shared.fail(cause, message);
    }

    fn publish(&self, faults: MutexGuard<'_, StoreFaults>) {
        let Some(shared) = self.shared() else { return };
        shared.set_store_fault(faults.worst().cloned());

        // The core is stepped without the lock, because it calls the embedder's listeners.
        drop(faults);
        shared.drive();
    }
}

const fn is_fatal(call: StoreCall, error: &StoreError) -> bool {
    match call {
        StoreCall::Apply => !error.is_temporary(),
        StoreCall::Checkpoint => {
            error.shortage().is_none() && !matches!(error, StoreError::UnreadableSnapshot { .. })
        }
        StoreCall::Snapshot | StoreCall::Verify | StoreCall::Fingerprint => false,
    }
}
