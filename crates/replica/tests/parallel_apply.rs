//! Parallel application of runs: the order that each store can rely on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::ThreadId;

use bytes::Bytes;
use outrigger_replica::store::{KeyRange, Pair, Partition, Snapshot, StateStore, StoreError};
use outrigger_wal::Lsn;
use outrigger_wal::format::{Record, RecordFlag};
use parking_lot::Mutex;

/// A small random number generator with reproducible results.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Records which thread applied which record, in the order of the calls. The first byte of a record
/// is its key, and 0 is a barrier.
#[derive(Default)]
struct ApplyRecorder {
    applied_by: Mutex<Vec<(Lsn, ThreadId)>>,
    visible: Mutex<Lsn>,
    /// Number of subsets that are being applied.
    active_subsets: AtomicUsize,
}

impl ApplyRecorder {
    fn record_apply(&self, record: &Record) {
        self.applied_by.lock().push((record.lsn, std::thread::current().id()));
    }
}

impl StateStore for ApplyRecorder {
    fn partition(&self, record: &Record) -> Partition {
        match record.body[0] {
            0 => Partition::Barrier,
            key => Partition::Key(u64::from(key)),
        }
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        assert_eq!(
            self.active_subsets.load(Ordering::SeqCst),
            0,
            "a barrier is applied together with \
                                                          subsets"
        );
        run.iter().for_each(|record| self.record_apply(record));
        self.advance(run.last().unwrap().end);
        Ok(())
    }

    fn apply_subset(&self, part: &[&Record]) -> Result<(), StoreError> {
        self.active_subsets.fetch_add(1, Ordering::SeqCst);
        part.iter().for_each(|record| self.record_apply(record));
        self.active_subsets.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }

    fn applied(&self) -> Lsn {
        *self.visible.lock()
    }

    fn advance(&self, to: Lsn) {
        assert_eq!(
            self.active_subsets.load(Ordering::SeqCst),
            0,
            "records are visible before all subsets \
                                                          are applied"
        );
        let mut shown = self.visible.lock();
        assert!(to >= *shown, "readers went back");
        *shown = to;
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        Ok(Lsn::ZERO)
    }

    fn checkpointed(&self) -> Lsn {
        Lsn::ZERO
    }

    fn snapshot(&self, _: &KeyRange) -> Result<Snapshot, StoreError> {
        Err(StoreError::Unsupported { what: "be exported" })
    }

    fn restore(
        &self,
        _: Lsn,
        _: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        Err(StoreError::Unsupported { what: "be restored" })
    }
}

/// Sequences of records with keys, some too short for several threads, with barriers and batches in
/// between.
fn keyed_records(seed: u64) -> Vec<Record> {
    let mut random = Random(seed);
    let mut log = Vec::new();
    let mut push = |key: u8, flag| {
        let lsn = Lsn(4096 + log.len() as u64 * 1024);
        log.push(Record {
            lsn,
            end: Lsn(lsn.0 + 1000),
            flag,
            body: Bytes::copy_from_slice(&[key]),
        });
    };
    for _ in 0..12 {
        for _ in 0..random.below(1600) {
            push(1 + u8::try_from(random.below(40)).unwrap(), RecordFlag::Record);
        }
        if random.below(2) == 0 {
            push(0, RecordFlag::Record);
        } else {
            // A batch is a barrier, whatever its keys.
            push(1, RecordFlag::BatchContinues);
            push(2, RecordFlag::Record);
        }
    }
    log
}

#[test]
fn each_key_is_applied_in_order_and_nothing_passes_a_barrier() {
    for seed in 1..=20 {
        let log = keyed_records(seed);
        let store = ApplyRecorder::default();
        let middle = log.iter().position(|record| record.body[0] == 0).unwrap_or(0);
        // Records that are already applied come again.
        store.apply_parallel(&log[..=middle], 3).unwrap();
        store.apply_parallel(&log, 3).unwrap();
        let seen = store.applied_by.lock();
        assert_eq!(seen.len(), log.len(), "seed {seed}: each record is applied once");
        assert_eq!(store.applied(), log.last().unwrap().end);
        let places: BTreeMap<Lsn, usize> =
            seen.iter().enumerate().map(|(place, (lsn, _))| (*lsn, place)).collect();
        let mut last_of = BTreeMap::new();
        let (mut furthest, mut barrier) = (0, 0);
        let mut in_batch = false;
        for record in &log {
            let place = places[&record.lsn];
            let alone = !in_batch && record.flag == RecordFlag::Record;
            in_batch = record.flag == RecordFlag::BatchContinues;
            assert!(place >= barrier, "seed {seed}: {} passed a barrier", record.lsn);
            if record.body[0] == 0 || !alone {
                assert!(
                    place >= furthest,
                    "seed {seed}: the barrier {} was applied too early",
                    record.lsn
                );
                barrier = place;
            }
            furthest = furthest.max(place);
            let before = last_of.insert(record.body[0], place);
            assert!(
                before.is_none_or(|before| before < place),
                "seed {seed}: the order of a key \
                is wrong"
            );
        }
        let threads: BTreeSet<_> = seen.iter().map(|(_, thread)| format!("{thread:?}")).collect();
        assert!(threads.len() > 1, "seed {seed}: several threads took part");
    }
}
