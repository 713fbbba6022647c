//! Reads of a running replica's log from its own process.
//!
//! A reader does not register with the replica, so it delays neither commits nor the recycling of
//! the log. The blocks that it gets may not be committed yet.

use outrigger_wal::internals::disk::DiskExt;
use outrigger_wal::internals::{Fetch, decode_blocks};
use outrigger_wal::{Block, Error, Lsn};

use super::Replica;

/// The size of one read, unless a block is larger.
const READ_BYTES: u64 = 256 << 10;

#[doc(hidden)]
impl Replica {
    /// Returns [`Status::applied`](super::Status::applied), without the cost of the whole status.
    #[must_use]
    pub fn applied_lsn(&self) -> Lsn {
        self.shared.applied.reached()
    }

    /// Returns the start of a block shortly before `lsn`, or at it, or else the start of the log.
    #[must_use]
    pub fn block_start_before(&self, lsn: Lsn) -> Lsn {
        self.shared.with_log(|log| {
            let start = if lsn == log.end() { Some(lsn) } else { log.boundary_before(lsn) };

            // The index lacks the segments that recovery has not read, but each begins with a block.
            let segment = Lsn(lsn.0 - lsn.0 % log.segment_bytes());
            start.unwrap_or_default().max(segment).max(log.start())
        })
    }

    /// Returns some blocks from the one that starts at `from`, if that one is still in memory.
    #[must_use]
    pub fn blocks_in_memory(&self, from: Lsn) -> Option<Vec<Block>> {
        match self.shared.with_log(|log| log.fetch(from, READ_BYTES)) {
            Ok(Fetch::Blocks(blocks)) => Some(blocks),
            _ => None,
        }
    }

    /// Returns some blocks from the one that starts at `from`; none at the end of the log. This may
    /// block on the disk.
    ///
    /// # Errors
    /// [`Error::Recycled`], [`Error::Corrupt`] and disk errors.
    pub fn read_blocks(&self, from: Lsn) -> Result<Vec<Block>, Error> {
        let (fetch, durable) =
            self.shared.with_log(|log| (log.fetch(from, READ_BYTES), log.durable()));
        let (file, at, len) = match fetch? {
            Fetch::Blocks(blocks) => return Ok(blocks),
            Fetch::AtEnd => return Ok(Vec::new()),
            Fetch::Read { file, at, len } => (file, at, len),
        };

        let identity = self.shared.identity;
        let mut disk = self.log_files();
        let mut blocks = Vec::new();
        let mut read = |len| {
            let bytes = disk.blocking().read(file, at, len)?;
            decode_blocks(
                identity.log,
                identity.segment_bytes,
                from,
                durable,
                len,
                &bytes,
                &mut blocks,
            )
        };
        let outcome = read(len).and_then(|needed| needed.map_or(Ok(None), read));

        // ORDER: the start is read after the blocks, because their file may be reused meanwhile.
        match (outcome, self.log_start()) {
            (Ok(_), _) => Ok(blocks),
            // The next read reports a corrupt block that follows sound ones.
            _ if !blocks.is_empty() => Ok(blocks),
            (_, start) if from < start => Err(Error::Recycled { lsn: from, start }),
            (Err(error), _) => Err(error),
        }
    }
}
