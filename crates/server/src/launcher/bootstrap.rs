//! The creation of a cluster: its agents are claimed, then its voters, its coordinator and its
//! instances are created.
//!
//! An existing cluster is never changed. An interrupted creation continues when the command is
//! repeated with the same file: all identities are derived from the cluster's own, which the agents
//! remember.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, ClusterSpec, ClusterState, InstanceState, Request, Task,
};
use outrigger_cluster::internals::placement::{
    CATALOG, HostSpec, Layout, PlacedInstance, Role, plan,
};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ArchiveSettings, ClusterConfig, ClusterRunState,
    DesiredState, FollowSettings, Host, Instance, InstanceSpec, NewDataDir, ProcessState,
    ask_agent, ask_coordinator, first_voters, read_config, read_voters,
};
use outrigger_net::internals::rpc::{Encoding, RpcClient};
use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterList};
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, MIN_SEGMENT_BYTES};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

use super::archive;
use super::host_survey::EXITED_PROCESS_TIMEOUT;
use crate::Error;
use crate::output::print_line;
use crate::wait_progress::WaitProgress;

/// The time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a starting coordinator is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REPEAT: &str = "remove the cause, then run `outrigger init` again";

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
            program: config.program.clone(),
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

/// Waits until every replica is in sync, and every primary serves.
///
/// # Errors
/// The replicas that are missing after the time limit.
async fn wait_in_sync(
    creation: &ClusterCreation<'_>,
    address: &str,
) -> Result<ClusterState, Error> {
    let ClusterCreation { ref client, show_progress, timeout, .. } = *creation;
    let ask = async |request| ask_coordinator(client, address, &request, REQUEST_TIMEOUT).await;
    let progress = WaitProgress::new("waiting for the instances", show_progress);
    let mut first_exit = None;
    let until = Instant::now() + timeout;

    loop {
        let mut missing = "the coordinator does not answer".to_owned();
        if let Ok(Answer::State(state)) = ask(Request::State).await {
            // A primary is in sync by definition, even if its process has never started.
            let waiting = |replica: &&outrigger_cluster::internals::admin::ReplicaState| {
                !replica.in_sync || !replica.is_reachable
            };
            let late: Vec<_> = state
                .shards
                .iter()
                .flat_map(|shard| shard.replicas.iter().filter(waiting).map(|_| &shard.note))
                .cloned()
                .collect();
            let unhealthy = state.unhealthy_shards();
            if late.is_empty() && unhealthy.is_empty() && !state.shards.is_empty() {
                return Ok(state);
            }

            missing = late.join("; ");
            if late.is_empty() {
                let shards = state.shards.iter().filter(|shard| unhealthy.contains(&shard.shard));
                missing = shards.map(|shard| shard.note.as_str()).collect::<Vec<_>>().join("; ");
            }
            let total = state.instances.len();
            progress.set(total.saturating_sub(late.len()), total, "instances are in sync");

            let ended: Vec<_> = state.instances.iter().filter_map(exit_reason).collect();
            if !ended.is_empty() {
                missing = ended.join("; ");
                let has_shut_down = matches!(state.run_state, ClusterRunState::ShutDown { .. });
                if first_exit.is_none() && (state.run_state.is_running() || has_shut_down) {
                    // The cause may be gone, and the agent's next attempt a minute away.
                    drop(ask(Request::Submit(Task::Start)).await);
                }

                if first_exit.get_or_insert_with(Instant::now).elapsed() >= EXITED_PROCESS_TIMEOUT {
                    return Err(Error::Partial(format!("{missing}; {REPEAT}")));
                }
            }
        }

        if Instant::now() >= until {
            return Err(Error::Partial(format!(
                "not in sync within {} s: {missing}; see `outrigger state -e`",
                timeout.as_secs()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the process of an instance has exited, if it has.
fn exit_reason(instance: &InstanceState) -> Option<String> {
    let Some(ProcessState::Exited { text, .. }) = &instance.process else { return None };
    Some(format!("{} is down: {text}", instance.label()))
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
                let backup =
                    catalog_backup.map(|stored| stored.decode()).transpose().map_err(|error| {
                        Error::refused(format!(
                            "the backup of cluster {cluster} cannot be read: {error}"
                        ))
                    })?;
                if backup.is_some_and(|backup| backup.rows.run_state != ClusterRunState::Creating) {
                    in_use = Some((host, cluster));
                }
            }
            _ => unclaimed = Some(host),
        }
    }

    // That cluster exists already. Going on would start a second coordinator with the identity of
    // its own.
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

pub(super) struct ClusterCreation<'a> {
    config: &'a ClusterConfig,
    layout: &'a Layout,
    pub(super) cluster: ClusterId,
    pub(super) client: RpcClient,
    pub(super) show_progress: bool,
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
            "claimed {} agents for cluster {cluster}, with {} votes",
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
        let wanted = ArchiveSettings {
            location: self.config.archive(),
            options: self.config.archive_options(),
            follow,
            was_shortened: false,
        };

        // A repeated command must not undo what an administrator has changed since.
        if wanted != ArchiveSettings::default()
            && archive::report(&self.client, &address, self.timeout).await?.is_none()
        {
            self.execute(&address, &wanted.replacing(None)).await?;
        }

        super::heartbeat_check::wait_for_heartbeats(&self.client, &address, self.timeout).await?;
        self.report(&format!(
            "{} instances of {} contents are up and in sync",
            state.instances.len(),
            state.shards.iter().filter(|shard| shard.shard != CATALOG).count()
        ))?;
        Ok(address)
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
        let coordinator = self.coordinator_instance(Role::Primary)?;
        let replica = |placed: &PlacedInstance| ReplicaInfo {
            instance: self.instance(placed),
            addresses: self.layout.addresses(&placed.location),
            is_member: false,
            durable: DurableMark::NONE,
            excluded: false,
            kind: ReplicaKind::Full,
            command_version: 0,
        };

        let mut replicas = vec![ReplicaInfo { is_member: true, ..replica(coordinator) }];
        if let Some(standby) = self.layout.replica(CATALOG, Role::Mirror) {
            replicas.push(replica(standby));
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

    fn coordinator_instance(&self, role: Role) -> Result<&PlacedInstance, Error> {
        self.layout
            .replica(CATALOG, role)
            .ok_or_else(|| Error::Partial("the plan has no coordinator".to_owned()))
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

            let listed = first.voters.iter().find(|(_, addresses)| *addresses == host.agent);
            let Some((voter_id, _)) = listed.filter(|_| !has_voted) else { continue };

            let body = Acceptor::create(self.cluster, voter_id, first.clone())
                .and_then(|voter| voter.encode())
                .map_err(|error| Error::Partial(error.to_string()))?;
            let voter = AgentRequest::CreateVoter { body };
            expect_accepted(&host.agent, ask_agent(&agent, &voter, REQUEST_TIMEOUT).await?)?;
        }

        Ok(())
    }

    /// Creates and starts the coordinator, and returns its address.
    async fn start_coordinator(&self) -> Result<String, Error> {
        let placed = self.coordinator_instance(Role::Primary)?;
        let addresses = self.layout.addresses(&placed.location);
        let standby = self.layout.replica(CATALOG, Role::Mirror);
        let standby =
            standby.into_iter().flat_map(|placed| self.layout.addresses(&placed.location));
        let coordinators: Vec<String> = addresses.iter().cloned().chain(standby).collect();

        let order = InstanceSpec {
            shard: CATALOG,
            instance: self.instance(placed),
            log: LogId(self.derived_id("catalog")),
            segment_bytes: MIN_SEGMENT_BYTES,
            addresses: addresses.clone(),
            data_dir: placed.location.data_dir.clone(),
            desired_state: DesiredState::New,
            run: 1,
            coordinators,
            voters: self.voters(),
            source: Vec::new(),
            max_rate_bytes: None,
            settings: self.config.coordinator_settings(),
            program: Vec::new(),
        };

        let host = self.config.hosts.iter().find(|host| host.name() == placed.location.host);
        let agent = host.map(|host| host.agent.clone()).unwrap_or_default();
        let target = AgentTarget::of_host(&self.client, &placed.location.host, &agent);
        let failed_before = coordinator_status(&target, placed).await.map(|(revision, _)| revision);

        let ask = AgentRequest::SetDesiredStates {
            cluster: self.cluster,
            coordinator_epoch: 0,
            number: 0,
            specs: [(placed.dbid, order)].into(),
            catalog_backup: None,
        };
        let has_served = match ask_agent(&target, &ask, REQUEST_TIMEOUT).await? {
            // The coordinator has already contacted this agent: an earlier attempt got this far.
            AgentResponse::Denied(Denial { reason: DenialReason::StaleEpoch, .. }) => true,
            answer => {
                expect_accepted(&agent, answer)?;
                false
            }
        };
        let until = Instant::now() + self.timeout;

        // The coordinator may be reachable on one network only.
        for address in addresses.iter().cycle() {
            let answer =
                ask_coordinator(&self.client, address, &Request::State, REQUEST_TIMEOUT).await;
            if let Ok(Answer::State(_)) = answer {
                return Ok(address.clone());
            }

            let is_late = Instant::now() >= until;
            let host = &placed.location.host;
            match coordinator_status(&target, placed).await {
                // An exit from before this command may have a cause that is gone.
                Some((revision, ProcessState::Exited { text, .. }))
                    if is_late || Some(revision) != failed_before =>
                {
                    return Err(Error::NoCoordinator(format!("on {host}, {text}; {REPEAT}")));
                }
                Some((_, ProcessState::Stopped)) if has_served => {
                    let text = "the cluster exists already, and is stopped; start it with \
                                `outrigger start --cluster FILE.toml`";
                    return Err(Error::refused(text.to_owned()));
                }
                _ => {}
            }

            if is_late && let Err(error) = answer {
                return Err(error.into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Error::Partial("the coordinator has no address".to_owned()))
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
            _ => Err(Error::Partial("the coordinator sent an unexpected answer".to_owned())),
        }
    }
}

/// Returns the revision of an agent's status, and the coordinator's process in it.
async fn coordinator_status(
    agent: &AgentTarget,
    placed: &PlacedInstance,
) -> Option<(u64, ProcessState)> {
    let answer =
        ask_agent(agent, &AgentRequest::Watch { known_revision: None }, REQUEST_TIMEOUT).await;
    let Ok(AgentResponse::Status { revision, instances, .. }) = answer else { return None };
    Some((revision, instances.into_iter().find(|instance| instance.dbid == placed.dbid)?.process))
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
