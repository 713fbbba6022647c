//! Tests of the store of a value that the application owns, and a value with files of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use bytes::Bytes;
use outrigger_replica::conformance::{self, Harness};
use outrigger_replica::internals::layout::VALUE_OWNED;
use outrigger_replica::{FingerprintJob, StateStore, StoreError};
use outrigger_testkit::eventually;
use outrigger_wal::{Lsn, Record, RecordFlag};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::{External, ExternalStateMachine, InMemorySnapshot};
use crate::state_machine::entry::Stamp;
use crate::state_machine::history_tests::current_micros;
use crate::state_machine::on_disk_tests::Command;
use crate::state_machine::{ReplicatedState, Replies, ReplyTicket, WriteName, WriteReply};

/// The account whose balance is the LSN from which the log is retained.
const CONSUMER: u64 = u64::MAX;

/// Balances in files that are replaced but never changed, so that a checkpoint can link them, as
/// one of RocksDB does. Clones share everything.
#[derive(Clone)]
pub(crate) struct Tables(Arc<Inner>);

struct Inner {
    dir: TempDir,
    calls: Mutex<Vec<&'static str>>,
    trap: Mutex<Option<(&'static str, Trap)>>,
}

/// What the next call of a method does.
pub(crate) enum Trap {
    Fail(StoreError),
    Panic,
    Wait(Receiver<()>),
}

impl Tables {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self(Arc::new(Inner { dir, calls: Mutex::default(), trap: Mutex::default() }))
    }

    pub(crate) fn with_balance(account: u64, balance: u64) -> Self {
        let tables = Self::new();
        tables.set(account, balance);
        tables
    }

    pub(crate) fn balance(&self, account: u64) -> u64 {
        let text = fs::read_to_string(self.0.dir.path().join(account.to_string()));
        text.map_or(0, |text| text.parse().unwrap())
    }

    pub(crate) fn set(&self, account: u64, balance: u64) -> u64 {
        let new = self.0.dir.path().join("new");
        fs::write(&new, balance.to_string()).unwrap();
        fs::rename(new, self.0.dir.path().join(account.to_string())).unwrap();
        balance
    }

    /// Returns the methods that were called since the last time, except for `is_empty`.
    pub(crate) fn take_calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.0.calls.lock())
    }

    pub(crate) fn has_called(&self, method: &'static str) -> bool {
        self.0.calls.lock().contains(&method)
    }

    pub(crate) fn set_trap(&self, method: &'static str, trap: Trap) {
        *self.0.trap.lock() = Some((method, trap));
    }

    /// Holds up the next call of a method until the result is dropped.
    pub(crate) fn hold(&self, method: &'static str) -> Sender<()> {
        let (release, released) = mpsc::channel();
        self.take_calls();
        self.set_trap(method, Trap::Wait(released));
        release
    }

    fn enter(&self, method: &'static str) -> Result<(), StoreError> {
        let trap = self.0.trap.lock().take_if(|(trapped, _)| *trapped == method);
        self.0.calls.lock().push(method);
        match trap {
            Some((_, Trap::Fail(error))) => return Err(error),
            Some((_, Trap::Panic)) => panic!("a defect in {method}"),
            Some((_, Trap::Wait(released))) => released.recv().unwrap_or_default(),
            None => {}
        }
        Ok(())
    }

    fn clear(&self) {
        files(self.0.dir.path()).for_each(|file| fs::remove_file(file).unwrap());
    }
}

fn files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

fn link_files(from: &Path, to: &Path) {
    for file in files(from) {
        fs::hard_link(&file, to.join(file.file_name().unwrap())).unwrap();
    }
}

impl ExternalStateMachine for Tables {
    type Command = Command;
    type Reply = u64;
    type Capture = ();

    const STATE_VERSION: u32 = 1;

    fn apply(&self, command: Command) -> Result<u64, StoreError> {
        self.enter("apply")?;
        Ok(match command {
            Command::Set(account, amount) => self.set(account, amount),
            Command::Add(account, amount) => self.set(account, self.balance(account) + amount),
            _ => current_micros(),
        })
    }

    fn capture(&self, dir: &Path) -> Result<(), StoreError> {
        self.enter("capture")?;
        fs::create_dir(dir.join("tables")).unwrap();
        link_files(self.0.dir.path(), &dir.join("tables"));
        Ok(())
    }

    fn save(&self, (): (), dir: &Path) -> Result<(), StoreError> {
        self.enter("save")?;
        fs::write(dir.join("format"), "tables").map_err(StoreError::other)
    }

    /// A trap takes effect halfway.
    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        self.clear();
        self.enter("restore")?;
        link_files(&dir.join("tables"), self.0.dir.path());
        Ok(())
    }

    fn reset(&self) -> Result<(), StoreError> {
        self.enter("reset")?;
        self.clear();
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(files(self.0.dir.path()).next().is_none())
    }

    fn verify(&self, _: &Path) -> Result<(), StoreError> {
        self.enter("verify")
    }

    fn convert(&self, snapshot: &mut InMemorySnapshot, dir: &Path) -> Result<(), StoreError> {
        let Balance(balance) = snapshot.decode()?;
        fs::create_dir(dir.join("tables")).unwrap();
        self.enter("convert")?;
        fs::write(dir.join("tables/1"), balance.to_string()).map_err(StoreError::other)
    }

    fn retain_from(&self) -> Option<Lsn> {
        Some(Lsn(self.balance(CONSUMER))).filter(|from| *from > Lsn::ZERO)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let balances = Vec::from_iter((0..10).flat_map(|at| self.balance(at).to_le_bytes()));
        Ok(Some(FingerprintJob::new(move |hash| hash.add(balances))))
    }
}

type Store = <External<Tables> as ReplicatedState>::Store;

const NAME: Option<WriteName> = Some(WriteName { session: 1, sequence: 1 });

fn open_copy(dir: &Path, tables: &Tables) -> Result<Store, StoreError> {
    External::open_store(dir, &Arc::new(tables.clone()))
}

/// A data directory, and the value of its process.
struct Site {
    dir: TempDir,
    tables: Tables,
}

impl Site {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), tables: Tables::new() }
    }

    /// Has a snapshot in which account 1 has 5.
    fn with_snapshot() -> (Self, Store) {
        let site = Self::new();
        let store = site.start().unwrap();
        write(&store, NAME, &Command::Add(1, 5)).unwrap();
        store.checkpoint().unwrap();
        site.tables.take_calls();
        (site, store)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self) -> Result<Store, StoreError> {
        let store = open_copy(&self.path("store"), &self.tables)?;
        store.attach(self.dir.path(), Lsn::ZERO)?;
        Ok(store)
    }
}

fn encode(
    replies: &Replies<u64>,
    micros: u64,
    name: Option<WriteName>,
    command: &Command,
) -> (ReplyTicket<u64>, Bytes) {
    let command = postcard::to_vec(command).unwrap();
    let stamp = Stamp { epoch: 1, micros };
    let (ticket, body) = replies.prepare::<Command>(name, stamp, &command).unwrap();
    (ticket, body.into())
}

fn write_at(
    store: &Store,
    micros: u64,
    name: Option<WriteName>,
    command: &Command,
) -> Result<Option<WriteReply<u64>>, StoreError> {
    let (ticket, body) = encode(&store.replies, micros, name, command);
    let lsn = store.applied();
    store.apply(&[Record { lsn, end: Lsn(lsn.0 + 10), flag: RecordFlag::Record, body }])?;
    Ok(ticket.take())
}

fn write(store: &Store, name: Option<WriteName>, command: &Command) -> Result<(), StoreError> {
    write_at(store, 0, name, command).map(drop)
}

fn is_corrupt<T>(result: Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::Corrupt { .. }))
}

struct Stores(Replies<u64>);

impl Harness for Stores {
    type Store = Store;

    fn open(&self, dir: &Path) -> Result<Store, StoreError> {
        let data_dir = dir.with_extension("markers");
        fs::create_dir_all(&data_dir).unwrap();

        let store = open_copy(dir, &Tables::new())?;
        store.attach(&data_dir, Lsn::ZERO)?;
        Ok(store)
    }

    fn crash(&self, store: Store, dir: &Path) -> Result<Store, StoreError> {
        self.reopen(store, dir)
    }

    fn record(&self, key: u64, value: u64) -> Bytes {
        encode(&self.0, 0, None, &Command::Set(key, value)).1
    }
}

#[test]
#[ignore = "slow"]
fn the_store_keeps_the_contract_of_a_state_store() {
    let scratch = tempfile::tempdir().unwrap();
    let report = conformance::run(&Stores(Replies::new().unwrap()), scratch.path());
    assert!(report.is_conformant(), "{report}");
}

#[test]
fn a_value_with_its_own_files_applies_no_command_twice_after_a_crash() {
    let site = Site::new();
    for _ in 0..2 {
        write(&site.start().unwrap(), None, &Command::Add(1, 5)).unwrap();
        assert_eq!(site.tables.balance(1), 5, "without a snapshot");
    }

    let store = site.start().unwrap();
    write(&store, None, &Command::Add(1, 5)).unwrap();
    store.checkpoint().unwrap();
    drop(store);

    for _ in 0..2 {
        write(&site.start().unwrap(), None, &Command::Add(1, 2)).unwrap();
        assert_eq!(site.tables.balance(1), 7, "with a snapshot");
    }
}

#[test]
fn a_value_is_claimed_only_while_it_is_empty_and_before_it_changes() {
    let site = Site::new();
    let store = site.start().unwrap();
    site.tables.set(1, 9);
    assert_eq!(write(&store, None, &Command::Set(1, 5)), Err(StoreError::ForeignValue));
    drop(store);
    assert_eq!(site.start().err(), Some(StoreError::ForeignValue));

    // A joining node has fetched a snapshot.
    let (_source, store) = Site::with_snapshot();
    store.snapshot().unwrap().write_to(&site.path("store")).unwrap();
    assert_eq!(site.start().err(), Some(StoreError::ForeignValue));
    assert_eq!((site.tables.balance(1), site.tables.take_calls()), (9, vec![]));
    assert!(!site.path(VALUE_OWNED).exists());

    // It crashes in its first restore, which leaves data behind.
    site.tables.clear();
    site.tables.set_trap("restore", Trap::Panic);
    assert!(matches!(site.start(), Err(StoreError::RestoreFailed { .. })));
    site.tables.set(2, 1);
    site.start().unwrap();
    assert_eq!([1, 2].map(|account| site.tables.balance(account)), [5, 0]);
}

#[test]
fn a_copy_keeps_its_commands_for_the_node_that_restores_it() {
    let (source, store) = Site::with_snapshot();
    let site = Site::new();
    store.snapshot().unwrap().write_to(&site.path("store")).unwrap();

    // The second attempt resumes after one that has saved only its first commands.
    let copy = open_copy(&site.path("store"), &source.tables).unwrap();
    write(&copy, NAME, &Command::Add(1, 5)).unwrap();
    write(&copy, None, &Command::Add(1, 1)).unwrap();
    copy.checkpoint().unwrap();
    write(&copy, None, &Command::Add(1, 100)).unwrap();
    drop(copy);

    let copy = open_copy(&site.path("store"), &source.tables).unwrap();
    write(&copy, None, &Command::Add(1, 2)).unwrap();
    copy.advance(Lsn(100));
    assert_eq!(copy.checkpoint(), Ok(Lsn(100)));
    assert!(copy.fingerprint().unwrap().is_none());
    drop(copy);
    assert_eq!((source.tables.balance(1), source.tables.take_calls()), (5, vec![]));

    for _ in 0..2 {
        let store = site.start().unwrap();
        assert_eq!((site.tables.balance(1), store.applied()), (8, store.checkpointed()));
        assert_eq!(store.were_skipped(&[Lsn(20), Lsn(30)]), Some(vec![true, false]));

        store.advance(Lsn(200));
        store.checkpoint().unwrap();
        assert!(!site.path("store/snapshot/backlog-0").exists());
    }
}

#[test]
fn named_writes_and_the_time_are_remembered_beside_the_snapshot() {
    let site = Site::new();
    let store = site.start().unwrap();
    assert_eq!(write_at(&store, 500, NAME, &Command::Add(1, 5)), Ok(Some(WriteReply::Reply(5))));
    store.checkpoint().unwrap();
    drop(store);

    let store = site.start().unwrap();
    assert_eq!(write_at(&store, 400, NAME, &Command::Add(1, 5)), Ok(Some(WriteReply::Reply(5))));
    assert_eq!(write_at(&store, 300, None, &Command::Time), Ok(Some(WriteReply::Reply(500))));
    assert_eq!(site.tables.balance(1), 5);
}

#[test]
fn a_snapshot_that_is_missing_or_corrupt_leaves_the_value_as_it_is() {
    let damages: [fn(&Site); 6] = [
        |site| fs::remove_dir_all(site.path("store")).unwrap(),
        |site| fs::remove_dir_all(site.path("store/snapshot")).unwrap(),
        |site| fs::remove_file(site.path("store/snapshot/snapshot")).unwrap(),
        |site| fs::write(site.path("store/snapshot/snapshot"), [7; 100]).unwrap(),
        |site| fs::remove_file(site.path("store/snapshot/files/tables/1")).unwrap(),
        |site| fs::write(site.path("store/snapshot/files/format"), "cables").unwrap(),
    ];

    for (index, damage) in damages.into_iter().enumerate() {
        let (site, store) = Site::with_snapshot();
        damage(&site);
        assert!(is_corrupt(store.verify(&mut |_| true)), "damage {index}");
        drop(store);

        assert!(is_corrupt(site.start()), "damage {index}");
        assert_eq!((site.tables.balance(1), site.tables.take_calls()), (5, vec![]));
    }
}

#[test]
fn a_value_retains_log_as_soon_as_it_is_restored() {
    let (site, store) = Site::with_snapshot();
    assert_eq!(store.retain_from(), Ok(None));
    write(&store, None, &Command::Set(CONSUMER, 10)).unwrap();
    store.checkpoint().unwrap();
    write(&store, None, &Command::Set(CONSUMER, 20)).unwrap();
    assert_eq!(store.retain_from(), Ok(Some(Lsn(20))));

    drop(store);
    assert_eq!(site.start().unwrap().retain_from(), Ok(Some(Lsn(10))));
}

#[test]
fn a_snapshot_that_is_older_than_the_log_leaves_the_value_as_it_is() {
    let (site, store) = Site::with_snapshot();
    drop(store);

    let attach = |log_start| {
        open_copy(&site.path("store"), &site.tables)?.attach(site.dir.path(), Lsn(log_start))
    };
    assert!(is_corrupt(attach(11)));
    assert_eq!(site.tables.take_calls(), [""; 0]);
    assert_eq!(attach(10), Ok(()));
}

#[test]
fn a_restore_sees_only_the_files_that_were_saved() {
    let (site, store) = Site::with_snapshot();
    drop(store);

    // A backup was copied over a later snapshot.
    fs::write(site.path("store/snapshot/files/tables/2"), "7").unwrap();
    fs::create_dir_all(site.path("store/snapshot/files/tables/later/index")).unwrap();
    site.start().unwrap();
    assert_eq!([1, 2].map(|account| site.tables.balance(account)), [5, 0]);
}

#[test]
fn a_symbolic_link_in_a_snapshot_is_refused_without_being_followed() {
    let (site, store) = Site::with_snapshot();
    let elsewhere = tempfile::tempdir().unwrap();
    fs::write(elsewhere.path().join("a b"), "").unwrap();
    std::os::unix::fs::symlink(elsewhere.path(), site.tables.0.dir.path().join("link")).unwrap();

    store.advance(Lsn(20));
    let Err(StoreError::UnreadableSnapshot { reason }) = store.checkpoint() else { panic!() };
    assert!(reason.ends_with("link is neither a file nor a directory"), "{reason}");
}

#[test]
fn a_value_is_reset_once_its_replica_has_been_set_aside() {
    let (site, store) = Site::with_snapshot();
    drop(store);

    crate::host::ReplicaDir::lock(site.dir.path())
        .unwrap()
        .set_generation_aside(outrigger_wal::ClusterId(1))
        .unwrap();
    site.start().unwrap();
    assert_eq!(site.tables.take_calls(), ["reset"]);
}

#[test]
fn a_new_snapshot_does_not_pass_off_a_linked_file_that_has_rotted() {
    let (site, store) = Site::with_snapshot();
    fs::write(site.path("store/snapshot/files/tables/1"), "6").unwrap();

    store.advance(Lsn(20));
    store.checkpoint().unwrap();
    assert!(is_corrupt(store.verify(&mut |_| true)));
    assert!(store.snapshot().is_err());
}

#[test]
fn a_snapshot_that_is_refused_leaves_the_previous_one_and_a_working_store() {
    let (site, store) = Site::with_snapshot();
    for method in ["capture", "save", "verify"] {
        write(&store, None, &Command::Add(1, 1)).unwrap();
        site.tables.set_trap(method, Trap::Fail(StoreError::other("a defect")));
        let refused = store.checkpoint();
        assert!(matches!(refused, Err(StoreError::UnreadableSnapshot { .. })), "{refused:?}");
    }

    // No other replica could receive this name.
    fs::write(site.tables.0.dir.path().join("a b"), "").unwrap();
    assert!(matches!(store.checkpoint(), Err(StoreError::UnreadableSnapshot { .. })));
    drop(store);

    assert_eq!(site.start().unwrap().applied(), Lsn(10));
    assert_eq!(site.tables.balance(1), 5);
}

#[test]
fn a_crash_between_the_renames_of_a_snapshot_returns_to_the_previous_one() {
    let (site, store) = Site::with_snapshot();
    drop(store);
    fs::rename(site.path("store/snapshot"), site.path("store/snapshot-old")).unwrap();
    fs::create_dir(site.path("store/snapshot-new")).unwrap();

    assert_eq!(site.start().unwrap().applied(), Lsn(10));
    let mut left = Vec::from_iter(files(&site.path("store")));
    left.sort();
    assert_eq!(left, [site.path("store/outrigger-layout"), site.path("store/snapshot")]);
}

#[test]
fn a_panic_or_a_command_that_fails_halfway_makes_the_store_unusable() {
    let full = StoreError::io(Path::new("/"), "writing", &std::io::ErrorKind::StorageFull.into());
    let panics = ["apply", "capture", "save", "verify"].map(|method| (method, Trap::Panic));

    for (method, trap) in panics.into_iter().chain([("apply", Trap::Fail(full))]) {
        let site = Site::new();
        let store = Arc::new(site.start().unwrap());
        site.tables.set_trap(method, trap);

        let add = || write(&store, None, &Command::Add(1, 1));
        let error = add().and_then(|()| store.checkpoint()).unwrap_err();
        assert_eq!(error.shortage(), None, "{method}");
        assert_eq!(add(), Err(error.clone()));
        assert_eq!(External::read(&store, &(), |_: &Tables| ()), Err(error));
    }
}

#[test]
fn commands_and_reads_go_on_during_a_save_and_stay_out_of_it() {
    let (site, store) = Site::with_snapshot();
    let store = Arc::new(store);
    store.advance(Lsn(20));

    std::thread::scope(|scope| {
        let held = site.tables.hold("save");
        let checkpoint = scope.spawn(|| store.checkpoint());
        eventually("the save has begun", || site.tables.has_called("save"));

        write(&store, None, &Command::Add(1, 1)).unwrap();
        assert_eq!(External::read(&store, &(), |tables: &Tables| tables.balance(1)), Ok(6));
        assert!(store.is_busy());
        drop(held);
        assert_eq!(checkpoint.join().unwrap(), Ok(Lsn(20)));
    });
    drop(store);

    site.start().unwrap();
    assert_eq!(site.tables.balance(1), 5);
}

#[test]
fn an_empty_directory_reaches_another_replica() {
    let source = Site::new();
    let site = Site::new();
    source.start().unwrap().snapshot().unwrap().write_to(&site.path("store")).unwrap();

    site.start().unwrap();
    assert_eq!(site.tables.take_calls(), ["restore"]);
}

#[test]
fn a_snapshot_of_a_newer_release_is_refused() {
    let (site, store) = Site::with_snapshot();
    drop(store);

    let refused =
        super::snapshot::SnapshotFiles::open(&site.path("store"), 0, |_, _| unreachable!()).err();
    assert!(matches!(refused, Some(StoreError::NewerState { found: 1, .. })), "{refused:?}");
}

/// Account 1, as a release before [`Tables`] has kept it.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Balance(u64);

impl crate::StateMachine for Balance {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, command: Command) -> u64 {
        if let Command::Add(1, amount) = command {
            self.0 += amount;
        }
        self.0
    }
}

#[test]
fn an_in_memory_snapshot_is_converted_with_its_sessions_and_stays_if_that_fails() {
    let site = Site::new();
    let earlier = Balance::open_store(&site.path("store"), &Arc::new(())).unwrap();
    let (_, body) = encode(Balance::replies(&earlier), 0, NAME, &Command::Add(1, 5));
    earlier.apply(&[Record { lsn: Lsn(0), end: Lsn(10), flag: RecordFlag::Record, body }]).unwrap();
    earlier.checkpoint().unwrap();
    drop(earlier);

    let snapshot = fs::read(site.path("store/snapshot")).unwrap();
    for trap in [Trap::Fail(StoreError::other("refused")), Trap::Panic] {
        site.tables.set_trap("convert", trap);
        assert!(site.start().is_err());
        assert_eq!(fs::read(site.path("store/snapshot")).unwrap(), snapshot);
    }

    // It was killed between the two renames.
    fs::rename(site.path("store/snapshot"), site.path("store/snapshot-old")).unwrap();
    fs::create_dir_all(site.path("store/snapshot-new/files")).unwrap();

    let store = site.start().unwrap();
    assert_eq!(store.applied(), Lsn(10));
    write(&store, NAME, &Command::Add(1, 5)).unwrap();
    assert_eq!(site.tables.balance(1), 5, "the write is a repeated one");
}
