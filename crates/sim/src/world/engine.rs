//! An engine that runs ahead on the primary, behind the adapter that a node puts around it.
//!
//! Its state is the digest of each record. It executes a client's write when that is appended, and
//! treats it as committed when it is advanced past it. The rows of the same replica only ever get
//! committed records, so the two must agree.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_node::internals::EngineStore;
use outrigger_replica::internals::{Input, StoreHooks};
use outrigger_replica::{Snapshot, StateStore, StoreError};
use outrigger_wal::{Epoch, Lsn, Record, RecordFlag};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::{ControlPlane, World};

impl<C: ControlPlane> World<C> {
    /// Lets a primary step down. An engine first makes a change that it never logs.
    pub(super) fn abandon_random_epoch(&mut self) {
        let node = self.random_data_node();
        let Some(core) = self.core(node).filter(|_| !self.is_paused(node)) else { return };
        let Some(epoch) = core.serving_epoch() else { return };

        if let Some(engine) = &self.nodes[node].store.engine
            && let Err(violation) = engine.execute(epoch, core.appender().end(), &[b"unlogged"])
        {
            return self.record_violation(violation);
        }

        self.stats.abandoned_epochs += 1;
        self.deliver(node, Input::AbandonEpoch(epoch));
    }
}

pub(super) struct SimulatedEngine {
    store: Arc<EngineStore<Digests>>,
    saved: Arc<Mutex<State>>,
    live: Arc<Mutex<State>>,
    /// The epoch of its latest transaction.
    epoch: Cell<Option<Epoch>>,
    /// Whether it takes no more calls, because it is about to be reopened.
    pub(super) is_retired: bool,
}

#[derive(Clone, Default)]
struct State {
    /// The digest of each record, with an LSN within its batch.
    records: Vec<(Lsn, u64)>,
    applied: Lsn,
}

impl State {
    fn committed(&self) -> impl Iterator<Item = (Lsn, u64)> {
        self.records.iter().copied().filter(|(lsn, _)| *lsn < self.applied)
    }
}

impl SimulatedEngine {
    pub(super) fn new() -> Result<Self, StoreError> {
        Self::open(State::default())
    }

    fn open(checkpoint: State) -> Result<Self, StoreError> {
        let saved = Arc::new(Mutex::new(checkpoint));
        let live = Arc::default();
        let digests = Digests { saved: Arc::clone(&saved), live: Arc::clone(&live) };
        let store = EngineStore::open(move || {
            digests.live.lock().clone_from(&digests.saved.lock());
            Ok(digests.clone())
        })?;
        Ok(Self { store: Arc::new(store), saved, live, epoch: Cell::new(None), is_retired: false })
    }

    pub(super) fn after_crash(&self) -> Result<Self, StoreError> {
        Self::open(self.saved.lock().clone())
    }

    /// Executes a batch that a primary has appended at `start`.
    pub(super) fn execute(&self, epoch: Epoch, start: Lsn, batch: &[&[u8]]) -> Result<(), String> {
        let store = self.store.for_primary(epoch, || Some(epoch));
        let store = store.ok_or("a primary serves with the store of an earlier epoch")?;
        self.epoch.set(Some(epoch));
        store.live.lock().records.extend(batch.iter().map(|body| (start, xxh3_64(body))));
        Ok(())
    }

    /// Applies a run, and checks the result against the digests of all committed records.
    pub(super) fn apply(
        &self,
        run: &[Record],
        to: Lsn,
        committed: &BTreeMap<Lsn, u64>,
    ) -> Result<(), String> {
        // An engine appends no batches.
        let alone = |record: &Record| Record { flag: RecordFlag::Record, ..record.clone() };
        let run: Vec<_> = run.iter().map(alone).collect();
        self.store.apply(&run).map_err(|error| error.to_string())?;
        self.store.advance(to);

        if self.live.lock().committed().map(|(_, digest)| digest).eq(committed.values().copied()) {
            return Ok(());
        }
        Err(format!("a store that runs ahead differs from the committed log before {to}"))
    }

    pub(super) fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.store.checkpoint()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.store.is_busy()
    }

    /// Tries to close the store while a read from its epoch is still running.
    pub(super) fn close_beside_reader(&mut self) -> Result<(), String> {
        let Some(_reader) = self.store.for_reader(|| self.epoch.get()) else { return Ok(()) };
        self.is_retired = true;
        if self.store.try_close() {
            return Err("a store is closed beneath its reader".to_owned());
        }
        Ok(())
    }

    pub(super) fn close(&mut self) -> Result<(), String> {
        self.is_retired = true;
        if self.store.try_close() { Ok(()) } else { Err("the store is still in use".to_owned()) }
    }

    /// Returns whether changes were discarded that were not committed.
    pub(super) fn reopen(&mut self) -> Result<bool, StoreError> {
        self.is_retired = false;
        let state = self.live.lock().clone();
        self.store.reopen()?;
        Ok(state.committed().count() < state.records.len())
    }
}

#[derive(Clone)]
struct Digests {
    saved: Arc<Mutex<State>>,
    live: Arc<Mutex<State>>,
}

impl StateStore for Digests {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        for record in run {
            live.records.push((record.lsn, xxh3_64(&record.body)));
            live.applied = record.end;
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.live.lock().applied
    }

    fn advance(&self, to: Lsn) {
        self.live.lock().applied = to;
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let live = self.live.lock();
        *self.saved.lock() = State { records: live.committed().collect(), applied: live.applied };
        Ok(live.applied)
    }

    fn checkpointed(&self) -> Lsn {
        self.saved.lock().applied
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        Err(StoreError::Unsupported { what: "give files, because a rebuild copies its checkpoint" })
    }
}
