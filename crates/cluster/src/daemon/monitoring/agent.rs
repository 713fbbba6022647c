//! Health and metrics of an agent.

use metrics::gauge;
use outrigger_node::Certificates;

use super::{Unhealthy, publish};
use crate::agent::{Agent, AgentResponse, ProcessState};

/// Reports the children that should run. The agent is healthy unless one of them has exited, or the
/// host's certificate files cannot be reloaded.
///
/// The instances cannot reload those files either. They stay healthy, because they still serve and a
/// load balancer must keep sending them clients.
pub(crate) fn report_agent(agent: &Agent, certificates: &Certificates) {
    let AgentResponse::Status { instances, .. } = agent.status() else { return };
    let specs = &agent.state().specs;
    let mut desired = 0_u32;
    let mut running = 0_u32;
    let mut health = match certificates.reload_failure() {
        Some(failure) => Err(Unhealthy::CertificateFiles(failure.reason)),
        None => Ok(()),
    };

    for child in instances {
        if !specs.get(&child.dbid).is_some_and(|spec| spec.desired_state.should_run()) {
            continue;
        }

        desired += 1;
        match child.process {
            ProcessState::Running { .. } | ProcessState::Rebuilding { .. } => running += 1,
            ProcessState::Exited { .. } => health = Err(Unhealthy::ChildExited(child.dbid)),
            _ => {}
        }
    }

    gauge!("outrigger_agent_desired_processes").set(desired);
    gauge!("outrigger_agent_running_processes").set(running);
    publish(health, None);
}
