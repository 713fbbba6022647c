//! The parameters of a run of the cluster simulator: hosts and fault rates. They are drawn from the
//! seed.
//!
//! Each kind of fault occurs in only some runs, as in [`crate::shard_sim::Plan`].

use std::ops::Range;

use outrigger_replica::rules::Rules;

use crate::rng::Rng;
use crate::shard_sim::network::NetworkConditions;

/// A defect that only the cluster simulator can detect. With one of them, some seed must fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// After a forced activation, a shard fails over before all its replicas have reported.
    FailoverUnproved,
    /// An agent obeys a coordinator of a lower epoch than it has accepted.
    ObeyLower,
    /// An agent restarts an exited instance without an order.
    RunAgain,
    /// After a forced activation, only the coordinator's process knows that it was forced, until
    /// the catalog has recorded it.
    ForgetForce,
    /// A restarted instance does not tell the coordinator which version it has accepted.
    ForgetVersion,
    /// An agent that was put back from an image votes with what the image holds.
    TrustImage,
    /// A standby whose disk was rolled back is activated.
    TrustStandby,
    /// A standby is promoted in an epoch whose round its quorum client has given up.
    AbandonEpoch,
}

impl Bug {
    /// All defects.
    pub const ALL: [Self; 8] = [
        Self::FailoverUnproved,
        Self::ObeyLower,
        Self::RunAgain,
        Self::ForgetForce,
        Self::ForgetVersion,
        Self::TrustImage,
        Self::TrustStandby,
        Self::AbandonEpoch,
    ];
}

/// Fault rates, in a thousand, for each tick of about 100 ms.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterFaults {
    /// Kills the process of a data replica.
    pub kill: u32,
    /// Kills the process of the coordinator or the standby.
    pub kill_catalog: u32,
    /// Kills an agent.
    pub kill_agent: u32,
    /// Cuts the power of a host.
    pub power: u32,
    /// Kills both replicas of a shard.
    pub both_replicas: u32,
    /// Pauses a process.
    pub pause: u32,
    /// Pauses an agent.
    pub pause_agent: u32,
    /// Blocks the traffic between two hosts, in one or both directions.
    pub partition: u32,
    /// Isolates a host from all others.
    pub isolate: u32,
    /// Interrupts the traffic between two hosts repeatedly.
    pub flap: u32,
    /// Cuts a connection.
    pub cut: u32,
    /// Stops the delivery on connections for a while.
    pub stall: u32,
    /// Makes a disk slow or lets it hang, and the vote of its host with it.
    pub disk_slow: u32,
    /// Makes disk operations fail.
    pub disk_error: u32,
    /// Makes a clock drift or jump.
    pub clock: u32,
    /// Deletes an agent's voter file. The voter is replaced before another one is lost.
    pub lose_voter_file: u32,
    /// Lets a second process answer under the identity of an instance.
    pub duplicate_process: u32,
    /// Sends requests of the operator beyond recovery: rebalance, promote, stop a host, or an
    /// invalid one.
    pub admin_requests: u32,
    /// Activates the standby although the coordinator is healthy.
    pub activate_standby: u32,
    /// Forces an activation that was refused.
    pub force_activation: u32,
    /// Accepts a loss while a replica with all commits is unavailable (S10).
    pub accept_loss: u32,
    /// Cuts the power of all hosts.
    pub reboot_all: u32,
    /// Takes the image of an agent or a replica, or puts it back.
    pub image: u32,
    /// Gives a host a vote, or takes it.
    pub move_vote: u32,
    /// Closes one channel to a host: its datagrams, the port of its agent, or all of TCP.
    pub close_channel: u32,
    /// Gives the instances of a host another name. The old one leads nowhere.
    pub rename_host: u32,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// The seed, which determines everything.
    pub seed: u64,
    /// The number of hosts.
    pub hosts: usize,
    /// The number of hosts that vote at first.
    pub voters: usize,
    /// Whether the operator leaves once the cluster is created.
    pub is_unattended: bool,
    /// Whether the run plays the scenario of an old coordinator that meets a restored voter.
    pub has_restored_voter: bool,
    /// Whether the standby is restored from a disk snapshot at the end of the run.
    pub has_restored_standby: bool,
    /// How long faults are injected, in simulated microseconds.
    pub fault_micros: u64,
    /// The fault rates.
    pub faults: ClusterFaults,
    /// The probability that a crash interrupts the opening of a log, in a thousand.
    pub crash_open_per_mille: u32,
    /// The probability that a datagram or a message to a voter is lost, in a thousand.
    pub datagram_loss_per_mille: u32,
    /// The probability that one arrives again later, in a thousand.
    pub datagram_duplicate_per_mille: u32,
    /// The probability that an order to an agent arrives again later, in a thousand.
    pub late_command_per_mille: u32,
    /// The probability that a participant is killed during a promotion, in a thousand.
    pub kill_promotion_per_mille: u32,
    /// The probability that a crash interrupts the truncation of a log, in a thousand.
    pub crash_truncate_per_mille: u32,
    /// The probability that a process is killed while it rebuilds a replica, in a thousand.
    pub kill_rebuild_per_mille: u32,
    /// The probability that a process is killed while it creates, renames or removes a segment, in
    /// a thousand.
    pub kill_segment_change_per_mille: u32,
    /// The probability that an agent is killed between saving its state and acting on it, in a
    /// thousand.
    pub kill_agent_saving_per_mille: u32,
    /// The number of clients of each shard.
    pub clients: usize,
    /// The time between two requests of a client, in microseconds.
    pub think_micros: Range<u64>,
    /// The delay after which failed replicas rejoin automatically, in milliseconds. With `None` the
    /// operator recovers them.
    pub auto_rejoin_millis: Option<u64>,
    /// How long a coordinator may be silent before the standby takes over, in milliseconds. With
    /// `None` only the operator activates the standby.
    pub takeover_millis: Option<u32>,
    /// When the scenario of a forced activation begins, in simulated microseconds: the standby is
    /// isolated, and later the coordinator is lost (S8).
    pub forced_at: Option<u64>,
    /// The seeded defect.
    pub bug: Option<Bug>,
    pub(crate) conditions: NetworkConditions,
}

impl ClusterPlan {
    /// Returns a run without faults.
    #[must_use]
    pub const fn quiet(seed: u64) -> Self {
        let faults = ClusterFaults {
            kill: 0,
            kill_catalog: 0,
            kill_agent: 0,
            power: 0,
            both_replicas: 0,
            pause: 0,
            pause_agent: 0,
            partition: 0,
            isolate: 0,
            flap: 0,
            cut: 0,
            stall: 0,
            disk_slow: 0,
            disk_error: 0,
            clock: 0,
            lose_voter_file: 0,
            duplicate_process: 0,
            admin_requests: 0,
            activate_standby: 0,
            force_activation: 0,
            accept_loss: 0,
            reboot_all: 0,
            image: 0,
            move_vote: 0,
            close_channel: 0,
            rename_host: 0,
        };
        Self {
            seed,
            hosts: 3,
            voters: 3,
            is_unattended: false,
            has_restored_voter: false,
            has_restored_standby: false,
            fault_micros: 3_000_000,
            faults,
            crash_open_per_mille: 0,
            datagram_loss_per_mille: 0,
            datagram_duplicate_per_mille: 0,
            late_command_per_mille: 0,
            kill_promotion_per_mille: 0,
            crash_truncate_per_mille: 0,
            kill_rebuild_per_mille: 0,
            kill_segment_change_per_mille: 0,
            kill_agent_saving_per_mille: 0,
            clients: 1,
            think_micros: 5_000..30_000,
            auto_rejoin_millis: None,
            takeover_millis: None,
            forced_at: None,
            bug: None,
            conditions: NetworkConditions {
                delay_micros: 50..500,
                slow_per_mille: 0,
                slow_micros: 0..1,
                late_per_mille: 0,
                encode_per_mille: 20,
            },
        }
    }

    /// Returns the run of a seed.
    #[must_use]
    pub fn swarm(seed: u64) -> Self {
        let rng = &mut Rng::new(seed).fork("whole");
        let mut plan = Self::quiet(seed);
        plan.hosts = if rng.chance(500) { 3 } else { 4 };
        plan.voters = plan.hosts;
        plan.fault_micros = rng.range(8_000_000..22_000_000);
        plan.clients = usize::try_from(rng.range(1..3)).unwrap_or(1);
        plan.think_micros = 2_000..rng.range(15_000..90_000);
        let mut some = |per_mille: u32, range: Range<u64>| {
            let drawn = u32::try_from(rng.range(range)).unwrap_or(0);
            if rng.chance(per_mille) { drawn } else { 0 }
        };
        plan.faults = ClusterFaults {
            kill: some(700, 5..50),
            kill_catalog: some(550, 5..40),
            kill_agent: some(400, 5..40),
            power: some(450, 3..20),
            both_replicas: some(300, 3..15),
            pause: some(450, 5..40),
            pause_agent: some(250, 5..30),
            partition: some(500, 5..40),
            isolate: some(400, 4..25),
            flap: some(300, 4..20),
            cut: some(350, 10..90),
            stall: some(350, 5..40),
            disk_slow: some(350, 5..40),
            disk_error: some(120, 3..10),
            clock: some(250, 5..30),
            lose_voter_file: some(120, 5..30),
            duplicate_process: some(200, 5..20),
            admin_requests: some(600, 10..60),
            activate_standby: some(400, 3..20),
            force_activation: some(300, 200..900),
            ..ClusterFaults::default()
        };
        plan.crash_open_per_mille = some(350, 20..200);
        plan.datagram_loss_per_mille = some(500, 10..200);
        plan.datagram_duplicate_per_mille = some(500, 5..80);
        plan.late_command_per_mille = some(500, 20..300);
        plan.kill_promotion_per_mille = some(400, 100..500);
        plan.kill_agent_saving_per_mille = some(250, 5..40);
        plan.crash_truncate_per_mille = some(500, 200..800);
        plan.kill_rebuild_per_mille = some(600, 200..800);
        plan.kill_segment_change_per_mille = some(300, 10..100);
        plan.conditions.slow_per_mille = some(500, 5..60);
        plan.conditions.slow_micros = 1_000..60_000;
        plan.conditions.late_per_mille = some(500, 50..500);
        if rng.chance(70) {
            // In separate runs, because other faults would end the scenario early.
            plan.faults = ClusterFaults {
                force_activation: 1_000,
                admin_requests: 30,
                ..ClusterFaults::default()
            };
            plan.forced_at = Some(rng.range(3_000_000..5_000_000));
            plan.fault_micros = 24_000_000;
            plan.crash_open_per_mille = 0;
            return plan;
        }
        if rng.chance(400) {
            plan.auto_rejoin_millis = Some(rng.range(100..3_000));
        }
        if rng.chance(400) {
            plan.faults.accept_loss = u32::try_from(rng.range(100..700)).unwrap_or(0);
        }
        if rng.chance(400) {
            plan.takeover_millis = u32::try_from(rng.range(200..2_000)).ok();
        }
        plan.draw_operations(rng);
        plan
    }

    /// Draws the days of a year in operation: reboots, images, votes, closed channels, new names.
    fn draw_operations(&mut self, rng: &mut Rng) {
        let mut some = |per_mille: u32, range: Range<u64>| {
            let drawn = u32::try_from(rng.range(range)).unwrap_or(0);
            if rng.chance(per_mille) { drawn } else { 0 }
        };
        self.faults.reboot_all = some(200, 3..12);
        self.faults.image = some(300, 50..300);
        self.faults.move_vote = some(300, 100..500);
        self.faults.close_channel = some(300, 5..30);
        self.faults.rename_host = if self.seed % 8 == 5 { 30 } else { 0 };
        self.has_restored_standby = self.seed % 16 == 2;
        if rng.chance(500) {
            self.voters = 3;
        }
        if rng.chance(40) {
            // Nobody helps the cluster back after its reboots.
            self.faults = ClusterFaults { reboot_all: 15, power: 10, ..ClusterFaults::default() };
            self.auto_rejoin_millis = Some(100);
            self.is_unattended = true;
        } else if self.seed % 25 == 7 {
            self.faults = ClusterFaults::default();
            (self.hosts, self.voters, self.takeover_millis) = (3, 3, Some(300));
            self.fault_micros = 16_000_000;
            self.has_restored_voter = true;
        }
    }

    /// Returns the enabled safety rules.
    pub(super) fn rules(&self) -> Rules {
        #[cfg(feature = "seeded-bugs")]
        {
            use outrigger_replica::rules::Rule;
            match self.bug {
                Some(Bug::FailoverUnproved) => return Rules::without(Rule::S8Proof),
                Some(Bug::TrustStandby) => return Rules::without(Rule::S6Voters),
                Some(Bug::AbandonEpoch) => return Rules::without(Rule::S8OwnEpoch),
                _ => {}
            }
        }
        Rules::all()
    }
}
