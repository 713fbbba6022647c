//! The subcommand `outrigger-sim model`: explores the failover protocol with all rules, or with
//! `--rules` without each one.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{
    Exploration, LINKS_PLAN, MODEL_PLANS, ModelPlan, explore, without_rule,
};

use super::rules_without;

/// The number of distinct states that all explorations together must reach.
const MIN_STATES: usize = 1_000_000;

/// Explores the failover protocol of one shard on the production step functions.
#[derive(Parser, Debug)]
#[command(bin_name = "outrigger-sim model")]
struct Arguments {
    /// Disable each rule in turn. Some property must then be violated.
    #[arg(long)]
    rules: bool,
    /// With --rules: disable only this rule.
    #[arg(long)]
    rule: Option<String>,
    /// Run only explorations whose name contains this text.
    #[arg(long)]
    only: Option<String>,
    /// Print every state on the way to a violation.
    #[arg(long)]
    trace: bool,
    /// Multiply the maximum number of steps of each exploration.
    #[arg(long, default_value_t = 1)]
    times: usize,
}

/// Runs the subcommand with the remaining arguments.
pub(crate) fn run(rest: impl Iterator<Item = String>) -> io::Result<ExitCode> {
    let arguments = Arguments::parse_from(std::iter::once("model".to_owned()).chain(rest));
    let mut out = io::stdout();
    if arguments.rules {
        explore_without_rules(&mut out, &arguments)
    } else {
        explore_all(&mut out, &arguments)
    }
}

fn explore_all(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let mut unique_states = 0;
    let mut has_violation = false;
    let mut seconds = 0.0;
    let mut seen = std::collections::BTreeMap::<&str, u64>::new();
    let is_selected = |name: &str| arguments.only.as_ref().is_none_or(|only| name.contains(only));
    // Each of the six bits of `links_down` blocks one direction.
    let blocked = (1..64).map(|links_down| (links_down, LINKS_PLAN));
    let all = MODEL_PLANS.into_iter().map(|plan| (0, plan)).chain(blocked);

    for (links_down, plan) in all.filter(|(_, plan)| is_selected(plan.name)) {
        let exploration = run_exploration(links_down, &plan, Rules::all(), arguments);
        let name = if links_down == 0 {
            plan.name.to_owned()
        } else {
            format!("{} {links_down:06b}", plan.name)
        };
        print_exploration(out, &name, &exploration, arguments)?;
        unique_states += exploration.unique_states;
        seconds += exploration.elapsed.as_secs_f64();
        has_violation |= exploration.violation.is_some();

        for (event, times) in exploration.coverage.counts() {
            *seen.entry(event).or_default() += times;
        }
    }

    writeln!(out, "{unique_states} states in {seconds:.0} s")?;
    for (event, times) in &seen {
        writeln!(out, "{times:>10} {event}")?;
    }

    let missing: Vec<_> =
        REQUIRED_EVENTS.iter().filter(|event| seen.get(*event) == Some(&0)).collect();
    if arguments.only.is_none() && (!missing.is_empty() || unique_states < MIN_STATES) {
        writeln!(
            out,
            "insufficient: {unique_states} of {MIN_STATES} states, never happened: {missing:?}"
        )?;
        return Ok(ExitCode::from(1));
    }
    Ok(if has_violation { ExitCode::from(1) } else { ExitCode::SUCCESS })
}

/// The events that a conclusive exploration must include.
const REQUIRED_EVENTS: [&str; 7] = [
    "commits",
    "failovers served",
    "epochs after a restart",
    "rejoins by truncation",
    "in-sync rejoins",
    "switchovers",
    "stale messages",
];

fn explore_without_rules(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let mut has_undetected_rule = false;
    for &rule in Rule::ALL {
        let name = format!("{rule:?}");
        if arguments.rule.as_ref().is_some_and(|only| *only != name) {
            continue;
        }
        let Some(plan) = without_rule(rule) else {
            writeln!(out, "without {name}: this model has no exploration that detects it")?;
            continue;
        };

        let exploration = run_exploration(0, &plan, rules_without(rule)?, arguments);
        print_exploration(out, &format!("without {name}"), &exploration, arguments)?;
        has_undetected_rule |= exploration.violation.is_none();

        // The violation says nothing about the rule if the same search finds one with all rules.
        let control = explore(plan.start, 0, plan.bounds, Rules::all(), exploration.steps);
        if control.violation.is_some() {
            print_exploration(out, &format!("also with {name}"), &control, arguments)?;
            has_undetected_rule = true;
        }
    }

    Ok(if has_undetected_rule { ExitCode::from(1) } else { ExitCode::SUCCESS })
}

fn run_exploration(
    links_down: u8,
    plan: &ModelPlan,
    rules: Rules,
    arguments: &Arguments,
) -> Exploration {
    let steps = plan.steps.saturating_mul(arguments.times);
    explore(plan.start, links_down, plan.bounds, rules, steps)
}

fn print_exploration(
    out: &mut impl Write,
    name: &str,
    exploration: &Exploration,
    arguments: &Arguments,
) -> io::Result<()> {
    let Exploration { unique_states, steps, depth, elapsed, exhaustive, .. } = exploration;
    let seconds = elapsed.as_secs_f64();
    let extent = if *exhaustive { "exhausted" } else { "limited" };
    writeln!(
        out,
        "{name}: {unique_states} states, {steps} steps, depth {depth}, {extent}, {seconds:.1} s"
    )?;

    if let Some((text, path)) = &exploration.violation {
        writeln!(out, "  VIOLATED after {} steps: {text}", path.len().saturating_sub(1))?;
        if arguments.trace {
            for line in path {
                writeln!(out, "    {line}")?;
            }
        }
    }
    Ok(())
}
