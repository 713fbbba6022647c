//! The errors of a store that its replica outlives, and how long each one shows in the status.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::StoreError;

/// An error of a store that has not failed its replica. It lasts until the same call succeeds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the store cannot {call}: {error}")]
pub struct StoreFault {
    /// The call that fails.
    pub call: StoreCall,
    /// Its latest error.
    pub error: StoreError,
    /// Whether the attempt before has failed too.
    pub is_repeated: bool,
}

/// A method of [`StateStore`](super::StateStore) that can fail, the most important one first. It is
/// displayed as a verb phrase.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum StoreCall {
    /// While this fails, the state falls behind the log.
    Apply,
    /// While this fails, no log is recycled.
    Checkpoint,
    /// While this fails, no replica can be rebuilt from this one.
    Snapshot,
    /// While this fails, the files may be corrupt.
    Verify,
    /// While this fails, the state is compared with no other.
    Fingerprint,
}

impl StoreFault {
    /// Returns whether the check of the store's files has found them corrupt.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        matches!((self.call, &self.error), (StoreCall::Verify, StoreError::Corrupt { .. }))
    }

    /// Returns whether a primary should switch over to a replica with a sound store: its files are
    /// corrupt, or it keeps failing to supply the snapshot from which others are rebuilt.
    #[must_use]
    pub const fn calls_for_switchover(&self) -> bool {
        self.is_corruption() || (matches!(self.call, StoreCall::Snapshot) && self.is_repeated)
    }
}

impl StoreCall {
    /// Returns whether a store counts as sound although this call fails. A defect in a fingerprint
    /// tends to show on all replicas at once, and says nothing about their data.
    #[must_use]
    pub const fn is_optional(self) -> bool {
        matches!(self, Self::Fingerprint)
    }
}

impl fmt::Display for StoreCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Apply => "apply records",
            Self::Checkpoint => "write a checkpoint",
            Self::Snapshot => "supply a snapshot",
            Self::Verify => "verify its files",
            Self::Fingerprint => "compute a fingerprint",
        })
    }
}

/// The calls of one store whose latest attempt has failed.
#[derive(Default)]
pub(crate) struct StoreFaults(BTreeMap<StoreCall, StoreFault>);

impl StoreFaults {
    /// Records an error, and returns the fault unless the same error is recorded already.
    pub(crate) fn insert(&mut self, call: StoreCall, error: &StoreError) -> Option<&StoreFault> {
        let is_repeated = self.0.contains_key(&call);
        let before = self.0.insert(call, StoreFault { call, error: error.clone(), is_repeated });
        if before.is_some_and(|before| before.error == *error) { None } else { self.0.get(&call) }
    }

    /// Records a success, and returns whether that has cured a fault.
    pub(crate) fn cure(&mut self, call: StoreCall) -> bool {
        self.0.remove(&call).is_some()
    }

    pub(crate) fn worst(&self) -> Option<&StoreFault> {
        self.0.values().find(|fault| fault.calls_for_switchover()).or(self.0.values().next())
    }
}
