//! Connections and responses of agents.

use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::DenialReason;

use super::event::{Action, Event};
use super::{Coordinator, instance_specs};
use crate::agent::AgentResponse;
use crate::catalog::CatalogBackup;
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
        let own = self.catalog.identity().instance;
        if self.catalog.read(|state| state.row_of(own).is_some_and(|(_, row)| row.host != host)) {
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
                self.is_outdated |= denial.reason == DenialReason::StaleEpoch;
                self.agents.specs_refused(cluster, host, denial, out);
            }
            // The numbers of another generation mean nothing here.
            AgentResponse::Status { cluster, is_active, .. }
                if !is_active
                    || cluster.is_some_and(|its| !its.accepts(self.catalog.identity().cluster)) =>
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
            // The driver asks for this itself.
            AgentResponse::Certificate(_) | AgentResponse::Wiped { .. } => {}
        }
    }

    /// Sends the agents what their instances should do, and a backup of the catalog.
    pub(super) fn settle_agents(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        if self.agents.needs_specs(self.catalog.revision(), self.now) {
            let (specs, addresses, backup) = self.catalog.read(|state| {
                if !instance_specs::is_up(state) {
                    self.agents.expire_specs(state, self.now);
                }

                let specs = instance_specs::derive(
                    &self.catalog,
                    self.now,
                    state,
                    &self.agents,
                    self.is_stopping_cluster,
                );
                let addresses = state
                    .hosts
                    .values()
                    .map(|host| (host.name.clone(), host.agent_addresses.clone()))
                    .collect();
                let backup = CatalogBackup::from_state(state, self.catalog.identity().instance);
                (specs, addresses, backup)
            });

            // LIMIT: a catalog that is too large for a backup is stored at no agent. An event
            // reports this.
            let encoded = backup.encode().inspect_err(|error| {
                let text = format!("the agents store no catalog backup: {error}");
                out.push(Action::Event(Event::Refused { text }));
            });
            self.agents.connect(addresses, out);
            self.agents.set_specs(specs, encoded.ok().as_ref(), backup.rows.revision);
        }

        self.agents.send_specs(&self.catalog, self.now, out);
    }
}
