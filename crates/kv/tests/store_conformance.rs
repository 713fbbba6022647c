//! Both stores pass the whole conformance suite. The store on disk also passes with a tiny
//! memtable. It then makes checkpoints on its own, in the middle of runs, and compacts all the
//! time.

use std::path::Path;

use bytes::Bytes;
use outrigger_kv::internals::{LsmOptions, LsmStore, MemoryStore};
use outrigger_replica::StoreError;
use outrigger_replica::conformance::{self, Harness};

use crate::store_support::put;

struct Memory;

impl Harness for Memory {
    type Store = MemoryStore;

    fn open(&self, dir: &Path) -> Result<MemoryStore, StoreError> {
        MemoryStore::open(dir)
    }

    fn crash(&self, store: MemoryStore, _: &Path) -> Result<MemoryStore, StoreError> {
        Ok(store.after_crash())
    }

    fn reopen(&self, store: MemoryStore, dir: &Path) -> Result<MemoryStore, StoreError> {
        self.crash(store, dir)
    }

    fn record(&self, key: u64, value: u64) -> Bytes {
        put(key.to_be_bytes().to_vec(), value.to_be_bytes().to_vec())
    }
}

struct Lsm(LsmOptions);

impl Harness for Lsm {
    type Store = LsmStore;

    fn open(&self, dir: &Path) -> Result<LsmStore, StoreError> {
        LsmStore::open(dir, self.0)
    }

    // Dropping a store flushes nothing, so this finds what a killed process leaves.
    fn crash(&self, store: LsmStore, dir: &Path) -> Result<LsmStore, StoreError> {
        self.reopen(store, dir)
    }

    fn record(&self, key: u64, value: u64) -> Bytes {
        Memory.record(key, value)
    }
}

fn passes<H: Harness>(harness: &H) {
    let scratch = tempfile::tempdir().unwrap();
    let report = conformance::run(harness, scratch.path());
    assert!(report.is_conformant(), "{report}");
    assert_eq!(report.passed.len(), conformance::checks::<H>().len());
}

#[test]
fn the_store_in_memory_conforms() {
    passes(&Memory);
}

#[test]
fn the_store_on_disk_conforms() {
    passes(&Lsm(LsmOptions::default()));
}

#[test]
#[ignore = "slow"]
fn the_store_on_disk_conforms_when_it_flushes_all_the_time() {
    passes(&Lsm(LsmOptions::default().with_memtable_bytes(6000)));
}
