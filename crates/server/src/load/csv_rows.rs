//! The rows of a CSV file. The value of each is a JSON object of all its columns, as strings.

use std::io::Read;

use bytes::Bytes;
use outrigger_input::csv::{self, Error};
use outrigger_kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use super::rows::{Row, RowReader, hash_key};

pub(super) struct CsvRows {
    reader: csv::Reader<'static>,
    row: csv::Row,
    /// The index of the column that holds the key.
    key: usize,
    /// The JSON text before each column's value.
    labels: Vec<String>,
    /// The size of the JSON object of a row whose values are empty.
    frame_bytes: usize,
}

impl CsvRows {
    /// Reads the header, and prepares the JSON text that all rows share.
    pub(super) fn new(file: Box<dyn Read>, key: &str) -> Result<Self, Error> {
        let reader = csv::Reader::new(file)?;
        let key = reader.find_column(key, "--key")?;

        let names = reader.columns().iter().map(|column| serde_json::Value::from(column.as_str()));
        let labels: Vec<_> = names.map(|name| format!(",{name}:")).collect();
        // Each value adds two quotes, and the object ends with a brace.
        let frame_bytes = labels.iter().map(|label| label.len() + 2).sum::<usize>() + 1;
        Ok(Self { reader, row: csv::Row::default(), key, labels, frame_bytes })
    }

    /// Reads the next row that is not blank, and checks its key.
    fn advance(&mut self) -> Result<bool, Error> {
        while self.reader.read(&mut self.row)? {
            let key = self.row.get(self.key);
            let fault = match key.len() {
                _ if self.row.is_blank() => continue,
                _ if key.trim().is_empty() => "is empty, but holds the key".to_owned(),
                bytes if bytes > MAX_KEY_BYTES => {
                    format!("has {bytes} bytes, but a key may have at most {MAX_KEY_BYTES}")
                }
                _ => return Ok(true),
            };
            return Err(self.reader.error_in(&self.row, self.key, &fault));
        }
        Ok(false)
    }

    fn encode(&self) -> Result<Vec<u8>, Error> {
        // Most rows need no escapes, and are copied without the encoder.
        let text = self.row.text();
        let has_escapes = text.bytes().any(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
        let mut object = Vec::with_capacity(self.frame_bytes + text.len());
        for (column, (label, value)) in self.labels.iter().zip(self.row.iter()).enumerate() {
            object.extend_from_slice(label.as_bytes());
            if has_escapes {
                serde_json::to_writer(&mut object, value).map_err(|error| {
                    self.reader.error_in(&self.row, column, &format!("cannot be encoded: {error}"))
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
            let largest = self.row.iter().enumerate().max_by_key(|(_, value)| value.len());
            let bytes = object.len();
            let fault = format!(
                "is too large: the row has {bytes} bytes, but may have at most {MAX_VALUE_BYTES}"
            );
            return Err(self.reader.error_in(
                &self.row,
                largest.map_or(0, |(column, _)| column),
                &fault,
            ));
        }
        Ok(object)
    }
}

impl RowReader for CsvRows {
    fn next_row(&mut self) -> Result<Option<Row>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        let key = Bytes::copy_from_slice(self.row.get(self.key).as_bytes());
        Ok(Some(Row { key, value: self.encode()?.into() }))
    }

    fn check_next(&mut self) -> Result<Option<u128>, Error> {
        if !self.advance()? {
            return Ok(None);
        }

        // Only a large row has to be encoded to know its size. An escape has at most six bytes.
        if self.frame_bytes + 6 * self.row.text().len() > MAX_VALUE_BYTES {
            self.encode()?;
        }
        Ok(Some(hash_key(self.row.get(self.key).as_bytes())))
    }
}
