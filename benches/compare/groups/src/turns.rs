//! The turns of all engines, and the medians of their ratios.

use std::path::Path;
use std::process::{Command, Stdio};

use serde::Serialize;

use crate::engine::{AnyError, Kind};
use crate::load::{Figures, Work};

/// The results of one case.
#[derive(Serialize)]
pub(crate) struct Results {
    work: Work,
    writers: u64,
    engines: Vec<EngineResult>,
}

/// The medians of all turns of an engine.
#[derive(Serialize)]
struct EngineResult {
    engine: &'static str,
    writes_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    /// The longest write of any turn.
    longest_us: f64,
    /// The median of the ratios of each round: the first engine's rate divided by this engine's.
    #[serde(rename = "first_over_it")]
    median_ratio: f64,
    turns: Vec<Figures>,
}

/// Measures a case. In each round every engine has one turn, and another engine begins.
pub(crate) fn measure(
    work: Work,
    writers: u64,
    engines: &[&'static Kind],
    rounds: u32,
    seconds: u32,
    dir: &Path,
) -> Result<Results, AnyError> {
    let mut figures_by_engine = vec![Vec::new(); engines.len()];
    for round in 0..rounds as usize {
        for number in 0..engines.len() {
            let at = (round + number) % engines.len();
            let engine = engines[at];
            let figures = run_turn(engine, work, writers, seconds, dir)
                .map_err(|error| format!("{}: {error}", engine.name))?;
            figures_by_engine[at].push(figures);
        }
    }

    let first = figures_by_engine.first().cloned().unwrap_or_default();
    let results =
        engines.iter().zip(&figures_by_engine).map(|(engine, turns)| result(engine, turns, &first));
    Ok(Results { work, writers, engines: results.collect() })
}

/// Runs one turn in a process of its own, so that no engine is left running during another's turn.
fn run_turn(
    engine: &Kind,
    work: Work,
    writers: u64,
    seconds: u32,
    dir: &Path,
) -> Result<Figures, AnyError> {
    let dir = tempfile::tempdir_in(dir)?;
    let output = Command::new(std::env::current_exe()?)
        .args(["--turn", engine.name, "--writers", &writers.to_string()])
        .args(["--work", &format!("{work:?}").to_lowercase()])
        .args(["--seconds", &seconds.to_string(), "--dir"])
        .arg(dir.path())
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(format!("the turn failed: {}", output.status).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn result(engine: &Kind, turns: &[Figures], first: &[Figures]) -> EngineResult {
    let median_of = |figure: fn(&Figures) -> f64| median(turns.iter().map(figure).collect());
    let ratio = |(first, other): (&Figures, &Figures)| first.writes_per_s / other.writes_per_s;
    let ratios: Vec<_> = first.iter().zip(turns).map(ratio).collect();
    EngineResult {
        engine: engine.name,
        writes_per_s: median_of(|turn| turn.writes_per_s),
        p50_us: median_of(|turn| turn.p50_us),
        p99_us: median_of(|turn| turn.p99_us),
        longest_us: turns.iter().map(|turn| turn.longest_us).fold(0.0, f64::max),
        median_ratio: median(ratios),
        turns: turns.to_vec(),
    }
}

impl Results {
    pub(crate) fn print(&self) {
        let first = self.engines.first().map_or("", |first| first.engine);
        println!("{:?} from {} clients", self.work, self.writers);
        for result in &self.engines {
            println!(
                "    {:<18} {:>8.0}/s   p50 {:>7.0} us   p99 {:>7.0} us   \
                 longest {:>7.0} us   {first}: {:.2} times",
                result.engine,
                result.writes_per_s,
                result.p50_us,
                result.p99_us,
                result.longest_us,
                result.median_ratio
            );
        }
    }
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let upper = figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN);
    let lower = figures.get(figures.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN);
    f64::midpoint(lower, upper)
}
