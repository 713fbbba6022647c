//! Routes of the key-value server: the coordinator's routing table with its decoded bucket map.

use std::ops::Deref;
use std::sync::Arc;

use outrigger_cluster::internals::RoutingTable;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::buckets::{Buckets, MapVersion};

/// One routing table.
#[derive(Clone, Debug)]
pub(crate) struct Routes {
    table: Arc<RoutingTable>,
    /// `None` until the cluster has a bucket map.
    pub(crate) buckets: Option<Arc<Buckets>>,
}

impl Deref for Routes {
    type Target = RoutingTable;

    fn deref(&self) -> &RoutingTable {
        &self.table
    }
}

impl Routes {
    /// Returns the version of the bucket map, if there is one.
    pub(crate) fn map_version(&self) -> Option<MapVersion> {
        self.buckets.as_ref().map(|buckets| buckets.version())
    }
}

/// Receiver that always has the newest routes.
#[derive(Clone, Debug)]
pub(crate) struct RouteReceiver {
    tables: watch::Receiver<Arc<RoutingTable>>,
    /// The map that was decoded last. All clones share it, so each map is decoded once.
    decoded: Arc<Mutex<Option<Arc<Buckets>>>>,
}

impl RouteReceiver {
    pub(crate) fn new(tables: watch::Receiver<Arc<RoutingTable>>) -> Self {
        Self { tables, decoded: Arc::default() }
    }

    /// Returns the newest routes, and marks them as seen.
    pub(crate) fn update(&mut self) -> Routes {
        let table = Arc::clone(&self.tables.borrow_and_update());
        self.decode(table)
    }

    /// Returns the newest routes.
    pub(crate) fn current(&self) -> Routes {
        let table = Arc::clone(&self.tables.borrow());
        self.decode(table)
    }

    pub(crate) fn has_embedders_program(&self) -> bool {
        self.tables.borrow().has_embedders_program
    }

    /// Waits for routes that were not seen yet. Returns `false` if none can come, because the
    /// process is shutting down.
    pub(crate) async fn changed(&mut self) -> bool {
        self.tables.changed().await.is_ok()
    }

    /// Waits for a routing table that fulfils a condition. Returns `false` if none can come.
    pub(crate) async fn wait_for(
        &mut self,
        condition: impl FnMut(&Arc<RoutingTable>) -> bool,
    ) -> bool {
        self.tables.wait_for(condition).await.is_ok()
    }

    fn decode(&self, table: Arc<RoutingTable>) -> Routes {
        let own_map = table.partition_map.as_ref().filter(|_| !table.has_embedders_program);
        let buckets = own_map.and_then(|map| {
            let mut decoded = self.decoded.lock();
            if let Some(known) = &*decoded
                && known.version().0 == map.version
            {
                return Some(Arc::clone(known));
            }

            match Buckets::from_partition_map(map) {
                Ok(buckets) => *decoded = Some(Arc::new(buckets)),
                Err(error) => {
                    tracing::error!(
                        %error,
                        "cannot read the bucket map, so no request is routed; another release may \
                         have written it"
                    );
                    *decoded = None;
                }
            }

            decoded.clone()
        });
        Routes { table, buckets }
    }
}
