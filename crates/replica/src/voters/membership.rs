//! Plans the next step of a group's membership change, when a node joins, returns without its
//! files, moves to another address, or leaves.
//!
//! The primary plans and executes steps until nothing is left to change, and changes one voter at a
//! time. Repeating the request therefore completes an interrupted change, even after a failover.

use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_wal::{DurableMark, InstanceId};

use super::{NodeId, RegisterValue, VoterChange, VoterId};

/// A node as it describes itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeIdentity {
    /// Its address, `host:port`.
    pub address: String,
    /// The id of its replica, which a witness has too.
    pub instance: InstanceId,
    /// The id of its vote. A node that lost its files has a new one.
    pub voter: VoterId,
    /// The version of the embedder's commands that its program applies.
    pub command_version: u32,
}

/// The next step of a change of the members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberStep {
    /// Everything is recorded.
    Done,
    /// Decide again when something was recorded. The text says what is missing.
    Wait(&'static str),
    /// Propose this change of the voters.
    Voters(VoterChange),
    /// Propose a note that the removal of the node with these ids has begun.
    NoteRemoval(Vec<NodeId>),
    /// Propose this configuration.
    Replicas(ShardConfig),
    /// Make a mirror the primary, which then continues.
    SwitchOver,
    /// The change is impossible, for this reason.
    Refuse(&'static str),
}

/// What a node does in its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum MemberKind {
    /// It holds the data and votes. Until it has caught up it is a learner, which neither votes nor
    /// delays commits.
    Replica,
    /// It holds the data and stays a learner, so it serves reads but never takes over.
    ReadReplica,
    /// It only votes. In a group with two replicas, that lets one of them commit alone.
    Witness,
}

/// Decides the next step to make a node a member. Without `added`, only a node that replaces a
/// member, or is one, is accepted. The primary gives a learner its vote when it joins the set.
///
/// `setting` is the `min_in_sync` that the administrator has chosen, if any. It is recorded when a
/// witness is added.
pub fn admit_member(
    value: &RegisterValue,
    node: &NodeIdentity,
    added: Option<MemberKind>,
    setting: Option<MinInSync>,
) -> MemberStep {
    let RegisterValue { config, voters } = value;
    if voters.is_changing() {
        return MemberStep::Wait("another change of the voters is pending");
    }

    let is_here = |addresses: &[String]| addresses.contains(&node.address);
    let addresses = vec![node.address.clone()];
    let is_replaced =
        |replica: &ReplicaInfo| is_here(&replica.addresses) && replica.instance != node.instance;
    let own = config.replica(node.instance);
    let replaced = config.replicas.iter().find(|replica| is_replaced(replica));
    let replaced_member =
        config.replicas.iter().find(|replica| is_replaced(replica) && replica.is_member);
    let learner = ReplicaKind::Learner { vote: node.voter.0 };

    // The place of a member is taken in one step, so that the set keeps its size.
    let inherited = replaced_member.or(replaced).map(|old| match old.kind {
        ReplicaKind::Learner { .. } => learner,
        ReplicaKind::ReadReplica => ReplicaKind::ReadReplica,
        _ if old.is_member => ReplicaKind::Replacement { of: old.instance },
        _ => ReplicaKind::Full,
    });
    let kind = own.map(|replica| replica.kind).or(inherited);

    let vote = voters.addresses(node.voter);
    let old_vote = voters
        .iter()
        .find(|(voter, addresses)| is_here(addresses) && *voter != node.voter)
        .map(|(voter, _)| voter);
    let has_vote = vote.is_some() || old_vote.is_some();

    // Only a new node proves that the old one at its address is gone. Two members may merely have
    // each other's disks.
    let votes_elsewhere = vote.is_some() && vote != Some(&addresses);
    let is_elsewhere = own.is_some_and(|replica| replica.addresses != addresses) || votes_elsewhere;
    let displaces_voter = vote.is_some() && old_vote.is_some();
    let displaces_replica = is_elsewhere && replaced.is_some();
    if displaces_voter || displaces_replica {
        return MemberStep::Refuse(
            "another member has this address; move this node to a free one first",
        );
    }

    let kind = match (added, kind) {
        (None, None) if !has_vote => {
            return MemberStep::Refuse(
                "it is no member of the group; shut it down if it was removed, or else add it",
            );
        }
        (Some(MemberKind::Witness), Some(_)) => {
            return MemberStep::Refuse("it holds the data; remove it before it becomes a witness");
        }
        (Some(MemberKind::ReadReplica), _) if has_vote || config.is_member(node.instance) => {
            return MemberStep::Refuse("it votes; remove it before it becomes a read replica");
        }
        (Some(MemberKind::ReadReplica), _) => Some(ReplicaKind::ReadReplica),
        (Some(MemberKind::Replica), None | Some(ReplicaKind::ReadReplica)) => {
            Some(if has_vote { ReplicaKind::Full } else { learner })
        }
        _ => kind,
    };

    let should_vote = has_vote || !kind.is_some_and(ReplicaKind::is_learner);
    if should_vote && vote != Some(&addresses) {
        let remove = if vote.is_some() { Some(node.voter) } else { old_vote };
        return MemberStep::Voters(VoterChange { remove, add: vec![(node.voter, addresses)] });
    }

    let mut new = config.clone();
    match (kind, new.replicas.iter_mut().find(|replica| replica.instance == node.instance)) {
        (Some(kind), Some(own)) => {
            own.addresses = addresses;
            own.kind = kind;
            own.excluded = false;
            own.command_version = node.command_version;
        }
        (Some(kind), None) => new.replicas.push(ReplicaInfo {
            instance: node.instance,
            addresses,
            is_member: false,
            excluded: false,
            kind,
            durable: DurableMark::NONE,
            command_version: node.command_version,
        }),
        (None, _) if added.is_some() => new.min_in_sync = setting.unwrap_or(config.min_in_sync),
        (None, _) => {}
    }

    for old in config.replicas.iter().filter(|replica| is_replaced(replica) && !replica.is_member) {
        new = new.without_replica(old.instance);
    }
    if new == *config && replaced_member.is_some() {
        return MemberStep::Wait("it has not caught up, so its former replica is still a member");
    }

    // No voter could save such a value, and each that tried would fail its node.
    if outrigger_net::internals::rpc::encode(&new).is_err() {
        return MemberStep::Refuse("the group has too many replicas, or the address is too long");
    }
    propose(config, new)
}

/// Decides the next step to remove the node at this address, whether it runs or not. It becomes a
/// read replica first, so that it leaves the recorded set and does not return. `answers` tells
/// whether a voter can be reached, because the others must be able to go on.
/// `setting` is as for [`admit_member`].
pub fn remove_member(
    value: &RegisterValue,
    address: &str,
    setting: Option<MinInSync>,
    answers: impl Fn(VoterId) -> bool,
) -> MemberStep {
    let RegisterValue { config, voters } = value;
    if voters.is_changing() {
        return MemberStep::Wait("another change of the voters is pending");
    }

    let is_here = |addresses: &[String]| addresses.iter().any(|known| known == address);
    let replica = config.replicas.iter().find(|replica| is_here(&replica.addresses));
    let vote = voters.iter().find(|(_, addresses)| is_here(addresses)).map(|(voter, _)| voter);
    let staying: Vec<_> = voters.iter().filter(|(voter, _)| Some(*voter) != vote).collect();
    if staying.is_empty() {
        return MemberStep::Refuse("it is the last voter");
    }

    // The removal of a lost voter leaves the others no worse off.
    let answering = staying.iter().filter(|(voter, _)| answers(*voter)).count();
    if vote.is_some_and(&answers) && answering * 2 <= staying.len() {
        return MemberStep::Refuse(
            "no majority of the other nodes answers; start them, or remove the lost ones first",
        );
    }

    let mut new = match replica {
        Some(replica) if replica.instance == config.primary => return MemberStep::SwitchOver,
        Some(replica) => config.with_kind(replica.instance, ReplicaKind::ReadReplica),
        None => config.clone(),
    };

    // ORDER: the note comes first, so that the node's own requests to join undo no later step.
    let ids = [replica.map(|replica| NodeId::Replica(replica.instance)), vote.map(NodeId::Vote)];
    let unnoted: Vec<_> =
        ids.into_iter().flatten().filter(|id| !voters.removals().contains(*id)).collect();
    if !unnoted.is_empty() {
        return MemberStep::NoteRemoval(unnoted);
    }

    let holds_data =
        |addresses: &[String]| config.replicas.iter().any(|replica| replica.addresses == addresses);
    if staying.iter().all(|(_, addresses)| holds_data(addresses)) {
        new.min_in_sync = setting.unwrap_or(MinInSync::Two);
    }

    if new == *config {
        if replica.is_some_and(|replica| replica.is_member) {
            return MemberStep::Wait("too few of the other members have caught up");
        }
        if vote.is_some() {
            return MemberStep::Voters(VoterChange { remove: vote, add: Vec::new() });
        }
        if let Some(replica) = replica {
            new = new.without_replica(replica.instance);
        }
    }
    propose(config, new)
}

fn propose(current: &ShardConfig, new: ShardConfig) -> MemberStep {
    if new == *current {
        return MemberStep::Done;
    }
    MemberStep::Replicas(ShardConfig { version: current.version.next(), ..new })
}

#[cfg(test)]
mod tests {
    use outrigger_net::ConfigVersion;
    use outrigger_wal::Epoch;

    use super::*;
    use crate::voters::VoterList;

    /// Nodes `a` (the primary) and `b` hold the data, and `c` votes. Their voters are 0, 1 and 2.
    fn group() -> RegisterValue {
        let replica = |(instance, address): (u128, &str)| ReplicaInfo {
            instance: InstanceId(instance),
            addresses: vec![address.to_owned()],
            is_member: true,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        };

        let config = ShardConfig {
            version: ConfigVersion(7),
            epoch: Epoch::NONE,
            primary: InstanceId(1),
            replicas: [(1, "a"), (2, "b")].map(replica).to_vec(),
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        };

        RegisterValue {
            config,
            voters: VoterList::new(["a", "b", "c"].map(|address| vec![address.to_owned()])),
        }
    }

    fn node(address: &str, instance: u128, voter: u64) -> NodeIdentity {
        let instance = InstanceId(instance);
        let voter = VoterId(voter);
        NodeIdentity { address: address.to_owned(), instance, voter, command_version: 0 }
    }

    fn admit(value: &RegisterValue, node: &NodeIdentity, added: Option<MemberKind>) -> MemberStep {
        admit_member(value, node, added, None)
    }

    /// Changes the recorded set as a primary does when all replicas have caught up.
    fn follow_kinds(config: &mut ShardConfig) {
        for replica in config.clone().replicas {
            let is_member = match replica.kind {
                ReplicaKind::ReadReplica => false,
                _ => config.may_join(replica.instance) || config.is_member(replica.instance),
            };
            let displaced = config.displaced_by(replica.instance);
            for other in &mut config.replicas {
                if other.instance == replica.instance {
                    other.is_member = is_member;
                } else if Some(other.instance) == displaced {
                    other.is_member = false;
                }
            }
        }
    }

    /// Carries out all steps. No recorded set on the way may be smaller than `smallest`.
    fn carry_out(
        mut value: RegisterValue,
        smallest: usize,
        decide: impl Fn(&RegisterValue) -> MemberStep,
    ) -> Result<RegisterValue, &'static str> {
        for _ in 0..10 {
            match decide(&value) {
                MemberStep::Done => return Ok(value),
                MemberStep::Refuse(text) => return Err(text),
                MemberStep::SwitchOver => value.config.primary = InstanceId(2),
                MemberStep::Wait(_) => follow_kinds(&mut value.config),
                MemberStep::Replicas(config) => value.config = config,
                MemberStep::NoteRemoval(ids) => value.voters = value.voters.with_removal(&ids),
                MemberStep::Voters(change) => {
                    value.voters = value.voters.change(change).unwrap().changed();
                }
            }
            assert!(value.config.members().count() >= smallest, "{value:?}");
        }

        Err("it never ends")
    }

    fn voters(value: &RegisterValue) -> Vec<(u64, String)> {
        value.voters.iter().map(|(voter, addresses)| (voter.0, addresses.join(","))).collect()
    }

    #[test]
    fn a_member_that_lost_its_files_is_replaced_by_its_new_self() {
        let fresh = node("b", 9, 99);
        let value = carry_out(group(), 2, |value| admit(value, &fresh, None)).unwrap();
        assert_eq!(voters(&value), [(0, "a".into()), (2, "c".into()), (99, "b".into())]);
        let replicas: Vec<_> =
            value.config.replicas.iter().map(|replica| replica.instance.0).collect();
        assert_eq!(replicas, [1, 9]);
        assert_eq!(value.config.kind(InstanceId(9)), Some(ReplicaKind::Full));
    }

    #[test]
    fn a_member_that_only_moved_keeps_its_vote_and_its_replica() {
        let value = carry_out(group(), 2, |value| admit(value, &node("new", 2, 1), None)).unwrap();
        assert_eq!(voters(&value), [(0, "a".into()), (1, "new".into()), (2, "c".into())]);
        assert_eq!(value.config.replica(InstanceId(2)).unwrap().addresses, ["new"]);
    }

    #[test]
    fn a_member_at_the_address_of_another_one_does_not_evict_it() {
        assert!(matches!(admit(&group(), &node("c", 2, 1), None), MemberStep::Refuse(_)));
    }

    #[test]
    fn a_stranger_is_refused_until_somebody_adds_it() {
        let stranger = node("d", 9, 99);
        assert!(matches!(admit(&group(), &stranger, None), MemberStep::Refuse(_)));
        for kind in [MemberKind::Replica, MemberKind::ReadReplica, MemberKind::Witness] {
            let value = carry_out(group(), 2, |value| admit(value, &stranger, Some(kind))).unwrap();
            let is_witness = kind == MemberKind::Witness;
            assert_eq!(value.voters.len(), if is_witness { 4 } else { 3 });
            assert_eq!(value.config.replica(InstanceId(9)).is_none(), is_witness);
        }
    }

    #[test]
    fn a_learner_is_recorded_with_the_vote_that_it_will_get() {
        let new = node("d", 9, 99);
        let added = Some(MemberKind::Replica);
        let value = carry_out(group(), 2, |value| admit(value, &new, added)).unwrap();
        assert_eq!(value.config.kind(InstanceId(9)), Some(ReplicaKind::Learner { vote: 99 }));
        assert_eq!(value.voters.len(), 3);
    }

    #[test]
    fn a_node_that_no_value_could_hold_is_refused() {
        let unwieldy = node(&"d".repeat(256), 9, 99);
        let step = admit(&group(), &unwieldy, Some(MemberKind::ReadReplica));
        assert!(matches!(step, MemberStep::Refuse(_)), "{step:?}");
    }

    #[test]
    fn a_witness_lets_a_pair_shrink_only_if_the_administrator_has_chosen_that() {
        let witness = node("d", 9, 99);
        let min_in_sync = |setting| {
            let mut value = group();
            value.config.min_in_sync = MinInSync::Two;
            let add = |value: &_| admit_member(value, &witness, Some(MemberKind::Witness), setting);
            carry_out(value, 2, add).unwrap().config.min_in_sync
        };
        assert_eq!(min_in_sync(None), MinInSync::Two);
        assert_eq!(min_in_sync(Some(MinInSync::One)), MinInSync::One);
    }

    #[test]
    fn a_node_is_removed_unless_the_others_could_not_go_on() {
        let value =
            carry_out(group(), 1, |value| remove_member(value, "b", None, |_| true)).unwrap();
        assert_eq!(voters(&value), [(0, "a".into()), (2, "c".into())]);
        assert_eq!(value.config.replicas.len(), 1);
        assert!(value.voters.removals().includes(&node("b", 2, 1)));
        assert_eq!(remove_member(&group(), "a", None, |_| true), MemberStep::SwitchOver);
        assert!(matches!(
            remove_member(&group(), "b", None, |voter| voter.0 < 2),
            MemberStep::Refuse(_)
        ));
    }
}
