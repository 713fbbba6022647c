//! The creation of a cluster whose real hosts have only votes and the coordinator. `outrigger init`
//! would put segments on all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_cluster::internals::admin::{Answer, Request};
use outrigger_cluster::internals::placement::{CATALOG, Role};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ClusterSpec, Dbid, DesiredState, Host, Instance,
    InstanceSpec, ask_agent, ask_coordinator,
};
use outrigger_net::internals::rpc::{Encoding, RpcClient};
use outrigger_replica::internals::first_config;
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterList};
use outrigger_testkit::{AGENT_PORT, Cluster, Error, ensure, retry};
use outrigger_wal::{ClusterId, InstanceId, LogId, MIN_SEGMENT_BYTES};

use super::MAX_WAIT;
use super::stand_ins::StandIns;

pub(super) const CLUSTER: ClusterId = ClusterId::first(0xBE_AC);
pub(super) const COORDINATOR: Dbid = Dbid(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn host_row(name: &str, address: &str) -> Host {
    Host {
        name: name.to_owned(),
        addresses: vec![address.to_owned()],
        agent_addresses: vec![format!("{address}:{AGENT_PORT}")],
        ..Host::default()
    }
}

pub(super) async fn create(cluster: &Cluster, stand_ins: &StandIns) -> Result<(), Error> {
    let client = RpcClient::new(None).for_cluster(CLUSTER);
    let real_hosts = cluster.layout.hosts.iter();
    let mut hosts: Vec<_> = real_hosts.map(|it| host_row(&it.name, &it.addresses[0])).collect();

    let coordinator = Instance {
        shard: CATALOG,
        instance: InstanceId(1),
        preferred_role: Role::Primary,
        host: hosts[0].name.clone(),
        addresses: cluster.coordinators.clone(),
        data_dir: cluster.host_dir(0).join("coordinator").display().to_string(),
        desired_state: DesiredState::New,
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    };
    start_coordinator(&client, &hosts, &coordinator).await?;
    retry(MAX_WAIT, async || cluster.state().await).await?;

    hosts.extend_from_slice(&stand_ins.hosts);
    let spec = ClusterSpec {
        name: "stand-ins".to_owned(),
        hosts,
        rows: [&[(COORDINATOR, coordinator)], &stand_ins.rows[..]].concat().into_iter().collect(),
        segment_bytes: Some(MIN_SEGMENT_BYTES),
        settings: BTreeMap::new(),
    };
    let request = Request::CreateCluster(spec);
    match ask_coordinator(&client, &cluster.coordinators[0], &request, MAX_WAIT).await? {
        Answer::Denied(denial) => Err(denial.text.into()),
        Answer::Done { .. } => Ok(()),
        other => Err(format!("unexpected answer: {other:?}").into()),
    }
}

async fn start_coordinator(
    client: &RpcClient,
    hosts: &[Host],
    row: &Instance,
) -> Result<(), Error> {
    let order = async |host: &Host, request: AgentRequest| {
        let agent = AgentTarget::of_host(client, &host.name, &host.agent_addresses);
        let answer = ask_agent(&agent, &request, REQUEST_TIMEOUT).await?;
        ensure(matches!(answer, AgentResponse::Accepted { .. }), &format!("{answer:?}"))
    };

    let voters: Vec<_> = hosts.iter().map(|host| host.agent_addresses.clone()).collect();
    let first = RegisterValue {
        config: first_config(row.instance, row.addresses.clone()),
        voters: VoterList::new(voters.clone()),
    };
    for (host, (id, _)) in hosts.iter().zip(first.voters.iter()) {
        let claim = AgentRequest::Claim { cluster: CLUSTER, host: host.name.clone() };
        retry(MAX_WAIT, async || order(host, claim.clone()).await).await?;

        let body = Acceptor::create(CLUSTER, id, first.clone())?.encode()?;
        order(host, AgentRequest::CreateVoter { body }).await?;
    }

    let spec = InstanceSpec {
        shard: CATALOG,
        instance: row.instance,
        log: LogId(1),
        segment_bytes: MIN_SEGMENT_BYTES,
        addresses: row.addresses.clone(),
        data_dir: row.data_dir.clone(),
        desired_state: DesiredState::New,
        run: 1,
        coordinators: row.addresses.clone(),
        voters,
        source: Vec::new(),
        max_rate_bytes: None,
        settings: BTreeMap::new(),
        program: None,
    };
    let request = AgentRequest::SetDesiredStates {
        number: 0,
        cluster: CLUSTER,
        coordinator_epoch: 0,
        specs: [(COORDINATOR, spec)].into(),
        catalog_backup: None,
    };
    order(&hosts[0], request).await
}
