//! spacetimedb-commitlog. It has no group commit, so this module adds one: a leader syncs for all
//! earlier records.

use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use spacetimedb_commitlog::{Commitlog, Encode, Options};
use spacetimedb_paths::FromPathUnchecked;
use spacetimedb_paths::server::CommitLogDir;
use spacetimedb_sats::buffer::BufWriter;

use crate::engine::{AnyError, Engine, Purpose};

/// The records of one commit of a bulk load, which share a header and a checksum.
const BULK_BATCH: u64 = 256;

#[derive(Clone)]
struct Raw(Vec<u8>);

impl Encode for Raw {
    fn encode_record<W: BufWriter>(&self, writer: &mut W) {
        writer.put_slice(&self.0);
    }
}

#[derive(Default)]
struct Group {
    appended: u64,
    durable: u64,
    /// The records that no leader has taken yet, with their offsets.
    waiting: Vec<(u64, Raw)>,
    has_leader: bool,
}

struct Committed {
    log: Commitlog<Raw>,
    group: Mutex<Group>,
    led: Condvar,
}

pub(crate) fn open(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let dir = CommitLogDir::from_path_unchecked(directory);
    let log = Commitlog::open(dir, Options::default(), None)?;
    Ok(Box::new(Committed { log, group: Mutex::default(), led: Condvar::new() }))
}

impl Committed {
    fn group(&self) -> MutexGuard<'_, Group> {
        self.group.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine for Committed {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        let mut group = self.group();
        let offset = group.appended;
        group.waiting.push((offset, Raw(record.to_vec())));
        group.appended += 1;

        let mine = group.appended;
        while group.durable < mine {
            if group.has_leader {
                group = self.led.wait(group).unwrap_or_else(PoisonError::into_inner);
                continue;
            }

            group.has_leader = true;
            let covered = group.appended;
            let waiting = std::mem::take(&mut group.waiting);
            drop(group);
            self.log.commit(waiting)?;
            self.log.flush_and_sync()?;
            group = self.group();
            group.durable = covered;
            group.has_leader = false;
            self.led.notify_all();
        }

        Ok(())
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        let mut group = self.group();
        let end = group.appended + times;
        while group.appended < end {
            let offsets = group.appended..end.min(group.appended + BULK_BATCH);
            group.appended = offsets.end;
            self.log.commit(offsets.map(|offset| (offset, Raw(record.to_vec()))))?;
        }
        self.log.flush_and_sync()?;
        Ok(())
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        let mut bytes = 0;
        for commit in self.log.commits() {
            bytes += commit?.records.len() as u64;
        }
        Ok(bytes)
    }
}
