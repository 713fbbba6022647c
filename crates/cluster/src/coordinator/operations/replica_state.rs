//! What the steps of operations ask about a replica.
//!
//! No single source has the answers. The catalog says whether a replica is a member, its agent
//! whether it has a process, and its heartbeats whether that process works.

use outrigger_wal::{InstanceId, Lsn, Micros, ShardId};

use super::StepContext;
use crate::admin::{ConsistencyWarning, ConsistencyWarningKind, Wait, WaitProgress};
use crate::agent::{ExitCause, ProcessState};
use crate::catalog::CatalogState;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::coordinator::{CATALOG, Coordinator};
use crate::failover::readiness::Readiness;

impl Coordinator {
    pub(super) fn is_member(&self, state: &CatalogState, row: &Instance) -> bool {
        self.catalog
            .config_in(state, row.shard)
            .is_some_and(|config| config.is_member(row.instance))
    }

    pub(super) fn is_primary(&self, row: &Instance) -> bool {
        self.catalog.is_primary(row.shard, row.instance)
    }

    /// Returns whether a replica should run, and its process answers.
    pub(super) fn is_alive(&self, row: &Instance) -> bool {
        if row.instance == self.catalog.identity().instance {
            return true;
        }

        // Without a connection to its agent, nothing is known about its process.
        let may_have_process = self.pid_of(row).is_some() || !self.agents.is_connected(&row.host);
        // Nobody asks the standby for heartbeats, so its connection has to suffice.
        let answers = self.is_reachable(row.shard, row.instance)
            && (row.shard == CATALOG || self.detection.is_up(row.instance));
        row.desired_state.should_run() && may_have_process && answers
    }

    pub(super) fn pid_of(&self, row: &Instance) -> Option<u32> {
        match self.agents.status(self.catalog.dbid_of(row.instance)?, row)?.process {
            ProcessState::Running { pid } => Some(pid),
            _ => None,
        }
    }

    /// Returns whether the present process of a replica takes part in commits. The configuration
    /// alone may still speak of a process that has just exited.
    pub(super) fn has_joined(&self, row: &Instance, context: &StepContext<'_>) -> bool {
        let is_rebuilding =
            row.may_be_rebuilding || matches!(row.desired_state, DesiredState::Rebuild(_));
        let has_every_commit = self.is_member(context.state, row)
            && !is_rebuilding
            && !self.detection.is_lost(row.instance);
        if !has_every_commit || !self.is_alive(row) {
            return false;
        }

        row.shard == CATALOG
            || (self.has_replicated_since(row, context.since) && !self.is_yet_to_serve(row))
    }

    /// Returns whether a heartbeat from after `since` shows a replica as primary, or as a mirror
    /// with a stream.
    fn has_replicated_since(&self, row: &Instance, since: Micros) -> bool {
        let Some(observation) = self.detection.observation(row.instance) else { return false };
        let stream_age = observation.last_heartbeat.and_then(|last| last.stream_age_micros);
        observation.last_heard >= Some(since) && (stream_age.is_some() || self.is_primary(row))
    }

    /// Returns whether a primary does not serve, although it has the mirrors that it needs.
    fn is_yet_to_serve(&self, row: &Instance) -> bool {
        self.catalog.config(row.shard).is_some_and(|config| {
            config.primary == row.instance
                && !self.readiness(row).is_serving
                && !self.detection.lacks_min_in_sync(&config)
        })
    }

    pub(super) fn readiness(&self, row: &Instance) -> Readiness {
        let config = self.catalog.config(row.shard);
        config.and_then(|config| self.reported_readiness(row, &config)).unwrap_or_default()
    }

    pub(super) fn is_held_by_old_store(&self, row: &Instance) -> bool {
        self.readiness(row).is_held_by_old_store()
    }

    /// Returns why a replica cannot be trusted, even if it counts as in sync.
    pub(super) fn blocking_warning(
        &self,
        state: &CatalogState,
        dbid: Dbid,
    ) -> Option<ConsistencyWarning> {
        let mut consistency_warnings = self.consistency_warnings.list(state).into_iter();
        consistency_warnings.find(|warning| {
            warning.dbid == Some(dbid) && warning.kind != ConsistencyWarningKind::NotCompared
        })
    }

    /// Returns whether a replica may hold commits that its primary lacks, which a recovery would
    /// destroy. Either its log is older than an accepted loss (S10), or a warning says so.
    pub(in crate::coordinator) fn may_have_lost_commits(
        &self,
        state: &CatalogState,
        row: &Instance,
    ) -> bool {
        let floor =
            state.shards.get(&row.shard).map(|entry| entry.register.durable_floor(row.instance));
        let predates_loss = floor.map(|floor| floor.epoch) < self.loss_epoch(row);
        let warning =
            self.catalog.dbid_of(row.instance).and_then(|dbid| self.blocking_warning(state, dbid));
        let config = self.catalog.config_in(state, row.shard);
        config.is_none_or(|config| config.may_rebuild(row.instance))
            && (predates_loss || warning.is_some())
    }

    /// Returns the epoch in which data loss was last accepted for a replica's shard.
    pub(super) fn loss_epoch(&self, row: &Instance) -> Option<u64> {
        if row.shard == CATALOG {
            return None;
        }
        Some(self.catalog.config(row.shard)?.accepted_loss?.epoch)
    }

    /// Describes how far a replica is on its way into the in-sync set.
    pub(super) fn replica_wait(&self, state: &CatalogState, dbid: Dbid, row: &Instance) -> Wait {
        let mut wait = Wait { position: self.position(row), ..Wait::default() };
        let status = self.agents.status(dbid, row);
        let process = status.map(|status| &status.process);

        let text = if let Some(&ProcessState::Rebuilding { done_bytes, total_bytes }) = process {
            wait.progress = Some(WaitProgress { done: done_bytes, total: total_bytes });
            wait.position = done_bytes;
            format!("{}/{} kB copied", done_bytes / 1024, total_bytes / 1024)
        } else if let Some(warning) = self.blocking_warning(state, dbid) {
            wait.is_blocked = true;
            warning.text
        } else if self.is_alive(row) {
            self.describe_running(state, row)
        } else if !self.agents.is_connected(&row.host) {
            wait.is_blocked = true;
            format!("the agent of {} does not answer; start it first", row.host)
        } else if let Some(ProcessState::Exited { cause, text }) = process {
            // A rebuild is repeated by itself when its source is back.
            wait.is_blocked = *cause != ExitCause::SourceUnavailable;
            text.clone()
        } else if let Some(exit) = status.and_then(|status| status.last_exit.as_ref()) {
            format!("it does not serve yet; its previous process: {exit}")
        } else {
            "it does not serve yet".to_owned()
        };

        Wait { text: format!("{}: {text}", row.label(dbid)), ..wait }
    }

    /// Describes what a running replica still has to do.
    fn describe_running(&self, state: &CatalogState, row: &Instance) -> String {
        if self.is_primary(row) {
            return match self.readiness(row).waits_for {
                Some(reason) => format!("it runs, but does not serve yet: {reason}"),
                None => "it runs, but does not serve yet".to_owned(),
            };
        }

        if self.is_member(state, row) && self.row_differs(row) {
            return "its state is being compared with that of its primary".to_owned();
        }

        let durable = self.reported_durable(row.shard, row.instance);
        let config = self.catalog.config_in(state, row.shard);
        let lag = config
            .map_or(0, |config| self.reported_durable(row.shard, config.primary).since(durable));
        format!("it runs, and is {} kB behind", lag / 1024)
    }

    /// Returns a number that grows whenever a replica receives, recovers or applies log. It only
    /// serves to tell a slow replica from a stalled one, so the three LSNs are simply added.
    fn position(&self, row: &Instance) -> u64 {
        let durable = self.reported_durable(row.shard, row.instance);
        let observation = self.detection.observation(row.instance);
        let recovered = observation.and_then(|known| known.recovered_to);
        let applied = observation.and_then(|known| Some(known.last_heartbeat?.progress?.applied));

        let lsns = [Some(durable), recovered, applied].into_iter().flatten();
        lsns.fold(0, |sum: u64, lsn| sum.wrapping_add(lsn.0))
    }

    fn reported_durable(&self, shard: ShardId, instance: InstanceId) -> Lsn {
        self.reports.progress(shard, instance).unwrap_or_default().durable
    }
}
