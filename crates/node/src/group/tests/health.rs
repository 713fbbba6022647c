//! Tests that an unhealthy node does not report itself as healthy, and that a write whose outcome
//! can be determined does not end in doubt.

use std::time::Duration;

use outrigger_replica::{ReadLevel, Replica};
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;

use super::state::{config, open_all};
use super::{Counters, Group, add, wait_for_ready, wait_for_status};
use crate::group::admin::group_state::GroupState;
use crate::group::{Node, NodeRole, WriteError};
use crate::{ErrorKind, Readiness, Staleness};

const LONG: Duration = Duration::from_secs(120);

async fn start(group: &Group) -> Vec<Node<Counters>> {
    let takeover = Duration::from_secs(1);
    open_all::<Counters>(|at| (config(group, at).with_takeover(takeover), ())).await
}

fn replica(node: &Node<Counters>) -> Replica {
    node.shared.running().unwrap().member.replica().clone()
}

async fn assert_reported(group: &Group, nodes: &[Node<Counters>], staleness: Staleness) {
    let node = nodes.last().unwrap();
    wait_for_status(node, |status| status.stale == Some(staleness)).await;

    let mut feed = node.subscribe(node.changed(Lsn::ZERO).await.unwrap());
    assert_eq!(feed.recv().await.unwrap_err().kind(), ErrorKind::Stale);

    let state = GroupState::read(&group.peers, None).await.unwrap();
    let report = state.nodes[&group.peers[2]].as_ref().unwrap();
    assert_eq!(report.trouble, Some(staleness.to_string()));
    assert_eq!(report.readiness, Readiness::Stale);
}

#[tokio::test]
async fn a_mirror_that_applies_nothing_says_so_in_its_status_its_feed_and_its_report() {
    let group = Group::new(3);
    let nodes = start(&group).await;
    nodes[2].changed(Lsn::ZERO).await.unwrap();
    let stall = replica(&nodes[2]).stall_store();
    nodes[0].write(add("a")).await.unwrap();

    assert_reported(&group, &nodes, Staleness::Lagging).await;
    assert_eq!(nodes[1].status().borrow().stale, None);

    drop(stall);
    wait_for_status(&nodes[2], |status| status.stale.is_none()).await;
}

#[tokio::test]
async fn a_mirror_that_hears_no_primary_says_so_in_its_status_its_feed_and_its_report() {
    let group = Group::new(3);
    let mut nodes = start(&group).await;
    nodes[2].changed(Lsn::ZERO).await.unwrap();
    wait_for_status(&nodes[2], |status| status.waiting.is_none()).await;

    nodes.remove(1).shutdown().await.unwrap();
    // Without its vote the primary finds no successor.
    nodes[0].shared.local.vote.close();
    nodes.remove(0).shutdown().await.unwrap();
    assert_reported(&group, &nodes, Staleness::CutOff).await;

    let members = nodes[0].members().await;
    assert!(members.iter().all(|member| member.is_in_sync.is_none()), "{members:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_feed_of_a_node_without_a_replica_reports_what_the_node_waits_for() {
    let group = Group::new(3);
    let node = Node::<Counters>::open(config(&group, 0)).await.unwrap();
    wait_for_status(&node, |status| status.readiness == Readiness::Waiting).await;

    let mut feed = node.subscribe(Lsn::ZERO);
    let error = tokio::time::timeout(LONG, feed.recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
    assert!(error.to_string().contains(&group.peers[1]), "{error}");
}

#[tokio::test]
async fn a_rolling_restart_onto_empty_disks_that_waits_for_readiness_loses_nothing() {
    for replicas in [2, 3] {
        let group = Group::new(3);
        let config = |at| config(&group, at).with_replicas(replicas);
        let mut nodes = open_all::<Counters>(|at| (config(at), ())).await;
        assert_eq!(nodes[0].write_once(1, 1, add("a")).await, Ok(1));

        for at in (0..3).rev() {
            nodes[at].clone().shutdown().await.unwrap();
            assert_eq!(nodes[at].status().borrow().readiness, Readiness::Stopped);
            std::fs::remove_dir_all(config(at).data_dir).unwrap();

            nodes[at] = Node::open(config(at).with_init(false)).await.unwrap();
            wait_for_ready(&nodes[at]).await;
        }
        assert_eq!(nodes[0].write_once(1, 2, add("a")).await, Ok(2));
    }
}

#[tokio::test]
async fn removing_a_node_that_is_no_member_fails_through_any_node() {
    let group = Group::new(3);
    let nodes = start(&group).await;
    for node in &nodes {
        let removed = node.remove_node("127.0.0.1:1").await;
        assert!(matches!(removed, Err(WriteError::NotWritten { .. })), "{removed:?}");
    }

    let state = GroupState::read(&group.peers, None).await.unwrap();
    let removed = state.remove_node("127.0.0.1:1".to_owned(), LONG).await;
    assert_eq!(removed.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn a_write_whose_primary_steps_down_returns_its_outcome() {
    let group = Group::new(3);
    let nodes = start(&group).await;
    assert_eq!(nodes[0].write(add("a")).await, Ok(1));

    // The primary commits the writes, but cannot apply them, and so has no replies.
    let primary = replica(&nodes[0]);
    let epoch = primary.serving_epoch().unwrap();
    let stall = primary.stall_store();
    let stalled_at = primary.status().commit;
    let depose = async {
        eventually_async("a write is committed", async || primary.status().commit > stalled_at)
            .await;
        primary.set_host_fault(Some(outrigger_replica::internals::HostFault::DiskUnwritable));
        wait_for_status(&nodes[1], |it| it.epoch > epoch.number).await;
        wait_for_status(&nodes[0], |it| it.role == NodeRole::Mirror).await;

        // The forwarded write has to outlast the patience with a primary that is silent.
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(stall);
    };

    let (local, forwarded, ()) =
        tokio::join!(nodes[0].write(add("a")), nodes[2].write(add("b")), depose);
    assert_eq!((local, forwarded), (Ok(2), Ok(1)));
    let totals = nodes[1].read(ReadLevel::Linearizable, |it| (it.0["a"], it.0["b"])).await;
    assert_eq!(totals, Ok((2, 1)));
}
