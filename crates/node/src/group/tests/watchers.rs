//! Tests of an `apply` with local effects: which commands are replays, writes that wait for their
//! own node, and calls of async code.

use std::pin::pin;
use std::time::Duration;

use outrigger_replica::ReadLevel;

use super::api::{EMPTY, Journal, config, count, is_pending, open, replica, start};
use super::{Group, Node, WriteError, WriteOptions, add, wait_for_ready};

const LOCAL: WriteOptions = WriteOptions::new().wait_for_local_apply();
/// The counter for which `Counters` calls async code.
pub(super) const ASYNC_COUNTER: &str = "async";

pub(super) fn call_async_code() {
    crate::process::build_runtime().unwrap().block_on(tokio::task::yield_now());
}

/// Returns the LSN of a new command.
async fn write(node: &Node<Journal>) -> u64 {
    node.write(EMPTY).await.unwrap().0
}

/// Returns the LSNs of the commands that were no replay on this node, once it has applied all.
async fn announced(node: &Node<Journal>) -> Vec<u64> {
    node.read(ReadLevel::Linearizable, |journal| journal.1.clone()).await.unwrap()
}

#[tokio::test]
async fn a_ready_node_announces_every_command_although_it_lags_or_its_primary_changes() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;
    let stall = replica(&third).stall_store();
    let mut written = vec![write(&first).await, write(&second).await];
    assert_eq!(announced(&first).await, written);

    first.shutdown().await.unwrap();
    drop(stall);
    written.push(write(&second).await);
    for node in [&second, &third] {
        assert_eq!(announced(node).await, written);
    }
}

#[tokio::test]
async fn a_restarted_or_emptied_mirror_announces_no_old_command() {
    let group = Group::new(3);
    let [first, _second, mut third] = start(&group, |it| it).await;

    for is_wiped in [false, true] {
        write(&third).await;
        third.shutdown().await.unwrap();
        if is_wiped {
            std::fs::remove_dir_all(config(&group, 2).data_dir).unwrap();
        }
        write(&first).await;

        third = open(config(&group, 2)).await;
        wait_for_ready(&third).await;
        let new = write(&first).await;
        assert_eq!(announced(&third).await, [new]);
    }
}

#[tokio::test]
async fn a_restarted_primary_announces_nothing_that_it_replays_from_its_log() {
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    let snapshot = config(&group, 0).data_dir.join("store/snapshot");
    write(&node).await;
    node.take_snapshot().await.unwrap();
    let before_crash = std::fs::read(&snapshot).unwrap();

    write(&node).await;
    node.shutdown().await.unwrap();
    std::fs::write(snapshot, before_crash).unwrap();

    let node = open(config(&group, 0)).await;
    let new = write(&node).await;
    assert_eq!(announced(&node).await, [new]);
    assert_eq!(count(&node, ReadLevel::Local).await, Ok(3));
}

#[tokio::test]
async fn a_write_waits_through_a_failover_until_its_own_node_has_applied_it() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;
    let stall = replica(&third).stall_store();
    let mut waiting = pin!(third.write_with(EMPTY, LOCAL));

    // Answers share a connection, so the later write's proves that the primary's reply has come.
    while count(&first, ReadLevel::Linearizable).await == Ok(0) {
        assert!(is_pending(waiting.as_mut()).await);
    }
    write(&third).await;
    assert!(is_pending(waiting.as_mut()).await);

    first.switch_over(second.address()).await.unwrap();
    assert!(is_pending(waiting.as_mut()).await);
    drop(stall);
    let (lsn, ..) = waiting.await.unwrap().reply;
    assert_eq!(third.read(ReadLevel::Local, |journal| journal.1[0]).await, Ok(lsn));
}

#[tokio::test]
async fn a_committed_write_that_its_node_does_not_apply_in_time_is_not_in_doubt() {
    let group = Group::new(2);
    let first = open(config(&group, 0)).await;
    let second = open(config(&group, 1).with_write_timeout(Duration::from_millis(300))).await;
    wait_for_ready(&second).await;
    let _stall = replica(&second).stall_store();

    // On a busy machine the commit itself may take too long.
    let token = loop {
        match second.write_with(EMPTY, LOCAL.once(1, 1)).await.unwrap_err() {
            WriteError::NotAppliedLocally { token, .. } => break token,
            WriteError::NotWritten { .. } | WriteError::InDoubt { .. } => {}
            other => panic!("{other}"),
        }
    };
    assert_eq!(count(&first, ReadLevel::Token(token)).await, Ok(1));
}

#[tokio::test]
async fn a_witness_refuses_a_write_that_would_wait_for_it() {
    let group = Group::new(3);
    let [first, _second, witness] = start(&group, |it| it.with_replicas(2)).await;
    let refused = witness.write_with(EMPTY, LOCAL).await;
    assert!(matches!(refused, Err(WriteError::NotWritten { .. })), "{refused:?}");
    assert_eq!(count(&first, ReadLevel::Linearizable).await, Ok(0));
}

#[tokio::test]
async fn an_apply_that_calls_async_code_survives_inline_writes() {
    let group = Group::new(1);
    let node = group.open(0).await;
    for total in 1..=50 {
        let written = node.write_with(add(ASYNC_COUNTER), WriteOptions::new().inline()).await;
        assert_eq!(written.map(|written| written.reply), Ok(total));
    }
}
