//! Tests of groups whose state the application owns.

use std::fs;
use std::sync::mpsc;
use std::time::Duration;

use outrigger_archive::{Location, Target};
use outrigger_replica::internals::layout::{SNAPSHOT_TAKEN, VALUE_OWNED};
use outrigger_replica::{ReadLevel, StoreError};
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::{DirLock, remove_all};

use super::state::{config, open_all, without_failover};
use super::{Group, wait_for_ready, wait_for_status};
use crate::group::{Node, NodeConfig, NodeRole, Restore};
use crate::state_machine::external::tests::{Tables, Trap};
use crate::state_machine::on_disk_tests::Command::Add;
use crate::{Error, ErrorKind, External, Failure};

type TableNode = Node<External<Tables>>;

async fn open(config: NodeConfig, tables: &Tables) -> Result<TableNode, Error> {
    Node::open_with(config, tables.clone()).await
}

async fn open_three(config: impl Fn(usize) -> NodeConfig, tables: &[Tables; 3]) -> Vec<TableNode> {
    open_all(|at| (config(at), tables[at].clone())).await
}

fn empty_values() -> [Tables; 3] {
    std::array::from_fn(|_| Tables::new())
}

async fn balance(node: &TableNode) -> Result<u64, Error> {
    node.read(ReadLevel::Linearizable, |tables| tables.balance(1)).await
}

fn is_foreign(error: &Error) -> bool {
    error.downcast_ref() == Some(&StoreError::ForeignValue)
}

fn is_waiting_for(reason: &str) -> impl FnMut(&crate::NodeStatus) -> bool {
    move |status| status.waiting.as_ref().is_some_and(|it| it.reason.contains(reason))
}

#[tokio::test]
async fn the_value_survives_a_failover_and_a_witness_never_touches_it() {
    let group = Group::new(3);
    let tables = empty_values();
    let config = |at| config(&group, at).with_replicas(2);
    let mut nodes = open_three(config, &tables).await;
    assert_eq!(nodes[2].write_once(1, 1, Add(1, 5)).await, Ok(5));

    nodes.remove(0).shutdown().await.unwrap();
    assert_eq!(nodes[1].write_once(1, 1, Add(1, 5)).await, Ok(5));
    assert_eq!(nodes[1].write_once(1, 2, Add(1, 1)).await, Ok(6));
    let first = open(config(0), &tables[0]).await.unwrap();
    assert_eq!(first.write_once(1, 1, Add(5, 1)).await, Err(crate::WriteError::NameReused));
    assert_eq!(balance(&first).await, Ok(6));

    // The repeated write is left out.
    let mut feed = first.subscribe(Lsn::ZERO);
    assert!(matches!(feed.recv().await, Ok((_, Add(1, 5)))));
    assert!(matches!(feed.recv().await, Ok((_, Add(1, 1)))));

    let witness = nodes.remove(1);
    witness.take_snapshot().await.unwrap();
    witness.shutdown().await.unwrap();
    let witness = open(config(2), &tables[2]).await.unwrap();
    wait_for_status(&witness, |it| it.role == NodeRole::Witness).await;
    assert_eq!(tables[2].take_calls(), [""; 0]);
    assert!(!config(2).data_dir.join(VALUE_OWNED).exists());
}

#[tokio::test]
async fn a_rebuild_restores_the_same_value_between_its_readers_and_a_failed_one_fails_the_node() {
    let group = Group::new(3);
    let tables = empty_values();
    let nodes = open_three(|at| without_failover(&group, at), &tables).await;
    let mirror = &nodes[2];
    assert_eq!(mirror.write(Add(1, 5)).await, Ok(5));
    nodes[0].take_snapshot().await.unwrap();

    let (began, has_begun) = tokio::sync::oneshot::channel();
    let (release, released) = mpsc::channel::<()>();
    let early_read = mirror.spawn_read(ReadLevel::Linearizable, move |tables| {
        began.send(()).unwrap();
        released.recv().ok();
        tables.balance(1)
    });

    let held_restore = tables[2].hold("restore");
    let begin_rebuild = async {
        has_begun.await.unwrap();
        tables[2].set(2, 99);
        mirror.handle().report_corruption("a test");
        wait_for_status(mirror, is_waiting_for("waits for all readers")).await;

        // The replica has closed once its directory is unlocked. Only the reader is left then.
        let data_dir = &mirror.shared.local.config.data_dir;
        eventually_async("the replica has closed", async || DirLock::acquire(data_dir).is_ok())
            .await;
        for _ in 0..10 {
            assert_eq!(mirror.write(Add(1, 0)).await, Ok(5));
        }
        assert!(is_waiting_for("waits for all readers")(&mirror.status().borrow()));
        assert!(!tables[2].has_called("restore"));
        drop(release);
    };
    assert_eq!(tokio::join!(early_read, begin_rebuild).0, Ok(5));

    // The value is empty now. Its node still forwards writes.
    eventually_async("the restore has begun", async || tables[2].has_called("restore")).await;
    let end_restore = async {
        assert_eq!(mirror.write(Add(3, 1)).await, Ok(1));
        drop(held_restore);
    };
    let late_read = mirror.read(ReadLevel::Local, |it| [it.balance(1), it.balance(2)]);
    assert_eq!(tokio::join!(late_read, end_restore).0, Ok([5, 0]));

    // Not even this error causes another rebuild, which would fetch the same files.
    let corrupt = StoreError::Corrupt { place: "a table".to_owned(), what: "a test".to_owned() };
    tables[2].set_trap("restore", Trap::Fail(corrupt));
    mirror.handle().report_corruption("a test");
    wait_for_status(mirror, |it| it.failed.is_some()).await;
    assert!(mirror.failed().await.to_string().contains("cannot be restored"));
    assert_eq!(balance(mirror).await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn a_missing_snapshot_is_fetched_again_and_the_value_stays_until_then() {
    let group = Group::new(3);
    let tables = empty_values();
    let nodes = open_three(|at| config(&group, at), &tables).await;
    assert_eq!(nodes[0].write_once(1, 1, Add(1, 5)).await, Ok(5));
    assert_eq!(balance(&nodes[0]).await, Ok(5));
    for node in nodes {
        node.shutdown().await.unwrap();
    }

    fs::remove_dir_all(config(&group, 0).data_dir.join("store")).unwrap();
    tables[0].take_calls();
    let open = async |at| open(config(&group, at), &tables[at]).await.unwrap();
    let first = open(0).await;
    wait_for_status(&first, is_waiting_for("it is missing")).await;
    assert_eq!((tables[0].balance(1), tables[0].take_calls()), (5, vec![]));

    let _others = tokio::join!(open(1), open(2));
    wait_for_ready(&first).await;
    assert_eq!(balance(&first).await, Ok(5));
}

#[tokio::test]
async fn a_single_node_that_has_lost_its_log_leaves_the_value_as_it_is() {
    let group = Group::new(1);
    let tables = Tables::new();
    let node = open(config(&group, 0), &tables).await.unwrap();
    assert_eq!(node.write(Add(1, 5)).await, Ok(5));
    node.shutdown().await.unwrap();
    tables.take_calls();

    // As after a crash before the first snapshot, only the log and the value have the command.
    let dir = config(&group, 0).data_dir;
    let remove = |name: &str| remove_all(&dir.join(name)).unwrap();
    ["store", SNAPSHOT_TAKEN, "wal"].into_iter().for_each(remove);
    fs::create_dir(dir.join("wal")).unwrap();
    let refused = open(config(&group, 0), &tables).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::CorruptLog, "{refused}");
    assert_eq!((tables.balance(1), tables.take_calls()), (5, vec![]));

    // Without its control file, the node creates a new replica, whose log is empty but sound.
    ["control-0", "control-1"].into_iter().for_each(remove);
    assert!(is_foreign(&open(config(&group, 0), &tables).await.unwrap_err()));
    assert_eq!((tables.balance(1), tables.take_calls()), (5, vec![]));
}

#[tokio::test]
async fn a_directory_stays_locked_while_its_import_saves_the_value() {
    let group = Group::new(1);
    let tables = Tables::with_balance(1, 40);
    let config = config(&group, 0).with_import_value(true);
    let _held_save = tables.hold("save");

    let impatient = config.clone().with_write_timeout(Duration::from_millis(100));
    let node = open(impatient, &tables).await.unwrap();
    eventually_async("the save has begun", async || tables.has_called("save")).await;
    assert_eq!(node.shutdown().await.unwrap_err().kind(), ErrorKind::InUse);
    assert_eq!(open(config, &tables).await.unwrap_err().kind(), ErrorKind::InUse);
}

#[tokio::test]
async fn only_the_value_that_a_group_begins_with_may_have_data() {
    let group = Group::new(3);
    let tables = [Tables::with_balance(1, 40), Tables::new(), Tables::new()];
    assert!(is_foreign(&open(config(&group, 0), &tables[0]).await.unwrap_err()));

    let config = |at| config(&group, at).with_import_value(true);
    assert!(is_foreign(&open(config(1), &tables[0]).await.unwrap_err()));
    let mut nodes = open_three(config, &tables).await;
    assert_eq!(nodes[1].write_once(1, 1, Add(1, 2)).await, Ok(42));
    for node in &nodes {
        assert_eq!(balance(node).await, Ok(42));
    }

    // The setting stays, but a node that joins an existing group imports nothing.
    nodes.remove(0).shutdown().await.unwrap();
    fs::remove_dir_all(config(0).data_dir).unwrap();
    tables[0].take_calls();
    let wiped = open(config(0), &tables[0]).await.unwrap();
    wait_for_status(&wiped, |it| it.failed.is_some()).await;
    assert!(matches!(wiped.failed().await, Failure::Unusable(error) if is_foreign(&error)));
    assert_eq!((tables[0].balance(1), tables[0].take_calls()), (42, vec![]));
    wiped.shutdown().await.unwrap();

    let emptied = open(config(0), &Tables::new()).await.unwrap();
    assert_eq!(balance(&emptied).await, Ok(42));
}

#[tokio::test]
async fn imported_files_and_later_commands_pass_through_an_archive_up_to_a_restore_point() {
    let old = Group::new(1);
    let existing = old.dir.path().join("existing");
    fs::create_dir_all(existing.join("tables")).unwrap();
    fs::write(existing.join("tables/1"), "40").unwrap();

    let url = format!("file://{}/archive", old.dir.path().display());
    let source = config(&old, 0).with_import(existing).with_archive(&url);
    let source = open(source, &Tables::new()).await.unwrap();
    assert_eq!(balance(&source).await, Ok(40));
    source.create_restore_point("imported").await.unwrap();
    assert_eq!(source.write_once(1, 1, Add(1, 2)).await, Ok(42));
    source.create_restore_point("answer").await.unwrap();
    assert_eq!(source.write(Add(1, 100)).await, Ok(142));
    source.shutdown().await.unwrap();

    let new = Group::new(3);
    let restore = Restore::new(Location::new(url), Target::Name("answer".to_owned()));
    let config = |at| config(&new, at).with_restore(restore.clone());
    for node in &open_three(config, &empty_values()).await {
        assert_eq!(balance(node).await, Ok(42));
        assert_eq!(node.write_once(1, 1, Add(1, 2)).await, Ok(42));
    }
}

#[tokio::test]
async fn the_value_goes_on_after_a_forced_recovery() {
    let group = Group::new(3);
    let tables = empty_values();
    let mut nodes = open_three(|at| config(&group, at), &tables).await;
    assert_eq!(nodes[2].write_once(1, 1, Add(1, 5)).await, Ok(5));
    assert_eq!(balance(&nodes[2]).await, Ok(5));

    let survivor = nodes.remove(2);
    for node in nodes.into_iter().rev() {
        node.shutdown().await.unwrap();
    }
    survivor.force_primary(&group.peers[..2]).await.unwrap();
    assert_eq!(survivor.write_once(1, 2, Add(1, 1)).await, Ok(6));
}

#[tokio::test]
async fn a_node_that_a_forced_recovery_has_left_out_does_not_touch_its_value() {
    let group = Group::new(3);
    let tables = empty_values();
    let mut nodes = open_three(|at| without_failover(&group, at), &tables).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    assert_eq!(nodes[0].write_once(1, 1, Add(1, 5)).await, Ok(5));
    for node in nodes.into_iter().rev() {
        node.shutdown().await.unwrap();
    }

    let survivor = open(config(&group, 2), &tables[2]).await.unwrap();
    survivor.force_primary(&group.peers[..2]).await.unwrap();

    tables[0].take_calls();
    let returned = open(config(&group, 0), &tables[0]).await.unwrap();
    let failure = tokio::select! {
        failure = returned.failed() => failure,
        _ = survivor.add_node(&group.peers[0], crate::MemberKind::Replica) => returned.failed().await,
    };
    assert!(matches!(failure, Failure::HasOnlyCopy { .. }), "{failure}");
    assert_eq!((tables[0].take_calls(), tables[0].balance(1)), (Vec::new(), 5));
}
