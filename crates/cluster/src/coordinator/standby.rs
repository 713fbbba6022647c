//! The standby: a second coordinator, whose replica of the catalog is a mirror.
//!
//! The catalog cannot record its own configuration, because it is unavailable just when its primary
//! has to be replaced. A majority of the *voters*, which run in the agents, records it instead
//! (S8).
//!
//! # Activation
//! The code for this is not here, but starts in `daemon/coordinator/standby.rs`.
//!
//! 1. `outrigger standby activate` sends its request to the standby, which asks the voters. In a
//!    planned switchover the standby asks by itself ([`super::Coordinator::take_over_if_planned`]).
//!    If `coordinator_failover` is automatic, it also asks when neither it nor a majority of the
//!    voters hears the coordinator (`QuorumClient::consider_takeover`).
//! 2. The voters record a configuration with a higher epoch and the standby as primary. The standby
//!    proposes that only if their newest configuration has it in the in-sync set, so that it has
//!    every commit of the catalog (`PaxosProposer::ineligibility`).
//!    [`outrigger_replica::internals::voters`] has the protocol.
//! 3. The standby's replica becomes primary like any promoted mirror, and
//!    [`super::Input::Serving`] makes its coordinator serve.
//! 4. The old coordinator can commit nothing more, and the agents and instances refuse its orders
//!    as soon as they have seen the higher epoch (S0).
//!
//! # Addition and removal
//! This file adds and removes a standby. The catalog's rows for the shard [`CATALOG`] say which
//! replicas are wanted, and the voters' configuration is made to follow them, one change at a time.
//! - There is one standby, on another host than the coordinator.
//! - A standby leaves the configuration once no commit waits for it. Its row is deleted once its
//!   agent has removed its data.
//! - A change that is not recorded yet is requested again, also by the next coordinator.

use std::time::Duration;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_replica::internals::Denial;
use outrigger_wal::Micros;

use super::CATALOG;
use super::agents::Agents;
use super::event::Action;
use super::replica_changes::{new_replica, reissue};
use super::served_catalog::ServedCatalog;
use crate::agent::ProcessState;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};

/// The pause before an unrecorded change is requested again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The pending change of the catalog's configuration.
#[derive(Debug, Default)]
pub(super) struct StandbyChanges {
    requested_at: Option<Micros>,
}

/// The next change.
enum Step {
    /// Ask the voters to replace the version `seen` of the catalog's configuration.
    CatalogConfig { seen: ConfigVersion, new: ShardConfig },
    /// Record this change in the catalog.
    Row(Change),
}

impl StandbyChanges {
    /// Allows the next change at once, because the voters have recorded another configuration.
    pub(super) const fn config_recorded(&mut self) {
        self.requested_at = None;
    }

    /// Adjusts the configuration of the catalog to the rows of its replicas. Returns a change to
    /// record.
    pub(super) fn advance(
        &mut self,
        catalog: &ServedCatalog,
        now: Micros,
        agents: &Agents,
        out: &mut Vec<Action>,
    ) -> Option<Change> {
        if self.requested_at.is_some_and(|time| now.since(time) < RETRY_PAUSE) {
            return None;
        }

        let step = catalog.read(|state| {
            let mut rows = state.instances.iter().filter(|(_, row)| row.shard == CATALOG);
            rows.find_map(|(dbid, row)| next_step(catalog, agents, *dbid, row))
        })?;
        self.requested_at = Some(now);

        match step {
            Step::CatalogConfig { seen, new } => {
                out.push(Action::SwapCatalogConfig { seen, new });
                None
            }
            Step::Row(change) => Some(change),
        }
    }

    /// Returns when the change must be requested again.
    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        self.requested_at.map(|time| time.plus(RETRY_PAUSE)).filter(|time| *time > now)
    }
}

/// Checks whether an instance can become the standby.
pub(super) fn check_new_standby(
    catalog: &ServedCatalog,
    state: &CatalogState,
    row: &Instance,
) -> Result<(), Denial> {
    let own_instance = catalog.identity().instance;
    let rows = state.instances.values().filter(|other| other.shard == CATALOG);
    let Some(coordinator) = rows.clone().find(|other| other.instance == own_instance) else {
        let text = "the catalog has no row for the coordinator, because `outrigger init` did \
                    not create this cluster";
        return Err(text.into());
    };
    if coordinator.host == row.host {
        let text =
            format!("host {} has the coordinator; the standby must be on another host", row.host);
        return Err(text.into());
    }

    if coordinator.port() != row.port() {
        let text = format!(
            "the standby must listen on the coordinator's port {}, not {}, because clients \
             expect it there",
            coordinator.port(),
            row.port()
        );
        return Err(text.into());
    }

    let mut standbys = rows.filter(|other| other.instance != own_instance);
    if let Some(other) = standbys.find(|other| blocks_new_standby(catalog, other, &row.host)) {
        let text = format!("there is a standby already, on host {}; remove it first", other.host);
        return Err(text.into());
    }
    Ok(())
}

/// Returns whether an existing standby rules out a new one on `host`. One that was removed and has
/// left the configuration keeps its row until its data is deleted, but blocks only its own host.
fn blocks_new_standby(catalog: &ServedCatalog, standby: &Instance, host: &str) -> bool {
    let replica = catalog.own_config().and_then(|config| config.replica(standby.instance));
    let has_left = standby.desired_state == DesiredState::Removed && replica.is_none();
    !has_left || standby.host == host
}

/// Returns the next step for a replica of the catalog.
fn next_step(catalog: &ServedCatalog, agents: &Agents, dbid: Dbid, row: &Instance) -> Option<Step> {
    let config = catalog.own_config()?;
    if config.primary != catalog.identity().instance {
        return None;
    }

    if row.desired_state == DesiredState::Removed {
        return next_removal_step(config, agents, dbid, row);
    }

    let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
    match (row.desired_state, config.replica(row.instance)) {
        // This coordinator was activated after an order to stop it. If the order stayed in its row,
        // its agent would stop the serving process.
        (DesiredState::Down, _) if config.primary == row.instance => {
            Some(Step::Row(reissue(dbid, row, DesiredState::Up)))
        }
        // The standby is complete. From now on it only has to run.
        (DesiredState::New | DesiredState::Rebuild(_), Some(replica)) if replica.is_member => {
            Some(Step::Row(Change::ConfirmOrder { dbid, run: row.run }))
        }
        // Its host has new addresses.
        (_, Some(replica)) if replica.addresses != row.addresses => {
            let moved = new.replicas.iter_mut().find(|replica| replica.instance == row.instance)?;
            moved.addresses.clone_from(&row.addresses);
            Some(Step::CatalogConfig { seen: config.version, new })
        }
        // A new standby is listed first, and joins the in-sync set when it has caught up (S4).
        (wanted, None) if wanted.should_run() => {
            new.replicas.push(new_replica(row.instance, &row.addresses));
            Some(Step::CatalogConfig { seen: config.version, new })
        }
        _ => None,
    }
}

/// Returns the next step for a replica of the catalog that is being removed.
fn next_removal_step(
    config: &ShardConfig,
    agents: &Agents,
    dbid: Dbid,
    row: &Instance,
) -> Option<Step> {
    if let Some(replica) = config.replica(row.instance) {
        // Commits wait for the replica until it has left the in-sync set.
        if replica.is_member || config.primary == row.instance {
            return None;
        }

        let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
        new.replicas.retain(|replica| replica.instance != row.instance);
        return Some(Step::CatalogConfig { seen: config.version, new });
    }

    let status = agents.last_status(dbid, row)?;
    if status.run < row.run {
        // The agent has not reported on the order to remove the replica yet.
        return None;
    }

    match status.process {
        ProcessState::Removed => Some(Step::Row(Change::RemoveInstance { dbid })),
        // The agent is still carrying out an order.
        ProcessState::Starting => None,
        // An administrator has started or stopped the standby at its agent, while the agent had no
        // connection to the coordinator. That used up the run number of the removal, so the removal
        // is ordered again under a higher one.
        _ => {
            let row = Instance { run: status.run, ..row.clone() };
            Some(Step::Row(reissue(dbid, &row, DesiredState::Removed)))
        }
    }
}
