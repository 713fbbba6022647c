//! Recovery of excluded replicas, by the cheapest method that works.
//!
//! A replica that leaves the in-sync set is *excluded*, which means that its primary does not
//! stream to it. An administrator readmits it with `outrigger recover`, the coordinator does so
//! after `auto_rejoin`, and [`super::short_outages`] readmits the replicas that have not failed at
//! all.
//!
//! 1. A readmission clears the exclusion, and orders the agent to start the replica on the data
//!    that it has. The coordinator copies nothing.
//! 2. The primary connects, and the two compare the histories of their logs. The replica truncates
//!    what the primary does not have, and the primary streams from there, out of the log that it
//!    has retained. So only what was missed is copied.
//! 3. When the replica has caught up, the primary has it added to the in-sync set (S4).
//! 4. If the replica cannot continue, as when its log is corrupt or the missing log was recycled,
//!    its process exits (`RebuildSignal` in `daemon/instance.rs`, if it needs a base backup). Only
//!    then does the coordinator *escalate* to a repair or a rebuild, at the pace of
//!    [`super::recovery_schedule`].
//!
//! Steps 2 and 3 are ordinary replication, so their code is in other crates. `compare_histories` in
//! `outrigger-net` finds the divergence point. In `outrigger-replica`, `core/mirror.rs` truncates
//! the log, `core/slots.rs` retains log for an absent replica within a budget, and
//! `core/peers/membership.rs` changes the in-sync set.
//!
//! # Guarantees
//! - The primary is never rebuilt. An in-sync mirror is rebuilt only if `min_in_sync` keeps it in
//!   the set, and an administrator asks for it.
//! - Only an administrator has a missing data directory created again.
//! - Each step is recorded in the catalog, so another coordinator can continue.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use outrigger_net::{ReplicaInfo, ShardConfig};
use outrigger_wal::{InstanceId, ShardId};

use super::agents::Agents;
use super::event::Action;
use super::recovery_schedule::{MAX_FULL_REBUILDS, NextStep};
use super::replica_changes::{reissue, set_replicas, with_exclusion};
use super::served_catalog::ServedCatalog;
use super::{CATALOG, Coordinator};
use crate::admin::{ConsistencyWarningKind, RecoverMode};
use crate::agent::{ExitCause, InstanceStatus, ProcessState};
use crate::catalog::operation::{RecoveryStage, Step};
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

impl Readmission {
    /// Returns whether this replica is readmitted. One that was stopped on purpose has to be named.
    fn covers(&self, row: &Instance) -> bool {
        match self.instance {
            Some(named) => named == row.instance,
            None => row.desired_state.should_run(),
        }
    }
}

/// A readmitted replica whose process has exited before it came in sync.
struct ExitedReplica {
    dbid: Dbid,
    row: Instance,
    cause: ExitCause,
}

/// The replicas whose recovery needs attention.
#[derive(Default)]
struct RecoveryScan {
    exited: Vec<ExitedReplica>,
    /// Those that are in sync, excluded or stopped, so that their attempts can be forgotten.
    settled: BTreeSet<Dbid>,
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
        let mut replicas = config.replicas.clone();
        for replica in &mut replicas {
            if state.row_of(replica.instance).is_none_or(|(_, row)| readmission.covers(row)) {
                replica.excluded = false;
            }
        }
        if replicas != config.replicas {
            changes.push(set_replicas(shard, config, replicas));
        }

        for replica in &config.replicas {
            if let Some((dbid, row)) = state.row_of(replica.instance)
                && readmission.covers(row)
            {
                changes.extend(self.start_order(dbid, row, replica, config, readmission));
            }
        }
    }

    /// Returns the order that starts a readmitted replica, unless a suitable one is under way.
    fn start_order(
        &self,
        dbid: Dbid,
        row: &Instance,
        replica: &ReplicaInfo,
        config: &ShardConfig,
        readmission: Readmission,
    ) -> Option<Change> {
        let Readmission { mode, max_rate_bytes, .. } = readmission;
        let is_rebuilt_in_place =
            mode == RecoverMode::Full && self.can_rebuild_in_place(row, config);
        let has_every_commit = replica.is_member && !is_rebuilt_in_place;

        let is_under_way = match self.agents.status(dbid, row) {
            Some(status) => is_order_under_way(row, status, max_rate_bytes),
            // The escalation does not cover primaries and in-sync replicas. If nothing is heard of
            // such an instance, it is started again.
            None => !has_every_commit || self.is_reachable(row.shard, row.instance),
        };

        // A rebuild that an administrator asks for replaces every other order.
        let is_suitable = has_every_commit
            || mode == RecoverMode::Auto
            || row.desired_state == DesiredState::Rebuild(Rebuild::Full);
        if row.desired_state.should_run() && is_under_way && is_suitable {
            return None;
        }

        let wanted = match mode {
            // A replica with every commit is started, never rebuilt.
            _ if has_every_commit => DesiredState::Up,
            // An instance that was never completed is created again.
            RecoverMode::Auto if row.desired_state.should_run() => row.desired_state,
            // It starts on its own data, and fetches only the log that it has missed.
            RecoverMode::Auto => DesiredState::Up,
            RecoverMode::Full => DesiredState::Rebuild(Rebuild::Full),
        };
        Some(reissue(dbid, &Instance { max_rate_bytes, ..row.clone() }, wanted))
    }

    /// Returns whether a mirror can be rebuilt without leaving the in-sync set. `min_in_sync` keeps
    /// it there even if it has lost its files. It must be gone, and the primary must be there to
    /// supply every commit.
    fn can_rebuild_in_place(&self, row: &Instance, config: &ShardConfig) -> bool {
        config.may_rebuild(row.instance)
            && self.is_reachable(row.shard, config.primary)
            && !self.is_reachable(row.shard, row.instance)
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
        for shard in self.take_shards_to_readmit() {
            let Some(config) = self.catalog.config(shard) else { continue };
            self.detection.forget_flapping(&config);
            let readmission = Readmission::default();
            self.catalog.read(|state| {
                self.readmission_changes(state, shard, &config, readmission, &mut changes);
            });
        }

        if !changes.is_empty() {
            self.submit_changes(changes, out);
        }
    }

    /// Returns the shards whose replicas are readmitted without an administrator: because
    /// `auto_rejoin` has passed, or because a replica was only late after a start of the cluster.
    fn take_shards_to_readmit(&mut self) -> BTreeSet<ShardId> {
        let mut shards = match self.catalog.settings().auto_rejoin {
            AutoRejoin::After(delay) => {
                let excluded = self.catalog.read(rejoining_replicas);
                self.recovery.due_for_rejoin(excluded, delay, self.now)
            }
            AutoRejoin::Manual => {
                self.recovery.forget_exclusions();
                BTreeSet::new()
            }
        };
        shards.extend(self.recovery.take_late());
        shards
    }

    /// Returns the changes that end rebuilds.
    ///
    /// A rebuild that has finished is confirmed, so that a later start does not repeat it. The
    /// rebuild of a member is withdrawn if its source is dead or has refused it, because the member
    /// may be the only replica that can take over.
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

    /// Returns whether an unsound primary has refused to be the source of a member's rebuild. The
    /// rebuild is attempted first, because an empty replica may copy even a corrupt store, and only
    /// the source can tell whether it is allowed (S13).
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
        let scan = self.catalog.read(|state| scan_recoveries(&self.catalog, &self.agents, state));
        for dbid in scan.settled {
            self.recovery.forget(dbid);
        }
        self.forget_fulfilled_requests();

        let mut changes = Vec::new();
        for replica in &scan.exited {
            if self.may_overwrite(replica) {
                self.escalate(replica, &mut changes, out);
            }
        }
        changes
    }

    fn forget_fulfilled_requests(&mut self) {
        self.catalog.read(|state| {
            self.recovery.forget_requests(|instance| {
                let shard = state.row_of(instance).map(|(_, row)| row.shard);
                let config = shard.and_then(|shard| self.catalog.config_in(state, shard));
                config.is_none_or(|config| config.is_member(instance))
            });
        });
    }

    /// Returns whether the next attempt may replace the files of a replica without anyone's
    /// consent.
    fn may_overwrite(&self, replica: &ExitedReplica) -> bool {
        let ExitedReplica { row, cause, .. } = replica;

        // It was readmitted only on the assumption that it had not failed.
        if self.outages.is_rejoining(row.instance) {
            return false;
        }

        // It may hold the only copy of acknowledged rows.
        let has_lost_commits =
            self.consistency_warnings.has(row.instance, ConsistencyWarningKind::HasLostCommits);
        if *cause == ExitCause::HasOtherCommits
            || (row.desired_state == DesiredState::Up && has_lost_commits)
        {
            return false;
        }

        // An empty directory may be a mount point whose disk is missing. A rebuild would put the
        // data on the disk below it, so an administrator has to ask for that.
        let is_requested = self.recovery.is_requested(row.instance)
            || self.catalog.read(|state| is_being_recovered(state, row.instance));
        *cause != ExitCause::NoData || is_requested
    }

    /// Orders the next attempt for a replica if it is due, or excludes the replica after the last.
    fn escalate(
        &mut self,
        replica: &ExitedReplica,
        changes: &mut Vec<Change>,
        out: &mut Vec<Action>,
    ) {
        let &ExitedReplica { dbid, ref row, cause } = replica;
        let Some(config) = self.catalog.config(row.shard) else { return };

        // `ended_rebuilds` starts such a member with its old files.
        if self.is_refused_member(dbid, row, &config) {
            return;
        }

        let is_source_up = self.is_reachable(row.shard, config.primary);
        let tried = row.desired_state;
        match self.recovery.next_step(dbid, tried, row.run, cause, is_source_up, self.now) {
            None => {}
            // A repair of the log would keep the store.
            Some(NextStep::Retry(DesiredState::Rebuild(_))) if self.row_differs(row) => {
                changes.push(reissue(dbid, row, DesiredState::Rebuild(Rebuild::Full)));
            }
            Some(NextStep::Retry(wanted)) => changes.push(reissue(dbid, row, wanted)),
            Some(NextStep::Exclude) => {
                let text = format!(
                    "contentid {} dbid {dbid} could not be rebuilt in {MAX_FULL_REBUILDS} \
                     attempts; it stays excluded until `outrigger recover`",
                    row.shard
                );
                self.add_history(Some(dbid), text, out);
                changes.push(reissue(dbid, row, DesiredState::Down));
                changes.extend(exclude(row, &config));
            }
        }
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

fn scan_recoveries(catalog: &ServedCatalog, agents: &Agents, state: &CatalogState) -> RecoveryScan {
    let mut scan = RecoveryScan::default();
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
            scan.settled.insert(*dbid);
        } else if let Some(cause) = exit_cause(agents, *dbid, row) {
            scan.exited.push(ExitedReplica { dbid: *dbid, row: row.clone(), cause });
        }
    }

    scan
}

/// Returns whether an operation is recovering the instance, and has given it its first order.
fn is_being_recovered(state: &CatalogState, instance: InstanceId) -> bool {
    state.running_operations().any(|operation| {
        let Some(Step::Recover(recoveries)) = operation.steps.front() else { return false };
        recoveries.iter().any(|recovery| {
            recovery.instance == instance
                && matches!(recovery.stage, RecoveryStage::Started | RecoveryStage::Readmitted)
        })
    })
}

/// Returns why the process of an instance has exited, if it was started by the latest order.
fn exit_cause(agents: &Agents, dbid: Dbid, row: &Instance) -> Option<ExitCause> {
    let status = agents.status(dbid, row)?;
    match status.process {
        ProcessState::Exited { cause, .. } if status.run == row.run => Some(cause),
        _ => None,
    }
}

/// Returns the change that excludes a replica, unless it is a member.
fn exclude(row: &Instance, config: &ShardConfig) -> Option<Change> {
    if config.replica(row.instance)?.is_member {
        return None;
    }
    Some(set_replicas(row.shard, config, with_exclusion(config, row.instance, true)))
}
