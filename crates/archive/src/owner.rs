//! Who may write to an archive.
//!
//! An archive belongs to one cluster, and each of its manifests names the latest generation of that
//! cluster that has written it. A host that was named as lost may still run an earlier generation.
//! The comparison happens inside the swap of a manifest, so nothing of the earlier generation enters
//! it after the first change by a later one.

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
