//! `wal salvage`: the report on a corrupt log, and the exported records.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrigger_wal::{Lsn, Wal, WalOptions};
use serde_json::Value;

use crate::support::run;

const BODIES: [&[u8]; 4] = [b"one", b"two", b"\xFF\x00", b"four"];

/// Creates a closed log with one record per block. Returns where the records begin.
fn log(dir: &Path) -> Vec<Lsn> {
    let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    let wal = Wal::open(dir, &options).unwrap();
    let append = |body: &&[u8]| {
        let range = wal.append(body).unwrap();
        wal.wait_durable(range.end).blocking().unwrap();
        range.start
    };

    let starts = BODIES.iter().map(append).collect();
    wal.close().unwrap();
    starts
}

/// Reads the exported file: its runs, each with the bytes of its records.
fn read_back(file: &Path) -> Vec<(String, Vec<Vec<u8>>)> {
    let mut runs: Vec<(String, Vec<Vec<u8>>)> = Vec::new();
    for line in std::fs::read_to_string(file).unwrap().lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        if line["run"].is_u64() {
            runs.push((line["history"].as_str().unwrap().to_owned(), Vec::new()));
        } else {
            let body = BASE64_STANDARD.decode(line["data"].as_str().unwrap()).unwrap();
            assert_eq!(line["crc32"], crc32fast::hash(&body));
            runs.last_mut().unwrap().1.push(body);
        }
    }

    runs
}

#[test]
fn salvage_shows_gaps_and_exports_readable_records() {
    let home = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let wal = home.path().join("wal");
    let starts = log(&wal);
    let dir = home.path().to_str().unwrap();
    let whole = run(&["wal", "salvage", dir, "--json"]).json();
    assert_eq!((&whole[0]["whole"], &whole[0]["records"]), (&true.into(), &4.into()));
    assert!(run(&["wal", "salvage", dir]).ok().contains("nothing is missing: 4 records"));

    let segment = wal.join("0000000000000000.seg");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[usize::try_from(starts[1].0).unwrap() + 2] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let out = elsewhere.path().join("records");
    let salvaged = run(&["wal", "salvage", dir, "--json", "--out", out.to_str().unwrap()]);
    assert_eq!(salvaged.code, Some(1), "{}", salvaged.err);
    let report: Value = serde_json::from_str(&salvaged.out).unwrap();
    assert_eq!(report["whole"], false);
    let gap = &report["parts"][1];
    assert_eq!((&gap["kind"], &gap["from"]), (&"gap".into(), &(starts[1].0 / 4096 * 4096).into()));
    let kept = [vec![BODIES[0].to_vec()], vec![BODIES[2].to_vec(), BODIES[3].to_vec()]];
    let [before, after] = kept;
    assert_eq!(read_back(&out), [("proven".to_owned(), before), ("proven".to_owned(), after)]);
    let text = run(&["wal", "salvage", dir]);
    assert_eq!(text.code, Some(1));
    assert!(text.out.contains("INCOMPLETE") && text.out.contains("A GAP"), "{}", text.out);
    assert_eq!(std::fs::read(&segment).unwrap(), bytes, "the log was changed");
}

#[test]
fn salvage_overwrites_nothing_and_writes_outside_the_log() {
    let home = tempfile::tempdir().unwrap();
    log(&home.path().join("wal"));
    let dir = home.path().to_str().unwrap();
    let inside = home.path().join("wal/records");
    let error = run(&["wal", "salvage", dir, "--out", inside.to_str().unwrap()]).error(2);
    assert!(error.contains("nothing is written") && !inside.exists(), "{error}");

    let existing = tempfile::NamedTempFile::new().unwrap();
    run(&["wal", "salvage", dir, "--out", existing.path().to_str().unwrap()]).error(2);
    assert_eq!(existing.as_file().metadata().unwrap().len(), 0);

    let nowhere = tempfile::tempdir().unwrap();
    let error = run(&["wal", "salvage", nowhere.path().to_str().unwrap()]).error(2);
    assert!(error.contains("holds no log"), "{error}");
}
