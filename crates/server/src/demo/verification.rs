//! Verification that nothing was lost: compares every line of the ack log with the logs and stores
//! of all replicas.
//!
//! It reads the files of stopped replicas, without the code that served them. An acknowledged row
//! counts as present only under two conditions:
//!
//! - In the log of every replica, the record at its LSN has its key and value.
//! - Every store holds the last record of its key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_kv::lsm::{LsmOptions, LsmStore};
use outrigger_kv::store::{Op, Rows, Write};
use outrigger_wal::disk::plain::{PlainDisk, PlainOptions};
use outrigger_wal::format::{Block, RecordFlag};
use outrigger_wal::verify::blocks;
use outrigger_wal::{Lsn, ShardId};

use crate::Error;
use crate::load::ack_log::Ack;

/// Replicas of one shard.
#[derive(Clone, Debug)]
pub(super) struct ShardReplicas {
    pub(super) shard: ShardId,
    /// Data directories.
    pub(super) dirs: Vec<PathBuf>,
    /// Log range that a replica missed. Its blocks are counted, and must lie within the compared
    /// range.
    pub(super) missed_range: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Verification {
    pub(super) rows_acked: u64,
    pub(super) rows_lost: u64,
    /// Descriptions of the first losses.
    pub(super) losses: Vec<String>,
    pub(super) logs_identical: bool,
    /// Whether the logs were compared on both sides of each point from which a replica missed data.
    pub(super) divergences_compared: bool,
    /// Stored bytes of the blocks that replicas missed.
    pub(super) missed_bytes: u64,
}

impl Verification {
    fn add_loss(&mut self, what: String) {
        self.rows_lost = self.rows_lost.saturating_add(1);
        if self.losses.len() < 5 {
            self.losses.push(what);
        }
    }
}

/// Last record of each key: its LSN, and the CRC-32 of its value (`None` if the key was deleted).
type Latest = BTreeMap<Bytes, (u64, Option<u32>)>;

/// Compares acknowledgements with the logs and stores of all replicas. Of the catalog, only the
/// logs are compared.
pub(super) fn verify(
    acks: Vec<Ack>,
    shards: &[ShardReplicas],
    catalog: &ShardReplicas,
) -> Result<Verification, Error> {
    let mut report = Verification {
        rows_acked: acks.len() as u64,
        logs_identical: true,
        divergences_compared: true,
        ..Verification::default()
    };
    let mut by_shard: BTreeMap<i32, Vec<Ack>> = BTreeMap::new();
    for ack in acks {
        by_shard.entry(ack.shard).or_default().push(ack);
    }
    for replicas in shards {
        let mut acks = by_shard.remove(&replicas.shard.0).unwrap_or_default();
        acks.sort_by_key(|ack| ack.lsn);
        compare(replicas, &mut report)?;
        for dir in &replicas.dirs {
            let latest = check_log(dir, &acks, &mut report)?;
            check_store(dir, &acks, &latest, &mut report)?;
        }
    }
    compare(catalog, &mut report)?;
    for ack in by_shard.into_values().flatten() {
        report.add_loss(format!("shard {} of row {} is not in the cluster", ack.shard, ack.key));
    }
    Ok(report)
}

fn open_log(dir: &Path) -> Result<PlainDisk, Error> {
    let mut options = PlainOptions::new(dir.join("wal"));
    options.threads = 1;
    PlainDisk::open(options).map_err(|fault| verify_error(dir, &fault.to_string()))
}

fn verify_error(dir: &Path, cause: &str) -> Error {
    Error::path(dir, cause.to_owned(), "keep the folder and check it with `outrigger wal verify`")
}

/// Compares the logs of all replicas byte by byte, over the range that they share.
fn compare(replicas: &ShardReplicas, report: &mut Verification) -> Result<(), Error> {
    let missed_range = replicas.missed_range.unwrap_or((0, 0));
    let (mut first, mut end) = (None, 0);
    let [one, others @ ..] = replicas.dirs.as_slice() else { return Ok(()) };
    for other in others {
        let (mut one_disk, mut other_disk) = (open_log(one)?, open_log(other)?);
        let log_error =
            |dir: &Path, error: outrigger_wal::Error| verify_error(dir, &error.to_string());
        let ones = blocks(&mut one_disk, Lsn::ZERO).map_err(|error| log_error(one, error))?;
        let theirs = blocks(&mut other_disk, Lsn::ZERO).map_err(|error| log_error(other, error))?;
        for (a, b) in ones.zip(theirs) {
            let a = a.map_err(|error| log_error(one, error))?;
            let b = b.map_err(|error| log_error(other, error))?;
            first = first.or(Some(a.lsn().0));
            if a.lsn() != b.lsn() || a.stored() != b.stored() {
                report.logs_identical = false;
                let text = format!("the logs of shard {} differ at {}", replicas.shard, a.lsn());
                report.losses.push(text);
                return Ok(());
            }
            if a.lsn().0 >= missed_range.0 && a.lsn().0 < missed_range.1 {
                let bytes = a.stored().len() as u64;
                report.missed_bytes = report.missed_bytes.saturating_add(bytes);
            }
            end = a.end().0;
        }
    }
    let both_sides = replicas
        .missed_range
        .is_none_or(|(from, to)| first.is_some_and(|at| at < from) && to <= end);
    report.divergences_compared &= both_sides;
    Ok(())
}

fn check_log(dir: &Path, acks: &[Ack], report: &mut Verification) -> Result<Latest, Error> {
    let mut disk = open_log(dir)?;
    let mut latest = Latest::new();
    let mut expected_acks = acks.iter().peekable();
    for block in
        blocks(&mut disk, Lsn::ZERO).map_err(|error| verify_error(dir, &error.to_string()))?
    {
        let block = block.map_err(|error| verify_error(dir, &error.to_string()))?;
        for (lsn, write) in writes(&block).map_err(|cause| verify_error(dir, &cause))? {
            while let Some(ack) = expected_acks.next_if(|ack| ack.lsn < lsn) {
                report.add_loss(format!(
                    "{}: no record at LSN {} ({})",
                    dir.display(),
                    ack.lsn,
                    ack.key
                ));
            }
            let (key, value) = match write.op {
                Op::Put { key, value } => (key, Some(crc32fast::hash(&value))),
                Op::Delete { key } => (key, None),
                _ => continue,
            };
            if let Some(ack) = expected_acks.next_if(|ack| ack.lsn == lsn)
                && (ack.key.as_bytes() != &*key || Some(ack.value_crc32) != value)
            {
                report.add_loss(format!(
                    "{}: LSN {lsn} holds another row than {}",
                    dir.display(),
                    ack.key
                ));
            }
            latest.insert(key, (lsn, value));
        }
    }
    for ack in expected_acks {
        report.add_loss(format!(
            "{}: the log ends before LSN {} ({})",
            dir.display(),
            ack.lsn,
            ack.key
        ));
    }
    Ok(latest)
}

fn writes(block: &Block) -> Result<Vec<(u64, Write)>, String> {
    let mut found = Vec::new();
    for record in block.records().map_err(|error| error.to_string())? {
        let record = record.map_err(|error| error.to_string())?;
        if record.flag == RecordFlag::Void {
            continue;
        }
        let write = Write::decode(&record.body)
            .map_err(|error| format!("the record at {} cannot be read: {error}", record.lsn))?;
        found.push((record.lsn.0, write));
    }
    Ok(found)
}

fn check_store(
    dir: &Path,
    acks: &[Ack],
    latest: &Latest,
    report: &mut Verification,
) -> Result<(), Error> {
    let store = LsmStore::open(&dir.join("store"), LsmOptions::default())
        .map_err(|error| verify_error(dir, &error.to_string()))?;
    let mut seen = std::collections::BTreeSet::new();
    for ack in acks.iter().rev() {
        if !seen.insert(ack.key.as_str()) {
            continue;
        }
        let stored =
            store.get(ack.key.as_bytes()).map_err(|error| verify_error(dir, &error.to_string()))?;
        let expected = latest.get(ack.key.as_bytes());
        let is_present = expected.is_some_and(|(lsn, value)| {
            *lsn >= ack.lsn && *value == stored.as_ref().map(|value| crc32fast::hash(value))
        });
        if !is_present {
            report.add_loss(format!(
                "{}: the store does not hold the last value of {}",
                dir.display(),
                ack.key
            ));
        }
    }
    Ok(())
}
