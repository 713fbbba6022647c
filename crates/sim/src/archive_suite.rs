//! Runs of the archive's simulator over many seeds.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use outrigger_sim::archive_sim::{self, EVENTS, RULES};

use super::{Arguments, FULL_SUITE, MIN_COUNT};

pub(super) fn run(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let find = |name: &String| {
        let rule = RULES.into_iter().find(|rule| format!("{rule:?}") == *name);
        rule.ok_or_else(|| {
            io::Error::other(format!("unknown rule {name}; the rules are {RULES:?}"))
        })
    };
    let disabled = arguments.rule.as_ref().map(find).transpose()?;
    let (first, count) = arguments.seed.map_or((arguments.from, arguments.seeds), |seed| (seed, 1));
    let mut totals = BTreeMap::from(EVENTS.map(|event| (event, 0)));
    for seed in first..first.saturating_add(count) {
        let outcome = archive_sim::run(seed, disabled);
        if arguments.trace {
            writeln!(io::stderr(), "{}", outcome.trace)?;
        }
        if let Some(text) = outcome.violation {
            let rule = disabled.map(|rule| format!(" --rule {rule:?}")).unwrap_or_default();
            writeln!(out, "seed {seed} failed: {text}")?;
            writeln!(
                out,
                "  replay: cargo run --release -p outrigger-sim -- --archive --seed {seed} --trace{rule}"
            )?;
            return Ok(ExitCode::from(1));
        }
        outcome
            .counts
            .into_iter()
            .for_each(|(event, count)| *totals.entry(event).or_default() += count);
    }
    writeln!(out, "{count} seeds, 0 failed")?;
    totals.iter().try_for_each(|(event, seen)| writeln!(out, "{seen:>10} {event}"))?;
    if count >= FULL_SUITE && totals.values().any(|seen| *seen < MIN_COUNT) {
        writeln!(out, "an event happened fewer than {MIN_COUNT} times")?;
        return Ok(ExitCode::from(1));
    }
    Ok(ExitCode::SUCCESS)
}
