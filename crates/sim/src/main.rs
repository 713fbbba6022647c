//! Command line of the simulators: `cargo run --release -p outrigger-sim -- --seeds N`.

#![forbid(unsafe_code)]

mod archive_suite;
mod cluster_suite;
mod model_command;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use outrigger_replica::rules::{Rule, Rules};
use outrigger_sim::shard_sim::{Plan, ShardSim, Stats};
use outrigger_sim::suite::{Summary, coverage, group_coverage};

/// From this many seeds on, a suite fails if it has exercised an event too rarely. A smaller suite
/// only lists such events.
const FULL_SUITE: u64 = 500;
/// How often each event must happen in a full suite.
const MIN_COUNT: u64 = 50;

/// Runs the simulated replicas of one shard with many seeds. A seed always gives the same run.
#[derive(Parser, Debug)]
struct Arguments {
    /// The number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Print every event of that seed to standard error.
    #[arg(long)]
    trace: bool,
    /// Disable a safety rule by name, such as S4Wait. Some seed must then fail.
    #[arg(long)]
    rule: Option<String>,
    /// Inject no faults except kills.
    #[arg(long)]
    kills_only: bool,
    /// Simulate a group of nodes that governs itself, and whose members change.
    #[arg(long, conflicts_with_all = ["kills_only", "cluster"])]
    group: bool,
    /// Simulate a whole cluster: coordinator, standby, voting agents and several shards.
    #[arg(long)]
    cluster: bool,
    /// Simulate the archive of a shard. Its rules have names such as WriteIfAbsent.
    #[arg(long, conflicts_with_all = ["kills_only", "cluster", "group"])]
    archive: bool,
    /// With --cluster: seed a defect by name, such as ObeyLower. Some seed must then fail.
    #[arg(long)]
    bug: Option<String>,
    /// Stop after this many failed seeds.
    #[arg(long, default_value_t = 1)]
    stop_after: usize,
}

impl Arguments {
    fn plan(&self, seed: u64, rules: Rules) -> Plan {
        let mut plan = match (self.group, self.kills_only) {
            (true, _) => Plan::group(seed),
            (_, true) => Plan::kills_only(seed),
            _ => Plan::swarm(seed),
        };
        plan.rules = rules;
        plan
    }

    fn coverage(&self, stats: &Stats) -> Vec<(&'static str, u64)> {
        if self.group { group_coverage(stats).to_vec() } else { coverage(stats).to_vec() }
    }
}

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    let result = if arguments.next_if(|word| word == "model").is_some() {
        model_command::run(arguments)
    } else {
        run(&Arguments::parse())
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            let written = writeln!(io::stderr(), "{error}");
            drop(written);
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> io::Result<ExitCode> {
    let mut out = io::stdout();
    if arguments.archive {
        return archive_suite::run(&mut out, arguments);
    }
    if arguments.cluster {
        return cluster_suite::run(&mut out, arguments);
    }
    let rules = match &arguments.rule {
        None => Rules::all(),
        Some(name) => rules_without(name)?,
    };
    if let Some(seed) = arguments.seed {
        let mut cluster = ShardSim::new(arguments.plan(seed, rules));
        if arguments.trace {
            cluster = cluster.with_trace();
        }
        let outcome = cluster.run();
        writeln!(out, "seed {seed}: trace hash {:016x}", outcome.trace_hash)?;
        writeln!(out, "{:?}", outcome.stats)?;
        return Ok(match outcome.violation {
            Some(text) => {
                writeln!(out, "VIOLATION: {text}")?;
                ExitCode::from(1)
            }
            None => ExitCode::SUCCESS,
        });
    }
    let mut summary = Summary::default();
    for seed in arguments.from..arguments.from.saturating_add(arguments.seeds) {
        let outcome = ShardSim::new(arguments.plan(seed, rules)).run();
        summary.seeds += 1;
        summary.stats.add(&outcome.stats);
        if let Some(text) = outcome.violation {
            let rule =
                arguments.rule.as_ref().map_or(String::new(), |name| format!(" --rule {name}"));
            let kind = if arguments.kills_only { " --kills-only" } else { "" };
            let kind = if arguments.group { " --group" } else { kind };
            writeln!(out, "seed {seed} failed (trace hash {:016x}): {text}", outcome.trace_hash)?;
            writeln!(
                out,
                "  replay: cargo run --release -p outrigger-sim -- --seed {seed} --trace{rule}{kind}"
            )?;
            summary.failures.push(outrigger_sim::suite::Failure {
                seed,
                trace_hash: outcome.trace_hash,
                text,
            });
            if summary.failures.len() >= arguments.stop_after {
                break;
            }
        }
    }
    report(&mut out, arguments, &summary)?;
    if !summary.failures.is_empty() {
        return Ok(ExitCode::from(1));
    }
    let rare: Vec<_> = arguments
        .coverage(&summary.stats)
        .into_iter()
        .filter(|(_, seen)| *seen < MIN_COUNT)
        .collect();
    if rare.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let rare: Vec<_> = rare.iter().map(|(what, seen)| format!("{what} {seen}")).collect();
    let rare = rare.join(", ");
    if arguments.seeds >= FULL_SUITE && !arguments.kills_only {
        writeln!(out, "fewer than {MIN_COUNT} times: {rare}")?;
        return Ok(ExitCode::from(1));
    }
    writeln!(
        out,
        "too rare to prove anything: {rare}; a suite of {FULL_SUITE} seeds must exercise each at \
         least {MIN_COUNT} times"
    )?;
    Ok(ExitCode::SUCCESS)
}

fn report(out: &mut impl Write, arguments: &Arguments, summary: &Summary) -> io::Result<()> {
    writeln!(out, "{} seeds, {} failed", summary.seeds, summary.failures.len())?;
    for (what, seen) in arguments.coverage(&summary.stats) {
        writeln!(out, "{seen:>10} {what}")?;
    }
    let stats = &summary.stats;
    let others = [
        ("kills", stats.kills),
        ("epochs after a restart", stats.restart_epochs),
        ("switchovers requested", stats.switchovers_requested),
        ("step-downs", stats.step_downs),
        ("switchovers refused", stats.switchovers_refused),
        ("connections cut", stats.connections_cut),
        ("partitions", stats.partitions),
        ("stalled directions", stats.stalls),
        ("pauses", stats.pauses),
        ("writes in doubt", stats.in_doubt),
        ("writes refused", stats.refused),
        ("writes settled", stats.settled),
        ("replicas stopped by a disk error", stats.disk_failures),
        ("corrupted durable blocks", stats.corrupted_blocks),
        ("disks rolled back", stats.rollbacks),
        ("bit flips in control file slots", stats.control_bit_flips),
        ("frames refused", stats.refused_frames),
        ("events", stats.events),
    ];
    for (what, seen) in others {
        writeln!(out, "{seen:>10} {what}")?;
    }
    Ok(())
}

#[cfg(feature = "seeded-bugs")]
fn rules_without(name: &str) -> io::Result<Rules> {
    let mut rules = Rule::ALL.into_iter().chain(Rule::VOTERS).chain(Rule::TAKEOVER);
    let rule = rules.find(|rule| format!("{rule:?}") == name);
    rule.map(Rules::without).ok_or_else(|| {
        io::Error::other(format!("unknown rule {name}; the rules are {:?}", Rule::ALL))
    })
}

#[cfg(not(feature = "seeded-bugs"))]
fn rules_without(name: &str) -> io::Result<Rules> {
    Err(io::Error::other(format!(
        "cannot disable {name} of {:?}; build with the feature seeded-bugs",
        Rule::ALL
    )))
}
