//! Computes the durable floor: the LSN up to which a log is known to have been durable.
//!
//! An invalid block before the floor is corruption, whereas one after it may be a torn write. The
//! evidence comes from the control file, the clean-close mark and the block headers, with these
//! limits:
//!
//! - No evidence counts beyond a pending truncation, and an LSN that was recorded in one epoch does
//!   not count beyond the start of the next.
//! - The durable LSN in a block counts only on the replica that sealed the block, and only until
//!   that replica accepts a later epoch.
//! - A commit LSN counts only if this replica had joined the recorded set. A member may lag behind
//!   the majority, so the primary caps the commit LSN that it writes into a block at the LSN that
//!   is durable on all members.

use super::tail::{TailScan, WatermarksByEpoch};
use crate::format::EpochEntry;
use crate::lsn::{InstanceId, Lsn};

/// An LSN that was durable or committed in a certain epoch.
///
/// Marks are ordered by epoch first. Bytes that were durable in an earlier epoch are part of the
/// history of the later one, or were truncated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DurableMark {
    /// Number of the epoch in which the mark was made.
    pub epoch: u64,
    /// LSN up to which the log was durable or committed.
    pub lsn: Lsn,
}

impl DurableMark {
    /// Nothing was durable.
    pub const NONE: Self = Self { epoch: 0, lsn: Lsn::ZERO };

    /// Returns the LSN up to which this mark counts in a log with these epochs: at most up to the
    /// start of a later epoch.
    #[doc(hidden)]
    #[must_use]
    pub fn valid_up_to(self, epochs: &[EpochEntry]) -> Lsn {
        cap_at_next_epoch(self, epochs.iter())
    }
}

/// Evidence of durability in the control file of this replica.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct DurabilityEvidence {
    /// LSN up to which this replica was durable.
    pub durable: Option<DurableMark>,
    /// LSN up to which the log was committed.
    pub commit: Option<DurableMark>,
    /// Whether this replica was in the in-sync set. Only then were committed records durable here.
    pub in_sync: bool,
    /// Highest epoch that this replica has accepted. `durable` covers the blocks that it sealed in
    /// earlier epochs, which a primary may send back to it after its disk was rolled back.
    pub accepted_epoch: u64,
    /// Start and primary of each epoch. An instance records its own epochs here before it serves in
    /// them.
    pub epochs: Vec<EpochEntry>,
}

/// Highest LSN that is known to have been durable, and the source of that knowledge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DurableFloor {
    pub(crate) lsn: Lsn,
    pub(crate) source: &'static str,
}

/// All evidence of durability for one log.
pub(crate) struct DurabilityBounds<'a> {
    pub(crate) instance: InstanceId,
    pub(crate) evidence: &'a DurabilityEvidence,
    /// Epochs of the valid chain.
    pub(crate) chain_epochs: &'a [EpochEntry],
    /// Highest watermarks in the blocks of the valid chain.
    pub(crate) chain_watermarks: &'a WatermarksByEpoch,
    /// Bytes after the valid chain.
    pub(crate) tail: &'a TailScan,
    /// End of the log according to a valid clean-close mark.
    pub(crate) clean_end: Option<Lsn>,
    /// A truncation that was decided. Nothing after it counts as durable any more.
    pub(crate) truncate_at: Option<Lsn>,
}

impl DurabilityBounds<'_> {
    /// Returns the highest LSN that is known to have been durable.
    pub(crate) fn durable_floor(&self) -> DurableFloor {
        let control = "the control file of this replica";
        let mut best = DurableFloor { lsn: Lsn::ZERO, source: "nobody" };
        let mut raise_to = |lsn: Lsn, source| {
            let lsn = self.truncate_at.map_or(lsn, |truncate_at| lsn.min(truncate_at));
            if lsn > best.lsn {
                best = DurableFloor { lsn, source };
            }
        };
        if let Some(mark) = self.evidence.durable {
            raise_to(self.cap_at_next_epoch(mark), control);
        }

        if let Some(end) = self.clean_end {
            raise_to(end, "the clean-close mark");
        }

        if let Some(mark) = self.evidence.commit
            && self.evidence.in_sync
        {
            raise_to(self.cap_at_next_epoch(mark), control);
        }

        for (epoch, watermarks) in self.chain_watermarks.iter().chain(&self.tail.watermarks) {
            let cap = |lsn| self.cap_at_next_epoch(DurableMark { epoch: *epoch, lsn });
            if *epoch >= self.evidence.accepted_epoch && self.sealed_here(*epoch) {
                raise_to(
                    cap(watermarks.durable),
                    "the durable LSN in a block that this instance sealed",
                );
            }

            if self.evidence.in_sync {
                raise_to(
                    cap(watermarks.commit),
                    "the commit LSN in a block, while this replica was in sync",
                );
            }
        }

        best
    }

    /// Returns the commit LSN that the valid chain and the control file prove.
    pub(crate) fn commit(&self) -> Lsn {
        let in_blocks = self
            .chain_watermarks
            .iter()
            .map(|(epoch, watermarks)| DurableMark { epoch: *epoch, lsn: watermarks.commit });
        in_blocks
            .chain(self.evidence.commit)
            .map(|mark| self.cap_at_next_epoch(mark))
            .max()
            .unwrap_or_default()
    }

    /// Returns the LSN below which the log must not be truncated: everything committed. Only the
    /// epochs in this log limit it, because the control file may already list the epoch for which
    /// the log is truncated.
    pub(crate) fn truncation_limit(&self) -> Lsn {
        let in_blocks = self.chain_watermarks.iter().chain(&self.tail.watermarks);
        in_blocks
            .map(|(epoch, watermarks)| DurableMark { epoch: *epoch, lsn: watermarks.commit })
            .chain(self.evidence.commit)
            .map(|mark| cap_at_next_epoch(mark, self.chain_epochs.iter()))
            .max()
            .unwrap_or_default()
    }

    fn cap_at_next_epoch(&self, mark: DurableMark) -> Lsn {
        cap_at_next_epoch(mark, self.chain_epochs.iter().chain(&self.evidence.epochs))
    }

    fn sealed_here(&self, epoch: u64) -> bool {
        let listed = self.chain_epochs.iter().chain(&self.evidence.epochs);
        let mut primaries = listed.filter(|entry| entry.epoch.number == epoch).peekable();
        if primaries.peek().is_some() {
            primaries.any(|entry| entry.instance == self.instance)
        } else {
            self.tail.epoch_begins.contains(&(epoch, self.instance))
        }
    }
}

/// Returns the LSN up to which a mark counts: at most up to the start of a later epoch.
pub(crate) fn cap_at_next_epoch<'a>(
    mark: DurableMark,
    epochs: impl Iterator<Item = &'a EpochEntry>,
) -> Lsn {
    epochs
        .filter(|entry| entry.epoch.number > mark.epoch)
        .map(|entry| entry.start)
        .fold(mark.lsn, Lsn::min)
}

/// Returns the epochs of the chain that start before `end`.
pub(crate) fn epochs_below(chain: &[EpochEntry], end: Lsn) -> Vec<EpochEntry> {
    chain.iter().filter(|entry| entry.start < end).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Epoch;

    const HERE: InstanceId = InstanceId(1);
    const THERE: InstanceId = InstanceId(2);

    fn entry(number: u64, start: u64, instance: InstanceId) -> EpochEntry {
        let epoch = Epoch { number, nonce: 9 };
        EpochEntry { epoch, start: Lsn(start), instance }
    }

    fn durable_floor(
        evidence: &DurabilityEvidence,
        chain: &[EpochEntry],
        tail: &TailScan,
        truncate_at: Option<Lsn>,
    ) -> Lsn {
        let bounds = DurabilityBounds {
            instance: HERE,
            evidence,
            chain_epochs: chain,
            chain_watermarks: &WatermarksByEpoch::new(),
            tail,
            clean_end: None,
            truncate_at,
        };
        bounds.durable_floor().lsn
    }

    #[test]
    fn durable_mark_is_capped_at_the_next_epoch_and_at_a_truncation() {
        let evidence = DurabilityEvidence {
            durable: Some(DurableMark { epoch: 3, lsn: Lsn(90) }),
            epochs: vec![entry(5, 70, THERE)],
            ..DurabilityEvidence::default()
        };

        let none = TailScan::default();
        assert_eq!(durable_floor(&evidence, &[], &none, None), Lsn(70));
        let chain = [entry(3, 0, HERE), entry(4, 80, THERE)];
        assert_eq!(durable_floor(&evidence, &chain, &none, None), Lsn(70));
        assert_eq!(durable_floor(&evidence, &chain, &none, Some(Lsn(60))), Lsn(60));
    }

    #[test]
    fn durable_lsn_in_a_block_binds_only_its_sealer() {
        let mut tail = TailScan::default();
        let carried = super::super::tail::Watermarks { durable: Lsn(50), commit: Lsn(40) };
        tail.watermarks.insert(3, carried);

        let mut evidence = DurabilityEvidence::default();
        let there = [entry(3, 0, THERE)];
        assert_eq!(durable_floor(&evidence, &there, &tail, None), Lsn::ZERO);

        evidence.in_sync = true;
        assert_eq!(durable_floor(&evidence, &there, &tail, None), Lsn(40));
        let here = [entry(3, 0, HERE)];
        assert_eq!(durable_floor(&evidence, &here, &tail, None), Lsn(50));

        evidence.in_sync = false;
        tail.epoch_begins.insert((3, HERE));
        assert_eq!(durable_floor(&evidence, &[], &tail, None), Lsn(50));
        assert_eq!(durable_floor(&evidence, &there, &tail, None), Lsn::ZERO);
    }
}
