//! Commands that are larger than a record of the log.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::Lsn;

use super::api::{Journal, config, count, is_pending, open, replica, start};
use super::{Group, wait_for_ready};
use crate::ErrorKind;
use crate::group::{Node, NodeConfig, WriteError, WriteOptions};
use crate::parts::{PART_BYTES, split};

const LIMIT: usize = 64 << 20;
/// More than a primary appends before it waits for a commit.
const MANY_PARTS: usize = 17 << 20;
const SMALL: Bytes = Bytes::from_static(b"small");

/// Returns bytes in which no part can be swapped for another.
fn command(bytes: usize) -> Bytes {
    let mut command = Vec::from_iter(0..251).repeat(bytes / 251 + 1);
    command.truncate(bytes);
    command.into()
}

/// Commits all but the last part of a record, as a primary does that then fails.
async fn commit_first_parts(primary: &Node<Journal>) {
    for part in split(&command(3 * PART_BYTES)).take(2) {
        replica(primary).append_batch(&part).unwrap().applied().await.unwrap();
    }
}

/// Keeps the primary from committing until the result is dropped. It takes one command.
async fn pause_commits([primary, mirrors @ ..]: &[Node<Journal>; 3]) -> impl Sized + use<> {
    let stalls = mirrors.each_ref().map(|mirror| replica(mirror).stall_store());
    let named = WriteOptions::new().once(1, 1);
    while primary.write_with(command(PART_BYTES), named).await.is_err() {
        assert!(primary.try_primary().is_some());
    }
    stalls
}

/// Waits until the node can recycle its log up to `lsn`, without a write that would help it.
async fn wait_for_snapshot_at(node: &Node<Journal>, lsn: Lsn) {
    eventually_async("a snapshot passes the parts", async || {
        node.take_snapshot().await.unwrap();
        let store = &node.shared.running().unwrap().store;
        outrigger_replica::StateStore::checkpointed(&**store) >= lsn
    })
    .await;
}

fn with_short_apply_lag(config: NodeConfig) -> NodeConfig {
    config.with_max_command_bytes(LIMIT).with_max_apply_lag_bytes(PART_BYTES as u64 / 2)
}

#[tokio::test]
async fn a_group_that_began_with_the_defaults_raises_its_limit_node_by_node() {
    let group = Group::new(3);
    let config = |at| config(&group, at).with_replicas(2);
    let raise = async |node: Node<Journal>, at| {
        node.shutdown().await.unwrap();
        let node = open(config(at).with_max_command_bytes(LIMIT)).await;
        wait_for_ready(&node).await;
        node
    };
    let [first, second, witness] = start(&group, |it| it.with_replicas(2)).await;

    // The length of this command takes four bytes.
    let large = command(5 << 20);
    let too_large = Err(WriteError::TooLarge { bytes: large.len() + 4, limit: 1_000_000 });
    let second = raise(second, 1).await;
    assert_eq!(first.write(large.clone()).await, too_large);
    assert_eq!(second.write(large.clone()).await, too_large);

    let witness = raise(witness, 2).await;
    wait_for_ready(&first).await;
    first.shutdown().await.unwrap();
    second.primary().await.unwrap();
    let first = open(config(0)).await;
    wait_for_ready(&first).await;

    // A node with the old limit applies the command all the same.
    let mut feed = first.subscribe(Lsn::ZERO);
    for (written, node) in (1..).zip([&second, &witness]) {
        let options = WriteOptions::new().once(1, written as u64);
        let write = node.write_with(large.clone(), options).await.unwrap();
        assert_eq!(write.reply.0, write.token.end.0);
        assert_eq!(count(&first, ReadLevel::Token(write.token)).await, Ok(written));
        assert!(feed.recv().await.unwrap() == (write.token.end, large.clone()));

        let repeated = witness.write_with(large.clone(), options).await.unwrap();
        assert_eq!(repeated.reply, write.reply);
    }

    second.write(SMALL).await.unwrap();
    assert!(feed.recv().await.unwrap().1 == SMALL);
}

#[tokio::test]
async fn a_small_command_follows_a_large_one_whose_caller_has_stopped_polling() {
    let group = Group::new(3);
    let nodes = start(&group, with_short_apply_lag).await;
    let paused = pause_commits(&nodes).await;
    let primary = &nodes[0];

    let mut large = pin!(primary.write(command(MANY_PARTS)));
    assert!(is_pending(large.as_mut()).await);
    let appender = primary.shared.running().unwrap().state.appender.clone();
    eventually_async("the first parts are appended", async || appender.has_queue()).await;

    let mut small = pin!(primary.write(SMALL));
    assert!(is_pending(small.as_mut()).await);
    drop(paused);

    let (small_end, ..) = small.await.unwrap();
    let (large_end, ..) = large.await.unwrap();
    assert!(large_end < small_end);
    assert_eq!(count(&nodes[2], ReadLevel::Linearizable).await, Ok(3));
}

#[tokio::test]
async fn a_large_command_that_waits_for_its_turn_can_be_cancelled_and_holds_up_no_other() {
    let group = Group::new(3);
    let nodes = start(&group, with_short_apply_lag).await;
    let paused = pause_commits(&nodes).await;
    let primary = &nodes[0];

    let mut first = pin!(primary.write(command(MANY_PARTS)));
    assert!(is_pending(first.as_mut()).await);
    let appender = primary.shared.running().unwrap().state.appender.clone();
    eventually_async("the first parts are appended", async || appender.has_queue()).await;

    let large = command(1 << 20);
    let mut unpolled = pin!(primary.write(large.clone()));
    assert!(is_pending(unpolled.as_mut()).await);
    assert!(is_pending(pin!(primary.write(large.clone()))).await);
    drop(paused);

    primary.write(large).await.unwrap();
    first.await.unwrap();
    unpolled.await.unwrap();
    assert_eq!(count(primary, ReadLevel::Linearizable).await, Ok(4));
}

#[tokio::test]
async fn a_node_forwards_a_large_command_after_one_whose_caller_has_stopped_polling() {
    let group = Group::new(3);
    let [_primary, mirror, _third] = start(&group, |it| it.with_max_command_bytes(LIMIT)).await;

    // This opens the connection, so that one poll sends the next command.
    mirror.write(SMALL).await.unwrap();
    let large = command(1 << 20);
    let mut unpolled = pin!(mirror.write(large.clone()));
    assert!(is_pending(unpolled.as_mut()).await);

    mirror.write(large).await.unwrap();
    unpolled.await.unwrap();
}

#[tokio::test]
async fn large_commands_in_a_row_do_not_fill_the_log_while_nothing_commits() {
    let group = Group::new(3);
    let impatient =
        |config| with_short_apply_lag(config).with_write_timeout(Duration::from_secs(1));
    let nodes = start(&group, impatient).await;
    let _paused = pause_commits(&nodes).await;

    let half = command(MANY_PARTS / 2);
    let written = tokio::join!(nodes[0].write(half.clone()), nodes[0].write(half));
    let is_held_back = |written| matches!(written, &Err(WriteError::NotWritten { .. }));
    assert!(is_held_back(&written.0) || is_held_back(&written.1), "{written:?}");
}

#[tokio::test]
async fn a_large_command_that_runs_out_of_time_between_two_parts_is_not_written() {
    let group = Group::new(3);
    let impatient =
        |config| with_short_apply_lag(config).with_write_timeout(Duration::from_secs(1));
    let nodes = start(&group, impatient).await;
    let paused = pause_commits(&nodes).await;
    let inside = replica(&nodes[0]).status().durable.saturating_add(4 * PART_BYTES as u64);

    let written = nodes[0].write(command(MANY_PARTS)).await;
    assert!(matches!(written, Err(WriteError::NotWritten { .. })), "{written:?}");
    drop(paused);

    // The group may stay idle for good, and must not keep the parts meanwhile.
    for node in &nodes {
        wait_for_snapshot_at(node, inside).await;
    }

    eventually_async("the next write succeeds", async || {
        nodes[0].write_once(1, 2, SMALL).await.is_ok()
    })
    .await;
    for node in &nodes {
        eventually_async("the node has the two other commands", async || {
            count(node, ReadLevel::Linearizable).await == Ok(2)
        })
        .await;
    }
}

#[tokio::test]
async fn a_large_command_that_fails_in_a_switchover_is_aborted_when_the_primary_resumes() {
    let group = Group::new(3);
    let impatient = |config: NodeConfig| {
        config.with_max_command_bytes(LIMIT).with_write_timeout(Duration::from_secs(1))
    };
    let nodes = start(&group, impatient).await;
    let primary = replica(&nodes[0]);
    let successor = replica(&nodes[1]);
    let epoch = primary.serving_epoch();

    // The successor cannot catch up, so the log takes no record until the switchover is abandoned.
    let _stall = successor.stall_store();
    commit_first_parts(&nodes[0]).await;
    let inside = primary.status().durable;
    let max_pause = Duration::from_secs(2);
    primary.request_switchover(successor.identity().instance, max_pause).unwrap();
    eventually_async("the switchover begins", async || {
        primary.status().switchover_target.is_some()
    })
    .await;

    // The parts above stand for its first ones. It succeeds only if it begins after the pause.
    nodes[0].write(command(1 << 20)).await.ok();

    wait_for_snapshot_at(&nodes[0], inside).await;
    assert_eq!(primary.serving_epoch(), epoch);
}

#[tokio::test]
async fn a_failover_between_two_parts_discards_the_command_on_every_replica() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it.with_max_command_bytes(LIMIT)).await;
    let mut feed = third.subscribe(Lsn::ZERO);
    commit_first_parts(&first).await;
    let inside = replica(&first).status().applied;
    first.shutdown().await.unwrap();

    // An idle group must not keep the parts, and the log since them, for good.
    wait_for_snapshot_at(&second, inside).await;

    let first = open(config(&group, 0).with_max_command_bytes(LIMIT)).await;
    let large = command(2 << 20);
    first.write(large.clone()).await.unwrap();
    assert!(feed.recv().await.unwrap().1 == large);
    for node in [&first, &second, &third] {
        assert_eq!(count(node, ReadLevel::Linearizable).await, Ok(1));
    }
}

#[tokio::test]
async fn no_lsn_inside_a_command_is_handed_out() {
    let group = Group::new(1);
    let node = open(config(&group, 0).with_max_command_bytes(LIMIT)).await;
    node.write(SMALL).await.unwrap();
    commit_first_parts(&node).await;

    let last = *node.log_range().await.unwrap().end();
    assert!(replica(&node).status().applied.since(last) > 2 * PART_BYTES as u64);
    assert_eq!(node.changed(Lsn::ZERO).await, Ok(last));
    assert!(is_pending(pin!(node.changed(last))).await);

    let (end, ..) = node.write(SMALL).await.unwrap();
    assert_eq!(node.subscribe(last).recv().await, Ok((Lsn(end), SMALL)));
}

#[tokio::test]
async fn a_feed_that_starts_inside_a_command_delivers_it_unless_its_start_is_recycled() {
    let group = Group::new(1);
    let mut config = config(&group, 0).with_max_command_bytes(LIMIT);
    config.settings.retain_bytes = 0;
    let node = open(config).await;
    node.primary().await.unwrap();
    let reason = outrigger_replica::internals::RetainReason::Archive;
    replica(&node).retain_log(reason, Some(Lsn::ZERO));

    let large = command(9 << 20);
    let (end, ..) = node.write(large.clone()).await.unwrap();
    node.write(SMALL).await.unwrap();

    // The applied LSN of the status may be the boundary between two blocks with its parts.
    let inside = replica(&node).block_start_before(Lsn(end - 1));
    assert!(node.subscribe(inside).recv().await.unwrap() == (Lsn(end), large));

    replica(&node).retain_log(reason, Some(inside));
    while replica(&node).log_start() == Lsn::ZERO {
        node.write(SMALL).await.unwrap();
        node.take_snapshot().await.unwrap();
    }
    assert_eq!(node.subscribe(inside).recv().await.unwrap_err().kind(), ErrorKind::NotRetained);
    assert_eq!(*node.log_range().await.unwrap().start(), Lsn(end));
    assert!(node.subscribe(Lsn(end)).recv().await.unwrap().1 == SMALL);
}

#[cfg(feature = "archive")]
#[tokio::test]
async fn a_restore_to_a_point_inside_a_command_has_only_the_earlier_ones() {
    use outrigger_archive::{Location, Target};

    let old = Group::new(1);
    let url = format!("file://{}/archive", old.dir.path().display());
    let node = open(config(&old, 0).with_max_command_bytes(LIMIT).with_archive(&url)).await;
    node.primary().await.unwrap();
    node.create_restore_point("empty").await.unwrap();

    node.write(command(2 << 20)).await.unwrap();
    commit_first_parts(&node).await;
    node.create_restore_point("inside").await.unwrap();
    node.shutdown().await.unwrap();

    let new = Group::new(1);
    let restore = crate::Restore::new(Location::new(url), Target::Latest);
    let node = open(config(&new, 0).with_restore(restore)).await;
    node.write(SMALL).await.unwrap();
    assert_eq!(count(&node, ReadLevel::Local).await, Ok(2));
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_of_64_mib_pass_through_every_node_with_all_other_settings_at_their_defaults() {
    let group = Group::new(3);
    let defaults = |config: NodeConfig| {
        NodeConfig::new(config.data_dir, config.address, config.peers)
            .with_init_unless_member()
            .with_replicas(2)
            .with_max_command_bytes(LIMIT)
    };
    let nodes = start(&group, defaults).await;
    let epoch = nodes[0].status().borrow().epoch;

    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mirror = nodes[1].clone();
    let small_writes = tokio::spawn(async move {
        let mut written = 0;
        while !*stopped.borrow() {
            mirror.write(SMALL).await.unwrap();
            written += 1;
        }
        written
    });

    for node in &nodes {
        let (_, written_in, _) = node.write(command(LIMIT - 4)).await.unwrap();
        assert_eq!(written_in, epoch);
    }
    stop.send_replace(true);
    let written = small_writes.await.unwrap() + nodes.len();
    assert_eq!(count(&nodes[1], ReadLevel::Linearizable).await, Ok(written));
}
