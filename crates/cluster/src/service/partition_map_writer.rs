//! Writer of the partition map, for the service that owns the rows.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::catalog::PartitionMap;

/// Request to replace the partition map in the catalog.
pub(crate) struct MapRequest {
    /// The version to replace; 0 stands for no map.
    pub(crate) expected: u64,
    pub(crate) map: PartitionMap,
    /// Receives the catalog's decision. It is dropped when the coordinator's epoch ends.
    pub(crate) answer: oneshot::Sender<Result<(), String>>,
}

/// Replaces the partition map in the catalog.
#[derive(Clone)]
pub struct PartitionMapWriter(Arc<dyn Fn(MapRequest) + Send + Sync>);

impl PartitionMapWriter {
    /// Creates a writer that passes its requests to a coordinator.
    pub(crate) fn new(send: impl Fn(MapRequest) + Send + Sync + 'static) -> Self {
        Self(Arc::new(send))
    }

    /// Replaces the map of version `expected`; 0 stands for no map.
    ///
    /// # Errors
    /// Returns why the map was not recorded. If the coordinator's epoch has ended, the map may or
    /// may not have been.
    pub async fn replace(&self, expected: u64, map: PartitionMap) -> Result<(), String> {
        let (answer, decided) = oneshot::channel();
        (self.0)(MapRequest { expected, map, answer });

        match decided.await {
            Ok(result) => result,
            Err(_) => Err("this process is no longer the coordinator".to_owned()),
        }
    }
}
