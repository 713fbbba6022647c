//! Test cluster: shards with real replicas and services on loopback, and a router in front of them.
//! The test itself publishes the routing table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::{
    ApplicationRequests, ClientPort, PrimaryRoute, RoutingTable, RoutingTablePublisher,
};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{
    ClientHandle, PendingResponse, RequestHandler, RpcConnection, RpcTarget,
    Service as ServiceNumber, Services,
};
use outrigger_replica::{ClientService, LocalCluster, Replica, StateStore};
use outrigger_wal::{ClusterId, InstanceId, MIN_SEGMENT_BYTES, ShardId};
use tempfile::TempDir;

use super::super::super::buckets::{
    Bucket, BucketCount, BucketMove, Buckets, MapVersion, MoveStep,
};
use super::super::super::client::{Client, ClientOptions};
use super::super::super::connector::Route;
use super::super::super::migration::{MigrationReply, MigrationRequest};
use super::super::super::protocol::{Answer, Change, Request};
use super::super::super::routes::RouteReceiver;
use super::super::{Router, RouterOptions, RouterRequests};
use crate::service::Service;
use crate::store::{MemoryStore, MoveToken, OwnershipChange, Rows};

pub(super) const CLUSTER: ClusterId = ClusterId(7);
/// Longer than any operation that completes.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct TestReplica {
    pub(super) replica: Replica,
    pub(super) rows: Arc<MemoryStore>,
}

pub(super) struct TestShard {
    local: LocalCluster,
    pub(super) replicas: Vec<TestReplica>,
}

/// Router with a port of its own.
pub(super) struct TestRouter {
    pub(super) router: Arc<Router>,
    pub(super) publisher: RoutingTablePublisher,
    replica: Replica,
    pub(super) address: String,
}

pub(super) struct TestCluster {
    home: TempDir,
    pub(super) runtime: tokio::runtime::Runtime,
    pub(super) shards: Vec<TestShard>,
    pub(super) buckets: Buckets,
    pub(super) router: TestRouter,
    router_count: usize,
}

/// Receives every request, and answers none.
struct Unresponsive;

impl RequestHandler for Unresponsive {
    fn request(&self, _: &ClientHandle, _: u64, _: Bytes) {}
}

impl TestCluster {
    pub(super) fn new(shards: usize, replicas: usize, options: RouterOptions) -> Self {
        let home = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let numbers: Vec<_> = (0_i32..).take(shards).map(ShardId).collect();
        let buckets = Buckets::even(&numbers).unwrap();
        let opened = numbers.iter().map(|number| {
            let local = LocalCluster::for_shard(CLUSTER, *number, MIN_SEGMENT_BYTES).unwrap();
            let replicas = (0..replicas).map(|at| {
                let dir = home.path().join(format!("{number}-{at}"));
                let rows = Arc::new(MemoryStore::default());
                let service = Service::new(Arc::clone(&rows) as Arc<dyn Rows>);
                let front = ClientService::Requests(Arc::new(Arc::clone(&service).services()));
                let store = Arc::clone(&rows) as Arc<dyn StateStore>;
                let replica = local.open_with(&dir, store, front).unwrap();
                service.set_replica(&replica);
                TestReplica { replica, rows }
            });

            let replicas: Vec<_> = replicas.collect();
            assert!(replicas[0].replica.wait_serving(TEST_TIMEOUT));
            assert!(local.wait_in_sync(&replicas[0].replica, replicas.len()));
            TestShard { local, replicas }
        });

        let opened: Vec<_> = opened.collect();
        let port = open_router(&home, 0, options);
        let cluster =
            Self { home, runtime, shards: opened, buckets, router: port, router_count: 1 };
        cluster.publish(cluster.routing_table());
        cluster
    }

    /// Opens another router. It gets a routing table only from the test.
    pub(super) fn open_router(&mut self, options: RouterOptions) -> TestRouter {
        self.router_count += 1;
        open_router(&self.home, self.router_count, options)
    }

    /// Opens a primary that receives every request and answers none.
    pub(super) fn unresponsive_primary(&self, shard: i32) -> (Replica, PrimaryRoute) {
        let local = LocalCluster::for_shard(CLUSTER, ShardId(shard), MIN_SEGMENT_BYTES).unwrap();
        let dir = self.home.path().join("mute");
        let store = Arc::new(MemoryStore::default());
        let replica = local
            .open_with(
                &dir,
                store,
                ClientService::Requests(Arc::new(
                    Services::default().serve_encoded(ServiceNumber::Rows, Arc::new(Unresponsive)),
                )),
            )
            .unwrap();
        let route = primary_route(&replica, 1);
        (replica, route)
    }

    /// Returns the routing table that matches the current state.
    pub(super) fn routing_table(&self) -> RoutingTable {
        let routes = (0_i32..).map(ShardId).zip(&self.shards).map(|(number, shard)| {
            let config = shard.local.config().unwrap();
            let replicas = shard.replicas.iter();
            let primary = replicas
                .map(|replica| &replica.replica)
                .find(|replica| replica.instance() == config.primary)
                .unwrap();
            (number, primary_route(primary, config.epoch.number))
        });

        RoutingTable {
            cluster: CLUSTER,
            instance: self.router.replica.instance(),
            is_serving: true,
            has_embedders_program: false,
            shards: routes.collect(),
            partition_map: Some(Arc::new(self.buckets.to_partition_map(0))),
            move_conditions: None,
        }
    }

    pub(super) fn publish(&self, table: RoutingTable) {
        self.router.publisher.publish(table);
    }

    pub(super) fn close_primary(&self, shard: usize) {
        let local = &self.shards[shard].local;
        let primary = local.config().unwrap().primary;
        let replicas = self.shards[shard].replicas.iter();
        for replica in replicas.filter(|replica| replica.replica.instance() == primary) {
            replica.replica.close().unwrap();
        }
    }

    /// Makes the other replica of a shard its primary.
    pub(super) fn promote(&self, shard: usize) {
        let local = &self.shards[shard].local;
        let primary = local.config().unwrap().primary;
        let replicas = self.shards[shard].replicas.iter();
        let other =
            replicas.map(|replica| &replica.replica).find(|replica| replica.instance() != primary);
        local.promote(other.unwrap().instance()).unwrap();
    }

    /// Moves a bucket as a migration does, without publishing the new table.
    pub(super) fn move_bucket(&mut self, bucket: Bucket, to: i32) {
        let from = self.buckets.assignment(bucket).owner;
        let step = [BucketMove { bucket, from, to: ShardId(to) }];
        let mut take = |state| self.buckets.take_step(state, &step, MapVersion::default()).unwrap();
        take(MoveStep::Begin);
        take(MoveStep::BeginHandoff);

        let at = self.buckets.version().0;
        self.change_ownership(
            from.0,
            bucket,
            OwnershipChange::Release { map_version: at, token: MoveToken::default() },
        );
        self.buckets.take_step(MoveStep::FinishHandoff, &step, MapVersion::default()).unwrap();

        let since = self.buckets.assignment(bucket).since.0;
        self.change_ownership(to, bucket, OwnershipChange::Acquire { map_version: since });
        self.buckets.take_step(MoveStep::End, &step, MapVersion::default()).unwrap();
    }

    /// Appends a change of a bucket's ownership to the log of a shard.
    fn change_ownership(&self, shard: i32, bucket: Bucket, change: OwnershipChange) {
        let ask = MigrationRequest::SetOwnership { buckets: vec![bucket], change };
        assert_eq!(self.request_migration(shard, &ask), MigrationReply::Done);
    }

    /// Sends a migration request to the first replica of a shard.
    pub(super) fn request_migration(&self, shard: i32, ask: &MigrationRequest) -> MigrationReply {
        let connection = self.connect_to_shard(shard);
        let response = connection.request(ServiceNumber::MoveRows, ask.encode()).unwrap();
        MigrationReply::decode(&self.runtime.block_on(response.wait()).unwrap()).unwrap()
    }

    pub(super) fn client(&self, ports: &[&str]) -> Client {
        let coordinators = ports.iter().map(|port| (*port).to_owned()).collect();
        Client::new(ClientOptions {
            tls: None,
            coordinators,
            route: Route::ByKey,
            request_timeout: TEST_TIMEOUT,
        })
        .unwrap()
    }

    pub(super) fn connect_to_router(&self, address: &str) -> RpcConnection {
        self.connect(address, -1, Role::Client)
    }

    pub(super) fn connect_to_shard(&self, shard: i32) -> RpcConnection {
        let replica = &self.shards[usize::try_from(shard).unwrap()].replicas[0];
        self.connect(&replica.replica.local_addr().to_string(), shard, Role::Operator)
    }

    fn connect(&self, address: &str, shard: i32, role: Role) -> RpcConnection {
        let target = RpcTarget {
            addresses: vec![address.to_owned()],
            cluster: ClusterId::default(),
            shard: ShardId(shard),
            instance: InstanceId::default(),
            role,
        };
        self.runtime
            .block_on(outrigger_net::internals::rpc::RpcClient::new(None).connect(&target))
            .unwrap()
    }

    pub(super) fn request(&self, connection: &RpcConnection, request: &Request) -> Answer {
        self.answer(send(connection, request))
    }

    pub(super) fn answer(&self, response: PendingResponse) -> Answer {
        Answer::decode(self.runtime.block_on(response.wait()).unwrap()).unwrap()
    }

    /// Returns the `n`th key that belongs to a shard.
    pub(super) fn key_on(&self, shard: i32, n: usize) -> Bytes {
        let keys = (0_u64..).map(|at| Bytes::from(format!("key/{at}")));
        let mut on = keys.filter(|key| self.buckets.shard_of(key) == ShardId(shard));
        on.nth(n).unwrap()
    }

    /// Returns the rows of each shard's first replica.
    pub(super) fn stored(&self) -> Vec<BTreeMap<Bytes, Bytes>> {
        let rows = |shard: &TestShard| {
            let rows = shard.replicas[0].rows.scan(b"", 1 << 20).unwrap();
            rows.into_iter().collect()
        };
        self.shards.iter().map(rows).collect()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let replicas = self.shards.iter().flat_map(|shard| &shard.replicas);
        for replica in replicas.map(|replica| &replica.replica).chain([&self.router.replica]) {
            replica.close().ok();
        }
    }
}

impl Drop for TestRouter {
    fn drop(&mut self) {
        self.replica.close().ok();
    }
}

pub(super) fn send(connection: &RpcConnection, request: &Request) -> PendingResponse {
    connection.request(ServiceNumber::Rows, request.encode().unwrap()).unwrap()
}

pub(super) fn put(key: &Bytes, value: &str) -> Change {
    Change::Put { key: key.clone(), value: Bytes::copy_from_slice(value.as_bytes()) }
}

pub(super) fn bucket(key: &Bytes) -> Bucket {
    BucketCount::MIN.bucket_of(key)
}

fn primary_route(replica: &Replica, epoch: u64) -> PrimaryRoute {
    PrimaryRoute {
        primary: replica.instance(),
        addresses: vec![replica.local_addr().to_string()],
        epoch,
        config_version: 1,
        is_available: true,
    }
}

fn open_router(home: &TempDir, number: usize, options: RouterOptions) -> TestRouter {
    let publisher = RoutingTablePublisher::new(RoutingTable::not_serving(CLUSTER, InstanceId(1)));
    let router = Router::new(options, RouteReceiver::new(publisher.subscribe()), None);
    let local = LocalCluster::for_shard(CLUSTER, ShardId(-1), MIN_SEGMENT_BYTES).unwrap();
    let requests = Arc::new(RouterRequests(Arc::clone(&router)));
    let port = ClientPort::new(publisher.subscribe(), requests, None);
    let front = ClientService::Connections(Arc::new(port));
    let dir = home.path().join(format!("port-{number}"));
    let replica = local.open_with(&dir, Arc::new(MemoryStore::default()), front).unwrap();
    replica.spawn(Arc::clone(&router).watch());
    let address = replica.local_addr().to_string();
    TestRouter { router, publisher, replica, address }
}
