//! Scan of the log's tail: every page from the end of the valid chain to the end of the last file.
//!
//! - A block whose header matches its position is found even after a gap, and its durable and
//!   commit LSNs are recorded as evidence.
//! - Stale blocks in a recycled file are skipped, as are fragments of them.
//! - All other non-zero bytes count as torn.
//!
//! The evidence of durability decides whether torn bytes may be removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::chain::header_at;
use super::read::{LogBytes, is_zero};
use crate::disk::BlockingDisk;
use crate::error::Error;
use crate::format::{Block, BlockHeader};
use crate::lsn::{InstanceId, LogId, Lsn, PAGE_BYTES};

/// Highest watermarks in the blocks of one epoch.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Watermarks {
    pub(crate) durable: Lsn,
    pub(crate) commit: Lsn,
}

/// Watermarks by the number of the epoch in which the blocks were sealed.
pub(crate) type WatermarksByEpoch = BTreeMap<u64, Watermarks>;

/// Adds the watermarks of a block.
pub(crate) fn record_watermarks(by_epoch: &mut WatermarksByEpoch, header: &BlockHeader) {
    let watermarks = by_epoch.entry(header.epoch).or_default();
    watermarks.durable = watermarks.durable.max(header.durable);
    watermarks.commit = watermarks.commit.max(header.commit);
}

/// Bytes after the end of the chain.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct TailScan {
    /// First page that holds torn bytes.
    pub(crate) torn_from: Option<Lsn>,
    /// End of the last torn byte.
    pub(crate) torn_to: Lsn,
    /// First block that is at its own LSN.
    pub(crate) first_live_block: Option<Lsn>,
    /// Last such block.
    pub(crate) last_live_block: Lsn,
    /// Watermarks in such blocks.
    pub(crate) watermarks: WatermarksByEpoch,
    /// Number and primary of each epoch that a valid EpochBegin block begins.
    pub(crate) epoch_begins: BTreeSet<(u64, InstanceId)>,
}

/// Start of a page.
enum Page {
    /// A block at its own position: its bytes, as far as they exist.
    Live(Bytes),
    /// A block of another position, and the end of its valid bytes.
    Stale(Lsn),
    /// No block header.
    Other,
}

/// A range of bytes, without the zeros around it.
#[derive(Clone, Copy, Default)]
struct NonZeroRange {
    from: Option<Lsn>,
    to: Lsn,
}

/// Scans every page from `end` on.
///
/// # Errors
/// Disk errors, and a block that only a newer program can read.
pub(crate) fn scan_tail(
    disk: &mut BlockingDisk<'_>,
    bytes: &mut LogBytes,
    end: Lsn,
    log: LogId,
) -> Result<TailScan, Error> {
    let mut tail = TailScan::default();
    let numbers: Vec<u64> =
        bytes.numbers().filter(|number| *number >= bytes.segment(end)).collect();
    for number in numbers {
        let start = Lsn(number.saturating_mul(bytes.segment_bytes()));
        tail.scan_file(disk, bytes, start.max(end), log)?;
    }
    Ok(tail)
}

impl TailScan {
    /// Scans every page of one file, from `at` on.
    fn scan_file(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        mut at: Lsn,
        log: LogId,
    ) -> Result<(), Error> {
        let mut live = NonZeroRange::default();
        let mut all = NonZeroRange::default();
        let mut is_reused = false;
        let mut stale_to = at;

        loop {
            let page = bytes.page(disk, at)?;
            if page.is_empty() {
                break;
            }

            if !is_zero(&page) {
                match self.classify_page(disk, bytes, &page, at, log)? {
                    Page::Live(stored) => {
                        live.add(at, &stored);
                        // This counts even within the extent of a stale block.
                        all.add(at, &page);
                    }
                    Page::Stale(to) => {
                        is_reused = true;
                        stale_to = stale_to.max(to);
                    }
                    Page::Other => {}
                }

                if at >= stale_to {
                    all.add(at, &page);
                }
            }

            let Some(next) = at.checked_add(PAGE_BYTES) else {
                break;
            };
            if next >= bytes.segment_end(at) {
                break;
            }
            at = next;
        }

        // A file that held other blocks is full of their remains, so there only the bytes that a
        // live header covers are torn. The rest can never pass for blocks, because no header is at
        // its position.
        let torn = if is_reused { live } else { all };
        if let Some(from) = torn.from {
            self.torn_from.get_or_insert(from);
            self.torn_to = self.torn_to.max(torn.to);
        }
        Ok(())
    }

    /// Classifies the page at `at` by the header at its start.
    fn classify_page(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        bytes: &mut LogBytes,
        page: &Bytes,
        at: Lsn,
        log: LogId,
    ) -> Result<Page, Error> {
        let Ok(header) = header_at(page, at, log, bytes.file(at))? else {
            return Ok(Page::Other);
        };

        let stored = bytes.at(disk, at, u64::from(header.stored_len))?;
        let block = Block::open(stored.clone(), header.lsn, log);
        if header.lsn != at {
            let end = at.saturating_add(header.extent()).min(bytes.segment_end(at));
            return Ok(Page::Stale(if block.is_ok() { end } else { at }));
        }

        self.first_live_block.get_or_insert(at);
        self.last_live_block = at;

        // The watermarks were true when the header was sealed, whether or not the payload survived.
        record_watermarks(&mut self.watermarks, &header);
        if let Some(begin) = block.ok().and_then(|block| block.epoch_begin_entry()) {
            self.epoch_begins.insert((begin.epoch.number, begin.instance));
        }
        Ok(Page::Live(stored))
    }
}

impl NonZeroRange {
    fn add(&mut self, at: Lsn, bytes: &[u8]) {
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return };
        self.from.get_or_insert(at);
        self.to = self.to.max(at.saturating_add(last as u64).saturating_add(1));
    }
}
