//! Lets an application that has taken over its state read the snapshot of its in-memory one.
//!
//! The commands and the log are the same for both kinds of state, so only the snapshot has to be
//! converted. It is replaced like any other: after a crash, the store has either the old file, and
//! converts it again, or the complete new directory.

use std::path::Path;

use outrigger_replica::StoreError;
use serde::de::DeserializeOwned;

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
    pub fn decode<S: DeserializeOwned>(&mut self) -> Result<S, StoreError> {
        let loaded = self.file.load::<State<S>>()?;
        let (checked, State { machine, history }) =
            loaded.ok_or_else(|| StoreError::other("the snapshot to convert has disappeared"))?;

        self.progress = Some(Progress { history, applied: checked.at });
        Ok(machine)
    }

    /// Returns the commands that the state contains. Files that were not made from it lack them.
    pub(super) fn into_progress(self) -> Result<Progress, StoreError> {
        self.progress.ok_or_else(|| StoreError::other("`convert` has not decoded the snapshot"))
    }
}

impl std::fmt::Debug for InMemorySnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("InMemorySnapshot").field(&self.file).finish()
    }
}
