//! Compares Outrigger's log with other durable logs and stores for Rust in one run.
//!
//! The engines take turns, each with its own files, so that other load on the machine affects all
//! of them. A record counts once it is durable. Files that an engine can overwrite were written
//! before. `outrigger-bench append --suite` compares with the bare device.

mod cases;
#[cfg(feature = "all-engines")]
mod commitlog;
mod engine;
#[cfg(feature = "all-engines")]
mod okay;
mod ours;
mod raft;
#[cfg(feature = "all-engines")]
mod trees;
mod turns;

use std::path::PathBuf;
use std::process::ExitCode;

use cases::CASES;
use clap::Parser;
use engine::{AnyError, ENGINES, Kind};
use turns::{Table, measure};

/// Measures durable appends, bulk writes and scans of several engines in turns.
#[derive(Parser)]
struct Args {
    /// The directory of the temporary files; its device is measured. Default: the system's
    /// temporary directory
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Run only cases whose name contains this text
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Compare only with these engines
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    engines: Vec<String>,
    /// The number of turns of each engine
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(args: &Args) -> Result<(), AnyError> {
    let wanted =
        |kind: &&Kind| args.engines.is_empty() || args.engines.iter().any(|name| name == kind.name);
    let peers: Vec<&Kind> = ENGINES.iter().filter(wanted).collect();
    if let Some(name) =
        args.engines.iter().find(|name| ENGINES.iter().all(|kind| kind.name != **name))
    {
        let names: Vec<_> = ENGINES.iter().map(|kind| kind.name).collect();
        return Err(format!(
            "--engines: unknown engine {name}; the engines are {}",
            names.join(", ")
        )
        .into());
    }

    let directory = tempfile::Builder::new()
        .prefix("outrigger-compare-")
        .tempdir_in(args.dir.clone().unwrap_or_else(std::env::temp_dir))?;

    let mut table = Table::new(args.rounds);
    for case in &CASES {
        if args.only.as_ref().is_some_and(|only| !case.name.contains(only)) {
            continue;
        }
        let results = measure(case, &peers, args.rounds, directory.path())?;
        if args.json {
            eprintln!("{}", case.name);
        } else {
            results.print();
        }
        table.add(results);
    }
    table.finish(args.json)
}
