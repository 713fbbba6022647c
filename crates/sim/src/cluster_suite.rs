//! The option `--cluster` of `outrigger-sim`: runs of the cluster simulator over many seeds.

use std::io::{self, Write};
use std::process::ExitCode;

use outrigger_sim::cluster_sim::{Bug, ClusterPlan, Counts, FAULT_TABLE, run_cluster};

use super::{Arguments, FULL_SUITE};

/// How often each row of the fault table must happen in a full suite.
const MIN_COUNT: u64 = 10;

pub(super) fn run(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let bug = arguments.bug.as_deref().map(parse_bug).transpose()?;
    let plan = |seed| {
        let mut plan = ClusterPlan::swarm(seed);
        plan.bug = bug;
        plan
    };
    if let Some(seed) = arguments.seed {
        let outcome = run_cluster(plan(seed), arguments.trace);
        writeln!(out, "seed {seed}: trace hash {:016x}", outcome.trace_hash)?;
        report(out, &outcome.counts)?;
        return Ok(match outcome.violation {
            Some(text) => {
                writeln!(out, "VIOLATION: {text}")?;
                ExitCode::from(1)
            }
            None => ExitCode::SUCCESS,
        });
    }
    let mut counts = Counts::default();
    let (mut seeds, mut failed) = (0_u64, 0);
    for seed in arguments.from..arguments.from.saturating_add(arguments.seeds) {
        let outcome = run_cluster(plan(seed), false);
        seeds += 1;
        counts.add(&outcome.counts);
        if let Some(text) = outcome.violation {
            let hash = outcome.trace_hash;
            let bug = arguments.bug.as_ref().map_or(String::new(), |bug| format!(" --bug {bug}"));
            writeln!(out, "seed {seed} failed (trace hash {hash:016x}): {text}")?;
            writeln!(
                out,
                "  replay: cargo run --release -p outrigger-sim -- --cluster --seed {seed} \
                 --trace{bug}"
            )?;
            failed += 1;
            if failed >= arguments.stop_after {
                break;
            }
        }
    }
    writeln!(out, "{seeds} seeds of the cluster simulator, {failed} failed")?;
    report(out, &counts)?;
    if failed > 0 {
        return Ok(ExitCode::from(1));
    }
    let rare: Vec<u8> = FAULT_TABLE
        .into_iter()
        .map(|(row, _)| row)
        .filter(|row| counts.of_row(*row) < MIN_COUNT)
        .collect();
    if rare.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(out, "too rare (fewer than {MIN_COUNT} times): rows {rare:?}")?;
    Ok(if seeds >= FULL_SUITE { ExitCode::from(1) } else { ExitCode::SUCCESS })
}

fn report(out: &mut impl Write, counts: &Counts) -> io::Result<()> {
    for (row, what) in FAULT_TABLE {
        writeln!(out, "{:>10} row {row}: {what}", counts.of_row(row))?;
    }
    for (what, seen) in &counts.by_name {
        writeln!(out, "{seen:>10} {what}")?;
    }
    writeln!(out, "{:>10} events", counts.events)
}

fn parse_bug(name: &str) -> io::Result<Bug> {
    let bug = Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name);
    bug.ok_or_else(|| {
        io::Error::other(format!("unknown defect {name}; the defects are {:?}", Bug::ALL))
    })
}
