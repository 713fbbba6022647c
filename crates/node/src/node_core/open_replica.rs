//! The state that a node has only while its replica is open, above all the client of the voters.
//!
//! A replica announces only its rare events, because announcing its progress would slow every
//! write. So the node polls it: in every step, often after a change, and rarely when it is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::Role;
use outrigger_replica::internals::voters::{
    self, Acceptor, QuorumClient, QuorumOptions, RegisterValue, VoterId, VoterList, VoterRequest,
};
use outrigger_replica::internals::{CoreOptions, HostFault, StoreLoad};
use outrigger_wal::Micros;

use super::application::LastDenial;
use super::comparison_timer::ComparisonTimer;
use super::event::{Action, ReplicaOrder, ReplicaView};
use super::formation::Membership;
use super::health::Health;
use super::joining::Round;
use super::schema::SchemaWatch;
use super::silent_voters::SilentVoter;
use super::state_mismatch::HashComparison;
use super::store_watch::StoreWatch;
use super::tasks::Task;
use super::timeouts::Timeouts;
use super::{NodeCore, Phase};
use crate::primary_silence::PrimarySilence;

/// Every mirror asks the voters for the configuration once a second, so a primary that nobody has
/// asked for this long, and a few round trips, cannot be reached.
const UNASKED_LIMIT: Duration = Duration::from_millis(1_300);
/// A mirror needs up to this many round trips to connect again, with TLS, and to ask.
const RECONNECT_ROUND_TRIPS: u32 = 5;
/// A primary shows the voters and its mirrors that it is alive this many times within the takeover
/// time. These messages are most of what an idle node does.
const ALIVE_MESSAGES: u32 = 3;
const SHORTEST_ALIVE_INTERVAL: Duration = Duration::from_millis(100);
const LONGEST_ALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A stream may miss one message and still not count as silent.
const LONGEST_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);
const SHORTEST_LOOK_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two looks while a takeover is due.
const ORPHAN_LOOK_PAUSE: Duration = Duration::from_millis(50);
const MIGRATION_LOOK_PAUSE: Duration = Duration::from_millis(20);
const IDLE_LOOK_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct OpenReplica {
    pub(super) quorum: QuorumClient,
    /// What the last round of the formation has found. The voters are not asked before the first.
    pub(super) membership: Option<Membership>,
    pub(super) round: Round,
    /// Whether the recorded value names the vote or the replica of this node.
    pub(super) is_named: bool,
    /// Whether a recorded list of voters, with no change pending, has had the vote of this node.
    pub(super) does_vote_count: bool,
    /// Why the voters keep this replica from taking over, until it has a primary again.
    pub(super) rollback: Option<String>,
    pub(super) health: Health,
    pub(super) store: StoreWatch,
    pub(super) schema: SchemaWatch,
    pub(super) hash_comparison: Option<HashComparison>,
    pub(super) comparison_timer: ComparisonTimer,
    pub(super) silent_voters: BTreeMap<VoterId, SilentVoter>,
    pub(super) join_denial: Option<LastDenial>,
    /// The addresses of the nodes that have asked this primary for a vote, and may need a partner.
    pub(super) joiners: BTreeSet<String>,
    /// Since when the replica has been seen to serve as the primary.
    pub(super) serving_since: Option<Micros>,
    opened_at: Micros,
    changed_at: Micros,
    next_read: Micros,
    silence: PrimarySilence,
    /// How long the replica has not heard its primary; `None` if it has no other primary.
    silent_for: Option<Duration>,
    /// What the replica was told last.
    host_fault: Option<HostFault>,
    store_load: StoreLoad,
}

impl OpenReplica {
    /// Records the outcome of a request to a voter, if that voter is on the primary's node.
    fn on_voter_asked(
        &mut self,
        now: Micros,
        replica: &ReplicaView,
        voter: VoterId,
        is_answered: bool,
    ) {
        if let Some(config) = &replica.config
            && let Some(primary) = config.replica(config.primary)
            && self.quorum.addresses(voter) == primary.addresses
        {
            self.health.on_primary_asked(now, config.epoch.number, is_answered);
        }
    }
}

/// Sets the times in which the replica of a group differs from one that a coordinator watches.
pub fn set_group_times(replica: &mut CoreOptions, takeover: Duration, disk_timeout: Duration) {
    replica.step_down_after = Some(takeover);
    replica.silence_timeout = Timeouts::new(takeover).stream_silence;
    replica.keepalive_interval = alive_interval(takeover).min(LONGEST_KEEPALIVE_INTERVAL);

    // No coordinator watches the disks of the mirrors, so their primary judges by progress.
    replica.replica_stall_timeout = disk_timeout;
    // A primary that has just taken over must not wait long for the one that it replaces.
    replica.startup_grace = replica.replica_grace;
}

fn alive_interval(takeover: Duration) -> Duration {
    (takeover / ALIVE_MESSAGES).clamp(SHORTEST_ALIVE_INTERVAL, LONGEST_ALIVE_INTERVAL)
}

impl NodeCore {
    /// Creates the client of the voters for a replica that has just opened, and begins to join.
    pub(super) fn attach_replica(&mut self) {
        let takeover = self.options.takeover;
        let options = QuorumOptions::default()
            .with_watch_interval(alive_interval(takeover))
            .with_takeover(Some(takeover))
            .with_group(true);

        // After the replica is reopened, the client must not repeat its epochs or request ids.
        let seed = [self.options.random_values.process, self.now.0.into()].map(u128::to_le_bytes);
        let quorum = QuorumClient::new(
            self.group().unwrap_or_default(),
            self.options.instance,
            &VoterList::default(),
            options,
            self.options.rules,
            xxhash_rust::xxh3::xxh3_128(seed.as_flattened()),
            self.now,
        );

        self.open_replica = Some(OpenReplica {
            quorum,
            membership: None,
            round: Round::default(),
            is_named: false,
            does_vote_count: false,
            rollback: None,
            health: Health::new(self.now),
            store: StoreWatch::default(),
            schema: SchemaWatch::default(),
            hash_comparison: None,
            comparison_timer: ComparisonTimer::new(self.now, self.options.compare_interval),
            silent_voters: BTreeMap::new(),
            join_denial: None,
            joiners: BTreeSet::new(),
            serving_since: None,
            opened_at: self.now,
            changed_at: self.now,
            next_read: self.now,
            silence: PrimarySilence::default(),
            silent_for: None,
            host_fault: None,
            store_load: StoreLoad::Idle,
        });
        self.begin_rounds(Phase::Joining);
    }

    /// Ends everything that needs the replica. The caller enters a phase without one.
    pub(super) fn detach_replica(&mut self) {
        if self.open_replica.take().is_none() {
            return;
        }

        // ORDER: the voters see at once that this node has gone, so another one takes over while
        // the state is saved.
        self.actions.push(Action::DisconnectVoters);
        self.tasks.cancel(Task::Comparison);
        self.tasks.cancel(Task::Schema);
        self.finish_outgoing_switchover();
        self.end_replica_requests();
    }

    pub(super) fn begin_voting(&mut self, list: VoterList, membership: Membership) {
        let Some(open) = &mut self.open_replica else { return };
        open.membership = Some(membership);

        self.step_quorum(voters::Input::Voters(list));
        self.step_quorum(voters::Input::Read);
    }

    /// Passes an input to the client of the voters, and carries out its actions.
    pub(super) fn step_quorum(&mut self, input: voters::Input) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        // Until `formation` has let this node begin, it may be a copy, and must not ask the voters.
        if open.membership.is_none() {
            return;
        }

        match &input {
            voters::Input::Reply(reply) => {
                open.silent_voters.remove(&reply.voter);
                open.health.on_commit_reported(reply.commit);
                open.on_voter_asked(self.now, replica, reply.voter, true);
            }
            voters::Input::Unreachable(voter) => {
                open.on_voter_asked(self.now, replica, *voter, false);
            }
            _ => {}
        }

        let mut actions = Vec::new();
        open.quorum.set_position(replica.position);
        open.quorum.step(self.now, input, &mut actions);
        for action in actions {
            self.perform_for_quorum(action);
        }
    }

    pub(super) fn on_vote_changed(&mut self, vote: Acceptor) {
        self.follow_generation_of(&vote);
        let known_epoch = self.newest_epoch();
        self.vote = Some(vote);
        if self.newest_epoch() > known_epoch {
            self.on_new_epoch();
        }

        if let Some(open) = &mut self.open_replica {
            open.next_read = self.now;
        }
        self.tasks.wake(Task::Application);
        self.expect_changes();
    }

    /// Makes the node look at its replica often for a while, because changes come in series.
    pub(super) const fn expect_changes(&mut self) {
        if let Some(open) = &mut self.open_replica {
            open.changed_at = self.now;
        }
    }

    /// Reports the silence of the primary to the client of the voters, which decides on a takeover.
    pub(super) fn report_primary_silence(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        let open_for = self.now.since(open.opened_at);
        let silence = open.silence.since_heard(replica.primary_heard_ago, open_for);
        let me = self.options.instance;
        let has_other = replica.config.as_ref().is_some_and(|config| config.primary != me);

        let silent_for = has_other.then_some(silence);
        let before = std::mem::replace(&mut open.silent_for, silent_for);

        // A takeover has just become due, or is no longer due. Either way more changes follow.
        let limit = Some(self.options.takeover);
        if (before >= limit) != (silent_for >= limit) {
            open.changed_at = self.now;
        }
        self.step_quorum(voters::Input::PrimarySilence(silent_for));
    }

    /// Acts on what the replica shows.
    pub(super) fn watch_replica(&mut self) {
        self.report_host();
        self.read_if_vote_is_ahead();
        self.watch_membership();
        self.watch_vote();
        self.watch_command_version();
        self.watch_application();
        self.watch_comparison();
        self.watch_comparison_timer();
        self.watch_rebuild_need();
        self.forget_needless_fetch();
        self.watch_store();
        self.watch_schema();
        self.watch_failed_command();

        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        open.serving_since = replica.is_serving.then(|| open.serving_since.unwrap_or(self.now));
        if replica.is_serving || replica.primary_heard_ago.is_some() {
            open.rollback = None;
        }
        open.health.observe(self.now, replica, &self.options);
    }

    /// Returns when to look at the replica again: soon after a change, and when the silence of its
    /// primary would call for a takeover.
    pub(super) fn next_look(&self) -> Option<Micros> {
        let open = self.open_replica.as_ref()?;
        let unchanged_for = self.now.since(open.changed_at);

        let mut pause = (unchanged_for / 4).min(IDLE_LOOK_PAUSE);

        // A replica announces neither the start of a migration nor its end, and a primary that
        // noticed the start too late would step down.
        let is_migrating = self.replica().and_then(|replica| replica.schema?.running).is_some();
        let is_due = self.migration_job.is_some() || (self.awaits_migration() && self.holds_data());
        if is_migrating || is_due {
            pause = pause.min(MIGRATION_LOOK_PAUSE);
        }

        // Only a member can take over, so no other node has to notice the silence in time.
        if let Some(silent_for) = open.silent_for
            && self.is_in_recorded_set()
        {
            pause = match self.options.takeover.checked_sub(silent_for) {
                Some(until_takeover) => pause.min(until_takeover),
                None => (unchanged_for / 32).min(ORPHAN_LOOK_PAUSE),
            };
        }
        Some(self.now.plus(pause.max(SHORTEST_LOOK_PAUSE)))
    }

    /// Returns what the replica shows, while it is open.
    pub(super) fn replica(&self) -> Option<&ReplicaView> {
        self.open_replica.as_ref().and(self.seen.as_ref())
    }

    /// Returns whether this node is the primary, even if it cannot commit yet. It has to change the
    /// members then too, because its first commit may need a new one.
    pub(super) fn is_primary(&self) -> bool {
        self.replica().is_some_and(|replica| replica.role == Role::Primary)
    }

    /// Returns whether the open replica is a member of the recorded set, as far as it knows.
    pub(super) fn is_in_recorded_set(&self) -> bool {
        let config = self.replica().and_then(|replica| replica.config.as_ref());
        config.is_some_and(|config| config.is_member(self.options.instance))
    }

    /// Returns the configuration that this node may change, because it has recorded its epoch.
    #[must_use]
    pub fn owned_config(&self) -> Option<&ShardConfig> {
        self.open_replica.as_ref()?.quorum.recorded()
    }

    fn perform_for_quorum(&mut self, action: voters::Action) {
        match action {
            voters::Action::Send(request) => self.ask_voter(request),
            voters::Action::Recorded { config } => self.on_recorded(config),
            voters::Action::StepDown(epoch) => {
                self.actions.push(Action::DisconnectVoters);
                self.actions.push(Action::Replica(ReplicaOrder::QuorumLost(epoch)));
            }
            // These answer an operator's activation, which a group does not have.
            voters::Action::Activated { .. } | voters::Action::Denied { .. } => {}
            voters::Action::Event(event) => {
                if let (voters::Event::RolledBack { text }, Some(open)) =
                    (&event, &mut self.open_replica)
                {
                    open.rollback = Some(text.clone());
                }
                self.actions.push(Action::LogVoters(event));
            }
        }
    }

    fn ask_voter(&mut self, request: VoterRequest) {
        let Some(open) = &self.open_replica else { return };
        if self.vote.as_ref().is_some_and(|vote| vote.id() == request.voter) {
            return self.actions.push(Action::AskOwnVoter(request));
        }

        let mut addresses = open.quorum.addresses(request.voter).to_vec();
        addresses.extend(self.moves.destination(request.voter, &addresses));
        self.actions.push(Action::AskVoter { addresses, request });
    }

    fn on_recorded(&mut self, config: ShardConfig) {
        let Some(OpenReplica { quorum, .. }) = &self.open_replica else { return };
        let voters = quorum.recorded_voters().unwrap_or(quorum.voters()).clone();
        let value = Some(RegisterValue { config: config.clone(), voters });
        self.actions.push(Action::Replica(ReplicaOrder::Recorded(config)));

        if self.recorded != value {
            self.recorded = value;
            self.forget_former_voters();
            self.expect_changes();
            self.wake_member_changes();
        }
    }

    /// Tells the replica what only its host can see.
    fn report_host(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        let reconnect_time = open.quorum.round_trip().saturating_mul(RECONNECT_ROUND_TRIPS);
        let fault = if replica.probe_delay > self.options.disk_probe_timeout {
            Some(HostFault::DiskUnwritable)
        } else if replica.asked_ago > UNASKED_LIMIT.saturating_add(reconnect_time) {
            Some(HostFault::Unreachable)
        } else {
            None
        };

        if open.host_fault != fault {
            open.host_fault = fault;
            self.actions.push(Action::Replica(ReplicaOrder::HostFault(fault)));
        }

        let load = match replica.schema.and_then(|schema| schema.running) {
            Some(_) => StoreLoad::Migrating,
            None if replica.is_store_busy => StoreLoad::Busy,
            None => StoreLoad::Idle,
        };
        if open.store_load != load {
            open.store_load = load;
            self.actions.push(Action::Replica(ReplicaOrder::StoreLoad(load)));
        }
    }

    /// Asks the voters if the node's own vote holds a newer configuration. That is probably
    /// recorded by now, and the replica would otherwise ask only once a second.
    fn read_if_vote_is_ahead(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(vote) = &self.vote else { return };
        let Some(recorded) = &self.recorded else { return };

        let is_ahead = recorded.config.version < vote.accepted().config.version;
        if is_ahead && open.quorum.recorded().is_none() && open.next_read <= self.now {
            // The pause doubles, because a value that is never recorded must not keep the node
            // busy.
            let pause = SHORTEST_LOOK_PAUSE.max(self.now.since(open.changed_at));
            open.next_read = self.now.plus(pause);
            self.step_quorum(voters::Input::Read);
        }
    }
}
