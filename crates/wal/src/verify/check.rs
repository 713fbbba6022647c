//! Checks of a log: its files, the chain, the records, and the bytes after the end.
//!
//! After a corrupt block, the checks continue at the next valid one, so that one finding does not
//! hide the others.

use super::{TornTail, VerifyReport};
use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, FileId};
use crate::error::Error;
use crate::format::{Block, CleanMark};
use crate::lsn::{InstanceId, Lsn, PAGE_BYTES};
use crate::recover::{
    Chain, ChainBreak, DurableMark, LogBytes, LogDirectory, Step, TailScan, Watermarks,
    WatermarksByEpoch, cap_at_next_epoch, is_zero, read_block, record_watermarks, scan_tail,
};

const DIRTY_PADDING: &str = "the padding after the block is not zero";

/// Checks the names, lengths and first blocks of the files.
pub(super) fn check_files(
    report: &mut VerifyReport,
    directory: &LogDirectory,
    identity: LogIdentity,
) {
    if let Some((file, found)) = directory.find_other_log(identity.log) {
        let cause = format!("belongs to log {found}, not to {}", identity.log);
        report.add_finding(file, Lsn::ZERO, cause);
    }

    if let Some(mark) = directory.clean_mark.valid()
        && mark.log != identity.log
    {
        let cause = format!("belongs to log {}, not to {}", mark.log, identity.log);
        report.add_finding(FileId::CleanMark, Lsn::ZERO, cause);
    }

    for (number, len) in &directory.segments {
        if *len != identity.segment_bytes {
            let cause = format!("has {len} bytes instead of {}", identity.segment_bytes);
            let lsn = Lsn(number.saturating_mul(identity.segment_bytes));
            report.add_finding(FileId::Segment(*number), lsn, cause);
        }
    }
}

/// Reports a lost segment of a standalone log, unless its file has a finding already.
pub(super) fn check_no_gap(
    report: &mut VerifyReport,
    directory: &LogDirectory,
    identity: LogIdentity,
) {
    let is_standalone = directory.find_other_writer(InstanceId::STANDALONE).is_none();
    if is_standalone
        && let Some(lost) = directory.find_lost_segment(identity.segment_bytes)
        && report.findings.iter().all(|finding| finding.file != lost.file)
    {
        report.add_finding(lost.file, lost.lsn, lost.cause);
    }
}

/// Reports the loss of the segment in which the chain ends, unless its file has a finding already.
pub(super) fn check_last_segment(
    disk: &mut BlockingDisk<'_>,
    bytes: &LogBytes,
    directory: &LogDirectory,
    report: &mut VerifyReport,
) -> Result<(), Error> {
    if let Some(lost) = directory.successor_mark.find_lost_unlocked(disk, bytes, report.end)?
        && report.findings.iter().all(|finding| finding.file != lost.file)
    {
        report.add_finding(lost.file, lost.lsn, lost.cause);
    }
    Ok(())
}

/// Checks a log that nothing identifies: it is all zeros, or its first write was torn.
pub(super) fn check_unidentified(
    disk: &mut BlockingDisk<'_>,
    directory: &LogDirectory,
    report: &mut VerifyReport,
) -> Result<(), Error> {
    const CHUNK_BYTES: u32 = 256 << 10;

    if let Some(lost) = directory.find_lost_first_segment() {
        report.add_finding(lost.file, lost.lsn, lost.cause);
    }

    for (number, len) in &directory.segments {
        let file = FileId::Segment(*number);
        let mut at = 0;
        while at < *len {
            let chunk = disk.read(file, at, CHUNK_BYTES)?;
            if chunk.is_empty() {
                break;
            }
            if !is_zero(&chunk) {
                report.tail = Some(TornTail {
                    from: Lsn::ZERO,
                    to: Lsn(at.saturating_add(chunk.len() as u64)),
                    cause: "no segment names its log".to_owned(),
                    suspicion: (*number > 0).then(|| format!("{file} is not the first segment")),
                });
                return Ok(());
            }
            at = at.saturating_add(chunk.len() as u64);
        }
    }

    Ok(())
}

/// Checks every block, and the bytes after the last one.
///
/// # Errors
/// Disk errors, and blocks that only a newer program can read.
pub(super) fn check_chain(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    directory: &LogDirectory,
    identity: LogIdentity,
    report: &mut VerifyReport,
) -> Result<(), Error> {
    let first = bytes.numbers().next().unwrap_or_default();
    report.start = Lsn(first.saturating_mul(identity.segment_bytes));
    let mut chain = Chain::new(identity, report.start);
    let mut watermarks = WatermarksByEpoch::new();
    let mut expected = None;
    let mut dirty_padding = Vec::new();

    loop {
        let reason = match chain.step(disk, bytes)? {
            Step::Block(block) => {
                record_watermarks(&mut watermarks, block.header());
                if let Some(lsn) = check_block(disk, bytes, &block, report)? {
                    dirty_padding.push(lsn);
                }
                continue;
            }
            Step::End(reason) => reason,
        };

        // The first break shows how far the log should reach. Up to there, every further break is
        // corruption.
        let expected_end = match expected {
            Some(to) => to,
            None => {
                let tail = scan_tail(disk, bytes, chain.at, identity.log)?;
                let to = first_break(report, bytes, &chain, &watermarks, &tail, directory, &reason);
                *expected.insert(to)
            }
        };
        if chain.at >= expected_end {
            break;
        }

        report.add_finding(bytes.file(chain.at), chain.at, &reason);
        let Some(next) = next_block(disk, bytes, &chain, expected_end)? else {
            break;
        };
        chain.resume(&next);
    }

    // In a recycled file, a torn write may leave old bytes after its last valid block, and recovery
    // removes them. A committed block was written up to the end of its page, so there such bytes
    // are corruption.
    let committed =
        watermarks.values().map(|watermarks| watermarks.commit).max().unwrap_or_default();
    for lsn in dirty_padding.into_iter().filter(|lsn| *lsn < committed) {
        report.add_finding(bytes.file(lsn), lsn, DIRTY_PADDING);
    }

    report.end = chain.at;
    report.hash = chain.hash.unwrap_or_default();
    report.epochs = chain.epochs;
    Ok(())
}

/// Evaluates the place where the chain broke, and returns the LSN up to which the log should reach.
fn first_break(
    report: &mut VerifyReport,
    bytes: &LogBytes,
    chain: &Chain,
    watermarks: &WatermarksByEpoch,
    tail: &TailScan,
    directory: &LogDirectory,
    reason: &ChainBreak,
) -> Lsn {
    let end = chain.at;
    if let Some(mark) = directory.clean_mark.valid() {
        check_mark(report, bytes, chain, tail, mark);
        return mark.end;
    }

    let highest = |select: fn(&Watermarks) -> Lsn| {
        watermarks
            .iter()
            .chain(&tail.watermarks)
            .map(|(epoch, watermarks)| DurableMark { epoch: *epoch, lsn: select(watermarks) })
            .map(|floor| cap_at_next_epoch(floor, chain.epochs.iter()))
            .max()
            .unwrap_or_default()
    };

    let mut to = highest(|watermarks| watermarks.commit);
    let lacks_first_head = report.start > Lsn::ZERO && end == report.start;
    let lacks_segment =
        tail.first_live_block.is_some() && bytes.first_missing(end, tail.last_live_block).is_some();
    if lacks_first_head || lacks_segment {
        to = to.max(tail.last_live_block).max(end.saturating_add(1));
    }

    if to <= end && tail.torn_from.is_some() {
        let durable = highest(|watermarks| watermarks.durable);
        report.tail = Some(TornTail {
            from: end,
            to: tail.torn_to,
            cause: reason.to_string(),
            suspicion: (durable > end).then(|| {
                format!(
                    "a block says that its sealer was durable up to {durable}; if this instance \
                     sealed it, the log is corrupt"
                )
            }),
        });
    }

    to
}

/// Compares the end with the clean-close mark. A log that ends before the mark is reported by the
/// caller.
fn check_mark(
    report: &mut VerifyReport,
    bytes: &LogBytes,
    chain: &Chain,
    tail: &TailScan,
    mark: &CleanMark,
) {
    let end = chain.at;
    if mark.end < end {
        let cause = format!("the log was closed at {} but continues", mark.end);
        report.add_finding(bytes.file(mark.end), mark.end, cause);
    } else if mark.end == end
        && let Some(live) = tail.first_live_block
    {
        let cause = format!("a block after the end at which the log was closed, {end}");
        report.add_finding(bytes.file(live), live, cause);
    }

    if mark.end == end && chain.hash.unwrap_or_default() != mark.hash {
        let cause = "the running hash differs from the clean-close mark";
        report.add_finding(FileId::CleanMark, end, cause);
    }
}

/// Returns the next valid block after a corrupt one, below `to`.
fn next_block(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    chain: &Chain,
    to: Lsn,
) -> Result<Option<Block>, Error> {
    let mut at = chain.at.saturating_add(PAGE_BYTES);
    while at < to {
        if bytes.file_len(at).is_none() {
            at = bytes.segment_end(at);
            continue;
        }
        if let Ok(block) = read_block(disk, bytes, at, chain.identity.log)? {
            return Ok(Some(block));
        }
        at = at.saturating_add(PAGE_BYTES);
    }

    Ok(None)
}

/// Checks what the chain does not: padding, compression and records. Returns the start of padding
/// that is not zero, if the log was not closed cleanly. By itself, such padding is no finding.
fn check_block(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    block: &Block,
    report: &mut VerifyReport,
) -> Result<Option<Lsn>, Error> {
    let stored = block.stored().len() as u64;
    report.blocks += 1;
    report.bytes += stored;
    report.plain_bytes += u64::from(block.header().plain_len());

    let padding_at = block.lsn().saturating_add(stored);
    let padding = bytes.at(disk, padding_at, block.padding_bytes() as u64)?;
    let file = bytes.file(block.lsn());
    if padding.len() != block.padding_bytes() {
        report.add_finding(file, padding_at, "the file ends within the last page of a block");
    } else if report.clean && !is_zero(&padding) {
        report.add_finding(file, padding_at, DIRTY_PADDING);
    }

    match block.records() {
        Ok(records) => {
            for record in records {
                match record {
                    Ok(_) => report.records += 1,
                    Err(cause) => report.add_finding(file, block.lsn(), cause),
                }
            }
        }
        Err(cause) => report.add_finding(file, block.lsn(), cause),
    }

    if report.clean || is_zero(&padding) { Ok(None) } else { Ok(Some(padding_at)) }
}
