//! The file of a load: an export, or a CSV file.
//!
//! The file is read twice, because it is checked to its end before the first row is stored. So a
//! malformed file stores nothing, unless its malformed rows are to be left out. Rows come in the
//! file's order.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_input::csv::Error as RowError;

use super::csv_rows::CsvRows;
use super::export_rows::ExportRows;
use super::format::Format;
use super::read_ahead;
use crate::Error;

/// Malformed rows that are reported one by one.
const MAX_REPORTED: usize = 20;

#[derive(Clone, Debug)]
enum Source {
    File(PathBuf),
    Text(&'static str),
}

/// A file that was checked to its end.
#[derive(Clone, Debug)]
pub(crate) struct Input {
    source: Source,
    name: String,
    format: Format,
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

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

/// The rows of a file in one of the two formats.
pub(super) trait RowReader {
    /// Returns the next row, or `None` at the end of the file.
    fn next_row(&mut self) -> Result<Option<Row>, RowError>;

    /// Checks the next row, and returns the hash of its key.
    fn check_next(&mut self) -> Result<Option<u128>, RowError> {
        Ok(self.next_row()?.map(|row| hash_key(&row.key)))
    }
}

pub(super) fn hash_key(key: &[u8]) -> u128 {
    xxhash_rust::xxh3::xxh3_128(key)
}

impl Input {
    /// Reads a file to its end and checks it. Without a `format`, its name and its first line
    /// decide.
    ///
    /// # Errors
    /// The file cannot be read, is malformed, could have either format, or lacks the column of the
    /// key.
    pub(crate) fn open(
        path: &Path,
        format: Option<Format>,
        on_malformed: OnMalformed,
    ) -> Result<Self, Error> {
        Self::open_unchecked(path, format, on_malformed)?.check()
    }

    /// As [`Input::open`], and returns the rows too. A thread encodes the first ones meanwhile.
    pub(crate) fn open_with_rows(
        path: &Path,
        format: Option<Format>,
        on_malformed: OnMalformed,
    ) -> Result<(Self, impl Iterator<Item = Result<Row, Error>> + use<>), Error> {
        let input = Self::open_unchecked(path, format, on_malformed)?;
        let rows = read_ahead::start(input.clone())?;
        Ok((input.check()?, rows))
    }

    /// Checks rows that are part of this program.
    pub(crate) fn embedded(
        name: &str,
        text: &'static str,
        format: Option<Format>,
    ) -> Result<Self, Error> {
        Self::new(Source::Text(text), name.to_owned(), format, OnMalformed::Refuse)?.check()
    }

    fn open_unchecked(
        path: &Path,
        format: Option<Format>,
        on_malformed: OnMalformed,
    ) -> Result<Self, Error> {
        Self::new(Source::File(path.to_owned()), path.display().to_string(), format, on_malformed)
    }

    fn new(
        source: Source,
        name: String,
        format: Option<Format>,
        on_malformed: OnMalformed,
    ) -> Result<Self, Error> {
        let format = match format {
            Some(format) => format,
            None => source.recognize(&name)?,
        };
        Ok(Self {
            source,
            name,
            format,
            on_malformed,
            rows: 0,
            duplicates: 0,
            malformed: 0,
            first_malformed: Vec::new(),
        })
    }

    /// Reads all rows, and counts them.
    fn check(mut self) -> Result<Self, Error> {
        let mut keys = HashSet::new();
        let mut reader = self.reader()?;
        loop {
            match reader.check_next() {
                Ok(None) => break,
                Ok(Some(key)) => {
                    keys.insert(key);
                    self.rows += 1;
                }
                Err(error) if self.skips(&error) => {
                    self.malformed += 1;
                    if self.first_malformed.len() < MAX_REPORTED {
                        self.first_malformed.push(self.error(error).to_string());
                    }
                }
                Err(error) => return Err(self.error(error)),
            }
        }

        self.duplicates = self.rows - keys.len() as u64;
        Ok(self)
    }

    /// Returns the rows, from the first.
    pub(crate) fn rows(&self) -> Result<impl Iterator<Item = Result<Row, Error>>, Error> {
        let mut reader = self.reader()?;
        let all = std::iter::from_fn(move || reader.next_row().transpose());
        let kept = all.filter(|row| !row.as_ref().is_err_and(|error| self.skips(error)));
        Ok(kept.map(|row| row.map_err(|error| self.error(error))))
    }

    fn reader(&self) -> Result<Box<dyn RowReader>, Error> {
        let file = self.source.open()?;
        Ok(match &self.format {
            Format::Csv { key } => {
                Box::new(CsvRows::new(file, key).map_err(|error| self.error(error))?)
            }
            Format::Export => Box::new(ExportRows::new(file)),
            Format::ApparentExport => Box::new(ExportRows::new(file).refusing_quotes()),
        })
    }

    fn skips(&self, error: &RowError) -> bool {
        error.can_continue && self.on_malformed == OnMalformed::Skip
    }

    fn error(&self, RowError { line, cause, .. }: RowError) -> Error {
        Error::Rows { input: self.name.clone(), line: Some(line), cause }
    }
}

impl Source {
    fn recognize(&self, name: &str) -> Result<Format, Error> {
        // Only an export can be empty, because it has no header.
        let Some(line) = ExportRows::new(self.open()?).first_line() else {
            return Ok(Format::Export);
        };

        Format::recognize(name, &line).ok_or_else(|| Error::Rows {
            input: name.to_owned(),
            line: None,
            cause:
                "its first line has a tab like a row of an export, but could also be the header \
                    of a CSV file; pass --export or --key COLUMN to say which it is"
                    .to_owned(),
        })
    }

    fn open(&self) -> Result<Box<dyn Read>, Error> {
        let path = match self {
            Self::Text(text) => return Ok(Box::new(text.as_bytes())),
            Self::File(path) => path,
        };

        let unreadable = |cause| Error::file("cannot be read", path, cause);
        if !path.metadata().map_err(unreadable)?.is_file() {
            let advice = "it has to be read twice, so put the rows into a file";
            return Err(Error::path(path, "is not a regular file", advice));
        }
        Ok(Box::new(File::open(path).map_err(unreadable)?))
    }
}

/// Returns the rows that ship with this program.
pub(crate) fn airports() -> Result<Input, Error> {
    Input::embedded(
        "airports.csv",
        include_str!("../../data/airports.csv"),
        Some(Format::csv("faa")),
    )
}

#[cfg(test)]
mod tests {
    use outrigger_kv::internals::{row_to_json, to_export_line};
    use outrigger_kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

    use super::*;

    fn open(text: &[u8], key: Option<&str>) -> Result<Input, Error> {
        open_with(text, key, OnMalformed::Refuse)
    }

    fn open_with(
        text: &[u8],
        key: Option<&str>,
        on_malformed: OnMalformed,
    ) -> Result<Input, Error> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows");
        std::fs::write(&path, text).unwrap();
        let input = Input::open(&path, key.map(Format::csv), on_malformed)?;
        // Check the rows while the file exists.
        assert_eq!(input.rows().unwrap().count() as u64, input.rows);
        Ok(input)
    }

    #[test]
    fn a_row_is_a_json_object_of_strings_in_the_order_of_the_columns() {
        let text = "z,a\n1,\"x, \"\"y\"\"\"\n2,NA\n1,\n";
        let input = Input::embedded("rows", text, Some(Format::csv("z"))).unwrap();
        assert_eq!((input.rows, input.duplicates), (3, 1));
        let rows: Vec<_> = input.rows().unwrap().map(Result::unwrap).collect();
        assert_eq!(rows[0].key, "1");
        assert_eq!(rows[0].value, r#"{"z":"1","a":"x, \"y\""}"#);
        assert_eq!(rows[2].value, r#"{"z":"1","a":""}"#);
    }

    #[test]
    fn an_export_is_read_back_byte_for_byte_whichever_row_comes_first() {
        let parts: [&[u8]; 8] = [
            b"key",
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
            let input = Input::embedded("rows.tsv", text.leak(), None).unwrap();
            let rows: Vec<_> = input.rows().unwrap().map(Result::unwrap).collect();
            assert_eq!(rows, vec![Row { key: key.into(), value: value.into() }; 2]);
        }
    }

    /// Such a file was once taken for an export, and whole lines became keys.
    #[test]
    fn a_csv_file_whose_lines_end_in_a_tab_is_refused() {
        let text = "id,city\t\nc1,York\t\n";
        for name in ["rows.csv", "rows"] {
            let error = Input::embedded(name, text, None).unwrap_err().to_string();
            assert!(error.contains("pass --export or --key COLUMN"), "{error}");
        }

        let error = Input::embedded("rows.csv", text, Some(Format::csv("id"))).unwrap_err();
        assert!(error.to_string().contains("line 1: ends in a space or a tab"), "{error}");

        let input = Input::embedded("rows.csv", text, Some(Format::Export)).unwrap();
        let first = input.rows().unwrap().next().unwrap().unwrap();
        assert_eq!(first, Row { key: "id,city".into(), value: Bytes::new() });
    }

    #[test]
    fn quotes_that_a_spreadsheet_may_have_added_are_stored_only_on_request() {
        for text in ["a\t1\n\"b\"\t2\n", "a\t1\nb\t\"{\"\"x\"\":1}\"\n"] {
            let error = open_with(text.as_bytes(), None, OnMalformed::Skip).unwrap_err();
            assert!(error.to_string().contains("line 2: has a field in quotes"), "{error}");

            let input = Input::embedded("rows", text, Some(Format::Export)).unwrap();
            let last = input.rows().unwrap().last().unwrap().unwrap();
            assert!(text.ends_with(&format!("{}\n", to_export_line(&last.key, &last.value))));
        }

        assert_eq!(open(b"a\t1\nb\t\"x\" or \"y\"\nc\t\"\n", None).unwrap().rows, 3);
    }

    #[test]
    fn an_export_may_be_empty_but_not_truncated() {
        assert_eq!(open(b"", None).unwrap().rows, 0);
        assert_eq!(open(b"key,v\n1,2\n", None).unwrap().rows, 1, "a CSV file");
        for text in [&b"a\t1\nb\t2"[..], b"a\t1\nb"] {
            assert!(open(text, None).unwrap_err().to_string().contains("line 2: has no line end"));
        }
    }

    #[test]
    fn an_empty_row_of_a_spreadsheet_is_not_stored_under_the_empty_key() {
        let error = open(b"a\t1\n\t\nb\t2\n", None).unwrap_err();
        assert!(error.to_string().contains("line 2: has nothing but a tab"), "{error}");
    }

    #[test]
    fn an_export_may_come_from_windows() {
        let text = "\u{FEFF}a\t1\r\n\r\nb\t2\r\n";
        let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(open(&utf16, None).unwrap().rows, 2);

        let input = Input::embedded("rows", text, None).unwrap();
        let first = input.rows().unwrap().next().unwrap().unwrap();
        assert_eq!(first, Row { key: "a".into(), value: "1".into() });
    }

    #[test]
    fn a_table_with_tabs_is_not_taken_for_an_export() {
        for key in [None, Some("key")] {
            assert!(
                open(b"key\tcity\nc1\tYork\n", key).unwrap_err().to_string().contains("line 1")
            );
        }
    }

    #[test]
    fn the_unused_rows_of_a_spreadsheet_are_skipped() {
        assert_eq!(open(b"k,v\n1,2\n,\n,\n", Some("k")).unwrap().rows, 1);
    }

    #[test]
    fn duplicate_keys_are_counted() {
        let input = open(b"k,v\na,1\nb,2\na,3\na,4\n", Some("k")).unwrap();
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
            (b"k,v\n1,\"2\n3,4\n", "line 2: column 2 (\"v\") has a quote that is not closed"),
            (
                b"k,v\n1,\"a\n2,b\n3,\"c\"\n",
                "line 2: column 2 (\"v\") has a quote that is not closed",
            ),
            (b"k,v\n1,2\n ,3\n", "line 3: column 1 (\"k\") is empty"),
            (
                b"k\tv\n1\t2\n",
                "the columns are k\\tv; the first line must name the columns, with commas",
            ),
            (long_key.as_bytes(), "line 2: column 2 (\"k\") has"),
            (long_row.as_bytes(), "line 2: column 2 (\"v\") is too large"),
            (b"k,v\n1,\xFF\n", "line 2: column 2 (\"v\") is not UTF-8"),
            (b"k,v\n1,2\n3,\xFF\n", "line 3: column 2 (\"v\") is not UTF-8"),
        ] {
            let error = open(text, Some("k")).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn malformed_rows_can_be_left_out() {
        let input = open_with(b"k,v\n1,2\n3\n4,\xFF\n5,6\n", Some("k"), OnMalformed::Skip).unwrap();
        assert_eq!((input.rows, input.malformed), (2, 2));
        assert!(input.first_malformed[0].contains("line 3: column 2"));
        assert!(open_with(b"v\n1\n", Some("k"), OnMalformed::Skip).is_err(), "there is no key");
    }

    #[test]
    fn missing_files_and_directories_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let error =
            Input::open(&dir.path().join("none.csv"), Some(Format::csv("k")), OnMalformed::Refuse)
                .unwrap_err()
                .to_string();
        assert!(
            error.contains("none.csv: cannot be read") && error.contains("check the path"),
            "{error}"
        );

        let error = Input::open(dir.path(), Some(Format::csv("k")), OnMalformed::Refuse)
            .unwrap_err()
            .to_string();
        assert!(error.contains("is not a regular file"), "{error}");
    }

    #[test]
    fn the_embedded_rows_have_unique_keys() {
        let input = airports().unwrap();
        assert_eq!((input.rows, input.duplicates), (1458, 0));
    }
}
