//! `store dump` on a log whose end is in doubt, and on one that is corrupt.

use std::fs;

use outrigger_kv::internals::{ClientId, Op, Write};
use outrigger_wal::{Wal, WalOptions};

use crate::support::run;

#[test]
fn a_dump_names_the_log_that_is_not_known_to_be_committed_and_reports_corruption() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_str().unwrap();
    let log = home.path().join("wal");
    fs::create_dir(home.path().join("store")).unwrap();

    let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    let wal = Wal::open(&log, &options).unwrap();
    let [_, second, third] = ["a", "b", "c"].map(|key| {
        let op = Op::Put { key: key.into(), value: "1".into() };
        let write = Write { client: ClientId::NONE, sequence: 0, op };
        let range = wal.append(write.encode().unwrap()).unwrap();
        wal.wait_durable(range.end).blocking().unwrap();
        usize::try_from(range.start.0).unwrap()
    });
    wal.close().unwrap();

    // This is what a crash right after the last write leaves.
    let segment = log.join("0000000000000000.seg");
    let mut bytes = fs::read(&segment).unwrap();
    bytes[third.next_multiple_of(4096)..].fill(0);
    fs::write(&segment, &bytes).unwrap();
    fs::remove_file(log.join("clean")).unwrap();

    let all = run(&["store", "dump", dir]);
    assert!(all.err.contains("is not known to be committed"), "{}", all.err);
    assert_eq!(all.ok(), "a\t1\nb\t1\nc\t1\n");
    // A log without a replica records no commits.
    assert_eq!(run(&["store", "dump", dir, "--committed"]).ok(), "");

    bytes[second + 2] ^= 1;
    fs::write(&segment, &bytes).unwrap();
    let damaged = run(&["store", "dump", dir]);
    assert_eq!((damaged.code, &*damaged.out), (Some(1), "a\t1\n"), "{}", damaged.err);
}
