//! Opens the state in an archive without a group, to read it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use outrigger_archive::Time;
use outrigger_archive::internals::restore;
use outrigger_replica::internals::layout::STORE;
use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::Lsn;

use super::archive::{Restore, RestorePlan};
use crate::error::Error;
use crate::process::blocking_task;
use crate::state_machine::ReplicatedState;

/// The state of a group at a moment in its archive, from [`open`].
pub struct Backup<S: ReplicatedState> {
    store: Arc<S::Store>,
    time: Time,
}

/// Restores the state of a state machine into `dir`, and opens it for reading. No node runs, and the
/// archive is not changed.
///
/// The directory must be missing, empty, or left by this function. It stays when the [`Backup`] is
/// dropped, and a database is in its subdirectory `store`. `options` are those of
/// [`Node::open_with`](crate::Node::open_with), so an external state machine passes an empty value.
///
/// # Errors
/// The archive cannot be read or does not reach that moment, `dir` has other files, or a command
/// fails that the group has not skipped.
///
/// # Cancel safety
/// If the future is dropped, the restore goes on in the background. A later call resumes one that
/// was interrupted.
pub async fn open<S: ReplicatedState<Reader = ()>>(
    restore: &Restore,
    dir: impl Into<PathBuf>,
    options: S::Options,
) -> Result<Backup<S>, Error> {
    let restore = restore.clone();
    let dir = dir.into();
    blocking_task(move || Backup::open_blocking(&restore, dir, options)).await
}

impl<S: ReplicatedState<Reader = ()>> Backup<S> {
    /// As [`open`], for threads without a runtime.
    ///
    /// # Errors
    /// As [`open`].
    pub fn open_blocking(
        restore: &Restore,
        dir: impl AsRef<Path>,
        options: S::Options,
    ) -> Result<Self, Error> {
        let dir = &crate::process::absolute(dir.as_ref())?;
        let RestorePlan { archive, shard, time, filter } = restore.plan()?;

        // The markers of an earlier call in `dir` say nothing about this value, so none are named.
        S::check_value(&options, &dir.join(STORE))?;

        let options = Arc::new(options);
        let opened = OnceLock::new();
        let open_store = |store_dir: &Path| {
            let store = Arc::new(StoreError::catch(|| S::open_store(store_dir, &options))?);

            // This fills the value of an external state machine.
            store.attach(dir, Lsn::ZERO)?;
            opened.get_or_init(|| Arc::clone(&store));
            Ok(S::driven(store, Arc::clone(&filter)))
        };
        restore::into_directory(&archive, &shard, dir, &open_store, &mut |_| {})?;

        let store = opened.into_inner().ok_or_else(|| StoreError::other("no store was opened"))?;
        Ok(Self { store, time })
    }

    /// Calls `look` with the state.
    ///
    /// # Errors
    /// The state machine has failed.
    pub fn read<T>(&self, look: impl FnOnce(&S::View) -> T) -> Result<T, Error> {
        Ok(S::read(&self.store, &(), look)?)
    }

    /// Returns the moment before which the state has every commit.
    #[must_use]
    pub const fn time(&self) -> Time {
        self.time
    }
}

impl<S: ReplicatedState> fmt::Debug for Backup<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("time", &self.time).finish_non_exhaustive()
    }
}
