//! Tests of a group whose database takes long to copy and to check, or is converted when it opens.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use outrigger_replica::{ReadLevel, StateStore, StoreError};
use outrigger_testkit::{TIMEOUT, eventually_async};
use outrigger_wal::Lsn;
use parking_lot::RwLock;

use super::{Group, bootstrap_config, wait_for_ready, wait_for_status};
use crate::group::{Node, NodeConfig};
use crate::node_core::{ArchiveFault, Condition};
use crate::state_machine::on_disk_tests::{Accounts, Command};
use crate::state_machine::{CopyStep, NodeEntries, OnDisk, OnDiskStateMachine, OnDiskStore};

/// A call that counts itself, and that waits while the test holds the lock.
#[derive(Default)]
struct Call {
    count: AtomicUsize,
    gate: RwLock<()>,
}

impl Call {
    fn make(&self) {
        self.count.fetch_add(1, SeqCst);
        drop(self.gate.read());
    }

    /// Holds the calls up until the result is dropped.
    fn hold(self: &Arc<Self>) -> std::sync::mpsc::Sender<()> {
        let (release, released) = std::sync::mpsc::channel();
        let (held, is_held) = std::sync::mpsc::channel();
        let call = Arc::clone(self);
        std::thread::spawn(move || {
            let _closed = call.gate.write();
            held.send(()).unwrap();
            released.recv().ok();
        });
        is_held.recv().unwrap();
        release
    }

    async fn wait_for(&self, count: usize) {
        eventually_async("the call is made", async || self.count.load(SeqCst) >= count).await;
    }
}

#[derive(Clone, Default)]
struct Calls {
    copy_to: Arc<Call>,
    verify: Arc<Call>,
}

/// From version 1 on, each deposit counts twice, which stands for a new column that `apply` fills.
struct Watched<const VERSION: u32>(Accounts, Calls);

impl<const VERSION: u32> OnDiskStateMachine for Watched<VERSION> {
    type Command = Command;
    type Reply = u64;
    type Options = Calls;
    type Transaction<'a> = redb::WriteTransaction;

    const STATE_VERSION: u32 = VERSION;

    fn open(dir: &Path, calls: &Calls) -> Result<Self, StoreError> {
        Ok(Self(Accounts::open(dir, &())?, calls.clone()))
    }

    fn begin(&self) -> Result<redb::WriteTransaction, StoreError> {
        self.0.begin()
    }

    fn apply(
        transaction: &mut redb::WriteTransaction,
        command: Command,
    ) -> Result<u64, StoreError> {
        let Command::Add(account, amount) = command else {
            return Accounts::apply(transaction, command);
        };
        Accounts::apply(transaction, Command::Add(account, amount << VERSION))
    }

    fn set_node_entry(
        transaction: &mut redb::WriteTransaction,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        Accounts::set_node_entry(transaction, key, value)
    }

    fn commit(&self, transaction: redb::WriteTransaction) -> Result<(), StoreError> {
        self.0.commit(transaction)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.0.sync()
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        self.0.node_entries()
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        self.1.copy_to.make();
        self.0.copy_to(dir)
    }

    fn verify(&self, _: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.1.verify.make();
        Ok(())
    }
}

fn config(group: &Group, index: usize) -> NodeConfig {
    let dir = group.dir.path().join(index.to_string());
    let config = bootstrap_config(dir, &group.peers[index], &group.peers);
    config.with_replicas(group.peers.len()).with_write_timeout(TIMEOUT)
}

/// After an import, every other node needs a copy.
fn importing(group: &Group, index: usize) -> NodeConfig {
    let old = group.dir.path().join("old");
    if !old.exists() {
        std::fs::create_dir(&old).unwrap();
        Accounts::open(&old, &()).unwrap();
    }
    config(group, index).with_import(old)
}

async fn open<const VERSION: u32>(
    config: NodeConfig,
    calls: &Calls,
) -> Node<OnDisk<Watched<VERSION>>> {
    Node::open_with(config, calls.clone()).await.unwrap()
}

async fn wait_for_step(node: &Node<OnDisk<Watched<0>>>, step: CopyStep) {
    wait_for_status(node, |status| status.copy.is_some_and(|copy| copy.step == step)).await;
}

#[tokio::test]
async fn two_nodes_share_one_copy_that_is_checked_once() {
    let group = Group::new(3);
    let (source, recipients) = (Calls::default(), Calls::default());
    let copy = source.copy_to.hold();

    let primary = open::<0>(importing(&group, 0), &source).await;
    let mirrors = [
        open(importing(&group, 1), &recipients).await,
        open(importing(&group, 2), &recipients).await,
    ];
    wait_for_step(&primary, CopyStep::Copying).await;
    for mirror in &mirrors {
        wait_for_step(mirror, CopyStep::WaitingForSource).await;
    }

    // The import and the first scrub of the primary have a check each.
    source.verify.wait_for(2).await;
    let checks_of_empty_stores = recipients.verify.count.load(SeqCst);
    drop(copy);
    for mirror in &mirrors {
        wait_for_ready(mirror).await;
    }

    assert_eq!((source.copy_to.count.load(SeqCst), source.verify.count.load(SeqCst)), (1, 3));
    assert_eq!(recipients.verify.count.load(SeqCst), checks_of_empty_stores);
}

#[tokio::test]
async fn neither_a_start_nor_a_shutdown_waits_for_a_check() {
    let group = Group::new(3);
    let (quick, slow) = (Calls::default(), Calls::default());
    let nodes = [open::<0>(config(&group, 0), &quick).await, open(config(&group, 1), &quick).await];
    let mirror = open::<0>(config(&group, 2), &quick).await;
    nodes[0].write(Command::Set(1, 5)).await.unwrap();
    wait_for_ready(&mirror).await;
    mirror.shutdown().await.unwrap();

    let check = slow.verify.hold();
    let mirror = open::<0>(config(&group, 2), &slow).await;
    wait_for_ready(&mirror).await;
    slow.verify.wait_for(1).await;
    mirror.shutdown().await.unwrap();

    // The check still has the database open, which `redb` allows only once.
    let reopening = tokio::spawn(Node::<OnDisk<Watched<0>>>::open_with(config(&group, 2), quick));
    tokio::time::sleep(std::time::Duration::from_millis(400)).await;
    assert!(!reopening.is_finished());
    drop(check);

    let mirror = reopening.await.unwrap().unwrap();
    assert_eq!(mirror.read(ReadLevel::Linearizable, |state| state.0.balance(1)).await.unwrap(), 5);
    assert_eq!(slow.verify.count.load(SeqCst), 1);
}

#[test]
fn a_check_outlasts_as_much_log_as_the_database_is_large() {
    const MIB: u64 = 1 << 20;

    for (database_bytes, log_bytes, expected) in [
        (0, 200 * MIB, Ok(())),
        (0, 300 * MIB, Err(StoreError::Cancelled)),
        (4_000 * MIB, 3_000 * MIB, Ok(())),
        (4_000 * MIB, 5_000 * MIB, Err(StoreError::Cancelled)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let calls = Arc::new(Calls::default());
        let store = OnDiskStore::<Watched<0>>::open(dir.path(), &calls).unwrap();
        let sparse = std::fs::File::create(dir.path().join("pages")).unwrap();
        sparse.set_len(database_bytes).unwrap();

        // The log grows at the first look at the check, which may end only at the second.
        let mut held = Some(calls.verify.hold());
        let checked = store.verify(&mut |_| {
            if store.applied() == Lsn(log_bytes) {
                held = None;
            }
            store.advance(Lsn(log_bytes));
            true
        });
        assert_eq!(checked, expected, "{database_bytes} {log_bytes}");
    }
}

#[tokio::test]
async fn an_archive_that_waits_for_its_first_copy_shows_that_and_delays_no_shutdown() {
    let group = Group::new(1);
    let calls = Calls::default();
    let _copy = calls.copy_to.hold();

    let archive = format!("file://{}", group.dir.path().join("archive").display());
    let node = open::<0>(importing(&group, 0).with_archive(archive), &calls).await;
    node.write(Command::Set(1, 5)).await.unwrap();
    calls.copy_to.wait_for(1).await;

    let fault = Condition::ArchiveFault(ArchiveFault::NothingRestorable);
    wait_for_status(&node, |status| status.conditions().contains(&fault)).await;
    assert!(node.archive_status().unwrap().lag_bytes > 0);
    assert_eq!(node.members().await[0].trouble, Some(fault.to_string()));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_import_of_the_wrong_directory_starts_no_group() {
    let group = Group::new(1);
    let parent = group.dir.path().join("parent");
    std::fs::create_dir_all(parent.join("data")).unwrap();
    Accounts::open(&parent.join("data"), &()).unwrap();

    let node = open::<0>(config(&group, 0).with_import(parent), &Calls::default()).await;
    let failure = node.failed().await.to_string();
    assert!(failure.contains("it has no data in accounts"), "{failure}");
}

#[tokio::test]
async fn databases_that_were_converted_at_different_points_end_up_equal() {
    let group = Group::new(3);
    let calls = Calls::default();
    let mut old = Vec::new();
    for index in 0..3 {
        old.push(open::<0>(config(&group, index), &calls).await);
    }

    let mut new = Vec::new();
    while let Some(node) = old.last() {
        for node in &old {
            wait_for_ready(node).await;
        }
        node.write_once(1, 4 - old.len() as u64, Command::Add(1, 1)).await.unwrap();
        node.read(ReadLevel::Linearizable, |_| ()).await.unwrap();
        old.pop().unwrap().shutdown().await.unwrap();

        let node = open::<1>(config(&group, old.len()), &calls).await;
        wait_for_ready(&node).await;
        new.push(node);
    }

    eventually_async("all nodes are ready, and agree", async || {
        let mut balances = Vec::new();
        for node in &new {
            let balance = node.read(ReadLevel::Linearizable, |state| state.0.balance(1)).await.ok();
            balances.push(balance.filter(|_| node.status().borrow().readiness.is_ready())?);
        }
        balances.iter().all(|balance| *balance == balances[0]).then_some(())
    })
    .await;
}
