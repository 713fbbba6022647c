//! What a `group` command prints: the same values as text, or as one JSON object.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::error::Error;

/// Marks the rows that need attention.
const BAD_ROW_MARK: &str = "<<<<<<<<";

/// The result of a command. It is good unless it has a warning.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) rows: Vec<Row>,
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The lines of what a dry run would have done.
    pub(super) plan: Vec<String>,
}

pub(super) struct Row {
    /// Each has a title, a key for JSON, and a value.
    pub(super) columns: Vec<(&'static str, &'static str, Cell)>,
    /// What only JSON has.
    pub(super) details: Vec<(&'static str, Value)>,
    pub(super) is_bad: bool,
}

pub(super) struct Cell {
    pub(super) text: String,
    pub(super) json: Value,
}

impl Cell {
    pub(super) fn of(value: Option<impl Display + Serialize>) -> Self {
        match value {
            Some(value) => Self { text: value.to_string(), json: json!(value) },
            None => Self::missing("-"),
        }
    }

    pub(super) fn flag(flag: Option<bool>) -> Self {
        match flag {
            Some(flag) => {
                Self { text: if flag { "yes" } else { "no" }.to_owned(), json: json!(flag) }
            }
            None => Self::missing("unknown"),
        }
    }

    pub(super) fn missing(placeholder: &str) -> Self {
        Self { text: placeholder.to_owned(), json: Value::Null }
    }
}

impl Answer {
    pub(super) fn note(note: String) -> Self {
        Self { notes: vec![note], ..Self::default() }
    }

    pub(super) fn text(&self) -> String {
        let mut lines = self.table();
        lines.extend(self.notes.iter().chain(&self.warnings).chain(&self.plan).cloned());
        if !self.plan.is_empty() {
            lines.push("this is a dry run; nothing was changed".to_owned());
        }
        lines.join("\n")
    }

    fn table(&self) -> Vec<String> {
        let Some(first) = self.rows.first() else { return Vec::new() };
        let mut texts = vec![Vec::from_iter(first.columns.iter().map(|(title, ..)| *title))];
        for row in &self.rows {
            let cells = row.columns.iter().map(|(.., cell)| cell.text.as_str());
            texts.push(cells.chain(row.is_bad.then_some(BAD_ROW_MARK)).collect());
        }

        let width = |column: usize| {
            let cells = texts.iter().filter_map(|row| row.get(column));
            cells.map(|text| text.chars().count()).max().unwrap_or(0)
        };
        let line = |row: &Vec<&str>| {
            let cells = row.iter().enumerate().map(|(at, text)| format!("{text:0$}", width(at)));
            format!("   {}", Vec::from_iter(cells).join("  ").trim_end())
        };
        texts.iter().map(line).collect()
    }

    pub(super) fn json(&self) -> Value {
        if !self.plan.is_empty() {
            return json!({ "cluster": "", "plan": self.plan, "details": {} });
        }

        let has_bad_row = self.rows.iter().any(|row| row.is_bad);
        let node = |row: &Row| {
            let columns = row.columns.iter().map(|(_, key, cell)| (*key, cell.json.clone()));
            let mark = has_bad_row.then(|| ("bad", json!(row.is_bad)));
            let values = columns.chain(row.details.iter().cloned()).chain(mark);
            Value::Object(values.map(|(key, value)| (key.to_owned(), value)).collect())
        };

        let lists = [
            ("nodes", Vec::from_iter(self.rows.iter().map(node))),
            ("notes", self.notes.iter().map(|note| json!(note)).collect()),
            ("warnings", self.warnings.iter().map(|warning| json!(warning)).collect()),
        ];
        let filled = lists.into_iter().filter(|(_, list)| !list.is_empty());
        Value::Object(Map::from_iter(filled.map(|(key, list)| (key.to_owned(), list.into()))))
    }
}

/// Prints on standard output. A failure changes no verdict, and a reader may leave as `head` does.
pub(super) fn print(text: impl Display) {
    let mut out = io::stdout().lock();
    if let Err(cause) = writeln!(out, "{text}").and_then(|()| out.flush())
        && cause.kind() != io::ErrorKind::BrokenPipe
    {
        print_error(format_args!("warning: standard output: cannot be written: {cause}"));
    }
}

pub(super) fn print_error(text: impl Display) {
    // Nobody could read the report of this failure either.
    writeln!(io::stderr().lock(), "{text}").ok();
}

/// Shows a plan, and fails unless the administrator answers the question with yes.
pub(super) fn confirm(plan: &str, question: &str) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    let shown = writeln!(out, "{plan}");
    if !io::stdin().is_terminal() {
        return Err(Error::refused(
            "nothing was done: cannot ask for confirmation without a terminal; use -a to skip the \
             question",
        ));
    }

    let mut answer = String::new();
    let asked = shown.and_then(|()| writeln!(out, "{question} y|n (default n):"));
    match asked.and_then(|()| io::stdin().read_line(&mut answer)) {
        Ok(_) if matches!(answer.trim(), "y" | "Y" | "yes") => Ok(()),
        _ => Err(Error::refused("not confirmed; nothing was changed")),
    }
}
