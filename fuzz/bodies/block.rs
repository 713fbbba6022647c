//! Decodes arbitrary bytes as a block and uses all of it.
//!
//! Nothing may panic. A block that decodes must be canonical: encoding it again gives the same
//! bytes. Its records must fill the payload without a gap, and must be unchanged after they are
//! sealed again with compression.
//!
//! The first byte selects which checksums are corrected, because no fuzzer guesses one. Bit 0
//! corrects magic, version and header length, bit 1 the payload's length and checksum, bit 2 the
//! checksum of the header, or of a clean-close mark.

use bytes::Bytes;
use outrigger_wal::internals::format::{
    BlockHeader, CLEAN_MARK_BYTES, CleanMark, CompressingSealer, HEADER_BYTES, Kind, MAGIC,
    SegmentHead,
};
use outrigger_wal::{Block, BlockBuilder, EpochEntry, LogId, Lsn, Seal};

/// The log id of all inputs, as in `tests/fixtures/v1/small`.
const LOG: LogId = LogId(0x736D_616C_6C00_1111_2222_3333_4444_5555);

/// Runs the target once.
pub(crate) fn run(input: &[u8]) {
    let Some((mode, bytes)) = input.split_first() else {
        return;
    };

    let bytes = Bytes::from(correct_checksums(*mode, bytes.to_vec()));
    let mut remaining = bytes.clone();
    while EpochEntry::take(&mut remaining).is_some() {}
    if let Ok(mark) = CleanMark::decode(&bytes) {
        assert_eq!(mark.encode(), bytes[..]);
    }
    if let Ok(head) = SegmentHead::peek(&bytes) {
        assert!(head.start.0.is_multiple_of(head.segment_bytes));
    }

    let Ok(header) = BlockHeader::decode(&bytes, LOG) else {
        return;
    };

    assert_eq!(header.encode(LOG), bytes[..HEADER_BYTES]);
    if let Ok(block) = Block::open(bytes.clone(), header.lsn, LOG) {
        assert_eq!(block.stored()[..], bytes[..block.stored().len()]);
        check_block(&block);
    }

    let elsewhere = Lsn(header.lsn.0 ^ 4096);
    assert!(Block::open(bytes, elsewhere, LOG).is_err(), "a block was accepted at a wrong LSN");
}

fn check_block(block: &Block) {
    let header = block.header();
    assert!(block.end() > block.lsn() && block.end().is_aligned());
    assert!((block.stored().len() + block.padding_bytes()).is_multiple_of(4096));

    if let Ok(records) = block.records() {
        let mut next_lsn = Lsn(block.lsn().0 + HEADER_BYTES as u64);
        let mut is_sound = true;
        let mut builder = BlockBuilder::new();
        for record in records {
            match record {
                Ok(record) => {
                    assert_eq!(record.lsn, next_lsn);
                    next_lsn = record.end;
                    builder.push(&record.body, record.flag);
                }
                Err(_) => is_sound = false,
            }
        }

        let end = block.lsn().0 + u64::from(header.true_len);
        assert!(next_lsn.0 <= end);
        assert!(!is_sound || next_lsn.0 == end || block.kind() != Kind::Data);

        if is_sound && block.kind() == Kind::Data {
            let resealed = CompressingSealer::new(1).seal(builder, &seal_of(block));
            let read = Block::open(resealed.stored().clone(), block.lsn(), LOG);
            assert_eq!(read.and_then(|read| read.plain()), block.plain());
        }
    }

    let seal = seal_of(block);
    let head = block.segment_head_entry().map(|head| Block::segment_head(&head, &seal));
    let begin = block.epoch_begin_entry().map(|begin| Block::epoch_begin(&begin, &seal));
    let open = block.open_entry().map(|open| Block::open_mark(&open, &seal));
    for resealed in [head, begin, open].into_iter().flatten() {
        assert_eq!(resealed.stored()[HEADER_BYTES..], block.stored()[HEADER_BYTES..]);
        assert!(header.skip_flags != 0 || resealed.stored() == block.stored());
    }
}

fn seal_of(block: &Block) -> Seal {
    Seal {
        log: LOG,
        lsn: block.lsn(),
        epoch: block.epoch(),
        hash_before: block.hash_before(),
        durable: block.durable(),
        commit: block.commit(),
        sealed_micros: block.header().sealed_micros,
    }
}

fn correct_checksums(mode: u8, mut bytes: Vec<u8>) -> Vec<u8> {
    if mode & 4 != 0 && bytes.len() == CLEAN_MARK_BYTES {
        bytes[12..16].fill(0);
        let checksum = crc32fast::hash(&bytes);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    }

    if bytes.len() < HEADER_BYTES {
        return bytes;
    }

    if mode & 1 != 0 {
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&[1, 0, 96, 0]);
    }

    if mode & 2 != 0 {
        let stored_len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        bytes[32..36].copy_from_slice(&stored_len.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[HEADER_BYTES..]);
        bytes[24..28].copy_from_slice(&checksum.to_le_bytes());
    }

    if mode & 4 != 0 {
        let length = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
        bytes[20..24].fill(0);
        let header = bytes.get(..length).unwrap_or(&bytes);
        let checksum = crc32fast::hash(&[&LOG.0.to_le_bytes(), header].concat());
        bytes[20..24].copy_from_slice(&checksum.to_le_bytes());
    }
    bytes
}
