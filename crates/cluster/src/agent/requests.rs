//! How an agent handles the requests of coordinators and administrators.
//!
//! A request for another desired state only changes the specifications, and is answered once they
//! are durable. [`super::processes`] then carries them out.
//!
//! Throughout, `op` is the number by which the agent's driver matches a response to its request.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::ClusterId;

use super::{
    Agent, AgentAction, AgentRequest, AgentResponse, InstanceSpec, NO_ORDER, ProcessState,
    StoredCatalogBackup, Watcher, deny, respond,
};
use crate::catalog::tables::{Dbid, DesiredState};

/// The most by which an epoch may exceed the newest one that a host knows.
const MAX_EPOCH_STEP: u64 = 1 << 20;
/// The known epoch of a host that has not heard from any coordinator.
const NO_EPOCH: u64 = 0;

/// Returns whether elections can have led from the epoch `known` to `claimed`. A host that has seen
/// no epoch yet accepts any.
///
/// Each election adds one. Without this limit, a compromised peer could claim `u64::MAX`, and no
/// coordinator could ever take a higher epoch, even after that peer's certificate is revoked.
#[must_use]
pub(crate) const fn is_plausible_epoch(known: u64, claimed: u64) -> bool {
    known == NO_EPOCH || claimed.saturating_sub(known) <= MAX_EPOCH_STEP
}

/// The fields of [`AgentRequest::SetDesiredStates`].
struct Orders {
    number: u64,
    cluster: ClusterId,
    coordinator_epoch: u64,
    specs: BTreeMap<Dbid, InstanceSpec>,
    catalog_backup: Option<Bytes>,
}

impl Agent {
    pub(super) fn handle_request(
        &mut self,
        op: u64,
        request: AgentRequest,
        out: &mut Vec<AgentAction>,
    ) {
        match request {
            AgentRequest::Claim { cluster, host } => self.claim(op, cluster, host, out),
            AgentRequest::SetDesiredStates {
                number,
                cluster,
                coordinator_epoch,
                specs,
                catalog_backup,
            } => {
                let orders = Orders { number, cluster, coordinator_epoch, specs, catalog_backup };
                self.set_desired_states(op, orders, out);
            }
            AgentRequest::SetRunning { dbid, up } => self.set_running(op, dbid, up, out),
            AgentRequest::Restart { cluster, coordinator_epoch, dbid, pid } => {
                if let Err(denial) = self.check_coordinator(cluster, coordinator_epoch) {
                    return deny(op, denial, out);
                }

                self.restart(dbid, pid, out);
                respond(op, AgentResponse::Accepted { number: None }, out);
            }
            AgentRequest::Fence(fence) => self.fence(op, fence, out),
            AgentRequest::Readmit { cluster } => self.readmit(op, cluster, out),
            AgentRequest::Watch { known_revision } => {
                self.watchers.push(Watcher { op, known_revision });
            }
            AgentRequest::Inspect => {
                out.push(AgentAction::InspectDataDirs { op, specs: self.specs(), fenced: None });
            }
            AgentRequest::CheckDataDirs => {
                let mut specs = self.specs();
                specs.retain(|(dbid, spec)| self.has_data_to_check(*dbid, spec));
                out.push(AgentAction::CheckDataDirs { op, specs });
            }

            // The remaining requests need I/O, so the agent's daemon answers them before they get
            // here. They are denied only under another driver, such as the simulator.
            AgentRequest::CreateVoter { .. } | AgentRequest::ReadVoter => {
                deny(op, "this agent has no voter", out);
            }
            AgentRequest::LogEvent { .. }
            | AgentRequest::Certificate
            | AgentRequest::Wipe
            | AgentRequest::CheckNewDirs { .. }
            | AgentRequest::SurveyNetwork { .. } => {
                deny(op, "this agent has no access to its host", out);
            }
        }
    }

    /// Assigns the agent to a cluster. The same claim can be repeated, in case its response was lost.
    fn claim(&mut self, op: u64, cluster: ClusterId, host: String, out: &mut Vec<AgentAction>) {
        let own_cluster = self.state.cluster();
        match self.state.claimed_host() {
            None => {
                self.state.generation_state = GenerationState::new(cluster);
                self.state.host = Some(host);
            }
            Some(own_host) if own_cluster == cluster && own_host == host => {}
            Some(own_host) => {
                let text = format!(
                    "this agent belongs to cluster {own_cluster} as host {own_host:?}; give the \
                     new cluster an agent with its own directory"
                );
                return deny(op, text, out);
            }
        }

        self.respond_when_saved(op, AgentResponse::Accepted { number: None }, out);
    }

    fn set_desired_states(&mut self, op: u64, orders: Orders, out: &mut Vec<AgentAction>) {
        let before = self.state.clone();

        // ORDER: the first orders of a new generation let a fenced agent enter it, and only then
        // can they pass the check.
        self.observe_generation(orders.cluster, out);
        if let Err(denial) = self.check_coordinator(orders.cluster, orders.coordinator_epoch) {
            return deny(op, denial, out);
        }

        let accepted = AgentResponse::Accepted { number: Some(orders.number) };
        self.record_orders(orders);

        // Coordinators repeat their orders, and a repetition is not worth a write to the disk.
        if self.state == before {
            respond(op, accepted, out);
        } else {
            self.respond_when_saved(op, accepted, out);
        }
    }

    fn record_orders(&mut self, orders: Orders) {
        let Orders { number, coordinator_epoch, specs, catalog_backup, .. } = orders;
        self.state.coordinator_epoch = coordinator_epoch;
        self.end_generation_check();

        // Requests can overtake each other. Their numbers show that only if a coordinator sent
        // them, and the stored catalog backup remembers the newest number. Commands that send
        // orders without a backup always use number 0, so those never count as overtaken.
        let mut is_overtaken = false;
        if let Some(body) = catalog_backup {
            let backup = StoredCatalogBackup { coordinator_epoch, number, body };
            is_overtaken = self.state.has_newer_backup_than(&backup);
            self.state.store_backup_if_newer(backup);
        }

        for (dbid, spec) in specs {
            self.record_spec(dbid, spec, is_overtaken);
        }
    }

    /// Stores a specification unless it is outdated. `is_overtaken` means that newer orders
    /// arrived before those that contain it.
    fn record_spec(&mut self, dbid: Dbid, spec: InstanceSpec, is_overtaken: bool) {
        let Some(known) = self.state.specs.get(&dbid) else {
            self.state.specs.insert(dbid, spec);
            return;
        };

        if known.instance == spec.instance {
            // A stop of the cluster keeps the run number, so the newer orders win a tie.
            let is_current = spec.run > known.run || (spec.run == known.run && !is_overtaken);
            if is_current {
                self.state.specs.insert(dbid, spec);
            }
        } else if self.is_dbid_free(dbid, known) {
            self.processes.remove(&dbid);
            self.state.done.remove(&dbid);
            self.state.specs.insert(dbid, spec);
        }
    }

    /// Returns whether another instance may take the dbid of `known`: either that one's data has
    /// been removed, or it is only left over from an earlier generation.
    fn is_dbid_free(&self, dbid: Dbid, known: &InstanceSpec) -> bool {
        let is_gone = known.is_removed() && self.process_state(dbid) == ProcessState::Removed;
        is_gone || known.run == NO_ORDER
    }

    /// Starts or stops a coordinator or standby for an administrator.
    fn set_running(&mut self, op: u64, dbid: Dbid, up: bool, out: &mut Vec<AgentAction>) {
        if let Err(denial) = self.check_active() {
            return deny(op, denial, out);
        }

        let is_running = self.is_running(dbid);
        let Some(spec) = self.state.specs.get_mut(&dbid) else {
            return deny(op, format!("dbid {dbid} is not on this host"), out);
        };
        if spec.is_segment() {
            return deny(op, "only the coordinator starts and stops primaries and mirrors", out);
        }

        // A removed standby stays removed, because a later one may have its directory and port.
        let is_up = spec.desired_state.should_run() && is_running;
        if up != is_up && !spec.is_removed() {
            spec.desired_state = if up { DesiredState::Up } else { DesiredState::Down };
            spec.run = spec.run.saturating_add(1);
        }

        if up {
            self.end_generation_check();
        }
        self.respond_when_saved(op, AgentResponse::Accepted { number: None }, out);
    }

    /// Returns whether an instance is a stopped segment that should have a data directory.
    fn has_data_to_check(&self, dbid: Dbid, spec: &InstanceSpec) -> bool {
        let was_created = self.state.done.contains_key(&dbid);
        spec.is_segment() && was_created && !spec.is_removed() && !self.is_running(dbid)
    }

    /// Refuses other clusters and generations, and coordinators of a lower epoch (S0).
    fn check_coordinator(&self, cluster: ClusterId, coordinator_epoch: u64) -> Result<(), Denial> {
        self.check_cluster(cluster)?;
        self.check_generation(cluster)?;
        self.check_epoch(coordinator_epoch)
    }

    fn check_cluster(&self, cluster: ClusterId) -> Result<(), Denial> {
        if !self.state.is_claimed() {
            let text = "this agent belongs to no cluster yet; `outrigger init` claims it";
            return Err(Denial { reason: DenialReason::Unclaimed, text: text.to_owned() });
        }

        let own = self.state.cluster();
        if !cluster.is_same_cluster(own) {
            return Err(format!("this agent belongs to cluster {own}, not {cluster}").into());
        }
        Ok(())
    }

    fn check_epoch(&self, coordinator_epoch: u64) -> Result<(), Denial> {
        let known_epoch = self.state.coordinator_epoch;
        if coordinator_epoch < known_epoch {
            let text = format!(
                "refused a coordinator of epoch {coordinator_epoch}: this agent follows a newer \
                 one of epoch {known_epoch}"
            );
            return Err(Denial { reason: DenialReason::StaleEpoch, text });
        }

        if !is_plausible_epoch(known_epoch, coordinator_epoch) {
            let text = format!(
                "refused a coordinator of epoch {coordinator_epoch}: it is implausibly far ahead \
                 of epoch {known_epoch}, which this agent follows"
            );
            return Err(text.into());
        }
        Ok(())
    }
}
