//! Disk corruption: flipped bits, lost writes and misdirected writes in durable blocks of a log,
//! and flipped bits in one slot of a control file.
//!
//! Corruption never exceeds what the safety rules cover: one block or two adjacent ones per run,
//! and never the only good slot. The checker verifies what recovery does with it.

use std::ops::Range;

use bytes::Bytes;
use outrigger_replica::internals::ControlFile;
use outrigger_wal::internals::format::BlockHeader;
use outrigger_wal::{FileId, Lsn};

use super::node::{Node, SEGMENT_BYTES};
use super::{ControlPlane, World};
use crate::checker::CorruptBlock;

impl<C: ControlPlane> World<C> {
    /// Corrupts a block that both slots of the control file record as durable, on one node per run.
    /// Often the replica is killed soon afterwards and must detect the corruption.
    pub fn corrupt_block(&mut self, node: usize) {
        if self.stats.corrupted_blocks > 0 {
            return;
        }

        let blocks = durable_blocks(&self.nodes[node]);
        let Some((mut corrupt, stored)) = self.faults.pick(&blocks).copied() else { return };
        if self.plan.repairs && self.faults.chance_per_mille(600) {
            let next = blocks.iter().map(|(next, _)| *next).find(|next| next.start == corrupt.end);
            return self.lose_or_misplace_write(node, &mut corrupt, next);
        }

        if self.flip_bit(node, corrupt, stored) {
            self.maybe_kill(node);
        }
    }

    /// Flips a bit in a durable block that starts in this range, and lets the replica run on.
    /// Returns `false` if there is no such block.
    pub fn corrupt_block_in(&mut self, node: usize, range: Range<Lsn>) -> bool {
        let mut blocks = durable_blocks(&self.nodes[node]);
        blocks.retain(|(block, _)| range.contains(&block.start));
        let picked = self.faults.pick(&blocks).copied();
        picked.is_some_and(|(block, stored)| self.flip_bit(node, block, stored))
    }

    fn flip_bit(&mut self, node: usize, block: CorruptBlock, stored_len: u64) -> bool {
        let at = block.start.0 + self.faults.below(stored_len);
        let bit = u8::try_from(self.faults.below(8)).unwrap_or(0);
        let file = FileId::Segment(at / SEGMENT_BYTES);
        self.trace(|| format!("a bit flips on n{node} at {}, in {block:?}", Lsn(at)));

        let is_flipped = self.nodes[node].disk.flip_bit(file, at % SEGMENT_BYTES, bit);
        if is_flipped {
            self.record_corruption(node, block);
        }
        is_flipped
    }

    /// Simulates a device that lost the write of a block's first page, or wrote it over the next
    /// block.
    fn lose_or_misplace_write(
        &mut self,
        node: usize,
        corrupt: &mut CorruptBlock,
        next: Option<CorruptBlock>,
    ) {
        let at = corrupt.start.0;
        let disk = &self.nodes[node].disk;
        let file = FileId::Segment(at / SEGMENT_BYTES);
        let next = next.filter(|next| next.start.0 / SEGMENT_BYTES == at / SEGMENT_BYTES);
        let done = match next {
            Some(next) if self.faults.chance_per_mille(500) => {
                let to = next.start.0 % SEGMENT_BYTES;
                corrupt.end = next.end;
                disk.misdirect_write(file, at % SEGMENT_BYTES, to)
            }
            _ => disk.lose_write(file, at % SEGMENT_BYTES),
        };

        self.trace(|| format!("the device of n{node} lost or misdirected a write: {corrupt:?}"));
        if done {
            self.record_corruption(node, *corrupt);
            self.maybe_kill(node);
        }
    }

    fn record_corruption(&mut self, node: usize, corrupt: CorruptBlock) {
        self.stats.corrupted_blocks += 1;
        self.nodes[node].shadow.corrupt_block = Some(corrupt);
    }

    fn maybe_kill(&mut self, node: usize) {
        if self.faults.chance_per_mille(700) {
            self.kill(node);
        }
    }

    /// Flips a bit in one slot of the control file of a stopped replica. Returns `false` if the
    /// other slot alone would not suffice, because it is torn or not durable.
    pub fn flip_control_bit(&mut self, node: usize, slot: u8) -> bool {
        let disk = &self.nodes[node].disk;
        let file = FileId::Control(slot);
        let other = FileId::Control(1 - slot.min(1));
        let Some(bytes) = disk.file_bytes(file) else { return false };

        let is_intact = |bytes: &Bytes| ControlFile::decode(bytes).is_ok();
        let other_suffices = disk.durable_bytes(other).as_ref().is_some_and(is_intact)
            && disk.file_bytes(other).as_ref().is_some_and(is_intact);
        if self.nodes[node].process.is_some() || !is_intact(&bytes) || !other_suffices {
            return false;
        }
        let at = self.faults.below(bytes.len() as u64);
        let bit = u8::try_from(self.faults.below(8)).unwrap_or(0);
        self.trace(|| format!("a bit flips in control file slot {slot} of n{node} at {at}"));
        self.stats.control_bit_flips += 1;
        self.nodes[node].disk.flip_bit(file, at, bit)
    }
}

/// Returns the complete blocks of a log that its control file records as durable, each with its
/// stored length.
fn durable_blocks(node: &Node) -> Vec<(CorruptBlock, u64)> {
    let slot = |slot| {
        let bytes = node.disk.durable_bytes(FileId::Control(slot))?;
        let (_, control) = ControlFile::decode(&bytes).ok()?;
        // Nothing after a pending truncation counts as durable.
        let durable_floor = control.durable.valid_up_to(&control.epochs);
        Some(control.truncation.map_or(durable_floor, |pending| pending.to.min(durable_floor)))
    };
    let (Some(first), Some(second)) = (slot(0), slot(1)) else { return Vec::new() };

    let durable_floor = first.min(second);
    let mut blocks = Vec::new();
    for file in node.disk.files() {
        let FileId::Segment(number) = file else { continue };
        let start = number * SEGMENT_BYTES;
        if start >= durable_floor.0 {
            continue;
        }

        let bytes = node.disk.file_bytes(file).unwrap_or_default();
        let mut at = start;
        while let Some(page) = usize::try_from(at - start).ok().and_then(|from| bytes.get(from..)) {
            let Ok(header) = BlockHeader::decode(page, node.identity.log) else { break };
            if header.lsn != Lsn(at) || header.end() > durable_floor {
                break;
            }

            blocks.push((
                CorruptBlock { start: header.lsn, end: header.end() },
                u64::from(header.stored_len),
            ));
            at = header.end().0;
        }
    }

    blocks
}
