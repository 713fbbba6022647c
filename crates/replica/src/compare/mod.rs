//! Online comparison of two replicas of a shard: whether they are equal, and where they first
//! differ.
//!
//! A comparison first checks the running hashes at a common LSN, which cover the whole history.
//! Next it compares the stored bytes of every block that both replicas still have. Finally the
//! primary has both replicas fingerprint their state at the same LSN, and the fingerprints are
//! compared.
//!
//! If the logs diverge, a search over the segment heads finds the affected segment, and a scan of
//! that segment finds the first differing block.
//!
//! A comparison changes nothing except for logging the fingerprint request, and the replicas keep
//! committing and applying meanwhile. To fix a difference, see [`crate::repair`] and
//! [`crate::rebuild`].

mod comparison;
mod difference;

pub use comparison::{Comparison, ComparisonAction, ComparisonReport};
pub use difference::Difference;

/// Why a comparison ended without a result.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// A replica refused a request, or could not answer it.
    #[error("{0}")]
    Refused(String),
    /// A replica sent an unexpected response.
    #[error("a replica sent an unexpected response: {0}; does it run another release?")]
    UnexpectedResponse(String),
    /// A replica could not read its state, for this reason.
    #[error("a replica cannot take a fingerprint of its state: {0}")]
    Fingerprint(String),
    /// One of the replicas has missed each round of fingerprints.
    #[error(
        "the replicas took no fingerprints at the same LSN, because other comparisons keep them busy"
    )]
    NoCommonState,
}
