//! `outrigger-bench append --suite`: measures the log case by case, compared with the raw device in
//! the same run.
//!
//! Our rounds alternate with those of the baseline in one process. The baseline is the best raw
//! method, with as many bytes in flight as our log has. Segments were written before, and at most 2
//! GiB of them are kept.

mod bulk;
mod callers;
mod fixture;
mod half_load;
mod in_flight;
mod reopen;
mod scan;
mod segments;
mod size;

use std::path::PathBuf;

use fixture::Fixture;
use outrigger_server::output::print_error;
use outrigger_server::{Error, Verdict};

use crate::suites::row::{ResultTable, Row};

#[derive(Clone, Debug)]
pub(crate) struct SuiteOptions {
    /// Folder for files. The suite measures its device.
    pub(crate) dir: Option<PathBuf>,
    /// Run only cases whose names contain this text.
    pub(crate) only: Option<String>,
    /// Rounds of ours, and of the baseline.
    pub(crate) rounds: u32,
    pub(crate) json: bool,
}

/// Row of the table.
struct Case {
    name: &'static str,
    measure: fn(&Fixture) -> Result<Row, Error>,
}

const CASES: [Case; 15] = [
    Case { name: "1 caller, 128 B, p50", measure: callers::append_then_wait },
    Case { name: "1 caller, append_durable, 128 B, p50", measure: callers::append_durable },
    Case { name: "64 threads, 128 B", measure: callers::threads_64 },
    Case { name: "256 threads, 128 B", measure: callers::threads_256 },
    Case { name: "64 threads, 16 KiB", measure: callers::threads_64_large },
    Case { name: "256 in flight, 128 B", measure: in_flight::small },
    Case { name: "256 in flight, 1 KiB", measure: in_flight::large },
    Case { name: "half load, 128 B, p99", measure: half_load::p99 },
    Case { name: "bulk, 1 KiB", measure: bulk::rate },
    Case { name: "bulk, 1 KiB, processor time", measure: bulk::cpu_cycles },
    Case { name: "scan, 1 KiB, in the page cache", measure: scan::cached },
    Case { name: "scan, 1 KiB, cold", measure: scan::uncached },
    Case { name: "overhead, 128 B", measure: size::overhead },
    Case { name: "reopening after a crash, 1 GiB", measure: reopen::after_a_crash },
    Case { name: "20 segments crossed, p99.9", measure: segments::crossings },
];

/// Runs the suite and prints the results.
///
/// # Errors
/// If no case has such a name, or the disk fails.
pub(crate) fn suite(options: &SuiteOptions) -> Result<Verdict, Error> {
    let wanted = |case: &&Case| options.only.as_ref().is_none_or(|only| case.name.contains(only));
    let cases: Vec<_> = CASES.iter().filter(wanted).collect();
    if cases.is_empty() {
        let names: Vec<_> = CASES.iter().map(|case| case.name).collect();
        let cause = format!("no case contains this text; the cases are: {}", names.join("; "));
        return Err(Error::Option { option: "--only", cause });
    }
    let fixture = Fixture::new(options.dir.as_deref(), options.rounds)?;
    let mut table = ResultTable::new("append_suite", fixture.method(), options.rounds);
    let measured = cases.iter().try_for_each(|case| {
        if options.json {
            print_error(format_args!("{}", case.name));
        }
        fixture.wait_for_next_segment()?;
        let row = (case.measure)(&fixture)?;
        if !options.json {
            row.print(case.name)?;
        }
        table.add(case.name, row);
        Ok::<_, Error>(())
    });
    let result = measured.and_then(|()| fixture.close());
    table.finish(options.json, result)
}
