//! Administrators' requests to read or change the archive.
//!
//! A command may run on a machine that cannot reach the archive. The coordinator then reads or
//! changes it on the command's behalf.

use outrigger_archive::Location;
use outrigger_archive::internals::ArchiveOptions;
use serde::{Deserialize, Serialize};

use crate::catalog::record::CODEC;

/// A request to read or change the cluster's own archive, or to read that of its source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ArchiveRequest {
    /// Read objects. The result may not fit into one message, so only its first part is returned.
    Read {
        id: ReadId,
        objects: Vec<ObjectRead>,
    },
    /// Return the next part of that result.
    Continue {
        id: ReadId,
    },
    Change(ArchiveChange),
    /// Count the commits in the archive of a second site's source that a promotion leaves out. The
    /// answer is a little-endian `u64`.
    CountUnfollowed,
}

/// The random id under which the coordinator keeps the remaining parts of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadId(pub u128);

/// An object to read from the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectRead {
    pub name: String,
    /// The maximum number of bytes to read.
    pub max_bytes: u64,
}

/// A change that a command makes in an archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ArchiveChange {
    /// Delete the restore point with this name.
    DeletePoint(String),
    /// Ask every shard for a new snapshot.
    RequestSnapshots,
    /// Report objects that a command found corrupt or missing, so that the coordinator checks them
    /// too. Each number is the hash of an object's name.
    Suspect(Vec<u64>),
    /// Stop reporting the objects that are known to be lost so far.
    AcceptLosses,
}

impl ArchiveRequest {
    /// Describes the change for the configuration history. Returns `None` for a read, and for a
    /// report of suspect objects, which only prompts a check.
    pub(crate) fn change(&self) -> Option<String> {
        let Self::Change(change) = self else { return None };
        match change {
            ArchiveChange::DeletePoint(name) => Some(format!("delete the restore point {name}")),
            ArchiveChange::RequestSnapshots => Some("take new snapshots".to_owned()),
            ArchiveChange::AcceptLosses => {
                Some("stop reporting the archive's known losses".to_owned())
            }
            ArchiveChange::Suspect(_) => None,
        }
    }
}

/// Describes a request to store these encoded archive settings, for the configuration history.
pub(super) fn describe_settings(encoded: &[u8]) -> String {
    /// The part of the settings that is described. Decoding fails if they have no location.
    #[derive(Deserialize)]
    struct Destination {
        location: Location,
        options: ArchiveOptions,
    }

    match CODEC.decode::<Destination>(encoded) {
        Ok(Destination { location, options }) => {
            format!("archive to {}, keeping {}", location.url, options.retention())
        }
        Err(_) => "change the archive settings; the cluster writes to no archive".to_owned(),
    }
}
