//! A primary whose store fails while it serves.
//!
//! It stops serving, pending writes are in doubt, and the replica shuts down. It must not continue
//! to send and acknowledge records that it cannot apply.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{ThreadId, current};
use std::time::Duration;

use outrigger_net::{ReplicaInfo, ReplicaKind};
use outrigger_replica::internals::{Event, Fingerprint, MemoryConfigStore};
use outrigger_replica::{
    CommitOutcome, FingerprintJob, Identity, LocalCluster, PairStore, Replica, ReplicaError,
    ReplicaOptions, Role, Snapshot, StateStore, Status, StoreCall, StoreError,
};
use outrigger_testkit::eventually;
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{ClusterId, DurableMark, InstanceId, LogId, Lsn, Record, ShardId};
use parking_lot::{Condvar, Mutex};

use crate::fingerprints::fingerprint_at;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Gate {
    #[default]
    Open,
    Shut,
    Full,
    Broken,
    PanicInApply,
    PanicInCheckpoint,
    UnreadableCheckpoint,
    PanicInFingerprint,
    EndlessFingerprint,
}

/// A store that blocks while the gate is shut, reports a full disk, or fails.
#[derive(Default)]
struct GatedStore {
    inner: PairStore,
    gate: Mutex<Gate>,
    /// If this is set, other threads pass the gate of `apply`.
    only_for: OnceLock<ThreadId>,
    waits: AtomicBool,
    /// If this is set, a checkpoint waits until `apply` has failed, and then takes a while.
    has_slow_checkpoints: AtomicBool,
    is_in_checkpoint: AtomicBool,
    /// Locked during a checkpoint.
    checkpointing: Mutex<()>,
    changed: Condvar,
}

impl GatedStore {
    fn set(&self, gate: Gate) {
        *self.gate.lock() = gate;
        self.changed.notify_all();
    }
}

impl StateStore for GatedStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        if self.only_for.get().is_some_and(|thread| *thread != current().id()) {
            return self.inner.apply(run);
        }

        let mut gate = self.gate.lock();
        while *gate == Gate::Shut {
            self.waits.store(true, Ordering::SeqCst);
            self.changed.wait(&mut gate);
        }

        assert!(*gate != Gate::PanicInApply, "a defect");
        if *gate == Gate::Broken {
            return Err(StoreError::Other { cause: "its disk is gone".to_owned() });
        }
        if *gate == Gate::Full {
            self.waits.store(true, Ordering::SeqCst);
            return Err(disk_full());
        }

        drop(gate);
        self.inner.apply(run)
    }

    fn applied(&self) -> Lsn {
        self.inner.applied()
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(match *self.gate.lock() {
            Gate::PanicInFingerprint => Some(FingerprintJob::new(|_| panic!("a defect"))),
            Gate::EndlessFingerprint => Some(FingerprintJob::new(|fingerprint| {
                loop {
                    fingerprint.add("row")?;
                    std::thread::sleep(Duration::from_millis(1));
                }
            })),
            _ => None,
        })
    }

    fn advance(&self, to: Lsn) {
        self.inner.advance(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let _alone = self.checkpointing.try_lock().expect("two checkpoints overlap");
        std::thread::sleep(Duration::from_millis(1));

        if self.has_slow_checkpoints.load(Ordering::SeqCst) {
            self.is_in_checkpoint.store(true, Ordering::SeqCst);
            self.changed.wait_while(&mut self.gate.lock(), |gate| *gate != Gate::Broken);
            std::thread::sleep(Duration::from_millis(300));
            self.is_in_checkpoint.store(false, Ordering::SeqCst);
        }

        assert!(*self.gate.lock() != Gate::PanicInCheckpoint, "a defect");
        if *self.gate.lock() == Gate::Full {
            return Err(disk_full());
        }
        if *self.gate.lock() == Gate::UnreadableCheckpoint {
            return Err(StoreError::UnreadableSnapshot { reason: "a defect".to_owned() });
        }
        self.inner.checkpoint()
    }

    fn checkpointed(&self) -> Lsn {
        self.inner.checkpointed()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.inner.snapshot()
    }
}

fn disk_full() -> StoreError {
    let operation = "flushing";
    let cause = "no space left on device".to_owned();
    StoreError::DiskFull { path: "store".into(), operation, cause }
}

fn open(
    home: &Path,
    instance: u128,
    config_store: &Arc<MemoryConfigStore>,
) -> (Replica, Arc<GatedStore>) {
    open_with(home, instance, config_store, 64 << 20)
}

fn open_with(
    home: &Path,
    instance: u128,
    config_store: &Arc<MemoryConfigStore>,
    checkpoint_bytes: u64,
) -> (Replica, Arc<GatedStore>) {
    let identity = Identity {
        cluster: ClusterId(9),
        shard: ShardId(0),
        instance: InstanceId(instance),
        log: LogId(77),
        segment_bytes: 1 << 20,
    };
    Replica::init(home, identity).expect("the instance is created");

    let store = Arc::new(GatedStore::default());
    let mut options = ReplicaOptions::new(home, "127.0.0.1:0");
    options.checkpoint_bytes = checkpoint_bytes;
    let state: Arc<dyn StateStore> = store.clone();
    (Replica::open(options, state, config_store.clone(), None).expect("opens"), store)
}

fn put(sequence: u64) -> Vec<u8> {
    PairStore::record("key", sequence.to_string()).into()
}

/// Records a member that never answers and is never removed, so that nothing more commits.
fn add_dead_member(primary: &Replica, config_store: &MemoryConfigStore) {
    let dead = ReplicaInfo {
        instance: InstanceId(2),
        addresses: vec!["127.0.0.1:1".to_owned()],
        is_member: true,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    };

    config_store.ignore_proposals();
    config_store.change(|config| config.replicas.push(dead));
    assert!(primary.wait_until(TIMEOUT, |status| {
        status.config.as_ref().is_some_and(|config| config.members().count() == 2)
    }));
}

/// The primary's store blocks on a committed write and then fails. Meanwhile another write waits
/// for a mirror that is gone and stays in the in-sync set.
#[test]
fn a_primary_whose_store_fails_steps_down_in_order() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open(&dirs.path().join("a"), 1, &config_store);
    let (b, _) = open(&dirs.path().join("b"), 2, &config_store);
    config_store.record_first(&[a.local_addr(), b.local_addr()]);
    let both = |status: &Status| {
        let config = status.config.as_ref();
        status.serving_epoch.is_some() && config.is_some_and(|config| config.members().count() == 2)
    };
    assert!(a.wait_until(TIMEOUT, both), "{:?}", a.status());

    let (tell, events) = std::sync::mpsc::channel();
    a.on_event(move |event| match event {
        Event::SteppedDown { .. } => tell.send("stepped down").is_ok(),
        Event::Failed { .. } => tell.send("failed").is_ok(),
        _ => true,
    });

    store.set(Gate::Shut);
    let first = a.append(put(1)).expect("serves");
    assert!(first.wait().is_committed());
    assert!(a.wait_until(TIMEOUT, |_| store.waits.load(Ordering::SeqCst)));
    config_store.ignore_proposals();
    b.close().expect("closes");
    let waiting = a.append(put(2)).expect("serves");
    store.set(Gate::Broken);
    assert!(matches!(waiting.wait(), CommitOutcome::InDoubt { .. }));

    let down = |status: &Status| status.role == Role::Down;
    assert!(a.wait_until(TIMEOUT, down), "{:?}", a.status());
    let status = a.status();
    assert!(status.serving_epoch.is_none(), "{status:?}");
    assert!(status.failed.is_some_and(|text| text.contains("its disk is gone")));
    for expected in ["stepped down", "failed"] {
        assert_eq!(events.recv_timeout(TIMEOUT), Ok(expected));
    }
    assert!(matches!(a.append(put(3)), Err(ReplicaError::Down(_))));
    assert!(a.close().is_err(), "closing it reports the failure, too");
}

/// A full disk used to stop the instance. Its mirror then took over, with a disk that was just as
/// full.
#[test]
fn a_replica_waits_for_a_store_whose_disk_is_full() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open(&dirs.path().join("a"), 1, &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    store.set(Gate::Full);
    let first = a.append(put(1)).expect("serves");
    let end = first.end();
    assert!(first.wait().is_committed(), "commits wait only for the log");
    assert!(a.wait_until(TIMEOUT, |_| store.waits.load(Ordering::SeqCst)));
    assert!(a.status().serving_epoch.is_some(), "{:?}", a.status());
    assert!(a.wait_until(TIMEOUT, |status| status.store_fault.is_some()), "{:?}", a.status());
    store.set(Gate::Open);
    assert!(a.wait_until(TIMEOUT, |status| status.applied >= end), "{:?}", a.status());
    assert!(a.wait_until(TIMEOUT, |status| status.store_fault.is_none()), "{:?}", a.status());

    // A full disk does not prevent a shutdown either.
    store.set(Gate::Full);
    store.waits.store(false, Ordering::SeqCst);
    assert!(a.append(put(2)).expect("serves").wait().is_committed());
    assert!(a.wait_until(TIMEOUT, |_| store.waits.load(Ordering::SeqCst)));
    a.close().expect("closes");
}

/// The store is released after the last handle. Until then nobody else may open it.
#[test]
fn a_dropped_replica_locks_its_directory_until_its_store_is_released() {
    let dirs = tempfile::tempdir().expect("a directory");
    let home = dirs.path().join("a");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open(&home, 1, &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    store.set(Gate::Shut);
    assert!(a.append(put(1)).expect("serves").wait().is_committed());
    assert!(a.wait_until(TIMEOUT, |_| store.waits.load(Ordering::SeqCst)));

    let pending = a.append(put(2)).expect("serves");
    drop(a);

    // It may be committed or not, but the wait ends.
    assert!(!matches!(pending.wait(), CommitOutcome::Accepted { .. }));
    assert!(matches!(Replica::lock(&home), Err(ReplicaError::Locked(_))));

    store.set(Gate::Open);
    eventually("the directory is unlocked", || Replica::lock(&home).is_ok());
    assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
}

/// Nobody waits for the record, so only the shutdown can write it.
#[test]
fn a_closed_replica_has_committed_what_was_appended() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&dirs.path().join("a"), 1, &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    for sequence in 1..=20 {
        let pending = a.append(put(sequence)).expect("serves");
        if sequence == 20 {
            a.close().expect("closes");
            assert!(pending.wait().is_committed());
        }
    }
}

/// Its mirror is gone and stays in the in-sync set, so the last record cannot be committed.
#[test]
fn a_closed_replica_reports_records_in_doubt() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&dirs.path().join("a"), 1, &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    add_dead_member(&a, &config_store);

    let pending = a.append(put(1)).expect("serves");
    assert!(matches!(a.close(), Err(ReplicaError::InDoubt { .. })));
    assert!(matches!(pending.wait(), CommitOutcome::InDoubt { .. }));
}

#[test]
fn a_watermark_that_cannot_be_committed_leaves_nothing_in_doubt() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&dirs.path().join("a"), 1, &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    let pending = a.append(put(1)).expect("serves");
    let end = pending.end();
    assert!(pending.wait().is_committed());
    add_dead_member(&a, &config_store);

    // The padding of the record's block is shorter than a page, and the watermark fills one.
    let after_watermark = end.saturating_add(PAGE_BYTES);
    eventually("the idle log has sealed its watermark", || a.status().durable >= after_watermark);
    a.close().expect("closes");
}

#[test]
fn a_close_waits_for_a_checkpoint_that_outlasts_a_failure_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("a");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open_with(&home, 1, &config_store, 1);
    store.has_slow_checkpoints.store(true, Ordering::SeqCst);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());

    eventually("a checkpoint has begun", || {
        assert!(a.append(put(1)).expect("serves").wait().is_committed());
        store.is_in_checkpoint.load(Ordering::SeqCst)
    });
    store.set(Gate::Broken);
    eventually("the store has failed", || a.append(put(2)).map(|it| it.wait()).is_err());

    assert!(a.close().is_err());
    assert!(!store.is_in_checkpoint.load(Ordering::SeqCst));
    Replica::lock(&home).expect("the directory is unlocked");
}

#[test]
fn a_replica_serves_and_tells_why_while_its_checkpoints_cannot_be_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open_with(&dir.path().join("a"), 1, &config_store, 1);
    store.set(Gate::UnreadableCheckpoint);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT));

    let mut sequences = 1..10_000;
    let mut write_until = |condition: fn(&Status) -> bool| {
        // Commits do not wait for the checkpoint thread, so the writes must last for `TIMEOUT`.
        while !a.wait_until(TIMEOUT / 10_000, condition) {
            let pending = a.append(put(sequences.next().expect("the status changes")));
            assert!(pending.expect("serves").wait().is_committed());
        }
    };
    write_until(|status| status.store_fault.is_some());
    assert_eq!(store.checkpointed(), Lsn::ZERO);

    store.set(Gate::Open);
    write_until(|status| status.store_fault.is_none());
    assert!(store.checkpointed() > Lsn::ZERO);
    a.close().expect("closes");
}

/// A panic used to end its thread only. The primary went on to commit, and applied nothing.
#[test]
fn a_panic_of_the_store_takes_the_replica_down() {
    for gate in [Gate::PanicInApply, Gate::PanicInCheckpoint] {
        let dir = tempfile::tempdir().unwrap();
        let config_store = Arc::new(MemoryConfigStore::default());
        let (a, store) = open_with(&dir.path().join("a"), 1, &config_store, 1);
        config_store.record_first(&[a.local_addr()]);
        assert!(a.wait_serving(TIMEOUT));

        store.set(gate);

        // The first checkpoint may fail before this.
        let end = a.append(put(1)).map(|pending| pending.end());

        // A checkpoint that began before the defect is followed by another one only after more log.
        if gate == Gate::PanicInCheckpoint {
            for sequence in 2..10_000 {
                let Ok(pending) = a.append(put(sequence)) else { break };
                if !pending.wait().is_committed() {
                    break;
                }
            }
        }

        assert!(a.wait_until(TIMEOUT, |status| status.failed.is_some()), "{:?}", a.status());
        let cause = a.status().failed.unwrap();
        assert!(cause.contains("a defect"), "{cause}");

        if gate == Gate::PanicInApply {
            assert!(cause.contains(&format!("to {}", end.unwrap())), "{cause}");
        }
        assert!(matches!(a.append(put(2)), Err(ReplicaError::Down(_))));
    }
}

#[tokio::test]
async fn a_failure_on_a_writers_thread_counts_as_one_on_the_apply_thread() {
    for gate in [Gate::Full, Gate::Broken, Gate::PanicInApply] {
        let dir = tempfile::tempdir().unwrap();
        let config_store = Arc::new(MemoryConfigStore::default());
        let (a, store) = open(&dir.path().join("a"), 1, &config_store);
        config_store.record_first(&[a.local_addr()]);
        assert!(a.wait_serving(TIMEOUT));

        store.only_for.set(current().id()).unwrap();
        store.set(gate);

        // Now and then the apply thread is awake, and gets to a record first.
        let mut written = 0;
        let mut outcome = Ok(());
        while outcome.is_ok() && !store.waits.load(Ordering::SeqCst) {
            written += 1;
            assert!(written < 1_000, "no failure on the writer's thread has counted");
            let pending = a.append(PairStore::record(written.to_string(), "")).unwrap();
            outcome = tokio::time::timeout(TIMEOUT, pending.inline().applied()).await.unwrap();
        }

        let is_retried = gate == Gate::Full;
        let applied = store.inner.pairs();
        assert_eq!(applied.len(), if is_retried { written } else { written - 1 });
        assert_eq!((outcome.is_ok(), a.close().is_ok()), (is_retried, is_retried));
        assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
    }
}

#[test]
fn a_fingerprint_that_is_declined_panics_or_never_ends_holds_up_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::new().unwrap();
    let store = Arc::new(GatedStore::default());
    let replica = cluster.open(&dir.path().join("a"), store.clone()).unwrap();
    assert!(replica.wait_serving(TIMEOUT));
    let request = || replica.request_fingerprints().unwrap();
    assert_eq!(fingerprint_at(&replica, request()), Fingerprint::Declined);

    store.set(Gate::PanicInFingerprint);
    assert!(matches!(fingerprint_at(&replica, request()), Fingerprint::Failed(_)));
    assert_eq!(replica.status().store_fault.unwrap().call, StoreCall::Fingerprint);

    store.set(Gate::Open);
    assert_eq!(fingerprint_at(&replica, request()), Fingerprint::Declined);
    assert_eq!(replica.status().store_fault, None);

    store.set(Gate::EndlessFingerprint);
    let endless = request();
    let missed = request();
    assert!(replica.wait_until(TIMEOUT, |status| status.applied >= missed));

    replica.close().unwrap();
    let round = replica.fingerprint_rounds().borrow().clone();
    assert_eq!(round.at, endless);
    assert_eq!(round.own, Fingerprint::Failed(StoreError::Cancelled.to_string()));
}

#[test]
fn checkpoints_never_overlap_and_none_follows_one_that_has_failed() {
    let dir = tempfile::tempdir().unwrap();
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, store) = open_with(&dir.path().join("a"), 1, &config_store, 1);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT));

    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for sequence in 0..20 {
                    assert!(a.append(put(sequence)).unwrap().wait().is_committed());
                    a.checkpoint(&*store).unwrap();
                }
            });
        }
    });

    store.set(Gate::PanicInCheckpoint);
    let error = a.checkpoint(&*store).unwrap_err();
    store.set(Gate::Open);
    assert_eq!(a.checkpoint(&*store), Err(error));
    assert!(a.wait_until(TIMEOUT, |status| status.failed.is_some()));
}
