//! How a replica gets a store back to its checkpoint after that has run ahead.

use super::StoreError;

/// Reopens a store that [runs ahead](super::StateStore::runs_ahead), behind the handle that its
/// replica has. `Node` provides this, and also keeps the store's own records from it.
pub trait Reopen: std::fmt::Debug + Send + Sync {
    /// Takes the store back to its checkpoint, as a crash would. Returns `false` if somebody still
    /// uses it, and is then called again a moment later.
    ///
    /// # Errors
    /// The store cannot be opened. Its replica fails then.
    fn try_reopen(&self) -> Result<bool, StoreError>;
}
