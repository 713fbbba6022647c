//! `outrigger-bench append --suite`: measures the log case by case, compared with the raw device in
//! the same run.
//!
//! Our rounds alternate with those of the baseline in one process. The baseline is the best raw
//! method, with as many bytes in flight as our log has. The log recycles its segments unless a case
//! says that it is new, and at most 2 GiB of them are kept.

mod bulk;
mod callers;
mod fixture;
mod half_load;
mod in_flight;
mod reopen;
mod scan;
mod seek;
mod segments;
mod size;

use clap::{Args, value_parser};
use fixture::Fixture;
use outrigger_testkit::Error;

use crate::arguments::Common;
use crate::output::{Verdict, print_error};
use crate::suites::row::{ResultTable, Row};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Run all cases, which is the default
    #[arg(long)]
    suite: bool,
    /// Run only the cases whose names contain this text
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Rounds per case, each with the log and the raw device
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    common: Common,
}

/// Row of the table.
struct Case {
    name: &'static str,
    measure: fn(&Fixture) -> Result<Row, Error>,
}

const CASES: [Case; 19] = [
    Case { name: "1 caller, 128 B, p50", measure: callers::append_then_wait },
    Case { name: "1 caller, append_durable, 128 B, p50", measure: callers::append_durable },
    Case { name: "8 threads, 128 B", measure: callers::threads_8 },
    Case { name: "64 threads, 128 B", measure: callers::threads_64 },
    Case { name: "256 threads, 128 B", measure: callers::threads_256 },
    Case { name: "64 threads, 16 KiB", measure: callers::threads_64_large },
    Case { name: "256 in flight, 128 B", measure: in_flight::small },
    Case { name: "256 in flight, 1 KiB", measure: in_flight::large },
    Case { name: "half load, 128 B, p99", measure: half_load::p99 },
    Case { name: "bulk, 1 KiB", measure: bulk::rate },
    Case { name: "bulk, 1 KiB, new log", measure: bulk::rate_of_new_log },
    Case { name: "bulk, 1 KiB, processor time", measure: bulk::cpu_cycles },
    Case { name: "scan, 1 KiB, in the page cache", measure: scan::cached },
    Case { name: "scan, 1 KiB, cold", measure: scan::uncached },
    Case { name: "random record, 1 KiB, cold", measure: seek::random_record },
    Case { name: "truncating a record, 1 GiB", measure: seek::truncation },
    Case { name: "overhead, 128 B", measure: size::overhead },
    Case { name: "reopening after a crash, 1 GiB", measure: reopen::after_a_crash },
    Case { name: "20 segments crossed, p99.9", measure: segments::crossings },
];

/// Runs the suite and prints the results.
///
/// # Errors
/// If no case has such a name, or the disk fails.
pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let wanted = |case: &&Case| options.only.as_ref().is_none_or(|only| case.name.contains(only));
    let cases: Vec<_> = CASES.iter().filter(wanted).collect();
    if cases.is_empty() {
        let names: Vec<_> = CASES.iter().map(|case| case.name).collect();
        return Err(format!("--only: no case contains this text; the cases are: {names:?}").into());
    }

    let fixture = Fixture::new(&options.common.dir, options.rounds)?;
    let mut table =
        ResultTable::new("append_suite", fixture.method(), options.rounds, options.common.json);
    let measured = cases.iter().try_for_each(|case| {
        if options.common.json {
            print_error(format_args!("{}", case.name));
        }
        fixture.wait_for_next_segment()?;
        table.add(case.name, (case.measure)(&fixture)?)
    });
    let result = measured.and_then(|()| fixture.close());
    table.finish(result)
}
