//! The file in which a node keeps its [`SkipRecord`]. It exists only once a command has failed.

use std::path::Path;

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::layout::{VOTE, vote};
use outrigger_replica::internals::{ConfigError, DualSlotFile, FileKind, FileSlots};

use crate::error::Error;
use crate::node_core::SkipRecord;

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

/// The record is durable when this returns.
pub(crate) fn save(dir: &Path, record: &SkipRecord) -> Result<(), Error> {
    let body = record.encode().map_err(|error| Error::path(dir, error, "").with_inner(error))?;
    let (mut file, _) = open(dir)?;
    file.save(&body).map_err(|error| Error::at(dir, error))
}
