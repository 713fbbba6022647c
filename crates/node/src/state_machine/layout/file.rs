//! The file in which a store records the layouts of the programs that have opened it.
//!
//! It is part of every copy of the store, so it also protects a rebuilt replica and a restore.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_replica::internals::{SlotError, SlotFormat};
use outrigger_replica::{FileSource, Snapshot, StoreError, StoreFile};
use outrigger_wal::internals::disk::{replace, write_private};

use super::CommandLayout;
use crate::state_machine::file_snapshot::{LAYOUT_FILE, NEW_LAYOUT_FILE};

const FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORL\r\n\x1a\n", version: 1 };
/// Earlier layouts count too, because a name may disappear in one release and return elsewhere.
const KEPT_LAYOUTS: usize = 8;

/// The layouts of a store's directory, including that of this program.
pub(in crate::state_machine) struct LayoutFile {
    dir: PathBuf,
    bytes: Bytes,
    is_recorded: bool,
}

impl LayoutFile {
    /// Refuses a program that would misread the commands of an earlier one. This changes nothing.
    pub(in crate::state_machine) fn check(
        dir: &Path,
        own: CommandLayout,
    ) -> Result<Self, StoreError> {
        let path = dir.join(LAYOUT_FILE);
        let mut layouts = match std::fs::read(&path) {
            Ok(bytes) => decode(&path, &bytes.into())?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(StoreError::io(&path, "reading the layouts", &error)),
        };
        layouts.iter().try_for_each(|earlier| own.check(earlier)).map_err(StoreError::other)?;

        let is_recorded = layouts.contains(&own);
        if !is_recorded {
            layouts.push(own);
            layouts.drain(..layouts.len().saturating_sub(KEPT_LAYOUTS));
        }
        Ok(Self { dir: dir.to_owned(), bytes: encode(&layouts)?, is_recorded })
    }

    /// Makes this program's layout durable. A store calls this once it has accepted the directory.
    pub(in crate::state_machine) fn record(&self) -> Result<(), StoreError> {
        if self.is_recorded {
            return Ok(());
        }

        let new = self.dir.join(NEW_LAYOUT_FILE);
        write_private(&new, &self.bytes)
            .map_err(|error| StoreError::io(&new, "writing the layouts", &error))?;
        Ok(replace(&new, &self.dir.join(LAYOUT_FILE))?)
    }

    pub(in crate::state_machine) fn add_to(&self, snapshot: Snapshot) -> Snapshot {
        let source = FileSource::Inline(self.bytes.clone());
        snapshot.with_file(StoreFile { name: LAYOUT_FILE.to_owned(), source })
    }
}

/// Removes the layouts from a store that has never seen a command, so that any program may open it.
pub(crate) fn forget_layouts(dir: &Path) -> Result<(), StoreError> {
    let path = dir.join(LAYOUT_FILE);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::io(&path, "removing the layouts", &error))
        }
        _ => Ok(()),
    }
}

pub(in crate::state_machine) fn encode(layouts: &[CommandLayout]) -> Result<Bytes, StoreError> {
    Ok(FORMAT.encode(0, &postcard::to_vec(layouts).map_err(StoreError::other)?))
}

pub(in crate::state_machine) fn decode(
    path: &Path,
    bytes: &Bytes,
) -> Result<Vec<CommandLayout>, StoreError> {
    let corrupt = |what| StoreError::Corrupt { place: path.display().to_string(), what };
    let (_, body) = FORMAT.decode(bytes).map_err(|error| match error {
        SlotError::UnknownVersion(found) => {
            StoreError::NewerFormat { path: path.to_owned(), found }
        }
        SlotError::Corrupt(_) => corrupt(error.to_string()),
    })?;
    postcard::from_bytes(&body).map_err(|error| corrupt(error.to_string()))
}
