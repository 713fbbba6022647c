//! The creation of a cluster.
//!
//! 1. The agents are asked whether they remember an interrupted creation, and check the data
//!    directories. Nothing has changed so far.
//! 2. Each agent is claimed for the cluster, and those that vote get the first configuration of the
//!    catalog.
//! 3. The command has an agent start the coordinator.
//! 4. The coordinator gets the layout, and starts all other instances itself.
//! 5. The command waits until they are in sync, and until their heartbeats arrive.
//!
//! An existing cluster is never changed. An interrupted creation continues when the command is
//! repeated with the same file: all identities are derived from the cluster's own, which the agents
//! remember.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use outrigger_cluster::internals::admin::{Answer, ClusterSpec, Request};
use outrigger_cluster::internals::placement::{
    CATALOG, HostSpec, Layout, PlacedInstance, Role, plan,
};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ArchiveSettings, ClusterConfig, ClusterRunState,
    DesiredState, FollowSettings, Host, Instance, InstanceSpec, NewDataDir, ProcessState,
    StoredCatalogBackup, ask_agent, ask_coordinator, first_voters, read_voters,
};
use outrigger_input::read_config;
use outrigger_net::internals::rpc::{Encoding, RpcClient};
use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterList};
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, MIN_SEGMENT_BYTES};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

use super::archive;
use super::heartbeat_check::wait_for_heartbeats;
use super::sync_wait::wait_in_sync;
use crate::Error;
use crate::output::print_line;
use crate::wait_progress::WaitProgress;

/// The time limit of one request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a starting coordinator is asked again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(super) const REPEAT: &str = "remove the cause, then run `outrigger init` again";

/// Reads a cluster file, and places the instances.
///
/// # Errors
/// The file is wrong, or its hosts do not suffice.
pub(crate) fn plan_cluster(file: &Path) -> Result<(ClusterConfig, Layout), Error> {
    let config: ClusterConfig = read_config(file)?;
    let layout = plan(&config.layout_request())
        .map_err(|refusal| Error::Plan { path: file.to_owned(), refusal: Box::new(refusal) })?;
    Ok((config, layout))
}

/// Returns each host of a cluster file with its row in the catalog.
pub(crate) fn catalog_hosts(config: &ClusterConfig) -> impl Iterator<Item = (HostSpec, Host)> {
    let hosts = config.layout_request().hosts.into_iter().zip(&config.hosts);
    hosts.map(|(host, written)| {
        let row = Host {
            name: host.name.clone(),
            addresses: host.addresses.clone(),
            agent_addresses: written.agent.clone(),
            rack: host.rack.clone(),
            storage: host.storage.clone(),
            program: config.program().map(str::to_owned),
        };
        (host, row)
    })
}

/// Creates a cluster, and returns the address of its coordinator. `timeout` limits each step.
///
/// # Errors
/// The step that failed. Repeating the call continues there.
pub(crate) async fn create_cluster(
    client: &RpcClient,
    config: &ClusterConfig,
    layout: &Layout,
    show_progress: bool,
    timeout: Duration,
) -> Result<String, Error> {
    let creation = ClusterCreation::begin(client, config, layout, show_progress, timeout).await?;
    creation.start(BTreeMap::new(), None).await
}

/// Returns the cluster whose interrupted creation the agents remember, or a new one.
///
/// # Errors
/// The agents belong to several clusters, or only some of them belong to one that has run.
async fn existing_or_new_cluster(
    client: &RpcClient,
    config: &ClusterConfig,
    timeout: Duration,
) -> Result<ClusterId, Error> {
    let mut found = BTreeSet::new();
    let mut unclaimed = None;
    let mut in_use = None;
    for host in &config.hosts {
        let agent = AgentTarget::at(&client.for_cluster(ClusterId::default()), &host.agent);
        match ask_agent(&agent, &AgentRequest::Inspect, timeout).await? {
            AgentResponse::Inventory { generation_state, catalog_backup, .. }
                if generation_state.generation() != ClusterId::default() =>
            {
                let cluster = generation_state.generation();
                found.insert(cluster);
                if has_been_created(cluster, catalog_backup)? {
                    in_use = Some((host, cluster));
                }
            }
            _ => unclaimed = Some(host),
        }
    }

    // This is no interrupted creation. Going on would start a second coordinator with the identity
    // of the existing one.
    if let (Some((used, cluster)), Some(new)) = (in_use, unclaimed) {
        return Err(Error::refused(format!(
            "the agent at {} belongs to cluster {cluster}, but the one at {} does not; nothing \
             was changed. Give a new cluster its own agents, or use `outrigger recover` for a \
             host that was replaced",
            used.agent.join(", "),
            new.agent.join(", ")
        )));
    }

    let mut found = found.into_iter();
    match (found.next(), found.next()) {
        (Some(cluster), None) => Ok(cluster),
        (None, _) => Ok(ClusterId::first(outrigger_node::internals::random()?)),
        (Some(one), Some(other)) => Err(Error::Partial(format!(
            "the agents belong to several clusters ({one}, {other}); give the new cluster its \
             own agents"
        ))),
    }
}

/// Returns whether an agent's backup of the catalog shows that the creation has finished.
fn has_been_created(
    cluster: ClusterId,
    stored: Option<StoredCatalogBackup>,
) -> Result<bool, Error> {
    let Some(stored) = stored else { return Ok(false) };
    let backup = stored.decode().map_err(|error| {
        Error::refused(format!("the backup of cluster {cluster} cannot be read: {error}"))
    })?;
    Ok(backup.rows.run_state != ClusterRunState::Creating)
}

/// A cluster whose agents are claimed. A restore puts its data in place before [`Self::start`].
pub(super) struct ClusterCreation<'a> {
    config: &'a ClusterConfig,
    layout: &'a Layout,
    pub(super) cluster: ClusterId,
    pub(super) client: RpcClient,
    pub(super) show_progress: bool,
    /// The time limit of each step.
    pub(super) timeout: Duration,
}

impl<'a> ClusterCreation<'a> {
    /// Claims the agents. No process starts yet.
    pub(super) async fn begin(
        client: &RpcClient,
        config: &'a ClusterConfig,
        layout: &'a Layout,
        show_progress: bool,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let cluster = existing_or_new_cluster(client, config, timeout.min(REQUEST_TIMEOUT)).await?;
        archive::check_free(config.archive(), cluster).await?;

        let client = client.for_cluster(cluster);
        let creation = Self { config, layout, cluster, client, show_progress, timeout };
        creation.check_data_dirs().await?;
        creation.claim_agents().await?;
        creation.report(&format!(
            "claimed {} agents for cluster {cluster}; {} of them vote",
            config.hosts.len(),
            creation.voters().len()
        ))?;
        Ok(creation)
    }

    pub(super) fn report(&self, text: &str) -> Result<(), Error> {
        if self.show_progress { print_line(format_args!("{text}")) } else { Ok(()) }
    }

    /// Creates the coordinator and the instances, and returns the coordinator's address. `settings`
    /// and `follow` are those of a restore.
    pub(super) async fn start(
        &self,
        settings: BTreeMap<String, u64>,
        follow: Option<FollowSettings>,
    ) -> Result<String, Error> {
        let progress = WaitProgress::new("waiting for the coordinator", self.show_progress);
        let address = self.start_coordinator().await?;
        drop(progress);
        self.report(&format!("the coordinator runs at {address}"))?;
        self.submit_plan(&address, settings).await?;

        let state = wait_in_sync(self, &address).await?;
        self.configure_archive(&address, follow).await?;
        wait_for_heartbeats(&self.client, &address, self.timeout).await?;

        self.report(&format!(
            "{} instances of {} contents are up and in sync",
            state.instances.len(),
            state.shards.iter().filter(|shard| shard.shard != CATALOG).count()
        ))?;
        Ok(address)
    }

    async fn configure_archive(
        &self,
        address: &str,
        follow: Option<FollowSettings>,
    ) -> Result<(), Error> {
        let wanted = ArchiveSettings {
            location: self.config.archive(),
            options: self.config.archive_options(),
            follow,
            was_shortened: false,
        };
        if wanted == ArchiveSettings::default() {
            return Ok(());
        }

        // A repeated command must not undo what an administrator has changed since.
        if archive::report(&self.client, address, self.timeout).await?.is_some() {
            return Ok(());
        }
        self.execute(address, &wanted.replacing(None)).await
    }

    /// Derives an identity from the cluster's, so that a repeated creation gets the same one.
    fn derived_id(&self, purpose: &str) -> u128 {
        let mut input = self.cluster.0.to_le_bytes().to_vec();
        input.extend_from_slice(purpose.as_bytes());
        xxh3_128(&input)
    }

    fn instance(&self, placed: &PlacedInstance) -> InstanceId {
        InstanceId(self.derived_id(&format!("instance {}", placed.dbid)))
    }

    /// Returns the addresses of the agents that vote at first.
    fn voters(&self) -> Vec<Vec<String>> {
        let hosts: Vec<_> = catalog_hosts(self.config).map(|(_, row)| row).collect();
        let coordinator = self.layout.replica(CATALOG, Role::Primary);
        let voters = first_voters(&hosts, coordinator.map_or("", |placed| &placed.location.host));
        voters.into_iter().map(|host| host.agent_addresses.clone()).collect()
    }

    /// Returns the first configuration of the catalog. Only the coordinator is in sync.
    fn initial_catalog_config(&self) -> Result<ShardConfig, Error> {
        let coordinator = self.coordinator()?;
        let mut replicas = vec![ReplicaInfo { is_member: true, ..self.replica_info(coordinator) }];
        if let Some(standby) = self.layout.replica(CATALOG, Role::Mirror) {
            replicas.push(self.replica_info(standby));
        }

        Ok(ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: self.instance(coordinator),
            replicas,
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        })
    }

    /// Describes a replica that is empty, and not in sync yet.
    fn replica_info(&self, placed: &PlacedInstance) -> ReplicaInfo {
        ReplicaInfo {
            instance: self.instance(placed),
            addresses: self.layout.addresses(&placed.location),
            is_member: false,
            durable: DurableMark::NONE,
            excluded: false,
            kind: ReplicaKind::Full,
            command_version: 0,
        }
    }

    fn coordinator(&self) -> Result<&PlacedInstance, Error> {
        self.layout
            .replica(CATALOG, Role::Primary)
            .ok_or_else(|| Error::partial("the plan has no coordinator"))
    }

    /// Has each agent check the directories of its instances, before anything is changed.
    async fn check_data_dirs(&self) -> Result<(), Error> {
        for host in &self.config.hosts {
            let here =
                self.layout.instances.iter().filter(|placed| placed.location.host == host.name());
            let dirs = here
                .map(|placed| NewDataDir {
                    instance: self.instance(placed),
                    path: placed.location.data_dir.clone(),
                })
                .collect();
            let ask = AgentRequest::CheckNewDirs { dirs };
            let agent = AgentTarget::of_host(&self.client, host.name(), &host.agent);
            match ask_agent(&agent, &ask, REQUEST_TIMEOUT).await? {
                AgentResponse::Denied(denial) => {
                    let text = format!("the agent of host {}: {denial}", host.name());
                    return Err(Error::refused(text));
                }
                answer => expect_accepted(&host.agent, answer)?,
            }
        }

        Ok(())
    }

    /// Binds each agent to this cluster, and gives the first voters their votes.
    async fn claim_agents(&self) -> Result<(), Error> {
        let voters = VoterList::new(self.voters());
        let first = RegisterValue { config: self.initial_catalog_config()?, voters };

        // S8: once anybody has voted, an agent without a vote may have lost it. It must not come
        // back under its first id; the coordinator gives it a new one.
        let found = read_voters(&self.client, self.voters(), REQUEST_TIMEOUT).await;
        let mut votes = found.into_iter().filter_map(|answer| answer.vote);
        let has_voted = votes.any(|vote| vote.promised() != first.config.epoch);

        for host in &self.config.hosts {
            let agent = AgentTarget::of_host(&self.client, host.name(), &host.agent);
            let ask = AgentRequest::Claim { cluster: self.cluster, host: host.name().to_owned() };
            expect_accepted(&host.agent, ask_agent(&agent, &ask, REQUEST_TIMEOUT).await?)?;

            if has_voted {
                continue;
            }
            let listed = first.voters.iter().find(|(_, addresses)| *addresses == host.agent);
            let Some((voter_id, _)) = listed else { continue };

            let body = Acceptor::create(self.cluster, voter_id, first.clone())
                .and_then(|voter| voter.encode())
                .map_err(Error::partial)?;
            let voter = AgentRequest::CreateVoter { body };
            expect_accepted(&host.agent, ask_agent(&agent, &voter, REQUEST_TIMEOUT).await?)?;
        }

        Ok(())
    }

    /// Creates and starts the coordinator, and returns its address.
    async fn start_coordinator(&self) -> Result<String, Error> {
        let placed = self.coordinator()?;
        let host = self.config.hosts.iter().find(|host| host.name() == placed.location.host);
        let agent_addresses = host.map(|host| host.agent.clone()).unwrap_or_default();
        let agent = AgentTarget::of_host(&self.client, &placed.location.host, &agent_addresses);
        let before = coordinator_status(&agent, placed).await;

        // Any coordinator has a higher epoch, so this order never overrides one of its own.
        let order = AgentRequest::SetDesiredStates {
            cluster: self.cluster,
            coordinator_epoch: 0,
            number: 0,
            specs: [(placed.dbid, self.coordinator_spec(placed))].into(),
            catalog_backup: None,
        };
        let has_served = match ask_agent(&agent, &order, REQUEST_TIMEOUT).await? {
            // The coordinator has already contacted this agent: an earlier attempt got this far.
            AgentResponse::Denied(Denial { reason: DenialReason::StaleEpoch, .. }) => true,
            answer => {
                expect_accepted(&agent_addresses, answer)?;
                false
            }
        };

        let revision_before = before.map(|status| status.revision);
        self.await_coordinator(&OrderedCoordinator { placed, agent, revision_before, has_served })
            .await
    }

    fn coordinator_spec(&self, placed: &PlacedInstance) -> InstanceSpec {
        let addresses = self.layout.addresses(&placed.location);
        let mut coordinators = addresses.clone();
        if let Some(standby) = self.layout.replica(CATALOG, Role::Mirror) {
            coordinators.extend(self.layout.addresses(&standby.location));
        }

        InstanceSpec {
            shard: CATALOG,
            instance: self.instance(placed),
            log: LogId(self.derived_id("catalog")),
            segment_bytes: MIN_SEGMENT_BYTES,
            addresses,
            data_dir: placed.location.data_dir.clone(),
            desired_state: DesiredState::New,
            run: 1,
            coordinators,
            voters: self.voters(),
            source: Vec::new(),
            max_rate_bytes: None,
            settings: self.config.coordinator_settings(),
            program: None,
        }
    }

    /// Waits until the coordinator answers, and returns the address at which it does.
    async fn await_coordinator(&self, ordered: &OrderedCoordinator<'_>) -> Result<String, Error> {
        let addresses = self.layout.addresses(&ordered.placed.location);
        let deadline = Instant::now() + self.timeout;

        // The coordinator may be reachable on one network only.
        for address in addresses.iter().cycle() {
            let answer =
                ask_coordinator(&self.client, address, &Request::State, REQUEST_TIMEOUT).await;
            if let Ok(Answer::State(_)) = answer {
                return Ok(address.clone());
            }

            let is_late = Instant::now() >= deadline;
            ordered.check_process(is_late).await?;
            if is_late && let Err(error) = answer {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Error::partial("the coordinator has no address"))
    }

    /// Sends the whole plan to the coordinator.
    async fn submit_plan(
        &self,
        address: &str,
        more_settings: BTreeMap<String, u64>,
    ) -> Result<(), Error> {
        let rows = self.layout.instances.iter().map(|placed| {
            let row = Instance {
                shard: placed.shard,
                instance: self.instance(placed),
                preferred_role: placed.role,
                host: placed.location.host.clone(),
                addresses: self.layout.addresses(&placed.location),
                data_dir: placed.location.data_dir.clone(),
                desired_state: DesiredState::New,
                run: 1,
                max_rate_bytes: None,
                may_be_rebuilding: false,
            };
            (placed.dbid, row)
        });

        let spec = ClusterSpec {
            name: self.config.name.clone(),
            hosts: catalog_hosts(self.config).map(|(_, row)| row).collect(),
            rows: rows.collect(),
            segment_bytes: Some(self.config.segment_bytes),
            settings: self.config.settings().into_iter().chain(more_settings).collect(),
        };
        self.execute(address, &Request::CreateCluster(spec)).await
    }

    pub(super) async fn execute(&self, address: &str, request: &Request) -> Result<(), Error> {
        match ask_coordinator(&self.client, address, request, self.timeout).await? {
            Answer::Done { .. } => Ok(()),
            Answer::Denied(Denial { text, .. }) => Err(Error::refused(text)),
            _ => Err(Error::partial("the coordinator sent an unexpected answer")),
        }
    }
}

/// A coordinator whose agent has been told to start it.
struct OrderedCoordinator<'a> {
    placed: &'a PlacedInstance,
    agent: AgentTarget,
    /// The revision of the agent's status before that order, if it had the coordinator already.
    revision_before: Option<u64>,
    /// Whether the coordinator has served before this command.
    has_served: bool,
}

impl OrderedCoordinator<'_> {
    /// Fails if the agent shows that waiting longer is of no use.
    async fn check_process(&self, is_late: bool) -> Result<(), Error> {
        let Some(status) = coordinator_status(&self.agent, self.placed).await else {
            return Ok(());
        };

        // An exit from before this command may have a cause that is gone.
        let is_recent = Some(status.revision) != self.revision_before;
        match status.process {
            ProcessState::Exited { text, .. } if is_late || is_recent => {
                let host = &self.placed.location.host;
                Err(Error::NoCoordinator(format!("on {host}, {text}; {REPEAT}")))
            }
            ProcessState::Stopped if self.has_served => Err(Error::refused(
                "the cluster exists already, and is stopped; start it with \
                 `outrigger start --cluster FILE.toml`",
            )),
            _ => Ok(()),
        }
    }
}

/// What an agent reports about the coordinator's process.
struct CoordinatorStatus {
    /// The revision of the agent's whole status.
    revision: u64,
    process: ProcessState,
}

async fn coordinator_status(
    agent: &AgentTarget,
    placed: &PlacedInstance,
) -> Option<CoordinatorStatus> {
    let answer =
        ask_agent(agent, &AgentRequest::Watch { known_revision: None }, REQUEST_TIMEOUT).await;
    let Ok(AgentResponse::Status { revision, instances, .. }) = answer else { return None };
    let coordinator = instances.into_iter().find(|instance| instance.dbid == placed.dbid)?;
    Some(CoordinatorStatus { revision, process: coordinator.process })
}

fn expect_accepted(agent: &[String], reply: AgentResponse) -> Result<(), Error> {
    match reply {
        AgentResponse::Accepted { .. } => Ok(()),
        AgentResponse::Denied(Denial { text, .. }) => Err(Error::peer(
            agent.join(", "),
            "the agent refused the request",
            text,
            "give the cluster its own agents",
        )),
        _ => Err(Error::Partial(format!(
            "the agent at {} sent an unexpected answer",
            agent.join(", ")
        ))),
    }
}
