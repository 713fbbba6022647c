//! `outrigger start --readdress` and `--new-id`: a cluster whose hosts have other addresses.
//!
//! 1. The command asks the agents at their new addresses, and takes the old ones from their backup
//!    of the catalog.
//! 2. It checks that the cluster has left its old addresses, or that all machines are copies.
//! 3. The agents stop what runs. Copies get a new cluster id.
//! 4. The agents retire the old addresses, and start the coordinator at its new one.
//! 5. The coordinator records the new addresses of all others.
//!
//! Until step 5, the catalog and the voters have the old addresses, at which the originals of
//! copied machines may run. That is why the agents retire those before any process starts. Roles
//! and data stay, and an interrupted command can be repeated.

use std::time::Duration;

use outrigger_cluster::internals::admin::Request;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ArchiveSettings, CATALOG, CatalogBackup,
    CatalogState, Dbid, DesiredState, Host, InstanceSpec, MachineReport, MachineRequest,
    PROBE_TIMEOUT, ProcessState, StoredCatalogBackup, addresses_in_use, ask_agent, ask_machine,
    find_neighbours, readdressed,
};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{RpcClient, RpcTarget};
use outrigger_replica::internals::Denial;
use outrigger_wal::ClusterId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::unexpected_answer;
use super::network_check;
use super::page::Page;
use crate::Error;
use crate::output::print_error;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the hosts have other addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Machines {
    /// The cluster has left its old addresses.
    Moved,
    /// The machines are copies, and the cluster may still run at its old addresses.
    Copied,
}

/// Records the addresses of these hosts, and points the client at the coordinator's new ones.
///
/// # Errors
/// The hosts do not fit the cluster, too few agents answer, a cluster that has moved still answers
/// at its old addresses, or no coordinator starts.
pub(super) async fn readdress(
    client: &mut AdminClient,
    confirm: Confirm,
    hosts: Vec<Host>,
    machines: Machines,
) -> Result<(), Error> {
    let mut agents = find_agents(client, &hosts).await?;
    let old = newest_catalog(&agents)?;
    let new = readdressed(&old, &hosts).map_err(Error::refused)?;
    check_enough_agents(agents.len(), old.hosts.len(), machines)?;

    let cluster = match machines {
        Machines::Moved => check_moved(client, &agents, &old).await?,
        Machines::Copied => check_copied(&agents, &old)?,
    };

    // If an agent has the new id already, an interrupted command has had it confirmed.
    if agents.iter().all(|agent| agent.cluster != cluster) {
        check_no_shared_address(&old, &new)?;
        confirm_new_id(client, confirm)?;
    }

    let plan = "stop all instances, record the addresses of the file, and start them again";
    confirm.dry_run.stop_for(&client.address.label(), plan, client.json)?;
    client.cluster.client = client.cluster.for_cluster(cluster);
    client.address.coordinator = coordinators(&new).join(",");

    // Repeating a command that has succeeded must not stop the cluster.
    let takes_part = agents.iter().all(|agent| agent.machine.quarantine_reason.is_none());
    if new.hosts == old.hosts && takes_part && is_recorded(client, &new).await {
        return Ok(());
    }

    let reached: Vec<_> = agents.iter().map(|agent| agent.host.clone()).collect();
    network_check::check(&client.cluster, &reached, &[], client.timeouts.stall()).await?;

    stop_instances(client, &agents).await?;
    assign_cluster_id(client, &mut agents, cluster).await?;
    if machines == Machines::Moved {
        check_instances_gone(&client.cluster, cluster, &old, &new).await?;
    }

    // ORDER: no coordinator starts before all agents have the new addresses, because its new epoch
    // would lock this command out.
    move_agents(client, &agents, &old, &new).await?;
    start_coordinators(client, &agents, &new).await?;
    record_addresses(client, hosts).await?;

    if machines == Machines::Copied {
        print_error(format_args!("the copies are cluster {cluster} now, without an archive"));
    }
    let address = &client.address.coordinator;
    print_error(format_args!(
        "the new addresses are recorded; save them with `outrigger context save NAME --cluster \
         FILE`, or set OUTRIGGER_COORDINATOR={address}"
    ));
    Ok(())
}

/// Returns the newest of the agents' backups of the catalog.
fn newest_catalog(agents: &[HostAgent]) -> Result<CatalogState, Error> {
    let Some(newest) = agents.iter().filter_map(|agent| agent.backup.as_ref()).max() else {
        return Err(Error::refused("no agent knows a cluster; `outrigger init` creates one"));
    };

    match newest.decode() {
        Ok(CatalogBackup { rows, .. }) => Ok(rows),
        Err(error) => {
            Err(Error::refused(format!("the backup of the catalog cannot be read: {error}")))
        }
    }
}

/// A move needs a majority of the agents. Copies need all, because each must get the new id.
fn check_enough_agents(found: usize, all: usize, machines: Machines) -> Result<(), Error> {
    if found * 2 <= all || (machines == Machines::Copied && found < all) {
        return Err(Error::refused(format!(
            "the agents of {found} of {all} hosts answer; start the others"
        )));
    }
    Ok(())
}

/// An order that falls back to an address of the original would be obeyed there, because the
/// original has the same identities until the copies have their new id.
fn check_no_shared_address(old: &CatalogState, new: &CatalogState) -> Result<(), Error> {
    if let Some(address) = addresses_in_use(new).intersection(&addresses_in_use(old)).next() {
        return Err(Error::refused(format!(
            "{address} is also an address of the original; list only addresses that belong to the \
             copies alone"
        )));
    }
    Ok(())
}

fn confirm_new_id(client: &AdminClient, confirm: Confirm) -> Result<(), Error> {
    let mut plan = Page::default();
    plan.line("plan: give these machines a new cluster id, and detach them from their archive");
    plan.line("this cannot be undone; if the cluster has merely moved, use --readdress");
    confirm.plan_for(&client.address.label(), &plan, client.json, "Are these machines copies?")
}

async fn stop_instances(client: &AdminClient, agents: &[HostAgent]) -> Result<(), Error> {
    // ORDER: the coordinators stop first, so that nothing fails over.
    for agent in agents {
        agent.stop(client, |spec| spec.shard == CATALOG).await?;
    }
    for agent in agents {
        agent.stop(client, |spec| spec.shard != CATALOG).await?;
    }
    Ok(())
}

/// Gives the id of the new cluster to the copies that do not have it yet.
async fn assign_cluster_id(
    client: &AdminClient,
    agents: &mut [HostAgent],
    cluster: ClusterId,
) -> Result<(), Error> {
    for agent in agents.iter_mut().filter(|agent| agent.cluster != cluster) {
        agent.ask_machine(client, &MachineRequest::NewId { cluster }).await?;
        agent.cluster = cluster;
    }
    Ok(())
}

/// Has each agent retire the old addresses, and gives its coordinator or standby the new ones.
async fn move_agents(
    client: &AdminClient,
    agents: &[HostAgent],
    old: &CatalogState,
    new: &CatalogState,
) -> Result<(), Error> {
    let mut retired = addresses_in_use(old);
    for (_, spec) in agents.iter().flat_map(|agent| &agent.specs) {
        retired.extend(spec.voters.iter().flatten().cloned());
    }

    let request = MachineRequest::Move { old: retired, new: addresses_in_use(new) };
    for agent in agents {
        agent.ask_machine(client, &request).await?;
        agent.send(client, agent.moved_coordinators(new)).await?;
    }
    Ok(())
}

async fn start_coordinators(
    client: &AdminClient,
    agents: &[HostAgent],
    new: &CatalogState,
) -> Result<(), Error> {
    for agent in agents {
        for (dbid, _) in agent.moved_coordinators(new) {
            agent.instruct(client, &AgentRequest::SetRunning { dbid, up: true }).await?;
        }
    }
    Ok(())
}

/// Has the coordinator record the hosts, as soon as it has started.
async fn record_addresses(client: &AdminClient, hosts: Vec<Host>) -> Result<(), Error> {
    let request = Request::Readdress { hosts };
    let started = Instant::now();
    while let Err(error) = client.execute(&request).await {
        if started.elapsed() >= client.timeouts.stall() {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether a coordinator serves, and has only the new addresses for all replicas.
async fn is_recorded(client: &AdminClient, new: &CatalogState) -> bool {
    let in_use = addresses_in_use(new);
    client.state().await.is_ok_and(|state| {
        let replicas = state.shards.iter().flat_map(|shard| &shard.replicas);
        replicas.flat_map(|replica| &replica.addresses).all(|address| in_use.contains(address))
    })
}

/// Checks that no other agent of the cluster answers at an old address, neither here nor on any of
/// the hosts. Returns the id of the cluster.
async fn check_moved(
    client: &AdminClient,
    agents: &[HostAgent],
    old: &CatalogState,
) -> Result<ClusterId, Error> {
    let cluster = agents.first().map(|agent| agent.cluster).unwrap_or_default();
    if let Some(other) = agents.iter().find(|agent| agent.cluster != cluster) {
        return Err(other.misplaced());
    }

    let max_wait = client.timeouts.response() + PROBE_TIMEOUT;
    let mut probes = JoinSet::new();
    for agent in agents {
        let target = agent.target(client);
        probes.spawn(async move { ask_machine(&target, &MachineRequest::Probe, max_wait).await });
    }

    let addresses = old.hosts.values().flat_map(|host| host.agent_addresses.clone());
    let mut neighbours = find_neighbours(&client.cluster.for_cluster(cluster), addresses).await;
    for report in probes.join_all().await {
        neighbours.extend(report?.neighbours);
    }

    // A host may have kept an address, at which its own agent answers.
    neighbours.retain(|neighbour| {
        agents.iter().all(|own| own.machine.incarnation != Some(neighbour.incarnation))
    });
    match neighbours.into_iter().map(|neighbour| neighbour.address).min() {
        Some(address) => Err(still_answers(&address)),
        None => Ok(cluster),
    }
}

/// Checks that no instance has outlived its agent at an old address. Those of the agents that
/// answer are stopped.
async fn check_instances_gone(
    client: &RpcClient,
    cluster: ClusterId,
    old: &CatalogState,
    new: &CatalogState,
) -> Result<(), Error> {
    let in_use = addresses_in_use(new);
    let mut probes = JoinSet::new();
    for row in old.instances.values() {
        let addresses =
            row.addresses.iter().filter(|address| !in_use.contains(*address)).cloned().collect();
        let shard = row.shard;
        let instance = row.instance;
        let target = RpcTarget { addresses, cluster, shard, instance, role: Role::Operator };
        let client = client.for_cluster(cluster);
        probes.spawn(async move {
            timeout(PROBE_TIMEOUT, client.connect(&target)).await.ok()?.ok()?;
            Some(target.addresses.join(", "))
        });
    }

    match probes.join_all().await.into_iter().flatten().min() {
        Some(address) => Err(still_answers(&address)),
        None => Ok(()),
    }
}

fn still_answers(address: &str) -> Error {
    Error::refused(format!(
        "the cluster still answers at its old address {address}. If it has moved, switch the old \
         machines off first; if the new ones are copies, use --new-id instead of --readdress"
    ))
}

/// Checks that every machine is a copy. Returns the id for the copies: that of an interrupted
/// command, or else a new one.
fn check_copied(agents: &[HostAgent], old: &CatalogState) -> Result<ClusterId, Error> {
    if ArchiveSettings::of(old)?.follow.is_some() {
        return Err(Error::refused("a second site cannot be copied; restore its archive instead"));
    }

    let mut new_id = None;
    for agent in agents {
        // An agent of an unrelated cluster has a backup of that cluster. A backup that cannot be
        // decoded names no cluster.
        let backup =
            agent.backup.as_ref().and_then(|stored| stored.decode().ok()).unwrap_or_default();
        if backup.rows.cluster != old.cluster {
            return Err(agent.misplaced());
        }

        if Some(agent.cluster) != old.cluster {
            // An interrupted command has given this agent an id, which all copies must share.
            if *new_id.get_or_insert(agent.cluster) != agent.cluster {
                return Err(agent.misplaced());
            }
        } else if agent.machine.quarantine_reason.is_none() {
            return Err(Error::refused(format!(
                "the agent at {} takes part in cluster {}, so its machine is not a copy; nothing \
                 was changed",
                agent.host.agent_addresses.join(", "),
                agent.cluster
            )));
        }
    }

    match new_id {
        Some(cluster) => Ok(cluster),
        None => Ok(ClusterId::first(outrigger_node::internals::random()?)),
    }
}

/// Returns the specification of a stopped coordinator or standby with its new addresses.
fn moved_coordinator(
    dbid: Dbid,
    spec: &InstanceSpec,
    new: &CatalogState,
) -> Option<(Dbid, InstanceSpec)> {
    let (_, row) = new.row_of(spec.instance)?;
    if row.shard != CATALOG || row.desired_state == DesiredState::Removed {
        return None;
    }

    // The coordinator finds out which of the agents vote.
    let agents = new.hosts.values().map(|host| host.agent_addresses.clone());
    let spec = InstanceSpec {
        addresses: row.addresses.clone(),
        coordinators: coordinators(new),
        voters: agents.collect(),
        desired_state: DesiredState::Down,
        ..spec.clone()
    };
    Some((dbid, spec))
}

fn coordinators(state: &CatalogState) -> Vec<String> {
    let rows = state.instances.values().filter(|row| row.shard == CATALOG);
    rows.flat_map(|row| row.addresses.clone()).collect()
}

/// An agent that answers at its new address.
struct HostAgent {
    host: Host,
    /// The name of the host according to the agent.
    name: String,
    cluster: ClusterId,
    coordinator_epoch: u64,
    backup: Option<StoredCatalogBackup>,
    specs: Vec<(Dbid, InstanceSpec)>,
    machine: MachineReport,
}

/// Returns the agents that answer. The others learn their addresses from the coordinator later.
async fn find_agents(client: &AdminClient, hosts: &[Host]) -> Result<Vec<HostAgent>, Error> {
    let mut agents = Vec::new();
    for host in hosts {
        let target = AgentTarget::at(
            &client.cluster.for_cluster(ClusterId::default()),
            &host.agent_addresses,
        );

        match ask_agent(&target, &AgentRequest::Inspect, client.timeouts.response()).await {
            Ok(AgentResponse::Inventory {
                generation_state,
                host: Some(name),
                coordinator_epoch,
                catalog_backup: backup,
                instances,
                ..
            }) => {
                let specs = instances.into_iter().map(|found| (found.dbid, found.spec)).collect();
                let cluster = generation_state.generation();
                let host = host.clone();
                let machine = MachineReport::default();
                let agent =
                    HostAgent { host, name, cluster, coordinator_epoch, backup, specs, machine };
                if agent.name != agent.host.name {
                    return Err(agent.misplaced());
                }

                let request = MachineRequest::Describe { resolve: None };
                agents.push(HostAgent {
                    machine: agent.ask_machine(client, &request).await?,
                    ..agent
                });
            }
            Ok(AgentResponse::Inventory { host: None, .. }) => {
                let reason = format!("the agent of host {} belongs to no cluster", host.name);
                return Err(Error::refused(reason));
            }
            Ok(AgentResponse::Denied(Denial { text, .. })) => {
                return Err(Error::refused(format!("the agent of host {}: {text}", host.name)));
            }
            Ok(_) => {
                return Err(Error::refused(format!(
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
    /// Returns the coordinator or standby of this host with its new addresses.
    fn moved_coordinators(&self, new: &CatalogState) -> Vec<(Dbid, InstanceSpec)> {
        self.specs.iter().filter_map(|(dbid, spec)| moved_coordinator(*dbid, spec, new)).collect()
    }

    /// Returns the error for an agent that is not the one which the cluster file expects there.
    fn misplaced(&self) -> Error {
        Error::refused(format!(
            "{} is the agent of host {:?} in cluster {}; correct `agent` of {} in the cluster file",
            self.host.agent_addresses.join(", "),
            self.name,
            self.cluster,
            self.host.name
        ))
    }

    fn target(&self, client: &AdminClient) -> AgentTarget {
        AgentTarget::of_host(
            &client.cluster.for_cluster(self.cluster),
            &self.name,
            &self.host.agent_addresses,
        )
    }

    async fn ask(
        &self,
        client: &AdminClient,
        request: &AgentRequest,
    ) -> Result<AgentResponse, Error> {
        match ask_agent(&self.target(client), request, client.timeouts.response()).await? {
            AgentResponse::Denied(Denial { text, .. }) => {
                Err(Error::refused(format!("the agent of host {}: {text}", self.name)))
            }
            response => Ok(response),
        }
    }

    async fn instruct(&self, client: &AdminClient, request: &AgentRequest) -> Result<(), Error> {
        match self.ask(client, request).await? {
            AgentResponse::Accepted { .. } => Ok(()),
            _ => Err(unexpected_answer(&self.name)),
        }
    }

    async fn ask_machine(
        &self,
        client: &AdminClient,
        request: &MachineRequest,
    ) -> Result<MachineReport, Error> {
        Ok(ask_machine(&self.target(client), request, client.timeouts.response()).await?)
    }

    /// Replaces these specifications, in the name of the last coordinator that the agent obeyed.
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
            specs: specs.into_iter().collect(),
            catalog_backup: None,
        };
        self.instruct(client, &request).await
    }

    /// Stops the selected instances, and waits until they have exited.
    async fn stop(
        &self,
        client: &AdminClient,
        is_selected: fn(&InstanceSpec) -> bool,
    ) -> Result<(), Error> {
        let mut specs = self.specs.clone();
        specs.retain(|(_, spec)| is_selected(spec) && spec.desired_state != DesiredState::Removed);
        for (_, spec) in &mut specs {
            spec.desired_state = DesiredState::Down;
        }
        self.send(client, specs.clone()).await?;

        let request = AgentRequest::Watch { known_revision: None };
        let started = Instant::now();
        loop {
            let AgentResponse::Status { instances, .. } = self.ask(client, &request).await? else {
                return Err(unexpected_answer(&self.name));
            };

            let running = instances.iter().find(|instance| {
                matches!(instance.process, ProcessState::Running { .. })
                    && specs.iter().any(|(dbid, _)| *dbid == instance.dbid)
            });
            let Some(left) = running else { break };

            if started.elapsed() >= client.timeouts.stall() {
                let dbid = left.dbid;
                let host = &self.host.name;
                return Err(Error::Partial(format!(
                    "dbid {dbid} on {host} did not stop; try again"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }

        Ok(())
    }
}
