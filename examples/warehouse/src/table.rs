//! The result of a query, and its text as CSV.

use std::io::{self, Write};

use outrigger_input::csv::quote_field;
use serde_json::{Value, from_value};

use crate::{Error, server};

/// The result of a query.
#[derive(PartialEq, Default, Debug)]
pub struct Table {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows, in which a blob is an array of bytes, and an infinity is `{"real": "Inf"}`.
    pub rows: Vec<Vec<Value>>,
}

impl Table {
    pub(crate) fn from_answers(answers: impl IntoIterator<Item = Value>) -> Result<Self, Error> {
        let mut table = Self::default();
        for mut answer in answers {
            let columns = answer.get_mut("columns").ok_or("the statement is no query")?;
            let columns: Vec<String> = from_value(columns.take())?;
            if !table.columns.is_empty() && columns != table.columns {
                let [one, other] = [&table.columns, &columns].map(quote);
                let advice = "the schema has changed during the query";
                return Err(format!(
                    "one content has the columns {one}, and another {other}; {advice}"
                )
                .into());
            }

            table.columns = columns;
            table.rows.append(&mut from_value(answer["rows"].take())?);
        }
        Ok(table)
    }

    /// Runs a query in a local SQLite, which has these rows as the table `results`.
    pub fn combine(&self, sql: &str) -> Result<Self, Error> {
        let local = rusqlite::Connection::open_in_memory()?;
        local.execute_batch(&format!("CREATE TABLE results ({})", quote(&self.columns)))?;

        let parameters = vec!["?"; self.columns.len()].join(", ");
        let insert = format!("INSERT INTO results VALUES ({parameters})");
        for row in &self.rows {
            server::execute(&local, &insert, row)?;
        }
        Self::from_answers([server::execute(&local, sql, &[])?])
    }

    /// Writes the table as CSV that a load reads back. `null` is the marker for NULL.
    pub fn write_csv(&self, mut out: impl Write, null: &str) -> io::Result<()> {
        let names: Vec<_> = self.columns.iter().map(|name| quote_field(name, null)).collect();
        writeln!(out, "{}", names.join(","))?;

        for row in &self.rows {
            let fields: Vec<_> = row.iter().map(|cell| to_field(cell, null)).collect();
            writeln!(out, "{}", fields.join(","))?;
        }
        out.flush()
    }
}

fn to_field(cell: &Value, null: &str) -> String {
    let text = match cell {
        Value::Null => return null.to_owned(),
        Value::String(text) => return quote_field(text, null),
        // A blob is written as WarehousePG writes a `bytea`.
        Value::Array(bytes) => {
            let digits = bytes.iter().filter_map(Value::as_u64).map(|byte| format!("{byte:02x}"));
            digits.fold(r"\x".to_owned(), |text, digits| text + &digits)
        }
        other => other["real"].as_str().map_or_else(|| other.to_string(), str::to_owned),
    };
    quote_field(&text, null)
}

/// Returns the names as a list of SQL identifiers. Unlike double quotes, backquotes never turn an
/// unknown name into a string.
pub(crate) fn quote(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted = names.into_iter().map(|name| format!("`{}`", name.as_ref().replace('`', "``")));
    quoted.collect::<Vec<_>>().join(", ")
}
