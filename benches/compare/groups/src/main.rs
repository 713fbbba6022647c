//! Compares replicated writes of three nodes: Outrigger, hiqlite and openraft.
//!
//! Each node is a process, and the writers run in the leader's. The nodes talk over TCP on loopback.
//! A write counts once it is durable on two nodes and applied.

mod accounts;
mod engine;
mod load;
mod ours;
mod ours_sqlite;
mod raft;
mod server;
#[cfg(feature = "hiqlite")]
mod sqlite;
mod table;
mod turns;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::Parser;
use engine::{AnyError, ENGINES, Kind, Place};
use load::Work;
use serde_json::json;

/// Measures replicated transfers between accounts of several engines in turns.
#[derive(Parser)]
struct Args {
    /// The directory of the temporary files; its device is measured. Default: the system's
    /// temporary directory
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The number of concurrent writers in each case
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,16,128,1024")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    writers: Vec<u64>,
    /// What the clients do
    #[arg(long, value_enum, default_value_t = Work::Transfers)]
    work: Work,
    /// Compare only these engines
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    engines: Vec<String>,
    /// The number of turns of each engine
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// The measured seconds of each turn
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    seconds: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Run one turn of this engine in this process. The program starts itself with this.
    #[arg(long, hide = true, requires = "dir")]
    turn: Option<String>,
    /// In that turn, be the follower with this number, at the address in `--hosts`
    #[arg(long, hide = true, requires_all = ["turn", "hosts"])]
    follower: Option<usize>,
    /// Be the node on this host of a group of processes, for `benches/figures`
    #[arg(long, hide = true, requires = "dir")]
    serve: Option<String>,
    /// The hosts of that group
    #[arg(long, hide = true, value_delimiter = ',')]
    hosts: Vec<String>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let done = match (&args.turn, &args.serve, &args.dir) {
        (Some(engine), _, Some(dir)) => turn(&args, engine, dir),
        (_, Some(host), Some(dir)) => server::run(dir, host, &args.hosts),
        _ => run(&args),
    };

    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(args: &Args) -> Result<(), AnyError> {
    let engines = if args.engines.is_empty() {
        let has_sql = |kind: &&Kind| kind.name.ends_with("sqlite") || kind.name.contains("hiqlite");
        ENGINES.iter().filter(|kind| args.work == Work::Transfers || has_sql(kind)).collect()
    } else {
        args.engines.iter().map(|name| find(name)).collect::<Result<Vec<_>, _>>()?
    };

    let dir = tempfile::Builder::new()
        .prefix("outrigger-groups-")
        .tempdir_in(args.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    let load_before = load_average();

    let mut cases = Vec::new();
    for &writers in &args.writers {
        let results =
            turns::measure(args.work, writers, &engines, args.rounds, args.seconds, dir.path())?;
        if !args.json {
            results.print();
        }
        cases.push(results);
    }

    let rounds = args.rounds;
    let load_after = load_average();
    if args.json {
        let all = json!({
            "bench": "compare-groups", "rounds": rounds, "seconds": args.seconds,
            "load_average_before": load_before, "load_average_after": load_after, "cases": cases,
        });
        println!("{all}");
    } else {
        println!("medians of {rounds} turns; load {load_before} before, {load_after} after");
    }
    Ok(())
}

/// Runs one turn, and prints its figures for the process that takes the turns.
fn turn(args: &Args, engine: &str, dir: &Path) -> Result<(), AnyError> {
    let kind = find(engine)?;
    let writers = *args.writers.first().ok_or("a turn needs --writers")?;
    let time = Duration::from_secs(args.seconds.into());
    let mut runtime = if kind.is_single_threaded {
        tokio::runtime::Builder::new_current_thread()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };

    let runtime = runtime.enable_all().build()?;
    let number = args.follower.unwrap_or(0);
    let host = args.hosts.first().cloned().unwrap_or_else(engine::host);
    let place = Place { dir: dir.join(number.to_string()), host: host.clone(), number };
    std::fs::create_dir(&place.dir)?;

    if !place.is_leader() {
        // The input closes when the leader exits, however it does.
        std::thread::spawn(|| {
            std::io::stdin().read_line(&mut String::new()).ok();
            std::process::exit(0)
        });
        return runtime.block_on(async {
            let _node = (kind.start)(place).await?;
            std::future::pending().await
        });
    }

    let followers = (1..Place::NODES).map(|number| spawn_follower(kind, dir, &host, number));
    let followers = followers.collect::<Result<Vec<_>, _>>()?;
    let group = runtime.block_on((kind.start)(place))?;
    let figures = runtime.block_on(load::turn(group.into(), args.work, writers, time))?;
    println!("{}", serde_json::to_string(&figures)?);

    // The files are removed next, so an orderly shutdown would only take time.
    for mut follower in followers {
        follower.kill()?;
        follower.wait()?;
    }
    std::process::exit(0)
}

fn spawn_follower(kind: &Kind, dir: &Path, host: &str, number: usize) -> std::io::Result<Child> {
    Command::new(std::env::current_exe()?)
        .args(["--turn", kind.name, "--hosts", host, "--follower", &number.to_string(), "--dir"])
        .arg(dir)
        .stdin(Stdio::piped())
        .spawn()
}

fn find(name: &str) -> Result<&'static Kind, AnyError> {
    let names: Vec<_> = ENGINES.iter().map(|kind| kind.name).collect();
    let found = ENGINES.iter().find(|kind| kind.name == name);
    found.ok_or_else(|| {
        format!("unknown engine {name}; the engines are {}", names.join(", ")).into()
    })
}

fn load_average() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().trim().to_owned()
}
