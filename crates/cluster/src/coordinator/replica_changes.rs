//! Addition and removal of replicas.

use std::collections::BTreeMap;

use outrigger_net::shard_config::{ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::config::register::Initiator;
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{InstanceId, ShardId};

use super::agents::Agents;
use super::change_batches::BatchOrder;
use super::commands::no_shard;
use super::connections::Requester;
use super::event::Action;
use super::lifecycle::reissue;
use super::served_catalog::ServedCatalog;
use super::standby::can_add_standby;
use super::{CATALOG, Coordinator};
use crate::agent::ProcessState;
use crate::catalog::tables::{Dbid, DesiredState, Host, Instance};
use crate::catalog::{CatalogState, Change};

impl Coordinator {
    /// Adds replicas: their hosts, rows and places in the configurations. They are rebuilt from
    /// their primaries.
    pub(super) fn add_replicas(
        &mut self,
        requester: Requester,
        hosts: Vec<Host>,
        rows: Vec<(Dbid, Instance)>,
        out: &mut Vec<Action>,
    ) {
        let judged = self.catalog.read(|state| {
            rows.iter()
                .try_for_each(|(dbid, row)| can_add(&self.catalog, state, &hosts, *dbid, row))
        });
        if let Err(text) = judged {
            return self.deny(requester, text, out);
        }
        let mut changes: Vec<_> = hosts.into_iter().map(Change::PutHost).collect();
        let mut configs: BTreeMap<ShardId, ShardConfig> = BTreeMap::new();
        for (dbid, row) in rows {
            let shard = row.shard;
            if shard == CATALOG {
                // The voters record the change of the catalog's configuration: see
                // `settle_standby`.
                changes.push(Change::PutInstance { dbid, row });
                continue;
            }
            let known = configs.get(&shard).cloned().or_else(|| self.catalog.config(shard));
            let Some(config) = known else {
                return self.deny(requester, no_shard(shard), out);
            };
            let seen = config.version;
            let mut new = ShardConfig { version: seen.next(), ..config };
            let most = self.options.replicas.saturating_add(1);
            if new.replicas.len() >= most {
                let text = format!(
                    "content {shard} would have more than {most} replicas, one of them on its \
                     way out; finish that move with `outrigger recover`, or give up a failed one \
                     with `outrigger recover -p HOST`"
                );
                return self.deny(requester, text, out);
            }
            new.replicas.push(new_replica(row.instance, &row.addresses));
            if new.missing_copies() > 0 {
                // A first mirror raises the floor only when it has caught up.
                new = new.with_kind(row.instance, ReplicaKind::Learner);
            }
            configs.insert(shard, new.clone());
            let proposer = Initiator::Operator;
            let reports = Vec::new();
            changes.push(Change::PutInstance { dbid, row });
            changes.push(Change::SwapConfig { shard, seen, new, proposer, reports });
        }
        // Sequential, because a configuration must not contain an instance whose row was refused.
        let text = "the replicas are being created".to_owned();
        let id = self.batches.insert(BatchOrder::Sequential, changes, Some(requester), text);
        self.advance_batch(id, out);
    }

    /// Removes replicas that are not primary. They are stopped, which takes them out of the in-sync
    /// set, and then deleted.
    pub(super) fn drop_replicas(
        &mut self,
        requester: Requester,
        dbids: &[Dbid],
        out: &mut Vec<Action>,
    ) {
        let mut changes = Vec::new();
        for dbid in dbids {
            let row = self.catalog.read(|state| state.instances.get(dbid).cloned());
            let Some(row) = row else {
                return self.deny(requester, format!("there is no instance {dbid}"), out);
            };
            let config = self.catalog.config(row.shard);
            if config.as_ref().is_some_and(|config| config.primary == row.instance) {
                let text = format!("instance {dbid} is primary; switch over to another one first");
                return self.deny(requester, text, out);
            }
            if row.desired_state == DesiredState::Removed {
                continue;
            }
            // An administrator may have raised the number of a standby at its agent.
            let seen = self.agents.last_status(*dbid, &row).map_or(0, |seen| seen.run);
            let row = Instance { run: row.run.max(seen), ..row };
            changes.push(reissue(*dbid, &row, DesiredState::Removed));
        }
        self.submit_changes(
            changes,
            Some(requester),
            "the replicas are being removed".to_owned(),
            out,
        );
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

/// Returns a replica that has no data yet.
pub(super) fn new_replica(instance: InstanceId, addresses: &[String]) -> ReplicaInfo {
    ReplicaInfo {
        instance,
        addresses: addresses.to_vec(),
        in_sync: false,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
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
    Change::SwapConfig { shard, seen, new, proposer: Initiator::Operator, reports: Vec::new() }
}

/// Returns the changes that delete removed replicas.
fn deletions(catalog: &ServedCatalog, agents: &Agents, state: &CatalogState) -> Vec<Change> {
    let gone = state
        .instances
        .iter()
        .filter(|(_, row)| row.desired_state == DesiredState::Removed && row.shard != CATALOG);
    gone.filter_map(|(dbid, row)| {
        let config = catalog.config_in(state, row.shard)?;
        match config.replica(row.instance) {
            Some(replica) if replica.in_sync => None,
            Some(_) => {
                let mut replicas = config.replicas.clone();
                replicas.retain(|replica| replica.instance != row.instance);
                Some(set_replicas(row.shard, config, replicas))
            }
            None => {
                let seen = agents.last_status(*dbid, row)?;
                let removed = seen.process == ProcessState::Removed && seen.run == row.run;
                removed.then_some(Change::RemoveInstance { dbid: *dbid })
            }
        }
    })
    .collect()
}

/// Checks whether a replica can be added.
fn can_add(
    catalog: &ServedCatalog,
    state: &CatalogState,
    hosts: &[Host],
    dbid: Dbid,
    row: &Instance,
) -> Result<(), String> {
    let shard = row.shard;
    if state.instances.contains_key(&dbid) || state.row_of(row.instance).is_some() {
        return Err(format!("instance {dbid}, or one with its identity, exists already"));
    }
    if !matches!(row.desired_state, DesiredState::New | DesiredState::Rebuild(_)) {
        return Err(format!("instance {dbid} is new, so it must be created or rebuilt"));
    }
    if !state.hosts.contains_key(&row.host) && !hosts.iter().any(|host| host.name == row.host) {
        return Err(format!("there is no host {:?}", row.host));
    }
    if shard == CATALOG {
        return can_add_standby(catalog, state, row);
    }
    let on_host = |other: &&Instance| other.shard == shard && other.host == row.host;
    if state.instances.values().any(|other| on_host(&other)) {
        return Err(format!("content {shard} has a replica on host {} already", row.host));
    }
    Ok(())
}
