//! Reads of a scrub, their timing and their results, with a simulated clock.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::internals::{Scrub, ScrubStep};
use outrigger_wal::{Block, CorruptRange, DiskError, FileId, LogId, Lsn, Micros, Wal, WalOptions};

const SEGMENT: u64 = 1 << 20;
const RATE: u64 = 4 << 20;
/// Ends just before the next pass would begin.
const ALMOST_AN_HOUR: Duration = Duration::from_micros(3_600_000_000 - 1);

/// Size of the scrub's reads.
const READ_BYTES: usize = 256 << 10;
/// An offset that lies in some block, well after the head of its segment.
const INSIDE_SEGMENT: u64 = 70_000;
/// Offsets in a block, whose header takes 96 bytes.
const IN_HEADER: usize = 40;
const IN_PAYLOAD: usize = 100;

/// The files of a log with three sealed segments, and a scrub of it.
struct ScrubHarness {
    log: LogId,
    files: Vec<Vec<u8>>,
    sealed: Range<Lsn>,
    scrub: Scrub,
    now: Micros,
    /// Time and size of each read.
    reads: Vec<(Micros, u64)>,
}

/// Appends until this much is durable. Logs that grow in this way have their blocks at the same
/// positions.
fn grow(dir: &Path, to: u64, byte: u8) -> LogId {
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(SEGMENT);
    options.log.idle_time = Duration::MAX;
    let wal = Wal::open(dir, &options).unwrap();

    let mut n = 0;
    while wal.durable() < Lsn(to) {
        n += 1;
        // With its header, one block is larger than a single read.
        let len = if n == 20 { READ_BYTES - 44 } else { 1 + n * 7_919 % 60_000 };
        let at = wal.append_durable(vec![byte; len]).unwrap();
        assert!(at.end <= wal.durable());
    }

    wal.close().unwrap();
    wal.id()
}

fn files(dir: &Path) -> Vec<Vec<u8>> {
    (0..3).map(|n| std::fs::read(dir.join(FileId::Segment(n).name())).unwrap()).collect()
}

impl ScrubHarness {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = grow(dir.path(), 3 * SEGMENT + 1, 7);
        Self::of(log, files(dir.path()))
    }

    fn of(log: LogId, files: Vec<Vec<u8>>) -> Self {
        let scrub = Scrub::new(log, SEGMENT, RATE);
        let sealed = Lsn::ZERO..Lsn(3 * SEGMENT);
        Self { log, files, sealed, scrub, now: Micros(0), reads: Vec::new() }
    }

    /// Returns the range of each block and its stored size.
    fn blocks(&self) -> Vec<(Range<Lsn>, usize)> {
        let mut at = Lsn::ZERO;
        let mut blocks = Vec::new();
        while at < self.sealed.end {
            let file = &self.files[(at.0 / SEGMENT) as usize];
            let stored = Bytes::copy_from_slice(&file[(at.0 % SEGMENT) as usize..]);
            let block = Block::open(stored, at, self.log).unwrap();
            blocks.push((at..block.end(), block.stored().len()));
            at = block.end();
        }
        blocks
    }

    /// Checks that no read began before the rate had paid for the earlier ones.
    fn assert_within_rate(&self) {
        let mut earlier_bytes = 0;
        for (at, len) in &self.reads {
            let allowed_bytes = RATE * at.0 / 1_000_000 + 1;
            assert!(earlier_bytes <= allowed_bytes, "{earlier_bytes} bytes in {} us", at.0);
            earlier_bytes += len;
        }
    }

    fn flip(&mut self, at: Lsn) {
        self.files[(at.0 / SEGMENT) as usize][(at.0 % SEGMENT) as usize] ^= 1;
    }

    fn step(&mut self) {
        match self.scrub.next_step(self.now, &self.sealed) {
            ScrubStep::Wait { until } => {
                assert!(until > self.now);
                self.now = until;
            }
            ScrubStep::Read { file, at, len } => {
                let FileId::Segment(n) = file else { panic!("{file}") };
                self.reads.push((self.now, u64::from(len)));
                let read = &self.files[n as usize][at as usize..][..len as usize];
                let read = Bytes::copy_from_slice(read);
                self.scrub.complete_read(self.now, self.sealed.start, Ok(&read));
            }
        }
    }

    fn run_until(&mut self, end: Micros) -> &[CorruptRange] {
        while self.now < end {
            self.step();
        }
        self.scrub.corrupt_ranges()
    }

    fn pass(&mut self) -> &[CorruptRange] {
        self.run_until(self.now.plus(ALMOST_AN_HOUR))
    }
}

#[test]
fn scrub_reads_the_log_once_an_hour_within_its_rate() {
    let mut harness = ScrubHarness::new();
    assert_eq!(harness.pass(), []);
    let total: u64 = harness.reads.iter().map(|(_, len)| len).sum();
    // A read that ends inside a block is repeated from that block, so the three segments are not
    // read exactly once.
    assert!((2 * SEGMENT..6 * SEGMENT).contains(&total), "{total}");

    harness.assert_within_rate();

    // The scrub is not slower than necessary either.
    let (last, _) = harness.reads.last().unwrap();
    assert!(last.0 <= total * 1_000_000 / RATE, "{last:?}");

    let first_pass = harness.reads.len();
    harness.pass();
    assert_eq!(harness.reads.len(), 2 * first_pass);
}

#[test]
fn flipped_bit_is_found_and_its_block_is_named() {
    let mut harness = ScrubHarness::new();
    let blocks = harness.blocks();
    assert!(blocks.len() > 50);

    for (n, (block, stored)) in blocks.iter().enumerate() {
        // Flip a bit in turn in the header, at the start of the payload, at its end, and at the end
        // of the padding.
        let padded = stored.next_multiple_of(4096);
        let at = [IN_HEADER, IN_PAYLOAD.min(stored - 1), stored - 1, padded - 1][n % 4];
        let at = block.start.saturating_add(at as u64);
        harness.flip(at);
        harness.scrub = Scrub::new(harness.log, SEGMENT, RATE);

        let [found] = harness.pass() else { panic!("{at}: {:?}", harness.scrub.corrupt_ranges()) };
        assert_eq!(found.file, FileId::Segment(at.0 / SEGMENT));
        assert_eq!(found.from..found.to, block.clone(), "{found:?}");
        harness.flip(at);
    }
}

#[test]
fn lost_writes_are_found_by_the_running_hash() {
    // Two logs share their beginning. Then a segment of one appears in the other, as if the device
    // had lost the writes to it.
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let log = grow(one.path(), SEGMENT / 2, 7);

    for entry in std::fs::read_dir(one.path()).unwrap().flatten() {
        if entry.path().is_file() {
            std::fs::copy(entry.path(), two.path().join(entry.file_name())).unwrap();
        }
    }

    grow(one.path(), 3 * SEGMENT + 1, 1);
    grow(two.path(), 3 * SEGMENT + 1, 2);
    let mut mixed = files(one.path());
    mixed[1] = files(two.path()).swap_remove(1);

    let mut harness = ScrubHarness::of(log, mixed);
    let places: Vec<_> = harness.pass().iter().map(|found| found.from).collect();
    assert_eq!(places, [Lsn(SEGMENT), Lsn(2 * SEGMENT)]);
}

#[test]
fn transient_read_failure_is_not_reported() {
    let mut harness = ScrubHarness::new();
    let mut failed_reads = 0;
    while harness.reads.len() < 40 {
        // Every read fails once and then succeeds. `harness.reads` lists only the successes.
        let is_first_attempt = failed_reads == harness.reads.len();
        let step = harness.scrub.next_step(harness.now, &harness.sealed);
        if is_first_attempt && matches!(step, ScrubStep::Read { .. }) {
            let fault = DiskError::Failed {
                file: "segment".to_owned(),
                operation: "read",
                cause: "Input/output error".to_owned(),
            };
            let rubbish = Bytes::from_static(&[7; 8192]);
            // The failures alternate between wrong bytes and an error.
            let read = if failed_reads % 2 == 0 { Ok(&rubbish) } else { Err(&fault) };
            harness.scrub.complete_read(harness.now, harness.sealed.start, read);
            failed_reads += 1;
        }
        harness.step();
    }

    assert!(failed_reads > 10, "{failed_reads}");
    assert_eq!(harness.scrub.corrupt_ranges(), []);
}

#[test]
fn a_lack_of_descriptors_is_not_corruption() {
    let mut harness = ScrubHarness::new();
    let refused = DiskError::Refused {
        file: "segment".to_owned(),
        operation: "read",
        shortage: outrigger_wal::Shortage::Descriptors,
    };

    for _ in 0..100 {
        match harness.scrub.next_step(harness.now, &harness.sealed) {
            ScrubStep::Wait { until } => harness.now = until,
            ScrubStep::Read { .. } => {
                harness.scrub.complete_read(harness.now, harness.sealed.start, Err(&refused));
            }
        }
    }

    assert_eq!(harness.pass(), []);
}

#[test]
fn recycled_segments_are_not_reported() {
    let mut harness = ScrubHarness::new();
    harness.flip(Lsn(SEGMENT + INSIDE_SEGMENT));
    let found = harness.pass().to_vec();
    assert_eq!(found.len(), 1);

    // The next pass begins. The file of the first segment is reused while it is being read. That
    // happens twice, because it takes two failed reads to report corruption.
    for _ in 0..2 {
        while let ScrubStep::Wait { until } = harness.scrub.next_step(harness.now, &harness.sealed)
        {
            harness.now = until;
        }
        let rubbish = Bytes::from_static(&[7; 8192]);
        harness.scrub.complete_read(harness.now, Lsn(SEGMENT), Ok(&rubbish));
    }

    harness.sealed.start = Lsn(SEGMENT);
    assert_eq!(harness.pass(), found);
    harness.sealed.start = Lsn(2 * SEGMENT);
    assert_eq!(harness.pass(), []);
}

#[test]
fn unreadable_segment_is_one_range_and_the_scrub_continues() {
    let mut harness = ScrubHarness::new();
    harness.flip(Lsn(2 * SEGMENT + INSIDE_SEGMENT));
    let fault = DiskError::NotFound { file: "it".to_owned() };
    let end = harness.now.plus(ALMOST_AN_HOUR);

    while harness.now < end {
        match harness.scrub.next_step(harness.now, &harness.sealed) {
            ScrubStep::Read { file: FileId::Segment(1), .. } => {
                harness.scrub.complete_read(harness.now, Lsn::ZERO, Err(&fault));
            }
            _ => harness.step(),
        }
    }

    let [lost, flipped] = harness.scrub.corrupt_ranges() else {
        panic!("{:?}", harness.scrub.corrupt_ranges())
    };

    assert_eq!((lost.from, lost.to), (Lsn(SEGMENT), Lsn(2 * SEGMENT)));
    assert_eq!(lost.cause, fault.to_string());
    assert_eq!(flipped.file, FileId::Segment(2));
}

/// A comparison of replicas finds the same corruption again and again, and names it each time. A
/// check takes two reads. If each naming restarted the check, the corruption would never be
/// confirmed, and so never repaired.
#[test]
fn suspect_named_repeatedly_is_still_checked_and_the_pass_resumes() {
    let mut harness = ScrubHarness::new();
    let blocks = harness.blocks();
    let (sound, _) = blocks[5].clone();
    let (bad, _) = blocks[blocks.len() - 10].clone();

    while harness.reads.len() < 4 {
        harness.step();
    }

    harness.flip(bad.start.saturating_add(IN_PAYLOAD as u64));
    let before = harness.reads.len();
    while harness.scrub.corrupt_ranges().is_empty() {
        harness.scrub.add_suspect(bad.start);
        harness.scrub.add_suspect(sound.start);
        harness.step();
        assert!(harness.reads.len() < before + 8, "{:?}", harness.reads);
    }

    let [found] = harness.scrub.corrupt_ranges() else {
        panic!("{:?}", harness.scrub.corrupt_ranges())
    };

    assert_eq!(found.from..found.to, bad);

    harness.assert_within_rate();

    // Flipping the bit back repairs the block.
    harness.flip(bad.start.saturating_add(IN_PAYLOAD as u64));
    harness.scrub.mark_repaired(bad.start);

    // The interrupted pass reads what it had not reached yet.
    let middle = harness.sealed.end.0 / 2;
    let later = blocks.iter().find(|(block, _)| block.start.0 > middle).unwrap().0.clone();
    harness.flip(later.start.saturating_add(IN_PAYLOAD as u64));
    let [found] = harness.pass() else { panic!("{:?}", harness.scrub.corrupt_ranges()) };
    assert_eq!(found.from, later.start);
}
