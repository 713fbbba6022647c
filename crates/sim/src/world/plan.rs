//! The parameters of a run: number of replicas, duration, and fault rates. They are drawn from the
//! seed.
//!
//! Each kind of fault occurs in only some runs (swarm testing), because a mix of all faults hides
//! what a single kind reveals.

use std::ops::Range;
use std::time::Duration;

use outrigger_net::MinInSync;
use outrigger_replica::internals::{CoreOptions, Rules};

use super::network::NetworkConditions;
use super::topology::Topology;
use crate::rng::Rng;

/// Fault rates per mille, drawn on each tick unless a field says otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Kills the process of a replica that holds rows.
    pub kill: u32,
    /// Kills a process, drawn whenever it creates, renames or removes a segment.
    pub kill_segment_change: u32,
    /// Crashes a process, drawn whenever it opens its log.
    pub crash_open: u32,
    /// Crashes a process, drawn whenever it truncates its log.
    pub crash_truncate: u32,
    /// Cuts the power of one host.
    pub power: u32,
    /// Cuts the power of all hosts.
    pub power_all: u32,
    /// Pauses a process, or its whole machine.
    pub pause: u32,
    /// Makes a clock drift or jump.
    pub clock: u32,
    /// Blocks the traffic between two hosts, in one or both directions.
    pub partition: u32,
    /// Divides the hosts into two sides that cannot reach each other.
    pub split: u32,
    /// Cuts one connection.
    pub cut: u32,
    /// Stops the delivery in some directions of connections for a while.
    pub stall: u32,
    /// Makes all kinds of disk operations fail, which can leave a log that does not open.
    pub disk_error: u32,
    /// Makes only writes and syncs fail.
    pub write_error: u32,
    /// Fills a disk.
    pub disk_full: u32,
    /// Lets a disk refuse to open files, as in a process that has run out of descriptors.
    pub no_descriptors: u32,
    /// Slows a disk down, and the voter of its host with it.
    pub disk_slow: u32,
    /// Lets a transaction or a reader hold a store for long, or lets it open slowly.
    pub store_slow: u32,
    /// Lets the store of a primary give up its epoch.
    pub abandon_epoch: u32,
    /// Corrupts a durable block, once per run.
    pub bit_flip: u32,
    /// Flips a bit in one slot of a control file, drawn whenever its process exits.
    pub control_bit_flip: u32,

    // Only in a world of one shard.
    /// Lets a disk forget its last writes in a power cut, once per run.
    pub forget: u32,
    /// Sends an old configuration again.
    pub stale_config: u32,
    /// Requests a switchover, at the primary or through the mirror.
    pub switchover: u32,

    // Only under the scripted coordinator.
    /// Restarts the coordinator. If this is not 0, its decisions take time to become durable.
    pub coordinator: u32,
    /// Promotes a replica although the primary is healthy.
    pub promote_alive: u32,
    /// Promotes a replica, drawn at each check that finds a connection of the primary stalled.
    pub promote_stalled: u32,
    /// Excludes a replica, or includes it again.
    pub exclude: u32,
    /// Removes a member from the recorded set, adds one, or replaces one.
    pub reshape: u32,
    /// Makes the primary step down for a replica that is not in sync. At most one loss per run is
    /// accepted.
    pub forced_step_down: u32,
    /// Rolls a disk back to an earlier state, once per run.
    pub rollback: u32,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed, which determines everything.
    pub seed: u64,
    /// The number of replicas of a shard.
    pub replicas: usize,
    /// What a pair does when its mirror fails.
    pub min_in_sync: MinInSync,
    /// The number of addresses of each replica. A stalled connection is replaced by one to another
    /// address.
    pub networks: usize,
    /// The delays that remain after the faults have ended.
    pub topology: Topology,
    /// How long faults are injected; zero in a scripted run.
    pub fault_phase: Duration,
    /// The mean time between two draws of faults, in microseconds.
    pub tick_micros: u64,
    /// The fault rates.
    pub faults: Faults,
    /// The probability that the supervisor restarts a process soon instead of late, per mille.
    pub quick_restart_per_mille: u32,
    /// Whether the supervisor repairs a corrupt log from another replica.
    pub repairs: bool,
    /// Whether some records are commands by which the state retains log.
    pub state_retains_log: bool,
    /// The number of clients of each shard.
    pub clients: usize,
    /// The time between two requests of a client, in microseconds.
    pub think_micros: Range<u64>,
    /// The enforced safety rules.
    pub rules: Rules,
    /// The options of all replica cores.
    pub core: CoreOptions,
    /// Whether every event is printed to standard error.
    pub trace: bool,
    pub(crate) network: NetworkConditions,
}

impl Plan {
    /// Returns a run without faults and clients, for scripted tests.
    #[must_use]
    pub fn quiet(seed: u64, replicas: usize) -> Self {
        let mut core = CoreOptions::default();
        // Log that no consumer retains is removed at once, to exercise recycling.
        core.retain_bytes = 0;
        core.log.target_block_bytes = 64 << 10;
        core.log.max_write_bytes = 256 << 10;
        core.log.max_pending_bytes = 1 << 20;
        core.log.max_writes_in_flight = 4;
        core.log.tail_bytes = 256 << 10;
        core.window_bytes = 512 << 10;
        core.apply_bytes = 256 << 10;
        Self {
            seed,
            replicas,
            min_in_sync: MinInSync::One,
            networks: 1,
            topology: Topology::default(),
            fault_phase: Duration::ZERO,
            tick_micros: 50_000,
            faults: Faults::default(),
            quick_restart_per_mille: 500,
            repairs: false,
            state_retains_log: false,
            clients: 0,
            think_micros: 1_000..10_000,
            rules: Rules::all(),
            core,
            trace: false,
            network: NetworkConditions {
                delay_micros: 50..500,
                encode_per_mille: 50,
                datagram_micros: 200..1_000,
                ..NetworkConditions::default()
            },
        }
    }

    /// Keeps the whole log, so that a new replica can stream it from its beginning.
    pub(crate) const fn retain_whole_log(&mut self) {
        self.core.retain_bytes = u64::MAX / 4;
    }

    /// Returns the run of a seed for one shard under the scripted coordinator.
    #[must_use]
    pub fn swarm(seed: u64) -> Self {
        let rng = &mut Rng::new(seed).fork("plan");
        let mut plan = Self::quiet(seed, [2, 2, 2, 2, 2, 3, 3, 3, 4, 5][rng.index(10)]);
        plan.topology = Topology::draw(&mut rng.fork("terrain"), plan.replicas);
        plan.fault_phase = rng.micros(4_000_000..12_000_000);
        plan.clients = 1 + rng.index(4);
        plan.think_micros = 500..rng.range(4_000..60_000);
        plan.faults = Faults {
            kill: rng.rate(650, 5..60),
            power: rng.rate(650, 5..80),
            power_all: rng.rate(400, 2..25),
            pause: rng.rate(300, 5..40),
            partition: rng.rate(500, 5..50),
            cut: rng.rate(500, 10..120),
            stall: rng.rate(400, 5..60),
            disk_error: rng.rate(200, 2..12),
            disk_full: rng.rate(150, 2..12),
            disk_slow: rng.rate(350, 10..80),
            clock: rng.rate(200, 5..30),
            stale_config: rng.rate(500, 10..100),
            promote_alive: rng.rate(400, 3..25),
            bit_flip: rng.rate(260, 5..40),
            rollback: rng.rate(150, 5..30),
            forget: rng.rate(300, 10..60),
            reshape: rng.rate(500, 20..200),
            ..Faults::default()
        };

        let network = &mut plan.network;
        network.loss_per_mille = rng.rate(500, 5..100);
        network.duplicate_per_mille = network.loss_per_mille;
        network.slow_per_mille = rng.rate(500, 5..60);
        network.late_per_mille = rng.rate(600, 50..600);
        if rng.chance_per_mille(300) {
            network.datagram_micros = 500..rng.range(5_000..400_000);
        }

        network.duplicate_micros = network.datagram_micros.clone();
        plan.quick_restart_per_mille = 200 + rng.rate(700, 0..800);

        // In separate runs, because other faults that end an epoch or exclude a replica would hide
        // their effect.
        if rng.chance_per_mille(80) {
            plan.use_stalls_only(rng);
        } else if rng.chance_per_mille(120) {
            plan.use_rejoins_only(rng);
            return plan;
        }

        plan.faults.crash_open = rng.rate(300, 20..200);
        plan.faults.crash_truncate = plan.faults.crash_open;
        plan.faults.control_bit_flip = rng.rate(400, 100..700);
        plan.faults.coordinator = rng.rate(250, 10..80);
        plan.faults.switchover = rng.rate(450, 5..90);
        plan.faults.exclude = rng.rate(300, 5..60);
        plan.faults.forced_step_down = rng.rate(750, 20..160);
        plan.repairs = rng.chance_per_mille(700);

        if plan.repairs && rng.chance_per_mille(550) {
            // A repair needs a corrupt block.
            plan.faults.bit_flip = plan.faults.bit_flip.max(25);
        }

        if rng.chance_per_mille(500) {
            // With one block per write, one sync makes many writes durable.
            plan.core.log.max_write_bytes = u64::from(plan.core.log.target_block_bytes);
        }

        plan.networks = 1 + rng.index(2);
        if rng.chance_per_mille(250) {
            plan.min_in_sync = MinInSync::Two;
        }
        plan
    }

    /// Lets the seed decide whether the stores run ahead on the primary, are slow, and retain log.
    #[cfg(feature = "simulators")]
    pub(crate) fn with_drawn_store(mut self) -> Self {
        self.core.store_runs_ahead = Rng::new(self.seed).fork("engine").chance_per_mille(400);
        self.state_retains_log = Rng::new(self.seed).fork("retention").chance_per_mille(400);
        self.faults.store_slow = Rng::new(self.seed).fork("slow stores").rate(200, 10..80);
        self.faults.abandon_epoch = Rng::new(self.seed).fork("abandon").rate(150, 20..120);
        self
    }

    /// Lets the seed decide whether processes run out of descriptors.
    #[cfg(feature = "simulators")]
    pub(crate) fn with_drawn_shortages(mut self) -> Self {
        self.faults.no_descriptors = Rng::new(self.seed).fork("descriptors").rate(250, 10..80);
        self
    }

    /// Replaces all faults by stalled connections and the promotions that they cause, back and
    /// forth. A replica then acknowledges blocks that the next epoch truncates, and the
    /// acknowledgement arrives in a later epoch. Some replicas do not learn that they are deposed.
    /// Few writes happen meanwhile.
    fn use_stalls_only(&mut self, rng: &mut Rng) {
        self.replicas = 3;
        self.clients = 4;
        self.network.late_per_mille = rng.rate(1_000, 600..1001);
        self.faults = Faults {
            stall: rng.rate(1_000, 150..300),
            promote_stalled: rng.rate(1_000, 700..1001),
            disk_slow: rng.rate(1_000, 10..80),
            partition: rng.rate(1_000, 0..30),
            pause: rng.rate(1_000, 0..10),
            ..Faults::default()
        };
        self.think_micros = 500..rng.range(60_000..300_000);
    }

    /// Replaces all faults by those that make mirrors leave and rejoin the recorded set constantly,
    /// so that promotions often hit a replica that has just joined.
    fn use_rejoins_only(&mut self, rng: &mut Rng) {
        self.replicas = 3;
        self.clients = 2;
        self.think_micros = 500..40_000;
        self.network.datagram_micros = 500..rng.range(10_000..40_000);
        self.network.loss_per_mille = 0;
        self.faults = Faults {
            kill: 60,
            partition: 60,
            cut: 300,
            stall: 100,
            disk_slow: 200,
            promote_alive: 100,
            reshape: 400,
            ..Faults::default()
        };
    }

    /// Returns the run of a seed with kills as its only faults.
    #[must_use]
    pub fn kills_only(seed: u64) -> Self {
        let plan = Self::swarm(seed);
        let faults = Faults { kill: plan.faults.kill, ..Faults::default() };
        Self { faults, network: Self::quiet(seed, 2).network, ..plan }
    }
}
