//! Creation of a cluster, and of the new parts of an expanded one.
//!
//! `outrigger init` sends the whole layout in one request. It is validated, and recorded as one
//! batch of hosts, settings, instances and shards, whose last change lets the cluster run. The
//! agents then create the instances. A request that was interrupted or carried out can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ShardConfig};
use outrigger_replica::internals::Denial;
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{DurableMark, Epoch, LogId, ShardId};

use super::connections::Requester;
use super::event::Action;
use super::replica_changes::new_replica;
use super::{Coordinator, min_in_sync};
use crate::admin::ClusterSpec;
use crate::catalog::state::is_segment_size;
use crate::catalog::tables::{ClusterRunState, Dbid, Host, Instance};
use crate::catalog::{CatalogState, Change};
use crate::config::settings;
use crate::placement::Role;

impl Coordinator {
    pub(super) fn create_cluster(
        &mut self,
        requester: Requester,
        spec: ClusterSpec,
        out: &mut Vec<Action>,
    ) {
        let (run_state, known) =
            self.catalog.read(|state| (state.run_state.clone(), state.instances.clone()));
        let foreign = foreign_instance(&known, &spec);

        // The answer to the first request may have been lost, so a repetition succeeds.
        if run_state != ClusterRunState::Creating {
            let is_repetition = foreign.is_none() && known.len() == spec.rows.len();
            let text = "the cluster exists already".to_owned();
            return if is_repetition {
                self.respond_done(requester, text, out)
            } else {
                self.deny(requester, text, out)
            };
        }

        match self.check_may_create(foreign).and_then(|()| self.new_cluster_changes(spec)) {
            Ok(changes) => {
                self.submit_and_answer(
                    changes,
                    requester,
                    "the cluster is created".to_owned(),
                    out,
                );
                self.batches.mark_creation();
            }
            Err(denial) => self.deny(requester, denial, out),
        }
    }

    /// Refuses to create a cluster over the remains of another one.
    fn check_may_create(&self, foreign: Option<Dbid>) -> Result<(), Denial> {
        // The catalog of a later generation begins empty, but the hosts still have their data.
        let cluster = self.catalog.identity().cluster;
        if cluster != cluster.first_generation() {
            let text =
                "the forced recovery was interrupted; repeat `outrigger standby activate --lost`";
            return Err(text.into());
        }

        // An interrupted creation can only be continued, not replaced by another one.
        if let Some(dbid) = foreign {
            let text = format!(
                "another cluster was partly created here: instance {dbid} does not belong to this \
                 one"
            );
            return Err(text.into());
        }

        if self.batches.is_creating() {
            return Err("the cluster is already being created; try again later".into());
        }
        Ok(())
    }

    fn new_cluster_changes(&mut self, spec: ClusterSpec) -> Result<Vec<Change>, Denial> {
        let name = spec.name.clone();
        let mut changes = self.creation_changes(spec)?;
        if self.catalog.read(|state| state.cluster.is_none()) {
            changes.push(Change::CreateCluster { cluster: self.catalog.identity().cluster });
        }

        changes.push(Change::SetName(name));
        changes.push(Change::SetRunState(ClusterRunState::Running));
        Ok(changes)
    }

    /// Returns the changes that create the missing hosts, instances and shards.
    pub(super) fn creation_changes(&mut self, spec: ClusterSpec) -> Result<Vec<Change>, Denial> {
        let ClusterSpec { hosts, rows, segment_bytes, settings, .. } = spec;
        let segment_bytes = segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
        if !is_segment_size(segment_bytes) {
            let text = format!(
                "invalid segment size of {segment_bytes} bytes; it must be a power of two from 1 \
                 MiB to 1 GiB"
            );
            return Err(text.into());
        }

        validate_settings(&settings)?;
        self.catalog.read(|state| validate_rows(state, &hosts, &rows))?;

        let min_copies = settings
            .get(min_in_sync::SETTING)
            .copied()
            .unwrap_or_else(|| self.catalog.settings().min_in_sync.into());
        let mut changes: Vec<_> = hosts.into_iter().map(Change::PutHost).collect();
        changes.extend(settings.into_iter().map(|(key, value)| Change::Set { key, value }));

        let shards: BTreeSet<_> =
            rows.values().map(|row| row.shard).filter(|shard| shard.0 >= 0).collect();
        let existing: BTreeSet<ShardId> =
            self.catalog.read(|state| state.shards.keys().copied().collect());
        for (dbid, row) in &rows {
            changes.push(Change::PutInstance { dbid: *dbid, row: row.clone() });
        }

        for shard in shards.difference(&existing) {
            let config = first_config(*shard, &rows, min_in_sync::from_setting(min_copies))?;
            let log = LogId(self.random.u128(..));
            changes.push(Change::CreateShard { shard: *shard, log, segment_bytes, config });
        }

        Ok(changes)
    }
}

/// Returns an instance of the catalog that is not part of the specified cluster.
fn foreign_instance(known: &BTreeMap<Dbid, Instance>, spec: &ClusterSpec) -> Option<Dbid> {
    known.iter().find_map(|(dbid, row)| {
        let is_specified = spec.rows.get(dbid).is_some_and(|new| {
            new.shard == row.shard && new.instance == row.instance && new.host == row.host
        });
        (!is_specified).then_some(*dbid)
    })
}

/// Returns the configuration of a new shard. Only its primary is a member, and a mirror joins like
/// any other replica, when it has caught up (S4).
fn first_config(
    shard: ShardId,
    rows: &BTreeMap<Dbid, Instance>,
    min_in_sync: MinInSync,
) -> Result<ShardConfig, Denial> {
    let rows = rows.values().filter(|row| row.shard == shard);
    let Some(primary) = rows.clone().find(|row| row.preferred_role == Role::Primary) else {
        return Err(format!("content {shard} has no primary").into());
    };

    let replicas = rows.map(|row| ReplicaInfo {
        is_member: row.instance == primary.instance,
        ..new_replica(row.instance, &row.addresses)
    });
    Ok(ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary: primary.instance,
        replicas: replicas.collect(),
        min_in_sync,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    })
}

fn validate_settings(values: &BTreeMap<String, u64>) -> Result<(), Denial> {
    for (name, value) in values {
        // A restore sets these two itself, so they are not in the table of settings.
        if name != settings::RESTORED_SHARDS && name != settings::RESTORED_EPOCH {
            settings::check(name, *value)?;
        }
    }
    Ok(())
}

/// Validates the rows of a new cluster or of an expansion.
fn validate_rows(
    state: &CatalogState,
    hosts: &[Host],
    rows: &BTreeMap<Dbid, Instance>,
) -> Result<(), Denial> {
    for (dbid, row) in rows {
        if !state.hosts.contains_key(&row.host) && !hosts.iter().any(|host| host.name == row.host) {
            let text = format!("instance {dbid} is on host {:?}, which is not listed", row.host);
            return Err(text.into());
        }

        for (other_dbid, other) in rows.range(dbid..).skip(1) {
            if let Some(conflict) = conflict_between(row, other) {
                return Err(format!("instances {dbid} and {other_dbid} {conflict}").into());
            }
        }
    }

    Ok(())
}

/// Returns why two instances cannot be part of one cluster, as the end of a sentence about both.
fn conflict_between(one: &Instance, other: &Instance) -> Option<String> {
    let shard = one.shard;
    let same_shard = other.shard == shard;
    let same_host = other.host == one.host;
    let are_primaries =
        one.preferred_role == Role::Primary && other.preferred_role == Role::Primary;

    if other.instance == one.instance {
        Some("have the same identity".to_owned())
    } else if same_host && same_shard {
        Some(format!("are replicas of content {shard} on the same host"))
    } else if same_host && (other.data_dir == one.data_dir || other.addresses == one.addresses) {
        Some("have the same data directory or address".to_owned())
    } else if same_shard && are_primaries {
        Some(format!("are both primaries of content {shard}"))
    } else {
        None
    }
}
