//! Online comparison of the logs of two replicas: whether they are equal, and where they first
//! differ.
//!
//! A comparison first checks the running hashes at a common LSN, which cover the whole history.
//! Next it compares the stored bytes of every block that both replicas still have.
//!
//! If the logs diverge, a search over the segment heads finds the affected segment, and a scan of
//! that segment finds the first differing block.
//!
//! A comparison changes nothing, and the replicas keep committing and applying meanwhile. To fix a
//! difference, see [`crate::repair`] and [`crate::rebuild`].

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
}
