//! Start and stop of a cluster.
//!
//! Repeating a request that was carried out changes nothing. [`super::instance_specs`] has the
//! order in which processes stop.

use outrigger_replica::config::{Denial, DenialReason};
use outrigger_wal::ShardId;

use super::connections::Requester;
use super::event::Action;
use super::served_catalog::ServedCatalog;
use super::start_check::StartCheck;
use super::{CATALOG, Coordinator};
use crate::agent::ProcessState;
use crate::catalog::tables::{ClusterRunState, Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};

impl Coordinator {
    /// Starts the cluster if every shard has a replica that can start.
    pub(super) fn start(&mut self, requester: Requester, out: &mut Vec<Action>) {
        match self.catalog.read(|state| state.run_state.clone()) {
            ClusterRunState::Running => return self.start_missing(requester, out),
            ClusterRunState::Creating => {
                let text = "there is no cluster yet; `outrigger init` creates one".to_owned();
                return self.deny(requester, text, out);
            }
            ClusterRunState::Stopped | ClusterRunState::ShutDown { .. } => {}
        }
        if self.start_check.is_some() {
            let text = "a start is already under way".to_owned();
            return self.deny(requester, Denial { reason: DenialReason::NotReady, text }, out);
        }
        // A process that is still stopping would report a failure, and the new cluster would shut
        // down again.
        if self.catalog.read(|state| self.agents.has_data_process(state)) {
            let text = "the cluster is still going down; try again when it is down".to_owned();
            return self.deny(requester, Denial { reason: DenialReason::NotReady, text }, out);
        }
        let check = StartCheck::new(requester, &self.catalog, &self.agents, out);
        self.start_check = Some(check);
        self.settle_start(out);
    }

    /// Starts the instances that should run and do not.
    fn start_missing(&mut self, requester: Requester, out: &mut Vec<Action>) {
        let changes: Vec<_> = self.catalog.read(|state| {
            let data = state.instances.iter().filter(|(_, row)| row.shard != CATALOG);
            let missing = data.filter(|(dbid, row)| {
                let is_wanted = matches!(row.desired_state, DesiredState::New | DesiredState::Up);
                let seen = self.agents.status(**dbid, row).filter(|seen| seen.run >= row.run);
                let process = seen.map(|seen| &seen.process);
                let down =
                    matches!(process, Some(ProcessState::Exited { .. } | ProcessState::Stopped));
                is_wanted && down
            });
            missing.map(|(dbid, row)| reissue(*dbid, row, row.desired_state)).collect()
        });
        let text = match changes.len() {
            0 => "the cluster was not stopped; checking its instances".to_owned(),
            missing => format!("{missing} instances that were down are starting"),
        };
        self.submit_changes(changes, Some(requester), text, out);
    }

    /// Starts the cluster once the agents have checked its data directories.
    pub(super) fn settle_start(&mut self, out: &mut Vec<Action>) {
        let Some(check) = self.start_check.take_if(|check| check.is_complete()) else { return };
        let requester = check.requester();
        match self.catalog.read(|state| check.result(state)) {
            Err(denial) => self.deny(requester, denial, out),
            Ok(mut changes) => {
                changes.extend(self.catalog.read(|state| self.standby_start(state)));
                changes.push(Change::SetRunState(ClusterRunState::Running));
                self.is_stopping_cluster = false;
                let text = "the cluster is starting".to_owned();
                self.submit_changes(changes, Some(requester), text, out);
            }
        }
    }

    /// Returns the change that starts a stopped standby. The administrator's command may not reach
    /// its agent, as when DNS is down.
    fn standby_start(&self, state: &CatalogState) -> Option<Change> {
        state.instances.iter().find_map(|(dbid, row)| {
            let seen = self.agents.status(*dbid, row)?;
            let is_standby =
                row.shard == CATALOG && row.instance != self.catalog.identity().instance;
            let row = Instance { run: row.run.max(seen.run), ..row.clone() };
            (is_standby && row.desired_state.should_run() && seen.process == ProcessState::Stopped)
                .then(|| reissue(*dbid, &row, row.desired_state))
        })
    }

    /// Stops the whole cluster in order, or one host.
    pub(super) fn stop(
        &mut self,
        requester: Requester,
        host: Option<String>,
        out: &mut Vec<Action>,
    ) {
        let up = self.catalog.read(|state| state.run_state.clone());
        if up == ClusterRunState::Creating {
            let text = "there is no cluster yet; `outrigger init` creates one".to_owned();
            return self.deny(requester, text, out);
        }
        let Some(host) = host else {
            self.is_stopping_cluster = true;
            self.agents.invalidate_specs();
            let changes = vec![Change::SetRunState(ClusterRunState::Stopped)];
            let text = "the cluster is stopping".to_owned();
            return self.submit_changes(changes, Some(requester), text, out);
        };
        if !up.is_running() {
            let text = "the cluster is not up, so its hosts can simply be shut down".to_owned();
            return self.deny(requester, text, out);
        }
        if let Some(busy) = self.switchovers.busy_reason() {
            return self.deny(requester, busy, out);
        }
        match self.catalog.read(|state| can_stop(&self.catalog, state, &host)) {
            Ok(primaries) => {
                self.switchovers.evacuate_host(host, requester, primaries);
                self.settle_rebalance(out);
            }
            Err(text) => self.deny(requester, text, out),
        }
    }
}

/// Returns the shards whose primary is on this host, if every shard would keep an in-sync
/// replica elsewhere.
pub(super) fn can_stop(
    catalog: &ServedCatalog,
    state: &CatalogState,
    host: &str,
) -> Result<Vec<ShardId>, String> {
    if !state.hosts.contains_key(host) {
        return Err(format!("there is no host {host:?}"));
    }
    let rows: Vec<_> = state.instances.values().filter(|row| row.host == host).collect();
    if rows.iter().any(|row| row.shard == CATALOG) {
        return Err(format!(
            "host {host} has the coordinator or its standby; activate or remove the standby \
             first"
        ));
    }
    let mut primaries = Vec::new();
    for row in rows {
        let Some(config) = catalog.config_in(state, row.shard) else { continue };
        let elsewhere = config.replicas.iter().filter(|replica| {
            let other = state.row_of(replica.instance);
            replica.in_sync
                && other.is_some_and(|(_, other)| {
                    other.host != host && other.desired_state.should_run()
                })
        });
        let elsewhere = elsewhere.count();
        if (1..config.required_copies()).contains(&elsewhere) {
            let shard = row.shard;
            return Err(format!("writes to content {shard} would wait; lower `min_in_sync` first"));
        }
        if elsewhere == 0 {
            return Err(format!(
                "content {} would have no in-sync replica outside of host {host}; recover it \
                 first",
                row.shard
            ));
        }
        if config.primary == row.instance {
            primaries.push(row.shard);
        }
    }
    Ok(primaries)
}

/// Returns the change that gives an instance a desired state under a new number.
pub(super) fn reissue(dbid: Dbid, row: &Instance, wanted: DesiredState) -> Change {
    let row = Instance { desired_state: wanted, run: row.run.saturating_add(1), ..row.clone() };
    Change::PutInstance { dbid, row }
}
