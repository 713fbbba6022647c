//! Reads the rows of a CSV file for a table, as WarehousePG's `COPY` would.

use std::collections::BTreeSet;
use std::io::Read;

use outrigger_input::csv::{Reader, Row};
use serde_json::Value;

use crate::Error;
use crate::column::Column;
use crate::table::quote;

/// The rows of a file. In a row, a blob is an array that holds its hexadecimal digits.
pub(crate) struct Rows<'a> {
    file: Reader<'a>,
    row: Row,
    /// The table's column for each one of the file.
    targets: Vec<Column>,
    key: usize,
    null: &'a str,
}

impl<'a> Rows<'a> {
    /// Reads the header. `columns` are those of the table.
    pub(crate) fn new(
        file: impl Read + 'a,
        columns: &[Column],
        key: &str,
        null: &'a str,
    ) -> Result<Self, Error> {
        let file = Reader::new(file)?;
        let key = file.find_column(key, "--key")?;

        let mut targets = Vec::new();
        let mut seen = BTreeSet::new();
        for name in file.columns() {
            // SQLite would keep only one of the values.
            if !seen.insert(name.to_ascii_lowercase()) {
                return Err(format!("line 1: the file has more than one column {name:?}").into());
            }
            let Some(column) = columns.iter().find(|it| it.name.eq_ignore_ascii_case(name)) else {
                let known = quote(columns.iter().map(|column| &column.name));
                return Err(
                    format!("line 1: the table has no column {name:?}, only {known}").into()
                );
            };
            targets.push(column.clone());
        }
        Ok(Self { file, row: Row::default(), targets, key, null })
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
        let Self { file, row, targets, null, .. } = self;
        if !file.read(row)? {
            return Ok(None);
        }
        if row.is_blank() && targets.len() > 1 {
            return Err(format!(
                "line {}: has nothing but commas, as a spreadsheet writes an unused row; delete it, \
                 or write a row of NULLs with the marker that --null names",
                row.line()
            )
            .into());
        }

        let values = row.iter().zip(&*targets).enumerate().map(|(index, (field, column))| {
            let field = (field != *null || row.is_quoted(index)).then_some(field);
            column.value_of(field).map_err(|fault| file.error_in(row, index, &fault))
        });
        Ok(Some(values.collect::<Result<_, _>>()?))
    }
}
