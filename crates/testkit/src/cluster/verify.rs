//! The proof that no acknowledged row was lost, and that no two primaries acknowledged at once.
//!
//! A row counts as present only if the cluster serves it, and if the files of every stopped replica
//! have it too: the log at the LSN that the acknowledgement named, unless that part was recycled,
//! and the store with the last value that was written to its key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::placement::CATALOG;
use outrigger_kv::internals::{LsmOptions, LsmStore, Op, Rows, Write};
use outrigger_replica::StateStore;
use outrigger_wal::internals::disk::{PlainDisk, PlainOptions};
use outrigger_wal::internals::scan_blocks;
use outrigger_wal::{Block, Lsn, RecordFlag, ShardId};
use serde::Serialize;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::{Ack, Cluster, Error, WritePath, error_at};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_PROBLEMS: usize = 10;

/// What [`verify`] has found.
#[derive(Debug, Default, Serialize)]
pub struct Verification {
    /// Acknowledged rows.
    pub acked: usize,
    /// Rows that a replica acknowledged to a client connected to it alone.
    pub acked_by_replicas: usize,
    /// Acknowledged rows that are missing somewhere, or have another value.
    pub lost: usize,
    /// Rows that an epoch acknowledged although a newer one had acknowledged others before they
    /// were sent. Epochs in which two replicas acknowledged count, too.
    pub out_of_turn: usize,
    /// Epochs that acknowledged a row.
    pub epochs: usize,
    /// Shards whose stores were compared.
    pub compared: usize,
    /// Shards whose stores have the same rows at the same LSN.
    pub equal: usize,
    /// Logs of data shards.
    pub logs: usize,
    /// Logs in which `outrigger wal verify` finds no error.
    pub sound: usize,
    /// Whether the logs of each shard, and of the catalog, have the same bytes where they overlap.
    pub logs_identical: bool,
    /// Descriptions of the first problems.
    pub problems: Vec<String>,
    /// The blocks that were found in all logs of a shard.
    #[serde(skip)]
    common_blocks: BTreeMap<ShardId, Blocks>,
}

/// The blocks of a log by their LSN.
type Blocks = BTreeMap<u64, BlockDigest>;

#[derive(PartialEq, Eq, Debug)]
struct BlockDigest {
    end: u64,
    stored_bytes: u64,
    hash: u128,
}

/// The CRC-32 of the last value of each key; `None` if the key was deleted.
type Values = BTreeMap<Bytes, Option<u32>>;

/// Reads all rows of a healthy cluster without load, shuts it down, and checks its files.
pub async fn verify(cluster: &Cluster, acks: Vec<Ack>) -> Result<Verification, Error> {
    let served = cluster.scan().await?.into_iter();
    let served: Values = served.map(|(key, value)| (key, Some(crc32fast::hash(&value)))).collect();
    cluster.shut_down(STOP_TIMEOUT).await?;

    let mut verification = Verification { logs_identical: true, ..Verification::default() };
    for placed in cluster.layout.instances.iter().filter(|placed| placed.shard != CATALOG) {
        verification.logs += 1;
        match cluster.run(&["wal", "verify", &placed.location.data_dir]).await {
            Ok(_) => verification.sound += 1,
            Err(error) => verification.report(error.to_string()),
        }
    }

    let shards = cluster.shards().into_iter().chain([CATALOG]);
    let data_dirs = |shard| -> Vec<PathBuf> {
        cluster.replicas(shard).map(|placed| PathBuf::from(&placed.location.data_dir)).collect()
    };
    let shards: Vec<_> = shards.map(|shard| (shard, data_dirs(shard))).collect();

    // The files are read on another thread, so that the caller can still react to Ctrl-C.
    let checking = tokio::task::spawn_blocking(move || {
        for (shard, dirs) in shards {
            let mut acks: Vec<_> = acks.iter().filter(|ack| ack.shard == shard).collect();
            acks.sort_by_key(|ack| ack.acked_at);
            verification.check_epochs(&acks);
            verification.check_shard(shard, &dirs, &acks, &served)?;
        }
        Ok(verification)
    });
    checking.await?
}

impl Verification {
    /// Returns whether something was checked, and nothing is wrong.
    pub const fn is_good(&self) -> bool {
        self.acked > 0 && self.compared > 0 && self.problems.is_empty()
    }

    /// Returns the stored bytes of the blocks in this range of a shard's log. `None` unless the
    /// logs of its replicas were compared from before the range up to its end.
    pub fn compared_bytes(&self, shard: ShardId, range: Range<u64>) -> Option<u64> {
        let blocks = self.common_blocks.get(&shard)?;
        let first = blocks.keys().next()?;
        let last = blocks.values().next_back()?;
        if range.start <= *first || last.end < range.end {
            return None;
        }

        let within = blocks.iter().filter(|(lsn, _)| range.contains(lsn));
        Some(within.map(|(_, block)| block.stored_bytes).sum())
    }

    fn report(&mut self, problem: String) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(problem);
        }
    }

    /// Takes the acknowledgements of one shard, in the order of their arrival.
    fn check_epochs(&mut self, acks: &[&Ack]) {
        self.acked += acks.len();

        // For each acknowledgement, the newest epoch among it and all earlier ones.
        let mut newest_so_far = Vec::<Option<u64>>::new();
        let mut primary_by_epoch = BTreeMap::new();
        for ack in acks {
            let epoch = ack.position.epoch;
            let before = acks.partition_point(|other| other.acked_at < ack.started_at);
            let newest = before.checked_sub(1).and_then(|index| newest_so_far.get(index));
            let mut is_late = newest.is_some_and(|newest| *newest > epoch);

            if let WritePath::Replica(dbid) = ack.path {
                self.acked_by_replicas += 1;
                let primary = *primary_by_epoch.entry(epoch).or_insert(dbid);
                is_late |= primary != dbid;
            }

            if is_late && epoch.is_some() {
                self.out_of_turn += 1;
                self.report(format!("acknowledged by an outdated primary: {ack:?}"));
            }
            newest_so_far.push(newest_so_far.last().map_or(epoch, |last| epoch.max(*last)));
        }

        self.epochs += acks.iter().map(|ack| ack.position.epoch).collect::<BTreeSet<_>>().len();
    }

    fn check_shard(
        &mut self,
        shard: ShardId,
        dirs: &[PathBuf],
        acks: &[&Ack],
        served: &Values,
    ) -> Result<(), Error> {
        let mut lost = BTreeSet::new();
        let mut stores = BTreeSet::new();
        let mut common = None;
        for dir in dirs {
            let log = Log::read(dir, shard).map_err(|cause| error_at(dir, cause))?;
            if shard != CATALOG {
                let missing = log.missing_rows(dir, acks, served);
                lost.extend(missing.map_err(|cause| error_at(dir, cause))?);
                stores.insert(store_digest(dir)?);
            }

            common = Some(match common {
                Some(common) => self.intersect(shard, common, &log.blocks),
                None => log.blocks,
            });
        }
        self.common_blocks.insert(shard, common.unwrap_or_default());
        self.lost += lost.iter().map(|(index, _)| index).collect::<BTreeSet<_>>().len();
        for (_, problem) in lost {
            self.report(problem);
        }

        if shard != CATALOG {
            self.compared += 1;
        }
        match stores.len() {
            0 => {}
            1 => self.equal += 1,
            _ => self.report(format!("the stores of shard {shard} differ: {stores:?}")),
        }
        Ok(())
    }

    /// Returns the blocks of one log in the range that another one has too, and checks that the two
    /// agree there.
    fn intersect(&mut self, shard: ShardId, mut blocks: Blocks, other: &Blocks) -> Blocks {
        let first = other.keys().next();
        let last = other.keys().next_back();
        blocks.retain(|lsn, _| first <= Some(lsn) && Some(lsn) <= last);
        if let Some((lsn, _)) = blocks.iter().find(|(lsn, block)| other.get(lsn) != Some(block)) {
            self.logs_identical = false;
            self.report(format!("the logs of shard {shard} differ at {}", Lsn(*lsn)));
        }
        blocks
    }
}

/// What the log of a stopped replica holds.
#[derive(Default)]
struct Log {
    start: u64,
    blocks: Blocks,
    /// The key and the CRC-32 of the value of each row, by the LSN of its record.
    rows: BTreeMap<u64, (Bytes, u32)>,
    latest: Values,
}

impl Log {
    fn read(dir: &Path, shard: ShardId) -> Result<Self, Error> {
        let mut disk = PlainDisk::open(PlainOptions::new(dir.join("wal")))?;
        let mut log = Self::default();
        if let Err(outrigger_wal::Error::Recycled { start, .. }) = scan_blocks(&mut disk, Lsn::ZERO)
        {
            log.start = start.0;
        }

        for block in scan_blocks(&mut disk, Lsn(log.start))? {
            let block = block?;
            let stored_bytes = block.stored().len() as u64;
            let hash = xxh3_128(block.stored());
            log.blocks
                .insert(block.lsn().0, BlockDigest { end: block.end().0, stored_bytes, hash });
            if shard != CATALOG {
                log.add_rows(&block)?;
            }
        }

        Ok(log)
    }

    fn add_rows(&mut self, block: &Block) -> Result<(), Error> {
        for record in block.records()? {
            let record = record?;
            if record.flag == RecordFlag::Void {
                continue;
            }

            // The keys are copied, because a slice would keep its whole block in memory.
            match Write::decode(&record.body)?.op {
                Op::Put { key, value } => {
                    let key = Bytes::copy_from_slice(&key);
                    let crc32 = crc32fast::hash(&value);
                    self.latest.insert(key.clone(), Some(crc32));
                    self.rows.insert(record.lsn.0, (key, crc32));
                }
                Op::Delete { key } => {
                    self.latest.insert(Bytes::copy_from_slice(&key), None);
                }
                _ => {}
            }
        }

        Ok(())
    }

    /// Returns the index of each acknowledgement whose row is not where it must be, and why.
    fn missing_rows(
        &self,
        dir: &Path,
        acks: &[&Ack],
        served: &Values,
    ) -> Result<Vec<(usize, String)>, Error> {
        let store = LsmStore::open(&dir.join("store"), LsmOptions::default())?;
        let mut missing = Vec::new();
        for (index, Ack { key, value_crc32, position, .. }) in acks.iter().enumerate() {
            let must_be_logged = position.epoch.is_some() && position.lsn.0 >= self.start;
            let is_logged = self.rows.get(&position.lsn.0) == Some(&(key.clone(), *value_crc32));

            // A later write to the key may have been committed without being acknowledged.
            let expected = self.latest.get(key).copied().unwrap_or(Some(*value_crc32));
            let place = if must_be_logged && !is_logged {
                "its log"
            } else if store.get(key)?.map(|value| crc32fast::hash(&value)) != expected {
                "its store"
            } else if served.get(key).copied().flatten() != expected {
                "a scan of its shard"
            } else {
                continue;
            };

            let dir = dir.display();
            let lsn = position.lsn;
            missing.push((index, format!("{dir}: {place} lacks {key:?}, acknowledged at {lsn}")));
        }

        Ok(missing)
    }
}

/// Returns the LSN of the closed store in a data directory, the number of its rows, and their hash.
pub fn store_digest(dir: &Path) -> Result<(Lsn, usize, u128), Error> {
    let dir = dir.join("store");
    let failed = |cause| error_at(&dir, cause);
    let store = LsmStore::open(&dir, LsmOptions::default()).map_err(failed)?;
    let lsn = store.applied();
    let mut count = 0;
    let mut hash = Xxh3::new();

    for pair in store.rows() {
        let (key, value) = pair.map_err(failed)?;
        count += 1;
        for part in [&key, &value] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
    }
    Ok((lsn, count, hash.digest128()))
}

#[cfg(test)]
mod tests {
    use outrigger_cluster::internals::Dbid;
    use outrigger_kv::CommitPosition;

    use super::*;

    fn ack(path: WritePath, epoch: Option<u64>, started_ms: u64, acked_ms: u64) -> Ack {
        Ack {
            writer: 0,
            shard: ShardId(0),
            path,
            key: Bytes::new(),
            value_crc32: 0,
            position: CommitPosition { epoch, ..CommitPosition::default() },
            started_at: Duration::from_millis(started_ms),
            acked_at: Duration::from_millis(acked_ms),
        }
    }

    fn out_of_turn(first: Ack, second: Ack) -> usize {
        let mut verification = Verification::default();
        verification.check_epochs(&[&first, &second]);
        verification.out_of_turn
    }

    #[test]
    fn an_old_epoch_that_acknowledges_after_a_newer_one_is_found() {
        let old = WritePath::Replica(Dbid(1));
        let newer = || ack(WritePath::Routed, Some(2), 20, 30);

        // The row was sent before the newer epoch acknowledged anything, so it may also have been
        // decided before.
        assert_eq!(out_of_turn(newer(), ack(old, Some(1), 10, 50)), 0);
        assert_eq!(out_of_turn(newer(), ack(old, Some(1), 31, 50)), 1);

        // Settled so late that its epoch is no longer known, which proves nothing.
        assert_eq!(out_of_turn(newer(), ack(old, None, 31, 50)), 0);
    }

    #[test]
    fn two_replicas_that_acknowledge_in_one_epoch_are_found() {
        let [first, second] = [1, 2].map(|dbid| WritePath::Replica(Dbid(dbid)));
        assert_eq!(out_of_turn(ack(first, Some(1), 1, 2), ack(second, Some(1), 3, 4)), 1);
    }

    #[test]
    fn logs_must_agree_only_where_they_overlap() {
        let are_identical = |other: &[(u64, u128)]| {
            let block = |&(lsn, hash)| (lsn, BlockDigest { end: lsn + 1, stored_bytes: 1, hash });
            let blocks = [(0, 7), (1, 8), (2, 9)].iter().map(block).collect();
            let mut verification = Verification { logs_identical: true, ..Verification::default() };
            verification.intersect(ShardId(0), blocks, &other.iter().map(block).collect());
            verification.logs_identical
        };
        assert!(are_identical(&[(1, 8), (2, 9), (3, 1)]));
        assert!(!are_identical(&[(1, 8), (2, 1)]));
    }

    #[test]
    fn a_row_that_a_log_or_a_store_lacks_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let place = |log: &Log| {
            let acked = Ack { key: "a".into(), ..ack(WritePath::Routed, Some(1), 0, 1) };
            log.missing_rows(dir.path(), &[&acked], &Values::new()).unwrap().remove(0).1
        };
        let mut log = Log::default();
        assert!(place(&log).contains("its log lacks"));

        log.rows.insert(0, ("a".into(), 0));
        assert!(place(&log).contains("its store lacks"));
    }
}
