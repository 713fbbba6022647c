//! `outrigger-bench group`: writes through `Node`, next to bare records through `Replica`.
//!
//! For that comparison both are durable on two replicas, and everything runs in this process. The
//! faults hit a group with the defaults, two of whose three nodes are processes of their own.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_kv::{ClientId, MemoryStore, Op, Write};
use outrigger_node::NodeRole::{self, Mirror, Primary};
use outrigger_node::{Node, NodeConfig, NodeStatus, StateMachine, build_runtime};
use outrigger_replica::{LocalCluster, Replica};
use outrigger_testkit::{Error, Process, error_at, signal};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::comparison::median;
use super::latency::{LatencyStats, Measurement};
use super::row::{Aim, ResultTable, Row};
use super::{InterruptFlag, ScratchDir};
use crate::arguments::{Common, parse_seconds};
use crate::output::{Verdict, announce};

/// Time of one round of each side.
const ROUND: Duration = Duration::from_millis(500);
/// Time limit of everything that the benchmark waits for.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Size of a value in the state whose snapshots are measured.
const VALUE_BYTES: usize = 4 << 10;
const ACCOUNTS: u64 = 1_000;
const STUTTER_TIME: Duration = Duration::from_secs(10);

/// The name of a row, and its aim in milliseconds.
type PauseRow = (&'static str, f64);

const PAUSES: [(NodeRole, Signal, PauseRow, PauseRow); 4] = [
    (Primary, Signal::KILL, ("killed primary, p50", 100.0), ("killed primary, longest", 400.0)),
    (Primary, Signal::STOP, ("silent primary, p50", 1e3), ("silent primary, longest", 1e3)),
    (Mirror, Signal::KILL, ("killed mirror, p50", 50.0), ("killed mirror, longest", 50.0)),
    (Mirror, Signal::STOP, ("silent mirror, p50", 250.0), ("silent mirror, longest", 250.0)),
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds per case, and number of faults of each kind
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Size of the state whose snapshots are measured; the nodes need some four times as much
    /// memory
    #[arg(long, value_name = "MIB", default_value_t = 1_024)]
    #[arg(value_parser = value_parser!(u64).range(1..=65_536))]
    state_mib: u64,
    /// Seconds of full load in which no failover may happen
    #[arg(long, value_name = "S", default_value_t = 600.0, value_parser = parse_seconds)]
    calm_seconds: f64,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    dir: PathBuf,
    /// The place of the node among the peers
    at: usize,
    #[arg(value_delimiter = ',')]
    peers: Vec<String>,
    /// Kill this process when its parent, which has this process id, exits
    #[arg(long, value_name = "PID")]
    die_with: Option<u32>,
}

/// Accounts, and values of which snapshots are large.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<u64, u64>,
    values: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Transfer { from: u64, to: u64, amount: u64 },
    Store { first: u64, values: u64 },
}

impl StateMachine for Accounts {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, command: Command) -> u64 {
        match command {
            Command::Transfer { from, to, amount } => {
                let balance = self.balances.entry(from).or_insert(u64::MAX / 2);
                *balance = balance.wrapping_sub(amount);
                let balance = self.balances.entry(to).or_insert(u64::MAX / 2);
                *balance = balance.wrapping_add(amount);
                *balance
            }
            Command::Store { first, values } => {
                let value = |key| (key, "v".repeat(VALUE_BYTES));
                self.values.extend((first..first + values).map(value));
                values
            }
        }
    }
}

fn transfer(number: u64) -> Command {
    Command::Transfer { from: number % ACCOUNTS, to: (number * 7) % ACCOUNTS, amount: 1 }
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.common.dir)?;
    let runtime = build_runtime()?;
    let mut table =
        ResultTable::new("group", "Replica".to_owned(), options.rounds, options.common.json);
    let measured = runtime.block_on(interrupts.run_until_interrupted(async {
        let mut add = |case, row| table.add(case, row);
        let nodes = open_group(&scratch.path().join("group")).await?;
        let pair = open_pair(&scratch.path().join("pair"), &Default::default())?;
        add("one writer, p50", compare(&nodes[0], &pair[0], 1, options.rounds).await?)?;
        add("64 writers", compare(&nodes[0], &pair[0], 64, options.rounds).await?)?;
        add("256 writers", compare(&nodes[0], &pair[0], 256, options.rounds).await?)?;
        add("snapshots, p99", snapshots(&nodes[0], options.state_mib).await?)?;

        for node in nodes {
            node.shutdown().await?;
        }

        drop(pair);
        let mut group = ProcessGroup::found(scratch.path().join("processes")).await?;
        for (victim, fault, typical, longest) in PAUSES {
            let mut pauses = Vec::new();
            for _ in 0..options.rounds {
                pauses.push(group.pause_millis(victim, fault).await?);
            }

            let figures = [median(pauses.clone()), pauses.into_iter().fold(0.0, f64::max)];
            for ((case, aim), ours) in [typical, longest].into_iter().zip(figures) {
                add(case, Row { ours, ..Row::default() }.with_aim("ms", Aim::AtMost(aim)))?;
            }
        }

        let time = Duration::from_secs_f64(options.calm_seconds);
        add("stuttering mirror", group.stutter(time.min(STUTTER_TIME)).await?)?;
        group.prepare(Mirror).await?;
        add("full load without a fault", calm(&group.node, time).await?)?;
        Ok(group.node.shutdown().await?)
    }));
    table.finish(measured)
}

async fn open_group(dir: &Path) -> Result<Vec<Node<Accounts>>, Error> {
    let peers = addresses();
    let mut nodes = Vec::new();
    for peer in &peers {
        let config = NodeConfig::new(dir.join(peer), peer, &peers).with_replicas(2).with_init(true);
        nodes.push(Node::<Accounts>::open(config).await?);
    }

    wait_for(&nodes[0], |status| status.in_sync == 2).await?;
    Ok(nodes)
}

/// Returns three addresses of this process alone.
fn addresses() -> Vec<String> {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    (7401..=7403).map(|port| format!("127.79.{high}.{low}:{port}")).collect()
}

async fn wait_for(
    node: &Node<Accounts>,
    is_reached: impl FnMut(&NodeStatus) -> bool,
) -> Result<NodeStatus, Error> {
    let mut status = node.status();
    let waited = tokio::time::timeout(MAX_WAIT, status.wait_for(is_reached)).await;
    match waited {
        Ok(Ok(status)) => Ok(status.clone()),
        _ => Err(Error::from("the group was not ready in time")),
    }
}

pub(super) fn open_pair(dir: &Path, stores: &[Arc<MemoryStore>; 2]) -> Result<[Replica; 2], Error> {
    let failed = |error| error_at(dir, error);
    let cluster = LocalCluster::new().map_err(failed)?;
    let open =
        |name, at: usize| cluster.open(&dir.join(name), Arc::<MemoryStore>::clone(&stores[at]));
    let primary = open("primary", 0).map_err(failed)?;
    let is_serving = primary.wait_serving(MAX_WAIT);
    let mirror = open("mirror", 1).map_err(failed)?;
    if is_serving && cluster.wait_in_sync(&primary, 2) {
        return Ok([primary, mirror]);
    }
    Err(Error::from("the replicas were not in sync in time"))
}

/// Runs writers as tasks of this thread, each with one write in flight.
async fn load<F: Future<Output = Result<(), String>> + Send + 'static>(
    writers: u64,
    time: Duration,
    write: impl Fn(u64) -> F + Clone + Send + Sync + 'static,
) -> Result<LatencyStats, Error> {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let write = write.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            let mut number = writer;
            while began.elapsed() < time {
                let started = Instant::now();
                write(number).await?;
                latencies.push(started.elapsed());
                number += writers;
            }
            Ok::<_, String>(latencies)
        });
    }

    let mut measured = Measurement::new()?;
    while let Some(done) = tasks.join_next().await {
        for latency in done?? {
            measured.record(latency);
        }
    }

    measured.add_elapsed(began.elapsed());
    Ok(measured.stats())
}

async fn load_node(
    node: &Node<Accounts>,
    writers: u64,
    time: Duration,
) -> Result<LatencyStats, Error> {
    let node = node.clone();
    let write = move |number| {
        let node = node.clone();
        async move {
            node.write(transfer(number)).await.map_err(|error| error.to_string())?;
            Ok(())
        }
    };
    load(writers, time, write).await
}

pub(super) async fn load_replica(
    replica: &Replica,
    writers: u64,
    time: Duration,
) -> Result<LatencyStats, Error> {
    let replica = replica.clone();
    let write = move |number: u64| {
        let replica = replica.clone();
        async move {
            let key = format!("{:04}", number % ACCOUNTS);
            let op = Op::Put { key: key.into(), value: "12345678".into() };
            let record = Write { client: ClientId::NONE, sequence: 0, op }.encode();
            let record = record.map_err(|error| error.to_string())?;
            let pending = replica.append(&record).map_err(|error| error.to_string())?;
            if !pending.committed().await.is_committed() {
                return Err("a commit ended in doubt".to_owned());
            }
            Ok(())
        }
    };
    load(writers, time, write).await
}

/// Compares latencies for one writer, and rates for several.
async fn compare(
    node: &Node<Accounts>,
    replica: &Replica,
    writers: u64,
    rounds: u32,
) -> Result<Row, Error> {
    let figure = |stats: LatencyStats| if writers == 1 { stats.p50_us } else { stats.rate_per_s };
    let mut ours = Vec::new();
    let mut bare = Vec::new();
    let mut ratios = Vec::new();

    for _ in 0..rounds {
        let of_node = figure(load_node(node, writers, ROUND).await?);
        let of_replica = figure(load_replica(replica, writers, ROUND).await?);
        ours.push(of_node);
        bare.push(of_replica);
        ratios.push(of_node / of_replica);
    }

    let row = Row { ours: median(ours), raw: Some(median(bare)), ratios, ..Row::default() };
    Ok(if writers == 1 {
        row.with_aim("us", Aim::RatioAtMost(1.15))
    } else {
        row.with_aim("writes/s", Aim::RatioAtLeast(0.7))
    })
}

/// Compares the 99th percentile of writes while snapshots are taken with that before.
async fn snapshots(node: &Node<Accounts>, state_mib: u64) -> Result<Row, Error> {
    let time = ROUND * 10;
    let before = load_node(node, 64, time).await?.p99_us;
    let values = (state_mib << 20) / VALUE_BYTES as u64;
    let step = 4_096;
    for first in (0..values).step_by(step) {
        let values = (values - first).min(step as u64);
        node.write(Command::Store { first, values }).await?;
    }

    let mut during = Vec::new();
    for _ in 0..3 {
        let snapshots = async {
            let began = Instant::now();
            while began.elapsed() < time {
                node.take_snapshot().await?;
            }
            Ok::<_, Error>(())
        };

        let (stats, taken) = tokio::join!(load_node(node, 64, time), snapshots);
        taken?;
        during.push(stats?.p99_us);
    }

    let ours = median(during.clone());
    let ratio = during.iter().map(|p99| p99 / before);
    let row = Row { ours, raw: Some(before), ratios: ratio.collect(), ..Row::default() };
    Ok(row.with_aim("us", Aim::RatioAtMost(2.0)))
}

/// Counts the changes of the primary under full load. There should be none.
async fn calm(node: &Node<Accounts>, time: Duration) -> Result<Row, Error> {
    let before = node.status().borrow().epoch;
    load_node(node, 64, time).await?;
    let changes = node.status().borrow().epoch - before;
    let row = Row { ours: super::latency::as_f64(changes), ..Row::default() };
    Ok(row.with_aim("failovers", Aim::AtMost(0.0)))
}

/// A group of three. Faults hit its first node, and writes go through the last one.
struct ProcessGroup {
    dir: PathBuf,
    peers: Vec<String>,
    processes: [Process; 2],
    node: Node<Accounts>,
    sequence: u64,
}

impl ProcessGroup {
    async fn found(dir: PathBuf) -> Result<Self, Error> {
        std::fs::create_dir_all(&dir).map_err(|cause| error_at(&dir, cause))?;
        let peers = addresses();
        let processes = [start_node(&dir, &peers, 0)?, start_node(&dir, &peers, 1)?];
        let config = NodeConfig::new(dir.join("2"), &peers[2], &peers).with_init(true);
        Ok(Self { node: Node::open(config).await?, dir, peers, processes, sequence: 0 })
    }

    async fn write(&mut self) -> Result<u64, Error> {
        self.sequence += 1;
        Ok(self.node.write_once(1, self.sequence, transfer(0)).await?)
    }

    /// Gives the first node this role, and returns when all nodes have been in sync for a while.
    async fn prepare(&mut self, role: NodeRole) -> Result<(), Error> {
        let primary = self.peers[if role == Primary { 0 } else { 2 }].clone();
        let began = Instant::now();
        while began.elapsed() < MAX_WAIT {
            let status = wait_for(&self.node, |status| status.in_sync == 3).await?;
            if status.primary.as_ref() != Some(&primary) {
                // A switchover that fails is repeated by this loop.
                self.node.switch_over(&primary).await.ok();
            }

            tokio::time::sleep(ROUND / 2).await;
            self.write().await?;
            let status = self.node.status().borrow().clone();
            if status.in_sync == 3 && status.primary.as_ref() == Some(&primary) {
                return Ok(());
            }
        }

        Err(Error::from("the roles of the group did not change in time"))
    }

    /// Returns the longest time between two answered writes around a fault.
    async fn pause_millis(&mut self, victim: NodeRole, fault: Signal) -> Result<f64, Error> {
        self.prepare(victim).await?;
        let mut last = Instant::now();
        let mut longest = Duration::ZERO;
        signal(&[self.processes[0].pid()], fault);

        // A signal takes a moment to stop all threads.
        for _ in 0..20 {
            self.write().await?;
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }

        wait_for(&self.node, |status| status.in_sync == 2).await?;
        self.processes[0].kill();
        self.processes[0] = start_node(&self.dir, &self.peers, 0)?;
        Ok(longest.as_secs_f64() * 1_000.0)
    }

    /// Compares the rate while a mirror stalls for 300 ms of every 320 with the rate before.
    async fn stutter(&mut self, time: Duration) -> Result<Row, Error> {
        // A new epoch forgets how long earlier faults keep the mirror out.
        self.prepare(Primary).await?;
        self.prepare(Mirror).await?;

        let healthy = load_node(&self.node, 64, time).await?.rate_per_s;
        let stall = async {
            let began = Instant::now();
            while began.elapsed() < time {
                for (step, millis) in [(Signal::STOP, 300), (Signal::CONT, 20)] {
                    signal(&[self.processes[0].pid()], step);
                    tokio::time::sleep(Duration::from_millis(millis)).await;
                }
            }
        };

        let (stats, ()) = tokio::join!(load_node(&self.node, 64, time), stall);
        let ours = stats?.rate_per_s;
        let row = Row { ours, raw: Some(healthy), ratios: vec![ours / healthy], ..Row::default() };
        Ok(row.with_aim("writes/s", Aim::RatioAtLeast(0.8)))
    }
}

fn start_node(dir: &Path, peers: &[String], at: usize) -> Result<Process, Error> {
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.arg("group-node").arg(dir.join(at.to_string())).args([at.to_string(), peers.join(",")]);
    Process::start(command, &dir.join(format!("{at}.log")))
}

/// Runs a node until it is killed.
pub(crate) fn run_node(options: &NodeOptions) -> Result<Verdict, Error> {
    let NodeOptions { dir, at, peers, die_with } = options;
    if let Some(parent) = *die_with {
        crate::signals::die_with(parent)?;
    }

    let address = peers.get(*at).cloned().unwrap_or_default();
    let node = Node::<Accounts>::open_blocking(NodeConfig::new(dir, &address, peers))?;
    if let Ok(address) = address.parse() {
        announce(address)?;
    }
    Err(Error::from(build_runtime()?.block_on(node.failed()).to_string()))
}
