//! The turns of all engines, and the medians of their ratios.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::cases::{Case, Figures};
use crate::engine::{AnyError, Engine, Kind, OURS, empty};

/// The results of one case.
#[derive(Serialize)]
pub(crate) struct Results {
    case: &'static str,
    unit: &'static str,
    engines: Vec<EngineResult>,
}

#[derive(Serialize)]
struct EngineResult {
    engine: &'static str,
    /// The median of all turns.
    median: f64,
    /// The median of the ratios of each turn: Outrigger's result divided by this engine's.
    ours_over_it: f64,
    turns: Vec<Figures>,
}

/// An engine with its own directory.
struct Candidate {
    kind: &'static Kind,
    directory: PathBuf,
    /// `None` while the engine is reopened.
    engine: Option<Box<dyn Engine>>,
    figures: Vec<Figures>,
}

/// Measures a case. In each round every engine has one turn, and another engine begins.
pub(crate) fn measure(
    case: &Case,
    peers: &[&'static Kind],
    rounds: u32,
    directory: &Path,
) -> Result<Results, AnyError> {
    let mut candidates = Vec::new();
    for kind in [&OURS].into_iter().chain(peers.iter().copied()) {
        let candidate = Candidate::new(kind, directory, case);
        candidates.push(candidate.map_err(|error| format!("{}: {error}", kind.name))?);
    }

    let count = candidates.len();
    for round in 0..rounds as usize {
        for number in 0..count {
            if let Some(candidate) = candidates.get_mut((round + number) % count) {
                candidate
                    .turn(case)
                    .map_err(|error| format!("{}: {error}", candidate.kind.name))?;
            }
        }
    }

    let ours = candidates.first().map(|candidate| candidate.figures.clone()).unwrap_or_default();
    let engines = candidates.iter().map(|candidate| candidate.result(&ours)).collect();
    drop(candidates);
    fs::remove_dir_all(directory)?;
    Ok(Results { case: case.name, unit: case.unit, engines })
}

impl Candidate {
    fn new(kind: &'static Kind, directory: &Path, case: &Case) -> Result<Self, AnyError> {
        let directory = directory.join(kind.name);
        empty(&directory)?;
        let engine = (kind.open)(&directory, case.purpose())?;
        case.prepare(&*engine)?;
        Ok(Self { kind, directory, engine: Some(engine), figures: Vec::new() })
    }

    fn turn(&mut self, case: &Case) -> Result<(), AnyError> {
        if case.writes() {
            self.recycle(case)?;
        }
        let engine = self.engine.as_deref_mut().ok_or("the engine is closed")?;
        self.figures.push(case.run(engine)?);
        Ok(())
    }

    /// Releases old records. An engine that never overwrites its files starts again with empty
    /// ones, so that they do not accumulate.
    fn recycle(&mut self, case: &Case) -> Result<(), AnyError> {
        if self.engine.as_deref_mut().ok_or("the engine is closed")?.recycle()? {
            return Ok(());
        }
        self.engine = None;
        empty(&self.directory)?;
        self.engine = Some((self.kind.open)(&self.directory, case.purpose())?);
        Ok(())
    }

    fn result(&self, ours: &[Figures]) -> EngineResult {
        let ratios = ours.iter().zip(&self.figures).map(|(ours, its)| ours.rate / its.rate);
        EngineResult {
            engine: self.kind.name,
            median: median(self.figures.iter().map(|turn| turn.rate).collect()),
            ours_over_it: median(ratios.collect()),
            turns: self.figures.clone(),
        }
    }
}

impl Results {
    pub(crate) fn print(&self) {
        println!("{}, {}", self.case, self.unit);
        for EngineResult { engine, median, ours_over_it, .. } in &self.engines {
            println!("    {engine:<16} {median:>12.0}   Outrigger: {ours_over_it:.2} times");
        }
    }
}

/// The results of all cases.
#[derive(Serialize)]
pub(crate) struct Table {
    bench: &'static str,
    rounds: u32,
    load_average_before: String,
    load_average_after: String,
    cases: Vec<Results>,
}

impl Table {
    pub(crate) fn new(rounds: u32) -> Self {
        let load_average_before = load_average();
        let load_average_after = String::new();
        Self {
            bench: "compare",
            rounds,
            load_average_before,
            load_average_after,
            cases: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, results: Results) {
        self.cases.push(results);
    }

    /// Prints everything as JSON, or the summary as text.
    pub(crate) fn finish(mut self, json: bool) -> Result<(), AnyError> {
        self.load_average_after = load_average();
        if json {
            println!("{}", serde_json::to_string(&self)?);
        } else {
            let Self { rounds, load_average_before, load_average_after, .. } = &self;
            println!(
                "medians of {rounds} turns; load {load_average_before} before, {load_average_after} after"
            );
        }
        Ok(())
    }
}

fn load_average() -> String {
    fs::read_to_string("/proc/loadavg").unwrap_or_default().trim().to_owned()
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let upper = figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN);
    let lower = figures.get(figures.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN);
    f64::midpoint(lower, upper)
}
