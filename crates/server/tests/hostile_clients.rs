//! Clients that send as much as they may and never read an answer. With default settings an
//! instance and the coordinator stay below 256 MiB for all of them and a suspended mirror.
//!
//! `cargo test -p outrigger-server hostile_clients -- --ignored --nocapture` is the long
//! run, and prints the peaks.
#![allow(clippy::print_stdout, reason = "the long run prints its figures")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use outrigger_kv::Change;
use outrigger_kv::internals::{Buckets, MapVersion, Request};
use outrigger_net::internals::rpc::Service;
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, History, Message, Role, SessionId, encode_frame,
};
use outrigger_replica::{Identity, Replica};
use outrigger_testkit::{MemorySampler, eventually};
use outrigger_wal::{Epoch, InstanceId, LogId, ShardId};
use rustix::process::Signal;

use crate::support::hosts::{Hosts, PATIENT, PRIMARY};

/// Limit of the anonymous and shared memory of a process.
const LIMIT: u64 = 256 << 20;
/// The default of `max_connections`, minus those that this test needs to observe the cluster.
const CONNECTIONS: usize = 32 - 4;
/// The largest value of a row.
const VALUE_BYTES: usize = 960 * 1024;
/// A process that takes nothing for this long does not read. The limit belongs to this test, not to
/// the server.
const STUCK: Duration = Duration::from_millis(500);

/// Samples the memory of the coordinator, and of the primary and the mirror of shard 0.
fn sample_memory(cluster: &Hosts) -> MemorySampler {
    let sampler = MemorySampler::with_interval(Duration::from_millis(2));
    for (name, dbid) in [("coordinator", 1), ("primary", 2), ("mirror", 4)] {
        sampler.watch(name, cluster.pid(dbid));
    }
    sampler
}

/// The requests that a client sends without end.
#[derive(Clone, Copy)]
enum Flood {
    /// Requests with the largest possible answers.
    Gets,
    /// Writes of the largest rows.
    Puts,
    /// Invalid requests, each answered by a few bytes.
    Nonsense,
}

/// A client that reads nothing after the handshake.
struct Hostile {
    stream: TcpStream,
    envelope: Envelope,
    op: u64,
}

impl Hostile {
    /// Connects and sends a `Hello`. Returns `None` if the server refuses.
    fn greet(address: &str, identity: &Identity, shard: ShardId) -> Option<Self> {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_write_timeout(Some(STUCK)).ok()?;
        let envelope = Envelope {
            cluster: identity.cluster,
            shard,
            epoch: Epoch::NONE,
            coordinator_epoch: 0,
            version: ConfigVersion(0),
            session: SessionId(1),
        };

        let hello = Message::Hello {
            role: Role::Client,
            from: InstanceId::default(),
            to: identity.instance,
            log: LogId::default(),
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        stream.write_all(&encode_frame(&envelope, &hello).unwrap()).ok()?;

        // A `Welcome`, or a part of it.
        let welcomed = stream.read(&mut [0; 64]).is_ok_and(|bytes| bytes > 0);
        welcomed.then_some(Self { stream, envelope, op: 0 })
    }

    fn request(&mut self, body: &Bytes) -> Bytes {
        self.op += 1;
        encode_frame(
            &self.envelope,
            &Message::Request { op: self.op, service: Service::Rows, body: body.clone() },
        )
        .unwrap()
    }

    /// Sends until this many bytes are sent, or until the server reads no more.
    fn flood(&mut self, flood: Flood, bytes: usize) {
        let body = match flood {
            Flood::Gets => get(&large_row()),
            Flood::Puts => put(self.op, &large_row()),
            Flood::Nonsense => Bytes::from_static(b"\x01\xff"),
        };

        let mut sent = 0;
        while sent < bytes {
            let request = self.request(&body);
            if self.stream.write_all(&request).is_err() {
                return;
            }
            sent += request.len();
        }

        // The largest frame without its last byte: the server reserves its memory until that byte
        // comes.
        let request = self.request(&put(self.op, "half"));
        let sent = self.stream.write_all(&request[..request.len() - 1]);

        // An error means that the connection is full or closed, so the server has taken all it
        // takes.
        drop(sent);
    }
}

/// Returns a key that belongs to shard 0, whose primary is attacked.
fn large_row() -> String {
    let buckets = Buckets::even(&[ShardId(0), ShardId(1)]).unwrap();
    let mut keys = (0..100).map(|number| format!("large{number}"));
    keys.find(|key| buckets.shard_of(key.as_bytes()) == ShardId(0)).unwrap()
}

fn get(key: &str) -> Bytes {
    Request::Get { key: key.to_owned().into() }.encode().unwrap()
}

/// Returns a write of one row of the largest size, by an anonymous client.
fn put(sequence: u64, key: &str) -> Bytes {
    let changes =
        vec![Change::Put { key: key.to_owned().into(), value: vec![b'x'; VALUE_BYTES].into() }];
    Request::Write { client: None, sequence, map_version: Some(MapVersion::FIRST), changes }
        .encode()
        .unwrap()
}

/// Attacks the primary with all clients at once, with the given kinds of flood in turn.
fn attack(cluster: &Hosts, kinds: &[Flood], bytes: usize) -> Vec<Hostile> {
    let identity = Replica::read_identity(&cluster.path(PRIMARY)).unwrap();
    flood(&cluster.localize("sdw1:6000"), &identity, identity.shard, CONNECTIONS, kinds, bytes)
}

fn flood(
    address: &str,
    identity: &Identity,
    shard: ShardId,
    count: usize,
    kinds: &[Flood],
    bytes: usize,
) -> Vec<Hostile> {
    // Connections of an earlier round may still be closing.
    let connect =
        |_| eventually("a client is admitted", || Hostile::greet(address, identity, shard));
    let mut clients: Vec<_> = (0..count).map(connect).collect();
    thread::scope(|scope| {
        for (client, kind) in clients.iter_mut().zip(kinds.iter().cycle()) {
            scope.spawn(move || client.flood(*kind, bytes));
        }
    });
    clients
}

fn cluster() -> Hosts {
    let cluster = Hosts::empty_cluster(2, 2, &format!("{PATIENT}\nsegment_bytes = 67108864"));
    // The row to read is as large as a row may be.
    let pad = "x".repeat(VALUE_BYTES - 64);
    std::fs::write(cluster.path("rows.csv"), format!("id,pad\n{},{pad}\n", large_row())).unwrap();
    cluster.ask("kv load rows.csv --key id").ok();
    assert_eq!(cluster.ask("kv count --direct --content 0 --at sdw1:6000").ok(), "1\n");
    cluster
}

fn assert_below_limit(sampler: &MemorySampler, load: &str) {
    let peaks = sampler.peaks();
    let figures = ["primary", "mirror", "coordinator"]
        .map(|name| format!("{name} {} MiB", peaks[name] >> 20))
        .join(", ");
    println!("{load}: {figures}");
    assert!(peaks.values().all(|bytes| *bytes < LIMIT), "{load}: {figures}");
}

#[test]
#[ignore = "slow"]
fn instance_memory_is_bounded_with_clients_that_never_read() {
    // The largest number of clients, a third each with reads, writes and invalid requests.
    let cluster = cluster();
    let sampler = sample_memory(&cluster);
    let clients = attack(&cluster, &[Flood::Gets, Flood::Puts, Flood::Nonsense], 4 << 20);
    assert_below_limit(&sampler, "all kinds");

    // Other clients are served meanwhile.
    assert!(!cluster.ask(&format!("kv get {}", large_row())).ok().is_empty());
    drop(clients);
}

#[test]
#[ignore = "slow"]
fn coordinator_memory_is_bounded_with_clients_that_never_read() {
    // The same through the coordinator's router, which holds the requests and the unread answers.
    let cluster = cluster();
    let sampler = sample_memory(&cluster);
    let identity = Replica::read_identity(&cluster.path("data/sdw1/coordinator")).unwrap();
    let kinds = [Flood::Gets, Flood::Puts, Flood::Nonsense];
    let clients =
        flood(&cluster.localize("sdw1:7000"), &identity, ShardId(-1), 64, &kinds, 4 << 20);

    assert_below_limit(&sampler, "through the coordinator");

    // Other clients are served meanwhile.
    assert!(cluster.ask("kv put other row --timeout 60").ok().starts_with("committed"));
    assert_eq!(cluster.ask("kv get other --timeout 60").ok(), "row\n");
    drop(clients);
}

#[test]
#[ignore = "soak: takes minutes"]
fn instance_memory_is_bounded_under_every_load() {
    for kinds in [
        &[Flood::Gets][..],
        &[Flood::Puts],
        &[Flood::Nonsense],
        &[Flood::Gets, Flood::Puts, Flood::Nonsense],
    ] {
        for frozen in [false, true] {
            let cluster = cluster();
            let sampler = sample_memory(&cluster);
            if frozen {
                cluster.signal(4, Signal::STOP);
            }

            for _ in 0..3 {
                drop(attack(&cluster, kinds, 48 << 20));
            }

            let names: Vec<_> = kinds
                .iter()
                .map(|kind| match kind {
                    Flood::Gets => "questions",
                    Flood::Puts => "rows",
                    Flood::Nonsense => "nonsense",
                })
                .collect();

            assert_below_limit(
                &sampler,
                &format!("{}, mirror frozen: {frozen}", names.join(" and ")),
            );
        }
    }
}
