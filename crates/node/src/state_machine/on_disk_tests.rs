//! Tests of state machines on disk, with accounts in a `redb` database.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::conformance::{self, Harness};
use outrigger_replica::{FingerprintJob, StateStore, StoreError};
use outrigger_wal::{Lsn, Record, RecordFlag};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use super::entry::Stamp;
use super::{NodeEntries, OnDiskStateMachine, OnDiskStore, WriteName, WriteReply};

const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("accounts");
const NODE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("node");

const REFUSED_BALANCE: u64 = 666_666;

pub(crate) struct Accounts(Database);

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Set(u64, u64),
    Add(u64, u64),
    Fail,
    FillDisk,
    Time,
}

impl Accounts {
    pub(crate) fn balance(&self, account: u64) -> u64 {
        let table = self.0.begin_read().unwrap().open_table(TABLE).unwrap();
        table.get(&*account_key(account)).unwrap().map_or(0, |balance| number(balance.value()))
    }
}

fn account_key(account: u64) -> Vec<u8> {
    [b"a", &account.to_be_bytes()[..]].concat()
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

impl OnDiskStateMachine for Accounts {
    type Command = Command;
    type Reply = u64;
    type Options = ();
    type Transaction<'a> = redb::WriteTransaction;

    fn open(dir: &Path, (): &()) -> Result<Self, StoreError> {
        let machine = Self(Database::create(dir.join("accounts")).map_err(StoreError::other)?);
        let transaction = machine.0.begin_write().map_err(StoreError::other)?;
        transaction.open_table(TABLE).map_err(StoreError::other)?;
        transaction.open_table(NODE).map_err(StoreError::other)?;
        transaction.commit().map_err(StoreError::other)?;
        Ok(machine)
    }

    fn begin(&self) -> Result<redb::WriteTransaction, StoreError> {
        let mut transaction = self.0.begin_write().map_err(StoreError::other)?;
        transaction.set_durability(Durability::None).map_err(StoreError::other)?;
        Ok(transaction)
    }

    fn apply(
        transaction: &mut redb::WriteTransaction,
        command: Command,
    ) -> Result<u64, StoreError> {
        let mut table = transaction.open_table(TABLE).map_err(StoreError::other)?;
        let (account, amount) = match command {
            Command::Set(account, amount) => (account, amount),
            Command::Add(account, amount) => {
                let found = table.get(&*account_key(account)).map_err(StoreError::other)?;
                (account, amount + found.map_or(0, |balance| number(balance.value())))
            }
            Command::Time => return Ok(super::history_tests::current_micros()),
            Command::Fail => return Err(StoreError::other("a defect")),
            Command::FillDisk => {
                let path = Path::new("/").to_owned();
                let cause = "a test".to_owned();
                return Err(StoreError::DiskFull { path, operation: "writing", cause });
            }
        };

        let inserted = table.insert(&*account_key(account), &amount.to_be_bytes()[..]);
        inserted.map_err(StoreError::other)?;
        Ok(amount)
    }

    fn is_refusal(balance: &u64) -> bool {
        *balance == REFUSED_BALANCE
    }

    fn set_node_entry(
        transaction: &mut redb::WriteTransaction,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let mut table = transaction.open_table(NODE).map_err(StoreError::other)?;
        match value {
            Some(value) => drop(table.insert(key, value).map_err(StoreError::other)?),
            None => drop(table.remove(key).map_err(StoreError::other)?),
        }
        Ok(())
    }

    fn commit(&self, transaction: redb::WriteTransaction) -> Result<(), StoreError> {
        transaction.commit().map_err(StoreError::other)
    }

    fn sync(&self) -> Result<(), StoreError> {
        // A durable commit makes all earlier ones durable, too.
        let transaction = self.0.begin_write().map_err(StoreError::other)?;
        transaction.commit().map_err(StoreError::other)
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        Ok(rows(&self.0.begin_read().unwrap(), NODE).collect())
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        let reading = self.0.begin_read().unwrap();
        let copy = Self::open(dir, &())?;
        let writing = copy.0.begin_write().unwrap();
        for definition in [TABLE, NODE] {
            let mut table = writing.open_table(definition).unwrap();
            for (key, value) in rows(&reading, definition) {
                table.insert(&*key, &*value).unwrap();
            }
        }
        writing.commit().map_err(StoreError::other)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        Ok(Some(FingerprintJob::of_entries(rows(&self.0.begin_read().unwrap(), TABLE).map(Ok))))
    }
}

fn rows(
    reading: &redb::ReadTransaction,
    table: TableDefinition<'static, &'static [u8], &'static [u8]>,
) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + use<> {
    let rows = reading.open_table(table).unwrap().range_owned(..).unwrap();
    rows.map(Result::unwrap).map(|(key, value)| (key.value().to_vec(), value.value().to_vec()))
}

fn encoded(command: &Command) -> Vec<u8> {
    postcard::to_vec(command).unwrap()
}

/// Applies a command as a log would, and returns its reply.
fn write(
    store: &OnDiskStore<Accounts>,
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
    type Store = OnDiskStore<Accounts>;

    fn open(&self, dir: &Path) -> Result<Self::Store, StoreError> {
        OnDiskStore::open(dir, &Arc::default())
    }

    fn crash(&self, store: Self::Store, dir: &Path) -> Result<Self::Store, StoreError> {
        // The file as it is while the database has not been closed.
        let path = dir.join("accounts");
        let bytes = std::fs::read(&path).unwrap();
        drop(store);
        std::fs::write(path, bytes).unwrap();
        self.open(dir)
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
fn named_writes_are_remembered_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();

    // The sessions differ only in their upper half.
    let name = |number: u128, sequence| Some(WriteName { session: number << 64, sequence });
    let add = Command::Add(1, 1);

    // The first session ends, and the last one forgets its first replies.
    let mut at = 0;
    for session in 1..=4_097 {
        at += 10;
        write(&store, at, name(session, 1), &add).unwrap();
    }

    for sequence in 2..=300 {
        at += 10;
        write(&store, at, name(4_097, sequence), &add).unwrap();
    }

    store.checkpoint().unwrap();
    drop(store);
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();
    let repeated = [
        (name(1, 1), WriteReply::SessionEnded),
        (name(2, 1), WriteReply::Reply(2)),
        (name(4_097, 3), WriteReply::Forgotten),
        (name(4_097, 300), WriteReply::Reply(4_396)),
    ];

    for (name, expected) in repeated {
        at += 10;
        assert_eq!(write(&store, at, name, &add), Ok(Some(expected)), "{name:?}");
    }

    assert_eq!(store.machine().balance(1), 4_396);
    assert_eq!(write(&store, at + 10, name(4_098, 1), &add), Ok(Some(WriteReply::Reply(4_397))));
}

#[test]
fn a_failed_command_changes_nothing_and_ends_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();
    write(&store, 10, None, &Command::Set(1, 1)).unwrap();
    let error = write(&store, 20, None, &Command::Fail).unwrap_err();
    assert_eq!(error, StoreError::Command { lsn: Lsn(20), cause: "a defect".to_owned() });
    assert_eq!(write(&store, 30, None, &Command::Set(1, 2)), Err(error));
    assert!(store.checkpoint().is_err());
    assert_eq!(store.machine().balance(1), 1);
}

/// The log tries again once there is room.
#[test]
fn a_full_disk_undoes_the_whole_run_and_its_named_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();
    let name = Some(WriteName { session: 7, sequence: 1 });
    let record = |at: u64, name, command: &Command| {
        let (ticket, record) =
            store.replies.prepare::<Command>(name, Stamp::default(), &encoded(command)).unwrap();
        drop(ticket);
        let lsn = Lsn(at);
        let end = Lsn(at + 10);
        let flag = RecordFlag::Record;
        Record { lsn, end, flag, body: Bytes::from(record) }
    };

    let add = record(10, name, &Command::Add(1, 5));
    let full = store.apply(&[add.clone(), record(20, None, &Command::FillDisk)]);
    assert!(matches!(full, Err(StoreError::DiskFull { .. })), "{full:?}");
    assert_eq!((store.machine().balance(1), store.applied()), (0, Lsn::ZERO));

    store.apply(&[add]).unwrap();
    assert_eq!(store.machine().balance(1), 5);
}

#[test]
fn a_refusal_undoes_only_its_own_command_and_is_remembered() {
    let dir = tempfile::tempdir().unwrap();
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();

    // Each pair is an amount, and the reply to adding it.
    let run = [(1, 1), (2, 3), (666_663, REFUSED_BALANCE), (666_663, REFUSED_BALANCE), (4, 7)];
    let name = |sequence| Some(WriteName { session: 7, sequence });
    let (tickets, records): (Vec<_>, Vec<_>) = (1..)
        .zip(run)
        .map(|(at, (amount, _))| {
            let command = encoded(&Command::Add(1, amount));
            let (ticket, body) =
                store.replies.prepare::<Command>(name(at), Stamp::default(), &command).unwrap();
            (
                ticket,
                Record {
                    lsn: Lsn(at),
                    end: Lsn(at + 1),
                    flag: RecordFlag::Record,
                    body: body.into(),
                },
            )
        })
        .unzip();
    store.apply(&records).unwrap();

    for (ticket, (_, reply)) in tickets.into_iter().zip(run) {
        assert_eq!(ticket.take(), Some(WriteReply::Reply(reply)));
    }
    assert_eq!(store.machine().balance(1), 7);

    store.checkpoint().unwrap();
    drop(store);
    let store = OnDiskStore::<Accounts>::open(dir.path(), &Arc::default()).unwrap();
    let repeated = write(&store, 10, name(3), &Command::Add(1, 666_663));
    assert_eq!(
        (repeated, store.machine().balance(1)),
        (Ok(Some(WriteReply::Reply(REFUSED_BALANCE))), 7)
    );
}
