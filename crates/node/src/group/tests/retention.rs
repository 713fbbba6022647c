//! Log that is kept for consumers, through restarts and rebuilds, and up to its limit.

use bytes::Bytes;
use outrigger_replica::{ReadLevel, RetentionLimit};
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::{Group, api, wait_for_ready, wait_for_status};
use crate::engine::test_ledger::{Leak, Ledger};
use crate::{ApplyContext, Engine, ErrorKind, Node, NodeConfig, StateMachine};

const MIB: u64 = 1 << 20;

/// The position of one consumer. The messages are only in the log.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Topic(Option<Lsn>);

#[derive(Serialize, Deserialize)]
enum Command {
    Publish(Bytes),
    Consume(Option<Lsn>),
}

impl StateMachine for Topic {
    type Command = Command;
    type Reply = Lsn;

    fn apply(&mut self, command: Command) -> Lsn {
        if let Command::Consume(position) = command {
            self.0 = position;
        }
        ApplyContext::current().lsn
    }

    fn retain_from(&self) -> Option<Lsn> {
        self.0
    }
}

fn config(group: &Group, at: usize) -> NodeConfig {
    let mut config = api::config(group, at).with_segment_bytes(4 * MIB);
    config.settings.retain_bytes = 0;
    config.settings.checkpoint_bytes = MIB;
    config.settings.slot_min_free_bytes = 0;
    config
}

/// Publishes this much, and returns the LSNs of the messages.
async fn publish(node: &Node<Topic>, mib: u64) -> Vec<Lsn> {
    let mut ends = Vec::new();
    for _ in 0..mib * 5 {
        ends.push(node.write(Command::Publish(vec![7; 210_000].into())).await.unwrap());
    }
    ends
}

async fn first_lsn(node: &Node<Topic>) -> Lsn {
    *node.log_range().await.unwrap().start()
}

async fn wait_for_recycling(node: &Node<Topic>, beyond: Lsn) {
    eventually_async("log is recycled", async || {
        node.take_snapshot().await.unwrap();
        first_lsn(node).await > beyond
    })
    .await;
}

async fn assert_delivers(node: &Node<Topic>, from: Lsn, messages: &[Lsn]) {
    let mut feed = node.subscribe(from);
    let mut received = Vec::new();
    while received.len() < messages.len() {
        if let (lsn, Command::Publish(_)) = feed.recv().await.unwrap() {
            received.push(lsn);
        }
    }
    assert_eq!(received, messages);
}

/// A rebuild once copied the log only from its snapshot on, so no node had the messages in the end.
#[tokio::test]
async fn retained_messages_outlive_all_disks_and_are_recycled_once_they_are_consumed() {
    let group = Group::new(3);
    let open = async |at| Node::<Topic>::open(config(&group, at)).await.unwrap();
    let mut nodes = vec![open(0).await, open(1).await, open(2).await];

    let position = *publish(&nodes[0], 5).await.last().unwrap();
    nodes[0].write(Command::Consume(Some(position))).await.unwrap();
    let messages = publish(&nodes[0], 9).await;
    for node in &nodes {
        node.read(ReadLevel::Linearizable, |_| ()).await.unwrap();
        wait_for_recycling(node, Lsn::ZERO).await;
    }

    for at in [2, 1, 0] {
        nodes[at].clone().shutdown().await.unwrap();
        std::fs::remove_dir_all(config(&group, at).data_dir).unwrap();
        nodes[at] = Node::open(config(&group, at).with_init(false)).await.unwrap();
        wait_for_ready(&nodes[at]).await;
        assert_delivers(&nodes[at], position, &messages).await;
    }

    nodes[2].clone().shutdown().await.unwrap();
    nodes[2] = open(2).await;
    wait_for_ready(&nodes[2]).await;
    assert_delivers(&nodes[2], position, &messages).await;

    nodes[0].write(Command::Consume(messages.last().copied())).await.unwrap();
    for node in &nodes {
        wait_for_recycling(node, messages[0]).await;
        let error = node.subscribe(position).recv().await.map(drop).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotRetained, "{error}");
    }
}

#[tokio::test]
async fn the_limit_is_reported_before_it_costs_the_oldest_messages() {
    let group = Group::new(1);
    let mut config = config(&group, 0);
    config.settings.slot_max_bytes = 16 * MIB;
    let node = Node::<Topic>::open(config).await.unwrap();
    let warning = || node.status().borrow().retention.map(|it| (it.limit, it.is_exceeded));

    let position = node.write(Command::Consume(Some(Lsn::ZERO))).await.unwrap();
    let mut messages = publish(&node, 8).await;
    assert_eq!(warning(), None);

    messages.extend(publish(&node, 4).await);
    wait_for_status(&node, |status| status.retention.is_some()).await;
    assert_eq!(warning(), Some((RetentionLimit::MaxBytes, false)));
    let conditions = node.status().borrow().conditions();
    assert!(conditions.iter().any(|it| it.kind() == "retention" && it.is_fault()));
    node.take_snapshot().await.unwrap();
    assert_delivers(&node, position, &messages).await;

    messages.extend(publish(&node, 10).await);
    wait_for_recycling(&node, position).await;
    wait_for_status(&node, |status| status.retention.is_some_and(|it| it.is_exceeded)).await;

    let first = first_lsn(&node).await;
    assert!(messages.last().unwrap().since(first) >= 15 * MIB, "it has recycled up to {first}");
    messages.retain(|end| *end > first);
    assert_delivers(&node, first, &messages).await;

    // A higher limit does not bring the messages back, so it must not end the fault.
    node.shutdown().await.unwrap();
    let node = Node::<Topic>::open(self::config(&group, 0).with_init(false)).await.unwrap();
    wait_for_status(&node, |status| status.retention.is_some_and(|it| it.is_missing)).await;

    node.write(Command::Consume(None)).await.unwrap();
    wait_for_status(&node, |status| status.retention.is_none()).await;
}

#[tokio::test]
async fn log_that_retain_bytes_keeps_is_not_reported_as_beyond_a_lower_limit() {
    let group = Group::new(1);
    let mut config = config(&group, 0);
    config.settings.slot_max_bytes = 16 * MIB;
    config.settings.retain_bytes = 64 * MIB;
    let node = Node::<Topic>::open(config).await.unwrap();

    let position = node.write(Command::Consume(Some(Lsn::ZERO))).await.unwrap();
    let messages = publish(&node, 22).await;
    node.take_snapshot().await.unwrap();
    assert_delivers(&node, position, &messages).await;
    assert_eq!(node.status().borrow().retention, None);
}

#[tokio::test]
async fn an_engine_retains_log() {
    let group = Group::new(1);
    let engine = Ledger::engine(Leak::Nowhere);
    let node = Node::<Engine<Ledger>>::open_with(config(&group, 0), engine).await.unwrap();
    let primary = node.primary().await.unwrap();
    let execute = async || {
        let commit = Ledger::execute(&primary, vec![7; 900_000]).unwrap();
        commit.applied().await.unwrap();
        commit.end()
    };

    primary.store().unwrap().retain(Lsn::ZERO);
    let mut ends = Vec::new();
    for _ in 0..11 {
        ends.push(execute().await);
    }

    primary.store().unwrap().retain(ends[5]);
    execute().await;
    eventually_async("log is recycled", async || {
        node.take_snapshot().await.unwrap();
        *node.log_range().await.unwrap().start() > Lsn::ZERO
    })
    .await;

    assert_eq!(node.subscribe(ends[5]).recv().await.unwrap().0, ends[6]);
}
