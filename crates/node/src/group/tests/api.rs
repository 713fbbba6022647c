//! What a server sees of its group: time, reads, changes, the primary's guard, and limits.

use std::os::unix::fs::FileExt;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_core::Stream;
use outrigger_replica::{ReadLevel, Replica};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Group, bootstrap_config, wait_for_status};
use crate::group::{ChangeFeed, Node, NodeConfig, WriteError, WriteOptions, Written};
use crate::state_machine::entry::Stamp;
use crate::state_machine::{ApplyContext, ReplicatedState, StateMachine};
use crate::{Error, ErrorKind};

const LONG: Duration = Duration::from_secs(120);
const INLINE: WriteOptions = WriteOptions::new().inline();
pub(super) const EMPTY: Bytes = Bytes::new();

/// The contexts of all commands, and the LSNs of those that were new to this replica.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Journal(
    pub(super) Vec<(u64, u64, SystemTime)>,
    #[serde(skip)] pub(super) Vec<u64>,
);

impl StateMachine for Journal {
    type Command = Bytes;
    type Reply = (u64, u64, SystemTime);

    const APPLIES_INLINE: bool = true;

    fn apply(&mut self, _: Bytes) -> Self::Reply {
        let ApplyContext { lsn, epoch, time, is_replay, .. } = ApplyContext::current();
        if !is_replay {
            self.1.push(lsn.0);
        }
        self.0.push((lsn.0, epoch, time));
        (lsn.0, epoch, time)
    }
}

pub(super) fn config(group: &Group, at: usize) -> NodeConfig {
    bootstrap_config(group.dir.path().join(at.to_string()), &group.peers[at], &group.peers)
        .with_replicas(group.peers.len())
        .with_takeover(LONG)
        .with_write_timeout(LONG)
}

pub(super) async fn open(config: NodeConfig) -> Node<Journal> {
    Node::open(config).await.unwrap()
}

/// Returns three nodes that are in sync, the primary first.
pub(super) async fn start(
    group: &Group,
    change: impl Fn(NodeConfig) -> NodeConfig,
) -> [Node<Journal>; 3] {
    let open = |at| open(change(config(group, at)));
    let nodes = [open(0).await, open(1).await, open(2).await];
    for node in &nodes {
        wait_for_status(node, |status| status.readiness.is_ready()).await;
    }
    timeout(LONG, nodes[0].primary()).await.unwrap().unwrap();
    nodes
}

pub(super) fn replica(node: &Node<Journal>) -> Replica {
    node.shared.running().unwrap().member.replica().clone()
}

pub(super) async fn count(node: &Node<Journal>, level: ReadLevel) -> Result<usize, ErrorKind> {
    node.read(level, |journal| journal.0.len()).await.map_err(|error| error.kind())
}

pub(super) async fn is_pending(mut future: Pin<&mut impl Future>) -> bool {
    std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_pending())).await
}

#[tokio::test]
async fn a_clock_that_jumps_ahead_is_reported_and_time_does_not_go_back_in_a_failover() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;
    let before = SystemTime::now() - Duration::from_micros(1);
    let Written { reply: (lsn, epoch, time), token } =
        second.write_with(EMPTY, WriteOptions::new()).await.unwrap();
    assert_eq!((lsn, epoch), (token.end.0, token.epoch.number));
    assert!((before..=SystemTime::now()).contains(&time));
    assert_eq!(third.status().borrow().time_ahead, None);

    let ahead = time + Duration::from_secs(3_600);
    let store = first.shared.running().unwrap().store.clone();
    let prepared = Journal::replies(&store).prepare::<Bytes>(None, Stamp::new(epoch, ahead), &[0]);
    assert!(replica(&first).append(prepared.unwrap().1).unwrap().committed().await.is_committed());
    drop(store);
    wait_for_status(&third, |status| status.time_ahead.is_some()).await;
    first.shutdown().await.unwrap();
    let (_, next_epoch, time) = second.write_once(1, 1, EMPTY).await.unwrap();
    assert!(next_epoch > epoch && time == ahead);
    let journal = async |node: &Node<Journal>| {
        node.read(ReadLevel::Linearizable, |journal| journal.0.clone()).await.unwrap()
    };
    assert_eq!(journal(&second).await, journal(&third).await);
}

#[tokio::test]
async fn a_mirror_that_lags_answers_only_local_reads_until_it_has_the_write() {
    let group = Group::new(3);
    let [_first, second, third] = start(&group, |it| it).await;
    assert_eq!(count(&third, ReadLevel::Local).await, Ok(0));
    let stall = replica(&third).stall_store();
    let Written { token, .. } = second.write_with(EMPTY, WriteOptions::new()).await.unwrap();
    let resume = async {
        // The other reads have time to return too early.
        for _ in 0..10 {
            assert_eq!(count(&second, ReadLevel::Linearizable).await, Ok(1));
        }
        assert_eq!(count(&third, ReadLevel::Local).await, Ok(0));
        drop(stall);
    };
    let (latest, own) = (ReadLevel::Linearizable, ReadLevel::Token(token));
    let seen = tokio::join!(count(&third, latest), count(&third, own), resume);
    assert_eq!(seen, (Ok(1), Ok(1), ()));
}

#[tokio::test]
async fn a_node_that_is_alone_serves_local_reads_only_if_it_has_caught_up_since_its_start() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;
    while !third.shared.running().unwrap().state.has_caught_up() {
        count(&second, ReadLevel::Linearizable).await.unwrap();
    }
    for node in [second, first] {
        node.shared.local.vote.close();
        node.shared.local.member().unwrap().close().unwrap();
    }
    assert_eq!(count(&third, ReadLevel::Local).await, Ok(0));
    third.shutdown().await.unwrap();
    let third = open(config(&group, 2).with_write_timeout(Duration::from_millis(300))).await;
    assert_eq!(count(&third, ReadLevel::Local).await, Err(ErrorKind::CatchingUp));
}

#[tokio::test]
async fn a_feed_has_each_command_once_through_a_failover_and_a_restart() {
    let group = Group::new(3);
    let [first, second, third] = start(&group, |it| it).await;
    let write = async |sequence: u8, bytes| {
        let command = Bytes::from(vec![sequence; bytes]);
        (Lsn(second.write_once(1, sequence.into(), command.clone()).await.unwrap().0), command)
    };
    let mut feed = third.subscribe(Lsn::ZERO);
    assert!(is_pending(pin!(feed.recv())).await);
    let mut written = vec![write(1, 1).await, write(2, 999_000).await];
    write(1, 1).await;
    first.shutdown().await.unwrap();
    written.extend(<[_; 3]>::from(tokio::join!(write(3, 1), write(4, 1), write(5, 1))));
    written.sort();
    for command in &written {
        assert!(feed.recv().await.unwrap() == *command);
    }
    let first = open(config(&group, 0)).await;
    for pair in written.windows(2) {
        assert!(first.subscribe(pair[0].0).recv().await.unwrap() == pair[1]);
    }
    let (next, _) = tokio::join!(feed.recv(), third.shutdown());
    assert_eq!(next.unwrap_err().kind(), ErrorKind::Closed);
}

/// Receives a command that is applied already, and lets `event` happen after the feed has chosen
/// its replica, but before it reads the log.
async fn recv_overtaken_by(
    mut feed: ChangeFeed<Journal>,
    event: impl Future<Output = ()>,
) -> Result<(Lsn, Bytes), Error> {
    // The read has to wait for the only blocking thread of this runtime.
    let readers =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    let (release, released) = std::sync::mpsc::channel();
    readers.spawn_blocking(move || released.recv());
    {
        let _within = readers.enter();
        assert!(pin!(feed.recv()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }

    event.await;
    release.send(()).unwrap();

    let received = timeout(LONG, feed.recv()).await;
    readers.shutdown_background();
    received.unwrap()
}

/// Writes until a feed has to read the start of the log from its file.
async fn push_start_out_of_memory(node: &Node<Journal>) {
    let replica = replica(node);
    while replica.blocks_in_memory(replica.log_start()).is_some() {
        node.write(vec![7; 900_000].into()).await.unwrap();
    }
}

#[tokio::test]
async fn a_feed_that_reads_during_a_shutdown_reports_no_corruption() {
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    node.write(EMPTY).await.unwrap();
    node.changed(Lsn::ZERO).await.unwrap();
    push_start_out_of_memory(&node).await;

    let feed = node.subscribe(Lsn::ZERO);
    let replica = replica(&node);

    // The shutdown itself waits for the read, so only the closing of the log overtakes it.
    let mut shutdown = None;
    let close_log = async {
        shutdown = Some(tokio::spawn(node.shutdown()));
        timeout(LONG, replica.applied(Lsn(u64::MAX))).await.unwrap().unwrap_err();
    };
    let received = recv_overtaken_by(feed, close_log).await;
    shutdown.unwrap().await.unwrap().unwrap();

    let error = received.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
}

#[tokio::test]
async fn a_feed_that_reads_during_a_rebuild_goes_on_with_the_new_replica() {
    let group = Group::new(3);
    let [first, _second, third] = start(&group, |it| it).await;
    let (lsn, ..) = first.write(EMPTY).await.unwrap();
    let old = replica(&third);
    old.applied(Lsn(lsn)).await.unwrap();

    let close_for_rebuild = async move {
        old.report_store_corruption("a test says so".to_owned());
        timeout(LONG, old.applied(Lsn(u64::MAX))).await.unwrap().unwrap_err();
    };
    let received = recv_overtaken_by(third.subscribe(Lsn::ZERO), close_for_rebuild).await;

    // The new replica may begin with a snapshot that includes the command.
    match received {
        Ok(command) => assert_eq!(command, (Lsn(lsn), EMPTY)),
        Err(error) => assert_eq!(error.kind(), ErrorKind::NotRetained, "{error}"),
    }
}

#[tokio::test]
async fn a_feed_reports_a_corrupt_block_of_an_open_log() {
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    let (lsn, ..) = node.write(vec![7; 1_000].into()).await.unwrap();
    push_start_out_of_memory(&node).await;

    let path = config(&group, 0).data_dir.join("wal/0000000000000000.seg");
    let segment = std::fs::File::options().write(true).open(path).unwrap();
    segment.write_all_at(&[8], lsn - 500).unwrap();

    let error = timeout(LONG, node.subscribe(Lsn::ZERO).recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CorruptLog, "{error}");
}

#[tokio::test]
async fn a_feed_crosses_segments_and_ends_with_an_error_where_the_log_is_recycled() {
    let group = Group::new(1);
    let mut config = config(&group, 0);
    config.settings.retain_bytes = 0;
    let node = open(config).await;
    let [mut prompt, mut slow] = [Lsn::ZERO; 2].map(|from| node.subscribe(from));
    node.primary().await.unwrap();
    let (replica, reason) = (replica(&node), outrigger_replica::internals::RetainReason::Archive);
    replica.retain_log(reason, Some(Lsn::ZERO));
    while replica.status().applied.0 < replica.identity().segment_bytes + (1 << 20) {
        let (lsn, ..) = node.write(vec![7; 900_000].into()).await.unwrap();
        assert_eq!(prompt.recv().await.unwrap().0, Lsn(lsn));
    }
    replica.retain_log(reason, None);
    while replica.log_start() == Lsn::ZERO {
        node.write(vec![7; 900_000].into()).await.unwrap();
        node.take_snapshot().await.unwrap();
    }
    for expected in [Some(Err(ErrorKind::NotRetained)), None] {
        let next = std::future::poll_fn(|context| Pin::new(&mut slow).poll_next(context)).await;
        assert_eq!(next.map(|it| it.map(drop).map_err(|error| error.kind())), expected);
    }
}

#[tokio::test]
async fn a_wiped_node_never_shows_its_empty_state_and_feeds_from_where_it_was_rebuilt() {
    let group = Group::new(3);
    let [first, _second, third] = start(&group, |mut config| {
        config.settings.retain_bytes = 0;
        config
    })
    .await;
    let mut written = 0;
    while replica(&first).log_start() == Lsn::ZERO {
        first.write(vec![7; 900_000].into()).await.unwrap();
        first.take_snapshot().await.unwrap();
        written += 1;
    }
    third.shutdown().await.unwrap();
    std::fs::remove_dir_all(config(&group, 2).data_dir).unwrap();
    let third = open(config(&group, 2)).await;
    let (seen, applied) = tokio::join!(count(&third, ReadLevel::Local), third.changed(Lsn::ZERO));
    assert_eq!(seen, Ok(written));
    let lost = third.subscribe(Lsn::ZERO).recv().await;
    assert_eq!(lost.map(drop).unwrap_err().kind(), ErrorKind::NotRetained);
    let (lsn, ..) = first.write(EMPTY).await.unwrap();
    assert_eq!(third.subscribe(applied.unwrap()).recv().await.unwrap().0, Lsn(lsn));
}

#[tokio::test]
async fn a_witness_refuses_to_wait_for_changes() {
    let group = Group::new(3);
    let open = |at| open(config(&group, at).with_replicas(2));
    let (_first, _second, witness) = tokio::join!(open(0), open(1), open(2));
    assert_eq!(witness.changed(Lsn::ZERO).await.unwrap_err().kind(), ErrorKind::NotPrimary);
}

#[tokio::test]
async fn a_guard_writes_in_no_other_epoch_even_if_its_node_is_the_primary_again() {
    let group = Group::new(3);
    let nodes = start(&group, |it| it).await;
    let guard = nodes[0].primary().await.unwrap();
    assert_eq!(guard.write(EMPTY).await.unwrap().1, guard.epoch());
    assert!(is_pending(pin!(guard.ended())).await && is_pending(pin!(nodes[1].primary())).await);
    for node in [&nodes[1], &nodes[0]] {
        let member = node.shared.local.member().unwrap();
        let switchover = async {
            while !member.is_serving() {
                count(node, ReadLevel::Linearizable).await.unwrap();
                node.shared.local.inbox.request(crate::node_core::Request::TakeOver).await;
            }
        };
        let (next, (), ()) = tokio::join!(node.primary(), guard.ended(), switchover);
        assert_eq!(guard.write(EMPTY).await, Err(WriteError::EpochEnded));
        assert!(next.unwrap().write(EMPTY).await.unwrap().1 > guard.epoch());
    }
    assert_eq!(count(&nodes[2], ReadLevel::Linearizable).await, Ok(3));
}

#[tokio::test]
async fn an_overloaded_primary_refuses_writes_through_any_node_until_it_has_room() {
    let group = Group::new(3);
    let [first, second, _third] = start(&group, |it| it.with_max_pending_writes(1)).await;
    let stall = replica(&first).stall_store();
    let mut pending = pin!(first.write(EMPTY));
    assert!(is_pending(pending.as_mut()).await);
    drop(stall);
    for node in [&first, &second] {
        assert_eq!(node.write(EMPTY).await, Err(WriteError::Overloaded));
    }
    pending.await.unwrap();
    second.write(EMPTY).await.unwrap();
    assert_eq!(count(&first, ReadLevel::Local).await, Ok(2));
}

#[tokio::test]
async fn commands_up_to_the_configured_size_are_written_through_any_node() {
    let group = Group::new(3);
    let limit = 2 << 20;
    let nodes = start(&group, |it| it.with_max_command_bytes(limit)).await;
    let mut feed = nodes[2].subscribe(Lsn::ZERO);
    // The length takes three bytes.
    let command: Bytes = (0..251).cycle().take(limit - 2).collect();
    for node in [&nodes[0], &nodes[1], &nodes[1]] {
        node.write(command.slice(1..)).await.unwrap();
        assert!(feed.recv().await.unwrap().1 == command[1..]);
        let refused = node.write(command.clone()).await;
        assert_eq!(refused, Err(WriteError::TooLarge { bytes: limit + 1, limit }));
    }
}

#[tokio::test]
async fn inline_and_forwarded_writes_are_each_applied_once_and_in_the_order_of_the_log() {
    let group = Group::new(3);
    let [first, second, _third] = start(&group, |it| it).await;
    let primary = first.primary().await.unwrap();
    let forwarding = tokio::task::spawn_blocking(move || {
        (Vec::from_iter((0..100).map(|_| second.blocking().write(EMPTY).unwrap())), second)
    });
    let mut replies = Vec::new();
    for _ in 0..100 {
        let both =
            tokio::try_join!(primary.write_with(EMPTY, INLINE), primary.write_with(EMPTY, INLINE));
        replies.extend(<[_; 2]>::from(both.unwrap()).map(|written| written.reply));
    }
    let (forwarded, second) = forwarding.await.unwrap();
    replies.extend(forwarded);
    replies.sort();
    for node in [&first, &second] {
        assert_eq!(node.read(ReadLevel::Linearizable, |it| it.0.clone()).await.unwrap(), replies);
    }
}

#[tokio::test]
async fn an_inline_write_is_applied_even_if_its_future_is_not_polled_again() {
    let group = Group::new(3);
    let [first, _second, _third] = start(&group, |it| it).await;
    let (primary, running) = (first.primary().await.unwrap(), first.shared.running().unwrap());
    for written in 1..=20 {
        let mut write = pin!(primary.write_with(EMPTY, INLINE));
        is_pending(write.as_mut()).await;
        // A read through the node would wake the apply thread.
        let applied = || <Journal as ReplicatedState>::read(&running.store, &(), |it| it.0.len());
        assert!(replica(&first).wait_until(LONG, |_| applied().unwrap() == written));
    }
}
