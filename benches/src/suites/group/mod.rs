//! `outrigger-bench group`: writes through `Node`, next to bare records through `Replica`.
//!
//! For that comparison both are durable on two replicas, and everything runs in this process. The
//! faults hit a group with the defaults, two of whose three nodes are processes of their own. Options
//! add cases in which nodes are far away, or one has a slow disk.

mod interfaces;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_kv::internals::{ClientId, MemoryStore, Op, Write};
use outrigger_node::NodeRole::{self, Mirror, Primary};
use outrigger_node::internals::build_runtime;
use outrigger_node::{Node, NodeConfig, NodeStatus, StateMachine, WriteOptions};
use outrigger_replica::{LocalCluster, Replica};
use outrigger_testkit::{Error, Process, error_at, signal};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use self::interfaces::Suite;
use super::comparison::median;
use super::cpu_time::cpu_time_of;
use super::distance::relay;
use super::latency::LatencyStats;
use super::row::{Aim, ResultTable, Row};
use super::tasks::load;
use super::{InterruptFlag, ScratchDir, addresses};
use crate::arguments::{Common, parse_seconds};
use crate::output::{Verdict, announce};

/// Time of one round of each side.
const ROUND: Duration = Duration::from_millis(500);
/// Time limit of everything that the benchmark waits for.
const MAX_WAIT: Duration = Duration::from_secs(60);
const ACCOUNTS: u64 = 1_000;
const STUTTER_TIME: Duration = Duration::from_secs(10);
/// A node looks at its replica more often for a few seconds after a change.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Writes around a fault. A signal takes a moment to stop all threads.
const WRITES_PER_PAUSE: usize = 20;
/// A node behind a relay listens this many ports above its address.
const PRIVATE_PORT_OFFSET: u16 = 100;

/// A fault, and the names of the rows for its median and its longest pause.
type FaultRows = (Signal, [&'static str; 2]);

/// The faults of the primary, with the aims of both rows in milliseconds.
const PRIMARY_FAULTS: [(FaultRows, [f64; 2]); 2] = [
    ((Signal::KILL, ["killed primary, p50", "killed primary, longest"]), [50.0, 400.0]),
    ((Signal::STOP, ["silent primary, p50", "silent primary, longest"]), [1e3, 1e3]),
];
const MIRROR_FAULTS: [FaultRows; 2] = [
    (Signal::KILL, ["killed mirror, p50", "killed mirror, longest"]),
    (Signal::STOP, ["silent mirror, p50", "silent mirror, longest"]),
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds per case, and number of faults of each kind
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Instead of faults, measure each way into a node, and snapshots, beside their baselines
    #[arg(long)]
    suite: bool,
    /// Run only the cases of the suite whose names contain this text
    #[arg(long, value_name = "TEXT", requires = "suite")]
    only: Option<String>,
    /// Keys of the state whose snapshots the suite measures; each takes about 1.5 KB of memory
    #[arg(long, value_name = "N", default_value_t = 1_000_000, requires = "suite")]
    keys: u64,
    /// Seconds of full load in which no failover may happen
    #[arg(long, value_name = "S", default_value_t = 600.0, value_parser = parse_seconds)]
    calm_seconds: f64,
    /// Also measure writes with the third node this far away, and failovers with all nodes that far
    /// apart
    #[arg(long, value_name = "MS", value_parser = value_parser!(u64).range(1..=400))]
    round_trip: Option<u64>,
    /// Also measure writes with the data of the third node in this directory, on a slow device
    #[arg(long, value_name = "DIR")]
    slow_dir: Option<PathBuf>,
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
    /// Listen here, because a relay has the address of the node
    #[arg(long)]
    listen: String,
    /// Kill this process when its parent, which has this process id, exits
    #[arg(long, value_name = "PID")]
    die_with: Option<u32>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    from: u64,
    to: u64,
    amount: u64,
}

impl StateMachine for Accounts {
    type Command = Transfer;
    type Reply = u64;

    fn apply(&mut self, Transfer { from, to, amount }: Transfer) -> u64 {
        let balance = self.balances.entry(from).or_insert(u64::MAX / 2);
        *balance = balance.wrapping_sub(amount);
        let balance = self.balances.entry(to).or_insert(u64::MAX / 2);
        *balance = balance.wrapping_add(amount);
        *balance
    }
}

fn transfer(number: u64) -> Transfer {
    Transfer { from: number % ACCOUNTS, to: (number * 7) % ACCOUNTS, amount: 1 }
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.common.dir)?;
    let runtime = build_runtime()?;
    let mut table =
        ResultTable::new("group", "Replica".to_owned(), options.rounds, options.common.json);
    let measured = runtime.block_on(interrupts.run_until_interrupted(async {
        if options.suite {
            let dir = scratch.path().join("suite");
            let suite = Suite { dir: &dir, rounds: options.rounds, keys: options.keys };
            return suite.run(options.only.as_deref().unwrap_or_default(), &mut table).await;
        }

        let mut add = |case, row| table.add(case, row);
        let nodes = open_group(&scratch.path().join("group")).await?;
        let pair = open_pair(&scratch.path().join("pair"), &Default::default())?;
        add("one writer, p50", compare(&nodes[0], &pair[0], 1, options.rounds).await?)?;
        add("64 writers", compare(&nodes[0], &pair[0], 64, options.rounds).await?)?;
        add("256 writers", compare(&nodes[0], &pair[0], 256, options.rounds).await?)?;

        for node in nodes {
            node.shutdown().await?;
        }

        drop(pair);
        let rounds = options.rounds;
        if let Some(slow_dir) = &options.slow_dir {
            let slow_scratch = ScratchDir::new(slow_dir)?;
            let third = ThirdNode { dir: slow_scratch.path(), round_trip: Duration::ZERO };
            let row = with_third_node(&scratch.path().join("slow"), third, 7411, rounds).await?;
            add("third node on a slow disk, p50", row)?;
        }

        if let Some(round_trip) = options.round_trip.map(Duration::from_millis) {
            let dir = scratch.path().join("far");
            let third = ThirdNode { dir: &dir, round_trip };
            add("third node far away, p50", with_third_node(&dir, third, 7421, rounds).await?)?;

            let places = Place::three(7431, [round_trip; 3])?;
            let mut group = ProcessGroup::bootstrap(scratch.path().join("apart"), places).await?;
            let [p50, longest] = group.pauses(Primary, Some(Signal::STOP), rounds).await?;
            for (case, ours) in
                [("far primary silent, p50", p50), ("far primary silent, longest", longest)]
            {
                add(case, Row { ours, ..Row::default() }.with_aim("ms", Aim::Informational))?;
            }
            group.node.shutdown().await?;
        }

        let places = Place::three(7401, [Duration::ZERO; 3])?;
        let mut group = ProcessGroup::bootstrap(scratch.path().join("processes"), places).await?;
        let time = Duration::from_secs_f64(options.calm_seconds);
        let percents = group.idle_percents(time).await?;
        for (case, ours) in ["idle primary", "idle mirror"].into_iter().zip(percents) {
            add(case, Row { ours, ..Row::default() }.with_aim("% of a core", Aim::AtMost(0.3)))?;
        }

        for ((fault, cases), aims) in PRIMARY_FAULTS {
            let pauses = group.pauses(Primary, Some(fault), rounds).await?;
            for ((case, aim), ours) in cases.into_iter().zip(aims).zip(pauses) {
                add(case, Row { ours, ..Row::default() }.with_aim("ms", Aim::AtMost(aim)))?;
            }
        }

        // No commit waits for one mirror of two, so its loss is compared with no fault at all.
        let undisturbed = group.pauses(Mirror, None, rounds).await?;
        for (fault, cases) in MIRROR_FAULTS {
            let pauses = group.pauses(Mirror, Some(fault), rounds).await?;
            for ((case, usual), ours) in cases.into_iter().zip(undisturbed).zip(pauses) {
                let row =
                    Row { ours, raw: Some(usual), ratios: vec![ours / usual], ..Row::default() };
                add(case, row.with_aim("ms", Aim::RatioAtMost(1.0)))?;
            }
        }

        add("stuttering mirror", group.stutter(time.min(STUTTER_TIME)).await?)?;
        group.prepare(Mirror).await?;
        add("full load without a fault", calm(&group.node, time).await?)?;
        Ok(group.node.shutdown().await?)
    }));
    table.finish(measured)
}

async fn open_group(dir: &Path) -> Result<Vec<Node<Accounts>>, Error> {
    let peers = addresses(7401);
    let mut nodes = Vec::new();
    for peer in &peers {
        let config = NodeConfig::new(dir.join(peer), peer, &peers).with_replicas(2).with_init(true);
        nodes.push(Node::<Accounts>::open(config).await?);
    }

    wait_for(&nodes[0], |status| status.in_sync == Some(2)).await?;
    Ok(nodes)
}

/// Where the others reach a node, and where it listens.
struct Place {
    address: String,
    listen: String,
}

impl Place {
    /// Returns the places of three nodes, each at this distance from the others.
    fn three(first_port: u16, round_trips: [Duration; 3]) -> Result<Vec<Self>, Error> {
        let private = addresses(first_port + PRIVATE_PORT_OFFSET);
        let mut places = Vec::new();
        for ((address, private), round_trip) in
            addresses(first_port).into_iter().zip(private).zip(round_trips)
        {
            if round_trip.is_zero() {
                places.push(Self { listen: address.clone(), address });
            } else {
                relay(&address, private.clone(), round_trip)?;
                places.push(Self { address, listen: private });
            }
        }
        Ok(places)
    }

    fn peers(places: &[Self]) -> Vec<String> {
        places.iter().map(|place| place.address.clone()).collect()
    }

    fn config(&self, dir: PathBuf, places: &[Self]) -> NodeConfig {
        NodeConfig::new(dir, &self.address, Self::peers(places)).with_listen(&self.listen)
    }
}

/// What sets the third node of a group apart.
#[derive(Clone, Copy)]
struct ThirdNode<'a> {
    dir: &'a Path,
    round_trip: Duration,
}

/// Opens a group with the defaults in this process. Its first node is the primary.
async fn open_three(
    dir: &Path,
    third: ThirdNode<'_>,
    first_port: u16,
) -> Result<Vec<Node<Accounts>>, Error> {
    let places = Place::three(first_port, [Duration::ZERO, Duration::ZERO, third.round_trip])?;
    let mut nodes = Vec::new();
    for (place, dir) in places.iter().zip([dir, dir, third.dir]) {
        let config = place.config(dir.join(&place.address), &places).with_init(true);
        nodes.push(Node::<Accounts>::open(config).await?);
    }

    wait_for(&nodes[0], |status| status.role == Primary && status.in_sync == Some(3)).await?;
    Ok(nodes)
}

/// Compares the latency of one writer with that in a group whose third node is like the others.
async fn with_third_node(
    dir: &Path,
    third: ThirdNode<'_>,
    first_port: u16,
    rounds: u32,
) -> Result<Row, Error> {
    let even = open_three(dir, ThirdNode { dir, round_trip: Duration::ZERO }, first_port).await?;
    let uneven = open_three(dir, third, first_port + 3).await?;
    let epoch = uneven[0].status().borrow().epoch;

    let mut ours = Vec::new();
    let mut usual = Vec::new();
    for _ in 0..rounds {
        ours.push(load_node(&uneven[0], 1, ROUND).await?.p50_us);
        usual.push(load_node(&even[0], 1, ROUND).await?.p50_us);
    }

    let has_failed_over = uneven[0].status().borrow().epoch != epoch;
    for node in even.into_iter().chain(uneven) {
        node.shutdown().await?;
    }

    let ratios = ours.iter().zip(&usual).map(|(ours, usual)| ours / usual).collect();
    let note = has_failed_over.then(|| "the group has failed over".to_owned());
    let row = Row { ours: median(ours), raw: Some(median(usual)), ratios, note, ..Row::default() };
    Ok(row.with_aim("us", Aim::RatioAtMost(1.1)))
}

async fn wait_for<S: StateMachine>(
    node: &Node<S>,
    is_reached: impl FnMut(&NodeStatus) -> bool,
) -> Result<NodeStatus, Error> {
    let mut status = node.status();
    let waited = tokio::time::timeout(MAX_WAIT, status.wait_for(is_reached)).await;
    match waited {
        Ok(Ok(status)) => Ok(status.clone()),
        _ => Err(Error::from("the group was not ready in time")),
    }
}

fn open_pair(dir: &Path, stores: &[Arc<MemoryStore>; 2]) -> Result<[Replica; 2], Error> {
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

async fn load_replica(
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
    places: Vec<Place>,
    processes: [Process; 2],
    node: Node<Accounts>,
    sequence: u64,
}

impl ProcessGroup {
    async fn bootstrap(dir: PathBuf, places: Vec<Place>) -> Result<Self, Error> {
        std::fs::create_dir_all(&dir).map_err(|cause| error_at(&dir, cause))?;
        let processes = [start_node(&dir, &places, 0)?, start_node(&dir, &places, 1)?];
        let config = places[2].config(dir.join("2"), &places).with_init(true);
        Ok(Self { node: Node::open(config).await?, dir, places, processes, sequence: 0 })
    }

    async fn write(&mut self) -> Result<u64, Error> {
        self.sequence += 1;
        let once = WriteOptions::new().once(1, self.sequence);
        Ok(self.node.write_with(transfer(0), once).await?.reply)
    }

    /// Gives the first node this role, and returns when all nodes have been in sync for a while.
    async fn prepare(&mut self, role: NodeRole) -> Result<(), Error> {
        let primary = self.places[if role == Primary { 0 } else { 2 }].address.clone();
        let began = Instant::now();
        while began.elapsed() < MAX_WAIT {
            let status = wait_for(&self.node, |status| status.readiness.is_ready()).await?;
            if status.primary.as_ref() != Some(&primary) {
                // A switchover that fails is repeated by this loop.
                self.node.switch_over(&primary).await.ok();
            }

            tokio::time::sleep(ROUND / 2).await;
            self.write().await?;
            let status = self.node.status().borrow().clone();
            let members = self.node.members().await;
            let are_in_sync = members.iter().all(|member| member.is_in_sync == Some(true));
            if are_in_sync && status.primary.as_ref() == Some(&primary) {
                return Ok(());
            }
        }

        Err(Error::from("the roles of the group did not change in time"))
    }

    /// Returns the processor time of an idle primary and of an idle mirror, in percent of a core.
    /// Each step takes at most `limit`.
    async fn idle_percents(&mut self, limit: Duration) -> Result<[f64; 2], Error> {
        self.prepare(Primary).await?;
        tokio::time::sleep(SETTLE_TIME.min(limit)).await;

        let used = || -> Result<[Duration; 2], Error> {
            let [primary, mirror] = &self.processes;
            Ok([cpu_time_of(primary.pid())?, cpu_time_of(mirror.pid())?])
        };
        let before = used()?;
        let began = Instant::now();
        tokio::time::sleep(IDLE_TIME.min(limit)).await;

        let after = used()?;
        let share =
            |at: usize| after[at].saturating_sub(before[at]).div_duration_f64(began.elapsed());
        Ok([0, 1].map(|at| share(at) * 100.0))
    }

    /// Returns the median and the longest of this many pauses, in milliseconds.
    async fn pauses(
        &mut self,
        victim: NodeRole,
        fault: Option<Signal>,
        rounds: u32,
    ) -> Result<[f64; 2], Error> {
        let mut pauses = Vec::new();
        for _ in 0..rounds {
            pauses.push(self.pause_millis(victim, fault).await?);
        }
        Ok([median(pauses.clone()), pauses.into_iter().fold(0.0, f64::max)])
    }

    /// Returns the longest time between two answered writes around a fault.
    async fn pause_millis(
        &mut self,
        victim: NodeRole,
        fault: Option<Signal>,
    ) -> Result<f64, Error> {
        self.prepare(victim).await?;
        let mut last = Instant::now();
        let mut longest = Duration::ZERO;
        if let Some(fault) = fault {
            signal(&[self.processes[0].pid()], fault);
        }

        for _ in 0..WRITES_PER_PAUSE {
            self.write().await?;
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }

        self.processes[0].kill();
        self.processes[0] = start_node(&self.dir, &self.places, 0)?;

        // It becomes the primary only when it has caught up, so it is whole for the next round.
        self.prepare(Primary).await?;
        Ok(longest.as_secs_f64() * 1_000.0)
    }

    /// Compares the rate while a mirror stalls for 300 ms of every 320 with the rate before.
    async fn stutter(&mut self, time: Duration) -> Result<Row, Error> {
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

fn start_node(dir: &Path, places: &[Place], at: usize) -> Result<Process, Error> {
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.arg("group-node").arg(dir.join(at.to_string()));
    command.args([at.to_string(), Place::peers(places).join(",")]);
    command.args(["--listen", &places[at].listen]);
    Process::start(command, &dir.join(format!("{at}.log")))
}

/// Runs a node until it is killed.
pub(crate) fn run_node(options: &NodeOptions) -> Result<Verdict, Error> {
    let NodeOptions { dir, at, peers, listen, die_with } = options;
    if let Some(parent) = *die_with {
        crate::signals::die_with(parent)?;
    }

    let address = peers.get(*at).cloned().unwrap_or_default();
    let config = NodeConfig::new(dir, &address, peers).with_listen(listen);
    let node = Node::<Accounts>::open_blocking(config)?;
    if let Ok(address) = listen.parse() {
        announce(address)?;
    }
    Err(Error::from(build_runtime()?.block_on(node.failed()).to_string()))
}
