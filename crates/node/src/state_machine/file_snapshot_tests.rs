//! Tests of the ownership check, snapshots and imports of on-disk state machines.

use std::path::{Path, PathBuf};

use outrigger_replica::{FingerprintJob, StateStore, StoreError};
use outrigger_wal::Lsn;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::{NodeEntries, OnDiskStateMachine, OnDiskStore};

/// The total, and the node's entries.
type Contents = (u64, NodeEntries);

pub(crate) struct Changes {
    total: u64,
    entries: NodeEntries,
    surplus: u64,
}

/// A sum in a file.
pub(crate) type Sum = VersionedSum<0>;

pub(crate) struct VersionedSum<const VERSION: u32> {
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
    pub(crate) is_corrupt: bool,
}

impl<const VERSION: u32> VersionedSum<VERSION> {
    pub(crate) fn existing(total: u64) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &(total, NodeEntries::new())).unwrap();
        dir
    }

    pub(crate) fn total(&self) -> u64 {
        self.contents.lock().0
    }
}

fn save(dir: &Path, contents: &Contents) -> Result<(), StoreError> {
    std::fs::create_dir(dir.join("nested")).ok();
    let bytes = postcard::to_vec(contents).unwrap();
    std::fs::write(dir.join("nested/sum"), bytes).map_err(StoreError::other)
}

impl<const VERSION: u32> OnDiskStateMachine for VersionedSum<VERSION> {
    type Command = u64;
    type Reply = u64;
    type Options = SumOptions;
    type Transaction<'a> = Changes;

    const STATE_VERSION: u32 = VERSION;

    fn open(dir: &Path, &options: &SumOptions) -> Result<Self, StoreError> {
        let file = std::fs::read(dir.join("nested/sum"));
        let contents = file.map(|bytes| postcard::from_bytes(&bytes).unwrap()).unwrap_or_default();
        save(dir, &contents)?;
        let sum = Self { dir: dir.to_owned(), contents: Mutex::new(contents), options };
        if options.fails_to_open { Err(StoreError::other("a crash")) } else { Ok(sum) }
    }

    fn begin(&self) -> Result<Changes, StoreError> {
        let (total, entries) = self.contents.lock().clone();
        Ok(Changes { total, entries, surplus: self.options.surplus })
    }

    fn apply(changes: &mut Changes, add: u64) -> Result<u64, StoreError> {
        changes.total += add + changes.surplus;
        Ok(changes.total)
    }

    fn set_node_entry(
        changes: &mut Changes,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        match value {
            Some(value) => changes.entries.insert(key.to_vec(), value.to_vec()),
            None => changes.entries.remove(key),
        };
        Ok(())
    }

    fn commit(&self, changes: Changes) -> Result<(), StoreError> {
        *self.contents.lock() = (changes.total, changes.entries);
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        save(&self.dir, &self.contents.lock())
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        Ok(self.contents.lock().1.clone())
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        if self.options.writes_no_files { Ok(()) } else { save(dir, &self.contents.lock()) }
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let total = self.total();
        Ok(Some(FingerprintJob::new(move |fingerprint| fingerprint.add(total.to_le_bytes()))))
    }

    fn verify(&self, _: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        if self.options.is_corrupt { Err(StoreError::other("a wrong checksum")) } else { Ok(()) }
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
    let sound = SumOptions::default();
    for fault in
        [SumOptions { writes_no_files: true, ..sound }, SumOptions { is_corrupt: true, ..sound }]
    {
        open(&dir, fault).unwrap().snapshot().unwrap_err();
        assert_eq!(copies(), 0);
    }
}

#[test]
fn a_database_with_other_rows_is_refused_and_loses_nothing() {
    // A row may have the key of the store's mark, and a value with the length of an LSN.
    for key in [&b"row"[..], b"\0", b"", b"\0\x01"] {
        let dir = tempfile::tempdir().unwrap();
        let contents = (5, NodeEntries::from([(key.to_vec(), b"8 bytes.".to_vec())]));
        save(dir.path(), &contents).unwrap();
        let options = SumOptions::default();

        let path = dir.path().to_owned();
        assert_eq!(open(&dir, options).err(), Some(StoreError::ForeignDatabase { path }));

        let imported = tempfile::tempdir().unwrap();
        OnDiskStore::<Sum>::import(dir.path(), imported.path(), Lsn(10), &options).unwrap_err();
        assert_eq!(Sum::open(dir.path(), &options).unwrap().contents.into_inner(), contents);
    }
}

#[test]
fn an_older_program_refuses_a_database_that_a_newer_one_has_opened_and_its_copies() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    drop(open(&dir, SumOptions::default()).unwrap());

    let newer = OnDiskStore::<VersionedSum<1>>::open(dir.path(), &SumOptions::default().into());
    drop(newer.unwrap().copy_through_snapshot(copy.path()).unwrap());

    for dir in [dir, copy] {
        let refused = open(&dir, SumOptions::default());
        assert!(matches!(refused, Err(StoreError::NewerState { found: 1, supported: 0, .. })));
    }
}
