//! Store that is a file of rows of the same size. It has no tree, so that a benchmark measures the
//! transport alone.
//!
//! Rows are written back as they arrive, and are durable at the end. The store cannot apply a log.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use outrigger_replica::{
    FileSource, KeyRange, Pair, Snapshot, StateStore, StoreError, StoreFile, StoreFiles,
};
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;
use rustix::fs::{Advice, fadvise};

use super::replay::{KEY_BYTES, ROW_BYTES};

/// Bytes after which the kernel is told to write back.
const WRITEBACK_BYTES: usize = 1 << 20;
/// Rows of one read, and how far ahead the device reads.
const READ_ROWS: usize = (256 << 10) / ROW_BYTES;
const READAHEAD_BYTES: u64 = 4 << 20;

const ROWS_FILE: &str = "rows";
/// File with the LSN of the rows.
const LSN_FILE: &str = "at";

#[derive(Debug)]
pub(super) struct FileStore {
    path: PathBuf,
    lsn: AtomicU64,
}

impl FileStore {
    /// Creates an empty store in this directory.
    pub(super) fn new(dir: &Path) -> Self {
        Self { path: dir.join(ROWS_FILE), lsn: AtomicU64::new(0) }
    }

    /// Opens the store in this directory.
    pub(super) fn open(dir: &Path) -> Result<Arc<dyn StateStore>, StoreError> {
        let store = Self::new(dir);
        match std::fs::read(dir.join(LSN_FILE)) {
            Ok(at) => store.advance(Lsn(at.as_slice().try_get_u64_le().unwrap_or_default())),
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => {}
            Err(cause) => return Err(store.failed("opening", &cause)),
        }
        Ok(Arc::new(store))
    }

    fn failed(&self, operation: &'static str, cause: &std::io::Error) -> StoreError {
        StoreError::Io { path: self.path.clone(), operation, cause: cause.to_string() }
    }
}

impl StateStore for FileStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        if run.is_empty() { Ok(()) } else { Err(StoreError::Unsupported { what: "apply a log" }) }
    }

    fn applied(&self) -> Lsn {
        Lsn(self.lsn.load(Ordering::Acquire))
    }

    fn advance(&self, to: Lsn) {
        self.lsn.fetch_max(to.0, Ordering::AcqRel);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        Ok(self.applied())
    }

    fn checkpointed(&self) -> Lsn {
        self.applied()
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        let opened = File::open(&self.path);
        let file = opened.map_err(|cause| self.failed("opening", &cause))?;
        let rows = RowReader {
            path: self.path.clone(),
            file,
            offset: 0,
            readahead_end: 0,
            rows: Bytes::new(),
        };
        if *range == KeyRange::all() {
            return Ok(Snapshot::new(self.applied(), rows));
        }

        let range = range.clone();
        let is_in_range = move |row: &Result<Pair, StoreError>| {
            row.as_ref().map_or(true, |(key, _)| range.contains(key))
        };
        Ok(Snapshot::new(self.applied(), rows.filter(is_in_range)))
    }

    fn files(&self) -> Result<Option<StoreFiles>, StoreError> {
        let at = Bytes::copy_from_slice(&self.applied().0.to_le_bytes());
        let files = vec![
            StoreFile { name: LSN_FILE.to_owned(), source: FileSource::Inline(at) },
            StoreFile {
                name: ROWS_FILE.to_owned(),
                source: FileSource::OnDisk { path: self.path.clone(), hash: None },
            },
        ];
        Ok(Some(StoreFiles::new(self.applied(), files, ())))
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        let failed = |cause: std::io::Error| self.failed("writing", &cause);
        let mut file = File::create(&self.path).map_err(failed)?;
        let mut writeback_start = 0;
        let mut rows = Vec::with_capacity(WRITEBACK_BYTES);

        loop {
            let pair = pairs.next().transpose()?;
            if let Some((key, value)) = &pair {
                rows.extend_from_slice(key);
                rows.extend_from_slice(value);
            }

            if pair.is_none() || rows.len() + ROW_BYTES > WRITEBACK_BYTES {
                file.write_all(&rows).map_err(failed)?;
                // This makes the kernel start to write back, without waiting for it.
                let bytes = NonZeroU64::new(rows.len() as u64);
                fadvise(&file, writeback_start, bytes, Advice::DontNeed).ok();
                writeback_start += rows.len() as u64;
                rows.clear();
            }

            if pair.is_none() {
                break;
            }
        }

        file.sync_data().map_err(failed)?;
        self.advance(at);
        Ok(())
    }
}

/// Reads the rows in order.
struct RowReader {
    path: PathBuf,
    file: File,
    offset: u64,
    /// End of the range that the device was told to read.
    readahead_end: u64,
    rows: Bytes,
}

impl Iterator for RowReader {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rows.is_empty() {
            let mut rows = Vec::with_capacity(READ_ROWS * ROW_BYTES);
            while self.readahead_end < self.offset + READAHEAD_BYTES {
                // If the system does not support this, it reads ahead as it likes.
                let bytes = NonZeroU64::new(READAHEAD_BYTES);
                fadvise(&self.file, self.readahead_end, bytes, Advice::WillNeed).ok();
                self.readahead_end += READAHEAD_BYTES;
            }

            let mut batch = (&self.file).take((READ_ROWS * ROW_BYTES) as u64);
            match batch.read_to_end(&mut rows) {
                Ok(read) => self.offset += read as u64,
                Err(cause) => {
                    let path = self.path.clone();
                    let operation = "reading";
                    let cause = cause.to_string();
                    return Some(Err(StoreError::Io { path, operation, cause }));
                }
            }

            rows.truncate(rows.len() - rows.len() % ROW_BYTES);
            self.rows = rows.into();
        }

        if self.rows.is_empty() {
            return None;
        }

        let mut row = self.rows.split_to(ROW_BYTES);
        Some(Ok((row.split_to(KEY_BYTES), row)))
    }
}
