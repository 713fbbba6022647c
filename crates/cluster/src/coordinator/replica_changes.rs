//! Addition and removal of replicas, and the helpers that build changes of rows and configurations.
//!
//! A replica exists in two places: its row in the catalog tells its agent what to run, and its
//! entry in the shard's configuration tells the primary whom to stream to. A new replica gets its
//! row first. A removed one leaves the in-sync set, then the configuration, and loses its row last,
//! when its agent has deleted the data.

use std::collections::BTreeMap;

use outrigger_net::{ConfigVersion, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::Denial;
use outrigger_wal::{DurableMark, InstanceId, ShardId};

use super::agents::Agents;
use super::commands::no_shard;
use super::event::Action;
use super::served_catalog::ServedCatalog;
use super::standby::check_new_standby;
use super::{CATALOG, Coordinator};
use crate::admin::ClusterSpec;
use crate::agent::ProcessState;
use crate::catalog::addresses::at_present_addresses;
use crate::catalog::tables::{Dbid, DesiredState, Host, Instance};
use crate::catalog::{CatalogState, Change};

impl Coordinator {
    /// Returns the changes that new replicas still need: hosts, rows and places in configurations.
    pub(super) fn replica_additions(
        &self,
        state: &CatalogState,
        spec: &ClusterSpec,
    ) -> Result<Vec<Change>, Denial> {
        let hosts = spec.hosts.iter().filter(|host| !state.hosts.contains_key(&host.name));
        let mut changes: Vec<_> = hosts.cloned().map(Change::PutHost).collect();
        let mut configs: BTreeMap<ShardId, ShardConfig> = BTreeMap::new();
        for (dbid, row) in &spec.rows {
            let row = &at_present_addresses(state, row);
            let shard = row.shard;
            if state.row_of(row.instance).is_none() {
                check_new_replica(&self.catalog, state, &spec.hosts, *dbid, row)?;
                changes.push(Change::PutInstance { dbid: *dbid, row: row.clone() });
            }

            // The voters record the catalog's own configuration: see `settle_standby`.
            if shard == CATALOG || state.shard_of(row.instance).is_some() {
                continue;
            }

            let known = configs.get(&shard).cloned().or_else(|| self.catalog.config(shard));
            let config = known.ok_or_else(|| no_shard(shard))?;
            let seen = config.version;
            let new = self.with_new_replica(config, row)?;

            configs.insert(shard, new.clone());
            changes.push(operator_swap(shard, seen, new));
        }

        for (key, value) in &spec.settings {
            crate::config::settings::check(key, *value)?;
            changes.push(Change::Set { key: key.clone(), value: *value });
        }
        Ok(changes)
    }

    /// Returns the next version of a configuration, in which `row` is a mirror without data.
    fn with_new_replica(&self, config: ShardConfig, row: &Instance) -> Result<ShardConfig, Denial> {
        // One more replica is allowed while a mirror is being moved.
        let limit = self.options.replicas.saturating_add(1);
        if config.replicas.len() >= limit {
            let text = format!(
                "content {} would have more than {limit} replicas, because one of them is still \
                 being moved; finish that move with `outrigger recover`, or give up a failed one \
                 with `outrigger recover -p HOST`",
                row.shard
            );
            return Err(text.into());
        }

        // A shard never has three members, because its coordinator promotes any one of them without
        // waiting for a second. So a third replica takes the place of the mirror.
        let mut added = new_replica(row.instance, &row.addresses);
        let mirror = config.replicas.iter().find(|replica| replica.instance != config.primary);
        if let Some(mirror) = mirror {
            added.kind = ReplicaKind::Replacement { of: mirror.instance };
        }

        let mut new = ShardConfig { version: config.version.next(), ..config };
        new.replicas.push(added);
        Ok(new)
    }

    /// Like [`reissue`], but also fit for a standby. An administrator may have started or stopped
    /// that at its agent, which raises the run number without the catalog knowing.
    pub(super) fn order(&self, dbid: Dbid, row: &Instance, wanted: DesiredState) -> Change {
        let agent_run = self.agents.last_status(dbid, row).map_or(0, |status| status.run);
        reissue(dbid, &Instance { run: row.run.max(agent_run), ..row.clone() }, wanted)
    }

    /// Deletes removed replicas: from the configuration once no commit waits for them, and then
    /// from the catalog.
    pub(super) fn settle_removals(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        let changes = self.catalog.read(|state| deletions(&self.catalog, &self.agents, state));
        if !changes.is_empty() && self.recovery.start_deletion(self.now) {
            self.submit_changes(changes, out);
        }
    }

    /// Adjusts the configuration of the catalog to the rows of its replicas.
    pub(super) fn settle_standby(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        let change = self.standby.advance(&self.catalog, self.now, &self.agents, out);
        if let Some(change) = change {
            self.submit_changes(vec![change], out);
        }
    }
}

/// Returns the change that orders an instance into a desired state. The order gets the next *run
/// number*, because an agent carries out each number only once.
pub(super) fn reissue(dbid: Dbid, row: &Instance, wanted: DesiredState) -> Change {
    let run = row.run.saturating_add(1);
    Change::OrderInstance { dbid, run, desired_state: wanted, max_rate_bytes: row.max_rate_bytes }
}

/// Returns a replica that has no data yet.
pub(super) fn new_replica(instance: InstanceId, addresses: &[String]) -> ReplicaInfo {
    ReplicaInfo {
        instance,
        addresses: addresses.to_vec(),
        is_member: false,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    }
}

/// Returns the change that replaces the replicas in a configuration, as administrators may.
pub(super) fn set_replicas(
    shard: ShardId,
    config: &ShardConfig,
    replicas: Vec<ReplicaInfo>,
) -> Change {
    let seen = config.version;
    let new = ShardConfig { version: seen.next(), replicas, ..config.clone() };
    operator_swap(shard, seen, new)
}

/// Returns a change that only raises the version of a configuration. Requests that are based on the
/// present version fail then.
pub(super) fn bump_version(shard: ShardId, config: &ShardConfig) -> Change {
    set_replicas(shard, config, config.replicas.clone())
}

/// Returns the replicas of a configuration, with one of them excluded or readmitted.
pub(super) fn with_exclusion(
    config: &ShardConfig,
    instance: InstanceId,
    excluded: bool,
) -> Vec<ReplicaInfo> {
    let mut replicas = config.replicas.clone();
    for replica in replicas.iter_mut().filter(|replica| replica.instance == instance) {
        replica.excluded = excluded;
    }
    replicas
}

/// Returns the change by which an administrator replaces the configuration of version `seen`.
pub(super) const fn operator_swap(shard: ShardId, seen: ConfigVersion, new: ShardConfig) -> Change {
    Change::SwapConfig { shard, seen, new, proposer: Initiator::Operator, reports: Vec::new() }
}

/// Returns the changes that delete removed replicas.
fn deletions(catalog: &ServedCatalog, agents: &Agents, state: &CatalogState) -> Vec<Change> {
    let mut changes = Vec::new();
    for (&dbid, row) in &state.instances {
        if row.desired_state != DesiredState::Removed || row.shard == CATALOG {
            continue;
        }
        let Some(config) = catalog.config_in(state, row.shard) else { continue };

        match config.replica(row.instance) {
            // The replica was promoted just as its removal was recorded, so it stays.
            Some(_) if config.primary == row.instance => {
                changes.push(reissue(dbid, row, DesiredState::Up));
            }
            // Commits wait for the replica until its primary drops it from the in-sync set.
            Some(replica) if replica.is_member => {}
            Some(_) => {
                let replicas = config.without_replica(row.instance).replicas;
                changes.push(set_replicas(row.shard, config, replicas));
            }
            None => {
                if let Some(status) = agents.last_status(dbid, row)
                    && status.process == ProcessState::Removed
                    && status.run == row.run
                {
                    changes.push(Change::RemoveInstance { dbid });
                }
            }
        }
    }

    changes
}

/// Checks whether a replica can be added.
fn check_new_replica(
    catalog: &ServedCatalog,
    state: &CatalogState,
    hosts: &[Host],
    dbid: Dbid,
    row: &Instance,
) -> Result<(), Denial> {
    let shard = row.shard;
    if state.instances.contains_key(&dbid) {
        return Err(format!("instance {dbid} exists already").into());
    }
    if !matches!(row.desired_state, DesiredState::New | DesiredState::Rebuild(_)) {
        return Err(format!("instance {dbid} is new, so it must be created or rebuilt").into());
    }
    if !state.hosts.contains_key(&row.host) && !hosts.iter().any(|host| host.name == row.host) {
        return Err(format!("there is no host {:?}", row.host).into());
    }
    if shard == CATALOG {
        return check_new_standby(catalog, state, row);
    }

    if state.instances.values().any(|other| other.shard == shard && other.host == row.host) {
        return Err(format!("content {shard} already has a replica on host {}", row.host).into());
    }
    Ok(())
}
