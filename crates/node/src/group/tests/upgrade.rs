//! Groups whose nodes run different releases of the embedder's program.
//!
//! One new command through an upgraded primary once stopped both of its mirrors. And a
//! comparison once outvoted the last old node, which then read a renamed field as empty.

use std::time::Duration;

use outrigger_replica::ReadLevel;
use outrigger_testkit::{TIMEOUT, eventually_async};
use serde::{Deserialize, Serialize};

use super::state::{open_all, without_failover};
use super::{Counters, Group, add, bootstrap_config, wait_for_status};
use crate::group::admin::group_state::GroupState;
use crate::group::{MemberKind, Node, WriteError, WriteOptions};
use crate::{ErrorKind, StateMachine};

const SECOND_VERSION: WriteOptions = WriteOptions::new().require_version(2);
const REFUSED: Result<u64, WriteError> = Err(WriteError::OlderReplica { required: 2, lowest: 1 });

/// Opens a node of a group that three nodes have bootstrapped.
async fn open(group: &Group, replicas: usize, at: usize, version: u32) -> Node<Counters> {
    let peers = &group.peers[..=at.max(2)];
    let config = bootstrap_config(group.dir.path().join(at.to_string()), &peers[at], peers)
        .with_replicas(replicas)
        .with_write_timeout(TIMEOUT)
        .with_max_command_bytes(2_000_000)
        .with_command_version(version);
    Node::open(config).await.unwrap()
}

async fn write_new_command(node: &Node<Counters>) -> Result<u64, WriteError> {
    Ok(node.write_with(add("a"), SECOND_VERSION).await?.reply)
}

async fn wait_for_version(node: &Node<Counters>, version: u32) {
    wait_for_status(node, |status| status.command_version == Some(version)).await;
}

#[tokio::test]
async fn a_new_command_is_refused_while_any_replica_is_older_even_if_that_is_down() {
    let group = Group::new(3);
    let open = |at, version| open(&group, 3, at, version);
    let (first, second, third) = tokio::join!(open(0, 2), open(1, 2), open(2, 1));
    for node in [&first, &second, &third] {
        assert_eq!(write_new_command(node).await, REFUSED);
    }

    let in_parts = second.write_with(add(&"a".repeat(1_500_000)), SECOND_VERSION).await;
    assert_eq!(in_parts.map(|written| written.reply), REFUSED);

    third.shutdown().await.unwrap();
    assert_eq!(write_new_command(&second).await, REFUSED);
    assert_eq!(second.write(add("a")).await, Ok(1));
    let versions = Vec::from_iter(first.members().await.iter().map(|it| it.command_version));
    assert_eq!(versions, [Some(2), Some(2), Some(1)]);

    let third = open(2, 2).await;
    wait_for_version(&first, 2).await;
    wait_for_version(&second, 2).await;
    assert_eq!(write_new_command(&third).await, Ok(2));

    // After this restart, no process has ever heard of the first node.
    for node in [third, second, first] {
        node.shutdown().await.unwrap();
    }
    let (second, third) = tokio::join!(open(1, 2), open(2, 2));
    assert_eq!(write_new_command(&second).await, Ok(3));

    let _rolled_back = open(0, 1).await;
    wait_for_version(&second, 1).await;
    wait_for_version(&third, 1).await;
    assert_eq!(write_new_command(&third).await, REFUSED);
}

#[tokio::test]
async fn the_version_of_a_read_replica_counts_and_that_of_a_witness_does_not() {
    let group = Group::new(4);
    let open = |at, version| open(&group, 2, at, version);
    let (first, _second, witness) = tokio::join!(open(0, 2), open(1, 2), open(2, 1));
    assert_eq!(write_new_command(&witness).await, Ok(1));

    let _reader = open(3, 1).await;
    first.add_node(&group.peers[3], MemberKind::ReadReplica).await.unwrap();
    assert_eq!(write_new_command(&first).await, REFUSED);

    first.remove_node(&group.peers[3]).await.unwrap();
    assert_eq!(write_new_command(&first).await, Ok(2));

    first.add_node(&group.peers[2], MemberKind::Replica).await.unwrap();
    assert_eq!(write_new_command(&first).await, REFUSED);
}

#[tokio::test]
async fn a_primary_records_its_own_upgrade() {
    let group = Group::new(1);
    let config = || bootstrap_config(group.dir.path().join("0"), &group.peers[0], &group.peers);
    let open = |version| Node::open(config().with_replicas(1).with_command_version(version));

    let old = open(1).await.unwrap();
    assert_eq!(write_new_command(&old).await, REFUSED);
    old.shutdown().await.unwrap();

    let new = open(2).await.unwrap();
    wait_for_version(&new, 2).await;
    assert_eq!(write_new_command(&new).await, Ok(1));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Old {
    #[serde(default)]
    value: u64,
}

impl StateMachine for Old {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, value: u64) {
        self.value = value;
    }
}

/// [`Old`] would decode its snapshot without an error, and find zero.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Renamed {
    #[serde(default, alias = "value")]
    balance: u64,
}

impl StateMachine for Renamed {
    type Command = u64;
    type Reply = ();

    const STATE_VERSION: u32 = 1;

    fn apply(&mut self, balance: u64) {
        self.balance = balance;
    }
}

#[tokio::test]
async fn a_node_of_another_build_is_not_outvoted_and_reports_that_it_was_not_compared() {
    let group = Group::new(3);
    let config = |at, build| without_failover(&group, at).with_build(build);
    let primary = Node::<Renamed>::open(config(0, "new")).await.unwrap();
    let _mirror = Node::<Renamed>::open(config(1, "new")).await.unwrap();
    let old = Node::<Old>::open(config(2, "old")).await.unwrap();
    primary.write_once(1, 1, 42).await.unwrap();
    assert_eq!(old.read(ReadLevel::Linearizable, |it| it.value).await, Ok(42));

    primary.take_snapshot().await.unwrap();
    wait_for_status(&old, |status| {
        assert_eq!(status.state_mismatch, None);
        status.not_compared.as_ref().is_some_and(|it| it.other_builds.len() == 2)
    })
    .await;

    let findings = || old.shared.local.member().unwrap().state_mismatch.findings();
    eventually_async("the primary's hash arrives", async || findings().round.announced.is_some())
        .await;
    assert_eq!(findings().differs_at, None);

    let state = GroupState::read(&group.peers, None).await.unwrap();
    assert!(state.nodes[&group.peers[2]].as_ref().unwrap().not_compared.is_some());

    let (at, state) = state.compare(TIMEOUT).await.unwrap();
    let unconfirmed = Vec::from_iter(state.unconfirmed_replicas(at).map(|(address, _)| address));
    assert_eq!(unconfirmed, [&group.peers[2]]);
    assert_eq!(old.read(ReadLevel::Linearizable, |it| it.value).await, Ok(42));
}

#[tokio::test]
async fn a_program_that_is_rolled_back_refuses_a_newer_snapshot_and_keeps_it() {
    let group = Group::new(1);
    let config = || without_failover(&group, 0);
    let old = Node::<Old>::open(config()).await.unwrap();
    old.write(41).await.unwrap();
    old.shutdown().await.unwrap();

    let new = Node::<Renamed>::open(config()).await.unwrap();
    assert_eq!(new.read(ReadLevel::Linearizable, |it| it.balance).await, Ok(41));
    new.write(42).await.unwrap();
    new.shutdown().await.unwrap();

    let snapshot = || std::fs::read(config().data_dir.join("store/snapshot")).unwrap();
    let before = snapshot();
    assert_eq!(Node::<Old>::open(config()).await.unwrap_err().kind(), ErrorKind::NewerFormat);
    assert_eq!(snapshot(), before);
}

#[tokio::test]
async fn an_emptied_old_node_refuses_a_snapshot_with_a_renamed_field_until_it_is_upgraded() {
    // The log of an imported group does not reach back to the empty state.
    let group = Group::new(3);
    let path = group.dir.path().join("state.cbor");
    ciborium::into_writer(&Old { value: 42 }, std::fs::File::create(&path).unwrap()).unwrap();
    let config = |at| without_failover(&group, at).with_import(&path);
    let mut nodes = open_all::<Renamed>(|at| (config(at), ())).await;
    nodes.remove(2).shutdown().await.unwrap();
    std::fs::remove_dir_all(config(2).data_dir).unwrap();

    let impatient = config(2).with_write_timeout(Duration::from_secs(1));
    let old = Node::<Old>::open(impatient).await.unwrap();
    wait_for_status(&old, |status| {
        status.waiting.as_ref().is_some_and(|it| it.reason.contains("the state has version 1"))
    })
    .await;
    old.read(ReadLevel::Linearizable, |it| it.value).await.unwrap_err();
    old.shutdown().await.unwrap();

    let upgraded = Node::<Renamed>::open(config(2)).await.unwrap();
    eventually_async("the upgraded node has the state", async || {
        upgraded.read(ReadLevel::Linearizable, |it| it.balance).await == Ok(42)
    })
    .await;
}

#[tokio::test]
async fn a_snapshot_with_an_unknown_field_is_refused_and_kept_although_its_version_is_known() {
    let group = Group::new(1);
    let config = || without_failover(&group, 0);

    // A map is encoded like a struct, so this is the snapshot of `Renamed` without its version.
    let new = Node::<Counters>::open(config()).await.unwrap();
    new.write(("balance".to_owned(), 42)).await.unwrap();
    new.shutdown().await.unwrap();

    let store = config().data_dir.join("store");
    let snapshot = || std::fs::read(store.join("snapshot")).unwrap();
    let before = snapshot();

    let error = Node::<Old>::open(config()).await.unwrap_err();
    assert!(error.to_string().contains("`balance`") && !error.is_corruption(), "{error}");
    assert_eq!(snapshot(), before);
}
