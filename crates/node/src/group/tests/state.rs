//! Tests of where a node's state comes from, and of what happens when it is wrong.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_archive::{Location, Target};
use outrigger_replica::ReadLevel;
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::api::Journal;
use super::{Counters, Group, add, bootstrap_config, wait_for_status};
use crate::group::admin::group_state::GroupState;
use crate::group::{Node, NodeConfig, NodeRole, Restore};
use crate::state_machine::file_snapshot_tests::{Sum, SumOptions};
use crate::state_machine::on_disk_tests::{Accounts, Command};
use crate::state_machine::{OnDisk, OnDiskStateMachine, ReplicatedState, StateMachine};
use crate::{ErrorKind, StateMismatch};

const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn config(group: &Group, at: usize) -> NodeConfig {
    let dir = group.dir.path().join(at.to_string());
    let config = bootstrap_config(dir, &group.peers[at], &group.peers);
    config.with_replicas(group.peers.len()).with_write_timeout(LIMIT)
}

/// The first node stays the primary, even if the machine stalls.
pub(super) fn without_failover(group: &Group, at: usize) -> NodeConfig {
    let mut config = config(group, at).with_takeover(LIMIT);
    config.settings.disk_probe_timeout = LIMIT;
    config
}

/// Opens three nodes, and waits until all have the state.
pub(super) async fn open_all<S: ReplicatedState>(
    open: impl Fn(usize) -> (NodeConfig, S::Options),
) -> Vec<Node<S>> {
    let mut nodes = Vec::new();
    for (config, options) in (0..3).map(open) {
        nodes.push(Node::open_with(config, options).await.unwrap());
    }
    for node in &nodes {
        wait_for_status(node, |it| it.readiness.is_ready()).await;
    }
    nodes
}

/// Lets the nodes compare the state that they have now, and returns which of them report trouble.
async fn compare<S: ReplicatedState>(group: &Group, nodes: &[Node<S>]) -> Vec<bool> {
    let running = Vec::from_iter(nodes.iter().map(|node| node.shared.running().unwrap()));
    let now: Lsn = running.iter().map(|it| it.member.replica().status().commit).max().unwrap();
    // The primary comes last: its snapshot begins the round, which a store may decline during its own.
    for (node, running) in nodes.iter().zip(&running).rev() {
        running.member.replica().applied(now).await.unwrap();
        node.take_snapshot().await.unwrap();
    }
    for (node, running) in nodes.iter().zip(&running) {
        let state_mismatch = &running.member.state_mismatch;
        outrigger_testkit::eventually_async("the round is judged", async || {
            let round = state_mismatch.findings().round;
            round.at > now && round.own.value().and(round.announced).is_some()
        })
        .await;

        let differs_at = state_mismatch.findings().differs_at;
        let found = differs_at.map(|at| StateMismatch::FromPrimary { at });
        wait_for_status(node, |it| it.state_mismatch == found).await;
    }
    let state = GroupState::read(&group.peers, None).await.unwrap();
    state.reports().map(|report| report.trouble.is_some()).collect()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sets(HashMap<u64, HashSet<u64>>);

impl StateMachine for Sets {
    /// Whether to draw a random number.
    type Command = bool;
    type Reply = HashSet<u64>;

    fn apply(&mut self, is_random: bool) -> HashSet<u64> {
        let first = if is_random { getrandom::u64().unwrap() / 2 } else { 0 };
        self.0 = (0..20).map(|key| (key, (first..first + 20).collect())).collect();
        self.0[&0].clone()
    }
}

#[tokio::test]
async fn replicas_report_different_states_but_not_different_orders_of_a_hash_map() {
    let group = Group::new(3);
    let nodes = open_all::<Sets>(|at| (without_failover(&group, at), ())).await;
    nodes[0].write_once(1, 1, true).await.unwrap();
    assert_eq!(compare(&group, &nodes).await, [false, true, true]);
    let read = async |at: usize| nodes[at].read(ReadLevel::Linearizable, |_| ()).await;
    assert_eq!(read(0).await, Ok(()));
    assert_eq!(read(1).await.unwrap_err().kind(), ErrorKind::CorruptState);
    assert_eq!(nodes[1].status().borrow().readiness, crate::Readiness::Impaired);

    nodes[0].write_once(1, 2, false).await.unwrap();
    assert_eq!(compare(&group, &nodes).await, [false; 3]);
    assert_eq!(read(1).await, Ok(()));
    // The marks of a comparison lie between these two.
    let mut feed = nodes[1].subscribe(Lsn::ZERO);
    assert!(feed.recv().await.unwrap().1 && !feed.recv().await.unwrap().1);
}

#[tokio::test]
async fn a_state_on_disk_that_differs_is_reported_even_after_a_restart() {
    let group = Group::new(3);
    // No two states are equal, so no majority decides.
    let options = |at| SumOptions { surplus: at as u64, ..SumOptions::default() };
    let open = |at| (without_failover(&group, at), options(at));
    let mut nodes = open_all::<OnDisk<Sum>>(open).await;
    nodes[0].write_once(1, 1, 5).await.unwrap();
    assert_eq!(compare(&group, &nodes).await, [false, true, true]);
    nodes.remove(2).shutdown().await.unwrap();
    let third = Node::<OnDisk<Sum>>::open(config(&group, 2)).await.unwrap();
    wait_for_status(&third, |it| it.state_mismatch.is_some()).await;
}

#[tokio::test]
async fn the_files_of_a_state_pass_through_an_archive_to_every_node_of_a_new_group() {
    let (old, new) = (Group::new(1), Group::new(3));
    let url = format!("file://{}", old.dir.path().join("archive").display());
    // The log knows nothing of an imported sum, so only the files can carry it.
    let existing = Sum::existing(40);
    let source = config(&old, 0).with_import(existing.path()).with_archive(&url);
    let source = Node::<OnDisk<Sum>>::open(source).await.unwrap();
    assert_eq!(source.write_once(1, 1, 2).await, Ok(42));
    source.create_restore_point("answer").await.unwrap();
    source.shutdown().await.unwrap();

    let restore = || Restore::new(Location::new(&url), Target::Latest);
    let open = |at| (config(&new, at).with_restore(restore()), SumOptions::default());
    for node in &open_all::<OnDisk<Sum>>(open).await {
        assert_eq!(node.read(ReadLevel::Linearizable, Sum::total).await, Ok(42));
        assert_eq!(node.write_once(1, 1, 2).await, Ok(42));
    }
}

#[tokio::test]
async fn a_replica_with_an_older_state_is_rebuilt_from_files_too() {
    let group = Group::new(3);
    let options = |at| SumOptions { surplus: at as u64, ..SumOptions::default() };
    let open = |at| (without_failover(&group, at), options(at));
    let nodes = open_all::<OnDisk<Sum>>(open).await;
    nodes[0].write_once(1, 1, 5).await.unwrap();
    assert_eq!(compare(&group, &nodes).await, [false, true, true]);
    nodes[2].shared.local.member().unwrap().replica().report_store_corruption("a test".to_owned());
    wait_for_status(&nodes[2], |it| it.state_mismatch.is_none() && it.role == NodeRole::Mirror)
        .await;
    assert_eq!(nodes[2].read(ReadLevel::Linearizable, Sum::total).await, Ok(5));
}

#[tokio::test]
async fn a_group_is_bootstrapped_from_an_existing_database_which_stays_as_it_is() {
    let (group, dir) = (Group::new(3), tempfile::tempdir().unwrap());
    let existing = Accounts::open(dir.path(), &()).unwrap();
    let mut transaction = existing.begin().unwrap();
    Accounts::apply(&mut transaction, Command::Set(1, 5)).unwrap();
    existing.commit(transaction).and_then(|()| existing.sync()).unwrap();
    drop(existing);
    let file = || std::fs::read(dir.path().join("accounts")).unwrap();
    let before = file();

    let open = |at| (config(&group, at).with_import(dir.path()), ());
    for node in &open_all::<OnDisk<Accounts>>(open).await {
        assert_eq!(node.write_once(1, 1, Command::Add(1, 1)).await, Ok(6));
        assert_eq!(node.read(ReadLevel::Linearizable, |it| it.balance(1)).await, Ok(6));
    }
    assert!(file() == before);
}

#[tokio::test]
#[ignore = "slow"]
async fn initial_members_that_lack_the_first_state_do_not_elect_each_other() {
    let group = Group::new(3);
    let path = group.dir.path().join("counters.cbor");
    let file = std::fs::File::create(&path).unwrap();
    ciborium::into_writer(&Counters([add("a")].into()), file).unwrap();

    // A journal cannot be read from a snapshot of counters, so these two nodes stay empty.
    let config = |at| config(&group, at).with_import(&path);
    let second = Node::<Journal>::open(config(1)).await.unwrap();
    let third = Node::<Journal>::open(config(2)).await.unwrap();

    let first = Node::<Counters>::open(config(0)).await.unwrap();
    let is_primary = async || first.shared.local.member().is_some_and(|it| it.is_primary());
    outrigger_testkit::eventually_async("the first node begins its epoch", is_primary).await;
    first.shutdown().await.unwrap();

    // A fetch that the shutdown has interrupted takes 10 s to give up.
    tokio::select! {
        () = wait_for_status(&second, |it| it.role == NodeRole::Primary) => panic!("it is empty"),
        () = wait_for_status(&third, |it| it.role == NodeRole::Primary) => panic!("it is empty"),
        () = tokio::time::sleep(Duration::from_secs(15)) => {}
    }
}

#[tokio::test]
async fn an_import_that_is_missing_bootstraps_no_group_and_is_not_read_after_the_bootstrap() {
    let group = Group::new(1);
    let path = group.dir.path().join("counters.cbor");
    let open = async || Node::<Counters>::open(config(&group, 0).with_import(&path)).await.unwrap();
    let node = open().await;
    assert_eq!(node.init().await.unwrap_err().kind(), ErrorKind::Refused);
    node.shutdown().await.unwrap();
    let file = std::fs::File::create(&path).unwrap();
    ciborium::into_writer(&Counters([add("a")].into()), file).unwrap();
    for expected in [2, 3] {
        let node = open().await;
        assert_eq!(node.write(add("a")).await, Ok(expected));
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_spawned_read_that_blocks_stops_neither_its_runtime_nor_writes() {
    let group = Group::new(1);
    let node = Node::<OnDisk<Sum>>::open(config(&group, 0)).await.unwrap();
    let (began, has_begun) = tokio::sync::oneshot::channel();
    let (written, reply) = std::sync::mpsc::channel();
    let read = node.spawn_read(ReadLevel::Local, move |_| {
        began.send(()).unwrap();
        reply.recv_timeout(LIMIT).unwrap()
    });
    let write = async {
        has_begun.await.unwrap();
        written.send(node.write(5).await).unwrap();
    };
    assert_eq!(tokio::join!(read, write).0, Ok(Ok(5)));
}

/// Flips a bit in the snapshot of a node, and returns the file's path and new contents.
fn corrupt_snapshot(data_dir: &Path) -> (PathBuf, Vec<u8>) {
    let path = data_dir.join("store/snapshot");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    (path, bytes)
}

#[tokio::test]
async fn a_corrupt_snapshot_is_fetched_again_once_a_primary_serves_and_is_never_deleted() {
    let group = Group::new(3);
    let nodes = open_all::<Counters>(|at| (config(&group, at), ())).await;
    assert_eq!(nodes[0].write_once(1, 1, add("a")).await, Ok(1));
    assert_eq!(nodes[0].read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(1));
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    let (path, corrupt) = corrupt_snapshot(&config(&group, 0).data_dir);
    let open = async |at| Node::<Counters>::open(config(&group, at)).await.unwrap();
    let first = open(0).await;
    wait_for_status(&first, |it| {
        it.waiting.as_ref().is_some_and(|it| it.reason.contains("corrupt"))
    })
    .await;
    assert_eq!(std::fs::read(&path).unwrap(), corrupt);

    let _others = tokio::join!(open(1), open(2));
    wait_for_status(&first, |it| it.readiness.is_ready()).await;
    assert_eq!(first.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(1));
    let kept = group.dir.path().join("0/set-aside/store/snapshot");
    assert_eq!(std::fs::read(kept).unwrap(), corrupt);
}

#[tokio::test]
async fn the_only_replica_does_not_open_with_a_corrupt_snapshot_and_keeps_it() {
    let group = Group::new(1);
    let node = Node::<Counters>::open(config(&group, 0)).await.unwrap();
    node.write(add("a")).await.unwrap();
    node.shutdown().await.unwrap();
    let (path, corrupt) = corrupt_snapshot(&config(&group, 0).data_dir);
    let error = Node::<Counters>::open(config(&group, 0)).await.unwrap_err();
    assert_eq!((error.kind(), std::fs::read(path).unwrap()), (ErrorKind::CorruptState, corrupt));
}
