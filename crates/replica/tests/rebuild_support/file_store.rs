//! Test support: a store that offers files. Each checkpoint is a table, and the file `current`
//! names the latest one.

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use outrigger_replica::{
    FileSource, KeyRange, Pair, PairStore, Snapshot, StateStore, StoreError, StoreFile, StoreFiles,
};
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;
use xxhash_rust::xxh3::xxh3_128;

pub struct FileStore {
    dir: PathBuf,
    pairs: PairStore,
}

impl FileStore {
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        std::fs::create_dir_all(dir.join("tables")).unwrap();
        let store = Self { dir: dir.to_owned(), pairs: PairStore::default() };
        if dir.join("current").exists() {
            let (at, _) = store.current()?;
            let mut table =
                Bytes::from(std::fs::read(dir.join(format!("tables/{}", at.0))).unwrap());
            let mut field = || table.try_get_u32().ok().map(|len| table.split_to(len as usize));
            store.pairs.restore(at, &mut std::iter::from_fn(|| field().zip(field()).map(Ok)))?;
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
        let mut table = Vec::new();
        for field in self.pairs.snapshot(&KeyRange::all())?.flatten().flat_map(<[_; 2]>::from) {
            table.put_u32(field.len().try_into().unwrap());
            table.put(field);
        }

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

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        self.pairs.snapshot(range)
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        self.pairs.restore(at, pairs)?;
        self.write_table()
    }

    fn files(&self) -> Result<Option<StoreFiles>, StoreError> {
        self.checkpoint()?;
        let (at, hash) = self.current()?;
        let name = format!("tables/{}", at.0);
        let table = FileSource::OnDisk { path: self.dir.join(&name), hash: Some(hash) };
        let current = FileSource::Inline(std::fs::read(self.dir.join("current")).unwrap().into());
        let files = vec![
            StoreFile { name, source: table },
            StoreFile { name: "current".to_owned(), source: current },
        ];
        Ok(Some(StoreFiles::new(at, files, ())))
    }
}
