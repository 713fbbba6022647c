//! Standalone log in a directory: append, wait until durable, read, truncate, recycle, close.
//!
//! Guarantees:
//! - A record is durable once the durable LSN has reached its end. It then survives a crash of the
//!   process or the machine.
//! - Records are read in the order of their LSNs, each once. A batch is read completely or not at
//!   all.
//! - The handle is cheap to clone, works on any thread, and needs no async runtime.
//!
//! For a replicated log, use `outrigger-replica`, which runs the same [`Log`](crate::log::Log).

pub(crate) mod combining_lock;
mod driver;
mod durable_wait;
mod metrics;
mod open;
mod options;
mod read_only;
mod reader;
mod scrub_thread;
mod segment_cache;
#[cfg(test)]
mod tests;
mod timer;
mod truncation;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::append::{DurableRange, LsnRange};
use crate::disk::method::WriteMethod;
use crate::disk::{DiskError, Shortage};
use crate::error::Error;
use crate::group_wait::{GroupWait, LogDriver};
use crate::lsn::{LogId, Lsn};
use crate::recover::{RecoveredLog, recover};
use crate::scrub::CorruptRange;
use crate::watermark::Subscription;
use driver::{Core, Shared};
use open::OpenedLog;
use scrub_thread::{ScrubThread, ScrubWorker};
use segment_cache::SegmentCache;

pub use durable_wait::DurableWait;
pub use options::WalOptions;
pub use read_only::ReadOnlyWal;
pub use reader::Reader;

/// A log in a directory. Clones share it.
///
/// If the last clone and the last [`Reader`] are dropped without [`Wal::close`], the log ends as in
/// a crash. Appended records may be lost if no caller waited for them, and the next opening
/// recovers the log.
///
/// ```
/// # use outrigger_wal::{Wal, WalOptions};
/// # let dir = tempfile::tempdir()?;
/// # let dir = dir.path();
/// let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
/// let wal = Wal::open(dir, &options)?;
/// let hello = wal.append(b"hello")?;
/// let world = wal.append(b"world")?;
/// wal.wait_durable(world.end).blocking()?;
///
/// let mut reader = wal.reader(hello.start)?;
/// assert_eq!(reader.next()?.map(|record| record.body), Some("hello".into()));
/// assert_eq!(reader.next()?.map(|record| record.body), Some("world".into()));
/// assert_eq!(reader.next()?, None);
/// wal.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Wal {
    handle: Arc<Handle>,
}

/// State of the open log. The last clone ends the log when it is dropped.
struct Handle {
    shared: Arc<Shared>,
    dir: PathBuf,
    options: WalOptions,
    log: LogId,
    segment_bytes: u64,
    recovered: RecoveredLog,
    segment_cache: SegmentCache,
    scrub_thread: ScrubThread,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.scrub_thread.stop();
        if let Some(core) = self.shared.take_core() {
            self.shared.shut_down(core, Error::Closed);
        }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("dir", &self.handle.dir)
            .field("log", &self.handle.log)
            .field("durable", &self.durable())
            .finish_non_exhaustive()
    }
}

impl Wal {
    /// Opens the log in this directory for appending, and recovers it first if necessary. A
    /// relative path is resolved once, so the working directory may change afterwards.
    ///
    /// A log that has filled its disk opens too, so that [`Wal::recycle_below`] can free space. For
    /// this, the log holds one file of the size of a segment in reserve. It needs room for at least
    /// three segments in all.
    ///
    /// # Errors
    /// - [`Error::NoLog`]: the directory holds no log, and [`WalOptions::create`] is not set.
    /// - [`Error::Locked`]: the log is already open.
    /// - [`Error::Corrupt`] if durable bytes are corrupt or a segment file is lost, and the other
    ///   refusals of recovery: nothing was changed. [`ReadOnlyWal::salvage`] reads what is left.
    /// - Disk errors.
    ///
    /// # Durability
    /// Everything that can be read is durable when this returns.
    pub fn open(dir: impl AsRef<Path>, options: &WalOptions) -> Result<Self, Error> {
        Self::start(open::open(dir.as_ref(), options)?, options)
    }

    /// Opens the log in this directory for reading, whichever process owns it.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn read_only(dir: impl AsRef<Path>) -> Result<ReadOnlyWal, Error> {
        ReadOnlyWal::open(dir.as_ref())
    }

    fn start(opened: OpenedLog, options: &WalOptions) -> Result<Self, Error> {
        let dir = &opened.lock.dir().to_owned();
        let recovered = opened.recovered.clone();
        let log = recovered.log;
        let segment_bytes = recovered.segment_bytes;
        let shared = open::start(opened, options)?;
        let scrub_thread = match options.scrub_bytes_per_second {
            0 => ScrubThread::default(),
            rate => ScrubThread::start(ScrubWorker::new(&shared, dir, log, segment_bytes, rate)),
        };
        Ok(Self {
            handle: Arc::new(Handle {
                shared,
                dir: dir.to_owned(),
                options: options.clone(),
                log,
                segment_bytes,
                segment_cache: SegmentCache::new(dir, log, segment_bytes),
                scrub_thread,
                recovered,
            }),
        })
    }

    /// Returns what was found when the log was opened: where it ended, and what a crash had left
    /// after that.
    #[must_use]
    pub fn recovered(&self) -> &RecoveredLog {
        &self.handle.recovered
    }

    /// Returns the id of the log.
    #[must_use]
    pub fn id(&self) -> LogId {
        self.handle.log
    }

    /// Returns how durable writes are made. This is the method in use, not the requested one.
    #[must_use]
    pub fn write_method(&self) -> WriteMethod {
        self.shared().method()
    }

    /// Returns the size of the largest allowed record, in bytes. A batch may take as much space as
    /// one framed record of that size.
    #[must_use]
    pub fn max_record_bytes(&self) -> u32 {
        self.shared().appender.max_record_bytes()
    }

    /// Appends one record and returns its LSN range at once. An empty record is allowed.
    ///
    /// Records that are written together share a block of at least 4 KiB, and a lone record takes
    /// a whole one. The call blocks only while
    /// [`LogOptions::max_pending_bytes`](crate::LogOptions::max_pending_bytes) are not durable yet.
    ///
    /// # Errors
    /// - [`Error::RecordTooLarge`]: nothing was changed.
    /// - [`Error::Poisoned`] and [`Error::Closed`]: every later call fails too.
    ///
    /// # Durability
    /// None: wait for the end of the range with [`Wal::wait_durable`]. If no caller waits, the
    /// record is written about a millisecond later, and synced when the log becomes idle.
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<LsnRange, Error> {
        self.append_slices(&[record.as_ref()])
    }

    /// Appends records that are recovered together or not at all.
    ///
    /// # Errors
    /// As [`Wal::append`]. The size limit applies to the whole batch, and an empty batch is an
    /// error.
    ///
    /// # Durability
    /// None: wait for the end of the range with [`Wal::wait_durable`].
    pub fn append_batch(&self, records: &[impl AsRef<[u8]>]) -> Result<LsnRange, Error> {
        self.append_slices(&records.iter().map(AsRef::as_ref).collect::<Vec<_>>())
    }

    fn append_slices(&self, records: &[&[u8]]) -> Result<LsnRange, Error> {
        loop {
            let seen = self.durable();
            match self.try_append_batch(records) {
                Err(Error::Full { .. }) => {
                    let began = self.shared().timer().now();
                    self.shared().drive();
                    self.shared().durable.wait_passively(seen.saturating_add(1)).blocking()?;
                    self.shared().record_stall_since(began);
                }
                result => return result,
            }
        }
    }

    /// Appends one record and blocks until it is durable. This is the fastest way for a thread that
    /// has nothing else to do.
    ///
    /// # Errors
    /// As [`Wal::append`] and [`Wal::wait_durable`]. After an error of the wait, the record may or
    /// may not be there later.
    ///
    /// # Durability
    /// The record is durable when this returns.
    pub fn append_durable(&self, record: impl AsRef<[u8]>) -> Result<DurableRange, Error> {
        let shared = self.shared();
        let record = record.as_ref();
        let appended = match shared.appender.append(record) {
            Err(Error::Full { .. }) => self.append(record)?,
            appended => appended?,
        };

        GroupWait::new(shared, shared.durable.wait(appended.end)).blocking()?;
        Ok(DurableRange(appended))
    }

    /// As [`Wal::append`], but never blocks.
    ///
    /// # Errors
    /// As [`Wal::append`]; [`Error::Full`] if too many bytes are not durable yet.
    pub fn try_append(&self, record: impl AsRef<[u8]>) -> Result<LsnRange, Error> {
        self.try_append_batch(&[record.as_ref()])
    }

    /// As [`Wal::append_batch`], but never blocks.
    ///
    /// # Errors
    /// As [`Wal::append_batch`]; [`Error::Full`] if too many bytes are not durable yet.
    pub fn try_append_batch(&self, records: &[&[u8]]) -> Result<LsnRange, Error> {
        let (appended, is_due) = self.shared().appender.append_batch_with_hint(records)?;
        if is_due {
            self.shared().drive_soon();
        }
        Ok(appended)
    }

    /// Waits until everything before `end` is durable; pass the [`LsnRange`] of an append. The
    /// result is a future, and [`DurableWait::blocking`] waits on the current thread. Concurrent
    /// waits share their fsyncs.
    ///
    /// # Errors
    /// The wait returns [`Error::Poisoned`] or [`Error::Closed`] if this will never happen.
    pub fn wait_durable(&self, end: impl Into<Lsn>) -> DurableWait {
        let shared = &self.handle.shared;
        let end = end.into();
        let wait = shared.durable.wait(end);

        // The write starts here and not with the append. So a caller can append many records before
        // it waits for the first one.
        let is_due = end > self.durable() && !shared.appender.is_held(shared.now());
        if is_due && shared.appender.claim_flush() {
            shared.drive();
        }
        DurableWait(GroupWait::new(Arc::clone(shared), wait))
    }

    /// Returns the LSN up to which the log is durable, which is always a block boundary.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.shared().durable.reached()
    }

    /// Returns the number of durable writes since the log was opened. Each write holds at least one
    /// block.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn writes(&self) -> Result<u64, Error> {
        self.shared().with_core(|core| Ok(core.ok_or(Error::Closed)?.log.writes()))
    }

    /// Returns why the log cannot grow at the moment: its disk is full, or the operating system
    /// lacks the descriptors or the memory to open a file. [`DiskError::shortage`] says which.
    /// Records that cannot be written wait, and the log continues by itself.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn paused(&self) -> Result<Option<DiskError>, Error> {
        self.shared().with_core(|core| Ok(core.ok_or(Error::Closed)?.shortage().cloned()))
    }

    /// As [`Wal::paused`], but reports only a full disk, which recycling can cure.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn disk_full(&self) -> Result<Option<DiskError>, Error> {
        self.shared().with_core(|core| Ok(core.ok_or(Error::Closed)?.log.space_fault().cloned()))
    }

    /// Returns a subscription to the durable LSN.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        self.shared().durable.subscribe()
    }

    /// Returns the LSN after the last appended record.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.shared().appender.end()
    }

    /// Returns the start of the log. Everything before it was recycled.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn start_lsn(&self) -> Result<Lsn, Error> {
        self.shared().with_core(|core| Ok(core.ok_or(Error::Closed)?.log.start()))
    }

    /// Returns a reader that starts at `from` and follows the tail. `from` must be the start or
    /// the end of a record, or a block boundary, such as [`Wal::start_lsn`] or a durable LSN. At
    /// the end of a record, the reader resumes with the next one, even if that is appended later.
    ///
    /// # Errors
    /// [`Error::Recycled`], [`Error::NotABoundary`], [`Error::Closed`], [`Error::Corrupt`], and
    /// disk errors.
    pub fn reader(&self, from: Lsn) -> Result<Reader, Error> {
        Reader::new(self.clone(), from)
    }

    /// Marks everything before `commit` as committed. From then on, [`Wal::truncate`] refuses to
    /// remove it. This also holds after a crash, once a later block is durable.
    ///
    /// A log whose tail is never truncated does not need this call.
    pub fn set_commit(&self, commit: Lsn) {
        self.shared().with_core(|core| {
            if let Some(Core { log, .. }) = core {
                log.set_commit(truncation::commit_for(commit.min(log.durable())));
            }
        });
    }

    /// Discards the records after `to`, and keeps no copy of them.
    ///
    /// This handle and its clones are closed, because LSNs that they returned after `to` have lost
    /// their meaning. Continue with the returned handle.
    ///
    /// Records that were written together share a block, and a block is never split. So `to` can be
    /// any position that does not lie between the start of a block's first record and the end of
    /// its last one: the start or the end of a record that was synced alone, a [durable
    /// LSN](Wal::durable), or the [start of the log](Wal::start_lsn). If `to` is not durable yet,
    /// the call first waits for it, as [`Wal::wait_durable`] does.
    ///
    /// This rewrites the segment that contains `to`, however long the log is. To discard single
    /// records often, append a record that says so, and let your readers skip them.
    ///
    /// # Errors
    /// - [`Error::CannotTruncate`], which has the nearest positions that work,
    ///   [`Error::BelowCommit`], and [`Error::Recycled`] for a position before the start of the log:
    ///   nothing was changed.
    /// - After any other error the log may be closed; open it again. The log was then truncated
    ///   completely, not at all, or at a later position.
    ///
    /// Once it has begun, it waits while the process lacks the descriptors to open a file.
    ///
    /// # Durability
    /// The truncation is durable when this returns.
    pub fn truncate(&self, to: Lsn) -> Result<Self, Error> {
        let boundary = truncation::boundary_for(self, to)?;
        self.handle.scrub_thread.stop();
        let Some(mut core) = self.shared().take_core() else { return Err(Error::Closed) };

        self.handle.segment_cache.evict_below(Lsn(u64::MAX));

        // Callers that still wait for a higher LSN wait for records that are being truncated.
        self.shared().durable.fail(Error::Closed);
        let flushed = match wait_out_refusal(|| core.flush(self.shared().timer())) {
            // The blocks that wait for space lie after the truncation point.
            Err(_) if core.log.is_out_of_space() => Ok(()),
            flushed => flushed,
        };

        // An interrupted truncation has removed only a suffix, so it can be repeated.
        let options = open::recover_options(&self.handle.options, Some(boundary))
            .with_known(Some(core.log.known()));
        let truncated =
            flushed.and_then(|()| wait_out_refusal(|| recover(&mut core.disk, &options)));

        match truncated {
            Ok(Some(recovered)) => {
                let (disk, lock) = self.shared().release(core);
                Self::start(OpenedLog { disk, lock, recovered }, &self.handle.options)
            }
            Ok(None) => {
                self.shared().shut_down(core, Error::Closed);
                Err(Error::NoLog { directory: self.handle.dir.display().to_string() })
            }
            Err(error) => {
                self.shared().shut_down(core, Error::Closed);
                Err(error)
            }
        }
    }

    /// Recycles the segments that lie completely below `floor`, and returns the new start of the
    /// log.
    ///
    /// Segments that are not durable stay. So does a segment that a [`Reader`] has mapped, together
    /// with all later ones. A later call recycles them.
    ///
    /// # Errors
    /// [`Error::Closed`], [`Error::Poisoned`].
    pub fn recycle_below(&self, floor: Lsn) -> Result<Lsn, Error> {
        let cache = &self.handle.segment_cache;
        cache.evict_below(floor.min(self.durable()));
        self.shared().with_core(|core| {
            let core = core.ok_or(Error::Closed)?;
            let floor = floor.min(core.log.durable());
            core.recycle_below(cache.recycle_limit(core.log.start(), floor))
        })
    }

    /// Returns the corrupt ranges that the scrub has found in old segments. Each range stays listed
    /// until its segment is recycled.
    ///
    /// The log keeps working. A [`Reader`] that comes to such a range gets [`Error::Corrupt`], and
    /// another replica still has the bytes.
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        let start = self.start_lsn().unwrap_or_default();
        let mut findings = self.handle.scrub_thread.corrupt_ranges();
        findings.retain(|range| range.to > start);
        findings
    }

    /// Closes the log for all handles. This writes everything that was appended and then a
    /// clean-close mark, so that the next opening has nothing to recover. Finally it unlocks the
    /// directory.
    ///
    /// # Errors
    /// [`Error::Closed`] if the log was already closed; [`Error::Poisoned`]; disk errors. The log
    /// is closed in any case, and the next opening recovers it if necessary.
    ///
    /// A [pause](Wal::paused) is an error only if records were still waiting. They may be lost.
    pub fn close(&self) -> Result<(), Error> {
        self.handle.scrub_thread.stop();
        let Some(mut core) = self.shared().take_core() else { return Err(Error::Closed) };
        self.handle.segment_cache.evict_below(Lsn(u64::MAX));

        let closed = core.close(self.shared().timer());
        self.shared().durable.advance(core.log.durable());
        self.shared().shut_down(core, closed.clone().err().unwrap_or(Error::Closed));
        closed
    }

    fn shared(&self) -> &Shared {
        &self.handle.shared
    }
}

/// Repeats `work` until the operating system no longer refuses it.
fn wait_out_refusal<T>(mut work: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match work() {
            Err(Error::Io(DiskError::Refused { .. })) => std::thread::sleep(Shortage::RETRY_DELAY),
            result => return result,
        }
    }
}
