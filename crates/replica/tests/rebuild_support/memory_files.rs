//! Test support: the files of a new store in memory, in a process that can be killed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_replica::internals::StagedFiles;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::Fuse;

pub type SharedFiles = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

pub struct MemoryFiles {
    pub staged: SharedFiles,
    pub old: BTreeMap<String, Bytes>,
    pub fuse: Fuse,
    /// How much of each file was read back.
    pub checked: BTreeMap<String, usize>,
}

fn part(file: &[u8], offset: u64, len: u32) -> Option<Bytes> {
    let rest = file.get(usize::try_from(offset).unwrap()..)?;
    rest.get(..len as usize).map(Bytes::copy_from_slice)
}

impl StagedFiles for MemoryFiles {
    fn read(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes> {
        part(self.staged.lock().get(name)?, offset, len)
    }

    fn read_old(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes> {
        part(self.old.get(name)?, offset, len)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        self.fuse.consume().map_err(StoreError::other)?;

        let mut staged = self.staged.lock();
        let file = staged.entry(name.to_owned()).or_default();
        let offset = usize::try_from(offset).unwrap();
        file.resize(file.len().max(offset + bytes.len()), 0);
        file[offset..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn read_back(&mut self, name: &str, len: u64, hash: u128) -> Result<(), StoreError> {
        self.fuse.consume().map_err(StoreError::other)?;

        let len = usize::try_from(len).unwrap();
        assert_eq!(xxh3_128(&self.staged.lock()[name][..len]), hash, "{name}");
        self.checked.insert(name.to_owned(), len);
        Ok(())
    }

    fn finish(&mut self) -> Result<(), StoreError> {
        for (name, file) in &*self.staged.lock() {
            assert_eq!(self.checked.get(name), Some(&file.len()), "{name} was not read back");
        }
        self.fuse.consume().map_err(StoreError::other)
    }
}
