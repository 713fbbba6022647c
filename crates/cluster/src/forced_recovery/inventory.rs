//! What the agents have reported to a forced recovery, and the layout that follows from it.
//!
//! The *layout* is the newest copy of the catalog's rows: the hosts, instances and settings. It
//! says whom to ask and which replicas to expect. The replicas' own files say which logs exist. A
//! host that is named as lost may answer all the same. Its answer is kept so that the plan can
//! refuse that, but neither its catalog nor its logs are used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use outrigger_replica::internals::generation::{
    GenerationState, HostReport, Placement, ReplicaReport, Survey, Unavailable,
};
use outrigger_wal::{ClusterId, LogId, ShardId};

use super::ClusterRecoveryError;
use super::error::{UnusableAnswer, UnusableLog};
use crate::agent::{AgentResponse, ControlState, DataDirState, InstanceInventory, InstanceSpec};
use crate::catalog::tables::{ClusterRunState, DesiredState, Host, Instance};
use crate::catalog::{CatalogBackup, CatalogState, decode_image, state_mismatch};
use crate::placement::{CATALOG, Role};

/// The answers of all agents that have been asked.
#[derive(Debug)]
pub(super) struct Inventory {
    /// The hosts that the administrator has named as lost.
    lost: BTreeSet<String>,
    /// The cluster of the agents that the administrator has pointed at.
    cluster: Option<ClusterId>,
    hosts: BTreeMap<String, HostInventory>,
    /// The hosts without a usable answer.
    silent: BTreeMap<String, UnusableAnswer>,
}

/// The last answer of one agent.
#[derive(Debug)]
struct HostInventory {
    /// The name that the agent reports for its host.
    name: String,
    /// The addresses at which it has answered.
    addresses: Vec<String>,
    generation_state: GenerationState,
    coordinator_epoch: u64,
    backup: Option<CatalogBackup>,
    instances: Vec<InstanceInventory>,
}

impl Inventory {
    pub(super) const fn new(lost: BTreeSet<String>) -> Self {
        Self { lost, cluster: None, hosts: BTreeMap::new(), silent: BTreeMap::new() }
    }

    /// Records one round of answers to the survey. The first round decides which cluster is meant.
    pub(super) fn add_survey(
        &mut self,
        asked: Vec<Host>,
        answers: Vec<Result<AgentResponse, Unavailable>>,
    ) -> Result<(), ClusterRecoveryError> {
        let is_first_round = self.cluster.is_none();
        for (host, answer) in asked.into_iter().zip(answers) {
            let parsed = answer
                .map_err(UnusableAnswer::from)
                .and_then(|response| HostInventory::parse(response, host.agent_addresses.clone()));
            match parsed {
                Ok(found) => self.add_host(host, found, is_first_round)?,
                Err(reason) => {
                    self.silent.insert(host.name, reason);
                }
            }
        }
        Ok(())
    }

    /// Records the answer that came from the address of `asked`, unless another host gave it.
    fn add_host(
        &mut self,
        asked: Host,
        found: HostInventory,
        is_first_round: bool,
    ) -> Result<(), ClusterRecoveryError> {
        let generation = found.generation_state.generation();
        let cluster = *self.cluster.get_or_insert(generation);
        let is_same_cluster = generation.is_same_cluster(cluster);
        if is_first_round && !is_same_cluster {
            let agent = asked.agent_addresses.join(", ");
            return Err(ClusterRecoveryError::MixedClusters {
                one: cluster,
                other: generation,
                agent,
            });
        }

        // The administrator may give an agent by its address alone. Later rounds know the names,
        // and must check them, because the address of a lost host may have been reused.
        if is_same_cluster && (is_first_round || found.name == asked.name) {
            self.hosts.insert(found.name.clone(), found);
        } else {
            let reason = UnusableAnswer::OtherHost { name: found.name, cluster: generation };
            self.silent.insert(asked.name, reason);
        }
        Ok(())
    }

    /// Replaces the survivors' earlier answers with their answers to the fence.
    pub(super) fn add_fenced(&mut self, responses: Vec<AgentResponse>) {
        for response in responses {
            // A host whose answer is unusable keeps its old one, which shows it as not fenced.
            let Ok(fenced) = HostInventory::parse(response, Vec::new()) else { continue };
            if let Some(known) = self.hosts.get_mut(&fenced.name) {
                let addresses = std::mem::take(&mut known.addresses);
                *known = HostInventory { addresses, ..fenced };
            }
        }
    }

    /// Returns the hosts of a layout that have not been asked yet.
    pub(super) fn unasked(&self, rows: &CatalogState) -> Vec<Host> {
        rows.hosts.values().filter(|host| !self.was_asked(&host.name)).cloned().collect()
    }

    fn was_asked(&self, host: &str) -> bool {
        self.hosts.contains_key(host) || self.silent.contains_key(host)
    }

    /// Returns a host with the addresses at which its agent has answered.
    pub(super) fn reached_at(&self, name: &str) -> Option<Host> {
        let agent_addresses = self.hosts.get(name)?.addresses.clone();
        Some(Host { name: name.to_owned(), agent_addresses, ..Host::default() })
    }

    /// Forgets the answers of the survivors, and returns the hosts to ask again.
    pub(super) fn forget_survivors(&mut self) -> Vec<Host> {
        let survivors = self.survivors().filter_map(|host| self.reached_at(&host.name)).collect();
        self.hosts.retain(|name, _| self.lost.contains(name));
        survivors
    }

    fn survivors(&self) -> impl Iterator<Item = &HostInventory> {
        self.hosts.values().filter(|host| !self.lost.contains(&host.name))
    }

    /// Returns the newest rows that a survivor has, in the backup of its agent or in a replica of
    /// the catalog, with the newest history.
    pub(super) fn layout(&self) -> Result<CatalogBackup, ClusterRecoveryError> {
        let parent = self.survivors().map(|host| host.generation_state.generation()).max();

        let backups = self.survivors().filter_map(|host| host.backup.as_ref());
        let newest = backups.max_by_key(|backup| Recency::of(backup, parent));
        let mut layout = newest.cloned().ok_or_else(|| self.no_backup_error())?;

        // A replica of the catalog may be ahead of all agents, and only it has the history.
        if let Some(checkpoint) = self.newest_checkpoint(layout.rows.cluster) {
            let from_checkpoint = CatalogBackup::from_state(&checkpoint, layout.coordinator);
            if Recency::of(&from_checkpoint, parent) > Recency::of(&layout, parent) {
                layout = from_checkpoint;
            }

            layout.rows.history = checkpoint.history;
            layout.rows.dropped_history = checkpoint.dropped_history;
            layout.rows.last_operation = checkpoint.last_operation.max(layout.rows.last_operation);
        }

        if layout.rows.run_state == ClusterRunState::Creating {
            return Err(ClusterRecoveryError::Incomplete);
        }

        drop_cancelled_shards(&mut layout);
        Ok(layout)
    }

    fn no_backup_error(&self) -> ClusterRecoveryError {
        ClusterRecoveryError::NoBackup { silent: self.silent.clone() }
    }

    /// Returns the newest checkpoint that a surviving coordinator or standby has of this
    /// generation.
    fn newest_checkpoint(&self, generation: Option<ClusterId>) -> Option<CatalogState> {
        self.survivors()
            .flat_map(|host| &host.instances)
            .filter_map(catalog_checkpoint)
            .filter(|state| state.cluster == generation)
            .max_by_key(|state| {
                let history_end = state.dropped_history + state.history.len() as u64;
                (state.revision, history_end)
            })
    }

    /// Returns the hosts and the replicas of a layout, in the form that the shared decisions of a
    /// forced recovery take.
    pub(super) fn survey(&self, layout: &CatalogBackup) -> Survey {
        let rows = &layout.rows;
        let mut survey = Survey::default();
        for name in rows.hosts.keys() {
            let answer = match self.hosts.get(name) {
                Some(host) => Ok(host.report(&rows.emptied_shards)),
                None => Err(self.silent.get(name).map(Unavailable::new).unwrap_or_default()),
            };
            survey.hosts.insert(name.clone(), answer);
        }

        for row in self.replicas_to_compare(layout) {
            let host = row.host.clone();
            survey.replicas.push(Placement { shard: row.shard, instance: row.instance, host });
        }
        survey
    }

    /// Returns the replicas whose logs count. Of two with equal logs, the earlier one becomes
    /// primary, so preferred primaries come first. Replicas whose state is known to differ come
    /// last, after those that are being removed.
    fn replicas_to_compare<'a>(&self, layout: &'a CatalogBackup) -> Vec<&'a Instance> {
        let uninitialized = self.uninitialized_shards(layout);
        let mut replicas: Vec<_> = layout.rows.instances.values().collect();
        replicas.retain(|row| row.shard != CATALOG && !uninitialized.contains(&row.shard));

        // A replica that is being removed is not missed, but may be the best one left.
        replicas.retain(|row| {
            row.desired_state != DesiredState::Removed || self.control(row).is_some()
        });

        replicas.sort_by_key(|row| {
            let differs = state_mismatch::recorded(&layout.rows.settings, row.instance).is_some();
            (
                differs,
                row.desired_state == DesiredState::Removed,
                row.preferred_role != Role::Primary,
            )
        });
        replicas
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

    /// Returns whether no survivor has any file of an instance, except for an abandoned log.
    pub(super) fn is_blank(&self, row: &Instance, emptied: &BTreeMap<ShardId, LogId>) -> bool {
        let Some(found) = self.instance(row) else { return true };
        found.data == DataDirState::Empty || has_abandoned_log(found, emptied)
    }

    /// Returns whether the directory of an instance is empty, or has files that it can set aside.
    pub(super) fn is_reusable(&self, row: &Instance) -> bool {
        let Some(found) = self.instance(row) else { return true };
        found.data == DataDirState::Empty || control_of(found).is_ok()
    }

    /// Returns what the files of an instance say, if a survivor has them and can read them.
    pub(super) fn control(&self, row: &Instance) -> Option<&ControlState> {
        control_of(self.instance(row)?).ok()
    }

    /// Returns the order that a survivor has for an instance.
    pub(super) fn spec(&self, row: &Instance) -> Option<&InstanceSpec> {
        self.instance(row).map(|found| &found.spec)
    }

    /// Returns what the host of an instance has reported about it, unless that host is lost.
    fn instance(&self, row: &Instance) -> Option<&InstanceInventory> {
        if self.lost.contains(&row.host) {
            return None;
        }
        let host = self.hosts.get(&row.host)?;
        host.instances.iter().find(|found| found.spec.instance == row.instance)
    }

    /// Returns the highest epoch of a coordinator that a surviving agent has seen.
    pub(super) fn coordinator_epoch(&self) -> u64 {
        self.survivors().map(|host| host.coordinator_epoch).max().unwrap_or_default()
    }
}

impl HostInventory {
    /// Reads the response of the agent at `addresses`.
    fn parse(response: AgentResponse, addresses: Vec<String>) -> Result<Self, UnusableAnswer> {
        let AgentResponse::Inventory {
            generation_state,
            host,
            coordinator_epoch,
            catalog_backup,
            instances,
            ..
        } = response
        else {
            return Err(UnusableAnswer::Unexpected);
        };
        let is_claimed = generation_state.generation() != ClusterId::default();
        let host = host.filter(|_| is_claimed).ok_or(UnusableAnswer::NoCluster)?;

        let backup = catalog_backup.map(|stored| stored.decode()).transpose();
        let backup = backup.map_err(UnusableAnswer::UnreadableBackup)?;
        Ok(Self { name: host, addresses, generation_state, coordinator_epoch, backup, instances })
    }

    fn report(&self, emptied: &BTreeMap<ShardId, LogId>) -> HostReport {
        let mut replicas = BTreeMap::new();
        for instance in &self.instances {
            let report = replica_report(instance, emptied).map_err(Unavailable::new);
            replicas.insert(instance.spec.instance, report);
        }
        HostReport { generation_state: self.generation_state.clone(), replicas }
    }
}

/// Orders the copies of the catalog by these fields in turn. The greatest is the newest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    /// A host that was readmitted may still have the backup of a rival generation, whose revisions
    /// say nothing about those of the generation that is continued.
    is_of_parent_generation: bool,
    revision: u64,
    /// A shard's first primary changes no row, and so does not raise the revision.
    uninitialized_shards: Reverse<usize>,
}

impl Recency {
    fn of(backup: &CatalogBackup, parent: Option<ClusterId>) -> Self {
        Self {
            is_of_parent_generation: backup.rows.cluster == parent,
            revision: backup.rows.revision,
            uninitialized_shards: Reverse(backup.uninitialized_shards.len()),
        }
    }
}

/// Drops the shards of a cancelled expansion. They have left the catalog, but their instances keep
/// their rows until the files are removed.
fn drop_cancelled_shards(layout: &mut CatalogBackup) {
    let CatalogBackup { rows, uninitialized_shards, .. } = layout;
    let kept = rows.instances.values().filter(|row| row.desired_state != DesiredState::Removed);
    let wanted: BTreeSet<_> = kept.map(|row| row.shard).collect();

    rows.instances
        .retain(|_, row| wanted.contains(&row.shard) || !uninitialized_shards.contains(&row.shard));
    uninitialized_shards.retain(|shard| wanted.contains(shard));
}

/// Returns the catalog in the checkpoint of a coordinator or a standby, if it can be read.
fn catalog_checkpoint(instance: &InstanceInventory) -> Option<CatalogState> {
    let body = control_of(instance).ok()?.catalog_checkpoint.as_ref()?;
    let (state, _applied) = decode_image(body).ok()?;
    Some(state)
}

fn replica_report(
    instance: &InstanceInventory,
    emptied: &BTreeMap<ShardId, LogId>,
) -> Result<ReplicaReport, UnusableLog> {
    if has_abandoned_log(instance, emptied) {
        return Err(UnusableLog::Abandoned);
    }

    let control = control_of(instance)?;
    Ok(ReplicaReport {
        generation: control.identity.cluster,
        is_lost: control.is_lost,
        log: control.log.clone(),
    })
}

/// Returns whether a replica has the log from before its shard began empty.
fn has_abandoned_log(instance: &InstanceInventory, emptied: &BTreeMap<ShardId, LogId>) -> bool {
    let Some(log) = emptied.get(&instance.spec.shard) else { return false };
    control_of(instance).is_ok_and(|control| control.identity.log != *log)
}

/// Returns the control data of an instance, or why its directory does not hold it.
fn control_of(instance: &InstanceInventory) -> Result<&ControlState, UnusableLog> {
    let spec = &instance.spec;
    match &instance.data {
        DataDirState::Empty => Err(UnusableLog::Empty { dir: spec.data_dir.clone() }),
        DataDirState::Unreadable { reason } => {
            Err(UnusableLog::Unreadable { reason: reason.clone() })
        }
        DataDirState::Replica(control) if control.identity.instance != spec.instance => {
            let owner = control.identity.instance;
            Err(UnusableLog::OtherInstance { dir: spec.data_dir.clone(), owner })
        }
        DataDirState::Replica(control) => Ok(control),
    }
}
