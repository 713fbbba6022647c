//! The ownership check, which keeps other clusters and earlier generations from writing to an
//! archive.
//!
//! An archive belongs to one cluster, and each manifest records the latest generation that has
//! written it. After a forced recovery, a host that was declared lost may still be running the old
//! generation. The check is part of the manifest's compare-and-swap, so the old generation is
//! fenced as soon as the new one has updated that manifest.

use outrigger_wal::ClusterId;

use crate::error::{ArchiveError, Result};

/// Checks that `writer` may change a manifest that `owner` has written.
pub(crate) fn check_writer(owner: ClusterId, writer: ClusterId) -> Result<()> {
    if !owner.is_same_cluster(writer) {
        return Err(ArchiveError::Foreign);
    }
    if owner.is_later_than(writer) {
        return Err(ArchiveError::Superseded);
    }
    Ok(())
}
