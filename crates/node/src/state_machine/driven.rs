//! The adapter between the log and the store of any kind of state machine.
//!
//! It reassembles the commands that were logged in [parts](crate::parts), so that a store sees only
//! whole commands, and never has its applied LSN inside one.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use outrigger_replica::internals::StoreHooks;
use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;

use super::context::ReplayEnd;
use super::maintenance::MaintenanceTracker;
use super::skips::{CommandFilter, Describe};
use crate::parts::{Logged, Reassembly, WholeLsn};

/// A store that takes the log as it is, with its large records in parts. A replica, a rebuild and a
/// restore each need one.
pub trait DrivenStore: StateStore + StoreHooks {}

impl<S: StateStore + StoreHooks> DrivenStore for S {}

pub(super) struct CommandStore {
    store: Arc<dyn StateStore>,
    parts: Reassembly,
    /// Where large commands are joined. It is kept while they follow each other, because touching
    /// new memory takes longer than the copy.
    joined: Mutex<BytesMut>,
    large_command: MaintenanceTracker,
    filter: Arc<CommandFilter>,
    describe: Describe,
    replay_end: ReplayEnd,
}

impl CommandStore {
    pub(super) fn new(
        store: Arc<dyn StateStore>,
        whole: WholeLsn,
        filter: Arc<CommandFilter>,
        describe: Describe,
    ) -> Self {
        Self {
            parts: Reassembly::new(&*store, whole),
            store,
            joined: Mutex::default(),
            large_command: MaintenanceTracker::default(),
            filter,
            describe,
            replay_end: ReplayEnd::default(),
        }
    }

    fn apply_whole(&self, records: &[Record]) -> Result<(), StoreError> {
        self.filter.apply(records, self.describe, &self.replay_end, |records| {
            if records.is_empty() { Ok(()) } else { self.store.apply(records) }
        })
    }

    fn apply_joined(&self, complete: Vec<Logged>) -> Result<(), StoreError> {
        let mut joined = self.joined.lock();
        joined.reserve(complete.iter().map(Logged::bytes_in_parts).sum());
        let records: Vec<_> = complete.into_iter().map(|it| it.join_in(&mut joined)).collect();
        drop(joined);

        self.apply_whole(&records)
    }
}

impl StateStore for CommandStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        if self.parts.can_bypass(run) {
            *self.joined.lock() = BytesMut::new();
            return self.apply_whole(run);
        }

        self.parts.apply(&*self.store, run, |complete| {
            // Replicas can differ by more than `takeover` in how long a large command takes them. A
            // primary that is merely the slowest must not be considered hung.
            if complete.iter().any(|logged| matches!(logged, Logged::InParts { .. })) {
                self.large_command.run(|| self.apply_joined(complete))
            } else {
                self.apply_joined(complete)
            }
        })
    }

    fn attach(&self, data_dir: &Path, log_start: Lsn) -> Result<(), StoreError> {
        self.store.attach(data_dir, log_start)
    }

    fn end_replay(&self, at: Lsn) {
        self.replay_end.set(at);
        self.store.end_replay(at);
    }

    fn applied(&self) -> Lsn {
        self.store.applied().max(self.parts.position())
    }

    fn advance(&self, to: Lsn) {
        self.parts.advance(&*self.store, to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.store.checkpoint()
    }

    fn checkpointed(&self) -> Lsn {
        self.store.checkpointed()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.store.snapshot()
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        self.store.fingerprint()
    }

    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        self.store.retain_from()
    }

    fn is_busy(&self) -> bool {
        self.large_command.is_running() || self.store.is_busy()
    }

    fn cancel_copies(&self) {
        self.store.cancel_copies();
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.store.verify(keep_going)
    }

    fn rewritten_bytes(&self) -> Option<u64> {
        self.store.rewritten_bytes()
    }

    fn approximate_bytes(&self) -> Option<u64> {
        self.store.approximate_bytes()
    }
}

/// A state machine never runs ahead, so its replica has no reason to close or to reopen it.
impl StoreHooks for CommandStore {
    fn try_close(&self) -> bool {
        true
    }

    fn reopen(&self) -> Result<(), StoreError> {
        Err(StoreError::Unsupported { what: "be reopened" })
    }

    fn on_epoch_applied(&self, start: Lsn) {
        self.parts.on_epoch_applied(&*self.store, start);
    }
}

impl fmt::Debug for CommandStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandStore").field("at", &self.parts.position()).finish_non_exhaustive()
    }
}
