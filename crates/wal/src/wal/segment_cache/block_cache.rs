//! Cache of blocks that were read from a file and verified, for the next reader at the same
//! position.
//!
//! The cache owns the very bytes that were verified, so they need no second check. It holds at most
//! [`MAX_CACHED_BYTES`], or a single run of blocks if that run is larger.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::format::Block;
use crate::lsn::Lsn;

const MAX_CACHED_BYTES: usize = 4 << 20;

/// Runs of consecutive blocks that were read last.
#[derive(Debug, Default)]
pub(in crate::wal) struct BlockCache {
    runs: Mutex<VecDeque<Vec<Block>>>,
}

impl BlockCache {
    /// Returns the blocks from the one that starts at `at`, as far as they are in one run.
    pub(in crate::wal) fn find(&self, at: Lsn) -> Option<Vec<Block>> {
        self.runs.lock().iter().find_map(|run| {
            let first = run.binary_search_by_key(&at, Block::lsn).ok()?;
            run.get(first..).map(<[Block]>::to_vec)
        })
    }

    /// Adds a run, and removes the oldest ones.
    pub(in crate::wal) fn insert(&self, run: &[Block]) {
        let mut runs = self.runs.lock();
        runs.push_back(run.to_vec());
        let bytes = |run: &Vec<Block>| run.iter().map(|block| block.stored().len()).sum::<usize>();

        let mut total: usize = runs.iter().map(bytes).sum();
        while total > MAX_CACHED_BYTES && runs.len() > 1 {
            let evicted = runs.pop_front();
            total = total.saturating_sub(evicted.as_ref().map_or(0, bytes));
        }
    }
}
