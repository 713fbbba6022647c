//! Construction of logs block by block, so that a test can omit, tear or corrupt any part.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "each test file includes this module and uses a part of it; a test may panic"
)]

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp};
use outrigger_wal::internals::format::{
    BlockHeader, COMPRESSION_ZSTD, CleanMark, EpochBegin, HEADER_BYTES, Kind, OpenMark, SegmentHead,
};
use outrigger_wal::internals::{DurabilityEvidence, RecoverOptions, recover};
use outrigger_wal::{
    Block, BlockBuilder, Dir, DurableMark, Epoch, EpochEntry, Error, FileId, InstanceId, LogId,
    Lsn, RecordFlag, RecoveredLog, RunningHash, Seal, ShardId,
};

pub(crate) const LOG: LogId = LogId(0x5EED);
pub(crate) const SHARD: ShardId = ShardId(3);
pub(crate) const SEGMENT: u64 = 1 << 20;
pub(crate) const SUCCESSOR_MARK: FileId = FileId::Prepared(u32::MAX - 4);
pub(crate) const HERE: InstanceId = InstanceId(1);
pub(crate) const THERE: InstanceId = InstanceId(2);

/// Seals consecutive blocks of a log without writing them.
#[derive(Clone)]
pub(crate) struct Sealer {
    pub(crate) at: Lsn,
    pub(crate) hash: RunningHash,
    pub(crate) epoch: Epoch,
    pub(crate) durable: Lsn,
    pub(crate) commit: Lsn,
    pub(crate) epochs: Vec<EpochEntry>,
    pub(crate) blocks: Vec<Block>,
}

impl Sealer {
    pub(crate) fn new() -> Self {
        Self {
            at: Lsn::ZERO,
            hash: RunningHash::default(),
            epoch: Epoch::NONE,
            durable: Lsn::ZERO,
            commit: Lsn::ZERO,
            epochs: Vec::new(),
            blocks: Vec::new(),
        }
    }

    /// Returns a log with one epoch, whose primary is `instance`.
    pub(crate) fn begun_by(instance: InstanceId) -> Self {
        let mut sealer = Self::new();
        sealer.begin(1, instance);
        sealer
    }

    pub(crate) fn seal(&self) -> Seal {
        Seal {
            log: LOG,
            lsn: self.at,
            epoch: self.epoch.number,
            hash_before: self.hash,
            durable: self.durable,
            commit: self.commit,
            sealed_micros: 1,
        }
    }

    pub(crate) fn push(&mut self, block: Block) -> Block {
        assert_eq!(block.lsn(), self.at);
        self.at = block.end();
        self.hash = block.hash_after();
        self.blocks.push(block.clone());
        block
    }

    fn head(&mut self) {
        if self.at.0.is_multiple_of(SEGMENT) {
            let head = SegmentHead {
                log: LOG,
                shard: SHARD,
                segment_bytes: SEGMENT,
                start: self.at,
                predecessor_end: self.at,
                predecessor_hash: self.hash,
                epochs: self.epochs.clone(),
            };
            self.push(Block::segment_head(&head, &self.seal()));
        }
    }

    pub(crate) fn begin(&mut self, number: u64, instance: InstanceId) -> Block {
        let previous = self.epoch;
        let nonce = u128::from(number) << 64 | instance.0;
        self.epoch = Epoch { number, nonce };

        let from = self.at;
        // If an epoch begins at a segment boundary, the segment head is its first block.
        self.epochs.push(EpochEntry { epoch: self.epoch, start: from, instance });
        self.head();
        let begin = EpochBegin { epoch: self.epoch, instance, from, previous };
        self.push(Block::epoch_begin(&begin, &self.seal()))
    }

    pub(crate) fn open(&mut self, instance: InstanceId) -> Block {
        self.head();
        let open = OpenMark { epoch: self.epoch, instance };
        self.push(Block::open_mark(&open, &self.seal()))
    }

    pub(crate) fn watermark(&mut self) -> Block {
        self.head();
        self.push(Block::watermark(&self.seal()))
    }

    /// Adds a block with one record of `body_bytes` bytes, after a Pad if necessary.
    pub(crate) fn data(&mut self, body_bytes: usize) -> Block {
        self.head();
        let mut builder = BlockBuilder::new();
        let fill = (self.at.0 / 4096 % 251) as u8 + 1;
        builder.push(&vec![fill; body_bytes], RecordFlag::Record);

        let extent = u64::from(builder.true_len()).next_multiple_of(4096);
        if self.room() < extent {
            self.pad();
            self.head();
        }

        let seal = self.seal();
        self.push(builder.seal(&seal))
    }

    pub(crate) fn room(&self) -> u64 {
        SEGMENT - self.at.0 % SEGMENT
    }

    pub(crate) fn pad(&mut self) -> Block {
        let extent = u32::try_from(self.room()).unwrap();
        self.push(Block::pad(extent, &self.seal()))
    }

    /// Marks everything sealed so far as durable and committed. Later blocks record this.
    pub(crate) fn mark_all_durable(&mut self) {
        self.durable = self.at;
        self.commit = self.at;
    }

    pub(crate) fn mark(&self) -> CleanMark {
        CleanMark { log: LOG, end: self.at, hash: self.hash }
    }

    /// Writes and syncs all blocks. It prepares the necessary segments and one more.
    pub(crate) fn write(&self, disk: &mut dyn Disk) {
        prepare(disk, 0..=self.at.0 / SEGMENT + 1);
        for block in &self.blocks {
            write_block(disk, block);
        }
        sync(disk);
    }

    pub(crate) fn close(&self, disk: &mut dyn Disk) {
        write_mark(disk, &self.mark().encode());
    }

    pub(crate) fn control(&self) -> DurabilityEvidence {
        DurabilityEvidence { epochs: self.epochs.clone(), ..DurabilityEvidence::default() }
    }
}

/// Returns a block with a compressed payload, whose extent is larger than its stored size.
pub(crate) fn compressed(log: &Sealer, body_bytes: usize) -> Block {
    let mut plain = BlockBuilder::new();
    plain.push(&vec![7; body_bytes], RecordFlag::Record);
    let plain = plain.seal(&log.seal());
    let payload = zstd::bulk::compress(&plain.plain().unwrap(), 3).unwrap();
    let header = BlockHeader {
        compression: COMPRESSION_ZSTD,
        stored_len: u32::try_from(HEADER_BYTES + payload.len()).unwrap(),
        payload_crc: crc32fast::hash(&payload),
        ..*plain.header()
    };
    let stored = [header.encode(LOG).as_slice(), &payload].concat();
    Block::open(Bytes::from(stored), log.at, LOG).unwrap()
}

/// Creates segments of zeros, durably.
pub(crate) fn prepare(disk: &mut dyn Disk, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        let file = FileId::Segment(number);
        run(disk, DiskOp::Create(file));
        let len = SEGMENT;
        run(disk, DiskOp::Zero { file, at: 0, len });
        run(disk, DiskOp::Sync(file));
    }
    run(disk, DiskOp::SyncDir(Dir::Log));
}

pub(crate) fn run(disk: &mut dyn Disk, io: DiskOp) {
    disk.blocking().run(io).unwrap();
}

pub(crate) fn write_at(disk: &mut dyn Disk, file: FileId, at: u64, bytes: &[u8]) {
    run(disk, DiskOp::Write { file, at, parts: vec![Bytes::copy_from_slice(bytes)], dsync: false });
}

/// Writes a block at its position, with its padding.
pub(crate) fn write_block(disk: &mut dyn Disk, block: &Block) {
    let mut page = block.stored().to_vec();
    page.resize(page.len() + block.padding_bytes(), 0);
    write_bytes(disk, block.lsn(), &page);
}

/// Writes bytes at an LSN.
pub(crate) fn write_bytes(disk: &mut dyn Disk, lsn: Lsn, bytes: &[u8]) {
    write_at(disk, FileId::Segment(lsn.0 / SEGMENT), lsn.0 % SEGMENT, bytes);
}

pub(crate) fn write_mark(disk: &mut dyn Disk, bytes: &[u8]) {
    run(disk, DiskOp::Create(FileId::CleanMark));
    write_at(disk, FileId::CleanMark, 0, bytes);
    run(disk, DiskOp::Sync(FileId::CleanMark));
    run(disk, DiskOp::SyncDir(Dir::Log));
}

/// Writes zeros from `from` up to `to`.
pub(crate) fn zero(disk: &mut dyn Disk, from: Lsn, to: Lsn) {
    write_bytes(disk, from, &vec![0; usize::try_from(to.since(from)).unwrap()]);
}

pub(crate) fn flip(disk: &mut dyn Disk, lsn: Lsn, bit: u8) {
    let file = FileId::Segment(lsn.0 / SEGMENT);
    let byte = disk.blocking().read(file, lsn.0 % SEGMENT, 1).unwrap()[0];
    write_bytes(disk, lsn, &[byte ^ 1 << bit]);
}

/// Makes every segment durable.
pub(crate) fn sync(disk: &mut dyn Disk) {
    let (ours, _) = disk.blocking().list(Dir::Log).unwrap();
    for file in ours {
        run(disk, DiskOp::Sync(file));
    }
    run(disk, DiskOp::SyncDir(Dir::Log));
}

/// Returns the bytes of every file, including saved ones.
pub(crate) fn snapshot(disk: &mut dyn Disk) -> BTreeMap<FileId, Bytes> {
    let mut disk = disk.blocking();
    let mut files = BTreeMap::new();
    for dir in [Dir::Log, Dir::Saved] {
        for file in disk.list(dir).unwrap().0 {
            let len = disk.len(file).unwrap().unwrap();
            let bytes = disk.read(file, 0, u32::try_from(len).unwrap()).unwrap();
            files.insert(file, bytes);
        }
    }
    files
}

pub(crate) fn options(instance: InstanceId, evidence: DurabilityEvidence) -> RecoverOptions {
    RecoverOptions::default()
        .with_log(Some(LOG))
        .with_shard(Some(SHARD))
        .with_segment_bytes(Some(SEGMENT))
        .with_instance(instance)
        .with_standalone(false)
        .with_evidence(evidence)
        .with_truncate_at(None)
        .with_truncate_hash(None)
        .with_retain_from(Lsn::ZERO)
}

pub(crate) fn durable_mark(epoch: u64, lsn: Lsn) -> Option<DurableMark> {
    Some(DurableMark { epoch, lsn })
}

/// Recovers the log, and checks that a second recovery finds the same and changes nothing.
pub(crate) fn recovered(disk: &mut dyn Disk, options: &RecoverOptions) -> RecoveredLog {
    let first = recover(disk, options).unwrap().expect("there is a log");
    let before = snapshot(disk);
    let again = recover(disk, options).unwrap().expect("there is a log");
    assert_eq!(snapshot(disk), before, "the second recovery changed something");
    assert_eq!((again.torn_tail, again.truncated), (None, None));
    assert_eq!((again.end, again.hash), (first.end, first.hash));
    assert_eq!(again.epochs, first.epochs);
    assert_eq!(again.segments, first.segments);
    assert_eq!(again.index, first.index);
    first
}

/// Returns the error of a recovery that must fail without changing anything.
pub(crate) fn refused(disk: &mut dyn Disk, options: &RecoverOptions) -> Error {
    let before = snapshot(disk);
    let error = recover(disk, options).expect_err("recovery must refuse this log");
    assert_eq!(snapshot(disk), before, "a refusal changed something");
    error
}

/// Returns the position of the corruption.
pub(crate) fn corrupt_lsn(error: &Error) -> Lsn {
    match error {
        Error::Corrupt { lsn, durable, .. } => {
            assert!(durable >= lsn);
            *lsn
        }
        other => panic!("expected corruption, not: {other}"),
    }
}

pub(crate) fn kinds(blocks: &[Block]) -> Vec<Kind> {
    blocks.iter().map(Block::kind).collect()
}
