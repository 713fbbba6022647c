//! Writer of the partition map, for the service that owns the rows.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::catalog::PartitionMap;

/// Request to replace the partition map in the catalog.
pub(crate) struct MapRequest {
    /// The version to replace; `None` stands for no map.
    pub(crate) expected: Option<u64>,
    pub(crate) map: PartitionMap,
    /// Receives the catalog's decision. It is dropped when the coordinator's epoch ends.
    pub(crate) answer: oneshot::Sender<Result<(), PartitionMapError>>,
}

/// Why a new partition map is not known to be recorded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionMapError {
    /// The coordinator reports a failure, for example because the map has changed meanwhile.
    #[error("{reason}")]
    Failed {
        /// The message of the coordinator.
        reason: String,
    },
    /// The coordinator's epoch has ended. The map may or may not have been recorded.
    #[error("this process is no longer the coordinator")]
    EpochEnded,
}

/// Replaces the partition map in the catalog.
#[derive(Clone)]
pub struct PartitionMapWriter(Arc<dyn Fn(MapRequest) + Send + Sync>);

impl PartitionMapWriter {
    /// Creates a writer that passes its requests to a coordinator.
    pub(crate) fn new(send: impl Fn(MapRequest) + Send + Sync + 'static) -> Self {
        Self(Arc::new(send))
    }

    /// Replaces the map of version `expected`; `None` stands for no map.
    ///
    /// # Errors
    /// The coordinator does not record the map, or its epoch ends before it has answered.
    pub async fn replace(
        &self,
        expected: Option<u64>,
        map: PartitionMap,
    ) -> Result<(), PartitionMapError> {
        let (answer, decided) = oneshot::channel();
        (self.0)(MapRequest { expected, map, answer });

        decided.await.unwrap_or(Err(PartitionMapError::EpochEnded))
    }
}
