//! Tests of the limits on waiting writes, reads and feeds.
//!
//! A write once stopped counting when its caller dropped the future, so impatient callers could
//! build up any backlog.

use std::pin::pin;
use std::time::Duration;

use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;
use tokio::time::timeout;

use super::state::{open_all, without_failover};
use super::{Counters, Group, add};
use crate::state_machine::external::tests::Tables;
use crate::state_machine::on_disk_tests::Command::Add;
use crate::{ErrorKind, External, Node, WriteError};

/// Polls a future once, and returns its result if it has one already.
async fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = future => Some(done),
        () = std::future::ready(()) => None,
    }
}

#[tokio::test]
async fn a_write_counts_until_it_is_applied_even_if_its_caller_has_gone() {
    let group = Group::new(3);
    let tables: [_; 3] = std::array::from_fn(|_| Tables::new());
    let config = |at| without_failover(&group, at).with_max_pending_writes(3);
    let nodes = open_all::<External<Tables>>(|at| (config(at), tables[at].clone())).await;

    // Through the primary, and through a mirror.
    for (round, node) in (1..).zip(&nodes[..2]) {
        node.write(Add(1, 0)).await.unwrap();
        let held = tables[0].hold("apply");
        for _ in 0..3 {
            timeout(Duration::from_millis(100), node.write(Add(1, 1))).await.unwrap_err();
        }
        assert_eq!(at_once(node.write(Add(1, 1))).await, Some(Err(WriteError::Overloaded)));

        drop(held);
        let accepted = async || node.write(Add(1, 0)).await.ok();
        assert_eq!(eventually_async("a write is accepted", accepted).await, 3 * round);
    }
}

#[tokio::test]
async fn a_request_that_has_returned_leaves_room_for_the_next_one() {
    let group = Group::new(3);
    let config = |at| without_failover(&group, at).with_max_pending_writes(1);
    let nodes = open_all::<Counters>(|at| (config(at).with_max_pending_reads(1), ())).await;

    for total in 1..=150 {
        // Each node gets several requests in a row.
        let node = &nodes[usize::try_from((total - 1) / 50).unwrap()];
        assert_eq!(node.write(add("a")).await, Ok(total));
    }
    for node in nodes.iter().flat_map(|node| [node; 20]) {
        let total = node.spawn_read(ReadLevel::Linearizable, |state| state.0["a"]).await;
        assert_eq!(total.unwrap(), 150);
    }
}

#[tokio::test]
async fn bytes_reads_and_feeds_beyond_their_limits_are_refused_at_once() {
    // Without its peers, the node lets everything wait.
    let group = Group::new(3);
    let config = without_failover(&group, 0).with_max_pending_bytes(1000);
    let config = config.with_max_pending_reads(1).with_max_feeds(1);
    let node = Node::<Counters>::open(config).await.unwrap();

    let mut feeds = [node.subscribe(Lsn::ZERO), node.subscribe(Lsn::ZERO)];
    let read = |level| node.read(level, |state| state.0.len());
    let mut write = pin!(node.write(add(&"a".repeat(1000))));
    let mut waiting_read = pin!(read(ReadLevel::Linearizable));
    assert_eq!(at_once(&mut write).await, None);
    assert_eq!(at_once(&mut waiting_read).await, None);
    assert_eq!(at_once(feeds[0].recv()).await, None);

    assert_eq!(at_once(node.write(add("b"))).await, Some(Err(WriteError::Overloaded)));
    for level in [ReadLevel::Linearizable, ReadLevel::Local] {
        assert_eq!(at_once(read(level)).await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
    }
    assert_eq!(at_once(feeds[1].recv()).await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);

    let mut others = Vec::new();
    for at in 1..3 {
        others.push(Node::<Counters>::open(without_failover(&group, at)).await.unwrap());
    }
    let (written, was_read) = tokio::join!(write, waiting_read);
    assert!(written == Ok(1) && was_read.is_ok());
    assert_eq!(node.write(add("b")).await, Ok(1));

    let [first, mut second] = feeds;
    drop(first);
    assert_eq!(second.recv().await.unwrap().1.0.len(), 1000);
}
