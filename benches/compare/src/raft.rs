//! raft-engine: one Raft group for each caller, and one entry for each record.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use protobuf::well_known_types::BytesValue;
use raft_engine::{Config, Engine as Log, LogBatch, MessageExt, ReadableSize};

use crate::engine::{AnyError, Engine, Purpose};

/// The maximum number of callers.
const GROUPS: usize = 256;
/// The group of bulk writes and scans.
const BULK_GROUP: usize = 0;

/// An entry stores its index in its first bytes, because the engine asks for it.
#[derive(Clone)]
struct Entries;

impl MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        entry.value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

struct Raft {
    log: Log,
    next: Vec<AtomicU64>,
}

pub(crate) fn open(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let config = Config {
        dir: directory.display().to_string(),
        // As much as Outrigger keeps between two turns. Old files are overwritten.
        purge_threshold: ReadableSize::mb(512),
        ..Config::default()
    };
    let next = (0..GROUPS).map(|_| AtomicU64::new(1)).collect();
    Ok(Box::new(Raft { log: Log::open(config)?, next }))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Synced,
    Buffered,
}

impl Raft {
    fn append(&self, group: usize, record: &[u8], durability: Durability) -> Result<(), AnyError> {
        let next = self.next.get(group).ok_or("too many callers")?;
        let index = next.fetch_add(1, Ordering::Relaxed).to_le_bytes();
        let mut value = record.to_vec();
        value.get_mut(..index.len()).ok_or("the record is too short")?.copy_from_slice(&index);

        let mut entry = BytesValue::new();
        entry.set_value(value);
        let mut batch = LogBatch::with_capacity(1);
        batch.add_entries::<Entries>(group as u64 + 1, &[entry])?;
        self.log.write(&mut batch, durability == Durability::Synced)?;
        Ok(())
    }
}

impl Engine for Raft {
    fn append_durable(&self, caller: usize, record: &[u8]) -> Result<(), AnyError> {
        self.append(caller, record, Durability::Synced)
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        for _ in 0..times {
            self.append(BULK_GROUP, record, Durability::Buffered)?;
        }
        Ok(self.log.sync()?)
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        let group = BULK_GROUP as u64 + 1;
        let mut next = self.log.first_index(group).ok_or("nothing to scan")?;
        let last = self.log.last_index(group).ok_or("nothing to scan")?;

        let mut bytes = 0;
        while next <= last {
            let mut entries = Vec::new();
            let most = Some(4 << 20);
            let read =
                self.log.fetch_entries_to::<Entries>(group, next, last + 1, most, &mut entries)?;
            next += read as u64;
            bytes += entries.iter().map(|entry| entry.value.len() as u64).sum::<u64>();
        }
        Ok(bytes)
    }

    fn recycle(&mut self) -> Result<bool, AnyError> {
        for (group, next) in self.next.iter().enumerate() {
            self.log.compact_to(group as u64 + 1, next.load(Ordering::Relaxed));
        }
        self.log.purge_expired_files()?;
        Ok(true)
    }
}
