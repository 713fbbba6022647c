//! Tests of the disk space that a node takes, and of the setting that decides it.

use std::path::Path;
use std::time::Duration;

use outrigger_testkit::eventually_async;
use outrigger_wal::FileId;
use tokio::time::timeout;

use super::{Counters, Group, add, bootstrap_config};
use crate::group::Node;

const TIMEOUT: Duration = Duration::from_secs(60);

fn bytes_below(path: &Path) -> u64 {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let own = path.metadata().map_or(0, |it| it.len());
    own + entries.map(|entry| bytes_below(&entry.path())).sum::<u64>()
}

#[tokio::test]
async fn an_empty_node_takes_at_most_16_mib() {
    let group = Group::new(1);
    let node = group.open(0).await;
    assert_eq!(node.write(add("a")).await, Ok(1));
    // The log prepares its next segment in the background.
    let next = group.dir.path().join("0/wal").join(FileId::Segment(1).name());
    eventually_async("the next segment is prepared", async || next.exists()).await;
    let bytes = bytes_below(group.dir.path());
    assert!(bytes <= 16 << 20, "{bytes} bytes");
}

/// Blocks never cross the end of a segment, so a log with other segments could not follow.
#[tokio::test]
async fn a_node_with_another_segment_size_than_its_group_neither_joins_nor_opens() {
    let group = Group::new(2);
    let open_larger = |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        let config = bootstrap_config(dir, &group.peers[at], &group.peers);
        Node::<Counters>::open(config.with_segment_bytes(8 << 20))
    };
    let first = group.open_with(0, &group.peers[..1]).await;
    assert_eq!(first.write(add("a")).await, Ok(1));
    let second = open_larger(1).await.unwrap();
    let advice = "set `segment_bytes` to 4194304";
    let mut status = second.status();
    let refused =
        status.wait_for(|it| it.waiting.as_ref().is_some_and(|it| it.reason.contains(advice)));
    tokio::select! {
        refused = timeout(TIMEOUT, refused) => drop(refused.unwrap().unwrap()),
        Ok(()) = first.add_node(&group.peers[1], crate::group::MemberKind::Replica) => panic!("the node has joined"),
    }
    first.shutdown().await.unwrap();
    let error = open_larger(0).await.unwrap_err();
    assert!(error.to_string().contains(advice), "{error}");
}
