//! Adds, readmits or removes a member. The primary carries the change out step by step.
//!
//! `outrigger_replica::internals::voters` decides each step from the recorded value, or `self_join` for a node
//! that adds itself. The primary asks a new node for its description before each step, and repeats
//! the decision until nothing is left to change.

use std::collections::BTreeSet;

use outrigger_net::{ReplicaKind, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::Rule;
use outrigger_replica::internals::voters::{
    self, MemberKind, MemberStep, NodeIdentity, RegisterValue, VoterId, admit_member, remove_member,
};
use outrigger_wal::{InstanceId, Micros};

use super::NodeCore;
use super::description::{APPLIED_NEEDS_PAIR, Description};
use super::event::{MemberChange, Request, RequestId, Response};
use super::failure::Failure;
use super::formation::is_rolled_back_first_node;
use super::requests::Pending;
use super::self_join::{Admission, JoinDenial, Joiner, MAX_JOINED_NODES};
use super::switchover::Urgency;
use super::tasks::{Answers, RETRY_INTERVAL, Task};

#[derive(Debug)]
pub(super) struct Change {
    what: MemberChange,
    deadline: Micros,
    /// Whether any step was proposed to the voters. A failure then leaves the change in doubt.
    is_proposed: bool,
    stage: Stage,
}

#[derive(Default, Debug)]
enum Stage {
    /// The primary asks for descriptions: of the node to admit, or of all nodes before a removal.
    #[default]
    Describing,
    /// The node to admit has moved, and the primary asks who is at its old address.
    CheckingOldAddress(NodeIdentity),
    /// A node adds itself, and the primary asks it and its possible partners at these addresses.
    AskingJoiners(BTreeSet<String>),
    /// A node is being removed. These voters answered when the removal began.
    Removing { answering: Vec<VoterId> },
}

impl Change {
    /// Returns the address at which an empty node may join while this change lasts.
    pub(super) const fn invited(&self) -> Option<&String> {
        match &self.what {
            MemberChange::Add { address, .. } => Some(address),
            _ => None,
        }
    }

    /// Returns the response of a node that can no longer continue this change.
    pub(super) const fn interrupted(&self, reason: String) -> Response {
        if self.is_proposed { Response::InDoubt(reason) } else { Response::Unavailable(reason) }
    }
}

impl NodeCore {
    pub(super) fn begin_change(&mut self, id: RequestId, what: MemberChange) {
        let deadline = self.request_deadline();
        let change = Change { what, deadline, is_proposed: false, stage: Stage::Describing };
        self.requests.insert(id, Pending::Change(change));
        self.tasks.sleep_until(Task::Request(id), self.now);
    }

    pub(super) fn wake_member_changes(&mut self) {
        for id in self.request_ids(|request| matches!(request, Pending::Change(_))) {
            self.tasks.wake(Task::Request(id));
        }
    }

    pub(super) fn continue_change(&mut self, id: RequestId, answers: Option<Answers>) {
        let value = if self.is_primary() { self.recorded.clone() } else { None };
        let Some(change) = self.change_mut(id) else { return };
        let Some(value) = value else {
            let response = change.interrupted("this node is not the primary".to_owned());
            return self.respond(id, response);
        };

        let step = match change.what.clone() {
            MemberChange::Add { address, kind } => {
                self.admission_step(id, &value, address, Some(kind), answers)
            }
            MemberChange::Rejoin { address } => {
                self.admission_step(id, &value, address, None, answers)
            }
            MemberChange::Remove { address } => self.removal_step(id, &value, &address, answers),
            MemberChange::Join { address } => self.self_join_step(id, &value, address, answers),
        };
        if let Some(step) = step {
            self.take_member_step(id, &value, step);
        }
    }

    /// Returns the next step of an admission; `None` while the primary asks for what it needs.
    fn admission_step(
        &mut self,
        id: RequestId,
        value: &RegisterValue,
        address: String,
        added: Option<MemberKind>,
        answers: Option<Answers>,
    ) -> Option<MemberStep> {
        let Some(answers) = answers else {
            self.describe_all(Task::Request(id), [address]);
            return None;
        };
        let found = answers.into_description();
        let setting = self.options.terms.pair_setting();

        if let Stage::CheckingOldAddress(node) = std::mem::take(&mut self.change_mut(id)?.stage) {
            if found.is_some_and(|other| InstanceId(other.instance) == node.instance) {
                let reason = "a node with the same files runs at another address";
                return Some(MemberStep::Refuse(reason));
            }
            return Some(admit_member(value, &node, added, setting));
        }

        let Some(node) = found else {
            return Some(MemberStep::Wait("the node to be added does not answer the primary"));
        };
        if let Some(step) = self.check_compatibility(value, &node, &address, added) {
            return Some(step);
        }

        // Any node may send `Rejoin`, so one could otherwise claim the address of a live member.
        if node.address != address && self.options.rules.enforces(Rule::S14Address) {
            return Some(MemberStep::Refuse("the node at this address has another `address`"));
        }

        // The node's vote may prove that this primary has forgotten commits, and must not go on.
        if node.accepted().is_some_and(|other| is_rolled_back_first_node(value, &other)) {
            let reason = "the primary was rolled back, and has stopped serving";
            self.respond(id, Response::Refused(reason.to_owned()));
            self.fail(Failure::RolledBack { member: address });
            return None;
        }

        // An empty node creates its vote when it sees that this primary invites it.
        let Some(voter) = node.voter() else {
            return Some(MemberStep::Wait(
                "the node has not found this group; name a running member among its peers",
            ));
        };

        // A witness votes at once, and a node fails if its old log turns out to have other commits.
        if added == Some(MemberKind::Witness) && !node.is_replica_open {
            return Some(MemberStep::Wait("the node cannot use its files; its status says why"));
        }

        // A node that has moved must not run at its old address, too.
        let instance = InstanceId(node.instance);
        let node = NodeIdentity {
            address: node.address,
            instance,
            voter,
            command_version: node.command_version,
        };

        // A node that was removed must not return in the place of a later member at its address.
        let is_listed =
            value.config.replica(instance).is_some() || value.voters.addresses(voter).is_some();
        if added.is_none()
            && !is_listed
            && value.voters.removals().includes(&node)
            && self.options.rules.enforces(Rule::S14Removed)
        {
            self.respond(id, Response::JoinDenied(JoinDenial::Removed));
            return None;
        }

        match value.voters.addresses(voter).and_then(<[String]>::first) {
            Some(old) if *old != node.address => {
                self.change_mut(id)?.stage = Stage::CheckingOldAddress(node);
                self.describe_all(Task::Request(id), [old.clone()]);
                None
            }
            _ => Some(admit_member(value, &node, added, setting)),
        }
    }

    /// Returns the step to take if the node at `address` does not fit into this group.
    fn check_compatibility(
        &mut self,
        value: &RegisterValue,
        node: &Description,
        address: &str,
        added: Option<MemberKind>,
    ) -> Option<MemberStep> {
        // The node may still work in its old generation, and learns of this one by looking here.
        if self.group().zip(node.group()).is_some_and(|(own, other)| own.is_later_than(other)) {
            let request = Request::DescribeAt { address: self.options.address.clone() };
            self.ask(Task::SilentVoter, node.target(address), &request, self.timeouts.describe * 2);
            return Some(MemberStep::Wait("the node is still of an earlier generation"));
        }

        if node.group.is_some() && node.group() != self.group() {
            return Some(MemberStep::Refuse("the node belongs to another group"));
        }

        if node.terms.encoding != self.options.terms.encoding {
            return Some(MemberStep::Refuse(
                "the node encodes commands differently; run a program with the group's `ENCODING`",
            ));
        }

        if self.describe().check_layout(node).is_err() {
            return Some(MemberStep::Refuse(
                "the node's program would misread commands or replies, whose order or types it has changed",
            ));
        }

        if added == Some(MemberKind::Replica)
            && (node.waits_for_apply || self.options.waits_for_apply)
            && is_third_replica(&value.config, node)
        {
            return Some(MemberStep::Refuse(APPLIED_NEEDS_PAIR));
        }
        None
    }

    /// Returns the next step for a node that adds itself; `None` while the primary asks for what it
    /// needs, or if it has denied the request.
    fn self_join_step(
        &mut self,
        id: RequestId,
        value: &RegisterValue,
        address: String,
        answers: Option<Answers>,
    ) -> Option<MemberStep> {
        let rules = self.options.rules;
        if self.options.join.is_none() && rules.enforces(Rule::S14Consent) {
            self.respond(id, Response::JoinDenied(JoinDenial::NotAccepted));
            return None;
        }

        let group = self.group()?;
        let Some(answers) = answers else {
            let known = &mut self.open_replica.as_mut()?.joiners;

            // The node is noted first, so that of two which ask at once, one finds the other.
            // LIMIT: each of them is asked for every request.
            if known.len() < MAX_JOINED_NODES {
                known.insert(address.clone());
            }
            let mut asked = known.clone();
            asked.insert(address);
            self.change_mut(id)?.stage = Stage::AskingJoiners(asked.clone());
            self.describe_all(Task::Request(id), asked);
            return None;
        };

        let nodes = answers.into_survey();
        if let Some(node) = nodes.get(&address)
            && let Some(step) = self.check_compatibility(value, node, &address, None)
        {
            return Some(step);
        }

        let find = |at: &String| Joiner::at(at, nodes.get(at)?, group, rules);
        let joiners: Vec<_> = nodes.keys().filter_map(find).collect();
        let setting = self.options.terms.pair_setting();
        let admission = Admission { value, setting, silences: &self.silences(), rules };

        // The answers say nothing about a node that has been noted since the questions were sent.
        let stage = std::mem::take(&mut self.change_mut(id)?.stage);
        let known = &mut self.open_replica.as_mut()?.joiners;
        if let Stage::AskingJoiners(asked) = stage {
            known.retain(|address| !asked.contains(address));
        }
        let waiting = joiners.iter().filter(|joiner| admission.awaits_vote(joiner));
        known.extend(waiting.map(|joiner| joiner.node.address.clone()));

        let Some(joiner) = find(&address) else {
            return Some(MemberStep::Refuse("it finds no node at this address that wants to join"));
        };
        match admission.next_step(&joiner, &joiners) {
            Ok(step) => Some(step),
            Err(denial) => {
                self.respond(id, Response::JoinDenied(denial));
                None
            }
        }
    }

    /// Returns the next step of a removal; `None` while the primary asks for what it needs.
    fn removal_step(
        &mut self,
        id: RequestId,
        value: &RegisterValue,
        address: &str,
        answers: Option<Answers>,
    ) -> Option<MemberStep> {
        let own = self.vote.as_ref().map(|vote| vote.id());
        let setting = self.options.terms.pair_setting();
        let change = self.change_mut(id)?;

        if let Some(answers) = answers {
            let others = answers.into_survey();
            let voters = others.values().filter_map(Description::voter);
            change.stage = Stage::Removing { answering: voters.chain(own).collect() };
        }

        if let Stage::Removing { answering } = &change.stage {
            return Some(remove_member(value, address, setting, |voter| {
                answering.contains(&voter)
            }));
        }

        // The decision needs to know which voters answer, so that the group keeps a majority.
        if value.members().contains(address) {
            self.survey(Task::Request(id));
        } else {
            self.respond(id, Response::NoMember);
        }
        None
    }

    fn take_member_step(&mut self, id: RequestId, value: &RegisterValue, step: MemberStep) {
        let is_proposal = matches!(
            step,
            MemberStep::Voters(_) | MemberStep::NoteRemoval(_) | MemberStep::Replicas(_)
        );
        let reason = match step {
            MemberStep::Done => return self.respond(id, Response::Done),
            MemberStep::Refuse(reason) => {
                return self.respond(id, Response::Refused(reason.to_owned()));
            }
            MemberStep::Wait(reason) => reason,
            MemberStep::SwitchOver => {
                self.begin_outgoing_switchover(Urgency::MustLeave);
                "it is the primary, and no mirror takes over"
            }
            MemberStep::Voters(change) => {
                self.step_quorum(voters::Input::ChangeVoters(change));
                "the voters have not recorded it yet"
            }
            MemberStep::NoteRemoval(ids) => {
                self.step_quorum(voters::Input::NoteRemoval(ids));
                "the voters have not recorded it yet"
            }
            MemberStep::Replicas(new) => {
                let seen = value.config.version;
                self.step_quorum(voters::Input::Swap { seen, new, by: Initiator::Operator });
                "the voters have not recorded it yet"
            }
        };

        let now = self.now;
        let Some(change) = self.change_mut(id) else { return };
        change.is_proposed |= is_proposal;

        // A proposal may still be recorded after the deadline, so it cannot be reported as refused.
        if now < change.deadline {
            self.sleep(Task::Request(id), RETRY_INTERVAL);
        } else if change.is_proposed {
            self.respond(id, Response::InDoubt(reason.to_owned()));
        } else {
            self.respond(id, Response::Refused(reason.to_owned()));
        }
    }

    fn change_mut(&mut self, id: RequestId) -> Option<&mut Change> {
        match self.requests.get_mut(&id) {
            Some(Pending::Change(change)) => Some(change),
            _ => None,
        }
    }
}

/// Returns whether two replicas besides this node are members, or are going to be.
fn is_third_replica(config: &ShardConfig, node: &Description) -> bool {
    let others = config.replicas.iter().filter(|replica| {
        replica.instance.0 != node.instance && !replica.addresses.contains(&node.address)
    });
    others.filter(|replica| replica.kind != ReplicaKind::ReadReplica).count() >= 2
}
