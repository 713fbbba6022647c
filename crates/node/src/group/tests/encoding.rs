//! Groups whose commands are CBOR, and nodes that disagree with their group about that.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Counters, Group, TIMEOUT, add, bootstrap_config, wait_for_status};
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::group::{MemberKind, Node, NodeConfig};
use crate::{CommandEncoding, ErrorKind, ReplicatedState, StateMachine};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Document(Value);

impl StateMachine for Document {
    type Command = Value;
    type Reply = Value;

    const ENCODING: CommandEncoding = CommandEncoding::Cbor;

    fn apply(&mut self, new: Value) -> Value {
        std::mem::replace(&mut self.0, new)
    }
}

fn config(group: &Group, at: usize) -> NodeConfig {
    bootstrap_config(group.dir.path().join(at.to_string()), &group.peers[at], &group.peers)
        .with_write_timeout(TIMEOUT)
}

async fn wait_until_blocked<S: ReplicatedState>(node: &Node<S>) {
    wait_for_status(node, |status| {
        status.waiting.as_ref().is_some_and(|waiting| waiting.reason.contains("`ENCODING`"))
    })
    .await;
}

#[tokio::test]
async fn json_passes_through_every_node_and_the_feed_but_a_command_in_postcard_is_refused() {
    let group = Group::new(3);
    let open = async |at| Node::<Document>::open(config(&group, at)).await.unwrap();
    let nodes = [open(0).await, open(1).await, open(2).await];

    let mut feed = nodes[1].subscribe(outrigger_wal::Lsn::ZERO);
    let mut previous = Value::Null;
    for (number, node) in nodes.iter().enumerate() {
        let new = json!({ "numbers": [number, 0.5], "none": null });
        assert_eq!(node.write(new.clone()).await, Ok(previous));
        assert_eq!(feed.recv().await.unwrap().1, new);
        previous = new;
    }

    // This byte is a value in CBOR too.
    let request = NodeRequest::Write {
        name: None,
        required_version: 0,
        forwarding: None,
        encoding: CommandEncoding::Postcard,
        command: vec![1].into(),
    };
    let witness = &nodes[2].shared;
    let answer =
        witness.forwarder.forward(&witness.local, &request, Instant::now() + TIMEOUT, None).await;
    assert!(
        matches!(&answer, NodeResponse::Refused(it) if it.contains("`ENCODING`")),
        "{answer:?}"
    );
}

#[tokio::test]
async fn a_node_with_another_encoding_can_neither_bootstrap_nor_restart_nor_join() {
    let group = Group::new(3);
    let pair = |at| {
        let mut config = config(&group, at);
        config.peers.truncate(2);
        config
    };

    let first = Node::<Counters>::open(pair(0)).await.unwrap();
    let other = Node::<Document>::open(pair(1)).await.unwrap();
    wait_until_blocked(&first).await;
    wait_until_blocked(&other).await;

    // A node that is in no group yet may still change its encoding.
    other.shutdown().await.unwrap();
    let second = Node::<Counters>::open(pair(1)).await.unwrap();
    super::wait_for_ready(&second).await;

    // No command has been written, so neither the log nor a snapshot shows the encoding.
    second.shutdown().await.unwrap();
    let error = Node::<Document>::open(pair(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    assert!(error.to_string().contains("CommandEncoding::Postcard"), "{error}");
    let second = Node::<Counters>::open(pair(1)).await.unwrap();
    assert_eq!(second.write(add("a")).await, Ok(1));

    let new = Node::<Document>::open(config(&group, 2).with_init(false)).await.unwrap();
    let error = second.add_node(&group.peers[2], MemberKind::Replica).await.unwrap_err();
    assert!(error.to_string().contains("`ENCODING`"), "{error}");
    drop(new);

    // An empty node at a member's address needs no invitation.
    second.shutdown().await.unwrap();
    std::fs::remove_dir_all(pair(1).data_dir).unwrap();
    wait_until_blocked(&Node::<Document>::open(pair(1)).await.unwrap()).await;
}
