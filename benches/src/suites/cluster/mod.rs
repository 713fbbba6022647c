//! Cluster of real processes for a benchmark. Nothing of it is left, however this process ends.

mod hosts;
mod network;

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_cluster::admin::{
    Answer, ClusterState, InstanceState, RecoverMode, ReplicaRole, Request, ShardState,
};
use outrigger_cluster::admin_rpc;
use outrigger_cluster::agent::{AgentRequest, ProcessState};
use outrigger_cluster::agent_rpc::{AgentTarget, ask_agent};
use outrigger_cluster::catalog::tables::Dbid;
use outrigger_cluster::placement::Layout;
use outrigger_net::rpc::RpcClient;
use outrigger_replica::config::Denial;
use outrigger_server::Error;
use outrigger_server::launcher::{
    COORDINATOR_PORT, agent_addresses, create_cluster, plan_cluster, write_cluster_file,
};
use outrigger_wal::{InstanceId, ShardId};
use tokio::time::{Instant, sleep};

pub(super) use self::hosts::{Hosts, signal};
pub(super) use self::network::{Endpoint, HostNetwork};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time before a command is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const CATALOG: ShardId = ShardId(-1);

#[derive(Clone, Debug)]
pub(super) struct ClusterSpec {
    /// Folder for all files.
    pub(super) dir: PathBuf,
    pub(super) hosts: u8,
    /// Primaries on each host.
    pub(super) segments_per_host: u16,
    /// Segment size of the logs.
    pub(super) segment_bytes: u64,
    /// Keep the files at the end.
    pub(super) keep_files: bool,
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) hosts: Hosts,
    pub(super) layout: Layout,
    /// The coordinator and the standby, with their addresses on all networks.
    pub(super) coordinators: Vec<String>,
}

impl Cluster {
    /// Creates and starts the cluster, and waits until all replicas are in sync.
    pub(super) async fn start(spec: &ClusterSpec, net: HostNetwork) -> Result<Self, Error> {
        let hosts = Hosts::start(&spec.dir, spec.hosts, net, spec.keep_files)?;
        let addresses: Vec<_> = hosts.all.iter().map(|host| host.addresses.clone()).collect();
        let keys = format!(
            "name = \"bench\"\nsegments_per_host = {}\nsegment_bytes = {}",
            spec.segments_per_host, spec.segment_bytes
        );
        let file = write_cluster_file(&spec.dir, &addresses, Some("h2"), &keys)?;
        let (config, layout) = plan_cluster(&file)?;
        let deadline = Instant::now() + Duration::from_secs(20);
        for host in &hosts.all {
            let agent = agent_addresses(&host.addresses);
            while let Err(error) = ask_agent(
                &AgentTarget::at(&RpcClient::default(), &agent),
                &AgentRequest::Watch { known_generation: 0 },
                REQUEST_TIMEOUT,
            )
            .await
            {
                if Instant::now() >= deadline {
                    return Err(error);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        create_cluster(&config, &layout, false).await?;
        let coordinators_on = |at: usize| {
            hosts.all.get(at).into_iter().flat_map(|host| &host.addresses).map(coordinator_address)
        };
        let coordinators = coordinators_on(0).chain(coordinators_on(1)).collect();
        Ok(Self { hosts, layout, coordinators })
    }

    /// Returns the state that the coordinator with the newest epoch reports.
    ///
    /// # Errors
    /// If no coordinator is serving.
    pub(super) async fn state(&self) -> Result<ClusterState, Error> {
        let mut last_error = None;
        let mut found: Option<ClusterState> = None;
        for address in &self.coordinators {
            match admin_rpc::ask(&RpcClient::default(), address, &Request::State, REQUEST_TIMEOUT)
                .await
            {
                Ok(Answer::State(state)) => {
                    let newer = found
                        .as_ref()
                        .is_none_or(|found| found.coordinator_epoch < state.coordinator_epoch);
                    if newer {
                        found = Some(state);
                    }
                }
                Ok(Answer::Denied(Denial { text, .. })) => last_error = Some(Error::Partial(text)),
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }
        let none =
            || last_error.unwrap_or_else(|| Error::Partial("no coordinator is serving".to_owned()));
        found.ok_or_else(none)
    }

    /// Sends a command to the acting coordinator.
    pub(super) async fn command(&self, request: &Request) -> Result<String, Error> {
        let mut last_error = Error::Partial("no coordinator is serving".to_owned());
        for address in &self.coordinators {
            match admin_rpc::ask(&RpcClient::default(), address, request, REQUEST_TIMEOUT).await {
                Ok(Answer::Done { text }) => return Ok(text),
                Ok(Answer::Denied(Denial { text, .. })) => last_error = Error::Partial(text),
                Ok(_) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Requests the recovery of all replicas, and waits until they are in sync.
    pub(super) async fn recover(&self, max_wait: Duration) -> Result<ClusterState, Error> {
        let deadline = Instant::now() + max_wait;
        let mut last_request: Option<Instant> = None;
        loop {
            let missing = match self.state().await {
                Ok(state) => {
                    let unready = unready(&state);
                    if unready.is_empty() {
                        return Ok(state);
                    }
                    unready.join("; ")
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                let seconds = max_wait.as_secs();
                return Err(Error::Partial(format!("not in sync within {seconds} s: {missing}")));
            }
            if last_request.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL) {
                last_request = Some(Instant::now());
                self.request_recovery().await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn request_recovery(&self) {
        let mode = RecoverMode::Auto;
        let request = Request::RecoverReplicas { shards: Vec::new(), mode, max_rate_bytes: 0 };
        if let Err(error) = self.command(&request).await {
            tracing::debug!(%error, "recovery is not possible yet");
        }
    }

    /// Returns every instance to its preferred role, and waits until it has it.
    ///
    /// Replicas that fall out of sync meanwhile are recovered. A killed mirror, for example, counts
    /// as in sync until its primary has missed it.
    pub(super) async fn rebalance(&self, max_wait: Duration) -> Result<ClusterState, Error> {
        let deadline = Instant::now() + max_wait;
        let mut last_request: Option<Instant> = None;
        let mut refused = String::new();
        loop {
            let state = self.state().await?;
            let mut missing = unready(&state);
            let out = !missing.is_empty();
            let other = state.shards.iter().filter(|shard| !has_preferred_primary(&state, shard));
            missing
                .extend(other.map(|row| format!("shard {}: its mirror is the primary", row.shard)));
            if missing.is_empty() {
                return Ok(state);
            }
            if Instant::now() >= deadline {
                let missing = missing.join("; ");
                return Err(Error::Partial(format!(
                    "not every instance has its preferred role: {missing}; last refusal: \
                     {refused}"
                )));
            }
            if last_request.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL * 4) {
                last_request = Some(Instant::now());
                if out {
                    self.request_recovery().await;
                }
                refused = match self.command(&Request::Rebalance).await {
                    Ok(_) => String::new(),
                    Err(error) => error.to_string(),
                };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the coordinator and the standby, unless they are running.
    pub(super) async fn run_coordinators(&self) {
        for placed in self.layout.instances.iter().filter(|placed| placed.shard == CATALOG) {
            let runs =
                !self.hosts.instance_processes(&placed.location.host, placed.dbid).is_empty();
            let host = self.hosts.all.iter().find(|host| host.name == placed.location.host);
            if let (false, Some(host)) = (runs, host) {
                let ask = AgentRequest::SetRunning { dbid: placed.dbid, up: true };
                drop(
                    ask_agent(
                        &AgentTarget::at(&RpcClient::default(), &agent_addresses(&host.addresses)),
                        &ask,
                        REQUEST_TIMEOUT,
                    )
                    .await,
                );
            }
        }
    }

    /// Returns the addresses of the coordinator or standby on a host, separated by commas.
    pub(super) fn coordinator_on(&self, host: usize) -> String {
        let addresses = self.hosts.all.get(host).map(|host| host.addresses.as_slice());
        let all: Vec<_> = addresses.unwrap_or_default().iter().map(coordinator_address).collect();
        all.join(",")
    }

    pub(super) fn host_index(&self, host: &str) -> usize {
        self.hosts.all.iter().position(|place| place.name == host).unwrap_or(0)
    }
}

pub(super) fn find_instance(state: &ClusterState, id: InstanceId) -> Option<&InstanceState> {
    state.instances.iter().find(|instance| instance.row.instance == id)
}

/// Returns the dbid and host of a shard's primary, and of its mirror.
pub(super) fn replica_pair(state: &ClusterState, shard: ShardId) -> Option<[(Dbid, String); 2]> {
    let found = state.shards.iter().find(|row| row.shard == shard)?;
    let locate = |id| find_instance(state, id).map(|row| (row.dbid, row.row.host.clone()));
    let mirror = found.replicas.iter().find(|replica| replica.role == ReplicaRole::Mirror)?;
    Some([locate(found.primary)?, locate(mirror.instance)?])
}

fn unready(state: &ClusterState) -> Vec<String> {
    let mut unready = Vec::new();
    for shard in &state.shards {
        if shard.replicas.iter().any(|replica| !replica.in_sync || !replica.is_reachable) {
            unready.push(format!("shard {}: {}", shard.shard, shard.note));
        }
    }
    // A process that is starting, or was never reported, is not ready for the next step.
    let runs =
        |process: &Option<ProcessState>| matches!(process, Some(ProcessState::Running { .. }));
    for row in state.instances.iter().filter(|row| row.row.shard != CATALOG && !runs(&row.process))
    {
        unready.push(format!("dbid {}: {:?}", row.dbid, row.process));
    }
    if state.shards.is_empty() {
        unready.push("no shards".to_owned());
    }
    unready
}

fn has_preferred_primary(state: &ClusterState, shard: &ShardState) -> bool {
    use outrigger_cluster::catalog::tables::PreferredRole;
    shard.shard == CATALOG
        || find_instance(state, shard.primary)
            .is_some_and(|row| row.row.preferred_role == PreferredRole::Primary)
}

fn coordinator_address(address: &String) -> String {
    format!("{address}:{COORDINATOR_PORT}")
}

/// Returns the folder of this run, in `dir` or in the system's temporary folder.
pub(super) fn run_dir(dir: Option<&Path>) -> Result<PathBuf, Error> {
    super::run_dir(&dir.map_or_else(std::env::temp_dir, Path::to_owned))
}
