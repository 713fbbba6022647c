//! Result of a benchmark case, and the table of all results.

use outrigger_testkit::Error;
use serde::Serialize;

use super::comparison::median;
use super::counts::{Counter, Counts};
use super::load_average;
use crate::output::{Verdict, print_json, print_line};

/// Target of a case.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) enum Aim {
    /// The case has no target.
    #[default]
    Informational,
    /// The case cannot be measured here.
    Skipped,
    /// For our value.
    AtLeast(f64),
    /// For our value.
    AtMost(f64),
    /// For the ratio of our value to the baseline.
    RatioAtLeast(f64),
    /// For the ratio of our value to the baseline.
    RatioAtMost(f64),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    pub(super) unit: &'static str,
    /// Median of all rounds.
    pub(super) ours: f64,
    /// Median of the best baseline method.
    pub(super) raw: Option<f64>,
    /// Name of that method.
    pub(super) raw_method: Option<String>,
    /// Our value divided by the baseline, round by round.
    pub(super) ratios: Vec<f64>,
    /// Our value and the baseline's in each round, if the case keeps them.
    pub(super) rounds: Vec<(f64, f64)>,
    pub(super) counts: Counts,
    pub(super) aim: Aim,
    pub(super) note: Option<String>,
}

/// Row as it is printed in JSON.
#[derive(Clone, Debug, Serialize)]
struct JsonRow {
    case: &'static str,
    unit: &'static str,
    ours: f64,
    raw: Option<f64>,
    /// Median of `ratios`.
    ratio: Option<f64>,
    ratios: Vec<f64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rounds: Vec<(f64, f64)>,
    #[serde(flatten)]
    counts: Counts,
    aim: String,
    reached: Option<bool>,
    raw_method: Option<String>,
    note: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct ResultTable {
    bench: &'static str,
    rounds: u32,
    method: String,
    load_average_before: String,
    load_average_after: String,
    cases: Vec<JsonRow>,
    /// Why further cases are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<String>,
    #[serde(skip)]
    is_json: bool,
}

impl Row {
    /// Returns the row for our values and those of the baseline in the same rounds.
    pub(super) fn paired(ours: Vec<f64>, baseline: Vec<f64>) -> Self {
        let rounds: Vec<_> = ours.iter().copied().zip(baseline.iter().copied()).collect();
        let ratios = rounds.iter().map(|(ours, baseline)| ours / baseline).collect();
        Self { ours: median(ours), raw: Some(median(baseline)), ratios, rounds, ..Self::default() }
    }

    pub(super) fn with_counts(self, counter: Counter) -> Self {
        Self { counts: counter.counts(), ..self }
    }

    pub(super) fn with_aim(self, unit: &'static str, aim: Aim) -> Self {
        Self { unit, aim, ..self }
    }

    /// Returns a row without a value, and with the reason.
    pub(super) fn skipped(unit: &'static str, reason: &str) -> Self {
        Self { ours: f64::NAN, note: Some(reason.to_owned()), ..Self::default() }
            .with_aim(unit, Aim::Skipped)
    }

    fn into_json_row(self, case: &'static str) -> JsonRow {
        let ratio = (!self.ratios.is_empty()).then(|| median(self.ratios.clone()));
        let (aim, reached) = match self.aim {
            Aim::Informational => ("no aim".to_owned(), None),
            Aim::Skipped => ("not measured".to_owned(), None),
            Aim::AtLeast(least) => (format!("at least {least}"), Some(self.ours >= least)),
            Aim::AtMost(most) => (format!("at most {most}"), Some(self.ours <= most)),
            Aim::RatioAtLeast(least) => {
                (format!("at least {least} of raw"), ratio.map(|ratio| ratio >= least))
            }
            Aim::RatioAtMost(most) => {
                (format!("at most {most} of raw"), ratio.map(|ratio| ratio <= most))
            }
        };

        JsonRow {
            case,
            unit: self.unit,
            ours: self.ours,
            raw: self.raw,
            ratio,
            ratios: self.ratios,
            rounds: self.rounds,
            counts: self.counts,
            aim,
            reached,
            raw_method: self.raw_method,
            note: self.note,
        }
    }
}

impl JsonRow {
    fn print_text(&self) -> Result<(), Error> {
        let figure = |figure: Option<f64>| match figure {
            Some(figure) if figure >= 1000.0 => format!("{figure:.0}"),
            Some(figure) if !figure.is_nan() => format!("{figure:.2}"),
            _ => "-".to_owned(),
        };

        let verdict = match self.reached {
            Some(true) => "reached",
            Some(false) => "NOT reached",
            None => "",
        };

        print_line(format_args!(
            "{:<38} {:>10} {:>10} {:<16} {:>6}  {} {verdict}",
            self.case,
            figure(Some(self.ours)),
            figure(self.raw),
            self.unit,
            figure(self.ratio),
            self.aim,
        ))?;

        let counts = Some(self.counts.to_string()).filter(|text| !text.is_empty());
        for more in self.raw_method.iter().chain(&counts).chain(&self.note) {
            print_line(format_args!("    {more}"))?;
        }
        Ok(())
    }
}

impl ResultTable {
    pub(super) fn new(bench: &'static str, method: String, rounds: u32, is_json: bool) -> Self {
        Self {
            bench,
            rounds,
            method,
            load_average_before: load_average(),
            load_average_after: String::new(),
            cases: Vec::new(),
            failed: None,
            is_json,
        }
    }

    /// Adds a row. As text it is printed at once, because a suite takes minutes.
    pub(super) fn add(&mut self, case: &'static str, row: Row) -> Result<(), Error> {
        let row = row.into_json_row(case);
        if !self.is_json {
            row.print_text()?;
        }
        self.cases.push(row);
        Ok(())
    }

    /// Prints what was measured, even if a later case failed.
    ///
    /// # Errors
    /// The error with which the benchmark ended, or that of the output.
    pub(super) fn finish(self, outcome: Result<(), Error>) -> Result<Verdict, Error> {
        let printed = match self.into_printable(&outcome) {
            Some(table) => table.print(),
            None => Ok(()),
        };
        outcome?;
        printed?;
        Ok(Verdict::Good)
    }

    /// Adds how the benchmark ended. Returns `None` if there is nothing to print.
    fn into_printable(mut self, outcome: &Result<(), Error>) -> Option<Self> {
        self.failed = outcome.as_ref().err().map(Error::to_string);
        if self.failed.is_some() && self.cases.is_empty() {
            return None;
        }
        Some(self)
    }

    /// Prints the whole table as JSON, or the last line of the text.
    fn print(mut self) -> Result<(), Error> {
        self.load_average_after = load_average();
        if self.is_json {
            return Ok(print_json(&self)?);
        }

        Ok(print_line(format_args!(
            "write method: {}; medians of {} rounds; load average {} before, {} after",
            self.method, self.rounds, self.load_average_before, self.load_average_after
        ))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_json_table() -> ResultTable {
        let is_json = true;
        ResultTable::new("stream", String::new(), 1, is_json)
    }

    #[test]
    fn a_skipped_row_has_a_reason_and_no_value() {
        let mut table = empty_json_table();
        table.add("processor", Row::skipped("cycles a byte", "no clock")).unwrap();
        let printed = serde_json::to_value(&table).unwrap();
        let row = &printed["cases"][0];
        assert!(row["ours"].is_null() && row["reached"].is_null(), "{row}");
        assert_eq!(row["note"], "no clock");
    }

    #[test]
    fn measured_rows_are_printed_even_if_a_later_case_failed() {
        let failed = Err(Error::from("no mirror"));

        assert!(empty_json_table().into_printable(&failed).is_none());

        let mut table = empty_json_table();
        table.add("first", Row::default()).unwrap();
        let printed = serde_json::to_value(table.into_printable(&failed)).unwrap();
        assert_eq!(printed["cases"][0]["case"], "first");
        assert_eq!(printed["failed"], "no mirror");
    }
}
