//! CSV files with a header, which are read as they were meant or refused with the line.
//!
//! The `csv` crate accepts a stray quote, and then reads many rows as one field. Nor does it tell
//! `""` from an empty field, which is how a file tells an empty text from NULL. So this module calls
//! that crate's parser field by field, and compares each field with the bytes that it came from.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, Read};

use csv_core::ReadFieldResult;

use crate::text::{HAS_NUL, decoded};

/// The longest row. A quote that is never closed would otherwise read the whole file into memory.
const MAX_ROW_BYTES: usize = 64 << 20;
const SEPARATORS: &str = "the first line must name the columns, with commas as separators";

/// Why a row cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {cause}")]
pub struct Error {
    /// The line on which the row begins, counted from 1.
    pub line: usize,
    /// What is wrong.
    pub cause: String,
    /// Whether the rows after it can be read.
    pub can_continue: bool,
}

/// A row. Its buffers are reused for the next one.
#[derive(Clone, Default, Debug)]
pub struct Row {
    line: usize,
    text: String,
    fields: Vec<Field>,
}

#[derive(Clone, Copy, Debug)]
struct Field {
    start: usize,
    end: usize,
    is_quoted: bool,
}

impl Row {
    /// Returns the line on which the row begins, counted from 1.
    #[must_use]
    pub const fn line(&self) -> usize {
        self.line
    }

    /// Returns the text of a field, without its quotes.
    #[must_use]
    pub fn get(&self, column: usize) -> &str {
        let field = self.fields.get(column);
        field.and_then(|field| self.text.get(field.start..field.end)).unwrap_or_default()
    }

    /// Returns whether a field was in quotes.
    #[must_use]
    pub fn is_quoted(&self, column: usize) -> bool {
        self.fields.get(column).is_some_and(|field| field.is_quoted)
    }

    /// Returns the fields.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.fields.len()).map(|column| self.get(column))
    }

    /// Returns all fields as one text, without separators.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether the line has nothing but commas, as spreadsheets write for an unused row.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.text.is_empty() && self.fields.iter().all(|field| !field.is_quoted)
    }
}

/// Reads the rows of a file, each of which has as many fields as the header.
pub struct Reader<'a> {
    file: BufReader<Box<dyn Read + 'a>>,
    parser: csv_core::Reader,
    columns: Vec<String>,
    /// The line of the next byte.
    line: usize,
    /// Where the parser writes the fields of a row.
    buffer: Vec<u8>,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    ///
    /// # Errors
    /// There is none, or its columns cannot be told apart.
    pub fn new(file: impl Read + 'a) -> Result<Self, Error> {
        let mut reader = Self {
            file: BufReader::with_capacity(64 << 10, Box::new(decoded(file))),
            parser: csv_core::Reader::new(),
            columns: Vec::new(),
            line: 1,
            buffer: vec![0; 4 << 10],
        };

        let mut header = Row::default();
        let is_read = reader
            .read_fields(&mut header)
            .map_err(|error| Error { cause: format!("{}; {SEPARATORS}", error.cause), ..error })?;
        let refuse = |cause: String| Error { line: header.line, cause, can_continue: false };
        if !is_read || header.text.is_empty() {
            return Err(refuse(format!("is empty; {SEPARATORS}")));
        }
        if header.text.contains('\0') {
            return Err(refuse(HAS_NUL.to_owned()));
        }

        if header.fields.len() > 1 && header.iter().skip(1).all(|name| name.starts_with(' ')) {
            let cause = "has a space after each comma, which would be part of the names and values";
            return Err(refuse(format!("{cause}; remove those spaces in all lines")));
        }

        if !header.is_quoted(header.fields.len() - 1) && header.text.ends_with([' ', '\t']) {
            let cause =
                "ends in a space or a tab, which would be part of the last name and its values";
            return Err(refuse(format!(
                "{cause}; remove it in all lines, or put that name in quotes"
            )));
        }

        let mut seen = HashSet::new();
        for (index, name) in header.iter().enumerate() {
            // R and pandas write their row numbers as a first column without a name.
            if name.is_empty() && index > 0 {
                return Err(refuse(format!("column {} has no name; {SEPARATORS}", index + 1)));
            }
            if !seen.insert(name) {
                return Err(refuse(format!("two columns are called {name:?}; rename one")));
            }
        }

        reader.columns = header.iter().map(str::to_owned).collect();
        Ok(reader)
    }

    /// Returns the names of the columns.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the index of the column that `option` names.
    ///
    /// # Errors
    /// There is none. The message shows the columns, and so reveals a wrong separator.
    pub fn find_column(&self, name: &str, option: &str) -> Result<usize, Error> {
        self.columns.iter().position(|column| column == name).ok_or_else(|| {
            let columns = self.columns.join(", ").escape_debug().to_string();
            let cause =
                format!("no column {name:?} for {option}; the columns are {columns}; {SEPARATORS}");
            Error { line: 1, cause, can_continue: false }
        })
    }

    /// Returns the error for a field of a row. `fault` continues a sentence about the column.
    #[must_use]
    pub fn error_in(&self, row: &Row, column: usize, fault: &str) -> Error {
        let name = self.columns.get(column).map(|name| format!(" ({name:?})")).unwrap_or_default();
        let cause = format!("column {}{name} {fault}", column + 1);
        Error { line: row.line, cause, can_continue: true }
    }

    /// Reads the next row, and returns `false` at the end of the file.
    ///
    /// # Errors
    /// The row is malformed, or the file cannot be read.
    pub fn read(&mut self, row: &mut Row) -> Result<bool, Error> {
        let expected = self.columns.len();
        loop {
            if !self.read_fields(row)? {
                return Ok(false);
            }

            let is_spaces =
                row.fields.len() == 1 && !row.is_quoted(0) && row.text.trim().is_empty();
            if expected == 1 || !is_spaces {
                break;
            }
        }

        let found = row.fields.len();
        if found != expected {
            let (fault, advice) = if found < expected {
                ("is missing", "is a comma or a quote missing?")
            } else {
                ("is one too many", "put values with commas in quotes")
            };
            let fault = format!(
                "{fault}: the first line has {expected} columns, and this one has {found}; {advice}"
            );
            return Err(self.error_in(row, found.min(expected), &fault));
        }

        let is_header =
            |(field, name): (&str, &String)| field.trim_start_matches('\u{FEFF}') == name;
        if expected > 1 && row.iter().zip(&self.columns).all(is_header) {
            let cause = "repeats the names of the columns, as in joined files; delete this line";
            return Err(Error { line: row.line, cause: cause.to_owned(), can_continue: true });
        }
        Ok(true)
    }

    fn read_fields(&mut self, row: &mut Row) -> Result<bool, Error> {
        row.text.clear();
        row.fields.clear();

        row.line = self.line;
        while self.skip_line_end()? {
            // With a single column, an empty line is a row with an empty field.
            if self.columns.len() == 1 {
                row.fields.push(Field { start: 0, end: 0, is_quoted: false });
                return Ok(true);
            }
            row.line = self.line;
        }
        if self.peek()?.is_none() {
            return Ok(false);
        }

        let mut first_error = None;
        let mut is_last = false;
        while !is_last {
            let raw = self.read_field(row)?;
            is_last = raw.ends_row;
            if first_error.is_none()
                && let Some(fault) = self.fault_of(row, &raw)
            {
                first_error = Some(self.error_in(row, row.fields.len() - 1, &fault));
            }
        }
        if let Some(error) = first_error {
            return Err(error);
        }

        for (column, field) in row.fields.iter().enumerate() {
            let Ok(text) = str::from_utf8(&self.buffer[field.start..field.end]) else {
                return Err(self.error_in(
                    row,
                    column,
                    "is not UTF-8; save the file in that encoding",
                ));
            };
            row.text.push_str(text);
        }
        Ok(true)
    }

    /// Appends a field to the row, with its bytes in `self.buffer`.
    fn read_field(&mut self, row: &mut Row) -> Result<RawField, Error> {
        let start = row.fields.last().map_or(0, |field| field.end);
        let mut field = Field { start, end: start, is_quoted: self.peek()? == Some(b'"') };
        let mut raw = RawField::default();

        loop {
            let input = self.file.fill_buf().map_err(|cause| unreadable(row.line, &cause))?;
            let (result, read, written) =
                self.parser.read_field(input, &mut self.buffer[field.end..]);
            field.end += written;

            // The parser takes the comma or the line end together with its field.
            let (own, separator) = match (&result, input[..read].split_last()) {
                (ReadFieldResult::Field { .. }, Some((last, own))) => (own, Some(*last)),
                _ => (&input[..read], None),
            };
            raw.bytes += own.len();
            raw.last = own.last().copied().or(raw.last);
            if field.is_quoted {
                self.line += own.iter().filter(|byte| **byte == b'\n').count();
            }
            self.file.consume(read);

            match result {
                ReadFieldResult::InputEmpty => {}
                ReadFieldResult::OutputFull => self.buffer.resize(2 * self.buffer.len(), 0),
                ReadFieldResult::Field { .. } | ReadFieldResult::End => {
                    raw.ends_row = separator != Some(b',');
                    raw.last_line = self.line;
                    if let Some(end @ (b'\r' | b'\n')) = separator {
                        self.finish_line_end(end)?;
                    }
                    row.fields.push(field);
                }
            }

            if field.end + row.fields.len() > MAX_ROW_BYTES {
                let cause = "the row is larger than 64 MiB; is a closing quote missing?".to_owned();
                return Err(Error { line: row.line, cause, can_continue: false });
            }
            if raw.last_line > 0 {
                return Ok(raw);
            }
        }
    }

    /// Returns what is wrong with the quotes of the row's last field.
    fn fault_of(&self, row: &Row, raw: &RawField) -> Option<String> {
        let field = row.fields.last()?;
        let value = &self.buffer[field.start..field.end];
        if !field.is_quoted {
            let is_indented = value.trim_ascii_start().starts_with(b"\"");
            return is_indented.then(|| "has a space before its opening quote".to_owned());
        }

        // A sound field has a quote at each end, and two for each one in its value.
        let sound_bytes = 2 + value.len() + value.iter().filter(|byte| **byte == b'"').count();
        if raw.bytes == sound_bytes && raw.last == Some(b'"') {
            return None;
        }

        let mut fault = "has a quote that is not closed at the end of its field".to_owned();
        if raw.last_line > row.line {
            fault += &format!(", and so includes the lines up to {}", raw.last_line);
        }
        Some(fault)
    }

    fn peek(&mut self) -> Result<Option<u8>, Error> {
        let input = self.file.fill_buf().map_err(|cause| unreadable(self.line, &cause))?;
        Ok(input.first().copied())
    }

    /// Skips LF, CRLF or CR, and returns whether there was one.
    fn skip_line_end(&mut self) -> Result<bool, Error> {
        let Some(first @ (b'\r' | b'\n')) = self.peek()? else { return Ok(false) };
        self.file.consume(1);
        self.finish_line_end(first)?;
        Ok(true)
    }

    fn finish_line_end(&mut self, first: u8) -> Result<(), Error> {
        if first == b'\r' && self.peek()? == Some(b'\n') {
            self.file.consume(1);
        }
        self.line += 1;
        Ok(())
    }
}

/// A field as the file has it, without the comma or line end after it.
#[derive(Default)]
struct RawField {
    bytes: usize,
    last: Option<u8>,
    /// The line on which it ends; 0 until it has ended.
    last_line: usize,
    ends_row: bool,
}

fn unreadable(line: usize, cause: &io::Error) -> Error {
    Error { line, cause: format!("cannot be read: {cause}"), can_continue: false }
}

/// Returns a text as a field that reads back as that text, and never as the marker for NULL.
#[must_use]
pub fn quote_field(text: &str, null: &str) -> String {
    if text == null || text.is_empty() || text.contains([',', '"', '\r', '\n', '\u{FEFF}']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns at most a few bytes at a time, so that fields span several reads.
    struct Trickle<'a>(&'a [u8], fastrand::Rng);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let count = self.1.usize(1..4).min(buffer.len());
            self.0.read(&mut buffer[..count])
        }
    }

    /// Returns the rows, with `None` for an empty field without quotes.
    fn read(file: impl Read) -> Result<Vec<Vec<Option<String>>>, String> {
        let mut reader = Reader::new(file).map_err(|error| error.to_string())?;
        let mut rows = Vec::new();
        let mut row = Row::default();
        while reader.read(&mut row).map_err(|error| error.to_string())? {
            let field = |(column, text): (usize, &str)| {
                (row.is_quoted(column) || !text.is_empty()).then(|| text.to_owned())
            };
            rows.push(row.iter().enumerate().map(field).collect());
        }
        Ok(rows)
    }

    #[test]
    fn random_rows_read_back_with_every_line_end_and_encoding() {
        let parts =
            ["", "a", "é", " ", ",", "\"", "\n", "\r", "\r\n", "\u{FEFF}", &"x".repeat(5_000)];
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let width = rng.usize(1..4);
            let end = ["\n", "\r\n", "\r"][rng.usize(..3)];
            let mut field = || {
                let text = (0..rng.usize(..3)).map(|_| parts[rng.usize(..parts.len())]).collect();
                (rng.u8(..4) > 0).then_some::<String>(text)
            };
            let rows: Vec<Vec<_>> = (0..4).map(|_| (0..width).map(|_| field()).collect()).collect();

            let mut text = ["k", "l", "m"][..width].join(",") + end;
            for row in &rows {
                let quoted = |field: &Option<String>| field.as_ref().map(|it| quote_field(it, ""));
                let fields: Vec<_> = row.iter().map(|it| quoted(it).unwrap_or_default()).collect();
                text += &(fields.join(",") + end);
            }

            assert_eq!(read(Trickle(text.as_bytes(), rng)).as_ref(), Ok(&rows), "seed {seed}");
            let utf16: Vec<_> =
                format!("\u{FEFF}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(read(&utf16[..]), Ok(rows), "seed {seed}");
        }
    }

    #[test]
    fn the_last_line_needs_no_end() {
        for (text, last) in [("k,v\n1,", None), ("k,v\n1,\"\"", Some("")), ("k,v\n1,2", Some("2"))]
        {
            assert_eq!(read(text.as_bytes()).unwrap()[0][1].as_deref(), last);
        }
    }

    #[test]
    fn a_malformed_file_is_refused_with_its_line() {
        for (text, expected) in [
            (&b"\n\n"[..], "line 3: is empty"),
            (b"k\0,\0v\0", "line 1: has NUL bytes"),
            (b"k, v\n", "line 1: has a space after each comma"),
            (b"k,v\t\n1,2\t\n", "line 1: ends in a space or a tab"),
            (b"k \n1 \n", "line 1: ends in a space or a tab"),
            (b"k,v\n \t\n1\n", "line 3: column 2"),
            (b"k,v,\n", "line 1: column 3 has no name"),
            (b"\"k\";\"v\"\n", "with commas as separators"),
            (b"k,v\r1,2\r\r3\r", "line 4: column 2 (\"v\") is missing"),
            (
                b"k,v\n1,\"a\n2,b\n3,\"c\n",
                "line 2: column 2 (\"v\") has a quote that is not closed",
            ),
            (b"k,v\n1,\"a\n2,b\n3,\"c\n", "includes the lines up to 4"),
            (b"k,v\n1,\"a\"b\"\n", "line 2: column 2 (\"v\") has a quote that is not closed"),
            (b"k,v\n1,\"a\"\"", "line 2: column 2 (\"v\") has a quote that is not closed"),
            (b"k,v\n1, \"a\"\n", "line 2: column 2 (\"v\") has a space before"),
            (b"k,v\n\xC3,\xA9\n", "line 2: column 1 (\"k\") is not UTF-8"),
            (b"k,v\n1,2\n\xEF\xBB\xBFk,v\n", "line 3: repeats the names"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
