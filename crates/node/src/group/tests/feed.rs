//! Where a change feed can start, the times that it gives, and the feed of an engine.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use outrigger_replica::ReadLevel;
use outrigger_wal::Lsn;
use parking_lot::Mutex;

use super::Group;
use super::api::{EMPTY, config, is_pending, open, replica, start};
use crate::engine::test_ledger::{Leak, Ledger};
use crate::parts::PART_BYTES;
use crate::{Engine, ErrorKind, Node, StateHandle};

/// Such a feed once waited, and then left out the commands before its start.
#[tokio::test]
async fn a_feed_beyond_the_end_is_refused_on_every_replica_even_once_the_log_gets_there() {
    let group = Group::new(3);
    let nodes = start(&group, |it| it).await;
    let (end, ..) = nodes[0].write(EMPTY).await.unwrap();
    let beyond = Lsn(end.next_multiple_of(4096) + (1 << 20));

    // An instance of a cluster has such a handle.
    let store = nodes[2].shared.running().unwrap().store.clone();
    let fixed = StateHandle::of_replica(replica(&nodes[2]), store).unwrap();
    let mut feeds = [nodes[0].handle(), nodes[1].handle(), &fixed].map(|it| it.subscribe(beyond));
    for feed in &mut feeds {
        assert_eq!(feed.recv().await.unwrap_err().kind(), ErrorKind::InvalidLsn);
    }

    while nodes[0].write(vec![7; 900_000].into()).await.unwrap().0 <= beyond.0 {}
    for feed in &mut feeds {
        let error = feed.recv().await.unwrap_err();
        assert!(error.to_string().contains("the committed log ends at"), "{error}");
    }
}

#[tokio::test]
async fn a_feed_waits_for_a_mirror_that_lags() {
    let group = Group::new(3);
    let [first, _second, third] = start(&group, |it| it).await;
    let store = third.shared.running().unwrap().store.clone();
    let fixed = StateHandle::of_replica(replica(&third), store).unwrap();

    let stall = replica(&third).stall_store();
    let (seen, ..) = first.write(EMPTY).await.unwrap();
    let mut feeds = [third.handle(), &fixed].map(|it| it.subscribe(Lsn(seen)));

    // These get their answers from the primary no sooner.
    for handle in [third.handle(), &fixed] {
        let refused = handle.subscribe(Lsn(seen + (1 << 30))).recv().await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidLsn);
    }
    for feed in &mut feeds {
        assert!(is_pending(pin!(feed.recv())).await);
    }

    drop(stall);
    let (next, ..) = first.write(EMPTY).await.unwrap();
    for feed in &mut feeds {
        assert_eq!(feed.recv().await, Ok((Lsn(next), EMPTY)));
    }
}

#[tokio::test]
async fn a_feed_starts_only_at_a_boundary_and_gives_the_time_of_each_command() {
    let group = Group::new(1);
    let node = open(config(&group, 0)).await;
    let (first, _, first_time) = node.write(Bytes::from_static(b"first")).await.unwrap();
    let (second, _, second_time) = node.write(Bytes::from_static(b"second")).await.unwrap();

    for lsn in [first - 1, first + 1, second - 1] {
        let refused = node.subscribe(Lsn(lsn)).recv().await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidLsn);
    }

    node.changed(Lsn(second - 1)).await.unwrap();
    let (oldest, newest) = node.log_range().await.unwrap().into_inner();
    let (third, _, third_time) = node.write(EMPTY).await.unwrap();
    assert_eq!(node.subscribe(newest).recv().await, Ok((Lsn(third), EMPTY)));

    let mut feed = node.subscribe(oldest);
    assert_eq!((oldest, feed.time()), (Lsn::ZERO, None));
    for (lsn, time) in [(first, first_time), (second, second_time), (third, third_time)] {
        assert_eq!((feed.recv().await.unwrap().0, feed.time()), (Lsn(lsn), Some(time)));
    }
}

#[tokio::test]
async fn a_feed_gives_the_time_that_apply_saw_after_the_clock_has_gone_back() {
    let group = Group::new(1);
    let clock = Arc::new(Mutex::new(SystemTime::now()));
    let clock_of_node = Arc::clone(&clock);
    let node = open(config(&group, 0).with_clock(move || *clock_of_node.lock())).await;

    let (first, _, first_time) = node.write(EMPTY).await.unwrap();
    node.read(ReadLevel::Linearizable, |_| ()).await.unwrap();
    *clock.lock() -= Duration::from_secs(60);
    let (second, _, second_time) = node.write(EMPTY).await.unwrap();
    assert_eq!(second_time, first_time);

    let mut feed = node.subscribe(Lsn(first));
    assert_eq!((feed.recv().await.unwrap().0, feed.time()), (Lsn(second), Some(second_time)));
}

#[tokio::test]
async fn the_feed_of_an_engine_has_its_records_whole() {
    let group = Group::new(1);
    let engine = Ledger::engine(Leak::Nowhere);
    let node = Node::<Engine<Ledger>>::open_with(config(&group, 0), engine).await.unwrap();
    let before = SystemTime::now() - Duration::from_micros(1);
    let primary = node.primary().await.unwrap();
    let mut feed = node.subscribe(Lsn::ZERO);

    // The first one would be the record of a migration in a log of commands.
    for body in [vec![0x41, 0, 0, 0], vec![7; 3 * PART_BYTES], vec![8]] {
        let commit = Ledger::execute(&primary, &body).unwrap();
        assert!(commit.committed().await.is_committed());

        let (lsn, record) = feed.recv().await.unwrap();
        assert!((lsn, record.end) == (commit.end(), commit.end()) && record.body == body);
        assert!((before..=SystemTime::now()).contains(&feed.time().unwrap()));
    }
}
