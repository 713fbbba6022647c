//! Tests of a group whose replicas fail at a command, and of the skip that gets it past.
//!
//! A skip once removed an acknowledged write, and claimed that no replica had applied it. All nodes
//! had crashed, and had returned with a release in which the command failed.

use outrigger_archive::{Location, Target};
use outrigger_replica::ReadLevel;
use outrigger_testkit::{TIMEOUT, eventually_async};
use outrigger_wal::Lsn;

use super::{Counters, Group, GroupState, add, wait_for_ready, wait_for_status};
use crate::group::{Node, NodeConfig, Restore};
use crate::node_core::{Condition, Failure, WaitingFor};

fn config(group: &Group, index: usize) -> NodeConfig {
    let dir = group.dir.path().join(index.to_string());
    super::bootstrap_config(dir, &group.peers[index], &group.peers)
        .with_replicas(3)
        .with_archive(archive(group))
        .with_write_timeout(TIMEOUT)
}

fn archive(group: &Group) -> String {
    format!("file://{}", group.dir.path().join("archive").display())
}

async fn open(group: &Group, index: usize) -> Node<Counters> {
    Node::open(config(group, index)).await.unwrap()
}

/// Restarts the nodes that fail, as a service manager would, until all of them wait at the command.
async fn supervise(group: &Group, nodes: &mut [Node<Counters>]) -> GroupState {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        for (index, node) in nodes.iter_mut().enumerate() {
            let failure = node.status().borrow().failed.clone();
            if let Some(failure) = failure {
                assert!(matches!(failure, Failure::Command { .. }), "{failure}");
                node.clone().shutdown().await.ok();
                *node = open(group, index).await;
            }
        }

        // No node answers if all of them have failed since they were looked at.
        let state = GroupState::read(&group.peers, None).await;
        match state.and_then(|state| state.skippable_command().map(drop).map(|()| state)) {
            Ok(state) => return state,
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn every_replica_backup_and_feed_skips_the_same_command() {
    let group = Group::new(3);
    let mut nodes = <[_; 3]>::from(tokio::join!(open(&group, 0), open(&group, 1), open(&group, 2)));
    assert_eq!(nodes[0].write(add("a")).await, Ok(1));
    nodes[0].create_restore_point("before").await.unwrap();
    for node in &nodes {
        wait_for_ready(node).await;
    }

    let state = GroupState::read(&group.peers, None).await.unwrap();
    assert!(state.skippable_command().is_err());

    let overflow = nodes[0].write(("a".to_owned(), u64::MAX));
    tokio::select! {
        result = overflow => assert!(result.is_err()),
        _ = nodes[0].failed() => {}
    }
    let state = supervise(&group, &mut nodes).await;
    let command = state.skippable_command().unwrap();
    assert_eq!(command.contents, r#"["a", 18446744073709551615]"#);
    assert!(command.cause.contains("overflow"), "{command:?}");
    assert_eq!(state.may_have_applied(command), [""; 0]);
    for node in &nodes {
        wait_for_status(node, |status| {
            status.conditions().iter().any(|condition| {
                matches!(condition, Condition::Waiting(it) if it.on == WaitingFor::Command)
                    && condition.is_fault()
            })
        })
        .await;
    }

    state.skip(TIMEOUT).await.unwrap();
    assert_eq!(nodes[1].write(add("a")).await, Ok(2));
    nodes[1].create_restore_point("after").await.unwrap();

    // A node without files replays the whole log.
    wait_for_ready(&nodes[2]).await;
    nodes[2].clone().shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("2")).unwrap();
    nodes[2] = open(&group, 2).await;

    for node in &nodes {
        assert_eq!(node.read(ReadLevel::Linearizable, |state| state.0["a"]).await.unwrap(), 2);
        let mut feed = node.subscribe(Lsn::ZERO);
        for _ in 0..2 {
            assert_eq!(feed.recv().await.unwrap().1, add("a"));
        }
    }

    for (point, expected) in [("before", 1), ("after", 2)] {
        let target = point.parse::<Target>().unwrap();
        let restore = Restore::new(Location::new(archive(&group)), target);
        let backup =
            crate::open_backup::<Counters>(&restore, group.dir.path().join(point), ()).await;
        assert_eq!(backup.unwrap().read(|state| state.0["a"]).unwrap(), expected);
    }
}

#[tokio::test]
async fn a_command_that_fails_only_after_a_crash_may_have_been_acknowledged() {
    let group = Group::new(1);
    let node = open(&group, 0).await;
    assert_eq!(node.write(add("a")).await, Ok(1));
    node.create_restore_point("before").await.unwrap();
    node.take_snapshot().await.unwrap();

    // This command overflows only in a replay, which lacks the change behind the log's back.
    node.shared.running().unwrap().store.tamper(|state| state.0.clear());
    assert_eq!(node.write(("a".to_owned(), u64::MAX)).await, Ok(u64::MAX));

    // A node that fails saves no snapshot, just as if it had crashed.
    tokio::select! {
        result = node.write(add("a")) => assert!(result.is_err()),
        _ = node.failed() => {}
    }

    let state = supervise(&group, &mut [node]).await;
    let command = state.skippable_command().unwrap();
    assert_eq!(command.contents, r#"["a", 18446744073709551615]"#);
    assert_eq!(state.may_have_applied(command), group.peers);
}

#[tokio::test]
async fn a_command_that_a_replica_has_applied_is_not_skipped() {
    let group = Group::new(3);
    let mut nodes = <[_; 3]>::from(tokio::join!(open(&group, 0), open(&group, 1), open(&group, 2)));
    for node in &nodes {
        wait_for_ready(node).await;
    }

    // Only the last node's state lets the command overflow, as after a change from outside.
    let running = nodes[2].shared.running().unwrap();
    running.store.tamper(|state| *state.0.entry("a".to_owned()).or_default() = u64::MAX);
    drop(running);
    nodes[0].write(add("b")).await.unwrap();
    nodes[2].read(ReadLevel::Linearizable, |_| ()).await.unwrap();
    nodes[2].take_snapshot().await.unwrap();
    assert_eq!(nodes[0].write(add("a")).await, Ok(1));

    let Failure::Command { lsn, .. } = nodes[2].failed().await else { panic!("{:?}", nodes[2]) };
    let refusal = eventually_async("the report shows the command", async || {
        let state = GroupState::read(&group.peers, None).await.ok()?;
        state.reports().any(|node| node.failed_command.is_some()).then_some(())?;
        state.skippable_command().err()
    });
    let refusal = refusal.await.to_string();
    assert!(refusal.contains(&format!("has applied the command at LSN {lsn}")), "{refusal}");

    // The node does not wait for a skip that can never come.
    nodes[2].clone().shutdown().await.ok();
    nodes[2] = open(&group, 2).await;
    let failure = nodes[2].failed().await.to_string();
    assert!(failure.contains("another replica has applied it"), "{failure}");
}
