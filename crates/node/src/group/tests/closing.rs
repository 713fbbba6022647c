//! Tests of what reads, writes and the directory see while a node closes its replica.
//!
//! A guard used to ask its node whether the epoch had ended, and a read asked the replica. In
//! between, a read returned a change whose append had been refused.

use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use outrigger_replica::ReadLevel;
use outrigger_replica::internals::layout::VOTE;
use outrigger_testkit::{TIMEOUT, eventually, eventually_async};
use parking_lot::RwLock;
use tokio::sync::oneshot;

use super::state::{open_all, without_failover};
use super::{Counters, Group, add};
use crate::engine::test_ledger::{Leak, Ledger};
use crate::group::{Node, WriteError};
use crate::{Engine, ErrorKind, StateHandle};

type LedgerNode = Node<Engine<Ledger>>;

/// Lets `close` close the primary's replica during a transaction that has changed the store, and
/// checks that a read of that change fails once the guard has refused the append.
async fn assert_no_dirty_read(close: impl AsyncFnOnce(&Group, Vec<LedgerNode>)) {
    // A replica does not finish closing while its store is being verified. Holding up that check
    // keeps the replica in the state in which the guard and the read could disagree.
    let scrub = Arc::new(RwLock::new(()));
    let (resume_scrub, scrub_is_due) = mpsc::channel::<()>();
    let (scrub_is_held, held) = oneshot::channel();
    let holder = Arc::clone(&scrub);
    std::thread::spawn(move || {
        let _held = holder.write();
        scrub_is_held.send(()).unwrap();
        scrub_is_due.recv().ok();
    });
    held.await.unwrap();

    let group = Group::new(3);
    let engine = |at| match at {
        0 => Ledger::engine_with_scrub(Arc::clone(&scrub)),
        _ => Ledger::engine(Leak::Nowhere),
    };
    let nodes: Vec<LedgerNode> = open_all(|at| (without_failover(&group, at), engine(at))).await;
    let primary = nodes[0].clone();
    let guard = primary.primary().await.unwrap();
    Ledger::execute(&guard, "kept").unwrap().applied().await.unwrap();

    let (has_changed, changed) = oneshot::channel();
    let read = async {
        let transaction = move |ledger: &Ledger| {
            ledger.change_without_append();
            has_changed.send(()).unwrap();
            eventually("the guard has ended", || guard.store().is_err());
            assert_eq!(guard.append("late").unwrap_err(), WriteError::EpochEnded);
            ledger.entries()
        };
        let read = primary.spawn_read(ReadLevel::Linearizable, transaction).await;
        drop(resume_scrub);
        read
    };
    let close = async {
        changed.await.unwrap();
        close(&group, nodes).await;
    };

    let (read, ()) = tokio::join!(read, close);
    assert_eq!(read.unwrap_err().kind(), ErrorKind::NotPrimary);
}

#[tokio::test]
async fn a_primary_that_shuts_down_answers_no_dirty_read() {
    assert_no_dirty_read(async |_, nodes| {
        // Without the mirrors, no switchover ends the epoch first.
        for node in nodes.into_iter().rev() {
            node.shutdown().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn a_primary_that_is_outvoted_answers_no_dirty_read() {
    assert_no_dirty_read(async |_, nodes| {
        let guard = nodes[0].primary().await.unwrap();
        guard.store().unwrap().garble();
        nodes[0].take_snapshot().await.unwrap();
        guard.ended().await;
    })
    .await;
}

#[tokio::test]
async fn a_primary_whose_vote_fails_answers_no_dirty_read() {
    assert_no_dirty_read(async |group, nodes| {
        let guard = nodes[0].primary().await.unwrap();
        let votes = group.dir.path().join("0").join(VOTE);
        std::fs::rename(votes, group.dir.path().join("lost")).unwrap();

        // The voters save the commit LSN of this record.
        drop(guard.append("saved"));
        nodes[0].failed().await;
    })
    .await;
}

#[tokio::test]
async fn a_primary_that_is_removed_answers_no_dirty_read() {
    assert_no_dirty_read(async |group, nodes| {
        let state = super::GroupState::read(&group.peers, None).await.unwrap();
        state.remove_node(group.peers[0].clone(), TIMEOUT).await.unwrap();
        drop(nodes);
    })
    .await;
}

#[tokio::test]
async fn a_primary_that_is_fenced_by_a_forced_recovery_answers_no_dirty_read() {
    assert_no_dirty_read(async |group, mut nodes| {
        for mirror in nodes.split_off(1) {
            mirror.shutdown().await.unwrap();
        }
        nodes[0].force_primary(&group.peers[1..]).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn the_directory_stays_locked_until_the_store_is_dropped() {
    let group = Group::new(1);
    let config = || without_failover(&group, 0).with_write_timeout(Duration::from_millis(100));
    let open = || LedgerNode::open_with(config(), Ledger::engine(Leak::Nowhere));

    for is_shut_down in [true, false] {
        let node = eventually_async("the directory is free", async || open().await).await;
        let store = node.primary().await.unwrap().store().unwrap();
        if is_shut_down {
            for handle in [node.clone(), node] {
                assert_eq!(handle.shutdown().await.unwrap_err().kind(), ErrorKind::InUse);
            }
        } else {
            drop(node);
        }

        assert_eq!(open().await.unwrap_err().kind(), ErrorKind::InUse);
        drop(store);
    }
}

#[tokio::test]
async fn a_shutdown_waits_for_a_read_that_holds_the_store() {
    let group = Group::new(1);
    let open = || LedgerNode::open_with(without_failover(&group, 0), Ledger::engine(Leak::Nowhere));
    let node = open().await.unwrap();
    let store = node.primary().await.unwrap().store().unwrap();

    let shutdown = tokio::spawn(node.clone().shutdown());
    eventually_async("the node has closed", async || node.shared.running().is_none()).await;
    assert_eq!(open().await.unwrap_err().kind(), ErrorKind::InUse);
    assert!(!shutdown.is_finished());

    drop(store);
    shutdown.await.unwrap().unwrap();
    open().await.unwrap();
}

#[tokio::test]
async fn a_node_that_was_shut_down_refuses_writes_for_good() {
    let group = Group::new(3);
    let nodes = open_all::<Counters>(|at| (without_failover(&group, at), ())).await;

    // The first has a primary to which it could forward, and the last was the primary itself.
    for node in nodes.iter().rev() {
        node.clone().shutdown().await.unwrap();
        for written in [node.write(add("a")).await, node.write_once(1, 1, add("a")).await] {
            assert!(matches!(written, Err(WriteError::Closed { .. })), "{written:?}");
        }
    }
}

async fn read_locally(handle: &StateHandle<Counters>) -> Result<(), ErrorKind> {
    handle.read(ReadLevel::Local, |_| ()).await.map_err(|error| error.kind())
}

#[tokio::test]
async fn a_node_refuses_local_reads_as_soon_as_its_status_shows_a_failure() {
    let group = Group::new(1);
    let node = group.open(0).await;
    assert_eq!(read_locally(node.handle()).await, Ok(()));

    // This is the handle that an instance of a cluster has.
    let running = node.shared.running().unwrap();
    let replica = running.member.replica().clone();
    let fixed = StateHandle::of_replica(replica, Arc::clone(&running.store)).unwrap();
    assert_eq!(read_locally(&fixed).await, Ok(()));

    // The counter overflows, so `apply` panics.
    node.write(add("a")).await.unwrap();
    node.write(("a".to_owned(), u64::MAX)).await.unwrap_err();
    node.failed().await;
    assert_eq!(read_locally(node.handle()).await, Err(ErrorKind::Closed));
    assert_eq!(read_locally(&fixed).await, Err(ErrorKind::Closed));
}

#[tokio::test]
async fn a_node_that_was_removed_or_shut_down_refuses_local_reads() {
    let group = Group::new(3);
    let nodes = open_all::<Counters>(|at| (without_failover(&group, at), ())).await;
    for node in &nodes {
        assert_eq!(read_locally(node.handle()).await, Ok(()));
    }

    let state = super::GroupState::read(&group.peers, None).await.unwrap();
    state.remove_node(group.peers[2].clone(), TIMEOUT).await.unwrap();
    let is_removed = async || nodes[2].shared.local.routing_state.read().is_removed;
    eventually_async("the node knows that it was removed", is_removed).await;
    assert_eq!(read_locally(nodes[2].handle()).await, Err(ErrorKind::Closed));

    nodes[1].clone().shutdown().await.unwrap();
    assert_eq!(read_locally(nodes[1].handle()).await, Err(ErrorKind::Closed));
}
