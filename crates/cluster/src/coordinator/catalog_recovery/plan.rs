//! Derives the recovered catalog, the coordinator's location and the caveats from the inventory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::{CodecError, MinInSync, ShardConfig, join_address};
use outrigger_replica::{Identity, Register};
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, ShardId};

use super::error::{CatalogRecoveryError, RecoveryCaveat};
use super::inventory::{
    ClusterInventory, is_running, matching_control_data, missing_reason, newest_backup,
};
use crate::agent::{ControlState, DataDirState, InstanceSpec};
use crate::catalog::record::MAX_RESTORED_BYTES;
use crate::catalog::state::{LOSS_ACCEPTED_PREFIX, UNVERIFIED_EPOCH, VERIFIED_EPOCH};
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, HistoryEntry, Instance};
use crate::catalog::{CatalogBackup, CatalogState, PartitionMap, ShardEntry as Row, encode_image};
use crate::coordinator::CATALOG;
use crate::placement::Role;

/// Whether to discard whatever blocks the recovery.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Force {
    /// Refuse the recovery if a catalog replica exists, voters are missing or a coordinator is
    /// unknown.
    #[default]
    No,
    /// The administrator knows that no other coordinator is active, and discards every existing
    /// catalog replica.
    Yes,
}

/// Location for the new coordinator. Missing parts default to the old coordinator's.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CoordinatorTarget {
    pub host: Option<String>,
    pub data_dir: Option<String>,
    /// Identity of the new coordinator; must be new.
    pub instance: InstanceId,
}

/// Recovered configuration of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveredShard {
    pub shard: ShardId,
    pub config: ShardConfig,
    /// Number of its replicas that reported.
    pub reported: usize,
}

/// Plan of a catalog recovery.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogRecoveryPlan {
    pub cluster: ClusterId,
    /// The recovered catalog. [`CatalogRecoveryPlan::encode_body`] sets the final version of its
    /// bucket map.
    pub state: CatalogState,
    /// Dbid of the new coordinator.
    pub dbid: Dbid,
    /// Row of the new coordinator.
    pub coordinator: Instance,
    /// Addresses of the voters' agents.
    pub voters: Vec<Vec<String>>,
    /// Recovered configurations of all shards.
    pub shards: Vec<RecoveredShard>,
    /// Replicas of the old catalog: host, dbid, and whether the process runs. They are stopped and
    /// forgotten.
    pub old_replicas: Vec<(String, Dbid, bool)>,
    /// The highest coordinator epoch that agents, instances or voters have seen.
    pub highest_epoch: u64,
    /// Everything that could not be verified.
    pub caveats: Vec<RecoveryCaveat>,
}

/// Plans the recovery.
///
/// # Errors
/// Returns why the catalog cannot be recovered; see [`CatalogRecoveryError`].
pub fn plan_catalog_recovery(
    inventory: &ClusterInventory,
    target: &CoordinatorTarget,
    force: Force,
) -> Result<CatalogRecoveryPlan, CatalogRecoveryError> {
    let (cluster, backup, holder) = newest_backup(&inventory.hosts)?;
    if backup.rows.run_state == ClusterRunState::Creating {
        return Err(CatalogRecoveryError::ClusterIncomplete);
    }

    let mut doubts: Vec<_> = inventory
        .unreachable
        .iter()
        .map(|(host, reason)| RecoveryCaveat::AgentUnreachable {
            host: host.clone(),
            reason: reason.clone(),
        })
        .collect();
    check_voters(inventory, force, &mut doubts)?;

    let old_replicas = check_old_replicas(inventory, force, &mut doubts)?;
    let rows = &holder.backup;
    doubts.push(RecoveryCaveat::BackupAge {
        host: holder.host.clone(),
        epoch: rows.coordinator_epoch,
    });

    let (dbid, coordinator) = place_coordinator(inventory, &backup, target)?;
    let mut builder =
        StateBuilder { inventory, backup: &backup, cluster, shards: Vec::new(), caveats: doubts };
    let mut state = builder.build()?;
    state.instances.insert(dbid, coordinator.clone());
    if let Some(moves) = state.move_progress() {
        builder.caveats.push(RecoveryCaveat::MovesInProgress { buckets: moves.planned });
    }

    let StateBuilder { shards, caveats: mut doubts, .. } = builder;
    doubts.extend([RecoveryCaveat::NoStandby, RecoveryCaveat::HistoryLost]);
    state.history = history_of(&doubts);

    let highest_epoch = inventory.highest_coordinator_epoch().max(inventory.voters.promised);
    let voters = backup.voters.clone();
    Ok(CatalogRecoveryPlan {
        cluster,
        state,
        dbid,
        coordinator,
        voters,
        shards,
        old_replicas,
        highest_epoch,
        caveats: doubts,
    })
}

/// Checks that a majority of the voters replied and that they know every coordinator.
fn check_voters(
    inventory: &ClusterInventory,
    force: Force,
    doubts: &mut Vec<RecoveryCaveat>,
) -> Result<(), CatalogRecoveryError> {
    let voters = &inventory.voters;
    let answered = voters.answered;
    let all = voters.voters;
    let reported = inventory.highest_coordinator_epoch();
    if force == Force::No && answered <= all / 2 {
        return Err(CatalogRecoveryError::NoMajority { answered, voters: all });
    }
    if force == Force::No && reported > voters.promised {
        return Err(CatalogRecoveryError::UnknownCoordinator {
            reported,
            promised: voters.promised,
        });
    }

    if answered < all {
        doubts.push(RecoveryCaveat::MissingVoters { answered, voters: all });
    }
    Ok(())
}

/// Lists the replicas of the old catalog. Unless forced, fails if one still exists.
fn check_old_replicas(
    inventory: &ClusterInventory,
    force: Force,
    doubts: &mut Vec<RecoveryCaveat>,
) -> Result<Vec<(String, Dbid, bool)>, CatalogRecoveryError> {
    let newest = &inventory.voters.newest;
    let mut old_replicas = Vec::new();
    for (host, holding) in inventory.catalog_instances() {
        let dbid = holding.dbid;
        let instance = holding.spec.instance;
        let running = is_running(&holding.process);

        // A replica that the configuration no longer names has an older catalog, which must not be
        // started.
        let counts = newest.replica(instance).is_some();
        let there = matching_control_data(host.cluster, holding).is_some();

        if counts && there {
            if force == Force::No {
                let acting = newest.primary == instance;
                let first = holding.spec.addresses.first().cloned().unwrap_or_default();
                let (role, advice) = if acting {
                    ("coordinator", format!("`outrigger start --agent {}` starts it", host.agent))
                } else {
                    let verb = format!("`outrigger activate-standby --standby {first}`");
                    ("standby", format!("{verb} makes it the coordinator"))
                };

                let path = holding.spec.data_dir.clone();
                return Err(CatalogRecoveryError::CatalogExists {
                    host: host.host.clone(),
                    dbid,
                    role,
                    path,
                    advice,
                });
            }
            doubts.push(RecoveryCaveat::CatalogAbandoned { host: host.host.clone(), dbid });
        } else if counts && running && force == Force::No {
            let host = host.host.clone();
            let path = holding.spec.data_dir.clone();
            return Err(CatalogRecoveryError::CatalogRunning { host, dbid, path });
        }

        old_replicas.push((host.host.clone(), dbid, running));
    }

    Ok(old_replicas)
}

/// Returns dbid and row of the new coordinator. It takes the old one's location unless `target`
/// names another.
fn place_coordinator(
    inventory: &ClusterInventory,
    backup: &CatalogBackup,
    target: &CoordinatorTarget,
) -> Result<(Dbid, Instance), CatalogRecoveryError> {
    let catalogs = || backup.rows.instances.iter().filter(|(_, row)| row.shard == CATALOG);
    let was = catalogs().find(|(_, row)| row.instance == inventory.voters.newest.primary);
    let was = was.or_else(|| catalogs().find(|(_, row)| row.preferred_role == Role::Primary));
    let host = target.host.clone().or_else(|| was.map(|(_, row)| row.host.clone()));
    let host = host.unwrap_or_default();
    let no = |reason: &str| CatalogRecoveryError::UnusableHost {
        host: host.clone(),
        reason: reason.to_owned(),
    };
    let row = backup.rows.hosts.get(&host).ok_or_else(|| no("the catalog has no such host"))?;

    let there = inventory.hosts.iter().find(|at| at.host == host);
    let there = there.ok_or_else(|| no("its agent did not answer"))?;
    let same = was.filter(|(_, row)| row.host == host);
    let data_dir = target.data_dir.clone().or_else(|| same.map(|(_, row)| row.data_dir.clone()));
    let data_dir = data_dir.ok_or_else(|| {
        no("its data directory is unknown; name one with \
            --data-dir")
    })?;
    let taken = there.instances.iter().find(|at| at.spec.data_dir == data_dir);

    if let Some(taken) = taken {
        let reason = match &taken.data {
            DataDirState::Empty if taken.spec.shard == CATALOG => None,
            DataDirState::Empty => Some(format!("it belongs to instance {}", taken.dbid)),
            DataDirState::Unreadable { reason } => Some(reason.clone()),
            DataDirState::Replica(replica) => {
                Some(format!("it holds instance {}", replica.identity.instance))
            }
        };
        if let Some(reason) = reason {
            return Err(CatalogRecoveryError::DirectoryInUse { host, path: data_dir, reason });
        }
    }

    let port = was.map(|(_, row)| row.port()).filter(|port| *port > 0);
    let port = port.ok_or_else(|| no("the coordinator's port is unknown"))?;
    let addresses = match same {
        Some((_, row)) => row.addresses.clone(),
        None => row.addresses.iter().map(|address| join_address(address, port)).collect(),
    };
    let dbid = was.map_or(Dbid(1), |(dbid, _)| *dbid);

    let coordinator = Instance {
        shard: CATALOG,
        instance: target.instance,
        preferred_role: Role::Primary,
        host,
        addresses,
        data_dir,
        desired_state: DesiredState::New,
        run: 1,
        max_rate_bytes: 0,
    };
    Ok((dbid, coordinator))
}

struct StateBuilder<'a> {
    inventory: &'a ClusterInventory,
    backup: &'a CatalogBackup,
    cluster: ClusterId,
    shards: Vec<RecoveredShard>,
    caveats: Vec<RecoveryCaveat>,
}

impl StateBuilder<'_> {
    fn build(&mut self) -> Result<CatalogState, CatalogRecoveryError> {
        let mut state = CatalogState { cluster: Some(self.cluster), ..self.backup.rows.clone() };
        state.instances.retain(|_, row| row.shard != CATALOG);
        self.add_missing_rows(&mut state);

        let wanted: BTreeSet<_> = state.instances.values().map(|row| row.shard).collect();
        for shard in wanted {
            match self.shard(shard, &state)? {
                Some(row) => drop(state.shards.insert(shard, row)),
                None => state.instances.retain(|_, row| row.shard != shard),
            }
        }

        for (dbid, row) in &state.instances {
            let config = state.shards.get(&row.shard).and_then(|at| at.register.config());
            if config.is_some_and(|config| config.replica(row.instance).is_none()) {
                self.caveats.push(RecoveryCaveat::NotAReplica { dbid: *dbid, shard: row.shard });
            }
        }

        // The replicas know the `min_in_sync` in force, whereas the backup may be older.
        let mut configs = state.shards.values().filter_map(|row| row.register.config());
        if configs.all(|config| config.min_in_sync == MinInSync::Two) {
            state.settings.insert("min_in_sync".to_owned(), 2);
        } else {
            state.settings.remove("min_in_sync");
        }
        Ok(state)
    }

    /// Adds instances that only their agent knows, and takes over higher run numbers from agents.
    /// Both may be newer than the backup.
    fn add_missing_rows(&self, state: &mut CatalogState) {
        for (host, holding) in self.inventory.instances() {
            let order = &holding.spec;
            if order.shard == CATALOG {
                continue;
            }

            match state.instances.get_mut(&holding.dbid) {
                Some(row) if row.instance == order.instance => row.run = row.run.max(order.run),
                Some(_) => {}
                // The instance may have been removed since. If a configuration still names it, its
                // missing row is reported later.
                None if order.desired_state == DesiredState::Removed || !self.is_named(order) => {}
                None => {
                    let row = row_of(order, host.host.clone());
                    state.instances.insert(holding.dbid, row);
                }
            }
        }
    }

    fn is_named(&self, order: &InstanceSpec) -> bool {
        let newest = self.newest_config(order.shard).ok().flatten();
        newest.is_some_and(|config| config.replica(order.instance).is_some())
    }

    /// Returns the newest configuration that any replica of the shard has accepted.
    fn newest_config(&self, shard: ShardId) -> Result<Option<ShardConfig>, CatalogRecoveryError> {
        let configs =
            || self.inventory.replicas(shard).filter_map(|(_, replica)| replica.config.as_ref());
        let Some(newest) = configs().max_by_key(|config| config.version) else { return Ok(None) };
        if configs().any(|config| config.version == newest.version && config != newest) {
            return Err(CatalogRecoveryError::ConflictingValues { shard, version: newest.version });
        }

        let newer = |(_, replica): &(InstanceId, &ControlState)| {
            replica.version > newest.version || replica.epoch.number > newest.epoch.number
        };
        if let Some((instance, replica)) = self.inventory.replicas(shard).find(newer) {
            let reported = replica.version;
            let epoch = replica.epoch.number;
            let newest = newest.version;
            return Err(CatalogRecoveryError::NewerVersionKnown {
                shard,
                instance,
                reported,
                epoch,
                newest,
            });
        }
        Ok(Some(newest.clone()))
    }

    fn shard(
        &mut self,
        shard: ShardId,
        state: &CatalogState,
    ) -> Result<Option<Row>, CatalogRecoveryError> {
        let Some(config) = self.newest_config(shard)? else {
            let missing = self.missing_reports(state, shard, None);
            if self.has_rows(shard) || !self.inventory.unreachable.is_empty() {
                return Err(CatalogRecoveryError::NoConfiguration { shard, missing });
            }
            self.caveats.push(RecoveryCaveat::NeverCreated { shard });
            return Ok(None);
        };

        let rowless =
            config.replicas.iter().find(|replica| state.row_of(replica.instance).is_none());
        if let Some(replica) = rowless {
            return Err(CatalogRecoveryError::UnknownReplica { shard, instance: replica.instance });
        }

        let missing = self.missing_reports(state, shard, Some(&config));
        let reported = config.replicas.len().saturating_sub(missing.len());
        if !missing.is_empty() {
            self.caveats.push(RecoveryCaveat::MissingReports { shard, missing });
        }

        let mut floors = BTreeMap::new();
        let mut about = Identity::default();
        for (instance, replica) in self.inventory.replicas(shard) {
            about = replica.identity;
            if let Some(known) = config.replica(instance) {
                floors.insert(instance, known.durable.max(replica.durable));
            }
        }

        let Identity { log, segment_bytes, .. } = about;
        let register = Register::from_parts(Some(config.clone()), floors);
        self.shards.push(RecoveredShard { shard, config, reported });
        Ok(Some(Row { log, segment_bytes, register }))
    }

    /// Returns the replicas of a shard that did not report, each with the reason.
    fn missing_reports(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: Option<&ShardConfig>,
    ) -> Vec<(Dbid, String)> {
        let rows = state.instances.iter().filter(|(_, row)| {
            let named = config.is_none_or(|config| config.replica(row.instance).is_some());
            row.shard == shard && named
        });
        let silent = rows.filter_map(|(dbid, row)| {
            let mut holdings = self.inventory.instances();
            let held = holdings.find(|(_, holding)| holding.spec.instance == row.instance);
            let reason = match held {
                Some((host, holding)) => missing_reason(host.cluster, holding)?,
                None => format!("host {} did not report it", row.host),
            };
            Some((*dbid, reason))
        });
        silent.collect()
    }

    fn has_rows(&self, shard: ShardId) -> bool {
        self.backup.rows.partition_map.as_ref().is_none_or(|map| map.shards.contains(&shard))
    }
}

fn row_of(order: &InstanceSpec, host: String) -> Instance {
    Instance {
        shard: order.shard,
        instance: order.instance,
        // The preferred role is unknown. As a mirror it will not become primary because of a
        // preference.
        preferred_role: Role::Mirror,
        host,
        addresses: order.addresses.clone(),
        data_dir: order.data_dir.clone(),
        desired_state: order.desired_state,
        run: order.run,
        max_rate_bytes: order.max_rate_bytes,
    }
}

fn history_of(doubts: &[RecoveryCaveat]) -> VecDeque<HistoryEntry> {
    let rebuilt =
        "the catalog was lost, and was recovered from agents, instances and voters".to_owned();
    let texts =
        std::iter::once(rebuilt).chain(doubts.iter().map(|doubt| format!("not proved: {doubt}")));
    let row = |description: String| {
        let description = crate::catalog::tables::truncate_text(description);
        HistoryEntry { at: 0, dbid: Dbid::WHOLE_CLUSTER, description }
    };
    texts.map(row).collect()
}

impl CatalogRecoveryPlan {
    /// Replaces dbid and row of the new coordinator.
    #[must_use]
    pub fn with_coordinator(mut self, dbid: Dbid, row: Instance) -> Self {
        self.state.instances.remove(&self.dbid);
        self.state.instances.insert(dbid, row.clone());
        Self { dbid, coordinator: row, ..self }
    }

    /// Adds caveats that were found before the recovery started.
    pub fn add_caveats<'a>(&mut self, doubts: impl Iterator<Item = &'a RecoveryCaveat>) {
        let doubts: Vec<_> =
            doubts.filter(|doubt| !self.caveats.contains(doubt)).cloned().collect();
        self.caveats.extend(doubts);
        self.state.history = history_of(&self.caveats);
    }

    /// Encodes the catalog for a coordinator that starts in this epoch or a later one.
    ///
    /// # Errors
    /// [`CatalogRecoveryError::TooLarge`] if it does not fit into one record.
    pub fn encode_body(&self, epoch: u64) -> Result<Bytes, CatalogRecoveryError> {
        let mut state = self.state.clone();
        // This mark differs from all earlier ones, so losses that were accepted before do not count
        // any more.
        state
            .settings
            .retain(|key, _| key != VERIFIED_EPOCH && !key.starts_with(LOSS_ACCEPTED_PREFIX));
        state.settings.insert(UNVERIFIED_EPOCH.to_owned(), epoch.max(1));

        let epoch = epoch.saturating_add(crate::config::settings::mark(
            &state,
            crate::config::settings::RESTORED_EPOCH,
        ));
        if let Some(map) = &mut state.partition_map {
            // Exceed every map version that a shard may have seen. Earlier epochs used lower ones.
            let map = Arc::make_mut(map);
            map.version = map.version.max(PartitionMap::first_version(epoch).saturating_sub(1));
        }

        let body = encode_image(&state, Lsn::ZERO).map_err(CatalogRecoveryError::TooLarge)?;
        if body.len() > MAX_RESTORED_BYTES {
            return Err(CatalogRecoveryError::TooLarge(CodecError::TooLong {
                what: "the encoded catalog",
                found: body.len(),
                cap: MAX_RESTORED_BYTES,
            }));
        }
        Ok(body)
    }

    /// Returns the order for the agent on the coordinator's host: create the instance and start it.
    #[must_use]
    pub fn coordinator_order(&self, log: LogId, segment_bytes: u64) -> InstanceSpec {
        InstanceSpec {
            shard: CATALOG,
            instance: self.coordinator.instance,
            log,
            segment_bytes,
            addresses: self.coordinator.addresses.clone(),
            data_dir: self.coordinator.data_dir.clone(),
            desired_state: DesiredState::New,
            run: 1,
            coordinators: self.coordinator.addresses.clone(),
            voters: self.voters.clone(),
            source: Vec::new(),
            max_rate_bytes: 0,
            settings: Vec::new(),
            program: Vec::new(),
        }
    }
}
