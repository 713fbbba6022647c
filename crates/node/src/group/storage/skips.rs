//! The file in which a node keeps its [`SkipRecord`]. It exists only once a command has failed.

use std::path::Path;

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::layout::{VOTE, vote};
use outrigger_replica::internals::{ConfigError, DualSlotFile, FileKind, FileSlots};

use crate::error::Error;
use crate::node_core::SkipRecord;
use crate::state_machine::CommandId;

fn open(dir: &Path) -> Result<(DualSlotFile, Option<Bytes>), Error> {
    let slots = FileSlots::new(dir.join(VOTE), vote::SKIPS);
    DualSlotFile::open(Box::new(slots), FileKind::Skips)
        .map_err(|error| Error::slots(dir, error, "move the directory away; the node joins again"))
}

pub(crate) fn read(dir: &Path) -> Result<SkipRecord, Error> {
    let (file, Some(body)) = open(dir)? else { return Ok(SkipRecord::default()) };
    SkipRecord::decode(&body)
        .map_err(|cause| Error::at(dir, ConfigError::Unreadable { place: file.location(), cause }))
}

/// Returns the command that has always failed on this node, and durably withdraws that claim.
///
/// The node is about to try the command again. If it succeeds and then loses power, it has had no
/// chance to correct its record. Another failure records the claim again.
pub(crate) fn take_always_failed(
    dir: &Path,
    record: &mut SkipRecord,
) -> Result<Option<CommandId>, Error> {
    // A node that has promised makes no attempt, until its core saves the end of the promise.
    if record.is_promised {
        return Ok(None);
    }

    let command = record.take_always_failed();
    if command.is_some() {
        save(dir, record)?;
    }
    Ok(command)
}

/// The record is durable when this returns.
pub(crate) fn save(dir: &Path, record: &SkipRecord) -> Result<(), Error> {
    let body = record.encode().map_err(|error| Error::path(dir, error, "").with_inner(error))?;
    let (mut file, _) = open(dir)?;
    file.save(&body).map_err(|error| Error::at(dir, error))
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::*;
    use crate::state_machine::FailedCommand;

    #[test]
    fn a_node_that_is_killed_after_its_start_no_longer_claims_that_a_command_has_always_failed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(VOTE)).unwrap();
        let id = CommandId { end: Lsn(2), digest: 7 };
        let failed = FailedCommand {
            id,
            lsn: Lsn(1),
            micros: None,
            contents: String::new(),
            cause: String::new(),
            has_always_failed: true,
        };
        save(dir.path(), &SkipRecord { failed: Some(failed), ..SkipRecord::default() }).unwrap();

        let start = || take_always_failed(dir.path(), &mut read(dir.path()).unwrap()).unwrap();
        assert_eq!([start(), start()], [Some(id), None]);
    }
}
