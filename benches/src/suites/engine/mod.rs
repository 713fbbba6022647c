//! `outrigger-bench engine`: an engine's own redo through a group of three.
//!
//! The primary runs in this process and each mirror in one of its own, so that the primary's
//! processor time can be told apart. All of them share one disk.

mod bulk;
#[path = "../../../../examples/sqlite/database.rs"]
mod database;
#[path = "../../../../examples/sqlite/frames.rs"]
mod frames;
mod mirrors;
#[path = "../../../../examples/sqlite/session.rs"]
mod session;
mod slow_syncs;
mod sqlite;

use std::thread;

use clap::{Args, ValueEnum, value_parser};
use outrigger_testkit::Error;

pub(crate) use self::mirrors::{MirrorOptions, run_mirror};
use super::InterruptFlag;
use super::row::ResultTable;
use crate::arguments::{Common, parse_seconds};
use crate::output::{Verdict, log_to_stderr};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Run only these cases
    #[arg(long)]
    only: Option<Cases>,
    /// Rounds per case, each with a group and what it is compared with
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of a round in seconds
    #[arg(long, value_name = "S", default_value_t = 2.0, value_parser = parse_seconds)]
    seconds: f64,
    #[command(flatten)]
    common: Common,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Cases {
    /// The SQLite example with syncs of 2 ms, next to SQLite alone
    Sqlite,
    /// Records of 64 KiB, next to bare replicas
    Bulk,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    log_to_stderr()?;
    let method = "the default, and threads for SQLite".to_owned();
    let mut table = ResultTable::new("engine", method, options.rounds, options.common.json);
    let measured = measure(options, &mut table);
    table.finish(measured)
}

fn measure(options: &Options, table: &mut ResultTable) -> Result<(), Error> {
    let interrupts = InterruptFlag::new()?;
    let is_wanted = |cases| options.only.is_none_or(|only| only == cases);

    if is_wanted(Cases::Sqlite) {
        // The syncs of a thread stay slow for good, so these cases get their own.
        thread::scope(|scope| scope.spawn(|| sqlite::measure(options, &interrupts, table)).join())
            .map_err(|_| "a thread of the benchmark panicked")??;
    }
    if is_wanted(Cases::Bulk) {
        bulk::measure(options, &interrupts, table)?;
    }
    Ok(())
}
