//! The last step of recovery, which reads the accepted blocks again after they were made durable.
//!
//! After a failed writeback, the page cache may hold a page that the device lacks. If the kernel
//! evicts that page after recovery has scanned it, the later steps copy or compare the device's
//! stale data without noticing. The second read detects this, so recovery never reports an end that
//! the files do not reach.
//!
//! Blocks below the durable floor are not read again, because the device has them.

use std::collections::BTreeMap;

use super::chain::{header_at, read_block};
use super::read::LogBytes;
use super::verdict::Verdict;
use crate::disk::{BlockingDisk, DiskError};
use crate::error::Error;
use crate::lsn::{LogId, Lsn};

/// Follows the chain from `from`, a block boundary, to the end of the verdict.
///
/// # Errors
/// Disk errors, and [`DiskError::Failed`] if the chain no longer leads to that end or continues
/// after it.
pub(super) fn reverify(
    disk: &mut BlockingDisk<'_>,
    segment_bytes: u64,
    files: BTreeMap<u64, u64>,
    from: Lsn,
    verdict: &Verdict,
    log: LogId,
) -> Result<(), Error> {
    // A new reader, because the first one still holds its window.
    let mut bytes = LogBytes::new(segment_bytes, files);
    let changed = |bytes: &LogBytes, at| DiskError::Failed {
        file: bytes.file(at).name(),
        operation: "recovery",
        cause: format!("the bytes at LSN {at} changed during recovery; run recovery again"),
    };

    let mut at = from;
    let mut hash = None;
    while at < verdict.end {
        let block = match read_block(disk, &mut bytes, at, log)? {
            Ok(block) if hash.is_none_or(|hash| hash == block.hash_before()) => block,
            _ => return Err(changed(&bytes, at).into()),
        };
        at = block.end();
        hash = Some(block.hash_after());
    }

    let page = bytes.page(disk, at)?;
    let has_next_block =
        header_at(&page, at, log, bytes.file(at))?.is_ok_and(|header| header.lsn == at);
    if at != verdict.end || hash.is_some_and(|hash| hash != verdict.hash) || has_next_block {
        return Err(changed(&bytes, at).into());
    }
    Ok(())
}
