//! Decides when a node that has a vote may begin to act in its group.
//!
//! From then on the node asks the voters and may start an epoch, so it first makes sure that:
//!
//! 1. No other process that answers runs with the same files.
//! 2. The newest value does not come from a first node whose disk was rolled back.
//! 3. The bootstrap is complete.
//! 4. The group knows the node's files at no other address, unless an administrator has declared
//!    the move.
//! 5. If the node believes that it is the only voter, none of its peers could know better.
//! 6. Otherwise, another node of the group has reached this very process at its address.
//!
//! Checks 1, 4 and 6 keep a cloned node out. The clone and the original would act as one replica,
//! and each would lack the commits that only the other has acknowledged. Nodes of other groups
//! count neither as voters nor as confirmation.
//!
//! These decisions do no I/O. `joining` gathers their input and carries them out.

use outrigger_replica::internals::voters::{RegisterValue, VoterId, VoterList};
use outrigger_wal::InstanceId;

use super::description::{Description, Survey};
use super::handshake_errors::explain_silence;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FormationStep {
    /// Ask again later.
    Wait(String),
    /// This node is a copy, and must take no part.
    Refuse,
    /// The primary was rolled back. Ask it to look at this node, from which it learns that.
    Contradict(String),
    /// Begin to ask these voters.
    Begin { voters: VoterList, membership: Membership },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Membership {
    /// The newest value that a majority knows has this node.
    Confirmed,
    /// The newest known value has this node, but too few nodes answer to rule out a newer one.
    Presumed,
    /// The group has yet to record this node.
    Missing,
}

/// What a node has found out about its surroundings.
pub(super) struct Findings<'a> {
    pub(super) me: &'a Description,
    pub(super) others: &'a Survey,
    /// The nodes that the others in its group have reached at this node's address.
    pub(super) at_own_address: &'a [Description],
    pub(super) previous_address: Option<&'a str>,
    pub(super) incompatible_peers: &'a [String],
}

/// Runs the checks in the order in which the module documentation lists them.
pub(super) fn next_step(findings: &Findings<'_>) -> FormationStep {
    if findings.has_running_copy() {
        return FormationStep::Refuse;
    }

    let (Some(voter), Some(value)) = (findings.me.voter(), findings.newest_value()) else {
        return FormationStep::Wait("this node has no vote".to_owned());
    };

    if let Some(reason) = findings.rolled_back_first_node(&value) {
        return FormationStep::Contradict(reason);
    }
    if let Some(reason) = findings.incomplete_bootstrap(&value) {
        return FormationStep::Wait(reason);
    }
    if let Some(reason) = findings.undeclared_move(&value, voter) {
        return FormationStep::Wait(reason);
    }

    // The only voter may have no other node that could confirm its address.
    let is_only_voter = value.voters.len() == 1 && value.voters.addresses(voter).is_some();
    let obstacle =
        if is_only_voter { findings.silent_peer() } else { findings.unconfirmed_address(&value) };
    if let Some(reason) = obstacle {
        return FormationStep::Wait(reason);
    }

    let membership = findings.membership(&value, voter);
    FormationStep::Begin { voters: value.voters, membership }
}

impl Findings<'_> {
    /// Returns whether another process has answered with the instance id of this node.
    fn has_running_copy(&self) -> bool {
        let mut nodes = self.others.values().chain(self.at_own_address);
        nodes.any(|node| node.instance == self.me.instance && node.process != self.me.process)
    }

    /// Returns a reason not to follow `value`, if this node's vote proves that it was written after
    /// a rollback. Following it would drop the commits that the rolled-back node has forgotten.
    fn rolled_back_first_node(&self, value: &RegisterValue) -> Option<String> {
        if !is_rolled_back_first_node(value, &self.me.accepted()?) {
            return None;
        }

        let first_node = value.voters.iter().find_map(|(_, addresses)| addresses.first());
        Some(format!(
            "{} runs on a disk from before this node was added, and lacks the later writes; stop \
             it, and start it again with an empty directory",
            first_node.map_or("another node", String::as_str)
        ))
    }

    /// Returns a reason to wait if a peer may not have accepted the bootstrap yet.
    ///
    /// The first primary waits for every vote, and not only for a majority. A vote that is missing
    /// later is then known to be lost, and is never created again without its promises.
    fn incomplete_bootstrap(&self, value: &RegisterValue) -> Option<String> {
        if self.group().any(Description::has_started) || self.missing_voters(value).is_empty() {
            return None;
        }
        Some(format!("the bootstrap is not complete: {}", self.explain_missing_voters(value)))
    }

    /// Returns a reason to wait if the group knows this node's files at another address.
    ///
    /// The original may still run there. Its silence proves nothing, so only an administrator can
    /// declare that the node has moved.
    fn undeclared_move(&self, value: &RegisterValue, voter: VoterId) -> Option<String> {
        let recorded = match value.voters.addresses(voter) {
            Some(addresses) => addresses,
            None => &value.config.replica(InstanceId(self.me.instance))?.addresses,
        };

        let from = recorded.first()?;
        if recorded.contains(&self.me.address) || self.previous_address == Some(from.as_str()) {
            return None;
        }

        Some(format!(
            "the group knows these files at {from}; if this node has moved and is no copy, set \
             `previous_address`, or add it to the group at {}",
            self.me.address
        ))
    }

    /// Returns a reason for the only voter to wait, if a peer has not answered as a member.
    ///
    /// The voter's disk may have been rolled back to before the group grew, and the voter would
    /// then serve its old state alone. Any other voter needs a majority, which knows better.
    fn silent_peer(&self) -> Option<String> {
        // The peers of a later generation still include those that were named as lost.
        let group = self.me.group()?;
        if group != group.first_generation() {
            return None;
        }

        // A seed may never become a member, and cannot before this node serves.
        if self.me.join.is_some() {
            return None;
        }

        let mut peers = self.me.terms.peers.iter();
        let peer = peers.find(|peer| **peer != self.me.address && !self.has_vote_at(peer))?;
        Some(format!(
            "this node knows no other member, but its disk may be from before the group has grown, \
             and {}; if that is no member, remove it from the peers",
            self.explain_absence(peer)
        ))
    }

    /// Returns a reason to wait until the group has reached this process at its address. A clone
    /// may claim the address of its original, but the group's connections do not arrive there.
    fn unconfirmed_address(&self, value: &RegisterValue) -> Option<String> {
        let me = self.me;
        if self.at_own_address.iter().any(|node| node.process == me.process) {
            return None;
        }

        if self.group().any(|node| node.process != me.process) {
            Some(format!("the other nodes of the group cannot reach this node at {}", me.address))
        } else {
            let missing = self.explain_missing_voters(value);
            Some(format!("this node waits for the others in its group: {missing}"))
        }
    }

    fn membership(&self, value: &RegisterValue, voter: VoterId) -> Membership {
        if !is_recorded(value, &self.me.address, InstanceId(self.me.instance), voter) {
            return Membership::Missing;
        }

        // If a newer value were recorded, at least one voter of every majority would hold it.
        let has_majority = self.missing_voters(value).len() * 2 < value.voters.len();
        if has_majority { Membership::Confirmed } else { Membership::Presumed }
    }

    /// Returns the nodes of this group that have answered, followed by this node.
    fn group(&self) -> impl Iterator<Item = &Description> {
        self.others.values().filter(|node| node.group == self.me.group).chain([self.me])
    }

    fn newest_value(&self) -> Option<RegisterValue> {
        self.group().filter_map(Description::accepted).max_by_key(RegisterValue::order)
    }

    fn has_vote_at(&self, address: &str) -> bool {
        let node = self.others.get(address);
        node.is_some_and(|node| node.group == self.me.group && node.vote.is_some())
    }

    /// Returns the addresses of each voter that has not answered.
    fn missing_voters<'v>(&self, value: &'v RegisterValue) -> Vec<&'v [String]> {
        value
            .voters
            .iter()
            .filter(|(voter, _)| self.group().all(|node| node.voter() != Some(*voter)))
            .map(|(_, addresses)| addresses)
            .collect()
    }

    fn explain_missing_voters(&self, value: &RegisterValue) -> String {
        let addresses = self.missing_voters(value).into_iter().filter_map(<[String]>::first);
        addresses.map(|address| self.explain_absence(address)).collect::<Vec<_>>().join(", ")
    }

    /// Describes what is at an address where a voter was expected.
    fn explain_absence(&self, address: &str) -> String {
        match self.others.get(address).map(Description::group) {
            None => explain_silence(address, self.incompatible_peers),
            Some(None) => format!("{address} is empty"),
            Some(Some(group)) => format!("{address} is another node, of group {group}"),
        }
    }
}

/// Returns whether a value has both the vote and the replica of a node at its address. A primary
/// records them one after the other, and may fail in between.
pub(super) fn is_recorded(
    value: &RegisterValue,
    address: &String,
    instance: InstanceId,
    voter: VoterId,
) -> bool {
    let replica = value.config.replica(instance);
    let has_its_vote = match value.voters.addresses(voter) {
        Some(addresses) => addresses.contains(address),
        // The primary records the vote of a learner when it has caught up.
        None => replica.is_some_and(|replica| replica.kind.is_learner() && !replica.excluded),
    };

    // The node's replica, if it has one, must be at this address, and no other replica may be.
    let mut replicas = value.config.replicas.iter();
    has_its_vote
        && replicas
            .all(|replica| replica.addresses.contains(address) == (replica.instance == instance))
}

/// Returns whether `other` proves that the only voter of `value` was rolled back to the time before
/// its group grew, and has started an epoch there. A sole voter takes part in every change, so a
/// new epoch of its own never has a lower version than a value of an earlier one.
pub(super) fn is_rolled_back_first_node(value: &RegisterValue, other: &RegisterValue) -> bool {
    value.voters.len() == 1
        && value.config.epoch.number > other.config.epoch.number
        && value.config.version < other.config.version
}

#[cfg(test)]
mod tests {
    use super::super::bootstrap::tests::{empty, first, member, survey};
    use super::*;

    /// Returns the step of a node that its group reaches, if anybody of the group answers.
    fn step(me: &Description, others: &Survey) -> FormationStep {
        let reaching = others.values().filter(|node| node.group == me.group);
        let at_own_address: Vec<_> = reaching.map(|_| me.clone()).collect();
        next_step(&Findings {
            me,
            others,
            at_own_address: &at_own_address,
            previous_address: None,
            incompatible_peers: &[],
        })
    }

    fn begin(membership: Membership) -> FormationStep {
        FormationStep::Begin { voters: first(1).voters, membership }
    }

    #[test]
    fn a_primary_starts_only_after_every_peer_has_accepted_the_bootstrap() {
        let [a, b, c] = ["a", "b", "c"].map(|address| member(address, 1, false));
        for last in [empty("c", 1), member("c", 2, false)] {
            assert!(matches!(step(&a, &survey([b.clone(), last])), FormationStep::Wait(_)));
        }
        assert_eq!(step(&a, &survey([b, c.clone()])), begin(Membership::Confirmed));
        // After a restart, one node that has seen a primary is enough.
        assert_eq!(step(&c, &survey([member("b", 1, true)])), begin(Membership::Confirmed));
    }

    #[test]
    fn a_node_of_another_group_neither_stops_a_member_nor_counts_for_it() {
        let me = member("a", 1, true);
        let stranger = member("b", 2, true);
        let with_group = survey([stranger.clone(), member("c", 1, true)]);
        assert_eq!(step(&me, &with_group), begin(Membership::Confirmed));
        assert!(matches!(step(&me, &survey([stranger])), FormationStep::Wait(_)));
    }

    #[test]
    fn a_new_vote_is_no_member_before_the_group_has_recorded_it() {
        let mut me = Description { instance: 9, ..member("b", 1, true) };
        me.vote.as_mut().unwrap().id = 9;
        assert_eq!(step(&me, &survey([member("a", 1, true)])), begin(Membership::Missing));
    }

    /// If the node stopped asking here, no primary could stream to it ever again.
    #[test]
    fn a_node_that_has_moved_is_no_member_while_only_its_vote_has_the_new_address() {
        let mut value = first(1);
        value.config.replicas[1].addresses = vec!["old".to_owned()];
        let [mut a, mut b] = ["a", "b"].map(|address| member(address, 1, true));
        for node in [&mut a, &mut b] {
            node.vote.as_mut().unwrap().accepted = value.clone();
        }
        assert_eq!(step(&b, &survey([a])), begin(Membership::Missing));
    }

    /// Both would act as the same replica, and each would lose what only the other one has.
    #[test]
    fn a_copy_does_not_begin_whichever_address_it_claims() {
        let original = member("b", 1, true);
        let others = survey([member("a", 1, true)]);
        let copy = Description { process: 7, ..original.clone() };
        let step_with = |me: &Description, at_own_address: &[Description]| {
            next_step(&Findings {
                me,
                others: &others,
                at_own_address,
                previous_address: None,
                incompatible_peers: &[],
            })
        };
        let refuse = FormationStep::Refuse;
        assert_eq!(step_with(&copy, std::slice::from_ref(&original)), refuse);
        assert!(matches!(step_with(&copy, &[]), FormationStep::Wait(_)), "the original is down");

        let moved = Description { address: "d".to_owned(), ..copy };
        assert_eq!(step(&moved, &survey([member("a", 1, true), original])), refuse);
        assert!(matches!(step(&moved, &others), FormationStep::Wait(_)), "the original is down");
    }

    /// Returns a member whose vote has accepted these voters in this epoch and version.
    fn holding(address: &str, voters: usize, epoch: u64, version: u64) -> Description {
        let mut node = member(address, 1, true);
        let mut value = first(1);
        value.voters = value.voters.iter().take(voters).map(|(id, at)| (id, at.to_vec())).collect();
        value.config.epoch.number = epoch;
        value.config.version.0 = version;
        node.vote.as_mut().unwrap().accepted = value.clone();
        node
    }

    #[test]
    fn a_first_node_from_before_the_growth_neither_starts_alone_nor_is_followed() {
        let waits = |step| matches!(step, FormationStep::Wait(_));
        let mut first_node = holding("a", 1, 1, 2);
        assert!(waits(step(&first_node, &survey([]))));
        assert!(waits(step(&first_node, &survey([empty("b", 2), member("c", 2, true)]))));
        first_node.terms.peers.truncate(1);
        assert!(!waits(step(&first_node, &survey([]))), "nothing tells it of the others");

        let grown = holding("b", 3, 1, 9);
        let other = holding("c", 3, 1, 9);
        let others = survey([holding("a", 1, 2, 3), other]);
        assert!(matches!(step(&grown, &others), FormationStep::Contradict(_)));
        // The first node has restarted before it accepted the first value that names this node.
        let others = survey([holding("a", 1, 2, 3)]);
        assert!(matches!(step(&holding("b", 2, 1, 3), &others), FormationStep::Begin { .. }));
    }
}
