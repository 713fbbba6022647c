//! A log on a simulated disk, and the events of its history.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskExt, OpId};
use outrigger_wal::internals::format::{CleanMark, max_record_bytes};
use outrigger_wal::internals::{
    CreateOptions, DurabilityEvidence, Fetch, Log, RecoverOptions, VerifyOptions, create, recover,
    verify,
};
use outrigger_wal::{
    DiskError, DurableMark, Epoch, EpochEntry, Error, FileId, InstanceId, LogId, LogOptions, Lsn,
    Micros, RecoveredLog, ShardId,
};

use super::model::{Model, read_all, records};

pub(super) const LOG: LogId = LogId(0xF0_1DE5);
const SHARD: ShardId = ShardId(2);
const HERE: InstanceId = InstanceId(4);

/// The way in which a process exits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Crash {
    /// The page cache survives.
    Kill,
    Power,
}

/// The parts of a control file that concern the log. A standalone log has none.
#[derive(Default)]
struct Control {
    evidence: DurabilityEvidence,
    keep: Lsn,
    truncate_at: Option<Lsn>,
}

/// A log with its disk and everything that was acknowledged about it.
pub(super) struct LogScenario {
    pub(super) disk: SimDisk,
    pub(super) model: Model,
    pub(super) segment_bytes: u64,
    /// The disk handle of the process.
    handle: SimDisk,
    log: Log,
    options: LogOptions,
    now: Micros,
    control: Option<Control>,
    /// The highest LSN that was reported as durable.
    acked: Lsn,
    /// The last reported start of the log.
    floor: Lsn,
    /// All block boundaries.
    boundaries: BTreeSet<Lsn>,
    /// The number of the last epoch.
    epoch: u64,
    /// Selects between a new epoch and the continuation of the last one.
    openings: u8,
    /// Whether the log was clean at an opening since the last close.
    was_clean: bool,
    /// Whether the disk has failed since the last close. The mark of the close may then have been
    /// removed.
    had_disk_errors: bool,
}

impl LogScenario {
    pub(super) fn begin([seed, flags, sizes]: [u8; 3], segment_bytes: u64) -> Self {
        let mut disk = SimDiskOptions::new(u64::from(seed));
        disk.ordered_names = flags & 1 == 0;
        let disk = SimDisk::new(disk);
        let mut handle = disk.reopen();
        create(&mut handle, &CreateOptions::new(LOG, SHARD, segment_bytes)).unwrap();

        let mut options = LogOptions::default();
        options.standalone = true;
        options.idle_time = Duration::from_millis(3);
        options.max_writes_in_flight = usize::from(1 + (flags >> 2) % 4);
        options.tail_bytes = u64::from(flags >> 4) * segment_bytes / 64;
        options.target_block_bytes = (256 << (sizes % 10)).min(max_record_bytes(segment_bytes));
        options.max_write_bytes = 4096 << ((sizes >> 4) % 8);

        let control = (flags & 2 == 0).then(Control::default);
        let recovery = recover_options(control.as_ref(), segment_bytes);
        let recovered = recover(&mut handle, &recovery).unwrap().unwrap();
        let mut scenario = Self {
            disk,
            model: Model::default(),
            segment_bytes,
            handle,
            log: Log::new(recovered, options.clone(), OpId(0)),
            options,
            now: Micros(0),
            control,
            acked: Lsn::ZERO,
            floor: Lsn::ZERO,
            boundaries: BTreeSet::new(),
            epoch: 0,
            openings: seed,
            was_clean: false,
            had_disk_errors: false,
        };
        scenario.open();
        scenario
    }

    /// Opens the recovered log for appends.
    fn open(&mut self) {
        self.openings = self.openings.rotate_left(1);

        // A log with a control file continues only its latest epoch, even if a crash removed the
        // first block of that epoch.
        let is_latest = self.control.is_none() || self.log.epoch().number == self.epoch;
        if self.log.epoch() != Epoch::NONE && is_latest && self.openings & 1 == 0 {
            self.log.reopen(HERE).unwrap();
            return;
        }

        self.epoch += 1;
        let epoch = Epoch { number: self.epoch, nonce: u128::from(self.epoch) };
        if let Some(control) = &mut self.control {
            // An instance records its epoch before it serves in it.
            let start = self.log.end();
            control.evidence.epochs.push(EpochEntry { epoch, start, instance: HERE });
        }
        self.log.begin_epoch(epoch, HERE).unwrap();
    }

    /// Advances the time by `span` and executes the actions of the log.
    pub(super) fn step(&mut self, span: Duration) {
        self.now = self.now.plus(span);
        self.disk.advance(self.now);
        let mut done = Vec::new();
        let mut sealed = Vec::new();
        let mut out = Vec::new();

        self.handle.reap(None, &mut done);
        for (op, result) in done {
            assert!(self.log.complete(self.now, op, &result, &mut out));
        }

        self.log.poll(self.now, &mut sealed, &mut out);
        self.boundaries.extend(sealed.iter().map(|block| block.end()));
        for (op, io) in out {
            self.handle.submit(op, io);
        }
        assert!(self.log.durable() >= self.acked, "a durable LSN moved back");
        self.acked = self.log.durable();
    }

    /// Runs until everything is durable or the log has failed. Returns whether everything is
    /// durable.
    pub(super) fn settle(&mut self) -> bool {
        self.step(Duration::ZERO);
        while self.log.is_busy() {
            let due = self.disk.next_due().unwrap_or(self.now);
            self.step(due.since(self.now));
        }
        self.log.poison().is_none() && self.log.durable() == self.log.appender().end()
    }

    /// Appends a batch of records with the same length.
    pub(super) fn append(&mut self, count: usize, len: usize) {
        let bodies: Vec<_> = (0..count).map(|_| self.model.body(len)).collect();
        match self.log.appender().append_batch(&bodies) {
            Ok(whole) => self.model.appended(whole, &bodies),
            Err(Error::Full { .. }) => {}
            Err(Error::Poisoned { cause }) => assert_eq!(self.log.poison(), Some(&cause)),
            Err(error) => panic!("{error}"),
        }
    }

    /// Appends single records with short pauses.
    pub(super) fn fill(&mut self, count: u8, len: usize) {
        for _ in 0..count {
            self.append(1, len);
            self.step(Duration::from_micros(400));
        }
    }

    /// Writes the control file, which records the current durable LSN.
    pub(super) fn write_control(&mut self) {
        if let Some(control) = &mut self.control {
            let mark = DurableMark { epoch: self.log.epoch().number, lsn: self.log.durable() };
            control.evidence.durable = Some(mark);
        }
    }

    /// Commits a part of the durable log.
    pub(super) fn commit(&mut self, part: u8) {
        self.log.set_commit(Lsn(self.log.durable().0 / 256 * u64::from(part)));
    }

    pub(super) fn recycle_below(&mut self, part: u8) {
        let floor = Lsn(self.log.durable().0 / 255 * u64::from(part));
        if let Some(control) = &mut self.control {
            control.keep = control.keep.max(floor);
        }

        let mut out = Vec::new();
        self.floor = self.floor.max(self.log.recycle_below(floor, &mut out));
        assert!(self.floor <= self.log.durable());

        for (op, io) in out {
            self.handle.submit(op, io);
        }
    }

    /// Reads from any record on, as a reader of a running log does.
    pub(super) fn read_from(&self, high: u8, low: u8) {
        let Some(from) = self.model.nth(usize::from(high) * 256 + usize::from(low)) else { return };
        if from < self.log.start() || from >= self.log.durable() {
            return;
        }

        let mut at = self.log.boundary_before(from).unwrap_or(self.log.start());
        assert!(at <= from && at >= self.log.start());
        let mut read = Vec::new();
        'reading: while read.len() < 50 && at < self.log.durable() {
            let mut blocks = Vec::new();
            match self.log.fetch(at, 64 << 10).unwrap() {
                Fetch::Blocks(found) => blocks = found,
                Fetch::AtEnd => break,
                Fetch::Read { file, at: offset, len } => {
                    let bytes = self.disk.file_bytes(file).unwrap();
                    let offset = usize::try_from(offset).unwrap();
                    let part =
                        |len: u32| bytes.slice(offset..bytes.len().min(offset + len as usize));
                    if let Some(need) = self.log.decode(at, len, &part(len), &mut blocks).unwrap() {
                        let rest = self.log.decode(at, need, &part(need), &mut blocks).unwrap();
                        assert_eq!(rest, None, "the requested length was not sufficient");
                    }
                }
            }

            for block in &blocks {
                if block.end() > self.log.durable() {
                    break 'reading;
                }
                assert_eq!(block.lsn(), at);
                records(block, &mut read);
                at = block.end();
            }
            assert!(!blocks.is_empty(), "durable log returned no blocks");
        }

        read.retain(|record| record.start() >= from);
        self.model.check(from, &read);
    }

    /// Crashes the process or the machine. Recovery can be interrupted too, after `interrupted`
    /// operations.
    pub(super) fn crash(&mut self, crash: Crash, seed: u8, interrupted: u8) {
        self.end(crash, seed);
        self.reopen(interrupted);
    }

    fn end(&mut self, crash: Crash, seed: u8) {
        // Only this event decides what survives, so that one changed input byte changes one thing.
        self.disk = self.disk.duplicate(u64::from(seed));
        match crash {
            Crash::Kill => self.disk.kill(),
            Crash::Power => self.disk.power_cut(),
        };
    }

    /// Recovers the log, as often as necessary.
    fn reopen(&mut self, interrupted: u8) {
        let recovery = self.recovery_options();
        if interrupted > 0 {
            self.disk.crash_after(u64::from(interrupted));
        }

        let found = loop {
            self.handle = self.disk.reopen();
            match recover(&mut self.handle, &recovery) {
                Ok(found) => break found.expect("the log exists"),
                Err(Error::Io(DiskError::NoSpace { .. })) => self.disk.set_capacity(None),
                Err(Error::Io(DiskError::Closed | DiskError::Failed { .. })) => {
                    self.had_disk_errors = true
                }
                Err(error) => panic!("{error}"),
            }
            self.end(if interrupted & 1 == 0 { Crash::Kill } else { Crash::Power }, interrupted);
        };
        self.disk.crash_after(u64::MAX / 2);
        self.continue_from(found);
    }

    /// Checks the recovered log against the model, and continues with it.
    fn continue_from(&mut self, found: RecoveredLog) {
        assert!(found.end >= self.acked, "{} of {} is left", found.end, self.acked);
        assert!(found.start <= self.floor, "the log was recycled beyond the requested LSN");
        let (read, end) = retry_injected_faults(|| read_all(&mut self.disk.reopen(), found.start));
        assert_eq!(end, found.end);

        self.model.reopened(found.start, self.acked, &read);
        let report =
            retry_injected_faults(|| verify(&mut self.disk.reopen(), &VerifyOptions::default()));
        assert!(report.is_sound() && report.tail.is_none(), "{report:?}");

        self.acked = found.end;
        self.boundaries.retain(|at| *at <= found.end);
        self.boundaries.insert(found.end);
        if let Some(control) = &mut self.control {
            control.truncate_at = None;
        }

        self.was_clean |= found.was_clean;

        // ORDER: the mark of a clean close must be removed before anything is written.
        if self.handle.blocking().remove_clean_mark().is_err() {
            self.crash(Crash::Kill, 0, 0);
            return;
        }

        self.log = Log::new(found, self.options.clone(), OpId(0));
        self.open();
    }

    /// Closes the log and opens it again. The close can be interrupted after some operations.
    pub(super) fn close(&mut self, interrupted: u8) {
        if !self.settle() {
            self.crash(Crash::Kill, interrupted, 0);
            return;
        }

        self.was_clean = false;
        self.had_disk_errors = false;
        let end = self.log.end();
        let hash = self.log.hash();
        let mark = CleanMark { log: LOG, end, hash }.encode().to_vec();

        if interrupted > 0 {
            self.disk.crash_after(u64::from(interrupted % 8));
        }

        let closed =
            self.handle.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, mark.into());
        self.end(if interrupted & 8 == 0 { Crash::Kill } else { Crash::Power }, interrupted);
        self.reopen(0);
        assert_eq!(self.acked, end, "everything was durable");

        let has_clean_mark = closed.is_ok() && !self.had_disk_errors;
        assert!(!has_clean_mark || self.was_clean, "a cleanly closed log needed recovery");
    }

    /// Truncates the log at a block boundary. This can be interrupted after some operations.
    pub(super) fn truncate(&mut self, which: u8, interrupted: u8) {
        if !self.settle() {
            return;
        }

        // Log that may be recycled is committed, even if a crash has restored its files.
        let lowest = self.log.commit().max(self.log.start().saturating_add(1)).max(self.floor);
        let candidates: Vec<Lsn> = self.boundaries.range(lowest..).copied().collect();
        let Some(to) = candidates.get(usize::from(which) * candidates.len() / 256).copied() else {
            return;
        };

        self.acked = to;

        // With a control file, the pending truncation is recorded there first, and the durable
        // marks are lowered to it.
        let mut recovery = self.recovery_options();
        if let Some(control) = &mut self.control {
            control.truncate_at = Some(to);
            for mark in [&mut control.evidence.durable, &mut control.evidence.commit] {
                *mark = mark.map(|mark| DurableMark { lsn: mark.lsn.min(to), ..mark });
            }
            recovery = self.recovery_options();
        }

        recovery.truncate_at = Some(to);
        if interrupted > 0 {
            self.disk.crash_after(u64::from(interrupted));
        }

        match recover(&mut self.handle, &recovery) {
            Ok(found) => {
                let found = found.expect("the log exists");
                assert_eq!(found.end, to);
                self.disk.crash_after(u64::MAX / 2);
                self.continue_from(found);
            }
            Err(Error::Io(_)) => {
                self.disk.set_capacity(None);
                self.end(
                    if interrupted & 1 == 0 { Crash::Kill } else { Crash::Power },
                    interrupted,
                );

                let remembered = self.control.is_some();
                self.reopen(0);
                assert!(!remembered || self.acked == to, "the pending truncation was not finished");
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Makes the next or a later operation of this kind fail.
    pub(super) fn fail(&self, kind: OpKind, nth: u8) {
        self.disk.fail_nth(kind, 1 + u64::from(nth));
    }

    /// Limits the free space on the disk; 0 removes the limit.
    pub(super) fn limit_free_space(&self, bytes: u64) {
        let capacity = (bytes > 0).then(|| self.disk.used_bytes() + bytes);
        self.disk.set_capacity(capacity);
    }

    /// Drops clean pages from the page cache.
    pub(super) fn evict(&self) {
        self.disk.drop_clean_pages();
    }

    /// Returns the end of the log, sealed or received.
    pub(super) const fn log_end(&self) -> Lsn {
        self.log.end()
    }

    pub(super) fn recovery_options(&self) -> RecoverOptions {
        recover_options(self.control.as_ref(), self.segment_bytes)
    }
}

/// Repeats an operation until no injected fault interrupts it.
pub(super) fn retry_injected_faults<T>(mut operation: impl FnMut() -> Result<T, Error>) -> T {
    loop {
        match operation() {
            Err(Error::Io(DiskError::Failed { .. })) => {}
            result => return result.unwrap(),
        }
    }
}

fn recover_options(control: Option<&Control>, segment_bytes: u64) -> RecoverOptions {
    let known = RecoverOptions::default()
        .with_log(Some(LOG))
        .with_shard(Some(SHARD))
        .with_segment_bytes(Some(segment_bytes))
        .with_instance(HERE);
    let Some(control) = control else { return known.with_standalone(true) };

    known
        .with_evidence(control.evidence.clone())
        .with_retain_from(control.keep)
        .with_truncate_at(control.truncate_at)
}
