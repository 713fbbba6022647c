//! Creation of a cluster, and of the new parts of an expanded one.
//!
//! Repeating a request that was carried out changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{ConfigVersion, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{DurableMark, Epoch, LogId, ShardId};

use super::connections::Requester;
use super::event::Action;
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
        let wanted = &spec.rows;
        let is_wanted = |dbid: &Dbid, row: &Instance| {
            wanted.get(dbid).is_some_and(|new| {
                new.shard == row.shard && new.instance == row.instance && new.host == row.host
            })
        };
        let foreign = known.iter().find(|(dbid, row)| !is_wanted(dbid, row));

        if run_state != ClusterRunState::Creating {
            let is_repetition = foreign.is_none() && known.len() == wanted.len();
            let text = "the cluster exists already".to_owned();
            return if is_repetition {
                self.respond_done(requester, text, out)
            } else {
                self.deny(requester, text, out)
            };
        }

        // The hosts have the data of the earlier generation.
        let cluster = self.catalog.identity().cluster;
        if cluster != cluster.first_generation() {
            let text = "the forced recovery was interrupted; repeat `outrigger standby \
                        activate --lost`";
            return self.deny(requester, text.to_owned(), out);
        }

        // An interrupted creation can only be continued, not replaced by another one.
        if let Some((dbid, _)) = foreign {
            let text = format!(
                "another cluster was partly created here: instance {dbid} does not \
                 belong to this one"
            );
            return self.deny(requester, text, out);
        }

        if self.batches.is_creating() {
            let text = "the cluster is being created already; try again later".to_owned();
            return self.deny(requester, text, out);
        }

        let name = spec.name.clone();
        let mut changes = match self.creation_changes(spec) {
            Ok(changes) => changes,
            Err(text) => return self.deny(requester, text, out),
        };
        if self.catalog.read(|state| state.cluster.is_none()) {
            changes.push(Change::CreateCluster { cluster: self.catalog.identity().cluster });
        }
        changes.push(Change::SetName(name));
        changes.push(Change::SetRunState(ClusterRunState::Running));

        self.submit_changes(changes, Some(requester), "the cluster is created".to_owned(), out);
        self.batches.mark_creation();
    }

    /// Returns the changes that create the missing hosts, instances and shards.
    pub(super) fn creation_changes(&mut self, spec: ClusterSpec) -> Result<Vec<Change>, String> {
        let ClusterSpec { hosts, rows, segment_bytes, settings, .. } = spec;
        let segment_bytes = segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
        if !is_segment_size(segment_bytes) {
            return Err(format!(
                "invalid segment size of {segment_bytes} bytes; it must be a power of two from 1 \
                 MiB to 1 GiB"
            ));
        }

        for (name, value) in &settings {
            let is_set_by_restore =
                name == settings::RESTORED_SHARDS || name == settings::RESTORED_EPOCH;
            if !is_set_by_restore {
                settings::check(name, *value).map_err(|error| error.to_string())?;
            }
        }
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
            let replicas: Vec<_> = rows.values().filter(|row| row.shard == *shard).collect();
            let primary = replicas.iter().find(|row| row.preferred_role == Role::Primary);
            let Some(primary) = primary else {
                return Err(format!("content {shard} has no primary"));
            };

            let replica = |row: &Instance| ReplicaInfo {
                instance: row.instance,
                addresses: row.addresses.clone(),
                is_member: row.instance == primary.instance,
                durable: DurableMark::NONE,
                excluded: false,
                kind: ReplicaKind::Full,
                command_version: 0,
            };

            let config = ShardConfig {
                version: ConfigVersion(1),
                epoch: Epoch::NONE,
                primary: primary.instance,
                replicas: replicas.iter().map(|row| replica(row)).collect(),
                min_in_sync: min_in_sync::from_setting(min_copies),
                recheck_epoch: 0,
                accepted_loss: None,
                commit: DurableMark::NONE,
            };
            let log = LogId(self.random.u128(..));
            changes.push(Change::CreateShard { shard: *shard, log, segment_bytes, config });
        }

        Ok(changes)
    }
}

/// Validates the rows of a new cluster or of an expansion.
fn validate_rows(
    state: &CatalogState,
    hosts: &[Host],
    rows: &BTreeMap<Dbid, Instance>,
) -> Result<(), String> {
    for (dbid, row) in rows {
        if !state.hosts.contains_key(&row.host) && !hosts.iter().any(|host| host.name == row.host) {
            return Err(format!("instance {dbid} is on host {:?}, which is not listed", row.host));
        }

        for (other_dbid, other) in rows.range(dbid..).skip(1) {
            let both = format!("instances {dbid} and {other_dbid}");
            let same_host = other.host == row.host;
            if other.instance == row.instance {
                return Err(format!("{both} have the same identity"));
            }
            if same_host && other.shard == row.shard {
                let shard = row.shard;
                return Err(format!("{both} are replicas of content {shard} on the same host"));
            }
            if same_host && (other.data_dir == row.data_dir || other.addresses == row.addresses) {
                return Err(format!("{both} have the same data directory or address"));
            }

            if other.shard == row.shard
                && other.preferred_role == Role::Primary
                && row.preferred_role == Role::Primary
            {
                return Err(format!("{both} are both primary of content {}", row.shard));
            }
        }
    }

    Ok(())
}
