//! The simulated world: replicas with their disks and stores, the network between their hosts,
//! clients and faults. A control plane, which is a parameter, decides the configuration of the
//! shards and starts their processes.
//!
//! A run is single-threaded and deterministic: one plan gives one trace hash, in debug and release
//! builds. The replica cores are the production code, driven as the server drives them, and the
//! checker examines every step. An event is a closure that runs at a simulated time, so that a
//! delay and what follows it are written in one place.
#![allow(private_bounds, reason = "tests drive a world, but only this crate has control planes")]

mod actions;
mod clients;
mod corruption;
mod engine;
mod faults;
mod forgetting;
mod generations;
mod messages;
mod network;
mod node;
mod outage;
mod plan;
mod process;
mod reads;
mod rebuild;
mod repair;
mod retention;
mod rows;
mod run;
mod scrub;
mod shard;
mod slow_store;
mod stale_frames;
mod store;
mod supervisor;
mod topology;
mod trace_format;
mod voting;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use outrigger_replica::internals::{Action, Event as CoreEvent, LinkId};
use outrigger_wal::{ClusterId, Lsn, Micros};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::clients::Client;
use self::network::Network;
pub(crate) use self::network::{FIRST_CONTROL_LINK, Packet};
use self::node::Node;
pub(crate) use self::node::{
    CLUSTER, DiskSnapshot, LOG, NodeState, OpenError, ProcessId, SEGMENT_BYTES, SHARD, instance,
};
pub use self::plan::{Faults, Plan};
pub(crate) use self::process::Exit;
pub(crate) use self::rows::RowStore;
pub use self::run::Outcome;
use self::shard::Shard;
pub(crate) use self::shard::{RecordedConfig, config_order, first_config};
pub(crate) use self::slow_store::Slowness;
pub(crate) use self::store::{Store, UserState};
pub use self::topology::Topology;
use self::voting::VoteDisk;
pub(crate) use self::voting::{Availability, Voters, quorum_input};
use crate::checker::Verdict;
use crate::rng::Rng;
use crate::stats::Stats;

/// The part of a simulation that decides the shards' configuration. The defaults describe one shard
/// whose nodes each have their own host, and whose processes are restarted by a supervisor.
pub(crate) trait ControlPlane: Sized + 'static {
    /// How long convergence may take after the last fault.
    const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

    /// Carries out an action that a replica core addresses to its configuration store.
    fn request(world: &mut World<Self>, node: usize, request: Action);

    /// Injects the faults of one tick that only this control plane has.
    fn inject_faults(world: &mut World<Self>);

    /// Returns why the control plane itself has not converged.
    fn unconverged_reason(_world: &World<Self>) -> Option<String> {
        None
    }

    /// Returns whether a node need not catch up, because nothing here could rebuild it.
    fn may_lag(world: &World<Self>, node: usize) -> bool;

    /// Returns whether enough replicas are alive that the shard must commit without the dead ones.
    fn must_progress(world: &World<Self>, shard: usize) -> bool {
        world.has_live_replicas(&world.shards[shard].config)
    }

    /// Returns whether enough is left after all faults that the world must converge.
    fn must_converge(world: &World<Self>) -> bool {
        Self::must_progress(world, 0)
    }

    /// Returns whether a serving primary could have a change of its configuration recorded.
    fn can_record(_world: &World<Self>, _primary: usize) -> bool {
        true
    }

    /// Returns whether one of these addresses leads to a node.
    fn resolves(&self, _addresses: &[String], _node: usize) -> bool {
        true
    }

    fn cut_power(world: &mut World<Self>, host: usize) {
        if host < world.nodes.len() {
            world.cut_power(host);
        }
    }

    /// Ends the faults of the control plane, and brings back what is not to stay dead.
    fn heal(world: &mut World<Self>) {
        world.restart_all();
    }

    /// Starts the process of a node that is down, for its supervisor.
    fn start(world: &mut World<Self>, node: usize) {
        world.start_replica(node);
    }

    /// Runs when a process has opened its log, before the first step of its core.
    fn on_opened(_world: &mut World<Self>, _node: usize) {}

    fn on_exit(world: &mut World<Self>, node: usize, exit: Exit);

    fn on_resumed(_world: &mut World<Self>, _node: usize) {}

    /// Returns whether the store of a node can apply the log up to `to` now.
    fn may_apply(_world: &mut World<Self>, _node: usize, _to: Lsn) -> bool {
        true
    }

    /// Runs when the store of a node has applied more records.
    fn on_applied(_world: &mut World<Self>, _node: usize) {}

    fn on_core_event(_world: &mut World<Self>, _node: usize, _event: &CoreEvent) {}

    /// Handles a packet on one of the control plane's own links; `None` if the link has closed.
    fn receive(_world: &mut World<Self>, _node: usize, _link: LinkId, _packet: Option<Packet>) {}
}

type Event<C> = Box<dyn FnOnce(&mut World<C>)>;

/// Replicas and their environment under the control plane `C`. Nodes, shards and hosts are known by
/// their numbers.
pub struct World<C> {
    pub(crate) plan: Plan,
    pub(crate) control: C,
    pub(crate) now: Micros,
    /// The events by their time, and then in the order in which they were scheduled.
    queue: BTreeMap<(Micros, u64), Event<C>>,
    scheduled: u64,
    /// By node: the events that wait until its paused process resumes.
    deferred: BTreeMap<usize, Vec<Event<C>>>,
    pub(crate) nodes: Vec<Node>,
    /// Each shard in its latest generation.
    pub(crate) shards: Vec<Shard>,
    /// By the number of the shard, and the generation.
    earlier_generations: BTreeMap<(usize, ClusterId), Shard>,
    pub(crate) host_count: usize,
    vote_disks: Vec<VoteDisk>,
    pub(crate) network: Network,
    pub(crate) clients: Vec<Client>,
    pub(crate) are_clients_stopped: bool,
    /// When the last of the operator's requests that are in flight arrives.
    last_request_at: Micros,
    /// The nodes that do not start, although the faults have ended.
    pub(crate) dead: BTreeSet<usize>,
    /// No more faults are injected.
    pub(crate) healed: bool,
    pub(crate) rng: Rng,
    /// Faults have their own random numbers, so that other draws do not shift them.
    pub(crate) faults: Rng,
    pub(crate) stats: Stats,
    hash: u64,
    pub(crate) violation: Option<String>,
}

impl<C: ControlPlane> World<C> {
    /// Creates hosts without any shard.
    pub(crate) fn empty(plan: Plan, host_count: usize, control: C) -> Self {
        let rng = Rng::new(plan.seed);
        Self {
            control,
            now: Micros(1_000_000),
            queue: BTreeMap::new(),
            scheduled: 0,
            deferred: BTreeMap::new(),
            nodes: Vec::new(),
            shards: Vec::new(),
            earlier_generations: BTreeMap::new(),
            host_count,
            vote_disks: vec![VoteDisk::default(); host_count],
            network: Network::new(plan.network.clone(), rng.fork("network")),
            clients: Vec::new(),
            are_clients_stopped: true,
            last_request_at: Micros(0),
            dead: BTreeSet::new(),
            healed: false,
            faults: rng.fork("faults"),
            rng,
            stats: Stats::default(),
            hash: plan.seed,
            violation: None,
            plan,
        }
    }

    pub(crate) fn at(&mut self, time: Micros, event: impl FnOnce(&mut Self) + 'static) {
        self.scheduled += 1;
        self.queue.insert((time, self.scheduled), Box::new(event));
    }

    pub(crate) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Self) + 'static) {
        self.at(self.now.plus(delay), event);
    }

    /// Schedules an event that is dropped if the process has exited by then.
    pub(crate) fn after_if_alive(
        &mut self,
        delay: Duration,
        process: ProcessId,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after(delay, move |world| {
            if world.is_alive(process) {
                event(world);
            }
        });
    }

    /// Runs an event in the process of a node: now, when it resumes, or never if there is none.
    pub(crate) fn run_in(&mut self, node: usize, event: impl FnOnce(&mut Self) + 'static) {
        match self.nodes[node].process {
            None => {}
            Some(_) if self.is_paused(node) => {
                self.deferred.entry(node).or_default().push(Box::new(event));
            }
            Some(_) => event(self),
        }
    }

    /// Draws whether a fault happens that has this probability per mille.
    pub(crate) fn happens(&mut self, per_mille: u32) -> bool {
        self.faults.chance_per_mille(per_mille) && !self.healed
    }

    pub(crate) fn record_violation(&mut self, violation: impl ToString) {
        if self.violation.is_none() {
            let violation = violation.to_string();
            self.trace(|| format!("VIOLATION: {violation}"));
            self.violation = Some(violation);
        }
    }

    pub(crate) fn record_verdict(&mut self, verdict: Verdict) {
        if let Err(violation) = verdict {
            self.record_violation(violation);
        }
    }

    /// Writes a line to the trace. The trace hash depends only on `mix_into_hash`.
    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.plan.trace {
            // The run must not change if the reader, such as `head`, closes the pipe.
            drop(writeln!(std::io::stderr(), "{:>10} {}", self.now.0, line()));
        }
    }

    pub(crate) fn mix_into_hash(&mut self, subject: usize, value: u64) {
        let words = [self.now.0, subject as u64, value].map(u64::to_le_bytes);
        self.hash = xxh3_64_with_seed(words.as_flattened(), self.hash);
    }
}
