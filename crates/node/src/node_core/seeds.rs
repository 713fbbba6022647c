//! How an empty node that has opted in to joins finds its group (S14).
//!
//! Its `peers` are *seeds*, which only lead it to a group. If that group expects a node at its
//! address, it takes that place like any empty node. Otherwise it creates a vote that may ask the
//! primary to be added, and `self_join` has the primary's side.
//!
//! All nodes can have the same seeds, because only the first seed ever bootstraps a group, and it
//! does so alone. As with any bootstrap, somebody has to ask for it, and every seed has to be empty.
//! A lone seed has nobody to ask whether it is new, so its configuration may not hold that request.
//!
//! These decisions do no I/O. `entry` gathers their input and carries them out.

use std::collections::BTreeMap;

use outrigger_replica::internals::voters::MemberKind;
use outrigger_replica::internals::{Rule, Rules};
use outrigger_wal::ClusterId;

use super::bootstrap::{EntryStep, first_value, incompatibility, join_step, lost_vote};
use super::conditions::JoinRefusal;
use super::description::{Description, Survey};
use super::handshake_errors::explain_silence;

/// The settings of a node that adds itself to a group, and lets other nodes do so.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinOptions {
    /// The kind of member that the node asks to become.
    pub kind: MemberKind,
    /// The only group that the node may enter, in any generation.
    pub group: Option<ClusterId>,
}

pub(super) const NOT_ACCEPTED: &str = "the primary accepts no node that adds itself; set `join` \
                                       on the members, or add this node as an administrator";

/// Decides the next step of the node `me`, which has no vote.
pub(super) fn seed_step(
    me: &Description,
    others: &Survey,
    incompatible_peers: &[String],
    named: Option<ClusterId>,
    rules: Rules,
) -> EntryStep {
    let wanted = me.group().or(named).filter(|_| rules.enforces(Rule::S14Group));
    let mut groups = groups_found(me, others).into_iter();

    match (wanted, groups.next()) {
        (Some(wanted), _) if others.values().any(|node| node.is_of_cluster(wanted)) => {
            group_step(me, others, wanted)
        }
        (Some(wanted), Some((found, address))) => EntryStep::Refused(
            JoinRefusal::WrongGroup,
            format!(
                "{address} belongs to group {found}, but this node is meant for group {wanted}"
            ),
        ),
        (Some(wanted), None) => EntryStep::Blocked(format!(
            "this node waits for a node of group {wanted}: {}",
            explain_seeds(me, others, incompatible_peers)
        )),
        (None, Some((group, address))) => match groups.next() {
            Some((other, other_address)) if rules.enforces(Rule::S14Group) => EntryStep::Refused(
                JoinRefusal::SeveralGroups,
                format!(
                    "{address} belongs to group {group}, and {other_address} to group {other}; \
                     correct the seeds, or set `group` to the right one"
                ),
            ),
            _ if !knows_a_seed(me, others, group) && rules.enforces(Rule::S14Group) => {
                EntryStep::Refused(
                    JoinRefusal::WrongGroup,
                    format!(
                        "{address} expects a node of group {group} here, but knows none of this \
                         node's seeds; remove this address from that group, or set `group` to the \
                         right one"
                    ),
                )
            }
            _ => group_step(me, others, group),
        },
        (None, None) => bootstrap_step(me, others, incompatible_peers, rules),
    }
}

/// Returns why a node that has a vote must not act, if only another group answers at its seeds. The
/// only voter of a group would otherwise serve that group, although it was meant to join another.
pub(super) fn foreign_directory(me: &Description, others: &Survey) -> Option<String> {
    let own = me.group()?;
    if others.values().any(|node| node.is_of_cluster(own)) {
        return None;
    }

    let (found, address) = groups_found(me, others).pop_first()?;
    Some(format!(
        "the directory of this node belongs to group {own}, but {address} to group {found}; \
         correct the seeds, or check whether {address} has bootstrapped a second group by mistake. \
         This node joins group {found} only with an empty directory, so without its data"
    ))
}

/// Returns the groups of the seeds, and those that list this node's address, each with the address
/// of one of its nodes. Any other node of a survey may merely have inherited a member's address.
fn groups_found<'a>(me: &Description, others: &'a Survey) -> BTreeMap<ClusterId, &'a String> {
    let mut groups = BTreeMap::new();
    for (address, node) in others {
        let lists_me = node.accepted().is_some_and(|value| value.members().contains(&me.address));
        if let Some(group) = node.group()
            && (me.terms.peers.contains(address) || lists_me)
        {
            groups.entry(group.first_generation()).or_insert(address);
        }
    }
    groups
}

/// Returns whether a node of `group` is a seed of this node, shares one, or lists one as a member.
///
/// That a group lists this node's own address is not enough. The address may have belonged to a
/// dead member of another group, which would then get this node while its seeds are silent.
fn knows_a_seed(me: &Description, others: &Survey, group: ClusterId) -> bool {
    let mut nodes = others.iter().filter(|(_, node)| node.is_of_cluster(group));
    nodes.any(|(address, node)| {
        let mut members = node.accepted().map(|value| value.members()).unwrap_or_default();
        members.remove(&me.address);

        let mut known = members.iter().chain(&node.terms.peers).chain([address]);
        known.any(|known| me.terms.peers.contains(known))
    })
}

/// Decides how to enter the latest generation of `group`.
fn group_step(me: &Description, others: &Survey, group: ClusterId) -> EntryStep {
    let nodes = others.values().filter(|node| node.is_of_cluster(group));
    let group =
        nodes.map(|node| node.generation_state.latest_started()).fold(group, ClusterId::max);
    let mut members = others.clone();
    members.retain(|_, node| node.group() == Some(group));

    if let Some(reason) = incompatibility(me, group, &members) {
        return EntryStep::Refused(JoinRefusal::Incompatible, reason);
    }
    if let Some(step) = join_step(me, &members).or_else(|| lost_vote(me)) {
        return step;
    }

    // A group that has introduced itself may only take back an address that is its own.
    let mut seeds = me.terms.peers.iter().filter_map(|seed| others.get(seed));
    let is_seeded = seeds.any(|seed| seed.is_of_cluster(group));

    let primaries = members.values().filter(|node| node.is_primary && is_seeded);
    let values = primaries.filter_map(|node| Some((node, node.accepted()?, node.removals?)));
    let newest = values.max_by_key(|(_, value, _)| value.order());
    let Some((primary, accepted, removals_seen)) = newest else {
        return EntryStep::Blocked(format!("this node waits for a primary of group {group}"));
    };

    if primary.join.is_none() {
        return EntryStep::Refused(JoinRefusal::NotAccepted, NOT_ACCEPTED.to_owned());
    }
    EntryStep::Apply { group, accepted, removals_seen }
}

/// Decides the next step while no node that answers belongs to a group.
fn bootstrap_step(
    me: &Description,
    others: &Survey,
    incompatible_peers: &[String],
    rules: Rules,
) -> EntryStep {
    let seeds = &me.terms.peers;
    let is_first = seeds.first() == Some(&me.address) && me.join == Some(MemberKind::Replica);
    let is_bystander = !is_first && rules.enforces(Rule::S14NoBootstrap);

    // A silent seed may be the survivor of an existing group, so nothing suggests `init` then.
    let has_silent_seed =
        seeds.iter().any(|seed| *seed != me.address && !others.contains_key(seed));
    if is_bystander && has_silent_seed {
        let seeds = explain_seeds(me, others, incompatible_peers);
        return EntryStep::Blocked(format!(
            "this node cannot start a group, and waits to join that of its seeds: {seeds}"
        ));
    }
    if is_bystander {
        return EntryStep::Blocked(format!(
            "this node only joins a group, which its first seed has to bootstrap as a replica \
             (`init`): {}",
            explain_seeds(me, others, incompatible_peers)
        ));
    }

    let mut rivals = others.iter().filter(|(_, node)| node.terms.peers.first() != seeds.first());
    if let Some((address, _)) = rivals.next() {
        return EntryStep::Blocked(format!(
            "{address} has another first seed, and could bootstrap a second group; give all nodes \
             the same seeds"
        ));
    }

    // Its own answer would make a lone seed look like one of several.
    if let Some((alias, _)) = others.iter().find(|(_, node)| node.process == me.process) {
        return EntryStep::Blocked(format!(
            "{alias} is this node under another name; remove it from the seeds"
        ));
    }

    if has_silent_seed {
        let seeds = explain_seeds(me, others, incompatible_peers);
        return EntryStep::Wait(format!("this node needs an answer from every seed: {seeds}"));
    }
    if !me.wants_bootstrap {
        let reason = "this node is empty, and waits for its group to find it; bootstrap one \
                      (`init`) only if there has never been one";
        return EntryStep::Wait(reason.to_owned());
    }
    EntryStep::Bootstrap { first: first_value(&[me], 1) }
}

/// Describes the other seeds, of which none belongs to a group.
fn explain_seeds(me: &Description, others: &Survey, incompatible_peers: &[String]) -> String {
    let mut states = Vec::new();
    for seed in me.terms.peers.iter().filter(|seed| **seed != me.address) {
        if others.contains_key(seed) {
            states.push(format!("{seed} is empty"));
        } else {
            states.push(explain_silence(seed, incompatible_peers));
        }
    }

    if states.is_empty() { "it has no seed but itself".to_owned() } else { states.join(", ") }
}
