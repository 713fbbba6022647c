//! Tests that an in-memory state has at most one clone at a time, that no clone is trusted or takes
//! its place, and that snapshot verification never decodes a large map as a whole.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

use outrigger_replica::{StateStore, StoreError};
use outrigger_testkit::eventually;
use outrigger_wal::{Lsn, Record, RecordFlag};
use parking_lot::Mutex;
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
    try_apply(store).unwrap();
}

fn try_apply<S: StateMachine<Command = ()>>(store: &MachineStore<S>) -> Result<(), StoreError> {
    let body = store.replies.prepare::<()>(None, Stamp::default(), &[]).unwrap().1.into();
    let lsn = store.applied();
    store.apply(&[Record { lsn, end: Lsn(lsn.0 + 10), flag: RecordFlag::Record, body }])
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
        let (reading, is_reading) = mpsc::channel();
        let (release, released) = mpsc::channel::<()>();
        scope.spawn(move || store.read(|_| (reading.send(()), released.recv())));
        is_reading.recv().unwrap();

        let before = fingerprint(store);
        assert_eq!(try_apply(store), Err(StoreError::BeingRead));
        assert_eq!(ALIVE[0].load(SeqCst), 1, "no clone has taken the place of the state");

        // Only the command waits.
        assert_eq!(store.checkpoint(), Ok(Lsn(10)));
        assert_eq!(fingerprint(store), before);

        drop(release);
        eventually("the read has ended", || try_apply(store));
        assert_eq!(store.checkpoint(), Ok(Lsn(20)));
        assert_ne!(fingerprint(store), before);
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

/// Its clones share the queue, and its `Serialize` shows neither the lock nor the type of the queue.
/// A command changes only the order.
#[derive(Default, Deserialize)]
#[serde(from = "Vec<u64>")]
struct Shared {
    queue: Arc<Mutex<Vec<u64>>>,
    is_clone: bool,
}

/// Lets a test apply a command between a clone of [`Shared`] and the first look at that clone.
static BEFORE_FIRST_LOOK: Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>> = Mutex::new(None);

impl From<Vec<u64>> for Shared {
    fn from(queue: Vec<u64>) -> Self {
        Self { queue: Arc::new(queue.into()), is_clone: false }
    }
}

impl Clone for Shared {
    fn clone(&self) -> Self {
        Self { queue: Arc::clone(&self.queue), is_clone: true }
    }
}

impl Serialize for Shared {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_clone
            && let Some((cloned, applied)) = BEFORE_FIRST_LOOK.lock().take()
        {
            cloned.send(()).unwrap();
            applied.recv().unwrap();
        }
        serializer.collect_seq(self.queue.lock().iter().copied())
    }
}

impl StateMachine for Shared {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        let mut queue = self.queue.lock();
        if queue.is_empty() {
            queue.extend(0..5);
        }
        queue.rotate_left(1);
    }
}

/// The snapshot used to have the second command without its LSN, so a restart applied it twice.
#[test]
fn a_state_whose_clone_shares_its_contents_gets_right_snapshots_and_fingerprints() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Shared>::open(dir.path()).unwrap();
    apply(&store);

    let (cloned, has_cloned) = mpsc::channel();
    let (applied, has_applied) = mpsc::channel();
    *BEFORE_FIRST_LOOK.lock() = Some((cloned, has_applied));
    std::thread::scope(|scope| {
        scope.spawn(|| store.checkpoint().unwrap());
        has_cloned.recv().unwrap();
        apply(&store);
        applied.send(()).unwrap();
    });

    let job = store.fingerprint().unwrap().unwrap();
    apply(&store);
    let after_two_commands = job.run().unwrap();
    drop(store);

    let store = MachineStore::<Shared>::open(dir.path()).unwrap();
    assert_eq!(store.applied(), Lsn(20));
    assert_eq!(store.read(|state| state.queue.lock().clone()), Ok(vec![2, 3, 4, 0, 1]));
    assert_eq!(fingerprint(&store), after_two_commands);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shelves {
    name: u64,
    #[serde(with = "super::large_map")]
    books: HashMap<u64, u64>,
    #[serde(with = "super::large_map")]
    lent: HashMap<u64, u64>,
}

impl StateMachine for Shelves {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.books = (0..100).map(|key| (key, key)).collect();
    }
}

#[test]
fn a_fingerprint_covers_the_entries_of_a_large_map_and_the_rest_but_not_their_order() {
    let after = |change: fn(&mut Shelves)| {
        let dir = tempfile::tempdir().unwrap();
        let store = MachineStore::<Shelves>::open(dir.path()).unwrap();
        apply(&store);
        store.tamper(change);
        fingerprint(&store)
    };

    let unchanged = after(|_| {});
    assert_eq!(after(|_| {}), unchanged);
    assert_ne!(after(|state| state.name = 1), unchanged);
    assert_ne!(after(|state| state.books.extend([(7, 8)])), unchanged);
    assert_ne!(after(|state| std::mem::swap(&mut state.books, &mut state.lent)), unchanged);
}
