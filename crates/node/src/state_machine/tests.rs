//! Tests of state machines: the store's contract, replies, exactly-once writes, and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use outrigger_replica::conformance::{self, Harness};
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::{Deserialize, Serialize};

use super::entry::Stamp;
use super::{MachineStore, StateMachine, WriteName, WriteReply};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Accounts(pub(super) BTreeMap<u64, u64>);

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Set(u64, u64),
    Add(u64, u64),
    Panic,
    Time,
}

impl StateMachine for Accounts {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, command: Command) -> u64 {
        let (account, amount) = match command {
            Command::Set(account, amount) => (account, amount),
            Command::Add(account, amount) => (account, self.0.get(&account).unwrap_or(&0) + amount),
            Command::Time => return super::history_tests::current_micros(),
            Command::Panic => panic!("a defect"),
        };
        self.0.insert(account, amount);
        amount
    }
}

fn encoded(command: &Command) -> Vec<u8> {
    postcard::to_vec(command).unwrap()
}

/// Applies a command as a log would, and returns its reply.
fn write(
    store: &MachineStore<Accounts>,
    at: u64,
    name: Option<WriteName>,
    command: &Command,
) -> Result<Option<WriteReply<u64>>, StoreError> {
    let (ticket, record) =
        store.replies.prepare::<Command>(name, Stamp::default(), &encoded(command)).unwrap();
    let lsn = Lsn(at);
    let end = Lsn(at + 10);
    let flag = RecordFlag::Record;
    store.apply(&[Record { lsn, end, flag, body: Bytes::from(record) }])?;
    Ok(ticket.take())
}

/// Has the replies with which it encodes commands.
struct AccountStores(super::Replies<u64>);

impl Harness for AccountStores {
    type Store = MachineStore<Accounts>;

    fn open(&self, dir: &Path) -> Result<Self::Store, StoreError> {
        MachineStore::open(dir)
    }

    fn crash(&self, store: Self::Store, dir: &Path) -> Result<Self::Store, StoreError> {
        self.reopen(store, dir)
    }

    fn record(&self, key: u64, value: u64) -> Bytes {
        let command = encoded(&Command::Set(key, value));
        Bytes::from(self.0.prepare::<Command>(None, Stamp::default(), &command).unwrap().1)
    }
}

#[test]
fn the_store_keeps_the_contract_of_a_state_store() {
    let scratch = tempfile::tempdir().unwrap();
    let report = conformance::run(&AccountStores(super::Replies::new().unwrap()), scratch.path());
    assert!(report.is_conformant(), "{report}");
}

#[test]
fn a_repeated_named_write_gets_the_first_reply_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let name = |sequence| Some(WriteName { session: 7, sequence });
    let add = Command::Add(1, 5);
    assert_eq!(write(&store, 10, name(1), &add), Ok(Some(WriteReply::Reply(5))));
    assert_eq!(write(&store, 20, name(1), &add), Ok(Some(WriteReply::Reply(5))));
    assert_eq!(write(&store, 30, name(2), &add), Ok(Some(WriteReply::Reply(10))));

    store.checkpoint().unwrap();
    drop(store);
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    assert_eq!(write(&store, 40, name(1), &add), Ok(Some(WriteReply::Reply(5))));
    assert_eq!(store.read(|accounts| accounts.0[&1]), Ok(10));
}

#[test]
fn a_named_write_that_is_too_old_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let name = |sequence| Some(WriteName { session: 7, sequence });
    for sequence in 0..300 {
        write(&store, 10 * (sequence + 1), name(sequence), &Command::Add(1, 1)).unwrap();
    }
    assert_eq!(write(&store, 4_000, name(3), &Command::Add(1, 1)), Ok(Some(WriteReply::Forgotten)));
    assert_eq!(store.read(|accounts| accounts.0[&1]), Ok(300));
}

/// More clients than the table holds must not make an old write new.
#[test]
fn a_named_write_of_an_ended_session_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let name = |session| Some(WriteName { session, sequence: 1 });
    let add = Command::Add(1, 1);
    for session in 1..=5_000 {
        write(&store, 10 * u64::try_from(session).unwrap(), name(session), &add).unwrap();
    }

    store.checkpoint().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    assert_eq!(write(&store, 60_000, name(1), &add), Ok(Some(WriteReply::SessionEnded)));
    assert_eq!(write(&store, 60_010, name(5_000), &add), Ok(Some(WriteReply::Reply(5_000))));
    assert_eq!(store.read(|accounts| accounts.0[&1]), Ok(5_000));
}

/// Version 1 UUIDs of one host differ only in their upper half.
#[test]
fn a_new_session_is_not_taken_for_an_ended_one_with_the_same_low_bits() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    for number in 1..=4_100 {
        let name = Some(WriteName { session: u128::from(number) << 64 | 7, sequence: 1 });
        let reply = write(&store, 10 * number, name, &Command::Add(1, 1));
        assert_eq!(reply, Ok(Some(WriteReply::Reply(number))));
    }
}

#[test]
fn a_panic_fails_the_store_and_names_the_record() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    write(&store, 10, None, &Command::Set(1, 1)).unwrap();

    let error = write(&store, 20, None, &Command::Panic).unwrap_err();
    assert!(
        error.to_string().contains("LSN 0/14: the state machine panicked: a defect"),
        "{error}"
    );
    assert_eq!(write(&store, 30, None, &Command::Set(1, 2)), Err(error));

    // The state may contain a part of the command.
    assert!(store.checkpoint().is_err());
    assert!(store.read(|accounts| accounts.0.len()).is_err());
    assert!(store.snapshot().is_err());
}

#[test]
fn a_command_that_meets_a_slow_read_changes_nothing_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    write(&store, 10, None, &Command::Set(1, 1)).unwrap();

    let seen = store.read(|accounts| {
        assert_eq!(write(&store, 20, None, &Command::Add(1, 1)), Err(StoreError::BeingRead));
        accounts.0[&1]
    });
    assert_eq!(seen, Ok(1));
    assert_eq!(write(&store, 20, None, &Command::Add(1, 1)), Ok(Some(WriteReply::Reply(2))));
    assert_eq!(store.read(|accounts| accounts.0[&1]), Ok(2));
}

/// The next release of [`Accounts`], with another reply.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Renamed(BTreeMap<u64, u64>);

impl StateMachine for Renamed {
    type Command = Command;
    type Reply = String;

    fn apply(&mut self, _: Command) -> String {
        "a longer text than the number of the old reply".to_owned()
    }
}

#[test]
fn a_reply_that_a_new_release_cannot_read_does_not_stop_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let name = Some(WriteName { session: 7, sequence: 1 });
    write(&store, 10, name, &Command::Set(1, 100)).unwrap();
    store.checkpoint().unwrap();
    drop(store);

    let store = MachineStore::<Renamed>::open(dir.path()).unwrap();
    let (ticket, record) = store
        .replies
        .prepare::<Command>(name, Stamp::default(), &encoded(&Command::Set(1, 100)))
        .unwrap();
    let lsn = Lsn(20);
    let end = Lsn(30);
    let flag = RecordFlag::Record;
    store.apply(&[Record { lsn, end, flag, body: Bytes::from(record) }]).unwrap();
    assert_eq!(ticket.take(), Some(WriteReply::Forgotten));
}

/// A state in its second release. The first release had only `V1`, and
/// only the first command.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Versioned {
    V1(BTreeMap<u64, u64>),
    V2 { accounts: BTreeMap<u64, u64>, is_frozen: bool },
}

impl Default for Versioned {
    fn default() -> Self {
        Self::V1(BTreeMap::new())
    }
}

#[derive(Serialize, Deserialize)]
enum VersionedCommand {
    Set(u64, u64),
    Freeze,
}

impl StateMachine for Versioned {
    type Command = VersionedCommand;
    type Reply = u64;

    fn apply(&mut self, command: VersionedCommand) -> u64 {
        let (Self::V1(accounts) | Self::V2 { accounts, .. }) = self;
        match command {
            VersionedCommand::Set(account, amount) => drop(accounts.insert(account, amount)),
            VersionedCommand::Freeze => {
                *self = Self::V2 { accounts: std::mem::take(accounts), is_frozen: true };
            }
        }
        0
    }
}

/// The snapshot of the first release at LSN 20: account 1 has 100, by write 1 of session 7.
const FIRST_SNAPSHOT: &[u8] = b"\
    OUTRSNP\x03\x14\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\
    \xa2gmachine\xa1bV\x31\xa1\x01\x18dghistory\xa3hsessions\xa2dopen\xa1\x07\
    \xa3ilast_used\x0aloldest_known\x00\
    greplies\xa1\x01\x81\x18deended\x80fmicros\x00gskipped\x80\
    \x9e\x16\x2f\xc6\xb4\x16\x55\x85\x5b\xa5\xec\x06\x5c\x4f\x24\x29";

/// The bytes are frozen: a change of our own formats must still read them, too.
#[test]
fn a_new_release_reads_the_snapshot_and_the_log_of_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("snapshot"), FIRST_SNAPSHOT).unwrap();
    let store = MachineStore::<Versioned>::open(dir.path()).unwrap();

    // Write 1 of session 7 again as `Set(1, 9)`, then `Set(2, 5)`, then the new command.
    let log: [&[u8]; 3] =
        [&[2, 9, 1, 1, 7, 1, 1, 0, 0, 1, 9], &[2, 9, 2, 0, 1, 0, 0, 2, 5], &[2, 9, 3, 0, 1, 0, 1]];
    for (at, body) in (20..).step_by(10).zip(log) {
        let lsn = Lsn(at);
        let end = Lsn(at + 10);
        let flag = RecordFlag::Record;
        store.apply(&[Record { lsn, end, flag, body: Bytes::from_static(body) }]).unwrap();
    }

    store.checkpoint().unwrap();
    drop(store);
    let state = MachineStore::<Versioned>::open(dir.path()).unwrap().read(Versioned::clone);
    assert_eq!(state, Ok(Versioned::V2 { accounts: [(1, 100), (2, 5)].into(), is_frozen: true }));
}

#[test]
fn a_command_with_a_field_that_this_release_lacks_is_neither_written_nor_applied() {
    type NextRelease = (Command, u8);
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let command = postcard::to_vec(&(Command::Set(1, 5), 7_u8)).unwrap();

    assert!(store.replies.prepare::<Command>(None, Stamp::default(), &command).is_err());

    let (_, body) = store.replies.prepare::<NextRelease>(None, Stamp::default(), &command).unwrap();
    let record = Record { lsn: Lsn(0), end: Lsn(10), flag: RecordFlag::Record, body: body.into() };
    let error = store.apply(&[record]).unwrap_err();
    assert!(error.to_string().contains("left over"), "{error}");
    assert_eq!(store.applied(), Lsn::ZERO);
}

#[test]
fn a_reader_gets_its_turn_between_commands_that_follow_each_other_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Accounts>::open(dir.path()).unwrap();
    let stores = AccountStores(super::Replies::new().unwrap());
    let runs: Vec<Vec<_>> = (0..40)
        .map(|run| {
            let record = |index| {
                let lsn = Lsn(10 + 10 * (run * 5_000 + index));
                let body = stores.record(1, run);
                Record { lsn, end: Lsn(lsn.0 + 10), flag: RecordFlag::Record, body }
            };
            (0..5_000).map(record).collect()
        })
        .collect();

    let mut seen = BTreeSet::new();
    std::thread::scope(|scope| {
        let applier = scope.spawn(|| {
            for run in &runs {
                // The reader counts as slow if it is not scheduled.
                while let Err(error) = store.apply(run) {
                    assert_eq!(error, StoreError::BeingRead);
                }
            }
        });
        while !applier.is_finished() {
            seen.extend(store.read(|accounts| accounts.0.get(&1).copied()).unwrap());
        }
    });

    // A busy machine may keep the reader from asking for some of its turns.
    assert!(seen.len() >= 8, "the reader has seen only these runs: {seen:?}");
}
