//! Reads arbitrary bytes as the first page of a segment: as its head, and as the only page of a log
//! directory that is opened.
//!
//! Nothing may panic. A head that decodes must be canonical and must be accepted only in its own
//! segment.
//!
//! The first byte selects what is corrected, because no fuzzer guesses a checksum. Bit 0 corrects
//! the fixed header fields, bit 1 the lengths and the payload's checksum, bit 2 the header's
//! checksum. Bit 3 gives the page the name of the next segment.

use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, MemoryDisk};
use outrigger_wal::internals::format::{HEADER_BYTES, MAGIC, SegmentHead};
use outrigger_wal::internals::{RecoverOptions, VerifyOptions, recover, verify};
use outrigger_wal::{Block, Error, FileId, LogId, Lsn, RunningHash, Seal};

const PAGE: usize = 4096;
/// The directory is opened only up to this segment size, because scanning larger segments takes too
/// long.
const MAX_SEGMENT_BYTES: u64 = 2 << 20;

/// Runs the target once.
pub(crate) fn run(input: &[u8]) {
    let Some((mode, bytes)) = input.split_first() else {
        return;
    };

    let mut page = bytes[..bytes.len().min(PAGE)].to_vec();
    page.resize(PAGE, 0);
    correct_checksums(*mode, &mut page);

    let head = SegmentHead::peek(&page).ok();
    if let Some(head) = &head {
        let seal = Seal {
            log: head.log,
            lsn: head.start,
            epoch: 0,
            hash_before: RunningHash(0),
            durable: Lsn::ZERO,
            commit: Lsn::ZERO,
            sealed_micros: 0,
        };
        let again = Block::segment_head(head, &seal);
        assert_eq!(again.stored()[HEADER_BYTES..], page[HEADER_BYTES..again.stored().len()]);
    }

    let size = head.as_ref().map_or(1 << 20, |head| head.segment_bytes);
    if size <= MAX_SEGMENT_BYTES {
        let own_number = head.as_ref().map_or(0, |head| head.start.0 / size);
        let number = own_number.saturating_add(u64::from(mode >> 3 & 1));
        check_opening(&page, size, own_number, number, head.as_ref());
    }
}

/// Opens a directory that contains only this page, as segment `number`.
fn check_opening(page: &[u8], size: u64, own_number: u64, number: u64, head: Option<&SegmentHead>) {
    let mut disk = MemoryDisk::new();
    let file = FileId::Segment(number);
    let parts = vec![page.to_vec().into()];
    for op in [
        DiskOp::Create(file),
        DiskOp::Zero { file, at: 0, len: size },
        DiskOp::Write { file, at: 0, parts, dsync: true },
    ] {
        disk.blocking().run(op).unwrap();
    }
    drop(verify(&mut disk, &VerifyOptions::default()));

    let other = LogId(head.map_or(1, |head| !head.log.0));
    let other = recover(&mut disk, &RecoverOptions::default().with_log(Some(other)));
    assert!(other.is_err(), "a log with another id was opened");
    assert_eq!(first_page(&mut disk, file), page, "a failed opening changed a file");

    match recover(&mut disk, &RecoverOptions::default()) {
        Ok(found) => {
            let found = found.unwrap();
            let head = head.expect("the segment head names the log");
            assert_eq!((found.log, found.shard), (head.log, head.shard));
            assert_eq!(found.start.0, number * size);
            assert!(number == own_number || found.end == found.start, "a head of another segment");

            let again = recover(&mut disk, &RecoverOptions::default());
            // Without its only block, the directory no longer names its log.
            if found.end > found.start {
                let again = again.unwrap().unwrap();
                assert_eq!((again.end, again.hash, again.torn_tail), (found.end, found.hash, None));
            }
        }
        Err(Error::Io(fault)) => panic!("I/O error on a working disk: {fault}"),
        Err(_) => assert_eq!(first_page(&mut disk, file), page, "a failed opening changed a file"),
    }
}

fn first_page(disk: &mut dyn Disk, file: FileId) -> Vec<u8> {
    disk.blocking().read(file, 0, 4096).unwrap().to_vec()
}

fn correct_checksums(mode: u8, page: &mut [u8]) {
    if mode & 1 != 0 {
        page[..8].copy_from_slice(&MAGIC);
        // Version, header length, kind, flags, algorithm, compression, reserved.
        page[8..20].copy_from_slice(&[1, 0, 96, 0, 3, 0, 0, 1, 0, 0, 0, 0]);
    }

    if mode & 2 != 0 {
        // The number of epochs determines the length of the payload.
        let epochs = u32::from_le_bytes([page[124], page[125], page[126], page[127]]) % 65;
        page[124..128].copy_from_slice(&epochs.to_le_bytes());

        let length = 96 + 64 + 48 * epochs;
        page[28..32].copy_from_slice(&length.to_le_bytes());
        page[32..36].copy_from_slice(&length.to_le_bytes());
        page[36..40].fill(0);
        let checksum = crc32fast::hash(&page[HEADER_BYTES..length as usize]);
        page[24..28].copy_from_slice(&checksum.to_le_bytes());
    }

    if mode & 4 != 0 {
        page[20..24].fill(0);
        let checksum = crc32fast::hash(&[&page[96..112], &page[..HEADER_BYTES]].concat());
        page[20..24].copy_from_slice(&checksum.to_le_bytes());
    }
}
