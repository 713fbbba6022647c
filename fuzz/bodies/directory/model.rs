//! The appended records, and the check of the records that are read.

use std::collections::VecDeque;
use std::sync::LazyLock;

use bytes::Bytes;
use outrigger_wal::internals::disk::Disk;
use outrigger_wal::internals::format::{Kind, record_frame_bytes};
use outrigger_wal::internals::scan_blocks;
use outrigger_wal::{Block, Error, Lsn, LsnRange, RecordFlag};

/// The source of all record bodies. Parts of it are cheap to create and compare, and no two records
/// are equal.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..100_000_u64).flat_map(|n| n.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes()).collect()
});

/// An appended record.
struct Known {
    at: LsnRange,
    body: &'static [u8],
    /// The start of its batch.
    batch: Lsn,
}

/// A record that was read.
pub(super) struct Read {
    at: LsnRange,
    body: Bytes,
}

/// The appended records that can still exist, in order.
#[derive(Default)]
pub(super) struct Model {
    known: VecDeque<Known>,
    made: usize,
}

impl Model {
    /// Returns the body of the next record.
    pub(super) fn body(&mut self, len: usize) -> &'static [u8] {
        self.made += 1;
        let from = self.made * 13 % 200_000;
        &PATTERN[from..][..len]
    }

    /// Adds the records of a batch.
    pub(super) fn appended(&mut self, whole: LsnRange, bodies: &[&'static [u8]]) {
        let mut start = whole.start;
        for body in bodies {
            let end = start.saturating_add(record_frame_bytes(body.len()));
            self.known.push_back(Known { at: LsnRange { start, end }, body, batch: whole.start });
            start = end;
        }
        assert_eq!(start, whole.end, "a batch is contiguous");
    }

    /// Returns the start of a record by number, or `None` if there are no records.
    pub(super) fn nth(&self, n: usize) -> Option<Lsn> {
        Some(self.known.get(n % self.known.len().max(1))?.at.start)
    }

    /// Checks that records read from `start` on equal the appended ones, without a gap and with
    /// complete batches. Returns the number of records before `start`.
    pub(super) fn check(&self, start: Lsn, read: &[Read]) -> usize {
        let before = self.known.partition_point(|known| known.at.start < start);
        assert!(before + read.len() <= self.known.len(), "more records were read than appended");
        for (known, read) in self.known.iter().skip(before).zip(read) {
            assert_eq!(known.at, read.at, "a record has another LSN");
            assert!(known.body == read.body, "a different record at {}", read.at.start);
        }

        if let Some(next) = self.known.get(before + read.len()) {
            assert_eq!(next.batch, next.at.start, "a batch is incomplete");
        }
        before
    }

    /// Checks the contents of the log after it was opened again.
    pub(super) fn reopened(&mut self, start: Lsn, acked: Lsn, read: &[Read]) {
        let before = self.check(start, read);
        let acks = self.known.iter().skip(before).take_while(|known| known.at.end <= acked).count();
        assert!(read.len() >= acks, "only {} of {acks} acknowledged records exist", read.len());
        // Records before the start of the log are kept, because another crash can restore a segment
        // whose removal was not durable.
        self.known.truncate(before + read.len());
    }
}

/// Returns all records from `start` on, and the end of the log.
pub(super) fn read_all(disk: &mut dyn Disk, start: Lsn) -> Result<(Vec<Read>, Lsn), Error> {
    let mut read = Vec::new();
    let mut at = start;
    for block in scan_blocks(disk, start)? {
        let block = block?;
        assert_eq!(block.lsn(), at);
        at = block.end();
        records(&block, &mut read);
    }
    Ok((read, at))
}

/// Appends the records of a block to `into`.
pub(super) fn records(block: &Block, into: &mut Vec<Read>) {
    if block.kind() != Kind::Data {
        return;
    }

    for record in block.records().unwrap() {
        let record = record.unwrap();
        assert_ne!(record.flag, RecordFlag::Void);
        into.push(Read { at: LsnRange { start: record.lsn, end: record.end }, body: record.body });
    }
}

impl Read {
    pub(super) const fn start(&self) -> Lsn {
        self.at.start
    }
}
