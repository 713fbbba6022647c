//! The event counters of a run.

/// The event counters of a run.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Writes that were acknowledged as committed.
    pub commits: u64,
    /// Writes whose commit status stayed unknown.
    pub in_doubt: u64,
    /// Writes that were refused before they were sealed.
    pub refused: u64,
    /// Writes that were sent again under their name.
    pub resent: u64,
    /// Writes whose name a client asked to settle.
    pub settled: u64,
    /// Killed processes.
    pub kills: u64,
    /// Power cuts.
    pub power_cuts: u64,
    /// Starts that truncated a torn tail.
    pub torn_tails: u64,
    /// Epochs that began with a promotion.
    pub promotions: u64,
    /// Epochs that began with a restart of the primary.
    pub restart_epochs: u64,
    /// Restarts of the coordinator.
    pub coordinator_restarts: u64,
    /// Configurations of a deposed coordinator that reached a replica which knows the successor.
    pub deposed_configs: u64,
    /// Requested switchovers.
    pub switchovers_requested: u64,
    /// Epochs that ended with a step-down for a switchover.
    pub step_downs: u64,
    /// Switchovers that the configuration store recorded.
    pub switchovers: u64,
    /// Refused switchovers.
    pub switchovers_refused: u64,
    /// Epochs that ended with a step-down for a replica that may lack commits.
    pub forced_step_downs: u64,
    /// Accepted losses that were recorded.
    pub losses: u64,
    /// Replicas that an operator excluded.
    pub exclusions: u64,
    /// Logs truncated at a divergence point.
    pub truncations: u64,
    /// Replicas that joined the in-sync set.
    pub in_sync_joins: u64,
    /// Replicas that left the in-sync set.
    pub in_sync_exits: u64,
    /// Cut connections.
    pub connections_cut: u64,
    /// Partitions.
    pub partitions: u64,
    /// Stalled directions of connections.
    pub stalls: u64,
    /// Streams that moved to another address of a replica.
    pub rerouted: u64,
    /// Frames that arrived after their connection had ended.
    pub stale_frames: u64,
    /// Paused nodes.
    pub pauses: u64,
    /// Replicas stopped by a disk error.
    pub disk_failures: u64,
    /// Corrupted durable blocks.
    pub corrupted_blocks: u64,
    /// Replicas that found corruption and refused to open.
    pub refused_logs: u64,
    /// Replicas whose corrupt log was repaired from another one.
    pub repaired_logs: u64,
    /// Disks that were rolled back.
    pub rollbacks: u64,
    /// Bit flips in slots of control files.
    pub control_bit_flips: u64,
    /// Refused frames, acknowledgements and configurations.
    pub refused_frames: u64,
    /// Takeovers that a mirror of a group began by itself.
    pub takeovers: u64,
    /// Primaries that stayed dead while the other nodes had to commit.
    pub primaries_lost: u64,
    /// Nodes that were added to a group.
    pub added_nodes: u64,
    /// Nodes that lost their files and were replaced.
    pub replaced_nodes: u64,
    /// Nodes whose new address was recorded.
    pub moved_nodes: u64,
    /// Nodes that were removed from a group.
    pub removed_nodes: u64,
    /// Simulated events.
    pub events: u64,
}

impl Stats {
    /// Adds the counters of another run.
    pub const fn add(&mut self, other: &Self) {
        self.commits += other.commits;
        self.in_doubt += other.in_doubt;
        self.refused += other.refused;
        self.resent += other.resent;
        self.settled += other.settled;
        self.kills += other.kills;
        self.power_cuts += other.power_cuts;
        self.torn_tails += other.torn_tails;
        self.promotions += other.promotions;
        self.restart_epochs += other.restart_epochs;
        self.coordinator_restarts += other.coordinator_restarts;
        self.deposed_configs += other.deposed_configs;
        self.switchovers_requested += other.switchovers_requested;
        self.step_downs += other.step_downs;
        self.switchovers += other.switchovers;
        self.switchovers_refused += other.switchovers_refused;
        self.forced_step_downs += other.forced_step_downs;
        self.losses += other.losses;
        self.exclusions += other.exclusions;
        self.truncations += other.truncations;
        self.in_sync_joins += other.in_sync_joins;
        self.in_sync_exits += other.in_sync_exits;
        self.connections_cut += other.connections_cut;
        self.partitions += other.partitions;
        self.stalls += other.stalls;
        self.rerouted += other.rerouted;
        self.stale_frames += other.stale_frames;
        self.pauses += other.pauses;
        self.disk_failures += other.disk_failures;
        self.corrupted_blocks += other.corrupted_blocks;
        self.refused_logs += other.refused_logs;
        self.repaired_logs += other.repaired_logs;
        self.rollbacks += other.rollbacks;
        self.control_bit_flips += other.control_bit_flips;
        self.refused_frames += other.refused_frames;
        self.takeovers += other.takeovers;
        self.primaries_lost += other.primaries_lost;
        self.added_nodes += other.added_nodes;
        self.replaced_nodes += other.replaced_nodes;
        self.moved_nodes += other.moved_nodes;
        self.removed_nodes += other.removed_nodes;
        self.events += other.events;
    }
}
