//! Paxos proposer: the state machine by which a candidate gets a value recorded (S8). It has no
//! timers.
//!
//! To become primary, the candidate takes these steps:
//!
//! 1. Read the voters' accepted values, without asking for promises. The newest value determines
//!    whether the candidate is eligible.
//! 2. Prepare an epoch that is higher than any seen so far (Paxos phase 1).
//! 3. Check eligibility again, against the values that came with the promises.
//! 4. Propose the newest value, with the candidate as its primary (Paxos phase 2).
//!
//! Later changes in the same epoch need only phase 2.
//!
//! Each value contains the list of voters whose majority must accept it. If a reply reveals a newer
//! list, the candidate asks those voters too. Changing the list takes two values: the first needs
//! majorities of both the old and the new list, and the second needs only a majority of the new
//! list.
//!
//! [`ProposerAction::Recorded`] is emitted only when a majority holds the value durably. This rule
//! cannot be overridden. If the majority is lost for good, a forced recovery has to start a new
//! [generation](crate::generation).
//!
//! A retry repeats request id, epoch, version and value. At most one change is pending. Replies to
//! earlier requests are ignored.
//! [`QuorumClient`](super::QuorumClient) decides when to retry.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{ConfigVersion, ReplicaKind, ShardConfig};
use outrigger_wal::{DurableMark, Epoch, InstanceId};

use super::list::{VoterChange, VoterId, VoterList};
use super::message::{PaxosReply, PaxosRequest, VoterReply, VoterRequest};
use super::outcome::{
    Ineligibility, ProposalError, ProposerAction, ProposerIdentity, QuorumRead, RolledBack,
};
use super::position::{ReplicaPosition, record_commit};
use super::removals::NodeId;
use super::round::{Purpose, Stage, newest};
use super::value::RegisterValue;
use crate::config::register::{Conflict, Initiator, Register};
use crate::rules::{Rule, Rules};

/// The proposer of one candidate.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PaxosProposer {
    pub(super) identity: ProposerIdentity,
    rules: Rules,
    /// The newest list that is known, and the key of its value.
    voters: VoterList,
    pub(super) voters_order: (u64, u64),
    /// The last id that was assigned.
    last_op: u64,
    /// Id of the current request.
    op: u64,
    pub(super) stage: Stage,
    /// The highest epoch number seen.
    pub(super) highest_epoch: u64,
    pub(super) highest_version: ConfigVersion,
    /// The highest epoch that a voter has missed. No older value is the newest one.
    pub(super) missed_epoch: u64,
    pub(super) watch_op: Option<u64>,
    position: Option<ReplicaPosition>,
    /// The highest commit LSN that a voter has returned.
    commit: DurableMark,
}

/// Whether the current phase still waits for the voters that have not replied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MoreReplies {
    Expected,
    NotExpected,
}

impl PaxosProposer {
    /// Creates an idle proposer. It asks `voters` first, and finds out whether they were replaced.
    /// Request ids count up from `op`, which should be random.
    #[must_use]
    pub const fn new(identity: ProposerIdentity, voters: VoterList, op: u64, rules: Rules) -> Self {
        Self {
            identity,
            rules,
            voters,
            voters_order: (0, 0),
            last_op: op,
            op,
            stage: Stage::Idle,
            highest_epoch: 0,
            highest_version: ConfigVersion::NONE,
            missed_epoch: 0,
            watch_op: None,
            position: None,
            commit: DurableMark::NONE,
        }
    }

    /// Sets the position of the candidate's replica. Without one, its log is not checked (S6).
    pub const fn set_position(&mut self, position: ReplicaPosition) {
        self.position = Some(position);
    }

    pub(super) const fn position(&self) -> Option<ReplicaPosition> {
        self.position
    }

    /// S6: returns the evidence, if the candidate's log lacks what it must hold as a member
    /// of this configuration.
    pub(super) fn rolled_back(&self, config: &ShardConfig) -> Option<RolledBack> {
        if !self.rules.enforces(Rule::S6Voters) {
            return None;
        }

        let position = self.position?;
        let held = position.missing(self.identity.instance, config, self.commit)?;
        Some(RolledBack { end: DurableMark { epoch: position.epoch, lsn: position.end }, held })
    }

    /// Returns whether the candidate's log lacks a commit that the voters know.
    pub(super) fn is_behind(&self, config: &ShardConfig) -> bool {
        self.position.is_some_and(|position| position.lacks(self.commit.max(config.commit)))
    }

    /// Returns whether the candidate is a member that holds all that it has acknowledged, as far as
    /// it knows itself.
    pub(super) fn is_intact_member(&self, config: &ShardConfig) -> bool {
        config.is_member(self.identity.instance)
            && self.position.is_none_or(|position| !position.is_lost)
    }

    /// Returns the number of the last epoch in which the voters know a primary to have served.
    pub(super) const fn served_epoch(&self) -> u64 {
        self.commit.epoch
    }

    /// Reads the recorded value.
    pub fn read(&mut self, out: &mut Vec<ProposerAction>) {
        self.begin(Purpose::Read, out);
    }

    /// Starts a new epoch for the current coordinator, with this nonce and at least this number
    /// (S5).
    pub fn start(&mut self, epoch: Epoch, out: &mut Vec<ProposerAction>) {
        let Epoch { number, nonce } = epoch;
        self.begin(Purpose::Start { nonce, number }, out);
    }

    /// Makes the candidate the coordinator, in an epoch with this nonce.
    pub fn activate(&mut self, nonce: u128, out: &mut Vec<ProposerAction>) {
        self.begin(Purpose::Activate { nonce }, out);
    }

    /// As [`PaxosProposer::activate`], right after a read that has found `newest`. That read stands
    /// for the first step, which saves a round trip.
    pub(super) fn activate_after_read(
        &mut self,
        nonce: u128,
        newest: &ShardConfig,
        out: &mut Vec<ProposerAction>,
    ) {
        let purpose = Purpose::Activate { nonce };
        if newest.epoch.number < self.missed_epoch {
            // The voters that have answered are no majority, so their promises would only disturb.
            return self.begin(purpose, out);
        }

        self.prepare(purpose, newest, out);
    }

    /// Abandons the current round. Values that voters have accepted stay there and may still be
    /// recorded later.
    pub fn stop(&mut self) {
        self.stage = Stage::Idle;
        self.watch_op = None;
    }

    /// Takes note of a version known from another source; the next version is higher.
    pub fn observe_version(&mut self, version: ConfigVersion) {
        self.highest_version = self.highest_version.max(version);
    }

    /// Proposes a change within the current epoch. `durable_marks` holds what the replicas have
    /// reported.
    ///
    /// # Errors
    /// [`ProposalError`]; no request is sent then.
    pub fn change(
        &mut self,
        seen: ConfigVersion,
        new: &ShardConfig,
        by: Initiator,
        durable_marks: &BTreeMap<InstanceId, DurableMark>,
        out: &mut Vec<ProposerAction>,
    ) -> Result<(), ProposalError> {
        let Stage::Accepting { value, recorded: Some(recorded), .. } = &self.stage else {
            return Err(ProposalError::NotCoordinator);
        };

        if value != recorded {
            let open = Register::from_parts(Some(value.config.clone()), BTreeMap::new());
            if open.is_recorded(new) {
                return Ok(());
            }
            if self.rules.enforces(Rule::S8OneOpen) {
                return Err(ProposalError::ChangePending { open: value.config.version });
            }
        }

        if new.epoch != recorded.config.epoch {
            let proposed = new.epoch;
            let recorded = recorded.config.epoch;
            return Err(Conflict::StaleEpoch { proposed, recorded }.into());
        }

        let register = Register::from_parts(Some(recorded.config.clone()), durable_marks.clone());
        let config = register.decide(seen, new, by, self.rules)?;

        // One value makes a learner a member and a voter. Otherwise a majority of the members could
        // survive, and yet no majority of the voters.
        let voters = match vote_of_new_member(&recorded.config, &config) {
            Some(change) => recorded.voters.change(change)?,
            None => recorded.voters.clone(),
        };
        self.propose_next(RegisterValue { config, voters }, out);
        Ok(())
    }

    /// Proposes a change of the voters within the current epoch.
    ///
    /// # Errors
    /// [`ProposalError`]; no request is sent then.
    pub fn change_voters(
        &mut self,
        change: VoterChange,
        out: &mut Vec<ProposerAction>,
    ) -> Result<(), ProposalError> {
        let recorded = self.settled_value()?;
        let next = recorded.with_voters(recorded.voters.change(change)?);
        self.propose_next(next, out);
        Ok(())
    }

    /// Proposes a note that the removal of the node with these ids has begun.
    pub(super) fn note_removal(
        &mut self,
        ids: &[NodeId],
        out: &mut Vec<ProposerAction>,
    ) -> Result<(), ProposalError> {
        let recorded = self.settled_value()?;
        let next = recorded.with_voters(recorded.voters.with_removal(ids));
        self.propose_next(next, out);
        Ok(())
    }

    /// Returns the recorded value of the current epoch, unless a change is pending.
    fn settled_value(&self) -> Result<&RegisterValue, ProposalError> {
        let Stage::Accepting { value, recorded: Some(recorded), .. } = &self.stage else {
            return Err(ProposalError::NotCoordinator);
        };
        if value != recorded {
            return Err(ProposalError::ChangePending { open: value.config.version });
        }
        Ok(recorded)
    }

    /// Proposes the next value of the current epoch.
    fn propose_next(&mut self, value: RegisterValue, out: &mut Vec<ProposerAction>) {
        let Stage::Accepting { recorded, .. } = &self.stage else { return };
        let recorded = recorded.clone();
        self.learn(&value);
        self.enter_stage(Stage::Accepting { value, replies: BTreeSet::new(), recorded }, out);
    }

    /// Resends the current request, with the same id, to the voters that have not replied.
    pub fn resend(&self, out: &mut Vec<ProposerAction>) {
        let Some(request) = self.stage.request() else { return };

        // A voter may have received the missed epoch since its reply. A read that waits for days
        // must also keep showing the primary that it can be reached.
        let asks_all = self.missed_epoch().is_some()
            || matches!(self.stage, Stage::Reading { purpose: Purpose::Read, .. });
        for voter in self.voter_ids() {
            if asks_all || !self.stage.has_reply_from(voter) {
                out.push(ProposerAction::Send(self.request_for(voter, self.op, request.clone())));
            }
        }
    }

    /// Asks all voters whether one has promised a higher epoch than the recorded one, and tells
    /// them the commit LSN. `is_at_work` says whether the candidate's replica acts as the primary.
    pub fn watch(&mut self, is_at_work: bool, out: &mut Vec<ProposerAction>) {
        let Some(recorded) = self.recorded() else { return };

        // The voters must not hear a primary that cannot serve, so that another replica takes over.
        let request = match self.rolled_back(recorded) {
            None if is_at_work => PaxosRequest::Watch {
                commit: self.position.map_or(DurableMark::NONE, |position| position.commit),
            },
            _ => PaxosRequest::Read,
        };

        // A pending change continues under its own request id.
        let op = self.next_op();
        self.watch_op = Some(op);

        for voter in self.voter_ids() {
            out.push(ProposerAction::Send(self.request_for(voter, op, request.clone())));
        }
    }

    /// Stops waiting for further replies. A read that a majority has answered returns what it has.
    pub fn stop_waiting(&mut self, out: &mut Vec<ProposerAction>) {
        self.advance(MoreReplies::NotExpected, out);
    }

    /// Handles a voter's reply.
    pub fn receive(&mut self, voter_reply: VoterReply, out: &mut Vec<ProposerAction>) {
        let VoterReply { cluster, voter, op, missed_epoch, commit, reply, .. } = voter_reply;
        let known = self.voter_ids();
        match reply {
            PaxosReply::Misdirected { newest: Some(newest), .. } => {
                // The voter was replaced. The voter that now has its address sends the list that
                // names the replacement.
                self.learn(&newest);
                return self.ask_new_voters(&known, out);
            }
            PaxosReply::Misdirected { text, .. } => {
                return out.push(ProposerAction::Misdirected { voter, text });
            }
            // A reply from another cluster, or from a voter that is not in the list, must not
            // count.
            _ if cluster != self.identity.cluster || !known.contains(&voter) => return,
            _ => {}
        }

        self.missed_epoch = self.missed_epoch.max(missed_epoch.unwrap_or(0));
        self.highest_epoch = self.highest_epoch.max(self.missed_epoch);
        if self.rules.enforces(Rule::S6Voters) {
            self.commit = self.commit.max(commit);
        }

        if op != self.op {
            // On a slow link the reply to every watch arrives after the next one was sent.
            return self.check_watch_reply(voter, &reply, out);
        }

        self.record_reply(voter, reply, out);
        self.ask_new_voters(&known, out);
        self.advance(MoreReplies::Expected, out);
    }

    /// Sends the current request to the voters that have become known.
    fn ask_new_voters(&self, known: &BTreeSet<VoterId>, out: &mut Vec<ProposerAction>) {
        let Some(request) = self.stage.request() else { return };
        for voter in self.voter_ids().difference(known) {
            out.push(ProposerAction::Send(self.request_for(*voter, self.op, request.clone())));
        }
    }

    fn record_reply(&mut self, voter: VoterId, reply: PaxosReply, out: &mut Vec<ProposerAction>) {
        match (&mut self.stage, reply) {
            (Stage::Reading { replies, .. }, PaxosReply::Current { promised, newest }) => {
                self.highest_epoch = self.highest_epoch.max(promised.number);
                replies.insert(voter, newest.clone());
                self.learn(&newest);
            }
            (
                Stage::Preparing { epoch: own_epoch, replies, .. },
                PaxosReply::Promised { epoch, newest },
            ) if *own_epoch == epoch => {
                replies.insert(voter, newest.clone());
                self.learn(&newest);
            }
            (Stage::Accepting { value, replies, .. }, PaxosReply::Accepted { epoch, version })
                if value.config.epoch == epoch && value.config.version == version =>
            {
                replies.insert(voter);
            }
            (
                Stage::Preparing { .. } | Stage::Accepting { .. },
                PaxosReply::Rejected { promised, newest, .. },
            ) => self.preempted(promised, newest, out),
            _ => {}
        }
    }

    /// Takes note of a value that a voter has accepted.
    fn learn(&mut self, value: &RegisterValue) {
        self.observe_version(value.config.version);
        if value.order() > self.voters_order {
            self.voters_order = value.order();
            self.voters.clone_from(&value.voters);
        }
    }

    /// Enters the next phase if enough voters have replied.
    fn advance(&mut self, more: MoreReplies, out: &mut Vec<ProposerAction>) {
        let stop_waiting = more == MoreReplies::NotExpected;
        let has_majority = self.has_majority();
        let all_replied = self.missing().next().is_none();
        match &self.stage {
            Stage::Reading { purpose: Purpose::Read, .. } => {
                self.finish_read(all_replied || (stop_waiting && has_majority), out)
            }
            Stage::Reading { purpose, replies } if has_majority => {
                if let Some(newest) = newest(replies).cloned() {
                    self.prepare(*purpose, &newest.config, out);
                }
            }
            Stage::Preparing { purpose, epoch, replies } if has_majority => {
                if let Some(newest) = newest(replies).cloned() {
                    self.propose(*purpose, *epoch, newest, out);
                }
            }
            Stage::Accepting { .. } if has_majority => self.finish_accept(out),
            _ => {}
        }

        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    fn finish_read(&mut self, is_last_chance: bool, out: &mut Vec<ProposerAction>) {
        let Stage::Reading { replies, .. } = &self.stage else { return };
        let Some(newest) = newest(replies) else { return };
        let is_recorded = |value: &&RegisterValue| {
            value.voters.is_quorum(|voter| replies.get(&voter) == Some(*value), self.rules)
        };

        if is_recorded(&newest) || is_last_chance {
            // A majority may hold an older value. That one is recorded if nothing newer is.
            let recorded = replies.values().find(is_recorded);
            let found = QuorumRead {
                config: recorded.unwrap_or(newest).config.clone(),
                is_recorded: recorded.is_some(),
                newest: newest.config.clone(),
            };
            self.stage = Stage::Idle;
            out.push(ProposerAction::Read(found));
        }
    }

    /// S8: sends prepare requests if the newest value allows the candidate.
    fn prepare(&mut self, purpose: Purpose, newest: &ShardConfig, out: &mut Vec<ProposerAction>) {
        if let Some(ineligibility) = self.ineligibility(purpose, newest) {
            self.stage = Stage::Idle;
            out.push(ProposerAction::Ineligible(ineligibility));
            return;
        }

        let (nonce, at_least) = match purpose {
            Purpose::Read => return,
            Purpose::Start { nonce, number } => (nonce, number),
            Purpose::Activate { nonce } => (nonce, 0),
        };

        let epoch = Epoch { number: self.highest_epoch.saturating_add(1).max(at_least), nonce };
        self.highest_epoch = epoch.number;
        self.enter_stage(Stage::Preparing { purpose, epoch, replies: BTreeMap::new() }, out);
    }

    /// S8: the newest value must be accepted again, with the candidate as primary, before anybody
    /// acts on it.
    fn propose(
        &mut self,
        purpose: Purpose,
        epoch: Epoch,
        newest: RegisterValue,
        out: &mut Vec<ProposerAction>,
    ) {
        let RegisterValue { config: newest, voters } = newest;
        if let Some(ineligibility) = self.ineligibility(purpose, &newest) {
            self.stage = Stage::Idle;
            out.push(ProposerAction::Ineligible(ineligibility));
            return;
        }

        let me = self.identity.instance;
        self.observe_version(newest.version);
        self.highest_version = self.highest_version.next();

        let mut config =
            ShardConfig { version: self.highest_version, epoch, primary: me, ..newest.clone() };
        record_commit(&newest, &mut config, self.commit);

        // A member that was about to leave the set stays, because a primary is a member.
        for replica in config.replicas.iter_mut().filter(|replica| replica.instance == me) {
            replica.is_member = true;
            replica.kind = replica.kind.as_member();
        }

        let value = RegisterValue { config, voters };
        if !self.rules.enforces(Rule::S8Again) {
            let recorded = Some(value.clone());
            self.op = self.next_op();
            self.stage =
                Stage::Accepting { value: value.clone(), replies: BTreeSet::new(), recorded };
            out.push(ProposerAction::Recorded(value.config));
            return;
        }
        self.enter_stage(Stage::Accepting { value, replies: BTreeSet::new(), recorded: None }, out);
    }

    /// Records the value that a majority has accepted.
    fn finish_accept(&mut self, out: &mut Vec<ProposerAction>) {
        let Stage::Accepting { value, recorded, .. } = &mut self.stage else { return };
        if recorded.as_ref() != Some(value) {
            *recorded = Some(value.clone());
            out.push(ProposerAction::Recorded(value.config.clone()));
        }

        if value.voters.is_changing() {
            let next = value.with_voters(value.voters.changed());
            self.propose_next(next, out);
        }
    }

    fn check_watch_reply(
        &mut self,
        voter: VoterId,
        reply: &PaxosReply,
        out: &mut Vec<ProposerAction>,
    ) {
        let PaxosReply::Current { promised, newest } = reply else {
            return;
        };
        let Some(own) = self.recorded() else {
            return;
        };

        let is_foreign = promised.number == own.epoch.number && *promised != own.epoch;
        if promised.number > own.epoch.number || is_foreign {
            let promised = *promised;
            let newest = newest.clone();
            self.preempted(promised, newest, out);
        } else if let Stage::Accepting { value, replies, .. } = &self.stage
            && replies.contains(&voter)
            && newest.order() < value.order()
        {
            // The voter was rolled back, unless this reply is late. With its old value it would
            // ignore the commit LSN, and help a replica that has left the in-sync set to take over.
            let request = PaxosRequest::Accept { value: value.clone() };
            out.push(ProposerAction::Send(self.request_for(voter, self.op, request)));
        }
    }

    fn preempted(&mut self, by: Epoch, newest: RegisterValue, out: &mut Vec<ProposerAction>) {
        self.highest_epoch = self.highest_epoch.max(by.number);
        self.learn(&newest);

        let own = match &self.stage {
            Stage::Preparing { epoch, .. } => *epoch,
            Stage::Accepting { value, .. } => value.config.epoch,
            Stage::Idle | Stage::Reading { .. } => Epoch::NONE,
        };
        self.stop();
        out.push(ProposerAction::Preempted { own, by, newest: newest.config });
    }

    /// Returns why the newest value rules the candidate out.
    fn ineligibility(&self, purpose: Purpose, newest: &ShardConfig) -> Option<Ineligibility> {
        let me = self.identity.instance;
        match purpose {
            Purpose::Read => None,
            Purpose::Start { .. } if !self.rules.enforces(Rule::S8Start) => None,
            _ if newest.replica(me).is_none() => Some(Ineligibility::NotAReplica(newest.clone())),
            Purpose::Start { .. } if newest.primary != me => {
                Some(Ineligibility::Deposed(newest.clone()))
            }
            Purpose::Activate { .. } if !self.is_intact_member(newest) => {
                Some(Ineligibility::NotInSync(newest.clone()))
            }
            Purpose::Activate { .. } => self.rolled_back(newest).map(Ineligibility::RolledBack),
            // A restarted primary adopts what it lacks from another replica (S5), if its durable
            // floor shows the gap. A durable floor does not reveal a longer log of an older epoch.
            Purpose::Start { .. } => self
                .rolled_back(newest)
                .filter(|evidence| evidence.end.lsn >= evidence.held.lsn)
                .map(Ineligibility::RolledBack),
        }
    }

    fn begin(&mut self, purpose: Purpose, out: &mut Vec<ProposerAction>) {
        self.stop();
        self.enter_stage(Stage::Reading { purpose, replies: BTreeMap::new() }, out);
    }

    fn enter_stage(&mut self, stage: Stage, out: &mut Vec<ProposerAction>) {
        self.stage = stage;
        self.op = self.next_op();
        self.resend(out);
    }

    const fn next_op(&mut self) -> u64 {
        self.last_op = self.last_op.wrapping_add(1);
        self.last_op
    }

    const fn request_for(&self, voter: VoterId, op: u64, request: PaxosRequest) -> VoterRequest {
        let ProposerIdentity { cluster, instance: me } = self.identity;
        VoterRequest { cluster, voter, from: me, op, request }
    }

    /// Returns the value whose voters decide in the current phase, if it is known yet.
    fn deciding_value(&self) -> Option<&RegisterValue> {
        match &self.stage {
            Stage::Idle => None,
            Stage::Reading { replies, .. } | Stage::Preparing { replies, .. } => newest(replies),
            Stage::Accepting { value, .. } => Some(value),
        }
    }

    /// Returns the voters to ask: the newest that are known, and those that decide.
    fn voter_ids(&self) -> BTreeSet<VoterId> {
        if let Stage::Accepting { value, .. } = &self.stage {
            return value.voters.voter_ids().collect();
        }

        let mut voters: BTreeSet<_> = self.voters.voter_ids().collect();
        if let Some(value) = self.deciding_value() {
            voters.extend(value.voters.voter_ids());
        }
        voters
    }

    /// Returns whether a majority has replied in the current phase.
    pub(super) fn has_majority(&self) -> bool {
        let has_replied = |voter| self.stage.has_reply_from(voter);
        self.deciding_value().is_some_and(|value| value.voters.is_quorum(has_replied, self.rules))
            && self.missed_epoch().is_none()
    }

    /// S8: returns an epoch that was recorded, although the voters that replied hold only older
    /// values. They are no majority then, however many they are.
    #[must_use]
    pub fn missed_epoch(&self) -> Option<u64> {
        let (Stage::Reading { replies, .. } | Stage::Preparing { replies, .. }) = &self.stage
        else {
            return None;
        };
        let newest_epoch = newest(replies)?.config.epoch.number;
        (newest_epoch < self.missed_epoch).then_some(self.missed_epoch)
    }

    /// Returns the newest list of voters that is known, recorded or not.
    #[must_use]
    pub fn voters(&self) -> &VoterList {
        match &self.stage {
            Stage::Accepting { value, .. } => &value.voters,
            _ => &self.voters,
        }
    }

    /// Returns whether these voters could decide.
    #[must_use]
    pub fn is_majority(&self, voters: &BTreeSet<VoterId>) -> bool {
        self.voters().is_quorum(|voter| voters.contains(&voter), self.rules)
    }

    /// Replaces the list of voters to ask first, if no newer one is known.
    pub fn set_voters(&mut self, voters: VoterList) {
        if self.voters_order == (0, 0) {
            self.voters = voters;
        }
    }

    /// Returns the addresses of a voter that is to be asked.
    #[must_use]
    pub fn addresses(&self, voter: VoterId) -> &[String] {
        let deciding = || self.deciding_value().and_then(|value| value.voters.addresses(voter));
        self.voters.addresses(voter).or_else(deciding).unwrap_or_default()
    }

    /// Returns the last recorded value of the current epoch.
    #[must_use]
    pub const fn recorded(&self) -> Option<&ShardConfig> {
        match &self.stage {
            Stage::Accepting { recorded: Some(recorded), .. } => Some(&recorded.config),
            _ => None,
        }
    }

    /// Returns the voters of the last recorded value of the current epoch.
    #[must_use]
    pub const fn recorded_voters(&self) -> Option<&VoterList> {
        match &self.stage {
            Stage::Accepting { recorded: Some(recorded), .. } => Some(&recorded.voters),
            _ => None,
        }
    }

    /// Returns whether a reply to the request with this id still matters.
    #[must_use]
    pub fn awaits(&self, op: u64) -> bool {
        (op == self.op && !self.is_idle()) || self.watch_op == Some(op)
    }

    /// Returns whether this is the id of a request that [`PaxosProposer::watch`] has sent.
    #[must_use]
    pub fn is_watch(&self, op: u64) -> bool {
        self.watch_op == Some(op)
    }

    /// Returns whether the current round waits for voters to save a promise or a value.
    pub(super) const fn is_writing(&self) -> bool {
        matches!(self.stage, Stage::Preparing { .. } | Stage::Accepting { .. })
    }

    /// Returns whether no round is in progress.
    #[must_use]
    pub const fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Returns whether some voters have not replied to the current request.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.is_idle() && (self.missing().next().is_some() || self.missed_epoch().is_some())
    }

    /// Returns the number of voters that replied to the current request.
    #[must_use]
    pub fn answered(&self) -> usize {
        self.stage.answered()
    }

    /// Returns the voters that have not replied to the current request.
    pub fn missing(&self) -> impl Iterator<Item = VoterId> + '_ {
        self.voter_ids().into_iter().filter(|voter| !self.stage.has_reply_from(*voter))
    }
}

/// Returns the change of the voters that gives a learner its vote, if it is a member in `new`.
fn vote_of_new_member(old: &ShardConfig, new: &ShardConfig) -> Option<VoterChange> {
    old.replicas.iter().find_map(|replica| match replica.kind {
        ReplicaKind::Learner { vote } if new.is_member(replica.instance) => Some(VoterChange {
            remove: None,
            add: vec![(VoterId(vote), replica.addresses.clone())],
        }),
        _ => None,
    })
}
