//! Fixture that creates, reopens and crashes the stores of one check, each in its own directory.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Failure, Harness};
use crate::Snapshot;
use crate::store::StoreError;

pub(super) struct Lab<'a, H> {
    pub(super) harness: &'a H,
    dir: PathBuf,
    stores: AtomicU64,
}

/// A store under test.
pub(super) struct Subject<H: Harness> {
    pub(super) state: H::Store,
    dir: PathBuf,
}

impl<'a, H: Harness> Lab<'a, H> {
    pub(super) fn new(harness: &'a H, dir: PathBuf) -> Result<Self, Failure> {
        Ok(Self { harness, dir: create_dir(dir)?, stores: AtomicU64::new(0) })
    }

    pub(super) fn create(&self) -> Result<Subject<H>, Failure> {
        let dir = self.empty_dir()?;
        Ok(Subject { state: self.harness.open(&dir)?, dir })
    }

    pub(super) fn open_snapshot(&self, snapshot: Snapshot) -> Result<Subject<H>, Failure> {
        let dir = self.empty_dir()?;
        snapshot.write_to(&dir)?;
        Ok(Subject { state: self.harness.open(&dir)?, dir })
    }

    pub(super) fn reopen(&self, Subject { state, dir }: Subject<H>) -> Result<Subject<H>, Failure> {
        Ok(Subject { state: self.harness.reopen(state, &dir)?, dir })
    }

    pub(super) fn crash(&self, Subject { state, dir }: Subject<H>) -> Result<Subject<H>, Failure> {
        Ok(Subject { state: self.harness.crash(state, &dir)?, dir })
    }

    pub(super) fn observe(&self, subject: &Subject<H>) -> Result<u64, Failure> {
        Ok(self.harness.observe(&subject.state)?)
    }

    fn empty_dir(&self) -> Result<PathBuf, StoreError> {
        create_dir(self.dir.join(self.stores.fetch_add(1, Ordering::Relaxed).to_string()))
    }
}

/// Fails if the directory exists, because a store would then find what an earlier run has left.
fn create_dir(dir: PathBuf) -> Result<PathBuf, StoreError> {
    if dir.exists() {
        return Err(StoreError::other(format_args!("{} exists already", dir.display())));
    }

    outrigger_wal::internals::disk::make_dir(&dir)?;
    Ok(dir)
}
