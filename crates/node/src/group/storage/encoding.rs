//! The marker with which a node remembers the encoding of its group's commands.
//!
//! Snapshots and records name their encoding too, but a witness or a new group has neither. Without
//! the marker, a node that was restarted with another encoding could become the primary, and write
//! a record that stops all other replicas.
//!
//! The marker belongs to the vote. A node without a vote may change its encoding, because it gets a
//! vote only by a bootstrap or by joining, and both compare the encodings of the nodes.

use std::path::Path;

use outrigger_replica::internals::layout::{VOTE, vote};
use outrigger_wal::internals::disk::{make_dir, remove_all};

use super::directory::NodeFiles;
use crate::error::Error;
use crate::state_machine::CommandEncoding;

/// Checks `own` against the encoding of the node's group, or records it if the node has no vote.
///
/// # Durability
/// The marker is durable when this returns, and so before a vote is created.
pub(crate) fn settle(dir: &Path, files: &NodeFiles, own: CommandEncoding) -> Result<(), Error> {
    let marker = dir.join(VOTE).join(vote::CBOR_MARKER);
    let exists =
        marker.try_exists().map_err(|cause| Error::file("cannot be read", &marker, cause))?;
    let recorded = if exists { CommandEncoding::Cbor } else { CommandEncoding::Postcard };

    let Err(mismatch) = own.check(recorded) else { return Ok(()) };
    if files.vote.is_some() {
        return Err(Error::config(dir, Error::NO_LINE, mismatch));
    }

    let changed = match own {
        CommandEncoding::Postcard => remove_all(&marker),
        CommandEncoding::Cbor => make_dir(&marker),
    };
    changed.map_err(|error| Error::system("cannot record the encoding", error, "check the disk"))
}
