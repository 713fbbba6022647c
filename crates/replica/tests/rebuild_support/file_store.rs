//! Test support: a store of several files. Each checkpoint is a table, and the file `current` names
//! the latest one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use outrigger_replica::{FileSource, PairStore, Snapshot, StateStore, StoreError, StoreFile};
use outrigger_wal::{Lsn, Record};
use xxhash_rust::xxh3::xxh3_128;

pub struct FileStore {
    dir: PathBuf,
    pub pairs: PairStore,
    pub is_closing: Arc<AtomicBool>,
    /// Further files that each snapshot has.
    pub extra_files: Vec<StoreFile>,
}

impl FileStore {
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        std::fs::create_dir_all(dir.join("tables")).unwrap();
        let mut store = Self {
            dir: dir.to_owned(),
            is_closing: Arc::default(),
            extra_files: Vec::new(),
            pairs: PairStore::default(),
        };
        if dir.join("current").exists() {
            let (at, _) = store.current()?;
            let table = std::fs::read(dir.join(format!("tables/{}", at.0))).unwrap();
            store.pairs =
                PairStore::from_files(&[("pairs".to_owned(), Bytes::from(table))].into())?;
        }
        Ok(store)
    }

    /// Returns the LSN and the hash of the latest table.
    fn current(&self) -> Result<(Lsn, u128), StoreError> {
        let current = std::fs::read(self.dir.join("current")).map_err(StoreError::other)?;
        let mut current = current.as_slice();
        Ok((Lsn(current.get_u64()), current.get_u128()))
    }

    fn write_table(&self) -> Result<(), StoreError> {
        let at = self.pairs.checkpointed();
        let table = super::files_of(&self.pairs).remove("pairs").unwrap();
        std::fs::write(self.dir.join(format!("tables/{}", at.0)), &table).unwrap();
        let current = [&at.0.to_be_bytes()[..], &xxh3_128(&table).to_be_bytes()].concat();
        std::fs::write(self.dir.join("current"), current).map_err(StoreError::other)
    }
}

impl StateStore for FileStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        self.pairs.apply(run)
    }

    fn applied(&self) -> Lsn {
        self.pairs.applied()
    }

    fn advance(&self, to: Lsn) {
        self.pairs.advance(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        if self.pairs.checkpointed() != self.pairs.checkpoint()? {
            self.write_table()?;
        }
        Ok(self.checkpointed())
    }

    fn checkpointed(&self) -> Lsn {
        self.pairs.checkpointed()
    }

    fn verify(&self, _: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        if self.dir.join("invalid").exists() {
            return Err(StoreError::other("the store has an invalid file"));
        }
        Ok(())
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.checkpoint()?;
        let (at, hash) = self.current()?;
        let name = format!("tables/{}", at.0);
        let table = FileSource::OnDisk { path: self.dir.join(&name), hash: Some(hash) };
        let current = FileSource::Inline(std::fs::read(self.dir.join("current")).unwrap().into());
        let mut files = vec![
            StoreFile { name, source: table },
            StoreFile { name: "current".to_owned(), source: current },
        ];
        files.extend_from_slice(&self.extra_files);
        let is_closing = Arc::clone(&self.is_closing);
        Ok(Snapshot::new(at, files, ()).revocable(move || is_closing.load(Ordering::Relaxed)))
    }
}
