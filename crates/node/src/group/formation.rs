//! Formation of a group: when a node may create its vote, and when it may become a candidate.
//!
//! A vote must never be created twice under one id, because the promises of the first one would be
//! forgotten. So the first votes are created only while all nodes say that no primary has ever
//! started, and a primary starts only after all votes exist. Later a node gets a vote with a new
//! id, which counts once the group has recorded it. Pure decisions; `member` carries them out.

use outrigger_cluster::voters::{RegisterValue, VoterId, VoterList};
use outrigger_net::shard_config::{CommitRule, ConfigVersion, ReplicaInfo, ShardConfig};
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{ClusterId, Epoch, InstanceId};

use super::protocol::{Description, VoteState};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FormationStep {
    /// Ask again.
    Wait,
    /// Create the vote of a new group.
    CreateVote { voter: VoterId, first: RegisterValue },
    /// Create a vote with a new id. Another voter has accepted this value.
    JoinVote { accepted: RegisterValue },
    /// Replace the empty replica by one of this group, which the peers belong to.
    Enter { cluster: ClusterId },
    /// The node may become a candidate, and ask these voters.
    Begin { voters: VoterList, is_member: bool },
    /// This node cannot take part.
    Refuse(&'static str),
}

const COPIED: &str = "another node runs with a copy of these files, and two of them would lose data; \
                      remove the directory of the copy, and start it again with an empty one";

/// Returns the address at which the group knows this node, if it is another one than its own. The
/// node has moved, or its files were copied from a node there.
pub(super) fn known_elsewhere(address: &str, nodes: &[Option<Description>]) -> Option<String> {
    let me = nodes.iter().flatten().find(|node| node.address == address)?.vote.as_ref()?;
    let known = newest_value(nodes.iter().flatten())?.voters;
    let known = known.addresses(VoterId(me.id))?;
    known.first().filter(|_| !known.iter().any(|at| at == address)).cloned()
}

fn newest_value<'a>(nodes: impl Iterator<Item = &'a Description>) -> Option<RegisterValue> {
    nodes
        .filter(|node| node.has_started())
        .filter_map(|node| node.vote.as_ref().and_then(VoteState::accepted))
        .max_by_key(|value| (value.config.epoch.number, value.config.version))
}

/// Decides the next step. `peers` and `nodes` have one entry for each peer, this node's at `own`;
/// `None` if a node did not answer. The first `replicas` peers hold the data of a new group.
/// `elsewhere` is the node at the address of [`known_elsewhere`].
pub(super) fn next_step(
    own: usize,
    (peers, replicas): (&[String], usize),
    nodes: &[Option<Description>],
    elsewhere: Option<&Description>,
) -> FormationStep {
    let (Some(Some(me)), Some(address)) = (nodes.get(own), peers.get(own)) else {
        return FormationStep::Wait;
    };
    let mut others = nodes.iter().flatten().chain(elsewhere);
    if others.any(|other| other.address != *address && other.instance == me.instance) {
        return FormationStep::Refuse(COPIED);
    }
    let started = nodes.iter().flatten().filter(|node| node.has_started());
    if let Some(other) = started.clone().find(|node| node.cluster != me.cluster) {
        return if me.vote.is_none() && me.is_empty {
            FormationStep::Enter { cluster: ClusterId(other.cluster) }
        } else {
            FormationStep::Refuse(
                "its peers belong to another group; correct the peers, or choose another directory",
            )
        };
    }
    match (&me.vote, newest_value(started)) {
        (None, Some(accepted)) => FormationStep::JoinVote { accepted },
        (Some(vote), Some(value)) => {
            let votes = value.voters.addresses(VoterId(vote.id));
            let has_replaced_replica = value.config.replicas.iter().any(|replica| {
                replica.addresses.contains(address) && replica.instance.0 != me.instance
            });
            let is_member = votes.is_some_and(|at| at.contains(address)) && !has_replaced_replica;
            FormationStep::Begin { voters: value.voters, is_member }
        }
        (vote, None) => form(own, (peers, replicas), nodes, vote.as_ref()),
    }
}

/// Decides the next step while no primary has ever started.
fn form(
    own: usize,
    (peers, replicas): (&[String], usize),
    nodes: &[Option<Description>],
    vote: Option<&VoteState>,
) -> FormationStep {
    let votes = || nodes.iter().flatten().filter_map(|node| node.vote.as_ref());
    if let Some(vote) = vote {
        return match vote.accepted() {
            Some(first) if votes().count() == nodes.len() => {
                FormationStep::Begin { voters: first.voters, is_member: true }
            }
            _ => FormationStep::Wait,
        };
    }
    let all: Option<Vec<u128>> =
        nodes.iter().map(|node| node.as_ref().map(|node| node.instance)).collect();
    let Some(all) = all else { return FormationStep::Wait };
    let mut clusters = nodes.iter().flatten().map(|node| node.cluster);
    if clusters.next().is_some_and(|first| clusters.any(|other| other != first)) {
        return FormationStep::Refuse(
            "the nodes of a new group differ in `peers` or `restore`; correct that, remove their \
             directories, and start them again",
        );
    }
    let first = first_value(peers, &all, replicas);
    if votes().any(|vote| vote.accepted().as_ref() != Some(&first)) {
        return FormationStep::Refuse(
            "another group was being formed on these nodes; remove the directories of all nodes, \
             and start them again",
        );
    }
    let voter = all.get(own).map_or(VoterId(0), |instance| voter_of(*instance));
    FormationStep::CreateVote { voter, first }
}

/// Returns the value that all first votes hold.
fn first_value(peers: &[String], instances: &[u128], replicas: usize) -> RegisterValue {
    let nodes = || instances.iter().copied().zip(peers);
    let primary = instances.first().copied().unwrap_or_default();
    let replica = |(instance, address): (u128, &String)| ReplicaInfo {
        instance: InstanceId(instance),
        addresses: vec![address.clone()],
        in_sync: instance == primary,
        durable: DurableMark::NONE,
        excluded: false,
    };
    let config = ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary: InstanceId(primary),
        replicas: nodes().take(replicas).map(replica).collect(),
        commit_rule: CommitRule::AllInSync,
        accepted_loss: None,
    };
    let voters = nodes().map(|(instance, address)| (voter_of(instance), vec![address.clone()]));
    RegisterValue { config, voters: voters.collect() }
}

/// Returns the id of an instance's first vote. Both are random.
fn voter_of(instance: u128) -> VoterId {
    VoterId(u64::try_from(instance >> 64).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u128 = 0xC1;

    fn peers() -> Vec<String> {
        ["a", "b", "c"].map(str::to_owned).to_vec()
    }

    fn instance(node: u128) -> u128 {
        node << 64
    }

    /// The value of the group whose instances are 1, 2 and 3.
    fn first() -> RegisterValue {
        first_value(&peers(), &[instance(1), instance(2), instance(3)], 2)
    }

    fn node(node: u128, vote: Option<bool>) -> Option<Description> {
        let accepted = first().encode().unwrap().to_vec();
        let id = voter_of(instance(node)).0;
        Some(Description {
            address: String::new(),
            instance: instance(node),
            cluster: CLUSTER,
            is_empty: true,
            vote: vote.map(|has_started| VoteState { id, has_started, accepted }),
            primary: Vec::new(),
            client_address: None,
        })
    }

    /// Returns the nodes with the addresses of their places.
    fn placed(nodes: &[Option<Description>]) -> Vec<Option<Description>> {
        let place = |(node, address): (&Option<Description>, String)| {
            node.clone().map(|node| Description { address, ..node })
        };
        nodes.iter().zip(peers()).map(place).collect()
    }

    fn step(own: usize, nodes: &[Option<Description>]) -> FormationStep {
        next_step(own, (&peers(), 2), &placed(nodes), None)
    }

    #[test]
    fn votes_are_created_only_when_all_nodes_answer() {
        let fresh = [node(1, None), node(2, None), node(3, None)];
        let create = |voter| FormationStep::CreateVote { voter: VoterId(voter), first: first() };
        assert_eq!(step(0, &fresh), create(1));
        assert_eq!(step(2, &[node(1, Some(false)), node(2, None), node(3, None)]), create(3));
        assert_eq!(step(0, &[node(1, None), None, node(3, None)]), FormationStep::Wait);
    }

    #[test]
    fn a_primary_starts_only_after_all_votes_exist() {
        let (yes, no) = (Some(false), None);
        let partly = [node(1, yes), node(2, yes), node(3, no)];
        assert_eq!(step(0, &partly), FormationStep::Wait);
        let begin = FormationStep::Begin { voters: first().voters, is_member: true };
        assert_eq!(step(0, &[node(1, yes), node(2, yes), node(3, yes)]), begin);
        // After a restart, one node that has seen a primary is enough.
        assert_eq!(step(2, &[None, node(2, Some(true)), node(3, yes)]), begin);
        assert_eq!(step(2, &[None, None, node(3, Some(true))]), begin);
    }

    #[test]
    fn a_node_that_was_wiped_during_the_formation_does_not_vote_twice() {
        for replaced in [
            [node(1, Some(false)), node(9, None), node(3, None)],
            [node(1, Some(false)), node(2, Some(false)), node(9, None)],
        ] {
            let own = if replaced[1].as_ref().unwrap().vote.is_none() { 1 } else { 2 };
            assert!(matches!(step(own, &replaced), FormationStep::Refuse(_)));
        }
    }

    #[test]
    fn a_node_that_lost_its_files_joins_with_a_new_vote() {
        let mut nodes = [node(1, Some(true)), node(9, None), node(3, Some(false))];
        assert_eq!(step(1, &nodes), FormationStep::JoinVote { accepted: first() });
        // The new vote is no member before the group has recorded it.
        nodes[1] = node(9, Some(false));
        let begin = FormationStep::Begin { voters: first().voters, is_member: false };
        assert_eq!(step(1, &nodes), begin);
    }

    /// Both would act as the same replica, and each would lose what only the other one has.
    #[test]
    fn a_node_with_copied_files_does_not_begin_beside_the_original() {
        let original = node(2, Some(true));
        let copied = placed(&[original.clone(), original.clone(), node(3, Some(true))]);
        assert_eq!(step(0, &copied), FormationStep::Refuse(COPIED));
        assert_eq!(known_elsewhere("a", &copied), Some("b".to_owned()));
        assert_eq!(known_elsewhere("c", &copied), None);
        // The original may run at an address that is not among the peers.
        let known = [copied[0].clone(), None, copied[2].clone()];
        let found = next_step(0, (&peers(), 2), &known, copied[1].as_ref());
        assert_eq!(found, FormationStep::Refuse(COPIED));
    }

    #[test]
    fn only_an_empty_node_enters_the_group_of_its_peers() {
        let mut nodes = [node(1, Some(true)), node(9, None), node(3, None)];
        for other in nodes[1..].iter_mut().flatten() {
            other.cluster = 7;
        }
        let enter = FormationStep::Enter { cluster: ClusterId(CLUSTER) };
        assert_eq!(step(1, &nodes), enter);
        nodes[1].as_mut().unwrap().is_empty = false;
        assert!(matches!(step(1, &nodes), FormationStep::Refuse(_)));
    }
}
