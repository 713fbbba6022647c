//! The subcommand `outrigger-sim rules`: shows that the simulators notice each missing safety rule
//! and each seeded bug.
//!
//! A simulator that passes proves something only if it would fail on broken code. The defects come
//! from the definitions of the rules and bugs, so a new one is searched for without a change here.

use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use outrigger_archive::internals::Rule as ArchiveRule;
use outrigger_replica::internals::{Rule, RuleCheck};
use outrigger_sim::internals::{Bug, Runner, Suite, run_archive};

use super::{require_switches, rules_without};

/// Disables each safety rule and seeds each bug in turn. Some seed must fail each time.
#[derive(Parser, Debug)]
#[command(bin_name = "outrigger-sim rules")]
struct Arguments {
    /// Search only for defects whose options contain this text, such as S4Wait or cluster.
    #[arg(long)]
    only: Option<String>,
    /// Give up on a defect after this many seeds.
    #[arg(long, default_value_t = 5_000)]
    seeds: u64,
}

/// A way to break the code on purpose, in the simulator that has to notice it.
#[derive(Clone, Copy, Debug)]
enum Defect {
    MissingRule(Suite, Rule),
    MissingArchiveRule(ArchiveRule),
    SeededBug(Bug),
}

/// The first seed that fails with a defect.
struct FailedSeed {
    seed: u64,
    panicked: bool,
}

/// Runs the subcommand with the remaining arguments.
pub(crate) fn run(rest: impl Iterator<Item = String>) -> io::Result<ExitCode> {
    let arguments = Arguments::parse_from(std::iter::once("rules".to_owned()).chain(rest));
    require_switches()?;

    let mut defects = Defect::all();
    if let Some(only) = &arguments.only {
        defects.retain(|defect| defect.to_string().contains(only));
        if defects.is_empty() {
            return Err(io::Error::other(format!("no simulated defect matches {only}")));
        }
    }

    let mut out = io::stdout();
    let mut found = 0;
    for defect in &defects {
        // A search that is killed for taking too long must have named its defect.
        write!(out, "{defect}: ")?;
        out.flush()?;

        match defect.search(arguments.seeds)? {
            None => writeln!(out, "NOT FOUND in {} seeds", arguments.seeds)?,
            // A panic does not show that the checker sees the loss.
            Some(FailedSeed { seed, panicked: true }) => writeln!(out, "PANIC with --seed {seed}")?,
            Some(FailedSeed { seed, panicked: false }) => {
                writeln!(out, "found with --seed {seed}")?;
                found += 1;
            }
        }
    }

    writeln!(out, "{found} of {} defects were found", defects.len())?;
    Ok(if found == defects.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Defect {
    fn all() -> Vec<Self> {
        let mut defects = Vec::new();
        for &rule in Rule::ALL {
            let suites = rule.checks().iter().copied().filter_map(suite_of);
            defects.extend(suites.map(|suite| Self::MissingRule(suite, rule)));
        }

        defects.extend(ArchiveRule::ALL.map(Self::MissingArchiveRule));
        defects.extend(Bug::value_variants().iter().copied().map(Self::SeededBug));
        defects
    }

    fn search(self, seeds: u64) -> io::Result<Option<FailedSeed>> {
        let runner = match self {
            Self::MissingRule(suite, rule) => {
                Runner { rules: rules_without(rule)?, ..Runner::new(suite) }
            }
            Self::SeededBug(bug) => Runner { bug: Some(bug), ..Runner::new(Suite::Cluster) },
            Self::MissingArchiveRule(rule) => return Ok(search_archive(rule, seeds)),
        };

        let failure = runner.run_seeds(0..seeds, 1).failures.pop();
        Ok(failure.map(|outcome| FailedSeed { seed: outcome.seed, panicked: outcome.panicked }))
    }
}

/// Prints the options with which `outrigger-sim` has this defect.
impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingRule(Suite::Shard, rule) => write!(f, "--rule {rule:?}"),
            Self::MissingRule(suite, rule) => {
                write!(f, "--{} --rule {rule:?}", format!("{suite:?}").to_lowercase())
            }
            Self::MissingArchiveRule(rule) => write!(f, "--archive --rule {rule:?}"),
            Self::SeededBug(bug) => write!(f, "--cluster --bug {bug:?}"),
        }
    }
}

/// Returns the suite that carries out a check, or `None` if a test does.
const fn suite_of(check: RuleCheck) -> Option<Suite> {
    match check {
        RuleCheck::ShardSimulator => Some(Suite::Shard),
        RuleCheck::GroupSimulator => Some(Suite::Group),
        RuleCheck::GrowthSimulator => Some(Suite::Growth),
        RuleCheck::ClusterSimulator => Some(Suite::Cluster),
        RuleCheck::VotersModel | RuleCheck::GenerationsModel | RuleCheck::ScriptedTest => None,
    }
}

fn search_archive(rule: ArchiveRule, seeds: u64) -> Option<FailedSeed> {
    (0..seeds).find_map(|seed| {
        let outcome = run_archive(seed, Some(rule));
        outcome.violation.map(|_| FailedSeed { seed, panicked: outcome.panicked })
    })
}
