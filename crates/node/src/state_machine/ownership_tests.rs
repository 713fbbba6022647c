//! A store on disk removes only the rows of its own unfinished restore.
//!
//! The store knows its own rows by a mark, which it keeps in the database under the key `\0`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use outrigger_replica::{KeyRange, StateStore, StoreError};
use outrigger_wal::Lsn;

use super::{OnDiskStateMachine, OnDiskStore, Pairs};

type Rows = BTreeMap<Bytes, Bytes>;

thread_local! {
    /// The database after each of its commits. A crash may leave any of them.
    static COMMITS: RefCell<Vec<Rows>> = const { RefCell::new(Vec::new()) };
}

fn current() -> Rows {
    COMMITS.with_borrow(|commits| commits.last().cloned().unwrap_or_default())
}

/// A database that exists before the store does. It changes the value `lossy` when it stores it.
struct Database;

impl OnDiskStateMachine for Database {
    type Command = ();
    type Reply = ();
    type Options = ();
    type Transaction<'a> = Rows;

    fn open(_: &Path, (): &()) -> Result<Self, StoreError> {
        Ok(Self)
    }

    fn begin(&self) -> Result<Rows, StoreError> {
        Ok(current())
    }

    fn apply(_: &mut Rows, (): ()) -> Result<(), StoreError> {
        Ok(())
    }

    fn put(rows: &mut Rows, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        match value {
            Some(b"lossy") => rows.insert(key.to_vec().into(), Bytes::new()),
            Some(value) => rows.insert(key.to_vec().into(), value.to_vec().into()),
            None => rows.remove(key),
        };
        Ok(())
    }

    fn commit(&self, rows: Rows) -> Result<(), StoreError> {
        COMMITS.with_borrow_mut(|commits| commits.push(rows));
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn pairs(&self, range: &KeyRange) -> Result<Pairs, StoreError> {
        let range = range.clone();
        Ok(Box::new(current().into_iter().filter(move |(key, _)| range.contains(key)).map(Ok)))
    }
}

/// Opens a store on a database that has these rows, and forgets all earlier [`COMMITS`]. The rows
/// are in memory, so the directory is needed only while the store opens.
fn reset_and_open(rows: &Rows) -> Result<OnDiskStore<Database>, StoreError> {
    COMMITS.set(vec![rows.clone()]);
    OnDiskStore::open(tempfile::tempdir().unwrap().path(), &().into())
}

/// Returns more rows than two transactions hold.
fn many_rows() -> Rows {
    (0..2_500).map(|number| (format!("row {number}").into(), "value".into())).collect()
}

#[test]
fn a_database_with_other_rows_is_refused_and_loses_nothing() {
    // A key of the embedder may equal the key of the store's mark, or sort before it. The value
    // has the length of an LSN, and must not be taken for one.
    for key in [&b"row"[..], b"\0", b"", b"\0\x01"] {
        let mut rows = many_rows();
        rows.insert(key.into(), "8 bytes.".into());
        let first_key = key.into();
        assert_eq!(reset_and_open(&rows).err(), Some(StoreError::ForeignRows { first_key }));
        assert_eq!(COMMITS.take(), [rows]);
    }
}

#[test]
fn a_restore_does_not_claim_rows_that_appeared_after_the_open() {
    let store = reset_and_open(&Rows::new()).unwrap();
    Database.commit(many_rows()).unwrap();
    let failing = Err(StoreError::other("the source is gone"));
    let restored = store.restore(Lsn(10), &mut [failing].into_iter());
    assert!(matches!(restored, Err(StoreError::ForeignRows { .. })), "{restored:?}");
    assert!(current() == many_rows());
}

#[test]
fn a_crash_at_any_commit_of_a_restore_or_of_its_removal_leaves_all_rows_or_none() {
    let store = reset_and_open(&Rows::new()).unwrap();
    store.restore(Lsn(10), &mut many_rows().into_iter().map(Ok)).unwrap();
    let mut commits = COMMITS.take();
    let complete = reset_and_open(&commits.pop().unwrap()).unwrap();
    let restored: Result<Rows, _> = complete.snapshot(&KeyRange::all()).unwrap().collect();
    assert_eq!(complete.applied(), Lsn(10));
    assert!(restored == Ok(many_rows()), "the complete restore has other rows");
    assert!(commits.len() > 3);

    for during_restore in commits {
        reset_and_open(&during_restore).unwrap();
        for during_removal in COMMITS.take() {
            assert_eq!(reset_and_open(&during_removal).unwrap().applied(), Lsn::ZERO);
            assert!(current().is_empty());
        }
    }
}

#[test]
fn a_restore_that_the_database_does_not_return_unchanged_is_undone() {
    let store = reset_and_open(&Rows::new()).unwrap();
    store.restore(Lsn(10), &mut [Ok(("row".into(), "lossy".into()))].into_iter()).unwrap_err();
    assert_eq!((store.applied(), current()), (Lsn::ZERO, Rows::new()));
}
