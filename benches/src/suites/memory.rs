//! `outrigger-bench memory`: the peak memory and the longest pause of a node with a large state,
//! while a third node joins, and while it takes snapshots after that.
//!
//! Each kind of map gets a new process, because an allocator keeps memory that was freed. Memory is
//! counted from that of the node with an empty state. Rows are overwritten at random all the time,
//! so that a persistent map cannot share everything with its clone.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum, value_parser};
use outrigger_node::internals::build_runtime;
use outrigger_node::{MemberKind, Node, NodeConfig, StateMachine};
use outrigger_testkit::{Error, Process, ensure};
use rpds::RedBlackTreeMapSync;
use rustix::process::{Pid, getpid};
use serde::{Deserialize, Serialize};

use super::latency::as_f64;
use super::row::{Aim, ResultTable, Row};
use super::{InterruptFlag, ScratchDir, addresses};
use crate::arguments::Common;
use crate::output::{Verdict, announce, print_json};

const ROWS_PER_FILL: u64 = 5_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(1);
/// Enough log to fill the node's buffers, and to have its first segments recycled, so that a new
/// node needs the snapshot.
const WARM_UP_MIB: usize = 40;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Size of the state in memory; the nodes together need up to seven times as much
    #[arg(long, value_name = "MIB", default_value_t = 1_024)]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    state_mib: u32,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    map: Map,
    dir: PathBuf,
    /// The nodes of the group; a mirror is the last of them
    #[arg(value_delimiter = ',')]
    peers: Vec<String>,
    /// Be the first node, and measure a state of this size
    #[arg(long)]
    state_mib: Option<u32>,
    /// Kill this process when its parent, which has this process id, exits
    #[arg(long, value_name = "PID")]
    die_with: u32,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Map {
    Plain,
    Persistent,
}

impl Map {
    const fn cases(self) -> [[&'static str; 2]; 2] {
        match self {
            Self::Plain => [
                ["BTreeMap, snapshots: peak", "BTreeMap, snapshots: longest pause"],
                ["BTreeMap, a node joins: peak", "BTreeMap, a node joins: longest pause"],
            ],
            Self::Persistent => [
                ["persistent, snapshots: peak", "persistent, snapshots: longest pause"],
                ["persistent, a node joins: peak", "persistent, a node joins: longest pause"],
            ],
        }
    }

    fn node_command(self, dir: &Path, peers: &[String]) -> Result<std::process::Command, Error> {
        let name = self.to_possible_value().ok_or("the map has no name")?;
        let mut command = std::process::Command::new(std::env::current_exe()?);
        command.args(["memory-node", name.get_name()]).arg(dir).arg(peers.join(","));
        Ok(command)
    }
}

/// What the first node reports of one case.
#[derive(Serialize, Deserialize)]
struct Measured {
    state_mib: f64,
    /// The peak of each node.
    peaks_mib: Vec<f64>,
    longest_pause: Duration,
    time: Duration,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let mut table = ResultTable::new("memory", "Node".to_owned(), 1, options.common.json);
    let measured = build_runtime()?.block_on(interrupts.run_until_interrupted(async {
        for (map, first_port, peak_aim, pause_aim) in [
            (Map::Plain, 7441, 2.2, Aim::Informational),
            (Map::Persistent, 7451, 1.5, Aim::AtMost(100.0)),
        ] {
            let cases = measure_in_child(options, map, &addresses(first_port)).await?;
            for ([peak_name, pause_name], case) in map.cases().into_iter().zip(cases) {
                let peak_mib = case.peaks_mib.iter().copied().fold(0.0, f64::max);
                let peak = Row {
                    ours: peak_mib,
                    raw: Some(case.state_mib),
                    ratios: vec![peak_mib / case.state_mib],
                    note: Some(format!(
                        "by node: {:.0?}; it took {:.1?}",
                        case.peaks_mib, case.time
                    )),
                    ..Row::default()
                };
                table.add(peak_name, peak.with_aim("MiB", Aim::RatioAtMost(peak_aim)))?;

                let pause = Row { ours: case.longest_pause.as_secs_f64() * 1e3, ..Row::default() };
                table.add(pause_name, pause.with_aim("ms", pause_aim))?;
            }
        }
        Ok(())
    }));
    table.finish(measured)
}

async fn measure_in_child(
    options: &Options,
    map: Map,
    peers: &[String],
) -> Result<[Measured; 2], Error> {
    let scratch = ScratchDir::new(&options.common.dir)?;
    let mut command = map.node_command(scratch.path(), peers)?;
    command.arg(format!("--state-mib={}", options.state_mib));
    command.arg(format!("--die-with={}", std::process::id()));

    let mut child = Process::spawn(command.stdout(Stdio::piped()))?;
    ensure(child.exited().await?.success(), "the node that was measured has failed")?;
    Ok(serde_json::from_str(&child.finish().out)?)
}

pub(crate) fn run_node(options: &NodeOptions) -> Result<Verdict, Error> {
    crate::signals::die_with(options.die_with)?;
    let runtime = build_runtime()?;
    match options.map {
        Map::Plain => runtime.block_on(serve::<PlainRows>(options))?,
        Map::Persistent => runtime.block_on(serve::<PersistentRows>(options))?,
    }
    Ok(Verdict::Good)
}

async fn serve<S: StateMachine<Command = Overwrite>>(options: &NodeOptions) -> Result<(), Error> {
    let NodeOptions { map, dir, peers, .. } = options;
    let [first, .., last] = &peers[..] else { return Err("expected several peers".into()) };
    let Some(state_mib) = options.state_mib else {
        let node = Node::<S>::open(NodeConfig::new(dir.join(last), last, peers)).await?;
        announce(last.parse()?)?;
        return Err(node.failed().await.to_string().into());
    };

    let mut config = NodeConfig::new(dir.join("first"), first, [first]).with_init(true);
    config.settings.retain_bytes = 0;
    config.write_timeout = Duration::from_secs(600);
    let node = Node::<S>::open(config).await?;
    let _second = Process::start(map.node_command(dir, &peers[..2])?, &dir.join("second.log"))?;
    node.add_node(&peers[1], MemberKind::Replica).await?;
    node.status().wait_for(|status| status.in_sync == Some(2)).await?;

    for _ in 0..WARM_UP_MIB * 16 {
        node.write(Overwrite { rows: 0..0, padding: "p".repeat(64 << 10) }).await?;
    }
    node.take_snapshot().await?;

    let empty_mib = memory_mib(getpid(), "VmRSS:")?;
    let grown_mib = |field| memory_mib(getpid(), field).map(|mib| mib - empty_mib);
    let mut rows = 0;
    while rows == 0 || grown_mib("VmRSS:")? < f64::from(state_mib) {
        node.write(Overwrite::of(rows..rows + ROWS_PER_FILL)).await?;
        rows += ROWS_PER_FILL;
    }
    let state_mib = grown_mib("VmRSS:")?;

    node.take_snapshot().await?;

    let joining = Process::start(map.node_command(dir, peers)?, &dir.join("third.log"))?;
    let joining_empty_mib = memory_mib(joining.pid(), "VmRSS:")?;
    reset_peak()?;
    let (longest_pause, time) = under_writes(&node, rows, async {
        node.add_node(last, MemberKind::Replica).await?;
        node.status().wait_for(|status| status.in_sync == Some(3)).await?;
        Ok(())
    })
    .await?;

    let joining_mib = memory_mib(joining.pid(), "VmHWM:")? - joining_empty_mib;
    let peaks_mib = vec![grown_mib("VmHWM:")?, joining_mib];
    let join = Measured { state_mib, peaks_mib, longest_pause, time };

    // The second snapshot shows whether the memory of the first one is used again.
    reset_peak()?;
    let (longest_pause, time) = under_writes(&node, rows, async {
        node.take_snapshot().await?;
        node.take_snapshot().await?;
        Ok(())
    })
    .await?;
    let snapshots =
        Measured { state_mib, peaks_mib: vec![grown_mib("VmHWM:")?], longest_pause, time };

    Ok(print_json(&[snapshots, join])?)
}

/// Sets the peak memory of this process back to its present size.
fn reset_peak() -> std::io::Result<()> {
    std::fs::write("/proc/self/clear_refs", "5")
}

/// Overwrites rows during `work`. Returns the longest time between two writes, and the whole time.
async fn under_writes<S: StateMachine<Command = Overwrite>>(
    node: &Node<S>,
    rows: u64,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(Duration, Duration), Error> {
    let began = Instant::now();
    let is_done = Cell::new(false);
    let work = async { work.await.map(|()| is_done.set(true)) };

    let writes = async {
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            let previous = Instant::now();
            let row = fastrand::u64(..rows);
            node.write(Overwrite::of(row..row + 1)).await?;
            tokio::time::sleep_until((previous + WRITE_INTERVAL).into()).await;
            longest = longest.max(previous.elapsed());
        }
        Ok(longest)
    };

    let (longest, ()) = tokio::try_join!(writes, work)?;
    Ok((longest, began.elapsed()))
}

fn memory_mib(process: Pid, field: &str) -> Result<f64, Error> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.as_raw_pid()))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
    Ok(as_f64(kib.ok_or("the process has exited")?.trim().parse()?) / 1024.0)
}

/// Sets rows to values of 200 bytes.
#[derive(Serialize, Deserialize)]
struct Overwrite {
    rows: Range<u64>,
    padding: String,
}

impl Overwrite {
    const fn of(rows: Range<u64>) -> Self {
        Self { rows, padding: String::new() }
    }

    fn entries(self) -> impl Iterator<Item = (u64, String)> {
        self.rows.map(|row| (row, format!("{row:020}").repeat(10)))
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct PlainRows(BTreeMap<u64, String>);

impl StateMachine for PlainRows {
    type Command = Overwrite;
    type Reply = ();

    fn apply(&mut self, command: Overwrite) {
        self.0.extend(command.entries());
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct PersistentRows(
    #[serde(with = "outrigger_node::large_map")] RedBlackTreeMapSync<u64, String>,
);

impl StateMachine for PersistentRows {
    type Command = Overwrite;
    type Reply = ();

    fn apply(&mut self, command: Overwrite) {
        for (row, value) in command.entries() {
            self.0.insert_mut(row, value);
        }
    }
}
