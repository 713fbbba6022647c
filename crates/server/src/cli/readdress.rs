//! `outrigger start --readdress`: a cluster whose hosts have other addresses.
//!
//! The agents stop what runs, and start the coordinator at its new address. It records the new
//! addresses of all others. Roles and data stay, and an interrupted command can be repeated.

use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::admin::Request;
use outrigger_cluster::agent::{
    AgentRequest, AgentResponse, InstanceSpec, ProcessState, StoredCatalogBackup,
};
use outrigger_cluster::catalog::addresses::readdressed;
use outrigger_cluster::catalog::tables::{Dbid, DesiredState, Host};
use outrigger_cluster::catalog::{CatalogBackup, CatalogState};
use outrigger_cluster::coordinator::CATALOG;
use outrigger_node::error::Error;
use outrigger_wal::ClusterId;
use tokio::time::{Instant, sleep};

use super::admin_client::AdminClient;
use super::hosts::ask_host;
use super::network_check;
use crate::output::print_error;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Records the addresses of these hosts, and points the client at the coordinator's new ones.
///
/// # Errors
/// The hosts do not fit the cluster, too few agents answer, or no coordinator starts.
pub(super) async fn readdress(client: &mut AdminClient, hosts: Vec<Host>) -> Result<(), Error> {
    let agents = find_agents(client, &hosts).await?;
    let newest = agents.iter().map(|agent| &agent.backup).max().map(|backup| &backup.body);
    let old = newest.and_then(|body| CatalogBackup::decode(body).ok());
    let old =
        old.ok_or_else(|| denied("no agent knows a cluster; `outrigger init` creates one"))?.rows;
    let new = readdressed(&old, &hosts).map_err(denied)?;
    if agents.len() * 2 <= old.hosts.len() {
        let (found, all) = (agents.len(), old.hosts.len());
        return Err(denied(format!(
            "the agents of {found} of {all} hosts answer; start the others"
        )));
    }
    client.address.coordinator = coordinators(&new).join(",");
    if new.hosts == old.hosts && client.state().await.is_ok() {
        return Ok(());
    }
    let reached: Vec<_> = agents.iter().map(|agent| agent.host.clone()).collect();
    network_check::check(&reached, &[], client.timeouts.stall()).await?;
    // ORDER: the coordinators stop first, so that nothing fails over.
    for agent in &agents {
        agent.stop(client, |spec| spec.shard == CATALOG).await?;
    }
    for agent in &agents {
        agent.stop(client, |spec| spec.shard != CATALOG).await?;
    }
    for agent in &agents {
        let specs = agent.specs.iter().filter_map(|(dbid, spec)| moved(*dbid, spec, &new));
        agent.send(client, specs.collect()).await?;
    }
    // ORDER: no coordinator starts before that, because its new epoch would lock this command out.
    for agent in &agents {
        for (dbid, _) in agent.specs.iter().filter_map(|(dbid, spec)| moved(*dbid, spec, &new)) {
            ask_host(client, &agent.host, &AgentRequest::SetRunning { dbid, up: true }).await?;
        }
    }
    let (request, started) = (Request::Readdress { hosts }, Instant::now());
    while let Err(error) = client.execute(&request).await {
        if started.elapsed() >= client.timeouts.stall() {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }
    let address = &client.address.coordinator;
    print_error(format_args!(
        "the new addresses are recorded; set OUTRIGGER_COORDINATOR={address}"
    ));
    Ok(())
}

/// Returns the specification of a stopped coordinator or standby with its new addresses.
fn moved(dbid: Dbid, spec: &InstanceSpec, new: &CatalogState) -> Option<(Dbid, InstanceSpec)> {
    let (_, row) = new.row_of(spec.instance).filter(|(_, row)| row.shard == CATALOG)?;
    // The coordinator finds out which of the agents vote.
    let agents = new.hosts.values().map(|host| host.agent_addresses.clone());
    let spec = InstanceSpec {
        addresses: row.addresses.clone(),
        coordinators: coordinators(new),
        voters: agents.collect(),
        desired_state: DesiredState::Down,
        ..spec.clone()
    };
    (row.desired_state != DesiredState::Removed).then_some((dbid, spec))
}

fn coordinators(state: &CatalogState) -> Vec<String> {
    let rows = state.instances.values().filter(|row| row.shard == CATALOG);
    rows.flat_map(|row| row.addresses.clone()).collect()
}

fn denied(text: impl Into<String>) -> Error {
    Error::Denied { text: text.into() }
}

/// An agent that answers at its new address.
struct HostAgent {
    host: Host,
    cluster: ClusterId,
    coordinator_epoch: u64,
    backup: StoredCatalogBackup,
    specs: Vec<(Dbid, InstanceSpec)>,
}

/// Returns the agents that answer. The others learn their addresses from the coordinator later.
async fn find_agents(client: &AdminClient, hosts: &[Host]) -> Result<Vec<HostAgent>, Error> {
    let mut agents: Vec<HostAgent> = Vec::new();
    for host in hosts {
        match ask_host(client, host, &AgentRequest::Inspect).await {
            Ok(AgentResponse::Inventory {
                cluster,
                host: name,
                coordinator_epoch,
                catalog_backup: backup,
                instances,
                ..
            }) => {
                if name != host.name || agents.iter().any(|other| other.cluster != cluster) {
                    return Err(denied(format!(
                        "{} is the agent of host {name:?} in cluster {cluster}; correct `agent` \
                         of {} in the cluster file",
                        host.agent_addresses.join(", "),
                        host.name
                    )));
                }
                let specs = instances.into_iter().map(|found| (found.dbid, found.spec)).collect();
                agents.push(HostAgent {
                    host: host.clone(),
                    cluster,
                    coordinator_epoch,
                    backup,
                    specs,
                });
            }
            Ok(_) => {
                return Err(denied(format!(
                    "the agent of {} sent an unexpected answer",
                    host.name
                )));
            }
            Err(error) => print_error(format_args!("warning: {error}")),
        }
    }
    Ok(agents)
}

impl HostAgent {
    async fn send(
        &self,
        client: &AdminClient,
        specs: Vec<(Dbid, InstanceSpec)>,
    ) -> Result<(), Error> {
        if specs.is_empty() {
            return Ok(());
        }
        let request = AgentRequest::SetDesiredStates {
            number: 0,
            cluster: self.cluster,
            coordinator_epoch: self.coordinator_epoch,
            specs,
            catalog_backup: Bytes::new(),
        };
        ask_host(client, &self.host, &request).await.map(drop)
    }

    /// Stops these instances, and waits for their end.
    async fn stop(
        &self,
        client: &AdminClient,
        is_meant: fn(&InstanceSpec) -> bool,
    ) -> Result<(), Error> {
        let mut specs = self.specs.clone();
        specs.retain(|(_, spec)| is_meant(spec) && spec.desired_state != DesiredState::Removed);
        specs.iter_mut().for_each(|(_, spec)| spec.desired_state = DesiredState::Down);
        self.send(client, specs.clone()).await?;
        let (request, started) = (AgentRequest::Watch { known_generation: 0 }, Instant::now());
        while let AgentResponse::Status { instances, .. } =
            ask_host(client, &self.host, &request).await?
            && let Some(left) = instances.iter().find(|seen| {
                matches!(seen.process, ProcessState::Running { .. })
                    && specs.iter().any(|(dbid, _)| *dbid == seen.dbid)
            })
        {
            if started.elapsed() >= client.timeouts.stall() {
                let (dbid, host) = (left.dbid, &self.host.name);
                return Err(Error::Partial(format!(
                    "dbid {dbid} on {host} did not stop; try again"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
