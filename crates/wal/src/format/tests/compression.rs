//! Tests of compressed blocks: round trip, layout in memory, and when compression is used.

use super::*;

/// Returns incompressible bytes.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    bytes
}

fn builder(body: &[u8]) -> BlockBuilder {
    let mut open = BlockBuilder::new();
    open.push(body, RecordFlag::Record);
    open
}

fn pages(block: &Block) -> usize {
    (block.stored().len() + block.padding_bytes()) / 4096
}

#[test]
fn compressed_blocks_decompress_to_the_original_at_every_level() {
    let body: Vec<u8> = (0..60_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
    let plain = builder(&body).seal(&seal_at(SEGMENT));
    let mut found = Vec::new();
    for level in [i32::MIN, 1, 3, 9, i32::MAX] {
        let block = CompressingSealer::new(level).seal(builder(&body), &seal_at(SEGMENT));
        assert_eq!(block.header().compression, COMPRESSION_ZSTD);
        assert!(block.stored().len() < plain.stored().len() / 2);
        assert_eq!(
            (block.end(), block.header().plain_len()),
            (plain.end(), plain.header().true_len)
        );

        let read = open(block.stored().clone(), SEGMENT).unwrap();
        assert_eq!(read.plain().unwrap(), plain.plain().unwrap());
        let records = |block: &Block| block.records().unwrap().collect::<Result<Vec<_>, _>>();
        assert_eq!(records(&read).unwrap(), records(&plain).unwrap());
        found.push(block.stored().clone());
    }

    // A level out of range counts as the nearest one.
    assert_eq!((&found[0], &found[3]), (&found[1], &found[4]));
}

#[test]
fn compressed_blocks_fill_whole_pages_padded_with_zeros() {
    // Buffers are reused, with old bytes in them.
    let mut sealer = CompressingSealer::new(1);
    for n in 0..200_usize {
        let body = [noise(n * 61 % 5_000), vec![7; 200_000]].concat();
        let block = sealer.seal(builder(&body), &seal_at(0));
        assert_eq!(block.header().compression, COMPRESSION_ZSTD);

        let pages = block.pages().expect("it consists of whole pages");
        assert!(pages.as_ptr().addr().is_multiple_of(4096));
        assert!(pages.len().is_multiple_of(4096));
        let (stored, zeros) = pages.split_at(block.stored().len());
        assert_eq!(stored, block.stored());
        assert!(zeros.len() == block.padding_bytes());
        assert!(zeros.iter().all(|byte| *byte == 0));
        assert_eq!(block.records().unwrap().next().unwrap().unwrap().body, body);
    }
}

#[test]
fn blocks_are_stored_plain_unless_compression_saves_a_page() {
    let mut sealer = CompressingSealer::new(1);
    let mut seen = [0, 0];
    for len in (0..30_000).step_by(509) {
        for noisy in [0, len / 3, len - len / 20, len] {
            let body = [noise(noisy), vec![0; len - noisy]].concat();
            let plain = builder(&body).seal(&seal_at(0));
            let block = sealer.seal(builder(&body), &seal_at(0));
            let is_compressed = block.header().compression == COMPRESSION_ZSTD;

            if is_compressed {
                assert!(pages(&block) < pages(&plain), "{len} bytes, {noisy} of noise");
            } else {
                assert_eq!(block.stored(), plain.stored());
            }

            assert!(!(is_compressed && plain.stored().len() <= 4096));
            assert!(is_compressed || noisy > 0 || plain.stored().len() <= 4096, "{len}");
            seen[usize::from(is_compressed)] += 1;
        }
    }

    assert!(seen.iter().all(|seen| *seen > 50), "{seen:?}");
}

#[test]
fn many_threads_compress_and_read_at_once() {
    std::thread::scope(|scope| {
        for thread in 0..12_usize {
            scope.spawn(move || {
                let mut sealer = CompressingSealer::new(i32::try_from(thread % 4).unwrap());
                for n in 0..20 {
                    let body = vec![u8::try_from(thread + n).unwrap(); 10_000 + n * 5_000];
                    let block = sealer.seal(builder(&body), &seal_at(0));
                    let read = open(block.stored().clone(), 0).unwrap();
                    assert_eq!(read.records().unwrap().next().unwrap().unwrap().body, body);
                    // A failed decompression leaves no state behind in its context.
                    let truncated = with_truncated_frame(&block);
                    assert_eq!(truncated.plain(), Err(BlockError::Compression));
                }
            });
        }
    });
}

/// Returns a block with valid checksums whose zstd frame is truncated.
fn with_truncated_frame(block: &Block) -> Block {
    let payload = &block.stored()[HEADER_BYTES..block.stored().len() - 3];
    open(stored_as(*block.header(), payload), 0).unwrap()
}

#[test]
fn a_zstd_frame_with_the_wrong_length_is_rejected() {
    let block = compressed(0, &[7; 5_000]);
    let payload = block.stored()[HEADER_BYTES..].to_vec();
    let header = *block.header();
    for true_len in [header.true_len - 1, header.true_len + 1, MAX_BLOCK_BYTES] {
        let lying = open(stored_as(BlockHeader { true_len, ..header }, &payload), 0).unwrap();
        assert_eq!(lying.plain(), Err(BlockError::Compression), "{true_len}");
    }

    // Two frames, no frame, and an incomplete frame header.
    for payload in [[&payload[..], &payload[..]].concat(), Vec::new(), vec![0x28, 0xB5, 0x2F, 0xFD]]
    {
        let odd = open(stored_as(header, &payload), 0).unwrap();
        assert_eq!(odd.plain(), Err(BlockError::Compression));
    }
}
