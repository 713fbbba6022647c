//! Hooks through which a replica reports epoch changes to an engine's store, and closes and reopens
//! that store.

use outrigger_wal::Lsn;

use super::StoreError;

/// The calls that an engine's store needs beside [`StateStore`](super::StateStore). `Node` provides
/// them, and also keeps a primary's own records from a store that runs ahead. They come from the
/// thread that applies records.
pub trait StoreHooks: std::fmt::Debug + Send + Sync {
    /// Drops a store that has [run ahead](super::StateStore::runs_ahead). Returns `false` if
    /// somebody still uses it, and is then called again a moment later.
    fn try_close(&self) -> bool;

    /// Opens the closed store at its checkpoint, as after a crash.
    ///
    /// # Errors
    /// The store cannot be opened. Its replica fails then.
    fn reopen(&self) -> Result<(), StoreError>;

    /// The log has been applied past `start`, where an epoch begins. Whatever the previous primary
    /// has left incomplete stays so.
    fn on_epoch_applied(&self, start: Lsn);
}
