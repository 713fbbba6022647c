//! Tests of a node whose state is wrong or damaged, and which fetches that of its primary.

use std::path::{Path, PathBuf};

use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;

use super::state::{config, open_all};
use super::{Counters, Group, add, wait_for_status};
use crate::group::{Node, NodeConfig};
use crate::state_machine::OnDisk;
use crate::state_machine::file_snapshot_tests::{Sum, SumOptions};
use crate::{ErrorKind, WaitingFor};

fn data_dir(group: &Group, at: usize) -> PathBuf {
    config(group, at).data_dir
}

/// Links the log and the store of a new node to directories that look like empty disks.
pub(super) fn link_volumes(dir: &Path) {
    std::fs::create_dir(dir).unwrap();
    for name in ["wal", "store"] {
        let disk = dir.with_extension(name);
        std::fs::create_dir_all(disk.join("lost+found")).unwrap();
        std::os::unix::fs::symlink(disk, dir.join(name)).unwrap();
    }
}

/// Lets the node `odd` apply a command wrongly, and checks that it alone gets another state.
async fn assert_outvoted_node_is_rebuilt(odd: usize) {
    let group = Group::new(3);
    let options = |at| SumOptions { surplus: u64::from(at == odd), ..SumOptions::default() };
    let nodes = open_all::<OnDisk<Sum>>(|at| (config(&group, at), options(at))).await;
    nodes[0].write_once(1, 1, 5).await.unwrap();
    assert_ne!(nodes[odd].read(ReadLevel::Linearizable, Sum::total).await, Ok(5));

    nodes[0].take_snapshot().await.unwrap();
    eventually_async("the node has the state of the majority", async || {
        nodes[odd].read(ReadLevel::Linearizable, Sum::total).await == Ok(5)
    })
    .await;

    for (at, node) in nodes.iter().enumerate() {
        wait_for_status(node, |it| it.readiness.is_ready() && it.state_mismatch.is_none()).await;
        assert_eq!(data_dir(&group, at).join("set-aside/store").exists(), at == odd);
    }
}

#[tokio::test]
async fn a_mirror_that_differs_from_a_majority_is_rebuilt() {
    assert_outvoted_node_is_rebuilt(2).await;
}

#[tokio::test]
async fn a_primary_that_differs_from_a_majority_is_rebuilt_and_the_others_are_not_blamed() {
    assert_outvoted_node_is_rebuilt(0).await;
}

#[tokio::test]
async fn an_outvoted_state_does_not_open_again_after_a_restart() {
    let group = Group::new(3);
    let nodes = open_all::<Counters>(|at| (config(&group, at), ())).await;
    let state_mismatch = nodes[2].shared.local.member().unwrap().state_mismatch.clone();
    state_mismatch.update(|findings| findings.mark_outvoted(Lsn(1)));
    for node in nodes.into_iter().rev() {
        node.shutdown().await.unwrap();
    }

    let third = Node::<Counters>::open(config(&group, 2)).await.unwrap();
    let waiting = third.status().borrow().waiting.clone();
    assert_eq!(waiting.map(|waiting| waiting.on), Some(WaitingFor::State));
}

/// Stops a group whose counter `a` is 3, damages its first node, and checks that this one refuses
/// reads while it is alone, and heals once the others are back.
async fn assert_heals(group: &Group, config: impl Fn(usize) -> NodeConfig, damage: impl FnOnce()) {
    let nodes = open_all::<Counters>(|at| (config(at), ())).await;
    for sequence in 1..=3 {
        nodes[0].write_once(1, sequence, add("a")).await.unwrap();
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    damage();

    let impatient = config(0).with_write_timeout(std::time::Duration::from_millis(300));
    let first = Node::<Counters>::open(impatient).await.unwrap();
    wait_for_status(&first, |it| it.waiting.as_ref().is_some_and(|it| it.on == WaitingFor::State))
        .await;
    let read = first.read(ReadLevel::Local, |_| ()).await;
    assert_eq!(read.unwrap_err().kind(), ErrorKind::CatchingUp);
    assert!(!data_dir(group, 0).join("set-aside").exists());
    first.shutdown().await.unwrap();

    let open = async |at| Node::<Counters>::open(config(at)).await.unwrap();
    let (first, _second, _third) = tokio::join!(open(0), open(1), open(2));
    wait_for_status(&first, |it| it.readiness.is_ready()).await;
    assert_eq!(first.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(3));
    assert!(data_dir(group, 0).join("set-aside").exists());
}

#[tokio::test]
async fn a_missing_snapshot_is_fetched_again() {
    // The log of an imported group does not reach back to the empty state.
    let group = Group::new(3);
    let path = group.dir.path().join("counters.cbor");
    ciborium::into_writer(&Counters::default(), std::fs::File::create(&path).unwrap()).unwrap();

    link_volumes(&data_dir(&group, 0));
    let snapshot = data_dir(&group, 0).join("store/snapshot");
    let remove_snapshot = || std::fs::remove_file(snapshot).unwrap();
    assert_heals(&group, |at| config(&group, at).with_import(&path), remove_snapshot).await;
}

#[tokio::test]
async fn a_corrupt_log_is_fetched_again() {
    let group = Group::new(3);
    let dir = data_dir(&group, 0);
    let corrupt_log = || {
        // Without the snapshot, the node needs its whole log.
        std::fs::remove_file(dir.join("store/snapshot")).unwrap();
        let segment = dir.join("wal").join(outrigger_wal::FileId::Segment(0).name());
        let mut bytes = std::fs::read(&segment).unwrap();
        bytes[8_192 + 20] ^= 1;
        std::fs::write(&segment, bytes).unwrap();
    };
    assert_heals(&group, |at| config(&group, at), corrupt_log).await;
}

#[tokio::test]
async fn a_new_log_disk_is_refused_until_it_is_accepted_and_then_counts_as_lost() {
    let group = Group::new(3);
    let dir = data_dir(&group, 0);
    link_volumes(&dir);
    let nodes = open_all::<OnDisk<Sum>>(|at| (config(&group, at), SumOptions::default())).await;
    nodes[0].write_once(1, 1, 5).await.unwrap();
    for node in nodes {
        node.shutdown().await.unwrap();
    }

    let open = |at| Node::<OnDisk<Sum>>::open_with(config(&group, at), SumOptions::default());
    let disk = dir.with_extension("wal");
    let acceptance = dir.join("wal/outrigger-new-disk");
    std::fs::remove_dir_all(&disk).unwrap();
    for state in ["dangling", "empty"] {
        let error = open(0).await.unwrap_err().to_string();
        assert!(error.contains(acceptance.to_str().unwrap()), "{state}: {error}");
        std::fs::create_dir_all(&disk).unwrap();
    }

    std::fs::write(acceptance, "").unwrap();
    let first = open(0).await.unwrap();
    wait_for_status(&first, |it| it.waiting.as_ref().is_some_and(|it| it.on == WaitingFor::State))
        .await;

    let _others = tokio::try_join!(open(1), open(2)).unwrap();
    wait_for_status(&first, |it| it.readiness.is_ready()).await;
    assert_eq!(first.read(ReadLevel::Linearizable, Sum::total).await, Ok(5));
    assert!(dir.join("wal").is_symlink() && dir.join("store").is_symlink());
    eventually_async("the disk of the store is probed", async || {
        dir.join("store/outrigger-volume/probe").exists()
    })
    .await;
}
