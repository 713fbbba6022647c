//! Tests of `EngineStore`, driven directly instead of by a replica.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::internals::StoreHooks;
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Epoch, Lsn, Record, RecordFlag};

use super::EngineStore;
use super::test_ledger::{Leak, Ledger, hashes};
use crate::parts::{PART_BYTES, split};

const EPOCH: Epoch = Epoch { number: 1, nonce: 1 };

#[derive(Default)]
struct TestLog(Vec<Record>);

impl TestLog {
    fn push(&mut self, batch: &[&[u8]]) {
        for (number, body) in (1..).zip(batch) {
            let is_last = number == batch.len();
            let flag = if is_last { RecordFlag::Record } else { RecordFlag::BatchContinues };
            let lsn = self.0.last().map_or(Lsn(1), |last| last.end);
            let end = lsn.saturating_add(body.len() as u64 + 2);
            self.0.push(Record { lsn, end, flag, body: Bytes::copy_from_slice(body) });
        }
    }

    fn push_parts(&mut self, record: &[u8], count: usize) {
        for part in split(record).take(count) {
            self.push(&part);
        }
    }
}

fn open(dir: &Path) -> Arc<EngineStore<Ledger>> {
    let dir = dir.to_owned();
    Arc::new(EngineStore::open(move || Ok(Ledger::open(&dir, Leak::Nowhere))).unwrap())
}

fn entries(store: &Arc<EngineStore<Ledger>>) -> Option<Vec<u64>> {
    Some(store.for_reader(|| None)?.entries())
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..251).cycle().take(bytes).collect()
}

#[test]
fn a_large_record_is_replayed_whole_or_not_at_all_wherever_a_crash_falls() {
    let first = pattern(3 * PART_BYTES);
    let second = pattern(PART_BYTES + 1);
    let mut log = TestLog::default();
    log.push_parts(&first, 3);
    log.push_parts(&first, 2);
    log.push(&[&[1]]);
    log.push_parts(&first, 1);
    log.push_parts(&second, 2);
    let expected = hashes([&first, &vec![1], &second]);

    for crash in (0..log.0.len()).filter(|at| log.0[*at].flag == RecordFlag::Record) {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.apply(&log.0[..=crash]).unwrap();
        assert!(expected.starts_with(&entries(&store).unwrap()));
        store.checkpoint().unwrap();

        let store = open(dir.path());
        store.apply(&log.0).unwrap();
        assert_eq!(entries(&store).unwrap(), expected, "after record {crash}");
    }
}

#[test]
fn a_record_that_a_failover_has_torn_does_not_hold_checkpoints_back() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut log = TestLog::default();
    log.push_parts(&pattern(2 * PART_BYTES), 1);
    store.apply(&log.0).unwrap();

    store.on_epoch_applied(Lsn::ZERO);
    assert_eq!(store.checkpoint(), Ok(log.0[0].lsn));
    store.on_epoch_applied(log.0[1].end);
    assert_eq!(store.checkpoint(), Ok(log.0[1].end));
}

#[test]
fn a_replay_that_begins_inside_a_record_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = TestLog::default();
    log.push_parts(&pattern(2 * PART_BYTES), 2);
    assert!(matches!(open(dir.path()).apply(&log.0[2..]), Err(StoreError::Command { .. })));
}

#[test]
fn nobody_reads_from_the_end_of_an_epoch_until_the_reopened_store_has_caught_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut log = TestLog::default();
    log.push(&[b"a"]);
    log.push(&[b"b"]);

    let transaction = store.for_primary(EPOCH, || Some(EPOCH)).unwrap();
    store.apply(&log.0).unwrap();
    assert!(transaction.entries().is_empty(), "the store was given its own records");
    assert_eq!(transaction.applied(), log.0[1].end);
    assert_eq!(entries(&store), None);

    let mut snapshot = store.snapshot().unwrap();
    assert!(!store.try_close());
    drop(transaction);
    assert!(!store.try_close());
    snapshot.next_chunk(1).expect_err("an upload would go on to its end");
    drop(snapshot);
    assert!(store.try_close());
    store.reopen().unwrap();
    assert!(store.for_primary(EPOCH, || None).is_none());

    store.apply(&log.0[..1]).unwrap();
    assert_eq!(entries(&store), None);
    assert!(store.fingerprint().unwrap().is_none());
    store.apply(&log.0[1..]).unwrap();
    assert_eq!(entries(&store), Some(hashes(["a", "b"])));
}

#[test]
fn a_store_that_reopens_after_the_commit_lsn_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.advance(Lsn(10));
    store.for_primary(EPOCH, || Some(EPOCH)).unwrap().advance(Lsn(11));
    store.checkpoint().unwrap();
    assert!(store.try_close());
    assert!(matches!(store.reopen(), Err(StoreError::Corrupt { .. })));
}
