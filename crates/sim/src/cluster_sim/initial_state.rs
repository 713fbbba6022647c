//! The initial state of the cluster simulator. Agents have a vote and the orders of `init`.
//! Coordinator and standby have empty catalogs and are in sync. Two shards have nodes in group
//! mirroring.
//!
//! The operator creates the rows of the catalog.

use std::collections::{BTreeMap, VecDeque};

use outrigger_cluster::agent::{AgentState, InstanceSpec};
use outrigger_cluster::catalog::tables::{Dbid, DesiredState};
use outrigger_cluster::coordinator::CATALOG;
use outrigger_net::rpc::Encoding;
use outrigger_net::shard_config::{CommitRule, ConfigVersion, ReplicaInfo, ShardConfig};
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::voters::{Acceptor, RegisterValue, VoterFile, VoterId, VoterList};
use outrigger_replica::control::Identity;
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, Micros, ShardId};

use super::agents::Host;
use super::coordinator_links::CoordinatorLink;
use super::event::Event;
use super::fault_table::Counts;
use super::images::Images;
use super::operator::Operator;
use super::outage::Outage;
use super::replica_node::ReplicaNode;
use super::replica_store::ReplicaStore;
use super::writes::ShardClient;
use super::{ClusterPlan, ClusterSim, ReplicaGroup};
use crate::checker::{Checker, Shadow};
use crate::disk::{SimDisk, SimDiskOptions};
use crate::rng::Rng;
use crate::shard_sim::clients::Client;
use crate::shard_sim::network::Network;
use crate::shard_sim::node::Node;
use crate::shard_sim::queue::Queue;

pub(super) const CLUSTER: ClusterId = ClusterId(0xC1);
pub(super) const SEGMENT_BYTES: u64 = 1 << 20;
/// The number of shards that hold rows.
pub(super) const DATA_SHARDS: usize = 2;
const CATALOG_LOG: LogId = LogId(0xCA7);

impl ClusterSim {
    /// Creates a cluster whose processes have not started.
    ///
    /// # Errors
    /// If the initial files cannot be created.
    pub fn new(plan: ClusterPlan) -> Result<Self, String> {
        let rng = Rng::new(plan.seed);
        let weather = plan.conditions.clone();
        let mut cluster = Self {
            now: Micros(1_000_000),
            queue: Queue::default(),
            network: Network::new(weather, rng.fork("network")),
            hosts: Vec::new(),
            nodes: Vec::new(),
            groups: Vec::new(),
            clients: Vec::new(),
            operator: Operator::default(),
            blocked_directions: BTreeMap::new(),
            catalog_end: Lsn::ZERO,
            epoch_owners: BTreeMap::new(),
            executed_rebuilds: BTreeMap::new(),
            has_lost_catalog_records: false,
            is_log_tail_unread: false,
            datagrams_closed: BTreeMap::new(),
            only_datagrams: BTreeMap::new(),
            agent_ports_closed: BTreeMap::new(),
            images: Images::default(),
            outage: Outage::default(),
            last_id: 0,
            faults: rng.fork("faults"),
            counts: Counts::default(),
            hash: plan.seed,
            tracing: false,
            violation: None,
            healed: false,
            forced_story: (0, 1),
            clients_stopped: false,
            rng,
            plan,
        };
        cluster.create_nodes()?;
        cluster.create_hosts()?;
        for client in 0..cluster.plan.clients * DATA_SHARDS {
            let seed = cluster.rng.next_u64();
            let number = client as u64 + 1;
            let group = 1 + client % DATA_SHARDS;
            let client = Client::new(number, Rng::new(seed));
            cluster.clients.push(ShardClient { client, group });
        }
        Ok(cluster)
    }

    /// Places the catalog's replicas on the first two hosts, and those of each shard on two
    /// adjacent hosts.
    fn create_nodes(&mut self) -> Result<(), String> {
        let hosts = self.plan.hosts;
        let first = usize::try_from(self.rng.below(hosts as u64)).unwrap_or(0);
        for group in 0..=DATA_SHARDS {
            let shard = if group == 0 {
                CATALOG
            } else {
                ShardId(i32::try_from(group).map_err(|error| error.to_string())? - 1)
            };
            let mut members = Vec::new();
            for slot in 0..2 {
                let host = if group == 0 { slot } else { (first + group + slot) % hosts };
                members.push(self.create_node((group, shard), slot, host)?);
            }
            let (checker, past) = (Checker::default(), Vec::new());
            self.groups.push(ReplicaGroup {
                shard,
                members,
                checker,
                config: None,
                history: past,
                commits: 0,
            });
        }
        let replicas = self.groups[0].members.iter().map(|at| ReplicaInfo {
            instance: self.nodes[*at].replica.instance,
            addresses: vec![self.nodes[*at].address.clone()],
            in_sync: true,
            excluded: false,
            durable: DurableMark::NONE,
        });
        let config = ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: self.nodes[0].replica.instance,
            replicas: replicas.collect(),
            commit_rule: CommitRule::AllInSync,
            accepted_loss: None,
        };
        self.groups[0].config = Some(config);
        for at in self.groups[0].members.clone() {
            self.nodes[at].replica.create_files(true)?;
            self.nodes[at].is_created = true;
        }
        Ok(())
    }

    fn create_node(
        &mut self,
        (group, shard): (usize, ShardId),
        slot: usize,
        host: usize,
    ) -> Result<usize, String> {
        let at = self.nodes.len();
        let number = u16::try_from(at).map_err(|error| error.to_string())? + 1;
        let identity = Identity {
            cluster: CLUSTER,
            shard,
            instance: InstanceId(u128::from(number)),
            // The coordinator draws the log ids of data shards and sends them with its orders.
            log: if group == 0 { CATALOG_LOG } else { LogId::default() },
            segment_bytes: SEGMENT_BYTES,
        };
        let seed = self.rng.next_u64();
        let disk = SimDisk::new(SimDiskOptions::new(seed));
        let store = if group == 0 {
            ReplicaStore::catalog(self.plan.rules())?
        } else {
            ReplicaStore::rows()
        };
        self.nodes.push(ReplicaNode {
            replica: Node::with_store(identity, ReplicaNode::core_options(), disk, store),
            group,
            slot,
            host,
            dbid: Dbid(number),
            address: format!("h{host}:{}", 100 + number),
            is_created: false,
            is_partly_rebuilt: false,
            last_rebuild_run: 0,
            opening_since: None,
            is_rebuilding: false,
            incarnation: 0,
            pid: 0,
            inbox: VecDeque::new(),
            coordinator_link: CoordinatorLink::default(),
            runtime: None,
            frozen_liveness: None,
            disk_hangs_since: None,
            duplicate_incarnation: None,
            had_duplicate: false,
            disk_activity: BTreeMap::new(),
        });
        Ok(at)
    }

    fn create_hosts(&mut self) -> Result<(), String> {
        let Some(config) = self.groups[0].config.clone() else { return Ok(()) };
        let voters = VoterList::new((0..self.plan.voters).map(|host| vec![format!("h{host}:1")]));
        let first = RegisterValue { config, voters };
        for host in 0..self.plan.hosts {
            let orders = self.groups[0].members.iter().filter(|at| self.nodes[**at].host == host);
            let orders = orders.map(|at| (self.nodes[*at].dbid, self.initial_spec(*at))).collect();
            let memory = AgentState {
                cluster: CLUSTER,
                host: format!("h{host}"),
                coordinator_epoch: 0,
                specs: orders,
                done: BTreeMap::new(),
                ..AgentState::default()
            };
            let memory = memory.encode().map_err(|error| error.to_string())?;
            let slots = MemorySlots::default();
            let voter_id = VoterId(u64::try_from(host).map_err(|error| error.to_string())?);
            if host < self.plan.voters {
                let voter = Acceptor::create(CLUSTER, voter_id, first.clone())
                    .map_err(|error| error.to_string())?;
                VoterFile::create(Box::new(slots.clone()), voter, self.plan.rules())
                    .map_err(|error| error.to_string())?;
            }
            self.hosts.push(Host::new(host, memory, slots));
        }
        Ok(())
    }

    /// Returns the order that `init` gives to the agent of a coordinator or standby.
    fn initial_spec(&self, at: usize) -> InstanceSpec {
        let node = &self.nodes[at];
        let coordinators = self.groups[0].members.iter();
        InstanceSpec {
            shard: node.replica.identity.shard,
            instance: node.replica.instance,
            log: node.replica.identity.log,
            segment_bytes: node.replica.identity.segment_bytes,
            addresses: vec![node.address.clone()],
            data_dir: format!("/data/{}", node.dbid),
            desired_state: DesiredState::Up,
            run: 1,
            coordinators: coordinators.map(|at| self.nodes[*at].address.clone()).collect(),
            voters: (0..self.plan.voters).map(|host| vec![format!("h{host}:1")]).collect(),
            source: Vec::new(),
            max_rate_bytes: 0,
            settings: Vec::new(),
            program: Vec::new(),
        }
    }

    /// Schedules the start of the agents and the periodic events.
    pub(super) fn start(&mut self) {
        for host in 0..self.hosts.len() {
            let micros = self.rng.range(0..50_000);
            self.schedule_in(micros, Event::AgentStart { host });
        }
        self.resume_clients();
        self.schedule_in(2_000_000, Event::Fault);
        self.schedule_in(300_000, Event::OperatorCheck);
    }

    /// Returns the checker's record of a replica.
    pub(super) fn shadow(&self, at: usize) -> &Shadow {
        &self.nodes[at].replica.shadow
    }
}
