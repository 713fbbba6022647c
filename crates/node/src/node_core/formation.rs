//! When a node that has a vote may begin to act in its group.
//!
//! From then on it asks the voters, and may start an epoch. So it has to be sure that the bootstrap
//! is complete, and that it is not a copy of another node: it begins only once a node of its group
//! has found this very process at its address, and at another address only on an administrator's
//! word, because the silence of the original proves nothing. Nodes of other groups have no say in
//! any of this.
//!
//! These are decisions without I/O, which `joining` carries out.

use outrigger_replica::voters::{RegisterValue, VoterId, VoterList};
use outrigger_wal::InstanceId;

use super::description::{Description, Survey};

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
}

pub(super) fn next_step(findings: &Findings<'_>) -> FormationStep {
    let Findings { me, others, at_own_address, previous_address } = *findings;
    let is_twin = |node: &Description| node.instance == me.instance && node.process != me.process;
    if others.values().chain(at_own_address).any(is_twin) {
        return FormationStep::Refuse;
    }
    let group = || others.values().filter(|node| node.group == me.group).chain([me]);
    let (Some(vote), Some(value)) = (&me.vote, newest_value(group())) else {
        return FormationStep::Wait("this node has no vote".to_owned());
    };
    if me.accepted().is_some_and(|own| is_rolled_back_first_node(&value, &own)) {
        let first_node = value.voters.iter().find_map(|(_, addresses)| addresses.first());
        return FormationStep::Contradict(format!(
            "{} runs on a disk from before this node was added, and lacks the later writes; stop \
             it, and start it again with an empty directory",
            first_node.map_or("another node", String::as_str)
        ));
    }
    let answers = |voter: VoterId| group().any(|node| node.voter() == Some(voter));
    let missing: Vec<_> = value.voters.iter().filter(|(voter, _)| !answers(*voter)).collect();
    let explain = || {
        let addresses = missing.iter().filter_map(|(_, addresses)| addresses.first());
        addresses.map(|address| absence(address, others)).collect::<Vec<_>>().join(", ")
    };
    if !group().any(Description::has_started) && !missing.is_empty() {
        return FormationStep::Wait(format!("the bootstrap is not complete: {}", explain()));
    }
    let (as_voter, replica) =
        (value.voters.addresses(VoterId(vote.id)), value.config.replica(InstanceId(me.instance)));
    let recorded = as_voter.or(replica.map(|replica| replica.addresses.as_slice()));
    let is_here = recorded.is_some_and(|addresses| addresses.contains(&me.address));
    // Somebody may run with the same files at the address that the group knows.
    if let Some(from) = recorded.and_then(<[String]>::first).filter(|_| !is_here)
        && Some(from.as_str()) != previous_address
    {
        return FormationStep::Wait(format!(
            "the group knows these files at {from}; if this node has moved and is no copy, set \
             `previous_address`, or add it to the group at {}",
            me.address
        ));
    }
    let is_only_voter = as_voter.is_some() && value.voters.len() == 1;
    // Any other voter that was rolled back still needs a majority, which knows better.
    let is_silent = |peer: &&String| {
        let has_vote = |node: &Description| node.group == me.group && node.vote.is_some();
        **peer != me.address && !others.get(*peer).is_some_and(has_vote)
    };
    // The peers of a later generation still include those that were named as lost.
    let is_first_node = is_only_voter && me.group().is_some_and(|it| it == it.first_generation());
    if let Some(peer) = me.terms.peers.iter().find(is_silent).filter(|_| is_first_node) {
        return FormationStep::Wait(format!(
            "this node knows no other member, but its disk may be from before the group has grown, \
             and {}; if that is no member, remove it from the peers",
            absence(peer, others)
        ));
    }
    if !is_only_voter && !at_own_address.iter().any(|node| node.process == me.process) {
        return FormationStep::Wait(if group().any(|node| node.process != me.process) {
            format!("the other nodes of the group cannot reach this node at {}", me.address)
        } else {
            format!("this node waits for the others in its group: {}", explain())
        });
    }
    let membership = if !is_recorded(&value, &me.address, InstanceId(me.instance), VoterId(vote.id))
    {
        Membership::Missing
    } else if missing.len() * 2 < value.voters.len() {
        Membership::Confirmed
    } else {
        Membership::Presumed
    };
    FormationStep::Begin { voters: value.voters, membership }
}

/// Returns whether a value has all of a node at its address. A primary records the vote and the
/// replica one after the other, and may fail in between.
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
        None => replica.is_some_and(|replica| replica.kind.is_learner()),
    };

    let mut replicas = value.config.replicas.iter();
    has_its_vote && replicas.all(|it| it.addresses.contains(address) == (it.instance == instance))
}

/// Returns whether `other` proves that the only voter of `value` was rolled back to the time before
/// its group grew, and has started an epoch there. A sole voter takes part in every change, so a
/// new epoch of its own never has a lower version than a value of an earlier one.
pub(super) fn is_rolled_back_first_node(value: &RegisterValue, other: &RegisterValue) -> bool {
    value.voters.len() == 1
        && value.config.epoch.number > other.config.epoch.number
        && value.config.version < other.config.version
}

fn newest_value<'a>(nodes: impl Iterator<Item = &'a Description>) -> Option<RegisterValue> {
    let values = nodes.filter_map(Description::accepted);
    values.max_by_key(|value| (value.config.epoch.number, value.config.version))
}

/// Says what is at the address of a voter that is missing.
fn absence(address: &str, others: &Survey) -> String {
    match others.get(address).map(Description::group) {
        None => format!("{address} does not answer"),
        Some(None) => format!("{address} is empty"),
        Some(Some(group)) => format!("{address} is another node, of group {group}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::bootstrap::tests::{empty, first, member, survey};
    use super::*;

    /// Returns the step of a node that its group reaches, if anybody of the group answers.
    fn step(me: &Description, others: &Survey) -> FormationStep {
        let reaching = others.values().filter(|node| node.group == me.group);
        let at_own_address: Vec<_> = reaching.map(|_| me.clone()).collect();
        next_step(&Findings { me, others, at_own_address: &at_own_address, previous_address: None })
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
        let (me, stranger) = (member("a", 1, true), member("b", 2, true));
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

    /// The node used to stop asking here, and no primary could stream to it ever again.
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
        let (original, others) = (member("b", 1, true), survey([member("a", 1, true)]));
        let copy = Description { process: 7, ..original.clone() };
        let step_with = |me: &Description, at_own_address: &[Description]| {
            next_step(&Findings { me, others: &others, at_own_address, previous_address: None })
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
        let (mut node, mut value) = (member(address, 1, true), first(1));
        value.voters = value.voters.iter().take(voters).map(|(id, at)| (id, at.to_vec())).collect();
        (value.config.epoch.number, value.config.version.0) = (epoch, version);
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

        let (grown, other) = (holding("b", 3, 1, 9), holding("c", 3, 1, 9));
        let others = survey([holding("a", 1, 2, 3), other]);
        assert!(matches!(step(&grown, &others), FormationStep::Contradict(_)));
        // The first node has restarted before it accepted the first value that names this node.
        let others = survey([holding("a", 1, 2, 3)]);
        assert!(matches!(step(&holding("b", 2, 1, 3), &others), FormationStep::Begin { .. }));
    }
}
