//! One scripted run of a standalone log that is opened several times, on a simulated disk that is
//! observed at every operation.
//!
//! The run creates a log, appends single records and batches, starts new segments, and recycles old
//! ones. It closes and reopens the log, after a clean close and without one, and truncates the
//! tail. It polls the log as the driver of a `Wal` does, in simulated time.
//!
//! [`ExpectedLog`] records what the log has acknowledged. [`ExpectedLog::check`] compares a disk
//! with that, whatever has happened to the disk.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "each test file includes this module and uses a part of it; a test may panic"
)]

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use outrigger_sim::internals::SimDisk;
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, DiskOutput, OpId};
use outrigger_wal::internals::format::{BlockHeader, COMPRESSION_ZSTD, CleanMark, HEADER_BYTES};
use outrigger_wal::internals::{
    CreateOptions, Log, RecoverOptions, VerifyOptions, Wait, Watermark, create, recover, verify,
};
use outrigger_wal::{
    Block, BlockBuilder, DiskError, Epoch, Error, FileId, InstanceId, LogId, LogOptions, Lsn,
    Micros, RecordFlag, RunningHash, Seal, ShardId,
};

const LOG: LogId = LogId(0xB0A7);
const SHARD: ShardId = ShardId(2);
/// The instance that writes every `Wal`, by which `verify` recognises a standalone log.
const HERE: InstanceId = InstanceId(0);
pub(crate) const SEGMENT: u64 = 1 << 20;
/// More steps than any part of the run needs, to detect a log that hangs.
const MAX_STEPS: u32 = 20_000;

/// State of the log that callers may rely on, at one moment.
#[derive(Clone, Default, Debug)]
pub(crate) struct ExpectedLog {
    /// Whether the creation of the log was reported.
    pub(crate) is_made: bool,
    /// Every record before this LSN is acknowledged.
    pub(crate) acked: Lsn,
    /// Running hash at the end of every sealed block. It stands for everything before that.
    pub(crate) ends: BTreeMap<Lsn, RunningHash>,
    /// Everything before this LSN may be recycled.
    pub(crate) floor: Lsn,
    /// Whether the log has acknowledged something since the last recovery began.
    pub(crate) has_written: bool,
}

impl ExpectedLog {
    /// Opens the log on this disk. It must hold every acknowledged record, and nothing that was
    /// never written. All of this must then be durable, even if it was only in the page cache
    /// before.
    pub(crate) fn check(&self, disk: &SimDisk, at: &str) {
        let found = match recover(&mut disk.reopen(), &recover_options(None)) {
            Ok(Some(found)) => found,
            Ok(None) => {
                assert!(!self.is_made, "{at}: there is no log");
                return;
            }
            Err(error) => panic!("{at}: {error}\n{self:?}"),
        };

        assert!(
            found.end >= self.acked,
            "{at}: ends at {}, acknowledged up to {}",
            found.end,
            self.acked
        );

        let hash = self.ends.get(&found.end).copied();
        let empty = (found.end == Lsn::ZERO).then(RunningHash::default);
        assert_eq!(hash.or(empty), Some(found.hash), "{at}: another history, up to {}", found.end);
        assert!(found.start <= self.floor, "{at}: starts at {}", found.start);

        disk.power_cut_to(|_| false, |_| 0);
        let report = verify(&mut disk.reopen(), &VerifyOptions::default());
        let report = report.unwrap_or_else(|error| panic!("{at}: {error}"));
        assert_eq!(report.findings, [], "{at}");
        assert_eq!((report.end, report.hash), (found.end, found.hash), "{at}: not durable");
    }

    /// Deletes the last segment with acknowledged bytes, and all later ones. The log must then be
    /// refused.
    pub(crate) fn check_loss_is_refused(&self, disk: &SimDisk, at: &str) {
        let last = (self.acked.0 - 1) / SEGMENT;
        for file in disk.files() {
            if matches!(file, FileId::Segment(number) if number >= last) {
                disk.remove_file(file);
            }
        }

        let found = recover(&mut disk.reopen(), &recover_options(None));
        assert!(found.as_ref().is_err_and(Error::is_corruption), "{at}: {found:?}");
    }
}

fn recover_options(truncate_at: Option<Lsn>) -> RecoverOptions {
    RecoverOptions::default()
        .with_log(Some(LOG))
        .with_shard(Some(SHARD))
        .with_segment_bytes(Some(SEGMENT))
        .with_instance(HERE)
        .with_standalone(true)
        .with_truncate_at(truncate_at)
}

/// Hook between the log and its disk.
pub(crate) trait DiskHook {
    /// Passes the operation with number `nth` to the disk, unchanged or changed, or fails it.
    fn submit(
        &mut self,
        nth: u64,
        op: OpId,
        io: DiskOp,
        disk: &mut SimDisk,
    ) -> Result<(), DiskError>;

    /// Returns the result that the log receives for a completed operation.
    fn answer(
        &mut self,
        _op: OpId,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<DiskOutput, DiskError> {
        result
    }

    /// Called after an operation was submitted.
    fn look(&mut self, _disk: &SimDisk, _truth: &ExpectedLog) {}

    /// Called when the log waits for space on the disk.
    fn make_room(&mut self) {}

    /// Called after the process has exited. No one receives the results of operations in flight.
    fn ended(&mut self) {}
}

/// A disk that is observed at every operation.
pub(crate) struct WatchedDisk<B> {
    pub(crate) disk: SimDisk,
    pub(crate) hook: B,
    pub(crate) expected: ExpectedLog,
    pub(crate) operations: u64,
    /// Number of log writes that only a later sync makes durable.
    pub(crate) unsynced: u64,
    now: Micros,
    refused: Vec<(OpId, Result<DiskOutput, DiskError>)>,
}

impl<B: DiskHook> WatchedDisk<B> {
    pub(crate) fn new(disk: SimDisk, hook: B) -> Self {
        let expected = ExpectedLog::default();
        let refused = Vec::new();
        Self { disk, hook, expected, operations: 0, unsynced: 0, now: Micros(0), refused }
    }

    /// Kills the process, and passes the disk to the next one.
    fn end(&mut self) {
        self.disk.kill();
        self.disk = self.disk.reopen();
        self.refused.clear();
        self.hook.ended();
    }
}

impl<B: DiskHook + Send> Disk for WatchedDisk<B> {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let nth = self.operations;
        self.operations += 1;
        let is_unsynced =
            matches!(&io, DiskOp::Write { file: FileId::Segment(_), dsync: false, .. });
        if is_unsynced {
            self.unsynced += 1;
        }
        if let Err(fault) = self.hook.submit(nth, op, io, &mut self.disk) {
            self.refused.push((op, Err(fault)));
        }
        self.hook.look(&self.disk, &self.expected);
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.append(&mut self.refused);
        let mut ended = Vec::new();
        let wait = if done.is_empty() { wait } else { None };
        self.disk.reap(wait, &mut ended);
        done.extend(ended.into_iter().map(|(op, result)| (op, self.hook.answer(op, result))));
    }
}

/// A log between opening and end, with the waits for its records.
struct Session<'a, B> {
    disk: &'a mut WatchedDisk<B>,
    log: Log,
    durable: Arc<Watermark>,
    waiting: Vec<(Lsn, Pin<Box<Wait>>)>,
}

impl<'a, B: DiskHook + Send> Session<'a, B> {
    /// Opens the log: recovers it, removes the clean-close mark, and fills nearly all of its last
    /// segment.
    fn open(
        disk: &'a mut WatchedDisk<B>,
        truncate_at: Option<Lsn>,
        room_bytes: u64,
    ) -> Result<Self, Error> {
        disk.expected.has_written = false;
        let recovered = recover(disk, &recover_options(truncate_at))?.expect("there is a log");
        assert!(recovered.end >= disk.expected.acked);
        if truncate_at.is_some() {
            assert_eq!(truncate_at, Some(recovered.end));
            disk.expected.ends.retain(|end, _| *end <= recovered.end);
        }

        // Everything that can be read is durable.
        disk.expected.acked = recovered.end;
        disk.blocking().remove_clean_mark()?;

        let mut options = LogOptions::default();
        options.standalone = true;
        options.target_block_bytes = 4096;
        options.max_write_bytes = 8192;

        let from = recovered.end;
        let is_new = recovered.epochs.is_empty();
        let log = Log::new(recovered, options, OpId(0));
        let durable = Arc::new(Watermark::new(from));
        let mut session = Self { disk, log, durable, waiting: Vec::new() };

        if is_new {
            session.log.begin_epoch(Epoch { number: 1, nonce: 7 }, HERE)?;
        } else {
            session.fill(room_bytes)?;
            session.log.reopen(HERE)?;
        }

        session.step()?;
        Ok(session)
    }

    /// Adds a compressed block that takes one page on the disk. It ends `room_bytes` before the end
    /// of the segment.
    fn fill(&mut self, room_bytes: u64) -> Result<(), Error> {
        let end = self.log.end();
        let room = SEGMENT - end.0 % SEGMENT;
        if room <= room_bytes + 8192 || room == SEGMENT {
            return Ok(());
        }

        let seal = Seal {
            log: LOG,
            lsn: end,
            epoch: self.log.epoch().number,
            hash_before: self.log.hash(),
            durable: self.log.durable(),
            commit: Lsn::ZERO,
            sealed_micros: 0,
        };

        let block = compressed_block(usize::try_from(room - room_bytes).unwrap(), &seal);
        self.disk.expected.ends.insert(block.end(), block.hash_after());
        self.log.receive(self.disk.now, block)
    }

    /// Polls the log once, as its driver does.
    fn step(&mut self) -> Result<(), Error> {
        self.disk.now = self.disk.now.plus(Duration::from_micros(150));
        self.disk.disk.advance(self.disk.now);
        let mut done = Vec::new();
        let mut sealed = Vec::new();
        let mut out = Vec::new();

        self.disk.reap(None, &mut done);
        for (op, result) in done {
            assert!(self.log.complete(self.disk.now, op, &result, &mut out));
        }

        self.log.set_awaited(self.durable.awaited());
        self.log.poll(self.disk.now, &mut sealed, &mut out);
        for block in sealed {
            self.disk.expected.ends.insert(block.end(), block.hash_after());
        }

        for (op, io) in out {
            self.disk.submit(op, io);
        }

        self.durable.advance(self.log.durable());
        self.disk.expected.has_written |= self.log.durable() > self.disk.expected.acked;
        self.disk.expected.acked = self.disk.expected.acked.max(self.log.durable());
        let poison = self.log.poison().cloned().map(|cause| Error::Poisoned { cause });
        if let Some(error) = &poison {
            self.durable.fail(error.clone());
        }

        let mut context = Context::from_waker(Waker::noop());
        for (end, mut wait) in std::mem::take(&mut self.waiting) {
            match wait.as_mut().poll(&mut context) {
                Poll::Ready(Ok(_)) => self.disk.expected.acked = self.disk.expected.acked.max(end),
                Poll::Ready(Err(error)) => assert_eq!(Some(error), poison, "the first error"),
                Poll::Pending => self.waiting.push((end, wait)),
            }
        }

        let Some(error) = poison else { return Ok(()) };
        assert!(self.waiting.is_empty(), "every waiter has an answer");
        Err(error)
    }

    /// Appends a batch and starts to wait for it.
    fn append(&mut self, sizes: &[usize]) -> Result<(), Error> {
        let bodies: Vec<Vec<u8>> = sizes.iter().map(|size| vec![*size as u8 | 1; *size]).collect();
        let bodies: Vec<&[u8]> = bodies.iter().map(Vec::as_slice).collect();
        let at = self.log.appender().append_batch(&bodies)?;
        self.waiting.push((at.end, Box::pin(self.durable.wait(at.end))));
        self.step()
    }

    /// Polls until everything is durable and nothing is left to do.
    fn settle(&mut self) -> Result<(), Error> {
        for _ in 0..MAX_STEPS {
            self.step()?;
            let is_all = self.log.appender().end() <= self.log.end();
            if is_all && self.waiting.is_empty() && self.log.is_idle() {
                return Ok(());
            }

            if self.log.space_fault().is_some() && !self.log.is_busy() {
                self.disk.hook.make_room();
                self.disk.now = self.disk.now.plus(Duration::from_secs(1));
            }
        }

        panic!("the log hangs: {:?}", self.log);
    }

    /// Checks that every call returns the first error, and that the disk is not used any more.
    fn assert_stays_failed(mut self, error: Error) -> Error {
        if matches!(error, Error::Poisoned { .. }) {
            let operations = self.disk.operations;
            for _ in 0..5 {
                self.disk.now = self.disk.now.plus(Duration::from_secs(1));
                assert_eq!(self.step(), Err(error.clone()));
                assert_eq!(self.append(&[10]), Err(error.clone()));
                let beyond = self.log.end().saturating_add(1);
                assert_eq!(self.durable.wait(beyond).blocking(), Err(error.clone()));
                assert_eq!(self.log.reopen(HERE), Err(error.clone()));
            }
            assert_eq!(self.disk.operations, operations, "an operation was retried");
        }

        error
    }

    fn run(mut self, story: impl FnOnce(&mut Self) -> Result<(), Error>) -> Result<(), Error> {
        story(&mut self).map_err(|error| self.assert_stays_failed(error))
    }

    fn close(&mut self) -> Result<(), Error> {
        self.settle()?;
        let mark = CleanMark { log: LOG, end: self.log.end(), hash: self.log.hash() }.encode();
        let mark = Bytes::copy_from_slice(&mark);
        self.disk.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, mark)?;
        Ok(())
    }
}

/// Runs the whole script.
///
/// # Errors
/// The first error of the log. The log may then be opened again.
pub(crate) fn run<B: DiskHook + Send>(disk: &mut WatchedDisk<B>) -> Result<(), Error> {
    create(disk, &CreateOptions::new(LOG, SHARD, SEGMENT))?;
    disk.expected.is_made = true;

    Session::open(disk, None, 0)?.run(|session| {
        session.append(&[100])?;
        session.append(&[0, 5000, 20])?;
        session.close()
    })?;
    disk.end();

    // Continue after a clean close, into the next segment. Several writes are in flight, and the
    // first ones have no sync of their own.
    Session::open(disk, None, 5 * 4096)?.run(|session| {
        let mut end = Lsn::ZERO;
        for size in [3000, 3900, 3500, 3000, 3900, 3000, 3000] {
            end = session.log.appender().append(&vec![5; size])?.end;
        }

        session.settle()?;
        assert!(session.log.durable() >= end, "nothing stays unsynced");
        for size in [3000, 200, 4000, 9000, 50, 3000, 3000] {
            session.append(&[size])?;
        }

        session.settle()?;
        session.append(&[700])
    })?;
    disk.end();

    // Continue after a kill with a record in flight, into a third segment. The first segment is
    // recycled.
    let mut truncate_at = Lsn::ZERO;
    Session::open(disk, None, 3 * 4096)?.run(|session| {
        for size in [6000, 100, 3000] {
            session.append(&[size])?;
        }

        session.settle()?;
        truncate_at = session.log.end();
        let mut out = Vec::new();
        let floor = session.log.recycle_below(truncate_at, &mut out);
        assert!(floor >= Lsn(SEGMENT), "{floor}");

        session.disk.expected.floor = floor;
        for (op, io) in out {
            session.disk.submit(op, io);
        }

        session.append(&[3000])?;
        session.append(&[10, 4000])?;
        session.settle()
    })?;
    disk.end();

    // Truncate the tail. The removed records may reappear until that is complete.
    disk.expected.acked = truncate_at;
    Session::open(disk, Some(truncate_at), 0)?.run(|session| {
        session.append(&[2500])?;
        session.append(&[1])?;
        session.close()
    })
}

/// Returns a block of compressed records that takes `extent` bytes of the log and one page on the
/// disk.
fn compressed_block(extent: usize, seal: &Seal) -> Block {
    const RECORD_BYTES: usize = 200_000;
    type Payload = (Bytes, u32, u32);
    static PAYLOADS: LazyLock<Mutex<BTreeMap<usize, Payload>>> = LazyLock::new(Mutex::default);

    let mut payloads = PAYLOADS.lock().unwrap();
    let (payload, true_len, record_count) = payloads.entry(extent).or_insert_with(|| {
        let mut plain = BlockBuilder::new();
        while let Some(room) = extent.checked_sub(plain.true_len() as usize + 16) {
            plain.push(&vec![3; room.min(RECORD_BYTES)], RecordFlag::Record);
        }

        let true_len = plain.true_len();
        let count = plain.record_count();
        let plain = plain.seal(seal).plain().unwrap();
        (zstd::bulk::compress(&plain, 1).unwrap().into(), true_len, count)
    });

    let mut small = BlockBuilder::new();
    small.push(&[], RecordFlag::Record);
    let header = BlockHeader {
        compression: COMPRESSION_ZSTD,
        true_len: *true_len,
        stored_len: u32::try_from(HEADER_BYTES + payload.len()).unwrap(),
        payload_crc: crc32fast::hash(payload),
        record_count: *record_count,
        ..*small.seal(seal).header()
    };
    let stored = [header.encode(LOG).as_slice(), &payload[..]].concat();
    Block::open(Bytes::from(stored), seal.lsn, LOG).unwrap()
}
