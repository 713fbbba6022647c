//! What the primary does for a node that asks to add itself (S14).
//!
//! The request carries only an address. The primary asks the node there to describe itself, and
//! does no more than that node asks for itself, so the request grants no right over any other node.
//!
//! A replica is first recorded as a read replica, so its death costs the group nothing. It gets its
//! vote when it has caught up, and then becomes a full replica, which the primary takes into the
//! recorded set. A witness has only the step in the middle. Each step is decided from the recorded
//! value, and the node repeats its request, so either side may crash at any time.
//!
//! A join avoids an even number of voters, because the majority would grow by as much as the
//! group. So two nodes get their votes in one change if the number is odd, as in LXD and dqlite, and
//! a node without a partner waits, or [replaces](super::replacement) a voter that is gone. Only the
//! second replica does not wait, because every write would otherwise be on one disk.
//! `docs/design/voters.md` lists the interleavings.
//!
//! These decisions do no I/O. `member_change` gathers their input and carries them out.

use outrigger_net::{MinInSync, ReplicaKind};
use outrigger_replica::internals::voters::{
    MAX_VOTERS, MemberKind, MemberStep, NodeIdentity, RegisterValue, VoterChange, VoterId,
    admit_member,
};
use outrigger_replica::internals::{Rule, Rules};
use outrigger_wal::{ClusterId, InstanceId};
use serde::{Deserialize, Serialize};

use super::description::Description;
use super::replacement::{self, Silence};

/// The size of a group from which it accepts no new node. A member that has lost its disk is listed
/// twice while it is replaced, so joins use only half of the room in a value.
pub(super) const MAX_JOINED_NODES: usize = MAX_VOTERS / 2;

/// Why the primary does nothing for a node that asks to join.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JoinDenial {
    /// The primary has not opted in.
    NotAccepted,
    /// The group has as many nodes as joins may give it.
    Full,
    /// The node was removed, or the group cannot rule that out.
    Removed,
    /// The node could vote, but the number of voters would then be even.
    NoPartner,
    /// A voter does not answer. The node takes its place unless it returns soon.
    VoterSilent,
}

/// A node that asks to join, as the primary has found it at its address.
#[derive(Clone, Debug)]
pub(super) struct Joiner {
    pub(super) node: NodeIdentity,
    kind: MemberKind,
    /// See [`Acceptor::removals_seen`](outrigger_replica::internals::voters::Acceptor::removals_seen).
    removals_seen: Option<u64>,
    holds_log: bool,
    may_vote: bool,
}

impl Joiner {
    /// Returns the joiner that has answered at `address`, if that node wants to join `group`.
    pub(super) fn at(
        address: &str,
        node: &Description,
        group: ClusterId,
        rules: Rules,
    ) -> Option<Self> {
        let is_there = node.address == address || !rules.enforces(Rule::S14Address);
        if !is_there || node.group() != Some(group) || !node.generation_state.is_active() {
            return None;
        }

        let vote = node.vote.as_ref()?;
        Some(Self {
            node: NodeIdentity {
                address: node.address.clone(),
                instance: InstanceId(node.instance),
                voter: node.voter()?,
                command_version: node.command_version,
            },
            kind: node.join?,
            removals_seen: vote.removals_seen,
            holds_log: node.holds_log,
            may_vote: node.may_vote,
        })
    }
}

/// The group, as its primary knows it.
pub(super) struct Admission<'a> {
    pub(super) value: &'a RegisterValue,
    /// The `min_in_sync` that the administrator has chosen, if any.
    pub(super) setting: Option<MinInSync>,
    /// The voters that do not answer.
    pub(super) silences: &'a [(VoterId, Silence)],
    pub(super) rules: Rules,
}

/// What a node lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MissingStep {
    /// An entry as a read replica.
    Log,
    Vote,
    /// The kind of a replica that belongs in the recorded set.
    Membership,
    /// The exclusion of the replica that it displaces.
    Replacement,
    Nothing,
}

impl Admission<'_> {
    /// Decides the next step for `joiner`. `others` have asked too, and may be its partner.
    pub(super) fn next_step(
        &self,
        joiner: &Joiner,
        others: &[Joiner],
    ) -> Result<MemberStep, JoinDenial> {
        if self.value.voters.is_changing() {
            return Ok(MemberStep::Wait("another change of the voters is pending"));
        }
        if let Some(refusal) = self.refusal(joiner)? {
            return Ok(MemberStep::Refuse(refusal));
        }

        match self.missing_step(joiner) {
            MissingStep::Log => {
                Ok(admit_member(self.value, &joiner.node, Some(MemberKind::ReadReplica), None))
            }
            MissingStep::Vote if joiner.may_vote && self.awaits_vote(joiner) => {
                self.vote_step(joiner, others)
            }
            MissingStep::Membership => Ok(self.membership_step(joiner)),
            MissingStep::Replacement => Ok(self.replacement_step(joiner)),
            // The node asks again when it has caught up.
            MissingStep::Vote | MissingStep::Nothing => Ok(MemberStep::Done),
        }
    }

    /// Returns whether a node is to get a vote, now or when it has caught up.
    pub(super) fn awaits_vote(&self, joiner: &Joiner) -> bool {
        self.missing_step(joiner) == MissingStep::Vote
            && !self.value.config.is_excluded(joiner.node.instance)
            && self.refusal(joiner) == Ok(None)
    }

    fn missing_step(&self, joiner: &Joiner) -> MissingStep {
        let replica = self.value.config.kind(joiner.node.instance);
        let has_vote = self.value.voters.addresses(joiner.node.voter).is_some();

        match (joiner.kind, replica) {
            (MemberKind::Witness, None) if !has_vote => MissingStep::Vote,
            (_, None) if !has_vote => MissingStep::Log,
            (MemberKind::Replica, Some(ReplicaKind::ReadReplica)) if has_vote => {
                MissingStep::Membership
            }
            (MemberKind::Replica, Some(ReplicaKind::ReadReplica)) => MissingStep::Vote,
            _ if replacement::is_replacing(&self.value.config, joiner.node.instance) => {
                MissingStep::Replacement
            }
            _ => MissingStep::Nothing,
        }
    }

    /// Returns the denial of a node that may not join, or the reason why it cannot at its address.
    fn refusal(&self, joiner: &Joiner) -> Result<Option<&'static str>, JoinDenial> {
        let RegisterValue { config, voters } = self.value;
        let node = &joiner.node;
        let is_listed =
            config.replica(node.instance).is_some() || voters.addresses(node.voter).is_some();

        // Only a recorded node gets log, so one that has any and is not listed has been dropped.
        let removals = voters.removals();
        let is_new = !joiner.holds_log
            && joiner.removals_seen.is_some_and(|count| removals.is_complete_since(count));
        let is_removed = removals.includes(node) || !(is_listed || is_new);
        if is_removed && self.rules.enforces(Rule::S14Removed) {
            return Err(JoinDenial::Removed);
        }

        if !is_listed && self.value.members().len() >= MAX_JOINED_NODES {
            return Err(JoinDenial::Full);
        }

        // Every entry at the address must be this node's, and every entry of this node must be there.
        let fits = |is_own: bool, addresses: &[String]| is_own == addresses.contains(&node.address);
        let mut replicas = config.replicas.iter();
        let has_address = voters.iter().all(|(voter, at)| fits(voter == node.voter, at))
            && replicas.all(|replica| fits(replica.instance == node.instance, &replica.addresses));
        if !has_address && self.rules.enforces(Rule::S14Address) {
            return Ok(Some("a join neither replaces a member nor moves one"));
        }
        Ok(None)
    }

    fn vote_step(&self, joiner: &Joiner, others: &[Joiner]) -> Result<MemberStep, JoinDenial> {
        let vote = |node: &NodeIdentity| (node.voter, vec![node.address.clone()]);
        let mut add = vec![vote(&joiner.node)];

        // More voters beside a silent one would only raise the majority.
        let silent = replacement::replaceable_voter(self.value, self.silences, joiner.kind);
        match silent.filter(|_| self.rules.enforces(Rule::S14Replacement)) {
            Some((_, Silence::Recent)) => return Err(JoinDenial::VoterSilent),
            Some((gone, Silence::Lasting)) => {
                return Ok(MemberStep::Voters(VoterChange { remove: Some(gone), add }));
            }
            None => {}
        }

        if self.value.voters.len() % 2 == 1 && self.rules.enforces(Rule::S14OddVoters) {
            let partner = others.iter().find(|other| {
                other.node.voter != joiner.node.voter && other.may_vote && self.awaits_vote(other)
            });
            match partner {
                Some(partner) => add.push(vote(&partner.node)),
                None if self.is_second_copy(joiner) => {}
                None => return Err(JoinDenial::NoPartner),
            }
        }
        Ok(MemberStep::Voters(VoterChange { remove: None, add }))
    }

    /// Returns whether this node would form a pair with the only voter. Whoever sets
    /// `min_in_sync = 1` prefers a group that survives its death to a second copy.
    fn is_second_copy(&self, joiner: &Joiner) -> bool {
        self.value.voters.len() == 1
            && joiner.kind == MemberKind::Replica
            && self.setting != Some(MinInSync::One)
    }

    /// Makes a replica that votes a full one, or the replacement of a member that has lost its vote.
    fn membership_step(&self, joiner: &Joiner) -> MemberStep {
        let config = &self.value.config;
        let mut new =
            config.with_kind(joiner.node.instance, replacement::entering_kind(self.value));
        new.version = config.version.next();

        // The group's first pair waits for its mirror, unless the administrator has chosen otherwise.
        let full = config.replicas.iter().filter(|it| it.kind != ReplicaKind::ReadReplica);
        if full.count() == 1 {
            new.min_in_sync = self.setting.unwrap_or(MinInSync::Two);
        }
        MemberStep::Replicas(new)
    }

    fn replacement_step(&self, joiner: &Joiner) -> MemberStep {
        let config = &self.value.config;
        let instance = joiner.node.instance;

        // A displaced replica that has become the primary is not gone after all, and stays.
        if config.displaced_by(instance).is_some_and(|old| old != config.primary) {
            return MemberStep::Wait("it has not caught up, so the replica that it replaces stays");
        }

        let mut new = replacement::finish(self.value, instance);
        new.version = config.version.next();
        MemberStep::Replicas(new)
    }
}
