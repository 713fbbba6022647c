//! Recovery of excluded replicas, by the cheapest method that works.
//!
//! The register excludes a failed replica until an administrator readmits it, or automatically
//! after `auto_rejoin`. [`super::recovery_schedule`] has the escalation that follows.
//!
//! # Guarantees
//! - Neither the primary nor an in-sync replica is ever rebuilt.
//! - Each step is recorded in the catalog, so another coordinator can continue.

use std::collections::BTreeSet;

use outrigger_net::shard_config::{ReplicaKind, ShardConfig};
use outrigger_replica::config::register::Initiator;
use outrigger_wal::{InstanceId, ShardId};

use super::agents::Agents;
use super::commands::no_shard;
use super::connections::Requester;
use super::event::Action;
use super::lifecycle::reissue;
use super::recovery_schedule::{MAX_FULL_REBUILDS, NextStep};
use super::replica_changes::set_replicas;
use super::served_catalog::ServedCatalog;
use super::standby::standby_recovery;
use super::{CATALOG, Coordinator};
use crate::admin::{CaveatKind, RecoverMode};
use crate::agent::{ExitCause, ProcessState};
use crate::catalog::tables::{Dbid, DesiredState, Instance, Rebuild};
use crate::catalog::{CatalogState, Change};

/// Who asks for replicas to be readmitted, and how they are rebuilt if they need it.
#[derive(Clone, Copy)]
struct Readmission {
    by: Initiator,
    mode: RecoverMode,
    max_rate_bytes: u64,
}

impl Coordinator {
    /// Readmits the replicas of these shards, or of all if there are none.
    pub(super) fn recover_replicas(
        &mut self,
        requester: Requester,
        shards: &[ShardId],
        mode: RecoverMode,
        max_rate_bytes: u64,
        out: &mut Vec<Action>,
    ) {
        if !self.catalog.is_running() {
            let text = "the cluster is not up; `outrigger start` brings it up".to_owned();
            return self.deny(requester, text, out);
        }
        let unknown = self
            .catalog
            .read(|state| shards.iter().find(|shard| !state.shards.contains_key(*shard)).copied());
        if let Some(shard) = unknown {
            return self.deny(requester, no_shard(shard), out);
        }
        let named = |shard: &ShardId| shards.is_empty() || shards.contains(shard);
        let all: Vec<_> = self.catalog.read(|state| state.shards.keys().copied().collect());
        let unverified = all.into_iter().filter(|shard| named(shard) && !self.is_verified(*shard));
        self.recovery.await_verification(unverified.collect());
        let readmission = Readmission { by: Initiator::Operator, mode, max_rate_bytes };
        let changes = self.catalog.read(|state| {
            let mut changes = Vec::new();
            for (shard, row) in state.shards.iter().filter(|(shard, _)| named(shard)) {
                if let Some(config) = row.register.config() {
                    self.readmission_changes(state, *shard, config, readmission, &mut changes);
                }
            }
            changes.extend(standby_recovery(&self.catalog, &self.agents, state));
            changes
        });
        let text = if changes.is_empty() {
            "every replica is in sync or being recovered".to_owned()
        } else {
            let count = self.catalog.read(|state| count_instances(state, &changes));
            format!("{count} instances are being recovered")
        };
        // An administrator has intervened, so earlier attempts no longer count.
        for change in &changes {
            match change {
                Change::PutInstance { dbid, row } => {
                    self.recovery.forget(*dbid);
                    let config = self.catalog.config(row.shard);
                    if config.is_some_and(|config| config.is_in_sync(row.instance)) {
                        self.recovery.record_readmission(row, self.now);
                    }
                }
                Change::SwapConfig { new, .. } => self.detection.forget_flapping(new),
                _ => {}
            }
        }
        self.submit_changes(changes, Some(requester), text, out);
    }

    /// Appends the changes that readmit and start the replicas of a shard.
    fn readmission_changes(
        &self,
        state: &CatalogState,
        shard: ShardId,
        config: &ShardConfig,
        readmission: Readmission,
        changes: &mut Vec<Change>,
    ) {
        let Readmission { by, mode, max_rate_bytes } = readmission;
        let mut replicas = config.replicas.clone();
        // Only an administrator readmits an instance that was stopped on purpose.
        let stays = |row: &Instance| match row.desired_state {
            DesiredState::Removed => true,
            DesiredState::Down => by == Initiator::Coordinator,
            _ => false,
        };
        let out = |instance| state.row_of(instance).is_some_and(|(_, row)| stays(row));
        for replica in replicas.iter_mut().filter(|replica| !out(replica.instance)) {
            replica.excluded = false;
            // The floor keeps a lost mirror in sync, where it cannot be rebuilt. Its primary lets
            // it go only if it has every commit itself.
            if mode != RecoverMode::Auto
                && replica.in_sync
                && config.required_copies() > 1
                && self.is_reachable(shard, config.primary)
                && !self.is_reachable(shard, replica.instance)
            {
                replica.kind = ReplicaKind::Incomplete;
            }
        }
        // S8: the configuration of an unverified shard cannot change. Its replicas are started all
        // the same, because their reports verify it.
        if replicas != config.replicas && self.is_verified(shard) {
            changes.push(set_replicas(shard, config, replicas));
        }
        for replica in &config.replicas {
            let Some((dbid, row)) = state.row_of(replica.instance) else { continue };
            let seen = self.agents.status(dbid, row);
            // An instance that has not failed under its current number is being recovered already.
            let runs = row.desired_state.should_run()
                && seen.is_none_or(|seen| {
                    let down = matches!(
                        seen.process,
                        ProcessState::Exited { .. } | ProcessState::Stopped | ProcessState::Removed
                    );
                    !down || seen.run < row.run
                });
            let safe = replica.in_sync || config.primary == replica.instance;
            // The escalation does not cover primaries and in-sync replicas. If the agent does not
            // report such an instance, it is started again.
            let runs =
                runs && (seen.is_some() || !safe || self.is_reachable(shard, replica.instance));
            let wanted = match mode {
                _ if stays(row) => continue,
                _ if safe && runs => continue,
                // A replica with every commit is started, never rebuilt.
                _ if safe => DesiredState::Up,
                RecoverMode::Auto if runs => continue,
                // An instance that was never completed is created again.
                RecoverMode::Auto if row.desired_state.should_run() => row.desired_state,
                RecoverMode::Auto => DesiredState::Up,
                _ if runs && row.desired_state == requested_by(mode) => continue,
                RecoverMode::Differential => DesiredState::Rebuild(Rebuild::Differential),
                RecoverMode::Full => DesiredState::Rebuild(Rebuild::Full),
            };
            let row = Instance { max_rate_bytes, ..row.clone() };
            changes.push(reissue(dbid, &row, wanted));
        }
    }

    /// Continues the recovery of readmitted replicas, and readmits those whose waiting time is
    /// over.
    pub(super) fn settle_recovery(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() || !self.catalog.is_running() {
            return;
        }
        let mut changes = self.escalations(out);
        let limit = self.catalog.settings().auto_rejoin.millis().unwrap_or(u64::MAX);
        let excluded = self.catalog.read(|state| rejoining_replicas(state, limit));
        let by_policy =
            self.recovery.due_for_rejoin(excluded, limit.saturating_mul(1000), self.now);
        let (verification, catalog, reports) = (&self.verification, &self.catalog, &self.reports);
        let asked_for =
            self.recovery.take_verified(|shard| verification.is_verified(shard, catalog, reports));
        let agents = &self.agents;
        self.recovery.forget_outdated_readmissions(|instance| {
            catalog.read(|state| {
                let (dbid, row) = state.row_of(instance)?;
                let has_exited = exit_cause(agents, dbid, row).is_some();
                (has_exited || !row.desired_state.should_run()).then_some(row.run)
            })
        });
        let again = self.recovery.excluded_again(
            |shard, instance| {
                catalog.config(shard).is_some_and(|config| config.is_excluded(instance))
            },
            self.now,
        );
        let asked_for: BTreeSet<_> = asked_for.union(&again).copied().collect();
        let by_policy = by_policy.into_iter().map(|shard| (shard, Initiator::Coordinator));
        let asked_for = asked_for.into_iter().map(|shard| (shard, Initiator::Operator));
        for (shard, by) in by_policy.chain(asked_for) {
            let Some(config) = self.catalog.config(shard) else { continue };
            self.detection.forget_flapping(&config);
            let readmission = Readmission { by, mode: RecoverMode::Auto, max_rate_bytes: 0 };
            self.catalog.read(|state| {
                self.readmission_changes(state, shard, &config, readmission, &mut changes);
            });
        }
        if !changes.is_empty() {
            self.submit_changes(changes, None, String::new(), out);
        }
    }

    /// Returns the next attempts for readmitted replicas whose process has exited.
    fn escalations(&mut self, out: &mut Vec<Action>) -> Vec<Change> {
        let (exited, well) =
            self.catalog.read(|state| exited_replicas(&self.catalog, &self.agents, state));
        well.into_iter().for_each(|dbid| self.recovery.forget(dbid));
        let mut changes = Vec::new();
        for (dbid, row, cause) in exited {
            // The only replica of acknowledged rows is not overwritten unasked.
            if row.desired_state == DesiredState::Up
                && self.caveats.has(row.instance, CaveatKind::HasLostCommits)
            {
                continue;
            }
            let Some(config) = self.catalog.config(row.shard) else { continue };
            let is_source_up = self.is_reachable(row.shard, config.primary);
            let (wanted, run) = (row.desired_state, row.run);
            match self.recovery.next_step(dbid, wanted, run, cause, is_source_up, self.now) {
                None => {}
                Some(NextStep::Retry(wanted)) => changes.push(reissue(dbid, &row, wanted)),
                Some(NextStep::Exclude) => {
                    let text = format!(
                        "contentid {} dbid {dbid} could not be rebuilt {MAX_FULL_REBUILDS} times; \
                         it stays excluded until `outrigger recover`",
                        row.shard
                    );
                    self.add_history(dbid, text, out);
                    changes.push(reissue(dbid, &row, DesiredState::Down));
                    changes.extend(exclude(&row, &config));
                }
            }
        }
        changes
    }
}

/// Returns the excluded replicas that rejoin after `limit_millis`.
fn rejoining_replicas(state: &CatalogState, limit_millis: u64) -> Vec<(InstanceId, ShardId)> {
    if limit_millis == u64::MAX {
        return Vec::new();
    }
    let mut excluded = Vec::new();
    for (shard, row) in &state.shards {
        let replicas = row.register.config().into_iter().flat_map(|config| &config.replicas);
        let replicas = replicas.filter(|replica| {
            let row = state.row_of(replica.instance);
            replica.excluded && row.is_some_and(|(_, row)| row.desired_state.should_run())
        });
        excluded.extend(replicas.map(|replica| (replica.instance, *shard)));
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
    let (mut found, mut well) = (Vec::new(), BTreeSet::new());
    for (dbid, row) in state.instances.iter().filter(|(_, row)| row.shard != CATALOG) {
        let Some(config) = catalog.config_in(state, row.shard) else { continue };
        let Some(replica) = config.replica(row.instance) else { continue };
        if replica.in_sync
            || config.primary == row.instance
            || replica.excluded
            || !row.desired_state.should_run()
        {
            well.insert(*dbid);
            continue;
        }
        found.extend(exit_cause(agents, *dbid, row).map(|cause| (*dbid, row.clone(), cause)));
    }
    (found, well)
}

/// Returns why the process of an instance has exited, if it ran under the current number.
fn exit_cause(agents: &Agents, dbid: Dbid, row: &Instance) -> Option<ExitCause> {
    match agents.status(dbid, row).filter(|seen| seen.run == row.run)?.process {
        ProcessState::Exited { cause, .. } => Some(cause),
        _ => None,
    }
}

/// Returns the change that excludes a replica.
fn exclude(row: &Instance, config: &ShardConfig) -> Option<Change> {
    let mut replicas = config.replicas.clone();
    replicas.iter_mut().find(|replica| replica.instance == row.instance)?.excluded = true;
    Some(set_replicas(row.shard, config, replicas))
}

const fn requested_by(mode: RecoverMode) -> DesiredState {
    match mode {
        RecoverMode::Auto => DesiredState::Up,
        RecoverMode::Differential => DesiredState::Rebuild(Rebuild::Differential),
        RecoverMode::Full => DesiredState::Rebuild(Rebuild::Full),
    }
}

/// Counts the instances that these changes affect.
fn count_instances(state: &CatalogState, changes: &[Change]) -> usize {
    let mut named = BTreeSet::new();
    for change in changes {
        match change {
            Change::PutInstance { row, .. } => {
                named.insert(row.instance);
            }
            Change::SwapConfig { shard, new, .. } => {
                let row = state.shards.get(shard);
                let old = row.and_then(|row| row.register.config());
                let freed = new.replicas.iter().filter(|replica| {
                    !replica.excluded && old.is_some_and(|old| old.is_excluded(replica.instance))
                });
                named.extend(freed.map(|replica| replica.instance));
            }
            _ => {}
        }
    }
    named.len()
}
