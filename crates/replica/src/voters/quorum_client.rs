//! Paxos client with retries and timeouts, used by coordinators, standbys, and the nodes of a
//! group.
//!
//! The client connects the [`PaxosProposer`](super::PaxosProposer) to the voters, the local replica
//! and the operator.
//!
//! - The replica is given only recorded configurations.
//! - A process starts as primary only if the newest value lists it as the primary. Any other
//!   process must be activated by an operator, or take over after a majority of the voters has
//!   stopped hearing from the primary ([`QuorumOptions::takeover`]).
//! - Only the process that recorded an epoch can record changes in that epoch, so the replica is
//!   never promoted in an epoch that its proposer does not hold. A proposer that has lost its epoch
//!   keeps asking the voters until it obtains a new epoch or learns of its successor.
//! - Time determines only when to retry, when to report a timeout, and when to yield to another
//!   replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Micros};
use xxhash_rust::xxh3::xxh3_128;

use super::event::{Action, Event, Input, QuorumOptions};
use super::failover_timing::{FailoverTiming, takeover_delay};
use super::list::{VoterId, VoterList};
use super::message::{PaxosReply, VoterReply};
use super::outcome::{
    Ineligibility, ProposalError, ProposerAction, ProposerIdentity, QuorumRead, RolledBack,
};
use super::position::ReplicaPosition;
use super::proposer::PaxosProposer;
use super::text;
use crate::config::register::{DurableReport, Initiator, Register};
use crate::config::{Denial, DenialReason};
use crate::core::Fitness;
use crate::rules::{Rule, Rules};

/// Current goal of the client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Goal {
    Idle,
    Read,
    /// Reads after a refused start. It leads to no other start, which would be refused again.
    ReadAfterRefusal,
    Start(Epoch),
    /// Asks the voters whether they hear the primary.
    PollSilence,
    Activate {
        op: u64,
        nonce: u128,
        attempts_left: u32,
    },
}

impl Goal {
    /// Activates the process's own replica. The proposer refuses that unless it is a member.
    const fn takeover(nonce: u128) -> Self {
        Self::Activate { op: TAKEOVER_OP, nonce, attempts_left: 1 }
    }

    /// Returns whether the goal changes nothing at the voters, so that another one may replace it.
    pub(super) const fn is_passive(self) -> bool {
        matches!(self, Self::Idle | Self::Read | Self::ReadAfterRefusal | Self::PollSilence)
    }
}

/// What a voter has answered to a read.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum VoterObservation {
    Silence,
    /// It hears a primary or a candidate, and has promised this epoch number.
    Epoch(u64),
}

/// A primary's request to go on without its mirror.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PendingExit {
    seen: ConfigVersion,
    new: ShardConfig,
    since: Micros,
}

/// Limit of the factor by which slow voters prolong [`QuorumOptions::quorum_timeout`].
const MAX_TIMEOUT_FACTOR: u32 = 8;
/// Longest pause between two polls of the voters, before its random part.
const MAX_POLL_PAUSE: Duration = Duration::from_millis(100);
const MIN_POLL_PAUSE: Duration = Duration::from_millis(5);
/// A candidate that gives way leaves its rival this many times the duration of the failed round.
/// That round took at least one round trip, and the voters hear the rival again within about three.
const GIVE_WAY_ROUNDS: u32 = 4;
/// How often that wait can double while nobody serves.
const MAX_GIVE_WAY_DOUBLINGS: u32 = 3;
/// The longest silence that a voter can report. It also stands for a closed connection, so it
/// counts as too long under any limit.
const MAX_SILENCE: Duration = Duration::from_millis(u32::MAX as u64);
/// Id of an activation that no operator has requested.
const TAKEOVER_OP: u64 = u64::MAX;

/// The quorum client of a coordinator or standby process.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct QuorumClient {
    identity: ProposerIdentity,
    options: QuorumOptions,
    rules: Rules,
    seed: u128,
    draws: u64,
    pub(super) proposer: PaxosProposer,
    pub(super) goal: Goal,
    /// The configuration that the process's own replica was told last.
    pub(super) last_notified: Option<ShardConfig>,
    /// Whether the proposer has ever held an epoch.
    pub(super) has_held_epoch: bool,
    /// The last evidence against the process's own replica that was logged.
    logged_rollback: Option<RolledBack>,
    durable_marks: BTreeMap<InstanceId, DurableMark>,
    unreachable: BTreeSet<VoterId>,
    now: Micros,
    requested_at: Micros,
    goal_since: Micros,
    /// Doubles whenever a start or takeover times out while voters save it.
    timeout_factor: u32,
    pub(super) retry_at: Option<Micros>,
    watched_at: Micros,
    /// How long the process's own replica has not heard its primary.
    primary_silence: Option<Duration>,
    /// The answers to the current poll.
    heard: BTreeMap<VoterId, VoterObservation>,
    /// When the voters may be polled again.
    next_poll: Micros,
    /// Until when this process leaves the takeover to others.
    give_way_until: Micros,
    /// The number of the epoch that it leaves to them. The wait is over once that has served.
    rival_epoch: u64,
    /// How often it was preempted since a primary last began to serve.
    preemptions: u32,
    /// Whether a takeover was preempted in that time, even in a tie that it has won.
    has_raced: bool,
    /// The last epoch whose succession it has left to better logs for a while.
    deferred_epoch: Option<Epoch>,
    /// The removal of a pair's mirror, while it waits for a majority to answer.
    pending_exit: Option<PendingExit>,
    /// Only in a group.
    failover_timing: Option<FailoverTiming>,
}

impl QuorumClient {
    /// Creates an idle client. `seed` must be random.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        me: InstanceId,
        list: &VoterList,
        options: QuorumOptions,
        rules: Rules,
        seed: u128,
        now: Micros,
    ) -> Self {
        let identity = ProposerIdentity { cluster, instance: me };
        let first_op = u64::try_from(seed >> 64).unwrap_or_default();
        Self {
            identity,
            options,
            rules,
            seed,
            draws: 0,
            proposer: PaxosProposer::new(identity, list.clone(), first_op, rules),
            goal: Goal::Idle,
            last_notified: None,
            has_held_epoch: false,
            logged_rollback: None,
            durable_marks: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            now,
            requested_at: now,
            goal_since: now,
            timeout_factor: 1,
            retry_at: None,
            watched_at: now,
            primary_silence: None,
            heard: BTreeMap::new(),
            next_poll: now,
            give_way_until: now,
            rival_epoch: 0,
            preemptions: 0,
            has_raced: false,
            deferred_epoch: None,
            pending_exit: None,
            failover_timing: options.is_group.then(FailoverTiming::default),
        }
    }

    /// Sets the position of the process's own replica. Call it before each step, because a stale
    /// position can make a complete replica look as if it had been rolled back.
    pub const fn set_position(&mut self, position: ReplicaPosition) {
        self.proposer.set_position(position);
    }

    /// Handles one input and appends the resulting actions to `out`.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Action>) {
        self.now = self.now.max(now);
        let mut proposer_actions = Vec::new();
        match input {
            Input::Read => self.read(&mut proposer_actions, out),
            Input::Swap { seen, new, by } => self.swap(seen, &new, by, &mut proposer_actions, out),
            Input::ChangeVoters(change) => {
                log_refusal(self.proposer.change_voters(change, &mut proposer_actions), out);
            }
            Input::NoteRemoval(ids) => {
                log_refusal(self.proposer.note_removal(&ids, &mut proposer_actions), out);
            }
            Input::Voters(voters) => self.proposer.set_voters(voters),
            Input::Report(report) => self.report(&report, out),
            Input::Activate { op } => self.activate(op, &mut proposer_actions, out),
            Input::PrimarySilence(silence) => self.primary_silence = silence,
            Input::PrimarySteppedDown => {
                if self.options.takeover.is_some()
                    && self.goal.is_passive()
                    && self.proposer.recorded().is_none()
                {
                    let nonce = self.next_random();
                    self.pursue(Goal::takeover(nonce), &mut proposer_actions);
                }
            }
            Input::Reply(reply) => self.on_reply(reply, &mut proposer_actions),
            Input::Unreachable(voter) => {
                self.unreachable.insert(voter);
                self.skip_unreachable(&mut proposer_actions);
            }
            Input::Tick => self.tick(&mut proposer_actions, out),
        }
        self.consider_takeover(&mut proposer_actions);
        self.consider_exit(&mut proposer_actions, out);
        while !proposer_actions.is_empty() {
            for action in std::mem::take(&mut proposer_actions) {
                self.perform(action, &mut proposer_actions, out);
            }
        }
        self.consider_step_down(out);

        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Returns when the next [`Input::Tick`] is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        let resend = self
            .proposer
            .is_waiting()
            .then(|| self.requested_at.plus(self.options.resend_interval));
        let timeout = (self.goal != Goal::Idle).then(|| self.goal_since.plus(self.timeout()));
        let watch =
            self.proposer.recorded().map(|_| self.watched_at.plus(self.options.watch_interval));
        [resend, timeout, watch, self.retry_at, self.next_read_without_epoch()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the recorded configuration while this process is the coordinator.
    #[must_use]
    pub const fn recorded(&self) -> Option<&ShardConfig> {
        self.proposer.recorded()
    }

    /// Returns the newest list of voters that is known, recorded or not.
    #[must_use]
    pub fn voters(&self) -> &VoterList {
        self.proposer.voters()
    }

    /// Returns the voters of [`Self::recorded`].
    #[must_use]
    pub const fn recorded_voters(&self) -> Option<&VoterList> {
        self.proposer.recorded_voters()
    }

    /// Returns the round trip to the nearest majority of a group's voters, as recent requests have
    /// measured it. It is zero before the first read, and outside groups.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.failover_timing.as_ref().map_or(Duration::ZERO, FailoverTiming::round_trip)
    }

    /// Returns the addresses of a voter that a request names.
    #[must_use]
    pub fn addresses(&self, voter: VoterId) -> &[String] {
        self.proposer.addresses(voter)
    }

    /// Returns whether a reply to the request with this id still matters.
    #[must_use]
    pub fn awaits(&self, op: u64) -> bool {
        self.proposer.awaits(op)
    }

    fn on_reply(&mut self, reply: VoterReply, proposer_actions: &mut Vec<ProposerAction>) {
        self.unreachable.remove(&reply.voter);
        if let Some(failover_timing) = &mut self.failover_timing {
            failover_timing.on_answer(reply.voter, self.now);

            let is_majority = |voters: &_| self.proposer.is_majority(voters);
            if let Some(took) = failover_timing.time_watch(&reply, self.now, is_majority) {
                failover_timing.on_read(took.min(self.options.quorum_timeout));
            }
        }

        if let PaxosReply::Current { promised, .. } = &reply.reply
            && self.options.takeover.is_some()
            && self.proposer.awaits(reply.op)
        {
            let silence = Duration::from_millis(reply.primary_silence_millis.into());
            let hearing = if self.is_too_long(silence) {
                VoterObservation::Silence
            } else {
                VoterObservation::Epoch(promised.number)
            };
            self.heard.insert(reply.voter, hearing);
        }

        let served_epoch = self.proposer.served_epoch();
        self.proposer.receive(reply, proposer_actions);
        if self.proposer.served_epoch() > served_epoch {
            self.preemptions = 0;
            self.has_raced = false;
            if let Some(failover_timing) = &mut self.failover_timing {
                failover_timing.on_primary_served();
            }
        }

        self.skip_unreachable(proposer_actions);
    }

    fn read(&mut self, proposer_actions: &mut Vec<ProposerAction>, out: &mut Vec<Action>) {
        match self.proposer.recorded().cloned() {
            Some(config) => self.notify(config, out),
            None if self.goal == Goal::Idle => self.pursue(Goal::Read, proposer_actions),
            None => {}
        }
    }

    fn swap(
        &mut self,
        seen: ConfigVersion,
        new: &ShardConfig,
        by: Initiator,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        self.proposer.observe_version(seen);
        let is_own_start = by == Initiator::Instance(self.identity.instance)
            && new.primary == self.identity.instance;
        let Some(recorded) = self.proposer.recorded().cloned() else {
            // A change within an epoch that has ended has to wait for the new epoch, which
            // `next_read_without_epoch` brings about. The replica repeats its request.
            let has_epoch_ended =
                self.last_notified.as_ref().is_some_and(|last| last.epoch == new.epoch);

            // With distant voters, the next repetition comes before the read that tells a refused
            // replica who has replaced it.
            let may_start = self.goal.is_passive() && self.goal != Goal::ReadAfterRefusal;
            if is_own_start && !has_epoch_ended && may_start {
                if self.leaves_start_to_rival() {
                    self.read(proposer_actions, out);
                } else {
                    self.pursue(Goal::Start(new.epoch), proposer_actions);
                }
            }
            return;
        };

        let is_exit = recorded.shrinks_on_failure()
            && recorded.members().any(|member| !new.is_member(member));
        if new.epoch == recorded.epoch && is_exit && self.failover_timing.is_some() {
            if self.pending_exit.as_ref().is_none_or(|exit| exit.seen != seen) {
                self.pending_exit = Some(PendingExit { seen, new: new.clone(), since: self.now });
                self.proposer.watch(self.is_at_work(), proposer_actions);
            }
        } else if new.epoch == recorded.epoch {
            self.change(seen, new, by, proposer_actions, out);
        } else if new.epoch.nonce == recorded.epoch.nonce
            || !is_own_start
            || seen != recorded.version
        {
            self.notify(recorded, out);
        } else {
            self.pursue(Goal::Start(new.epoch), proposer_actions);
        }
    }

    /// Proposes a change within the recorded epoch.
    fn change(
        &mut self,
        seen: ConfigVersion,
        new: &ShardConfig,
        by: Initiator,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        match self.proposer.change(seen, new, by, &self.durable_marks, proposer_actions) {
            Ok(()) => {}
            // The replica learns when the pending change is recorded, and proposes again.
            Err(ProposalError::ChangePending { .. }) => {}
            Err(error) => {
                out.push(Action::Event(Event::Refused { text: error.to_string() }));
                if let Some(recorded) = self.proposer.recorded().cloned() {
                    self.notify(recorded, out);
                }
            }
        }
    }

    /// Proposes the removal of a pair's mirror once a majority has answered since it was requested.
    ///
    /// A primary that has lost its mirror may be the one that is cut off. If a minority accepted the
    /// removal, the mirror could find that value, and would have to take itself for removed.
    fn consider_exit(&mut self, proposer_actions: &mut Vec<ProposerAction>, out: &mut Vec<Action>) {
        let Some(failover_timing) = &self.failover_timing else { return };
        let Some(exit) = &self.pending_exit else { return };

        let is_current =
            self.proposer.recorded().is_some_and(|recorded| recorded.epoch == exit.new.epoch);
        let may_propose = self.proposer.is_majority(&failover_timing.answering_after(exit.since));
        if !is_current {
            self.pending_exit = None;
        } else if may_propose && let Some(exit) = self.pending_exit.take() {
            let by = Initiator::Instance(self.identity.instance);
            self.change(exit.seen, &exit.new, by, proposer_actions, out);
        }
    }

    fn report(&mut self, report: &DurableReport, out: &mut Vec<Action>) {
        let Some(config) = self.proposer.recorded().cloned() else { return };
        let mut register =
            Register::from_parts(Some(config), std::mem::take(&mut self.durable_marks));
        if let Err(refused) = register.report(report) {
            out.push(Action::Event(Event::Refused { text: refused.to_string() }));
        }
        self.durable_marks.clone_from(register.durable_floors());
    }

    fn activate(
        &mut self,
        op: u64,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        let denied = |text: String| Action::Denied { op, denial: text.into() };
        if self.proposer.recorded().is_some() {
            out.push(denied("this process is already the coordinator".to_owned()));
        } else if matches!(self.goal, Goal::Activate { .. }) {
            out.push(denied("another activation is in progress".to_owned()));
        } else {
            let nonce = self.next_random();
            let attempts_left = self.options.max_attempts;
            self.pursue(Goal::Activate { op, nonce, attempts_left }, proposer_actions);
        }
    }

    fn set_goal(&mut self, goal: Goal) {
        if self.goal != goal {
            self.goal_since = self.now;
        }

        self.goal = goal;
        self.retry_at = None;
        self.unreachable.clear();
        self.heard.clear();
    }

    fn pursue(&mut self, goal: Goal, proposer_actions: &mut Vec<ProposerAction>) {
        self.set_goal(goal);
        match goal {
            Goal::Idle => {}
            Goal::Read | Goal::ReadAfterRefusal | Goal::PollSilence => {
                self.proposer.read(proposer_actions)
            }
            Goal::Start(epoch) => self.proposer.start(epoch, proposer_actions),
            Goal::Activate { nonce, .. } => self.proposer.activate(nonce, proposer_actions),
        }
    }

    fn perform(
        &mut self,
        action: ProposerAction,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        match action {
            ProposerAction::Send(request) => {
                // A frequent watch must not put off the next attempt of a request.
                if !self.proposer.is_watch(request.op) {
                    self.requested_at = self.now;
                } else if let Some(failover_timing) = &mut self.failover_timing {
                    failover_timing.on_watch(request.op, self.now);
                }
                out.push(Action::Send(request));
            }
            ProposerAction::Recorded(config) => self.on_recorded(config, out),
            ProposerAction::Read(found) => self.on_read(found, proposer_actions, out),
            ProposerAction::Ineligible(reason) => {
                self.on_ineligible(&reason, proposer_actions, out)
            }
            ProposerAction::Preempted { own, by, .. } => self.on_preempted(own, by, out),
            ProposerAction::Misdirected { voter, text } => {
                out.push(Action::Event(Event::Misdirected { voter, text }))
            }
        }
    }

    fn on_recorded(&mut self, config: ShardConfig, out: &mut Vec<Action>) {
        for replica in &config.replicas {
            let known_mark = self.durable_marks.entry(replica.instance).or_default();
            *known_mark = replica.durable.max(*known_mark);
        }

        if let Goal::Activate { op, .. } = self.goal
            && op != TAKEOVER_OP
        {
            let text = text::activated(&config);
            out.push(Action::Activated { op, config: config.clone(), text });
        }

        if let Some(failover_timing) = &mut self.failover_timing
            && self.goal != Goal::Idle
        {
            failover_timing.elected_at = self.now;
        }

        self.goal = Goal::Idle;
        self.retry_at = None;
        self.watched_at = self.now;
        self.has_held_epoch = true;
        self.timeout_factor = 1;
        if let Some(evidence) = self.proposer.rolled_back(&config) {
            self.log_rollback(evidence, out);
        }

        let version = config.version;
        let epoch = config.epoch;
        out.push(Action::Event(Event::Recorded { version, epoch }));
        self.notify(config, out);
    }

    fn on_read(
        &mut self,
        quorum_read: QuorumRead,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        let goal = self.goal;
        if goal == Goal::Idle || !goal.is_passive() {
            return;
        }

        if let Some(failover_timing) = &mut self.failover_timing {
            failover_timing
                .on_read(self.now.since(self.goal_since).min(self.options.quorum_timeout));
        }

        self.goal = Goal::Idle;
        let QuorumRead { config, is_recorded, newest } = quorum_read;
        let me = self.identity.instance;

        // A replica that has just started learns no configuration while the value is undecided. So
        // it reports no silence, although only a takeover can decide the value of a lost primary. A
        // primary reports none either, if the value of a lost candidate keeps it from taking a new
        // epoch.
        let knows_no_primary =
            self.primary_silence.is_none() && (!is_recorded || config.primary == me);
        let rival = if newest.primary == me { &config } else { &newest };

        let suspects_primary = goal == Goal::PollSilence || knows_no_primary;
        let is_member =
            self.proposer.is_intact_member(&config) || self.proposer.is_intact_member(&newest);
        if suspects_primary && is_member && self.is_unheard(rival) && !self.is_giving_way() {
            if let Some(evidence) = self.proposer.rolled_back(&newest) {
                self.log_rollback(evidence, out);
            } else if self.proposer.is_behind(&newest) && self.deferred_epoch != Some(newest.epoch)
            {
                // A member with a better log has nothing to fetch, so it gets the first chance.
                self.deferred_epoch = Some(newest.epoch);
                self.rival_epoch = newest.epoch.number.saturating_add(1);
                self.give_way_until = self.now.plus(self.options.takeover.unwrap_or_default());
            } else {
                out.push(Action::Event(Event::TakeoverStarted { from: rival.primary }));
                let nonce = self.next_random();
                self.set_goal(Goal::takeover(nonce));
                return self.proposer.activate_after_read(nonce, &newest, proposer_actions);
            }
        }

        if config.replica(me).is_none() {
            out.push(Action::Event(Event::NotAReplica { text: text::not_a_replica(&config) }));
        }

        let is_restart = is_recorded && config.primary == me && self.is_restart(&config);
        if is_restart || (is_recorded && config.primary != me) {
            self.notify(config, out);
        } else if newest.primary != me {
            out.push(Action::Event(Event::Undecided));
        }

        let may_start = goal != Goal::ReadAfterRefusal
            && !self.is_holding_off()
            && !self.has_switched_over()
            && !self.leaves_start_to_rival();
        if newest.primary == me && !is_restart && may_start {
            // The value lacks a majority, or got one after its round was given up. A new epoch has
            // it accepted again, and lets this proposer record the changes that follow.
            let epoch = Epoch { number: 0, nonce: self.next_random() };
            self.pursue(Goal::Start(epoch), proposer_actions);
        }
    }

    fn is_holding_off(&self) -> bool {
        self.failover_timing
            .as_ref()
            .is_some_and(|failover_timing| failover_timing.is_holding_off(self.now))
    }

    /// After a switchover, a new epoch of the old primary would outrun that of a distant successor.
    /// The replica proposes one itself if the successor takes too long.
    fn has_switched_over(&self) -> bool {
        self.proposer.position().is_some_and(|position| position.has_switched_over)
    }

    fn leaves_start_to_rival(&self) -> bool {
        self.options.is_group && self.preemptions > 0 && self.is_giving_way()
    }

    fn is_giving_way(&self) -> bool {
        let awaits_rival =
            self.now < self.give_way_until && self.proposer.served_epoch() < self.rival_epoch;
        (awaits_rival && self.rules.enforces(Rule::S8GiveWay)) || self.is_holding_off()
    }

    /// Returns whether the replica has begun this epoch of its own in an earlier process. It cannot
    /// be promoted in it again, and answers the configuration by proposing the next epoch (S5).
    fn is_restart(&self, config: &ShardConfig) -> bool {
        let has_begun = |position: ReplicaPosition| position.epoch >= config.epoch.number;
        let is_unpromoted = !self.has_held_epoch && !self.acts_as_primary();
        (is_unpromoted && self.proposer.position().is_none_or(has_begun))
            || !self.rules.enforces(Rule::S8OwnEpoch)
    }

    /// Returns whether the replica says that it acts as primary. This does not depend on what the
    /// client has told it, because a value can be recorded after the client has given up on it.
    fn acts_as_primary(&self) -> bool {
        let fitness = self.proposer.position().map(|position| position.fitness);
        matches!(fitness, Some(Fitness::Working(_) | Fitness::Blocked(_)))
    }

    /// Returns when to read again, if the replica still acts as primary although the proposer has
    /// lost its epoch. Such a replica neither reads nor misses a primary, and can record nothing.
    fn next_read_without_epoch(&self) -> Option<Micros> {
        let is_primary = |config: &ShardConfig| config.primary == self.identity.instance;
        let was_promoted =
            self.has_held_epoch && self.last_notified.as_ref().is_some_and(is_primary);
        let has_lost_epoch = (was_promoted || self.acts_as_primary())
            && self.goal == Goal::Idle
            && self.proposer.recorded().is_none()
            && self.rules.enforces(Rule::S8OwnEpoch);
        has_lost_epoch.then(|| self.goal_since.plus(self.options.resend_interval))
    }

    /// Logs the evidence once, because the replica keeps trying.
    fn log_rollback(&mut self, evidence: RolledBack, out: &mut Vec<Action>) {
        if self.logged_rollback != Some(evidence) {
            self.logged_rollback = Some(evidence);
            let text = text::rolled_back(evidence);
            out.push(Action::Event(Event::RolledBack { text }));
        }
    }

    fn on_ineligible(
        &mut self,
        ineligibility: &Ineligibility,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        let text = text::ineligible(ineligibility);
        if let Goal::Activate { op, .. } = self.goal {
            self.goal = Goal::Idle;
            let reason = match ineligibility {
                Ineligibility::NotInSync(_) | Ineligibility::RolledBack(_) => {
                    DenialReason::DataLoss
                }
                _ => DenialReason::Rejected,
            };
            return deny(op, Denial { reason, text }, out);
        }

        match ineligibility {
            Ineligibility::NotAReplica(_) => out.push(Action::Event(Event::NotAReplica { text })),
            Ineligibility::Deposed(newest) | Ineligibility::NotInSync(newest) => {
                out.push(Action::Event(Event::Deposed { primary: newest.primary, text }));

                // If the successor has died before a majority held its value, nothing else ends the
                // old epoch, and a coordinator that can record nothing would seem to serve.
                let own =
                    self.last_notified.as_ref().filter(|it| it.primary == self.identity.instance);
                if let Some(own) =
                    own.filter(|_| self.has_held_epoch && self.failover_timing.is_none())
                {
                    out.push(Action::StepDown(own.epoch));
                }
            }
            Ineligibility::RolledBack(evidence) => self.log_rollback(*evidence, out),
        }

        // Reads the recorded value, so that the replica follows it.
        self.pursue(Goal::ReadAfterRefusal, proposer_actions);
    }

    /// S8: a preempted candidate takes a new epoch if it is still the primary.
    fn on_preempted(&mut self, own: Epoch, by: Epoch, out: &mut Vec<Action>) {
        out.push(Action::Event(Event::Preempted { by }));

        // After a tie both candidates know both nonces, so they agree on who gives way.
        let is_tie = own.number == by.number;
        let has_won_tie = is_tie && own.nonce > by.nonce;
        match self.goal {
            Goal::Activate { op: TAKEOVER_OP, attempts_left: 0 | 1, .. } => {
                if !has_won_tie {
                    self.give_way(by);
                }
                self.goal = Goal::Idle;

                let is_first_race = !std::mem::replace(&mut self.has_raced, true);
                let text = text::preempted(by);
                return out.push(Action::Event(Event::TakeoverFailed { text, is_first_race }));
            }
            Goal::Activate { op, attempts_left: 0 | 1, .. } => {
                self.goal = Goal::Idle;
                return deny(op, text::preempted(by).into(), out);
            }
            Goal::Activate { op, attempts_left, .. } => {
                let nonce = self.next_random();
                self.goal = Goal::Activate { op, nonce, attempts_left: attempts_left - 1 };
            }
            // The winner tries again at once, so on a long link the two would tie again and again.
            Goal::Start(_) if is_tie && !has_won_tie && self.options.is_group => {
                self.give_way(by);
                return self.set_goal(Goal::Idle);
            }
            Goal::Start(_) => {}
            _ if self.has_switched_over() => return self.set_goal(Goal::Idle),
            Goal::Idle | Goal::Read | Goal::ReadAfterRefusal | Goal::PollSilence => {
                let nonce = self.next_random();
                self.goal = Goal::Start(Epoch { number: 0, nonce });
                self.goal_since = self.now;
            }
        }

        self.retry_at = Some(self.after_random_pause(self.options.back_off));
    }

    /// Leaves the next attempt to a rival. The wait follows the duration of the failed round,
    /// because on a long link any fixed pause runs out during a round, and both would tie again.
    /// It doubles until somebody serves.
    ///
    /// Polls continue meanwhile, since they tell the voters that this candidate has given up.
    fn give_way(&mut self, rival: Epoch) {
        self.rival_epoch = rival.number;

        let longest_round = self.options.quorum_timeout;
        let round = self.now.since(self.goal_since).min(longest_round);
        let takeover = self.options.takeover.unwrap_or_default();

        let first_wait = takeover.max(round.saturating_mul(GIVE_WAY_ROUNDS));
        let wait = first_wait.saturating_mul(1 << self.preemptions.min(MAX_GIVE_WAY_DOUBLINGS));

        self.preemptions = self.preemptions.saturating_add(1);
        self.give_way_until = self.after_random_pause(wait);
    }

    fn tick(&mut self, proposer_actions: &mut Vec<ProposerAction>, out: &mut Vec<Action>) {
        if self.retry_at.is_some_and(|due| due <= self.now) {
            self.pursue(self.goal, proposer_actions);
        }

        if self.proposer.is_waiting()
            && self.has_elapsed(self.requested_at, self.options.resend_interval)
        {
            self.requested_at = self.now;
            // While a value is undecided, a read would wait for the voter of a silent primary.
            if self.options.is_group && matches!(self.goal, Goal::Read | Goal::PollSilence) {
                self.proposer.stop_waiting(proposer_actions);
            }
            self.proposer.resend(proposer_actions);
        }

        if self.proposer.recorded().is_some()
            && self.has_elapsed(self.watched_at, self.options.watch_interval)
        {
            self.watched_at = self.now;
            self.proposer.watch(self.is_at_work(), proposer_actions);
        }

        if self.goal != Goal::Idle && self.has_elapsed(self.goal_since, self.timeout()) {
            self.on_quorum_timeout(proposer_actions, out);
        }
        if self.next_read_without_epoch().is_some_and(|due| due <= self.now) {
            self.pursue(Goal::Read, proposer_actions);
        }
    }

    /// Returns the time limit of the current goal. A round starts over after it, so a fixed limit
    /// would never let one finish on voters whose disks are slower than that.
    fn timeout(&self) -> Duration {
        let is_operator_waiting =
            matches!(self.goal, Goal::Activate { op, .. } if op != TAKEOVER_OP);
        let is_prolonged = self.proposer.is_writing() && !is_operator_waiting;
        let factor = if is_prolonged { self.timeout_factor } else { 1 };
        self.options.quorum_timeout.saturating_mul(factor)
    }

    fn on_quorum_timeout(
        &mut self,
        proposer_actions: &mut Vec<ProposerAction>,
        out: &mut Vec<Action>,
    ) {
        self.goal_since = self.now;
        if self.proposer.is_writing() {
            self.timeout_factor = self.timeout_factor.saturating_mul(2).min(MAX_TIMEOUT_FACTOR);
        }

        let before = proposer_actions.len();
        self.proposer.stop_waiting(proposer_actions);
        if proposer_actions.len() > before {
            return;
        }

        let missing: Vec<VoterId> = self.proposer.missing().collect();
        let answered = self.proposer.answered();
        let voters = self.voters().len();
        let outdated = self.proposer.missed_epoch().map(text::outdated);

        if let Goal::Activate { op, .. } = self.goal {
            self.goal = Goal::Idle;
            self.retry_at = None;
            self.proposer.stop();
            let missing = missing.iter().map(|voter| self.describe(*voter)).collect::<Vec<_>>();
            let text = outdated.unwrap_or_else(|| text::no_majority(answered, voters, &missing));
            deny(op, Denial { reason: DenialReason::NoMajority, text }, out);
        } else if let Some(text) = outdated {
            out.push(Action::Event(Event::OutdatedVoters { text }));
        } else {
            let are_gone = missing.iter().all(|voter| self.unreachable.contains(voter));
            out.push(Action::Event(Event::NoMajority { answered, voters, missing }));
            // The voters that have replied may know by now who has replaced the missing ones.
            if are_gone || self.goal.is_passive() {
                self.pursue(self.goal, proposer_actions);
            }
        }
    }

    /// Returns whether the replica acts as primary in the recorded epoch, or still has time to
    /// begin. One whose disk hangs never does, and must not keep the others from taking over.
    fn is_at_work(&self) -> bool {
        let Some(failover_timing) = &self.failover_timing else {
            return true;
        };
        let Some(position) = self.proposer.position() else {
            return true;
        };

        matches!(position.fitness, Fitness::Working(_) | Fitness::Blocked(_))
            || !self.has_elapsed(failover_timing.elected_at, self.options.quorum_timeout)
    }

    /// Lets go of an epoch in which the replica has stepped down, or in which it needs a change
    /// that no majority is there to record. The latter is Raft's CheckQuorum: without it, the nodes
    /// that still hear this primary would keep a majority from replacing it.
    fn consider_step_down(&mut self, out: &mut Vec<Action>) {
        let Some(failover_timing) = &mut self.failover_timing else { return };
        let Some(takeover) = self.options.takeover else { return };
        let Some(position) = self.proposer.position() else { return };

        let held_epoch = self.proposer.recorded().map(|config| config.epoch);

        // Voters that are slow to save a change answer nobody meanwhile, so each step-down allows
        // them more time, until the replica works again.
        let patience = takeover.saturating_mul(failover_timing.patience_factor(position.fitness));
        let epoch = match position.fitness {
            Fitness::SteppedDown(epoch) if held_epoch == Some(epoch) => {
                failover_timing.hold_off(self.now, takeover);
                epoch
            }
            Fitness::Blocked(epoch)
                if self.now.since(failover_timing.elected_at) >= patience
                    && !self
                        .proposer
                        .is_majority(&failover_timing.answering(self.now, patience)) =>
            {
                epoch
            }
            _ => return,
        };

        if held_epoch == Some(epoch) {
            failover_timing.step_downs += 1;
            self.proposer.stop();
        }
        out.push(Action::StepDown(epoch));
    }

    /// Polls the voters if the process's own replica has not heard its primary for too long.
    fn consider_takeover(&mut self, proposer_actions: &mut Vec<ProposerAction>) {
        let Some(limit) = self.options.takeover else { return };
        let is_silent = self.primary_silence.is_some_and(|silence| self.is_too_long(silence));
        let mut pause = limit.min(MAX_POLL_PAUSE);
        if let (Some(failover_timing), Some(config)) =
            (&mut self.failover_timing, &self.last_notified)
        {
            let unapplied = self.proposer.position().map_or(0, |position| position.unapplied_bytes);
            let waited = failover_timing.orphaned_for(self.now, is_silent);
            let round_trip = failover_timing.round_trip();
            if waited < takeover_delay(config, self.identity.instance, unapplied, round_trip) {
                return;
            }

            // The voters miss the primary at nearly the same time, so an early poll is soon
            // repeated.
            pause = pause.min(waited / 4 + MIN_POLL_PAUSE);
        }

        if is_silent
            && self.goal == Goal::Idle
            && self.proposer.recorded().is_none()
            && self.next_poll <= self.now
        {
            // Two replicas that poll at the same time would compete, so the next poll is random.
            self.next_poll = self.after_random_pause(pause);
            self.pursue(Goal::PollSilence, proposer_actions);
        }
    }

    /// Returns whether this configuration has another primary, which a majority does not hear.
    fn is_unheard(&self, config: &ShardConfig) -> bool {
        // A voter with an old value may hear a deposed primary, such as that of its own process.
        let silent = self.heard.iter().filter(|(_, hearing)| match hearing {
            VoterObservation::Silence => true,
            VoterObservation::Epoch(promised) => *promised < config.epoch.number,
        });
        config.primary != self.identity.instance
            && self.proposer.is_majority(&silent.map(|(voter, _)| *voter).collect())
    }

    /// Returns the address of a voter, or else its id.
    fn describe(&self, voter: VoterId) -> String {
        self.addresses(voter).first().cloned().unwrap_or_else(|| voter.to_string())
    }

    fn is_too_long(&self, silence: Duration) -> bool {
        self.options.takeover.is_some_and(|limit| silence >= limit.min(MAX_SILENCE))
    }

    /// Stops waiting once every voter has either replied or is unreachable.
    fn skip_unreachable(&mut self, proposer_actions: &mut Vec<ProposerAction>) {
        if self.proposer.missing().all(|voter| self.unreachable.contains(&voter)) {
            self.proposer.stop_waiting(proposer_actions);
        }
    }

    fn notify(&mut self, config: ShardConfig, out: &mut Vec<Action>) {
        self.last_notified = Some(config.clone());
        out.push(Action::Recorded { config });
    }

    fn has_elapsed(&self, since: Micros, span: Duration) -> bool {
        since.plus(span) <= self.now
    }

    /// Returns a time that is one to two times `pause` from now.
    fn after_random_pause(&mut self, pause: Duration) -> Micros {
        let random = u64::try_from(self.next_random() >> 64).unwrap_or_default();
        let pause_micros = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        let jitter = Duration::from_micros(random % pause_micros.max(1));
        self.now.plus(pause.saturating_add(jitter))
    }

    fn next_random(&mut self) -> u128 {
        self.draws = self.draws.wrapping_add(1);
        let mut input = self.seed.to_le_bytes().to_vec();
        input.extend_from_slice(&self.draws.to_le_bytes());
        xxh3_128(&input)
    }
}

fn log_refusal(proposal: Result<(), ProposalError>, out: &mut Vec<Action>) {
    if let Err(error) = proposal {
        out.push(Action::Event(Event::Refused { text: error.to_string() }));
    }
}

/// Reports a failed activation: to the operator who requested it, or to the log.
fn deny(op: u64, denial: Denial, out: &mut Vec<Action>) {
    if op == TAKEOVER_OP {
        out.push(Action::Event(Event::TakeoverFailed { text: denial.text, is_first_race: false }));
    } else {
        out.push(Action::Denied { op, denial });
    }
}
