//! Reads the rows of a CSV file for a table, as WarehousePG's `COPY` would.
//!
//! SQLite stores any text in a number column, and then sums `1,250.50` as 1. So the fields are
//! checked here, where their line is known.

use std::collections::BTreeSet;
use std::io::Read;

use outrigger_input::csv::{Reader, Row};
use serde_json::{Value, json};

use crate::Error;
use crate::schema::words;
use crate::table::quote;

/// What the declared type of a column allows. SQLite's affinity would not do, because it takes `DATE`
/// and `POINT` for numbers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Integer,
    Real,
    Blob,
    Text,
}

impl Kind {
    fn of(declared: &str) -> Self {
        let word = words(declared).find(|word| word != "unsigned" && word != "big");
        match word.unwrap_or_default().trim_end_matches(char::is_numeric) {
            "int" | "integer" | "tinyint" | "smallint" | "mediumint" | "bigint" | "serial"
            | "smallserial" | "bigserial" => Self::Integer,
            "real" | "double" | "float" | "numeric" | "decimal" | "dec" | "number" | "money" => {
                Self::Real
            }
            "blob" | "bytea" => Self::Blob,
            _ => Self::Text,
        }
    }

    /// Returns the value of a field, or the rest of a sentence about its column.
    fn value_of(self, field: &str) -> Result<Value, String> {
        if self == Self::Blob
            && let Some(digits) = field.strip_prefix(r"\x")
        {
            if digits.len() % 2 != 0 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(r"begins with \x, but is no blob in hexadecimal".to_owned());
            }
            return Ok(json!([digits]));
        }
        if matches!(self, Self::Blob | Self::Text) {
            return Ok(field.into());
        }

        let text = field.trim_ascii();
        let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
        let is_whole =
            text.trim_start_matches(['+', '-']).bytes().all(|byte| byte.is_ascii_digit());
        match text.parse::<f64>() {
            Ok(number) if number.is_nan() => {}
            Ok(_) if self == Self::Integer && is_whole && text.parse::<i64>().is_err() => {
                return Err("has an integer that does not fit into 64 bits".to_owned());
            }
            Ok(_) if has_digit => return Ok(field.into()),
            // SQLite has no word for an infinity, but rounds these to one.
            Ok(number) => return Ok(if number > 0.0 { "9e999" } else { "-9e999" }.into()),
            Err(_) => {}
        }

        let shown: String = field.chars().take(40).collect();
        Err(format!(
            "holds numbers, but has {shown:?}; write a number as in -1250.5, or name the marker for \
             NULL with --null"
        ))
    }
}

/// The rows of a file. In a row, a blob is an array that holds its hexadecimal digits.
pub(crate) struct Rows<'a> {
    file: Reader<'a>,
    row: Row,
    kinds: Vec<Kind>,
    key: usize,
    null: &'a str,
}

impl<'a> Rows<'a> {
    /// Reads the header. `columns` are the names and the declared types of the table's columns.
    pub(crate) fn new(
        file: impl Read + 'a,
        columns: &[(String, String)],
        key: &str,
        null: &'a str,
    ) -> Result<Self, Error> {
        let file = Reader::new(file)?;
        let key = file.find_column(key, "--key")?;

        let mut kinds = Vec::new();
        let mut seen = BTreeSet::new();
        for name in file.columns() {
            // SQLite would keep only one of the values.
            if !seen.insert(name.to_ascii_lowercase()) {
                return Err(format!("line 1: the file has more than one column {name:?}").into());
            }
            let Some((_, declared)) = columns.iter().find(|it| it.0.eq_ignore_ascii_case(name))
            else {
                let known = quote(columns.iter().map(|(name, _)| name));
                return Err(
                    format!("line 1: the table has no column {name:?}, only {known}").into()
                );
            };
            kinds.push(Kind::of(declared));
        }
        Ok(Self { file, row: Row::default(), kinds, key, null })
    }

    pub(crate) fn columns(&self) -> &[String] {
        self.file.columns()
    }

    /// Returns the text of a row's key, which is empty for NULL.
    pub(crate) fn key_of<'r>(&self, row: &'r [Value]) -> &'r str {
        let key = &row[self.key];
        key.get(0).unwrap_or(key).as_str().unwrap_or_default()
    }

    pub(crate) fn read(&mut self) -> Result<Option<Vec<Value>>, Error> {
        let Self { file, row, kinds, null, .. } = self;
        if !file.read(row)? {
            return Ok(None);
        }
        if row.is_blank() && kinds.len() > 1 {
            return Err(format!(
                "line {}: has nothing but commas, as a spreadsheet writes an unused row; delete it, \
                 or write a row of NULLs with the marker that --null names",
                row.line()
            )
            .into());
        }

        let values = row.iter().zip(&*kinds).enumerate().map(|(column, (field, kind))| {
            if field == *null && !row.is_quoted(column) {
                return Ok(Value::Null);
            }
            kind.value_of(field).map_err(|fault| file.error_in(row, column, &fault))
        });
        Ok(Some(values.collect::<Result<_, _>>()?))
    }
}
