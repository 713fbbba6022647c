//! SQLite with 32 clients in one content against a group of two, and the pause after the content's
//! primary is killed. The files lie below `TMPDIR`, and the exit code is 1 if an aim is missed.
//!
//! Both sides are two processes with the same store, port and size of segments. They take turns, so
//! that a change in the machine's speed affects both.
#![expect(clippy::print_stdout, reason = "the results")]

#[path = "../../sqlite/database.rs"]
mod database;
#[path = "../../sqlite/frames.rs"]
mod frames;
#[path = "../../sqlite/server.rs"]
mod server;
#[path = "../../sqlite/session.rs"]
mod session;

use std::cell::{Cell, RefCell};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use outrigger::{Engine, Node, NodeConfig};
use outrigger_cluster::{Locator, ShardId};
use outrigger_testkit::{
    Cluster, ClusterSpec, LoopbackNetwork, Process, Role, TIMEOUT, acting_replica, ensure,
    longest_pause, retry, signal,
};
use outrigger_warehouse::{Connection, Error, Warehouse, local_cluster};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

const CLIENTS: usize = 32;
const ROUNDS: usize = 9;
const ROUND_TIME: Duration = Duration::from_secs(2);
const KILLS: usize = 5;

const CONTENT: ShardId = ShardId(0);
const NODE_PORT: u16 = 7001;
const CLIENT_PORT: u16 = 7101;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, value BLOB)";
const INSERT: &str = "INSERT INTO items (value) VALUES (randomblob(100))";

fn main() -> Result<(), Error> {
    match std::env::args().collect::<Vec<_>>().as_slice() {
        [_, verb, dir, host, hosts @ ..] if verb == "node" => run_node(dir.as_ref(), host, hosts),
        _ => measure(),
    }
}

fn run_node(dir: &Path, host: &str, hosts: &[String]) -> Result<(), Error> {
    let peers = hosts.iter().map(|host| format!("{host}:{NODE_PORT}"));
    let config = NodeConfig::new(dir, format!("{host}:{NODE_PORT}"), peers).with_init(true);
    let node = Node::open_with_blocking(config, Engine::new(database::Database::open))?;
    let port = TcpListener::bind((host, CLIENT_PORT))?;
    server::serve(server::clients(&port, false), node.handle(), || None);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn measure() -> Result<(), Error> {
    let spec = local_cluster(env!("CARGO_BIN_EXE_warehouse").as_ref(), "")?;
    let mut cluster = Cluster::plan(ClusterSpec { hosts: 2, segments_per_host: 1, ..spec })?;
    cluster.create(&["init"]).await?;
    let locator = Locator::new(&cluster.coordinators, None)?;
    let warehouse = Warehouse::connect(&locator).await?;
    warehouse.run(CONTENT, CREATE).await?;

    let ratio = compare_with_group(&cluster, &locator).await?;
    println!("content against group, median: {ratio:.2} (aim: at least 0.9)");

    let mut longest = Duration::ZERO;
    for _ in 0..KILLS {
        let pause = pause_after_kill(&cluster, &warehouse).await?;
        println!("killed primary: no commit for {} ms", pause.as_millis());
        longest = longest.max(pause);
    }
    println!("longest pause: {} ms (aim: under 1000)", longest.as_millis());
    ensure(ratio >= 0.9 && longest < Duration::from_secs(1), "an aim was missed")
}

async fn compare_with_group(cluster: &Cluster, locator: &Locator) -> Result<f64, Error> {
    let network = LoopbackNetwork::reserve(2, &[NODE_PORT, CLIENT_PORT])?;
    let hosts = [network.address(0), network.address(1)];
    let mut nodes = Vec::new();
    for host in &hosts {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("node").arg(cluster.spec.dir.join(host)).arg(host).args(&hosts);
        nodes.push(Process::spawn(&mut command)?);
    }

    let group = [format!("{}:{CLIENT_PORT}", hosts[0])];
    let create =
        async || Connection::new(locator.connect(&group).await?).run(&json!([CREATE])).await;
    retry(TIMEOUT, create).await?;

    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        cluster.recover(TIMEOUT).await?;
        let in_content = commit_rate(locator, &locator.primary(CONTENT).await?.addresses).await?;

        // A primary that has dropped its mirror would have an unfair advantage.
        let state = cluster.state().await?;
        let mut replicas = state.shards.iter().flat_map(|shard| &shard.replicas);
        ensure(replicas.all(|replica| replica.in_sync), "a mirror has fallen out of sync")?;

        let in_group = commit_rate(locator, &group).await?;
        println!("commits/s: {in_content:.0} in one content, {in_group:.0} in a group of two");
        ratios.push(in_content / in_group);
    }

    ratios.sort_by(f64::total_cmp);
    Ok(ratios[ROUNDS / 2])
}

async fn commit_rate(locator: &Locator, addresses: &[String]) -> Result<f64, Error> {
    let began = Instant::now();
    let client = async || {
        let mut connection = Connection::new(locator.connect(addresses).await?);
        let mut commits = 0;
        while began.elapsed() < ROUND_TIME {
            connection.run(&json!([INSERT])).await?;
            commits += 1;
        }
        Ok::<u32, Error>(commits)
    };

    let commits: u32 = try_join_all((0..CLIENTS).map(|_| client())).await?.iter().sum();
    Ok(f64::from(commits) / began.elapsed().as_secs_f64())
}

/// Returns the longest time in which none of the warehouse's own clients gets a commit.
async fn pause_after_kill(cluster: &Cluster, warehouse: &Warehouse) -> Result<Duration, Error> {
    let state = cluster.recover(TIMEOUT).await?;
    let primary = acting_replica(&state, CONTENT, Role::Primary).ok_or("there is no primary")?;
    let processes = cluster.instance_processes(primary.dbid);
    ensure(!processes.is_empty(), "the primary is not running")?;

    let began = Instant::now();
    let acks = RefCell::new(Vec::new());
    let is_over = Cell::new(false);
    let client = async || {
        while !is_over.get() {
            warehouse.run(CONTENT, INSERT).await?;
            acks.borrow_mut().push(began.elapsed());
        }
        Ok::<(), Error>(())
    };
    let kill = async {
        sleep(ROUND_TIME / 2).await;
        let killed_at = began.elapsed();
        signal(&processes, Signal::KILL);
        sleep(ROUND_TIME / 2).await;
        is_over.set(true);
        Ok(killed_at)
    };

    let (_, killed_at) = tokio::try_join!(try_join_all((0..CLIENTS).map(|_| client())), kill)?;
    let pause = longest_pause(acks.take().into_iter(), killed_at..began.elapsed());
    Ok(pause.ok_or("nothing was committed after the kill")?)
}
