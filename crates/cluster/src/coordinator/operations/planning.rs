//! Turns a task into the steps of an operation, or refuses it. Planning changes nothing.

use outrigger_wal::{InstanceId, ShardId};

use crate::admin::{PlannedRecovery, RecoverMode, ReplicaPlan, Task};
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

impl Coordinator {
    pub(crate) fn plan(&mut self, state: &CatalogState, task: Task) -> Result<Plan, String> {
        use OperationKind::{Expansion, Maintenance, Replicas, Start, Stop};

        let needs_service = match &task {
            Task::Start | Task::Stop | Task::Restart => false,
            Task::ChangeReplicas(plan) => !plan.recovered.is_empty(),
            _ => true,
        };

        if state.run_state == ClusterRunState::Creating {
            return Err("there is no cluster yet; `outrigger init` creates one".to_owned());
        }
        if needs_service && !state.run_state.is_running() {
            return Err("the cluster is not up; `outrigger start` brings it up".to_owned());
        }

        let rows =
            state.instances.values().filter(|row| row.desired_state != DesiredState::Removed);
        let plan = |kind, title: &str, steps| Ok(Plan { kind, title: title.to_owned(), steps });
        match task {
            Task::Recover(mode) => {
                let unhealthy = rows.filter(|row| {
                    !self.is_member(state, row)
                        || !self.is_alive(row)
                        || self.is_held_by_old_store(row)
                });
                let recovered =
                    unhealthy.map(|row| PlannedRecovery { instance: row.instance, mode }).collect();
                self.plan(state, ReplicaPlan { recovered, ..ReplicaPlan::default() }.into())
            }
            Task::ChangeReplicas(changes) => {
                plan(Replicas, &title_of(state, &changes), self.replica_steps(state, *changes)?)
            }
            Task::Expand(spec) if spec.rows.is_empty() => {
                let is_unfinished = expansion::remaining(state).is_some()
                    || state.running_operations().any(|operation| operation.kind == Expansion);
                let steps = if is_unfinished { vec![Step::AwaitRows] } else { Vec::new() };
                plan(Expansion, EXPANSION_TITLE, steps)
            }
            Task::Expand(spec) => {
                expansion::check_ready(state)?;
                let changes = self.shard_additions(state, &spec)?;
                self.check_applicable(state, &changes)?;
                let steps = vec![Step::AddShards(spec), Step::AwaitRows, Step::AwaitVotes];
                plan(Expansion, EXPANSION_TITLE, steps)
            }
            Task::Rebalance => {
                let steps = self.preferred_roles(rows.filter(|row| row.shard != CATALOG));
                plan(Maintenance, "restore the preferred roles", steps)
            }
            Task::Switchover(shard) => {
                let steps = vec![self.switchover_away(state, shard)?];
                plan(Maintenance, &format!("switch over content {shard}"), steps)
            }
            Task::RollingRestart(instances) => {
                let title = format!("restart {}", names(dbids(state, instances.iter().copied())));
                let steps = self.rolling_restart(state, &instances);
                let steps = steps.map_err(|reason| format!("nothing was restarted: {reason}"))?;
                plan(Maintenance, &title, steps)
            }
            Task::StopHost(host) => {
                let mut steps = Vec::new();
                for shard in self.primaries_to_move(state, &host)? {
                    steps.push(self.switchover_away(state, shard)?);
                }
                steps.extend([Step::StopHost(host.clone()), Step::AwaitHostStopped(host.clone())]);
                steps.extend(self.await_only_vote(state));
                plan(Maintenance, &format!("stop host {host}"), steps)
            }
            Task::StartHost(host) => {
                check_host(state, &host)?;
                let on_host = rows.filter(|row| row.host == host);
                if let Some(row) =
                    on_host.clone().find(|row| self.may_have_lost_commits(state, row))
                {
                    return Err(format!(
                        "{} may have commits that its primary lacks; copy its data directory if \
                         you need them, then run `outrigger recover`",
                        self.catalog.name_of(row.instance)
                    ));
                }

                let recoveries = on_host.clone().map(|row| self.recovery_of(row));
                let mut steps = vec![Step::Recover(recoveries.collect()), Step::AwaitVotes];
                steps.extend(self.preferred_roles(on_host));
                steps.extend(self.await_only_vote(state));
                plan(Maintenance, &format!("start host {host}"), steps)
            }
            Task::Start => {
                plan(Start, "start the cluster", vec![Step::StartCluster, Step::AwaitStarted])
            }
            Task::Stop => plan(Stop, "stop the cluster", vec![Step::StopCluster]),
            Task::Restart => {
                let mut coordinators: Vec<_> = rows.filter(|row| row.shard == CATALOG).collect();
                coordinators.sort_by_key(|row| self.is_primary(row));
                let mut steps = vec![Step::StopCluster];
                steps.extend(coordinators.iter().filter_map(|row| self.restart_of(row).ok()));
                steps.extend([Step::StartCluster, Step::AwaitStarted]);
                plan(Start, "restart the cluster", steps)
            }
        }
    }

    fn replica_steps(&self, state: &CatalogState, plan: ReplicaPlan) -> Result<Vec<Step>, String> {
        let ReplicaPlan { removed, added, hung, recovered, max_rate_bytes, replaced } = plan;
        for instance in removed.iter().chain(replaced.iter().map(|replacement| &replacement.old)) {
            self.check_removable(row_of(state, *instance)?)?;
        }

        for (dbid, row) in removed.iter().filter_map(|instance| state.row_of(*instance)) {
            self.check_replica_is_redundant(state, dbid, row)?;
        }

        // A removal makes room, so an addition after it can be checked only then.
        if removed.is_empty() && !added.rows.is_empty() {
            self.check_applicable(state, &self.replica_additions(state, &added)?)?;
        }

        let mut recoveries = Vec::new();
        for row in added.rows.values() {
            recoveries.push(Recovery {
                stage: RecoveryStage::New,
                mode: RecoverMode::Full,
                ..self.recovery_of(row)
            });
        }

        for PlannedRecovery { instance, mode } in recovered {
            let row = row_of(state, instance)?;
            let is_hung = hung.contains(&instance) && !self.is_alive(row);
            let is_held = self.is_held_by_old_store(row);
            if is_held && self.primary_changes.mirrors() == Mirrors::Absent {
                return Err(format!(
                    "{} is held by its old store, and a cluster without mirrors shuts down when one \
                     instance exits; run `outrigger restart` instead",
                    self.catalog.name_of(instance)
                ));
            }

            let stage = match self.pid_of(row) {
                Some(pid) if is_hung || is_held => RecoveryStage::Hung { pid },
                _ if mode == RecoverMode::Full && self.is_unsound_mirror(row) => {
                    RecoveryStage::Unsound
                }
                _ => RecoveryStage::Planned,
            };

            // A held member leaves the in-sync set only because it is restarted.
            let keeps_files = self.is_primary(row) || (is_held && self.is_member(state, row));
            recoveries.push(Recovery {
                mode: if keeps_files { RecoverMode::Auto } else { mode },
                max_rate_bytes,
                stage,
                // A standby is never rebuilt in place, so nothing would end the wait for one whose
                // data is unfit.
                is_awaited: row.shard != CATALOG,
                ..self.recovery_of(row)
            });
        }

        for recovery in &mut recoveries {
            recovery.replaces = replaced
                .iter()
                .find(|replacement| replacement.new == recovery.instance)
                .map(|replacement| replacement.old);
        }

        let mut steps = Vec::new();
        if !removed.is_empty() {
            steps.push(Step::Remove(removed));
        }
        if !added.rows.is_empty() {
            steps.push(Step::AddReplicas(added));
        }
        if !recoveries.is_empty() {
            steps.extend([Step::Recover(recoveries), Step::AwaitVotes]);
        }
        Ok(steps)
    }

    /// Refuses changes that the catalog would refuse, because a step repeats its changes for ever.
    fn check_applicable(&self, state: &CatalogState, changes: &[Change]) -> Result<(), String> {
        let mut copy = state.clone();
        for change in changes {
            copy.apply(0, change, self.catalog.rules()).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Restarts mirrors before primaries, and the coordinator last.
    fn rolling_restart(
        &self,
        state: &CatalogState,
        instances: &[InstanceId],
    ) -> Result<Vec<Step>, String> {
        let rows = instances.iter().map(|instance| row_of(state, *instance));
        let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
        rows.sort_by_key(|row| (row.shard == CATALOG, self.is_primary(row)));

        let mut steps = Vec::new();
        for row in rows {
            let is_primary = self.is_primary(row);
            if row.shard != CATALOG {
                // This also refuses to restart a mirror whose shard is not redundant.
                let mirror = self.running_mirror(state, row.shard)?.instance;
                if is_primary {
                    // A mirror that cannot serve now may do so after its own restart.
                    steps.push(Step::Switchover { to: mirror, is_optional: false });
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

    /// The only vote of a small cluster follows the coordinator, and needs both hosts for that.
    fn await_only_vote(&self, state: &CatalogState) -> Option<Step> {
        (self.vote_states(state).len() == 1).then_some(Step::AwaitVotes)
    }

    fn switchover_away(&self, state: &CatalogState, shard: ShardId) -> Result<Step, String> {
        let mirror = self.running_mirror(state, shard)?;
        self.check_successor(mirror)?;
        Ok(Step::Switchover { to: mirror.instance, is_optional: false })
    }

    /// Returns a mirror that is in sync and should run.
    fn running_mirror<'a>(
        &self,
        state: &'a CatalogState,
        shard: ShardId,
    ) -> Result<&'a Instance, String> {
        let config = self.catalog.config_in(state, shard).ok_or_else(|| no_shard(shard))?;
        let mirrors = config.members().filter(|instance| *instance != config.primary);
        let mut rows = mirrors.filter_map(|instance| Some(state.row_of(instance)?.1));
        rows.find(|row| row.desired_state.should_run()).ok_or_else(|| {
            format!("content {shard} has no running mirror in sync; see `outrigger state -e`")
        })
    }

    /// Returns the switchovers to those of these replicas that should be primaries, and are not.
    fn preferred_roles<'a>(&self, rows: impl Iterator<Item = &'a Instance>) -> Vec<Step> {
        rows.filter(|row| row.preferred_role == Role::Primary && !self.is_primary(row))
            .map(|row| Step::Switchover { to: row.instance, is_optional: true })
            .collect()
    }

    fn restart_of(&self, row: &Instance) -> Result<Step, String> {
        let instance = row.instance;
        let Some(pid) = self.pid_of(row) else {
            let name = self.catalog.name_of(instance);
            return Err(format!("no agent reports a process of {name}; see `outrigger state -e`"));
        };
        Ok(Step::Restart { instance, pid })
    }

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

pub(super) fn check_host(state: &CatalogState, host: &str) -> Result<(), String> {
    if !state.hosts.contains_key(host) {
        return Err(format!("there is no host {host:?}"));
    }
    Ok(())
}

pub(super) fn row_of(state: &CatalogState, instance: InstanceId) -> Result<&Instance, String> {
    let (_, row) = state.row_of(instance).ok_or(format!("there is no instance {instance}"))?;
    Ok(row)
}

fn title_of(state: &CatalogState, plan: &ReplicaPlan) -> String {
    let replaces_none = |instance: &InstanceId| {
        plan.replaced.iter().all(|replacement| replacement.new != *instance)
    };
    let added = plan.added.rows.iter().filter(|(_, row)| replaces_none(&row.instance));
    let recovered = plan.recovered.iter().map(|recovery| recovery.instance);
    let parts = [
        ("remove", dbids(state, plan.removed.iter().copied())),
        ("add", added.map(|(dbid, _)| *dbid).collect()),
        ("recover", dbids(state, recovered.filter(replaces_none))),
        ("move", dbids(state, plan.replaced.iter().map(|replacement| replacement.old))),
    ];

    let parts = parts.into_iter().filter(|(_, dbids)| !dbids.is_empty());
    parts.map(|(verb, dbids)| format!("{verb} {}", names(dbids))).collect::<Vec<_>>().join("; ")
}

fn dbids(state: &CatalogState, instances: impl Iterator<Item = InstanceId>) -> Vec<Dbid> {
    instances.filter_map(|instance| Some(state.row_of(instance)?.0)).collect()
}

fn names(dbids: Vec<Dbid>) -> String {
    let numbers: Vec<_> = dbids.iter().map(Dbid::to_string).collect();
    format!("dbid {}", numbers.join(", "))
}
