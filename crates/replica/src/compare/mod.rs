//! Online comparison of two replicas of a shard: whether they are equal, and where they first
//! differ.
//!
//! The running hashes at a common LSN cover the whole history. Then the stored bytes of all blocks
//! are compared that both replicas still have. Finally the states are compared at one applied LSN.
//! If the logs diverge, a search over the first blocks of segments finds the segment, and a scan of
//! it finds the block.
//!
//! A comparison changes nothing. A store pauses while its snapshot is taken, and commits continue.
//! To remove a difference, see [`crate::repair`] and [`crate::rebuild`].

mod comparison;
mod difference;
mod pairs;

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
    /// The two stores could not be paused at the same LSN.
    #[error(
        "could not take snapshots of both replicas at the same LSN, because their states \
         change too fast; try again under less load"
    )]
    NoCommonState,
}
