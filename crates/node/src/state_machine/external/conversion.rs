//! Lets an application that has taken over its state read the snapshot of its in-memory one.
//!
//! The commands and the log are the same for both kinds of state, so only the snapshot has to be
//! converted. It is replaced like any other: after a crash, the store has either the old file, and
//! converts it again, or the complete new directory.

use std::path::Path;

use outrigger_replica::StoreError;
use outrigger_replica::internals::layout::RELEASE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::release::require_release;
use crate::state_machine::in_memory::State;
use crate::state_machine::snapshot_file::SnapshotFile;
use crate::state_machine::store::Progress;

/// The snapshot of a [`StateMachine`](crate::StateMachine), as
/// [`ExternalStateMachine::convert`](crate::ExternalStateMachine::convert) receives it.
pub struct InMemorySnapshot {
    file: SnapshotFile,
    /// The LSN and the client sessions, which are in the same encoded value as the state.
    progress: Option<Progress>,
}

impl InMemorySnapshot {
    pub(super) fn open(dir: &Path, state_version: u32) -> Result<Self, StoreError> {
        Ok(Self { file: SnapshotFile::open(dir, state_version)?, progress: None })
    }

    /// Decodes the state. `S` needs the fields of the state machine that wrote the snapshot.
    ///
    /// # Errors
    /// The snapshot is corrupt, has a higher `STATE_VERSION`, or cannot be decoded as an `S`.
    pub fn decode<S: Serialize + DeserializeOwned>(&mut self) -> Result<S, StoreError> {
        let loaded = self.file.load::<State<S>>()?;
        let (checked, State { machine, history }) =
            loaded.ok_or_else(|| StoreError::other("the snapshot to convert has disappeared"))?;

        self.progress = Some(Progress { history, applied: checked.at });
        Ok(machine)
    }

    /// Prepares the replacement of the snapshot in `store_dir`, and returns the commands that the
    /// converted files contain.
    pub(super) fn finish(self, store_dir: &Path) -> Result<Progress, StoreError> {
        let progress = self.progress.ok_or("`convert` has not decoded the snapshot");
        let progress = progress.map_err(StoreError::other)?;

        // ORDER: older releases refuse the data directory first, because they would delete both
        // snapshots if they found them between the two renames. A staged copy has no release.
        if let Some(data_dir) = store_dir.parent().filter(|parent| parent.join(RELEASE).exists()) {
            require_release(data_dir).map_err(StoreError::other)?;
        }
        Ok(progress)
    }
}

impl std::fmt::Debug for InMemorySnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("InMemorySnapshot").field(&self.file).finish()
    }
}
