//! The conformance suite detects faults: for each of its checks there is a store that breaks just
//! that rule.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use outrigger_replica::conformance::{self, Harness};
use outrigger_replica::{
    FileSource, FingerprintJob, PairStore, Snapshot, StateStore, StoreError, StoreFile,
};
use outrigger_wal::{Lsn, Record, RecordFlag};

/// Faults of a store, each with the check that must detect it.
const FAULTS: &[(Fault, &str)] = &[
    (Fault::SwapsNeighbours, "later_records_win_over_earlier_ones"),
    (Fault::ShowsHalfABatch, "readers_see_whole_batches_and_never_go_back"),
    (Fault::AppliesAgain, "what_is_applied_is_not_applied_again"),
    (Fault::TakesAnyRun, "a_run_that_breaks_the_contract_is_refused_whole"),
    (Fault::IgnoresAdvance, "advancing_moves_the_applied_lsn_and_nothing_else"),
    (Fault::CountsRuns, "stores_fed_alike_are_equal_however_the_log_is_cut"),
    (Fault::CapturesLate, "a_fingerprint_is_of_the_state_that_was_captured"),
    (Fault::HashesItsCheckpoint, "a_fingerprint_is_of_the_state_that_was_captured"),
    (Fault::HashesNothing, "a_fingerprint_is_of_the_state_that_was_captured"),
    (Fault::KeepsWhatWasNotDurable, "a_crash_falls_back_to_exactly_the_checkpoint"),
    (Fault::LosesTheCheckpoint, "a_crash_falls_back_to_exactly_the_checkpoint"),
    (Fault::LosesTheCheckpoint, "a_checkpoint_beside_applying_is_exactly_a_prefix"),
    (Fault::LosesTheCheckpoint, "a_clean_reopening_finds_the_checkpoint"),
    (Fault::OmitsAFile, "a_snapshot_opens_elsewhere_as_the_state_at_its_lsn"),
    (Fault::OffersAnOldSnapshot, "a_snapshot_opens_elsewhere_as_the_state_at_its_lsn"),
    (Fault::OffersLiveFiles, "a_snapshot_is_unmoved_by_later_records_and_checkpoints"),
    (Fault::OmitsAFile, "a_snapshot_beside_applying_is_a_prefix"),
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
    CapturesLate,
    HashesItsCheckpoint,
    HashesNothing,
    KeepsWhatWasNotDurable,
    LosesTheCheckpoint,
    OmitsAFile,
    OffersAnOldSnapshot,
    OffersLiveFiles,
    /// This is no fault.
    HasNoFingerprint,
    /// Nor is this: it keeps what was not durable, and says so.
    IsFuzzy,
}

struct BrokenStore {
    fault: Fault,
    inner: Arc<PairStore>,
    dir: PathBuf,
    /// Always one record behind.
    lagging: PairStore,
    runs: AtomicU64,
}

impl BrokenStore {
    /// Returns the run as this store applies it.
    fn garble(&self, run: &[Record]) -> Vec<Record> {
        let mut run = run.to_vec();
        match self.fault {
            Fault::SwapsNeighbours => {
                for [first, second] in run.as_chunks_mut().0 {
                    std::mem::swap(&mut first.body, &mut second.body);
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

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let inner = Arc::clone(&self.inner);
        Ok(match self.fault {
            Fault::HasNoFingerprint => None,
            Fault::HashesNothing => Some(FingerprintJob::new(|_| Ok(()))),
            Fault::CapturesLate => {
                Some(FingerprintJob::new(move |hasher| hasher.add(hash(&inner)?.to_le_bytes())))
            }
            Fault::HashesItsCheckpoint => {
                let value = hash(&inner)? ^ inner.checkpointed().0;
                Some(FingerprintJob::new(move |hasher| hasher.add(value.to_le_bytes())))
            }
            _ => inner.fingerprint()?,
        })
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let at = self.checkpointed();
        match self.fault {
            Fault::OmitsAFile => Ok(Snapshot::new(at, Vec::new(), ())),
            Fault::OffersAnOldSnapshot => PairStore::default().snapshot(),
            Fault::OffersLiveFiles => {
                let files =
                    std::fs::read_dir(&self.dir).unwrap().flatten().map(|entry| StoreFile {
                        name: entry.file_name().into_string().unwrap(),
                        source: FileSource::OnDisk { path: entry.path(), hash: None },
                    });
                Ok(Snapshot::new(at, files.collect(), ()))
            }
            _ => self.inner.snapshot(),
        }
    }
}

fn hash(store: &PairStore) -> Result<u64, StoreError> {
    store.fingerprint()?.unwrap().run()
}

impl Harness for Fault {
    type Store = BrokenStore;

    fn open(&self, dir: &Path) -> Result<BrokenStore, StoreError> {
        let inner = match self {
            Self::LosesTheCheckpoint => PairStore::default(),
            _ => PairStore::open(dir)?,
        };
        Ok(BrokenStore {
            fault: *self,
            inner: Arc::new(inner),
            dir: dir.to_owned(),
            lagging: PairStore::default(),
            runs: AtomicU64::new(0),
        })
    }

    fn crash(&self, store: BrokenStore, dir: &Path) -> Result<BrokenStore, StoreError> {
        let at = store.checkpointed();
        if !matches!(self, Self::KeepsWhatWasNotDurable | Self::IsFuzzy) || at == Lsn::ZERO {
            return self.reopen(store, dir);
        }

        // The latest pairs, under the LSN of the checkpoint.
        let found = PairStore::default();
        for (lsn, (key, value)) in (0..).zip(store.inner.pairs()) {
            let body = PairStore::record(key, value);
            found.apply(&[Record {
                lsn: Lsn(lsn),
                end: Lsn(lsn + 1),
                flag: RecordFlag::Record,
                body,
            }])?;
        }
        found.advance(at);
        found.checkpoint()?;
        Ok(BrokenStore { inner: Arc::new(found), ..store })
    }

    fn record(&self, key: u64, value: u64) -> Bytes {
        PairStore::record(key.to_be_bytes(), value.to_be_bytes())
    }

    fn is_fuzzy(&self) -> bool {
        *self == Self::IsFuzzy
    }

    fn observe(&self, store: &BrokenStore) -> Result<u64, StoreError> {
        hash(if *self == Self::ShowsHalfABatch { &store.lagging } else { &store.inner })
    }
}

#[test]
fn every_check_finds_a_store_that_breaks_its_promise() {
    let checks = conformance::checks();
    for (fault, name) in FAULTS {
        let check = checks.iter().find(|check| check.name() == *name).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        assert!(check.run(fault, scratch.path()).is_err(), "{name} misses a store that {fault:?}");
    }

    let covered: BTreeSet<_> = FAULTS.iter().map(|(_, name)| *name).collect();
    let all: BTreeSet<_> = checks.iter().map(|check| check.name()).collect();
    assert_eq!(covered, all, "each check needs a store that it must reject");
}

#[test]
fn the_store_of_pairs_conforms_also_without_a_fingerprint_or_with_fuzzy_checkpoints() {
    for harness in [Fault::None, Fault::HasNoFingerprint, Fault::IsFuzzy] {
        let scratch = tempfile::tempdir().unwrap();
        let report = conformance::run(&harness, scratch.path());
        assert!(report.is_conformant(), "{harness:?}: {report}");
    }
}
