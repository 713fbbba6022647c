//! Compatibility tests of format version 1: fixtures must remain readable, and the encoder must
//! still write exactly the same bytes.
//!
//! `v1/*.txt` describes each log, with one line per block and record. `OUTRIGGER_WRITE_FIXTURES=1
//! cargo test --test all format_fixtures` writes missing fixtures and never changes existing ones.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use outrigger_wal::internals::format::{CleanMark, SegmentHead};
use outrigger_wal::{Block, BlockError, Epoch, LogId, Lsn, Record, RecordFlag, RunningHash};

#[path = "fixtures/encoder.rs"]
mod encoder;

type Files = BTreeMap<String, Vec<u8>>;

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v1").join(name)
}

/// Returns a fixture. If it is missing and may be written, writes the result of `make`.
fn fixture(name: &str, make: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = path(name);
    if !path.exists() && std::env::var_os("OUTRIGGER_WRITE_FIXTURES").is_some() {
        fs::write(&path, make()).unwrap();
    }
    fs::read(&path).unwrap_or_else(|cause| panic!("{}: {cause}", path.display()))
}

fn encode_small() -> Files {
    let payload = fixture("compressed.zst", || {
        let body = encoder::compressed_body();
        let mut plain = vec![0x80 | u8::try_from(body.len() & 0x7F).unwrap()];
        plain.push(u8::try_from(body.len() >> 7).unwrap());
        plain.push(RecordFlag::Record as u8);
        plain.extend(body);
        zstd::bulk::compress(&plain, 3).unwrap()
    });
    encoder::small(&payload)
}

fn small() -> Files {
    let name = |file: &str| format!("small/{file}");
    encode_small()
        .into_iter()
        .map(|(file, current)| (file.clone(), fixture(&name(&file), || current)))
        .collect()
}

/// Returns the files of a log whose segments are stored compressed.
fn packed(directory: &str, current: Files) -> Files {
    let mut files = Files::new();
    for (file, current) in current {
        let bytes = if file == "clean" {
            fixture(&format!("{directory}/clean"), || current)
        } else {
            let name = format!("{directory}/{file}.zst");
            let packed = fixture(&name, || zstd::bulk::compress(&current, 19).unwrap());
            zstd::bulk::decompress(&packed, 64 << 20).unwrap()
        };
        files.insert(file, bytes);
    }

    files
}

fn large() -> Files {
    packed("large", encoder::large())
}

/// Returns the two diverging histories of one log.
fn fork() -> [Files; 2] {
    let [one, other] = encoder::fork();
    [packed("fork", one), packed("fork_other", other)]
}

/// Returns the verified blocks of a log from its start, and the error at its end.
fn blocks(files: &Files, log: LogId) -> (Vec<Block>, BlockError) {
    let mut all = Vec::new();
    let mut at = Lsn::ZERO;
    let mut hash = RunningHash::default();
    for (number, bytes) in files.values().filter(|bytes| bytes.len() > 64).enumerate() {
        let bytes = Bytes::from(bytes.clone());
        let head = SegmentHead::peek(&bytes[..4096]).unwrap();
        assert_eq!((head.log, head.start), (log, at));
        assert_eq!((head.predecessor_end, head.predecessor_hash), (at, hash));
        assert_eq!(head.segment_bytes, bytes.len() as u64);

        let start = number as u64 * head.segment_bytes;
        while at.since(Lsn(start)) < head.segment_bytes {
            let from = usize::try_from(at.since(Lsn(start))).unwrap();
            let block = match Block::open(bytes.slice(from..), at, log) {
                Ok(block) => block,
                Err(reason) => return (all, reason),
            };
            assert_eq!(block.hash_before(), hash, "LSN {at}");

            let stored_end = from + block.stored().len();
            let padding = &bytes[stored_end..stored_end + block.padding_bytes()];
            assert!(padding.iter().all(|byte| *byte == 0), "LSN {at}");

            at = block.end();
            hash = block.hash_after();
            all.push(block);
        }
    }

    panic!("the log has no end");
}

fn records(blocks: &[Block]) -> Vec<Record> {
    let records_of = |block: &Block| block.records().unwrap().map(|record| record.unwrap());
    blocks.iter().flat_map(records_of).collect()
}

fn epoch_text(epoch: Epoch) -> String {
    format!("{}-{:032x}", epoch.number, epoch.nonce)
}

/// Appends the description of a control block.
fn describe_control_block(text: &mut String, block: &Block) {
    if let Some(head) = block.segment_head_entry() {
        let size = head.segment_bytes;
        let start = head.start.0;
        let before = head.predecessor_end.0;
        write!(text, "  log {} content {} segments {size}", head.log, head.shard).unwrap();
        writeln!(text, " start {start} behind {before} {}", head.predecessor_hash).unwrap();

        for entry in head.epochs {
            let epoch = epoch_text(entry.epoch);
            let start = entry.start.0;
            writeln!(text, "  epoch {epoch} start {start} of {}", entry.instance).unwrap();
        }
    }

    if let Some(begin) = block.epoch_begin_entry() {
        let epoch = epoch_text(begin.epoch);
        let previous = epoch_text(begin.previous);
        write!(text, "  epoch {epoch} of {} from {}", begin.instance, begin.from.0).unwrap();
        writeln!(text, " previous {previous}").unwrap();
    }

    if let Some(open) = block.open_entry() {
        writeln!(text, "  epoch {} of {}", epoch_text(open.epoch), open.instance).unwrap();
    }
}

/// Describes all blocks and records of a log.
fn describe_blocks(blocks: &[Block]) -> String {
    let mut text = String::new();
    for block in blocks {
        let header = block.header();
        let lsn = block.lsn().0;
        let end = block.end().0;
        let kind = block.kind();
        write!(text, "{lsn} to {end} epoch {} {kind}", block.epoch()).unwrap();
        write!(text, " true {} stored {}", header.true_len, header.stored_len).unwrap();
        write!(text, " durable {} commit {}", block.durable().0, block.commit().0).unwrap();
        write!(text, " micros {} crc {:08x}", header.sealed_micros, header.payload_crc).unwrap();
        writeln!(text, " hash {} to {}", block.hash_before(), block.hash_after()).unwrap();
        describe_control_block(&mut text, block);

        for record in records(std::slice::from_ref(block)) {
            let lsn = record.lsn.0;
            let end = record.end.0;
            let flag = record.flag;
            write!(text, "  {lsn} to {end} {flag:?} {} bytes", record.body.len()).unwrap();
            writeln!(text, " crc {:08x}", crc32fast::hash(&record.body)).unwrap();
        }
    }

    text
}

fn assert_matches_fixture(name: &str, blocks: &[Block]) {
    let current = describe_blocks(blocks);
    let frozen = fixture(name, || current.clone().into_bytes());
    let frozen = String::from_utf8(frozen).unwrap();
    for (number, (current, frozen)) in current.lines().zip(frozen.lines()).enumerate() {
        assert_eq!(current, frozen, "{name} line {}", number + 1);
    }
    assert_eq!(current.lines().count(), frozen.lines().count(), "{name}");
}

fn assert_ends_at_clean_mark(files: &Files, blocks: &[Block], log: LogId) {
    let mark = CleanMark::decode(&files["clean"]).unwrap();
    let last = blocks.last().unwrap();
    assert_eq!(mark, CleanMark { log, end: last.end(), hash: last.hash_after() });
}

#[test]
fn the_small_log_is_read_unchanged() {
    let files = small();
    let (blocks, end) = blocks(&files, encoder::SMALL);
    assert_eq!(end, BlockError::Stale { found: Lsn(12_288) });
    assert_ends_at_clean_mark(&files, &blocks, encoder::SMALL);
    assert_matches_fixture("small.txt", &blocks);

    let kinds: Vec<_> = blocks.iter().map(|block| block.kind().as_str()).collect();
    let expected = "segment_head epoch_begin open data data data watermark epoch_begin data pad \
                    segment_head open data data";
    assert_eq!(kinds.join(" "), expected);
    assert_eq!(blocks[5].header().compression, 1);
    assert_eq!(blocks[9].end(), Lsn(1 << 20));
    let epochs = blocks[10].segment_head_entry().unwrap().epochs;
    assert_eq!(epochs.iter().map(|entry| entry.epoch.number).collect::<Vec<_>>(), [1, 7]);

    let records = records(&blocks);
    let bodies: Vec<&[u8]> = records.iter().map(|record| &record.body[..]).collect();
    let pages: Vec<u8> = (0..10_000_u32).map(|byte| byte.to_le_bytes()[0]).collect();
    let compressed = encoder::compressed_body();
    assert_eq!(compressed.len(), 6_419);
    assert_eq!(
        bodies,
        [
            b"the first record".as_slice(),
            b"",
            &[0xDD; 200],
            b"last",
            b"one",
            b"",
            b"three",
            &compressed,
            &pages,
            b"behind a page",
            &[b'L'; 262_144],
            b"the end",
        ]
    );
    use RecordFlag::{BatchContinues, Record, Void};
    let flags: Vec<_> = records.iter().take(7).map(|record| record.flag).collect();
    assert_eq!(flags, [Record, Record, Void, Record, BatchContinues, BatchContinues, Record]);
}

#[test]
fn the_large_log_is_read_unchanged() {
    let files = large();
    let (blocks, end) = blocks(&files, encoder::LARGE);
    assert_eq!(end, BlockError::Zeros);
    assert_ends_at_clean_mark(&files, &blocks, encoder::LARGE);
    assert_matches_fixture("large.txt", &blocks);

    let records = records(&blocks);
    assert_eq!(records.len(), 2);
    assert_eq!(records[0].lsn, Lsn(8192 + 96));
    assert_eq!(records[0].body.len(), 16 << 20);
    assert!(records[0].body.iter().all(|byte| *byte == 0x5A));
    assert_eq!(&records[1].body[..], b"behind 16 MiB");
}

#[test]
fn histories_that_diverge_at_a_segment_start_are_read_unchanged() {
    // Two primaries that did not know of each other continued after a full segment, with the same
    // epoch number. The first block of each is the head of its segment, which names its own epoch.
    // The histories are therefore equal up to the divergence point, and share no block after it.
    let fork_at = Lsn(1 << 20);

    let mut histories = Vec::new();
    for (number, name) in ["fork.txt", "fork_other.txt"].into_iter().enumerate() {
        let files = &fork()[number];
        let (blocks, end) = blocks(files, encoder::FORK);
        assert_eq!(end, BlockError::Zeros);
        assert_ends_at_clean_mark(files, &blocks, encoder::FORK);
        assert_matches_fixture(name, &blocks);

        let kinds: Vec<_> = blocks.iter().map(|block| block.kind().as_str()).collect();
        assert_eq!(
            kinds.join(" "),
            "segment_head epoch_begin data pad segment_head epoch_begin data"
        );
        let (epoch, instance) = encoder::DIVERGING_EPOCHS[number];
        let head = &blocks[4];
        let begun = *head.segment_head_entry().unwrap().starting_epoch().unwrap();
        assert_eq!((begun.epoch, begun.start, begun.instance), (epoch, fork_at, instance));
        assert_eq!((head.lsn(), head.epoch()), (fork_at, epoch.number));
        let begin = blocks[5].epoch_begin_entry().unwrap();
        assert_eq!((begin.epoch, begin.from, begin.instance), (epoch, fork_at, instance));
        assert_eq!(begin.previous.number, 1);
        histories.push(blocks);
    }

    for (one, other) in histories[0].iter().zip(&histories[1]) {
        let is_before = one.lsn() < fork_at;
        assert_eq!(one.stored() == other.stored(), is_before, "LSN {}", one.lsn());
        assert_eq!(one.hash_before() == other.hash_before(), one.lsn() <= fork_at);
    }
}

#[test]
fn the_encoder_still_writes_the_fixtures() {
    let mut logs = vec![(encode_small(), small()), (encoder::large(), large())];
    logs.extend(encoder::fork().into_iter().zip(fork()));
    for (current, frozen) in logs {
        assert_eq!(current.len(), frozen.len());
        for (file, bytes) in current {
            let differs =
                bytes.iter().zip(&frozen[&file]).position(|(current, frozen)| current != frozen);
            assert_eq!(differs, None, "{file}: first different byte");
            assert_eq!(bytes.len(), frozen[&file].len(), "{file}");
        }
    }
}

#[test]
fn every_flipped_bit_of_a_fixture_block_is_detected() {
    let (blocks, _) = blocks(&small(), encoder::SMALL);
    for block in blocks.iter().filter(|block| block.stored().len() < 4096) {
        let mut bytes = block.stored().to_vec();
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = Block::open(Bytes::copy_from_slice(&bytes), block.lsn(), encoder::SMALL);
            assert!(read.is_err(), "LSN {} bit {bit}", block.lsn());
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
