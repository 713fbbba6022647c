//! The running log, as a state machine that turns records and received blocks into disk operations.
//! The durable LSN is the end of the longest prefix whose writes are all durable.
//!
//! [`Log`] has no clock, no thread and no I/O. Its owner executes the operations and returns the
//! completions. Production, simulator and tests run the same code.
//!
//! Guarantees:
//! - The durable LSN covers only completed durable writes.
//! - The first failed write, sync or rename poisons the log for good. The only exception is a full
//!   disk while a segment is prepared, which is retried. The owner repeats refused
//!   operations itself, with [`Retries`](crate::disk::Retries).
//! - A block is written only into a segment whose file and name are durable.
//!
//! [`mod@crate::recover`] recovers a log, and [`Appender`] collects the records.

mod compression;
mod deferred_sync;
mod fetch;
mod invariants;
#[cfg(feature = "model")]
mod model_check;
mod seal;
mod segments;
mod tail;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::append::{Appender, ControlBlock, PendingBlock};
use crate::continuity::{ChainTip, LogIdentity};
use crate::disk::{DiskError, DiskOp, DiskOutput, OpId};
use crate::error::Error;
use crate::format::{Block, Compress, EpochBegin, EpochEntry, OpenMark, max_record_bytes};
use crate::index::BlockIndex;
use crate::lsn::{Epoch, InstanceId, LogId, Lsn, Micros, RunningHash, ShardId};
use crate::recover::RecoveredLog;
use compression::Compression;
use deferred_sync::UnsyncedWrites;
pub use fetch::Fetch;
pub use fetch::decode_blocks;
use segments::Segments;
use tail::Tail;

/// Options of a running log. None of them changes the format on disk.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogOptions {
    /// Maximum number of durable writes in flight. Default 2.
    pub max_writes_in_flight: usize,
    /// Maximum size of a single write, in bytes. Default 1 MiB.
    pub max_write_bytes: u64,
    /// Size at which a block is closed, in bytes. Default 256 KiB.
    pub target_block_bytes: u32,
    /// Log space that may wait to become durable before appends are refused, in bytes. Default 48
    /// MiB: a disk that syncs about 10 MiB at a time is busy with one part while the next is
    /// written.
    pub max_pending_bytes: u64,
    /// Memory for the latest blocks, which readers of the tail use, in bytes. Default 8 MiB.
    pub tail_bytes: u64,
    /// Mode of compression before blocks are written and sent to the replicas. Default
    /// [`Compress::Off`].
    pub compress: Compress,
    /// Compression level of zstd, from 1 (the fastest) to 9. Default 1. Other values count as the
    /// nearest of these.
    pub compress_level: i32,
    /// Idle time after which the primary seals a watermark. Default 50 ms.
    pub idle_time: Duration,
    /// Whether the log has no replicas. A standalone log is idle as soon as everything is durable,
    /// without a commit LSN from outside. It also holds one file of the size of a segment in
    /// reserve, so that it can be recovered on a disk that it has filled. And it completes a segment
    /// only when the next one exists, so that recovery notices a lost last segment. Default `false`.
    pub standalone: bool,
    /// Number of recycled segment files to retain for later segments, beyond the one that is needed
    /// next. Surplus files are deleted. Each file takes the space of a segment, and saves the log
    /// from writing a segment of zeros. Default 2; with 0, nearly every segment is a new file.
    pub spare_segments: usize,
}

impl LogOptions {
    crate::setters! {
        with_max_writes_in_flight(max_writes_in_flight: usize);
        with_max_write_bytes(max_write_bytes: u64);
        with_target_block_bytes(target_block_bytes: u32);
        with_max_pending_bytes(max_pending_bytes: u64);
        with_tail_bytes(tail_bytes: u64);
        with_compress(compress: Compress);
        with_compress_level(compress_level: i32);
        with_idle_time(idle_time: Duration);
        with_standalone(standalone: bool);
        with_spare_segments(spare_segments: usize);
    }
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            max_writes_in_flight: 2,
            max_write_bytes: 1 << 20,
            target_block_bytes: 256 << 10,
            max_pending_bytes: 48 << 20,
            tail_bytes: 8 << 20,
            compress: Compress::Off,
            compress_level: 1,
            idle_time: Duration::from_millis(50),
            standalone: false,
            spare_segments: 2,
        }
    }
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
struct WriteInFlight {
    op: OpId,
    segment: u64,
    /// Whether the write is durable once it has completed.
    dsync: bool,
    end: Lsn,
    hash: RunningHash,
    /// Size of its blocks as written.
    stored_bytes: u64,
    /// Whether it also writes zeros where the next blocks belong.
    has_zeros: bool,
    is_done: bool,
}

/// The running log of one replica, as a state machine.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct Log {
    id: LogId,
    shard: ShardId,
    segment_bytes: u64,
    options: LogOptions,
    appender: Arc<Appender>,

    /// Whether blocks are sealed here (on a primary) or received (on a mirror).
    is_sealing: bool,
    /// The epoch whose first block is pending and not sealed yet.
    next_epoch: Option<EpochEntry>,
    epoch: Epoch,
    epochs: Vec<EpochEntry>,

    start: Lsn,
    end: Lsn,
    hash: RunningHash,
    durable: Lsn,
    durable_hash: RunningHash,
    commit: Lsn,
    sealed_commit_limit: Lsn,

    /// Blocks that wait for a write slot, or for their segment.
    waiting: VecDeque<Block>,
    /// Stored bytes of the blocks that wait to be written or are being written.
    unwritten_bytes: u64,
    in_flight: VecDeque<WriteInFlight>,
    unsynced: UnsyncedWrites,
    /// Highest LSN that a caller waits for. `None`: each record counts as waited for at once.
    awaited: Option<Lsn>,
    writes: u64,

    segments: Segments,
    tail: Tail,
    index: BlockIndex,
    poison: Option<DiskError>,
    next_op: u64,

    /// Time of the last sealed block other than a watermark; `None` while the log is idle.
    busy_since: Option<Micros>,
    /// The end of the last block added that holds records or begins an epoch.
    content_end: Lsn,
    wall_micros: u64,
    /// Empty between steps, and kept so that sealing allocates no list.
    pending: Vec<PendingBlock>,
    compression: Compression,
    /// When the records are due that the last step left: those to compress, or those that are held.
    seal_again_at: Option<Micros>,
}

impl Log {
    /// Starts a recovered log. `ops` is the first operation id that the log may use; it counts up
    /// from there.
    #[must_use]
    pub fn new(recovered: RecoveredLog, options: LogOptions, ops: OpId) -> Self {
        let epoch = recovered.epochs.last().map_or(Epoch::NONE, |entry| entry.epoch);
        let appender = Appender::new(
            recovered.segment_bytes,
            max_record_bytes(recovered.segment_bytes),
            options.target_block_bytes,
            options.max_pending_bytes,
            options.compress,
        );
        appender.set_durable(recovered.end);
        Self {
            id: recovered.log,
            shard: recovered.shard,
            segment_bytes: recovered.segment_bytes,
            appender: Arc::new(appender),
            is_sealing: false,
            next_epoch: None,
            epoch,
            epochs: recovered.epochs,
            start: recovered.start,
            end: recovered.end,
            hash: recovered.hash,
            durable: recovered.end,
            durable_hash: recovered.hash,
            commit: recovered.commit,
            sealed_commit_limit: Lsn(u64::MAX),
            waiting: VecDeque::new(),
            unwritten_bytes: 0,
            in_flight: VecDeque::new(),
            unsynced: UnsyncedWrites::default(),
            awaited: None,
            writes: 0,
            segments: Segments::new(
                recovered.log,
                recovered.segment_bytes,
                recovered.segments,
                recovered.spares,
                &options,
            )
            .with_shared(&recovered.shared, recovered.end),
            tail: Tail::new(options.tail_bytes),
            index: recovered.index,
            poison: None,
            next_op: ops.0,
            busy_since: None,
            content_end: Lsn::ZERO,
            wall_micros: 0,
            pending: Vec::new(),
            compression: Compression::new(options.compress, options.compress_level),
            seal_again_at: None,
            options,
        }
    }

    /// Returns the appender, to which producers add records.
    #[must_use]
    pub const fn appender(&self) -> &Arc<Appender> {
        &self.appender
    }

    /// Returns the id of the log.
    #[must_use]
    pub const fn id(&self) -> LogId {
        self.id
    }

    /// Returns the shard that the log belongs to.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    const fn identity(&self) -> LogIdentity {
        LogIdentity { log: self.id, shard: self.shard, segment_bytes: self.segment_bytes }
    }

    /// Returns the segment size, in bytes.
    #[must_use]
    pub const fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the start of the log. Everything before it was recycled.
    #[must_use]
    pub const fn start(&self) -> Lsn {
        self.start
    }

    /// Returns the end of the sealed or received blocks.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        self.end
    }

    /// Returns the running hash at [`Log::end`].
    #[must_use]
    pub const fn hash(&self) -> RunningHash {
        self.hash
    }

    /// Returns the LSN up to which the log is durable on this replica.
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.durable
    }

    /// Returns the number of block writes in flight.
    #[must_use]
    pub fn writes_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns how often blocks were made durable: by a durable write, or by one sync for many
    /// writes.
    #[must_use]
    pub const fn writes(&self) -> u64 {
        self.writes
    }

    /// Returns the running hash at [`Log::durable`].
    #[must_use]
    pub const fn durable_hash(&self) -> RunningHash {
        self.durable_hash
    }

    /// Returns the epoch of the last block.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the epochs in the log, oldest first.
    #[must_use]
    pub fn epochs(&self) -> &[EpochEntry] {
        &self.epochs
    }

    /// Returns the first disk error, if there was one. The log then accepts no more writes.
    #[must_use]
    pub const fn poison(&self) -> Option<&DiskError> {
        self.poison.as_ref()
    }

    /// Returns the disk-full error that delays the next segment, if there is one. The log retries
    /// by itself.
    #[must_use]
    pub const fn space_fault(&self) -> Option<&DiskError> {
        self.segments.fault()
    }

    /// Returns the number of complete and durable segment files that are ready for later blocks.
    #[must_use]
    pub fn segments_ready(&self) -> usize {
        self.segments.ready_after(self.end)
    }

    /// Returns whether no disk operation is in flight and no block waits to be written.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_drained() && self.segments.is_idle()
    }

    /// Returns whether a disk operation is in flight.
    ///
    /// This is not the opposite of [`Self::is_idle`]: a log whose blocks wait for a write or a sync
    /// that has not begun is neither busy nor idle.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty() || self.unsynced.is_busy() || !self.segments.is_idle()
    }

    /// Returns whether the remaining blocks wait for space, and the files end at the durable LSN.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let is_paused = self.poison.is_none() && self.space_fault().is_some();
        is_paused && !self.is_busy() && self.unsynced.is_empty()
    }

    /// Returns whether every byte up to the end is durable and no write is in flight.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty() && self.unsynced.is_empty()
    }

    /// Returns the stored bytes of all blocks that are not written yet. This memory is held for the
    /// disk, however much log space the blocks take.
    #[must_use]
    pub const fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes
    }

    /// Returns the known commit LSN.
    #[must_use]
    pub const fn commit(&self) -> Lsn {
        self.commit
    }

    /// Sets the commit LSN, which later headers carry. It never moves back.
    pub fn set_commit(&mut self, commit: Lsn) {
        self.commit = self.commit.max(commit);
    }

    /// Lets the next sealed headers carry a commit LSN of at most `limit`. By default there is none.
    ///
    /// Recovery takes that LSN as proof of what was durable on the disk that it reads, and a
    /// majority may have committed records that a mirror has never held.
    pub const fn limit_sealed_commit(&mut self, limit: Lsn) {
        self.sealed_commit_limit = limit;
    }

    /// Returns the commit LSN that the next sealed header carries.
    #[must_use]
    pub fn sealed_commit(&self) -> Lsn {
        self.commit.min(self.sealed_commit_limit)
    }

    /// Sets the wall clock in microseconds. Headers carry it for information only.
    pub const fn set_wall_clock(&mut self, micros: u64) {
        self.wall_micros = micros;
    }

    /// Begins an epoch with this instance as primary: seals an `EpochBegin` block and accepts
    /// appends after it. Returns the LSN of that block.
    ///
    /// # Errors
    /// [`Error::Poisoned`]; [`Error::OutOfOrder`] if the number of the epoch is not higher than the
    /// current one.
    pub fn begin_epoch(&mut self, epoch: Epoch, instance: InstanceId) -> Result<Lsn, Error> {
        self.check_not_poisoned()?;
        if epoch.number <= self.epoch.number {
            return Err(Error::OutOfOrder {
                lsn: self.end,
                end: self.end,
                epoch: self.epoch,
                cause: "the number of a new epoch must be higher".to_owned(),
            });
        }

        self.appender.open_at(self.end);
        self.is_sealing = true;
        let begin = EpochBegin { epoch, instance, from: self.end, previous: self.epoch };

        // If the epoch begins at a segment boundary, the segment head is its first block. Otherwise
        // two heads of different epochs could lie at the same position, before the divergence
        // point.
        self.next_epoch = Some(EpochEntry { epoch, start: self.end, instance });

        let lsn = self.appender.append_control(ControlBlock::EpochBegin(begin));
        self.debug_check_invariants();
        Ok(lsn)
    }

    /// Accepts appends again in the current epoch, and seals an `OpenMark` block. This is for a
    /// standalone log, which has only its first epoch.
    ///
    /// # Errors
    /// [`Error::Poisoned`].
    pub fn reopen(&mut self, instance: InstanceId) -> Result<Lsn, Error> {
        self.check_not_poisoned()?;
        self.appender.open_at(self.end);
        self.is_sealing = true;
        let mark = OpenMark { epoch: self.epoch, instance };
        let lsn = self.appender.append_control(ControlBlock::Open(mark));
        self.debug_check_invariants();
        Ok(lsn)
    }

    /// Refuses appends for now. Records that were already appended are still sealed.
    pub fn freeze(&self) {
        self.appender.freeze();
    }

    /// Returns how far the log of a primary has to commit so that no record is in doubt. A
    /// watermark at its end holds no records, and does not count.
    #[must_use]
    pub fn records_end(&self) -> Lsn {
        if self.appender.has_pending() { self.appender.end() } else { self.content_end }
    }

    /// Accepts appends again after [`Log::freeze`], in the same epoch.
    pub fn thaw(&self) {
        self.appender.thaw();
    }

    /// Ends the epoch of this primary. Pending records are dropped, and sealed blocks are still
    /// written.
    pub fn end_epoch(&mut self) {
        self.appender.deactivate();
        self.is_sealing = false;
        self.next_epoch = None;
        self.busy_since = None;
        self.debug_check_invariants();
    }

    /// Appends a block received from the primary. The block must continue the log exactly.
    ///
    /// # Errors
    /// [`Error::OutOfOrder`], and nothing was changed; [`Error::Poisoned`].
    pub fn receive(&mut self, now: Micros, block: Block) -> Result<(), Error> {
        self.check_not_poisoned()?;
        let refuse =
            |cause| Error::OutOfOrder { lsn: block.lsn(), end: self.end, epoch: self.epoch, cause };
        if self.is_sealing {
            return Err(refuse("this replica is the primary".to_owned()));
        }

        let tip = ChainTip {
            identity: self.identity(),
            at: self.end,
            hash: self.hash,
            epoch: self.epoch.number,
            latest_epoch: self.epochs.last(),
        };
        tip.check(&block).map_err(|error| refuse(error.to_string()))?;
        self.accept(now, block);
        self.debug_check_invariants();
        Ok(())
    }

    /// Seals pending records while there is space for a write, and starts writes. `sealed` receives
    /// the blocks in the same step as the disk, so that they can be sent to the replicas at once.
    pub fn poll(&mut self, now: Micros, sealed: &mut Vec<Block>, out: &mut Vec<(OpId, DiskOp)>) {
        if self.poison.is_some() {
            return;
        }

        self.seal_idle_watermark(now);
        self.write(out);
        self.seal_due(now, sealed, out);
        self.start_sync(out);

        let next_write = self.waiting.front().map_or(self.end, Block::lsn);
        let next_segment = next_write.0 / self.segment_bytes;
        let next_op = &mut self.next_op;
        self.segments.prepare(now, next_segment, self.end, || next_op_id(next_op), out);
        self.debug_check_invariants();
    }

    /// Processes the completion of an operation. Returns `false` if this log did not start the
    /// operation.
    pub fn complete(
        &mut self,
        now: Micros,
        op: OpId,
        result: &Result<DiskOutput, DiskError>,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> bool {
        let durable_before = self.durable;
        let is_own = self.process_completion(now, op, result, out);

        debug_assert!(self.durable >= durable_before, "the durable LSN went back");
        debug_assert!(
            self.poison.is_none() || self.durable == durable_before,
            "the durable LSN advanced after a disk error"
        );
        self.debug_check_invariants();
        is_own
    }

    fn process_completion(
        &mut self,
        now: Micros,
        op: OpId,
        result: &Result<DiskOutput, DiskError>,
        out: &mut Vec<(OpId, DiskOp)>,
    ) -> bool {
        if self.poison.is_some() && self.segments.abandon(op) {
            return true;
        }

        let next_op = &mut self.next_op;
        match self.segments.complete(now, op, result, || next_op_id(next_op), out) {
            Some(Ok(())) => return true,
            Some(Err(fault)) => {
                self.fail(fault);
                return true;
            }
            None => {}
        }

        if self.unsynced.complete(op) {
            match result {
                Ok(_) => self.complete_sync(),
                Err(fault) => self.fail(fault.clone()),
            }
            return true;
        }
        self.complete_write(op, result)
    }

    /// Advances over the writes that have completed in order. Returns `false` if `op` is none of
    /// this log's writes.
    fn complete_write(&mut self, op: OpId, result: &Result<DiskOutput, DiskError>) -> bool {
        let Some(write) = self.in_flight.iter_mut().find(|write| write.op == op) else {
            return false;
        };
        if let Err(fault) = result {
            // Later writes that already completed were only waiting for this one, so drop them too.
            self.in_flight.retain(|write| write.op != op && !write.is_done);
            self.fail(fault.clone());
            return true;
        }

        write.is_done = true;
        if self.poison.is_some() {
            self.in_flight.retain(|write| !write.is_done);
            return true;
        }

        while let Some(first) = self.in_flight.front()
            && first.is_done
        {
            self.unwritten_bytes = self.unwritten_bytes.saturating_sub(first.stored_bytes);
            if first.dsync {
                self.durable = first.end;
                self.durable_hash = first.hash;
            } else {
                self.unsynced.add(first);
            }
            self.in_flight.pop_front();
        }

        self.on_durable_advanced();
        true
    }

    fn complete_sync(&mut self) {
        if self.poison.is_some() {
            return;
        }
        if let Some(synced) = self.unsynced.take_synced() {
            (self.durable, self.durable_hash) = synced;
            self.on_durable_advanced();
        }
    }

    fn on_durable_advanced(&mut self) {
        self.appender.set_durable(self.durable);
        self.tail.evict(self.durable);
    }

    /// Returns the next moment at which [`Log::poll`] must be called even if nothing else happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        if self.poison.is_some() {
            return None;
        }

        let watermark = match self.busy_since {
            Some(since) if self.is_settled() && self.seal_again_at.is_none() => {
                Some(since.plus(self.options.idle_time))
            }
            _ => None,
        };
        let deadlines = [watermark, self.segments.deadline(), self.seal_again_at];
        deadlines.into_iter().flatten().min()
    }

    /// Recycles whole segments below `floor`, and returns the new start of the log. Their files are
    /// reused for later segments or deleted.
    ///
    /// The caller must discard the result of any read from these segments that is still in flight,
    /// because it may contain later blocks. A poisoned log stays as it is.
    ///
    /// Unless the log is [standalone](LogOptions::standalone), the caller must have persisted a
    /// [`retain_from`](crate::recover::RecoverOptions::retain_from) in the segment of `floor` or later.
    pub fn recycle_below(&mut self, floor: Lsn, out: &mut Vec<(OpId, DiskOp)>) -> Lsn {
        // Retain the segment of the last block below the floor, even if a segment ends at the
        // floor. The log may be truncated at its floor, and without any block nothing says what
        // came before.
        let first = floor.min(self.durable).0.saturating_sub(1) / self.segment_bytes;

        if self.poison.is_none() && self.segments.first().is_some_and(|oldest| oldest < first) {
            let start = Lsn(first.saturating_mul(self.segment_bytes));
            let next_op = &mut self.next_op;
            self.segments.retire_below(first, || next_op_id(next_op), out);
            self.start = self.start.max(start);
            self.index.drop_below(self.start);
        }

        self.debug_check_invariants();
        self.start
    }

    /// Sets the space that recycled segment files may take while they wait to be reused, if that is
    /// more than [`LogOptions::spare_segments`]. The next poll begins to delete any surplus.
    pub fn set_spare_bytes(&mut self, bytes: u64) {
        let files = usize::try_from(bytes / self.segment_bytes).unwrap_or(usize::MAX);
        self.segments.set_max_spares(files.max(self.options.spare_segments));
    }

    fn check_not_poisoned(&self) -> Result<(), Error> {
        match &self.poison {
            Some(cause) => Err(Error::Poisoned { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    fn has_slot(&self) -> bool {
        // ORDER: a disk may reorder the writes in flight, and zeros that landed after the next write
        // would erase its blocks.
        let awaits_zeros = self.in_flight.back().is_some_and(|write| write.has_zeros);
        !awaits_zeros && self.in_flight.len() < self.options.max_writes_in_flight.max(1)
    }

    fn fail(&mut self, fault: DiskError) {
        tracing::error!(
            %fault, end = %self.end, durable = %self.durable,
            "a disk error stopped the log; it accepts no more writes until it is reopened"
        );
        self.appender.poison(&fault);
        self.poison = Some(fault);
        self.waiting.clear();
        self.unsynced.abandon();
        self.busy_since = None;
    }

    /// Seals one watermark per idle period. Its header records that the last acknowledged block was
    /// durable.
    fn seal_idle_watermark(&mut self, now: Micros) {
        let Some(since) = self.busy_since else { return };
        let is_quiet = now.since(since) >= self.options.idle_time && self.is_settled();
        if is_quiet && !self.appender.has_pending() {
            self.appender.append_control(ControlBlock::Watermark);
            self.appender.free_unused_buffers();
        }
    }

    /// Returns whether everything is durable and committed, so that only a watermark is left to
    /// seal.
    fn is_settled(&self) -> bool {
        self.is_sealing && self.is_drained() && (self.options.standalone || self.commit >= self.end)
    }
}

const fn next_op_id(next: &mut u64) -> OpId {
    let op = OpId(*next);
    *next = next.wrapping_add(1);
    op
}
