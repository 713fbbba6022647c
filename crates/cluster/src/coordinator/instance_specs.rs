//! Derives the specifications of all instances from the catalog.
//!
//! A specification is mostly a copy of the instance's row. Its order may differ from the row's in
//! two ways. The configuration of the shard overrides an order that has become harmful or
//! pointless, such as the removal of a replica that is primary by now. And while the cluster shuts
//! down, the instances are stopped in stages: primaries, mirrors, the standby, the coordinator.

use std::collections::BTreeMap;

use outrigger_net::ShardConfig;
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{InstanceId, LogId, Micros};

use super::CATALOG;
use super::agents::{Agents, HostSpecs};
use super::served_catalog::ServedCatalog;
use crate::agent::InstanceSpec;
use crate::catalog::CatalogState;
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::config::settings::{RESTORED_SHARDS, is_process_setting};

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

/// What an agent is told to do with an instance.
#[derive(Clone, Copy, Debug)]
struct Order {
    state: DesiredState,
    /// An agent carries out each run number only once.
    run: u64,
}

/// What the specifications depend on.
struct SpecBuilder<'a> {
    catalog: &'a ServedCatalog,
    state: &'a CatalogState,
    agents: &'a Agents,
    stage: ShutdownStage,
    coordinators: Vec<String>,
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
    let coordinators = coordinators(state, catalog.identity().instance);
    let builder = SpecBuilder { catalog, state, agents, stage, coordinators };

    // A host without instances gets an empty list, which still carries the catalog backup.
    let mut specs: HostSpecs =
        state.hosts.keys().map(|host| (host.clone(), BTreeMap::new())).collect();
    for (dbid, row) in &state.instances {
        if let Some(on_host) = specs.get_mut(&row.host)
            && let Some(spec) = builder.spec(*dbid, row)
        {
            on_host.insert(*dbid, spec);
        }
    }
    specs
}

/// Returns the addresses of all coordinators, the acting one first.
fn coordinators(state: &CatalogState, acting: InstanceId) -> Vec<String> {
    let mut rows: Vec<_> = state.instances.values().filter(|row| row.shard == CATALOG).collect();
    rows.sort_by_key(|row| row.instance != acting);
    rows.into_iter().flat_map(|row| row.addresses.iter().cloned()).collect()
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

    let mut has_primaries = false;
    let mut has_mirrors = false;
    let mut has_standby = false;
    for (dbid, row) in &state.instances {
        if !agents.may_have_process(*dbid, row, now) {
            continue;
        }

        let config = catalog.config_in(state, row.shard);
        if row.shard == CATALOG {
            has_standby |= row.instance != catalog.identity().instance;
        } else if config.is_some_and(|config| config.primary == row.instance) {
            has_primaries = true;
        } else {
            has_mirrors = true;
        }
    }

    let stops_everything = state.run_state == ClusterRunState::Stopped && stops_coordinator;
    if has_primaries {
        ShutdownStage::Primaries
    } else if has_mirrors || !stops_everything {
        ShutdownStage::Mirrors
    } else if has_standby {
        ShutdownStage::Standby
    } else {
        ShutdownStage::Coordinator
    }
}

impl SpecBuilder<'_> {
    fn own_instance(&self) -> InstanceId {
        self.catalog.identity().instance
    }

    /// Returns the specification of an instance, or `None` if the instance keeps its current one.
    fn spec(&self, dbid: Dbid, row: &Instance) -> Option<InstanceSpec> {
        let is_catalog = row.shard == CATALOG;
        let (log, segment_bytes) = if is_catalog {
            let own = self.catalog.identity();
            (own.log, own.segment_bytes)
        } else if let Some(shard) = self.state.shards.get(&row.shard) {
            (shard.log, shard.segment_bytes)
        } else if row.desired_state == DesiredState::Removed {
            // Its expansion was cancelled, and a removal reads no log.
            (LogId::default(), DEFAULT_SEGMENT_BYTES)
        } else {
            return None;
        };

        let config = self.catalog.config_in(self.state, row.shard);
        let primary = config.and_then(|config| config.replica(config.primary));
        let voters = if is_catalog { self.catalog.voters().to_vec() } else { Vec::new() };

        // A shard that was restored from an archive would refuse to begin empty.
        let is_emptied = self.state.emptied_shards.contains_key(&row.shard);
        let settings = self.state.settings.iter().filter(|(name, _)| {
            is_process_setting(row.shard, name) && !(is_emptied && *name == RESTORED_SHARDS)
        });
        let settings = settings.map(|(name, value)| (name.clone(), *value)).collect();

        let order = self.order(dbid, row)?;
        let is_unlisted = config.is_some_and(|config| config.replica(row.instance).is_none());
        if is_catalog && order.state.should_run() && is_unlisted {
            // ORDER: the voters add the replica to the configuration first. Before that it would
            // find itself missing there, and exit.
            return None;
        }

        Some(InstanceSpec {
            shard: row.shard,
            instance: row.instance,
            log,
            segment_bytes,
            addresses: row.addresses.clone(),
            data_dir: row.data_dir.clone(),
            desired_state: order.state,
            run: order.run,
            coordinators: self.coordinators.clone(),
            voters,
            source: primary.map(|replica| replica.addresses.clone()).unwrap_or_default(),
            max_rate_bytes: row.max_rate_bytes,
            settings,
            program: self.state.hosts.get(&row.host)?.program.clone(),
        })
    }

    /// Returns the order for an instance; `None` if it keeps its present one.
    fn order(&self, dbid: Dbid, row: &Instance) -> Option<Order> {
        let config = self.catalog.config_in(self.state, row.shard);
        let is_primary = config.is_some_and(|config| config.primary == row.instance);
        let is_listed = config.is_some_and(|config| config.replica(row.instance).is_some());

        // ORDER: a removed replica leaves the in-sync set, then the configuration. Until then it is
        // only stopped, under a lower run number than the one that removes its data.
        if row.desired_state == DesiredState::Removed && is_listed && !is_primary {
            let run = self.run_number(dbid, row, row.run.saturating_sub(1));
            return Some(Order { state: DesiredState::Down, run });
        }

        let run = self.run_number(dbid, row, row.run);
        let order = Order { state: self.desired_state(row, config), run };
        if self.stage == ShutdownStage::Up || order.state == DesiredState::Removed {
            Some(order)
        } else if row.shard == CATALOG {
            self.coordinator_order_in_shutdown(row, run)
        } else if is_primary || self.stage >= ShutdownStage::Mirrors {
            // A start is recorded before the cluster runs. The stop must not use up the run number
            // of that start, so it takes the one that the agent has already carried out.
            let status = self.agents.last_status(dbid, row)?;
            Some(Order { state: DesiredState::Down, run: run.min(status.run) })
        } else {
            Some(order)
        }
    }

    /// Returns the `recorded` run number. For a coordinator, the agent's may be higher, because an
    /// administrator can start and stop it there.
    fn run_number(&self, dbid: Dbid, row: &Instance, recorded: u64) -> u64 {
        match self.agents.last_status(dbid, row) {
            Some(status) if row.shard == CATALOG => recorded.max(status.run),
            _ => recorded,
        }
    }

    /// Returns the desired state in a row, unless the shard's configuration has overtaken it.
    fn desired_state(&self, row: &Instance, config: Option<&ShardConfig>) -> DesiredState {
        let is_primary = config.is_some_and(|config| config.primary == row.instance);
        let is_data_needed = config.is_some_and(|config| !config.may_rebuild(row.instance));
        let has_never_served =
            row.shard != CATALOG && config.is_some_and(|config| config.epoch.number == 0);

        match row.desired_state {
            // It was promoted just as its removal was recorded.
            DesiredState::Removed if is_primary => DesiredState::Up,
            // A standby that was to be stopped has been activated since.
            DesiredState::Down if row.instance == self.own_instance() => DesiredState::Up,
            // The rebuild is complete: the replica is in sync.
            DesiredState::Rebuild(_) if is_data_needed => DesiredState::Up,
            // A shard that has never had a primary holds nothing. The order to create this replica
            // may have been replaced before its agent could carry it out.
            DesiredState::Up if has_never_served => DesiredState::New,
            wanted => wanted,
        }
    }

    /// The standby and the coordinator stop last, and keep their present orders until then.
    fn coordinator_order_in_shutdown(&self, row: &Instance, run: u64) -> Option<Order> {
        let must_stop = if row.instance == self.own_instance() {
            self.stage == ShutdownStage::Coordinator
        } else {
            self.stage >= ShutdownStage::Standby
        };
        must_stop.then_some(Order { state: DesiredState::Down, run })
    }
}
