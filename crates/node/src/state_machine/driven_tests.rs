//! Tests of commands that are logged in parts, for every kind of state machine.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::StateStore;
use outrigger_wal::{Lsn, Record, RecordFlag};

use super::entry::{self, Head, Stamp};
use super::external::tests::Tables;
use super::{
    DrivenStore, External, MachineStore, OnDisk, OnDiskStore, ReplicatedState, ReplyId,
    on_disk_tests, tests,
};

/// A log whose parts are tiny, which a reader does not mind.
#[derive(Default)]
struct TestLog(Vec<Record>);

impl TestLog {
    fn push(&mut self, flag: RecordFlag, body: &[u8]) {
        let lsn = self.end();
        let body = Bytes::copy_from_slice(body);
        self.0.push(Record { lsn, end: lsn.saturating_add(10), flag, body });
    }

    /// Logs the first `count` of a record's three parts.
    fn push_parts(&mut self, record: &[u8], count: u8) {
        for (kind, payload) in (1..=count).zip([&record[..2], &record[2..4], &record[4..]]) {
            self.push(RecordFlag::BatchContinues, &[kind]);
            self.push(RecordFlag::Record, payload);
        }
    }

    fn end(&self) -> Lsn {
        self.0.last().map_or(Lsn(10), |last| last.end)
    }
}

fn record_of<S: ReplicatedState>(command: &S::Command) -> Vec<u8> {
    let head = Head { reply: ReplyId::default(), name: None, stamp: Stamp::default() };
    entry::encode(S::CODEC.encoding, &head, &S::CODEC.command.encode(command).unwrap()).unwrap()
}

fn drive<S: ReplicatedState>(store: S::Store) -> (Arc<S::Store>, Arc<dyn DrivenStore>) {
    let store = Arc::new(store);
    (Arc::clone(&store), S::driven(store, Arc::default()))
}

fn check_crashes<S: ReplicatedState>(
    open: fn(&Path) -> S::Store,
    add: fn(u64) -> S::Command,
    balance: fn(&Arc<S::Store>) -> u64,
) {
    let mut log = TestLog::default();
    log.push_parts(&record_of::<S>(&add(1)), 3);
    log.push_parts(&record_of::<S>(&add(2)), 2);
    log.push(RecordFlag::Record, &record_of::<S>(&add(4)));
    log.push_parts(&record_of::<S>(&add(8)), 1);
    log.push_parts(&record_of::<S>(&add(16)), 3);

    let batches = log.0.split_inclusive(|record| record.flag == RecordFlag::Record);
    let balances = [0, 0, 1, 1, 1, 5, 5, 5, 5, 21];
    for (crash, expected) in (1..).zip(balances) {
        let dir = tempfile::tempdir().unwrap();
        let original = dir.path().join("original");
        let copy = dir.path().join("copy");

        let (store, driven) = drive::<S>(open(&original));
        for batch in batches.clone().take(crash) {
            let end = batch.last().unwrap().end;
            driven.apply(batch).unwrap();
            driven.advance(end);
            assert_eq!(driven.applied(), end);
        }
        assert_eq!(balance(&store), expected, "after {crash} batches");

        driven.checkpoint().unwrap();
        driven.snapshot().unwrap().write_to(&copy).unwrap();
        drop((store, driven));

        for dir in [original, copy] {
            let (store, driven) = drive::<S>(open(&dir));
            driven.apply(&log.0).unwrap();
            assert_eq!(balance(&store), 21, "after {crash} batches");
        }
    }
}

#[test]
fn a_command_in_parts_is_applied_once_or_not_at_all_wherever_a_snapshot_or_a_crash_falls() {
    check_crashes::<tests::Accounts>(
        |dir| MachineStore::open(dir).unwrap(),
        |amount| tests::Command::Add(1, amount),
        |store| store.read(|accounts| accounts.0.get(&1).copied().unwrap_or(0)).unwrap(),
    );
    check_crashes::<OnDisk<on_disk_tests::Accounts>>(
        |dir| OnDiskStore::open(dir, &().into()).unwrap(),
        |amount| on_disk_tests::Command::Add(1, amount),
        |store| store.machine().balance(1),
    );
    check_crashes::<External<Tables>>(
        |dir| {
            let store = External::open_store(dir, &Arc::new(Tables::new())).unwrap();
            store.attach(dir.parent().unwrap(), Lsn::ZERO).unwrap();
            store
        },
        |amount| on_disk_tests::Command::Add(1, amount),
        |store| External::read(store, &(), |tables: &Tables| tables.balance(1)).unwrap(),
    );
}

#[test]
fn checkpoints_pass_an_incomplete_command_once_its_epoch_has_ended() {
    let mut log = TestLog::default();
    log.push_parts(&record_of::<tests::Accounts>(&tests::Command::Add(1, 1)), 2);
    let start = log.0[0].lsn;

    let dir = tempfile::tempdir().unwrap();
    let (_, driven) = drive::<tests::Accounts>(MachineStore::open(dir.path()).unwrap());
    driven.apply(&log.0).unwrap();
    driven.on_epoch_applied(start);
    assert_eq!(driven.checkpoint(), Ok(start));

    driven.on_epoch_applied(log.end());
    assert_eq!(driven.checkpoint(), Ok(log.end()));
}
