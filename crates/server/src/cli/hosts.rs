//! Hosts from a cluster file that the catalog may not know yet, and requests to their agents.
//!
//! A command that adds instances first checks that the file is about the cluster whose coordinator
//! has answered, and has the agents check the new directories. It claims the agents of new hosts
//! only after that.

use std::path::Path;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::HostSpec;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ClusterConfig, Dbid, Host, Instance, MachineRequest,
    NewDataDir, PROBE_TIMEOUT, ask_agent, ask_machine,
};
use outrigger_input::read_config;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_replica::internals::Denial;
use outrigger_wal::ClusterId;
use tokio::task::JoinSet;

use super::admin_client::AdminClient;
use crate::Error;
use crate::launcher::catalog_hosts;

/// Returns the hosts of a cluster file, as the planner and as the catalog represent them.
pub(super) fn hosts_from_file(
    path: &Path,
) -> Result<(ClusterConfig, Vec<(HostSpec, Host)>), Error> {
    let config: ClusterConfig = read_config(path)?;
    let hosts = catalog_hosts(&config).collect();
    Ok((config, hosts))
}

/// Returns those of these hosts that are not in the catalog.
pub(super) fn new_hosts(state: &ClusterState, hosts: Vec<Host>) -> Vec<Host> {
    // A file that only lists hosts must not make them run another program than the others.
    let program = state.hosts.first().and_then(|member| member.host.program.clone());
    let new = hosts.into_iter().filter(|host| !is_in_catalog(state, host));
    new.map(|host| Host { program: program.clone(), ..host }).collect()
}

fn is_in_catalog(state: &ClusterState, host: &Host) -> bool {
    state.hosts.iter().any(|member| member.host.name == host.name)
}

/// Checks that the hosts which a command names belong to the coordinator that has answered. That
/// coordinator often comes from the environment, and may be production's while the hosts are not.
///
/// # Errors
/// One of their agents belongs to another cluster or to a copy, or none belongs to this one.
pub(super) async fn check_same_cluster(
    client: &AdminClient,
    state: &ClusterState,
    named: &[Host],
) -> Result<(), Error> {
    if is_same_cluster(client, state, named).await? {
        Ok(())
    } else {
        let reason = "none of the agents that you named has answered as one of its hosts";
        Err(other_cluster(client, state, reason))
    }
}

/// Like [`check_same_cluster`], but returns `false` if the agents prove nothing either way.
pub(super) async fn is_same_cluster(
    client: &AdminClient,
    state: &ClusterState,
    named: &[Host],
) -> Result<bool, Error> {
    let listed: Vec<_> =
        state.hosts.iter().flat_map(|member| &member.host.agent_addresses).collect();

    // With no agents on one side, there is nothing to compare.
    let mut has_member = named.is_empty() || listed.is_empty();
    let mut asked = JoinSet::new();
    for host in named {
        // A copy of a machine may keep one address of its original, so only the addresses that the
        // catalog does not list can show who the host is.
        let mut addresses = host.agent_addresses.clone();
        addresses.retain(|address| !listed.contains(&address));

        if addresses.is_empty() {
            has_member = true;
        } else {
            asked
                .spawn(identify_agent(client.cluster.for_cluster(ClusterId::default()), addresses));
        }
    }

    for AgentIdentity { address, cluster, quarantine_reason } in asked.join_all().await {
        if let Some(reason) = quarantine_reason {
            return Err(other_cluster(client, state, &format!("at {address}, {reason}")));
        }

        if cluster.is_same_cluster(state.cluster) {
            has_member = true;
        } else if cluster != ClusterId::default() {
            let reason = format!("the agent at {address} belongs to cluster {cluster}");
            return Err(other_cluster(client, state, &reason));
        }
    }

    Ok(has_member)
}

/// What an agent has said about itself.
struct AgentIdentity {
    address: String,
    /// The default id if the agent belongs to no cluster, or has not answered.
    cluster: ClusterId,
    /// Why it stays out of its cluster, as the copy of a machine does.
    quarantine_reason: Option<String>,
}

/// Asks an agent who it is. `client` must name no cluster, so that it learns that of the agent.
async fn identify_agent(client: RpcClient, addresses: Vec<String>) -> AgentIdentity {
    let request = MachineRequest::Describe { resolve: None };
    let agent = AgentTarget::at(&client, &addresses);
    let report = ask_machine(&agent, &request, PROBE_TIMEOUT).await;

    AgentIdentity {
        address: addresses.join(", "),
        cluster: client.id(),
        quarantine_reason: report.ok().and_then(|report| report.quarantine_reason),
    }
}

fn other_cluster(client: &AdminClient, state: &ClusterState, reason: &str) -> Error {
    Error::refused(format!(
        "the coordinator at {} belongs to cluster {}, but {reason}. Nothing was changed; if \
         you mean another cluster, name its coordinator with --coordinator",
        client.address.coordinator, state.cluster
    ))
}

/// Like [`check_same_cluster`], for a file that may add hosts. It need not list the present ones.
pub(super) async fn check_file_is_of_cluster(
    client: &AdminClient,
    state: &ClusterState,
    path: Option<&Path>,
) -> Result<(), Error> {
    let Some(path) = path else { return Ok(()) };
    let mut hosts: Vec<_> = hosts_from_file(path)?.1.into_iter().map(|(_, row)| row).collect();
    hosts.retain(|host| is_in_catalog(state, host));
    check_same_cluster(client, state, &hosts).await
}

/// Returns the agent of a host. A host that was given by an address alone has that as its name.
pub(super) fn agent_of(cluster: &RpcClient, host: &Host) -> AgentTarget {
    if host.agent_addresses.contains(&host.name) {
        AgentTarget::at(cluster, &host.agent_addresses)
    } else {
        AgentTarget::of_host(cluster, &host.name, &host.agent_addresses)
    }
}

/// Sends a request to the agent of a host, at the first of its addresses that answers.
///
/// # Errors
/// The agent cannot be reached, or refuses.
pub(super) async fn ask_host(
    client: &AdminClient,
    host: &Host,
    request: &AgentRequest,
) -> Result<AgentResponse, Error> {
    if host.agent_addresses.is_empty() {
        return Err(Error::refused(format!("host {} has no agent", host.name)));
    }

    match ask_agent(&agent_of(&client.cluster, host), request, client.timeouts.response()).await? {
        AgentResponse::Denied(Denial { text, .. }) => {
            Err(Error::refused(format!("the agent of host {}: {text}", host.name)))
        }
        reply => Ok(reply),
    }
}

/// Like [`ask_host`], for a request that the agent must confirm with [`AgentResponse::Accepted`].
pub(super) async fn instruct_host(
    client: &AdminClient,
    host: &Host,
    request: &AgentRequest,
) -> Result<(), Error> {
    match ask_host(client, host, request).await? {
        AgentResponse::Accepted { .. } => Ok(()),
        _ => Err(unexpected_answer(&host.name)),
    }
}

pub(super) fn unexpected_answer(host: &str) -> Error {
    Error::Partial(format!("the agent of host {host} sent an unexpected answer"))
}

/// Has the agents check the data directories of new instances. `new_hosts` are those that the
/// catalog does not know yet.
///
/// # Errors
/// An agent cannot be reached, or refuses a directory.
pub(super) async fn check_data_dirs(
    client: &AdminClient,
    state: &ClusterState,
    new_hosts: &[Host],
    rows: &[(Dbid, Instance)],
) -> Result<(), Error> {
    for host in state.hosts.iter().map(|member| &member.host).chain(new_hosts) {
        let here = rows.iter().filter(|(_, row)| row.host == host.name);
        let dirs: Vec<_> = here
            .map(|(_, row)| NewDataDir { instance: row.instance, path: row.data_dir.clone() })
            .collect();
        if !dirs.is_empty() {
            instruct_host(client, host, &AgentRequest::CheckNewDirs { dirs }).await?;
        }
    }
    Ok(())
}

/// Assigns the agents of these hosts to the cluster, after a check of the network between them and
/// the hosts that it has.
///
/// # Errors
/// An agent cannot be reached, or belongs to another cluster.
pub(super) async fn claim_agents(
    client: &AdminClient,
    state: &ClusterState,
    hosts: &[Host],
) -> Result<(), Error> {
    if !hosts.is_empty() {
        let known =
            state.hosts.iter().filter(|member| member.agent_connected).map(|member| &member.host);
        let all: Vec<_> = known.chain(hosts).cloned().collect();
        super::network_check::check(&client.cluster, &all, &[], client.timeouts.stall()).await?;
    }

    for host in hosts {
        let claim = AgentRequest::Claim { cluster: state.cluster, host: host.name.clone() };
        instruct_host(client, host, &claim).await?;
    }
    Ok(())
}
