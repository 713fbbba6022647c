//! Log shipping to a second site: a follower appends the archived records of a source shard to the
//! local shard's log.
//!
//! The local primary appends each batch together with its source LSN ([`FollowMark`]). Each batch
//! therefore takes effect exactly once, even across failovers, and mirrors need no special
//! handling.
//!
//! A follower never writes to the archive. When it reaches a point at which the source moved rows
//! between shards, it waits until it is given the new layout. If the source has started a new
//! timeline, the follower stops at the end of the old one.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::{PendingCommit, ReadLevel, ReadToken, Replica, StoreError};
use outrigger_wal::{Block, ClusterId, Epoch, RecordFlag};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::{ArchiveError, Result};
use crate::follow_source::{FollowSource, followed_end};
use crate::log_reader::records;
use crate::target::Time;
use crate::worker::{Failure, block_on, spawn};

/// The pause between two polls of the archive.
const INTERVAL: Duration = Duration::from_secs(1);
/// How many bytes of log are appended before waiting for their commit.
const WINDOW_BYTES: u64 = 2 << 20;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A number that a following shard keeps in its replicated state. It only grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FollowMark {
    /// [`Self::FOLLOWING`] or [`Self::PROMOTED`].
    Stage,
    /// The LSN of the source up to which the shard has its records.
    Lsn,
    /// The time up to which the shard has all commits of the source, in microseconds UTC.
    Time,
}

impl FollowMark {
    /// The stage in which clients cannot write.
    pub const FOLLOWING: u64 = 1;
    /// The last stage.
    pub const PROMOTED: u64 = 2;
}

/// How an application's store keeps [`FollowMark`]s. Each cluster has marks of its own, so that a
/// restored cluster ignores those of its source.
#[derive(Clone, Copy, Debug)]
pub struct MarkCodec {
    /// Returns the record that raises a mark to a value. It is appended to batches of the source,
    /// and must not change their effect.
    pub record: fn(FollowMark, ClusterId, u64) -> Bytes,
}

impl MarkCodec {
    /// Returns the records that make a restored store follow from this LSN and time on.
    #[must_use]
    pub fn first_records(self, cluster: ClusterId, lsn: u64, time: Time) -> Vec<Bytes> {
        let marks = [
            (FollowMark::Stage, FollowMark::FOLLOWING),
            (FollowMark::Lsn, lsn),
            (FollowMark::Time, time.0),
        ];
        marks.map(|(mark, value)| (self.record)(mark, cluster, value)).into()
    }
}

/// The marks in the open store of a replica.
pub trait StoredMarks: Send + Sync {
    /// Returns how they are written.
    fn codec(&self) -> MarkCodec;

    /// Returns the value of a mark at the applied LSN; 0 if it was never set.
    ///
    /// # Errors
    /// The store has failed, or is closed.
    fn read(&self, mark: FollowMark, cluster: ClusterId) -> std::result::Result<u64, StoreError>;
}

/// What a follower has been told to do.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum FollowMode {
    /// Follow, and refuse the writes of clients.
    #[default]
    Follow,
    /// Keep following until the coordinator has brought all shards to the source's last layout.
    PreparePromotion,
    /// Take the rest of the archive, then become independent.
    Promote,
    /// Become independent without reading the archive again.
    PromoteNow,
}

/// The status of a follower on a primary.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FollowStatus {
    /// The shard has all commits of its source before this time; `None` on a mirror.
    pub complete_until: Option<Time>,
    /// Archived log that it lacks, in bytes of log space.
    pub lag_bytes: u64,
    /// The interval of the source's uploads, and so of any progress here.
    pub source_interval: Duration,
    /// Whether the shard has replayed all row migrations up to the layout that it was told to
    /// follow.
    pub has_layout: bool,
    /// Whether the source has left that layout, or is about to.
    pub is_layout_over: bool,
    /// Whether it is independent.
    pub is_promoted: bool,
    /// The last error since it started.
    pub failure: Option<Failure>,
}

#[derive(Default)]
struct Shared {
    status: Mutex<FollowStatus>,
    is_stopping: Mutex<bool>,
    stopped: Condvar,
}

/// The thread that follows an archive while its replica is primary. It exits when this is dropped.
pub struct Follower {
    archive: Archive,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Follower {
    /// Starts the thread. A replica must have only one.
    ///
    /// # Errors
    /// No thread starts. Errors of the archive show in the status.
    pub fn start(
        replica: &Replica,
        marks: Arc<dyn StoredMarks>,
        archive: Archive,
        source: FollowSource,
        mode: FollowMode,
    ) -> Result<Self> {
        let shared = Arc::<Shared>::default();
        let task = Task {
            replica: replica.clone(),
            marks,
            archive: archive.clone(),
            source,
            mode,
            shared: Arc::clone(&shared),
        };
        Ok(Self { archive, shared, thread: Some(spawn("follower", move || task.run())?) })
    }

    /// Returns the status, without a request to the archive.
    #[must_use]
    pub fn status(&self) -> FollowStatus {
        self.shared.status.lock().clone()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        *self.shared.is_stopping.lock() = true;
        self.shared.stopped.notify_all();
        self.archive.interrupt();
        // A panic has already been reported.
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

struct Task {
    replica: Replica,
    marks: Arc<dyn StoredMarks>,
    archive: Archive,
    source: FollowSource,
    mode: FollowMode,
    shared: Arc<Shared>,
}

/// The marks at the end of the local log. They are valid in one epoch.
#[derive(Default)]
struct Cursor {
    epoch: Option<Epoch>,
    lsn: u64,
    time: Time,
    stage: u64,
    /// These are kept because dropping one would seal the block that it shares with the next
    /// append.
    pending: Vec<PendingCommit>,
}

impl Cursor {
    fn pending_bytes(&self) -> u64 {
        match (self.pending.first(), self.pending.last()) {
            (Some(first), Some(last)) => last.end().since(first.start()),
            _ => 0,
        }
    }
}

impl Task {
    fn run(&self) {
        let mut cursor = Cursor::default();
        loop {
            if let Some(epoch) = self.replica.status().serving_epoch {
                let result = self.round(epoch, &mut cursor);

                // Stopping interrupts the requests, which is not a failure of the archive.
                let error = if *self.shared.is_stopping.lock() { None } else { result.err() };
                let mut status = self.shared.status.lock();
                Failure::record(&mut status.failure, "following the archive", error.as_ref());
            } else {
                *self.shared.status.lock() = FollowStatus::default();
            }

            let mut is_stopping = self.shared.is_stopping.lock();
            self.shared.stopped.wait_while_for(&mut is_stopping, |is_set| !*is_set, INTERVAL);
            if *is_stopping {
                return;
            }
        }
    }

    fn round(&self, epoch: Epoch, cursor: &mut Cursor) -> Result<()> {
        if cursor.epoch != Some(epoch) {
            *cursor = self.read_marks(epoch)?;
        }

        // A shard that was added to the site has no marks from a restore.
        if cursor.stage < FollowMark::FOLLOWING {
            self.append(cursor, &[], FollowMark::Stage, FollowMark::FOLLOWING)?;
            cursor.stage = FollowMark::FOLLOWING;
        }

        self.commit(cursor, cursor.time)?;
        if cursor.stage != FollowMark::FOLLOWING {
            return Ok(());
        }

        if self.mode != FollowMode::PromoteNow {
            self.catch_up(cursor)?;
        }

        if matches!(self.mode, FollowMode::Promote | FollowMode::PromoteNow) {
            self.append(cursor, &[], FollowMark::Stage, FollowMark::PROMOTED)?;
            cursor.stage = FollowMark::PROMOTED;
        }
        self.commit(cursor, cursor.time)
    }

    fn read_marks(&self, epoch: Epoch) -> Result<Cursor> {
        let mut cursor = Cursor { epoch: Some(epoch), ..Cursor::default() };

        // ORDER: everything that earlier followers appended is applied before the marks are read.
        self.append(&mut cursor, &[], FollowMark::Time, 0)?;
        self.wait_applied(&mut cursor)?;

        let read = |mark| self.marks.read(mark, self.replica.identity().cluster);
        cursor.lsn = read(FollowMark::Lsn)?;
        cursor.time = Time(read(FollowMark::Time)?);
        cursor.stage = read(FollowMark::Stage)?;
        Ok(cursor)
    }

    /// Appends the archived log after the cursor, up to the end of the followed layout.
    fn catch_up(&self, cursor: &mut Cursor) -> Result<()> {
        let shard = self.replica.identity().shard.0;
        let Some(followed) = self.source.shards.get(&shard) else { return Ok(()) };
        let manifest = self.archive.manifest(shard)?;
        let timeline = followed.timeline_in(&manifest)?;
        cursor.lsn = cursor.lsn.max(followed.from);

        // ORDER: if the period is still open now, no rows have moved in the log of that manifest.
        let cluster = self.archive.cluster_manifest()?;
        let period = cluster.period(self.source.layout)?;
        let to = followed_end(period, &manifest, timeline);
        self.archive.read_log(&manifest, timeline, cursor.lsn, to, |block| {
            self.shared.status.lock().lag_bytes = to.saturating_sub(cursor.lsn);
            self.repeat(&block, to, cursor)
        })?;

        let until = if period.is_open { timeline.complete } else { period.last.began };
        self.commit(cursor, timeline.complete.min(until))?;
        let mut status = self.shared.status.lock();
        status.lag_bytes = timeline.tip.lsn.saturating_sub(cursor.lsn);
        status.source_interval = manifest.interval;
        status.has_layout =
            period.first.positions.get(&shard).is_none_or(|first| first.lsn <= cursor.lsn);
        status.is_layout_over = !period.is_open;

        if timeline.number == manifest.current.number {
            return Ok(());
        }

        let cause = "the archived log has a gap, so this site cannot follow it any further; \
                     create the site again";
        Err(ArchiveError::NotRestorable(cause.to_owned()))
    }

    fn repeat(&self, block: &Block, to: u64, cursor: &mut Cursor) -> Result<()> {
        let records = records(block, cursor.lsn, to)?;
        for batch in records.split_inclusive(|record| record.flag != RecordFlag::BatchContinues) {
            let end = batch.last().map_or(cursor.lsn, |last| last.end.0);
            let bodies: Vec<_> = batch.iter().map(|record| &*record.body).collect();
            self.append(cursor, &bodies, FollowMark::Lsn, end)?;
            cursor.lsn = end;

            if cursor.pending_bytes() >= WINDOW_BYTES {
                // The rest of this block was not acknowledged before it was sealed.
                self.commit(cursor, Time(block.header().sealed_micros))?;
            }
        }

        cursor.lsn = block.end().0.min(to);
        Ok(())
    }

    fn append(
        &self,
        cursor: &mut Cursor,
        batch: &[&[u8]],
        mark: FollowMark,
        value: u64,
    ) -> Result<()> {
        let mark = (self.marks.codec().record)(mark, self.replica.identity().cluster, value);
        let appended = self.replica.append_batch_in(cursor.epoch, &[batch, &[&mark]].concat());
        cursor.pending.push(appended.map_err(ArchiveError::local)?);
        Ok(())
    }

    /// Waits until everything that was appended is visible, and then reports `time`.
    fn commit(&self, cursor: &mut Cursor, time: Time) -> Result<()> {
        if time > cursor.time {
            // Blocks without records also advance the LSN. Record that, because retention may
            // remove them.
            self.append(cursor, &[], FollowMark::Lsn, cursor.lsn)?;
            self.append(cursor, &[], FollowMark::Time, time.0)?;
            cursor.time = time;
        }

        self.wait_applied(cursor)?;
        let mut status = self.shared.status.lock();

        // A shard that does not exist at the source yet is up to date by definition.
        let is_followed = self.source.shards.contains_key(&self.replica.identity().shard.0);
        status.complete_until = Some(if is_followed { cursor.time } else { Time::MAX });
        status.is_promoted = cursor.stage != FollowMark::FOLLOWING;
        Ok(())
    }

    fn wait_applied(&self, cursor: &mut Cursor) -> Result<()> {
        let Some(last) = cursor.pending.last() else { return Ok(()) };
        let token = ReadToken { epoch: last.epoch(), end: last.end() };
        cursor.pending.clear();

        // An error leaves the cursor without an epoch, so the next round reads the marks again.
        let epoch = cursor.epoch.take();
        block_on(self.replica.readable(ReadLevel::Token(token), COMMIT_TIMEOUT))?
            .map_err(ArchiveError::local)?;
        cursor.epoch = epoch;
        Ok(())
    }
}
