//! The coordinator of a new generation: where it runs, and the requests that create it.
//!
//! It always starts with an empty log, even in the directory of the old coordinator or standby, and
//! is then given its [catalog](super::catalog) in one record. Its host is the only voter at first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::first_config;
use outrigger_replica::internals::generation::{Choice, ForcedRecovery};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, MIN_SEGMENT_BYTES, ShardId};

use super::catalog::{addresses_on, data_dir_on, recovered_catalog, with_new_order};
use super::{
    Attempt, ClusterRecovery, ClusterRecoveryError, ForcedRecoveryAction, ForcedRecoveryOptions,
    ForcedRecoveryOutcome,
};
use crate::admin::Request;
use crate::agent::{AgentRequest, InstanceSpec};
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogBackup, CatalogState, encode_within};
use crate::config::settings::is_process_setting;
use crate::placement::{CATALOG, Role};

/// The row of a coordinator or a standby, with its dbid.
#[derive(Clone, Debug)]
pub(super) struct CatalogReplica {
    pub(super) dbid: Dbid,
    pub(super) row: Instance,
}

/// Chooses the coordinator of the new generation. It takes over the row of the old coordinator or
/// standby on its host. If there is none, it gets a new row with the id `new_instance`.
pub(super) fn choose_coordinator(
    layout: &CatalogBackup,
    survivors: &BTreeSet<String>,
    options: &ForcedRecoveryOptions,
    new_instance: InstanceId,
) -> Result<CatalogReplica, ClusterRecoveryError> {
    let rows = &layout.rows;
    let predecessors = catalog_replicas(layout);

    let mut old_hosts = predecessors.iter().map(|old| &old.row.host);
    let surviving_old_host = old_hosts.find(|host| survivors.contains(*host));
    let name = options.host.as_ref().or(surviving_old_host).or(survivors.first());
    let name = name.cloned().unwrap_or_default();
    let Some(host) = rows.hosts.get(&name).filter(|_| survivors.contains(&name)) else {
        return Err(unusable_host(&name, "it is not one of the surviving hosts"));
    };

    let mut on_host = predecessors.iter().filter(|old| old.row.host == name);
    let wanted_dir = options.data_dir.as_ref();
    if let Some(old) = on_host.find(|old| wanted_dir.is_none_or(|dir| *dir == old.row.data_dir)) {
        let row = with_new_order(&old.row, DesiredState::New);
        return Ok(CatalogReplica { dbid: old.dbid, row });
    }

    // A new row is modelled on the old coordinator's: the same port, and a similar directory.
    let Some(CatalogReplica { row: model, .. }) = predecessors.first() else {
        return Err(unusable_host(
            &name,
            "the catalog lists no earlier coordinator to take a port from",
        ));
    };
    let data_dir = options.data_dir.clone().unwrap_or_else(|| data_dir_on(&name, model));
    let port = model.port();
    check_free(rows, &name, port, &data_dir)?;

    let last_dbid = rows.instances.keys().next_back().map_or(0, |dbid| dbid.0);
    let row = Instance {
        instance: new_instance,
        preferred_role: Role::Primary,
        addresses: addresses_on(host, port),
        host: name,
        data_dir,
        ..with_new_order(model, DesiredState::New)
    };
    Ok(CatalogReplica { dbid: Dbid(last_dbid.saturating_add(1)), row })
}

/// Returns the replicas of the old catalog in the order of preference: the acting coordinator, the
/// standby, and last those that were being removed.
fn catalog_replicas(layout: &CatalogBackup) -> Vec<CatalogReplica> {
    let rows = layout.rows.instances.iter().filter(|(_, row)| row.shard == CATALOG);
    let mut replicas: Vec<_> =
        rows.map(|(&dbid, row)| CatalogReplica { dbid, row: row.clone() }).collect();
    replicas.sort_by_key(|CatalogReplica { row, .. }| {
        (row.desired_state == DesiredState::Removed, row.instance != layout.coordinator)
    });
    replicas
}

/// Checks that no replica of a content has this port or this directory on `host`.
fn check_free(
    rows: &CatalogState,
    host: &str,
    port: u16,
    data_dir: &str,
) -> Result<(), ClusterRecoveryError> {
    for (dbid, row) in &rows.instances {
        let is_neighbour = row.shard != CATALOG && row.host == host;
        if is_neighbour && (row.port() == port || row.data_dir == data_dir) {
            let reason = format!("dbid {dbid} already uses port {port} or directory {data_dir}");
            return Err(unusable_host(host, &reason));
        }
    }
    Ok(())
}

fn unusable_host(host: &str, reason: &str) -> ClusterRecoveryError {
    ClusterRecoveryError::UnusableHost { host: host.to_owned(), reason: reason.to_owned() }
}

impl ClusterRecovery {
    /// Returns the actions that create the coordinator, its vote and its catalog, in this order.
    /// The first one starts the generation.
    pub(super) fn creation_actions(
        &mut self,
        attempt: &Attempt,
        layout: CatalogState,
        choices: &BTreeMap<ShardId, Choice>,
    ) -> Result<VecDeque<ForcedRecoveryAction>, ClusterRecoveryError> {
        let Attempt { recovery, coordinator, .. } = attempt;
        let cluster = recovery.fence().generation;

        // Agents and replicas refuse a coordinator whose epoch is below one that they have seen.
        let known_epochs = choices.values().map(|choice| choice.log.coordinator_epoch);
        let epoch = known_epochs.fold(self.inventory.coordinator_epoch(), u64::max);
        let catalog =
            recovered_catalog(layout, &self.inventory, attempt, choices, epoch, &mut self.random)?;

        let host = catalog.hosts.get(&coordinator.row.host);
        let voters = vec![host.map(|host| host.agent_addresses.clone()).unwrap_or_default()];
        let create_vote = vote_request(cluster, &coordinator.row, epoch, voters.clone())?;

        let spec = self.coordinator_spec(&catalog, &coordinator.row, voters);
        let backup = CatalogBackup::from_state(&catalog, coordinator.row.instance);
        let start_coordinator = AgentRequest::SetDesiredStates {
            number: 1,
            cluster,
            coordinator_epoch: 0,
            specs: [(coordinator.dbid, spec)].into(),
            catalog_backup: Some(backup.encode()?),
        };

        let restore_catalog = Request::Restore { body: encode_within(catalog.clone())? };
        let diverged_replicas = diverged_replicas(&catalog, recovery);
        let outcome = Box::new(ForcedRecoveryOutcome { catalog, diverged_replicas });

        let hosts: Vec<_> = self.inventory.reached_at(&coordinator.row.host).into_iter().collect();
        Ok(VecDeque::from([
            ForcedRecoveryAction::AskAgents { hosts: hosts.clone(), request: start_coordinator },
            ForcedRecoveryAction::AskAgents { hosts, request: create_vote },
            ForcedRecoveryAction::Restore { request: restore_catalog, outcome },
        ]))
    }

    /// Returns the order from which an agent creates the coordinator, with a log of its own.
    fn coordinator_spec(
        &mut self,
        catalog: &CatalogState,
        row: &Instance,
        voters: Vec<Vec<String>>,
    ) -> InstanceSpec {
        let settings =
            catalog.settings.iter().filter(|(name, _)| is_process_setting(CATALOG, name));
        InstanceSpec {
            shard: CATALOG,
            instance: row.instance,
            log: LogId(self.random.u128(..)),
            segment_bytes: MIN_SEGMENT_BYTES,
            addresses: row.addresses.clone(),
            data_dir: row.data_dir.clone(),
            desired_state: row.desired_state,
            run: row.run,
            coordinators: row.addresses.clone(),
            voters,
            source: Vec::new(),
            max_rate_bytes: None,
            settings: settings.map(|(name, value)| (name.clone(), *value)).collect(),
            program: None,
        }
    }
}

/// Returns the request that creates the first vote of a generation. The vote names `coordinator` as
/// the catalog's primary, whose first epoch will follow `last_epoch`.
fn vote_request(
    generation: ClusterId,
    coordinator: &Instance,
    last_epoch: u64,
    voters: Vec<Vec<String>>,
) -> Result<AgentRequest, ClusterRecoveryError> {
    let config = ShardConfig {
        epoch: Epoch { number: last_epoch, nonce: 0 },
        ..first_config(coordinator.instance, coordinator.addresses.clone())
    };
    let value = RegisterValue { config, voters: VoterList::new(voters) };
    let body = Acceptor::create(generation, VoterId(0), value)?.encode()?;
    Ok(AgentRequest::CreateVoter { body })
}

/// Returns the dbids of the replicas that have commits which the chosen logs lack.
fn diverged_replicas(catalog: &CatalogState, recovery: &ForcedRecovery) -> Vec<Dbid> {
    let diverged = recovery.diverged_replicas();
    let rows = catalog.instances.iter().filter(|(_, row)| diverged.contains(&row.instance));
    rows.map(|(dbid, _)| *dbid).collect()
}
