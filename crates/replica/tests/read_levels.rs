//! Reads on two replicas, over real files and sockets: each read level sees its writes, or reports
//! why not.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use outrigger_replica::internals::MemoryConfigStore;
use outrigger_replica::{
    CommitOutcome, Identity, PairStore, PendingCommit, ReadLevel, ReadToken, Replica, ReplicaError,
    ReplicaOptions, Role, Status, SyncLevel,
};
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, ShardId};

use crate::loopback::own_address;

const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls without any async runtime, as an embedder may do.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => std::thread::park(),
        }
    }
}

fn open(
    home: &Path,
    instance: u128,
    port: &str,
    config_store: &Arc<MemoryConfigStore>,
) -> (Replica, Arc<PairStore>) {
    let identity = Identity {
        cluster: ClusterId(9),
        shard: ShardId(0),
        instance: InstanceId(instance),
        log: LogId(77),
        segment_bytes: 1 << 20,
    };
    if !home.exists() {
        Replica::init(home, identity).expect("the instance is created");
    }

    let store = Arc::new(PairStore::default());
    let options = ReplicaOptions::new(home, own_address(port));
    let state: Arc<dyn outrigger_replica::StateStore> = store.clone();
    (Replica::open(options, state, config_store.clone(), None).expect("opens"), store)
}

fn put(replica: &Replica, key: &str) -> PendingCommit {
    let record = PairStore::record(key, "value");
    replica.append(&record).expect("serves")
}

fn both_in_sync(status: &Status) -> bool {
    let is_starting = status.role == Role::Primary && status.serving_epoch.is_none();
    !is_starting && status.config.as_ref().is_some_and(|config| config.members().count() == 2)
}

#[test]
fn each_read_level_sees_its_writes_or_reports_why_not() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = [dirs.path().join("a"), dirs.path().join("b")];
    let (a, a_rows) = open(&homes[0], 1, "0", &config_store);
    let (b, b_rows) = open(&homes[1], 2, "0", &config_store);
    config_store.record_first(&[a.local_addr(), b.local_addr()]);
    assert!(a.wait_until(TIMEOUT, both_in_sync), "{:?}", a.status());

    for n in 0..50 {
        // With a token, on the mirror, immediately.
        let key = format!("token {n}");
        let CommitOutcome::Committed { epoch, end } = put(&a, &key).wait() else { panic!("{n}") };

        let token = ReadLevel::Token(ReadToken { epoch, end });
        assert!(block_on(b.readable(token, TIMEOUT)).expect("the write arrives") >= end);
        assert!(b_rows.get(key.as_bytes()).is_some());

        // Linearizable, on the primary.
        let key = format!("linearizable {n}");
        assert!(put(&a, &key).wait().is_committed());

        block_on(a.readable(ReadLevel::Linearizable, TIMEOUT)).expect("it is the primary");
        assert!(a_rows.get(key.as_bytes()).is_some());

        // Applied on all replicas before the answer, so that any read sees it.
        let key = format!("applied {n}");
        assert!(put(&a, &key).with_level(SyncLevel::Applied).wait().is_committed());
        assert!(b_rows.get(key.as_bytes()).is_some());

        // With an LSN, on the mirror.
        let key = format!("lsn {n}");
        let received = put(&a, &key);
        assert!(!matches!(
            received.clone().with_level(SyncLevel::Received).wait(),
            CommitOutcome::InDoubt { .. }
        ));

        block_on(b.readable(ReadLevel::AtLeast(received.end()), TIMEOUT))
            .expect("the write arrives");
        assert!(b_rows.get(key.as_bytes()).is_some());
    }
    let refused = block_on(b.readable(ReadLevel::Linearizable, TIMEOUT));
    assert!(matches!(refused, Err(ReplicaError::NotPrimary)), "{refused:?}");
    let beyond = ReadLevel::AtLeast(Lsn(1 << 40));
    let late = block_on(b.readable(beyond, SHORT_TIMEOUT));
    assert!(matches!(late, Err(ReplicaError::Timeout { .. })), "{late:?}");

    // The mirror is gone, and the configuration store does not remove it from the in-sync set. So
    // this write is only on the primary.
    config_store.ignore_proposals();
    let address = b.local_addr().port().to_string();
    b.close().expect("closes");
    drop(b);
    let lost = put(&a, "lost");
    let limited = lost.clone().with_timeout(SHORT_TIMEOUT);
    assert!(matches!(limited.wait(), CommitOutcome::InDoubt { .. }));
    assert!(matches!(block_on(limited.committed()), CommitOutcome::InDoubt { .. }));
    assert!(matches!(block_on(limited.applied()), Err(ReplicaError::Timeout { .. })));

    let CommitOutcome::Accepted { epoch, end } =
        lost.clone().with_timeout(TIMEOUT).with_level(SyncLevel::Local).wait()
    else {
        panic!("it cannot be committed")
    };
    let token = ReadLevel::Token(ReadToken { epoch, end });
    let pending = block_on(a.readable(token, SHORT_TIMEOUT));
    assert!(matches!(pending, Err(ReplicaError::Timeout { .. })), "{pending:?}");
    assert!(a_rows.get(b"lost").is_none(), "nobody sees an uncommitted write");
    assert!(matches!(a.close(), Err(ReplicaError::InDoubt { .. })));
    drop(a);

    config_store.accept_proposals();
    config_store.change(|config| {
        config.primary = InstanceId(2);
        config.epoch = Epoch { number: config.epoch.number + 1, nonce: 2 };
    });
    let (b, b_rows) = open(&homes[1], 2, &address, &config_store);
    assert!(b.wait_serving(TIMEOUT), "{:?}", b.status());
    let gone = block_on(b.readable(token, TIMEOUT));
    assert!(matches!(gone, Err(ReplicaError::LostWrite { .. })), "{gone:?}");
    assert!(b_rows.get(b"lost").is_none());

    // A restored cluster has the writes of its source without their epochs, so a client that was
    // told of a loss would write twice.
    let of_source = ReadToken { epoch: Epoch { nonce: !epoch.nonce, ..epoch }, end };
    let unknown = block_on(b.readable(ReadLevel::Token(of_source), TIMEOUT));
    assert!(matches!(unknown, Err(ReplicaError::UnknownWrite { .. })), "{unknown:?}");
    b.close().expect("closes");
}
