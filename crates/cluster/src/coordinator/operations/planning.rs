//! Turns a task into the steps of an operation, or refuses it.
//!
//! Planning changes nothing, so a command can use it to check a task before it asks for consent.
//! The cluster may change before a step runs, so the steps repeat the checks that protect data.

use outrigger_replica::internals::Denial;
use outrigger_wal::{InstanceId, ShardId};

use crate::admin::{ClusterSpec, PlannedRecovery, RecoverMode, ReplicaPlan, Task};
use crate::catalog::operation::{EXPANSION_TITLE, OperationKind, Recovery, RecoveryStage, Step};
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::commands::no_shard;
use crate::coordinator::{CATALOG, Coordinator, expansion};
use crate::failover::Mirrors;
use crate::placement::Role;

pub(crate) struct Plan {
    pub(super) kind: OperationKind,
    pub(super) title: String,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    fn new(kind: OperationKind, title: impl Into<String>, steps: Vec<Step>) -> Self {
        Self { kind, title: title.into(), steps }
    }
}

impl Coordinator {
    pub(crate) fn plan(&mut self, state: &CatalogState, task: Task) -> Result<Plan, Denial> {
        use OperationKind::{Maintenance, Start, Stop};

        check_run_state(state, &task)?;

        Ok(match task {
            Task::Recover(mode) => self.plan_replicas(state, self.all_recoveries(state, mode))?,
            Task::ChangeReplicas(changes) => self.plan_replicas(state, *changes)?,
            Task::Expand(spec) => {
                let steps = self.expansion_steps(state, spec)?;
                Plan::new(OperationKind::Expansion, EXPANSION_TITLE, steps)
            }
            Task::Rebalance => {
                let steps =
                    self.preferred_roles(kept_rows(state).filter(|row| row.shard != CATALOG));
                Plan::new(Maintenance, "restore the preferred roles", steps)
            }
            Task::Switchover(shard) => {
                let steps = vec![self.switchover_away(state, shard)?];
                Plan::new(Maintenance, format!("switch over content {shard}"), steps)
            }
            Task::RollingRestart(instances) => {
                let title =
                    format!("restart {}", list_dbids(&dbids(state, instances.iter().copied())));
                let steps = self
                    .rolling_restart_steps(state, &instances)
                    .map_err(|denial| format!("nothing was restarted: {}", denial.text))?;
                Plan::new(Maintenance, title, steps)
            }
            Task::StopHost(host) => {
                let steps = self.host_stop_steps(state, &host)?;
                Plan::new(Maintenance, format!("stop host {host}"), steps)
            }
            Task::StartHost(host) => {
                let steps = self.host_start_steps(state, &host)?;
                Plan::new(Maintenance, format!("start host {host}"), steps)
            }
            Task::Start => {
                Plan::new(Start, "start the cluster", vec![Step::StartCluster, Step::AwaitStarted])
            }
            Task::Stop => Plan::new(Stop, "stop the cluster", vec![Step::StopCluster]),
            Task::Restart => Plan::new(Start, "restart the cluster", self.restart_steps(state)),
        })
    }

    /// Selects every replica that is out of sync, is down, differs from its primary, or cannot serve
    /// before it is restarted.
    fn all_recoveries(&self, state: &CatalogState, mode: RecoverMode) -> ReplicaPlan {
        let unhealthy = kept_rows(state).filter(|row| {
            !self.is_member(state, row)
                || !self.is_alive(row)
                || self.is_held_by_old_store(row)
                || self.needs_primarys_state(row)
        });
        let recovered = unhealthy.map(|row| PlannedRecovery { instance: row.instance, mode });
        ReplicaPlan { recovered: recovered.collect(), ..ReplicaPlan::default() }
    }

    fn plan_replicas(&self, state: &CatalogState, changes: ReplicaPlan) -> Result<Plan, Denial> {
        let title = title_of(state, &changes);
        Ok(Plan::new(OperationKind::Replicas, title, self.replica_steps(state, changes)?))
    }

    /// Removes replicas first, to make room, then adds new ones, and then brings all in sync.
    fn replica_steps(&self, state: &CatalogState, plan: ReplicaPlan) -> Result<Vec<Step>, Denial> {
        self.check_replica_plan(state, &plan)?;
        let recoveries = self.recoveries(state, &plan)?;

        let mut steps = Vec::new();
        if !plan.removed.is_empty() {
            steps.push(Step::Remove(plan.removed));
        }
        if !plan.added.rows.is_empty() {
            steps.push(Step::AddReplicas(plan.added));
        }
        if !recoveries.is_empty() {
            steps.extend([Step::Recover(recoveries), Step::AwaitVotes]);
        }
        Ok(steps)
    }

    fn check_replica_plan(&self, state: &CatalogState, plan: &ReplicaPlan) -> Result<(), Denial> {
        let ReplicaPlan { removed, added, replaced, .. } = plan;
        for instance in removed.iter().chain(replaced.iter().map(|replacement| &replacement.old)) {
            self.check_removable(row_of(state, *instance)?)?;
        }

        for (dbid, row) in removed.iter().filter_map(|instance| state.row_of(*instance)) {
            self.check_replica_is_redundant(state, dbid, row)?;
        }

        // A removal makes room, so an addition after it can be checked only then.
        if removed.is_empty() && !added.rows.is_empty() {
            self.check_applicable(state, &self.replica_additions(state, added)?)?;
        }
        Ok(())
    }

    /// Returns the recoveries of a plan: those of its new replicas, and those that it asks for.
    fn recoveries(
        &self,
        state: &CatalogState,
        plan: &ReplicaPlan,
    ) -> Result<Vec<Recovery>, Denial> {
        let mut recoveries = Vec::new();
        for row in plan.added.rows.values() {
            recoveries.push(Recovery {
                stage: RecoveryStage::New,
                mode: RecoverMode::Full,
                ..self.recovery_of(row)
            });
        }

        for planned in &plan.recovered {
            let row = row_of(state, planned.instance)?;
            recoveries.push(self.requested_recovery(state, plan, row, planned.mode)?);
        }

        for recovery in &mut recoveries {
            let replacement = plan.replaced.iter().find(|pair| pair.new == recovery.instance);
            recovery.replaces = replacement.map(|pair| pair.old);
        }
        Ok(recoveries)
    }

    /// Chooses the first stage and the method for the recovery of an existing replica.
    fn requested_recovery(
        &self,
        state: &CatalogState,
        plan: &ReplicaPlan,
        row: &Instance,
        mode: RecoverMode,
    ) -> Result<Recovery, Denial> {
        let is_hung = plan.hung.contains(&row.instance) && !self.is_alive(row);
        let is_held = self.is_held_by_old_store(row);
        if is_held && self.primary_changes.mirrors() == Mirrors::Absent {
            let text = format!(
                "{} is held by its old store, and a cluster without mirrors shuts down when one \
                 instance exits; run `outrigger restart` instead",
                self.catalog.name_of(row.instance)
            );
            return Err(text.into());
        }

        // More log would leave its store as wrong as it is.
        let differs = self.needs_primarys_state(row);
        let mode = if differs { RecoverMode::Full } else { mode };

        let stage = match self.pid_of(row) {
            _ if differs => RecoveryStage::Unsound,
            Some(pid) if is_hung || is_held => RecoveryStage::Hung { pid },
            _ if mode == RecoverMode::Full && self.is_unsound_mirror(row) => RecoveryStage::Unsound,
            _ => RecoveryStage::Planned,
        };

        // A member that is held by its old store leaves the in-sync set only because it is
        // restarted. Its files are intact, so it is not rebuilt.
        let keeps_files =
            self.is_primary(row) || (is_held && !differs && self.is_member(state, row));
        Ok(Recovery {
            mode: if keeps_files { RecoverMode::Auto } else { mode },
            max_rate_bytes: plan.max_rate_bytes,
            stage,
            // A standby is never rebuilt in place, so nothing would end the wait for one whose data
            // is unfit.
            is_awaited: row.shard != CATALOG,
            ..self.recovery_of(row)
        })
    }

    fn expansion_steps(
        &mut self,
        state: &CatalogState,
        spec: ClusterSpec,
    ) -> Result<Vec<Step>, Denial> {
        // Without new instances, the task is to follow an expansion that is under way.
        if spec.rows.is_empty() {
            let is_unfinished = expansion::remaining(state).is_some()
                || state.running_operations().any(|row| row.kind == OperationKind::Expansion);
            return Ok(if is_unfinished { vec![Step::AwaitRows] } else { Vec::new() });
        }

        expansion::check_ready(state)?;
        let changes = self.shard_additions(state, &spec)?;
        self.check_applicable(state, &changes)?;
        Ok(vec![Step::AddShards(spec), Step::AwaitRows, Step::AwaitVotes])
    }

    /// Moves the primaries away from a host, and then stops its instances.
    fn host_stop_steps(&self, state: &CatalogState, host: &str) -> Result<Vec<Step>, Denial> {
        let mut steps = Vec::new();
        for shard in self.primaries_to_move(state, host)? {
            steps.push(self.switchover_away(state, shard)?);
        }

        steps.extend([Step::StopHost(host.to_owned()), Step::AwaitHostStopped(host.to_owned())]);
        steps.extend(self.await_only_vote(state));
        Ok(steps)
    }

    /// Recovers the instances of a host, and then gives them their preferred roles back.
    fn host_start_steps(&self, state: &CatalogState, host: &str) -> Result<Vec<Step>, Denial> {
        check_host(state, host)?;
        let rows: Vec<_> = kept_rows(state).filter(|row| row.host == host).collect();

        // The administrator has asked only for a start, and a recovery would destroy such commits.
        if let Some(row) = rows.iter().find(|row| self.may_have_lost_commits(state, row)) {
            let text = format!(
                "{} may have commits that its primary lacks; copy its data directory if you need \
                 them, then run `outrigger recover`",
                self.catalog.name_of(row.instance)
            );
            return Err(text.into());
        }

        let recoveries = rows.iter().map(|row| self.recovery_of(row)).collect();
        let mut steps = vec![Step::Recover(recoveries), Step::AwaitVotes];
        steps.extend(self.preferred_roles(rows.into_iter()));
        steps.extend(self.await_only_vote(state));
        Ok(steps)
    }

    /// Stops the cluster, restarts the standby and then the coordinator, and starts the cluster.
    fn restart_steps(&self, state: &CatalogState) -> Vec<Step> {
        let mut coordinators: Vec<_> =
            kept_rows(state).filter(|row| row.shard == CATALOG).collect();
        coordinators.sort_by_key(|row| self.is_primary(row));

        // A coordinator whose process no agent reports is left out.
        let mut steps = vec![Step::StopCluster];
        steps.extend(coordinators.iter().filter_map(|row| self.restart_of(row).ok()));
        steps.extend([Step::StartCluster, Step::AwaitStarted]);
        steps
    }

    /// Refuses changes that the catalog would refuse, because a step repeats its changes for ever.
    fn check_applicable(&self, state: &CatalogState, changes: &[Change]) -> Result<(), Denial> {
        let mut copy = state.clone();
        for change in changes {
            copy.apply(0, change, self.catalog.rules()).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Restarts mirrors before primaries, and the coordinator last.
    fn rolling_restart_steps(
        &self,
        state: &CatalogState,
        instances: &[InstanceId],
    ) -> Result<Vec<Step>, Denial> {
        let rows = instances.iter().map(|instance| row_of(state, *instance));
        let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
        rows.sort_by_key(|row| (row.shard == CATALOG, self.is_primary(row)));

        let mut steps = Vec::new();
        for row in rows {
            let is_primary = self.is_primary(row);
            if row.shard != CATALOG {
                // This also refuses to restart a mirror whose shard is not redundant.
                let mirror = self.running_mirror(state, row.shard)?;
                if is_primary {
                    self.check_same_state(mirror)?;

                    // A mirror that cannot serve now may do so after its own restart.
                    steps.push(Step::Switchover { to: mirror.instance, is_optional: false });
                }
            }

            steps.push(self.restart_of(row)?);
            steps.push(Step::Recover(vec![self.recovery_of(row)]));

            if is_primary && row.shard == CATALOG {
                steps.push(Step::AwaitStarted);
            } else if is_primary {
                steps.push(Step::Switchover { to: row.instance, is_optional: false });
            }
        }

        Ok(steps)
    }

    /// Returns a step that waits for the vote, in a cluster with only one. That vote follows the
    /// coordinator, and can move only while both hosts are up.
    fn await_only_vote(&self, state: &CatalogState) -> Option<Step> {
        (self.vote_states(state).len() == 1).then_some(Step::AwaitVotes)
    }

    /// Returns the step that hands the primary's role to a mirror that could serve.
    fn switchover_away(&self, state: &CatalogState, shard: ShardId) -> Result<Step, Denial> {
        let mirror = self.running_mirror(state, shard)?;
        self.check_successor(mirror)?;
        Ok(Step::Switchover { to: mirror.instance, is_optional: false })
    }

    /// Returns a mirror that is in sync and should run.
    fn running_mirror<'a>(
        &self,
        state: &'a CatalogState,
        shard: ShardId,
    ) -> Result<&'a Instance, Denial> {
        let config = self.catalog.config_in(state, shard).ok_or_else(|| no_shard(shard))?;
        let mirrors = config.members().filter(|instance| *instance != config.primary);
        let mut rows = mirrors.filter_map(|instance| Some(state.row_of(instance)?.1));
        rows.find(|row| row.desired_state.should_run()).ok_or_else(|| {
            format!("content {shard} has no running mirror in sync; see `outrigger state -e`")
                .into()
        })
    }

    /// Returns the switchovers to those of these replicas that should be primaries, and are not.
    fn preferred_roles<'a>(&self, rows: impl Iterator<Item = &'a Instance>) -> Vec<Step> {
        rows.filter(|row| row.preferred_role == Role::Primary && !self.is_primary(row))
            .map(|row| Step::Switchover { to: row.instance, is_optional: true })
            .collect()
    }

    fn restart_of(&self, row: &Instance) -> Result<Step, Denial> {
        let instance = row.instance;
        let Some(pid) = self.pid_of(row) else {
            let name = self.catalog.name_of(instance);
            let text = format!("no agent reports a process of {name}; see `outrigger state -e`");
            return Err(text.into());
        };
        Ok(Step::Restart { instance, pid })
    }

    /// Returns a recovery that starts a replica on its own data, and waits until it is in sync.
    fn recovery_of(&self, row: &Instance) -> Recovery {
        Recovery {
            instance: row.instance,
            mode: RecoverMode::Auto,
            max_rate_bytes: None,
            stage: RecoveryStage::Planned,
            is_awaited: true,
            replaces: None,
            loss_epoch: self.loss_epoch(row),
        }
    }
}

/// Refuses a task for which the cluster has to exist or to run, if it does not.
fn check_run_state(state: &CatalogState, task: &Task) -> Result<(), Denial> {
    if state.run_state == ClusterRunState::Creating {
        return Err("there is no cluster yet; `outrigger init` creates one".into());
    }

    let needs_running_cluster = match task {
        Task::Start | Task::Stop | Task::Restart => false,
        Task::ChangeReplicas(plan) => !plan.recovered.is_empty(),
        _ => true,
    };
    if needs_running_cluster && !state.run_state.is_running() {
        return Err("the cluster is not up; `outrigger start` brings it up".into());
    }
    Ok(())
}

/// Returns the instances that are not being removed.
fn kept_rows(state: &CatalogState) -> impl Iterator<Item = &Instance> {
    state.instances.values().filter(|row| row.desired_state != DesiredState::Removed)
}

pub(super) fn check_host(state: &CatalogState, host: &str) -> Result<(), Denial> {
    if !state.hosts.contains_key(host) {
        return Err(format!("there is no host {host:?}").into());
    }
    Ok(())
}

pub(super) fn row_of(state: &CatalogState, instance: InstanceId) -> Result<&Instance, Denial> {
    let (_, row) = state.row_of(instance).ok_or(format!("there is no instance {instance}"))?;
    Ok(row)
}

/// Returns a title such as "remove dbid 5; recover dbid 2, 3".
fn title_of(state: &CatalogState, plan: &ReplicaPlan) -> String {
    // A replacement is named only once, as the move of the replica that it replaces.
    let replacements: Vec<_> = plan.replaced.iter().map(|replacement| replacement.new).collect();
    let added = plan.added.rows.iter().filter(|(_, row)| !replacements.contains(&row.instance));
    let recovered = plan.recovered.iter().map(|recovery| recovery.instance);
    let recovered = recovered.filter(|instance| !replacements.contains(instance));

    let parts = [
        ("remove", dbids(state, plan.removed.iter().copied())),
        ("add", added.map(|(dbid, _)| *dbid).collect()),
        ("recover", dbids(state, recovered)),
        ("move", dbids(state, plan.replaced.iter().map(|replacement| replacement.old))),
    ];
    let parts = parts.into_iter().filter(|(_, dbids)| !dbids.is_empty());
    let parts: Vec<_> =
        parts.map(|(verb, dbids)| format!("{verb} {}", list_dbids(&dbids))).collect();
    parts.join("; ")
}

fn dbids(state: &CatalogState, instances: impl Iterator<Item = InstanceId>) -> Vec<Dbid> {
    instances.filter_map(|instance| Some(state.row_of(instance)?.0)).collect()
}

fn list_dbids(dbids: &[Dbid]) -> String {
    let numbers: Vec<_> = dbids.iter().map(Dbid::to_string).collect();
    format!("dbid {}", numbers.join(", "))
}
