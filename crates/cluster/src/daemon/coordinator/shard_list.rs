//! The partition map of a cluster whose shards an embedder's program serves.
//!
//! That program places its own data, so the map only lists the shards. The list says what a restore
//! point covers, what clients are shown, and when an expansion is complete.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use crate::catalog::PartitionMap;
use crate::service::partition_map_writer::PartitionMapWriter;
use crate::service::routing_table::RoutingTable;

/// Pause after the catalog has refused a map.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Records new shards in the map, until the coordinator exits.
pub(super) async fn keep_complete(
    mut tables: watch::Receiver<Arc<RoutingTable>>,
    writer: PartitionMapWriter,
) {
    loop {
        let table = Arc::clone(&tables.borrow_and_update());
        let expected = table.partition_map.as_ref().map(|map| map.version);
        if let Some(map) = next_map(&table)
            && let Err(error) = writer.replace(expected, map).await
        {
            tracing::debug!(%error, "the new contents cannot be listed yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if tables.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the map that is due. The shards of an expansion are listed together, once all are in
/// sync.
fn next_map(table: &RoutingTable) -> Option<PartitionMap> {
    let conditions = table.move_conditions.as_ref()?;
    let may_add_shards = conditions.is_layout_complete && !conditions.is_cancelled;
    if !table.has_embedders_program || !may_add_shards {
        return None;
    }

    let shards: BTreeSet<_> = table.shards.keys().copied().collect();
    let version = match &table.partition_map {
        None if shards.is_empty() => return None,
        None => 1,
        Some(map) => {
            let added = &shards - &map.shards;
            if added.is_empty() || !added.is_subset(&conditions.ready_shards) {
                return None;
            }
            map.version.saturating_add(1).max(PartitionMap::first_version(conditions.epoch))
        }
    };
    Some(PartitionMap { version, shards, moves: None, value: Bytes::new() })
}
