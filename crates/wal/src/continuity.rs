//! Continuity checks, which decide whether a block may be the next one in a log.
//!
//! A block continues the log if all of this holds:
//! - It starts at the end of the log, does not cross its segment, and carries the running hash of
//!   that position.
//! - It is a segment head exactly where a segment begins.
//! - It belongs to the current epoch, or begins a later one.
//! - Its durable and commit LSNs are not after its own start.
//!
//! Recovery, `verify` and mirrors share these checks, so recovery accepts every block that a mirror
//! has made durable. [`Block::open`] validates the contents of a single block.

use crate::format::{Block, EpochEntry, SegmentHead};
use crate::lsn::{LogId, Lsn, RunningHash, ShardId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogIdentity {
    pub(crate) log: LogId,
    pub(crate) shard: ShardId,
    pub(crate) segment_bytes: u64,
}

/// End of a log, with the state that the next block must match.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChainTip<'a> {
    pub(crate) identity: LogIdentity,
    pub(crate) at: Lsn,
    pub(crate) hash: RunningHash,
    /// Number of the current epoch.
    pub(crate) epoch: u64,
    pub(crate) latest_epoch: Option<&'a EpochEntry>,
}

/// Reason why a block does not continue the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ContinuityError {
    #[error("the block belongs to another position")]
    WrongPosition,
    #[error("the block crosses the end of its segment")]
    CrossesSegment,
    #[error("the segment does not begin with a segment head")]
    MissingHead,
    #[error("a segment head that is not at the start of a segment")]
    UnexpectedHead,
    #[error("a segment head of another log, shard, segment size or position")]
    ForeignHead,
    #[error(
        "a block of another history: the running hash before it is {found}, not {expected} (a \
         stale block, or corruption before it)"
    )]
    HashMismatch { found: RunningHash, expected: RunningHash },
    #[error("a block of epoch {found}, but the log is in epoch {expected}")]
    EpochMismatch { found: u64, expected: u64 },
    #[error("the durable or commit LSN of the block is after its own start")]
    WatermarkAhead,
}

/// Returns whether `head` is a valid segment head of this log at `at`. Its hash of the preceding
/// log is compared with its own header. [`ChainTip::check`] compares the header with the log.
pub(crate) fn is_valid_head(
    identity: LogIdentity,
    at: Lsn,
    head: &SegmentHead,
    block: &Block,
) -> bool {
    head.log == identity.log
        && head.shard == identity.shard
        && head.segment_bytes == identity.segment_bytes
        && head.start == at
        && head.predecessor_end == at
        && head.predecessor_hash == block.hash_before()
}

impl ChainTip<'_> {
    /// Checks that `block` continues the log. Returns the epoch that begins with the block, if one
    /// does.
    pub(crate) fn check(&self, block: &Block) -> Result<Option<EpochEntry>, ContinuityError> {
        let Self { identity, at, .. } = *self;
        if block.lsn() != at {
            return Err(ContinuityError::WrongPosition);
        }

        let offset = at.0 % identity.segment_bytes;
        if block.end().since(at) > identity.segment_bytes.saturating_sub(offset) {
            return Err(ContinuityError::CrossesSegment);
        }

        let head = block.segment_head_entry();
        match &head {
            None if offset == 0 => return Err(ContinuityError::MissingHead),
            Some(_) if offset != 0 => return Err(ContinuityError::UnexpectedHead),
            Some(head) if !is_valid_head(identity, at, head, block) => {
                return Err(ContinuityError::ForeignHead);
            }
            _ => {}
        }

        if block.hash_before() != self.hash {
            return Err(ContinuityError::HashMismatch {
                found: block.hash_before(),
                expected: self.hash,
            });
        }

        if !block.header().has_valid_watermarks() {
            return Err(ContinuityError::WatermarkAhead);
        }
        self.check_epoch(block, head.as_ref())
    }

    fn check_epoch(
        &self,
        block: &Block,
        head: Option<&SegmentHead>,
    ) -> Result<Option<EpochEntry>, ContinuityError> {
        let mismatch =
            ContinuityError::EpochMismatch { found: block.epoch(), expected: self.epoch };
        if let Some(entry) = head.and_then(SegmentHead::starting_epoch) {
            // If an epoch begins at a segment boundary, the segment head is its first block.
            let is_newer = entry.epoch.number > self.epoch && entry.epoch.number == block.epoch();
            return if is_newer { Ok(Some(*entry)) } else { Err(mismatch) };
        }
        let Some(begin) = block.epoch_begin_entry() else {
            return if block.epoch() == self.epoch { Ok(None) } else { Err(mismatch) };
        };

        let entry = EpochEntry { epoch: begin.epoch, start: begin.from, instance: begin.instance };
        if begin.from == block.lsn() {
            let is_newer = begin.epoch.number > self.epoch && begin.previous.number <= self.epoch;
            if is_newer { Ok(Some(entry)) } else { Err(mismatch) }
        } else if self.latest_epoch == Some(&entry) {
            // The segment head right before this block has already begun the epoch.
            Ok(None)
        } else {
            Err(mismatch)
        }
    }
}
