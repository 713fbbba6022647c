//! What both stores promise beyond the contract: rows, named writes, sticky errors.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_kv::MAX_KEY_BYTES;
use outrigger_kv::internals::{
    ClientId, LsmOptions, LsmStore, MemoryStore, Op, Rows, SessionLimits, Write, WriteStatus,
};
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Lsn, Record, RecordFlag};
use tempfile::TempDir;

const CLIENT: ClientId = ClientId(0xC1);

type Outcome<T = ()> = Result<T, StoreError>;

/// Runs a check on both stores.
macro_rules! tests {
    ($($name:ident: $check:ident,)*) => {$(
        #[test]
        fn $name() -> Outcome {
            $check(Kind::Memory)?;
            $check(Kind::Disk(LsmOptions::default()))?;
            $check(Kind::Disk(LsmOptions::default().with_memtable_bytes(6000)))
        }
    )*};
}

tests! {
    rows_are_read_as_they_were_written: reading,
    scans_page_through_all_rows_in_order: scanning,
    a_named_write_takes_effect_at_most_once: duplicates,
    a_settled_write_never_takes_effect: settling,
    settling_does_not_undo_what_was_applied: settle_after_apply,
    a_batch_takes_effect_whole_or_not_at_all: batches,
    outcomes_survive_crashes_and_restores: sessions_survive,
    outcomes_beyond_the_window_are_in_doubt: session_limit,
    errors_are_sticky_and_reading_goes_on: sticky_errors,
    a_write_that_is_repeated_after_its_session_has_ended_has_no_effect: ended_session,
}

#[derive(Clone, Copy)]
enum Kind {
    Memory,
    Disk(LsmOptions),
}

trait KvStore: StateStore + Rows {}

impl<T: StateStore + Rows> KvStore for T {}

struct TestStore {
    state: Arc<dyn KvStore>,
    memory: Arc<MemoryStore>,
    dir: TempDir,
}

impl Kind {
    fn create(self) -> Outcome<TestStore> {
        self.open(tempfile::tempdir().unwrap(), Arc::default())
    }

    /// Dropping a store flushes nothing, so this finds what a killed process leaves.
    fn crash(self, store: TestStore) -> Outcome<TestStore> {
        drop(store.state);
        self.open(store.dir, Arc::new(store.memory.after_crash()))
    }

    fn copy_through_snapshot(self, store: &TestStore) -> Outcome<TestStore> {
        let dir = tempfile::tempdir().unwrap();
        store.state.snapshot()?.write_to(dir.path())?;

        let memory = MemoryStore::open(dir.path())?;
        self.open(dir, Arc::new(memory))
    }

    fn open(self, dir: TempDir, memory: Arc<MemoryStore>) -> Outcome<TestStore> {
        let state: Arc<dyn KvStore> = match self {
            Self::Memory => memory.clone(),
            Self::Disk(options) => Arc::new(LsmStore::open(dir.path(), options)?),
        };
        Ok(TestStore { state, memory, dir })
    }
}

#[derive(Default)]
struct TestLog {
    records: Vec<Record>,
}

impl TestLog {
    fn end(&self) -> Lsn {
        self.records.last().map_or(Lsn(4096), |last| last.end)
    }

    fn push(&mut self, body: Bytes, flag: RecordFlag) -> Lsn {
        let lsn = self.end();
        self.records.push(Record { lsn, end: Lsn(lsn.0 + body.len() as u64 + 2), flag, body });
        self.end()
    }

    fn push_record(&mut self, body: Bytes) -> Lsn {
        self.push(body, RecordFlag::Record)
    }

    fn push_batch(&mut self, bodies: impl IntoIterator<Item = Bytes>) {
        for body in bodies {
            self.push(body, RecordFlag::BatchContinues);
        }
        self.records.last_mut().unwrap().flag = RecordFlag::Record;
    }
}

fn hash(store: &TestStore) -> Outcome<u64> {
    store.state.fingerprint()?.unwrap().run()
}

fn body(client: ClientId, sequence: u64, op: Op) -> Bytes {
    Write { client, sequence, op }.encode().unwrap_or_default()
}

fn put(client: ClientId, sequence: u64, key: &'static str, value: &'static str) -> Bytes {
    let key = Bytes::from_static(key.as_bytes());
    let value = Bytes::from_static(value.as_bytes());
    body(client, sequence, Op::Put { key, value })
}

fn delete(client: ClientId, sequence: u64, key: &'static str) -> Bytes {
    body(client, sequence, Op::Delete { key: Bytes::from_static(key.as_bytes()) })
}

fn settle(client: ClientId, sequence: u64) -> Bytes {
    body(client, sequence, Op::Settle)
}

/// Appends one record and applies it. Returns its end.
fn apply(store: &TestStore, log: &mut TestLog, body: Bytes) -> Outcome<Lsn> {
    let end = log.push_record(body);
    store.state.apply(&log.records[log.records.len() - 1..])?;
    Ok(end)
}

fn value(store: &TestStore, key: &str) -> Outcome<Option<String>> {
    let value = store.state.get(key.as_bytes())?;
    Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn reading(kind: Kind) -> Outcome {
    let mut store = kind.create()?;
    let mut log = TestLog::default();
    let none = ClientId::NONE;
    for crash in [false, true] {
        apply(&store, &mut log, put(none, 0, "a", "1"))?;
        apply(&store, &mut log, put(none, 0, "b", "2"))?;
        assert_eq!(value(&store, "a")?, some("1"), "a row that was put");

        apply(&store, &mut log, put(none, 0, "a", ""))?;
        apply(&store, &mut log, put(none, 0, "", "no key"))?;
        apply(&store, &mut log, delete(none, 0, "b"))?;
        apply(&store, &mut log, delete(none, 0, "never there"))?;

        if crash {
            store.state.checkpoint()?;
            store = kind.crash(store)?;
        }

        assert_eq!(value(&store, "a")?, some(""), "a row that was overwritten");
        assert_eq!(value(&store, "")?, some("no key"), "the row with the empty key");
        assert_eq!(value(&store, "b")?, None, "a row that was deleted");
        assert_eq!(value(&store, "c")?, None, "a row that never was");
        assert_eq!(value(&store, &"x".repeat(100_000))?, None, "a row with too long a key");
        assert_eq!(store.state.count()?, 2, "the count of rows");
    }

    Ok(())
}

fn scanning(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    let mut expected = Vec::new();
    for n in 0..50_u8 {
        // Edge cases of paging: a zero byte, the greatest byte, and the longest keys.
        let key = Bytes::from(match n % 4 {
            0 => vec![n],
            1 => vec![n, 0],
            2 => vec![n, 0xFF, 0xFF],
            _ => vec![n; MAX_KEY_BYTES],
        });

        let value = Bytes::from(vec![n; usize::from(n) * 10_000]);
        expected.push((key.clone(), value.clone()));
        log.push_record(body(ClientId::NONE, 0, Op::Put { key, value }));
    }

    store.state.apply(&log.records)?;
    for limit in [1, 7, 1000] {
        let mut found = Vec::new();
        let mut from = Vec::new();
        loop {
            let page = store.state.scan(&from, limit)?;
            assert!(page.len() <= limit, "{} rows for a limit of {limit}", page.len());
            let Some((last, _)) = page.last() else { break };
            from = last.to_vec();
            from.push(0);
            found.extend(page);
            assert!(found.len() <= expected.len(), "paging does not end");
        }
        assert!(found == expected, "paging by {limit} rows found others than were put");
    }

    for row in &expected {
        let found = store.state.scan(&row.0, 1)?;
        assert!(found.first() == Some(row), "a scan from a row's key begins elsewhere");
    }

    assert!(store.state.scan(&[], 0)?.is_empty(), "rows for a limit of 0");
    assert!(store.state.scan(&[0xFF; 100_000], 9)?.is_empty(), "rows after the last");
    Ok(())
}

fn duplicates(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    assert_eq!(
        store.state.write_status(CLIENT, 1),
        WriteStatus::Unknown,
        "status before the write"
    );

    let first = apply(&store, &mut log, put(CLIENT, 1, "a", "first"))?;
    let second = apply(&store, &mut log, put(CLIENT, 2, "a", "second"))?;
    apply(&store, &mut log, put(CLIENT, 1, "a", "first"))?;
    assert_eq!(value(&store, "a")?, some("second"), "the row after a duplicate put");

    apply(&store, &mut log, delete(CLIENT, 2, "a"))?;
    assert_eq!(value(&store, "a")?, some("second"), "the row after a duplicate under its name");
    let outcome = |sequence| store.state.write_status(CLIENT, sequence);
    assert_eq!(outcome(1), WriteStatus::Applied { end: first }, "status of the first write");
    assert_eq!(outcome(2), WriteStatus::Applied { end: second }, "status of the second write");

    apply(&store, &mut log, put(ClientId(0xC2), 1, "a", "another's"))?;
    assert_eq!(value(&store, "a")?, some("another's"), "the row after another client's write");
    for n in ["x", "y"] {
        apply(&store, &mut log, put(ClientId::NONE, 1, "a", n))?;
        assert_eq!(value(&store, "a")?, some(n), "the row after a write without a name");
    }
    Ok(())
}

fn settling(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    apply(&store, &mut log, put(CLIENT, 1, "a", "1"))?;

    let end = apply(&store, &mut log, settle(CLIENT, 2))?;
    let refused = WriteStatus::Refused { end };
    assert_eq!(store.state.write_status(CLIENT, 2), refused, "status after settling");

    apply(&store, &mut log, put(CLIENT, 2, "a", "late"))?;
    assert_eq!(value(&store, "a")?, some("1"), "the row after the settled write came late");
    apply(&store, &mut log, settle(CLIENT, 2))?;
    assert_eq!(store.state.write_status(CLIENT, 2), refused, "status after settling again");

    apply(&store, &mut log, put(CLIENT, 3, "a", "3"))?;
    assert_eq!(value(&store, "a")?, some("3"), "the row after the next write");
    Ok(())
}

fn settle_after_apply(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    let end = apply(&store, &mut log, put(CLIENT, 1, "a", "1"))?;
    apply(&store, &mut log, settle(CLIENT, 1))?;

    let outcome = store.state.write_status(CLIENT, 1);
    assert_eq!(outcome, WriteStatus::Applied { end }, "status of an applied write after settling");
    assert_eq!(value(&store, "a")?, some("1"), "the row after settling");
    Ok(())
}

fn batches(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();

    // The whole batch has one name.
    log.push_batch([put(CLIENT, 1, "a", "1"), put(CLIENT, 1, "b", "1")]);
    let end = log.end();
    store.state.apply(&log.records)?;
    assert_eq!(value(&store, "a")?, some("1"), "the first row of a batch under one name");
    assert_eq!(value(&store, "b")?, some("1"), "the second row of a batch under one name");
    assert_eq!(
        store.state.write_status(CLIENT, 1),
        WriteStatus::Applied { end },
        "status of the batch"
    );

    // One of its writes was settled before the batch arrived.
    apply(&store, &mut log, settle(CLIENT, 3))?;
    let from = log.records.len();
    log.push_batch([2, 3, 4].map(|sequence| put(CLIENT, sequence, "a", "half")));
    store.state.apply(&log.records[from..])?;
    assert_eq!(value(&store, "a")?, some("1"), "the row after a batch with a refused write");

    for sequence in [2, 3, 4] {
        let outcome = store.state.write_status(CLIENT, sequence);
        let refused = matches!(outcome, WriteStatus::Refused { .. });
        assert!(refused, "write {sequence} of a batch without effect is {outcome:?}");
    }
    Ok(())
}

fn sessions_survive(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    apply(&store, &mut log, put(CLIENT, 1, "a", "1"))?;
    apply(&store, &mut log, settle(CLIENT, 2))?;

    let outcomes = [1, 2].map(|sequence| store.state.write_status(CLIENT, sequence));
    let at = store.state.checkpoint()?;
    let before = hash(&store)?;
    let store = kind.crash(store)?;
    assert_eq!(hash(&store)?, before, "rows and sessions after a crash");

    let replica = kind.copy_through_snapshot(&store)?;
    assert_eq!([store.state.applied(), replica.state.applied()], [at, at]);
    for store in [&store, &replica] {
        let mut replay = TestLog::default();
        for record in &log.records {
            replay.push(record.body.clone(), record.flag);
        }

        replay.push_record(put(CLIENT, 1, "a", "again"));
        replay.push_record(put(CLIENT, 2, "a", "late"));
        store.state.apply(&replay.records)?;
        assert_eq!(value(store, "a")?, some("1"), "the row after duplicates, after a crash");

        for (sequence, outcome) in (1..).zip(&outcomes) {
            let found = store.state.write_status(CLIENT, sequence);
            assert_eq!(found, *outcome, "status of write {sequence} after a crash");
        }
    }

    assert_eq!(hash(&replica)?, hash(&store)?, "hash of the restored store after duplicates");
    Ok(())
}

fn session_limit(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    let many = 5_000;
    for sequence in 1..=many {
        log.push_record(put(CLIENT, sequence, "a", "1"));
    }

    store.state.apply(&log.records)?;
    let last = store.state.write_status(CLIENT, many);
    assert_eq!(last, WriteStatus::Applied { end: log.end() }, "status of the latest write");

    let first = store.state.write_status(CLIENT, 1);
    assert_eq!(first, WriteStatus::TooOld, "status of the first of {many} writes");
    apply(&store, &mut log, settle(CLIENT, 1))?;
    assert_eq!(
        store.state.write_status(CLIENT, 1),
        WriteStatus::TooOld,
        "status after settling it"
    );

    apply(&store, &mut log, put(CLIENT, 1, "a", "again"))?;
    assert_eq!(value(&store, "a")?, some("1"), "the row after a write that is too old");
    Ok(())
}

fn ended_session(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    log.push_record(put(CLIENT, 1, "a", "first"));

    for other in (1 << 64..).take(SessionLimits::default().clients) {
        log.push_record(put(ClientId(other), 1, "a", "later"));
    }

    store.state.apply(&log.records)?;
    store.state.checkpoint()?;
    let store = kind.crash(store)?;
    apply(&store, &mut log, put(CLIENT, 1, "a", "first"))?;
    assert_eq!(value(&store, "a")?, some("later"), "the row after the repeated write");

    apply(&store, &mut log, settle(CLIENT, 1))?;
    let status = store.state.write_status(CLIENT, 1);
    assert!(matches!(status, WriteStatus::SessionEnded { .. }), "{status:?}");
    Ok(())
}

fn sticky_errors(kind: Kind) -> Outcome {
    let store = kind.create()?;
    let mut log = TestLog::default();
    apply(&store, &mut log, put(CLIENT, 1, "a", "1"))?;

    let at = store.state.checkpoint()?;
    let good = apply(&store, &mut log, put(CLIENT, 2, "a", "2"))?;
    let bad = apply(&store, &mut log, Bytes::from_static(b"no record"));
    assert!(bad.is_err(), "a record that means nothing was applied");

    let next = apply(&store, &mut log, put(CLIENT, 3, "a", "3"));
    assert_eq!(next, bad, "the error of a later record");
    assert!(store.state.checkpoint().is_err(), "a checkpoint after an error");
    assert_eq!(value(&store, "a")?, some("2"), "the row after an error");
    assert_eq!(store.state.applied(), good, "applied LSN after an error");

    let store = kind.crash(store)?;
    let found = store.state.applied();
    assert!(found == at || found == good, "applied LSN after an error and a restart: {found}");

    let expected = some(if found == at { "1" } else { "2" });
    assert_eq!(value(&store, "a")?, expected, "the row after an error and a restart");
    Ok(())
}
