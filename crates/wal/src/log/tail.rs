//! Tail of the log in memory: the latest blocks, for replication, the apply queue and readers.
//!
//! The tail holds every block that is not durable yet, and as many older ones as the memory budget
//! allows. Its blocks are consecutive.

use std::collections::VecDeque;

use crate::format::Block;
use crate::lsn::Lsn;

/// Number of latest blocks that are checked one by one before a binary search.
const LINEAR_SEARCH_BLOCKS: usize = 4;

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(crate) struct Tail {
    blocks: VecDeque<Block>,
    bytes: u64,
    max_bytes: u64,
}

impl Tail {
    pub(crate) const fn new(max_bytes: u64) -> Self {
        Self { blocks: VecDeque::new(), bytes: 0, max_bytes }
    }

    pub(crate) fn push(&mut self, block: Block) {
        self.bytes = self.bytes.saturating_add(memory_bytes(&block));
        self.blocks.push_back(block);
    }

    /// Drops old blocks beyond the budget, but none that ends after `durable`.
    pub(crate) fn evict(&mut self, durable: Lsn) {
        while self.bytes > self.max_bytes {
            let Some(first) = self.blocks.front() else { return };
            if first.end() > durable {
                return;
            }
            self.bytes = self.bytes.saturating_sub(memory_bytes(first));
            self.blocks.pop_front();
        }
    }

    /// Returns the block that holds `lsn`, if it is in memory.
    pub(crate) fn find(&self, lsn: Lsn) -> Option<&Block> {
        self.blocks.get(self.position(lsn)?)
    }

    /// Adds to `out` the blocks from the one that starts at `from`: at least one, and up to
    /// `max_bytes` of stored bytes.
    pub(crate) fn read_from(&self, from: Lsn, max_bytes: u64, out: &mut Vec<Block>) {
        let Some(at) = self.position(from) else { return };
        let mut bytes = 0u64;
        for block in self.blocks.iter().skip(at) {
            if out.is_empty() && block.lsn() != from {
                return;
            }

            bytes = bytes.saturating_add(block.stored().len() as u64);
            if !out.is_empty() && bytes > max_bytes {
                return;
            }
            out.push(block.clone());
        }
    }

    fn position(&self, lsn: Lsn) -> Option<usize> {
        // It is nearly always one of the latest blocks. A binary search would touch many blocks
        // that are no longer in the CPU cache.
        let newer = self
            .blocks
            .iter()
            .rev()
            .take(LINEAR_SEARCH_BLOCKS)
            .take_while(|block| block.lsn() > lsn)
            .count();

        let at = if newer < LINEAR_SEARCH_BLOCKS {
            self.blocks.len().checked_sub(newer)?.checked_sub(1)?
        } else {
            self.blocks.partition_point(|block| block.end() <= lsn)
        };
        let block = self.blocks.get(at)?;
        if block.lsn() <= lsn && lsn < block.end() { Some(at) } else { None }
    }
}

/// Returns the memory that a block takes: whole pages if it was sealed here.
fn memory_bytes(block: &Block) -> u64 {
    block.pages().unwrap_or_else(|| block.stored()).len() as u64
}
