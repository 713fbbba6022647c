//! `outrigger-bench rows`: the key-value client and commands, through the coordinator's port.
//!
//! Writes are compared with valkey, whose primary and replica both sync before a write counts. A scan
//! is compared with a count, which reads the same rows and returns none.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_kv::{Client, ClientOptions};
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{Cluster, ClusterSpec, Error, Process, ensure, retry};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::row::{Aim, ResultTable, Row};
use super::tasks::{load, paired};
use super::{InterruptFlag, addresses, cluster};
use crate::arguments::Common;
use crate::output::Verdict;

const ROUND: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(60);
const SEGMENT_BYTES: u64 = 64 << 20;
const VALUE_BYTES: usize = 100;
/// The writers overwrite this many rows.
const KEYS: u64 = 20_000;
const VALKEY_PORT: u16 = 7461;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds per case
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Also compare writes with this `valkey-server`
    #[arg(long, value_name = "PROGRAM")]
    valkey: Option<PathBuf>,
    /// Rows of the scan
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    rows: u64,
    /// Contents on each of the scan's four hosts
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(1..=16))]
    segments_per_host: u8,
    #[command(flatten)]
    common: Common,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let mut table =
        ResultTable::new("rows", "the default".to_owned(), options.rounds, options.common.json);
    let measured = build_runtime()?.block_on(interrupts.run_until_interrupted(async {
        match &options.valkey {
            Some(program) => writes(options, program, &mut table).await?,
            None => table.add("put", Row::skipped("writes/s", "it needs --valkey"))?,
        }
        table.add("scan, beside count", scan(options).await?)
    }));
    table.finish(measured)
}

fn key(number: u64) -> String {
    format!("{:016x}", fastrand::Rng::with_seed(number).u64(..))
}

fn value() -> String {
    std::iter::repeat_with(fastrand::alphanumeric).take(VALUE_BYTES).collect()
}

/// Two contents with mirrors, beside one valkey with a replica.
async fn writes(options: &Options, program: &Path, table: &mut ResultTable) -> Result<(), Error> {
    let cluster = cluster::start(cluster::spec(&options.common.dir, 2, SEGMENT_BYTES)?).await?;
    let client = Client::new(ClientOptions::new(&cluster.coordinators))?;
    let valkey = Valkey::start(program, &cluster.spec.dir).await?;

    let put = move |number| {
        let client = client.clone();
        async move {
            client
                .put(key(number % KEYS), value())
                .await
                .map(drop)
                .map_err(|error| error.to_string())
        }
    };
    for (case, tasks) in [("put, 64 tasks", 64), ("put, 1,000 tasks", 1_000)] {
        let ours = async || Ok(load(tasks, ROUND, put.clone()).await?.rate_per_s);
        let row = paired(options.rounds, ours, async || valkey.rate(tasks).await).await?;
        let row = Row { raw_method: Some("valkey with fsync and WAIT".to_owned()), ..row };
        table.add(case, row.with_aim("writes/s", Aim::RatioAtLeast(1.0)))?;
    }
    Ok(())
}

async fn scan(options: &Options) -> Result<Row, Error> {
    let spec = cluster::spec(&options.common.dir, 4, SEGMENT_BYTES)?;
    let cluster =
        cluster::start(ClusterSpec { segments_per_host: options.segments_per_host, ..spec })
            .await?;

    let mut rows = "key,value\n".to_owned();
    for number in 0..options.rows {
        writeln!(rows, "{},{}", key(number), value())?;
    }
    let file = cluster.spec.dir.join("rows.csv");
    std::fs::write(&file, rows)?;
    seconds(&cluster, &["kv", "load", &file.to_string_lossy()])?;

    let ours = async || seconds(&cluster, &["kv", "scan"]);
    let row = paired(options.rounds, ours, async || seconds(&cluster, &["kv", "count"])).await?;
    Ok(row.with_aim("s", Aim::RatioAtMost(4.0)))
}

/// Times a command, whose output is discarded.
fn seconds(cluster: &Cluster, arguments: &[&str]) -> Result<f64, Error> {
    let began = Instant::now();
    let status = cluster.command(arguments).stdout(Stdio::null()).status()?;
    ensure(status.success(), &format!("{arguments:?} has ended with {status}"))?;
    Ok(began.elapsed().as_secs_f64())
}

struct Valkey {
    address: String,
    _servers: Vec<Process>,
}

impl Valkey {
    async fn start(program: &Path, dir: &Path) -> Result<Self, Error> {
        let addresses = addresses(VALKEY_PORT);
        let mut servers = Vec::new();
        for address in &addresses[..2] {
            let (host, port) = address.split_once(':').ok_or("an address has no port")?;
            let dir = dir.join(format!("valkey-{port}"));
            std::fs::create_dir(&dir)?;

            let mut command = Command::new(program);
            command.args(["--bind", host, "--port", port, "--protected-mode", "no", "--save", ""]);
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
            command.args(["--repl-diskless-sync-delay", "0", "--dir"]).arg(dir);
            if *address != addresses[0] {
                command.args(["--replicaof", host, &VALKEY_PORT.to_string()]);
            }
            servers.push(Process::spawn(command.stdout(Stdio::null()))?);
        }

        let valkey = Self { address: addresses[0].clone(), _servers: servers };
        let first_write = async || set(&mut valkey.connect().await?, 0).await;
        retry(MAX_WAIT, first_write).await?;
        Ok(valkey)
    }

    async fn connect(&self) -> Result<BufReader<TcpStream>, Error> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        Ok(BufReader::new(stream))
    }

    /// `WAIT` blocks its connection, so each task has one.
    async fn rate(&self, tasks: u64) -> Result<f64, Error> {
        let mut connections = Vec::new();
        for _ in 0..tasks {
            connections.push(Mutex::new(self.connect().await?));
        }

        let connections = Arc::new(connections);
        let write = move |number: u64| {
            let connections = Arc::clone(&connections);
            async move {
                let own = &connections[usize::try_from(number % tasks).unwrap_or_default()];
                set(&mut *own.lock().await, number).await.map_err(|error| error.to_string())
            }
        };
        Ok(load(tasks, ROUND, write).await?.rate_per_s)
    }
}

async fn set(connection: &mut BufReader<TcpStream>, number: u64) -> Result<(), Error> {
    let request = format!("SET {} {}\r\nWAIT 1 10000\r\n", key(number % KEYS), value());
    connection.write_all(request.as_bytes()).await?;

    let mut answers = String::new();
    for _ in 0..2 {
        connection.read_line(&mut answers).await?;
    }
    ensure(answers == "+OK\r\n:1\r\n", "valkey has not confirmed a write on its replica")
}
