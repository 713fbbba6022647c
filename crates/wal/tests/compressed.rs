//! Logs with plain and compressed blocks: reads, crashes, truncation and verification.

use std::time::Duration;

use outrigger_wal::internals::disk::{Disk, DiskOp, MemoryDisk, OpId, PlainDisk, PlainOptions};
use outrigger_wal::internals::format::{COMPRESSION_ZSTD, Kind};
use outrigger_wal::internals::{
    CreateOptions, Log, VerifyOptions, create, recover, scan_blocks, verify,
};
use outrigger_wal::{
    Block, Compress, Error, FileId, LogOptions, Lsn, LsnRange, Micros, Wal, WalOptions,
};

use crate::sweep::Sweep;
use crate::wal_support::{HERE, Known, LOG, SEGMENT, SHARD, Story, recover_options};

/// Returns records of all sizes, of which about half can be compressed.
fn body(n: u64) -> Vec<u8> {
    let len: usize =
        [20, 90_000, 7_000, 0, 40_000, 200_000, 9_000][usize::try_from(n % 7).unwrap()];
    if n.is_multiple_of(2) {
        let mut noise = vec![0; len];
        fastrand::Rng::with_seed(n).fill(&mut noise);
        noise
    } else {
        let period: Vec<u8> = (0..251).flat_map(|byte| [byte; 16]).collect();
        period.repeat(len.div_ceil(period.len()))[..len].to_vec()
    }
}

fn is_compressed(block: &Block) -> bool {
    block.header().compression == COMPRESSION_ZSTD
}

#[test]
fn acked_records_survive_a_crash_at_every_operation() {
    crash_at_every_operation(Sweep::OneIn(5));
}

#[test]
#[ignore = "slow"]
fn acked_records_survive_a_crash_at_every_operation_in_full() {
    crash_at_every_operation(Sweep::Full);
}

fn crash_at_every_operation(sweep: Sweep) {
    let mut compressed = 0;
    let mut ends = 0;
    let mut torn = 0;
    for seed in 0..sweep.share_of(5) {
        for n in 0.. {
            let mut story = Story::new(seed);
            let mut options = LogOptions::default();
            options.standalone = true;
            options.compress = Compress::On;
            story.reopened_with(options);
            story.disk.crash_after(n);

            for turn in 0..40 {
                if story.disk.is_crashed() || story.log.poison().is_some() {
                    break;
                }
                let body = body(turn);
                let at = story.log.appender().append(&body).unwrap();
                story.known.push_back(Known { at, body, batch: at.start });
                story.step(Duration::from_micros(150));
            }

            let is_over = !story.disk.is_crashed();
            story.crash();
            compressed += story.compressed;
            torn += story.torn;
            ends += 1;

            if is_over {
                break;
            }
        }
    }

    assert!(compressed > sweep.share_of(300), "{compressed} compressed blocks");
    assert!(ends > sweep.share_of(80), "{ends} crashes");
    assert!(torn > sweep.share_of(10), "{torn} torn tails");
}

#[test]
fn a_compressed_backlog_that_nobody_waits_for_becomes_durable() {
    let mut story = Story::new(2);
    let mut options = LogOptions::default();
    options.standalone = true;
    options.compress = Compress::On;
    story.reopened_with(options);
    story.awaited = Some(Lsn::ZERO);

    for _ in 0..500 {
        // If too much is pending, time passes instead.
        let is_taken = story.log.appender().append(&[7; 50_000]).is_ok();
        story.step(Duration::from_micros(if is_taken { 10 } else { 1_000 }));
    }

    let drained = (0..10_000).any(|_| {
        story.step(Duration::from_micros(100));
        story.log.is_drained()
    });
    assert!(drained, "{} of {}", story.log.durable(), story.log.end());
    assert!(story.log.end().0 > 4 << 20);
}

/// Appends these records and waits for every tenth, so that blocks of all sizes are written.
fn append(wal: &Wal, numbers: std::ops::Range<u64>) -> Vec<(LsnRange, Vec<u8>)> {
    let mut appended = Vec::new();
    for n in numbers {
        let body = body(n);
        let at = wal.append(&body).unwrap();
        if n % 10 == 0 {
            wal.wait_durable(at.end).blocking().unwrap();
        }
        appended.push((at, body));
    }

    wal.wait_durable(appended.last().unwrap().0.end).blocking().unwrap();
    appended
}

fn options(compress: Compress, tail_bytes: u64) -> WalOptions {
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    options.log.compress = compress;
    options.log.tail_bytes = tail_bytes;
    options
}

fn assert_records(wal: &Wal, from: Lsn, expected: &[(LsnRange, Vec<u8>)]) {
    let mut reader = wal.reader(from).unwrap();
    for (at, body) in expected {
        let record = reader.next().unwrap().unwrap();
        assert_eq!((record.lsn, record.end), (at.start, at.end));
        assert!(record.body == *body, "another record at {}", at.start);
    }
    assert_eq!(reader.next().unwrap(), None);
}

#[test]
fn logs_with_mixed_compression_are_read_truncated_and_verified() {
    let dir = tempfile::tempdir().unwrap();
    let mut known = Vec::new();
    // The records are read from memory and from the files, each time with another setting than they
    // were written with.
    for (n, (compress, tail_bytes)) in
        [(Compress::On, 0), (Compress::Off, 8 << 20), (Compress::On, 8 << 20), (Compress::Off, 0)]
            .into_iter()
            .enumerate()
    {
        let wal = Wal::open(dir.path(), &options(compress, tail_bytes)).unwrap();
        assert!(wal.recovered().was_clean || n == 0);
        let from = n as u64 * 50;
        known.extend(append(&wal, from..from + 50));
        assert_records(&wal, Lsn::ZERO, &known);

        // Reading also starts in the middle of a block.
        let at = known.len() / 2;
        assert_records(&wal, known[at].0.start, &known[at..]);
        wal.close().unwrap();
    }

    let mut disk = PlainDisk::open(PlainOptions::new(dir.path())).unwrap();
    let report = verify(&mut disk, &VerifyOptions::default()).unwrap();
    assert!(report.is_sound(), "{:?}", report.findings);
    assert!(report.clean, "{:?}", report.findings);
    assert_eq!(report.records, known.len() as u64);
    assert!(report.bytes < report.plain_bytes);
    let all: Vec<Block> = scan_blocks(&mut disk, Lsn::ZERO).unwrap().map(Result::unwrap).collect();
    let data = || all.iter().filter(|block| block.kind() == Kind::Data);
    let small = data().filter(|b| !is_compressed(b));
    let large = data().filter(|b| is_compressed(b));
    assert!(small.count() > 10 && large.clone().count() > 10);
    let truncate_at = large.clone().nth(large.count() / 2).unwrap().lsn();

    // Truncate where a compressed block begins. The log continues with plain blocks, over the
    // remains of the others.
    let wal = Wal::open(dir.path(), &options(Compress::Off, 0)).unwrap();
    let wal = wal.truncate(truncate_at).unwrap();
    known.retain(|(at, _)| at.start < truncate_at);
    assert_records(&wal, Lsn::ZERO, &known);
    known.extend(append(&wal, 300..350));
    assert_records(&wal, Lsn::ZERO, &known);
    drop(wal);
    assert_records(&Wal::open(dir.path(), &options(Compress::On, 0)).unwrap(), Lsn::ZERO, &known);

    // `disk` still has the files open that the truncation has replaced.
    let report = Wal::read_only(dir.path()).unwrap().verify().unwrap();
    assert_eq!(report.findings, []);
    assert_eq!(report.records, known.len() as u64);
}

/// A log on a disk that holds each block write until the test completes it.
struct SlowDiskHarness {
    disk: MemoryDisk,
    log: Log,
    now: u64,
    writes: Vec<(OpId, DiskOp)>,
    sealed: Vec<Block>,
}

impl SlowDiskHarness {
    fn new(options: LogOptions) -> Self {
        let mut disk = MemoryDisk::new();
        let made = CreateOptions::new(LOG, SHARD, SEGMENT);
        create(&mut disk, &made).unwrap();

        let recovered = recover(&mut disk, &recover_options(None)).unwrap().unwrap();
        let log = Log::new(recovered, options, OpId(0));
        let mut harness = Self { disk, log, now: 0, writes: Vec::new(), sealed: Vec::new() };
        let epoch = outrigger_wal::Epoch { number: 1, nonce: 1 };
        harness.log.begin_epoch(epoch, HERE).unwrap();
        harness
    }

    fn append(&mut self, body: &[u8]) {
        assert!(self.log.appender().append_batch(&[body]).is_ok());
    }

    /// Polls the log until it has nothing more to do at this time.
    fn step(&mut self) {
        loop {
            let mut out = Vec::new();
            self.log.poll(Micros(self.now), &mut self.sealed, &mut out);
            for (op, io) in out {
                match io {
                    DiskOp::Write { file: FileId::Segment(_), .. } => self.writes.push((op, io)),
                    io => self.disk.submit(op, io),
                }
            }

            if !self.reap() && self.log.deadline().is_none_or(|at| at.0 > self.now) {
                return;
            }
        }
    }

    fn reap(&mut self) -> bool {
        let mut done = Vec::new();
        let mut out = Vec::new();
        self.disk.reap(None, &mut done);

        for (op, result) in &done {
            assert!(self.log.complete(Micros(self.now), *op, result, &mut out));
        }

        for (op, io) in out {
            self.disk.submit(op, io);
        }
        !done.is_empty()
    }

    /// Completes the oldest write after this time.
    fn complete_write(&mut self, took: Duration) {
        self.now = Micros(self.now).plus(took).0;
        let (op, io) = self.writes.remove(0);
        self.disk.submit(op, io);
        self.reap();
    }

    fn compressed(&self) -> usize {
        self.sealed.iter().filter(|block| is_compressed(block)).count()
    }
}

#[test]
fn full_blocks_are_compressed_while_the_disk_is_busy() {
    let mut options = LogOptions::default();
    options.compress = Compress::On;
    let full = [7; 250_000];
    let mut harness = SlowDiskHarness::new(options);
    harness.step();
    harness.complete_write(Duration::from_micros(100));

    // The third block may still grow, so it waits for a write slot.
    for _ in 0..3 {
        harness.append(&full);
        harness.step();
    }
    assert_eq!((harness.writes.len(), harness.compressed()), (2, 2));

    for _ in 0..5 {
        harness.append(&full);
    }
    harness.step();
    assert_eq!(harness.writes.len(), 2);
    assert!(harness.compressed() >= 7, "only {} of 7 full blocks", harness.compressed());

    while !harness.writes.is_empty() {
        harness.complete_write(Duration::from_millis(20));
        harness.step();
    }
    assert_eq!(harness.log.durable(), harness.log.end());
    assert!(verify(&mut harness.disk, &VerifyOptions::default()).unwrap().is_sound());
}

#[test]
fn a_step_compresses_one_block_and_asks_to_be_called_again() {
    let mut options = LogOptions::default();
    options.compress = Compress::On;
    let mut harness = SlowDiskHarness::new(options);
    harness.step();
    harness.complete_write(Duration::from_micros(100));

    for _ in 0..6 {
        harness.append(&[7; 250_000]);
    }

    let mut steps = 0;
    let mut out = Vec::new();
    while harness.log.deadline() == Some(Micros(harness.now)) || steps == 0 {
        let before = harness.compressed();
        harness.log.poll(Micros(harness.now), &mut harness.sealed, &mut out);
        assert!(harness.compressed() - before <= 1);
        steps += 1;
    }
    assert!(steps >= 5 && harness.compressed() >= 5, "{steps}, {}", harness.compressed());
}

#[test]
fn ended_epoch_seals_no_pending_blocks() {
    let mut options = LogOptions::default();
    options.compress = Compress::On;
    let mut harness = SlowDiskHarness::new(options);
    for _ in 0..6 {
        harness.append(&[7; 250_000]);
    }

    let mut out = Vec::new();
    harness.log.poll(Micros(0), &mut harness.sealed, &mut out);
    harness.log.end_epoch();

    let end = harness.log.end();
    harness.log.poll(Micros(0), &mut harness.sealed, &mut out);
    assert_eq!(harness.log.end(), end);
    assert!(
        harness.log.deadline().is_none_or(|at| at.0 > 0),
        "the log asks to be polled without need"
    );
    assert!(matches!(harness.log.appender().append(b"late"), Err(Error::NotPrimary)));
}
