//! Tests of groups in which several stores are corrupt at once.
//!
//! Corrupt mirrors used to be rebuilt from a corrupt primary, and their own stores were deleted.
//! The copies counted as sound, so the primary was rebuilt from them, and rows that had had a good
//! copy were gone while every node was ready.

use std::path::PathBuf;

use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;

use super::state::{config, open_all, without_failover};
use super::{Counters, Group, add, wait_for_ready, wait_for_status};
use crate::group::{Node, NodeConfig, NodeRole, NodeStatus};
use crate::{Readiness, WaitingFor};

const MARKER: &str = "store/outrigger-damaged";

fn path(group: &Group, at: usize, name: &str) -> PathBuf {
    config(group, at).data_dir.join(name)
}

fn waits_with(status: &NodeStatus, words: &str) -> bool {
    let waiting = status.waiting.as_ref();
    waiting.is_some_and(|it| it.on == WaitingFor::State && it.reason.contains(words))
}

/// The log of an imported group does not reach back to the empty state, so an emptied node has to
/// copy a store.
fn imported(group: &Group, at: usize) -> NodeConfig {
    let file = group.dir.path().join("counters.cbor");
    if !file.exists() {
        ciborium::into_writer(&Counters::default(), std::fs::File::create(&file).unwrap()).unwrap();
    }
    config(group, at).with_import(file)
}

/// Shuts the nodes down with all their stores marked as corrupt. The first node reports that itself,
/// once no other one is left that could heal it.
async fn stop_as_corrupt(group: &Group, mut nodes: Vec<Node<Counters>>) {
    let others = nodes.split_off(1);
    for (at, node) in (1..).zip(others) {
        node.shutdown().await.unwrap();
        std::fs::write(path(group, at, MARKER), "a bad row").unwrap();
    }

    nodes[0].handle().report_corruption("a bad row");
    nodes.remove(0).shutdown().await.unwrap();
}

async fn wait_for_advice(nodes: impl IntoIterator<Item = &Node<Counters>>) {
    for node in nodes {
        wait_for_status(node, |status| {
            let has_role = matches!(status.role, NodeRole::Primary | NodeRole::Mirror);
            has_role && status.readiness == Readiness::Impaired && waits_with(status, MARKER)
        })
        .await;
    }
}

#[tokio::test]
async fn if_every_store_is_corrupt_all_are_kept_until_one_is_repaired() {
    let group = Group::new(3);
    let open = async |at| Node::<Counters>::open(config(&group, at)).await.unwrap();
    let nodes = open_all::<Counters>(|at| (config(&group, at), ())).await;
    assert_eq!(nodes[1].write_once(1, 1, add("a")).await, Ok(1));
    stop_as_corrupt(&group, nodes).await;

    let mut nodes = vec![open(0).await, open(1).await, open(2).await];
    wait_for_advice(&nodes).await;
    assert_eq!(nodes[1].write_once(1, 2, add("a")).await, Ok(2));
    assert!((0..3).all(|at| !path(&group, at, "set-aside").exists()));

    nodes.pop().unwrap().shutdown().await.unwrap();
    std::fs::remove_file(path(&group, 2, MARKER)).unwrap();
    nodes.push(open(2).await);
    for (at, node) in nodes.iter().enumerate() {
        wait_for_ready(node).await;
        assert_eq!(node.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(2));
        assert_eq!(path(&group, at, "set-aside").join(MARKER).exists(), at != 2);
    }
}

#[tokio::test]
async fn only_an_empty_node_copies_a_corrupt_primary_and_it_inherits_the_mark() {
    let group = Group::new(3);
    let mut nodes = open_all::<Counters>(|at| (imported(&group, at), ())).await;
    assert_eq!(nodes[0].write_once(1, 1, add("a")).await, Ok(1));
    nodes.pop().unwrap().shutdown().await.unwrap();
    stop_as_corrupt(&group, nodes).await;
    let open = async |at| Node::<Counters>::open(imported(&group, at)).await.unwrap();
    let corrupt = [open(0).await, open(1).await];
    wait_for_advice(&corrupt).await;

    let snapshot = path(&group, 2, "store/snapshot");
    std::fs::write(&snapshot, "a part of this is still good").unwrap();
    let damaged = open(2).await;
    wait_for_status(&damaged, |status| waits_with(status, "a bad row")).await;
    damaged.shutdown().await.unwrap();
    assert_eq!(std::fs::read(&snapshot).unwrap(), b"a part of this is still good");

    std::fs::remove_dir_all(path(&group, 2, "")).unwrap();
    let emptied = open(2).await;
    wait_for_advice([&emptied]).await;
    assert_eq!(emptied.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(1));
    assert!(path(&group, 2, MARKER).exists());
}

#[tokio::test]
async fn a_store_that_is_replaced_for_a_reported_corruption_is_set_aside() {
    let group = Group::new(3);
    let nodes = open_all::<Counters>(|at| (without_failover(&group, at), ())).await;
    nodes[2].handle().report_corruption("a bad row");

    let kept = path(&group, 2, "set-aside").join(MARKER);
    eventually_async("the store is replaced", async || kept.exists()).await;
    wait_for_ready(&nodes[2]).await;
    assert!(kept.exists() && !path(&group, 2, MARKER).exists());
}

#[tokio::test]
async fn a_corrupt_primary_switches_over_to_a_sound_mirror_that_has_differed_from_it() {
    let group = Group::new(3);
    let nodes =
        open_all::<Counters>(|at| (without_failover(&group, at).with_replicas(2), ())).await;
    let state_mismatch = nodes[1].shared.local.member().unwrap().state_mismatch.clone();
    state_mismatch.update(|findings| findings.differs_at = Some(Lsn(1)));
    wait_for_status(&nodes[1], |status| status.state_mismatch.is_some()).await;

    nodes[0].handle().report_corruption("a bad row");
    wait_for_status(&nodes[1], |status| status.role == NodeRole::Primary).await;
}
