//! The conformance suite detects faults: for each of its checks there is a store that breaks just
//! that rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use outrigger_replica::conformance::{self, StoreFactory, TestStore};
use outrigger_replica::{KeyRange, Pair, PairStore, Snapshot, StateStore, StoreError, StoreFiles};
use outrigger_wal::Lsn;
use outrigger_wal::format::{Record, RecordFlag};

/// Faults of a store, each with the check that must detect it.
const FAULTS: &[(Fault, &str)] = &[
    (Fault::SwapsNeighbours, "later_records_win_over_earlier_ones"),
    (Fault::ShowsHalfABatch, "readers_see_whole_batches_and_never_go_back"),
    (Fault::AppliesAgain, "what_is_applied_is_not_applied_again"),
    (Fault::TakesAnyRun, "a_run_that_breaks_the_contract_is_refused_whole"),
    (Fault::IgnoresAdvance, "advancing_moves_the_applied_lsn_and_nothing_else"),
    (Fault::CountsRuns, "stores_fed_alike_are_equal_however_the_log_is_cut"),
    (Fault::ReadsSnapshotsLate, "a_snapshot_is_unmoved_by_what_is_applied_later"),
    (Fault::IgnoresRanges, "pairs_come_in_key_order_and_ranges_add_up"),
    (Fault::KeepsWhatWasNotDurable, "a_crash_falls_back_to_exactly_the_checkpoint"),
    (Fault::LosesTheCheckpoint, "a_crash_falls_back_to_exactly_the_checkpoint"),
    (Fault::LosesTheCheckpoint, "a_checkpoint_beside_applying_is_exactly_a_prefix"),
    (Fault::LosesTheCheckpoint, "a_clean_reopening_finds_the_checkpoint"),
    (Fault::RestoresAllButOne, "a_restored_store_equals_the_one_that_was_exported"),
    (Fault::KeepsHalfARestore, "an_interrupted_restore_leaves_nothing"),
    (Fault::ChangesExportedFiles, "exported_files_open_elsewhere_as_the_same_state"),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    SwapsNeighbours,
    ShowsHalfABatch,
    AppliesAgain,
    TakesAnyRun,
    IgnoresAdvance,
    CountsRuns,
    ReadsSnapshotsLate,
    IgnoresRanges,
    KeepsWhatWasNotDurable,
    LosesTheCheckpoint,
    RestoresAllButOne,
    KeepsHalfARestore,
    ChangesExportedFiles,
}

struct BrokenStore {
    fault: Fault,
    inner: Arc<PairStore>,
    /// Always one record behind.
    lagging: PairStore,
    runs: AtomicU64,
}

impl BrokenStore {
    fn new(fault: Fault, inner: PairStore) -> Self {
        Self {
            fault,
            inner: Arc::new(inner),
            lagging: PairStore::default(),
            runs: AtomicU64::new(0),
        }
    }

    /// Returns the run as this store applies it.
    fn garble(&self, run: &[Record]) -> Vec<Record> {
        let mut run = run.to_vec();
        match self.fault {
            Fault::SwapsNeighbours => {
                for pair in run.chunks_exact_mut(2) {
                    let (first, second) = pair.split_at_mut(1);
                    std::mem::swap(&mut first[0].body, &mut second[0].body);
                }
            }
            Fault::AppliesAgain => {
                let moved = self.inner.applied().0;
                for record in &mut run {
                    record.lsn.0 += moved;
                    record.end.0 += moved;
                }
            }
            Fault::CountsRuns => {
                let count = self.runs.fetch_add(1, Ordering::Relaxed).to_string();
                if let Some(last) = run.last_mut() {
                    last.body = PairStore::record("runs", count);
                }
            }
            _ => {}
        }

        run
    }
}

impl StateStore for BrokenStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut run = self.garble(run);
        let applied = self.inner.apply(&run);
        run.pop();
        if let Some(last) = run.last_mut() {
            last.flag = RecordFlag::Record;
        }
        if self.fault == Fault::ShowsHalfABatch {
            self.lagging.apply(&run)?;
        }

        match applied {
            Err(error) if error.is_invalid_run() && self.fault == Fault::TakesAnyRun => Ok(()),
            applied => applied,
        }
    }

    fn applied(&self) -> Lsn {
        self.inner.applied()
    }

    fn advance(&self, to: Lsn) {
        if self.fault != Fault::IgnoresAdvance {
            self.inner.advance(to);
        }
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.inner.checkpoint()
    }

    fn checkpointed(&self) -> Lsn {
        self.inner.checkpointed()
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        match self.fault {
            Fault::ShowsHalfABatch => self.lagging.snapshot(range),
            Fault::IgnoresRanges => self.inner.snapshot(&KeyRange::all()),
            Fault::ReadsSnapshotsLate => {
                let inner = Arc::clone(&self.inner);
                let range = range.clone();
                let late = std::iter::once_with(move || inner.snapshot(&range));
                Ok(Snapshot::new(self.inner.applied(), late.flatten().flatten()))
            }
            _ => self.inner.snapshot(range),
        }
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        let mut failed = Ok(());
        let mut taken: Vec<Pair> = Vec::new();
        for pair in pairs {
            match pair {
                Ok(pair) => taken.push(pair),
                Err(error) => failed = Err(error),
            }
        }

        match self.fault {
            Fault::RestoresAllButOne => drop(taken.pop()),
            Fault::KeepsHalfARestore => {}
            _ => failed.clone()?,
        }

        self.inner.restore(at, &mut taken.into_iter().map(Ok))?;
        failed
    }

    fn files(&self) -> Result<Option<StoreFiles>, StoreError> {
        let exported = StoreFiles::new(self.inner.applied(), Vec::new(), ());
        Ok((self.fault == Fault::ChangesExportedFiles).then_some(exported))
    }
}

struct BrokenFactory {
    fault: Fault,
    stores: BTreeMap<u64, Arc<BrokenStore>>,
}

impl BrokenFactory {
    fn hand_out(&mut self, id: u64, inner: PairStore) -> TestStore {
        let store = Arc::new(BrokenStore::new(self.fault, inner));
        self.stores.insert(id, Arc::clone(&store));
        TestStore { id, state: store }
    }
}

impl StoreFactory for BrokenFactory {
    fn body(&self, key: u64, value: u64) -> Bytes {
        PairStore::record(key.to_be_bytes(), value.to_be_bytes())
    }

    fn create(&mut self) -> Result<TestStore, StoreError> {
        let id = self.stores.len() as u64;
        Ok(self.hand_out(id, PairStore::default()))
    }

    fn reopen(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        self.crash(subject)
    }

    fn crash(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        let before = Arc::clone(&self.stores[&subject.id].inner);
        let found = match self.fault {
            Fault::LosesTheCheckpoint => PairStore::default(),
            Fault::KeepsWhatWasNotDurable => {
                let found = PairStore::default();
                let mut pairs = before.snapshot(&KeyRange::all())?;
                found.restore(before.checkpointed(), &mut pairs)?;
                found
            }
            _ => before.after_crash(),
        };
        Ok(self.hand_out(subject.id, found))
    }

    /// The files contain the state that the store has by now, instead of the exported one.
    fn open_files(&mut self, files: StoreFiles) -> Result<TestStore, StoreError> {
        let id = self.stores.len() as u64;
        let found = PairStore::default();
        let exporter = &self.stores[&(id - 1)].inner;
        found.restore(files.at(), &mut exporter.snapshot(&KeyRange::all())?)?;
        Ok(self.hand_out(id, found))
    }
}

#[test]
fn every_check_finds_a_store_that_breaks_its_promise() {
    let checks = conformance::checks();
    for (fault, name) in FAULTS {
        let check = checks.iter().find(|check| check.name() == *name).unwrap();
        let mut factory = BrokenFactory { fault: *fault, stores: BTreeMap::new() };
        assert!(check.run(&mut factory).is_err(), "{name} misses a store that {fault:?}");
    }

    let covered: BTreeSet<_> = FAULTS.iter().map(|(_, name)| *name).collect();
    let all: BTreeSet<_> = checks.iter().map(|check| check.name()).collect();
    assert_eq!(covered, all, "each check needs a store that it must reject");
}

#[test]
fn the_store_of_pairs_conforms() {
    let report =
        conformance::run(&mut BrokenFactory { fault: Fault::None, stores: BTreeMap::new() });
    assert!(report.is_conformant(), "{report}");
}
