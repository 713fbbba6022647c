//! What the agents have told a forced recovery, and the layout that follows from it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use outrigger_replica::internals::generation::{
    GenerationState, HostReport, Placement, ReplicaReport, Survey,
};
use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

use super::ClusterRecoveryError;
use crate::agent::{AgentResponse, ControlState, DataDirState, InstanceInventory, InstanceSpec};
use crate::catalog::tables::{ClusterRunState, DesiredState, Host, Instance};
use crate::catalog::{CatalogBackup, CatalogState, decode_image};
use crate::placement::{CATALOG, Role};

/// The last answer of one agent.
#[derive(Debug)]
struct HostInventory {
    /// The addresses at which it has answered.
    addresses: Vec<String>,
    generation_state: GenerationState,
    coordinator_epoch: u64,
    backup: Option<CatalogBackup>,
    instances: Vec<InstanceInventory>,
}

#[derive(Debug)]
pub(super) struct Inventory {
    lost: BTreeSet<String>,
    /// The cluster of the agents that the administrator has pointed at.
    cluster: Option<ClusterId>,
    hosts: BTreeMap<String, HostInventory>,
    /// The hosts that have not answered as themselves, and why.
    silent: BTreeMap<String, String>,
}

impl Inventory {
    pub(super) const fn new(lost: BTreeSet<String>) -> Self {
        Self { lost, cluster: None, hosts: BTreeMap::new(), silent: BTreeMap::new() }
    }

    /// Records the answers to a survey. The first ones decide which cluster is meant.
    pub(super) fn add_survey(
        &mut self,
        asked: Vec<Host>,
        answers: Vec<Result<AgentResponse, String>>,
    ) -> Result<(), ClusterRecoveryError> {
        let is_first = self.cluster.is_none();
        for (host, answer) in asked.into_iter().zip(answers) {
            let parsed = answer.and_then(|response| parse(response, host.agent_addresses.clone()));
            let (name, inventory) = match parsed {
                Ok(found) => found,
                Err(reason) => {
                    self.silent.insert(host.name, reason);
                    continue;
                }
            };

            let other = inventory.generation_state.generation();
            let one = *self.cluster.get_or_insert(other);
            if is_first && !other.is_same_cluster(one) {
                let agent = host.agent_addresses.join(", ");
                return Err(ClusterRecoveryError::MixedClusters { one, other, agent });
            }

            if other.is_same_cluster(one) && (is_first || name == host.name) {
                self.hosts.insert(name, inventory);
            } else {
                let reason = format!("host {name} of cluster {other} has its address");
                self.silent.insert(host.name, reason);
            }
        }
        Ok(())
    }

    /// Replaces what the survivors have said before their fence.
    pub(super) fn add_fenced(&mut self, answers: Vec<AgentResponse>) {
        for (name, fenced) in answers.into_iter().flat_map(|answer| parse(answer, Vec::new())) {
            if let Some(known) = self.hosts.get_mut(&name) {
                *known =
                    HostInventory { addresses: std::mem::take(&mut known.addresses), ..fenced };
            }
        }
    }

    /// Returns the hosts of a layout that have not been asked yet.
    pub(super) fn unasked(&self, rows: &CatalogState) -> Vec<Host> {
        let is_known = |name| self.hosts.contains_key(name) || self.silent.contains_key(name);
        rows.hosts.values().filter(|host| !is_known(&host.name)).cloned().collect()
    }

    /// Returns a host with the addresses at which its agent has answered.
    pub(super) fn reached_at(&self, name: &str) -> Option<Host> {
        let agent_addresses = self.hosts.get(name)?.addresses.clone();
        Some(Host { name: name.to_owned(), agent_addresses, ..Host::default() })
    }

    /// Forgets the answers of the survivors, and returns the hosts to ask again.
    pub(super) fn forget_survivors(&mut self) -> Vec<Host> {
        let names = self.hosts.keys().filter(|name| !self.lost.contains(*name));
        let survivors = names.filter_map(|name| self.reached_at(name)).collect();
        self.hosts.retain(|name, _| self.lost.contains(name));
        survivors
    }

    fn survivors(&self) -> impl Iterator<Item = &HostInventory> {
        self.hosts.iter().filter(|(name, _)| !self.lost.contains(*name)).map(|(_, host)| host)
    }

    /// Returns the newest rows that a survivor has, in the backup of its agent or in a replica of
    /// the catalog, with the newest history.
    pub(super) fn layout(&self) -> Result<CatalogBackup, ClusterRecoveryError> {
        // A host that was readmitted may still have the backup of a generation that went on apart.
        let parent = self.survivors().map(|host| host.generation_state.generation()).max();
        let order = |backup: &CatalogBackup| {
            // The first primary of a shard changes no row, and so no revision.
            let CatalogBackup { rows, uninitialized_shards, .. } = backup;
            (rows.cluster == parent, rows.revision, Reverse(uninitialized_shards.len()))
        };

        let backups = self.survivors().filter_map(|host| host.backup.as_ref());
        let Some(mut layout) = backups.max_by_key(|backup| order(backup)).cloned() else {
            let silent = self.silent.clone().into_iter().collect();
            return Err(ClusterRecoveryError::NoBackup { silent });
        };

        let checkpoints =
            self.survivors().flat_map(|host| &host.instances).filter_map(|instance| {
                let (state, _) =
                    decode_image(control_of(instance).ok()?.catalog_checkpoint.as_ref()?).ok()?;
                Some(state).filter(|state| state.cluster == layout.rows.cluster)
            });
        let history_end = |state: &CatalogState| state.dropped_history + state.history.len() as u64;
        if let Some(newest) = checkpoints.max_by_key(|state| (state.revision, history_end(state))) {
            let of_checkpoint = CatalogBackup::from_state(&newest, layout.coordinator);
            if order(&of_checkpoint) > order(&layout) {
                layout = of_checkpoint;
            }
            layout.rows.history = newest.history;
            layout.rows.dropped_history = newest.dropped_history;
            layout.rows.last_operation = newest.last_operation.max(layout.rows.last_operation);
        }

        if layout.rows.run_state == ClusterRunState::Creating {
            return Err(ClusterRecoveryError::Incomplete);
        }

        // The shards of a cancelled expansion are gone, although their files may not be yet.
        let CatalogBackup { rows, uninitialized_shards, .. } = &mut layout;
        let wanted =
            rows.instances.values().filter(|row| row.desired_state != DesiredState::Removed);
        let wanted: BTreeSet<_> = wanted.map(|row| row.shard).collect();
        rows.instances.retain(|_, row| {
            wanted.contains(&row.shard) || !uninitialized_shards.contains(&row.shard)
        });
        uninitialized_shards.retain(|shard| wanted.contains(shard));
        Ok(layout)
    }

    /// Returns the hosts and the replicas of a layout, as the decisions of a forced recovery need
    /// them.
    pub(super) fn survey(&self, layout: &CatalogBackup) -> Survey {
        let rows = &layout.rows;
        let mut survey = Survey::default();
        for name in rows.hosts.keys() {
            let answer = match self.hosts.get(name) {
                Some(host) => Ok(host.report(&rows.emptied_shards)),
                None => Err(self.silent.get(name).cloned().unwrap_or_default().into()),
            };
            survey.hosts.insert(name.clone(), answer);
        }

        // A replica that is being removed has nothing of its own, but may be the best one left.
        let uninitialized = self.uninitialized_shards(layout);
        let counts = |row: &&Instance| {
            row.shard != CATALOG
                && !uninitialized.contains(&row.shard)
                && (row.desired_state != DesiredState::Removed || self.control(row).is_some())
        };

        let mut replicas: Vec<_> = rows.instances.values().filter(counts).collect();
        replicas.sort_by_key(|row| {
            (row.desired_state == DesiredState::Removed, row.preferred_role != Role::Primary)
        });
        let place = |row: &Instance| Placement {
            shard: row.shard,
            instance: row.instance,
            host: row.host.clone(),
        };
        survey.replicas = replicas.into_iter().map(place).collect();
        survey
    }

    /// Returns the shards of which no survivor has a replica, because they were just being created.
    pub(super) fn uninitialized_shards(&self, layout: &CatalogBackup) -> BTreeSet<ShardId> {
        let mut uninitialized = layout.uninitialized_shards.clone();
        let CatalogState { instances, emptied_shards, .. } = &layout.rows;
        for row in instances.values().filter(|row| !self.is_blank(row, emptied_shards)) {
            uninitialized.remove(&row.shard);
        }
        uninitialized
    }

    /// Returns whether no survivor has any file of an instance, except for a log that was given up.
    pub(super) fn is_blank(&self, row: &Instance, emptied: &BTreeMap<ShardId, LogId>) -> bool {
        let found = self.instance(&row.host, row.instance);
        found.is_none_or(|found| found.data == DataDirState::Empty || is_given_up(found, emptied))
    }

    /// Returns whether the directory of an instance is empty, or has files that it can set aside.
    pub(super) fn is_reusable(&self, row: &Instance) -> bool {
        let found = self.instance(&row.host, row.instance);
        found.is_none_or(|found| found.data == DataDirState::Empty || control_of(found).is_ok())
    }

    pub(super) fn control(&self, row: &Instance) -> Option<&ControlState> {
        control_of(self.instance(&row.host, row.instance)?).ok()
    }

    fn instance(&self, host: &str, instance: InstanceId) -> Option<&InstanceInventory> {
        let host = self.hosts.get(host).filter(|_| !self.lost.contains(host))?;
        host.instances.iter().find(|found| found.spec.instance == instance)
    }

    /// Returns the order that a survivor has for an instance.
    pub(super) fn spec(&self, row: &Instance) -> Option<&InstanceSpec> {
        self.instance(&row.host, row.instance).map(|found| &found.spec)
    }

    /// Returns the highest epoch of a coordinator that a surviving agent has seen.
    pub(super) fn coordinator_epoch(&self) -> u64 {
        self.survivors().map(|host| host.coordinator_epoch).max().unwrap_or_default()
    }
}

impl HostInventory {
    fn report(&self, emptied: &BTreeMap<ShardId, LogId>) -> HostReport {
        let report_of = |instance: &InstanceInventory| {
            if is_given_up(instance, emptied) {
                let reason = "its log was given up when the content began empty".to_owned();
                return (instance.spec.instance, Err(reason.into()));
            }

            let report = control_of(instance).map(|control| ReplicaReport {
                generation: control.identity.cluster,
                is_lost: control.is_lost,
                log: control.log.clone(),
            });
            (instance.spec.instance, report.map_err(Into::into))
        };
        let replicas = self.instances.iter().map(report_of).collect();
        HostReport { generation_state: self.generation_state.clone(), replicas }
    }
}

/// Returns whether a replica has the log from before its shard began empty.
fn is_given_up(instance: &InstanceInventory, emptied: &BTreeMap<ShardId, LogId>) -> bool {
    let Some(log) = emptied.get(&instance.spec.shard) else { return false };
    control_of(instance).is_ok_and(|control| control.identity.log != *log)
}

/// Returns the name of the host that has answered, with its inventory.
fn parse(
    response: AgentResponse,
    addresses: Vec<String>,
) -> Result<(String, HostInventory), String> {
    let AgentResponse::Inventory {
        generation_state,
        host,
        coordinator_epoch,
        catalog_backup,
        instances,
        ..
    } = response
    else {
        return Err("its agent sent an unexpected answer".to_owned());
    };
    if generation_state.generation() == ClusterId::default() {
        return Err("its agent belongs to no cluster".to_owned());
    }

    let backup = catalog_backup
        .map(|stored| stored.decode())
        .transpose()
        .map_err(|error| format!("its backup of the catalog cannot be read: {error}"))?;
    Ok((host, HostInventory { addresses, generation_state, coordinator_epoch, backup, instances }))
}

/// Returns the control data of an instance, or why its directory does not hold it.
fn control_of(instance: &InstanceInventory) -> Result<&ControlState, String> {
    let spec = &instance.spec;
    let dir = &spec.data_dir;
    match &instance.data {
        DataDirState::Empty => Err(format!("{dir} is empty")),
        DataDirState::Unreadable { reason } => Err(reason.clone()),
        DataDirState::Replica(control) if control.identity.instance != spec.instance => {
            Err(format!("{dir} belongs to instance {}", control.identity.instance))
        }
        DataDirState::Replica(control) => Ok(control),
    }
}
