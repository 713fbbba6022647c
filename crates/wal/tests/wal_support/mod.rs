//! The running log on the simulated disk, compared with a model.
//!
//! Each seed determines one run, in which the log is opened several times. After each crash, every
//! durable record can be read, the readable records are a prefix of the appended ones, and the log
//! continues from there.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]
#![allow(dead_code, reason = "each test file includes this module and uses a part of it")]

use std::collections::VecDeque;
use std::time::Duration;

use outrigger_sim::Rng;
use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskOp, OpId};
use outrigger_wal::internals::format::{COMPRESSION_NONE, Kind};
use outrigger_wal::internals::{
    CreateOptions, DurabilityEvidence, Log, RecoverOptions, VerifyOptions, create, recover,
    scan_blocks, verify,
};
use outrigger_wal::{
    Compress, DiskError, DurableMark, Epoch, Error, FileId, InstanceId, LogId, LogOptions, Lsn,
    LsnRange, Micros, RecordFlag, RecoveredLog, ShardId,
};

use crate::support::SUCCESSOR_MARK;

pub(crate) const LOG: LogId = LogId(0xA11CE);
pub(crate) const SHARD: ShardId = ShardId(5);
pub(crate) const HERE: InstanceId = InstanceId(9);
pub(crate) const SEGMENT: u64 = 1 << 20;

/// An appended record.
pub(crate) struct Known {
    pub(crate) at: LsnRange,
    pub(crate) body: Vec<u8>,
    /// Start of the atomic batch that the record belongs to.
    pub(crate) batch: Lsn,
}

/// A log, its disk, and everything that was done to it.
pub(crate) struct Story {
    pub(crate) rng: Rng,
    pub(crate) now: Micros,
    pub(crate) disk: SimDisk,
    pub(crate) handle: SimDisk,
    pub(crate) log: Log,
    pub(crate) known: VecDeque<Known>,
    /// Durable mark that the control file would hold.
    pub(crate) promised: Option<DurableMark>,
    pub(crate) floor: Lsn,
    pub(crate) epoch: u64,
    pub(crate) next_body: u64,
    pub(crate) crashes: u64,
    pub(crate) torn: u64,
    pub(crate) deleted: u64,
    /// Number of compressed blocks that were read.
    pub(crate) compressed: u64,
    /// Number of files that the log has created for segments.
    pub(crate) created: u64,
    /// Highest LSN that a caller waits for, if the log is told so.
    pub(crate) awaited: Option<Lsn>,
    /// Number of writes that only a later sync makes durable, and of those syncs.
    pub(crate) unsynced: u64,
    pub(crate) syncs: u64,
}

pub(crate) fn options(rng: &mut Rng) -> LogOptions {
    let mut options = LogOptions::default();
    options.standalone = true;
    options.max_writes_in_flight = usize::try_from(rng.range(1..5)).unwrap();
    options.target_block_bytes = u32::try_from(rng.range(200..100_000)).unwrap();
    options.max_write_bytes = rng.range(4096..(256 << 10));
    options.tail_bytes = rng.range(0..(256 << 10));
    options.idle_time = Duration::from_millis(3);
    options.compress = if rng.below(3) == 1 { Compress::On } else { Compress::Off };
    options
}

pub(crate) fn recover_options(promised: Option<DurableMark>) -> RecoverOptions {
    RecoverOptions::default()
        .with_log(Some(LOG))
        .with_shard(Some(SHARD))
        .with_segment_bytes(Some(SEGMENT))
        .with_instance(HERE)
        .with_evidence(DurabilityEvidence { durable: promised, ..DurabilityEvidence::default() })
}

impl Story {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork("story");
        let mut disk_options = SimDiskOptions::new(seed);
        disk_options.ordered_names = rng.chance_per_mille(500);

        let disk = SimDisk::new(disk_options);
        let mut handle = disk.reopen();
        let made = CreateOptions::new(LOG, SHARD, SEGMENT);
        create(&mut handle, &made).unwrap();

        let recovered = recover(&mut handle, &recover_options(None)).unwrap().unwrap();
        let log = Log::new(recovered, options(&mut rng), OpId(0));
        let mut story = Self {
            rng,
            now: Micros(0),
            disk,
            handle,
            log,
            known: VecDeque::new(),
            promised: None,
            floor: Lsn::ZERO,
            epoch: 0,
            next_body: 0,
            crashes: 0,
            torn: 0,
            deleted: 0,
            compressed: 0,
            created: 0,
            awaited: None,
            unsynced: 0,
            syncs: 0,
        };
        story.awaited = story.rng.chance_per_mille(500).then_some(Lsn::ZERO);
        story.begin();
        story
    }

    pub(crate) fn begin(&mut self) {
        if self.log.epoch() == Epoch::NONE || self.rng.chance_per_mille(300) {
            self.epoch = self.epoch.max(self.log.epoch().number) + 1;
            let epoch = Epoch { number: self.epoch, nonce: self.rng.u128() };
            self.log.begin_epoch(epoch, HERE).unwrap();
        } else {
            self.log.reopen(HERE).unwrap();
        }
    }

    /// Starts again with other options, before anything was written.
    pub(crate) fn reopened_with(&mut self, options: LogOptions) {
        let recovered = recover(&mut self.handle, &recover_options(None)).unwrap().unwrap();
        self.log = Log::new(recovered, options, OpId(0));
        self.begin();
    }

    /// Lets `span` pass, polls the log and executes its operations.
    pub(crate) fn step(&mut self, span: Duration) {
        self.now = self.now.plus(span);
        self.disk.advance(self.now);
        let mut done = Vec::new();
        let mut sealed = Vec::new();
        let mut out = Vec::new();

        self.handle.reap(None, &mut done);
        for (op, result) in done {
            assert!(self.log.complete(self.now, op, &result, &mut out));
        }

        if let Some(awaited) = &mut self.awaited {
            if self.rng.chance_per_mille(100) {
                *awaited = Lsn(self.rng.range(awaited.0..self.log.appender().end().0 + 1));
            }
            self.log.set_awaited(*awaited);
        }

        self.log.poll(self.now, &mut sealed, &mut out);
        for (op, io) in out {
            match io {
                DiskOp::Create(file) if file != SUCCESSOR_MARK => self.created += 1,
                DiskOp::Write { file: FileId::Segment(_), dsync: false, .. } => self.unsynced += 1,
                DiskOp::Sync(FileId::Segment(_)) => self.syncs += 1,
                _ => {}
            }
            self.handle.submit(op, io);
        }

        if self.rng.chance_per_mille(20) {
            let epoch = self.log.epoch().number;
            let lsn = self.log.durable();
            self.promised = Some(DurableMark { epoch, lsn });
        }
    }

    pub(crate) fn append(&mut self) {
        let bodies: Vec<Vec<u8>> = (0..self.batch_len()).map(|_| self.body()).collect();
        let slices: Vec<&[u8]> = bodies.iter().map(Vec::as_slice).collect();
        let whole = match self.log.appender().append_batch(&slices) {
            Ok(at) => at,
            Err(Error::RecordTooLarge { .. } | Error::Full { .. }) => return,
            Err(error) => panic!("{error}"),
        };

        let mut start = whole.start;
        for body in bodies {
            let frame = outrigger_wal::internals::format::record_frame_bytes(body.len());
            let end = start.saturating_add(frame);
            self.known.push_back(Known { at: LsnRange { start, end }, body, batch: whole.start });
            start = end;
        }
        assert_eq!(start, whole.end);
    }

    pub(crate) fn batch_len(&mut self) -> u64 {
        if self.rng.chance_per_mille(100) { self.rng.range(2..6) } else { 1 }
    }

    pub(crate) fn body(&mut self) -> Vec<u8> {
        self.next_body += 1;
        let len = match self.rng.below(100) {
            0..5 => 0,
            5..80 => self.rng.below(300),
            80..97 => self.rng.below(20_000),
            _ => self.rng.below(1 + u64::from(self.log.appender().max_record_bytes())),
        };
        let stamp = self.next_body.to_le_bytes();
        let len = usize::try_from(len).unwrap();

        // The pattern repeats, and copying it is much faster than computing each byte.
        let period: Vec<u8> = (0..len.min(2048)).map(|at| stamp[at % 8] ^ (at / 8) as u8).collect();
        period.repeat(len.div_ceil(2048))[..len].to_vec()
    }

    /// Kills the process or cuts the power, and recovers the log. More crashes may happen
    /// meanwhile.
    pub(crate) fn crash(&mut self) {
        let durable = self.log.durable();
        loop {
            self.crashes += 1;
            if self.rng.chance_per_mille(500) {
                self.disk.kill();
            } else {
                self.disk.power_cut();
            }

            self.handle = self.disk.reopen();
            if self.rng.chance_per_mille(300) {
                self.disk.crash_after(self.rng.below(30));
            }

            match recover(&mut self.handle, &recover_options(self.promised)) {
                Ok(recovered) => {
                    // A crash was scheduled and did not happen yet.
                    if self.disk.is_crashed() {
                        continue;
                    }

                    self.disk.crash_after(u64::MAX);
                    let recovered = recovered.expect("the log exists");
                    self.go_on(recovered, durable);
                    return;
                }
                Err(Error::Io(DiskError::Closed)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    pub(crate) fn go_on(&mut self, recovered: RecoveredLog, durable: Lsn) {
        assert!(recovered.end >= durable, "{} is lost, {durable} was durable", recovered.end);
        assert!(recovered.start <= self.floor.max(Lsn::ZERO));
        if recovered.torn_tail.is_some() {
            self.torn += 1;
        }

        let read = self.read_back(recovered.start, recovered.end);
        while self.known.front().is_some_and(|known| known.at.start < recovered.start) {
            self.known.pop_front();
        }

        let acked = self.known.iter().take_while(|known| known.at.end <= durable).count();
        assert!(read.len() >= acked, "{} of {acked} acked records are there", read.len());
        assert!(read.len() <= self.known.len());

        for (known, (at, body)) in self.known.iter().zip(&read) {
            assert_eq!(known.at, *at);
            assert!(known.body == *body, "another record at {}", at.start);
        }

        if let Some(next) = self.known.get(read.len()) {
            assert_eq!(next.batch, next.at.start, "half a batch was recovered");
        }

        self.known.truncate(read.len());
        assert!(verify(&mut self.handle, &VerifyOptions::default()).unwrap().is_sound());
        self.log = Log::new(recovered, options(&mut self.rng), OpId(0));
        self.begin();
    }

    pub(crate) fn read_back(&mut self, start: Lsn, end: Lsn) -> Vec<(LsnRange, Vec<u8>)> {
        let mut read = Vec::new();
        let mut at = start;
        for block in scan_blocks(&mut self.handle, start).unwrap() {
            let block = block.unwrap();
            assert_eq!(block.lsn(), at);
            at = block.end();
            if block.header().compression != COMPRESSION_NONE {
                self.compressed += 1;
            }

            if block.kind() == Kind::Data {
                for record in block.records().unwrap() {
                    let record = record.unwrap();
                    assert_ne!(record.flag, RecordFlag::Void);
                    let place = LsnRange { start: record.lsn, end: record.end };
                    read.push((place, record.body.to_vec()));
                }
            }
        }

        assert_eq!(at, end);
        read
    }

    /// Appends until this much is durable, or until the log is durable exactly up to a segment
    /// boundary.
    pub(crate) fn fill(&mut self, to: Lsn) {
        while self.log.durable() < to
            || self.rng.chance_per_mille(900) && !self.log.durable().0.is_multiple_of(SEGMENT)
        {
            let len = usize::try_from(self.rng.range(10_000..200_000)).unwrap();
            if let Ok(at) = self.log.appender().append(&vec![7; len]) {
                self.known.push_back(Known { at, body: vec![7; len], batch: at.start });
            }
            self.step(Duration::from_micros(100));
        }
    }

    pub(crate) fn delete_some(&mut self) {
        let floor = self.rng.below(self.log.durable().0 + 1);
        self.delete_below(Lsn(floor));
    }

    pub(crate) fn delete_below(&mut self, floor: Lsn) {
        let mut out = Vec::new();
        let start = self.log.recycle_below(floor, &mut out);
        assert!(start <= self.log.durable());

        if start > self.floor {
            self.deleted += 1;
        }

        self.floor = self.floor.max(start);
        for (op, io) in out {
            self.handle.submit(op, io);
        }
    }

    pub(crate) fn live(&mut self, steps: u64) {
        for _ in 0..steps {
            match self.rng.below(100) {
                0..45 => self.append(),
                45..98 => {
                    let micros = self.rng.below(400);
                    self.step(Duration::from_micros(micros));
                }
                98 => self.step(Duration::from_millis(5)),
                _ => self.delete_some(),
            }
        }
    }
}
