//! `wal dump` and `wal verify`: the output from which others can check a log without our code.

use std::path::Path;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrigger_wal::{Compress, LsnRange, Wal, WalOptions};
use serde_json::Value;

use crate::support::{BINARY, run};

/// Creates a closed log with one record per block. Returns where the records are.
fn log(dir: &Path, records: &[&[u8]]) -> Vec<LsnRange> {
    let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    let wal = Wal::open(dir, &options).unwrap();
    let ranges = records
        .iter()
        .map(|record| {
            let range = wal.append(record).unwrap();
            wal.wait_durable(range.end).blocking().unwrap();
            range
        })
        .collect();
    wal.close().unwrap();
    ranges
}

fn records(blocks: &[Value]) -> Vec<Value> {
    blocks.iter().flat_map(|block| block["records"].as_array().unwrap().clone()).collect()
}

#[test]
fn a_dump_has_every_record_with_its_lsn_and_bytes() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("wal");
    let bodies: [&[u8]; 4] = [b"one", b"", b"\xFF\x00", &[7; 5000]];
    let ranges = log(&dir, &bodies);

    // A data directory and the log's own directory give the same result.
    for given in [home.path(), &dir] {
        let given = given.to_str().unwrap();
        let blocks = run(&["wal", "dump", given, "--json", "--data"]).json();
        let found = records(&blocks);
        assert_eq!(found.len(), bodies.len());

        for ((record, place), body) in found.iter().zip(&ranges).zip(bodies) {
            assert_eq!(record["lsn"], place.start.0);
            assert_eq!(record["end"], place.end.0);
            assert_eq!(record["len"], body.len());
            assert_eq!(record["crc32"], crc32fast::hash(body));
            assert_eq!(record["data"], BASE64_STANDARD.encode(body));
        }

        let mut end = 0;
        for block in &blocks {
            assert_eq!(block["lsn"], end, "blocks lie one after the other");
            end = block["end"].as_u64().unwrap();
            assert!(block["epoch"].is_u64());
            assert!(block["stored_len"].as_u64().unwrap() >= 96);
            assert_eq!(block["plain_len"], block["stored_len"], "nothing is compressed");
        }
        assert_eq!(blocks[0]["kind"], "segment_head");
    }
}

#[test]
fn compressed_blocks_are_dumped_and_checked_without_a_setting() {
    let home = tempfile::tempdir().unwrap();
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    options.log.compress = Compress::On;

    let wal = Wal::open(home.path(), &options).unwrap();
    let body = [7; 100_000];
    let range = wal.append_durable(body).unwrap();
    wal.close().unwrap();

    let dir = home.path().to_str().unwrap();
    let blocks = run(&["wal", "dump", dir, "--json"]).json();
    let record = &records(&blocks)[0];
    assert_eq!(
        (&record["lsn"], &record["crc32"]),
        (&range.start.0.into(), &crc32fast::hash(&body).into())
    );

    let shrank = |block: &&Value| block["stored_len"].as_u64() < block["plain_len"].as_u64();
    let shrunk: Vec<_> = blocks.iter().filter(shrank).collect();
    assert_eq!(shrunk.len(), 1, "{shrunk:?}");

    let report = &run(&["wal", "verify", dir, "--json"]).json()[0];
    assert_eq!(report["sound"], true);
    let saved = report["plain_bytes"].as_u64().unwrap() - report["stored_bytes"].as_u64().unwrap();
    assert!((99_000..100_000).contains(&saved), "{saved}");
}

#[test]
fn a_dump_honors_from_and_limit() {
    let home = tempfile::tempdir().unwrap();
    let ranges = log(home.path(), &[b"one", b"two", b"three"]);
    let dir = home.path().to_str().unwrap();
    let second = ranges[1].start;

    for from in [second.0.to_string(), second.to_string()] {
        let blocks = run(&["wal", "dump", dir, "--json", "--from", &from, "--limit", "1"]).json();
        assert_eq!(blocks.len(), 1);
        assert_eq!(records(&blocks)[0]["lsn"], second.0);
        assert!(records(&blocks)[0].get("data").is_none(), "bytes only when asked for");
    }

    let text = run(&["wal", "dump", dir]);
    assert!(text.err.contains("the log ends at"));
    assert!(text.ok().contains("segment_head"));
}

#[test]
fn a_recycled_lsn_is_an_error_that_names_the_log_start() {
    let home = tempfile::tempdir().unwrap();
    let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    let wal = Wal::open(home.path(), &options).unwrap();
    for _ in 0..12 {
        let range = wal.append([1; 200_000]).unwrap();
        wal.wait_durable(range.end).blocking().unwrap();
    }

    let start = wal.recycle_below(wal.durable()).unwrap();
    wal.close().unwrap();
    assert!(start.0 >= 1 << 20);

    let dir = home.path().to_str().unwrap();
    let error = run(&["wal", "dump", dir, "--from", "4096"]).error(2);
    assert!(error.contains("recycled") && error.contains(&start.0.to_string()), "{error}");

    let first = run(&["wal", "dump", dir, "--json", "--limit", "1"]).json();
    assert_eq!(first[0]["lsn"], start.0, "without --from it begins where the log does");
}

#[test]
fn verify_detects_a_flipped_bit() {
    let home = tempfile::tempdir().unwrap();
    let ranges = log(home.path(), &[b"one", b"two"]);
    let dir = home.path().to_str().unwrap();
    let sound = run(&["wal", "verify", dir, "--json"]).json();
    assert_eq!(sound[0]["sound"], true);
    assert_eq!(sound[0]["clean"], true);
    assert_eq!(sound[0]["records"], 2);
    assert!(run(&["wal", "verify", dir]).ok().contains(": sound: 2 records"));

    let segment = home.path().join("0000000000000000.seg");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[usize::try_from(ranges[1].start.0).unwrap() + 2] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let broken = run(&["wal", "verify", dir, "--json"]);
    assert_eq!(broken.code, Some(1));
    let broken: Value = serde_json::from_str(&broken.out).unwrap();
    assert_eq!(broken["sound"], false);
    let finding = &broken["findings"][0];
    assert_eq!(finding["segment"], "0000000000000000.seg");
    assert_eq!(finding["lsn"], ranges[1].start.0 / 4096 * 4096);
    assert!(!finding["cause"].as_str().unwrap().is_empty());
    let text = run(&["wal", "verify", dir]);
    assert_eq!(text.code, Some(1));
    assert!(text.out.contains("NOT SOUND"));
    assert!(text.out.contains("0000000000000000.seg"));

    // The good blocks before it are printed, then the error follows.
    let dump = run(&["wal", "dump", dir, "--json"]);
    assert_eq!(dump.code, Some(1));
    assert!(!dump.out.is_empty() && dump.err.contains("at LSN 0/"), "{}", dump.err);
}

#[test]
fn a_missing_log_is_an_error_with_advice() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_str().unwrap();
    let missing = home.path().join("none");
    for verb in ["dump", "verify"] {
        let error = run(&["wal", verb, missing.to_str().unwrap()]).error(2);
        assert!(error.contains("none: cannot be read"));
        assert!(error.contains("check the path"));
    }

    let error = run(&["wal", "verify", dir]).error(2);
    assert!(error.contains("holds no log") && error.contains("give a data directory"), "{error}");
    let file = home.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let error = run(&["wal", "dump", file.to_str().unwrap()]).error(2);
    assert!(error.contains("is not a directory"), "{error}");
}

#[test]
fn a_closed_pipe_ends_a_dump_without_an_error() {
    let home = tempfile::tempdir().unwrap();
    let body = vec![1; 100_000];
    log(home.path(), &[body.as_slice(); 8]);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut dump = Command::new(BINARY);
    dump.args(["wal", "dump", "--json", "--data"]).arg(home.path()).stdout(writer);
    let result = outrigger_testkit::run(&mut dump);
    assert_eq!(result.code, Some(0));
    assert_eq!(result.err, "");
}
