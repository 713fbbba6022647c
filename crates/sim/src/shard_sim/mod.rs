//! The scripted control plane: one shard whose configuration the production register records, while
//! a test or the seed decides when a replica is promoted.
//!
//! There is no failure detector and no agent, so this control plane quickly reaches interleavings
//! that a real coordinator would take thousands of runs to produce.

#[cfg(feature = "simulators")]
mod catalog;
mod config_store;
mod coordinator;
mod operator;
mod script;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::SwitchoverRequest;
use outrigger_replica::internals::{Action, Event as CoreEvent};
use outrigger_wal::{Lsn, Micros};

use self::config_store::{ConfigStore, DurableRegister};
use crate::world::{
    ControlPlane, DiskSnapshot, Exit, NodeState, Outcome, Plan, SHARD, World, first_config,
    instance,
};

/// The replicas of one shard under the scripted coordinator.
pub type ShardSim = World<ScriptedCoordinator>;

/// The control plane of a [`ShardSim`].
pub struct ScriptedCoordinator {
    store: ConfigStore,
    is_down: bool,
    /// A record of the configuration store is being written.
    is_deciding: bool,
    /// The switchover that the coordinator is waiting for.
    pending_switchover: Option<SwitchoverRequest>,
    /// The step-down that the coordinator is waiting for. Its target may lack commits.
    pending_step_down: Option<SwitchoverRequest>,
    /// When the recorded primary was last seen serving.
    last_served: Micros,
    /// By node: the snapshot to which its disk may be rolled back.
    snapshots: BTreeMap<usize, DiskSnapshot>,
    /// The nodes that were told that they need a base backup, which this world cannot give them.
    turned_away: BTreeSet<usize>,
}

impl ControlPlane for ScriptedCoordinator {
    fn request(world: &mut ShardSim, node: usize, request: Action) {
        let request = Rc::new(request);
        for delay in world.network.datagram_arrivals() {
            let request = Rc::clone(&request);
            world.after(delay, move |world| world.handle_request(node, &request));
        }
    }

    fn inject_faults(world: &mut ShardSim) {
        if !world.control.is_down {
            world.inject_operator_requests();
        }
        if world.plan.faults.coordinator > 0 {
            world.inject_coordinator_faults();
        }

        if world.happens(world.plan.faults.rollback) {
            let node = world.random_node();
            world.snapshot_disk(node);
        }
    }

    fn may_lag(world: &ShardSim, node: usize) -> bool {
        let shadow = &world.nodes[node].shadow;
        let retained_end = world.shards[0].checker.retained_end();
        let has_lost_commits =
            shadow.holds_lost_commits && retained_end.is_some_and(|end| shadow.commit > end);

        // The replica may lack blocks that are corrupt on the primary.
        let is_primary_corrupt = world
            .primary(0)
            .is_some_and(|primary| world.nodes[primary].shadow.corrupt_block.is_some());
        let may_need_base_backup =
            shadow.rolled_back_from > Lsn::ZERO || has_lost_commits || is_primary_corrupt;

        // A member that stays in the set may lag only once it has been told that it needs a base
        // backup.
        let is_out = !world.is_member(node) || world.control.turned_away.contains(&node);
        shadow.corrupt_block.is_some()
            || world.nodes[node].state == NodeState::Corrupt
            || (may_need_base_backup && is_out)
    }

    fn on_core_event(world: &mut ShardSim, node: usize, event: &CoreEvent) {
        if matches!(event, CoreEvent::NeedsBaseBackup { .. }) && world.primary(0) != Some(node) {
            world.control.turned_away.insert(node);
        }
    }

    fn on_exit(world: &mut ShardSim, node: usize, exit: Exit) {
        world.maybe_roll_back(node);
        world.supervise(node, exit);
    }
}

impl ShardSim {
    /// Creates a new shard, and records its first configuration in this empty register.
    pub(crate) fn with_register(plan: Plan, register: impl DurableRegister + 'static) -> Self {
        let replicas = plan.replicas;
        let networks = 0..plan.networks;
        let config = first_config(replicas, |node| {
            networks.clone().map(|network| format!("node-{node}.{network}:1")).collect()
        });
        let config = ShardConfig { min_in_sync: plan.min_in_sync, ..config };
        let control = ScriptedCoordinator {
            store: ConfigStore::new(Box::new(register), config.clone(), plan.rules),
            is_down: false,
            is_deciding: false,
            pending_switchover: None,
            pending_step_down: None,
            last_served: Micros(0),
            snapshots: BTreeMap::new(),
            turned_away: BTreeSet::new(),
        };

        let mut world = Self::empty(plan, replicas + 1, control);
        let created = world.control.store.create_shard();
        world.record_verdict(created);
        world.add_shard(SHARD, 0..replicas);
        world.create_first_shard(world.control.store.epoch, config);
        world.add_clients(0);
        world
    }

    /// Starts all nodes and the coordinator.
    pub fn start(&mut self) {
        self.start_all();
        self.after(Duration::from_millis(300), Self::repeat_broadcast);
    }

    /// Runs the plan to its end: a phase with faults, one in which some nodes stay dead, and one
    /// with all nodes in which the shard must converge.
    #[must_use]
    pub fn run(mut self) -> Outcome {
        self.start();
        self.after(Duration::from_millis(200), Self::check_primary);
        self.run_with_faults(Duration::from_millis(200));
        self.survive_dead_nodes(self.primary(0), |_| true);
        self.heal();
        self.converge();

        for node in 0..self.nodes.len() {
            if self.violation.is_none() && self.scrub_and_restart(node) {
                self.start_clients();
                self.converge();
            }
        }
        self.finish()
    }

    /// Takes a snapshot of a disk. One disk per run is rolled back to its snapshot.
    pub fn snapshot_disk(&mut self, node: usize) {
        if self.stats.rollbacks == 0
            && !self.control.snapshots.contains_key(&node)
            && let Some(snapshot) = self.take_snapshot(node)
        {
            self.control.snapshots.insert(node, snapshot);
        }
    }

    /// Cuts the power of a node, whose disk then forgets its log since [`Self::snapshot_disk`].
    pub fn forget_last_writes(&mut self, node: usize) {
        if let Some(snapshot) = self.control.snapshots.remove(&node) {
            self.forget_since(snapshot);
        }
    }

    /// Rolls a disk back to its snapshot, if the configuration store knows everything that the
    /// replica has reported as durable since. Without that knowledge no rule can prevent a loss.
    fn maybe_roll_back(&mut self, node: usize) {
        let Some(snapshot) = self.control.snapshots.get(&node) else { return };

        // Reports that no record contains are lost when the coordinator restarts.
        let register = match self.plan.faults.coordinator {
            0 => self.control.store.register_with_reports(),
            _ => self.control.store.recorded_register(),
        };
        let floor = register.durable_floor(instance(node));
        let shadow = &self.nodes[node].shadow;
        let is_known = floor.epoch >= shadow.epoch && floor.lsn >= shadow.durable;

        if is_known
            && snapshot.shadow.durable < shadow.durable
            && !self.healed
            && self.stats.rollbacks == 0
            && let Some(snapshot) = std::mem::take(&mut self.control.snapshots).remove(&node)
        {
            self.roll_back(snapshot);
        }
    }
}
