//! Thread that computes a fingerprint of the store while records are applied.
//!
//! Only one fingerprint is computed at a time, so a replica that is still busy skips the next
//! request. An error or a panic in the computation does not fail the replica, because replication
//! does not depend on fingerprints.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use outrigger_wal::{DiskError, Lsn};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Applier;
use super::mark::Mark;
use crate::runtime::store_calls::StoreCalls;
use crate::runtime::{Fingerprint, FingerprintRound, ReplicaError};
use crate::store::{FingerprintJob, StateStore, StoreCall, StoreError};

#[derive(Default)]
pub(super) struct FingerprintThread {
    calls: Arc<StoreCalls>,
    round: watch::Sender<FingerprintRound>,
    /// A fuzzy checkpoint may have parts of any record that the log had when the store was opened.
    /// Up to there, a correct store can differ from the others.
    fuzzy_until: AtomicU64,
    /// The ends of the requests that this replica has made of its mirrors alone, and not reached yet.
    skipped: Mutex<Vec<Lsn>>,
    is_cancelled: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl FingerprintThread {
    pub(super) fn new(log_end: Lsn, calls: Arc<StoreCalls>) -> Self {
        Self { calls, fuzzy_until: log_end.0.into(), ..Self::default() }
    }

    /// What is truncated was never committed, so no checkpoint has it.
    pub(super) fn on_truncation(&self, at: Lsn) {
        self.fuzzy_until.fetch_min(at.0, Ordering::AcqRel);
    }

    pub(super) fn rounds(&self) -> watch::Receiver<FingerprintRound> {
        self.round.subscribe()
    }

    /// Acts on a mark that ends at `end`, which is the applied LSN of the store.
    pub(super) fn on_mark(&self, store: &dyn StateStore, mark: Mark, end: Lsn) {
        let latest = self.round.borrow().clone();
        let fuzzy_until = Lsn(self.fuzzy_until.load(Ordering::Acquire));
        match mark {
            // A store that was reopened comes past earlier requests again.
            Mark::Request if end <= fuzzy_until.max(latest.at) => {}
            Mark::Request if self.is_skipped(end) => {}
            Mark::Request if latest.own != Fingerprint::Running => self.begin_round(store, end),
            Mark::Result { at, fingerprint } if at == latest.at => {
                self.round.send_modify(|round| round.announced = Some(fingerprint));
            }
            _ => {}
        }
    }

    /// Cancels the job, and waits until it has released its view of the state.
    pub(super) fn stop(&self) {
        self.is_cancelled.store(true, Ordering::Release);
        if let Some(thread) = self.thread.lock().take() {
            // The thread catches the panics of its job.
            thread.join().ok();
        }
    }

    fn is_skipped(&self, end: Lsn) -> bool {
        let mut skipped = self.skipped.lock();
        let is_skipped = skipped.contains(&end);
        skipped.retain(|later| *later > end);
        is_skipped
    }

    fn begin_round(&self, store: &dyn StateStore, at: Lsn) {
        self.round.send_modify(|round| {
            round.at = at;
            round.own = Fingerprint::Running;
            round.announced = None;
        });

        let began = Instant::now();
        let outcome = match StoreError::catch(|| store.fingerprint()) {
            Ok(Some(job)) => match self.spawn(job, began) {
                Ok(()) => return,
                Err(_) => self.not_begun(&DiskError::no_thread("fingerprint").into()),
            },
            Ok(None) => {
                self.calls.on_success(StoreCall::Fingerprint);
                Fingerprint::Declined
            }
            Err(error) => self.not_begun(&error),
        };
        self.round.send_modify(|round| round.own = outcome);
    }

    fn not_begun(&self, error: &StoreError) -> Fingerprint {
        self.calls.on_error(StoreCall::Fingerprint, error);
        Fingerprint::Failed(error.to_string())
    }

    fn spawn(&self, job: FingerprintJob, began: Instant) -> std::io::Result<()> {
        let round = self.round.clone();
        let is_cancelled = Arc::clone(&self.is_cancelled);
        let calls = Arc::clone(&self.calls);
        let work = move || {
            let hash = || job.run_until(&|| is_cancelled.load(Ordering::Acquire));
            let outcome = match calls.call(StoreCall::Fingerprint, hash) {
                Ok(hash) => Fingerprint::Taken(hash),
                Err(error) => Fingerprint::Failed(error.to_string()),
            };
            round.send_modify(|round| {
                round.own = outcome;
                round.cost = began.elapsed();
            });
        };

        let thread = std::thread::Builder::new().name("fingerprint".to_owned()).spawn(work)?;
        *self.thread.lock() = Some(thread);
        Ok(())
    }
}

impl Applier {
    /// Takes no part in the round whose request `append` logs.
    pub(in crate::runtime) fn skip_round(
        &self,
        append: impl FnOnce() -> Result<Lsn, ReplicaError>,
    ) -> Result<Lsn, ReplicaError> {
        let Some(fingerprints) = self.fingerprints.upgrade() else { return append() };

        // ORDER: locked first, because the request may be applied before `append` returns.
        let mut skipped = fingerprints.skipped.lock();
        append().inspect(|end| skipped.push(*end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PairStore;

    #[test]
    fn a_store_is_not_compared_where_its_checkpoint_may_be_fuzzy() {
        let store = PairStore::default();
        let fingerprints = FingerprintThread::new(Lsn(100), Arc::default());
        fingerprints.on_mark(&store, Mark::Request, Lsn(50));
        assert_eq!(fingerprints.rounds().borrow().at, Lsn::ZERO);

        fingerprints.on_truncation(Lsn(60));
        fingerprints.on_mark(&store, Mark::Request, Lsn(70));
        assert_eq!(fingerprints.rounds().borrow().at, Lsn(70));
    }
}
