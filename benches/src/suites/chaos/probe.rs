//! Client of a single replica, primary or mirror, that stays connected while the replica's process
//! is stopped.
//!
//! It records what the replica acknowledges, however late. [`super::verify`] checks whether the
//! replica was allowed to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use outrigger_kv::buckets::Buckets;
use outrigger_kv::protocol::{Answer, Change, Request};
use outrigger_net::message::Role;
use outrigger_net::rpc::{RpcConnection, RpcTarget};
use outrigger_server::Error;
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::super::load::{AckedRow, WritePath, key, value};

/// How long a replica may be silent.
const MAX_WAIT: Duration = Duration::from_secs(60);
const REQUEST_PAUSE: Duration = Duration::from_millis(10);
/// The writers of the load have lower numbers.
const FIRST_PROBE_NUMBER: u32 = 1_000;

pub(super) struct Probes {
    acked: Arc<Mutex<Vec<AckedRow>>>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

struct Probe {
    shard: ShardId,
    address: String,
    number: u32,
    started_at: Instant,
    value_bytes: usize,
    buckets: Arc<Buckets>,
    acked: Arc<Mutex<Vec<AckedRow>>>,
    stop: Arc<AtomicBool>,
}

impl Probes {
    /// Starts a client for each of these addresses.
    pub(super) fn start(
        replicas: &BTreeMap<ShardId, Vec<String>>,
        started_at: Instant,
        value_bytes: usize,
    ) -> Result<Self, Error> {
        let shards: Vec<ShardId> = replicas.keys().copied().collect();
        let buckets = Buckets::even(&shards).map(Arc::new);
        let buckets = buckets.map_err(|error| Error::Partial(error.to_string()))?;
        let (acked, stop) = (Arc::default(), Arc::default());
        let mut tasks = JoinSet::new();
        let all =
            replicas.iter().flat_map(|(shard, all)| all.iter().map(|at| (*shard, at.clone())));
        for (number, (shard, address)) in (FIRST_PROBE_NUMBER..).zip(all) {
            let probe = Probe {
                shard,
                address,
                number,
                started_at,
                value_bytes,
                buckets: Arc::clone(&buckets),
                acked: Arc::clone(&acked),
                stop: Arc::clone(&stop),
            };
            tasks.spawn(probe.run());
        }
        Ok(Self { acked, stop, tasks })
    }

    /// Stops the clients, and returns what was acknowledged.
    pub(super) async fn end(mut self) -> Vec<AckedRow> {
        self.stop.store(true, Ordering::SeqCst);
        drop(
            timeout(Duration::from_secs(5), async {
                while self.tasks.join_next().await.is_some() {}
            })
            .await,
        );
        self.tasks.abort_all();
        std::mem::take(&mut *self.acked.lock())
    }
}

impl Probe {
    async fn run(self) {
        let mut row = 0;
        let Ok(client) = outrigger_node::data_dir::random() else { return };
        while !self.stop.load(Ordering::SeqCst) {
            if let Ok(connection) = self.connect().await {
                while !self.stop.load(Ordering::SeqCst) && !connection.is_closed() {
                    row += 1;
                    self.write(&connection, client, row).await;
                    sleep(REQUEST_PAUSE).await;
                }
            }
            sleep(REQUEST_PAUSE).await;
        }
    }

    async fn connect(&self) -> Result<RpcConnection, outrigger_net::rpc::RpcError> {
        let target = RpcTarget {
            addresses: vec![self.address.clone()],
            cluster: ClusterId::default(),
            shard: self.shard,
            instance: InstanceId::default(),
            role: Role::Client,
        };
        let found = RpcConnection::connect(&target).await?;
        let target = RpcTarget { cluster: found.cluster(), instance: found.instance(), ..target };
        RpcConnection::connect_with_idle_timeout(&target, MAX_WAIT).await
    }

    async fn write(&self, connection: &RpcConnection, client: u128, row: u64) {
        let now = || u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        let key = key(&self.buckets, self.shard, self.number, row);
        let value = value(&key, self.value_bytes);
        let changes = vec![Change::Put { key, value }];
        let request = Request::Write { client, sequence: row, map_version: 0, changes };
        let Ok(body) = request.encode() else { return };
        let started = now();
        let Ok(response) = connection.request(body) else { return };
        let Ok(Ok(answer)) = timeout(MAX_WAIT, response.wait()).await else { return };
        if let Ok(Answer::Committed(position)) = Answer::decode(answer) {
            let acked = AckedRow {
                shard: self.shard,
                path: WritePath::Replica(self.number),
                writer: self.number,
                number: row,
                epoch: position.epoch,
                started_at: started,
                acked_at: now(),
            };
            self.acked.lock().push(acked);
        }
    }
}
