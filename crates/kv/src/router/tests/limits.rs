//! Memory limits of the router, under many clients that ask for as much as possible and never read.
//! Other clients are served all the while.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{RpcTarget, Service, hello};
use outrigger_net::{Envelope, Message, Role, encode_frame};
use outrigger_testkit::eventually;
use outrigger_wal::{InstanceId, ShardId};

use super::super::super::protocol::{Answer, Request};
use super::super::RouterOptions;
use super::test_cluster::{CLUSTER, TestCluster, put};
use super::write;
use crate::buckets::MapVersion;
use crate::store::ClientId;

const CLIENTS: usize = 64;

struct HostileClient {
    stream: TcpStream,
    envelope: Envelope,
}

impl HostileClient {
    fn connect(address: &str, instance: InstanceId) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        // A router that accepts nothing for this long has stopped reading. The limit is this test's
        // own.
        stream.set_write_timeout(Some(Duration::from_millis(200))).unwrap();

        let target = RpcTarget {
            addresses: Vec::new(),
            cluster: CLUSTER,
            shard: ShardId(-1),
            instance,
            role: Role::Client,
        };

        let (envelope, hello) = hello(&target).unwrap();
        stream.write_all(&encode_frame(&envelope, &hello).unwrap()).unwrap();
        assert!(stream.read(&mut [0; 16]).unwrap() > 0, "the router accepts the client");
        Self { stream, envelope }
    }

    /// Sends up to `max_requests` requests. Stops when it is disconnected, or when the router
    /// accepts no more.
    fn flood(&mut self, body: &Bytes, max_requests: u64) {
        for op in 1..=max_requests {
            let request = Message::Request { op, service: Service::Rows, body: body.clone() };
            if self.stream.write_all(&encode_frame(&self.envelope, &request).unwrap()).is_err() {
                return;
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn router_memory_is_bounded_when_64_clients_never_read() {
    let options = RouterOptions {
        // Longer than the test, so that blocked writes stay pending.
        request_timeout: Duration::from_secs(120),
        total_bytes: 8 << 20,
        bytes_per_client: 2 << 20,
        total_unread_bytes: 4 << 20,
        ..RouterOptions::default()
    };

    let cluster = TestCluster::new(2, 1, options);
    let connection = cluster.connect_to_router(&cluster.router.address);
    let small = cluster.key_on(0, 0);
    let large = cluster.key_on(0, 1);
    let unavailable_key = cluster.key_on(1, 0);
    let value = "x".repeat(200 << 10);
    assert!(matches!(
        cluster.request(&connection, &write(1, 1, &large, &value)),
        Answer::Committed(_)
    ));
    assert!(matches!(
        cluster.request(&connection, &write(1, 2, &small, "small")),
        Answer::Committed(_)
    ));

    // Shard 1 does not serve, so writes to it stay pending.
    let mut table = cluster.routing_table();
    table.shards.get_mut(&ShardId(1)).unwrap().is_available = false;
    cluster.publish(table);

    let gets = Request::Get { key: large }.encode().unwrap();
    let blocked_write = Request::Write {
        client: Some(ClientId(9)),
        sequence: 1,
        map_version: Some(MapVersion(1)),
        changes: vec![put(&unavailable_key, &value)],
    };

    let blocked_write = blocked_write.encode().unwrap();
    let nonsense = Bytes::from_static(b"\x02\xff");
    let floods = [(gets, 2_000), (blocked_write, 40), (nonsense, 20_000)];
    let instance = cluster.routing_table().instance;
    let mut hostile: Vec<_> =
        (0..CLIENTS).map(|_| HostileClient::connect(&cluster.router.address, instance)).collect();
    let router = std::sync::Arc::clone(&cluster.router.router);
    let (pending, unread) = std::thread::scope(|scope| {
        let clients = hostile.iter_mut().zip(floods.iter().cycle());
        let sending: Vec<_> = clients
            .map(|(client, (body, max_requests))| {
                scope.spawn(move || client.flood(body, *max_requests))
            })
            .collect();

        let mut peak_pending = 0;
        let mut peak_unread = 0;
        // Updates the peaks, checks that another client is served, and returns the pending peak.
        let mut sample = || {
            peak_pending = peak_pending.max(router.pending_bytes.load(Ordering::SeqCst));
            peak_unread = peak_unread.max(router.unread_bytes());

            let get = cluster.request(&connection, &Request::Get { key: small.clone() });
            assert!(matches!(get, Answer::Value(Some(_)) | Answer::Busy), "{get:?}");
            peak_pending
        };

        // This loop measures, so it must not sleep: it could miss a short peak.
        while !sending.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            sample();
        }
        eventually("the blocked writes have arrived", || sample() >= options.total_bytes / 2);

        (peak_pending, peak_unread)
    });

    let max_pending = options.total_bytes / 4 * 5;
    assert!(pending <= max_pending + (1 << 20), "{pending} bytes of requests");

    // Rows up to the limit, one answer beyond it, and what each client may leave of small answers.
    let max_unread = options.total_unread_bytes + (1 << 20) + (CLIENTS as u64) * (512 << 10);
    assert!(unread <= max_unread, "{unread} bytes of answers");

    // While the hostile clients are connected, another one is served if it retries when told to.
    // Afterwards the memory is released.
    let get = Request::Get { key: small };
    let served =
        eventually("the router is no longer busy", || match cluster.request(&connection, &get) {
            Answer::Busy => None,
            answer => Some(answer),
        });
    assert_eq!(served, Answer::Value(Some("small".into())));

    drop(hostile);
    cluster.publish(cluster.routing_table());
    let router = &cluster.router.router;
    eventually("the memory of the hostile clients is released", || {
        router.pending_bytes.load(Ordering::SeqCst) == 0 && router.clients.lock().len() <= 1
    });
}
