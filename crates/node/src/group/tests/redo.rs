//! Tests of a group that replicates an engine's own redo.

use std::time::Duration;

use outrigger_replica::{PairStore, ReadLevel};
use outrigger_testkit::TIMEOUT;

use super::{Group, bootstrap_config, wait_for_status};
use crate::engine::test_ledger::{Leak, Ledger, hashes};
use crate::group::{Node, NodeConfig, NodeRole, WriteError};
use crate::{Engine, ErrorKind, PrimaryGuard, check_engine};

type LedgerNode = Node<Engine<Ledger>>;

/// A pair that commits only on both replicas, and whose primary nobody suspects.
fn config(group: &Group, at: usize) -> NodeConfig {
    bootstrap_config(group.dir.path().join(at.to_string()), &group.peers[at], &group.peers)
        .with_min_in_sync(2)
        .with_takeover(TIMEOUT)
        .with_write_timeout(TIMEOUT)
}

async fn open(config: NodeConfig) -> LedgerNode {
    Node::open_with(config, Ledger::engine(Leak::Nowhere)).await.unwrap()
}

async fn entries(node: &LedgerNode) -> Vec<u64> {
    node.read(ReadLevel::Linearizable, Ledger::entries).await.unwrap()
}

#[tokio::test]
async fn a_store_that_does_not_run_ahead_gets_its_own_records_when_they_are_committed() {
    let group = Group::new(1);
    let config =
        NodeConfig::new(group.dir.path(), &group.peers[0], &group.peers).with_init_unless_member();
    let engine = Engine::new(PairStore::open);
    let node = Node::<Engine<PairStore>>::open_with(config, engine).await.unwrap();

    let guard = node.primary().await.unwrap();
    guard.append(PairStore::record("colour", "blue")).unwrap().applied().await.unwrap();
    assert_eq!(guard.store().unwrap().get(b"colour"), Some("blue".into()));
}

#[tokio::test]
async fn a_read_of_a_store_that_may_lack_commits_is_not_confirmed() {
    let group = Group::new(1);
    let config =
        NodeConfig::new(group.dir.path(), &group.peers[0], &group.peers).with_init_unless_member();
    let engine = Engine::new(PairStore::open);
    let node = Node::<Engine<PairStore>>::open_with(config, engine).await.unwrap();

    let guard = node.primary().await.unwrap();
    assert_eq!(guard.confirm_read().await.unwrap_err().kind(), ErrorKind::Refused);
}

/// The writer never waits for a commit, and one record is larger than the log's buffer.
#[tokio::test]
async fn appends_of_any_size_keep_their_order_through_back_pressure_and_switchovers() {
    let group = Group::new(3);
    let nodes = [open(config(&group, 0)).await, open(config(&group, 1)).await];
    let _witness = open(config(&group, 2)).await;

    let large = vec![7; 100 << 20];
    let guard = nodes[0].primary().await.unwrap();
    let commit = Ledger::execute(&guard, &large).unwrap();
    assert!(commit.end().since(commit.start()) > large.len() as u64);
    let mut expected = hashes([large]);

    for (from, to) in [(0, 1), (1, 0)] {
        assert_eq!(entries(&nodes[from]).await, expected);
        assert_eq!(entries(&nodes[to]).await, expected);
        wait_for_status(&nodes[from], |status| status.in_sync == Some(2)).await;

        let guard = nodes[from].primary().await.unwrap();
        let writer = std::thread::spawn(move || {
            let numbers = (0_u64..).map(u64::to_le_bytes);
            hashes(numbers.take_while(|number| Ledger::execute(&guard, number).is_ok()))
        });
        nodes[from].switch_over(&group.peers[to]).await.unwrap();
        expected.extend(writer.join().unwrap());
    }

    assert_eq!(guard.append("late").unwrap_err(), WriteError::EpochEnded);
    assert_eq!(guard.confirm_read().await.unwrap_err().kind(), ErrorKind::NotPrimary);
    for node in &nodes {
        assert_eq!(entries(node).await, expected);
    }
}

#[tokio::test]
async fn a_change_that_is_not_committed_is_never_read_and_is_gone_after_a_failover() {
    let group = Group::new(3);
    let config = |at| config(&group, at).with_takeover(Duration::from_secs(2));
    let first = open(config(0).with_write_timeout(Duration::from_secs(1))).await;
    let second = open(config(1)).await;
    let _witness = open(config(2)).await;

    let guard = first.primary().await.unwrap();
    assert!(Ledger::execute(&guard, "kept").unwrap().committed().await.is_committed());
    assert_eq!(entries(&second).await, hashes(["kept"]));
    second.shutdown().await.unwrap();

    let lost = Ledger::execute(&guard, "lost").unwrap();
    let (read, spawned, confirmed) = tokio::join!(
        first.read(ReadLevel::Local, Ledger::entries),
        first.spawn_read(ReadLevel::Local, Ledger::entries),
        guard.confirm_read(),
    );
    assert_eq!(read.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(spawned.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(confirmed.unwrap_err().kind(), ErrorKind::Timeout);
    first.shutdown().await.unwrap();
    assert!(!lost.committed().await.is_committed());

    let second = open(config(1)).await;
    outrigger_testkit::eventually("the mirror has begun an epoch", || {
        second.shared.running().is_some_and(|running| running.member.is_primary())
    });
    let first = open(config(0)).await;
    let guard = second.primary().await.unwrap();
    assert!(Ledger::execute(&guard, "next").unwrap().committed().await.is_committed());

    wait_for_status(&first, |status| status.role == NodeRole::Mirror).await;
    assert_eq!(entries(&first).await, hashes(["kept", "next"]));
}

#[test]
#[ignore = "slow"]
fn the_conformance_test_catches_each_breach_of_the_wal_rule() {
    let check = |leak| {
        let group = Group::new(3);
        let peers = group.peers.clone().try_into().unwrap();
        let execute = |guard: &_, number: u64| {
            drop(Ledger::execute(guard, number.to_le_bytes())?);
            Ok(())
        };
        check_engine(&Ledger::engine(leak), group.dir.path(), &peers, execute, Ledger::entries)
    };

    std::thread::scope(|scope| {
        scope.spawn(|| check(Leak::Nowhere).unwrap());
        for (leak, culprit) in [
            (Leak::Checkpoint, "the store after a crash"),
            (Leak::Close, "the reopened store"),
            (Leak::Snapshot, "the snapshot"),
            (Leak::LiveFile, "a snapshot that was held"),
            (Leak::ForgottenLsn, "the store after a crash opens at"),
            (Leak::Fingerprint, "the fingerprint"),
            (Leak::EarlyRead, "a read during a slow transaction"),
            (Leak::FailedAppend, "a node after an interrupted transaction"),
        ] {
            scope.spawn(move || {
                let verdict = check(leak).unwrap_err().to_string();
                assert!(verdict.starts_with(culprit), "{leak:?}: {verdict}");
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_store_that_does_not_run_ahead_passes_the_conformance_test() {
    let group = Group::new(3);
    let peers = group.peers.clone().try_into().unwrap();
    let execute = |guard: &PrimaryGuard<Engine<PairStore>>, number: u64| {
        drop(guard.append(PairStore::record("last", number.to_string()))?);
        Ok(())
    };
    let observe = |store: &PairStore| store.get(b"last");
    check_engine(&Engine::new(PairStore::open), group.dir.path(), &peers, execute, observe)
        .unwrap();
}

#[tokio::test]
async fn a_primary_that_steps_down_reveals_no_unlogged_change_and_serves_again() {
    let group = Group::new(2);
    let nodes = [open(config(&group, 0)).await, open(config(&group, 1)).await];
    let guard = nodes[0].primary().await.unwrap();
    let kept = Ledger::execute(&guard, "kept").unwrap();
    assert!(kept.committed().await.is_committed());

    let read = nodes[0].read(ReadLevel::Local, |ledger| {
        ledger.change_without_append();
        guard.step_down();
        assert_eq!(guard.append("late").unwrap_err(), WriteError::EpochEnded);
    });
    assert_eq!(read.await.unwrap_err().kind(), ErrorKind::NotPrimary);
    guard.ended().await;

    for node in &nodes {
        assert_eq!(entries(node).await, hashes(["kept"]));
        outrigger_testkit::eventually("the status shows the commit", || {
            let status = node.status().borrow().clone();
            status.commit.min(status.applied) >= kept.end()
        });
    }
}
