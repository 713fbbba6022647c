//! The memory use of the block format. A false length allocates nothing, a compression bomb at most
//! the stated length, and sealing copies nothing.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use bytes::Bytes;
use outrigger_wal::internals::format::{
    BlockHeader, COMPRESSION_ZSTD, CompressingSealer, MAX_BLOCK_BYTES,
};
use outrigger_wal::{Block, BlockBuilder, BlockError, LogId, Lsn, RecordFlag, RunningHash, Seal};

const LOG: LogId = LogId(1);

thread_local! {
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

/// The system's allocator, which records the largest request of each thread.
struct RecordingAllocator;

// SAFETY: every request is forwarded unchanged to `System`, and recording a size allocates nothing.
unsafe impl GlobalAlloc for RecordingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LARGEST.set(LARGEST.get().max(layout.size()));
        // SAFETY: the caller fulfils the contract of `alloc`, which is the same for `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `at` came from `System` with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: RecordingAllocator = RecordingAllocator;

/// Returns the result of `run` and the largest single allocation that it made.
fn largest_allocation_of<T>(run: impl FnOnce() -> T) -> (T, usize) {
    LARGEST.set(0);
    let result = run();
    (result, LARGEST.get())
}

fn seal() -> Seal {
    Seal {
        log: LOG,
        lsn: Lsn::ZERO,
        epoch: 1,
        hash_before: RunningHash::default(),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    }
}

fn data(body: &[u8]) -> Block {
    let mut open = BlockBuilder::new();
    open.push(body, RecordFlag::Record);
    open.seal(&seal())
}

#[test]
fn false_lengths_allocate_nothing() {
    let block = data(&[7; 1000]);
    for (true_len, stored_len) in [
        (u32::MAX, u32::MAX),
        (MAX_BLOCK_BYTES, MAX_BLOCK_BYTES),
        (MAX_BLOCK_BYTES + 1, MAX_BLOCK_BYTES + 1),
        (u32::MAX, 96),
        (96, u32::MAX),
        (0, 0),
    ] {
        for compression in [0, COMPRESSION_ZSTD] {
            let lying = BlockHeader { true_len, stored_len, compression, ..*block.header() };
            let stored = Bytes::from([&lying.encode(LOG), &[0; 4000][..]].concat());
            let (opened, largest) = largest_allocation_of(|| Block::open(stored, Lsn::ZERO, LOG));
            assert!(opened.is_err());
            assert!(largest < 1024, "{true_len}, {stored_len}: one allocation of {largest} bytes");
        }
    }
}

/// Returns a compressed block whose header states 1 MiB.
fn block_claiming_one_mebibyte(payload: &[u8]) -> Bytes {
    let header = BlockHeader {
        compression: COMPRESSION_ZSTD,
        payload_crc: crc32fast::hash(payload),
        true_len: 1 << 20,
        stored_len: u32::try_from(96 + payload.len()).unwrap_or(u32::MAX),
        ..*data(b"").header()
    };
    Bytes::from([&header.encode(LOG), payload].concat())
}

#[test]
fn a_compression_bomb_allocates_at_most_the_stated_length() {
    let zeros = vec![0; 32 << 20];
    let with_length = zstd::bulk::compress(&zeros, 3).unwrap_or_default();

    // A frame that was started before its length was known.
    let without_length = zstd::stream::encode_all(&zeros[..], 3).unwrap_or_default();
    for (payload, limit) in [(with_length, 1024), (without_length, 1 << 20)] {
        let stored = block_claiming_one_mebibyte(&payload);
        let (plain, largest) =
            largest_allocation_of(|| Block::open(stored, Lsn::ZERO, LOG)?.plain());
        assert_eq!(plain, Err(BlockError::Compression));
        assert!(largest <= limit, "one allocation of {largest} bytes");
    }
}

#[test]
fn blocks_are_compressed_without_a_buffer_of_their_own() {
    let mut sealer = CompressingSealer::new(1);
    let mut seal_one = || {
        let mut open = BlockBuilder::with_capacity(300_000);
        open.push(&[7; 250_000], RecordFlag::Record);
        largest_allocation_of(|| sealer.seal(open, &seal()))
    };
    drop(seal_one());

    for _ in 0..50 {
        let (block, largest) = seal_one();
        assert_eq!(block.header().compression, COMPRESSION_ZSTD);
        assert!(largest < 1024, "one allocation of {largest} bytes");
    }
}

#[test]
fn sealing_and_reading_a_block_do_not_copy_the_payload() {
    let mut open = BlockBuilder::with_capacity(1 << 20);
    for _ in 0..100 {
        open.push(&[7; 10_000], RecordFlag::Record);
    }

    let (read, largest) = largest_allocation_of(|| {
        let block = open.seal(&seal());
        let block = Block::open(block.stored().clone(), Lsn::ZERO, LOG)?;
        Ok::<_, BlockError>(block.records()?.filter(Result::is_ok).count())
    });
    assert_eq!(read, Ok(100));
    assert!(largest < 1024, "one allocation of {largest} bytes");
}
