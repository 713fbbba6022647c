//! What an agent does while its machine may be a copy, and how that ends.
//!
//! A quarantined agent examines its [machine](super::machine) again every second. The quarantine
//! ends when an examination admits the machine, or when an administrator declares that the cluster
//! has moved. The administrator may first give the copies a cluster id of their own.

use std::path::Path;
use std::time::Duration;

use outrigger_net::internals::rpc::Reply;
use outrigger_node::Error;
use outrigger_node::internals::replica_error;
use outrigger_replica::Replica;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_wal::ClusterId;

use super::machine::Evidence;
use super::{AgentEvent, AgentLoop};
use crate::agent::{AgentInput, AgentState, InstanceSpec};
use crate::archive::InstanceArchive;
use crate::client::agent_rpc::AgentFailure;
use crate::client::machine_rpc::{MachineReport, MachineRequest};
use crate::daemon::coordinator::copied_from_path;
use crate::small_file;

const EXAMINATION_PAUSE: Duration = Duration::from_secs(1);

impl AgentLoop {
    /// Examines the machine after a pause. [`AgentEvent::Examined`] follows.
    pub(super) fn examine_later(&self) {
        let machine = self.machine.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            tokio::time::sleep(EXAMINATION_PAUSE).await;
            events.send(AgentEvent::Examined(machine.examine().await));
        });
    }

    pub(super) fn on_examined(&mut self, evidence: Option<&Evidence>) {
        // An administrator may have ended the quarantine during the examination.
        if !self.machine.is_quarantined() {
            return;
        }

        self.machine.admit_or_quarantine(evidence);
        if self.machine.is_quarantined() {
            self.examine_later();
        }
    }

    /// Does what the agent has left undone while its machine was quarantined. The instances that
    /// were refused meanwhile start without waiting for the end of their pauses.
    pub(super) fn leave_quarantine(&mut self) -> Result<(), Error> {
        self.begin_generation_check();

        let dbids: Vec<_> = self.agent.state().specs.keys().copied().collect();
        let mut out = Vec::new();
        for dbid in dbids {
            self.agent.step(AgentInput::StartAgain { dbid }, &mut out);
        }
        self.perform(out)
    }

    pub(super) fn handle_machine_request(
        &mut self,
        request: MachineRequest,
        reply: Reply<MachineRequest>,
    ) {
        let report = match request {
            MachineRequest::Describe { resolve } => Ok(self.machine.report(resolve.as_deref())),
            MachineRequest::Probe => return self.report_neighbours(reply),
            MachineRequest::Move { old, new } => {
                self.machine.relocate(old, &new).map(|()| self.machine.report(None))
            }
            MachineRequest::NewId { cluster } => {
                self.assign_to_cluster(cluster).map(|()| self.machine.report(None))
            }
        };
        reply.send(&report.map_err(AgentFailure::new));
    }

    /// Answers from another task, because a silent address takes seconds to time out.
    fn report_neighbours(&self, reply: Reply<MachineRequest>) {
        let machine = self.machine.clone();
        tokio::spawn(async move {
            let report = machine.report(None);
            let neighbours = machine.neighbours().await;
            reply.send(&Ok(MachineReport { neighbours, ..report }));
        });
    }

    /// Assigns the data directories, the vote and the agent of a copied machine to another cluster.
    fn assign_to_cluster(&mut self, cluster: ClusterId) -> Result<(), Error> {
        if !self.machine.is_quarantined() {
            let reason = "this machine has its recorded addresses, so it is not a copy";
            return Err(Error::refused(reason));
        }

        let state = self.agent.state().clone();
        for spec in state.specs.values().filter(|spec| !spec.is_removed()) {
            reassign_data_dir(spec, state.cluster(), cluster)?;
        }

        let place = self.state_file.location();
        self.voter.set_cluster(cluster).map_err(|error| Error::at(place, error))?;

        // ORDER: the agent's own state is saved last, because it shows that the rest is done.
        self.save(&AgentState { generation_state: GenerationState::new(cluster), ..state })?;
        self.agent.set_cluster(cluster);
        Ok(())
    }
}

/// Assigns the data directory of a copied instance to the cluster `new`.
fn reassign_data_dir(spec: &InstanceSpec, old: ClusterId, new: ClusterId) -> Result<(), Error> {
    // An incomplete replica keeps the old id, and so cannot start in the new cluster.
    let dir = Path::new(&spec.data_dir);
    if !Replica::read_identity(dir).is_ok_and(|found| found.instance == spec.instance) {
        return Ok(());
    }

    Replica::set_cluster(dir, new).map_err(|error| replica_error(dir, error))?;
    if spec.is_segment() {
        // The copy must not write into the archive of the original.
        InstanceArchive::forget_settings(dir)?;
    } else {
        // The catalog still has the old id, which its coordinator would otherwise refuse.
        small_file::save(&copied_from_path(dir), &old)?;
    }
    Ok(())
}
