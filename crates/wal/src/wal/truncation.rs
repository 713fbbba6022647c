//! The positions at which a [`Wal`] can be truncated.
//!
//! Recovery truncates at block boundaries, but an embedder knows only the positions of its records.
//! A header lies between a boundary and the block's first record, and padding after its last one.
//! Any position there stands for the boundary, because both leave the same records in the log.

use super::Wal;
use super::reader::block_containing;
use crate::error::Error;
use crate::format::{HEADER_BYTES, Kind};
use crate::lsn::{Lsn, PAGE_BYTES};

const HEADER: u64 = HEADER_BYTES as u64;

/// Returns the block boundary at which a truncation removes exactly the records after `to`.
///
/// # Errors
/// There is no such boundary, it lies below the commit LSN, or the log cannot be read.
pub(super) fn boundary_for(wal: &Wal, to: Lsn) -> Result<Lsn, Error> {
    let (start, commit) = wal.shared().with_core(|core| {
        let log = &core.ok_or(Error::Closed)?.log;
        Ok::<_, Error>((log.start(), log.commit()))
    })?;
    if to < start {
        return Err(Error::Recycled { lsn: to, start });
    }

    // The head of the first segment stays, because it identifies the log. At LSN 0, so does the
    // block after it, which begins the log's epoch.
    let kept_pages = if start == Lsn::ZERO { 2 } else { 1 };
    let position = to.max(start.saturating_add(kept_pages * PAGE_BYTES));

    // Only a sealed block shows where its records end.
    let awaited = position.min(wal.end());
    if awaited > wal.durable() {
        wal.wait_durable(awaited).blocking()?;
    }

    let durable = wal.durable();
    if position > durable {
        return Err(Error::CannotTruncate { to, before: Some(durable), after: None });
    }

    let boundary = if position == durable { durable } else { in_block(wal, position, commit)? };
    if boundary < commit {
        return Err(Error::BelowCommit { to, commit });
    }
    Ok(boundary)
}

/// Returns the boundary for a position before the durable LSN.
fn in_block(wal: &Wal, to: Lsn, commit: Lsn) -> Result<Lsn, Error> {
    let block = block_containing(wal, to)?;
    let records_start = block.lsn().saturating_add(HEADER);
    let records_end = block.lsn().saturating_add(u64::from(block.header().true_len));

    if to <= records_start {
        return Ok(block.lsn());
    }
    if to >= records_end || block.kind() != Kind::Data {
        return Ok(block.end());
    }
    if block.end() < commit {
        return Err(Error::BelowCommit { to, commit });
    }

    let before = (block.lsn() >= commit).then_some(records_start);
    Err(Error::CannotTruncate { to, before, after: Some(records_end) })
}

/// Returns the commit LSN to record for `commit`. The start of a block's first record becomes the
/// start of the block, so that the log can still be truncated at its commit LSN.
///
/// Other positions this close to the start of a page move too. They stay inside their block, and so
/// protect the same records.
pub(super) const fn commit_for(commit: Lsn) -> Lsn {
    let offset = commit.0 % PAGE_BYTES;
    if offset <= HEADER { Lsn(commit.0 - offset) } else { commit }
}
