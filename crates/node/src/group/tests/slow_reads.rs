//! A slow read of a state in memory delays commands, and changes nothing else.

use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::ReadLevel;
use outrigger_testkit::{TIMEOUT, eventually_async};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::api::{EMPTY, Journal, config, count, is_pending, open, replica};
use super::{Group, wait_for_ready};
use crate::state_machine::entry::Stamp;
use crate::state_machine::{MachineStore, ReplicatedState, StateMachine};
use crate::{ErrorKind, Node, WriteOptions};

/// Begins a read that lasts until the result is dropped.
async fn begin_slow_read(node: &Node<Journal>) -> mpsc::Sender<()> {
    let (began, has_begun) = tokio::sync::oneshot::channel();
    let (release, released) = mpsc::channel();
    let look = move |_: &Journal| (began.send(()), released.recv_timeout(TIMEOUT));

    let node = node.clone();
    tokio::spawn(async move { node.spawn_read(ReadLevel::Local, look).await });
    has_begun.await.unwrap();
    release
}

/// Commits a command without waiting until it is applied, and so without a time limit.
async fn commit(node: &Node<Journal>) {
    let store = node.shared.running().unwrap().store.clone();
    let prepared = Journal::replies(&store).prepare::<Bytes>(None, Stamp::default(), &[0]);
    assert!(replica(node).append(prepared.unwrap().1).unwrap().committed().await.is_committed());
}

#[tokio::test]
async fn writes_and_later_reads_wait_for_it_without_blocking_their_thread() {
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;

    for (options, written) in [(WriteOptions::new().inline(), 1), (WriteOptions::new(), 2)] {
        let slow_read = begin_slow_read(&node).await;
        let mut write = pin!(node.write_with(EMPTY, options));
        while replica(&node).wait_for_read().is_none() {
            assert!(timeout(Duration::from_millis(10), write.as_mut()).await.is_err());
        }

        let mut read = pin!(count(&node, ReadLevel::Local));
        assert!(is_pending(read.as_mut()).await);
        assert!(replica(&node).status().store_fault.is_none());

        drop(slow_read);
        write.await.map(drop).unwrap();
        assert_eq!(read.await, Ok(written));
    }
}

#[tokio::test]
async fn a_shutdown_saves_what_was_applied_and_does_not_wait_for_the_rest() {
    let group = Group::new(1);
    let node = open(config(&group, 0).with_write_timeout(Duration::from_secs(1))).await;
    wait_for_ready(&node).await;
    commit(&node).await;
    let is_applied = async || count(&node, ReadLevel::Local).await == Ok(1);
    eventually_async("the first command is applied", is_applied).await;

    let slow_read = begin_slow_read(&node).await;
    commit(&node).await;
    eventually_async("the second one waits", async || replica(&node).wait_for_read().is_some())
        .await;
    assert_eq!(count(&node, ReadLevel::Local).await, Err(ErrorKind::Timeout));
    assert_eq!(node.shutdown().await.unwrap_err().kind(), ErrorKind::InUse);
    drop(slow_read);

    let copy = tempfile::tempdir().unwrap();
    std::fs::copy(group.dir.path().join("0/store/snapshot"), copy.path().join("snapshot")).unwrap();
    let saved = MachineStore::<Journal>::open(copy.path()).unwrap();
    assert_eq!(saved.read(|journal| journal.0.len()), Ok(1));

    let reopen = async || Node::<Journal>::open(config(&group, 0)).await;
    let node = eventually_async("the directory is free", reopen).await;
    assert_eq!(count(&node, ReadLevel::Linearizable).await, Ok(2));
}

/// A clone shares the count of requests, and forgets that the lock is held.
#[derive(Default, Serialize, Deserialize)]
struct Lock {
    #[serde(skip)]
    is_held: bool,
    #[serde(skip)]
    requests: Arc<AtomicU64>,
}

impl Clone for Lock {
    fn clone(&self) -> Self {
        Self { is_held: false, requests: Arc::clone(&self.requests) }
    }
}

impl StateMachine for Lock {
    type Command = Bytes;
    /// Whether the lock is granted.
    type Reply = bool;

    fn apply(&mut self, _: Bytes) -> bool {
        self.requests.fetch_add(1, SeqCst);
        !std::mem::replace(&mut self.is_held, true)
    }
}

#[tokio::test]
async fn commands_get_their_turn_among_slow_reads_and_are_applied_once_to_the_same_state() {
    let group = Group::new(1);
    let node = Node::<Lock>::open(config(&group, 0).with_max_command_bytes(4 << 20)).await.unwrap();
    let is_done = AtomicBool::new(false);

    let read_slowly = |lock: &Lock| {
        let before = lock.requests.load(SeqCst);
        std::thread::sleep(Duration::from_millis(50));
        lock.requests.load(SeqCst) - before
    };
    let reader = async || {
        while !is_done.load(SeqCst) {
            let changes = node.spawn_read(ReadLevel::Local, read_slowly).await;
            assert_eq!(changes, Ok(0), "the state has changed under a read");
        }
    };
    let writer = async {
        // The large commands are logged in parts.
        for (index, bytes) in [0, 3 << 20, 0, 3 << 20, 0].into_iter().enumerate() {
            assert_eq!(node.write(vec![7; bytes].into()).await, Ok(index == 0));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        is_done.store(true, SeqCst);
    };

    tokio::join!(reader(), reader(), reader(), writer);
    assert_eq!(node.read(ReadLevel::Local, |lock| lock.requests.load(SeqCst)).await, Ok(5));
}
