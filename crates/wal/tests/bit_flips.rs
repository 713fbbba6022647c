//! Every bit of a reference log is flipped, and its files end at every byte. Corruption of durable
//! bytes is detected, and no reader ever gets a record that was not written.
//!
//! The log has two segments with every kind of block. Two segments have too many zeros to flip each
//! bit in them. In the padding up to the end of a block's page, one bit of each byte is flipped;
//! elsewhere, one bit of each page. Separate tests on whole pages show that neither the bit nor its
//! place in the page matters.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_wal::internals::disk::{Disk, DiskOp, DiskOutput, MemoryDisk, OpId, SparseBytes};
use outrigger_wal::internals::format::{COMPRESSION_ZSTD, HEADER_BYTES, Kind};
use outrigger_wal::internals::{VerifyOptions, recover, scan_blocks, verify};
use outrigger_wal::{Block, BlockBuilder, DiskError, Error, FileId, Lsn, RecordFlag};

use crate::support::*;
use crate::sweep::Sweep;

const PAGE: usize = 4096;

/// Returns a log over two segments. It has each kind of block, a batch, a void, an empty record,
/// and a compressed block of several pages. The last two blocks record that all earlier ones were
/// durable.
fn reference() -> Sealer {
    let mut log = Sealer::begun_by(HERE);
    let mut batch = BlockBuilder::new();
    batch.push(b"of a batch", RecordFlag::BatchContinues);
    batch.push(b"its last one", RecordFlag::Record);
    batch.push(b"claimed, never filled", RecordFlag::Void);
    batch.push(b"", RecordFlag::Record);

    let seal = log.seal();
    log.push(batch.seal(&seal));
    let block = compressed(&log, 9_000);
    log.push(block);
    log.open(HERE);
    log.mark_all_durable();
    log.watermark();
    log.pad();
    log.begin(2, HERE);
    log.data(90);
    log.mark_all_durable();
    log.data(30);
    log.data(3);
    log
}

/// Corruption of the files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Corruption {
    /// One flipped bit: file, byte and bit.
    FlippedBit(FileId, usize, usize),
    /// A file that ends after this number of bytes.
    ShortFile(FileId, usize),
}

#[derive(Clone)]
enum FileBytes {
    /// The original bytes, with one flipped bit at most. They are read without a copy.
    Original(Bytes, Option<(usize, usize)>),
    /// Bytes that were written since.
    Modified(SparseBytes),
}

impl FileBytes {
    fn len(&self) -> u64 {
        match self {
            Self::Original(bytes, _) => bytes.len() as u64,
            Self::Modified(bytes) => bytes.len(),
        }
    }

    fn read(&self, at: u64, len: u64) -> Bytes {
        let (bytes, flip) = match self {
            Self::Original(bytes, flip) => (bytes, flip),
            Self::Modified(bytes) => return bytes.read(at, len),
        };
        let from = usize::try_from(at).unwrap().min(bytes.len());
        let to = from.saturating_add(usize::try_from(len).unwrap()).min(bytes.len());

        match flip {
            Some((byte, bit)) if (from..to).contains(byte) => {
                let mut flipped = BytesMut::from(&bytes[from..to]);
                flipped[byte - from] ^= 1_u8 << *bit;
                flipped.freeze()
            }
            _ => bytes.slice(from..to),
        }
    }

    fn make_writable(&mut self) -> &mut SparseBytes {
        if let Self::Original(..) = self {
            let mut sparse = SparseBytes::default();
            put(&mut sparse, 0, &self.read(0, self.len()));
            *self = Self::Modified(sparse);
        }

        match self {
            Self::Modified(bytes) => bytes,
            Self::Original(..) => unreachable!("it was just replaced"),
        }
    }
}

/// Writes these bytes but stores no pages of zeros, because most pages are zero.
fn put(file: &mut SparseBytes, at: u64, bytes: &[u8]) {
    for (n, page) in (0_u64..).zip(bytes.chunks(PAGE)) {
        let at = at + n * PAGE as u64;
        if page == &[0; PAGE][..page.len()] {
            file.zero(at, page.len() as u64);
        } else {
            file.write(at, page);
        }
    }
}

/// The files of a log, cheap to clone.
#[derive(Clone, Default)]
struct Files {
    files: BTreeMap<FileId, FileBytes>,
    is_changed: bool,
    done: Vec<(OpId, Result<DiskOutput, DiskError>)>,
}

impl Files {
    fn with(&self, corruption: Corruption) -> Self {
        let mut files = self.clone();
        let (Corruption::FlippedBit(file, ..) | Corruption::ShortFile(file, _)) = corruption;
        if let Some(FileBytes::Original(bytes, flip)) = files.files.get_mut(&file) {
            match corruption {
                Corruption::FlippedBit(_, byte, bit) => *flip = Some((byte, bit)),
                Corruption::ShortFile(_, len) => bytes.truncate(len),
            }
        }
        files
    }

    fn find(&mut self, file: FileId) -> Result<&mut FileBytes, DiskError> {
        self.files.get_mut(&file).ok_or_else(|| DiskError::NotFound { file: file.name() })
    }

    fn carry_out(&mut self, io: DiskOp) -> Result<DiskOutput, DiskError> {
        match io {
            DiskOp::Read { file, at, len } | DiskOp::ReadDevice { file, at, len } => {
                return Ok(DiskOutput::Bytes(self.find(file)?.read(at, u64::from(len))));
            }
            DiskOp::Len(file) => {
                return Ok(DiskOutput::Len(self.files.get(&file).map(FileBytes::len)));
            }
            DiskOp::List(dir) => {
                let ours = self.files.keys().copied().filter(|file| file.dir() == dir).collect();
                return Ok(DiskOutput::Files { ours, foreign: Vec::new() });
            }
            DiskOp::Write { file, at, parts, .. } => {
                let written = self.find(file)?.make_writable();
                let mut at = at;
                for part in parts {
                    put(written, at, &part);
                    at += part.len() as u64;
                }
            }
            DiskOp::Zero { file, at, len } | DiskOp::Allocate { file, at, len } => {
                self.find(file)?.make_writable().zero(at, len)
            }
            DiskOp::Create(file) => {
                self.files.insert(file, FileBytes::Modified(SparseBytes::default()));
            }
            DiskOp::Rename(from, to) => {
                let file_bytes = self.find(from)?.clone();
                self.files.remove(&from);
                self.files.insert(to, file_bytes);
            }
            DiskOp::Remove(file) => drop(self.files.remove(&file)),
            // A sync of a file or directory.
            _ => return Ok(DiskOutput::Done),
        }

        self.is_changed = true;
        Ok(DiskOutput::Done)
    }
}

impl Disk for Files {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let done = self.carry_out(io);
        self.done.push((op, done));
    }

    fn reap(
        &mut self,
        _wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.append(&mut self.done);
    }
}

/// The reference log on disk, closed cleanly or ended by a kill.
struct Reference {
    log: Sealer,
    files: Files,
    is_closed: bool,
}

impl Reference {
    fn new(is_closed: bool) -> Self {
        let log = reference();
        let mut disk = MemoryDisk::new();
        prepare(&mut disk, 0..=1);

        for block in &log.blocks {
            write_block(&mut disk, block);
        }
        if is_closed {
            log.close(&mut disk);
        }

        let made = snapshot(&mut disk).into_iter();
        let files = made.map(|(file, bytes)| (file, FileBytes::Original(bytes, None))).collect();
        Self { log, files: Files { files, ..Files::default() }, is_closed }
    }

    fn position(&self, block: &Block) -> (FileId, usize) {
        let lsn = block.lsn().0;
        (FileId::Segment(lsn / SEGMENT), usize::try_from(lsn % SEGMENT).unwrap())
    }

    /// Returns the first block that the corruption touches, if there is one.
    fn first_corrupt_block(&self, corruption: Corruption) -> Option<&Block> {
        self.log.blocks.iter().find(|block| {
            let (in_file, from) = self.position(block);
            let stored = from..from + block.stored().len();
            match corruption {
                Corruption::FlippedBit(file, byte, _) => file == in_file && stored.contains(&byte),
                Corruption::ShortFile(file, len) => file == in_file && len < stored.end,
            }
        })
    }

    /// Reads the blocks from the start of the log and compares them with the written ones. Returns
    /// where they end.
    fn check_prefix(&self, disk: &mut Files, corruption: Corruption) -> (Lsn, Option<Error>) {
        let mut end = Lsn::ZERO;
        let mut written = self.log.blocks.iter();
        let found = match scan_blocks(disk, Lsn::ZERO) {
            Ok(found) => found,
            Err(error) => return (end, Some(error)),
        };

        for block in found {
            match block {
                Ok(block) => {
                    let expected = written.next().map(Block::stored);
                    assert_eq!(expected, Some(block.stored()), "{corruption:?}: at {end}");
                    end = block.end();
                }
                Err(error) => return (end, Some(error)),
            }
        }

        (end, None)
    }

    /// Opens the log. A durable record may be missing only if that is reported, and then nothing
    /// was changed.
    fn check_recovery(&self, corruption: Corruption) {
        let mut files = self.files.with(corruption);
        let corrupt_block = self.first_corrupt_block(corruption);
        let end = corrupt_block.map_or(self.log.at, Block::lsn);
        let is_promised = self.is_closed
            && !matches!(corruption, Corruption::FlippedBit(FileId::CleanMark, ..))
            || corrupt_block.is_some_and(|block| block.lsn() < self.log.durable);
        let mut evidence = self.log.control();

        if let Corruption::ShortFile(..) = corruption {
            // The blocks that record the durability of earlier ones are missing too, but a control
            // file is not.
            evidence.durable = durable_mark(2, self.log.durable);
        }

        match recover(&mut files, &options(HERE, evidence)) {
            Err(error) => {
                assert!(corrupt_block.is_some(), "{corruption:?}: {error}");
                assert!(is_promised, "{corruption:?}: {error}");
                assert_eq!(corrupt_lsn(&error), end, "{corruption:?}");
                assert!(!files.is_changed, "{corruption:?}: a refusal changed something");
            }
            Ok(found) => {
                let found = found.expect("there is a log");
                assert!(
                    corrupt_block.is_none() || !is_promised,
                    "{corruption:?}: silently truncated at {end}"
                );
                assert_eq!(found.end, end, "{corruption:?}");
                assert_eq!(
                    self.check_prefix(&mut files, corruption),
                    (end, None),
                    "{corruption:?}"
                );
            }
        }
    }

    /// Reads the log as it is, and expects the written blocks up to the first corrupt one.
    fn check_reads(&self, corruption: Corruption) {
        let (end, error) = self.check_prefix(&mut self.files.with(corruption), corruption);
        let corrupt_block = self.first_corrupt_block(corruption);
        assert_eq!(end, corrupt_block.map_or(self.log.at, Block::lsn), "{corruption:?}");
        assert_eq!(
            error.is_some(),
            self.is_closed && corrupt_block.is_some(),
            "{corruption:?}: {error:?}"
        );
    }

    fn is_sound(&self, corruption: Corruption) -> bool {
        let report = verify(&mut self.files.with(corruption), &VerifyOptions::default());
        report.unwrap_or_else(|error| panic!("{corruption:?}: {error}")).is_sound()
    }

    /// Returns every bit of every stored byte.
    fn stored_bits(&self) -> Vec<Corruption> {
        let mut all = Vec::new();
        for block in &self.log.blocks {
            let (file, from) = self.position(block);
            let bytes = from..from + block.stored().len();
            all.extend(
                bytes.flat_map(|at| (0..8).map(move |bit| Corruption::FlippedBit(file, at, bit))),
            );
        }
        all
    }

    /// Returns the padding between the end of each block and the end of its page.
    fn paddings(&self) -> impl Iterator<Item = (FileId, std::ops::Range<usize>)> + '_ {
        self.log.blocks.iter().map(|block| {
            let (file, from) = self.position(block);
            let end = from + block.stored().len();
            (file, end..end + block.padding_bytes())
        })
    }

    /// Returns the pages whose bytes mean nothing. They follow the header of a Pad, the first pages
    /// of a compressed block, or the end of the log.
    fn unused_pages(&self) -> Vec<(FileId, usize)> {
        let pages =
            (0..2).flat_map(|n| (0..256).map(move |page| (FileId::Segment(n), page * PAGE)));
        let stored = |file, at| {
            self.log.blocks.iter().any(|block| {
                let (in_file, from) = self.position(block);
                let end = from + block.stored().len() + block.padding_bytes();
                file == in_file && (from..end).contains(&at)
            })
        };
        pages.filter(|(file, at)| !stored(*file, *at)).collect()
    }
}

/// Checks the cases of the sweep on all processors.
fn check_cases(sweep: Sweep, all: &[Corruption], check: impl Fn(Corruption) + Sync) {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(corruption) =
                    all.get(next.fetch_add(sweep.step(), Ordering::Relaxed))
                {
                    check(*corruption);
                }
            });
        }
    });
    assert!(all.len() > 400, "{}", all.len());
}

#[test]
fn the_reference_log_has_every_kind_of_block() {
    let mut kinds: Vec<_> = kinds(&reference().blocks).iter().map(|kind| kind.as_str()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds, ["data", "epoch_begin", "open", "pad", "segment_head", "watermark"]);
    assert!(
        reference()
            .blocks
            .iter()
            .any(|block| block.kind() == Kind::Data
                && block.header().compression == COMPRESSION_ZSTD)
    );

    for is_closed in [false, true] {
        let log = Reference::new(is_closed);
        assert!(log.is_sound(Corruption::ShortFile(FileId::Segment(0), PAGE * 256)));
    }
}

#[test]
fn every_flipped_bit_in_a_closed_log_is_detected() {
    flip_bits_of_a_closed_log(Sweep::OneIn(29));
}

#[test]
#[ignore = "slow"]
fn every_flipped_bit_in_a_closed_log_is_detected_in_full() {
    flip_bits_of_a_closed_log(Sweep::Full);
}

fn flip_bits_of_a_closed_log(sweep: Sweep) {
    let log = Reference::new(true);
    let mut all = log.stored_bits();
    check_cases(sweep, &all, |corruption| {
        assert!(!log.is_sound(corruption), "{corruption:?}");
        log.check_reads(corruption);
        log.check_recovery(corruption);
    });
    all = (0..64 * 8)
        .map(|bit| Corruption::FlippedBit(FileId::CleanMark, bit / 8, bit % 8))
        .collect();
    check_cases(sweep, &all, |corruption| {
        assert!(!log.is_sound(corruption), "{corruption:?}");
        log.check_recovery(corruption);
    });
}

#[test]
fn flipped_bit_in_an_unclosed_log_is_corruption_only_below_the_durable_floor() {
    flip_bits_of_an_unclosed_log(Sweep::OneIn(29));
}

#[test]
#[ignore = "slow"]
fn flipped_bit_in_an_unclosed_log_is_corruption_only_below_the_durable_floor_in_full() {
    flip_bits_of_an_unclosed_log(Sweep::Full);
}

fn flip_bits_of_an_unclosed_log(sweep: Sweep) {
    let log = Reference::new(false);
    check_cases(sweep, &log.stored_bits(), |corruption| {
        log.check_reads(corruption);
        log.check_recovery(corruption);
    });
}

#[test]
fn flipped_bit_in_block_padding_is_detected_and_changes_no_record() {
    flip_bits_of_the_padding(Sweep::OneIn(97));
}

#[test]
#[ignore = "slow"]
fn flipped_bit_in_block_padding_is_detected_and_changes_no_record_in_full() {
    flip_bits_of_the_padding(Sweep::Full);
}

fn flip_bits_of_the_padding(sweep: Sweep) {
    let closed = Reference::new(true);
    let killed = Reference::new(false);
    let paddings = closed
        .paddings()
        .flat_map(|(file, bytes)| bytes.map(move |at| Corruption::FlippedBit(file, at, at % 8)));

    // Flip every bit in the padding of one page, which shows that the choice of the bit does not
    // matter.
    let (file, first) = closed.paddings().next().unwrap();
    let first = first.flat_map(|at| (0..8).map(move |bit| Corruption::FlippedBit(file, at, bit)));
    check_cases(sweep, &paddings.chain(first).collect::<Vec<_>>(), |corruption| {
        assert!(!closed.is_sound(corruption), "{corruption:?}");
        let Corruption::FlippedBit(_, at, _) = corruption else { return };
        if at % 256 == 255 {
            for log in [&closed, &killed] {
                log.check_reads(corruption);
                log.check_recovery(corruption);
            }
        }
    });
}

#[test]
fn flipped_bit_in_unused_space_changes_nothing() {
    flip_bits_of_unused_space(Sweep::OneIn(29));
}

#[test]
#[ignore = "slow"]
fn flipped_bit_in_unused_space_changes_nothing_in_full() {
    flip_bits_of_unused_space(Sweep::Full);
}

fn flip_bits_of_unused_space(sweep: Sweep) {
    let closed = Reference::new(true);
    let killed = Reference::new(false);
    let pages = closed.unused_pages();
    let mut all: Vec<_> = pages
        .iter()
        .map(|(file, at)| Corruption::FlippedBit(*file, at + at / PAGE * 37 % PAGE, 3))
        .collect();

    // The place in the page does not matter either, even where a header would be.
    let (file, last) = *pages.last().unwrap();
    all.extend((0..PAGE).map(|byte| Corruption::FlippedBit(file, last + byte, byte % 8)));
    all.extend(
        (0..HEADER_BYTES * 8).map(|bit| Corruption::FlippedBit(file, last + bit / 8, bit % 8)),
    );
    check_cases(sweep, &all, |corruption| {
        assert!(closed.is_sound(corruption), "{corruption:?}");
        for log in [&closed, &killed] {
            log.check_reads(corruption);
            log.check_recovery(corruption);
        }
    });
}

#[test]
fn short_file_never_loses_a_durable_record_silently() {
    shorten_files(Sweep::OneIn(29));
}

#[test]
#[ignore = "slow"]
fn short_file_never_loses_a_durable_record_silently_in_full() {
    shorten_files(Sweep::Full);
}

fn shorten_files(sweep: Sweep) {
    let closed = Reference::new(true);
    let killed = Reference::new(false);
    let mut all = Vec::new();
    for block in &closed.log.blocks {
        let (file, from) = closed.position(block);
        all.extend(
            (from..=from + block.stored().len()).map(|len| Corruption::ShortFile(file, len)),
        );
    }

    // In zeros, the file ends at and next to the end of each page, and at each byte of one page.
    for (file, at) in
        (0..2).flat_map(|n| (1..=256).map(move |n_th| (FileId::Segment(n), n_th * PAGE)))
    {
        all.extend([at - 1, at, at + 1].map(|len| Corruption::ShortFile(file, len)));
    }

    let (file, padding) = closed.paddings().next().unwrap();
    all.extend(padding.map(|len| Corruption::ShortFile(file, len)));
    all.retain(
        |corruption| matches!(corruption, Corruption::ShortFile(_, len) if *len < 256 * PAGE),
    );
    check_cases(sweep, &all, |corruption| {
        assert!(!closed.is_sound(corruption), "{corruption:?}");
        for log in [&closed, &killed] {
            log.check_reads(corruption);
            log.check_recovery(corruption);
        }
    });
}
