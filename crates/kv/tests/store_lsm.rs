//! The store on disk, beyond the conformance suite: crashes at awkward moments, compaction,
//! concurrent readers, large values, corrupt files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use outrigger_kv::internals::{
    ClientId, LsmOptions, LsmStore, MemoryStore, Op, Rows, SessionLimits, Write,
};
use outrigger_replica::{StateStore, StoreError};
use outrigger_testkit::eventually;
use outrigger_wal::{Lsn, Record};

use crate::store_support::{copy_dir, put, record, state_of};

fn open(path: &Path) -> LsmStore {
    LsmStore::open(path, LsmOptions::default()).unwrap()
}

/// Flushes every few dozen records, so it compacts all the time.
fn small_options() -> LsmOptions {
    LsmOptions::default()
        .with_memtable_bytes(4000)
        .with_cache_bytes(64 * 1024)
        .with_sessions(SessionLimits::default().with_writes_per_client(4).with_clients(3))
}

/// Puts, deletes and settlements of a few clients with a few keys.
fn mixed_log(seed: u64, records: u64) -> Vec<Record> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..records)
        .map(|number| {
            let key = Bytes::from(format!("key-{}", random.u64(..40)));
            let op = match random.u64(..8) {
                0 => Op::Settle,
                1 | 2 => Op::Delete { key },
                _ => Op::Put { key, value: Bytes::from(b"value-".repeat(random.usize(..20))) },
            };

            // Clients come and go, and one whose session has ended may write once more.
            let client = ClientId(u128::from(1 + number / 40 + random.u64(..4)));
            record(number, Write { client, sequence: 1 + random.u64(..200), op }.encode().unwrap())
        })
        .collect()
}

#[test]
fn both_stores_are_equal_whatever_is_flushed_compacted_and_reopened() {
    for seed in 1..=4 {
        let log = mixed_log(seed, 1500);
        let dir = tempfile::tempdir().unwrap();
        let memory = MemoryStore::new(small_options().sessions);

        let mut store = LsmStore::open(dir.path(), small_options()).unwrap();
        for (number, run) in log.chunks(150).enumerate() {
            let (_, before) = state_of(&memory);
            let held = store.fingerprint().unwrap().unwrap();
            memory.apply(run).unwrap();
            store.apply(run).unwrap();
            assert_eq!(held.run().unwrap(), before, "a fingerprint from before the run");

            if number % 4 == 3 {
                drop(store);
                store = LsmStore::open(dir.path(), small_options()).unwrap();
                assert!(store.applied() >= log[0].end, "it has flushed on its own");
                store.apply(&log[..(number + 1) * 150]).unwrap();
            }

            let expected = state_of(&memory);
            let found = state_of(&store);
            assert_eq!(found, expected, "seed {seed}, run {number}");
            assert_eq!(store.count().unwrap(), memory.count().unwrap());

            for key in 0..40 {
                let key = format!("key-{key}");
                assert_eq!(store.get(key.as_bytes()), memory.get(key.as_bytes()));
            }
        }
    }
}

#[test]
fn the_directory_holds_exactly_the_checkpoint_at_any_time() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("live"));
    let mut expected = state_of(&store);
    for number in 0..3_u64 {
        let body = |value: &'static str| put(format!("key-{number}"), value);
        store.apply(&[record(2 * number, body("kept"))]).unwrap();
        if number > 0 {
            assert_eq!(store.checkpoint().unwrap(), store.applied());
            expected = state_of(&store);
        }

        store.apply(&[record(2 * number + 1, body("lost"))]).unwrap();
        let replica = dir.path().join(format!("copy-{number}"));
        copy_dir(&dir.path().join("live"), &replica);

        let replica = open(&replica);
        assert_eq!(replica.applied(), store.checkpointed());
        assert_eq!(state_of(&replica), expected);
    }
}

#[test]
fn point_reads_during_flushes_and_compactions_never_go_back() {
    read_while_counting_to(1000);
}

#[test]
#[ignore = "slow"]
fn point_reads_during_flushes_and_compactions_never_go_back_in_a_long_run() {
    read_while_counting_to(6000);
}

fn read_while_counting_to(count: u64) {
    let dir = tempfile::tempdir().unwrap();
    let store = LsmStore::open(dir.path(), small_options()).unwrap();
    store.apply(&[record(0, put("counter", 0_u64.to_be_bytes().to_vec()))]).unwrap();

    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut last = 0;
                while !done.load(Ordering::Acquire) {
                    // Record n starts at 4096 + 1024 n, and is visible from its end on.
                    let applied = (store.applied().0 - 4096) / 1024;
                    let value = store.get(b"counter").unwrap().expect("the row always exists");
                    let value = u64::from_be_bytes(value.as_ref().try_into().unwrap());
                    assert!(value >= applied, "{value} after {last}, {applied}");
                    assert!(value >= last, "{value} after {last}, {applied}");
                    last = value;
                }
            });
        }

        for number in 1..=count {
            store.apply(&[record(number, put("counter", number.to_be_bytes().to_vec()))]).unwrap();
        }
        done.store(true, Ordering::Release);
    });
    assert!(store.checkpointed() > Lsn(4096), "it has flushed meanwhile");
}

#[test]
fn the_largest_rows_survive_flushes_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let value = |number: u64| Bytes::from(vec![number.to_le_bytes()[0]; 15 * 1024 * 1024]);
    for number in 0..6 {
        store.apply(&[record(number, put(format!("key-{}", number % 2), value(number)))]).unwrap();
        store.checkpoint().unwrap();
    }

    drop(store);
    let store = open(dir.path());
    assert_eq!(store.get(b"key-0").unwrap(), Some(value(4)));
    assert_eq!(store.get(b"key-1").unwrap(), Some(value(5)));
    assert_eq!(store.scan(b"", 10).unwrap().len(), 1, "a scan stops at its byte limit");
}

#[test]
fn deleted_and_overwritten_rows_give_their_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let store = LsmStore::open(dir.path(), small_options().with_memtable_bytes(100_000)).unwrap();
    for round in 0..40_u64 {
        let run: Vec<_> = (0..100)
            .map(|number| {
                record(round * 100 + number, put(format!("key-{number}"), vec![b'v'; 1000]))
            })
            .collect();
        store.apply(&run).unwrap();
    }

    store.checkpoint().unwrap();
    drop(store);
    let tables = std::fs::read_dir(dir.path().join("tables")).unwrap();
    let bytes: u64 = tables.map(|entry| entry.unwrap().metadata().unwrap().len()).sum();

    // 4 MB were written, of which 100 kB are live. Level 0 may have a dozen flushes that are not
    // merged yet.
    assert!(bytes < 1_900_000, "{bytes} bytes on disk");
}

#[test]
fn corrupt_files_never_yield_wrong_rows() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    let store = open(&sound);
    for number in 0..300 {
        store
            .apply(&[record(number, put(format!("key-{number}"), format!("value-{number}")))])
            .unwrap();
    }

    store.checkpoint().unwrap();
    let rows = store.scan(b"", 1000).unwrap();
    let applied = store.applied();
    let mut verified = 0;
    store
        .verify(&mut |bytes| {
            verified += bytes;
            true
        })
        .unwrap();

    let tables = files_below(&sound.join("tables"));
    assert_eq!(verified, tables.iter().map(|(_, len)| *len as u64).sum::<u64>());
    drop(store);

    let mut seen = BTreeMap::from([("refused", 0), ("unreadable", 0), ("harmless", 0)]);
    for (file, len) in files_below(&sound) {
        for at in (0..len).step_by(if len > 1000 { 211 } else { 1 }) {
            let replica = dir.path().join("copy");
            copy_dir(&sound, &replica);
            let corrupt = replica.join(&file);
            let mut bytes = std::fs::read(&corrupt).unwrap();
            bytes[at] ^= 0x10;
            std::fs::write(&corrupt, bytes).unwrap();

            let what = match LsmStore::open(&replica, LsmOptions::default()) {
                Err(_) => "refused",
                Ok(store) => {
                    assert_eq!(store.applied(), applied, "{} at {at}", file.display());
                    let is_table = file.starts_with("tables");
                    assert_eq!(
                        store.verify(&mut |_| true).is_err(),
                        is_table,
                        "{}",
                        file.display()
                    );

                    match store.scan(b"", 1000) {
                        Err(_) => "unreadable",
                        Ok(found) => {
                            assert!(found == rows, "other rows: {} at {at}", file.display());
                            "harmless"
                        }
                    }
                }
            };
            *seen.entry(what).or_default() += 1;
            std::fs::remove_dir_all(&replica).unwrap();
        }
    }

    assert!(seen["refused"] > 50, "{seen:?}");
    assert!(seen["unreadable"] > 0, "{seen:?}");
}

/// Returns the files below a directory, with relative paths and lengths.
fn files_below(dir: &Path) -> Vec<(std::path::PathBuf, usize)> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(next).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_dir() {
                dirs.push(entry.path());
            } else {
                let len = std::fs::read(entry.path()).unwrap().len();
                files.push((entry.path().strip_prefix(dir).unwrap().to_owned(), len));
            }
        }
    }

    files.sort();
    files
}

#[test]
fn a_store_without_its_manifest_is_not_opened_as_new() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[record(0, put("a", "1"))]).unwrap();
    store.checkpoint().unwrap();
    drop(store);
    std::fs::remove_file(dir.path().join("current")).unwrap();
    assert!(matches!(
        LsmStore::open(dir.path(), LsmOptions::default()),
        Err(StoreError::Corrupt { .. })
    ));
}

/// One flipped bit used to make the process allocate 86 GB. It was killed at each start, and nobody
/// learned that the replica had to be rebuilt.
#[test]
fn an_implausible_part_count_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&mixed_log(1, 100)).unwrap();
    store.checkpoint().unwrap();
    drop(store);

    let table = std::fs::read_dir(dir.path().join("tables")).unwrap().next().unwrap().unwrap();
    let mut bytes = std::fs::read(table.path()).unwrap();
    let parts = bytes.windows(4).rposition(|found| found == b"TOC!").unwrap();
    bytes[parts + 7] ^= 0x80;
    std::fs::write(table.path(), bytes).unwrap();

    let opened = LsmStore::open(dir.path(), LsmOptions::default());
    let Err(StoreError::Corrupt { place, .. }) = opened else { panic!("{opened:?}") };
    assert_eq!(place, table.path().display().to_string());
}

#[test]
fn adjacent_lsns_are_read_correctly() {
    read_adjacent_lsns(30);
}

#[test]
#[ignore = "slow"]
fn adjacent_lsns_are_read_correctly_after_many_compactions() {
    read_adjacent_lsns(200);
}

fn read_adjacent_lsns(records: u64) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for number in 0..records {
        let body = put("key", number.to_be_bytes().to_vec());
        let dense = Record { lsn: Lsn(number), end: Lsn(number + 1), ..record(number, body) };
        store.apply(&[dense]).unwrap();
        assert_eq!(store.checkpoint(), Ok(Lsn(number + 1)));
        let value = store.get(b"key").unwrap().unwrap();
        assert_eq!(value.as_ref(), number.to_be_bytes());
        assert_eq!(store.count(), Ok(1));
    }
}

#[test]
fn a_failed_flush_is_permanent_and_reads_continue() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = open(&path);
    store.apply(&[record(0, put("a", "1"))]).unwrap();
    std::fs::remove_dir_all(path.join("tables")).unwrap();

    let failed = store.checkpoint().unwrap_err();
    assert!(matches!(failed, StoreError::Io { operation: "flushing", .. }), "{failed}");
    assert_eq!(store.checkpointed(), Lsn::ZERO);

    std::fs::create_dir(path.join("tables")).unwrap();
    assert_eq!(store.checkpoint(), Err(failed.clone()), "nothing is retried");
    assert_eq!(store.apply(&[record(1, put("a", "2"))]), Err(failed));
    assert_eq!(store.get(b"a").unwrap().unwrap().as_ref(), b"1");
}

/// A moment without disk space used to stop the instance. Often the space was taken by the log of a
/// replica on the same disk.
#[test]
fn a_store_continues_once_its_full_disk_has_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[record(0, put("a", "1"))]).unwrap();
    // Writing the next manifests finds no space.
    let lists: Vec<_> = (1..20).map(|number| dir.path().join(format!("v{number}"))).collect();
    for list in lists.iter().filter(|list| !list.exists()) {
        std::os::unix::fs::symlink("/dev/full", list).unwrap();
    }
    let refused = store.checkpoint().unwrap_err();
    assert!(matches!(refused, StoreError::DiskFull { .. }), "{refused}");
    assert_eq!(store.checkpointed(), Lsn::ZERO);
    let refused = store.apply(&[record(1, put("b", "2"))]).unwrap_err();
    assert!(matches!(refused, StoreError::DiskFull { .. }), "{refused}");
    assert_eq!(store.get(b"a").unwrap().unwrap().as_ref(), b"1");

    for list in lists.iter().filter(|list| list.is_symlink()) {
        std::fs::remove_file(list).unwrap();
    }
    eventually("the store notices the free space", || match store.checkpoint() {
        Ok(_) => true,
        Err(StoreError::DiskFull { .. }) => false,
        Err(error) => panic!("{error}"),
    });
    store.apply(&[record(1, put("b", "2"))]).unwrap();
    store.checkpoint().unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.get(b"a").unwrap().unwrap().as_ref(), b"1");
    assert_eq!(store.get(b"b").unwrap().unwrap().as_ref(), b"2");
}

/// The tree deletes tables that its manifest does not name, and hides rows by a number in it, so a
/// corrupt manifest must not get a new checksum on its way to another replica.
#[test]
fn a_corrupt_manifest_is_detected_and_not_offered_for_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[record(0, put("key", "value"))]).unwrap();
    store.checkpoint().unwrap();

    let mut names = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
    let manifest =
        names.find(|entry| entry.file_name().to_str().unwrap().starts_with('v')).unwrap();
    let mut bytes = std::fs::read(manifest.path()).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x08;
    std::fs::write(manifest.path(), bytes).unwrap();

    for found in [store.verify(&mut |_| true), store.snapshot().map(drop)] {
        assert!(matches!(found, Err(StoreError::Corrupt { .. })), "{found:?}");
    }
}
