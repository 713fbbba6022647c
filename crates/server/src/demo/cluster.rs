//! Cluster of the demo: one agent per host as a child process, and the instances that the agents
//! run.
//!
//! Dropping it, at any moment, ends the agents and waits until their instances are gone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use outrigger_cluster::admin::{Answer, ClusterState, Request as AdminRequest, ShardState};
use outrigger_cluster::admin_rpc;
use outrigger_cluster::agent::{AgentRequest, AgentResponse, ProcessState};
use outrigger_cluster::agent_rpc::{AgentTarget, ask_agent};
use outrigger_cluster::archive::restore::RestoreRequest;
use outrigger_cluster::catalog::tables::{Dbid, HistoryEntry};
use outrigger_cluster::config::ClusterConfig;
use outrigger_cluster::placement::{CATALOG, Layout, PlacedInstance, Role};
use outrigger_kv::protocol::{Answer as KvAnswer, Request, Status};
use outrigger_net::message::Role as PeerRole;
use outrigger_net::rpc::{RpcError, RpcTarget};
use outrigger_replica::config::Denial;
use outrigger_wal::disk::private;
use outrigger_wal::{InstanceId, ShardId};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};

use super::Mirrors;
use crate::Error;
use crate::launcher::{
    AGENT_PORT, COORDINATOR_PORT, ChildProcess, ClusterRestore, EarlierRestore, LoopbackNetwork,
    MIRROR_PORTS, MemorySampler, PRIMARY_PORTS, create_cluster, plan_cluster, write_cluster_file,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long instances may take to end after their agent was killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HISTORY_ROWS: u32 = 1000;

#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterSize {
    pub(super) hosts: u8,
    pub(super) segments_per_host: u8,
    pub(super) mirroring: Mirrors,
}

#[derive(Debug)]
pub(super) struct Cluster {
    home: PathBuf,
    config: ClusterConfig,
    layout: Layout,
    /// Running agents, by host.
    agents: BTreeMap<String, ChildProcess>,
    sampler: MemorySampler,
    _network: LoopbackNetwork,
}

impl Cluster {
    /// Plans the cluster and writes its files, without starting anything. The hosts' certificates
    /// will be in `tls`.
    pub(super) fn plan(home: &Path, size: &ClusterSize, tls: Option<&Path>) -> Result<Self, Error> {
        let slots = 0..u16::from(size.segments_per_host);
        let mut ports = vec![AGENT_PORT, COORDINATOR_PORT];
        ports.extend(slots.flat_map(|slot| [PRIMARY_PORTS + slot, MIRROR_PORTS + slot]));
        let network = LoopbackNetwork::reserve(size.hosts, &ports)?;
        let file = cluster_file(home, size, |host| network.address(host))?;
        let (config, layout) = plan_cluster(&file)?;
        for host in &config.hosts {
            let mut text = format!(
                "data_dir = {:?}\nlisten = {:?}\nlog = \"info\"\nstop_timeout_ms = 15000\n",
                home.join(host.name()).join("agent").display().to_string(),
                host.agent
            );
            if let Some(tls) = tls {
                let folder = tls.join(format!("host-{}", host.name()));
                text.push_str(&format!("tls = {:?}\n", folder.display().to_string()));
            }
            write(&agent_file(home, host.name()), &text)?;
        }
        let sampler = MemorySampler::start();
        let (home, agents) = (home.to_owned(), BTreeMap::new());
        Ok(Self { home, config, layout, agents, sampler, _network: network })
    }

    /// Starts the agents, and creates the cluster.
    pub(super) async fn create(&mut self) -> Result<(), Error> {
        self.start_agents().await?;
        create_cluster(&super::client(), &self.config, &self.layout, false).await?;
        self.wait_healthy(REQUEST_TIMEOUT * 6).await?;
        Ok(())
    }

    /// Starts the agents, and creates the cluster from an archive.
    pub(super) async fn restore(&mut self, request: RestoreRequest) -> Result<(), Error> {
        self.start_agents().await?;
        let restore =
            ClusterRestore::prepare(&self.config, &self.layout, request, EarlierRestore::default())
                .await?;
        restore.run(&super::client(), false, REQUEST_TIMEOUT * 12).await.map(drop)
    }

    async fn start_agents(&mut self) -> Result<(), Error> {
        for host in self.hosts() {
            self.start_agent(&host).await?;
        }
        Ok(())
    }

    pub(super) async fn start_agent(&mut self, host: &str) -> Result<(), Error> {
        let file = agent_file(&self.home, host).display().to_string();
        let log = self.home.join(format!("agent-{host}.log"));
        let agent = ChildProcess::start("agent", &["agent", "--config", &file], &log)?;
        self.sampler.watch("agent", agent.id());
        // Stored before it is ready, so that it ends with the others if it never is.
        self.agents.insert(host.to_owned(), agent);
        if let Some(agent) = self.agents.get_mut(host) {
            agent.wait_ready().await?;
        }
        Ok(())
    }

    /// Kills the agent of a host, with which its instances die. Returns when they are gone.
    pub(super) async fn kill_host(&mut self, host: &str) -> Result<(), Error> {
        if let Some(mut agent) = self.agents.remove(host) {
            agent.kill()?;
        }
        let instances = instances_of(&self.home, host);
        self.wait("instances of the killed host are still running", EXIT_TIMEOUT, async || {
            Ok(!instances.iter().any(|pid| is_own_process(*pid)))
        })
        .await
    }

    /// Kills the process of an instance.
    pub(super) async fn kill_instance(&self, dbid: Dbid) -> Result<(), Error> {
        let agents = self.instances().await?;
        let running = agents.into_iter().find(|(found, _)| *found == dbid);
        let pid = running.and_then(|(_, process)| match process {
            ProcessState::Running { pid } => i32::try_from(pid).ok().and_then(Pid::from_raw),
            _ => None,
        });
        let pid = pid.ok_or_else(|| cluster_error(&format!("instance {dbid} is not running")))?;
        kill_process(pid, Signal::KILL).map_err(|errno| cluster_error(&format!("SIGKILL: {errno}")))
    }

    /// Starts a coordinator or standby that has died.
    pub(super) async fn start_catalog(&self, placed: &PlacedInstance) -> Result<(), Error> {
        let ask = AgentRequest::SetRunning { dbid: placed.dbid, up: true };
        match ask_agent(
            &AgentTarget::at(&super::client(), self.agent_of(&placed.location.host)),
            &ask,
            REQUEST_TIMEOUT,
        )
        .await?
        {
            AgentResponse::Accepted { .. } => Ok(()),
            AgentResponse::Denied(Denial { text, .. }) => Err(cluster_error(&text)),
            _ => Err(cluster_error("unexpected answer from an agent")),
        }
    }

    pub(super) async fn activate_standby(&self, max_wait: Duration) -> Result<(), Error> {
        let standby = self.layout.replica(CATALOG, Role::Mirror).map(address).unwrap_or_default();
        let began = Instant::now();
        loop {
            match admin_rpc::ask(
                &super::client(),
                &standby,
                &AdminRequest::Activate { force: false },
                max_wait,
            )
            .await?
            {
                Answer::Done { .. } => return Ok(()),
                Answer::Denied(Denial { text, .. }) => check_deadline(began, max_wait, &text)?,
                _ => check_deadline(began, max_wait, "unexpected answer from the standby")?,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets failed replicas return by themselves. On a busy machine, a mirror that the demo has not
    /// killed may leave the in-sync set, too.
    pub(super) async fn enable_auto_rejoin(&self, max_wait: Duration) -> Result<(), Error> {
        let request = AdminRequest::Set { key: "auto_rejoin".to_owned(), value: 0 };
        let is_set = async || self.command(&request).await.map(|_| true);
        self.wait("a setting was not changed", max_wait, is_set).await
    }

    /// Sends a request to the coordinator, on any of its hosts.
    pub(super) async fn ask(&self, request: &AdminRequest) -> Result<Answer, Error> {
        admin_rpc::ask(&super::client(), &self.coordinators().join(","), request, REQUEST_TIMEOUT)
            .await
            .map_err(Error::from)
    }

    /// Sends a request that must succeed, and returns the coordinator's message.
    pub(super) async fn command(&self, request: &AdminRequest) -> Result<String, Error> {
        match self.ask(request).await? {
            Answer::Done { text } => Ok(text),
            Answer::Denied(Denial { text, .. }) => Err(Error::Refused { shard: CATALOG, text }),
            _ => Err(cluster_error("unexpected answer from the coordinator")),
        }
    }

    pub(super) async fn state(&self) -> Result<ClusterState, Error> {
        match self.ask(&AdminRequest::State).await? {
            Answer::State(state) => Ok(state),
            _ => Err(cluster_error("unexpected answer from the coordinator")),
        }
    }

    /// Returns the latest rows of the history, the newest last.
    pub(super) async fn history(&self) -> Result<Vec<HistoryEntry>, Error> {
        match self.ask(&AdminRequest::History { limit: MAX_HISTORY_ROWS }).await? {
            Answer::History(rows) => Ok(rows),
            _ => Err(cluster_error("unexpected answer from the coordinator")),
        }
    }

    /// Asks a replica for its own state.
    pub(super) async fn status(&self, replica: &str, shard: ShardId) -> Result<Status, Error> {
        let status_error =
            |cause: String| cluster_error(&format!("the replica at {replica}: {cause}"));
        let cluster = self.state().await?.cluster;
        let exchange = async {
            let target = RpcTarget {
                addresses: vec![replica.to_owned()],
                cluster,
                shard,
                instance: InstanceId::default(),
                role: PeerRole::Client,
            };
            let body = Request::Status { shard: None }
                .encode()
                .map_err(|error| RpcError(error.to_string()))?;
            super::client()
                .for_cluster(cluster)
                .connect(&target)
                .await?
                .request(outrigger_net::rpc::Service::Rows, body)?
                .wait()
                .await
        };
        let body = timeout(REQUEST_TIMEOUT, exchange)
            .await
            .map_err(|_| status_error("no answer in time".to_owned()))?
            .map_err(|RpcError(cause)| status_error(cause))?;
        match KvAnswer::decode(body).map_err(|error| status_error(error.to_string()))? {
            KvAnswer::Status(status) => Ok(status),
            _ => Err(status_error("unexpected answer".to_owned())),
        }
    }

    /// Polls until the condition holds. An error counts as not yet.
    pub(super) async fn wait(
        &self,
        failure: &str,
        max_wait: Duration,
        condition: impl AsyncFn() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            match condition().await {
                Ok(true) => return Ok(()),
                Ok(false) => check_deadline(began, max_wait, failure)?,
                Err(error) => check_deadline(began, max_wait, &format!("{failure}: {error}"))?,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every replica is in sync and connected, and returns the state of the cluster.
    pub(super) async fn wait_healthy(&self, max_wait: Duration) -> Result<ClusterState, Error> {
        let began = Instant::now();
        loop {
            let missing = match self.state().await {
                Ok(state) => match unhealthy_reason(&state, self.layout.instances.len()) {
                    None => {
                        self.sample_memory(&state);
                        return Ok(state);
                    }
                    Some(missing) => missing,
                },
                Err(error) => error.to_string(),
            };
            check_deadline(began, max_wait, &format!("the cluster is not healthy: {missing}"))?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the stores of all replicas have applied every commit. Stopped replicas could not
    /// tell.
    pub(super) async fn wait_applied(&self, max_wait: Duration) -> Result<(), Error> {
        for shard in self.shards() {
            let replicas: Vec<_> = self.replicas(shard).into_iter().map(address).collect();
            self.wait("a store has not applied the last commit", max_wait, async || {
                let mut found = Vec::new();
                for replica in &replicas {
                    found.push(self.status(replica, shard).await?);
                }
                let all = found.iter().map(|status| status.commit).max().unwrap_or(0);
                Ok(found.iter().all(|status| status.applied == all))
            })
            .await?;
        }
        Ok(())
    }

    /// Stops all instances in order, then the agents.
    pub(super) async fn shut_down(&mut self, max_wait: Duration) -> Result<(), Error> {
        self.command(&AdminRequest::Stop { host: None }).await?;
        self.wait("the cluster is still running", max_wait, async || {
            let instances = self.instances().await?;
            Ok(!instances.iter().any(|(_, process)| {
                matches!(
                    process,
                    ProcessState::Running { .. }
                        | ProcessState::Starting
                        | ProcessState::Rebuilding { .. }
                )
            }))
        })
        .await?;
        self.stop_agents().await
    }

    /// Starts the cluster again after it was shut down.
    pub(super) async fn restart(&mut self, max_wait: Duration) -> Result<(), Error> {
        self.start_agents().await?;
        for placed in self.replicas(CATALOG) {
            self.start_catalog(placed).await?;
        }
        self.wait("the coordinator does not answer", max_wait, async || {
            self.state().await.map(|_| true)
        })
        .await?;
        self.start(max_wait).await?;
        self.wait_healthy(max_wait).await?;
        Ok(())
    }

    /// Starts the cluster, once all agents are connected to the coordinator.
    pub(super) async fn start(&self, max_wait: Duration) -> Result<(), Error> {
        self.wait("not all agents are connected", max_wait, async || {
            Ok(self.state().await?.hosts.iter().all(|host| host.agent_connected))
        })
        .await?;
        self.command(&AdminRequest::Start).await.map(|_| ())
    }

    /// Stops the agents, which stop their instances in order.
    pub(super) async fn stop_agents(&mut self) -> Result<(), Error> {
        // All agents get the signal before this waits for the first one.
        for agent in self.agents.values() {
            agent.terminate()?;
        }
        for agent in self.agents.values_mut() {
            agent.stop().await?;
        }
        self.agents.clear();
        Ok(())
    }

    /// Returns the peak memory of each kind of process.
    pub(super) fn peak_memory(&self) -> BTreeMap<&'static str, u64> {
        self.sampler.peaks()
    }

    pub(super) const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the shards that hold data.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        self.layout.segments(Role::Primary).iter().map(|placed| placed.shard).collect()
    }

    /// Returns the replicas of a shard, the one that was created as primary first.
    pub(super) fn replicas(&self, shard: ShardId) -> Vec<&PlacedInstance> {
        let both = [Role::Primary, Role::Mirror];
        both.into_iter().filter_map(|role| self.layout.replica(shard, role)).collect()
    }

    pub(super) fn coordinators(&self) -> Vec<String> {
        self.replicas(CATALOG).into_iter().map(address).collect()
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        self.config.hosts.iter().map(|host| host.name().to_owned()).collect()
    }

    fn agent_of(&self, host: &str) -> &[String] {
        let found = self.config.hosts.iter().find(|at| at.name() == host);
        found.map_or(&[], |host| &host.agent)
    }

    /// Returns the state of each instance's process, as the running agents see it.
    pub(super) async fn instances(&self) -> Result<Vec<(Dbid, ProcessState)>, Error> {
        let mut all = Vec::new();
        for host in self.agents.keys() {
            match ask_agent(
                &AgentTarget::at(&super::client(), self.agent_of(host)),
                &AgentRequest::Watch { known_generation: 0 },
                REQUEST_TIMEOUT,
            )
            .await?
            {
                AgentResponse::Status { instances, .. } => {
                    all.extend(instances.into_iter().map(|seen| (seen.dbid, seen.process)));
                }
                _ => return Err(cluster_error("unexpected answer from an agent")),
            }
        }
        Ok(all)
    }

    fn sample_memory(&self, state: &ClusterState) {
        for instance in &state.instances {
            let Some(ProcessState::Running { pid }) = instance.process else { continue };
            let placed = self.layout.instance(instance.dbid);
            let kind = match placed.map(|placed| (placed.shard, placed.role)) {
                Some((CATALOG, Role::Primary)) => "coordinator",
                Some((CATALOG, Role::Mirror)) => "standby",
                Some((_, Role::Primary)) => "primary",
                _ => "mirror",
            };
            self.sampler.watch(kind, pid);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let hosts = self.hosts();
        let leftover: Vec<u32> =
            hosts.iter().flat_map(|host| instances_of(&self.home, host)).collect();
        // Killed agents take their instances with them.
        self.agents.clear();
        let until = Instant::now() + EXIT_TIMEOUT;
        while leftover.iter().any(|pid| is_own_process(*pid)) && Instant::now() < until {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns the first address of an instance.
pub(super) fn address(placed: &PlacedInstance) -> String {
    format!("{}:{}", placed.location.address, placed.location.port)
}

pub(super) fn find_shard(state: &ClusterState, shard: ShardId) -> Option<&ShardState> {
    state.shards.iter().find(|found| found.shard == shard)
}

fn unhealthy_reason(state: &ClusterState, instances: usize) -> Option<String> {
    let replicas: usize = state.shards.iter().map(|shard| shard.replicas.len()).sum();
    if replicas != instances {
        return Some(format!("{replicas} of {instances} replicas exist"));
    }
    let late = state.shards.iter().find_map(|shard| {
        let data = shard.shard != CATALOG;
        let waits = shard
            .replicas
            .iter()
            .any(|replica| !replica.in_sync || (data && !replica.is_reachable));
        waits.then(|| format!("content {}: {}", shard.shard, shard.note))
    });
    late.or_else(|| (!state.run_state.is_running()).then(|| "it is not running".to_owned()))
}

/// Writes the cluster file from which the cluster is created.
fn cluster_file(
    home: &Path,
    size: &ClusterSize,
    address: impl Fn(u8) -> String,
) -> Result<PathBuf, Error> {
    let keys = format!(
        "name = \"demo\"\nsegments_per_host = {}\nmirroring = {:?}\nsegment_bytes = {}\n\
         retain_bytes = {}",
        size.segments_per_host,
        size.mirroring.as_str(),
        8 << 20,
        // The verification at the end reads the whole log.
        1_u64 << 50,
    );
    let hosts: Vec<_> = (0..size.hosts).map(|host| vec![address(host)]).collect();
    write_cluster_file(home, &hosts, Some("h2"), &keys)
}

/// Plans a cluster without creating it.
#[cfg(test)]
pub(super) fn layout_of(size: &ClusterSize) -> Result<Layout, Error> {
    let dir = tempfile::tempdir().map_err(|_| cluster_error("cannot create a folder"))?;
    let file = cluster_file(dir.path(), size, |host| format!("127.0.0.{}", host + 1))?;
    plan_cluster(&file).map(|(_, layout)| layout)
}

fn agent_file(home: &Path, host: &str) -> PathBuf {
    home.join(format!("agent-{host}.toml"))
}

/// Returns the processes that the agent of a host has recorded.
fn instances_of(home: &Path, host: &str) -> Vec<u32> {
    let folder = home.join(host).join("agent").join("instances");
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let pids = files.filter(|file| file.path().extension().is_some_and(|end| end == "pid"));
    let first = |text: String| text.split_whitespace().next()?.parse().ok();
    pids.filter_map(|file| first(std::fs::read_to_string(file.path()).ok()?)).collect()
}

/// Whether a process with this id runs this program.
fn is_own_process(pid: u32) -> bool {
    let exe = std::fs::read_link(format!("/proc/{pid}/exe"));
    exe.is_ok_and(|exe| std::env::current_exe().is_ok_and(|own_exe| own_exe == exe))
}

fn write(path: &Path, text: &str) -> Result<(), Error> {
    private::write(path, text).map_err(|cause| Error::file("cannot be written", path, cause))
}

fn check_deadline(began: Instant, max_wait: Duration, failure: &str) -> Result<(), Error> {
    if began.elapsed() > max_wait {
        return Err(cluster_error(&format!("{failure} after {} s", max_wait.as_secs())));
    }
    Ok(())
}

/// Reports that an expected change did not happen.
pub(super) fn cluster_error(cause: &str) -> Error {
    Error::system(
        "the demo's cluster is not as expected",
        std::io::Error::other(cause.to_owned()),
        "run the demo again with --keep, and see the logs",
    )
}
