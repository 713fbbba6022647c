//! The output of a command: lines, values and tables, printed as text or as one JSON object.
//!
//! A command collects its output in a [`Page`], and `--json` only chooses how that is printed. So
//! both forms hold the same values, and neither is shortened. On a terminal, [`OutputStyle`] adds
//! colours and wraps what is too wide.

use std::time::Duration;

use anstyle::Style;
use comfy_table::{Table as Grid, presets};
use outrigger_cluster::internals::Dbid;
use outrigger_wal::{Lsn, ShardId};
use serde_json::{Map, Value, json};

use super::time::rough_duration;
use crate::colour::{self, Colours};
use crate::output::{Lines, print_json};
use crate::wrap::{self, longest_word, terminal_width, wrap};
use crate::{Error, advice};

/// Marks table rows that need attention.
const BAD_ROW_MARK: &str = "<<<<<<<<";
const RULE_WIDTH: usize = 53;

/// A single value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cell {
    Text(String),
    /// Printed one below the other; a list in JSON.
    Lines(Vec<String>),
    Number(u64),
    Signed(i64),
    Flag(bool),
    /// Printed as `3 days`; a number in JSON.
    Seconds(u64),
    /// Printed as `0/C000000`; a number in JSON.
    Lsn(Lsn),
    /// An unknown value, or one that does not apply. This text is printed; JSON has null.
    Missing(&'static str),
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<&String> for Cell {
    fn from(text: &String) -> Self {
        Self::Text(text.clone())
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<u64> for Cell {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<u16> for Cell {
    fn from(number: u16) -> Self {
        Self::Number(number.into())
    }
}

impl From<usize> for Cell {
    fn from(count: usize) -> Self {
        Self::Number(count as u64)
    }
}

impl From<Dbid> for Cell {
    fn from(dbid: Dbid) -> Self {
        dbid.0.into()
    }
}

impl From<ShardId> for Cell {
    fn from(shard: ShardId) -> Self {
        Self::Signed(shard.0.into())
    }
}

impl From<Lsn> for Cell {
    fn from(lsn: Lsn) -> Self {
        Self::Lsn(lsn)
    }
}

impl From<bool> for Cell {
    fn from(flag: bool) -> Self {
        Self::Flag(flag)
    }
}

impl Cell {
    /// A value that does not apply.
    pub(super) const DASH: Self = Self::Missing("-");
    /// A value that has not been reported, in WarehousePG's spelling.
    pub(super) const UNKNOWN: Self = Self::Missing("Unknown");

    /// Returns the value, or a missing one that is printed as `placeholder`.
    pub(super) fn or_missing(value: Option<impl Into<Self>>, placeholder: &'static str) -> Self {
        value.map_or(Self::Missing(placeholder), Into::into)
    }

    pub(super) fn or_dash(value: Option<impl Into<Self>>) -> Self {
        value.map_or(Self::DASH, Into::into)
    }

    pub(super) fn or_unknown(value: Option<impl Into<Self>>) -> Self {
        value.map_or(Self::UNKNOWN, Into::into)
    }

    pub(super) fn text(&self) -> String {
        match self {
            Self::Lines(lines) => advice::complete(&lines.join("\n")),
            Self::Text(text) => advice::complete(text),
            Self::Number(number) => number.to_string(),
            Self::Signed(number) => number.to_string(),
            Self::Flag(flag) => if *flag { "yes" } else { "no" }.to_owned(),
            Self::Seconds(seconds) => rough_duration(Duration::from_secs(*seconds)),
            Self::Lsn(lsn) => lsn.to_string(),
            Self::Missing(word) => (*word).to_owned(),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Text(text) => json!(advice::complete(text)),
            Self::Lines(lines) => lines.iter().map(|line| advice::complete(line)).collect(),
            Self::Number(number) | Self::Seconds(number) => json!(number),
            Self::Signed(number) => json!(number),
            Self::Flag(flag) => json!(flag),
            Self::Lsn(lsn) => json!(lsn.0),
            Self::Missing(_) => Value::Null,
        }
    }
}

/// The title of a table or of facts that are printed without one.
pub(super) const UNTITLED: &str = "";

/// The name of a value: as a label, and as a JSON key.
pub(super) type Label = (&'static str, &'static str);

/// Lists columns whose labels are also their JSON keys.
macro_rules! columns {
    ($($name:ident)*) => { &[$((stringify!($name), stringify!($name))),*] };
}
pub(super) use columns;

/// A value with its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Fact {
    /// The name that is printed.
    pub(super) title: &'static str,
    /// The name in JSON.
    key: &'static str,
    pub(super) value: Cell,
}

impl Fact {
    pub(super) fn new(title: &'static str, key: &'static str, value: impl Into<Cell>) -> Self {
        Self { title, key, value: value.into() }
    }
}

/// A row of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Row {
    pub(super) cells: Vec<Cell>,
    /// Whether the row needs attention.
    pub(super) bad: bool,
}

impl Row {
    pub(super) fn new(cells: impl IntoIterator<Item = Cell>) -> Self {
        Self { cells: cells.into_iter().collect(), bad: false }
    }

    pub(super) fn bad_if(self, bad: bool) -> Self {
        Self { bad, ..self }
    }

    /// Names each cell after its column.
    fn facts(&self, columns: &[Label]) -> Vec<Fact> {
        let cells = columns.iter().zip(&self.cells);
        cells.map(|(&(title, key), cell)| Fact::new(title, key, cell.clone())).collect()
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Part {
    Line(String),
    Rule,
    Remark { key: &'static str, text: String },
    Facts { key: &'static str, title: String, facts: Vec<Fact> },
    Blocks { key: &'static str, blocks: Vec<Vec<Fact>> },
    Rows { key: &'static str, title: String, columns: &'static [Label], rows: Vec<Row> },
}

/// The output of a command.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Page {
    parts: Vec<Part>,
}

impl Page {
    /// Adds a line that is not part of the JSON.
    pub(super) fn line(&mut self, text: impl Into<String>) -> &mut Self {
        self.parts.push(Part::Line(advice::complete(&text.into())));
        self
    }

    /// Adds a separator line that is not part of the JSON.
    pub(super) fn rule(&mut self) -> &mut Self {
        self.parts.push(Part::Rule);
        self
    }

    /// Adds a line that also goes into a JSON list under this key.
    pub(super) fn remark(&mut self, key: &'static str, text: impl Into<String>) -> &mut Self {
        self.parts.push(Part::Remark { key, text: advice::complete(&text.into()) });
        self
    }

    /// Adds named values. The title may be [`UNTITLED`].
    pub(super) fn facts(
        &mut self,
        key: &'static str,
        title: impl Into<String>,
        facts: Vec<Fact>,
    ) -> &mut Self {
        self.parts.push(Part::Facts { key, title: title.into(), facts });
        self
    }

    /// Adds a list of such values.
    pub(super) fn blocks(&mut self, key: &'static str, blocks: Vec<Vec<Fact>>) -> &mut Self {
        self.parts.push(Part::Blocks { key, blocks });
        self
    }

    /// Adds a table. The title may be [`UNTITLED`].
    pub(super) fn rows(
        &mut self,
        key: &'static str,
        title: impl Into<String>,
        columns: &'static [Label],
        rows: Vec<Row>,
    ) -> &mut Self {
        self.parts.push(Part::Rows { key, title: title.into(), columns, rows });
        self
    }

    pub(super) fn print(&self, json: bool) -> Result<(), Error> {
        if json {
            return print_json(&self.json());
        }
        self.print_text()
    }

    pub(super) fn print_text(&self) -> Result<(), Error> {
        self.print_within(None)
    }

    /// Prints the page so that it fits the terminal. This suits only a page whose commands are in
    /// backticks, because any other text may be broken into lines.
    pub(super) fn print_wrapped(&self) -> Result<(), Error> {
        self.print_within(terminal_width(&std::io::stdout()))
    }

    fn print_within(&self, width: Option<usize>) -> Result<(), Error> {
        let text = self.render(OutputStyle { colours: Colours::of_stdout(), width });
        let mut lines = Lines::new();
        lines.text(format_args!("{text}"))?;
        lines.finish()
    }

    /// Returns the page as text, without a final line break.
    pub(super) fn text(&self) -> String {
        self.text_within(None)
    }

    pub(super) fn text_within(&self, width: Option<usize>) -> String {
        self.render(OutputStyle { colours: Colours::Off, width })
    }

    fn render(&self, style: OutputStyle) -> String {
        self.parts.iter().map(|part| style.part(part)).collect::<Vec<_>>().join("\n")
    }

    /// Returns the page as one JSON object.
    pub(super) fn json(&self) -> Map<String, Value> {
        let mut object = Map::new();
        for part in &self.parts {
            match part {
                Part::Line(_) | Part::Rule => {}
                Part::Remark { key, text } => {
                    let list = object.entry(*key).or_insert_with(|| json!([]));
                    if let Value::Array(list) = list {
                        list.push(json!(text));
                    }
                }
                Part::Facts { key, facts, .. } => {
                    object.insert((*key).to_owned(), Value::Object(object_of(facts)));
                }
                Part::Blocks { key, blocks } => {
                    let blocks = blocks.iter().map(|facts| Value::Object(object_of(facts)));
                    object.insert((*key).to_owned(), blocks.collect());
                }
                Part::Rows { key, columns, rows, .. } => {
                    object.insert((*key).to_owned(), objects_of(columns, rows));
                }
            }
        }

        object
    }
}

/// Returns one object for each row. If any row needs attention, all of them get the key `bad`.
fn objects_of(columns: &[Label], rows: &[Row]) -> Value {
    let has_bad_row = rows.iter().any(|row| row.bad);
    let mut objects = Vec::new();
    for row in rows {
        let mut object = object_of(&row.facts(columns));
        if has_bad_row {
            object.insert("bad".to_owned(), json!(row.bad));
        }
        objects.push(Value::Object(object));
    }
    Value::Array(objects)
}

fn object_of(facts: &[Fact]) -> Map<String, Value> {
    facts.iter().map(|fact| (fact.key.to_owned(), fact.value.json())).collect()
}

/// Returns the style of the remarks and values under a JSON key.
fn style_of(key: &str) -> Style {
    match key {
        "banners" | "failed" | "left" => colour::BAD,
        "warnings" | "what" => colour::WARNING,
        "notes" => colour::GOOD,
        "next" => colour::COMMAND,
        _ => Style::new(),
    }
}

/// What an output can show.
#[derive(Clone, Copy, Debug)]
struct OutputStyle {
    colours: Colours,
    /// The number of columns; `None` if lines may have any length.
    width: Option<usize>,
}

impl OutputStyle {
    fn part(self, part: &Part) -> String {
        match part {
            Part::Line(text) => wrap(text, 0, self.width),
            Part::Remark { key, text } => self.line(style_of(key), text),
            Part::Rule => self.rule(),
            Part::Facts { title, facts, .. } => self.titled(title, &self.facts(facts)),
            Part::Blocks { blocks, .. } => {
                self.blocks(blocks.iter().map(|block| self.facts(block)))
            }
            Part::Rows { title, columns, rows, .. } => {
                self.titled(title, &self.table(columns, rows))
            }
        }
    }

    fn titled(self, title: &str, text: &str) -> String {
        match title {
            UNTITLED => text.to_owned(),
            title => format!("{}\n{text}", self.line(colour::TITLE, title)),
        }
    }

    fn line(self, style: Style, text: &str) -> String {
        self.colours.paint(style, &wrap(text, 0, self.width))
    }

    fn rule(self) -> String {
        "-".repeat(self.width.map_or(RULE_WIDTH, |width| width.min(RULE_WIDTH)))
    }

    fn blocks(self, blocks: impl Iterator<Item = String>) -> String {
        blocks.collect::<Vec<_>>().join(&format!("\n{}\n", self.rule()))
    }

    fn facts(self, facts: &[Fact]) -> String {
        let title_width = facts.iter().map(|fact| fact.title.len()).max().unwrap_or(0);
        facts.iter().map(|fact| self.fact(fact, title_width)).collect::<Vec<_>>().join("\n")
    }

    /// Returns `title = value`, with further lines of the value aligned below the first.
    fn fact(self, fact: &Fact, title_width: usize) -> String {
        let label = format!("   {:title_width$} =", fact.title);
        let indent = label.len() + 1;
        let value = fact.value.text().replace('\n', &format!("\n{:indent$}", ""));
        let text = wrap(&format!("{label} {value}"), indent, self.width);

        // The colour is added after wrapping, because its escape codes would count as columns.
        match text.split_once("= ") {
            Some((label, value)) => {
                format!("{label}= {}", self.colours.paint(style_of(fact.key), value))
            }
            None => text,
        }
    }

    /// Wraps the cells of a table that is too wide. If that is not enough, each row becomes a list.
    fn table(self, columns: &[Label], rows: &[Row]) -> String {
        let mut texts = vec![Vec::from_iter(columns.iter().map(|(title, _)| (*title).to_owned()))];
        for row in rows {
            let mark = row.bad.then(|| BAD_ROW_MARK.to_owned());
            texts.push(row.cells.iter().map(Cell::text).chain(mark).collect());
        }

        if let Some(width) = self.width {
            let Some(widths) = column_widths(&texts, width) else {
                return self.blocks(rows.iter().map(|row| self.row_as_facts(columns, row)));
            };
            for (text, width) in texts.iter_mut().flat_map(|row| row.iter_mut().zip(&widths)) {
                *text = wrap(text, 0, Some(*width));
            }
        }

        let mut grid = Grid::new();
        grid.load_style(presets::NOTHING).add_rows(texts);

        let lines = grid.lines().map(|line| format!("  {}", line.trim_end()));
        let lines = lines.map(|line| {
            if line.ends_with(BAD_ROW_MARK) { self.colours.paint(colour::BAD, &line) } else { line }
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    fn row_as_facts(self, columns: &[Label], row: &Row) -> String {
        let text = self.facts(&row.facts(columns));
        if row.bad {
            format!("{text}\n   {}", self.colours.paint(colour::BAD, BAD_ROW_MARK))
        } else {
            text
        }
    }
}

/// Narrows the widest columns until a table fits. Returns `None` if that would split a word.
fn column_widths(rows: &[Vec<String>], terminal_width: usize) -> Option<Vec<usize>> {
    let count = rows.iter().map(Vec::len).max()?;
    let narrowest = measure_columns(rows, count, longest_word);
    let mut widths = measure_columns(rows, count, wrap::columns);

    // Two spaces separate the columns, and three come before the first one.
    while widths.iter().sum::<usize>() + 2 * count + 1 > terminal_width {
        let shrinkable = widths.iter_mut().zip(&narrowest).filter(|(width, min)| **width > **min);
        *shrinkable.map(|(width, _)| width).max()? -= 1;
    }
    Some(widths)
}

/// Returns the largest `size` of a cell in each of the first `count` columns.
fn measure_columns(rows: &[Vec<String>], count: usize, size: fn(&str) -> usize) -> Vec<usize> {
    let mut widths = vec![1; count];
    for row in rows {
        for (width, text) in widths.iter_mut().zip(row) {
            *width = size(text).max(*width);
        }
    }
    widths
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Label] = &[("Segment", "segment"), ("Port", "port")];

    fn page() -> Page {
        let mut page = Page::default();
        page.line("Report")
            .rows(
                "down",
                "Downed",
                COLUMNS,
                vec![
                    Row::new(["sdw1".into(), 6000_u64.into()]),
                    Row::new(["sdw2".into(), Cell::Missing("Unknown")]).bad_if(true),
                ],
            )
            .remark("warnings", "one is down");
        page
    }

    #[test]
    fn bad_rows_end_with_the_marker() {
        let text = page().text();
        let marked: Vec<_> = text.lines().filter(|line| line.ends_with(BAD_ROW_MARK)).collect();
        assert!(matches!(marked[..], [line] if line.contains("sdw2")), "{text}");
        assert!(text.lines().all(|line| line == line.trim_end()), "{text}");
    }

    #[test]
    fn json_holds_the_same_values_as_text() {
        let json = Value::Object(page().json());
        assert_eq!(json["down"][0]["port"], 6000);
        assert_eq!(json["down"][1]["port"], Value::Null);
        assert_eq!(json["down"][1]["bad"], true);
        assert_eq!(json["warnings"][0], "one is down");
    }
}
