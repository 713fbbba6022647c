//! How often each kind of event happened in a run, because a fault that never happens proves
//! nothing.

/// A control plane, with the faults that are drawn for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Suite {
    /// One shard under a scripted coordinator.
    Shard,
    /// One shard whose nodes vote on their configuration. Each seed also has a run of `Growth`.
    Group,
    /// A group that begins with one node, and to which the others add themselves.
    Growth,
    /// A group that meets only ordinary events, one at a time, and has no administrator.
    Ordinary,
    /// Hosts with agents, the production coordinator and its standby, and several shards.
    Cluster,
}

/// One field of [`Stats`].
#[derive(Clone, Copy, Debug)]
pub struct Counter {
    /// What is counted.
    pub event: &'static str,
    /// How often it happened.
    pub count: u64,
    /// The suites that fail if it happens too rarely.
    pub required_by: &'static [Suite],
}

/// Defines [`Stats`] from one line per counter: its field, the suites that require it, its text.
macro_rules! counters {
    ($($field:ident [$($suite:ident)*] $event:literal;)*) => {
        /// The event counters of one or more runs.
        #[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
        pub struct Stats {
            $(#[doc = $event] pub $field: u64,)*
        }

        impl Stats {
            /// Adds the counters of another run.
            pub const fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)*
            }

            /// Lists all counters.
            #[must_use]
            pub fn counters(&self) -> Vec<Counter> {
                vec![$(Counter {
                    event: $event,
                    count: self.$field,
                    required_by: &[$(Suite::$suite),*],
                }),*]
            }
        }
    };
}

counters! {
    commits [Shard Group] "commits";
    reads [Shard Group] "linearizable reads";
    in_doubt [] "writes in doubt";
    refused [] "writes refused before they were sealed";
    resent [Shard Group] "writes sent again";
    settled [] "writes settled";

    retained_logs [] "recyclings and base backups while the state retained log";

    kills [] "kills";
    power_cuts [Shard Group] "power cuts";
    pauses [] "pauses";
    crashes_while_opening [] "crashes while opening a log";
    clock_faults [] "clocks that drift or jump";
    connections_cut [] "connections cut";
    partitions [] "partitions";
    stalls [] "stalled directions of connections";
    stale_frames [Shard] "frames of old connections";
    refused_frames [] "frames refused";
    rerouted [Shard] "streams that moved to another address";
    slow_disks [] "slow disks";
    refused_opens [Shard Group Cluster] "files that could not be opened for lack of descriptors";
    refused_truncations [] "truncations that had to wait for descriptors";
    disk_failures [] "replicas stopped by a disk error";
    torn_tails [Shard] "torn tails";
    corrupted_blocks [] "corrupted durable blocks";
    control_bit_flips [] "bit flips in control file slots";
    refused_logs [Shard] "corrupt logs refused";
    repaired_logs [Shard] "corrupt logs repaired";
    truncations_after_corruption [] "truncations that have left a corrupt block in the log";
    scrub_findings [] "corrupt blocks found by the scrub";
    scrub_repairs [] "corrupt logs repaired by the scrub";
    rollbacks [Group] "disks restored from a snapshot";
    forgetful_disks [Shard Group] "disks that forgot their last writes";
    lost_members [] "members found to have lost log";
    unnoticed_losses [] "runs that ended because an election heard only a forgetful disk";

    configs [] "recorded configurations";
    promotions [Shard Group] "promotions";
    restart_epochs [] "epochs after a restart of the primary";
    primaries_lost [Shard Group] "primaries that stayed dead";
    truncations [Shard Group] "truncations";
    in_sync_joins [Shard] "replicas that joined the recorded set";
    in_sync_exits [Shard] "replicas that left the recorded set";
    exclusions [Shard] "excluded replicas";
    switchovers_requested [] "switchovers requested";
    switchovers_refused [] "switchovers refused";
    step_downs [] "step-downs for a switchover";
    switchovers [Shard] "switchovers";
    forced_step_downs [Shard] "step-downs for a replica that lacks commits";
    losses [Shard] "accepted losses";
    coordinator_restarts [Shard] "restarts of the coordinator";
    deposed_configs [Shard] "messages of a deposed coordinator";

    takeovers [Group] "takeovers without an operator";
    bootstraps [Group] "groups bootstrapped";
    added_nodes [Group] "nodes added";
    replaced_nodes [Group] "nodes replaced";
    moved_nodes [Group] "nodes moved";
    removed_nodes [Group] "nodes removed";
    failed_jobs [Group] "errors of the work on a node's files";
    failed_votes [Group] "nodes failed by their votes";
    outvoted_nodes [Group] "nodes whose states were outvoted";
    slow_stores [Shard] "stores that were locked, read or opened for long";
    abandoned_epochs [Shard] "epochs that a store gave up";
    reopened_stores [Shard] "stores that were reopened after they had run ahead";
    undone_stores [Shard] "reopened stores that had uncommitted changes";
    corrupt_stores [Group] "stores that were found to be corrupt";
    corrupt_groups [Group] "groups without a sound member";
    refused_corrupt_copies [] "copies of a corrupt store that were refused";
    inherited_corruptions [] "empty nodes that have copied a corrupt store";
    logged_migrations [Group] "migrations that were logged";
    local_migrations [Group] "turns at a local migration";
    converted_stores [] "stores that were rebuilt after a conversion";
    fetched_snapshots [Group] "snapshots that a primary has taken from a mirror";
    skipped_commands [Group] "commands that a group has skipped";
    unskipped_commands [] "failed commands that a corrected program has applied";
    healed_nodes [Group] "damaged nodes that have healed";
    rebuilds_without_loss [Group] "replicas that were rebuilt only because they were behind";
    cancelled_fetches [Ordinary] "fetches of a state that were cancelled";
    lost_groups [] "groups without any replica that can be read";

    joins [Group Growth] "nodes that have added themselves";
    paired_joins [Group Growth] "changes in which two new nodes got their votes";
    interrupted_joins [Group Growth] "steps of a join after which the node or its primary was killed";
    dead_joiners [Group Growth] "nodes that died for good during their join";
    removed_joiners [Group Growth] "removed nodes that went on running with their files";
    removed_unfinished_joiners [Group Growth] "such nodes that had never been members";
    emptied_seeds [Group Growth] "seeds restarted onto empty disks";
    replacements [Group Growth] "new nodes that were started in place of a voter that left unannounced";
    returned_voters [Group Growth] "such voters that were only slow";

    rolled_nodes [Ordinary] "nodes restarted with their files in a rolling restart";
    emptied_nodes [Ordinary] "nodes restarted onto empty disks";
    isolated_nodes [Ordinary] "nodes without the network for a short time";

    generations [Group Cluster] "generations started";
    interrupted_forced_recoveries [Group Cluster] "forced recoveries that ended after a fence";
    double_forced_recoveries [Group Cluster] "forced recoveries begun during another one";
    two_host_generations [Cluster] "generations started in a cluster of two hosts";
    consents [Cluster] "forced recoveries repeated with the consent to a known loss";
    emptied_shards [] "shards that have begun empty in a new generation";
    abandoned_expansions [] "generations started without the shard of an expansion";
    fences [] "replicas fenced";
    lossy_generations [Group Cluster] "shards whose new generation lacks commits of lost hosts";
    running_lost_hosts [Group Cluster] "hosts that were named as lost, and kept running";
    reported_returns [Cluster] "answers of a lost host that were reported as its return";
    admissions [Group Cluster] "replicas admitted to a generation after their return";
    kept_replicas [Group Cluster] "returning replicas that kept their files";

    failovers [] "failovers";
    rebuilds [] "rebuilds";
    rebuilt_members [] "members rebuilt without leaving the set";
    refused_rebuilds [] "rebuilds refused by the primary";
    activations [] "activations of the standby";
    refused_activations [] "activations refused";
    killed_agents [] "agents killed";
    paused_agents [] "agents paused";
    late_orders [] "late orders to agents and instances";
    refused_orders [] "orders refused by agents";
    frozen_processes [] "frozen processes that still answer heartbeats";
    hanging_disks [] "hanging disks";
    disk_verdicts [] "verdicts on disks of mirrors";
    stream_heartbeats [] "heartbeats over connections";
    unresolved_dials [] "dials of an old name";
    lost_voters [] "lost voter files";
    new_voters [] "new voters";
    caught_up_voters [] "voters that catch up at their start";
    alarms [] "alarms";

    stale_appends [Cluster] "a replaced primary appends a write";
    late_promotions [Cluster] "a promotion arrives after a later one was recorded";
    rival_coordinators [Cluster] "two coordinators run at once, or one was replaced";
    refused_promotions [Cluster] "a promotion is refused because commits may be lost";
    blocked_removals [Cluster] "no coordinator records the removal of a replica";
    promotion_kills [Cluster] "a process is killed during a promotion";
    diverged_logs [Cluster] "the log of an old primary is truncated";
    truncation_crashes [Cluster] "a crash during the truncation of a log";
    rebuild_crashes [Cluster] "a crash during the rebuild of a replica";
    segment_crashes [Cluster] "a crash while segments are created, renamed or removed";
    checkpoint_crashes [Cluster] "a crash while a checkpoint or control file is written";
    longer_logs [Cluster] "a replica has a longer log than the next primary";
    stale_coordinators [Cluster] "a coordinator lacks records, and that is noticed";
    lone_starts [Cluster] "all replicas are down, and one returns";
    duplicate_answers [Cluster] "two processes answer under one identity";
    flaps [Cluster] "mirrors disconnect and reconnect under load";
    stopped_hosts [Cluster] "a host is stopped normally and started again under load";
    short_outages [Cluster] "a short outage that no operator follows";
    held_primaries [Cluster] "a primary that its old store holds for good, beside a sound mirror";
    state_comparisons [Cluster] "the coordinator compares the states of a shard";
    differing_mirrors [Cluster] "a mirror whose state has gone wrong, while its primary fails";
    confirmed_verdicts [Cluster] "a write to a shard that is called healthy";
    operation_kills [Cluster] "the coordinator is killed during a step of an operation";
    cancelled_operations [Cluster] "an operation is cancelled";
    moved_mirrors [Cluster] "a mirror moves to another host";
    expansions [Cluster] "a shard is added to a running cluster";
    planned_activations [Cluster] "an operation moves the coordinator";
    invalid_requests [Cluster] "an invalid request is refused";
    blackouts [Cluster] "all hosts lose power at once";
    restored_agents [Cluster] "an agent is restored from a snapshot that lacks votes";
    voter_changes [Cluster] "the list of voters changes";
    restored_replicas [Cluster] "a replica is restored from a snapshot that lacks log";
    closed_channels [Cluster] "one channel to a host is closed, and the others work";
    renamed_hosts [Cluster] "the name of a host changes";
    dead_hosts [Cluster] "a host stays dead, and the others must commit";
    restored_standbys [Cluster] "the standby is restored from a snapshot and activated";

    events [] "events";
}
