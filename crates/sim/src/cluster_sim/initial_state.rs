//! A cluster as `init` leaves it. Agents have a vote and their first orders. Coordinator and
//! standby have empty catalogs and are in sync. The operator creates the other shards.

use std::collections::BTreeMap;

use outrigger_cluster::internals::{AgentState, CATALOG, DesiredState, InstanceSpec};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::{
    Acceptor, RegisterValue, VoterFile, VoterId, VoterList,
};
use outrigger_wal::ShardId;

use super::agents::{Host, agent_address, host_name};
use super::faults::StaleStandby;
use super::generations::RecoveryAdmin;
use super::instances::{Instance, dbid};
use super::operator::Operator;
use super::rows::key_value_store;
use super::snapshots::Snapshots;
use super::{CATALOG_NODES, Cluster, ClusterPlan, ClusterSim, DATA_SHARDS, LAST_SHARD};
use crate::world::{CLUSTER, LOG, Plan, SEGMENT_BYTES, Store, first_config, instance};

impl ClusterSim {
    /// Creates a cluster whose processes have not started. The catalog's replicas are on the first
    /// two hosts, and those of each shard on two adjacent hosts.
    pub(super) fn new(plan: ClusterPlan) -> Self {
        let hosts = plan.hosts;
        let world_plan = Plan { rules: plan.rules(), ..plan.world.clone() };
        let cluster = Cluster {
            plan,
            hosts: (0..hosts).map(|_| Host::new()).collect(),
            instances: Vec::new(),
            operator: Operator::default(),
            recovery_admin: RecoveryAdmin::default(),
            catalog_ends: BTreeMap::new(),
            epoch_owners: BTreeMap::new(),
            stale_standby: StaleStandby::Waiting,
            snapshots: Snapshots::default(),
            dead_host: None,
            verdict_checks: BTreeMap::new(),
            marks: BTreeMap::new(),
            differing_node: None,
            last_id: 0,
        };

        let mut world = Self::empty(world_plan, hosts, cluster);
        world.add_shard(CATALOG, CATALOG_NODES);

        // The survivor of a hidden expansion has the first primary, and needs the standby beside it.
        let hides_expansion = world.control.plan.hides_expansion;
        let first_host = if hides_expansion { 0 } else { world.rng.index(hosts) };
        for (shard, id) in DATA_SHARDS.zip(0..) {
            let has_spare = shard == LAST_SHARD && world.control.plan.moves_mirror;
            let nodes = if has_spare { 3 } else { 2 };
            world
                .add_shard(ShardId(id), (0..nodes).map(|slot| (first_host + shard + slot) % hosts));
            world.add_clients(shard);
        }

        for node in &mut world.nodes[CATALOG_NODES.end..] {
            node.store = key_value_store();
        }

        for (number, node) in world.nodes.iter().enumerate() {
            let address = format!("{}:{}", host_name(node.host), 101 + number);
            world.control.instances.push(Instance::new(address, CATALOG_NODES.contains(&number)));
        }

        if let Err(error) = world.create_catalog() {
            world.record_violation(format!("cannot create the cluster: {error}"));
        }
        world
    }

    fn create_catalog(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        let rules = self.plan.rules;
        let voter_count = self.control.plan.voters;
        for node in CATALOG_NODES {
            self.nodes[node].store = Store::for_catalog(rules)?;
        }

        let addresses = |node: usize| vec![self.control.instances[node].address.clone()];
        let config = first_config(CATALOG_NODES.len(), addresses);
        let voters: Vec<_> = (0..voter_count).map(|host| vec![agent_address(host)]).collect();
        let first =
            RegisterValue { config: config.clone(), voters: VoterList::new(voters.clone()) };
        let coordinators: Vec<_> = CATALOG_NODES.flat_map(addresses).collect();

        for (number, host) in self.control.hosts.iter_mut().enumerate() {
            let spec = |node: usize| InstanceSpec {
                shard: CATALOG,
                instance: instance(node),
                log: LOG,
                segment_bytes: SEGMENT_BYTES,
                addresses: vec![coordinators[node].clone()],
                data_dir: format!("/data/{}", dbid(node)),
                desired_state: DesiredState::Up,
                run: 1,
                coordinators: coordinators.clone(),
                voters: voters.clone(),
                source: Vec::new(),
                max_rate_bytes: None,
                settings: BTreeMap::new(),
                program: None,
            };

            let nodes = CATALOG_NODES.filter(|node| self.nodes[*node].host == number);
            let state = AgentState {
                generation_state: GenerationState::new(CLUSTER),
                host: Some(host_name(number)),
                specs: nodes.map(|node| (dbid(node), spec(node))).collect(),
                ..AgentState::default()
            };
            host.agent_state = state.encode()?;

            if number < voter_count {
                let vote = Acceptor::create(CLUSTER, VoterId(number as u64), first.clone())?;
                VoterFile::create(Box::new(host.voter_slots.clone()), vote, rules)?;
            }
        }

        self.create_first_shard(config.epoch.number, config);
        Ok(())
    }
}
