//! Addition and removal of replicas.

use std::collections::BTreeMap;

use outrigger_net::{ConfigVersion, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Initiator;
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
    ) -> Result<Vec<Change>, String> {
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
            let mut new = ShardConfig { version: seen.next(), ..config };
            let limit = self.options.replicas.saturating_add(1);
            if new.replicas.len() >= limit {
                let text = format!(
                    "content {shard} would have more than {limit} replicas, one of them on its \
                     way out; finish that move with `outrigger recover`, or give up a failed one \
                     with `outrigger recover -p HOST`"
                );
                return Err(text);
            }

            // A shard never has three members, because its coordinator promotes any one of them
            // without waiting for a second. So a third replica takes the place of the mirror.
            let mut added = new_replica(row.instance, &row.addresses);
            let mirror = new.replicas.iter().find(|replica| replica.instance != new.primary);
            if let Some(mirror) = mirror {
                added.kind = ReplicaKind::Replacement { of: mirror.instance };
            }
            new.replicas.push(added);

            configs.insert(shard, new.clone());
            changes.push(operator_swap(shard, seen, new));
        }

        for (key, value) in &spec.settings {
            crate::config::settings::check(key, *value).map_err(|error| error.to_string())?;
            changes.push(Change::Set { key: key.clone(), value: *value });
        }
        Ok(changes)
    }

    /// Like [`reissue`], but also for a standby, whose number an administrator may have raised at
    /// its agent.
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
            self.submit_changes(changes, None, String::new(), out);
        }
    }

    /// Adjusts the configuration of the catalog to the rows of its replicas.
    pub(super) fn settle_standby(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        let change = self.standby.advance(&self.catalog, self.now, &self.agents, out);
        if let Some(change) = change {
            self.submit_changes(vec![change], None, String::new(), out);
        }
    }
}

/// Returns the change that gives an instance a desired state under a new number.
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
) -> Result<(), String> {
    let shard = row.shard;
    if state.instances.contains_key(&dbid) {
        return Err(format!("instance {dbid} exists already"));
    }
    if !matches!(row.desired_state, DesiredState::New | DesiredState::Rebuild(_)) {
        return Err(format!("instance {dbid} is new, so it must be created or rebuilt"));
    }
    if !state.hosts.contains_key(&row.host) && !hosts.iter().any(|host| host.name == row.host) {
        return Err(format!("there is no host {:?}", row.host));
    }
    if shard == CATALOG {
        return check_new_standby(catalog, state, row);
    }

    if state.instances.values().any(|other| other.shard == shard && other.host == row.host) {
        return Err(format!("content {shard} has a replica on host {} already", row.host));
    }
    Ok(())
}
