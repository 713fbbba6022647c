//! Test support: factories for both stores, and a log of rows.
#![allow(unreachable_pub, reason = "test support")]

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_kv::{ClientId, LsmOptions, LsmStore, MemoryStore, Op, SessionLimits, Write};
use outrigger_replica::conformance::{StoreFactory, TestStore};
use outrigger_replica::{FileChunk, StoreError, StoreFiles};
use outrigger_wal::Lsn;
use outrigger_wal::format::{Record, RecordFlag};

/// Creates stores in memory.
#[derive(Default)]
pub struct Memory {
    stores: BTreeMap<u64, Arc<MemoryStore>>,
}

impl Memory {
    fn hand_out(&mut self, id: u64, store: MemoryStore) -> TestStore {
        let store = Arc::new(store);
        self.stores.insert(id, Arc::clone(&store));
        TestStore { id, state: store }
    }
}

impl StoreFactory for Memory {
    fn body(&self, key: u64, value: u64) -> Bytes {
        put(key.to_be_bytes().to_vec(), value.to_be_bytes().to_vec())
    }

    fn create(&mut self) -> Result<TestStore, StoreError> {
        let id = self.stores.len() as u64;
        Ok(self.hand_out(id, MemoryStore::new(SessionLimits::default())))
    }

    fn reopen(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        self.crash(subject)
    }

    fn crash(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        let after = self.stores[&subject.id].after_crash();
        Ok(self.hand_out(subject.id, after))
    }
}

/// Creates stores on disk, below a temporary directory.
pub struct Lsm {
    dir: tempfile::TempDir,
    options: LsmOptions,
    made: u64,
}

impl Lsm {
    pub fn new(options: LsmOptions) -> Self {
        Self { dir: tempfile::tempdir().unwrap(), options, made: 0 }
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn open(&self, id: u64) -> Result<TestStore, StoreError> {
        let store = Arc::new(LsmStore::open(&self.path(id), self.options)?);
        Ok(TestStore { id, state: store })
    }
}

impl StoreFactory for Lsm {
    fn body(&self, key: u64, value: u64) -> Bytes {
        put(key.to_be_bytes().to_vec(), value.to_be_bytes().to_vec())
    }

    fn create(&mut self) -> Result<TestStore, StoreError> {
        self.made += 1;
        self.open(self.made)
    }

    fn reopen(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        let id = subject.id;
        drop(subject);
        self.open(id)
    }

    // Dropping a store flushes nothing, so this finds what a killed process leaves.
    fn crash(&mut self, subject: TestStore) -> Result<TestStore, StoreError> {
        self.reopen(subject)
    }

    fn open_files(&mut self, mut files: StoreFiles) -> Result<TestStore, StoreError> {
        self.made += 1;
        let directory = self.path(self.made);
        while let Some(FileChunk { position, bytes }) = files.next_chunk(1000)? {
            let path = directory.join(&position.name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = std::fs::File::options().create(true).append(true).open(path).unwrap();
            assert_eq!(file.metadata().unwrap().len(), position.offset, "{position:?}");
            (&file).write_all(&bytes).unwrap();
        }
        self.open(self.made)
    }
}

/// Clones a directory with everything below it.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Bytes {
    let op = Op::Put { key: key.into(), value: value.into() };
    Write { client: ClientId::NONE, sequence: 0, op }.encode().unwrap()
}

/// Returns record number `n` of a log whose records are 1 KiB apart.
pub fn record(n: u64, body: Bytes) -> Record {
    let lsn = Lsn(4096 + n * 1024);
    Record { lsn, end: Lsn(lsn.0 + 1000), flag: RecordFlag::Record, body }
}
