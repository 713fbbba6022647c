//! The parameters of a run of a cluster: hosts, fault rates and scenarios. They are drawn from the
//! seed.

use std::time::Duration;

use outrigger_replica::internals::Rules;
use outrigger_wal::Micros;

use outrigger_net::MinInSync;

use crate::rng::Rng;
use crate::world::{Faults, Plan};

/// A defect that only the cluster simulator can detect. With one of them, some seed must fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Bug {
    /// An agent obeys a coordinator of a lower epoch than it has accepted.
    ObeyLower,
    /// An agent restarts an exited instance without an order.
    RunAgain,
    /// An agent that was restored from a disk snapshot votes with what the snapshot holds.
    TrustImage,
    /// A standby whose disk was rolled back is activated.
    TrustStandby,
    /// A standby is promoted in an epoch whose round its quorum client has given up.
    AbandonEpoch,
    /// The only voter of two hosts serves after a boot without having heard the other one.
    ServeAlone,
    /// An instance reports that it serves whenever it has the role of a primary.
    TrustRole,
    /// An instance does not report which build has computed its fingerprint.
    HideBuild,
}

impl Bug {
    /// Returns whether a run can expose this defect. Most defects appear only in one scenario,
    /// which few seeds choose.
    #[must_use]
    pub const fn may_show_in(self, plan: &ClusterPlan) -> bool {
        match self {
            Self::TrustImage => plan.has_restored_voter,
            Self::TrustStandby => plan.has_restored_standby,
            Self::AbandonEpoch => plan.takeover_millis.is_some(),
            Self::ServeAlone => plan.hosts == 2 && plan.faults.lose_hosts > 0,
            Self::TrustRole => plan.has_held_store(),
            Self::HideBuild => plan.compares_states(),
            Self::ObeyLower | Self::RunAgain => true,
        }
    }
}

/// The rates of cluster-specific faults, per mille. They are drawn on each tick unless a field says
/// otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterFaults {
    /// Kills the process of the coordinator or the standby.
    pub kill_catalog: u32,
    /// Kills both replicas of a shard.
    pub both_replicas: u32,
    /// Kills the coordinator or the promoted replica, drawn at each failover.
    pub kill_promotion: u32,
    /// Kills the coordinator, drawn at each step of an operation.
    pub kill_operation: u32,
    /// Kills the process that rebuilds a replica, drawn at each rebuild.
    pub kill_rebuild: u32,
    /// Kills an agent.
    pub kill_agent: u32,
    /// Kills an agent before it acts on its state, drawn whenever it has saved that state.
    pub kill_agent_saving: u32,
    /// Pauses a process for 30 s.
    pub long_pause: u32,
    /// Pauses all threads of a process except the one that answers heartbeats.
    pub freeze: u32,
    /// Pauses an agent.
    pub pause_agent: u32,
    /// Isolates a host from all others, in one or both directions.
    pub isolate: u32,
    /// Interrupts the traffic between two hosts repeatedly.
    pub flap: u32,
    /// Closes one channel to a host: its datagrams, the port of its agent, or all of TCP.
    pub close_channel: u32,
    /// Delivers an order to an agent again later, drawn for each order.
    pub late_order: u32,
    /// Lets a disk hang, and the voter of its host with it.
    pub disk_hang: u32,
    /// Deletes an agent's voter file. The voter is replaced before another one is lost.
    pub lose_voter_file: u32,
    /// Lets a second process answer under the identity of an instance.
    pub duplicate_process: u32,
    /// Takes the snapshot of an agent or a replica, or restores it.
    pub snapshot: u32,
    /// Isolates some hosts, so that the others start a new generation.
    pub lose_hosts: u32,
    /// Kills the command that forces a recovery, drawn at each of its steps.
    pub kill_forced_recovery: u32,
    /// Excludes all replicas of a shard, so that it begins empty; drawn at each forced recovery.
    pub exclude_shard: u32,

    // The operator draws the rest at each of its checks.
    /// Sends a request beyond recovery: another operation, a promotion, or an invalid one.
    pub admin_requests: u32,
    /// Activates the standby although the coordinator is healthy.
    pub activate_standby: u32,
    /// Forces a recovery, drawn whenever an activation is refused.
    pub force_recovery: u32,
    /// Accepts a loss while a replica with all commits is unavailable (S10).
    pub accept_loss: u32,
    /// Gives a host a vote, or removes its vote.
    pub move_vote: u32,
    /// Renames the host of some instances. The old name no longer resolves.
    pub rename_host: u32,
}

/// The parameters of a run of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// The replicas, clients and their faults.
    pub world: Plan,
    /// The number of hosts.
    pub hosts: usize,
    /// The number of hosts that vote at first.
    pub voters: usize,
    /// The faults of the control plane.
    pub faults: ClusterFaults,
    /// The delay after which failed replicas rejoin automatically, in milliseconds. With `None` the
    /// operator recovers them.
    pub auto_rejoin_millis: Option<u64>,
    /// How long a coordinator may be silent before the standby takes over, in milliseconds. With
    /// `None` only the operator activates the standby.
    pub takeover_millis: Option<u32>,
    /// Whether the last shard is added by an expansion.
    pub expands: bool,
    /// Whether all hosts are then lost except one whose agent has not heard of the expansion.
    pub hides_expansion: bool,
    /// Whether the mirror of the last shard moves to another host.
    pub moves_mirror: bool,
    /// Whether the operator leaves once the cluster is created.
    pub is_unattended: bool,
    /// Whether short outages, one at a time, are the only faults.
    pub has_short_outages: bool,
    /// The setting `short_outage` in milliseconds, unless it has its default.
    pub short_outage_millis: Option<u64>,
    /// Whether the run plays the scenario of an old coordinator that meets a restored voter.
    pub has_restored_voter: bool,
    /// Whether the standby is restored from a disk snapshot at the end of the run.
    pub has_restored_standby: bool,
    /// When the scenario of a stale standby begins: the standby is isolated, and later the
    /// coordinator is lost (S11).
    pub stale_standby_at: Option<Micros>,
    /// The seeded defect.
    pub bug: Option<Bug>,
}

impl ClusterPlan {
    /// Returns the run of a seed.
    #[must_use]
    pub fn swarm(seed: u64) -> Self {
        let rng = &mut Rng::new(seed).fork("cluster");
        let hosts = [2, 3, 3, 4, 4][rng.index(5)];
        let voters = if rng.chance_per_mille(500) { 3 } else { hosts };
        let mut plan = Self {
            world: draw_world(seed, rng),
            hosts,
            voters: if hosts == 2 { 1 } else { voters },
            faults: ClusterFaults {
                kill_promotion: rng.rate(400, 100..500),
                kill_rebuild: rng.rate(600, 200..800),
                kill_agent_saving: rng.rate(250, 5..40),
                late_order: rng.rate(500, 20..300),
                kill_forced_recovery: rng.rate(500, 30..200),
                exclude_shard: if seed % 4 == 3 { 400 } else { 0 },
                ..ClusterFaults::default()
            },
            auto_rejoin_millis: rng.chance_per_mille(400).then(|| rng.range(100..3_000)),
            takeover_millis: rng.chance_per_mille(400).then(|| rng.rate(1_000, 200..2_000)),
            expands: false,
            hides_expansion: false,
            moves_mirror: false,
            is_unattended: false,
            has_short_outages: false,
            short_outage_millis: None,
            has_restored_voter: false,
            has_restored_standby: seed % 16 == 2,
            stale_standby_at: None,
            bug: None,
        };

        if Rng::new(seed).fork("min_in_sync").chance_per_mille(200) {
            plan.world.min_in_sync = MinInSync::Two;
        }

        // The scenarios have no periodic faults, which would end them early.
        if rng.chance_per_mille(70) {
            plan.faults.force_recovery = 1_000;
            plan.faults.admin_requests = 30;
            plan.auto_rejoin_millis = None;
            plan.takeover_millis = None;
            plan.has_restored_standby = false;
            plan.stale_standby_at = Some(Micros(rng.range(3_000_000..5_000_000)));
            plan.world.fault_phase = Duration::from_secs(24);
            plan.world.faults.crash_open = 0;
        } else if rng.chance_per_mille(40) {
            // Nobody helps the cluster back after its reboots.
            plan.world.faults.power_all = 15;
            plan.world.faults.power = 10;
            plan.auto_rejoin_millis = Some(100);
            plan.is_unattended = true;
        } else if seed % 25 == 7 {
            plan.hosts = 3;
            plan.voters = 3;
            plan.takeover_millis = Some(300);
            plan.world.fault_phase = Duration::from_secs(16);
            plan.has_restored_voter = true;
        } else if seed % 12 == 11 {
            plan.use_short_outages_only();
        } else {
            plan.draw_periodic_faults(rng);
        }

        plan
    }

    /// Returns whether the run ends with the scenario of a store that is held for good.
    pub(super) const fn has_held_store(&self) -> bool {
        self.world.core.store_runs_ahead && !self.is_unattended && self.world.seed.is_multiple_of(3)
    }

    /// Returns whether states are compared all the time, and one goes wrong at the end of the run.
    #[must_use]
    pub const fn compares_states(&self) -> bool {
        !self.is_unattended && self.world.seed % 16 == 6
    }

    /// Removes the faults that would kill a process, and everything that would restart a failed
    /// one.
    fn use_short_outages_only(&mut self) {
        self.world.faults = Faults::default();
        self.faults = ClusterFaults::default();
        self.auto_rejoin_millis = None;
        self.is_unattended = true;
        self.has_short_outages = true;
    }

    fn draw_periodic_faults(&mut self, rng: &mut Rng) {
        self.world.faults = Faults {
            kill: rng.rate(700, 5..50),
            power: rng.rate(450, 3..20),
            power_all: rng.rate(200, 3..12),
            pause: rng.rate(450, 4..30),
            clock: rng.rate(250, 5..30),
            partition: rng.rate(500, 5..30),
            cut: rng.rate(350, 10..90),
            stall: rng.rate(350, 4..30),
            write_error: rng.rate(120, 3..10),
            disk_slow: rng.rate(350, 4..30),
            store_slow: Rng::new(self.world.seed).fork("slow stores").rate(200, 5..40),
            abandon_epoch: Rng::new(self.world.seed).fork("abandon").rate(150, 10..80),
            no_descriptors: Rng::new(self.world.seed).fork("descriptors").rate(250, 5..40),
            ..self.world.faults
        };

        self.faults = ClusterFaults {
            kill_catalog: rng.rate(550, 5..40),
            both_replicas: rng.rate(300, 3..15),
            kill_agent: rng.rate(400, 5..40),
            long_pause: rng.rate(450, 1..4),
            freeze: rng.rate(450, 1..7),
            pause_agent: rng.rate(250, 5..30),
            isolate: rng.rate(400, 4..25),
            flap: rng.rate(300, 4..20),
            close_channel: rng.rate(300, 5..30),
            disk_hang: rng.rate(350, 2..12),
            lose_voter_file: rng.rate(120, 5..30),
            duplicate_process: rng.rate(200, 5..20),
            snapshot: rng.rate(300, 50..300),
            lose_hosts: rng.rate(200, 4..20),
            admin_requests: rng.rate(600, 10..60),
            activate_standby: rng.rate(400, 3..20),
            force_recovery: rng.rate(300, 200..900),
            accept_loss: rng.rate(400, 100..700),
            move_vote: rng.rate(300, 100..500),
            rename_host: if self.world.seed % 8 == 5 { 30 } else { 0 },
            kill_operation: rng.rate(500, 50..400),
            ..self.faults
        };

        self.expands = rng.chance_per_mille(150);
        self.moves_mirror = rng.chance_per_mille(300) && self.hosts > 2;
        self.hides_expansion = self.expands && self.hosts > 2 && rng.chance_per_mille(400);
        self.short_outage_millis = [None, None, Some(0), Some(2_000)][rng.index(4)];
    }

    /// Returns the enforced safety rules.
    pub(super) fn rules(&self) -> Rules {
        #[cfg(all(feature = "seeded-bugs", debug_assertions))]
        {
            use outrigger_replica::internals::Rule;
            match self.bug {
                Some(Bug::TrustStandby) => return Rules::without(Rule::S6Voters),
                Some(Bug::AbandonEpoch) => return Rules::without(Rule::S8OwnEpoch),
                _ => {}
            }
        }
        self.world.rules
    }
}

/// Draws the clients, the network, and the faults that are triggered by specific events.
fn draw_world(seed: u64, rng: &mut Rng) -> Plan {
    let mut world = Plan::quiet(seed, 2);
    world.retain_whole_log();
    world.core.store_runs_ahead = Rng::new(seed).fork("engine").chance_per_mille(400);
    world.fault_phase = rng.micros(8_000_000..22_000_000);
    world.tick_micros = 100_000;
    world.clients = 1 + rng.index(2);
    world.think_micros = 2_000..rng.range(15_000..90_000);
    world.faults.crash_open = rng.rate(350, 20..200);
    world.faults.crash_truncate = rng.rate(500, 200..800);
    world.faults.kill_segment_change = rng.rate(300, 10..100);

    let network = &mut world.network;
    network.slow_per_mille = rng.rate(500, 5..60);
    network.late_per_mille = rng.rate(500, 50..500);
    network.encode_per_mille = 20;
    network.datagram_micros = 50..500;
    network.loss_per_mille = rng.rate(500, 10..200);
    network.duplicate_per_mille = rng.rate(500, 5..80);
    network.duplicate_micros = 1_000..3_000_000;
    world
}
