//! How an empty node enters a group: by a bootstrap, or by joining a running group.
//!
//! An empty node cannot know whether it is new or has lost its disk, so it never bootstraps a group
//! unless somebody asks for that, as with `cockroach init`. The request may reach any node, or
//! several at once, but only the first peer acts on it. That makes the bootstrap unique without an
//! election: the first peer draws the group's id and creates its *vote*, the durable state of its
//! voter. The initial value of the Paxos register lists a voter id for each other peer, which
//! accepts the bootstrap by creating a vote with that id. Each vote is created only once, and no
//! primary starts before all votes exist.
//!
//! A node joins a running group only if that group's primary expects a node at its address. Finding
//! the group at an address in the node's `peers` is not enough, because the address of a peer may
//! have passed to another group. A node that has opted in to adding itself follows `seeds` instead.
//!
//! These decisions do no I/O. `entry` gathers their input and carries them out.

use std::collections::BTreeMap;

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::internals::seeded_log_start;
use outrigger_replica::internals::voters::{RegisterValue, VoterId};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Lsn};

use super::conditions::JoinRefusal;
use super::description::{APPLIED_NEEDS_PAIR, Description, Survey};

/// A mark that every log with an imported or restored state reaches, and that an empty one lacks.
const FIRST_STATE: DurableMark = DurableMark { epoch: 0, lsn: seeded_log_start(Lsn::ZERO) };

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum EntryStep {
    /// Ask again later.
    Wait(String),
    /// Ask again later, but do not expect a bootstrap: somebody has to change something first.
    Blocked(String),
    /// Draw the id of a new group, and create its first vote.
    Bootstrap { first: RegisterValue },
    /// Create the vote that a bootstrap has named.
    Accept { group: ClusterId, first: RegisterValue },
    /// Create a vote with a new id, which counts once the group has recorded it.
    Join { group: ClusterId, accepted: RegisterValue },
    /// Create such a vote for a node that no group expects, and that is going to add itself.
    Apply { group: ClusterId, accepted: RegisterValue, removals_seen: u64 },
    /// Ask again later, although the node cannot add itself until somebody changes something.
    Refused(JoinRefusal, String),
}

/// Decides the next step of the node `me`, which has no vote.
pub(super) fn entry_step(me: &Description, others: &Survey) -> EntryStep {
    if let Some(step) = join_step(me, others).or_else(|| lost_vote(me)) {
        return step;
    }

    // This comes before the obstacles, because a peer that has accepted a bootstrap is not empty.
    if let Some(step) = others.values().find_map(|other| accept(me, other, others)) {
        return step;
    }

    if let Some(reason) = others.iter().find_map(|(address, other)| obstacle(me, address, other)) {
        return EntryStep::Blocked(reason);
    }
    if me.terms.replicas > 2 && others.values().chain([me]).any(|node| node.waits_for_apply) {
        return EntryStep::Blocked(APPLIED_NEEDS_PAIR.to_owned());
    }

    bootstrap_step(me, others)
}

/// Stops a node that still has its replica. It belongs to that group, and must enter no other one.
pub(super) fn lost_vote(me: &Description) -> Option<EntryStep> {
    let group = me.group()?;
    Some(EntryStep::Blocked(format!(
        "this node has lost its vote, and waits for the primary of group {group} to accept a new \
         one"
    )))
}

/// Decides the next step if a running group expects a node at this address.
pub(super) fn join_step(me: &Description, others: &Survey) -> Option<EntryStep> {
    let mut expecting = groups_expecting(me, others);
    let (group, accepted) = expecting.pop_first()?;

    // Addresses are reused, and an empty node cannot tell which group it is meant for.
    if let Some(other) = expecting.keys().next() {
        return Some(EntryStep::Blocked(format!(
            "both group {group} and group {other} expect a node at this address; leave only the \
             nodes of the right one among the peers"
        )));
    }

    if let Some(reason) = incompatibility(me, group, others) {
        return Some(EntryStep::Blocked(reason));
    }
    Some(EntryStep::Join { group, accepted })
}

/// Returns the setting that keeps this node out of a running group.
pub(super) fn incompatibility(
    me: &Description,
    group: ClusterId,
    others: &Survey,
) -> Option<String> {
    // All replicas store the same blocks at the same LSNs, which requires equal segments.
    let members = others.values().filter(|node| node.group() == Some(group));
    let mut sizes = members.clone().map(|node| node.terms.segment_bytes);
    if let Some(bytes) = sizes.find(|bytes| *bytes != me.terms.segment_bytes) {
        return Some(format!("group {group} has other segments; set `segment_bytes` to {bytes}"));
    }

    // A replica with another encoding could apply no command, and none of its own would be applied.
    let mut encodings = members.clone().map(|node| node.terms.encoding);
    if let Err(mismatch) = encodings.try_for_each(|found| me.terms.encoding.check(found)) {
        return Some(mismatch.to_string());
    }

    // The node would get the group's state, and not the one that its administrator has asked for.
    if me.terms.restore.is_some_and(|wanted| origin_of(me, group, others) != Some(wanted)) {
        return Some(format!(
            "group {group} has no record of beginning with this node's `restore` or `import`; to \
             join it, remove that setting; to restore or import, start all nodes with empty \
             directories"
        ));
    }

    // This node may replay the log instead of fetching a snapshot, whose layouts its store checks.
    members.filter_map(|node| me.check_layout(node).err()).map(|error| error.to_string()).next()
}

/// Returns the first state of a group, as its members report it. Those of 0.2 report their settings,
/// which may differ, so the one that this node asks for is preferred.
pub(super) fn origin_of(me: &Description, group: ClusterId, others: &Survey) -> Option<u64> {
    let members = others.values().filter(|node| node.is_of_cluster(group) && node.vote.is_some());
    let origins = members.filter_map(|node| node.terms.restore);
    origins.max_by_key(|origin| Some(*origin) == me.terms.restore)
}

/// Returns the groups whose primary expects a node at this address, each with its newest value.
fn groups_expecting(me: &Description, others: &Survey) -> BTreeMap<ClusterId, RegisterValue> {
    let mut groups = BTreeMap::new();
    for primary in others.values().filter(|node| node.is_primary) {
        let Some(group) = primary.group() else { continue };
        let Some(value) = primary.accepted() else { continue };

        let is_expected =
            value.members().contains(&me.address) || primary.invited.contains(&me.address);
        if is_expected && me.group().is_none_or(|own| own == group) {
            groups.insert(group, value);
        }
    }
    groups
}

/// Accepts the bootstrap that `other` has accepted, if it names this node.
fn accept(me: &Description, other: &Description, others: &Survey) -> Option<EntryStep> {
    let group = other.group()?;
    let first = other.accepted()?;

    // A group starts only after this vote was created. If the vote is missing now, it was lost, and
    // creating it again would forget its promises.
    let has_started = others.values().any(|node| node.group() == Some(group) && node.has_started());
    let is_named = first.voters.addresses(first_voter(InstanceId(me.instance))).is_some();
    (is_named && !has_started).then_some(EntryStep::Accept { group, first })
}

/// Returns why no group can be bootstrapped with the node at `address`.
fn obstacle(me: &Description, address: &str, other: &Description) -> Option<String> {
    Some(match other.group() {
        Some(group) if other.vote.is_some() && !other.has_started() => format!(
            "{address} has accepted the bootstrap of group {group}, which does not include this \
             node; if that group has never started, empty the directories of its nodes and \
             bootstrap it again"
        ),
        Some(group) => format!(
            "{address} belongs to group {group}, and this node waits until a primary of that group \
             accepts it; add it to the group, unless it replaces a member at the same address"
        ),
        None if other.address != address => {
            format!("the node at {address} has the address {}; correct the peers", other.address)
        }
        None if other.terms.encoding != me.terms.encoding => format!(
            "{address} encodes commands as {}, but this node uses {}; run programs with the same \
             `ENCODING` on all nodes",
            other.terms.encoding, me.terms.encoding
        ),
        None if other.join.is_some() => format!(
            "{address} joins a group by itself, and takes no part in a bootstrap; set `join` on \
             all nodes, or remove it from the peers"
        ),
        None if other.terms != me.terms => format!(
            "{address} differs from this node in `peers`, `replicas`, `min_in_sync`, \
             `segment_bytes`, `import` or `restore`; give all nodes of a new group the same values"
        ),
        None => format!("{address} runs another release: {}", me.check_layout(other).err()?),
    })
}

/// Decides the next step while every peer that answers is empty.
fn bootstrap_step(me: &Description, others: &Survey) -> EntryStep {
    let mut nodes = Vec::new();
    let mut silent = Vec::new();
    for peer in &me.terms.peers {
        if *peer == me.address {
            nodes.push(me);
        } else if let Some(node) = others.get(peer) {
            nodes.push(node);
        } else {
            silent.push(peer.as_str());
        }
    }
    let silent = silent.join(", ");

    // Nodes that have all lost their disks look the same as new ones, so somebody has to ask.
    if !nodes.iter().any(|node| node.wants_bootstrap) {
        let reason = if silent.is_empty() {
            "this node and its peers are empty, and wait for the bootstrap of a group (`init`); if \
             they belong to a group already, name one of its running members among the peers"
                .to_owned()
        } else {
            format!(
                "this node is empty, and waits for its group or for the bootstrap of one (`init`); \
                 there is no answer from {silent}"
            )
        };
        return EntryStep::Wait(reason);
    }

    // A silent peer may be the survivor of an existing group.
    if !silent.is_empty() {
        let reason = format!("a bootstrap needs every peer, and there is no answer from {silent}");
        return EntryStep::Wait(reason);
    }

    // Only the first peer acts, so that concurrent requests create one group.
    if let Some(first) = nodes.first()
        && first.address != me.address
    {
        let reason = format!("this node waits for {} to bootstrap the group", first.address);
        return EntryStep::Wait(reason);
    }

    EntryStep::Bootstrap { first: first_value(&nodes, me.terms.replicas) }
}

/// Returns the value that all first votes hold. The first node is the first primary.
pub(super) fn first_value(nodes: &[&Description], replicas: usize) -> RegisterValue {
    let primary = nodes.first().map(|node| InstanceId(node.instance)).unwrap_or_default();
    let members = nodes
        .iter()
        .take(replicas)
        .map(|node| ReplicaInfo { is_member: true, ..node.new_replica(ReplicaKind::Full) });

    let setting = nodes.first().and_then(|node| node.terms.pair_setting());

    // Only the first node has the first state. The others are a majority, and must not begin an
    // epoch without it.
    let has_first_state = nodes.first().is_some_and(|node| node.terms.restore.is_some());
    let config = ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary,
        replicas: members.collect(),
        min_in_sync: setting.unwrap_or(MinInSync::Two),
        recheck_epoch: 0,
        accepted_loss: None,
        commit: if has_first_state { FIRST_STATE } else { DurableMark::NONE },
    };

    let voters = nodes
        .iter()
        .map(|node| (first_voter(InstanceId(node.instance)), vec![node.address.clone()]));
    RegisterValue { config, voters: voters.collect() }
}

/// Returns the id that a bootstrap gives to the vote of an instance.
pub(crate) fn first_voter(instance: InstanceId) -> VoterId {
    let folded = (instance.0 >> 64) ^ (instance.0 & u128::from(u64::MAX));
    VoterId(u64::try_from(folded).unwrap_or_default())
}

#[cfg(test)]
pub(crate) mod tests {
    use outrigger_replica::internals::voters::MemberKind;

    use super::super::description::{BootstrapTerms, VoteState};
    use super::*;

    /// Returns the empty node at `a`, `b` or `c`. `life` tells apart the disks that it has had.
    pub(crate) fn empty(address: &str, life: u128) -> Description {
        let instance = (life << 8 | u128::from(address.as_bytes()[0])) << 64;
        let peers = ["a", "b", "c"].map(str::to_owned).to_vec();
        Description {
            address: address.to_owned(),
            instance,
            process: instance,
            terms: BootstrapTerms { peers, replicas: 2, ..BootstrapTerms::default() },
            ..Description::default()
        }
    }

    pub(crate) fn first(life: u128) -> RegisterValue {
        first_value(&[&empty("a", life), &empty("b", life), &empty("c", life)], 2)
    }

    /// Returns a node that has accepted the bootstrap of the group with the id `life`.
    pub(crate) fn member(address: &str, life: u128, has_started: bool) -> Description {
        let node = empty(address, life);
        let id = first_voter(InstanceId(node.instance)).0;
        let accepted = first(life).clone();
        let vote = Some(VoteState { id, has_started, accepted, removals_seen: None });
        Description { group: Some(life), vote, ..node }
    }

    pub(in crate::node_core) fn survey<const N: usize>(nodes: [Description; N]) -> Survey {
        nodes.into_iter().map(|node| (node.address.clone(), node)).collect()
    }

    fn primary(address: &str, life: u128) -> Description {
        Description { is_primary: true, ..member(address, life, true) }
    }

    fn asked(node: Description) -> Description {
        Description { wants_bootstrap: true, ..node }
    }

    #[test]
    fn only_the_first_peer_bootstraps_and_only_when_asked_and_all_peers_answer() {
        let [a, b, c] = ["a", "b", "c"].map(|address| empty(address, 1));
        let waits = |step| matches!(step, EntryStep::Wait(_));
        assert!(waits(entry_step(&a, &survey([b.clone(), c.clone()]))));
        assert!(waits(entry_step(&asked(b.clone()), &survey([a.clone(), c.clone()]))));
        assert!(waits(entry_step(&asked(b.clone()), &survey([c.clone()]))));
        assert!(waits(entry_step(&asked(a.clone()), &survey([b.clone()]))));
        assert_eq!(
            entry_step(&a, &survey([b, asked(c)])),
            EntryStep::Bootstrap { first: first(1) }
        );
    }

    #[test]
    fn a_pair_with_a_witness_commits_on_two_disks_unless_one_is_asked_for() {
        let recorded = |setting| {
            let mut nodes = ["a", "b", "c"].map(|address| empty(address, 1));
            for node in &mut nodes {
                node.terms.min_in_sync = setting;
            }
            first_value(&nodes.each_ref(), 2).config.min_in_sync
        };

        assert_eq!(recorded(None), MinInSync::Two);
        assert_eq!(recorded(Some(1)), MinInSync::One);
    }

    #[test]
    fn a_peer_that_is_not_empty_or_disagrees_prevents_the_bootstrap() {
        let mut disagrees = empty("c", 1);
        disagrees.terms.peers.reverse();
        let without_vote = Description { group: Some(2), ..empty("c", 2) };
        let joins = Description { join: Some(MemberKind::Replica), ..empty("c", 1) };
        for other in [member("c", 2, true), member("c", 2, false), without_vote, disagrees, joins] {
            let step = entry_step(&asked(empty("a", 1)), &survey([empty("b", 1), other]));
            assert!(matches!(step, EntryStep::Blocked(_)), "{step:?}");
        }
    }

    #[test]
    fn a_node_that_waits_for_apply_prevents_the_bootstrap_of_more_than_a_pair() {
        let step = |replicas| {
            let mut nodes = ["a", "b", "c"].map(|address| empty(address, 1));
            for node in &mut nodes {
                node.terms.replicas = replicas;
            }
            let [a, b, c] = nodes;
            entry_step(&asked(a), &survey([Description { waits_for_apply: true, ..b }, c]))
        };

        assert_eq!(step(2), EntryStep::Bootstrap { first: first(1) });
        assert_eq!(step(3), EntryStep::Blocked(APPLIED_NEEDS_PAIR.to_owned()));
    }

    #[test]
    fn a_bootstrap_is_accepted_only_by_the_node_that_it_names_and_only_before_the_start() {
        let bootstrap = survey([member("a", 1, false)]);
        let accept = EntryStep::Accept { group: ClusterId(1), first: first(1) };
        assert_eq!(entry_step(&empty("b", 1), &bootstrap), accept);
        let blocked = |step| matches!(step, EntryStep::Blocked(_));
        assert!(blocked(entry_step(&empty("b", 2), &bootstrap)), "its disk was replaced");
        let lost_vote = Description { group: Some(1), ..empty("b", 1) };
        assert!(blocked(entry_step(&lost_vote, &bootstrap)));
        let started = survey([member("a", 1, false), member("c", 1, true)]);
        assert!(blocked(entry_step(&empty("b", 1), &started)));
    }

    #[test]
    fn a_node_with_a_first_state_joins_only_the_group_that_has_begun_with_it() {
        let joins = |wanted, origin| {
            let mut me = empty("b", 9);
            me.terms.restore = wanted;
            let mut primary = primary("a", 1);
            primary.terms.restore = origin;
            matches!(entry_step(&me, &survey([primary])), EntryStep::Join { .. })
        };

        assert!(joins(Some(7), Some(7)) && joins(None, Some(7)));
        assert!(!joins(Some(7), Some(8)) && !joins(Some(7), None));
    }

    #[test]
    fn an_empty_node_joins_only_the_one_group_whose_primary_expects_it() {
        let join = EntryStep::Join { group: ClusterId(1), accepted: first(1) };
        let wiped = asked(empty("b", 9));
        assert_eq!(entry_step(&wiped, &survey([member("a", 2, true), primary("c", 1)])), join);
        let both = entry_step(&wiped, &survey([primary("a", 2), primary("c", 1)]));
        assert!(matches!(both, EntryStep::Blocked(_)), "{both:?}");

        let new = empty("d", 9);
        let uninvited = entry_step(&new, &survey([primary("a", 1)]));
        assert!(matches!(uninvited, EntryStep::Blocked(_)), "{uninvited:?}");
        let inviting = Description { invited: vec!["d".to_owned()], ..primary("a", 1) };
        assert_eq!(entry_step(&new, &survey([inviting])), join);
    }
}
