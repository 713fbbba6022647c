//! Derives the specifications of all instances from the catalog.
//!
//! A cluster-wide stop has an order: primaries, mirrors, the standby, the coordinator.
//! [`crate::catalog`] has the desired state of each instance.

use std::collections::BTreeMap;

use outrigger_wal::{InstanceId, Micros};

use super::CATALOG;
use super::agents::{Agents, HostSpecs};
use super::served_catalog::ServedCatalog;
use crate::agent::InstanceSpec;
use crate::catalog::CatalogState;
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::settings::is_process_setting;

/// The progress of a cluster shutdown, by what stops next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ShutdownStage {
    /// Nothing stops.
    Up,
    /// The primaries stop.
    Primaries,
    /// The mirrors stop too.
    Mirrors,
    /// The standby stops too.
    Standby,
    /// The coordinator stops too.
    Coordinator,
}

/// What the specifications depend on.
struct Source<'a> {
    catalog: &'a ServedCatalog,
    state: &'a CatalogState,
    agents: &'a Agents,
    stage: ShutdownStage,
}

/// Returns the specifications for each host. `stops_coordinator` tells whether a stop of the
/// cluster includes this coordinator.
pub(super) fn derive(
    catalog: &ServedCatalog,
    now: Micros,
    state: &CatalogState,
    agents: &Agents,
    stops_coordinator: bool,
) -> HostSpecs {
    let stage = shutdown_stage(catalog, now, state, agents, stops_coordinator);
    let source = Source { catalog, state, agents, stage };
    let mut specs: BTreeMap<&String, Vec<_>> =
        state.hosts.keys().map(|host| (host, Vec::new())).collect();

    for (dbid, row) in &state.instances {
        if let (Some(spec), Some(specs)) = (source.spec(*dbid, row), specs.get_mut(&row.host)) {
            specs.push((*dbid, spec));
        }
    }
    specs.into_iter().map(|(host, specs)| (host.clone(), specs)).collect()
}

/// Returns whether the instances should be running.
pub(super) const fn is_up(state: &CatalogState) -> bool {
    matches!(state.run_state, ClusterRunState::Creating | ClusterRunState::Running)
}

/// Returns how far the shutdown of the cluster is.
fn shutdown_stage(
    catalog: &ServedCatalog,
    now: Micros,
    state: &CatalogState,
    agents: &Agents,
    stops_coordinator: bool,
) -> ShutdownStage {
    if is_up(state) {
        return ShutdownStage::Up;
    }

    let mut primaries = false;
    let mut data = false;
    let mut standby = false;
    let instances = state.instances.iter();

    for (_, row) in instances.filter(|(dbid, row)| agents.may_have_process(**dbid, row, now)) {
        let primary = catalog.config_in(state, row.shard).map(|config| config.primary);
        let primary = primary == Some(row.instance);
        data |= row.shard != CATALOG;
        primaries |= row.shard != CATALOG && primary;
        standby |= row.shard == CATALOG && row.instance != catalog.identity().instance;
    }

    let all = state.run_state == ClusterRunState::Stopped && stops_coordinator;
    match (primaries, data, standby) {
        (true, _, _) => ShutdownStage::Primaries,
        (false, true, _) => ShutdownStage::Mirrors,
        (false, false, _) if !all => ShutdownStage::Mirrors,
        (false, false, true) => ShutdownStage::Standby,
        (false, false, false) => ShutdownStage::Coordinator,
    }
}

impl Source<'_> {
    fn own_instance(&self) -> InstanceId {
        self.catalog.identity().instance
    }

    /// Returns the specification of an instance, or `None` if the instance keeps its current one.
    fn spec(&self, dbid: Dbid, row: &Instance) -> Option<InstanceSpec> {
        let is_catalog = row.shard == CATALOG;
        let (log, segment_bytes) = if is_catalog {
            let own = self.catalog.identity();
            (own.log, own.segment_bytes)
        } else {
            let shard = self.state.shards.get(&row.shard)?;
            (shard.log, shard.segment_bytes)
        };

        let config = self.catalog.config_in(self.state, row.shard);
        let source = config.and_then(|config| config.replica(config.primary));
        let voters = if is_catalog { self.catalog.voters().to_vec() } else { Vec::new() };
        let settings =
            self.state.settings.iter().filter(|(name, _)| is_process_setting(row.shard, name));
        let settings = settings.map(|(name, value)| (name.clone(), *value)).collect();
        let (wanted, run) = self.desired_state(dbid, row)?;
        let own = self.catalog.own_config().filter(|_| is_catalog && wanted.should_run());
        if own.is_some_and(|own| own.replica(row.instance).is_none()) {
            // ORDER: the voters add the replica to the configuration first. Before that it would
            // find itself missing there, and end.
            return None;
        }

        Some(InstanceSpec {
            shard: row.shard,
            instance: row.instance,
            log,
            segment_bytes,
            addresses: row.addresses.clone(),
            data_dir: row.data_dir.clone(),
            desired_state: wanted,
            run,
            coordinators: self.coordinators(),
            voters,
            source: source.map(|replica| replica.addresses.clone()).unwrap_or_default(),
            max_rate_bytes: row.max_rate_bytes,
            settings,
            program: self.state.hosts.get(&row.host)?.program.clone(),
        })
    }

    /// Returns the addresses of all coordinators, the acting one first.
    fn coordinators(&self) -> Vec<String> {
        let mut rows: Vec<_> =
            self.state.instances.values().filter(|row| row.shard == CATALOG).collect();
        rows.sort_by_key(|row| row.instance != self.own_instance());
        rows.into_iter().flat_map(|row| row.addresses.iter().cloned()).collect()
    }

    /// Returns the present desired state of an instance, and its number.
    fn desired_state(&self, dbid: Dbid, row: &Instance) -> Option<(DesiredState, u64)> {
        let stage = self.stage;
        let config = self.catalog.config_in(self.state, row.shard);
        let primary = config.is_some_and(|config| config.primary == row.instance);
        let named = config.is_some_and(|config| config.replica(row.instance).is_some());
        let needed = primary || config.is_some_and(|config| config.is_in_sync(row.instance));
        let seen_run = self.agents.last_status(dbid, row).map_or(0, |seen| seen.run);

        // An administrator may have started or stopped a coordinator at its agent since.
        let run = if row.shard == CATALOG { row.run.max(seen_run) } else { row.run };
        let wanted = match row.desired_state {
            // ORDER: the replica leaves the in-sync set, then the configuration. Its data is
            // removed last, under a higher number than the one that stops it.
            DesiredState::Removed if named && !primary => {
                let before = row.run.saturating_sub(1);
                let catalog = row.shard == CATALOG;
                return Some((
                    DesiredState::Down,
                    if catalog { before.max(seen_run) } else { before },
                ));
            }
            DesiredState::Removed if primary => DesiredState::Up,
            // A standby that was to be stopped has been activated since.
            DesiredState::Down if row.instance == self.own_instance() => DesiredState::Up,
            // The rebuild is complete: the replica is in sync.
            DesiredState::Rebuild(_) if needed => DesiredState::Up,
            wanted => wanted,
        };
        if stage == ShutdownStage::Up || wanted == DesiredState::Removed {
            return Some((wanted, run));
        }

        if row.shard == CATALOG {
            let down = if row.instance == self.own_instance() {
                stage == ShutdownStage::Coordinator
            } else {
                stage >= ShutdownStage::Standby
            };

            // While the other instances stop, the coordinator and the standby remain as
            // administrators want them.
            return down.then_some((DesiredState::Down, run));
        }

        let down = primary || stage >= ShutdownStage::Mirrors;
        if !down {
            return Some((wanted, run));
        }

        // A number that was not carried out yet stays reserved for its purpose. A start is recorded
        // before the cluster runs, and a stop must not use up its number.
        let seen = self.agents.last_status(dbid, row)?;
        Some((DesiredState::Down, run.min(seen.run)))
    }
}
