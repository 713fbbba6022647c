//! Tests of groups whose stores are slow, return errors, or panic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use outrigger_replica::{ReadLevel, Snapshot, StateStore, StoreCall, StoreError, SyncLevel};
use outrigger_testkit::{TIMEOUT, eventually};
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;

use super::{Group, bootstrap_config, wait_for_status};
use crate::engine::test_ledger::{Leak, Ledger};
use crate::group::{Node, NodeConfig};
use crate::{Engine, ErrorKind, WaitingFor};

const TAKEOVER: Duration = Duration::from_secs(2);

/// What a test does to the stores of one node.
#[derive(Default)]
struct Controls {
    /// The lock of the engine's transactions, which `advance` takes too.
    transaction: Mutex<()>,
    opening: Mutex<()>,
    /// The name of the method that panics.
    panics_in: Mutex<&'static str>,
    /// Ends the running check of the store with a finding.
    is_corrupt: AtomicBool,
    /// Lets the next checkpoint find a corruption, which no check of the store finds.
    has_rotten_page: AtomicBool,
}

impl Controls {
    fn enter(&self, method: &str) {
        assert!(*self.panics_in.lock() != method, "a defect in {method}");
    }
}

struct ControlledStore {
    ledger: Ledger,
    controls: Arc<Controls>,
}

impl StateStore for ControlledStore {
    fn runs_ahead(&self) -> bool {
        true
    }

    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        self.ledger.apply(run)
    }

    fn applied(&self) -> Lsn {
        self.ledger.applied()
    }

    fn advance(&self, to: Lsn) {
        let _transaction = self.controls.transaction.lock();
        self.ledger.advance(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.controls.enter("checkpoint");
        if self.controls.has_rotten_page.swap(false, Ordering::SeqCst) {
            return Err(StoreError::Corrupt { place: "a page".into(), what: "rotten".into() });
        }
        self.ledger.checkpoint()
    }

    fn checkpointed(&self) -> Lsn {
        self.ledger.checkpointed()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.controls.enter("snapshot");
        self.ledger.snapshot()
    }

    fn is_busy(&self) -> bool {
        self.controls.enter("is_busy");
        false
    }

    /// The check in the background goes on until it finds something, or is told to stop.
    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        while std::thread::current().name() == Some("store-check") && keep_going(1 << 20) {
            self.controls.enter("verify");
            if self.controls.is_corrupt.swap(false, Ordering::SeqCst) {
                return Err(StoreError::Corrupt { place: "a page".into(), what: "rotten".into() });
            }
        }
        Ok(())
    }
}

struct TestNode {
    node: Node<Engine<ControlledStore>>,
    controls: Arc<Controls>,
}

impl TestNode {
    fn open(config: NodeConfig) -> Self {
        let controls = Arc::<Controls>::default();
        let shared = Arc::clone(&controls);
        let engine = Engine::new(move |dir| {
            let _opening = shared.opening.lock();
            Ok(ControlledStore {
                ledger: Ledger::open(dir, Leak::Nowhere),
                controls: Arc::clone(&shared),
            })
        });
        Self { node: Node::open_with_blocking(config, engine).unwrap(), controls }
    }

    fn commits(&self) -> bool {
        let Some(guard) = self.node.try_primary() else { return false };
        guard.append("entry").is_ok_and(|commit| commit.wait().is_committed())
    }

    fn is_ready(&self) -> bool {
        self.node.status().borrow().readiness.is_ready()
    }

    fn failing_call(&self) -> Option<StoreCall> {
        self.node.status().borrow().store_fault.as_ref().map(|fault| fault.call)
    }

    fn waits_for_store(&self, words: &str) -> bool {
        let waiting = self.node.status().borrow().waiting.clone();
        waiting.is_some_and(|it| it.on == WaitingFor::Store && it.reason.contains(words))
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let running = self.node.shared.running().unwrap();
        running.member.replica().snapshot(&*running.store)
    }
}

fn config(group: &Group, at: usize) -> NodeConfig {
    bootstrap_config(group.dir.path().join(at.to_string()), &group.peers[at], &group.peers)
        .with_replicas(group.peers.len())
        .with_takeover(TAKEOVER)
        .with_write_timeout(TIMEOUT)
}

/// Starts a group whose first node is the primary.
fn start<const N: usize>(group: &Group) -> [TestNode; N] {
    let nodes = std::array::from_fn(|at| TestNode::open(config(group, at)));
    eventually("the first node commits", || nodes[0].commits());
    eventually("all are ready", || nodes.iter().all(TestNode::is_ready));
    nodes
}

#[test]
#[ignore = "slow"]
fn a_long_transaction_neither_deposes_its_primary_nor_holds_up_reads_on_mirrors() {
    let group = Group::new(3);
    let [first, second, _third] = start(&group);
    let guard = first.node.try_primary().unwrap();

    let _transaction = first.controls.transaction.lock();
    assert!(first.commits());
    std::thread::sleep(TAKEOVER * 5);

    assert!(guard.append("late").unwrap().wait().is_committed());
    assert!(first.is_ready(), "{:?}", first.node);
    let entries = second.node.blocking().read(ReadLevel::Linearizable, |it| it.ledger.entries());
    assert_eq!(entries.unwrap().len(), 3);
}

#[test]
#[ignore = "slow"]
fn a_node_says_why_its_store_is_not_reopened_and_leaves_the_role_to_another() {
    let group = Group::new(3);
    let [first, second, third] = start(&group);
    let guard = first.node.try_primary().unwrap();
    let reader = guard.store().unwrap();
    let opening = first.controls.opening.lock();

    // Without its mirrors the epoch ends, and the first node begins the next one when they return.
    second.node.blocking().shutdown().unwrap();
    third.node.blocking().shutdown().unwrap();
    eventually("the status names the reader", || first.waits_for_store("still uses it"));
    let others = [1, 2].map(|at| TestNode::open(config(&group, at)));
    eventually("another node commits", || others.iter().any(TestNode::commits));

    drop(reader);
    eventually("the status names the opening", || first.waits_for_store("is reopening"));
    drop(opening);
    eventually("the wait is over", || first.is_ready());
}

#[test]
fn a_primary_whose_store_is_corrupt_switches_over_and_is_rebuilt() {
    let group = Group::new(3);
    let [first, second, third] = start(&group);

    first.controls.is_corrupt.store(true, Ordering::SeqCst);
    eventually("another node commits", || second.commits() || third.commits());
    eventually("the corrupt store is replaced", || {
        first.failing_call().is_none() && first.is_ready()
    });
    first.node.blocking().read(ReadLevel::Linearizable, |_| ()).unwrap();
}

#[test]
fn a_primary_that_keeps_failing_to_supply_a_snapshot_switches_over_to_a_sound_mirror() {
    let group = Group::new(3);
    let [first, second, third] = start(&group);

    for faulty in [&second, &first, &first] {
        *faulty.controls.panics_in.lock() = "snapshot";
        assert!(matches!(faulty.snapshot(), Err(StoreError::Panicked(_))));
        eventually("the fault shows", || faulty.failing_call() == Some(StoreCall::Snapshot));
    }
    eventually("the sound mirror commits", || third.commits());

    *second.controls.panics_in.lock() = "";
    second.snapshot().unwrap();
    eventually("the fault is cured", || second.failing_call().is_none());
}

#[test]
fn a_lone_primary_reports_a_failed_check_of_its_store_and_goes_on() {
    let faults: [fn(&Controls); 2] = [
        |controls| *controls.panics_in.lock() = "verify",
        |controls| controls.is_corrupt.store(true, Ordering::SeqCst),
    ];
    for inject in faults {
        let group = Group::new(1);
        let [only] = start(&group);
        inject(&only.controls);
        eventually("the fault shows", || only.failing_call() == Some(StoreCall::Verify));
        assert!(only.commits());
    }
}

#[test]
fn a_corruption_that_fails_a_checkpoint_is_still_known_after_a_restart() {
    let group = Group::new(1);
    let [only] = start(&group);
    only.controls.has_rotten_page.store(true, Ordering::SeqCst);
    only.node.blocking().take_snapshot().ok();
    eventually("the node is not ready", || !only.is_ready());
    only.node.blocking().shutdown().ok();
    drop(only);

    let restarted = TestNode::open(config(&group, 0));
    eventually("the node commits", || restarted.commits());
    eventually("the corruption shows", || restarted.failing_call() == Some(StoreCall::Verify));
}

#[test]
fn a_panic_on_the_thread_of_a_caller_or_of_the_node_fails_the_node() {
    for method in ["checkpoint", "is_busy"] {
        let group = Group::new(1);
        let [only] = start(&group);
        *only.controls.panics_in.lock() = method;
        only.node.blocking().take_snapshot().ok();

        eventually("the node fails", || only.node.status().borrow().failed.is_some());
        let failure = only.node.blocking().failed().to_string();
        assert!(failure.contains(&format!("a defect in {method}")), "{failure}");
    }
}

#[tokio::test]
async fn a_panic_while_a_store_is_opened_is_an_error_or_fails_the_node() {
    let group = Group::new(1);
    let engine = Engine::<Ledger>::new(|_| panic!("a defect"));
    Node::<Engine<Ledger>>::open_with(config(&group, 0), engine).await.unwrap_err();

    // The store is opened once to see that it is empty, and again when the group exists.
    let was_opened = AtomicBool::new(false);
    let engine = Engine::new(move |dir| {
        assert!(!was_opened.swap(true, Ordering::SeqCst), "a defect");
        Ok(Ledger::open(dir, Leak::Nowhere))
    });
    let group = Group::new(1);
    let node = Node::<Engine<Ledger>>::open_with(config(&group, 0), engine).await.unwrap();
    wait_for_status(&node, |status| status.failed.is_some()).await;
}

#[tokio::test]
async fn an_engine_is_refused_what_only_commands_have() {
    let group = Group::new(1);
    let open = |config| Node::<Engine<Ledger>>::open_with(config, Ledger::engine(Leak::Nowhere));
    let refusal = open(config(&group, 0).with_sync_level(SyncLevel::Applied)).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Config);
}

#[tokio::test]
async fn a_read_that_waits_for_the_primary_does_not_hold_up_a_rebuild() {
    let group = Group::new(3);
    let [_first, second, _third] = start(&group);
    let old_store = Arc::downgrade(&second.node.shared.running().unwrap().store);

    // The read asks the primary, and is never polled again.
    let mut read = std::pin::pin!(second.node.read(ReadLevel::Linearizable, |_| ()));
    drop(read.as_mut().poll(&mut Context::from_waker(Waker::noop())));

    second.controls.is_corrupt.store(true, Ordering::SeqCst);
    eventually("the old store is closed", || old_store.strong_count() == 0);
}
