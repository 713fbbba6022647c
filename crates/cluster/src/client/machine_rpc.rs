//! Requests to an agent about its machine: whether it is the one that the cluster knows, and what
//! to do if it has moved or is a copy.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use outrigger_net::derive_encoding;
use outrigger_net::internals::rpc::{Call, RpcClient, Service};
use outrigger_node::Error;
use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::agent_rpc::{AgentFailure, AgentTarget, ask_agent};

/// How long an address may be silent before we assume that no agent is there.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request about an agent's machine. Each is answered by a [`MachineReport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MachineRequest {
    /// Changes nothing.
    Describe {
        /// The host for [`MachineReport::resolved`], if any.
        resolve: Option<String>,
    },
    /// Fills in [`MachineReport::neighbours`], which takes up to [`PROBE_TIMEOUT`].
    Probe,
    /// The cluster lives on this machine from now on, and has left its old addresses.
    Move {
        /// The addresses of all agents and instances before the move.
        old: BTreeSet<String>,
        /// Those after the move.
        new: BTreeSet<String>,
    },
    /// Assigns a copy, whose instances are stopped, to a cluster of its own.
    NewId {
        /// The random id of that cluster.
        cluster: ClusterId,
    },
}

derive_encoding!(MachineRequest);

impl Call for MachineRequest {
    type Response = Result<MachineReport, AgentFailure>;

    const SERVICES: &'static [Service] = &[Service::DescribeMachine, Service::MoveMachine];

    fn service(&self) -> Service {
        match self {
            Self::Describe { .. } => Service::DescribeMachine,
            _ => Service::MoveMachine,
        }
    }
}

/// A random number, drawn at each start of an agent. It tells one agent with two addresses from two
/// copies of a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AgentIncarnation(pub(crate) u128);

/// What an agent says about its machine.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct MachineReport {
    /// `None` if the agent belongs to no cluster.
    pub incarnation: Option<AgentIncarnation>,
    /// Why the machine is quarantined as a possible copy, if it is.
    pub quarantine_reason: Option<String>,
    /// Whether another machine has answered as its host.
    pub is_copy: bool,
    /// The IP addresses to which this machine resolves the names of the requested host.
    pub resolved: Vec<IpAddr>,
    /// The agents of the cluster that answer at the addresses which this one has recorded.
    pub neighbours: Vec<Neighbour>,
}

/// An agent that has answered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Neighbour {
    /// Where it answered.
    pub address: String,
    pub incarnation: AgentIncarnation,
}

/// Sends one request to an agent, and waits at most `max_wait` for the answer.
///
/// # Errors
/// The agent does not answer, or refuses.
pub async fn ask_machine(
    agent: &AgentTarget,
    request: &MachineRequest,
    max_wait: Duration,
) -> Result<MachineReport, Error> {
    ask_agent(agent, request, max_wait).await?.map_err(|reason| agent.error(reason))
}

/// Returns the agents of a cluster that answer at these addresses. It gives them no orders.
pub async fn find_neighbours(
    cluster: &RpcClient,
    addresses: impl IntoIterator<Item = String>,
) -> Vec<Neighbour> {
    let probes: JoinSet<_> =
        addresses.into_iter().map(|address| find_neighbour(cluster.clone(), address)).collect();
    probes.join_all().await.into_iter().flatten().collect()
}

async fn find_neighbour(cluster: RpcClient, address: String) -> Option<Neighbour> {
    let agent = AgentTarget::at(&cluster, std::slice::from_ref(&address));
    let request = MachineRequest::Describe { resolve: None };
    let report = ask_machine(&agent, &request, PROBE_TIMEOUT).await.ok()?;
    Some(Neighbour { address, incarnation: report.incarnation? })
}
