//! spacetimedb-commitlog. It has no group commit, so this module adds one: a leader syncs for all
//! earlier records.

use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use spacetimedb_commitlog::{Commitlog, Encode, Options};
use spacetimedb_paths::FromPathUnchecked;
use spacetimedb_paths::server::CommitLogDir;
use spacetimedb_sats::buffer::BufWriter;

use crate::engine::{AnyError, Engine, Purpose};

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
    has_leader: bool,
}

struct Committed {
    log: Commitlog<Raw>,
    group: Mutex<Group>,
    led: Condvar,
}

pub(crate) fn open(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let dir = CommitLogDir::from_path_unchecked(directory);
    let log = Commitlog::open(dir, Options::default())?;
    Ok(Box::new(Committed { log, group: Mutex::default(), led: Condvar::new() }))
}

impl Committed {
    fn group(&self) -> MutexGuard<'_, Group> {
        self.group.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn append(&self, record: &[u8]) -> Result<(), AnyError> {
        self.log.append_maybe_flush(Raw(record.to_vec())).map_err(|error| error.to_string().into())
    }
}

impl Engine for Committed {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        let mut group = self.group();
        self.append(record)?;
        group.appended += 1;

        let mine = group.appended;
        while group.durable < mine {
            if group.has_leader {
                group = self.led.wait(group).unwrap_or_else(PoisonError::into_inner);
                continue;
            }

            group.has_leader = true;
            let covered = group.appended;
            drop(group);
            self.log.flush_and_sync()?;
            group = self.group();
            group.durable = covered;
            group.has_leader = false;
            self.led.notify_all();
        }

        Ok(())
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        for _ in 0..times {
            self.append(record)?;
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
