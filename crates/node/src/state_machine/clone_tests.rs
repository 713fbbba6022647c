//! Tests that an in-memory state has at most one clone at a time, and that snapshot verification
//! never decodes a large map as a whole.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

use outrigger_replica::StateStore;
use outrigger_testkit::eventually;
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::{Deserialize, Serialize};

use super::entry::Stamp;
use super::{MachineStore, StateMachine};

static ALIVE: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];
static PEAK: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

/// A value that counts its instances, separately for each test.
#[derive(Serialize, Deserialize)]
#[serde(from = "u64")]
struct Counted<const TEST: usize>(u64);

impl<const TEST: usize> From<u64> for Counted<TEST> {
    fn from(value: u64) -> Self {
        PEAK[TEST].fetch_max(ALIVE[TEST].fetch_add(1, SeqCst) + 1, SeqCst);
        Self(value)
    }
}

impl<const TEST: usize> Clone for Counted<TEST> {
    fn clone(&self) -> Self {
        self.0.into()
    }
}

impl<const TEST: usize> Drop for Counted<TEST> {
    fn drop(&mut self) {
        ALIVE[TEST].fetch_sub(1, SeqCst);
    }
}

fn apply<S: StateMachine<Command = ()>>(store: &MachineStore<S>) {
    let body = store.replies.prepare::<()>(None, Stamp::default(), &[]).unwrap().1.into();
    let lsn = store.applied();
    store.apply(&[Record { lsn, end: Lsn(lsn.0 + 10), flag: RecordFlag::Record, body }]).unwrap();
}

fn fingerprint(store: &impl StateStore) -> u64 {
    store.fingerprint().unwrap().unwrap().run().unwrap()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(Option<Counted<0>>);

impl StateMachine for Counter {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0.get_or_insert_with(|| 0.into()).0 += 1;
    }
}

#[test]
fn readers_snapshots_and_fingerprints_all_finish_with_one_clone_between_them() {
    let dir = tempfile::tempdir().unwrap();
    let store = &MachineStore::<Counter>::open(dir.path()).unwrap();
    apply(store);

    std::thread::scope(|scope| {
        // The read lasts until what this returns is dropped.
        let begin_read = || {
            let (reading, is_reading) = mpsc::channel();
            let (release, released) = mpsc::channel::<()>();
            scope.spawn(move || store.read(|_| (reading.send(()), released.recv())));
            is_reading.recv().unwrap();
            release
        };

        let reader = begin_read();
        apply(store);
        assert_eq!(ALIVE[0].load(SeqCst), 2, "the reader has the one clone");
        assert!(store.is_busy());

        let snapshot = scope.spawn(|| store.checkpoint());
        eventually("the snapshot waits for its turn", || store.maintenance.is_running());
        let without_clone = fingerprint(store);
        drop(reader);
        assert_eq!(snapshot.join().unwrap(), Ok(Lsn(20)));
        assert_eq!(fingerprint(store), without_clone);

        // A command leaves a second reader behind once the first has given up its clone.
        let first = begin_read();
        apply(store);
        let _second = begin_read();
        let command = scope.spawn(|| apply(store));
        eventually("the command waits for a reader", || store.maintenance.is_running());
        assert_eq!(store.applied(), Lsn(30));
        drop(first);
        command.join().unwrap();
        assert_ne!(fingerprint(store), without_clone);
    });

    assert_eq!(PEAK[0].load(SeqCst), 2);
}

/// Its clones share their rows, as those of a persistent map do.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Table(#[serde(with = "super::large_map")] BTreeMap<u64, Row>);

#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
struct Row(Arc<Counted<1>>);

impl From<u64> for Row {
    fn from(value: u64) -> Self {
        Self(Arc::new(value.into()))
    }
}

impl From<Row> for u64 {
    fn from(row: Row) -> Self {
        row.0.0
    }
}

impl StateMachine for Table {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0 = (0..1_000).map(|key| (key, key.into())).collect();
    }
}

#[test]
fn a_snapshot_of_a_large_map_is_read_back_with_two_entries_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Table>::open(dir.path()).unwrap();
    apply(&store);

    store.checkpoint().unwrap();
    assert_eq!(PEAK[1].load(SeqCst), 1_002);
}
