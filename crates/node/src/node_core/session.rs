//! The time for which a replica is open: the client of the voters, and the watch over the replica.
//!
//! A replica announces only its rare events, because announcing its progress would cost every
//! write. So the node looks at it with each step, often after a change, and rarely when it is idle.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::voters::{
    self, Acceptor, QuorumClient, QuorumOptions, RegisterValue, VoterId, VoterList, VoterRequest,
};
use outrigger_replica::{CoreOptions, HostFault, Role};
use outrigger_wal::Micros;

use super::event::{Action, ReplicaOrder, ReplicaView};
use super::formation::Membership;
use super::health::Health;
use super::joining::Round;
use super::state_mismatch::Judgement;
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
const IDLE_LOOK_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Session {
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
    pub(super) judgement: Option<Judgement>,
    /// When to look next at each voter that does not answer.
    pub(super) absentee_looks: BTreeMap<VoterId, Micros>,
    opened_at: Micros,
    changed_at: Micros,
    next_read: Micros,
    silence: PrimarySilence,
    /// How long the replica has not heard its primary; `None` if it has no other primary.
    silent_for: Option<Duration>,
    /// What the replica was told last.
    host_fault: Option<HostFault>,
    is_store_busy: bool,
}

impl Session {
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
    pub(super) fn begin_session(&mut self) {
        let takeover = self.options.takeover;
        let options = QuorumOptions {
            watch_interval: alive_interval(takeover),
            takeover: Some(takeover),
            is_group: true,
            ..QuorumOptions::default()
        };

        // Two sessions of one process must not draw the same epochs or ids of requests.
        let seed = [self.options.draws.process, self.now.0.into()].map(u128::to_le_bytes);
        let quorum = QuorumClient::new(
            self.group().unwrap_or_default(),
            self.options.instance,
            &VoterList::default(),
            options,
            self.options.rules,
            xxhash_rust::xxh3::xxh3_128(seed.as_flattened()),
            self.now,
        );

        self.session = Some(Session {
            quorum,
            membership: None,
            round: Round::default(),
            is_named: false,
            does_vote_count: false,
            rollback: None,
            health: Health::new(self.now),
            store: StoreWatch::default(),
            judgement: None,
            absentee_looks: BTreeMap::new(),
            opened_at: self.now,
            changed_at: self.now,
            next_read: self.now,
            silence: PrimarySilence::default(),
            silent_for: None,
            host_fault: None,
            is_store_busy: false,
        });
        self.begin_rounds(Phase::Joining);
    }

    /// Ends everything that needs the replica. The caller enters a phase without one.
    pub(super) fn end_session(&mut self) {
        if self.session.take().is_none() {
            return;
        }

        // ORDER: the voters see at once that this node has gone, so another one takes over while
        // the state is saved.
        self.actions.push(Action::DisconnectVoters);
        self.tasks.cancel(Task::Comparison);
        self.finish_departure();
        self.end_replica_requests();
    }

    pub(super) fn begin_voting(&mut self, list: VoterList, membership: Membership) {
        let Some(session) = &mut self.session else { return };
        session.membership = Some(membership);

        self.step_quorum(voters::Input::Voters(list));
        self.step_quorum(voters::Input::Read);
    }

    pub(super) fn step_quorum(&mut self, input: voters::Input) {
        let (Some(session), Some(replica)) = (&mut self.session, &self.seen) else { return };
        if session.membership.is_none() {
            return;
        }
        match &input {
            voters::Input::Reply(reply) => {
                session.absentee_looks.remove(&reply.voter);
                session.health.on_commit_told(reply.commit);
                session.on_voter_asked(self.now, replica, reply.voter, true);
            }
            voters::Input::Unreachable(voter) => {
                session.on_voter_asked(self.now, replica, *voter, false);
            }
            _ => {}
        }

        let mut actions = Vec::new();
        session.quorum.set_position(replica.position);
        session.quorum.step(self.now, input, &mut actions);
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

        if let Some(session) = &mut self.session {
            session.next_read = self.now;
        }
        self.expect_changes();
    }

    /// Makes the node look at its replica often for a while, because changes come in series.
    pub(super) const fn expect_changes(&mut self) {
        if let Some(session) = &mut self.session {
            session.changed_at = self.now;
        }
    }

    pub(super) fn report_primary_silence(&mut self) {
        let (Some(session), Some(replica)) = (&mut self.session, &self.seen) else { return };
        let open_for = self.now.since(session.opened_at);
        let silence = session.silence.since_heard(replica.primary_heard_ago, open_for);
        let me = self.options.instance;
        let has_other = replica.config.as_ref().is_some_and(|config| config.primary != me);

        let silent_for = has_other.then_some(silence);
        let before = std::mem::replace(&mut session.silent_for, silent_for);
        let limit = Some(self.options.takeover);
        if (before >= limit) != (silent_for >= limit) {
            session.changed_at = self.now;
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
        self.watch_comparison();
        self.watch_rebuild_need();
        self.forget_needless_fetch();
        self.watch_store();

        let (Some(session), Some(replica)) = (&mut self.session, &self.seen) else { return };
        if replica.is_serving || replica.primary_heard_ago.is_some() {
            session.rollback = None;
        }
        session.health.observe(self.now, replica, &self.options);
    }

    /// Returns when to look at the replica again: soon after a change, and when the silence of its
    /// primary would call for a takeover.
    pub(super) fn next_look(&self) -> Option<Micros> {
        let session = self.session.as_ref()?;
        let unchanged_for = self.now.since(session.changed_at);
        let config = self.replica().and_then(|replica| replica.config.as_ref());
        let is_candidate = config.is_some_and(|config| config.is_member(self.options.instance));

        let mut pause = (unchanged_for / 4).min(IDLE_LOOK_PAUSE);
        if let Some(silent_for) = session.silent_for.filter(|_| is_candidate) {
            pause = match self.options.takeover.checked_sub(silent_for) {
                Some(until_takeover) => pause.min(until_takeover),
                None => (unchanged_for / 32).min(ORPHAN_LOOK_PAUSE),
            };
        }
        Some(self.now.plus(pause.max(SHORTEST_LOOK_PAUSE)))
    }

    /// Returns what the replica shows, while it is open.
    pub(super) fn replica(&self) -> Option<&ReplicaView> {
        self.session.as_ref().and(self.seen.as_ref())
    }

    /// Returns whether this node is the primary, even if it cannot commit yet. It has to change the
    /// members then too, because its first commit may need a new one.
    pub(super) fn is_primary(&self) -> bool {
        self.replica().is_some_and(|replica| replica.role == Role::Primary)
    }

    /// Returns the configuration that this node may change, because it has recorded its epoch.
    #[must_use]
    pub fn owned_config(&self) -> Option<&ShardConfig> {
        self.session.as_ref()?.quorum.recorded()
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
                if let (voters::Event::RolledBack { text }, Some(session)) =
                    (&event, &mut self.session)
                {
                    session.rollback = Some(text.clone());
                }
                self.actions.push(Action::LogVoters(event));
            }
        }
    }

    fn ask_voter(&mut self, request: VoterRequest) {
        let Some(session) = &self.session else { return };
        if self.vote.as_ref().is_some_and(|vote| vote.id() == request.voter) {
            return self.actions.push(Action::AskOwnVoter(request));
        }

        let mut addresses = session.quorum.addresses(request.voter).to_vec();
        addresses.extend(self.moves.destination(request.voter, &addresses));
        self.actions.push(Action::AskVoter { addresses, request });
    }

    fn on_recorded(&mut self, config: ShardConfig) {
        let Some(Session { quorum, .. }) = &self.session else { return };
        let voters = quorum.recorded_voters().unwrap_or(quorum.voters()).clone();
        let value = Some(RegisterValue { config: config.clone(), voters });
        self.actions.push(Action::Replica(ReplicaOrder::Recorded(config)));

        if self.recorded != value {
            self.recorded = value;
            self.expect_changes();
            self.wake_member_changes();
        }
    }

    /// Tells the replica what only its host can see.
    fn report_host(&mut self) {
        let (Some(session), Some(replica)) = (&mut self.session, &self.seen) else { return };
        let reconnect_time = session.quorum.round_trip().saturating_mul(RECONNECT_ROUND_TRIPS);
        let fault = if replica.probe_delay > self.options.disk_probe_timeout {
            Some(HostFault::DiskUnwritable)
        } else if replica.asked_ago > UNASKED_LIMIT.saturating_add(reconnect_time) {
            Some(HostFault::Unreachable)
        } else {
            None
        };

        if session.host_fault != fault {
            session.host_fault = fault;
            self.actions.push(Action::Replica(ReplicaOrder::HostFault(fault)));
        }
        if session.is_store_busy != replica.is_store_busy {
            session.is_store_busy = replica.is_store_busy;
            self.actions.push(Action::Replica(ReplicaOrder::StoreBusy(replica.is_store_busy)));
        }
    }

    /// Asks the voters if the node's own vote holds a newer configuration. That is probably
    /// recorded by now, and the replica would otherwise ask only once a second.
    fn read_if_vote_is_ahead(&mut self) {
        let (Some(session), Some(vote), Some(recorded)) =
            (&mut self.session, &self.vote, &self.recorded)
        else {
            return;
        };

        let is_ahead = recorded.config.version < vote.accepted().config.version;
        if is_ahead && session.quorum.recorded().is_none() && session.next_read <= self.now {
            // The pause doubles, because a value that is never recorded must not keep the node busy.
            let pause = SHORTEST_LOOK_PAUSE.max(self.now.since(session.changed_at));
            session.next_read = self.now.plus(pause);
            self.step_quorum(voters::Input::Read);
        }
    }
}
