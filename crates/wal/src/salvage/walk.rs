//! The salvage scan, which walks all segment files block by block, and searches gaps page by page.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::{Continuity, Gap, Part, Run, SalvageReport};
use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, DiskError};
use crate::error::Error;
use crate::format::{Block, BlockError, BlockHeader, EpochEntry, RecordFlag};
use crate::lsn::{Lsn, PAGE_BYTES};
use crate::recover::{Chain, ChainBreak, LogBytes, SuccessorMark, read_block};

/// Reason why there is no block at a position.
enum BlockFailure {
    /// The segment file does not exist.
    Missing,
    /// Nothing was written there since the file became a part of this log.
    Unwritten(String),
    Corrupt(String),
}

impl BlockFailure {
    fn cause(self) -> String {
        match self {
            Self::Missing => ChainBreak::Missing.to_string(),
            Self::Unwritten(cause) | Self::Corrupt(cause) => cause,
        }
    }
}

/// A possible gap. The next valid block shows whether it is one.
struct PendingGap {
    gap: Gap,
    is_missing: bool,
    is_unwritten: bool,
}

pub(super) struct Walk<'a> {
    disk: BlockingDisk<'a>,
    bytes: LogBytes,
    /// Position after the last valid block. If later blocks have valid headers that continue it,
    /// the position after those.
    chain: Chain,
    at: Lsn,
    /// End of the last file.
    limit: Lsn,
    pending_gaps: Vec<PendingGap>,
    successor_mark: SuccessorMark,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        disk: BlockingDisk<'a>,
        identity: LogIdentity,
        mut segments: BTreeMap<u64, u64>,
        successor_mark: SuccessorMark,
    ) -> Self {
        let size = identity.segment_bytes;
        // A number past the last possible LSN belongs to no segment.
        segments.retain(|number, _| {
            number.checked_add(2).is_some_and(|after| after.checked_mul(size).is_some())
        });

        let start_of = |number: u64| Lsn(number.saturating_mul(size));
        let start = segments.keys().next().copied().map_or(Lsn::ZERO, start_of);
        let limit = segments.keys().last().map_or(start, |last| start_of(last.saturating_add(1)));
        let bytes = LogBytes::new(size, segments);
        Self {
            disk,
            bytes,
            chain: Chain::new(identity, start),
            at: start,
            limit,
            pending_gaps: Vec::new(),
            successor_mark,
        }
    }

    pub(super) fn run(
        mut self,
        closed_at: Option<Lsn>,
        take: &mut dyn FnMut(&Run, &Block) -> ControlFlow<()>,
        report: &mut SalvageReport,
    ) -> Result<(), Error> {
        report.start = self.at;
        let mut current: Option<Run> = None;
        let mut is_stopped = false;
        while self.at < self.limit && !is_stopped {
            let (block, records) = match self.block()? {
                Ok(whole) => whole,
                Err(failure) => {
                    self.skip_failed_block(failure)?;
                    continue;
                }
            };

            let continuity = self.link(&block);
            if !self.pending_gaps.is_empty() || continuity != Continuity::Proven {
                if let Some(run) = current.take() {
                    report.parts.push(Part::Run(run));
                }
                report
                    .parts
                    .extend(self.pending_gaps.drain(..).map(|pending| Part::Gap(pending.gap)));
            }

            let run = current.get_or_insert_with(|| Run {
                from: block.lsn(),
                to: block.lsn(),
                epochs: Vec::new(),
                blocks: 0,
                records: 0,
                continuity,
            });
            is_stopped = take(run, &block).is_break();
            run.to = block.end();
            run.blocks += 1;
            run.records += records;
            if run.epochs.last() != Some(&block.epoch()) {
                run.epochs.push(block.epoch());
            }
            self.at = block.end();
        }

        if let Some(run) = current {
            report.parts.push(Part::Run(run));
        }
        if !is_stopped {
            self.finish(closed_at, report)?;
        }
        Ok(())
    }

    /// Returns the block at the current position, and the number of its records.
    fn block(&mut self) -> Result<Result<(Block, u64), BlockFailure>, Error> {
        let log = self.chain.identity.log;
        let block = match read_block(&mut self.disk, &mut self.bytes, self.at, log) {
            Ok(Ok(block)) => block,
            Ok(Err(ChainBreak::Missing)) => return Ok(Err(BlockFailure::Missing)),
            Ok(Err(reason @ ChainBreak::Block(BlockError::Zeros | BlockError::Stale { .. }))) => {
                return Ok(Err(BlockFailure::Unwritten(reason.to_string())));
            }
            Ok(Err(reason)) => return Ok(Err(BlockFailure::Corrupt(reason.to_string()))),
            Err(error @ Error::Io(DiskError::Closed | DiskError::Refused { .. })) => {
                return Err(error);
            }
            // A sector that the device cannot read, or a block for a newer program. Other blocks
            // may still be readable.
            Err(error) => return Ok(Err(BlockFailure::Corrupt(error.to_string()))),
        };
        Ok(count_records(&block).map(|records| (block, records)))
    }

    /// Returns the relation of the block to the log before it, and advances the chain past the
    /// block.
    fn link(&mut self, block: &Block) -> Continuity {
        let continuity = if self.chain.at == block.lsn() {
            match self.chain.accept(block) {
                Ok(()) => return Continuity::Proven,
                Err(reason) => Continuity::Diverged(reason.to_string()),
            }
        } else {
            self.contradiction(block).map_or(Continuity::Unproven, Continuity::Diverged)
        };

        // The gap may hold the beginning of an epoch. The list of epochs therefore starts again
        // here, or comes from this segment's head.
        let head = block.segment_head_entry();
        self.chain.epochs = head.map(|head| head.epochs).unwrap_or_default();
        self.chain.epochs.retain(|entry| entry.start < block.lsn());
        self.chain.resume(block);

        if self.chain.accept(block).is_err() {
            // An EpochBegin whose segment head is lost, or a block of a faulty sealer.
            self.chain.at = block.end();
            self.chain.hash = Some(block.hash_after());
            self.chain.epoch = block.epoch();
        }
        continuity
    }

    /// Returns the proof that a block after a gap belongs to another history, although the gap
    /// hides the divergence point.
    fn contradiction(&self, block: &Block) -> Option<String> {
        let Chain { at, epoch, ref epochs, .. } = self.chain;
        if block.epoch() < epoch {
            return Some(format!("a block of epoch {} after epoch {epoch}", block.epoch()));
        }

        // Both tables know the epochs that began before the gap, as far back as both go.
        let head = block.segment_head_entry()?;
        let since = epochs.first()?.start.max(head.epochs.first()?.start);
        let shared = |entries: &[EpochEntry]| -> Vec<EpochEntry> {
            entries.iter().filter(|entry| (since..at).contains(&entry.start)).copied().collect()
        };
        if shared(epochs) == shared(&head.epochs) {
            return None;
        }
        Some("its segment head lists other epochs before the gap".to_owned())
    }

    /// Skips bytes that are not a valid block, and records them as a possible gap.
    fn skip_failed_block(&mut self, failure: BlockFailure) -> Result<(), Error> {
        let from = self.at;
        let is_missing = matches!(failure, BlockFailure::Missing);
        let is_unwritten = matches!(failure, BlockFailure::Unwritten(_));
        self.at = if is_missing {
            let next = self.bytes.numbers().find(|number| *number > self.bytes.segment(from));
            let size = self.bytes.segment_bytes();
            next.map_or(self.limit, |number| Lsn(number.saturating_mul(size)))
        } else {
            self.skip_by_header()?.unwrap_or(from.saturating_add(PAGE_BYTES))
        };

        match self.pending_gaps.last_mut() {
            Some(last) if last.is_missing == is_missing => last.gap.to = self.at,
            _ => {
                let gap = Gap { from, to: self.at, cause: failure.cause() };
                self.pending_gaps.push(PendingGap { gap, is_missing, is_unwritten });
            }
        }
        Ok(())
    }

    /// Returns the end of a block whose header alone is valid, if it continues the chain. The
    /// running hash needs no more than the header, so later blocks can still be linked to earlier
    /// ones.
    fn skip_by_header(&mut self) -> Result<Option<Lsn>, Error> {
        let at = self.at;
        let log = self.chain.identity.log;
        let page = match self.bytes.page(&mut self.disk, at) {
            Err(fault @ (DiskError::Closed | DiskError::Refused { .. })) => {
                return Err(fault.into());
            }
            page => page.unwrap_or_default(),
        };
        let Ok(header) = BlockHeader::decode(&page, log) else { return Ok(None) };

        let continues_chain = at == self.chain.at
            && header.lsn == at
            && Some(header.hash_before) == self.chain.hash
            && header.epoch == self.chain.epoch
            && header.end() <= self.bytes.segment_end(at);
        if !continues_chain {
            return Ok(None);
        }

        let Some(hash) = header.hash_after(&page) else { return Ok(None) };
        self.chain.at = header.end();
        self.chain.hash = Some(hash);
        Ok(Some(header.end()))
    }

    /// Decides which of the pending gaps after the last run are gaps.
    fn finish(mut self, closed_at: Option<Lsn>, report: &mut SalvageReport) -> Result<(), Error> {
        let mut reached = report.runs().last().map_or(report.start, |run| run.to);
        let Some(closed_at) = closed_at else {
            let lost =
                self.successor_mark.find_lost_unlocked(&mut self.disk, &self.bytes, reached)?;
            if let Some(lost) = lost {
                let to = self.bytes.segment_end(reached);
                let cause = lost.cause.to_string();
                report.parts.push(Part::Gap(Gap { from: reached, to, cause }));
            } else if let Some(first) = self.pending_gaps.into_iter().next()
                && !first.is_missing
                && !first.is_unwritten
            {
                report.tail = Some((first.gap.from, first.gap.cause));
            }
            return Ok(());
        };

        for PendingGap { mut gap, .. } in self.pending_gaps {
            if gap.from < closed_at {
                gap.to = gap.to.min(closed_at);
                reached = gap.to;
                report.parts.push(Part::Gap(gap));
            }
        }

        if reached < closed_at {
            let cause = ChainBreak::Missing.to_string();
            report.parts.push(Part::Gap(Gap { from: reached, to: closed_at, cause }));
        }
        Ok(())
    }
}

/// Returns the number of records in the block without voids, or the reason why they cannot be read.
fn count_records(block: &Block) -> Result<u64, BlockFailure> {
    let mut records = 0;
    for record in block.records().map_err(|error| BlockFailure::Corrupt(error.to_string()))? {
        let record = record.map_err(|error| BlockFailure::Corrupt(error.to_string()))?;
        if record.flag != RecordFlag::Void {
            records += 1;
        }
    }
    Ok(records)
}
