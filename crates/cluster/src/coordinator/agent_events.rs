//! What agents tell the coordinator, and when it sends them new specifications.
//!
//! [`super::agents`] keeps the state of each agent. This file passes their news on to the other
//! parts: an exit to failure detection, a voter to the votes, and a check of the data directories
//! to the start of the cluster.

use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::DenialReason;
use outrigger_wal::ClusterId;

use super::event::{Action, Event};
use super::{Coordinator, instance_specs};
use crate::agent::AgentResponse;
use crate::catalog::{CatalogBackup, CatalogState};
use crate::failover::detect;

impl Coordinator {
    /// Handles a new or lost connection to an agent.
    pub(super) fn agent_connection_changed(
        &mut self,
        host: &str,
        connected: bool,
        out: &mut Vec<Action>,
    ) {
        self.votes.forget(host);
        if let Some(check) = &mut self.operations.start_check {
            check.forget(host);
        }

        let instances = self.agents.set_connected(host, connected, self.now);
        if connected || self.catalog.epoch().is_none() {
            return;
        }

        for instance in instances {
            self.detect(detect::DetectorInput::AgentDisconnected { instance }, out);
        }
    }

    pub(super) fn agent_responded(
        &mut self,
        host: &str,
        response: AgentResponse,
        out: &mut Vec<Action>,
    ) {
        if self.is_remote(host) {
            let min_gap = self.detection.options().timeout();
            self.detection.clock.record_agent(self.now, min_gap);
        }

        match response {
            AgentResponse::Accepted { number: Some(number) } => {
                self.agents.specs_accepted(host, number)
            }
            AgentResponse::Accepted { number: None } => {}
            AgentResponse::Denied(denial) => {
                let cluster = self.catalog.identity().cluster;
                // An agent that follows a later coordinator shows that this catalog lacks changes.
                self.is_outdated |= denial.reason == DenialReason::StaleEpoch;
                self.agents.specs_refused(cluster, host, denial, out);
            }
            // The epochs and run numbers of another generation mean nothing in this one.
            AgentResponse::Status { cluster, is_active, .. }
                if !is_active || self.is_foreign(cluster) =>
            {
                self.agents.forget_statuses(host);
            }
            AgentResponse::Status { instances, coordinator_epoch, .. } => {
                self.note_other_commits(&instances, out);
                self.agents.set_followed_epoch(host, coordinator_epoch);
                for event in self.agents.set_statuses(host, instances) {
                    self.detect(event, out);
                }
            }
            AgentResponse::DataDirsChecked { unusable } => {
                if let Some(check) = &mut self.operations.start_check {
                    check.answered(host, unusable);
                }
            }
            AgentResponse::Voted { body, .. } => self.voter_read(host, body.as_ref(), out),
            // Only commands ask for these.
            AgentResponse::Inventory { .. } | AgentResponse::Network(_) => {}
            // The event loop asks for these itself.
            AgentResponse::Certificate(_) | AgentResponse::Wiped { .. } => {}
        }
    }

    /// Returns whether a host is known not to be that of this coordinator.
    fn is_remote(&self, host: &str) -> bool {
        let own = self.catalog.identity().instance;
        self.catalog.read(|state| state.row_of(own).is_some_and(|(_, row)| row.host != host))
    }

    /// Returns whether an agent has named another cluster or generation as its own.
    fn is_foreign(&self, cluster: Option<ClusterId>) -> bool {
        cluster.is_some_and(|cluster| !cluster.accepts(self.catalog.identity().cluster))
    }

    /// Sends the agents what their instances should do, and a backup of the catalog.
    pub(super) fn settle_agents(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        if self.agents.needs_specs(self.catalog.revision(), self.now) {
            self.update_specs(out);
        }
        self.agents.send_specs(&self.catalog, self.now, out);
    }

    fn update_specs(&mut self, out: &mut Vec<Action>) {
        // One read serves all three, so that they belong to the same revision.
        let (specs, addresses, backup) = self.catalog.read(|state| {
            // A shutdown goes on when a silent host begins to count as stopped.
            if !instance_specs::is_up(state) {
                self.agents.expire_specs(state, self.now);
            }

            let is_stopping = self.is_stopping_cluster;
            let specs =
                instance_specs::derive(&self.catalog, self.now, state, &self.agents, is_stopping);
            let backup = CatalogBackup::from_state(state, self.catalog.identity().instance);
            (specs, agent_addresses(state), backup)
        });

        // LIMIT: a catalog that is too large for a backup is stored at no agent. An event reports
        // this.
        let encoded = backup.encode().inspect_err(|error| {
            let text = format!("cannot send a backup of the catalog to the agents: {error}");
            out.push(Action::Event(Event::Refused { text }));
        });
        self.agents.connect(addresses, out);
        self.agents.set_specs(specs, encoded.ok().as_ref(), backup.rows.revision);
    }
}

/// Returns each host with the addresses of its agent.
fn agent_addresses(state: &CatalogState) -> Vec<(String, Vec<String>)> {
    state.hosts.values().map(|host| (host.name.clone(), host.agent_addresses.clone())).collect()
}
