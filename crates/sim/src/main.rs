//! Command line of the simulators: `cargo run -p outrigger-sim -F simulators -- --seeds N`.

#![forbid(unsafe_code)]

mod archive_suite;
mod model_command;
mod rules_command;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{Bug, Runner, Stats, Suite};

/// From this many seeds on, a suite fails if it has exercised an event too rarely. A smaller suite
/// only lists such events.
const FULL_SUITE: u64 = 500;
/// How often each event must happen in a full suite.
const MIN_COUNT: u64 = 50;
/// The same for a cluster, where some events need a whole scenario.
const MIN_CLUSTER_COUNT: u64 = 10;

const NO_SWITCHES: &str =
    "a release build has no switches for rules or bugs; build with `--profile simulator`";

/// Runs simulated replicas, by default those of one shard. A seed always gives the same run.
#[derive(Parser, Debug)]
#[command(after_help = "The subcommands `rules` and `model` have a --help of their own.")]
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
    /// Simulate a group that meets only ordinary events, such as rolling restarts, one at a time.
    #[arg(long, conflicts_with_all = ["kills_only", "cluster", "group", "archive"])]
    ordinary: bool,
    /// Simulate only the second run of each seed of --group, in which nodes add themselves.
    #[arg(long, conflicts_with_all = ["kills_only", "cluster", "group", "ordinary", "archive"])]
    growth: bool,
    /// Simulate a whole cluster: coordinator, standby, voting agents and several shards.
    #[arg(long)]
    cluster: bool,
    /// Simulate the archive of a shard. Its rules have names such as WriteIfAbsent.
    #[arg(long, conflicts_with_all = ["kills_only", "cluster", "group"])]
    archive: bool,
    /// With --cluster: seed a defect by name, such as ObeyLower. Some seed must then fail.
    #[arg(long, requires = "cluster")]
    bug: Option<Bug>,
    /// Stop after this many failed seeds.
    #[arg(long, default_value_t = 1)]
    stop_after: usize,
}

impl Arguments {
    fn runner(&self) -> io::Result<Runner> {
        let suite = match (self.cluster, self.group) {
            (true, _) => Suite::Cluster,
            (_, true) => Suite::Group,
            _ if self.ordinary => Suite::Ordinary,
            _ if self.growth => Suite::Growth,
            _ => Suite::Shard,
        };

        let rules = match &self.rule {
            Some(name) => rules_without(find_by_name(Rule::ALL, name)?)?,
            None => Rules::all(),
        };

        Ok(Runner {
            suite,
            rules,
            bug: self.bug,
            kills_only: self.kills_only,
            trace: self.trace && self.seed.is_some(),
        })
    }

    /// Returns the command that repeats the run of one seed, event by event.
    fn replay_command(&self, seed: u64) -> String {
        let flags = [
            (self.kills_only, " --kills-only"),
            (self.group, " --group"),
            (self.ordinary, " --ordinary"),
            (self.growth, " --growth"),
            (self.cluster, " --cluster"),
            (self.archive, " --archive"),
        ];

        let mut command =
            format!("cargo run -p outrigger-sim -F simulators -- --seed {seed} --trace");
        for (is_set, flag) in flags {
            if is_set {
                command += flag;
            }
        }

        if let Some(rule) = &self.rule {
            command += &format!(" --rule {rule}");
        }
        if let Some(bug) = &self.bug {
            command += &format!(" --bug {bug:?}");
        }
        command
    }
}

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let result = match arguments.next().as_deref() {
        Some("model") => model_command::run(arguments),
        Some("rules") => rules_command::run(arguments),
        _ => run(&Arguments::parse()),
    };

    match result {
        Ok(code) => code,
        Err(error) => {
            // If standard error is closed, the exit code still tells the failure.
            writeln!(io::stderr(), "{error}").ok();
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> io::Result<ExitCode> {
    if arguments.rule.is_some() || arguments.bug.is_some() {
        require_switches()?;
    }

    let mut out = io::stdout();
    if arguments.archive {
        return archive_suite::run(&mut out, arguments);
    }

    let runner = arguments.runner()?;
    if let Some(seed) = arguments.seed {
        let outcome = runner.run_seed(seed);
        writeln!(out, "seed {seed}: trace hash {:016x}", outcome.trace_hash)?;
        report(&mut out, &outcome.stats)?;
        let Some(violation) = outcome.violation else { return Ok(ExitCode::SUCCESS) };
        writeln!(out, "VIOLATION: {violation}")?;
        writeln!(out, "  replay: {}", arguments.replay_command(seed))?;
        return Ok(failure_code(outcome.panicked));
    }

    let seeds = arguments.from..arguments.from.saturating_add(arguments.seeds);
    let summary = runner.run_seeds(seeds, arguments.stop_after);
    for failure in &summary.failures {
        let seed = failure.seed;
        let violation = failure.violation.as_deref().unwrap_or_default();
        writeln!(out, "seed {seed} failed (trace hash {:016x}): {violation}", failure.trace_hash)?;
        writeln!(out, "  replay: {}", arguments.replay_command(seed))?;
    }

    write!(out, "{} seeds, {} failed", summary.seeds, summary.failures.len())?;
    if arguments.group || arguments.growth {
        write!(out, ", {} joins", summary.stats.joins)?;
    }
    writeln!(out)?;
    report(&mut out, &summary.stats)?;
    if !summary.failures.is_empty() {
        return Ok(failure_code(summary.failures.iter().any(|failure| failure.panicked)));
    }

    let min_count = if arguments.cluster { MIN_CLUSTER_COUNT } else { MIN_COUNT };
    let rare = runner.rare_events(&summary.stats, min_count);
    if rare.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }

    writeln!(out, "too rare; {FULL_SUITE} seeds must exercise each at least {min_count} times:")?;
    for counter in rare {
        writeln!(out, "{:>10} {}", counter.count, counter.event)?;
    }

    let is_full = arguments.seeds >= FULL_SUITE && !arguments.kills_only;
    Ok(if is_full { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// A panic keeps its usual exit code, so that nobody who disables a rule takes it for proof that
/// the checker sees the loss.
fn failure_code(panicked: bool) -> ExitCode {
    if panicked { ExitCode::from(101) } else { ExitCode::FAILURE }
}

fn report(out: &mut impl Write, stats: &Stats) -> io::Result<()> {
    for counter in stats.counters() {
        if counter.count > 0 {
            writeln!(out, "{:>10} {}", counter.count, counter.event)?;
        }
    }
    Ok(())
}

fn find_by_name<T: Copy + std::fmt::Debug>(known: &[T], name: &str) -> io::Result<T> {
    let found = known.iter().copied().find(|item| format!("{item:?}") == name);
    found.ok_or_else(|| io::Error::other(format!("{name} is not one of {known:?}")))
}

fn require_switches() -> io::Result<()> {
    if cfg!(debug_assertions) { Ok(()) } else { Err(io::Error::other(NO_SWITCHES)) }
}

#[cfg(debug_assertions)]
#[expect(clippy::unnecessary_wraps, reason = "it fails in a release build")]
const fn rules_without(rule: Rule) -> io::Result<Rules> {
    Ok(Rules::without(rule))
}

#[cfg(not(debug_assertions))]
fn rules_without(_: Rule) -> io::Result<Rules> {
    Err(io::Error::other(NO_SWITCHES))
}
