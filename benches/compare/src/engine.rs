//! The interface of the compared engines, and their list.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

#[cfg(feature = "all-engines")]
use crate::{commitlog, okay, trees};
use crate::{ours, raft};

/// Any error; it ends the run.
pub(crate) type AnyError = Box<dyn Error + Send + Sync>;

/// A log, or a store that keeps records in the order of their arrival.
pub(crate) trait Engine: Send + Sync {
    /// Appends a record and returns when it is durable. `caller` is below 256.
    fn append_durable(&self, caller: usize, record: &[u8]) -> Result<(), AnyError>;

    /// Keeps `count` appends in flight from one task for `time`, and returns the completed appends
    /// per second. Returns `None` if the engine has no such interface; then as many threads are
    /// used.
    fn in_flight(
        &self,
        _record: &[u8],
        _count: usize,
        _time: Duration,
    ) -> Option<Result<f64, AnyError>> {
        None
    }

    /// Appends the record `times` times. All are durable when it returns.
    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError>;

    /// Reads all records and returns their total size in bytes.
    fn scan(&mut self) -> Result<u64, AnyError>;

    /// Releases the written records. Returns `false` if the engine never overwrites its old files.
    fn recycle(&mut self) -> Result<bool, AnyError> {
        Ok(false)
    }
}

/// The purpose of an open engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Many small durable appends.
    Durable,
    /// Large writes, and reading them.
    Bulk,
}

/// An engine that can be opened.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// Opens it in an empty directory.
    pub(crate) open: fn(&Path, Purpose) -> Result<Box<dyn Engine>, AnyError>,
}

/// Outrigger's log, the reference.
pub(crate) static OURS: Kind = Kind { name: "outrigger-wal", open: ours::open };

/// The other engines.
pub(crate) static ENGINES: &[Kind] = &[
    Kind { name: "raft-engine", open: raft::open },
    #[cfg(feature = "all-engines")]
    Kind { name: "okaywal", open: okay::open },
    #[cfg(feature = "all-engines")]
    Kind { name: "commitlog", open: commitlog::open },
    #[cfg(feature = "all-engines")]
    Kind { name: "fjall", open: trees::open_fjall },
    #[cfg(feature = "all-engines")]
    Kind { name: "redb", open: trees::open_redb },
];

/// Creates an empty directory, or empties an existing one.
pub(crate) fn empty(directory: &Path) -> Result<(), AnyError> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    Ok(fs::create_dir_all(directory)?)
}
