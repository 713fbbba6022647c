//! Tests of a state on disk whose snapshots are files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_replica::{KeyRange, StateStore, StoreError};
use outrigger_wal::Lsn;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::{OnDiskStateMachine, OnDiskStore, Pairs};

/// The total, and the node's pairs.
type Contents = (u64, BTreeMap<Bytes, Bytes>);

pub(crate) struct Changes {
    total: u64,
    pairs: BTreeMap<Bytes, Bytes>,
    surplus: u64,
}

/// A sum in a file. Pairs can compare it, but cannot restore it.
pub(crate) struct Sum {
    dir: PathBuf,
    contents: Mutex<Contents>,
    options: SumOptions,
}

/// The faults of a [`Sum`].
#[derive(Clone, Copy, Default)]
pub(crate) struct SumOptions {
    /// Is added with each command.
    pub(crate) surplus: u64,
    pub(crate) writes_no_files: bool,
    pub(crate) fails_to_open: bool,
}

impl Sum {
    pub(crate) fn existing(total: u64) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &(total, BTreeMap::new())).unwrap();
        dir
    }

    pub(crate) fn total(&self) -> u64 {
        self.contents.lock().0
    }
}

fn save(dir: &Path, contents: &Contents) -> Result<(), StoreError> {
    std::fs::create_dir(dir.join("nested")).ok();
    let bytes = postcard::to_stdvec(contents).unwrap();
    std::fs::write(dir.join("nested/sum"), bytes).map_err(StoreError::other)
}

impl OnDiskStateMachine for Sum {
    type Command = u64;
    type Reply = u64;
    type Options = SumOptions;
    type Transaction<'a> = Changes;

    fn open(dir: &Path, &options: &SumOptions) -> Result<Self, StoreError> {
        let file = std::fs::read(dir.join("nested/sum"));
        let contents = file.map(|bytes| postcard::from_bytes(&bytes).unwrap()).unwrap_or_default();
        save(dir, &contents)?;
        let sum = Self { dir: dir.to_owned(), contents: Mutex::new(contents), options };
        if options.fails_to_open { Err(StoreError::other("a crash")) } else { Ok(sum) }
    }

    fn begin(&self) -> Result<Changes, StoreError> {
        let (total, pairs) = self.contents.lock().clone();
        Ok(Changes { total, pairs, surplus: self.options.surplus })
    }

    fn apply(changes: &mut Changes, add: u64) -> Result<u64, StoreError> {
        changes.total += add + changes.surplus;
        Ok(changes.total)
    }

    fn put(changes: &mut Changes, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        assert_eq!(key[0], 0);
        match value {
            Some(value) => changes.pairs.insert(key.to_vec().into(), value.to_vec().into()),
            None => changes.pairs.remove(key),
        };
        Ok(())
    }

    fn commit(&self, changes: Changes) -> Result<(), StoreError> {
        *self.contents.lock() = (changes.total, changes.pairs);
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        save(&self.dir, &self.contents.lock())
    }

    fn pairs(&self, range: &KeyRange) -> Result<Pairs, StoreError> {
        let (total, mut pairs) = self.contents.lock().clone();
        pairs.insert("total".into(), total.to_string().into());
        pairs.retain(|key, _| range.contains(key));
        Ok(Box::new(pairs.into_iter().map(Ok)))
    }

    fn file_snapshot(&self) -> Option<impl FnOnce(&Path) -> Result<(), StoreError>> {
        Some(
            |to: &Path| {
                if self.options.writes_no_files { Ok(()) } else { save(to, &self.contents.lock()) }
            },
        )
    }
}

fn open(dir: &TempDir, options: SumOptions) -> Result<OnDiskStore<Sum>, StoreError> {
    OnDiskStore::open(dir.path(), &options.into())
}

#[test]
fn a_database_of_somebody_else_is_refused_but_not_one_whose_creation_was_interrupted() {
    let existing = Sum::existing(5);
    let new = tempfile::tempdir().unwrap();
    for dir in [&existing, &new] {
        assert!(open(dir, SumOptions { fails_to_open: true, ..SumOptions::default() }).is_err());
    }
    assert!(open(&existing, SumOptions::default()).is_err());
    assert_eq!(Sum::open(existing.path(), &SumOptions::default()).unwrap().total(), 5);

    for _ in 0..2 {
        open(&new, SumOptions::default()).unwrap();
    }
}

#[test]
fn files_are_offered_only_if_they_open_as_the_state_and_no_copy_stays_behind() {
    let dir = tempfile::tempdir().unwrap();
    let copies = || dir.path().join("outrigger-snapshots").read_dir().map_or(0, Iterator::count);
    let store = open(&dir, SumOptions::default()).unwrap();
    store.advance(Lsn(10));

    let files = store.snapshot().unwrap();
    assert_eq!((files.at(), copies()), (Lsn(10), 1));

    // As if the process was killed.
    std::mem::forget(files);
    let store = open(&dir, SumOptions { writes_no_files: true, ..SumOptions::default() }).unwrap();
    store.snapshot().unwrap_err();
    assert_eq!(copies(), 0);
}
