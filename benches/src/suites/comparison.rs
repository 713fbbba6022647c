//! Paired measurements: our rounds alternate with those of a baseline, and the median of the ratios
//! counts.
//!
//! Each ratio is of two rounds that ran one right after the other. The baseline is the method with
//! the best median over all rounds, so that no ratio depends on a lucky moment.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_testkit::Error;

use super::latency::Measurement;
use super::raw::{RunLimit, WriteMethod, WritePattern};
use super::row::Row;

/// Time of one of our rounds. All baseline methods together get twice as much.
pub(super) const ROUND_TIME: Duration = Duration::from_secs(1);

/// Environment of a measurement, which can also run the baselines.
pub(super) trait BaselineRunner {
    /// Number of rounds.
    fn rounds(&self) -> u32;

    /// Prepares a round: checks for Ctrl-C and recycles old segments.
    fn before_round(&self) -> Result<(), Error>;

    /// Does the same work without our code; `None` if the system does not support the method.
    fn run_baseline(
        &self,
        method: WriteMethod,
        pattern: WritePattern,
        limit: RunLimit,
    ) -> Result<Option<Measurement>, Error>;
}

/// Direction in which a figure improves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Better {
    /// For latencies.
    Lower,
    /// For rates.
    Higher,
}

pub(super) struct Baseline<'a> {
    pub(super) methods: &'a [WriteMethod],
    pub(super) patterns: Vec<WritePattern>,
    /// Bytes of a run; `None` for a share of the round's time.
    pub(super) bytes: Option<u64>,
    /// Converts the result of a run to the unit of our figure.
    pub(super) metric: &'a dyn Fn(&Measurement, WritePattern) -> f64,
}

#[derive(Debug, Default)]
struct RoundResults {
    ours: Vec<f64>,
    baseline: BTreeMap<(WriteMethod, usize), Vec<f64>>,
}

/// Measures our code and the baseline in alternating rounds.
pub(super) fn compare_with_baseline(
    runner: &impl BaselineRunner,
    better: Better,
    baseline: &Baseline<'_>,
    mut run_ours: impl FnMut() -> Result<f64, Error>,
) -> Result<Row, Error> {
    let mut results = RoundResults::default();
    for round in 0..runner.rounds() {
        runner.before_round()?;

        // The order alternates, so that neither always runs after the other.
        if round % 2 == 0 {
            run_baselines(runner, baseline, &mut results)?;
            results.ours.push(run_ours()?);
        } else {
            results.ours.push(run_ours()?);
            run_baselines(runner, baseline, &mut results)?;
        }
    }

    Ok(results.row(better, &baseline.patterns))
}

fn run_baselines(
    runner: &impl BaselineRunner,
    baseline: &Baseline<'_>,
    results: &mut RoundResults,
) -> Result<(), Error> {
    let runs =
        u32::try_from(baseline.methods.len() * baseline.patterns.len()).unwrap_or(u32::MAX).max(1);
    let limit = baseline.bytes.map_or(RunLimit::Time(ROUND_TIME * 2 / runs), RunLimit::Bytes);
    for method in baseline.methods {
        for (number, pattern) in baseline.patterns.iter().enumerate() {
            if let Some(measured) = runner.run_baseline(*method, *pattern, limit)? {
                let figure = (baseline.metric)(&measured, *pattern);
                results.baseline.entry((*method, number)).or_default().push(figure);
            }
        }
    }
    Ok(())
}

impl RoundResults {
    fn row(self, better: Better, patterns: &[WritePattern]) -> Row {
        let medians = self.baseline.iter().map(|(key, figures)| (key, median(figures.clone())));
        let best = match better {
            Better::Lower => medians.min_by(|(_, left), (_, right)| left.total_cmp(right)),
            Better::Higher => medians.max_by(|(_, left), (_, right)| left.total_cmp(right)),
        };
        let Some((key @ (method, pattern), _)) = best else {
            return Row { ours: median(self.ours), ..Row::default() };
        };

        let mut row = Row::paired(self.ours, self.baseline[key].clone());
        row.raw_method = patterns.get(*pattern).map(|pattern| {
            let WritePattern { write_bytes, in_flight } = pattern;
            format!("{}, {} KiB, {in_flight} in flight", method.label(), write_bytes / 1024)
        });
        row
    }
}

/// Compares two measurements of our own code in alternating rounds. The second one takes the place
/// of the baseline.
pub(super) fn compare(
    rounds: u32,
    mut run_ours: impl FnMut() -> Result<f64, Error>,
    mut run_other: impl FnMut() -> Result<f64, Error>,
) -> Result<Row, Error> {
    let mut figures = Vec::new();
    let mut other_results = Vec::new();
    for round in 0..rounds {
        if round % 2 == 0 {
            other_results.push(run_other()?);
            figures.push(run_ours()?);
        } else {
            figures.push(run_ours()?);
            other_results.push(run_other()?);
        }
    }

    Ok(Row::paired(figures, other_results))
}

/// Returns the median; for an even number of figures, the mean of the middle two.
pub(super) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let upper = figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN);
    let lower = figures.get(figures.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN);
    f64::midpoint(lower, upper)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_does_not_depend_on_order() {
        assert!((median(vec![9.0, 1.0, 2.0]) - 2.0).abs() < 1e-9);
        assert!((median(vec![4.0, 1.0, 2.0, 9.0]) - 3.0).abs() < 1e-9);
        assert!(median(Vec::new()).is_nan());
    }

    #[test]
    fn ratios_pair_rounds_and_use_the_method_with_the_best_median() {
        let pattern = WritePattern { write_bytes: 4096, in_flight: 1 };
        let results = RoundResults {
            ours: vec![10.0, 40.0, 30.0],
            baseline: BTreeMap::from([
                ((WriteMethod::CachedDsync, 0), vec![20.0, 80.0, 60.0]),
                ((WriteMethod::DirectDsync, 0), vec![900.0, 1.0, 1.0]),
            ]),
        };

        let row = results.row(Better::Higher, &[pattern]);
        assert_eq!(row.ratios, [0.5, 0.5, 0.5]);
        assert!(row.raw_method.is_some_and(|method| method.starts_with("buffered, RWF_DSYNC")));
    }
}
