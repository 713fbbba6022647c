//! The requests of administrators that concern the archive.
//!
//! A command may run on a machine that cannot reach the archive. The coordinator then reads or
//! changes it on the command's behalf.

use outrigger_archive::Location;
use outrigger_archive::internals::ArchiveOptions;
use serde::{Deserialize, Serialize};

use crate::catalog::record::CODEC;

/// A request for the archive that the cluster writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ArchiveRequest {
    /// Read objects, and return the first part.
    Read {
        id: ReadId,
        objects: Vec<ObjectRead>,
    },
    /// Return the next part.
    Continue {
        id: ReadId,
    },
    Change(ArchiveChange),
}

/// The random id under which the coordinator keeps the remaining parts of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadId(pub u128);

/// An object to read from the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectRead {
    pub name: String,
    /// The most bytes to read of it.
    pub max_bytes: u64,
}

/// A change that a command makes in an archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ArchiveChange {
    /// Delete the restore point with this name.
    DeletePoint(String),
    /// Have new snapshots taken.
    RequestSnapshots,
    /// Have the scheduled verification read some objects, given by the hashes of their names.
    Suspect(Vec<u64>),
    AcceptLosses,
}

impl ArchiveRequest {
    /// Describes the change for the history.
    pub(crate) fn change(&self) -> Option<String> {
        let Self::Change(change) = self else { return None };
        match change {
            ArchiveChange::DeletePoint(name) => Some(format!("delete the restore point {name}")),
            ArchiveChange::RequestSnapshots => Some("take new snapshots".to_owned()),
            ArchiveChange::AcceptLosses => Some("accept the losses of the archive".to_owned()),
            ArchiveChange::Suspect(_) => None,
        }
    }
}

/// Describes the request to store these encoded settings.
pub(super) fn describe_settings(encoded: &[u8]) -> String {
    /// Decodes only the settings that have a location to write to.
    #[derive(Deserialize)]
    struct Written {
        location: Location,
        options: ArchiveOptions,
    }

    match CODEC.decode::<Written>(encoded) {
        Ok(Written { location, options }) => {
            format!("archive to {}, keeping {}", location.url, options.retention())
        }
        Err(_) => "change the settings of the archive, with no archive to write to".to_owned(),
    }
}
