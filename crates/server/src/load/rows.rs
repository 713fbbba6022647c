//! Rows of a CSV file: each has a key, and a JSON object of all its columns as value.
//!
//! The whole file is checked before the first row is returned. So a malformed file stores nothing,
//! unless its malformed rows are to be left out. Rows come in the file's order, and strings stay as
//! they are in the file.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_kv::protocol::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use outrigger_node::error::Error;

#[derive(Clone, Debug)]
enum Source {
    File(PathBuf),
    Text(&'static str),
}

/// CSV file that was checked to its end.
#[derive(Clone, Debug)]
pub(crate) struct Input {
    source: Source,
    name: String,
    columns: Vec<String>,
    /// JSON text before each column's value.
    labels: Vec<String>,
    /// Size of the JSON object of a row whose values are empty.
    frame_bytes: usize,
    key: usize,
    skips_malformed: bool,
    pub(crate) rows: u64,
    /// Number of rows whose key an earlier row has.
    pub(crate) duplicates: u64,
    /// Number of rows that are left out, and the errors of the first ones.
    pub(crate) malformed: u64,
    pub(crate) first_malformed: Vec<String>,
}

/// Malformed rows that are reported one by one.
const MAX_REPORTED: usize = 20;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    /// JSON object of all columns.
    pub(crate) value: Bytes,
}

impl Input {
    /// Reads a file to its end and checks it. `skips_malformed` leaves malformed rows out.
    ///
    /// # Errors
    /// If the file cannot be read, is malformed or empty, or has no column named `key`.
    pub(crate) fn open(path: &Path, key: &str, skips_malformed: bool) -> Result<Self, Error> {
        let source = Source::File(path.to_owned());
        Self::check(source, path.display().to_string(), key, skips_malformed)
    }

    /// Checks rows that are part of this program.
    pub(crate) fn embedded(name: &str, text: &'static str, key: &str) -> Result<Self, Error> {
        Self::check(Source::Text(text), name.to_owned(), key, false)
    }

    fn check(
        source: Source,
        name: String,
        key: &str,
        skips_malformed: bool,
    ) -> Result<Self, Error> {
        let mut input = Self {
            source,
            name,
            columns: Vec::new(),
            labels: Vec::new(),
            frame_bytes: 0,
            key: 0,
            skips_malformed,
            rows: 0,
            duplicates: 0,
            malformed: 0,
            first_malformed: Vec::new(),
        };
        let mut reader = input.reader()?;
        let header = reader.headers().map_err(|error| input.malformed(&error))?;
        input.columns = header.iter().map(str::to_owned).collect();
        let rows_error = |line, cause| Error::Rows { input: input.name.clone(), line, cause };
        if input.columns.iter().all(String::is_empty) {
            return Err(rows_error(0, "is empty; its first line must name the columns".to_owned()));
        }
        let mut seen = HashSet::new();
        if let Some(twice) = input.columns.iter().find(|column| !seen.insert(column.as_str())) {
            return Err(rows_error(1, format!("two columns are called {twice:?}; rename one")));
        }
        let Some(index) = input.columns.iter().position(|column| column == key) else {
            let columns = input.columns.join(", ");
            return Err(rows_error(
                1,
                format!("no column {key:?} for --key; the columns are {columns}"),
            ));
        };
        input.key = index;
        let label = |column| format!(",{}:", serde_json::Value::from(column));
        input.labels = input.columns.iter().map(|column| label(column.as_str())).collect();
        input.frame_bytes = input.labels.iter().map(|label| label.len() + 2).sum::<usize>() + 1;
        let (mut keys, mut rows, mut malformed) = (HashSet::new(), 0, Vec::new());
        let mut reader = input.rows()?;
        while let Some(row) = reader.read(Rows::checked_key) {
            match row {
                Ok(key) => {
                    keys.insert(key);
                    rows += 1;
                }
                Err(RowError::Malformed(error)) if skips_malformed => malformed.push(error),
                Err(error) => return Err(error.into()),
            }
        }
        input.rows = rows;
        input.duplicates = rows - keys.len() as u64;
        input.malformed = malformed.len() as u64;
        input.first_malformed =
            malformed.iter().take(MAX_REPORTED).map(ToString::to_string).collect();
        Ok(input)
    }

    /// Returns the rows, from the first.
    pub(crate) fn rows(&self) -> Result<Rows<'_>, Error> {
        Ok(Rows { input: self, reader: self.reader()?, record: csv::StringRecord::new() })
    }

    fn reader(&self) -> Result<csv::Reader<Box<dyn Read + Send>>, Error> {
        let source: Box<dyn Read + Send> = match &self.source {
            Source::Text(text) => Box::new(text.as_bytes()),
            Source::File(path) => {
                let unreadable = |cause| Error::file("cannot be read", path, cause);
                let file = File::open(path).map_err(unreadable)?;
                if !file.metadata().map_err(unreadable)?.is_file() {
                    return Err(Error::Path {
                        path: path.clone(),
                        cause: "is not a regular file".to_owned(),
                        advice: "it has to be read twice, so put the rows into a file",
                    });
                }
                Box::new(file)
            }
        };
        Ok(csv::Reader::from_reader(source))
    }

    fn row_error(&self, error: &csv::Error) -> RowError {
        let is_unreadable = matches!(error.kind(), csv::ErrorKind::Io(_));
        let error = self.malformed(error);
        if is_unreadable { RowError::Unreadable(error) } else { RowError::Malformed(error) }
    }

    fn malformed(&self, error: &csv::Error) -> Error {
        let line = error.position().map_or(0, |at| usize::try_from(at.line()).unwrap_or(0));
        let cause = match error.kind() {
            csv::ErrorKind::UnequalLengths { expected_len, len, .. } => {
                format!("has {len} fields, the first line {expected_len}; is a quote missing?")
            }
            csv::ErrorKind::Utf8 { err, .. } => match self.columns.get(err.field()) {
                Some(column) => format!("column {column:?} is not UTF-8; convert the file"),
                None => "is not UTF-8; convert the file".to_owned(),
            },
            csv::ErrorKind::Io(cause) => format!("cannot be read: {cause}"),
            _ => format!("{error}; is it a CSV file?"),
        };
        Error::Rows { input: self.name.clone(), line, cause }
    }
}

/// Why a row cannot be returned.
enum RowError {
    /// The rows behind it can be read.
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
            Ok(true) => Some(convert(self).map_err(RowError::Malformed)),
            Err(error) => Some(Err(self.input.row_error(&error))),
        }
    }

    /// Checks the sizes of the row, and returns the hash of its key. Only a large row is encoded.
    fn checked_key(&self) -> Result<u128, Error> {
        let key = self.record.get(self.input.key).unwrap_or_default();
        // An escape has at most six bytes.
        let at_most = self.input.frame_bytes + 6 * self.record.as_slice().len();
        if key.len() > MAX_KEY_BYTES || at_most > MAX_VALUE_BYTES {
            self.row()?;
        }
        Ok(xxhash_rust::xxh3::xxh3_128(key.as_bytes()))
    }

    fn row(&self) -> Result<Row, Error> {
        let line = self.record.position().map_or(0, |at| usize::try_from(at.line()).unwrap_or(0));
        let rows_error = |cause| Error::Rows { input: self.input.name.clone(), line, cause };
        let key = self.record.get(self.input.key).unwrap_or_default();
        if key.len() > MAX_KEY_BYTES {
            let cause = format!("the key has {} bytes, {MAX_KEY_BYTES} at most", key.len());
            return Err(rows_error(cause));
        }
        let text = self.record.as_slice();
        let has_escapes = text.bytes().any(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
        let mut object = Vec::with_capacity(self.input.frame_bytes + text.len());
        for (label, value) in self.input.labels.iter().zip(&self.record) {
            object.extend_from_slice(label.as_bytes());
            if has_escapes {
                serde_json::to_writer(&mut object, value)
                    .map_err(|error| rows_error(error.to_string()))?;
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
            let cause = format!("the row has {} bytes, {MAX_VALUE_BYTES} at most", object.len());
            return Err(rows_error(cause));
        }
        Ok(Row { key: Bytes::copy_from_slice(key.as_bytes()), value: object.into() })
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.read(Self::row)? {
                Err(RowError::Malformed(_)) if self.input.skips_malformed => {}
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

    fn open(text: &[u8], key: &str) -> Result<Input, String> {
        open_with(text, key, false)
    }

    fn open_with(text: &[u8], key: &str, skips_malformed: bool) -> Result<Input, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.csv");
        std::fs::write(&path, text).unwrap();
        let input = Input::open(&path, key, skips_malformed).map_err(|error| error.to_string())?;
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
    fn duplicate_keys_are_counted() {
        let input = open(b"k,v\na,1\nb,2\na,3\na,4\n", "k").unwrap();
        assert_eq!((input.rows, input.duplicates), (4, 2));
    }

    #[test]
    fn malformed_files_are_reported_with_the_line() {
        for (text, expected) in [
            (&b""[..], "is empty"),
            (b"a,b\n1,2\n", "line 1: no column \"k\" for --key; the columns are a, b"),
            (b"k,k\n1,2\n", "line 1: two columns are called \"k\""),
            (b"k,v\n1,2\n3\n", "line 3: has 1 fields, the first line 2"),
            (b"k,v\n1,2\n3,\xFF\n", "line 3: column \"v\" is not UTF-8"),
        ] {
            let error = open(text, "k").unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn malformed_rows_can_be_left_out() {
        let input = open_with(b"k,v\n1,2\n3\n4,\xFF\n5,6\n", "k", true).unwrap();
        assert_eq!((input.rows, input.malformed), (2, 2));
        assert!(input.first_malformed[0].contains("line 3: has 1 fields"));
        assert!(open_with(b"v\n1\n", "k", true).is_err(), "there is no key");
    }

    #[test]
    fn missing_files_and_directories_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let error = Input::open(&dir.path().join("none.csv"), "k", false).unwrap_err().to_string();
        assert!(
            error.contains("none.csv: cannot be read") && error.contains("check the path"),
            "{error}"
        );
        let error = Input::open(dir.path(), "k", false).unwrap_err().to_string();
        assert!(error.contains("is not a regular file"), "{error}");
    }

    #[test]
    fn the_embedded_rows_have_unique_keys() {
        let input = airports().unwrap();
        assert_eq!((input.rows, input.duplicates), (1458, 0));
    }
}
