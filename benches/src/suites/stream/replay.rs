//! Replay: how fast a replica applies its log, into a store that does nothing and into the default
//! store.
//!
//! The baseline of the default store is its bare tree, with the same rows. Neither reading the log
//! nor the network counts, because the blocks are in memory.

use std::path::Path;
use std::sync::mpsc::{channel, sync_channel};
use std::time::Instant;

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, Config, SequenceNumberCounter};
use outrigger_kv::internals::{ClientId, LsmOptions, LsmStore, Op, Write};
use outrigger_replica::StateStore;
use outrigger_replica::internals::Replay;
use outrigger_testkit::{Error, error_at};
use outrigger_wal::{Block, BlockBuilder, LogId, Lsn, RecordFlag, RunningHash, Seal};

use super::replica_pair::ReplicaPair;
use crate::suites::comparison::{compare, median};
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, Row};
use crate::suites::test_replica::NullStore;

/// Rows of a round: 120 MB.
const ROWS: u64 = 600_000;
const KEY_BYTES: usize = 16;
/// Key and value.
pub(super) const ROW_BYTES: usize = 200;
const PLAIN_RECORDS: u64 = 1_000_000;
const PLAIN_RECORD_BYTES: usize = 100;
/// Stored bytes that the store gets at once, as in a replica.
const BATCH_BYTES: usize = 2 << 20;
const BLOCK_BYTES: usize = 256 << 10;

/// Returns the key of row `number`. Keys are spread, so that the tree is not filled from one end.
fn key(number: u64) -> [u8; KEY_BYTES] {
    let spread = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (u128::from(spread) << 64 | u128::from(number)).to_be_bytes()
}

/// Returns the record of row `number`.
pub(super) fn row(number: u64, value: &Bytes) -> Result<Bytes, Error> {
    let op = Op::Put { key: Bytes::copy_from_slice(&key(number)), value: value.clone() };
    let write = Write { client: ClientId::NONE, sequence: 0, op };
    write.encode().map_err(|error| Error::from(error.to_string()))
}

/// Returns the value that all rows have.
pub(super) fn value() -> Bytes {
    Bytes::from(vec![b'v'; ROW_BYTES - KEY_BYTES])
}

/// Log of records, divided into batches for the store.
struct ReplayLog {
    batches: Vec<Vec<Block>>,
    records: u64,
}

impl ReplayLog {
    fn new(records: impl Iterator<Item = Result<Bytes, Error>>) -> Result<Self, Error> {
        let mut seal = Seal {
            log: LogId(7),
            lsn: Lsn(4096),
            epoch: 1,
            hash_before: RunningHash(1),
            durable: Lsn::ZERO,
            commit: Lsn::ZERO,
            sealed_micros: 0,
        };

        let mut log = Self { batches: vec![Vec::new()], records: 0 };
        let mut builder = BlockBuilder::new();
        let mut filled = 0;
        let mut batch_bytes = 0;

        for record in records {
            let record = record?;
            builder.push(&record, RecordFlag::Record);
            filled += record.len();

            if filled < BLOCK_BYTES {
                continue;
            }

            let block = std::mem::replace(&mut builder, BlockBuilder::new()).seal(&seal);
            seal.lsn = block.end();
            seal.hash_before = block.hash_after();
            log.records += u64::from(block.header().record_count);

            if batch_bytes >= BATCH_BYTES {
                log.batches.push(Vec::new());
                batch_bytes = 0;
            }

            if let Some(batch) = log.batches.last_mut() {
                batch.push(block);
            }

            batch_bytes += filled;
            filled = 0;
        }

        Ok(log)
    }

    /// Applies the whole log. Returns records per second.
    fn replay(&self, store: &dyn StateStore) -> Result<f64, Error> {
        let mut replay = Replay::new();
        let began = Instant::now();
        for blocks in &self.batches {
            let applied = replay.apply(store, blocks);
            applied?;
        }
        Ok(as_f64(self.records) / began.elapsed().as_secs_f64())
    }
}

/// Measures the path from blocks to records.
pub(super) fn into_null_store(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let record = Bytes::from(vec![b'r'; PLAIN_RECORD_BYTES]);
    let log = ReplayLog::new((0..PLAIN_RECORDS).map(|_| Ok(record.clone())))?;
    let turns = (0..pair.rounds).map(|_| {
        pair.interrupts.check()?;
        log.replay(&NullStore::default())
    });
    let ours = median(turns.collect::<Result<_, Error>>()?);
    Ok(vec![Row { ours, ..Row::default() }.with_aim("records/s", Aim::AtLeast(10e6))])
}

/// Measures the default store against its bare tree.
pub(super) fn into_lsm_store(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let value = value();
    let log = ReplayLog::new((0..ROWS).map(|number| row(number, &value)))?;
    let dir = pair.home().join("replay");
    let ours = || {
        pair.interrupts.check()?;
        with_dir(&dir, || {
            let store = LsmStore::open(&dir, LsmOptions::default());
            let store = store.map_err(|error| error_at(&dir, error))?;
            log.replay(&store)
        })
    };

    let bare = || with_dir(&dir, || fill_bare_tree(&dir, &value));
    let mut row = compare(pair.rounds, ours, bare)?;
    row.raw_method = Some("the bare tree, flushed in the background".to_owned());
    Ok(vec![row.with_aim("rows/s", Aim::RatioAtLeast(0.7))])
}

/// Runs `work` with a directory that exists only meanwhile.
pub(super) fn with_dir<T>(dir: &Path, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    std::fs::create_dir_all(dir).map_err(|cause| error_at(dir, cause))?;
    let done = work()?;
    std::fs::remove_dir_all(dir).map_err(|cause| error_at(dir, cause))?;
    Ok(done)
}

/// Inserts the rows into the bare tree, with memtables as large as the store's that are flushed in
/// the background. Returns rows per second.
fn fill_bare_tree(dir: &Path, value: &Bytes) -> Result<f64, Error> {
    let failed = |error: lsm_tree::Error| Error::from(format!("the bare tree: {error}"));
    let gone = "the bare tree's flushing thread has exited";
    let counter = SequenceNumberCounter::default;
    let tree: AnyTree = Config::new(dir, counter(), counter()).open().map_err(failed)?;
    let memtable_bytes = LsmOptions::default().memtable_bytes;
    let (flush, due) = sync_channel::<()>(0);
    let (done, flushed) = channel();
    std::thread::scope(|scope| {
        let flushing = &tree;
        scope.spawn(move || {
            while due.recv().is_ok() {
                let ended = flushing.flush(&flushing.get_flush_lock(), 0);
                if done.send(ended).is_err() {
                    return;
                }
            }
        });

        let mut busy = false;
        let began = Instant::now();
        for number in 0..ROWS {
            let (_, bytes) = tree.insert(key(number), value.as_ref(), number + 16);
            if bytes >= memtable_bytes {
                if busy {
                    flushed.recv().map_err(|_| gone)?.map_err(failed)?;
                }
                tree.rotate_memtable();
                flush.send(()).map_err(|_| gone)?;
                busy = true;
            }
        }

        let took = began.elapsed();
        drop(flush);
        Ok(as_f64(ROWS) / took.as_secs_f64())
    })
}
