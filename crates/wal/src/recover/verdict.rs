//! Verdict of recovery: where the log ends, and whether the bytes after that are a torn tail or
//! corruption.
//!
//! The verdict is reached before anything is changed. It depends on the chain of blocks, on the
//! bytes after it, and on the evidence of what was durable. `docs/design/recovery.md` has the
//! decision table.

use std::sync::atomic::Ordering;

use super::chain::{Chain, ChainBreak, Step};
use super::directory::LogDirectory;
use super::durability::{DurabilityBounds, DurableFloor};
use super::read::{LogBytes, is_zero};
use super::tail::{TailScan, WatermarksByEpoch, record_watermarks, scan_tail};
use super::{KnownLog, RecoverOptions};
use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, FileId};
use crate::error::Error;
use crate::format::CleanMark;
use crate::index::BlockIndex;
use crate::lsn::{Lsn, RunningHash};

/// Valid chain of blocks from the head of the first segment.
pub(super) struct ChainScan {
    pub(super) chain: Chain,
    pub(super) start: Lsn,
    break_cause: ChainBreak,
    pub(super) index: BlockIndex,
    watermarks: WatermarksByEpoch,
    /// Padding between a block and the end of its page that is not zero: start and length.
    dirty_padding: Vec<(Lsn, u64)>,
    /// Running hash at the truncation point, if the chain has a block boundary there.
    hash_at_truncation: Option<RunningHash>,
}

/// Part of the log to keep.
pub(super) struct Verdict {
    pub(super) end: Lsn,
    pub(super) hash: RunningHash,
    pub(super) commit: Lsn,
    pub(super) durable_floor: Lsn,
    pub(super) tail: TailScan,
    /// Padding after retained blocks that must be set to zero.
    pub(super) dirty_padding: Vec<(Lsn, u64)>,
    pub(super) is_truncation: bool,
}

impl ChainScan {
    pub(super) fn read(
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        identity: LogIdentity,
        clean_mark: Option<&CleanMark>,
        options: &RecoverOptions,
    ) -> Result<Self, Error> {
        let first = bytes.numbers().next().unwrap_or_default();
        let start = Lsn(first.saturating_mul(identity.segment_bytes));

        if let (Some(known), Some(truncate_at)) = (&options.known, options.truncate_at) {
            // The segment of the last block that stays.
            let segment = bytes.segment(Lsn(truncate_at.0.saturating_sub(1))).max(first);
            let from = Lsn(segment.saturating_mul(identity.segment_bytes));
            let scan = Self::read_from(disk, bytes, Chain::new(identity, from), options)?;

            // What a broken chain means is decided from the whole log.
            if scan.chain.at >= truncate_at {
                return Ok(scan.after(known, start));
            }
        }
        if let Some(mark) = clean_mark.filter(|_| options.truncate_at.is_none())
            && let Some(scan) = Self::read_recent(disk, bytes, identity, first, mark, options)?
        {
            return Ok(scan);
        }

        Self::read_from(disk, bytes, Chain::new(identity, start), options)
    }

    /// Reads a closed log from [`RecoverOptions::read_from`] on. Returns `None` if anything is
    /// amiss, because what that means is decided from the whole log.
    fn read_recent(
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        identity: LogIdentity,
        first: u64,
        mark: &CleanMark,
        options: &RecoverOptions,
    ) -> Result<Option<Self>, Error> {
        let start_of = |number: u64| Lsn(number.saturating_mul(identity.segment_bytes));
        let last_byte = Lsn(mark.end.0.saturating_sub(1));
        let skipped = first..bytes.segment(options.read_from.min(last_byte));

        let is_complete = |number| bytes.file_len(start_of(number)) == Some(identity.segment_bytes);
        if skipped.is_empty() || !skipped.clone().all(is_complete) {
            return Ok(None);
        }

        let chain = Chain::new(identity, start_of(skipped.end));
        let mut scan = Self::read_from(disk, bytes, chain, options)?;
        scan.start = start_of(first);

        // The head of a segment lists only the latest epochs.
        let has_all_epochs = scan.chain.epochs.first().is_some_and(|it| it.start <= scan.start);
        if !has_all_epochs || (scan.chain.at, scan.chain.hash) != (mark.end, Some(mark.hash)) {
            return Ok(None);
        }

        skipped.for_each(|number| scan.index.insert(start_of(number)));
        Ok(Some(scan))
    }

    /// Adds what is known of the log from `start` up to the beginning of this scan.
    fn after(mut self, known: &KnownLog, start: Lsn) -> Self {
        self.index.add_range(&known.index, start..self.start);

        // The head of a segment lists only the latest epochs.
        let listed = self.chain.epochs.first().map_or(0, |entry| entry.epoch.number);
        let older = known.epochs.iter().take_while(|entry| entry.epoch.number < listed);
        self.chain.epochs.splice(..0, older.copied());
        Self { start, ..self }
    }

    fn read_from(
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        mut chain: Chain,
        options: &RecoverOptions,
    ) -> Result<Self, Error> {
        let truncate_at = options.truncate_at;
        let start = chain.at;
        let mut index = BlockIndex::default();
        let mut watermarks = WatermarksByEpoch::new();
        let mut dirty_padding = Vec::new();
        let mut hash_at_truncation = None;
        let break_cause = loop {
            if truncate_at == Some(chain.at) {
                hash_at_truncation = Some(chain.hash.unwrap_or_default());
            }

            match chain.step(disk, bytes)? {
                Step::Block(block) => {
                    index.insert(block.lsn());
                    record_watermarks(&mut watermarks, block.header());
                    let from = block.lsn().saturating_add(block.stored().len() as u64);
                    let len = block.padding_bytes() as u64;
                    if len > 0 && !is_zero(&bytes.at(disk, from, len)?) {
                        dirty_padding.push((from, len));
                    }
                    if let Some(progress) = &options.progress {
                        progress.fetch_max(block.end().0, Ordering::Relaxed);
                    }
                }
                Step::End(reason) => break reason,
            }
        };
        Ok(Self { chain, start, break_cause, index, watermarks, dirty_padding, hash_at_truncation })
    }

    /// Decides what to keep, or refuses the log.
    pub(super) fn decide(
        &self,
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        directory: &LogDirectory,
        options: &RecoverOptions,
    ) -> Result<Verdict, Error> {
        let reached = self.chain.at;
        let truncate_at = options.truncate_at.filter(|truncate_at| *truncate_at <= reached);
        let end = truncate_at.unwrap_or(reached);
        let tail = scan_tail(disk, bytes, end, self.chain.identity.log)?;
        let dirty_padding =
            self.dirty_padding.iter().copied().filter(|(from, _)| *from < end).collect();
        let mark = directory.clean_mark.valid();
        let bounds = DurabilityBounds {
            instance: options.instance,
            evidence: &options.evidence,
            chain_epochs: &self.chain.epochs,
            chain_watermarks: &self.watermarks,
            tail: &tail,
            clean_end: mark.map(|mark| mark.end),
            truncate_at: options.truncate_at,
        };

        let floor = bounds.durable_floor();
        if !options.corruption_policy.uses_evidence() {
            let hash = match (truncate_at, self.hash_at_truncation) {
                (Some(_), Some(hash)) => hash,
                _ => self.chain.hash.unwrap_or_default(),
            };
            return Ok(Verdict {
                end,
                hash,
                commit: bounds.commit(),
                durable_floor: floor.lsn.min(end),
                is_truncation: truncate_at.is_some(),
                tail,
                dirty_padding,
            });
        }

        if floor.lsn > end {
            return Err(self.corrupt(bytes, self.break_cause.to_string(), floor));
        }
        if self.start > Lsn::ZERO && reached == self.start {
            let source = "earlier segments were recycled, which happens only after this one is \
                          durable";
            return Err(self.corrupt(
                bytes,
                self.break_cause.to_string(),
                DurableFloor { lsn: end, source },
            ));
        }

        if options.is_standalone
            && let Some(lost) = directory.find_lost_segment(bytes.segment_bytes())
        {
            return Err(lost.into());
        }
        if let Some(lost) = directory.successor_mark.find_lost(bytes, reached) {
            return Err(lost.into());
        }

        let hash = match truncate_at {
            None => self.chain.hash.unwrap_or_default(),
            Some(truncate_at) => self.check_truncation(
                truncate_at,
                options.truncate_hash,
                bounds.truncation_limit(),
            )?,
        };

        if truncate_at.is_none() {
            self.check_no_gap(bytes, &tail)?;
            if let Some(mark) = mark {
                self.check_clean_mark(bytes, &tail, mark)?;
            }
        }

        Ok(Verdict {
            end,
            hash,
            commit: bounds.commit(),
            durable_floor: floor.lsn.max(self.start),
            is_truncation: truncate_at.is_some(),
            tail,
            dirty_padding,
        })
    }

    /// Refuses a log that has changed since it was closed.
    fn check_clean_mark(
        &self,
        bytes: &LogBytes,
        tail: &TailScan,
        mark: &CleanMark,
    ) -> Result<(), Error> {
        let cause = if tail.first_live_block.is_some() || mark.end < self.chain.at {
            "the log continues after its clean-close mark"
        } else if mark.hash != self.chain.hash.unwrap_or_default() {
            "the running hash differs from the clean-close mark"
        } else {
            return Ok(());
        };

        let floor = DurableFloor { lsn: mark.end, source: "the clean-close mark" };
        Err(self.corrupt(bytes, cause.to_owned(), floor))
    }

    /// Checks whether the log may be truncated at this LSN, and returns the running hash there.
    fn check_truncation(
        &self,
        truncate_at: Lsn,
        expected: Option<RunningHash>,
        commit: Lsn,
    ) -> Result<RunningHash, Error> {
        if truncate_at < commit {
            return Err(Error::BelowCommit { to: truncate_at, commit });
        }

        // The head of the first segment must stay, because nothing else says what came before it.
        if self.start > Lsn::ZERO && truncate_at <= self.start {
            return Err(Error::Recycled { lsn: truncate_at, start: self.start });
        }

        let found = self
            .hash_at_truncation
            .ok_or(Error::NotABoundary { lsn: truncate_at, what: "block" })?;
        if let Some(expected) = expected
            && expected != found
        {
            return Err(Error::DivergedHistory { lsn: truncate_at, found, expected });
        }
        Ok(found)
    }

    /// Refuses a log that lacks a segment before one that holds blocks. The name of a segment is
    /// durable before its first block is written. Its last block is sealed before the first block
    /// of the next segment.
    fn check_no_gap(&self, bytes: &LogBytes, tail: &TailScan) -> Result<(), Error> {
        if tail.first_live_block.is_none() {
            return Ok(());
        }
        let Some(number) = bytes.first_missing(self.chain.at, tail.last_live_block) else {
            return Ok(());
        };

        Err(Error::Corrupt {
            file: FileId::Segment(number),
            lsn: Lsn(number.saturating_mul(bytes.segment_bytes())),
            cause: ChainBreak::Missing.to_string(),
            durable: tail.last_live_block,
            evidence: "a later segment holds blocks, which are written only after this one is \
                       durable",
        })
    }

    fn corrupt(&self, bytes: &LogBytes, cause: String, floor: DurableFloor) -> Error {
        Error::Corrupt {
            file: bytes.file(self.chain.at),
            lsn: self.chain.at,
            cause,
            durable: floor.lsn,
            evidence: floor.source,
        }
    }
}
