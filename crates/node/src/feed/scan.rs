//! Finds the applied records after an LSN in the blocks of a replica's log.

use std::collections::VecDeque;
use std::fmt::Display;
use std::time::{Duration, SystemTime};

use outrigger_replica::Replica;
use outrigger_replica::internals::batches;
use outrigger_wal::{Block, Lsn, Record};

use super::source::{Change, OpenLog};
use crate::parts::{Assembly, is_last_part, records_of};
use crate::{Error, ErrorKind};

pub(super) struct Batch<T> {
    pub(super) changes: VecDeque<Change<T>>,
    pub(super) next: Position,
}

#[derive(Clone)]
pub(super) struct Position {
    /// The feed skips the changes that end up to this LSN.
    pub(super) seen: Lsn,
    /// `None` until the feed has begun to read.
    scan: Option<Scan>,
}

impl Position {
    pub(super) const fn after(seen: Lsn) -> Self {
        Self { seen, scan: None }
    }
}

/// One pass over the log, from a start that may lie inside a large record.
#[derive(Clone)]
struct Scan {
    start: Lsn,
    /// The start of the next block to read, at or before [`Position::seen`].
    block: Lsn,
    assembly: Assembly,
}

impl Scan {
    /// Begins shortly before `at`, or with the log if that is later. Bytes within a record may look
    /// like a block, so reading starts at a known block boundary.
    fn before(at: Lsn, replica: &Replica) -> Self {
        let start = replica.block_start_before(at);
        Self { start, block: start, assembly: Assembly::default() }
    }

    /// Returns the whole records after `seen`. If one of them began before this scan, the error is
    /// its end.
    fn join(&mut self, logged: &[Record], seen: Lsn) -> Result<Result<Vec<Record>, Lsn>, Error> {
        let mut records = Vec::new();
        for batch in batches(logged, Lsn::ZERO)? {
            let end = batch.last().map_or(Lsn::ZERO, |last| last.end);
            if !self.assembly.lacks_start_of(batch) {
                let complete = self.assembly.push(batch)?;
                records.extend(complete.filter(|_| end > seen).map(Record::from));
            } else if is_last_part(batch) && end > seen {
                return Ok(Err(end));
            }
        }
        Ok(Ok(records))
    }
}

/// Returns the next blocks if decoding them waits for neither the disk nor the store, and is quick.
pub(super) fn quick_blocks<T>(log: &dyn OpenLog<T>, from: &Position) -> Option<Vec<Block>> {
    let scan = from.scan.as_ref().filter(|scan| !scan.assembly.is_incomplete())?;
    if log.waits_for_store(from.seen) {
        return None;
    }

    // ORDER: blocks beyond this LSN may be truncated, and others be applied in their place.
    let applied = log.replica().applied_lsn();
    let mut blocks = log.replica().blocks_in_memory(scan.block)?;
    blocks.retain(|block| block.end() <= applied);
    Some(blocks)
}

/// Decodes the next applied changes. Unless it is given their blocks, this blocks on the disk.
pub(super) fn read_batch<T>(
    log: &dyn OpenLog<T>,
    Position { seen, scan }: Position,
    blocks: Option<Vec<Block>>,
) -> Result<Batch<T>, Error> {
    let replica = log.replica();
    let start = replica.log_start();

    // Blocks that were read for a scan are of no use to the one that replaces it.
    let (mut scan, blocks) = match scan {
        Some(scan) if scan.block >= start => (scan, blocks),
        _ => (Scan::before(seen, replica), None),
    };

    // ORDER: checked after the scan has begun, because it begins with the log if that is recycled
    // meanwhile.
    if scan.start > seen {
        return Err(not_retained(log, seen));
    }

    let blocks = match blocks {
        Some(blocks) => blocks,
        None => applied_blocks(replica, scan.block)?.ok_or_else(|| not_retained(log, seen))?,
    };

    let mut records = records_of(&blocks).map_err(|error| unreadable(scan.block, error))?;
    check_boundary(&blocks, seen)?;
    scan.block = blocks.last().map_or(scan.block, Block::end);

    if log.has_parts() {
        records = match scan.join(&records, seen)? {
            Ok(whole) => whole,
            Err(_) if scan.start <= start => return Err(not_retained(log, seen)),
            Err(end) => {
                // The next scan covers twice as much log.
                let earlier = Lsn(scan.start.0.saturating_sub(end.since(scan.start)));
                let next = Position { seen, scan: Some(Scan::before(earlier, replica)) };
                return Ok(Batch { changes: VecDeque::new(), next });
            }
        };
    } else {
        records.retain(|record| record.end > seen);
    }

    let mut changes = log.decode(records, seen)?.ok_or_else(|| not_retained(log, seen))?;
    for change in &mut changes {
        change.time = change.time.or_else(|| sealed_at(&blocks, change.end));
    }

    let next = Position { seen: seen.max(scan.block), scan: Some(scan) };
    Ok(Batch { changes: changes.into(), next })
}

/// Returns the lowest LSN after which every change can be read. This blocks on the disk.
pub(super) fn first_readable<T>(log: &dyn OpenLog<T>) -> Result<Lsn, Error> {
    let replica = log.replica();
    let mut start = replica.log_start();
    let mut at = start;

    // The log may begin with the last parts of a record.
    'parts: while log.has_parts() {
        let Some(blocks) = applied_blocks(replica, at)? else {
            start = replica.log_start();
            at = start;
            continue;
        };
        let Some(last) = blocks.last() else { break };

        let records = records_of(&blocks).map_err(|error| unreadable(at, error))?;
        for batch in batches(&records, Lsn::ZERO)? {
            if is_last_part(batch) {
                start = batch.last().map_or(start, |last| last.end);
                break 'parts;
            }
            if !Assembly::default().lacks_start_of(batch) {
                break 'parts;
            }
        }
        at = last.end();
    }

    Ok(start.max(log.decodes_from()))
}

/// Reads some applied blocks from the one that starts at `from`. Returns `None` if that is recycled.
fn applied_blocks(replica: &Replica, from: Lsn) -> Result<Option<Vec<Block>>, Error> {
    // ORDER: blocks beyond this LSN may be truncated, and others be applied in their place.
    let applied = replica.applied_lsn();
    match replica.read_blocks(from) {
        Ok(mut blocks) => {
            blocks.retain(|block| block.end() <= applied);
            Ok(Some(blocks))
        }
        Err(outrigger_wal::Error::Recycled { .. }) => Ok(None),
        Err(error) => Err(unreadable(from, error)),
    }
}

/// Refuses an LSN within one of `blocks` at which no record begins or ends. No replica of this log
/// has returned it, so nothing tells which changes its subscriber has seen.
fn check_boundary(blocks: &[Block], lsn: Lsn) -> Result<(), Error> {
    let Some(block) = blocks.iter().find(|block| block.lsn() < lsn && lsn < block.end()) else {
        return Ok(());
    };

    let records = block.records().map_err(|error| unreadable(block.lsn(), error))?;
    if records.flatten().any(|record| record.lsn == lsn || record.end == lsn) {
        return Ok(());
    }
    Err(invalid_lsn(lsn, "no record begins or ends there"))
}

/// Returns when the primary sealed the block with the record that ends at `end`.
fn sealed_at(blocks: &[Block], end: Lsn) -> Option<SystemTime> {
    let block = blocks.get(blocks.partition_point(|block| block.end() < end))?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(block.header().sealed_micros))
}

fn not_retained<T>(log: &dyn OpenLog<T>, after: Lsn) -> Error {
    let first = first_readable(log).unwrap_or_else(|_| log.replica().log_start());
    let message =
        format!("this replica no longer has the changes after LSN {after}, only after {first}");
    Error::new(ErrorKind::NotRetained, message)
        .with_advice("try another replica, or start again from the state or from `log_range`")
}

pub(super) fn invalid_lsn(lsn: Lsn, reason: impl Display) -> Error {
    Error::new(ErrorKind::InvalidLsn, format!("a feed cannot start at LSN {lsn}: {reason}"))
        .with_advice(
            "pass an LSN exactly as it was received; one from another log, or one that a forced \
             recovery or a restore has lost, needs a new start from the state or from `log_range`",
        )
}

fn unreadable(at: Lsn, cause: impl Display) -> Error {
    Error::new(ErrorKind::CorruptLog, format_args!("cannot read the log at LSN {at}: {cause}"))
}
