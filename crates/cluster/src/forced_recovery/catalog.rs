//! The first catalog of a new generation: the old layout, with configurations that the logs have
//! decided. No configuration of the old generation is read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrigger_net::internals::join_address;
use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Register;
use outrigger_replica::internals::first_config;
use outrigger_replica::internals::generation::Choice;
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{DurableMark, InstanceId, LogId, ShardId};

use super::inventory::Inventory;
use super::risk::{ArchiveLead, Survivor};
use super::{Attempt, ClusterRecoveryError, ForcedRecoveryOptions};
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Host, Instance, truncate_text};
use crate::catalog::{CatalogBackup, CatalogState, PartitionMap, ShardEntry};
use crate::config::settings::{self, ClusterSettings};
use crate::placement::{CATALOG, Role};

/// The time of a history row that gets that of the record which restores the catalog.
const WHEN_RESTORED: u64 = 0;

/// The instance that becomes the coordinator.
#[derive(Clone, Debug)]
pub(super) struct ChosenCoordinator {
    pub(super) dbid: Dbid,
    pub(super) row: Instance,
}

/// Chooses the coordinator of the new generation. `new_instance` is its id if its host has no
/// replica of the catalog.
pub(super) fn choose_coordinator(
    layout: &CatalogBackup,
    survivors: &BTreeSet<String>,
    options: &ForcedRecoveryOptions,
    new_instance: InstanceId,
) -> Result<ChosenCoordinator, ClusterRecoveryError> {
    let rows = &layout.rows;
    let mut old: Vec<_> = rows.instances.iter().filter(|(_, row)| row.shard == CATALOG).collect();
    old.sort_by_key(|(_, row)| {
        (row.desired_state == DesiredState::Removed, row.instance != layout.coordinator)
    });

    let with_catalog = old.iter().map(|(_, row)| &row.host).find(|host| survivors.contains(*host));
    let host = options.host.as_ref().or(with_catalog).or(survivors.first());
    let host = host.cloned().unwrap_or_default();
    let unusable = |reason: &str| ClusterRecoveryError::UnusableHost {
        host: host.clone(),
        reason: reason.to_owned(),
    };
    let host_row = rows.hosts.get(&host).filter(|_| survivors.contains(&host));
    let host_row = host_row.ok_or_else(|| unusable("it is no survivor"))?;

    let is_wanted = |row: &Instance| {
        row.host == host && options.data_dir.as_ref().is_none_or(|dir| *dir == row.data_dir)
    };
    if let Some(&(&dbid, row)) = old.iter().find(|(_, row)| is_wanted(row)) {
        return Ok(ChosenCoordinator { dbid, row: reissued(row, DesiredState::New) });
    }

    let (_, model) = old.first().ok_or_else(|| unusable("the old coordinator is unknown"))?;
    let data_dir = options.data_dir.clone().unwrap_or_else(|| dir_on(&host, model));

    let port = model.port();
    let is_in_the_way = |row: &Instance| {
        row.shard != CATALOG && row.host == host && (row.port() == port || row.data_dir == data_dir)
    };
    if let Some((dbid, _)) = rows.instances.iter().find(|(_, row)| is_in_the_way(row)) {
        return Err(unusable(&format!("dbid {dbid} has port {port} or directory {data_dir}")));
    }

    let last_dbid = rows.instances.keys().next_back().map_or(0, |dbid| dbid.0);
    let row = Instance {
        instance: new_instance,
        preferred_role: Role::Primary,
        addresses: addresses_on(host_row, port),
        host,
        data_dir,
        ..reissued(model, DesiredState::New)
    };
    Ok(ChosenCoordinator { dbid: Dbid(last_dbid.saturating_add(1)), row })
}

pub(super) fn addresses_on(host: &Host, port: u16) -> Vec<String> {
    host.addresses.iter().map(|name| join_address(name, port)).collect()
}

/// Returns the directory of an instance with the name of its host replaced.
pub(super) fn dir_on(host: &str, model: &Instance) -> String {
    let parts = model.data_dir.split('/');
    let parts = parts.map(|part| if part == model.host { host } else { part });
    parts.collect::<Vec<_>>().join("/")
}

pub(super) fn reissued(row: &Instance, desired_state: DesiredState) -> Instance {
    // The agents drop the orders of the old generation.
    let may_be_rebuilding = false;
    let run = row.run.saturating_add(1);
    Instance { desired_state, run, max_rate_bytes: None, may_be_rebuilding, ..row.clone() }
}

/// Returns the first catalog of the generation. Its coordinator begins after `coordinator_epoch`.
pub(super) fn recovered_catalog(
    mut state: CatalogState,
    inventory: &Inventory,
    attempt: &Attempt,
    choices: &BTreeMap<ShardId, Choice>,
    coordinator_epoch: u64,
    random: &mut fastrand::Rng,
) -> Result<CatalogState, ClusterRecoveryError> {
    let Attempt { recovery, coordinator, emptied, .. } = attempt;
    for content in emptied.values() {
        content.record(&mut state, coordinator.dbid);
    }

    // Rows may have moved to a new shard, although this copy of the map does not know it yet.
    state.has_expanded |= state.partition_map.is_some() && !state.unused_shards().is_empty();

    let survivors = recovery.survivors();
    let cluster_settings: ClusterSettings = settings::of(&state);
    let min_in_sync =
        if cluster_settings.min_in_sync > 1 { MinInSync::Two } else { MinInSync::One };

    let mut shards: BTreeMap<ShardId, Vec<&mut Instance>> = BTreeMap::new();
    for row in state.instances.values_mut().filter(|row| row.shard != CATALOG) {
        shards.entry(row.shard).or_default().push(row);
    }

    let mut specs = shards.values().flatten().filter_map(|row| inventory.spec(row));
    let any_size = specs.next().map_or(DEFAULT_SEGMENT_BYTES, |spec| spec.segment_bytes);

    let mut configs = Vec::new();
    for (shard, mut rows) in shards {
        let choice = choices.get(&shard);
        let primary = match choice {
            Some(choice) => Some(choice.primary),
            None => first_primary(&rows, survivors),
        };
        let primary = primary.ok_or(ClusterRecoveryError::NoPlace { shard })?;

        let is_follower =
            |row: &Instance| choice.is_some_and(|it| it.followers.contains(&row.instance));
        rows.sort_by_key(|row| (row.instance != primary, !is_follower(row)));
        let (log, segment_bytes) = match rows.iter().find_map(|row| inventory.spec(row)) {
            Some(spec) => (spec.log, spec.segment_bytes),
            None => (LogId(random.u128(..)), any_size),
        };
        let log = state.emptied_shards.get(&shard).copied().unwrap_or(log);

        let mut replicas = Vec::new();
        for row in rows {
            let is_unborn = row.desired_state == DesiredState::New
                && survivors.contains(&row.host)
                && inventory.is_blank(row, &state.emptied_shards);
            let wanted = match row.desired_state {
                _ if is_unborn && replicas.len() < 2 => DesiredState::New,
                _ if row.instance == primary => DesiredState::Up,
                DesiredState::Removed => continue,
                DesiredState::Down => DesiredState::Down,
                _ if is_follower(row) && replicas.len() < 2 => DesiredState::Up,
                _ => DesiredState::Down,
            };

            *row = reissued(row, wanted);
            replicas.push(replica_of(row, &replicas));
        }

        let mut config = match choice {
            Some(choice) => choice.config(replicas, min_in_sync, random.u128(..)),
            None => ShardConfig { replicas, min_in_sync, ..first_config(primary, Vec::new()) },
        };
        if state.has_expanded {
            // Any survivor may be stale. A shard without a log is yet to begin its first epoch.
            config.recheck_epoch = config.epoch.number.max(1);
        }

        configs.push((shard, config.clone()));
        let register = Register::from_parts(Some(config), BTreeMap::new());
        state.shards.insert(shard, ShardEntry { log, segment_bytes, register });
    }

    state.in_sync_sets.clear();
    for (shard, config) in configs {
        state.note_in_sync_set(attempt.began_at, shard, &config);
    }
    state.has_inherited_expansion = !state.is_undoing_expansion()
        && (state.move_progress().is_some() || !state.unused_shards().is_empty());

    place_coordinator(&mut state, coordinator, survivors);
    raise_map_version(&mut state, coordinator_epoch);
    add_history(&mut state, attempt);
    state.cluster = Some(recovery.fence().generation);
    state.run_state = ClusterRunState::Running;
    state.revision = state.revision.saturating_add(1);
    Ok(state)
}

/// Returns the primary of a shard that was never created.
fn first_primary(rows: &[&mut Instance], survivors: &BTreeSet<String>) -> Option<InstanceId> {
    let surviving = rows.iter().filter(|row| survivors.contains(&row.host));
    let best = surviving.min_by_key(|row| {
        (row.desired_state != DesiredState::New, row.preferred_role != Role::Primary)
    });
    best.map(|row| row.instance)
}

/// Returns the entry of a replica that follows the `earlier` ones, of which the first is the primary.
///
/// A shard has three while a mirror is being moved. The third one then replaces the second, once an
/// administrator recovers it.
fn replica_of(row: &Instance, earlier: &[ReplicaInfo]) -> ReplicaInfo {
    let kind = match earlier {
        [_, mirror, ..] => ReplicaKind::Replacement { of: mirror.instance },
        _ => ReplicaKind::Full,
    };

    ReplicaInfo {
        instance: row.instance,
        addresses: row.addresses.clone(),
        is_member: earlier.is_empty(),
        excluded: !row.desired_state.should_run(),
        kind,
        durable: DurableMark::NONE,
        command_version: 0,
    }
}

/// Leaves the catalog with its new coordinator and at most one standby, which starts empty.
fn place_coordinator(
    state: &mut CatalogState,
    coordinator: &ChosenCoordinator,
    survivors: &BTreeSet<String>,
) {
    let standbys = state.instances.iter().filter(|(_, row)| {
        row.shard == CATALOG
            && row.host != coordinator.row.host
            && row.desired_state != DesiredState::Removed
    });
    let standby =
        standbys.min_by_key(|(_, row)| !survivors.contains(&row.host)).map(|(dbid, row)| {
            let is_alive = survivors.contains(&row.host);
            let mut row =
                reissued(row, if is_alive { DesiredState::New } else { DesiredState::Down });
            if coordinator.row.preferred_role == Role::Primary {
                row.preferred_role = Role::Mirror;
            }
            (*dbid, row)
        });

    state.instances.retain(|_, row| row.shard != CATALOG);
    state.instances.extend(standby);
    state.instances.insert(coordinator.dbid, coordinator.row.clone());
}

/// Lets the next version of the map exceed every one that a surviving shard may have seen.
fn raise_map_version(state: &mut CatalogState, coordinator_epoch: u64) {
    let earlier_epochs = settings::mark(state, settings::RESTORED_EPOCH);
    let next_epoch = coordinator_epoch.saturating_add(earlier_epochs).saturating_add(1);
    if let Some(map) = &mut state.partition_map {
        let map = Arc::make_mut(map);
        map.version = map.version.max(PartitionMap::first_version(next_epoch).saturating_sub(1));
    }
}

fn add_history(state: &mut CatalogState, Attempt { recovery, at_risk, .. }: &Attempt) {
    let lost = state.hosts.keys().filter(|host| !recovery.survivors().contains(*host));
    let lost: Vec<_> = lost.map(String::as_str).collect();
    let without =
        if lost.is_empty() { String::new() } else { format!(" without {}", lost.join(", ")) };
    let text = format!("generation {} was started{without}", recovery.fence().generation);
    state.add_history(WHEN_RESTORED, None, truncate_text(text));

    if !at_risk.is_empty() {
        let contents: Vec<_> = at_risk.keys().map(ShardId::to_string).collect();
        let text = format!("these contents may have lost commits: {}", contents.join(", "));
        state.add_history(WHEN_RESTORED, None, truncate_text(text));
    }

    for (shard, risk) in at_risk {
        let mut text = match risk.survivor {
            Survivor::None => format!("content {shard} had no replica left, and began empty"),
            _ if risk.is_stale() => format!("content {shard} went on from a replica out of sync"),
            _ => continue,
        };
        if let ArchiveLead::More { point } = risk.archive {
            text.push_str(&format!("; the archive has its rows at {point}"));
        }
        state.add_history(WHEN_RESTORED, None, text);
    }
}
