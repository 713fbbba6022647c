//! A simulated disk: a page cache over a platter, in simulated time, with crashes and faults.
//!
//! It gives exactly the guarantees of [`outrigger_wal::internals::disk`]. Operations complete in an order
//! drawn from the seed. After a power cut all durable data is present, plus any subset of the other
//! 512-byte sectors. A kill preserves the page cache. One seed and one sequence of calls always
//! give the same run, in debug and release builds.
//!
//! There are two ways to drive it. A simulator calls [`SimDisk::advance`] as its time advances.
//! Synchronous callers use [`SimDiskOptions::immediate`], or wait when they reap, as
//! [`outrigger_wal::internals::disk::BlockingDisk`] does. A waiting caller is served at once, without
//! simulated time.
//!
//! Clones and [`SimDisk::reopen`] share one disk. After a crash, older handles answer
//! [`DiskError::Closed`] to the [`Disk`] trait. All other methods concern the disk, not the
//! process, and work through any handle.
//!
//! Short writes are not simulated, because the [`Disk`] trait hides them: a write completes or
//! fails. Tests of `outrigger_wal::internals::disk::plain` cover them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskOp, DiskOutput, OpId};
use outrigger_wal::{Dir, DiskError, FileId, Micros};

mod crash;
mod file;
mod names;
mod options;
mod state;
mod survival;
#[cfg(test)]
mod tests;
mod trace;

use file::SimFile;
use state::DiskState;

pub(crate) use options::FaultRates;
pub use options::{Latency, OpKind, SimDiskOptions};
pub(crate) use survival::CrashReport;

/// A handle of a simulated disk.
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    generation: u64,
    /// Operations that were submitted through an outdated handle.
    rejected: Vec<OpId>,
}

impl Clone for SimDisk {
    fn clone(&self) -> Self {
        Self { state: Arc::clone(&self.state), generation: self.generation, rejected: Vec::new() }
    }
}

impl SimDisk {
    /// Returns an empty disk.
    #[must_use]
    pub fn new(options: SimDiskOptions) -> Self {
        let state = Arc::new(Mutex::new(DiskState::new(options)));
        Self { state, generation: 0, rejected: Vec::new() }
    }

    /// Returns a handle for the next process, after a crash or without one.
    #[must_use]
    pub fn reopen(&self) -> Self {
        let generation = self.lock().generation;
        Self { state: Arc::clone(&self.state), generation, rejected: Vec::new() }
    }

    /// Returns an independent disk with the same contents, faults and operations in flight. It
    /// draws from another seed, to try several outcomes of one situation.
    #[must_use]
    pub fn duplicate(&self, seed: u64) -> Self {
        let mut state = self.lock().clone();
        state.rng = crate::rng::Rng::new(seed).fork("disk");
        let generation = self.generation;
        Self { state: Arc::new(Mutex::new(state)), generation, rejected: Vec::new() }
    }

    /// Completes the operations that are due at this global time.
    pub fn advance(&self, now: Micros) {
        self.lock().advance(now);
    }

    /// Returns when the next operation completes, or `None` if none is in flight.
    #[must_use]
    pub fn next_due(&self) -> Option<Micros> {
        self.lock().next_due()
    }

    /// Kills the process. Each operation in flight takes effect completely, partly or not at all.
    /// The page cache survives.
    pub fn kill(&self) -> CrashReport {
        self.lock().kill()
    }

    /// Cuts the power of the machine. Any part of the data that was not durable can survive.
    pub fn power_cut(&self) -> CrashReport {
        self.lock().power_cut()
    }

    /// Cuts the power of the machine, and lets the caller select what survives of the data that was
    /// not durable. `names` decides about the n-th change of a name or of a file's size. `pages`
    /// returns the surviving 512-byte sectors of the n-th page; bit 0 is the first sector. All
    /// operations in flight have reached the page cache. The report counts both, so that a test can
    /// try every selection on duplicates of one disk.
    pub fn power_cut_to(
        &self,
        names: impl Fn(u64) -> bool,
        pages: impl Fn(u64) -> u8,
    ) -> CrashReport {
        self.lock().power_cut_to(&names, &pages)
    }

    /// Crashes the disk after `n` more accepted operations. All later operations and those in
    /// flight then answer [`DiskError::Closed`]. Call [`Self::kill`] or [`Self::power_cut`]
    /// afterwards.
    pub fn crash_after(&self, n: u64) {
        let mut state = self.lock();
        state.crash_at = Some(state.operations.saturating_add(n));
    }

    /// Returns whether the crash of [`Self::crash_after`] has happened.
    #[must_use]
    pub fn is_crashed(&self) -> bool {
        self.lock().crashed
    }

    /// Makes the n-th operation of a kind from now on fail; 1 is the next one.
    pub fn fail_nth(&self, kind: OpKind, nth: u64) {
        self.lock().fail_nth(kind, nth);
    }

    /// Cancels the pending faults of [`Self::fail_nth`]. Returns whether there were any.
    pub fn clear_scripted_faults(&self) -> bool {
        self.lock().clear_scripted_faults()
    }

    /// Sets the fault rates of operations that are submitted from now on.
    pub fn set_faults(&self, faults: FaultRates) {
        self.lock().options.faults = faults;
    }

    /// Sets [`SimDiskOptions::refusal_per_mille`].
    pub fn set_refusals(&self, per_mille: u32) {
        self.lock().options.refusal_per_mille = per_mille;
    }

    /// Returns how many operations were refused so far.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.lock().refusals
    }

    /// Sets the latency of operations that are submitted from now on.
    pub fn set_latency(&self, latency: Latency) {
        self.lock().options.latency = latency;
    }

    /// Sets the capacity of the disk, in bytes. Existing data stays.
    pub fn set_capacity(&self, capacity_bytes: Option<u64>) {
        self.lock().options.capacity_bytes = capacity_bytes;
    }

    /// Selects whether operations complete at once or by [`Self::advance`].
    pub fn set_immediate(&self, immediate: bool) {
        self.lock().options.immediate = immediate;
    }

    /// Flips one bit of a file in the cache and on the platter. Returns `false` if the byte does
    /// not exist.
    pub fn flip_bit(&self, file: FileId, at: u64, bit: u8) -> bool {
        self.lock().file_mut(file).is_some_and(|file| file.flip_bit(at, bit))
    }

    /// Simulates a lost write: the device acknowledged the page of this byte without writing it,
    /// and that becomes visible now. Returns `false` if the page does not exist.
    pub fn lose_write(&self, file: FileId, at: u64) -> bool {
        self.lock().file_mut(file).is_some_and(|file| file.lose_page(at))
    }

    /// Simulates a misdirected write: the page at `at` was written over the one at `to`. Returns
    /// `false` if one of them does not exist.
    pub fn misdirect_write(&self, file: FileId, at: u64, to: u64) -> bool {
        self.lock().file_mut(file).is_some_and(|file| file.misdirect_page(at, to))
    }

    /// Makes the 512-byte sector at this byte unreadable until it is written again. Returns `false`
    /// if the file does not exist.
    pub fn break_sector(&self, file: FileId, at: u64) -> bool {
        let mut state = self.lock();
        let Some(file) = state.file_mut(file) else { return false };
        file.break_sector(at);
        true
    }

    /// Drops clean pages from the page cache, so that reads return what the platter holds.
    pub fn drop_clean_pages(&self) {
        self.lock().files.values_mut().for_each(SimFile::drop_clean_pages);
    }

    /// Returns the contents of a file as a process sees them, or `None` if the file does not exist.
    #[must_use]
    pub fn file_bytes(&self, file: FileId) -> Option<Bytes> {
        self.lock().file(file).map(|file| file.cache().read(0, u64::MAX))
    }

    /// Returns the durable contents of a file, which survive any power cut. Returns `None` if the
    /// name itself is not durable.
    #[must_use]
    pub fn durable_bytes(&self, file: FileId) -> Option<Bytes> {
        let state = self.lock();
        let inode = state.names.durable(file)?;
        state.files.get(&inode).map(|file| file.platter().read(0, u64::MAX))
    }

    /// Creates or replaces a file with durable contents, to prepare a test.
    pub fn set_file(&self, file: FileId, contents: &[u8]) {
        let mut state = self.lock();
        let inode = state.add_file(SimFile::durable(contents));
        state.names.force(file, Some(inode));
        state.remove_unnamed_files();
    }

    /// Removes a file durably, to prepare a test.
    pub fn remove_file(&self, file: FileId) {
        let mut state = self.lock();
        state.names.force(file, None);
        state.remove_unnamed_files();
    }

    /// Adds the name of a file that Outrigger does not know to a directory.
    pub fn add_foreign(&self, dir: Dir, name: &str) {
        self.lock().foreign.insert((dir, name.to_owned()));
    }

    /// Returns the files that a process sees, sorted.
    #[must_use]
    pub fn files(&self) -> Vec<FileId> {
        self.lock().names.seen().map(|(name, _)| name).collect()
    }

    /// Returns the used capacity in bytes: whole pages, including holes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Returns how many operations were accepted since the disk was created.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Returns a hash of everything that happened: operations, contents, results, times and
    /// crashes.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.lock().trace.hash()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for SimDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let mut state = self.lock();
        let accepted = state.generation == self.generation && state.submit(op, io);
        drop(state);
        if !accepted {
            self.rejected.push(op);
        }
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.extend(self.rejected.drain(..).map(|op| (op, Err(DiskError::Closed))));
        let mut state = self.lock();
        if state.generation != self.generation {
            return;
        }
        if state.crashed {
            state.answer_closed(done);
            return;
        }

        if state.options.immediate || (wait.is_some() && state.completed.is_empty()) {
            state.complete_all();
        }
        done.append(&mut state.completed);
    }
}
