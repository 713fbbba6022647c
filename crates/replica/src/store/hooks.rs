//! What a replica tells the owner of an engine's store when epochs change.

use outrigger_wal::Lsn;

use super::StoreError;

/// The calls that an engine's store needs beside [`StateStore`](super::StateStore). `Node` provides
/// them, and also keeps a primary's own records from a store that runs ahead. They come from the
/// thread that applies records.
pub trait StoreHooks: std::fmt::Debug + Send + Sync {
    /// Takes a store that has [run ahead](super::StateStore::runs_ahead) back to its checkpoint, as
    /// a crash would. Returns `false` if somebody still uses it, and is then called again a moment
    /// later.
    ///
    /// # Errors
    /// The store cannot be opened. Its replica fails then.
    fn try_reopen(&self) -> Result<bool, StoreError>;

    /// The log has been applied past `start`, where an epoch begins. Whatever the previous primary
    /// has left incomplete stays so.
    fn on_epoch_applied(&self, start: Lsn);
}
