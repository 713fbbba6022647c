//! Random faults under load. `OUTRIGGER_FAULTS` sets their number, and `OUTRIGGER_SEED` draws them.
//!
//! SQLite gives each row a random ticket. A batch that is lost in a failover and then repeated gets
//! new tickets, so a ticket that a query has returned and that is missing at the end was a dirty read.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use outrigger_cluster::ShardId;
use outrigger_testkit::{
    Cluster, ClusterSpec, Dbid, Endpoint, Namespaces, PlacedInstance, Role, TIMEOUT,
    acting_replica, ensure, eventually_async, retry, signal,
};
use outrigger_warehouse::Warehouse;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::{check_replicas, connect, heal, spec};

const WRITERS: usize = 4;
const LOAD_ROWS: i64 = 8;
/// The pause between two requests of a client, which leaves processor time for the recoveries.
const PAUSE: Duration = Duration::from_millis(50);

/// Little log is kept, so that faults meet checkpoints, and an emptied mirror needs a snapshot.
const SETTINGS: &str =
    "coordinator_failover = 'automatic'\ncheckpoint_bytes = 1048576\nretain_bytes = 0";

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillPrimary,
    KillHost,
    PauseReplica,
    PauseHost,
    /// A primary's host is cut off until the failover. Clients still reach it, and must learn nothing
    /// of what it executes meanwhile.
    IsolatePrimary,
    /// One host of a content does not hear the other.
    CutOneWay,
    EmptyMirror,
}

const FAULTS: [Fault; 7] = [
    Fault::KillPrimary,
    Fault::KillHost,
    Fault::PauseReplica,
    Fault::PauseHost,
    Fault::IsolatePrimary,
    Fault::CutOneWay,
    Fault::EmptyMirror,
];

#[tokio::test]
#[ignore = "needs network namespaces and nftables"]
async fn a_warehouse_under_random_faults_loses_and_doubles_no_row_and_has_no_dirty_read() {
    let faults =
        std::env::var("OUTRIGGER_FAULTS").map_or(FAULTS.len(), |text| text.parse().unwrap());
    let seed =
        std::env::var("OUTRIGGER_SEED").map_or(fastrand::u64(..), |text| text.parse().unwrap());
    println!("OUTRIGGER_SEED={seed}");

    let namespaces = Some(Namespaces::new(1).unwrap());
    let spec = ClusterSpec { segments_per_host: 1, namespaces, ..spec(SETTINGS) };
    let mut cluster = Cluster::plan(spec).unwrap();
    cluster.create(&["init"]).await.unwrap();

    let warehouse = connect(&cluster).await;
    let create = "CREATE TABLE events (id INTEGER, ticket DEFAULT (random()))";
    warehouse.execute("create", create).await.unwrap();
    warehouse.execute("index", "CREATE INDEX by_ticket ON events (ticket)").await.unwrap();

    let load = Load { warehouse, sent: 0.into(), acked: 0.into(), is_over: false.into() };
    let (_, seen, ()) = tokio::join!(
        join_all((0..WRITERS).map(|_| load.write())),
        load.read(),
        inject_all(&mut cluster, &load, faults, Rng::with_seed(seed)),
    );

    let rows = load.warehouse.query("SELECT id, ticket FROM events").await.unwrap().rows;
    let ids: BTreeSet<_> = rows.iter().map(|row| row[0].as_i64().unwrap()).collect();
    let tickets = rows.iter().map(|row| row[1].as_i64().unwrap()).collect();
    let lost = (0..load.acked.get()).filter(|id| !ids.contains(id)).count();
    let doubled = rows.len() - ids.len();
    let dirty = seen.difference(&tickets).count();
    println!(
        "{faults} faults; of {} rows, {lost} lost and {doubled} doubled; of {} read, {dirty} dirty",
        load.acked.get(),
        seen.len()
    );
    assert_eq!([lost, doubled, dirty], [0; 3]);

    check_replicas(&mut cluster, "events", rows.len()).await;
}

struct Load {
    warehouse: Warehouse,
    sent: Cell<i64>,
    acked: Cell<i64>,
    is_over: Cell<bool>,
}

impl Load {
    async fn write(&self) {
        while !self.is_over.get() {
            let first = self.sent.replace(self.sent.get() + LOAD_ROWS);
            let ids: Vec<_> = (first..first + LOAD_ROWS).map(|id| id.to_string()).collect();
            let csv = format!("id\n{}", ids.join("\n"));
            let loaded = self.warehouse.load(&ids[0], "events", "id", csv.as_bytes(), |_| {}).await;
            assert_eq!(loaded.unwrap().added, ids.len());

            self.acked.update(|acked| acked + LOAD_ROWS);
            sleep(PAUSE).await;
        }
    }

    /// Returns the tickets that it has seen.
    async fn read(&self) -> BTreeSet<i64> {
        // No row is ever deleted, so the last rowid of a content is its number of rows.
        let newest = "SELECT ticket, iif(rowid = (SELECT max(rowid) FROM events), rowid, 0)
                      FROM events ORDER BY rowid DESC LIMIT 30";

        let mut seen = BTreeSet::new();
        while !self.is_over.get() {
            let acked = self.acked.get();
            let rows = self.warehouse.query(newest).await.unwrap().rows;
            seen.extend(rows.iter().map(|row| row[0].as_i64().unwrap()));

            let found: i64 = rows.iter().map(|row| row[1].as_i64().unwrap()).sum();
            assert!(found >= acked, "a query found {found} of {acked} acknowledged rows");
            sleep(PAUSE).await;
        }
        seen
    }
}

async fn inject_all(cluster: &mut Cluster, load: &Load, count: usize, mut rng: Rng) {
    let mut round = Vec::new();
    for number in 1..=count {
        if round.is_empty() {
            cluster.rebalance(TIMEOUT).await.unwrap();
            round = FAULTS.to_vec();
        }

        let enough = load.sent.get() + 10 * LOAD_ROWS;
        eventually_async("loads commit", async || load.acked.get() >= enough).await;

        let fault = round.swap_remove(rng.usize(..round.len()));
        let content = rng.choice(cluster.shards()).unwrap();
        println!("{number}: {fault:?} in content {content}, after {} rows", load.acked.get());
        inject(cluster, fault, content, &mut rng).await;
        heal(cluster).await;
    }
    load.is_over.set(true);
}

async fn inject(cluster: &mut Cluster, fault: Fault, content: ShardId, rng: &mut Rng) {
    let state = cluster.recover(TIMEOUT).await.unwrap();
    let acting = |role| -> &PlacedInstance {
        cluster.layout.instance(acting_replica(&state, content, role).unwrap().dbid).unwrap()
    };
    let primary = acting(Role::Primary);
    let mirror = acting(Role::Mirror);
    let [one, other] = if rng.bool() { [primary, mirror] } else { [mirror, primary] };

    let host = |replica: &PlacedInstance| cluster.host_index(&replica.location.host);
    let network = cluster.spec.namespaces.unwrap();
    let duration = Duration::from_millis(rng.u64(100..2500));
    let pause = async |processes: Vec<_>| {
        signal(&processes, Signal::STOP);
        sleep(duration).await;
        signal(&processes, Signal::CONT);
    };

    match fault {
        Fault::KillPrimary => {
            signal(&cluster.instance_processes(primary.dbid), Signal::KILL);
            sleep(duration).await;
        }
        Fault::KillHost => {
            cluster.kill_host(host(one)).await.unwrap();
            sleep(duration).await;
        }
        Fault::PauseReplica => pause(cluster.instance_processes(one.dbid)).await,
        Fault::PauseHost => pause(cluster.host_processes(host(one))).await,
        Fault::IsolatePrimary => {
            // The mirror comes last, or the primary would have time to drop it.
            let hosts = 0..cluster.layout.hosts.len();
            for peer in hosts.filter(|peer| *peer != host(mirror)).chain([host(mirror)]) {
                network
                    .separate(Endpoint::Host(host(primary)), Endpoint::Host(peer), None)
                    .unwrap();
            }

            // No failover comes if the mirror has just fallen out of sync on a busy machine.
            let failover = retry(Duration::from_secs(15), async || {
                ensure(primary_of(cluster, content).await != primary.dbid, "no failover")
            });
            if let Err(error) = failover.await {
                println!("{error}");
            }
        }
        Fault::CutOneWay => {
            network
                .drop_packets(Endpoint::Host(host(one)), Endpoint::Host(host(other)), None)
                .unwrap();
            sleep(duration).await;
        }
        Fault::EmptyMirror => {
            let processes = cluster.instance_processes(mirror.dbid);
            signal(&processes, Signal::STOP);

            // If it has been promoted meanwhile, it may have the only copy of some commits.
            if primary_of(cluster, content).await == primary.dbid {
                let remove = async || std::fs::remove_dir_all(&mirror.location.data_dir);
                eventually_async("the mirror's files are removed", remove).await;
            }
            signal(&processes, Signal::KILL);
            sleep(duration).await;
        }
    }
    network.restore().unwrap();
}

async fn primary_of(cluster: &Cluster, content: ShardId) -> Dbid {
    let state = eventually_async("a coordinator serves", async || cluster.state().await).await;
    acting_replica(&state, content, Role::Primary).unwrap().dbid
}
