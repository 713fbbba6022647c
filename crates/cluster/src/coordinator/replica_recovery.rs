//! Recovery of excluded replicas, by the cheapest method that works.
//!
//! The register excludes a failed replica until an administrator readmits it, or automatically
//! after `auto_rejoin`. [`super::recovery_schedule`] has the escalation that follows.
//! [`super::short_outages`] readmits the replicas that have not failed.
//!
//! # Guarantees
//! - Neither the primary nor an in-sync replica is ever rebuilt.
//! - Only an administrator has a missing data directory created again.
//! - Each step is recorded in the catalog, so another coordinator can continue.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use outrigger_net::ShardConfig;
use outrigger_wal::{InstanceId, ShardId};

use super::agents::Agents;
use super::event::Action;
use super::recovery_schedule::{MAX_FULL_REBUILDS, NextStep};
use super::replica_changes::{reissue, set_replicas};
use super::served_catalog::ServedCatalog;
use super::{CATALOG, Coordinator};
use crate::admin::{ConsistencyWarningKind, RecoverMode};
use crate::agent::{ExitCause, InstanceStatus, ProcessState};
use crate::catalog::operation::{Recovery, RecoveryStage, Step};
use crate::catalog::tables::{Dbid, DesiredState, Instance, Rebuild};
use crate::catalog::{CatalogState, Change};
use crate::config::settings::AutoRejoin;

/// Which replicas of a shard are readmitted, and how they are rebuilt if they need it.
#[derive(Clone, Copy, Default)]
pub(super) struct Readmission {
    /// The one that an administrator has named; `None` for all that should run.
    pub(super) instance: Option<InstanceId>,
    pub(super) mode: RecoverMode,
    pub(super) max_rate_bytes: Option<NonZeroU64>,
}

impl Coordinator {
    /// Appends the changes that readmit and start the replicas of a shard.
    pub(super) fn readmission_changes(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
        readmission: Readmission,
        changes: &mut Vec<Change>,
    ) {
        let Readmission { instance, mode, max_rate_bytes } = readmission;
        let mut replicas = config.replicas.clone();

        // Only an administrator readmits an instance that was stopped on purpose.
        let is_excluded = |row: &Instance| match instance {
            Some(named) => named != row.instance,
            None => !row.desired_state.should_run(),
        };

        for replica in &mut replicas {
            if state.row_of(replica.instance).is_some_and(|(_, row)| is_excluded(row)) {
                continue;
            }
            replica.excluded = false;
        }

        if replicas != config.replicas {
            changes.push(set_replicas(shard, config, replicas));
        }

        for replica in &config.replicas {
            let Some((dbid, row)) = state.row_of(replica.instance) else { continue };
            if is_excluded(row) {
                continue;
            }

            // A mirror that `min_in_sync` keeps in the set may have lost its files. It is rebuilt on
            // request, provided that the primary is there to supply every commit.
            let is_given_up = mode != RecoverMode::Auto
                && config.may_rebuild(replica.instance)
                && self.is_reachable(shard, config.primary)
                && !self.is_reachable(shard, replica.instance);
            let has_every_commit = replica.is_member && !is_given_up;
            let is_under_way = match self.agents.status(dbid, row) {
                Some(status) => is_order_under_way(row, status, max_rate_bytes),
                // The escalation does not cover primaries and in-sync replicas. If nothing is heard
                // of such an instance, it is started again.
                None => !has_every_commit || self.is_reachable(shard, replica.instance),
            };
            let runs = row.desired_state.should_run() && is_under_way;

            // A rebuild that an administrator asks for replaces every other order.
            let accepts_any_order = has_every_commit || mode == RecoverMode::Auto;
            if runs && (accepts_any_order || row.desired_state == requested_by(mode)) {
                continue;
            }

            let wanted = match mode {
                // A replica with every commit is started, never rebuilt.
                _ if has_every_commit => DesiredState::Up,
                // An instance that was never completed is created again.
                RecoverMode::Auto if row.desired_state.should_run() => row.desired_state,
                RecoverMode::Auto => DesiredState::Up,
                RecoverMode::Full => DesiredState::Rebuild(Rebuild::Full),
            };
            let row = Instance { max_rate_bytes, ..row.clone() };
            changes.push(reissue(dbid, &row, wanted));
        }
    }

    /// Continues the recovery of readmitted replicas, and readmits those whose waiting time is
    /// over.
    pub(super) fn settle_recovery(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() || !self.catalog.is_running() || self.is_outdated {
            return;
        }

        // ORDER: the verdicts on outages come first, because the escalation reads them.
        let mut changes = self.catalog.shared().read(|state| self.short_outage_changes(state));
        changes.extend(self.escalations(out));
        changes.extend(self.catalog.read(|state| self.ended_rebuilds(state)));
        let by_policy = match self.catalog.settings().auto_rejoin {
            AutoRejoin::After(delay) => {
                let excluded = self.catalog.read(rejoining_replicas);
                self.recovery.due_for_rejoin(excluded, delay, self.now)
            }
            AutoRejoin::Manual => {
                self.recovery.forget_exclusions();
                BTreeSet::new()
            }
        };
        let late = self.recovery.take_late();

        for &shard in by_policy.union(&late) {
            let Some(config) = self.catalog.config(shard) else { continue };
            self.detection.forget_flapping(&config);
            let readmission = Readmission::default();
            self.catalog.read(|state| {
                self.readmission_changes(state, shard, &config, readmission, &mut changes);
            });
        }

        if !changes.is_empty() {
            self.submit_changes(changes, None, String::new(), out);
        }
    }

    /// Returns the changes that end rebuilds. One that has finished must not be repeated at a later
    /// start. A member's cannot finish if its source is dead or has refused it, and the member may
    /// be the only replica that can take over.
    fn ended_rebuilds(&self, state: &CatalogState) -> Vec<Change> {
        let mut changes = Vec::new();
        for (&dbid, row) in &state.instances {
            if !row.may_be_rebuilding {
                continue;
            }
            let Some(config) = self.catalog.config_in(state, row.shard) else { continue };

            let has_process = self.agents.status(dbid, row).is_some_and(|status| {
                status.run == row.run && matches!(status.process, ProcessState::Running { .. })
            });
            let cannot_finish =
                self.has_lost_source(row, config) || self.is_refused_member(dbid, row, config);

            // ORDER: an operation reports the failure first. It would otherwise see the member
            // return with its old files, and take that for the end of the rebuild.
            let is_given_up = cannot_finish && !is_being_recovered(state, row.instance);

            if has_process && self.is_reachable(row.shard, row.instance) {
                changes.push(Change::ConfirmOrder { dbid, run: row.run });
            } else if is_given_up {
                changes.push(reissue(dbid, row, DesiredState::Up));
            }
        }
        changes
    }

    /// Returns whether a member is to be rebuilt from a primary that is dead.
    pub(super) fn has_lost_source(&self, row: &Instance, config: &ShardConfig) -> bool {
        matches!(row.desired_state, DesiredState::Rebuild(_))
            && config.is_member(row.instance)
            && self.detection.is_dead(config.primary)
    }

    /// Returns whether the rebuild of a member from an unsound primary has failed. It is left to
    /// try, because an empty replica may copy a corrupt store, and only the source can tell (S13).
    pub(super) fn is_refused_member(
        &self,
        dbid: Dbid,
        row: &Instance,
        config: &ShardConfig,
    ) -> bool {
        matches!(row.desired_state, DesiredState::Rebuild(_))
            && config.is_member(row.instance)
            && self.detection.is_unsound(config.primary)
            && exit_cause(&self.agents, dbid, row).is_some()
    }

    /// Returns the next attempts for readmitted replicas whose process has exited.
    fn escalations(&mut self, out: &mut Vec<Action>) -> Vec<Change> {
        let (exited, settled) =
            self.catalog.read(|state| exited_replicas(&self.catalog, &self.agents, state));
        for dbid in settled {
            self.recovery.forget(dbid);
        }

        self.catalog.read(|state| {
            self.recovery.forget_requests(|instance| {
                let shard = state.row_of(instance).map(|(_, row)| row.shard);
                let config = shard.and_then(|shard| self.catalog.config_in(state, shard));
                config.is_none_or(|config| config.is_member(instance))
            });
        });

        let mut changes = Vec::new();
        for (dbid, row, cause) in exited {
            if self.outages.is_rejoining(row.instance) {
                continue;
            }

            // The only replica of acknowledged rows is not overwritten unasked.
            let has_lost_commits =
                self.consistency_warnings.has(row.instance, ConsistencyWarningKind::HasLostCommits);
            if cause == ExitCause::HasOtherCommits
                || (row.desired_state == DesiredState::Up && has_lost_commits)
            {
                continue;
            }

            // A rebuild would put the data on whichever disk lies below the mount point.
            let is_requested = self.recovery.is_requested(row.instance)
                || self.catalog.read(|state| is_being_recovered(state, row.instance));
            if cause == ExitCause::NoData && !is_requested {
                continue;
            }
            let Some(config) = self.catalog.config(row.shard) else { continue };

            // `ended_rebuilds` starts such a member with its old files.
            if self.is_refused_member(dbid, &row, &config) {
                continue;
            }

            let is_source_up = self.is_reachable(row.shard, config.primary);
            let wanted = row.desired_state;
            let run = row.run;
            match self.recovery.next_step(dbid, wanted, run, cause, is_source_up, self.now) {
                None => {}
                Some(NextStep::Retry(wanted)) => changes.push(reissue(dbid, &row, wanted)),
                Some(NextStep::Exclude) => {
                    let text = format!(
                        "contentid {} dbid {dbid} could not be rebuilt {MAX_FULL_REBUILDS} times; \
                         it stays excluded until `outrigger recover`",
                        row.shard
                    );
                    self.add_history(Some(dbid), text, out);
                    changes.push(reissue(dbid, &row, DesiredState::Down));
                    changes.extend(exclude(&row, &config));
                }
            }
        }

        changes
    }
}

/// Returns whether the last order for an instance has not failed, and needs no other rate.
fn is_order_under_way(
    row: &Instance,
    status: &InstanceStatus,
    max_rate_bytes: Option<NonZeroU64>,
) -> bool {
    match status.process {
        ProcessState::Exited { .. } | ProcessState::Stopped | ProcessState::Removed => {
            status.run < row.run
        }
        // A rebuild learns its rate only when it starts.
        ProcessState::Rebuilding { .. } => {
            max_rate_bytes.is_none() || max_rate_bytes == row.max_rate_bytes
        }
        _ => true,
    }
}

/// Returns the excluded replicas that should run, and so may rejoin by themselves.
fn rejoining_replicas(state: &CatalogState) -> Vec<(InstanceId, ShardId)> {
    let mut excluded = Vec::new();
    for (shard, entry) in &state.shards {
        let Some(config) = entry.register.config() else { continue };
        for replica in config.replicas.iter().filter(|replica| replica.excluded) {
            if let Some((_, row)) = state.row_of(replica.instance)
                && row.desired_state.should_run()
            {
                excluded.push((replica.instance, *shard));
            }
        }
    }
    excluded
}

/// Returns the replicas that should come in sync and whose process has exited, with the cause.
/// Also returns the replicas whose attempts can be forgotten, because they are in sync or
/// excluded.
fn exited_replicas(
    catalog: &ServedCatalog,
    agents: &Agents,
    state: &CatalogState,
) -> (Vec<(Dbid, Instance, ExitCause)>, BTreeSet<Dbid>) {
    let mut exited = Vec::new();
    let mut settled = BTreeSet::new();
    for (dbid, row) in state.instances.iter().filter(|(_, row)| row.shard != CATALOG) {
        let Some(config) = catalog.config_in(state, row.shard) else { continue };
        let Some(replica) = config.replica(row.instance) else { continue };

        // A member that `min_in_sync` keeps in the set is never excluded, so only a running
        // recovery shows that an administrator has readmitted it.
        let is_readmitted = if replica.is_member {
            config.may_rebuild(row.instance) && is_being_recovered(state, row.instance)
        } else {
            !replica.excluded
        };
        if !is_readmitted || !row.desired_state.should_run() {
            settled.insert(*dbid);
        } else if let Some(cause) = exit_cause(agents, *dbid, row) {
            exited.push((*dbid, row.clone(), cause));
        }
    }

    (exited, settled)
}

/// Returns whether a recovery has given the instance its first order.
fn is_being_recovered(state: &CatalogState, instance: InstanceId) -> bool {
    let has_begun = |recovery: &Recovery| {
        recovery.instance == instance
            && matches!(recovery.stage, RecoveryStage::Started | RecoveryStage::Readmitted)
    };

    let running = state.operations.iter().filter(|operation| operation.outcome.is_none());
    let mut steps = running.filter_map(|operation| operation.steps.front());
    steps.any(|step| matches!(step, Step::Recover(recoveries) if recoveries.iter().any(has_begun)))
}

/// Returns why the process of an instance has exited, if it ran under the current number.
fn exit_cause(agents: &Agents, dbid: Dbid, row: &Instance) -> Option<ExitCause> {
    let status = agents.status(dbid, row)?;
    match status.process {
        ProcessState::Exited { cause, .. } if status.run == row.run => Some(cause),
        _ => None,
    }
}

/// Returns the change that excludes a replica, unless it is a member.
fn exclude(row: &Instance, config: &ShardConfig) -> Option<Change> {
    let mut replicas = config.replicas.clone();
    let replica = replicas.iter_mut().find(|replica| replica.instance == row.instance)?;
    if replica.is_member {
        return None;
    }

    replica.excluded = true;
    Some(set_replicas(row.shard, config, replicas))
}

const fn requested_by(mode: RecoverMode) -> DesiredState {
    match mode {
        RecoverMode::Auto => DesiredState::Up,
        RecoverMode::Full => DesiredState::Rebuild(Rebuild::Full),
    }
}
