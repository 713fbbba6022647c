//! okaywal. Each record is an entry, but bulk writes use entries of 16 MiB. Its recovery serves as
//! the scan.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use okaywal::{Configuration, Entry, EntryId, LogManager, SegmentReader, WriteAheadLog};

use crate::engine::{AnyError, Engine, Purpose};

/// The size of an entry in a bulk write.
const ENTRY_BYTES: u64 = 16 << 20;

/// Counts the bytes that recovery reads, and releases checkpointed entries.
#[derive(Debug, Default)]
struct ByteCounter(Arc<AtomicU64>);

impl LogManager for ByteCounter {
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        for chunk in entry.read_all_chunks()?.into_iter().flatten() {
            self.0.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn checkpoint_to(
        &mut self,
        _: EntryId,
        _: &mut SegmentReader,
        _: &WriteAheadLog,
    ) -> io::Result<()> {
        Ok(())
    }
}

struct Okay {
    /// `None` while the log is reopened.
    log: Option<WriteAheadLog>,
    directory: PathBuf,
    purpose: Purpose,
}

pub(crate) fn open(directory: &Path, purpose: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let log = configuration(directory, purpose).open(ByteCounter::default())?;
    Ok(Box::new(Okay { log: Some(log), directory: directory.to_owned(), purpose }))
}

/// Entries must not be checkpointed before they are read.
fn configuration(directory: &Path, purpose: Purpose) -> Configuration {
    let configuration = Configuration::default_for(directory).buffer_bytes(1 << 20);
    match purpose {
        Purpose::Durable => {
            configuration.preallocate_bytes(64 << 20).checkpoint_after_bytes(60 << 20)
        }
        Purpose::Bulk => configuration.preallocate_bytes(1 << 30).checkpoint_after_bytes(1 << 40),
    }
}

impl Okay {
    fn log(&self) -> Result<&WriteAheadLog, AnyError> {
        Ok(self.log.as_ref().ok_or("the log is closed")?)
    }
}

impl Engine for Okay {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        let mut entry = self.log()?.begin_entry()?;
        entry.write_chunk(record)?;
        entry.commit()?;
        Ok(())
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        let in_entry = (ENTRY_BYTES / record.len().max(1) as u64).max(1);
        let mut left = times;
        while left > 0 {
            let mut entry = self.log()?.begin_entry()?;
            for _ in 0..in_entry.min(left) {
                entry.write_chunk(record)?;
            }
            entry.commit()?;
            left = left.saturating_sub(in_entry);
        }
        Ok(())
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        if let Some(log) = self.log.take() {
            log.shutdown()?;
        }
        let read = Arc::new(AtomicU64::new(0));
        let count = ByteCounter(Arc::clone(&read));
        self.log = Some(configuration(&self.directory, self.purpose).open(count)?);
        Ok(read.load(Ordering::Relaxed))
    }

    fn recycle(&mut self) -> Result<bool, AnyError> {
        // With [`Purpose::Bulk`] it keeps everything.
        Ok(self.purpose == Purpose::Durable)
    }
}
