//! Test support: copies of directories, and a log of rows.
#![allow(unreachable_pub, reason = "test support")]

use std::path::Path;

use bytes::Bytes;
use outrigger_kv::internals::{ClientId, Op, Write};
use outrigger_wal::{Lsn, Record, RecordFlag};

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

/// Returns the applied LSN of a store, and its fingerprint there.
pub fn state_of(store: &dyn outrigger_replica::StateStore) -> (Lsn, u64) {
    (store.applied(), store.fingerprint().unwrap().unwrap().run().unwrap())
}
