//! The two empty files in a data directory that record what its node has done with the value.
//!
//! They lie outside `store/`, because a rebuild replaces that directory while the value stays, and
//! because one of them has to outlast the loss of the snapshot.

use std::fs::File;
use std::path::{Path, PathBuf};

use outrigger_replica::StoreError;
use outrigger_replica::internals::layout::{SNAPSHOT_TAKEN, VALUE_OWNED};
use outrigger_wal::internals::disk::{private_options, remove_all};

#[derive(Clone)]
pub struct Markers(PathBuf);

impl Markers {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }

    pub(super) fn has(&self, marker: &str) -> Result<bool, StoreError> {
        let path = self.0.join(marker);
        path.try_exists().map_err(|cause| StoreError::io(&path, "looking for a marker", &cause))
    }

    /// Writes a marker durably. One that exists is synced again, because the process that created it
    /// may have been killed before its own sync.
    pub(super) fn write(&self, marker: &str) -> Result<(), StoreError> {
        let path = self.0.join(marker);
        let written = private_options().open(&path).and_then(|file| {
            file.sync_all()?;
            File::open(&self.0)?.sync_all()
        });
        written.map_err(|cause| StoreError::io(&path, "writing a marker", &cause))
    }

    /// Gives up the value, because the log and the snapshots that could fill it again are gone.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        // ORDER: a value that is owned but has no snapshot would be reset.
        for marker in [VALUE_OWNED, SNAPSHOT_TAKEN] {
            remove_all(&self.0.join(marker))?;
        }
        Ok(())
    }

    /// Takes over the markers of a staged import, whose snapshot is now in the data directory.
    pub(crate) fn adopt(&self, staged: &Self) -> Result<(), StoreError> {
        // ORDER: a value that is owned but has no snapshot would be reset.
        for marker in [SNAPSHOT_TAKEN, VALUE_OWNED] {
            if staged.has(marker)? {
                self.write(marker)?;
            }
        }
        Ok(())
    }
}
