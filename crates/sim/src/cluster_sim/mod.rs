//! The control plane of a cluster: hosts with voting agents, a coordinator and its standby, and an
//! operator. All their state machines are the production code, driven as the server drives them.
//!
//! Shard 0 is the catalog, and nodes 0 and 1 are its replicas. The other shards hold rows, and have
//! a primary and a mirror each.

mod agents;
mod comparisons;
mod convergence;
mod coordinator_links;
mod coordinator_runtime;
mod faults;
mod generations;
mod heartbeats;
mod held_store;
mod initial_state;
mod instances;
mod operations;
mod operator;
mod outage;
mod plan;
mod rows;
mod short_outages;
mod snapshots;
mod verdict;
mod votes;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use outrigger_cluster::internals::{DesiredState, Input};
use outrigger_net::Message;
use outrigger_replica::Role;
use outrigger_replica::internals::{Action, Event as CoreEvent, LinkId};
use outrigger_wal::{ClusterId, Lsn};

use self::agents::Host;
use self::faults::StaleStandby;
use self::generations::RecoveryAdmin;
use self::instances::Instance;
use self::operator::Operator;
pub use self::plan::{Bug, ClusterPlan};
use self::snapshots::Snapshots;
use self::verdict::VerdictCheck;
use crate::world::{ControlPlane, Exit, Outcome, Packet, World, instance};

const CATALOG_NODES: Range<usize> = 0..2;
const DATA_SHARDS: Range<usize> = 1..3;
/// The shard that an expansion adds, and whose mirror is moved.
const LAST_SHARD: usize = 2;
/// The node to which that mirror moves, in the runs that have one.
const SPARE_NODE: usize = 6;

/// Runs a plan to its end: a phase with faults, one in which a host stays dead, and one with all
/// hosts in which the cluster must converge.
#[must_use]
pub fn run_cluster(plan: ClusterPlan) -> Outcome {
    let mut world = ClusterSim::new(plan);
    for host in 0..world.host_count {
        let delay = world.rng.micros(0..50_000);
        world.after(delay, move |world| world.start_agent(host));
    }

    world.after(Duration::from_millis(300), ClusterSim::run_operator);
    world.check_verdicts();
    if world.control.plan.has_short_outages {
        world.survive_short_outages();
    } else {
        world.run_with_faults(Duration::from_secs(2));
        world.survive_dead_host();
    }

    world.heal();
    if !world.finish_generations() {
        world.record_violation("no generation can be started, although all hosts run");
    }

    world.converge();
    if world.control.plan.has_held_store() {
        world.survive_held_store();
    }
    if world.control.plan.compares_states() {
        world.survive_state_mismatch();
    }
    if world.control.plan.has_restored_standby {
        world.survive_restored_standby();
    }
    world.finish()
}

type ClusterSim = World<Cluster>;

struct Cluster {
    plan: ClusterPlan,
    hosts: Vec<Host>,
    /// The instance of each node, by the node's number.
    instances: Vec<Instance>,
    operator: Operator,
    recovery_admin: RecoveryAdmin,
    /// By generation: the highest applied LSN of any catalog replica.
    catalog_ends: BTreeMap<ClusterId, Lsn>,
    /// By generation and coordinator epoch: the node that appended records in it.
    epoch_owners: BTreeMap<(ClusterId, u64), usize>,
    stale_standby: StaleStandby,
    snapshots: Snapshots,
    /// The host that stays dead although the faults have ended.
    dead_host: Option<usize>,
    /// By shard: the attempt to confirm that it is healthy.
    verdict_checks: BTreeMap<usize, VerdictCheck>,
    /// By shard: the latest mark at which its replicas take a fingerprint.
    marks: BTreeMap<usize, Lsn>,
    /// The node whose state has gone wrong, even if it has been rebuilt since.
    differing_node: Option<usize>,
    last_id: u64,
}

impl Cluster {
    const fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn has_bug(&self, bug: Bug) -> bool {
        self.plan.bug == Some(bug)
    }
}

impl ControlPlane for Cluster {
    const CONVERGE_TIMEOUT: Duration = Duration::from_secs(90);

    fn request(world: &mut ClusterSim, node: usize, request: Action) {
        if CATALOG_NODES.contains(&node) {
            world.handle_catalog_request(node, request);
        } else {
            world.forward_to_coordinator(node, request);
        }
    }

    fn inject_faults(world: &mut ClusterSim) {
        world.advance_stale_standby();
        world.inject_instance_faults();
        world.inject_host_faults();
        world.inject_snapshots();
    }

    fn unconverged_reason(world: &ClusterSim) -> Option<String> {
        world.unconverged_coordinator_reason()
    }

    fn may_lag(world: &ClusterSim, node: usize) -> bool {
        !world.is_promised_copy(node)
    }

    fn must_progress(world: &ClusterSim, shard: usize) -> bool {
        let has_replicas = if world.awaits_expansion(shard) {
            world.can_expand()
        } else {
            world.has_live_replicas(&world.shards[shard].config)
        };
        has_replicas && world.can_have_coordinator() && !world.is_start_impossible()
    }

    fn must_converge(_world: &ClusterSim) -> bool {
        true
    }

    fn can_record(world: &ClusterSim, _primary: usize) -> bool {
        world.serving_coordinator().is_some()
    }

    /// The links of the catalog do not notice when a host is renamed.
    fn resolves(&self, addresses: &[String], node: usize) -> bool {
        CATALOG_NODES.contains(&node) || addresses.contains(&self.instances[node].address)
    }

    fn cut_power(world: &mut ClusterSim, host: usize) {
        let duration = world.faults.micros(100_000..4_000_000);
        world.cut_host_power(host, duration);
    }

    fn heal(world: &mut ClusterSim) {
        world.heal_hosts();
    }

    fn on_opened(world: &mut ClusterSim, node: usize) {
        world.control.instances[node].opening_since = None;
        if CATALOG_NODES.contains(&node) {
            world.create_runtime(node);
        } else {
            let process = world.process_id(node);
            world.after_if_alive(Duration::from_millis(1), process, move |world| {
                world.update_coordinator_link(node)
            });
        }
    }

    fn on_exit(world: &mut ClusterSim, node: usize, exit: Exit) {
        world.report_exit(node, exit);
    }

    fn on_resumed(world: &mut ClusterSim, node: usize) {
        world.control.instances[node].frozen_liveness = None;
        world.tick_coordinator(node);
    }

    fn on_applied(world: &mut ClusterSim, node: usize) {
        if CATALOG_NODES.contains(&node) {
            world.record_shard_configs(node);
            world.deliver_to_coordinator(node, Input::Applied);
        }
    }

    fn on_core_event(world: &mut ClusterSim, node: usize, event: &CoreEvent) {
        let holds_rows = !CATALOG_NODES.contains(&node);
        match event {
            CoreEvent::Serving { epoch } => world.set_coordinator_serving(node, Some(*epoch)),
            CoreEvent::SteppedDown { .. } | CoreEvent::SwitchedOver { .. } => {
                world.set_coordinator_serving(node, None);
            }
            CoreEvent::LogTruncated(_) if holds_rows => world.stats.diverged_logs += 1,
            // The process of a mirror exits, so that the coordinator learns why it needs recovery.
            // A primary reports the same event about its mirrors.
            CoreEvent::NeedsBaseBackup { .. }
                if holds_rows
                    && world.core(node).is_some_and(|core| core.role() == Role::Mirror) =>
            {
                world.exit(node, Exit::Failed("it must be rebuilt from its primary"));
            }
            _ => {}
        }
    }

    fn receive(world: &mut ClusterSim, node: usize, link: LinkId, packet: Option<Packet>) {
        match (CATALOG_NODES.contains(&node), packet) {
            (true, Some(Packet { envelope, message, .. })) => {
                // The transport of the side that has accepted a connection answers keepalives.
                if message == Message::Keepalive {
                    world.send(node, link, envelope, Message::Keepalive, &[]);
                }
                world.step_coordinator(node, Input::Frame { link, envelope, message });
            }
            (true, None) => world.step_coordinator(node, Input::Closed(link)),
            (false, Some(packet)) => world.on_coordinator_message(node, link, packet),
            (false, None) => world.close_coordinator_link(node, link),
        }
    }
}

impl ClusterSim {
    fn nodes_on(&self, host: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].host == host).collect()
    }

    /// Returns whether a node is a replica of its shard, and is not being removed.
    fn is_promised_copy(&self, node: usize) -> bool {
        let catalog = self.primary(0).and_then(|node| self.nodes[node].store.catalog());
        let row = catalog.and_then(|catalog| {
            catalog.read(|state| state.instances.get(&instances::dbid(node)).cloned())
        });
        row.is_none_or(|row| row.desired_state != DesiredState::Removed)
            && self.shards[self.nodes[node].shard].config.replica(instance(node)).is_some()
    }

    /// Returns whether messages pass from one host to another.
    fn can_reach(&self, from: usize, to: usize) -> bool {
        !self.is_blocked(from, to) && self.control.hosts[from].is_up && self.control.hosts[to].is_up
    }

    /// Returns whether messages pass from a host to the agent of another.
    fn can_reach_agent(&self, from: usize, to: usize) -> bool {
        self.can_reach(from, to) && self.control.hosts[to].agent_port_closed_until < self.now
    }

    /// Returns the coordinator that serves in the highest epoch of the latest generation, ignoring
    /// paused ones.
    fn serving_coordinator(&self) -> Option<usize> {
        let running = CATALOG_NODES
            .filter(|node| !self.is_paused(*node) && self.is_of_latest_generation(*node));
        let serving = running.filter_map(|node| Some((self.coordinator_epoch(node)?, node)));
        serving.max().map(|(_, node)| node)
    }

    /// Returns the epoch in which the coordinator of a node serves.
    fn coordinator_epoch(&self, node: usize) -> Option<u64> {
        Some(self.control.instances[node].runtime.as_ref()?.coordinator.serving()?.number)
    }
}
