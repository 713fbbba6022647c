//! The routing table for the coordinator's router, built from the catalog.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::ShardId;

use crate::archive::ClusterArchive;
use crate::catalog::tables::ClusterRunState;
use crate::catalog::{Catalog, CatalogState};
use crate::config::settings;
use crate::coordinator::{Coordinator, CoordinatorIdentity};
use crate::service::routing_table::{MoveConditions, PrimaryRoute, RoutingTable};

/// Builds the routing table from what the catalog has applied. It is empty while this coordinator
/// does not serve.
pub(super) fn from_catalog(
    catalog: &Catalog,
    identity: CoordinatorIdentity,
    coordinator: &Coordinator,
    archive: &ClusterArchive,
) -> RoutingTable {
    let CoordinatorIdentity { cluster, instance, .. } = identity;
    let Some(epoch) = coordinator.serving() else {
        return RoutingTable::not_serving(cluster, instance);
    };

    let is_layout_complete = coordinator.is_layout_complete();
    catalog.read(|state| RoutingTable {
        cluster,
        instance,
        is_serving: true,
        has_embedders_program: state.has_embedders_program(),
        shards: primary_routes(state),
        partition_map: state.partition_map.clone(),
        move_conditions: may_change_map(state, archive).then(|| MoveConditions {
            epoch: ClusterArchive::move_epoch(state, epoch.number),
            ready_shards: ready_shards(state, archive),
            recheck_epochs: recheck_epochs(state),
            has_inherited_expansion: state.has_inherited_expansion,
            is_layout_complete: is_layout_complete && archive.permits_new_map(state),
            archived_version: archive.archived_version(state),
            is_cancelled: state.is_undoing_expansion(),
            max_rate_bytes: settings::of::<settings::ClusterSettings>(state).expand_rate_bytes,
        }),
    })
}

fn primary_routes(state: &CatalogState) -> BTreeMap<ShardId, PrimaryRoute> {
    state.data_shards().filter_map(|shard| Some((shard, primary_route(state, shard)?))).collect()
}

fn primary_route(state: &CatalogState, shard: ShardId) -> Option<PrimaryRoute> {
    let config = state.shards.get(&shard)?.register.config()?;
    Some(PrimaryRoute {
        primary: config.primary,
        addresses: config.replica(config.primary)?.addresses.clone(),
        epoch: config.epoch.number,
        config_version: config.version.0,
        is_available: true,
    })
}

/// Returns whether the service may work on the partition map.
///
/// A second site moves no rows itself, because it repeats the moves of its source. A cancelled
/// expansion must be taken out of the map in any state of the cluster.
fn may_change_map(state: &CatalogState, archive: &ClusterArchive) -> bool {
    let is_running =
        matches!(state.run_state, ClusterRunState::Running | ClusterRunState::Creating);
    (is_running && !archive.is_following()) || state.is_undoing_expansion()
}

/// Returns the shards that may receive rows. None may while a restore point waits for its cut.
fn ready_shards(state: &CatalogState, archive: &ClusterArchive) -> BTreeSet<ShardId> {
    state
        .data_shards()
        .filter(|shard| state.is_fully_in_sync(*shard) && !archive.awaits_cut())
        .collect()
}

fn recheck_epochs(state: &CatalogState) -> BTreeMap<ShardId, u64> {
    state
        .shards
        .iter()
        .filter_map(|(shard, row)| Some((*shard, row.register.config()?.recheck_epoch)))
        .filter(|(_, epoch)| *epoch > 0)
        .collect()
}
