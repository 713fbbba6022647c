//! Copies and checks of a database.
//!
//! A copy is checked where it is made, and its files are hashed. Whoever receives it then needs
//! only the hashes to know that it is sound.

use std::fmt::{self, Display, Formatter};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use outrigger_replica::{Snapshot, StateStore, StoreError};
use outrigger_wal::Lsn;

use super::entries::{history_of, mark_of};
use super::{OnDiskStateMachine, OnDiskStore, abandoned};
use crate::state_machine::file_snapshot::{Listing, SnapshotDir};

/// A check holds a read transaction, and a database cannot reuse its journal meanwhile. So it is given
/// up after as much log as the database is large, but never sooner than after this much.
const LEAST_LOG_FOR_CHECK: u64 = 256 << 20;

/// How far a copy of the state has come, on the node that supplies it or on one that fetches it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CopyProgress {
    /// The current step.
    pub step: CopyStep,
    /// The bytes that this step has finished.
    pub done_bytes: u64,
    /// The size of the copy, once it is known.
    pub total_bytes: Option<u64>,
}

/// A step of a [`CopyProgress`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CopyStep {
    /// The node copies its database, for another node or for the archive.
    Copying,
    /// The node waits until the primary has made a copy.
    WaitingForSource,
    /// The node receives the state, and the log after it.
    Fetching,
    /// The node checks the copy that it has made or received.
    Checking,
    /// The node replaces its files with the copy.
    Installing,
}

impl Display for CopyProgress {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self.step {
            CopyStep::WaitingForSource => {
                return f.write_str("it waits for the primary to make a copy");
            }
            CopyStep::Copying => "it makes a copy of its state",
            CopyStep::Fetching => "it receives a copy",
            CopyStep::Checking => "it checks a copy",
            CopyStep::Installing => "it installs a copy",
        })?;

        let done = self.done_bytes;
        match self.total_bytes {
            Some(total) => write!(f, " ({done} of {total} bytes)"),
            None => write!(f, " ({done} bytes)"),
        }
    }
}

/// What the thread that makes a copy has reached.
#[derive(Default)]
struct Checking {
    has_begun: AtomicBool,
    bytes: AtomicU64,
}

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    /// Returns the store that another replica would have after fetching this one into the empty
    /// directory `dir`.
    ///
    /// # Errors
    /// The snapshot cannot be made, or cannot be read back.
    pub fn copy_through_snapshot(&self, dir: &Path) -> Result<Self, StoreError> {
        let oldest = self.checkpoint()?;
        self.machine.copy_to(dir)?;
        check_copy::<M>(dir, &self.options, oldest, &mut |_| true)?;
        Self::open(dir, &self.options)
    }

    pub(in crate::state_machine) fn copy_progress(&self) -> Option<CopyProgress> {
        *self.copy_progress.lock()
    }

    /// The copy is not synced, because it is deleted after a crash.
    pub(super) fn copy(&self) -> Result<Snapshot, StoreError> {
        let dir = SnapshotDir::create(&self.dir)?;
        let path = dir.path().to_owned();
        let oldest = self.checkpoint()?;

        let machine = Arc::clone(&self.machine);
        let options = Arc::clone(&self.options);
        let checking = Arc::new(Checking::default());
        let reported = Arc::clone(&checking);
        let work = move |must_stop: &AtomicBool| {
            machine.copy_to(dir.path())?;
            drop(machine);

            reported.has_begun.store(true, Ordering::Relaxed);
            let is_wanted = || !must_stop.load(Ordering::Relaxed);
            if !is_wanted() {
                return Err(StoreError::Cancelled);
            }
            let at = check_copy::<M>(dir.path(), &options, oldest, &mut |bytes| {
                reported.bytes.fetch_add(bytes, Ordering::Relaxed);
                is_wanted()
            })?;

            // ORDER: the copy is closed before its files are hashed.
            dir.into_hashed_files(at, is_wanted)
        };

        let snapshot = abandoned::run(&self.dir, self.lock.as_ref(), work, || {
            *self.copy_progress.lock() = Some(progress_in(&path, &checking));
            !self.is_closing.load(Ordering::Relaxed)
        });
        *self.copy_progress.lock() = None;
        snapshot
    }

    /// Checks the live database at full speed, so that its read transaction is short.
    /// `keep_going` gets the bytes afterwards, and so paces only the next check.
    pub(super) fn check(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        let machine = Arc::clone(&self.machine);
        let work = move |must_stop: &AtomicBool| {
            let mut total_bytes = 0_u64;
            machine.verify(&mut |bytes| {
                total_bytes = total_bytes.saturating_add(bytes);
                !must_stop.load(Ordering::Relaxed)
            })?;
            Ok(total_bytes)
        };

        let began_at = self.applied();
        let max_log_bytes = bytes_in(&self.dir).max(LEAST_LOG_FOR_CHECK);
        let is_too_long = || self.applied().since(began_at) > max_log_bytes;
        let checked = abandoned::run(&self.dir, self.lock.as_ref(), work, || {
            !self.is_closing.load(Ordering::Relaxed) && !is_too_long() && keep_going(0)
        });

        if checked == Err(StoreError::Cancelled) && is_too_long() {
            tracing::warn!(
                "a check of the database was given up, because the log has grown faster than the \
                 check could read; it is repeated later"
            );
        }
        keep_going(checked?);
        Ok(())
    }
}

fn bytes_in(dir: &Path) -> u64 {
    let files = Listing::within(dir).unwrap_or_default().files;
    let sizes = files.iter().filter_map(|name| dir.join(name).metadata().ok());
    sizes.map(|metadata| metadata.len()).sum()
}

fn progress_in(copy: &Path, checking: &Checking) -> CopyProgress {
    let bytes = bytes_in(copy);
    if checking.has_begun.load(Ordering::Relaxed) {
        let done_bytes = checking.bytes.load(Ordering::Relaxed).min(bytes);
        CopyProgress { step: CopyStep::Checking, done_bytes, total_bytes: Some(bytes) }
    } else {
        CopyProgress { step: CopyStep::Copying, done_bytes: bytes, total_bytes: None }
    }
}

/// Opens and verifies a copy that was begun at `oldest`, and returns its LSN.
fn check_copy<M: OnDiskStateMachine>(
    dir: &Path,
    options: &M::Options,
    oldest: Lsn,
    keep_going: &mut dyn FnMut(u64) -> bool,
) -> Result<Lsn, StoreError> {
    // Commands have gone on meanwhile, so only the mark in the copy can tell its LSN.
    let copy = M::open(dir, options)?;
    let entries = copy.node_entries()?;
    let mark = mark_of(&entries, dir, M::STATE_VERSION)?;
    let Some(at) = mark.map(|mark| mark.applied).filter(|at| *at >= oldest) else {
        return Err(StoreError::other(format_args!(
            "a copy of the state lacks what was committed before, up to LSN {oldest}; correct \
             `copy_to`"
        )));
    };

    history_of(&entries)?;
    copy.verify(keep_going)?;
    Ok(at)
}
