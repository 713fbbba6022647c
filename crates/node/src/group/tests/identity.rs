//! Tests that a group exists only on request, and that no node is mistaken for another.

use std::path::Path;
use std::time::Duration;

use outrigger_wal::{ClusterId, InstanceId};

use super::{Counters, Group, add, bootstrap_config, wait_for_in_sync, wait_for_role};
use crate::group::admin::group_state::GroupState;
use crate::group::replica::lifecycle;
use crate::group::rpc::protocol::{NodeRequest, ask};
use crate::group::storage::directory;
use crate::group::{MemberKind, Node, NodeConfig, NodeRole, NodeStatus, WriteError};
use crate::node_core::{Failure, MemberChange, target};
use crate::state_machine::ReplicatedState;

/// Opens a node that does not ask for a bootstrap.
async fn open(group: &Group, at: usize, peers: &[String]) -> Node<Counters> {
    let config = NodeConfig::new(group.dir.path().join(at.to_string()), &group.peers[at], peers);
    Node::open(config).await.unwrap()
}

/// Waits until the node waits for something whose description contains `words`.
async fn wait_until_waiting(node: &Node<Counters>, words: &str) -> NodeStatus {
    let says_so =
        |status: &NodeStatus| status.waiting.as_ref().is_some_and(|it| it.reason.contains(words));
    let mut status = node.status();
    let settled = status.wait_for(|status| says_so(status) || status.role != NodeRole::Starting);
    let status = settled.await.unwrap().clone();
    assert!(says_so(&status), "{status:?}");
    status
}

pub(super) fn copy_directory(from: &Path, to: &Path) {
    assert!(
        std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success()
    );
}

#[tokio::test]
async fn empty_nodes_wait_until_they_are_asked_and_bootstrap_one_group_however_many_are_asked() {
    let group = Group::new(3);
    let first = open(&group, 0, &group.peers).await;
    let second = open(&group, 1, &group.peers).await;
    wait_until_waiting(&first, &format!("no answer from {}", group.peers[2])).await;
    let third = open(&group, 2, &group.peers).await;
    for node in [&first, &second, &third] {
        assert_eq!(wait_until_waiting(node, "its peers are empty").await.group, None);
    }
    tokio::try_join!(third.init(), second.init(), first.init()).unwrap();
    assert_eq!(third.write(add("a")).await, Ok(1));
    let id = first.status().borrow().group;
    assert!(id.is_some() && [&second, &third].iter().all(|it| it.status().borrow().group == id));
    second.init().await.unwrap();
    assert_eq!(second.write(add("a")).await, Ok(2), "a member ignores the request");
}

#[tokio::test]
async fn a_bootstrap_that_lacks_a_peer_names_it_and_does_not_happen_later() {
    let group = Group::new(2);
    let config = NodeConfig::new(group.dir.path().join("0"), &group.peers[0], &group.peers);
    let first = Node::<Counters>::open(config.with_write_timeout(Duration::from_millis(100)))
        .await
        .unwrap();
    wait_until_waiting(&first, &group.peers[1]).await;
    let failed = first.init().await;
    let names_peer = |reason: &str| reason.contains(&group.peers[1]);
    assert!(failed.is_err_and(
        |error| error.kind() == crate::ErrorKind::Timeout && names_peer(&error.to_string())
    ));
    let _second = open(&group, 1, &group.peers).await;
    wait_until_waiting(&first, "its peers are empty").await;
}

#[tokio::test]
async fn a_first_node_that_lost_its_disk_does_not_bootstrap_a_second_group() {
    let group = Group::new(3);
    let first_node = group.open_with_one_copy(0, &group.peers[..1]).await;
    first_node.init().await.unwrap();
    let (second, _third) = (group.open(1).await, group.open(2).await);
    first_node.add_node(&group.peers[1], MemberKind::Replica).await.unwrap();
    first_node.add_node(&group.peers[2], MemberKind::Witness).await.unwrap();
    assert_eq!(first_node.write(add("a")).await, Ok(1));
    wait_for_in_sync(&second, 2).await;
    first_node.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("0")).unwrap();
    let first_node = open(&group, 0, &group.peers[..1]).await;
    wait_until_waiting(&first_node, "name one of its running members").await;
    let state = GroupState::read(&group.peers, None).await.unwrap();
    let refused = state.init(Duration::from_secs(60)).await;
    assert!(refused.is_err(), "nor does an administrator who names the survivors");
    assert_eq!(second.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_forwarded_write_is_refused_by_another_group_at_the_address_of_the_primary() {
    let group = Group::new(3);
    let witness = bootstrap_config(group.dir.path().join("2"), &group.peers[2], &group.peers);
    let witness = Node::<Counters>::open(witness.with_write_timeout(Duration::from_millis(500)))
        .await
        .unwrap();
    let (first, second) = tokio::join!(group.open(0), group.open(1));
    wait_for_role(&witness, NodeRole::Witness).await;
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();
    let other =
        bootstrap_config(group.dir.path().join("other"), &group.peers[0], &group.peers[..1]);
    let other = Node::<Counters>::open(other).await.unwrap();
    assert_eq!(other.write(add("a")).await, Ok(1));
    let refused = witness.write(add("a")).await;
    assert!(matches!(refused, Err(WriteError::NotWritten { .. })), "{refused:?}");
    assert_eq!(other.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_node_changes_nothing_for_a_caller_that_has_not_named_it_and_its_group() {
    let group = Group::new(1);
    let node = group.open(0).await;
    assert_eq!(node.write(add("a")).await, Ok(1));
    let (id, instance) = (node.status().borrow().group.unwrap(), node.shared.local.instance);
    let write = NodeRequest::Write {
        name: None,
        required_version: 0,
        forwarding: None,
        encoding: crate::CommandEncoding::Postcard,
        command: Counters::CODEC.command.encode(&add("a")).unwrap().into(),
    };
    let remove = NodeRequest::Change(MemberChange::Remove { address: "127.0.0.1:1".to_owned() });
    let names = [
        (ClusterId::default(), InstanceId::default()),
        (id, InstanceId::default()),
        (ClusterId::default(), instance),
        (id, InstanceId(7)),
        (ClusterId(7), instance),
    ];
    for (id, instance) in names {
        for request in [&write, &remove, &NodeRequest::TakeOver] {
            let answer = ask(None, &target(group.peers.clone(), id, instance), request).await;
            assert!(answer.is_err(), "{id}, {instance}: {answer:?}");
        }
    }
    ask(None, &target(group.peers.clone(), id, instance), &write).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn a_directory_of_an_earlier_group_at_the_same_addresses_disturbs_nobody() {
    let group = Group::new(3);
    let path = |name: &str| group.dir.path().join(name);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_in_sync(&second, 2).await;
    let earlier = first.status().borrow().group;
    // The switchover gives the second node a higher epoch than the next group is going to have.
    for node in [first, third, second] {
        node.shutdown().await.unwrap();
    }
    std::fs::rename(path("1"), path("earlier")).unwrap();
    ["0", "2"].map(path).iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());

    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_in_sync(&first, 2).await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));
    let epoch = first.status().borrow().epoch;
    std::fs::remove_dir_all(path("1")).unwrap();
    std::fs::rename(path("earlier"), path("1")).unwrap();
    let stranger = group.open(1).await;
    wait_until_waiting(&stranger, "is another node, of group").await;

    third.shutdown().await.unwrap();
    let third = group.open(2).await;
    assert_eq!(third.write(add("a")).await, Ok(2), "a member starts beside the stranger");
    assert_eq!(first.status().borrow().epoch, epoch);
    let state = GroupState::read(&group.peers, None).await.unwrap();
    assert_eq!(state.primary(), Some(&*group.peers[0]));
    assert_eq!(state.nodes[&group.peers[1]].as_ref().unwrap().group(), earlier);
    assert_ne!(state.newest.group(), earlier);
}

/// A cloned machine takes the name of its original for its own.
#[tokio::test]
async fn a_copy_that_claims_the_address_of_its_original_does_not_disturb_the_group() {
    let group = Group::new(4);
    let (peers, path) = (&group.peers[..3], |name: &str| group.dir.path().join(name));
    let open = |at| group.open_with(at, peers);
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    assert_eq!(third.write(add("a")).await, Ok(1));
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();
    copy_directory(&path("0"), &path("copy"));
    let first = open(0).await;
    assert_eq!(first.write(add("a")).await, Ok(2));
    let epoch = first.shared.local.vote.acceptor().unwrap().promised();

    let config = NodeConfig::new(path("copy"), &peers[0], peers).with_listen(&group.peers[3]);
    let copy = Node::<Counters>::open(config).await.unwrap();
    let mut status = copy.status();
    let settled = status.wait_for(|it| it.failed.is_some() || it.role == NodeRole::Primary).await;
    assert_eq!(settled.unwrap().failed, Some(Failure::Copied));
    assert_eq!(first.write(add("a")).await, Ok(3));
    assert_eq!(first.shared.local.vote.acceptor().unwrap().promised(), epoch);
}

#[tokio::test]
async fn files_at_another_address_take_part_only_after_an_administrator_has_added_them() {
    let group = Group::new(4);
    let (peers, path) = (&group.peers[..3], |name: &str| group.dir.path().join(name));
    let open_member = |at| group.open_with(at, peers);
    let (first, second, _third) = tokio::join!(open_member(0), open_member(1), open_member(2));
    wait_for_in_sync(&first, 2).await;
    second.shutdown().await.unwrap();
    wait_for_in_sync(&first, 1).await;
    copy_directory(&path("1"), &path("3"));
    let moved = open(&group, 3, &group.peers[3..]).await;
    wait_until_waiting(&moved, "is no copy").await;
    first.add_node(&group.peers[3], MemberKind::Replica).await.unwrap();
    wait_for_in_sync(&first, 2).await;
    assert_eq!(first.shared.local.members().len(), 3);
}

/// Bootstraps a group of one node, and lets it grow to three that have two writes. Then it shuts
/// them down, and rolls the first node back to the time when it was alone with the first write.
async fn group_with_a_rolled_back_first_node() -> Group {
    let group = Group::new(3);
    let path = |name: &str| group.dir.path().join(name);
    let first_node = group.open_with(0, &group.peers[..1]).await;
    assert_eq!(first_node.write(add("a")).await, Ok(1));
    first_node.shutdown().await.unwrap();
    copy_directory(&path("0"), &path("disk-snapshot"));
    let first_node = group.open_with_one_copy(0, &group.peers[..1]).await;
    let (second, third) = (group.open(1).await, group.open(2).await);
    first_node.add_node(&group.peers[1], MemberKind::Replica).await.unwrap();
    first_node.add_node(&group.peers[2], MemberKind::Witness).await.unwrap();
    wait_for_in_sync(&first_node, 2).await;
    assert_eq!(first_node.write(add("a")).await, Ok(2));
    // In this order the mirror stays in sync, because the primary has no majority to remove it.
    for node in [third, second, first_node] {
        node.shutdown().await.unwrap();
    }
    std::fs::remove_dir_all(path("0")).unwrap();
    std::fs::rename(path("disk-snapshot"), path("0")).unwrap();
    group
}

#[tokio::test]
async fn a_first_node_from_before_the_growth_of_its_group_learns_from_its_peers() {
    let group = group_with_a_rolled_back_first_node().await;
    let first_node = open(&group, 0, &group.peers).await;
    wait_until_waiting(&first_node, "before the group has grown").await;
    let _others = (group.open(1).await, group.open(2).await);
    assert_eq!(first_node.write_once(7, 1, add("a")).await, Ok(3));
}

#[tokio::test]
async fn a_rolled_back_first_node_that_knows_no_peer_stops_for_good_when_a_member_reaches_it() {
    let group = group_with_a_rolled_back_first_node().await;
    // With two starts, its epoch is higher than that of the real group.
    let first_node = open(&group, 0, &group.peers[..1]).await;
    wait_for_role(&first_node, NodeRole::Primary).await;
    first_node.shutdown().await.unwrap();
    let first_node = open(&group, 0, &group.peers[..1]).await;
    wait_for_role(&first_node, NodeRole::Primary).await;
    let (second, _third) = (group.open(1).await, group.open(2).await);
    let failed = tokio::time::timeout(Duration::from_secs(60), first_node.failed()).await;
    assert!(matches!(failed.unwrap(), Failure::RolledBack { .. }));
    first_node.shutdown().await.unwrap();
    wait_until_waiting(&open(&group, 0, &group.peers[..1]).await, "has lost its vote").await;
    assert_eq!(second.write_once(7, 1, add("a")).await, Ok(3));
}

#[tokio::test]
async fn a_directory_with_other_data_under_a_name_that_a_node_replaces_is_refused() {
    let group = Group::new(1);
    let names =
        ["store/a", "wal/a", "rebuilding/a", "set-aside/a", "release", "control-new", "lock"];
    for (number, name) in names.into_iter().enumerate() {
        let dir = group.dir.path().join(number.to_string());
        let notes = dir.join(name);
        std::fs::create_dir_all(notes.parent().unwrap()).unwrap();
        std::fs::write(&notes, "mine").unwrap();
        let opened = Node::<Counters>::open(bootstrap_config(dir, &group.peers[0], &group.peers));
        assert!(opened.await.unwrap_err().to_string().contains("has other data"));
        assert_eq!(std::fs::read_to_string(notes).unwrap(), "mine");
    }
}

#[test]
fn an_empty_node_keeps_its_id_across_a_restart_but_does_not_pass_it_to_a_clone() {
    let dir = tempfile::tempdir().unwrap();
    let instance = |address: &str| {
        let config = NodeConfig::new(dir.path(), address, [address]);
        directory::open(&config, &lifecycle::store_opener::<Counters>(&().into())).unwrap().instance
    };
    let original = instance("a:1");
    assert_eq!(instance("a:1"), original);
    assert_ne!(instance("b:1"), original);
}

#[tokio::test]
async fn a_vote_that_has_moved_counts_although_no_primary_could_record_its_address() {
    let group = Group::new(4);
    let open = async |at| group.open_with(at, &group.peers[..3]).await;
    let (primary, mirror, witness) = tokio::join!(open(0), open(1), open(2));
    wait_for_in_sync(&primary, 2).await;
    wait_for_role(&witness, NodeRole::Witness).await;
    assert_eq!(mirror.write(add("a")).await, Ok(1));
    // In this order the mirror stays in sync, because the primary has no majority to remove it.
    for node in [witness, mirror, primary] {
        node.shutdown().await.unwrap();
    }

    let mirror = open(1).await;
    let peers = [0, 1, 3].map(|at| group.peers[at].clone());
    let moved = NodeConfig::new(group.dir.path().join("2"), &group.peers[3], &peers)
        .with_previous_address(&group.peers[2]);
    let _witness = Node::<Counters>::open(moved).await.unwrap();
    wait_for_role(&mirror, NodeRole::Primary).await;
    assert_eq!(mirror.write(add("a")).await, Ok(2));
}
