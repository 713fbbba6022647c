//! Health and metrics of an agent.

use metrics::gauge;

use super::{Unhealthy, publish};
use crate::agent::{Agent, AgentResponse, ProcessState};

/// Reports the children that should run. The agent is healthy unless one of them has exited.
pub(crate) fn report_agent(agent: &Agent) {
    let AgentResponse::Status { instances, .. } = agent.status() else { return };
    let specs = &agent.state().specs;
    let mut desired = 0_u32;
    let mut running = 0_u32;
    let mut health = Ok(());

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
