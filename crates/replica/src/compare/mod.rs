//! Online comparison of two replicas of a shard: whether they are equal, and where they first
//! differ.
//!
//! The running hashes at a common LSN cover the whole history. Then the stored bytes of all blocks
//! are compared that both replicas still have. Finally the primary begins a round of fingerprints,
//! and the results of both replicas are compared.
//!
//! If the logs diverge, a search over the first blocks of segments finds the segment, and a scan of
//! it finds the block.
//!
//! A comparison adds a mark to the log and changes nothing else. Commits and applying continue.
//! To remove a difference, see [`crate::repair`] and [`crate::rebuild`].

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
