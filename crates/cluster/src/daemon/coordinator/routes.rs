//! The routing table for the coordinator's router, built from the catalog.

use crate::archive::ClusterArchive;
use crate::catalog::Catalog;
use crate::catalog::tables::ClusterRunState;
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
    catalog.read(|state| {
        let routes = state.shards.iter().filter_map(|(shard, row)| {
            let config = row.register.config()?;
            let addresses = config.replica(config.primary)?.addresses.clone();
            let route = PrimaryRoute {
                primary: config.primary,
                addresses,
                epoch: config.epoch.number,
                config_version: config.version.0,
                is_available: true,
            };
            Some((*shard, route))
        });

        let may_move =
            matches!(state.run_state, ClusterRunState::Running | ClusterRunState::Creating)
                && !archive.is_following();

        let is_cancelled = state.is_undoing_expansion();
        let recheck_epochs = state
            .shards
            .iter()
            .filter_map(|(shard, row)| Some((*shard, row.register.config()?.recheck_epoch)));

        RoutingTable {
            cluster,
            instance,
            is_serving: true,
            has_embedders_program: state.has_embedders_program(),
            shards: routes.filter(|(shard, _)| shard.0 >= 0).collect(),
            partition_map: state.partition_map.clone(),
            move_conditions: (may_move || is_cancelled).then(|| MoveConditions {
                epoch: ClusterArchive::move_epoch(state, epoch.number),
                ready_shards: state
                    .data_shards()
                    .filter(|shard| state.is_fully_in_sync(*shard) && !archive.awaits_cut())
                    .collect(),
                recheck_epochs: recheck_epochs.filter(|(_, epoch)| *epoch > 0).collect(),
                has_inherited_expansion: state.has_inherited_expansion,
                is_layout_complete: is_layout_complete && archive.permits_new_map(state),
                is_cancelled,
                max_rate_bytes: settings::of::<settings::ClusterSettings>(state).expand_rate_bytes,
            }),
        }
    })
}
