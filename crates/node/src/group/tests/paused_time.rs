//! Tests of a node whose embedder has paused its runtime's clock, or supplies the time itself.
//!
//! A paused clock jumps to the next deadline whenever its runtime is idle. So if it has not moved
//! during a call, that call has waited for none of its timers.

use std::pin::pin;
use std::sync::mpsc;
use std::thread::{self, ThreadId};
use std::time::{Duration, UNIX_EPOCH};

use outrigger_replica::ReadLevel;
use outrigger_wal::Lsn;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, advance, sleep};

use super::Group;
use super::api::{EMPTY, Journal, config, count, is_pending, open, replica};
use crate::group::{MemberKind, Node, NodeConfig, WriteError, WriteOptions};

const DAY: Duration = Duration::from_secs(86_400);

/// The helpers of the other tests have time limits, which a paused clock would let expire.
async fn until_ready(node: &Node<Journal>) {
    node.status().wait_for(|status| status.readiness.is_ready()).await.unwrap();
}

async fn start(group: &Group, change: impl Fn(NodeConfig) -> NodeConfig) -> [Node<Journal>; 3] {
    let open = |at| open(change(config(group, at).with_init(false)));
    let nodes = [open(0).await, open(1).await, open(2).await];
    nodes[1].init().await.unwrap();
    for node in &nodes {
        until_ready(node).await;
    }
    nodes
}

#[tokio::test(start_paused = true)]
async fn no_call_of_a_node_waits_for_the_clock_of_its_caller() {
    // A node that took its first reading from this clock would never see time pass.
    advance(DAY).await;
    let began = Instant::now();
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;

    let guard = first.primary().await.unwrap();
    guard.write(EMPTY).await.unwrap();
    first.write(EMPTY).await.unwrap();
    let token = second.write_with(EMPTY, WriteOptions::new()).await.unwrap().token;

    let at_least = ReadLevel::AtLeast(token.end);
    for level in [ReadLevel::Linearizable, ReadLevel::Token(token), at_least, ReadLevel::Local] {
        for node in [&first, &third] {
            assert_eq!(count(node, level).await, Ok(3));
            assert_eq!(node.spawn_read(level, |journal| journal.0.len()).await, Ok(3));
        }
    }

    assert!(second.members().await.iter().all(|member| member.role.is_some()));
    first.switch_over(&group.peers[1]).await.unwrap();
    guard.ended().await;
    first.remove_node(&group.peers[2]).await.unwrap();
    third.shutdown().await.unwrap();

    // An empty node has no replica and is not ready, so its feed and its read have to wait.
    std::fs::remove_dir_all(config(&group, 2).data_dir).unwrap();
    let third = open(config(&group, 2).with_init(false)).await;
    let mut feed = third.subscribe(Lsn::ZERO);
    let (added, seen, command) = tokio::join!(
        first.add_node(&group.peers[2], MemberKind::Replica),
        count(&third, ReadLevel::Linearizable),
        feed.recv(),
    );
    assert_eq!((added, seen, command.map(|(_, command)| command)), (Ok(()), Ok(3), Ok(EMPTY)));

    for node in [third, first, second] {
        node.shutdown().await.unwrap();
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_hangs_ends_in_real_time_although_the_clock_is_paused() {
    let group = Group::new(1);
    let node = open(config(&group, 0).with_write_timeout(Duration::from_millis(50))).await;
    node.primary().await.unwrap();
    let _stall = replica(&node).stall_store();

    let began = Instant::now();
    let mut write = pin!(node.write(EMPTY));
    assert!(is_pending(write.as_mut()).await);
    assert!(matches!(write.await, Err(WriteError::InDoubt { .. })));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn a_task_that_a_reader_spawns_runs_on_the_runtime_of_its_caller() {
    fn spawn(_: &Journal) -> JoinHandle<ThreadId> {
        tokio::spawn(async { thread::current().id() })
    }

    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    let reader = node.clone();
    let tasks = [
        node.read(ReadLevel::Local, spawn).await,
        node.spawn_read(ReadLevel::Local, spawn).await,
        spawn_blocking(move || reader.blocking().read(ReadLevel::Local, spawn)).await.unwrap(),
    ];

    for task in tasks {
        assert_eq!(task.unwrap().await.unwrap(), thread::current().id());
    }
}

#[tokio::test(start_paused = true)]
async fn a_supplied_clock_sets_the_time_of_commands_and_causes_no_failover() {
    let runtime = Handle::current();
    let began = Instant::now();
    let clock = move || {
        let _within = runtime.enter();
        UNIX_EPOCH + began.elapsed()
    };

    let group = Group::new(3);
    let nodes = start(&group, |it| it.with_clock(clock.clone())).await;
    let epoch = nodes[0].primary().await.unwrap().epoch();
    for (days, node) in (1..).zip(&nodes) {
        advance(DAY).await;
        assert_eq!(node.now(), UNIX_EPOCH + DAY * days);

        let (_, written_in, time) = node.write(EMPTY).await.unwrap();
        assert_eq!((written_in, time), (epoch, UNIX_EPOCH + DAY * days));
    }
}

/// The guide's recipe for a server that has timers of its own.
#[tokio::test(start_paused = true)]
async fn a_blocking_task_keeps_the_timers_of_the_caller_from_firing_during_a_write() {
    let (_hold, released) = mpsc::channel::<()>();
    spawn_blocking(move || released.recv());

    let began = Instant::now();
    let expiry = tokio::spawn(sleep(DAY));
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    until_ready(&node).await;
    node.write(EMPTY).await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(!expiry.is_finished());

    advance(DAY * 2).await;
    expiry.await.unwrap();
    node.write(EMPTY).await.unwrap();
    assert_eq!(began.elapsed(), DAY * 2);
}
