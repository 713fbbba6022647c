//! Turns a task into the steps of an operation, or refuses it. Planning changes nothing.

use outrigger_wal::{InstanceId, ShardId};

use crate::admin::{RecoverMode, ReplicaPlan, Task};
use crate::catalog::operation::{OperationKind, Recovery, RecoveryStage, Step};
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::commands::no_shard;
use crate::coordinator::{CATALOG, Coordinator, expansion};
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
        } else if needs_service && !state.run_state.is_running() {
            return Err("the cluster is not up; `outrigger start` brings it up".to_owned());
        }

        let rows = state.instances.values().filter(|it| it.desired_state != DesiredState::Removed);
        let plan = |kind, title: &str, steps| Ok(Plan { kind, title: title.to_owned(), steps });
        match task {
            Task::Recover(mode) => {
                let out = rows.filter(|row| !self.is_in_sync(state, row) || !self.is_alive(row));
                let recovered = out.map(|row| (row.instance, mode)).collect();
                self.plan(state, ReplicaPlan { recovered, ..ReplicaPlan::default() }.into())
            }
            Task::ChangeReplicas(changes) => {
                plan(Replicas, &title_of(state, &changes), self.replica_steps(state, *changes)?)
            }
            Task::Expand(spec) if spec.rows.is_empty() => {
                let steps = expansion::remaining(state).map(|_| Step::AwaitRows);
                plan(Expansion, "expand the cluster", Vec::from_iter(steps))
            }
            Task::Expand(spec) => {
                expansion::check_ready(state)?;
                let changes = self.shard_additions(state, &spec)?;
                self.check_applicable(state, &changes)?;
                let steps = vec![Step::AddShards(spec), Step::AwaitRows, Step::AwaitVotes];
                plan(Expansion, "expand the cluster", steps)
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
                let primaries = self.primaries_to_move(state, &host)?.into_iter();
                let steps = primaries.map(|shard| self.switchover_away(state, shard));
                let mut steps = steps.collect::<Result<Vec<_>, _>>()?;
                steps.extend([Step::StopHost(host.clone()), Step::AwaitHostStopped(host.clone())]);
                plan(Maintenance, &format!("stop host {host}"), steps)
            }
            Task::StartHost(host) => {
                check_host(state, &host)?;
                let here = rows.filter(|row| row.host == host);
                if let Some(row) = here.clone().find(|row| self.may_have_lost_commits(state, row)) {
                    return Err(format!(
                        "{} may have commits that its primary lacks; copy its data directory if \
                         you need them, then run `outrigger recover`",
                        self.catalog.name_of(row.instance)
                    ));
                }

                let recoveries = here.clone().map(|row| self.recovery_of(row));
                let mut steps = vec![Step::Recover(recoveries.collect()), Step::AwaitVotes];
                steps.extend(self.preferred_roles(here));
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
        for instance in removed.iter().chain(replaced.iter().map(|it| &it.old)) {
            self.check_removable(row_of(state, *instance)?)?;
        }

        for (dbid, row) in removed.iter().filter_map(|instance| state.row_of(*instance)) {
            // A replacement that was given up in the plan may have caught up since.
            let is_needed = row.shard != CATALOG && self.other_copies(state, row) < 2;
            if is_needed && self.is_in_sync(state, row) && self.is_alive(row) {
                return Err(format!(
                    "dbid {dbid} is the only mirror of its content in sync by now"
                ));
            }
        }

        // A removal makes room, so an addition after it can be checked only then.
        if removed.is_empty() && !added.rows.is_empty() {
            self.check_applicable(state, &self.replica_additions(state, &added)?)?;
        }

        let mut recoveries = Vec::new();
        for (_, row) in &added.rows {
            let stage = RecoveryStage::New;
            let mode = RecoverMode::Full;
            recoveries.push(Recovery { stage, mode, ..self.recovery_of(row) });
        }

        for (instance, mode) in recovered {
            let row = row_of(state, instance)?;
            let pid = self.pid_of(row).filter(|_| hung.contains(&instance) && !self.is_alive(row));
            recoveries.push(Recovery {
                mode: if self.is_primary(row) { RecoverMode::Auto } else { mode },
                max_rate_bytes,
                stage: pid.map_or(RecoveryStage::Planned, |pid| RecoveryStage::Hung { pid }),
                // A standby is never rebuilt in place, so nothing would end the wait for one whose
                // data is unfit.
                is_awaited: row.shard != CATALOG,
                ..self.recovery_of(row)
            });
        }

        for recovery in &mut recoveries {
            let replacement = replaced.iter().find(|it| it.new == recovery.instance);
            recovery.replaces = replacement.map(|it| it.old);
        }

        let mut steps = Vec::from_iter((!removed.is_empty()).then_some(Step::Remove(removed)));
        steps.extend((!added.rows.is_empty()).then_some(Step::AddReplicas(added)));
        if !recoveries.is_empty() {
            steps.extend([Step::Recover(recoveries), Step::AwaitVotes]);
        }
        Ok(steps)
    }

    /// Refuses changes that the catalog would refuse, because a step repeats its changes for ever.
    fn check_applicable(&self, state: &CatalogState, changes: &[Change]) -> Result<(), String> {
        let mut copy = state.clone();
        let result = changes.iter().try_for_each(|it| copy.apply(0, it, self.catalog.rules()));
        result.map_err(|error| error.to_string())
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
            let away = (row.shard != CATALOG).then(|| self.switchover_away(state, row.shard));
            let away = away.transpose()?.filter(|_| self.is_primary(row));
            let back = Step::Switchover { to: row.instance, is_optional: false };
            let back = away.is_some().then_some(back);
            steps.extend(away);
            steps.extend([self.restart_of(row)?, Step::Recover(vec![self.recovery_of(row)])]);
            steps.extend(back);
            if row.shard == CATALOG && self.is_primary(row) {
                steps.push(Step::AwaitStarted);
            }
        }

        Ok(steps)
    }

    /// Returns whether this is the catalog, with too few voters for an unforced activation (S8).
    fn lacks_voters(&self, shard: ShardId) -> bool {
        shard == CATALOG && matches!(self.catalog.voters().len(), 1 | 2)
    }

    fn switchover_away(&self, state: &CatalogState, shard: ShardId) -> Result<Step, String> {
        if self.lacks_voters(shard) {
            return Err("the coordinator needs three voting agents to switch over; see \
                        `outrigger votes`, or stop the whole cluster"
                .to_owned());
        }

        let config = self.catalog.config_in(state, shard).ok_or_else(|| no_shard(shard))?;
        let runs = |at| state.row_of(at).is_some_and(|(_, row)| row.desired_state.should_run());
        let mirror = config.in_sync_set().find(|at| *at != config.primary && runs(*at));
        mirror.map(|to| Step::Switchover { to, is_optional: false }).ok_or_else(|| {
            format!("content {shard} has no running mirror in sync; see `outrigger state -e`")
        })
    }

    /// Returns the switchovers to those of these replicas that should be primaries, and are not.
    fn preferred_roles<'a>(&self, rows: impl Iterator<Item = &'a Instance>) -> Vec<Step> {
        rows.filter(|row| row.preferred_role == Role::Primary && !self.is_primary(row))
            .filter(|row| !self.lacks_voters(row.shard))
            .map(|row| Step::Switchover { to: row.instance, is_optional: true })
            .collect()
    }

    fn restart_of(&self, row: &Instance) -> Result<Step, String> {
        let instance = row.instance;
        self.pid_of(row).map(|pid| Step::Restart { instance, pid }).ok_or_else(|| {
            let name = self.catalog.name_of(instance);
            format!("no agent reports a process of {name}; see `outrigger state -e`")
        })
    }

    fn recovery_of(&self, row: &Instance) -> Recovery {
        Recovery {
            instance: row.instance,
            mode: RecoverMode::Auto,
            max_rate_bytes: 0,
            stage: RecoveryStage::Planned,
            is_awaited: true,
            replaces: None,
            loss_epoch: self.loss_epoch(row),
        }
    }
}

pub(super) fn check_host(state: &CatalogState, host: &str) -> Result<(), String> {
    state.hosts.get(host).map(|_| ()).ok_or_else(|| format!("there is no host {host:?}"))
}

pub(super) fn row_of(state: &CatalogState, instance: InstanceId) -> Result<&Instance, String> {
    let (_, row) = state.row_of(instance).ok_or(format!("there is no instance {instance}"))?;
    Ok(row)
}

fn title_of(state: &CatalogState, plan: &ReplicaPlan) -> String {
    let is_other = |instance: &InstanceId| plan.replaced.iter().all(|it| it.new != *instance);
    let added = plan.added.rows.iter().filter(|(_, row)| is_other(&row.instance));
    let parts = [
        ("remove", dbids(state, plan.removed.iter().copied())),
        ("add", added.map(|(dbid, _)| *dbid).collect()),
        ("recover", dbids(state, plan.recovered.iter().map(|(id, _)| *id).filter(is_other))),
        ("move", dbids(state, plan.replaced.iter().map(|it| it.old))),
    ];
    let parts = parts.into_iter().filter(|(_, dbids)| !dbids.is_empty());
    parts.map(|(verb, dbids)| format!("{verb} {}", names(dbids))).collect::<Vec<_>>().join("; ")
}

fn dbids(state: &CatalogState, instances: impl Iterator<Item = InstanceId>) -> Vec<Dbid> {
    instances.filter_map(|instance| Some(state.row_of(instance)?.0)).collect()
}

fn names(dbids: Vec<Dbid>) -> String {
    format!("dbid {}", dbids.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(", "))
}
