//! Tests of the router in front of real services: rows, failovers, bucket moves and hostile
//! clients.

mod limits;
mod moves;
mod test_cluster;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::SyncLevel;
use outrigger_testkit::eventually_async;
use outrigger_wal::ShardId;
use test_cluster::{TestCluster, put, send};

use super::super::client::{Client, ClientError, ClientOptions};
use super::super::connector::Route;
use super::super::protocol::{Answer, CommitPosition, Request};
use super::RouterOptions;
use crate::buckets::MapVersion;
use crate::store::{ClientId, Op, Rows, SessionLimits, Write};

fn write(client: u128, sequence: u64, key: &Bytes, value: &str) -> Request {
    let client = Some(ClientId(client));
    Request::Write {
        client,
        sequence,
        map_version: Some(MapVersion(1)),
        changes: vec![put(key, value)],
    }
}

/// Options of a router whose requests time out soon.
fn short_timeout() -> RouterOptions {
    RouterOptions { request_timeout: Duration::from_millis(200), ..RouterOptions::default() }
}

fn all_rows(cluster: &TestCluster, client: &Client, limit: u32) -> Vec<(Bytes, Bytes)> {
    let mut all = Vec::new();
    let mut from = Bytes::new();
    loop {
        let scan = Request::Scan { from: from.clone(), limit, buckets: None };
        let Answer::Rows(rows) = cluster.runtime.block_on(client.read(&scan)).unwrap() else {
            panic!("a scan must be answered with rows");
        };
        let Some((last, _)) = rows.last() else { return all };
        from = [&last[..], &[0]].concat().into();
        all.extend(rows);
    }
}

#[test]
fn sessions_of_a_client_share_one_connection() {
    let cluster = TestCluster::new(1, 1, RouterOptions::default());
    let first = cluster.client(&[&cluster.router.address]);
    let second = first.new_session().unwrap();

    cluster.runtime.block_on(async {
        first.put("key", "1").await.unwrap();
        second.put("key", "2").await.unwrap();
        assert_eq!(first.get("key").await, Ok(Some("2".into())));

        let clients = &cluster.router.router.clients;
        eventually_async("one connection is left", async || clients.lock().len() == 1).await;
    });
}

#[test]
fn rows_are_stored_by_bucket_and_scanned_in_key_order() {
    let cluster = TestCluster::new(3, 1, RouterOptions::default());
    let client = cluster.client(&[&cluster.router.address]);
    let rows: BTreeMap<Bytes, Bytes> = (0..300)
        .map(|number| (format!("row/{number}").into(), format!("value {number}").into()))
        .collect();

    for (key, value) in &rows {
        let value = std::str::from_utf8(value).unwrap();
        let place = cluster.runtime.block_on(client.write_request(vec![put(key, value)])).unwrap();
        assert_eq!(place.shard, cluster.buckets.shard_of(key));
    }

    let stored = cluster.stored();
    for (shard, held) in (0..).zip(&stored) {
        assert!(held.len() > 50, "shard {shard} holds {} of 300 rows", held.len());
        assert!(held.keys().all(|key| cluster.buckets.shard_of(key).0 == shard));
    }

    assert_eq!(stored.into_iter().flatten().collect::<BTreeMap<_, _>>(), rows);
    for limit in [1, 7, 4096] {
        let found = all_rows(&cluster, &client, limit);
        assert!(found.iter().eq(
            rows.iter().map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>().iter()
        ));
    }

    let count = cluster.runtime.block_on(client.read(&Request::Count { buckets: None }));
    assert_eq!(count, Ok(Answer::Count(300)));
    let key = Bytes::from("row/17");
    let get = Request::Get { key: key.clone() };
    assert_eq!(
        cluster.runtime.block_on(client.read(&get)),
        Ok(Answer::Value(Some("value 17".into())))
    );
}

#[test]
fn a_scan_returns_each_row_once_and_in_order_while_buckets_move() {
    let mut cluster = TestCluster::new(3, 1, RouterOptions::default());
    let client = cluster.client(&[&cluster.router.address]);
    let keys = Vec::from_iter((0..1_000).map(|number| Bytes::from(format!("row/{number:04}"))));
    for keys in keys.chunks(50) {
        cluster.runtime.block_on(async {
            let mut writes = Vec::new();
            for key in keys {
                writes.push(client.begin(vec![put(key, "value")]).await);
            }
            for write in writes {
                write.wait().await.unwrap();
            }
        });
    }

    let mut scan = cluster.runtime.block_on(client.scan_from("row/0010")).unwrap();
    let mut found = Vec::new();
    while let Some((key, _)) = cluster.runtime.block_on(scan.next()).unwrap() {
        found.push(key);
        if found.len() == 1 {
            let owner = cluster.buckets.shard_of(&keys[999]).0;
            let moved = test_cluster::bucket(&keys[999]);
            cluster.move_bucket(moved, (owner + 1) % 3);
            cluster.publish(cluster.routing_table());

            // This cluster moves only the ownership, so the new owner still needs the rows.
            for key in keys.iter().filter(|key| test_cluster::bucket(key) == moved) {
                cluster.runtime.block_on(client.put(key.clone(), "value")).unwrap();
            }
        }
    }
    assert_eq!(found, keys[10..]);
}

#[test]
fn scans_of_large_rows_skip_nothing() {
    // The page of each shard ends by its size, and at another key.
    let cluster = TestCluster::new(2, 1, RouterOptions::default());
    let client = cluster.client(&[&cluster.router.address]);
    let value = "x".repeat(100 << 10);
    for number in 0..12 {
        let key = Bytes::from(format!("large/{number:02}"));
        cluster.runtime.block_on(client.write_request(vec![put(&key, &value)])).unwrap();
    }

    let keys: Vec<_> = all_rows(&cluster, &client, 4096).into_iter().map(|(key, _)| key).collect();
    let expected: Vec<_> =
        (0..12).map(|number| Bytes::from(format!("large/{number:02}"))).collect();
    assert_eq!(keys, expected);
}

#[test]
fn a_batch_on_one_shard_is_committed_and_a_cross_shard_batch_is_refused() {
    let cluster = TestCluster::new(2, 1, RouterOptions::default());
    let client = cluster.client(&[&cluster.router.address]);
    let here = cluster.key_on(0, 0);
    let also_here = cluster.key_on(0, 5);
    let there = cluster.key_on(1, 0);
    let together = vec![put(&here, "1"), put(&also_here, "2")];
    assert_eq!(cluster.runtime.block_on(client.write_request(together)).unwrap().shard, ShardId(0));

    let across = vec![put(&here, "3"), put(&there, "4")];
    match cluster.runtime.block_on(client.write_request(across)) {
        Err(ClientError::Refused(text)) => {
            assert!(text.contains("spans shards 0 and 1"), "{text}")
        }
        other => panic!("{other:?}"),
    }

    let stored = cluster.stored();
    assert_eq!((stored[0][&here].as_ref(), stored[0][&also_here].as_ref()), (&b"1"[..], &b"2"[..]));
    assert_eq!(stored[1].len(), 0);
}

#[test]
fn requests_wait_for_the_new_primary_while_other_shards_serve() {
    let cluster = TestCluster::new(2, 2, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let here = cluster.key_on(0, 0);
    let there = cluster.key_on(1, 0);
    assert!(matches!(
        cluster.request(&connection, &write(1, 1, &there, "before")),
        Answer::Committed(_)
    ));

    cluster.close_primary(1);

    // Requests to shard 1 stay pending, and shard 0 does not wait for them.
    let get = Request::Get { key: there.clone() };
    let pending_write = send(&connection, &write(1, 2, &there, "after"));
    let pending_read = send(&connection, &get);
    let count = send(&connection, &Request::Count { buckets: None });

    assert!(matches!(
        cluster.request(&connection, &write(1, 3, &here, "beside")),
        Answer::Committed(_)
    ));

    cluster.promote(1);
    cluster.publish(cluster.routing_table());

    // The write may have been sent as the connection closed. Then it is in doubt, and is settled by
    // its sequence number.
    let answer = match cluster.answer(pending_write) {
        Answer::InDoubt(_) => {
            let settle = Request::Settle {
                client: ClientId(1),
                sequence: 2,
                map_version: Some(MapVersion(1)),
                key: Some(there.clone()),
            };
            cluster.request(&connection, &settle)
        }
        answer => answer,
    };
    assert!(matches!(answer, Answer::Committed(_) | Answer::Refused { .. }), "{answer:?}");
    assert!(matches!(cluster.answer(pending_read), Answer::Value(Some(_))));

    // Shard 0 may have been counted before the write there.
    assert!(matches!(cluster.answer(count), Answer::Count(1..=2)));
    let again = cluster.request(&connection, &write(1, 4, &there, "served"));
    assert!(
        matches!(again, Answer::Committed(CommitPosition { epoch: Some(epoch), .. }) if epoch > 1),
        "{again:?}"
    );
}

#[test]
fn writes_that_waited_for_a_primary_are_appended_in_order() {
    let cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);

    // No primary of shard 1 is known when the writes arrive.
    let mut table = cluster.routing_table();
    table.shards.get_mut(&ShardId(1)).unwrap().is_available = false;
    cluster.publish(table);

    let keys: Vec<_> = (0..60).map(|number| cluster.key_on(1, number)).collect();
    let responses: Vec<_> = (1_u64..)
        .zip(&keys)
        .map(|(sequence, key)| send(&connection, &write(1, sequence, key, "x")))
        .collect();
    let sixty_first = send(&connection, &write(1, 61, &keys[0], "the last"));

    cluster.publish(cluster.routing_table());
    let mut ends = Vec::new();
    for responses in responses.into_iter().chain([sixty_first]) {
        match cluster.answer(responses) {
            Answer::Committed(place) => ends.push(place.end),
            other => panic!("{other:?}"),
        }
    }

    assert!(ends.is_sorted(), "{ends:?}");
    assert_eq!(cluster.stored()[1][&keys[0]], "the last");
}

#[test]
fn clones_of_a_client_have_more_writes_open_than_one_session_allows() {
    let cluster = TestCluster::new(1, 1, RouterOptions::default());
    let (_unresponsive, route) = cluster.unresponsive_primary(0);
    let mut silent = cluster.routing_table();
    silent.shards.insert(ShardId(0), route);
    cluster.publish(silent);

    let client = cluster.client(&[&cluster.router.address]);
    cluster.runtime.block_on(async {
        let put = |number: usize| {
            let client = client.clone();
            async move { client.put(number.to_string(), "value").await }
        };
        let writes: tokio::task::JoinSet<_> = (0..200).map(put).collect();

        let are_forwarded = async || cluster.router.router.pool.pending_writes(ShardId(0)) == 200;
        eventually_async("all writes are forwarded", are_forwarded).await;
        cluster.publish(cluster.routing_table());
        for written in writes.join_all().await {
            written.unwrap();
        }
    });
    assert_eq!(cluster.stored()[0].len(), 200);
}

#[test]
fn a_write_to_a_silent_primary_is_in_doubt_until_its_client_settles_it() {
    // The shard's primary receives the write and never answers. Then another one takes over.
    let cluster = TestCluster::new(1, 1, RouterOptions::default());
    let (unresponsive, route) = cluster.unresponsive_primary(0);
    let mut silent = cluster.routing_table();
    silent.shards.insert(ShardId(0), route);
    cluster.publish(silent.clone());

    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);
    let responses = send(&connection, &write(1, 1, &key, "in doubt"));
    let router = &cluster.router.router;
    let is_forwarded = async || router.pool.pending_writes(ShardId(0)) > 0;
    cluster.runtime.block_on(eventually_async("the write is forwarded", is_forwarded));
    cluster.publish(cluster.routing_table());
    assert_eq!(cluster.answer(responses), Answer::InDoubt(None));

    let settle = Request::Settle {
        client: ClientId(1),
        sequence: 1,
        map_version: Some(MapVersion(1)),
        key: Some(key.clone()),
    };
    assert!(matches!(cluster.request(&connection, &settle), Answer::Refused { .. }));

    // The same through a client: the value is stored once, and never reported refused.
    cluster.publish(silent);
    let client = cluster.client(&[&cluster.router.address]);
    let stored = cluster.runtime.block_on(async {
        let write_in_doubt = client.begin(vec![put(&key, "stored")]).await;
        eventually_async("the write is forwarded", is_forwarded).await;
        cluster.publish(cluster.routing_table());
        write_in_doubt.wait().await
    });
    assert!(stored.is_ok(), "{stored:?}");
    assert_eq!(cluster.stored()[0][&key], "stored");
    unresponsive.close().unwrap();
}

#[test]
fn requests_that_time_out_unsent_have_no_effect() {
    let cluster = TestCluster::new(1, 1, short_timeout());
    let mut table = cluster.routing_table();
    table.shards.get_mut(&ShardId(0)).unwrap().is_available = false;
    cluster.publish(table);

    let connection = cluster.connect_to_router(&cluster.router.address);
    let key = cluster.key_on(0, 0);
    match cluster.request(&connection, &write(1, 1, &key, "late")) {
        Answer::NotPrimary { hint: Some(hint) } => assert!(hint.contains("content 0"), "{hint}"),
        other => panic!("{other:?}"),
    }

    let get = Request::Get { key };
    assert!(matches!(cluster.request(&connection, &get), Answer::NotPrimary { .. }));
    cluster.publish(cluster.routing_table());

    // The short timeout can also end a read that the shard would have answered.
    let mut answers = std::iter::repeat_with(|| cluster.request(&connection, &get)).take(300);
    let served = answers.find(|answer| !matches!(answer, Answer::NotPrimary { .. }));
    assert_eq!(served, Some(Answer::Value(None)));
}

#[test]
fn clients_switch_to_the_coordinator_that_serves() {
    let mut cluster = TestCluster::new(1, 1, RouterOptions::default());
    let other = cluster.open_router(RouterOptions::default());
    let both = [other.address.clone(), cluster.router.address.clone()];
    let client = cluster.client(&[&both[0], &both[1]]);
    let key = cluster.key_on(0, 0);
    let first = cluster.runtime.block_on(client.write_request(vec![put(&key, "1")]));
    assert!(first.is_ok(), "the first address does not serve, the second does: {first:?}");

    // The other coordinator takes over, and clients are disconnected here.
    let table = cluster.routing_table();
    cluster
        .publish(outrigger_cluster::internals::RoutingTable { is_serving: false, ..table.clone() });
    other.publisher.publish(table);

    let second = cluster.runtime.block_on(client.write_request(vec![put(&key, "2")]));
    assert!(second.is_ok(), "{second:?}");
    assert_eq!(cluster.stored()[0][&key], "2");
}

#[test]
fn a_shard_can_be_reached_without_a_coordinator() {
    let cluster = TestCluster::new(1, 2, RouterOptions::default());
    let replicas = &cluster.shards[0].replicas;

    // The mirror's address comes first, and the mirror does not serve.
    let addresses = [1, 0].map(|at: usize| replicas[at].replica.local_addr().to_string()).to_vec();
    let route = Route::Direct { shard: ShardId(0), addresses };
    let options = ClientOptions {
        tls: None,
        coordinators: vec![],
        route,
        request_timeout: Duration::from_secs(60),
    };

    let client = Client::new(options).unwrap();
    let key = Bytes::from("straight");
    cluster.runtime.block_on(client.write_request(vec![put(&key, "1")])).unwrap();

    let get = Request::Get { key: key.clone() };
    let found = cluster.runtime.block_on(client.read(&get));
    assert_eq!(found, Ok(Answer::Value(Some("1".into()))));
    assert_eq!(replicas[0].rows.get(&key).unwrap().unwrap(), "1");
}

#[test]
fn a_direct_write_to_a_shard_that_does_not_own_the_row_is_refused() {
    let cluster = TestCluster::new(2, 1, RouterOptions::default());
    let keys: Vec<_> = (0..20).map(|number| Bytes::from(format!("row {number}"))).collect();
    let mut refused = 0;
    for shard in 0..2_i32 {
        let replica = &cluster.shards[usize::try_from(shard).unwrap()].replicas[0].replica;
        let route = Route::Direct {
            shard: ShardId(shard),
            addresses: vec![replica.local_addr().to_string()],
        };
        let coordinators = vec![cluster.router.address.clone()];
        let options = ClientOptions {
            tls: None,
            coordinators,
            route,
            request_timeout: Duration::from_secs(60),
        };

        let client = Client::new(options).unwrap();
        for key in &keys {
            let written = cluster.runtime.block_on(client.write_request(vec![put(key, "1")]));
            if matches!(written, Err(ClientError::Refused(_))) {
                refused += 1;
            }
        }
    }

    assert_eq!(refused, keys.len(), "one of the two shards owns each row");
    let stored = cluster.stored();
    assert_eq!(stored[0].len() + stored[1].len(), keys.len());
}

#[test]
fn status_is_answered_by_the_primary_of_a_shard() {
    let mut cluster = TestCluster::new(2, 1, RouterOptions::default());
    let connection = cluster.connect_to_router(&cluster.router.address);
    let status = |shard| Request::Status { shard };
    assert!(
        matches!(cluster.request(&connection, &status(Some(ShardId(1)))), Answer::Status(found) if found.is_serving)
    );

    // Only the request for an unknown shard may time out, so it has a router of its own.
    let impatient = cluster.open_router(short_timeout());
    impatient.publisher.publish(cluster.routing_table());

    let unknown =
        cluster.request(&cluster.connect_to_router(&impatient.address), &status(Some(ShardId(9))));
    assert!(matches!(unknown, Answer::NotPrimary { .. }));
    assert!(matches!(cluster.request(&connection, &status(None)), Answer::Failed { .. }));
    assert_eq!(
        cluster.request(&connection, &Request::BucketMap),
        Answer::BucketMap { version: Some(MapVersion::FIRST), shards: 2 }
    );
}

#[test]
fn an_idle_client_whose_session_has_ended_continues_and_a_repeated_write_has_no_effect() {
    let cluster = TestCluster::new(1, 1, RouterOptions::default());
    let shard = &cluster.shards[0].replicas[0];
    let key = cluster.key_on(0, 0);
    let connection = cluster.connect_to_router(&cluster.router.address);
    let first = write(1, 1, &key, "first");
    assert!(matches!(cluster.request(&connection, &first), Answer::Committed(_)));

    let client = cluster.client(&[&cluster.router.address]);
    cluster.runtime.block_on(client.write_request(vec![put(&key, "second")])).unwrap();
    let mut others = (2..).map(|id| Write { client: ClientId(id), sequence: 1, op: Op::Settle });
    for level in [SyncLevel::Durable, SyncLevel::Local] {
        let crowd = others.by_ref().take(SessionLimits::default().clients);
        let crowd: Vec<_> = crowd.map(|write| write.encode().unwrap()).collect();
        let end = shard.replica.append_batch(&crowd).unwrap().end();
        cluster.runtime.block_on(shard.replica.applied(end)).unwrap();

        let value = format!("{level:?}");
        let ack = cluster.runtime.block_on(client.write_with_level(level, vec![put(&key, &value)]));
        ack.unwrap();
        assert_eq!(cluster.request(&connection, &first), Answer::SessionEnded);
        assert_eq!(shard.rows.get(&key).unwrap().unwrap(), value);
    }

    // The write took effect, so it must not be reported as refused.
    let settle = Request::Settle {
        client: ClientId(1),
        sequence: 1,
        map_version: Some(MapVersion(1)),
        key: Some(key),
    };
    assert_eq!(cluster.request(&connection, &settle), Answer::SessionEnded);
}
