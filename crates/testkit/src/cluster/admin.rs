//! What an administrator asks of a running [`Cluster`]. Every connection that the harness makes to
//! a coordinator, an agent or an instance is made here.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_cluster::internals::admin::{
    Answer, ClusterState, InstanceState, RecoverMode, Request, ShardState, Task,
};
use outrigger_cluster::internals::placement::{CATALOG, PlacedInstance, Role};
use outrigger_cluster::internals::{
    AgentRequest, AgentTarget, ArchiveReport, HistoryEntry, ProcessState, ask_agent,
    ask_coordinator,
};
use outrigger_kv::internals::Status;
use outrigger_kv::{Client, ClientOptions, Route};
use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcTarget, Service};
use outrigger_node::{Certificates, ProcessKind};
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use crate::{AGENT_PORT, Cluster, Error, ensure, retry};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a page of a scan, which may have to wait for a failover.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);
const SCAN_ROWS: u32 = 4_096;
const HISTORY_ROWS: u32 = 1_000;
/// Pauses before a recovery and a rebalance are requested again.
const RECOVER_INTERVAL: Duration = Duration::from_millis(500);
const REBALANCE_INTERVAL: Duration = Duration::from_secs(2);

impl Cluster {
    pub(crate) fn use_certificate(&mut self) -> Result<(), Error> {
        self.rpc =
            Certificates::load(self.certificate().as_deref(), ProcessKind::Command)?.client();
        Ok(())
    }

    /// Sends a request to the first of these coordinators that serves. A refusal is an error.
    async fn ask_at(&self, addresses: &[String], request: &Request) -> Result<Answer, Error> {
        match ask_coordinator(&self.rpc, &addresses.join(","), request, REQUEST_TIMEOUT).await? {
            Answer::Denied(denial) => Err(denial.text.into()),
            answer => Ok(answer),
        }
    }

    /// Sends a request to the acting coordinator. A refusal is an error.
    pub async fn ask(&self, request: &Request) -> Result<Answer, Error> {
        self.ask_at(&self.coordinators, request).await
    }

    /// Returns the state that the coordinator with the newest epoch reports, because one that was
    /// deposed may not know it yet.
    pub async fn state(&self) -> Result<ClusterState, Error> {
        let mut states = Vec::new();
        let mut failure = "no coordinator is serving".into();
        for address in self.coordinators.chunks(1) {
            match self.ask_at(address, &Request::State).await {
                Ok(Answer::State(state)) => states.push(state),
                Ok(_) => {}
                Err(error) => failure = error,
            }
        }
        states.into_iter().max_by_key(|state| state.coordinator_epoch).ok_or(failure)
    }

    /// Returns the latest rows of the cluster's history, the newest last.
    pub async fn history(&self) -> Result<Vec<HistoryEntry>, Error> {
        match self.ask(&Request::History { limit: HISTORY_ROWS }).await? {
            Answer::History(rows) => Ok(rows),
            _ => Err("the coordinator did not send its history".into()),
        }
    }

    /// Waits until the archive has every commit that was made before the call.
    pub async fn wait_archived(&self, limit: Duration) -> Result<(), Error> {
        let now = outrigger_archive::Time::now();
        retry(limit, async || {
            let report = match self.ask(&Request::Diagnostics).await? {
                Answer::Diagnostics(found) => ArchiveReport::of(&found),
                _ => None,
            };
            let until = report.as_ref().and_then(ArchiveReport::restorable_until);
            ensure(until >= Some(now), &format!("the archive does not catch up: {report:?}"))
        })
        .await
    }

    /// Requests the recovery of all replicas until they are in sync, and returns that state.
    pub async fn recover(&self, limit: Duration) -> Result<ClusterState, Error> {
        let request = Request::Submit(Task::Recover(RecoverMode::Auto));
        let mut due = Instant::now();
        retry(limit, async || {
            let state = self.state().await?;
            let missing = unready(&state);
            if !missing.is_empty() && Instant::now() >= due {
                due = Instant::now() + RECOVER_INTERVAL;
                // The request is refused until the failure is detected, so only the state counts.
                drop(self.ask(&request).await);
            }

            ensure(missing.is_empty(), &format!("not in sync: {}", missing.join("; ")))?;
            Ok(state)
        })
        .await
    }

    /// Returns every instance to its preferred role, and recovers those that fall out of sync
    /// meanwhile. On a busy machine a switchover may be abandoned, so it is requested again.
    pub async fn rebalance(&self, limit: Duration) -> Result<(), Error> {
        let mut due = Instant::now();
        let mut refusal = None;
        retry(limit, async || {
            let switched = switched_shards(&self.recover(limit).await?);
            if !switched.is_empty() && Instant::now() >= due {
                due = Instant::now() + REBALANCE_INTERVAL;
                refusal = self.ask(&Request::Submit(Task::Rebalance)).await.err();
            }
            ensure(switched.is_empty(), &format!("{switched:?} stay switched: {refusal:?}"))
        })
        .await
    }

    /// Makes the standby on this host the coordinator.
    pub async fn activate_standby(&self, host: usize, limit: Duration) -> Result<(), Error> {
        let standby =
            self.replicas(CATALOG).find(|placed| self.host_index(&placed.location.host) == host);
        let addresses = self.addresses(standby.ok_or("this host has no standby")?);
        let request = Request::Activate;
        retry(limit, async || self.ask_at(&addresses, &request).await).await?;
        Ok(())
    }

    /// Asks the agents to start the coordinator and the standby, unless these are running.
    pub async fn start_coordinators(&self) -> Result<(), Error> {
        for placed in self.replicas(CATALOG) {
            if self.instance_processes(placed.dbid).is_empty() {
                let host = self.layout.host(&placed.location.host);
                let addresses = host.into_iter().flat_map(|host| &host.addresses);
                let addresses: Vec<_> =
                    addresses.map(|address| format!("{address}:{AGENT_PORT}")).collect();
                let agent = AgentTarget::at(&self.rpc, &addresses);
                let request = AgentRequest::SetRunning { dbid: placed.dbid, up: true };
                ask_agent(&agent, &request, REQUEST_TIMEOUT).await?;
            }
        }

        Ok(())
    }

    /// Stops all instances in order, once their stores have applied every commit. The agents keep
    /// running.
    pub async fn shut_down(&self, limit: Duration) -> Result<(), Error> {
        for shard in self.shards() {
            retry(limit, async || {
                let mut statuses = Vec::new();
                for placed in self.replicas(shard) {
                    statuses.push(self.status(placed).await?);
                }
                let commit = statuses.iter().map(|status| status.commit).max();
                let is_applied = statuses.iter().all(|status| Some(status.applied) == commit);
                ensure(is_applied, "a store has not applied the last commit")
            })
            .await?;
        }

        self.ask(&Request::Submit(Task::Stop)).await?;
        let is_stopped = |placed: &PlacedInstance| self.instance_processes(placed.dbid).is_empty();
        let are_stopped = || self.layout.instances.iter().all(is_stopped);
        retry(limit, async || ensure(are_stopped(), "instances are still running")).await
    }

    /// Returns a client of the rows.
    pub fn client(&self, route: Route, request_timeout: Duration) -> Result<Client, Error> {
        let coordinators = match route {
            Route::Direct { .. } => Vec::new(),
            _ => self.coordinators.clone(),
        };
        let options = ClientOptions::new(coordinators)
            .with_route(route)
            .with_request_timeout(request_timeout)
            .with_tls(self.rpc.tls().cloned());
        Ok(Client::new(options)?)
    }

    /// Reads all rows from the primaries.
    pub async fn scan(&self) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        let client = self.client(Route::ByKey, SCAN_TIMEOUT)?;
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        loop {
            // The smallest key after the last one is that key with a zero byte appended.
            let from = match rows.keys().next_back() {
                Some(last) => [last, &[0][..]].concat().into(),
                None => Bytes::new(),
            };

            match client
                .read(&outrigger_kv::internals::Request::Scan {
                    from,
                    limit: SCAN_ROWS,
                    buckets: None,
                })
                .await?
            {
                outrigger_kv::internals::Answer::Rows(page) if page.is_empty() => return Ok(rows),
                outrigger_kv::internals::Answer::Rows(page) => rows.extend(page),
                _ => return Err("unexpected answer to a scan".into()),
            }
        }
    }

    /// Asks a replica for its own state.
    pub async fn status(&self, placed: &PlacedInstance) -> Result<Status, Error> {
        let exchange = async {
            let connection =
                connect(&self.rpc, self.addresses(placed), placed.shard, REQUEST_TIMEOUT).await?;
            call(&connection, &outrigger_kv::internals::Request::Status { shard: None }).await
        };

        match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?? {
            outrigger_kv::internals::Answer::Status(status) => Ok(status),
            _ => Err(format!("dbid {} did not send its status", placed.dbid).into()),
        }
    }
}

/// Connects to a single replica as a client, whatever its role.
pub(crate) async fn connect(
    rpc: &RpcClient,
    addresses: Vec<String>,
    shard: ShardId,
    idle_timeout: Duration,
) -> Result<RpcConnection, Error> {
    let target = RpcTarget {
        addresses,
        cluster: ClusterId::default(),
        shard,
        instance: InstanceId::default(),
        role: outrigger_net::Role::Client,
    };

    // A replica serves only clients that name it, and the first handshake tells its name.
    let found = RpcConnection::connect(&target, rpc.tls()).await?;
    let target = RpcTarget { cluster: found.cluster(), instance: found.instance(), ..target };
    Ok(RpcConnection::connect_with_idle_timeout(&target, rpc.tls(), idle_timeout).await?)
}

pub(crate) async fn call(
    connection: &RpcConnection,
    request: &outrigger_kv::internals::Request,
) -> Result<outrigger_kv::internals::Answer, Error> {
    let response = connection.request(Service::Rows, request.encode()?)?;
    Ok(outrigger_kv::internals::Answer::decode(response.wait().await?)?)
}

/// Returns the state of one shard.
pub fn find_shard(state: &ClusterState, shard: ShardId) -> Option<&ShardState> {
    state.shards.iter().find(|found| found.shard == shard)
}

/// Returns the replica of a shard that has this role now.
pub fn acting_replica(state: &ClusterState, shard: ShardId, role: Role) -> Option<&InstanceState> {
    let primary = find_shard(state, shard)?.primary;
    let mut replicas = state.instances.iter().filter(|replica| replica.row.shard == shard);
    replicas.find(|replica| (replica.row.instance == primary) == (role == Role::Primary))
}

/// Returns the data shards whose primary is not the preferred one.
pub fn switched_shards(state: &ClusterState) -> Vec<ShardId> {
    let shards = state.shards.iter().map(|state| state.shard).filter(|shard| *shard != CATALOG);
    let is_switched = |shard: &ShardId| {
        acting_replica(state, *shard, Role::Primary)
            .is_none_or(|primary| primary.row.preferred_role != Role::Primary)
    };
    shards.filter(is_switched).collect()
}

/// Describes what keeps the cluster from being healthy.
fn unready(state: &ClusterState) -> Vec<String> {
    let mut unready = Vec::new();
    let unhealthy = state.unhealthy_shards();
    for shard in &state.shards {
        if unhealthy.contains(&shard.shard)
            || shard.replicas.iter().any(|replica| !replica.in_sync || !replica.is_reachable)
        {
            unready.push(format!("shard {}: {}", shard.shard, shard.note));
        }
    }

    // A process that is starting, or was never reported, is not ready for the next step.
    for instance in state.instances.iter().filter(|instance| instance.row.shard != CATALOG) {
        if !matches!(instance.process, Some(ProcessState::Running { .. })) {
            unready.push(format!("dbid {}: {:?}", instance.dbid, instance.process));
        }
    }

    if state.shards.is_empty() || !state.run_state.is_running() {
        unready.push("the cluster is not running".to_owned());
    }
    unready
}
