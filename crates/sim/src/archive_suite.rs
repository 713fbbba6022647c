//! Runs of the archive's simulator over many seeds.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use outrigger_archive::internals::Rule;
use outrigger_sim::internals::{ARCHIVE_EVENTS, run_archive};

use super::{Arguments, FULL_SUITE, MIN_COUNT, failure_code, find_by_name};

pub(super) fn run(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let disabled =
        arguments.rule.as_deref().map(|name| find_by_name(&Rule::ALL, name)).transpose()?;
    let first = arguments.seed.unwrap_or(arguments.from);
    let count = if arguments.seed.is_some() { 1 } else { arguments.seeds };

    let mut totals = BTreeMap::from(ARCHIVE_EVENTS.map(|event| (event, 0)));
    for seed in first..first.saturating_add(count) {
        let outcome = run_archive(seed, disabled);
        if arguments.trace {
            writeln!(io::stderr(), "{}", outcome.trace)?;
        }

        if let Some(text) = outcome.violation {
            writeln!(out, "seed {seed} failed: {text}")?;
            writeln!(out, "  replay: {}", arguments.replay_command(seed))?;
            return Ok(failure_code(outcome.panicked));
        }

        for (event, count) in outcome.counts {
            *totals.entry(event).or_default() += count;
        }
    }

    writeln!(out, "{count} seeds, 0 failed")?;
    for (event, seen) in &totals {
        writeln!(out, "{seen:>10} {event}")?;
    }

    if count >= FULL_SUITE && totals.values().any(|seen| *seen < MIN_COUNT) {
        writeln!(out, "an event happened fewer than {MIN_COUNT} times")?;
        return Ok(ExitCode::from(1));
    }
    Ok(ExitCode::SUCCESS)
}
