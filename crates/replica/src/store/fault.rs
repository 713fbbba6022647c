//! Tracks store errors that do not fail the replica, so that its status can report them until they
//! are resolved.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::StoreError;

/// The file that marks a store as corrupt, with the reason. It lies in the store's directory, so
/// it is replaced and set aside together with the store.
pub const CORRUPTION_MARKER: &str = "outrigger-damaged";
/// The place of a corruption that a user of the store has reported.
const WHOLE_STORE: &str = "the store";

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
    /// Returns whether the store's files were found to be corrupt.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        matches!((self.call, &self.error), (StoreCall::Verify, StoreError::Corrupt { .. }))
    }

    /// Returns what is corrupt, if this fault [is a corruption](Self::is_corruption).
    #[doc(hidden)]
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        match &self.error {
            _ if !self.is_corruption() => None,
            StoreError::Corrupt { place, what } if place != WHOLE_STORE => {
                Some(format!("{place}: {what}"))
            }
            StoreError::Corrupt { what, .. } => Some(what.clone()),
            _ => None,
        }
    }

    /// Returns whether a primary should switch over to a replica with a sound store: its files are
    /// corrupt, or it keeps failing to supply the snapshot from which others are rebuilt.
    #[doc(hidden)]
    #[must_use]
    pub const fn calls_for_switchover(&self) -> bool {
        self.is_corruption() || (matches!(self.call, StoreCall::Snapshot) && self.is_repeated)
    }
}

impl StoreCall {
    /// Returns whether a store counts as sound although this call fails. A defect in a fingerprint
    /// tends to show on all replicas at once, and says nothing about their data.
    #[doc(hidden)]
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
pub(crate) struct StoreFaults {
    by_call: BTreeMap<StoreCall, StoreFault>,
    /// A corruption that a user of the store has found. No call cures it.
    reported: Option<StoreFault>,
}

impl StoreFaults {
    /// Records an error, and returns the fault unless the same error is recorded already.
    pub(crate) fn insert(&mut self, call: StoreCall, error: &StoreError) -> Option<&StoreFault> {
        // A check that could not run says nothing about a corruption that an earlier one has found.
        let is_known_corrupt = self.by_call.get(&call).is_some_and(StoreFault::is_corruption);
        if is_known_corrupt && !matches!(error, StoreError::Corrupt { .. }) {
            return None;
        }

        let is_repeated = self.by_call.contains_key(&call);
        let before =
            self.by_call.insert(call, StoreFault { call, error: error.clone(), is_repeated });
        if before.is_some_and(|before| before.error == *error) {
            None
        } else {
            self.by_call.get(&call)
        }
    }

    /// Records a success, and returns whether that has cured a fault.
    pub(crate) fn record_success(&mut self, call: StoreCall) -> bool {
        self.by_call.remove(&call).is_some()
    }

    /// Returns the fault, unless an earlier one was reported.
    pub(crate) fn report_corruption(&mut self, reason: String) -> Option<&StoreFault> {
        if self.is_corruption_reported() {
            return None;
        }

        let error = StoreError::Corrupt { place: WHOLE_STORE.to_owned(), what: reason };
        Some(self.reported.insert(StoreFault {
            call: StoreCall::Verify,
            error,
            is_repeated: false,
        }))
    }

    pub(crate) const fn is_corruption_reported(&self) -> bool {
        self.reported.is_some()
    }

    pub(crate) fn worst(&self) -> Option<&StoreFault> {
        let faults = self.reported.iter().chain(self.by_call.values());
        faults.min_by_key(|fault| (!fault.is_corruption(), !fault.calls_for_switchover()))
    }
}
