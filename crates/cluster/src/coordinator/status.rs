//! The state of the cluster, for `outrigger state` and `outrigger recover`, and the routes for
//! clients.
//!
//! It joins what the catalog records with what agents, reports and heartbeats have shown, and
//! changes nothing. [`super::shard_status`] sums up the condition of each shard.

use std::time::Duration;

use outrigger_net::{ReplicaInfo, ShardConfig};
use outrigger_replica::internals::{SlotNeed, slot_time_left};
use outrigger_wal::{InstanceId, Lsn, ShardId};

use super::{CATALOG, Coordinator, expansion};
use crate::admin::{
    ClusterState, HostState, InstanceCondition, InstanceState, ReplicaState, ShardState,
};
use crate::agent::{ExitCause, ProcessState};
use crate::catalog::CatalogState;
use crate::catalog::segment_status::{SegmentStatus, SyncMode, UpStatus};
use crate::catalog::tables::{Dbid, Instance};
use crate::client::routes::{Routes, RoutesVersion, ShardRoute};
use crate::config::settings;
use crate::failover::detect::{FailureReason, Health};
use crate::failover::readiness::Readiness;
use crate::placement::Role;

impl Coordinator {
    /// Returns the state of every shard, host and instance, with the last reports of the replicas.
    #[must_use]
    pub fn cluster_state(&self) -> ClusterState {
        self.catalog.read(|state| {
            let own = self.catalog.own_config().and_then(|_| self.shard_state(state, CATALOG));
            let others = state.shards.keys().filter_map(|id| self.shard_state(state, *id));
            let hosts = state.hosts.values().map(|host| HostState {
                host: host.clone(),
                agent_connected: self.agents.is_connected(&host.name),
                refusal: self.agents.refusal(&host.name, self.catalog.epoch_number()),
                has_returned: self.agents.has_returned(&host.name),
                is_fenced: self.agents.is_fenced(&host.name),
            });

            let rows = state.instances.iter();
            ClusterState {
                cluster: self.catalog.identity().cluster,
                name: state.name.clone(),
                coordinator_epoch: self.catalog.epoch_number(),
                is_outdated: self.is_outdated,
                run_state: state.run_state.clone(),
                shards: own.into_iter().chain(others).collect(),
                hosts: hosts.collect(),
                votes: self.vote_states(state),
                consistency_warnings: self.consistency_warnings.list(state),
                instances: rows.map(|(dbid, row)| self.instance_state(state, *dbid, row)).collect(),
                settings: state.settings.clone(),
                operations: state
                    .running_operations()
                    .map(|row| self.operation_state(row))
                    .collect(),
                expansion_progress: state.move_progress(),
                expansion: expansion::describe(state),
            }
        })
    }

    /// Returns the client addresses of all shards; `None` while this coordinator does not serve, or
    /// its cluster is being created.
    pub(crate) fn client_routes(&self) -> Option<Routes> {
        let version = RoutesVersion {
            generation: self.catalog.identity().cluster,
            coordinator_epoch: self.serving()?.number,
            revision: 0,
        };

        let mut routes = Routes { version, ..Routes::default() };
        self.catalog.read(|state| {
            // New shards appear together, and only when the archive covers them.
            for shard in state.shards_in_use() {
                let Some(config) = self.catalog.config_in(state, shard) else { continue };
                routes.shards.insert(shard, self.shard_route(shard, config));
            }
        });

        if routes.shards.is_empty() { None } else { Some(routes) }
    }

    /// Returns the client addresses of a shard's primary and of its in-sync mirrors, except for
    /// one whose state differs.
    fn shard_route(&self, shard: ShardId, config: &ShardConfig) -> ShardRoute {
        let mirrors = config.members().filter(|member| *member != config.primary);
        let mirrors = mirrors.filter(|mirror| !self.differs(config, *mirror));
        let mirrors = mirrors.map(|mirror| self.connections.client_addresses(shard, mirror));
        ShardRoute {
            epoch: config.epoch.number,
            primary: self.connections.client_addresses(shard, config.primary),
            mirrors: mirrors.filter(|addresses| !addresses.is_empty()).collect(),
        }
    }

    /// Returns the status for the `gp_` tables. A pair that may not shrink keeps a dead mirror as a
    /// member, so its configuration alone would show it as up and in sync.
    fn segment_status(&self, config: &ShardConfig, instance: InstanceId) -> SegmentStatus {
        let mut segment = SegmentStatus::of(config, instance);
        let mut mirrors = config.members().filter(|member| *member != config.primary);
        if !config.shrinks_on_failure()
            && let Some(dead) = mirrors.find(|mirror| self.detection.is_dead(*mirror))
        {
            segment.mode = SyncMode::NotInSync;
            if dead == instance {
                segment.status = UpStatus::Down;
            }
        }
        segment
    }

    fn instance_state(&self, state: &CatalogState, dbid: Dbid, row: &Instance) -> InstanceState {
        let config = self.catalog.config_in(state, row.shard);
        let config = config.filter(|config| config.replica(row.instance).is_some());

        // Nothing is known of a process whose agent does not answer.
        let process = self.agents.status(dbid, row).map(|status| status.process.clone());
        let waiting = waiting_text(row, process.as_ref());
        let health = self.detection.health(row.instance);
        let condition = match health {
            _ if waiting.is_some() => InstanceCondition::Other,
            Some(Health::Suspect { .. }) => InstanceCondition::Suspect,
            Some(Health::Dead { .. }) => InstanceCondition::Dead,
            _ if self.detection.is_unlinked(row.instance) => InstanceCondition::Unlinked,
            _ => InstanceCondition::Other,
        };

        let mut text = waiting.unwrap_or_else(|| health_text(health, process.as_ref()));
        if self.detection.has_failed_on_full_disk(row.instance) {
            text.push_str(", because it is full; free some space");
        }
        if condition == InstanceCondition::Unlinked {
            text.push_str(", but it has no link to its primary");
        }

        InstanceState {
            dbid,
            row: row.clone(),
            segment_status: config.map(|config| self.segment_status(config, row.instance)),
            condition,
            health_text: text,
            is_silent: matches!(health, Some(Health::Dead { reason: FailureReason::Silent, .. })),
            unreachable_addresses: self.unreachable_addresses(row),
            store_fault: self.detection.store_fault(row.instance),
            readiness: config.and_then(|config| self.reported_readiness(row, config)),
            process,
        }
    }

    /// Returns the readiness of an instance. Where the embedder's program announces addresses, a
    /// primary does not serve before it has done so, because no client could find it.
    pub(super) fn reported_readiness(
        &self,
        row: &Instance,
        config: &ShardConfig,
    ) -> Option<Readiness> {
        let mut readiness = self.detection.readiness(row.instance, config.epoch)?;
        readiness.is_serving &= !self.connections.lacks_client_address(row.shard, row.instance);
        Some(readiness)
    }

    /// Returns where an instance does not answer, although it answers elsewhere.
    fn unreachable_addresses(&self, row: &Instance) -> Vec<String> {
        let mut silent = self.detection.unreachable_addresses(row.instance);
        if self.detection.is_connection_only(row.instance) {
            for address in &row.addresses {
                silent.push(format!("{address} (UDP; it answers on TCP)"));
            }
        }
        silent
    }

    fn shard_state(&self, state: &CatalogState, shard: ShardId) -> Option<ShardState> {
        let config = self.catalog.config_in(state, shard)?;
        let replicas =
            config.replicas.iter().map(|replica| self.replica_state(state, shard, config, replica));
        let status = self.shard_status(state, shard, config);

        // The catalog has no row for its own shard.
        let row = state.shards.get(&shard);
        let own = self.catalog.identity();
        Some(ShardState {
            shard,
            log: row.map_or(own.log, |row| row.log),
            segment_bytes: row.map_or(own.segment_bytes, |row| row.segment_bytes),
            version: config.version,
            epoch: config.epoch,
            primary: config.primary,
            replicas: replicas.collect(),
            condition: status.condition,
            note: crate::admin::ShardProblem::note(&status.problems),
            problems: status.problems,
        })
    }

    fn replica_state(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
        replica: &ReplicaInfo,
    ) -> ReplicaState {
        let instance = replica.instance;
        let progress = self.reports.progress(shard, instance);
        let durable = self.known_durable(state, shard, instance);
        let lag_bytes = self.known_durable(state, shard, config.primary).since(durable);

        // How long the primary can still retain the log that this replica lacks.
        let need = SlotNeed {
            blocks_commits: replica.is_member,
            behind_bytes: lag_bytes,
            away: Duration::ZERO,
        };
        let budget = settings::of::<outrigger_node::ReplicaSettings>(state).slot_budget();
        let rate = self.reports.log_growth(shard);
        let slot_left = slot_time_left(&need, &budget, self.free_bytes(config.primary), rate);

        ReplicaState {
            instance,
            addresses: replica.addresses.clone(),
            client_addresses: self.connections.client_addresses(shard, instance),
            role: if instance == config.primary { Role::Primary } else { Role::Mirror },
            in_sync: replica.is_member,
            excluded: replica.excluded,
            is_reachable: self.is_reachable(shard, instance),
            durable,
            commit: progress.map(|progress| progress.commit),
            applied: progress.map(|progress| progress.applied),
            lag_bytes,
            slot_left_ms: slot_left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
            free_bytes: self.free_bytes(instance),
            usage: self.detection.last_heartbeat(instance).map(|heartbeat| heartbeat.usage),
        }
    }

    /// Returns the durable LSN of a replica from its last report, or else from the catalog.
    fn known_durable(&self, state: &CatalogState, shard: ShardId, instance: InstanceId) -> Lsn {
        if let Some(progress) = self.reports.progress(shard, instance) {
            return progress.durable;
        }
        let row = state.shards.get(&shard);
        row.map(|row| row.register.durable_floor(instance).lsn).unwrap_or_default()
    }

    fn free_bytes(&self, instance: InstanceId) -> Option<u64> {
        let free_mib = self.detection.last_heartbeat(instance)?.free_mib?;
        Some(u64::from(free_mib) << 20)
    }
}

/// Returns what a rebuild without a backup source waits for. It is retried automatically, so
/// "down" alone would mislead.
fn waiting_text(row: &Instance, process: Option<&ProcessState>) -> Option<String> {
    let Some(ProcessState::Exited { cause, text }) = process else { return None };
    let waits = row.desired_state.should_run() && *cause == ExitCause::SourceUnavailable;
    if waits { Some(format!("waiting: {text}")) } else { None }
}

/// Returns the condition of an instance as text.
fn health_text(observed: Option<Health>, process: Option<&ProcessState>) -> String {
    if let Some(health) = observed {
        return match health {
            Health::Up => "up".to_owned(),
            Health::Suspect { .. } => "suspect".to_owned(),
            Health::Recovering { at: Some(at), advancing: true } => {
                format!("recovering, at LSN {at}")
            }
            Health::Recovering { advancing: true, .. } => "recovering".to_owned(),
            Health::Recovering { .. } => "recovering, no progress".to_owned(),
            Health::Dead { reason, .. } => match process {
                Some(ProcessState::Exited { text, .. }) => format!("dead: {text}"),
                _ => format!("dead: {}", reason.as_str()),
            },
        };
    }

    match process {
        Some(ProcessState::Running { .. }) => "running".to_owned(),
        Some(ProcessState::Starting) => "starting".to_owned(),
        Some(ProcessState::Rebuilding { .. } | ProcessState::Rebuilt) => "rebuilding".to_owned(),
        Some(ProcessState::Exited { text, .. }) => format!("down: {text}"),
        Some(ProcessState::Stopped) => "stopped".to_owned(),
        Some(ProcessState::Removed) => "removed".to_owned(),
        None => "unknown".to_owned(),
    }
}
