//! Tests of a bucket that moves while a write is in doubt.
//!
//! Every shard that may have received the write is asked. Once the write is reported refused, no
//! shard accepts a late duplicate. A router that missed the move can neither settle nor write.

use bytes::Bytes;
use outrigger_net::internals::rpc::{PendingResponse, Service};
use outrigger_replica::SyncLevel;
use outrigger_wal::ShardId;

use super::super::super::protocol::{Answer, CommitPosition, Request};
use super::super::RouterOptions;
use super::test_cluster::{TestCluster, bucket, put};
use super::{short_timeout, write};
use crate::buckets::MapVersion;
use crate::migration::{MigrationReply, MigrationRequest};
use crate::store::{ClientId, MoveToken, OwnershipChange};

const FIRST_MAP: Option<MapVersion> = Some(MapVersion::FIRST);

fn outcome(sequence: u64, map_version: Option<MapVersion>, key: &Bytes) -> Request {
    Request::WriteStatus { client: ClientId(1), sequence, map_version, key: Some(key.clone()) }
}

fn settle(sequence: u64, map_version: Option<MapVersion>, key: &Bytes) -> Request {
    Request::Settle { client: ClientId(1), sequence, map_version, key: Some(key.clone()) }
}

#[test]
fn a_write_committed_before_its_bucket_moved_is_reported_committed() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);
    assert!(matches!(cluster.request(&connection, &write(1, 1, &key, "x")), Answer::Committed(_)));

    // The answer is lost, and the bucket moves meanwhile.
    cluster.move_bucket(bucket(&key), 1);
    cluster.publish(cluster.routing_table());

    for request in [outcome(1, FIRST_MAP, &key), settle(1, FIRST_MAP, &key)] {
        let answer = cluster.request(&connection, &request);
        assert!(
            matches!(answer, Answer::Committed(CommitPosition { shard: ShardId(0), .. })),
            "{answer:?}"
        );
    }
}

#[test]
fn a_settled_write_is_refused_by_every_shard_after_a_move() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);

    // The write named the first map and never arrived. Its bucket moves, and its client settles it.
    cluster.move_bucket(bucket(&key), 1);
    cluster.publish(cluster.routing_table());
    assert_eq!(cluster.request(&connection, &outcome(1, FIRST_MAP, &key)), Answer::Unknown);
    assert!(matches!(
        cluster.request(&connection, &settle(1, FIRST_MAP, &key)),
        Answer::Refused { .. }
    ));
    assert!(matches!(
        cluster.request(&connection, &outcome(1, FIRST_MAP, &key)),
        Answer::Refused { .. }
    ));

    // Late duplicates of the write: through the router, at the old owner, and at the new one.
    let late = write(1, 1, &key, "late");
    let map_version = Some(cluster.buckets.version());
    assert_eq!(cluster.request(&connection, &late), Answer::Moved { map_version });
    assert_eq!(
        cluster.request(&cluster.connect_to_shard(0), &late),
        Answer::Moved { map_version: None }
    );
    assert_eq!(
        cluster.request(&cluster.connect_to_shard(1), &late),
        Answer::Moved { map_version: None }
    );
    assert!(cluster.stored().iter().all(|rows| !rows.contains_key(&key)));
}

#[test]
fn late_writes_are_refused_after_a_bucket_moved_away_and_back() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);
    let first = Some(cluster.buckets.version());
    cluster.move_bucket(bucket(&key), 1);
    cluster.move_bucket(bucket(&key), 0);
    cluster.publish(cluster.routing_table());

    // The duplicate names the first map, under which shard 0 owned the bucket as it does now.
    let late = write(1, 1, &key, "late");
    let map_version = Some(cluster.buckets.version());
    assert_eq!(cluster.request(&connection, &late), Answer::Moved { map_version });
    assert_eq!(
        cluster.request(&cluster.connect_to_shard(0), &late),
        Answer::Moved { map_version: None }
    );

    // Under the newest map the write is accepted.
    let Request::Write { client, sequence, changes, .. } = late else { unreachable!() };
    let now = Request::Write { client, sequence, map_version, changes };
    assert!(matches!(cluster.request(&connection, &now), Answer::Committed(_)));
    assert!(matches!(cluster.request(&connection, &outcome(1, first, &key)), Answer::Committed(_)));
}

#[test]
fn a_router_with_an_outdated_map_serves_nothing_for_the_moved_bucket() {
    // A deposed coordinator that does not know it yet has an old map.
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let old = cluster.open_router(short_timeout());
    old.publisher.publish(cluster.routing_table());

    let key = cluster.key_on(0, 0);
    cluster.move_bucket(bucket(&key), 1);
    cluster.publish(cluster.routing_table());

    let map_version = Some(cluster.buckets.version());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let stale = cluster.connect_to_router(&old.address);
    let put = Request::Write {
        client: Some(ClientId(1)),
        sequence: 1,
        map_version,
        changes: vec![put(&key, "x")],
    };
    assert!(matches!(
        cluster.request(&connection, &put),
        Answer::Committed(CommitPosition { shard: ShardId(1), .. })
    ));

    // To report the write as unknown or refused would be wrong.
    for request in [outcome(1, map_version, &key), settle(1, map_version, &key)] {
        assert!(matches!(cluster.request(&stale, &request), Answer::NotPrimary { .. }));
    }

    // The write is in doubt if the deadline passes while the shard is asked once more. It is never
    // committed and never stored.
    let answer = cluster.request(&stale, &write(1, 2, &key, "y"));
    assert!(matches!(answer, Answer::NotPrimary { .. } | Answer::InDoubt(_)), "{answer:?}");
    assert!(!cluster.stored()[0].contains_key(&key));

    let get = Request::Get { key: key.clone() };
    assert!(matches!(cluster.request(&stale, &get), Answer::NotPrimary { .. }));
    let count = Request::Count { buckets: None };
    assert!(matches!(cluster.request(&stale, &count), Answer::NotPrimary { .. }));
    assert_eq!(cluster.request(&connection, &get), Answer::Value(Some("x".into())));
    assert!(matches!(
        cluster.request(&connection, &outcome(1, map_version, &key)),
        Answer::Committed(_)
    ));
}

#[test]
fn no_write_is_accepted_after_its_bucket_is_released() {
    let cluster = TestCluster::new(1, 1, RouterOptions::default());
    let connection = cluster.connect_to_shard(0);
    let key = cluster.key_on(0, 0);
    let replica = &cluster.shards[0].replicas[0].replica;

    // A client that does not wait for a commit does not learn what happens when its write is
    // applied.
    let write = |sequence, value| {
        let changes = vec![put(&key, value)];
        Request::WriteAtLevel {
            level: SyncLevel::Local,
            client: Some(ClientId(1)),
            sequence,
            map_version: None,
            changes,
        }
    };
    assert!(matches!(cluster.request(&connection, &write(1, "kept")), Answer::LevelReached { .. }));

    // The release record is in the log and not applied.
    let stall = replica.stall_store();
    let change_ownership = |buckets| {
        let change = OwnershipChange::Release { map_version: 2, token: MoveToken::default() };
        connection
            .request(Service::MoveRows, MigrationRequest::SetOwnership { buckets, change }.encode())
            .unwrap()
    };

    let reply = |asked: PendingResponse| {
        MigrationReply::decode(&cluster.runtime.block_on(asked.wait()).unwrap()).unwrap()
    };
    let release = change_ownership(vec![bucket(&key)]);

    // This request comes after the release, and has nothing to wait for.
    assert_eq!(reply(change_ownership(Vec::new())), MigrationReply::Done);
    assert_eq!(
        cluster.request(&connection, &write(2, "lost")),
        Answer::Moved { map_version: None }
    );

    drop(stall);
    assert_eq!(reply(release), MigrationReply::Done);
    assert_eq!(cluster.stored()[0][&key], "kept");
}

#[test]
fn requests_wait_for_a_moving_bucket_and_never_see_duplicate_rows() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);
    assert!(matches!(cluster.request(&connection, &write(1, 1, &key, "x")), Answer::Committed(_)));

    // The row is copied to the new owner, and the old one still serves it.
    let copied = Request::Write {
        client: Some(ClientId(9)),
        sequence: 1,
        map_version: None,
        changes: vec![put(&key, "x")],
    };
    assert!(matches!(cluster.request(&cluster.connect_to_shard(1), &copied), Answer::Committed(_)));

    let count = Request::Count { buckets: None };
    let scan = Request::Scan { from: Bytes::new(), limit: 10, buckets: None };
    assert_eq!(cluster.request(&connection, &count), Answer::Count(1));

    let rows = Answer::Rows(vec![(key.clone(), "x".into())]);
    assert_eq!(cluster.request(&connection, &scan), rows);

    // The bucket has a new owner, but the router does not know it yet, so requests wait.
    cluster.move_bucket(bucket(&key), 1);
    let reads = super::send(&connection, &Request::Get { key: key.clone() });
    let scans = super::send(&connection, &scan);
    let counts = super::send(&connection, &count);
    let writes = super::send(&connection, &write(1, 2, &key, "y"));

    cluster.publish(cluster.routing_table());
    assert_eq!(cluster.answer(reads), Answer::Value(Some("x".into())));
    assert_eq!((cluster.answer(scans), cluster.answer(counts)), (rows, Answer::Count(1)));

    // The write named the old map, so its client has to send it again.
    assert_eq!(
        cluster.answer(writes),
        Answer::Moved { map_version: Some(cluster.buckets.version()) }
    );
}

#[test]
fn a_client_retries_with_the_newer_map_under_the_same_sequence() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let client = cluster.client(&[&cluster.router.address]);
    let key = cluster.key_on(0, 0);
    cluster.runtime.block_on(client.write_request(vec![put(&key, "1")])).unwrap();
    cluster.move_bucket(bucket(&key), 1);
    cluster.publish(cluster.routing_table());

    let place = cluster.runtime.block_on(client.write_request(vec![put(&key, "2")])).unwrap();
    assert_eq!(place.shard, ShardId(1));
    assert_eq!(cluster.stored()[1][&key], "2");
}
