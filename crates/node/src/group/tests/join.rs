//! Tests of nodes that add themselves to a group.

use std::time::Duration;

use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::ClusterId;

use super::{Counters, Group, add, wait_for_ready, wait_for_role, wait_for_status};
use crate::group::{MemberKind, Node, NodeConfig, NodeRole};
use crate::{ErrorKind, JoinRefusal, WaitingFor};

impl Group {
    /// Returns the configuration of a replica that joins through these nodes.
    pub(super) fn joining(&self, at: usize, seeds: &[usize]) -> NodeConfig {
        let seeds = seeds.iter().map(|seed| &self.peers[*seed]);
        NodeConfig::new(self.dir.path().join(at.to_string()), &self.peers[at], seeds)
            .with_join(MemberKind::Replica)
            .with_takeover(Duration::from_secs(2))
    }

    /// Bootstraps a group of one that accepts joins.
    async fn first_seed(&self, at: usize) -> Node<Counters> {
        let node = open(self.joining(at, &[at])).await;
        node.init().await.unwrap();
        wait_for_ready(&node).await;
        node
    }
}

async fn open(config: NodeConfig) -> Node<Counters> {
    Node::open(config).await.unwrap()
}

pub(super) async fn wait_until_it_waits_for(node: &Node<Counters>, what: WaitingFor) {
    wait_for_status(node, |status| status.waiting.as_ref().is_some_and(|it| it.on == what)).await;
}

async fn assert_refused(node: &Node<Counters>, refusal: JoinRefusal) {
    wait_until_it_waits_for(node, WaitingFor::Join(refusal)).await;
}

async fn wait_for_membership(node: &Node<Counters>) {
    wait_for_status(node, |status| {
        status.readiness.is_ready() && matches!(status.role, NodeRole::Primary | NodeRole::Mirror)
    })
    .await;
}

#[tokio::test]
async fn a_read_on_a_seed_that_was_never_bootstrapped_says_so() {
    let group = Group::new(1);
    let seed = open(group.joining(0, &[0]).with_write_timeout(Duration::from_millis(50))).await;
    wait_for_status(&seed, |status| {
        status.waiting.as_ref().is_some_and(|waiting| waiting.to_string().contains("`init`"))
    })
    .await;

    let error = seed.read(ReadLevel::Linearizable, |_| ()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CatchingUp);
    assert!(error.to_string().contains("`init`"), "{error}");
}

#[tokio::test]
async fn three_nodes_with_one_seed_form_a_group_that_outlives_the_disk_of_that_seed() {
    let group = Group::new(3);
    let second = open(group.joining(1, &[0])).await;
    assert_eq!(second.init().await.unwrap_err().kind(), ErrorKind::Refused);

    let first = group.first_seed(0).await;
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_ready(&second).await;
    assert_eq!(second.status().borrow().role, NodeRole::Mirror);
    wait_for_status(&first, |status| (status.min_in_sync, status.can_lose) == (2, Some(0))).await;

    let third = open(group.joining(2, &[0])).await;
    wait_for_ready(&third).await;
    assert_eq!(third.status().borrow().role, NodeRole::Mirror);
    let value = third.shared.local.newest_value().unwrap();
    assert_eq!(value.voters.len(), 3, "a node with a partner is ready only as a voter");
    assert!(value.config.is_member(third.shared.local.instance));
    wait_for_membership(&second).await;

    first.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("0")).unwrap();
    assert_eq!(second.write_once(1, 1, add("a")).await, Ok(2));

    let first = open(group.joining(0, &[0])).await;
    wait_for_membership(&first).await;
    let total = first.read(ReadLevel::Linearizable, |state| state.0["a"]).await;
    assert_eq!(total, Ok(2));
    assert_eq!(first.members().await.len(), 3);
}

#[tokio::test]
async fn the_init_setting_needs_a_second_seed_that_could_prevent_a_second_group() {
    let group = Group::new(2);
    let alone = Node::<Counters>::open(group.joining(0, &[0]).with_init(true)).await;
    assert_eq!(alone.unwrap_err().kind(), ErrorKind::Config);

    let first = open(group.joining(0, &[0, 1]).with_init(true)).await;
    let second = open(group.joining(1, &[0, 1]).with_init(true)).await;
    wait_for_ready(&second).await;
    assert_eq!(first.members().await.len(), 2);
}

#[tokio::test]
async fn both_sides_report_a_second_group_on_the_wiped_seed() {
    let group = Group::new(2);

    // The bootstrap of the guide, in a process of its own.
    let first = open(group.joining(0, &[0])).await;
    first.init().await.unwrap();
    first.shutdown().await.unwrap();

    let first = open(group.joining(0, &[0])).await;
    let second = open(group.joining(1, &[0])).await;
    wait_for_ready(&second).await;
    assert_eq!(second.status().borrow().address_conflict, None);

    first.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("0")).unwrap();

    // The new group begins at another address, so that no introduction can prevent it.
    let elsewhere = Group::new(1);
    let mut config = elsewhere.joining(0, &[0]);
    elsewhere.first_seed(0).await.shutdown().await.unwrap();
    config.previous_address = Some(std::mem::replace(&mut config.address, group.peers[0].clone()));
    config.peers = vec![group.peers[0].clone()];
    let twin = open(config).await;

    for node in [&second, &twin] {
        wait_for_status(node, |status| status.address_conflict.is_some()).await;
    }

    let members = second.members().await;
    let seed = members.iter().find(|member| member.address == group.peers[0]).unwrap();
    assert!(seed.trouble.as_ref().unwrap().contains("another group"), "{seed:?}");
}

#[tokio::test]
async fn a_learner_replaces_a_voter_that_is_gone_which_may_return_as_a_learner() {
    let group = Group::new(4);
    let mut nodes = vec![group.first_seed(0).await];
    for at in 1..4 {
        nodes.push(open(group.joining(at, &[0])).await);
        wait_for_ready(&nodes[at]).await;
    }
    assert_eq!(nodes[3].status().borrow().role, NodeRole::Learner);
    assert_eq!(nodes[0].write(add("a")).await, Ok(1));

    nodes.remove(1).shutdown().await.unwrap();
    wait_for_status(&nodes[0], |status| status.can_lose == Some(0)).await;
    wait_for_membership(&nodes[2]).await;
    wait_for_status(&nodes[0], |status| status.can_lose == Some(1)).await;
    eventually_async("the silent voter is no member", async || nodes[0].members().await.len() == 3)
        .await;

    nodes.remove(0).shutdown().await.unwrap();
    assert_eq!(nodes[1].write_once(1, 1, add("a")).await, Ok(2));

    let returned = open(group.joining(1, &[2])).await;
    wait_for_membership(&returned).await;
    assert_eq!(returned.read(ReadLevel::Linearizable, |state| state.0["a"]).await, Ok(2));
    assert_eq!(returned.shared.local.newest_value().unwrap().voters.len(), 3);
}

#[tokio::test]
async fn with_one_copy_a_second_node_that_dies_neither_stops_the_first_nor_keeps_others_out() {
    let group = Group::new(5);
    let first = open(group.joining(0, &[0]).with_min_in_sync(1)).await;
    first.init().await.unwrap();
    let second = open(group.joining(1, &[0])).await;
    wait_for_ready(&second).await;
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();

    let first = open(group.joining(0, &[0, 1]).with_min_in_sync(1)).await;
    assert_eq!(first.write(add("a")).await, Ok(1));

    let witness = open(group.joining(2, &[0]).with_join(MemberKind::Witness)).await;
    let replica = open(group.joining(3, &[1, 0])).await;
    wait_for_role(&witness, NodeRole::Witness).await;
    wait_for_membership(&replica).await;

    let reader = open(group.joining(4, &[2]).with_join(MemberKind::ReadReplica)).await;
    wait_for_ready(&reader).await;
    assert_eq!(reader.read(ReadLevel::Local, |state| state.0["a"]).await, Ok(1));
}

#[tokio::test]
async fn a_node_that_was_removed_while_it_was_down_joins_again_only_with_an_empty_directory() {
    let group = Group::new(2);
    let seed = || group.joining(0, &[0]).with_min_in_sync(1);
    let first = open(seed()).await;
    first.init().await.unwrap();
    let second = open(group.joining(1, &[0])).await;
    wait_for_ready(&second).await;
    second.shutdown().await.unwrap();

    first.remove_node(&group.peers[1]).await.unwrap();
    first.shutdown().await.unwrap();
    let first = open(seed()).await;
    let second = open(group.joining(1, &[0])).await;
    wait_until_it_waits_for(&second, WaitingFor::Readmission).await;
    assert_eq!(first.members().await.len(), 1);

    second.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("1")).unwrap();
    wait_for_ready(&open(group.joining(1, &[0])).await).await;
}

#[tokio::test]
async fn a_join_is_refused_by_members_that_have_not_opted_in() {
    let group = Group::new(2);
    let first = group.open_with(0, &group.peers[..1]).await;
    let second = open(group.joining(1, &[0])).await;
    assert_refused(&second, JoinRefusal::NotAccepted).await;
    assert_eq!(first.members().await.len(), 1);
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn a_join_without_the_secret_is_refused() {
    use super::secret::wait_for_refusal;
    use crate::identity::Secret;

    let group = Group::new(2);
    let secret = Secret::generate().unwrap();
    let first = open(group.joining(0, &[0]).with_tls(secret.clone())).await;
    first.init().await.unwrap();
    wait_for_ready(&first).await;

    let plaintext = group.joining(1, &[0]);
    let wrong = plaintext.clone().with_tls(Secret::generate().unwrap());
    let cases = [
        (plaintext.clone(), "the peer accepts no connection without a certificate"),
        (wrong, "the secrets differ: it does not use a secret that this side accepts"),
    ];
    for (config, cause) in cases {
        let node = open(config).await;
        wait_for_refusal(&node, &group.peers[0], cause).await;
        let status = node.status().borrow().clone();
        assert_eq!(status.group, None);

        let reason = status.waiting.unwrap().reason;
        assert!(reason.starts_with("the handshake with") && !reason.contains("`init`"), "{reason}");
        node.shutdown().await.unwrap();
    }

    let second = open(plaintext.with_tls(secret)).await;
    wait_for_ready(&second).await;
    assert_eq!(first.members().await.len(), 2);
}

#[tokio::test]
async fn a_join_into_the_wrong_group_is_refused() {
    let group = Group::new(3);
    let (one, other) = tokio::join!(group.first_seed(0), group.first_seed(1));
    let id = one.status().borrow().group.unwrap();

    let cases = [
        (group.joining(2, &[0, 1]), JoinRefusal::SeveralGroups),
        (group.joining(2, &[1]).with_group(id), JoinRefusal::WrongGroup),
        (group.joining(2, &[0]).with_segment_bytes(8 << 20), JoinRefusal::Incompatible),
    ];
    for (config, refusal) in cases {
        let node = open(config).await;
        assert_refused(&node, refusal).await;
        assert_eq!(node.status().borrow().group, None);
        node.shutdown().await.unwrap();
    }

    // This directory belongs to another group, of which it is the only voter.
    other.shutdown().await.unwrap();
    let named = Node::<Counters>::open(group.joining(1, &[0]).with_group(id)).await;
    assert_eq!(named.unwrap_err().kind(), ErrorKind::Config);
    let other = open(group.joining(1, &[0])).await;
    assert_refused(&other, JoinRefusal::WrongGroup).await;
    assert_eq!(one.members().await.len(), 1);

    wait_for_ready(&open(group.joining(2, &[1, 0]).with_group(id)).await).await;
}

#[test]
fn a_file_names_the_kind_and_the_group_to_join() {
    let text = "data_dir = 'd'\naddress = 'b:1'\npeers = ['a:1']\n\
                join = 'read-replica'\ngroup = '00000000000000c1'";
    let config: NodeConfig = toml::from_str(text).unwrap();
    assert_eq!(config.join, Some(MemberKind::ReadReplica));
    assert_eq!(config.group, Some(ClusterId(0xC1)));
}
