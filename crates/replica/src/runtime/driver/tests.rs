//! Tests of the driver that need its private state: which thread steps the core, and when resources
//! are released.

use std::sync::OnceLock;
use std::time::Duration;

use outrigger_net::internals::rpc::{ClientHandle, RequestHandler, Service, Services};
use outrigger_testkit::eventually;
use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

use super::actions::MAX_CALLER_WRITE_BYTES;
use super::*;
use crate::config::MemoryConfigStore;
use crate::core::Event;
use crate::runtime::{ClientService, Replica, ReplicaOptions};
use crate::store::PairStore;

fn open_single(
    dir: &std::path::Path,
    listen: &str,
    store: Arc<PairStore>,
) -> Result<Replica, ReplicaError> {
    open_with_service(dir, listen, store, ClientService::Disabled)
}

fn open_with_service(
    dir: &std::path::Path,
    listen: &str,
    store: Arc<PairStore>,
    service: ClientService,
) -> Result<Replica, ReplicaError> {
    let identity = Identity {
        cluster: ClusterId(1),
        shard: ShardId(0),
        instance: InstanceId(1),
        log: LogId(3),
        segment_bytes: 1 << 20,
    };
    Replica::init(dir, identity).unwrap();

    let config_store = Arc::new(MemoryConfigStore::default());
    config_store.record_first(&[listen]);

    let mut options = ReplicaOptions::new(dir, listen);
    options.core.report_interval = Duration::MAX;
    options.core.log.idle_time = Duration::MAX;
    options.tick = Duration::from_secs(1_000);
    Replica::open(options, store, config_store, service)
}

#[test]
fn ticks_count_only_while_the_core_is_stepped() {
    let dir = tempfile::tempdir().unwrap();
    let replica = open_single(dir.path(), "127.0.0.1:0", Arc::default()).unwrap();
    assert!(replica.wait_serving(Duration::from_secs(20)));

    let shared = &replica.shared;
    let mut seen = 0;
    let before = shared.status().ticks;
    let turned = |seen: &mut u64| {
        // Another thread may be in the middle of the step.
        eventually("a tick is counted", || shared.count_tick(seen));
    };

    shared.push(Input::Tick);
    turned(&mut seen);
    assert!(shared.status().ticks > before);

    shared.with_state(|_| {
        // Skip the steps made before.
        shared.count_tick(&mut seen);
        shared.push(Input::Tick);
        assert!(!shared.count_tick(&mut seen), "nothing can step the core");
    });

    // The thread that held the lock makes the step.
    turned(&mut seen);
}

#[test]
fn a_failure_and_its_cause_appear_in_one_status() {
    // The failure and its cause must appear together. A waiter that is woken between the two would
    // see a failed primary without a cause.
    let dir = tempfile::tempdir().unwrap();
    let replica = open_single(dir.path(), "127.0.0.1:0", Arc::default()).unwrap();
    assert!(replica.wait_serving(Duration::from_secs(20)));

    let shared = &replica.shared;
    shared.with_state(|core| {
        let mut out = Vec::new();
        core.core.step(shared.now(), Input::StoreFailed("gone".to_owned()), &mut out);
        let failed = out.iter().any(|action| matches!(action, Action::Event(Event::Failed { .. })));
        assert!(failed, "{out:?}");

        for action in out {
            shared.perform(core, action);
            let status = shared.status();
            assert!(status.failed.is_none(), "{status:?}");
            assert!(status.serving_epoch.is_some(), "{status:?}");
        }

        shared.publish(core);
        let status = shared.status();
        assert!(status.failed.is_some(), "{status:?}");
        assert!(status.serving_epoch.is_none(), "{status:?}");
        assert_eq!(status.role, crate::core::Role::Down);
    });
}

#[test]
fn an_append_during_a_query_is_sealed_when_the_query_ends() {
    // An append during a query finds the lock taken and leaves the step to the querying thread.
    // Nothing else happens here, so only that thread can seal the record.
    let dir = tempfile::tempdir().unwrap();
    let replica = open_single(dir.path(), "127.0.0.1:0", Arc::default()).unwrap();
    assert!(replica.wait_serving(Duration::from_secs(20)));

    let record = PairStore::record("key", "value");
    for _ in 0..20 {
        let end = replica.shared.with_state(|_| replica.append(&record).unwrap().end());
        let is_committed = |status: &Status| status.commit >= end;
        assert!(replica.wait_until(Duration::from_secs(20), is_committed));
    }
    replica.close().unwrap();
}

#[test]
fn a_waiting_caller_performs_only_small_writes_itself() {
    // On a busy machine each thread switch costs milliseconds. Without this, checkpoints tripled
    // the p99 latency of commits.
    let dir = tempfile::tempdir().unwrap();
    let replica = open_single(dir.path(), "127.0.0.1:0", Arc::default()).unwrap();
    assert!(replica.wait_serving(Duration::from_secs(20)));

    let at_rest = |status: &Status| status.durable == status.end && status.applied == status.end;
    let is_own = |value_bytes: usize| {
        assert!(replica.wait_until(Duration::from_secs(20), at_rest));

        // The thread that published this status may still hold the lock and would take the step.
        replica.shared.with_state(|_| ());
        let record = PairStore::record("key", vec![7; value_bytes]);
        let pending = replica.append(&record).unwrap();
        let caller_write = replica.shared.step(CallerWrite::Wanted);
        let is_own = caller_write.is_some_and(|(disk, op, io)| {
            let was_committed = pending.is_committed();
            disk.run_inline(op, &io);
            replica.shared.drive();
            !was_committed && pending.is_committed()
        });
        assert!(pending.wait().is_committed());
        is_own
    };

    // Now and then another thread holds the lock and takes the step.
    let caller_write = (0..20).filter(|_| is_own(10)).count();
    assert!(caller_write > 10, "{caller_write} of 20");
    assert!((0..20).all(|_| !is_own(MAX_CALLER_WRITE_BYTES)));
    replica.close().unwrap();
}

#[test]
fn a_failed_open_releases_the_store() {
    // The port is taken but the directory is free again. The next attempt must not find the store
    // of the first one still open.
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(PairStore::default());
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    assert!(open_single(dir.path(), &address, Arc::clone(&store)).is_err());
    eventually("the store is released", || Arc::strong_count(&store) == 1);
}

/// Request handler that holds the replica it belongs to.
#[derive(Default)]
struct SelfHolder(OnceLock<Replica>);

impl RequestHandler for SelfHolder {
    fn request(&self, _: &ClientHandle, _: u64, _: bytes::Bytes) {}
}

#[test]
fn a_closed_replica_releases_its_store() {
    // The handler and the replica refer to each other, and so does a listener. Without breaking
    // that cycle, a closed store
    // continued to compact a directory that was being removed.
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(PairStore::default());
    let holder = Arc::new(SelfHolder::default());
    let service =
        Some(Services::default().serve_encoded(Service::Rows, Arc::clone(&holder) as _)).into();
    let replica =
        open_with_service(dir.path(), "127.0.0.1:0", Arc::clone(&store), service).unwrap();
    assert!(holder.0.set(replica.clone()).is_ok());

    drop(holder);
    let listener = replica.clone();
    replica.on_event(move |_| listener.status().failed.is_none());
    assert!(replica.wait_serving(Duration::from_secs(20)));

    replica.close().unwrap();
    drop(replica);
    assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
}

#[test]
fn a_flood_of_events_is_processed_in_portions() {
    let mut inbox = Inbox::default();
    inbox.events.extend((0..MAX_EVENTS_PER_STEP + 1).map(|_| Input::Tick));
    inbox.permits.push(ReceivePermit::default());

    let mut events = Vec::new();
    let mut permits = Vec::new();
    assert!(inbox.take(&mut events, &mut permits), "writers are woken before the rest");
    assert_eq!((events.len(), permits.len()), (MAX_EVENTS_PER_STEP, 0));
    assert!(!inbox.take(&mut events, &mut permits));
    assert_eq!((events.len(), permits.len()), (MAX_EVENTS_PER_STEP + 1, 1));
}
