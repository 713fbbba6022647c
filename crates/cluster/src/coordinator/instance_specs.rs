//! Derives the specifications of all instances from the catalog.
//!
//! A cluster-wide stop has an order: primaries, mirrors, the standby, the coordinator.
//! [`crate::catalog`] has the desired state of each instance.

use std::collections::BTreeMap;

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

/// What the specifications depend on.
struct Source<'a> {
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
    let source = Source { catalog, state, agents, stage, coordinators };
    let mut specs: BTreeMap<&String, BTreeMap<_, _>> =
        state.hosts.keys().map(|host| (host, BTreeMap::new())).collect();

    for (dbid, row) in &state.instances {
        if let (Some(spec), Some(specs)) = (source.spec(*dbid, row), specs.get_mut(&row.host)) {
            specs.insert(*dbid, spec);
        }
    }
    specs.into_iter().map(|(host, specs)| (host.clone(), specs)).collect()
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
        } else if let Some(shard) = self.state.shards.get(&row.shard) {
            (shard.log, shard.segment_bytes)
        } else if row.desired_state == DesiredState::Removed {
            // Its expansion was cancelled, and a removal reads no log.
            (LogId::default(), DEFAULT_SEGMENT_BYTES)
        } else {
            return None;
        };

        let config = self.catalog.config_in(self.state, row.shard);
        let source = config.and_then(|config| config.replica(config.primary));
        let voters = if is_catalog { self.catalog.voters().to_vec() } else { Vec::new() };

        // A shard that was restored from an archive would refuse to begin empty.
        let is_emptied = self.state.emptied_shards.contains_key(&row.shard);
        let settings = self.state.settings.iter().filter(|(name, _)| {
            is_process_setting(row.shard, name) && !(is_emptied && *name == RESTORED_SHARDS)
        });
        let settings = settings.map(|(name, value)| (name.clone(), *value)).collect();

        let (wanted, run) = self.desired_state(dbid, row)?;
        let is_unlisted = config.is_some_and(|config| config.replica(row.instance).is_none());
        if is_catalog && wanted.should_run() && is_unlisted {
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
            desired_state: wanted,
            run,
            coordinators: self.coordinators.clone(),
            voters,
            source: source.map(|replica| replica.addresses.clone()).unwrap_or_default(),
            max_rate_bytes: row.max_rate_bytes,
            settings,
            program: self.state.hosts.get(&row.host)?.program.clone(),
        })
    }

    /// Returns the present desired state of an instance, and its number.
    fn desired_state(&self, dbid: Dbid, row: &Instance) -> Option<(DesiredState, u64)> {
        let stage = self.stage;
        let config = self.catalog.config_in(self.state, row.shard);
        let is_primary = config.is_some_and(|config| config.primary == row.instance);
        let is_listed = config.is_some_and(|config| config.replica(row.instance).is_some());
        let is_needed = config.is_some_and(|config| !config.may_rebuild(row.instance));
        let is_unborn = row.shard != CATALOG && config.is_some_and(|it| it.epoch.number == 0);
        let agent_run = self.agents.last_status(dbid, row).map_or(0, |status| status.run);

        // An administrator may have started or stopped a coordinator at its agent since.
        let run = if row.shard == CATALOG { row.run.max(agent_run) } else { row.run };
        let wanted = match row.desired_state {
            // ORDER: the replica leaves the in-sync set, then the configuration. Its data is
            // removed last, under a higher number than the one that stops it.
            DesiredState::Removed if is_listed && !is_primary => {
                let mut stop_run = row.run.saturating_sub(1);
                if row.shard == CATALOG {
                    stop_run = stop_run.max(agent_run);
                }
                return Some((DesiredState::Down, stop_run));
            }
            DesiredState::Removed if is_primary => DesiredState::Up,
            // A standby that was to be stopped has been activated since.
            DesiredState::Down if row.instance == self.own_instance() => DesiredState::Up,
            // The rebuild is complete: the replica is in sync.
            DesiredState::Rebuild(_) if is_needed => DesiredState::Up,
            // A shard that has never had a primary holds nothing. The order to create this replica
            // may have been replaced before its agent could carry it out.
            DesiredState::Up if is_unborn => DesiredState::New,
            wanted => wanted,
        };
        if stage == ShutdownStage::Up || wanted == DesiredState::Removed {
            return Some((wanted, run));
        }

        if row.shard == CATALOG {
            let must_stop = if row.instance == self.own_instance() {
                stage == ShutdownStage::Coordinator
            } else {
                stage >= ShutdownStage::Standby
            };

            // While the other instances stop, the coordinator and the standby remain as
            // administrators want them.
            return if must_stop { Some((DesiredState::Down, run)) } else { None };
        }

        let must_stop = is_primary || stage >= ShutdownStage::Mirrors;
        if !must_stop {
            return Some((wanted, run));
        }

        // A number that was not carried out yet stays reserved for its purpose. A start is recorded
        // before the cluster runs, and a stop must not use up its number.
        let status = self.agents.last_status(dbid, row)?;
        Some((DesiredState::Down, run.min(status.run)))
    }
}
