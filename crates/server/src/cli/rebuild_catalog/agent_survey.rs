//! The survey of the agents: those that were named, then the others that their stored catalog
//! backups list.
//!
//! Each agent is asked once. One that does not answer in time is reported.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_cluster::{
    AgentRequest, AgentResponse, AgentTarget, ClusterInventory, Host, HostInventory,
    MachineRequest, ask_agent, ask_machine, newest_backup,
};
use outrigger_wal::InstanceId;
use tokio::task::JoinSet;

use super::super::admin_client::AdminClient;
use crate::Error;

/// A connected agent answers at once, but reading its control files may take a while.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of the survey.
pub(super) struct AgentSurvey {
    /// All known hosts.
    pub(super) hosts: Vec<Host>,
    /// The inventories of the agents that answered.
    pub(super) inventories: Vec<HostInventory>,
    /// The agents that did not answer, and why.
    pub(super) unreachable: Vec<(String, String)>,
}

fn addresses(inventory: &HostInventory) -> Vec<String> {
    inventory.agent.split(',').map(str::to_owned).collect()
}

impl AgentSurvey {
    /// Returns the addresses of the agents that answered, and the `listed` ones.
    pub(super) fn agents(&self, listed: Vec<Vec<String>>) -> Vec<Vec<String>> {
        let answered = self.inventories.iter().map(addresses);
        let mut agents: Vec<_> = answered.filter(|at| !listed.contains(at)).collect();
        agents.extend(listed);
        agents
    }

    /// Returns the host with this name.
    ///
    /// # Errors
    /// The host is unknown.
    pub(super) fn host(&self, name: &str) -> Result<&Host, Error> {
        let host = self.hosts.iter().find(|host| host.name == name);
        host.ok_or_else(|| Error::refused(format!("there is no host {name:?}")))
    }
}

/// Asks all agents what they hold.
///
/// # Errors
/// No agent has a usable catalog backup.
pub(super) async fn survey_agents(
    client: &AdminClient,
    named: &[Host],
) -> Result<AgentSurvey, Error> {
    let (mut found, mut silent) = ask_all(client, named.to_vec()).await;
    let no = |refusal: outrigger_cluster::CatalogRecoveryError| {
        let reasons: Vec<_> =
            silent.iter().map(|(at, reason)| format!("; {at}: {reason}")).collect();
        Error::refused(format!("{refusal}{}", reasons.concat()))
    };
    let (_, kept, _) = newest_backup(&found).map_err(no)?;
    // The backup of a copy lists the agents of its original, which must not get the orders. This
    // also tells the client which cluster it means.
    for inventory in &found {
        let agent = AgentTarget::of_host(&client.cluster, &inventory.host, &addresses(inventory));
        let request = MachineRequest::Describe { resolve: None };
        if let Some(reason) = ask_machine(&agent, &request, RESPONSE_TIMEOUT).await?.stays_out {
            return Err(Error::refused(format!("the agent at {}: {reason}", inventory.agent)));
        }
    }
    let known: BTreeSet<_> = found.iter().map(|at| at.host.clone()).collect();
    let missing = |host: &&Host| {
        let asked = named.iter().any(|at| at.agent_addresses == host.agent_addresses);
        !known.contains(&host.name) && !asked
    };
    let further: Vec<Host> = kept.rows.hosts.values().filter(missing).cloned().collect();
    let (more, quiet) = ask_all(client, further).await;
    found.extend(more);
    silent.extend(quiet);
    // One of the additional agents may hold a newer backup.
    let hosts = newest_backup(&found).map(|(_, kept, _)| kept.rows.hosts).unwrap_or_default();
    for (at, _) in &mut silent {
        let named = hosts.values().find(|host| host.agent_addresses.contains(at));
        if let Some(host) = named {
            at.clone_from(&host.name);
        }
    }
    found.sort_by(|a, b| a.host.cmp(&b.host));
    found.dedup_by(|a, b| a.host == b.host);
    Ok(AgentSurvey {
        hosts: hosts.into_values().collect(),
        inventories: found,
        unreachable: silent,
    })
}

async fn ask_all(
    client: &AdminClient,
    hosts: Vec<Host>,
) -> (Vec<HostInventory>, Vec<(String, String)>) {
    let time_limit = client.timeouts.response().min(RESPONSE_TIMEOUT);
    let mut asked = JoinSet::new();
    for host in hosts {
        // Agents of different clusters must all answer, so that the plan can refuse them.
        let agent = AgentTarget::at(
            &client.cluster.for_cluster(outrigger_wal::ClusterId::default()),
            &host.agent_addresses,
        );
        asked.spawn(async move {
            let reason = match ask_agent(&agent, &AgentRequest::Inspect, time_limit).await {
                Ok(AgentResponse::Inventory {
                    cluster,
                    host: name,
                    coordinator_epoch,
                    catalog_backup: kept,
                    instances,
                }) => {
                    let agent = host.agent_addresses.join(",");
                    return Ok(HostInventory {
                        agent,
                        cluster,
                        host: name,
                        coordinator_epoch,
                        backup: kept,
                        instances,
                    });
                }
                Ok(_) => "it sent an unexpected answer; is it of another release?".to_owned(),
                Err(error) => error.to_string(),
            };
            Err((host.name, reason))
        });
    }
    let mut found = Vec::new();
    let mut silent = Vec::new();
    while let Some(answer) = asked.join_next().await {
        match answer {
            Ok(Ok(host)) => found.push(host),
            Ok(Err(quiet)) => silent.push(quiet),
            Err(error) => silent.push(("?".to_owned(), error.to_string())),
        }
    }
    silent.sort();
    (found, silent)
}

/// Removes an instance from the inventory: the coordinator that an interrupted command has created.
pub(super) fn without_instance(
    mut found: ClusterInventory,
    instance: Option<InstanceId>,
) -> ClusterInventory {
    for host in &mut found.hosts {
        host.instances.retain(|holding| Some(holding.spec.instance) != instance);
    }
    found
}
