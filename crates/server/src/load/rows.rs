//! Reads the rows of an export or a CSV file. The value of a CSV row is a JSON object of all its
//! columns.
//!
//! The file is read twice, because it is checked to its end before the first row is stored. So a
//! malformed file stores nothing, unless its malformed rows are to be left out. Rows come in the
//! file's order, and strings stay as they are in the file.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufReader, Cursor, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_kv::internals::parse_export_line;
use outrigger_kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use super::read_ahead;
use crate::Error;

#[derive(Clone, Debug)]
enum Source {
    File(PathBuf),
    Text(&'static str),
}

/// File that was checked to its end.
#[derive(Clone, Debug)]
pub(crate) struct Input {
    source: Source,
    name: String,
    is_export: bool,
    columns: Vec<String>,
    /// JSON text before each column's value.
    labels: Vec<String>,
    /// Size of the JSON object of a row whose values are empty.
    frame_bytes: usize,
    /// The index of the column that holds the key.
    key: usize,
    on_malformed: OnMalformed,
    pub(crate) rows: u64,
    /// Number of rows whose key an earlier row has.
    pub(crate) duplicates: u64,
    /// Number of rows that are left out, and the errors of the first ones.
    pub(crate) malformed: u64,
    pub(crate) first_malformed: Vec<String>,
}

/// What to do about a malformed row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnMalformed {
    /// Refuse the whole file.
    Refuse,
    /// Leave the row out, and count it.
    Skip,
}

/// The name of the key in an export.
pub(crate) const EXPORT_KEY: &str = "key";
/// What the reader gets after an export. It makes a last line without its end malformed.
const EXPORT_END_MARK: &str = "\t\t\0";
/// Malformed rows that are reported one by one.
const MAX_REPORTED: usize = 20;
/// Empty lines that the reader gets after the file. A quote that is never closed includes them;
/// the reader itself would accept it, with the rest of the file as one value.
const END_MARK: &str = "\n\r\r\r\n\n\r\n\r\r\n\n\n\r\r\n";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

impl Input {
    /// Reads a file to its end and checks it.
    ///
    /// # Errors
    /// If the file cannot be read, is malformed or empty, or has no column named `key`.
    pub(crate) fn open(path: &Path, key: &str, on_malformed: OnMalformed) -> Result<Self, Error> {
        Self::open_unchecked(path, key, on_malformed)?.check()
    }

    /// As [`Input::open`], and returns the rows too. A thread encodes the first ones meanwhile.
    pub(crate) fn open_with_rows(
        path: &Path,
        key: &str,
        on_malformed: OnMalformed,
    ) -> Result<(Self, impl Iterator<Item = Result<Row, Error>> + use<>), Error> {
        let input = Self::open_unchecked(path, key, on_malformed)?;
        let rows = read_ahead::start(input.clone())?;
        Ok((input.check()?, rows))
    }

    /// Checks rows that are part of this program.
    pub(crate) fn embedded(name: &str, text: &'static str, key: &str) -> Result<Self, Error> {
        Self::read_header(Source::Text(text), name.to_owned(), key, OnMalformed::Refuse)?.check()
    }

    fn open_unchecked(path: &Path, key: &str, on_malformed: OnMalformed) -> Result<Self, Error> {
        let source = Source::File(path.to_owned());
        Self::read_header(source, path.display().to_string(), key, on_malformed)
    }

    fn read_header(
        source: Source,
        name: String,
        key: &str,
        on_malformed: OnMalformed,
    ) -> Result<Self, Error> {
        let mut input = Self {
            source,
            name,
            is_export: key == EXPORT_KEY,
            columns: Vec::new(),
            labels: Vec::new(),
            frame_bytes: 0,
            key: 0,
            on_malformed,
            rows: 0,
            duplicates: 0,
            malformed: 0,
            first_malformed: Vec::new(),
        };

        // A CSV file may have a column called `key` too, so the first line decides.
        if input.is_export {
            let mut reader = input.reader()?;
            input.is_export = reader.headers().is_ok_and(|line| begins_export(line.as_slice()));
        }
        if !input.is_export {
            input.read_columns(key)?;
        }
        Ok(input)
    }

    /// Reads the header of a CSV file, and prepares the JSON text that all its rows share.
    fn read_columns(&mut self, key: &str) -> Result<(), Error> {
        let mut reader = self.reader()?;
        let header = reader.headers().map_err(|error| self.malformed(&error))?;
        self.columns = header.iter().map(str::to_owned).collect();
        if self.columns.iter().all(String::is_empty) {
            let cause = "is empty; its first line must name the columns".to_owned();
            return Err(self.error(None, cause));
        }

        let mut seen = HashSet::new();
        if let Some(twice) = self.columns.iter().find(|column| !seen.insert(column.as_str())) {
            return Err(
                self.error(Some(1), format!("two columns are called {twice:?}; rename one"))
            );
        }

        let Some(index) = self.columns.iter().position(|column| column == key) else {
            let columns = self.columns.join(", ");
            let cause = format!("no column {key:?} for --key; the columns are {columns}");
            return Err(self.error(Some(1), cause));
        };
        self.key = index;

        let names = self.columns.iter().map(|column| serde_json::Value::from(column.as_str()));
        self.labels = names.map(|name| format!(",{name}:")).collect();
        // Each value adds two quotes, and the object ends with a brace.
        self.frame_bytes = self.labels.iter().map(|label| label.len() + 2).sum::<usize>() + 1;
        Ok(())
    }

    /// Reads all rows, and counts them.
    fn check(mut self) -> Result<Self, Error> {
        let mut keys = HashSet::new();
        let mut rows = 0;
        let mut malformed = 0;
        let mut first_malformed = Vec::new();
        let mut reader = self.rows()?;

        while let Some(row) = reader.read(Rows::checked_key) {
            match row {
                Ok(key) => {
                    keys.insert(key);
                    rows += 1;
                }
                Err(RowError::Malformed(error)) if self.on_malformed == OnMalformed::Skip => {
                    malformed += 1;
                    if first_malformed.len() < MAX_REPORTED {
                        first_malformed.push(error.to_string());
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }

        self.rows = rows;
        self.duplicates = rows - keys.len() as u64;
        self.malformed = malformed;
        self.first_malformed = first_malformed;
        Ok(self)
    }

    /// Returns the rows, from the first.
    pub(crate) fn rows(&self) -> Result<Rows<'_>, Error> {
        let mut reader = self.reader()?;
        // Otherwise an error in the first row has the position of the header.
        reader.headers().map_err(|error| self.malformed(&error))?;
        Ok(Rows { input: self, reader, record: csv::StringRecord::new() })
    }

    fn reader(&self) -> Result<csv::Reader<Box<dyn Read + Send>>, Error> {
        let mut format = csv::ReaderBuilder::new();
        if self.is_export {
            // UTF-8 has no byte 0xFF, so each line is one field.
            format.has_headers(false).quoting(false).delimiter(0xFF);
        }
        let mark = if self.is_export { EXPORT_END_MARK } else { END_MARK };
        Ok(format.from_reader(Box::new(self.bytes_from(0)?.chain(mark.as_bytes()))))
    }

    fn bytes_from(&self, offset: u64) -> Result<Box<dyn Read + Send>, Error> {
        match &self.source {
            Source::Text(text) => {
                let mut bytes = Cursor::new(*text);
                bytes.set_position(offset);
                Ok(Box::new(bytes))
            }
            Source::File(path) => match open_regular_file(path, offset) {
                Ok(Some(file)) => Ok(Box::new(file)),
                Ok(None) => Err(Error::path(
                    path,
                    "is not a regular file",
                    "it has to be read twice, so put the rows into a file",
                )),
                Err(cause) => Err(Error::file("cannot be read", path, cause)),
            },
        }
    }

    fn row_error(&self, error: &csv::Error) -> RowError {
        let is_unreadable = matches!(error.kind(), csv::ErrorKind::Io(_));
        let error = self.malformed(error);
        if is_unreadable { RowError::Unreadable(error) } else { RowError::Malformed(error) }
    }

    fn malformed(&self, error: &csv::Error) -> Error {
        let cause = match error.kind() {
            csv::ErrorKind::UnequalLengths { expected_len, len, .. } => {
                let column = self.column(usize::try_from(*len.min(expected_len)).unwrap_or(0));
                let (fault, advice) = if len < expected_len {
                    ("is missing", "is a comma or a quote missing?")
                } else {
                    ("is one too many", "put values with commas in quotes")
                };
                format!(
                    "{column} {fault}: the first line has {expected_len} columns, and this one \
                     has {len}; {advice}"
                )
            }
            csv::ErrorKind::Utf8 { err, .. } => {
                format!("{} is not UTF-8; convert the file", self.column(err.field()))
            }
            csv::ErrorKind::Io(cause) => format!("cannot be read: {cause}"),
            _ => format!("{error}; is it a CSV file?"),
        };
        self.error_at(error.position(), cause)
    }

    /// Returns the error of the row at this position.
    fn error_at(&self, position: Option<&csv::Position>, cause: String) -> Error {
        self.error(position.map(|position| self.line_at(position)), cause)
    }

    /// Returns the line on which a row begins. Its position lies before empty lines, and between
    /// the two bytes of a CRLF, so those are skipped.
    fn line_at(&self, position: &csv::Position) -> usize {
        let line = usize::try_from(position.line()).unwrap_or(0);
        let Ok(rest) = self.bytes_from(position.byte()) else { return line };

        let bytes = BufReader::new(rest).bytes().map_while(Result::ok);
        let line_ends = bytes.take_while(|byte| matches!(byte, b'\r' | b'\n'));
        line + line_ends.filter(|end| *end == b'\n').count()
    }

    fn error(&self, line: Option<usize>, cause: String) -> Error {
        Error::Rows { input: self.name.clone(), line, cause }
    }

    /// Describes a column by its number from 1, and by its name if it has one.
    fn column(&self, index: usize) -> String {
        let name = self.columns.get(index).map(|name| format!(" ({name:?})"));
        format!("column {}{}", index + 1, name.unwrap_or_default())
    }
}

/// Returns whether the reader's first line is that of an export, which may be empty.
fn begins_export(line: &str) -> bool {
    line == EXPORT_END_MARK || parse_export_line(line).is_some()
}

/// Opens a file at `offset`; `None` if it is something else, such as a pipe.
fn open_regular_file(path: &Path, offset: u64) -> std::io::Result<Option<File>> {
    let mut file = File::open(path)?;
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    file.seek(SeekFrom::Start(offset))?;
    Ok(Some(file))
}

/// Why a row cannot be returned.
enum RowError {
    /// The rows after it can be read.
    Malformed(Error),
    Unreadable(Error),
}

impl From<RowError> for Error {
    fn from(error: RowError) -> Self {
        match error {
            RowError::Malformed(error) | RowError::Unreadable(error) => error,
        }
    }
}

pub(crate) struct Rows<'a> {
    input: &'a Input,
    reader: csv::Reader<Box<dyn Read + Send>>,
    record: csv::StringRecord,
}

impl Rows<'_> {
    fn read<T>(&mut self, convert: fn(&Self) -> Result<T, Error>) -> Option<Result<T, RowError>> {
        match self.reader.read_record(&mut self.record) {
            Ok(false) => None,
            Ok(true) if self.input.is_export && self.record.as_slice() == EXPORT_END_MARK => None,
            Ok(true) if self.record.as_slice().ends_with(END_MARK) => {
                let cause = "has a quote that is never closed, and so includes all further lines";
                Some(Err(RowError::Malformed(self.error_in(self.record.len() - 1, cause))))
            }
            Ok(true) => Some(convert(self).map_err(RowError::Malformed)),
            Err(error) => Some(Err(self.input.row_error(&error))),
        }
    }

    fn error_in(&self, column: usize, cause: &str) -> Error {
        let cause = format!("{} {cause}", self.input.column(column));
        self.input.error_at(self.record.position(), cause)
    }

    /// Checks the sizes of the row, and returns the hash of its key. Only a large row is encoded.
    fn checked_key(&self) -> Result<u128, Error> {
        let key = self.record.get(self.input.key).unwrap_or_default();
        // An escape has at most six bytes.
        let at_most = self.input.frame_bytes + 6 * self.record.as_slice().len();
        if self.input.is_export || key.len() > MAX_KEY_BYTES || at_most > MAX_VALUE_BYTES {
            return Ok(xxhash_rust::xxh3::xxh3_128(&self.row()?.key));
        }
        Ok(xxhash_rust::xxh3::xxh3_128(key.as_bytes()))
    }

    fn row(&self) -> Result<Row, Error> {
        if self.input.is_export { self.exported_row() } else { self.csv_row() }
    }

    fn exported_row(&self) -> Result<Row, Error> {
        let cause = "is not a complete row of an export, or is too large";
        parse_export_line(self.record.as_slice())
            .filter(|(key, value)| key.len() <= MAX_KEY_BYTES && value.len() <= MAX_VALUE_BYTES)
            .map(|(key, value)| Row { key, value })
            .ok_or_else(|| self.input.error_at(self.record.position(), cause.to_owned()))
    }

    fn csv_row(&self) -> Result<Row, Error> {
        let key = self.record.get(self.input.key).unwrap_or_default();
        if key.len() > MAX_KEY_BYTES {
            let cause =
                format!("has {} bytes, but a key may have at most {MAX_KEY_BYTES}", key.len());
            return Err(self.error_in(self.input.key, &cause));
        }

        // Most rows need no escapes, and are copied without the encoder.
        let text = self.record.as_slice();
        let has_escapes = text.bytes().any(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
        let mut object = Vec::with_capacity(self.input.frame_bytes + text.len());
        for (label, value) in self.input.labels.iter().zip(&self.record) {
            object.extend_from_slice(label.as_bytes());
            if has_escapes {
                serde_json::to_writer(&mut object, value).map_err(|error| {
                    self.input.error_at(self.record.position(), error.to_string())
                })?;
            } else {
                object.push(b'"');
                object.extend_from_slice(value.as_bytes());
                object.push(b'"');
            }
        }

        // Each label starts with a comma.
        if let Some(first) = object.first_mut() {
            *first = b'{';
        }

        object.push(b'}');
        if object.len() > MAX_VALUE_BYTES {
            let largest = self.record.iter().enumerate().max_by_key(|(_, value)| value.len());
            let bytes = object.len();
            let cause = format!(
                "is too large: the row has {bytes} bytes, but may have at most {MAX_VALUE_BYTES}"
            );
            return Err(self.error_in(largest.map_or(0, |(column, _)| column), &cause));
        }
        Ok(Row { key: Bytes::copy_from_slice(key.as_bytes()), value: object.into() })
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.read(Self::row)? {
                Err(RowError::Malformed(_)) if self.input.on_malformed == OnMalformed::Skip => {}
                row => return Some(row.map_err(Error::from)),
            }
        }
    }
}

/// Returns the rows that ship with this program.
pub(crate) fn airports() -> Result<Input, Error> {
    Input::embedded("airports.csv", include_str!("../../data/airports.csv"), "faa")
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_kv::internals::{row_to_json, to_export_line};

    fn open(text: &[u8], key: &str) -> Result<Input, Error> {
        open_with(text, key, OnMalformed::Refuse)
    }

    fn open_with(text: &[u8], key: &str, on_malformed: OnMalformed) -> Result<Input, Error> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.csv");
        std::fs::write(&path, text).unwrap();
        let input = Input::open(&path, key, on_malformed)?;
        // Check the rows while the file exists.
        assert_eq!(input.rows().unwrap().count() as u64, input.rows);
        Ok(input)
    }

    #[test]
    fn a_row_is_a_json_object_of_strings_in_the_order_of_the_columns() {
        let text = "z,a\n1,\"x, \"\"y\"\"\"\n2,NA\n1,\n";
        let input = Input::embedded("rows", text, "z").unwrap();
        assert_eq!((input.rows, input.duplicates), (3, 1));
        let rows: Vec<_> = input.rows().unwrap().map(Result::unwrap).collect();
        assert_eq!(rows[0].key, "1");
        assert_eq!(rows[0].value, r#"{"z":"1","a":"x, \"y\""}"#);
        assert_eq!(rows[2].value, r#"{"z":"1","a":""}"#);
    }

    #[test]
    fn an_export_is_read_back_byte_for_byte_whichever_row_comes_first() {
        let parts: [&[u8]; 7] = [
            b"",
            b"\xFF\0",
            b"a\tb\n",
            b"c\r",
            b"\"x,key",
            b"\xEF\xBB\xBFk",
            br#"{"key":"a","value":"b"}"#,
        ];

        for (key, value) in parts.into_iter().flat_map(|key| parts.map(|value| (key, value))) {
            let text = format!("{}\n{}\n", to_export_line(key, value), row_to_json(key, value));
            let input = Input::embedded("rows", text.leak(), EXPORT_KEY).unwrap();
            let rows: Vec<_> = input.rows().unwrap().map(Result::unwrap).collect();
            assert_eq!(rows, vec![Row { key: key.into(), value: value.into() }; 2]);
        }
    }

    #[test]
    fn an_export_may_be_empty_but_not_truncated() {
        assert_eq!(open(b"", EXPORT_KEY).unwrap().rows, 0);
        assert_eq!(open(b"key,v\n1,2\n", EXPORT_KEY).unwrap().rows, 1, "a CSV file");
        for text in [&b"a\t1\nb\t2"[..], b"a\t1\nb"] {
            assert!(
                open(text, EXPORT_KEY)
                    .unwrap_err()
                    .to_string()
                    .contains("line 2: is not a complete row")
            );
        }
    }

    #[test]
    fn duplicate_keys_are_counted() {
        let input = open(b"k,v\na,1\nb,2\na,3\na,4\n", "k").unwrap();
        assert_eq!((input.rows, input.duplicates), (4, 2));
    }

    #[test]
    fn malformed_files_are_reported_with_line_and_column() {
        let long_key = format!("v,k\n1,{}\n", "x".repeat(MAX_KEY_BYTES + 1));
        let long_row = format!("k,v,w\n1,{},2\n", "x".repeat(MAX_VALUE_BYTES));
        for (text, expected) in [
            (&b""[..], "is empty"),
            (b"a,b\n1,2\n", "line 1: no column \"k\" for --key; the columns are a, b"),
            (b"k,k\n1,2\n", "line 1: two columns are called \"k\""),
            (b"k,v\n1,2\n3\n", "line 3: column 2 (\"v\") is missing"),
            (b"k,v\r\n1,2\r\n3\r\n", "line 3: column 2"),
            (b"k,v\n1,\"2\n2\"\n\n\n3\n", "line 6: column 2"),
            (b"k,v\n1,2,3,4", "line 2: column 3 is one too many"),
            (b"k,v\n1,\"2\n3,4\n", "line 2: column 2 (\"v\") has a quote that is never closed"),
            (long_key.as_bytes(), "line 2: column 2 (\"k\") has"),
            (long_row.as_bytes(), "line 2: column 2 (\"v\") is too large"),
            (b"k,v\n1,\xFF\n", "line 2: column 2 (\"v\") is not UTF-8"),
            (b"k,v\n1,2\n3,\xFF\n", "line 3: column 2 (\"v\") is not UTF-8"),
        ] {
            let error = open(text, "k").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn malformed_rows_can_be_left_out() {
        let input = open_with(b"k,v\n1,2\n3\n4,\xFF\n5,6\n", "k", OnMalformed::Skip).unwrap();
        assert_eq!((input.rows, input.malformed), (2, 2));
        assert!(input.first_malformed[0].contains("line 3: column 2"));
        assert!(open_with(b"v\n1\n", "k", OnMalformed::Skip).is_err(), "there is no key");
    }

    #[test]
    fn missing_files_and_directories_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let error = Input::open(&dir.path().join("none.csv"), "k", OnMalformed::Refuse)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("none.csv: cannot be read") && error.contains("check the path"),
            "{error}"
        );

        let error = Input::open(dir.path(), "k", OnMalformed::Refuse).unwrap_err().to_string();
        assert!(error.contains("is not a regular file"), "{error}");
    }

    #[test]
    fn the_embedded_rows_have_unique_keys() {
        let input = airports().unwrap();
        assert_eq!((input.rows, input.duplicates), (1458, 0));
    }
}
