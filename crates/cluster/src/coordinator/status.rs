//! The state of the cluster, for `outrigger state` and `outrigger recover`.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::{SlotNeed, slot_time_left};
use outrigger_wal::{InstanceId, ShardId};

use super::{CATALOG, Coordinator};
use crate::admin::{
    ClusterState, HostState, InstanceCondition, InstanceState, ReplicaState, ShardCondition,
    ShardState,
};
use crate::agent::{ExitCause, ProcessState};
use crate::catalog::CatalogState;
use crate::catalog::segment_status::{SegmentStatus, SyncMode, UpStatus};
use crate::catalog::tables::{Dbid, Instance};
use crate::client::routes::{Routes, RoutesVersion, ShardRoute};
use crate::config::settings;
use crate::failover::detect::{FailureReason, Health};
use crate::failover::readiness::Readiness;
use crate::failover::{Decision, PrimaryChange};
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
                let addresses_of = |instance| self.connections.client_addresses(shard, instance);
                let mirrors = config.members().filter(|member| *member != config.primary);
                let route = ShardRoute {
                    epoch: config.epoch.number,
                    primary: addresses_of(config.primary),
                    mirrors: mirrors.map(addresses_of).filter(|list| !list.is_empty()).collect(),
                };
                routes.shards.insert(shard, route);
            }
        });

        if routes.shards.is_empty() { None } else { Some(routes) }
    }

    /// Returns the status for the `gp_` tables. A pair that may not shrink keeps a dead mirror as a
    /// member, so its configuration alone would show it as up and in sync.
    fn segment_status(&self, config: &ShardConfig, instance: InstanceId) -> SegmentStatus {
        let is_dead = |member| {
            let observation = self.detection.observation(member);
            observation.is_some_and(|observation| matches!(observation.health, Health::Dead { .. }))
        };

        let mut segment = SegmentStatus::of(config, instance);
        if !config.shrinks_on_failure()
            && let Some(dead) = config.members().find(|it| *it != config.primary && is_dead(*it))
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
        let named = config.filter(|config| config.replica(row.instance).is_some());

        // Nothing is known of a process whose agent does not answer.
        let process = self.agents.status(dbid, row).map(|status| status.process.clone());
        let waiting = waiting_text(row, process.as_ref());
        let health = self.detection.observation(row.instance).map(|observation| observation.health);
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
            segment_status: named.map(|config| self.segment_status(config, row.instance)),
            condition,
            health_text: text,
            is_silent: matches!(health, Some(Health::Dead { reason: FailureReason::Silent, .. })),
            unreachable_addresses: self.unreachable_addresses(row),
            store_fault: self.detection.store_fault(row.instance),
            readiness: named.and_then(|config| self.reported_readiness(row, config)),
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
        if self.detection.is_link_only(row.instance) {
            let name = |address: &String| format!("{address} (UDP; it answers on TCP)");
            silent.extend(row.addresses.iter().map(name));
        }
        silent
    }

    /// Returns the condition of a shard, for programs and as text.
    fn shard_status(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
    ) -> (ShardCondition, String) {
        let name = |instance: InstanceId| {
            state.row_of(instance).map_or(instance.to_string(), |(dbid, _)| format!("dbid {dbid}"))
        };
        let mut condition = ShardCondition::Steady;
        let mut notes = Vec::new();

        match self.primary_changes.decision(shard) {
            None | Some(Decision::Nothing) => {
                if let Some(PrimaryChange::Switchover { to, .. }) =
                    self.primary_changes.pending(shard, config.epoch)
                {
                    return (ShardCondition::Changing, format!("switching over to {}", name(to)));
                }
                if self.records.has_failover(shard) {
                    let text = "a failover waits for the catalog's commit".to_owned();
                    return (ShardCondition::Changing, text);
                }
            }
            Some(Decision::MirrorDown { mirrors }) => {
                let waited_for = mirrors.iter().filter(|mirror| config.is_member(**mirror));
                notes.extend(waited_for.map(|mirror| format!("{} down", name(*mirror))));
            }
            Some(Decision::Promote { to }) => {
                return (ShardCondition::Changing, format!("promoting {}", name(*to)));
            }
            Some(Decision::SwitchoverThrough { mirror }) => {
                let text = format!("switching over through {}", name(*mirror));
                return (ShardCondition::Changing, text);
            }
            Some(Decision::WaitFor { replica }) => {
                return (ShardCondition::Changing, format!("waiting for {}", name(*replica)));
            }
            Some(Decision::DoubleFault { replicas }) => {
                let reported: Vec<_> = replicas
                    .iter()
                    .map(|replica| {
                        let row = state.shards.get(&shard);
                        let floor = row.map(|row| row.register.durable_floor(replica.instance).lsn);
                        let durable = replica.durable.max(floor).unwrap_or_default();
                        let sync = if replica.is_member { "in sync" } else { "not in sync" };
                        format!("{} {sync}, durable to {durable}", name(replica.instance))
                    })
                    .collect();

                return (
                    ShardCondition::DoubleFault,
                    format!("double fault: {}", reported.join("; ")),
                );
            }
            Some(other) => {
                let condition = match other {
                    Decision::Shutdown { .. } => ShardCondition::Changing,
                    _ => ShardCondition::Steady,
                };
                return (condition, other.as_str().to_owned());
            }
        }

        if shard != CATALOG && !self.is_reachable(shard, config.primary) {
            notes.push("the primary is not connected".to_owned());
        }

        if self.detection.lacks_min_in_sync(config) {
            condition = ShardCondition::BelowMinInSync;
            notes.push("writes wait for `min_in_sync`".to_owned());
        }

        for instance in config.members() {
            let Some(readiness) = self.detection.readiness(instance, config.epoch) else {
                continue;
            };
            if condition == ShardCondition::BelowMinInSync && !readiness.is_held_up() {
                continue;
            }

            if let Some(reason) = readiness.waits_for {
                notes.push(format!("{} is not ready: {reason}", name(instance)));
            } else if instance == config.primary && !readiness.is_serving {
                notes.push(format!("{} does not serve yet", name(instance)));
            } else if readiness.is_serving && self.connections.lacks_client_address(shard, instance)
            {
                notes.push(format!("{} has announced no client address", name(instance)));
            }
        }

        for replica in &config.replicas {
            let progress = if replica.excluded {
                "excluded"
            } else if self.detection.is_unlinked(replica.instance) {
                "has no link to its primary"
            } else if !replica.is_member {
                "catching up"
            } else {
                continue;
            };
            notes.push(format!("{} {progress}", name(replica.instance)));
        }

        // S10: shown until all replicas have the log of the promoted one.
        if let Some(loss) = config.accepted_loss
            && !notes.is_empty()
            && shard != CATALOG
        {
            notes.push(format!(
                "data loss after LSN {} was accepted in epoch {}",
                loss.end, loss.epoch
            ));
        }

        let text = if notes.is_empty() { "ok".to_owned() } else { notes.join(", ") };
        (condition, text)
    }

    fn shard_state(&self, state: &CatalogState, shard: ShardId) -> Option<ShardState> {
        let config = self.catalog.config_in(state, shard)?;
        let row = state.shards.get(&shard);
        let progress_of = |instance| self.reports.progress(shard, instance);
        let durable_of = |instance| {
            progress_of(instance)
                .map(|progress| progress.durable)
                .or_else(|| row.map(|row| row.register.durable_floor(instance).lsn))
                .unwrap_or_default()
        };

        let newest = durable_of(config.primary);
        let budget = settings::of::<outrigger_node::ReplicaSettings>(state).slot_budget();
        let rate = self.reports.log_growth(shard);
        let heartbeat_of = |instance| self.detection.observation(instance)?.last_heartbeat;
        let free_bytes_of = |instance| Some(u64::from(heartbeat_of(instance)?.free_mib?) << 20);

        let replicas = config.replicas.iter().map(|replica| {
            let instance = replica.instance;
            let progress = progress_of(instance);
            let durable = durable_of(instance);
            let lag_bytes = newest.since(durable);
            let need = SlotNeed {
                blocks_commits: replica.is_member,
                behind_bytes: lag_bytes,
                away: Duration::ZERO,
            };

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
                slot_left_ms: slot_time_left(&need, &budget, free_bytes_of(config.primary), rate)
                    .map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
                free_bytes: free_bytes_of(instance),
                usage: heartbeat_of(instance).map(|heartbeat| heartbeat.usage),
            }
        });

        let (condition, note) = self.shard_status(state, shard, config);
        Some(ShardState {
            shard,
            log: row.map_or(self.catalog.identity().log, |row| row.log),
            segment_bytes: row
                .map_or(self.catalog.identity().segment_bytes, |row| row.segment_bytes),
            version: config.version,
            epoch: config.epoch,
            primary: config.primary,
            replicas: replicas.collect(),
            condition,
            note,
        })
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
