//! The records that were added to a snapshot without being applied.
//!
//! A restore from an archive replays the log onto a copy of the store, possibly in a process of its
//! own. There is only one value, and a copy must not touch it. So the copy keeps those records in
//! files, which become part of its snapshot, and whoever restores that snapshot applies them.
//!
//! A file is a sequence of these frames. Its checksum is in the snapshot's manifest.
//!
//! | bytes | field |
//! |---|---|
//! | 8, 8 | the start and the end of the record, little-endian |
//! | 8 | the length of its body, little-endian |
//! | 1 | 1 if its batch continues, and otherwise 0 |
//! | any | the body |

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use outrigger_replica::StoreError;
use outrigger_wal::internals::disk::create_private;
use outrigger_wal::{Lsn, Record, RecordFlag};

use crate::state_machine::snapshot_file::read_error;

pub struct BacklogWriter {
    path: PathBuf,
    file: BufWriter<File>,
}

impl BacklogWriter {
    /// Creates the file, or empties what an interrupted restore has left of it.
    pub(super) fn create(path: PathBuf) -> Result<Self, StoreError> {
        let file = BufWriter::new(create_private(&path).map_err(write_error(&path))?);
        Ok(Self { path, file })
    }

    pub(super) fn append(&mut self, batch: &[Record]) -> Result<(), StoreError> {
        let written = batch.iter().try_for_each(|record| write_frame(&mut self.file, record));
        written.map_err(write_error(&self.path))
    }

    /// Closes the file, which is not synced yet.
    pub(super) fn finish(mut self) -> Result<(), StoreError> {
        self.file.flush().map_err(write_error(&self.path))
    }
}

/// Passes the batches of a file to `apply`, in order.
pub(super) fn read(
    path: &Path,
    mut apply: impl FnMut(&[Record]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut file = BufReader::new(File::open(path).map_err(read_error(path))?);
    let mut batch = Vec::new();
    while !batch.is_empty() || !file.fill_buf().map_err(read_error(path))?.is_empty() {
        let record = read_frame(&mut file).map_err(read_error(path))?;
        let is_last = record.flag == RecordFlag::Record;
        batch.push(record);

        if is_last {
            apply(&batch)?;
            batch.clear();
        }
    }
    Ok(())
}

pub(in crate::state_machine) fn write_frame(
    file: &mut impl Write,
    record: &Record,
) -> io::Result<()> {
    let numbers = [record.lsn.0, record.end.0, record.body.len() as u64];
    file.write_all(numbers.map(u64::to_le_bytes).as_flattened())?;
    file.write_all(&[u8::from(record.flag == RecordFlag::BatchContinues)])?;
    file.write_all(&record.body)
}

pub(in crate::state_machine) fn read_frame(file: &mut impl Read) -> io::Result<Record> {
    let mut numbers = [[0; 8]; 3];
    file.read_exact(numbers.as_flattened_mut())?;
    let [lsn, end, bytes] = numbers.map(u64::from_le_bytes);

    let mut continues = [0];
    file.read_exact(&mut continues)?;
    let flag = match continues {
        [0] => RecordFlag::Record,
        [1] => RecordFlag::BatchContinues,
        _ => return Err(ErrorKind::InvalidData.into()),
    };

    let mut body = Vec::new();
    if file.take(bytes).read_to_end(&mut body)? as u64 != bytes {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(Record { lsn: Lsn(lsn), end: Lsn(end), flag, body: body.into() })
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |cause| StoreError::io(path, "writing the restored commands", &cause)
}
