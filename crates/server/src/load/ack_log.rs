//! Ack log: a file with one JSON line for each row, written only after the row is committed. It
//! holds only whole lines, whenever the process exits.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::Error;

/// Acknowledgement of a committed row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Ack {
    #[serde(rename = "content")]
    pub(crate) shard: i32,
    /// 0 if the primary no longer knew it.
    pub(crate) epoch: u64,
    /// Start of the row's record.
    pub(crate) lsn: u64,
    /// End of the row's record.
    pub(crate) end: u64,
    pub(crate) key: String,
    /// CRC-32 (IEEE) of the value's bytes.
    pub(crate) value_crc32: u32,
}

#[derive(Debug)]
pub(crate) struct AckLog {
    path: PathBuf,
    file: File,
    buffer: Vec<u8>,
}

impl AckLog {
    /// Creates the file, or replaces an earlier ack log.
    pub(crate) fn create(path: &Path) -> Result<Self, Error> {
        let file =
            crate::output_file::create(path, |line| serde_json::from_str::<Ack>(line).is_ok())?;
        Ok(Self { path: path.to_owned(), file, buffer: Vec::new() })
    }

    /// Adds a committed row. It is buffered until [`AckLog::flush`].
    pub(crate) fn append(&mut self, ack: &Ack) -> Result<(), Error> {
        serde_json::to_writer(&mut self.buffer, ack)
            .map_err(|error| Error::file("cannot be written", &self.path, error.into()))?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Writes the buffered rows, as whole lines.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        let written = self.file.write_all(&self.buffer);
        self.buffer.clear();
        written.map_err(|cause| Error::file("cannot be written", &self.path, cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(lsn: u64) -> Ack {
        Ack { shard: 0, epoch: 1, lsn, end: lsn + 10, key: format!("k\"{lsn}"), value_crc32: 7 }
    }

    #[test]
    fn appended_acks_are_json_lines_after_a_flush() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acks");
        let mut log = AckLog::create(&path).unwrap();
        log.append(&ack(4096)).unwrap();
        log.append(&ack(8192)).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "");

        log.flush().unwrap();
        log.append(&ack(9000)).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(
            text.lines().next().unwrap(),
            r#"{"content":0,"epoch":1,"lsn":4096,"end":4106,"key":"k\"4096","value_crc32":7}"#
        );

        log.flush().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 3);
    }
}
