//! The parameters of a run: number of replicas, duration, and fault rates. They are drawn from the
//! seed.
//!
//! Each kind of fault occurs in only some runs (swarm testing), because a mix of all faults hides
//! what a single kind reveals.

use std::ops::Range;

use outrigger_replica::rules::Rules;
use outrigger_wal::Compress;

use super::network::NetworkConditions;
use crate::rng::Rng;

/// Fault rates, in a thousand, for each tick of about 50 ms.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Kills one process.
    pub kill: u32,
    /// Cuts the power of one machine.
    pub power: u32,
    /// Cuts the power of all machines.
    pub power_all: u32,
    /// Pauses a node.
    pub pause: u32,
    /// Blocks the traffic between two nodes, in one or both directions.
    pub partition: u32,
    /// Cuts one connection.
    pub cut: u32,
    /// Stops the delivery in some directions of connections for a while.
    pub stall: u32,
    /// Makes disk operations fail.
    pub disk_error: u32,
    /// Fills a disk.
    pub disk_full: u32,
    /// Slows a disk down, and in a group the vote on it.
    pub disk_slow: u32,
    /// Makes a clock drift or jump.
    pub clock: u32,
    /// Restarts the coordinator. If this is not 0, its decisions take time to become durable.
    pub coordinator: u32,
    /// Sends an old configuration again.
    pub stale_config: u32,
    /// Promotes a replica although the primary is healthy.
    pub promote_alive: u32,
    /// Promotes a replica because a connection of the primary stalls. Drawn at each check of the
    /// primary.
    pub promote_stalled: u32,
    /// Requests a switchover, at the primary or through the mirror.
    pub switchover: u32,
    /// Excludes a replica, or includes it again.
    pub exclude: u32,
    /// Makes the primary step down for a replica that is not in sync. At most one loss per run is
    /// accepted.
    pub forced_step_down: u32,
    /// Corrupts a durable block, once per run.
    pub bit_flip: u32,
    /// Rolls a disk back to an earlier state, once per run.
    pub rollback: u32,
    /// Flips a bit in one slot of the control file of a crashed replica. Drawn at each crash.
    pub control_bit_flip: u32,
}

/// The parameters of a shard that governs itself.
#[derive(Clone, Copy, Debug)]
pub struct GroupPlan {
    /// The number of nodes at the beginning. The rest of [`Plan::replicas`] can be added.
    pub nodes: usize,
    /// How many of them hold the data.
    pub replicas: usize,
    /// The silence of a primary after which a mirror takes over.
    pub takeover_millis: u32,
    /// The probability that the members change, in a thousand, for each 50 ms.
    pub change_per_mille: u32,
    /// Whether a node is restored from a disk snapshot at the end of the run.
    pub has_rollback: bool,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed, which determines everything.
    pub seed: u64,
    /// The number of replicas.
    pub replicas: usize,
    /// The number of addresses of each replica. A stalled connection is replaced by one to another
    /// address.
    pub networks: usize,
    /// How long faults are injected, in simulated microseconds.
    pub fault_micros: u64,
    /// The fault rates.
    pub faults: Faults,
    /// The probability that a crash interrupts the opening of a log, in a thousand.
    pub crash_open_per_mille: u32,
    /// The probability that a message from or to the configuration store is lost, in a thousand.
    /// Duplicates are as frequent.
    pub config_store_loss_per_mille: u32,
    /// The delay of such a message, in microseconds.
    pub config_store_delay_micros: Range<u64>,
    /// The probability that a crashed process restarts soon instead of late, in a thousand.
    pub quick_restart_per_mille: u32,
    /// Whether a corrupt log is repaired from another replica.
    pub repairs: bool,
    /// The number of clients.
    pub clients: usize,
    /// The time between two requests of a client, in microseconds.
    pub think_micros: Range<u64>,
    /// The probability that the operator promotes a replica when the primary does not serve, in a
    /// thousand.
    pub promote_per_mille: u32,
    /// The enabled safety rules.
    pub rules: Rules,
    /// Whether primaries compress the blocks that they seal.
    pub compress: Compress,
    /// Whether a write is limited to one block, so that one sync makes many writes durable.
    pub backlogs: bool,
    /// Voters instead of a coordinator.
    pub group: Option<GroupPlan>,
    pub(crate) conditions: NetworkConditions,
}

impl Plan {
    /// Returns a run without faults and clients, for scripted tests.
    #[must_use]
    pub fn quiet(seed: u64, replicas: usize) -> Self {
        Self {
            seed,
            replicas,
            networks: 1,
            fault_micros: 0,
            faults: Faults::default(),
            crash_open_per_mille: 0,
            config_store_loss_per_mille: 0,
            config_store_delay_micros: 200..1_000,
            quick_restart_per_mille: 500,
            repairs: false,
            clients: 0,
            think_micros: 1_000..10_000,
            promote_per_mille: 0,
            rules: Rules::all(),
            compress: Compress::Off,
            backlogs: false,
            group: None,
            conditions: NetworkConditions {
                delay_micros: 50..500,
                slow_per_mille: 0,
                slow_micros: 0..1,
                late_per_mille: 0,
                encode_per_mille: 50,
            },
        }
    }

    /// Returns the run of a seed.
    #[must_use]
    pub fn swarm(seed: u64) -> Self {
        let rng = &mut Rng::new(seed).fork("plan");
        let replicas = if rng.chance(600) { 2 } else { 3 };
        let mut plan = Self::quiet(seed, replicas);
        plan.fault_micros = rng.range(4_000_000..12_000_000);
        plan.clients = usize::try_from(rng.range(1..5)).unwrap_or(1);
        plan.think_micros = 500..rng.range(4_000..60_000);
        plan.promote_per_mille = 700;
        let mut some = |per_mille: u32, range: Range<u64>| {
            let drawn = u32::try_from(rng.range(range)).unwrap_or(0);
            if rng.chance(per_mille) { drawn } else { 0 }
        };
        plan.faults = Faults {
            kill: some(650, 5..60),
            power: some(650, 5..80),
            power_all: some(400, 2..25),
            pause: some(300, 5..40),
            partition: some(500, 5..50),
            cut: some(500, 10..120),
            stall: some(400, 5..60),
            disk_error: some(200, 2..12),
            disk_full: some(150, 2..12),
            disk_slow: some(350, 10..80),
            clock: some(200, 5..30),
            coordinator: 0,
            stale_config: some(500, 10..100),
            promote_alive: some(400, 3..25),
            promote_stalled: 0,
            switchover: 0,
            exclude: 0,
            forced_step_down: 0,
            bit_flip: some(260, 5..40),
            rollback: some(150, 5..30),
            control_bit_flip: 0,
        };
        plan.crash_open_per_mille = some(300, 20..200);
        plan.config_store_loss_per_mille = some(500, 10..200);
        plan.conditions.slow_per_mille = some(500, 5..60);
        plan.conditions.slow_micros = 1_000..60_000;
        plan.conditions.late_per_mille = some(600, 50..600);
        plan.quick_restart_per_mille = 200 + some(700, 0..800);
        if rng.chance(300) {
            plan.config_store_delay_micros = 500..rng.range(5_000..400_000);
        }
        // In separate runs, because other faults that end an epoch or exclude a replica would hide
        // their effect.
        if rng.chance(80) {
            plan.use_stalls_only(rng);
        }
        if rng.chance(400) {
            plan.faults.control_bit_flip = u32::try_from(rng.range(100..700)).unwrap_or(0);
        }
        if rng.chance(250) {
            plan.faults.coordinator = u32::try_from(rng.range(10..80)).unwrap_or(0);
        }
        // Separate random streams keep the other parameters of a seed unchanged.
        let rng = &mut Rng::new(seed).fork("operator");
        if rng.chance(450) {
            plan.faults.switchover = u32::try_from(rng.range(5..90)).unwrap_or(0);
        }
        if rng.chance(300) {
            plan.faults.exclude = u32::try_from(rng.range(5..60)).unwrap_or(0);
        }
        let repairs = &mut Rng::new(seed).fork("repairs");
        plan.repairs = repairs.chance(700);
        if plan.repairs && repairs.chance(550) {
            // A repair needs a corrupt block.
            plan.faults.bit_flip = plan.faults.bit_flip.max(25);
        }
        if rng.chance(750) {
            plan.faults.forced_step_down = u32::try_from(rng.range(20..160)).unwrap_or(0);
        }
        plan.backlogs = Rng::new(seed).fork("backlogs").chance(500);
        if Rng::new(seed).fork("networks").chance(500) {
            plan.networks = 2;
        }
        plan
    }

    /// Replaces all faults by stalled connections and the promotions that they cause, back and
    /// forth. A replica then acknowledges blocks that the next epoch truncates, and the
    /// acknowledgement arrives in a later epoch. Some replicas do not learn that they are deposed.
    /// Few writes happen meanwhile.
    fn use_stalls_only(&mut self, rng: &mut Rng) {
        let mut rate = |range: Range<u64>| u32::try_from(rng.range(range)).unwrap_or(0);
        self.replicas = 3;
        self.clients = 4;
        self.conditions.late_per_mille = rate(600..1001);
        self.faults = Faults {
            stall: rate(150..300),
            promote_stalled: rate(700..1001),
            disk_slow: rate(10..80),
            partition: rate(0..30),
            pause: rate(0..10),
            ..Faults::default()
        };
        self.think_micros = 500..rng.range(60_000..300_000);
    }

    /// Returns the run of a seed for a group of nodes. It has no faults of a coordinator, and none
    /// after which a node needs a base backup.
    #[must_use]
    pub fn group(seed: u64) -> Self {
        let (mut plan, rng) = (Self::swarm(seed), &mut Rng::new(seed).fork("group"));
        let nodes = rng.pick(&[3, 3, 3, 4, 5]).copied().unwrap_or(3);
        let takeover_millis = rng.pick(&[150, 300, 1_000]).copied().unwrap_or(1_000);
        let change_per_mille = rng.pick(&[0, 30, 100, 400]).copied().unwrap_or(0);
        let (replicas, has_rollback) = (plan.replicas, rng.chance(200));
        plan.group =
            Some(GroupPlan { nodes, replicas, takeover_millis, change_per_mille, has_rollback });
        plan.replicas = if change_per_mille > 0 { nodes + 3 } else { nodes };
        plan.networks = 1;
        plan.faults = Faults {
            coordinator: 0,
            promote_alive: 0,
            promote_stalled: 0,
            exclude: 0,
            forced_step_down: 0,
            bit_flip: 0,
            rollback: 0,
            ..plan.faults
        };
        plan
    }

    /// Returns the run of a seed with kills as its only faults.
    #[must_use]
    pub fn kills_only(seed: u64) -> Self {
        let mut plan = Self::swarm(seed);
        let kill = plan.faults.kill;
        plan.faults = Faults { kill, ..Faults::default() };
        plan.crash_open_per_mille = 0;
        plan.config_store_loss_per_mille = 0;
        plan.conditions = Self::quiet(seed, 2).conditions;
        plan
    }
}
