//! The rows of an export, as `kv scan`, `backup export` and `store dump` print them.

use std::io::{BufRead, BufReader, Read};

use outrigger_input::csv::Error;
use outrigger_input::decoded;
use outrigger_kv::internals::{is_header_line, parse_export_line};
use outrigger_kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use super::format::has_quoted_field;
use super::rows::{Row, RowReader};

/// An escape of JSON has at most six bytes.
const MAX_LINE_BYTES: u64 = 6 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) as u64 + 1024;

pub(super) struct ExportRows {
    file: BufReader<Box<dyn Read>>,
    /// The last line that was read, with its end, and its number.
    line: Vec<u8>,
    number: usize,
    refuses_quotes: bool,
}

impl ExportRows {
    pub(super) fn new(file: Box<dyn Read>) -> Self {
        Self {
            file: BufReader::with_capacity(64 << 10, Box::new(decoded(file))),
            line: Vec::new(),
            number: 0,
            refuses_quotes: false,
        }
    }

    /// For a file that is not known to be an export: stops at a line that a spreadsheet may have
    /// quoted.
    pub(super) fn refusing_quotes(self) -> Self {
        Self { refuses_quotes: true, ..self }
    }

    /// Returns the first line that is not empty, if there is one.
    pub(super) fn first_line(mut self) -> Option<String> {
        // A line that cannot be read in full is reported by the reader of its format.
        let is_empty = self.advance().is_ok_and(|has_line| !has_line);
        (!is_empty).then(|| String::from_utf8_lossy(self.text()).into_owned())
    }

    /// Reads the next line that is not empty.
    fn advance(&mut self) -> Result<bool, Error> {
        loop {
            self.line.clear();
            self.number += 1;
            match (&mut self.file).take(MAX_LINE_BYTES).read_until(b'\n', &mut self.line) {
                Ok(0) => return Ok(false),
                Ok(bytes) if bytes as u64 == MAX_LINE_BYTES => {
                    return Err(Error {
                        can_continue: false,
                        ..self.error("is longer than any row")
                    });
                }
                Ok(_) if self.text().is_empty() => {}
                Ok(_) => return Ok(true),
                Err(cause) => {
                    let error = self.error(&format!("cannot be read: {cause}"));
                    return Err(Error { can_continue: false, ..error });
                }
            }
        }
    }

    /// Returns the line without its end. An export escapes every CR, so one at the end is Windows'.
    fn text(&self) -> &[u8] {
        let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        line.strip_suffix(b"\r").unwrap_or(line)
    }

    fn error(&self, cause: &str) -> Error {
        Error { line: self.number, cause: cause.to_owned(), can_continue: true }
    }

    fn parse(&self) -> Result<Row, &'static str> {
        if !self.line.ends_with(b"\n") {
            return Err(
                "has no line end, so the export may be truncated; if it is complete, add one",
            );
        }

        // Joined files have a byte order mark in their middle. An export escapes those of its rows.
        let text = str::from_utf8(self.text())
            .map_err(|_| "is not UTF-8; save the file in that encoding")?;
        let text = text.trim_start_matches('\u{FEFF}');
        if self.number == 1 && is_header_line(text) {
            return Err(
                "looks like the header of a table with tabs; save the table as CSV, with commas, or \
                 put an empty line before a row whose key is `key`",
            );
        }
        if text == "\t" {
            return Err(
                "has nothing but a tab, like an empty row of a spreadsheet; remove the line",
            );
        }
        if text.contains('\r') {
            return Err("has a carriage return; save the file with LF or CRLF as its line ends");
        }

        let (key, value) = parse_export_line(text)
            .ok_or("is no row of an export, which has a key, a tab and a value, or is in JSON")?;
        if key.len() > MAX_KEY_BYTES || value.len() > MAX_VALUE_BYTES {
            return Err("has a key or a value that is too large");
        }
        Ok(Row { key, value })
    }
}

impl RowReader for ExportRows {
    fn next_row(&mut self) -> Result<Option<Row>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        let row = self.parse().map_err(|cause| self.error(cause))?;

        if self.refuses_quotes && has_quoted_field(self.text()) {
            let cause = "has a field in quotes, as in a table from a spreadsheet; save such a table \
                         as CSV, or pass --export if the quotes belong to the row";
            return Err(Error { can_continue: false, ..self.error(cause) });
        }
        Ok(Some(row))
    }
}
