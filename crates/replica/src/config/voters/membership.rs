//! Decisions about the members of a group: which change comes next when a node joins, returns
//! without its files, moves to another address, or leaves.
//!
//! The primary repeats the decision until nothing is left to change. So an interrupted change is
//! finished by repeating the request, also on another primary. One voter changes at a time.

use outrigger_net::shard_config::{ReplicaInfo, ShardConfig};
use outrigger_wal::InstanceId;
use outrigger_wal::recover::DurableMark;

use super::{RegisterValue, VoterChange, VoterId};

/// A node as it describes itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeIdentity {
    /// Its address, `host:port`.
    pub address: String,
    /// The id of its replica, which a witness has too.
    pub instance: InstanceId,
    /// The id of its vote. A node that lost its files has a new one.
    pub voter: VoterId,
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
    /// Propose this configuration.
    Replicas(ShardConfig),
    /// The change is impossible, for this reason.
    Refuse(&'static str),
}

/// Decides the next step to make a node a member. `added` says whether a new node holds the data;
/// without it, only a node that replaces a member, or is one, is accepted.
pub fn admit(value: &RegisterValue, node: &NodeIdentity, added: Option<bool>) -> MemberStep {
    let RegisterValue { config, voters } = value;
    if voters.is_changing() {
        return MemberStep::Wait("another change of the voters is pending");
    }
    let is_here = |addresses: &[String]| addresses.contains(&node.address);
    let addresses = vec![node.address.clone()];
    let replaced = voters.iter().find(|(voter, at)| is_here(at) && *voter != node.voter);
    let replaced = replaced.map(|(voter, _)| voter);
    let add = Some((node.voter, addresses.clone()));
    match (voters.addresses(node.voter), replaced) {
        (Some(at), None) if at == addresses => {}
        (Some(_), None) => {
            return MemberStep::Voters(VoterChange { remove: Some(node.voter), add });
        }
        // Only a new node proves that the old one at its address is gone. Two members may merely
        // have each other's disks.
        (Some(_), Some(_)) => {
            return MemberStep::Refuse(
                "another member has this address; move this node to a free one first",
            );
        }
        (None, None) if added.is_none() => {
            return MemberStep::Refuse("it is no member of the group; add it first");
        }
        (None, remove) => return MemberStep::Voters(VoterChange { remove, add }),
    }
    let is_replaced =
        |replica: &ReplicaInfo| is_here(&replica.addresses) && replica.instance != node.instance;
    let replaced = config.replicas.iter().find(|replica| is_replaced(replica));
    if replaced.is_some_and(|replica| replica.in_sync) {
        return MemberStep::Wait("the replica that it replaces still counts as in sync");
    }
    let own = config.replica(node.instance);
    let holds_data = replaced.is_some() || own.is_some() || added == Some(true);
    if !holds_data || (replaced.is_none() && own.is_some_and(|own| own.addresses == addresses)) {
        return MemberStep::Done;
    }
    let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
    new.replicas.retain(|replica| !is_replaced(replica));
    match new.replicas.iter_mut().find(|replica| replica.instance == node.instance) {
        Some(own) => own.addresses = addresses,
        None => new.replicas.push(ReplicaInfo {
            instance: node.instance,
            addresses,
            in_sync: false,
            excluded: false,
            durable: DurableMark::NONE,
        }),
    }
    MemberStep::Replicas(new)
}

/// Decides the next step to remove the node at this address.
pub fn remove(value: &RegisterValue, address: &str) -> MemberStep {
    let RegisterValue { config, voters } = value;
    if voters.is_changing() {
        return MemberStep::Wait("another change of the voters is pending");
    }
    let is_here = |addresses: &[String]| addresses.iter().any(|at| at == address);
    if let Some(replica) = config.replicas.iter().find(|replica| is_here(&replica.addresses)) {
        if replica.in_sync || replica.instance == config.primary {
            return MemberStep::Wait("its replica is in sync; shut the node down first");
        }
        let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
        new.replicas.retain(|other| other.instance != replica.instance);
        return MemberStep::Replicas(new);
    }
    match voters.iter().find(|(_, addresses)| is_here(addresses)) {
        Some(_) if voters.len() == 1 => MemberStep::Refuse("it is the last voter"),
        Some((voter, _)) => MemberStep::Voters(VoterChange { remove: Some(voter), add: None }),
        None => MemberStep::Done,
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::shard_config::{CommitRule, ConfigVersion};
    use outrigger_wal::Epoch;

    use super::*;
    use crate::config::voters::VoterList;

    /// Nodes `a` (the primary) and `b` hold the data, and `c` votes. Their voters are 0, 1 and 2.
    fn group() -> RegisterValue {
        let replica = |(instance, address): (u128, &str)| ReplicaInfo {
            instance: InstanceId(instance),
            addresses: vec![address.to_owned()],
            in_sync: true,
            excluded: false,
            durable: DurableMark::NONE,
        };
        let config = ShardConfig {
            version: ConfigVersion(7),
            epoch: Epoch::NONE,
            primary: InstanceId(1),
            replicas: [(1, "a"), (2, "b")].map(replica).to_vec(),
            commit_rule: CommitRule::AllInSync,
            accepted_loss: None,
        };
        RegisterValue {
            config,
            voters: VoterList::new(["a", "b", "c"].map(|at| vec![at.to_owned()])),
        }
    }

    fn node(address: &str, instance: u128, voter: u64) -> NodeIdentity {
        let (instance, voter) = (InstanceId(instance), VoterId(voter));
        NodeIdentity { address: address.to_owned(), instance, voter }
    }

    /// Carries out all steps, as a primary that drops the silent `b` from the in-sync set.
    fn carry_out(
        mut value: RegisterValue,
        decide: impl Fn(&RegisterValue) -> MemberStep,
    ) -> Result<RegisterValue, &'static str> {
        for _ in 0..10 {
            match decide(&value) {
                MemberStep::Done => return Ok(value),
                MemberStep::Refuse(text) => return Err(text),
                MemberStep::Wait(_) => value.config.replicas[1].in_sync = false,
                MemberStep::Replicas(config) => value.config = config,
                MemberStep::Voters(change) => {
                    let pending = value.voters.change(change).unwrap();
                    let voters = pending.iter().map(|(id, at)| (id, at.to_vec()));
                    value.voters = VoterList::from_iter(voters);
                }
            }
        }
        Err("it never ends")
    }

    fn voters(value: &RegisterValue) -> Vec<(u64, String)> {
        value.voters.iter().map(|(voter, at)| (voter.0, at.join(","))).collect()
    }

    #[test]
    fn a_member_that_lost_its_files_is_replaced_by_its_new_self() {
        let fresh = node("b", 9, 99);
        let value = carry_out(group(), |value| admit(value, &fresh, None)).unwrap();
        assert_eq!(voters(&value), [(0, "a".into()), (2, "c".into()), (99, "b".into())]);
        let replicas: Vec<_> = value.config.replicas.iter().map(|one| one.instance.0).collect();
        assert_eq!(replicas, [1, 9]);
        assert!(!value.config.is_in_sync(InstanceId(9)), "it has no data yet");
    }

    #[test]
    fn a_member_that_only_moved_keeps_its_vote_and_its_replica() {
        let value = carry_out(group(), |value| admit(value, &node("new", 2, 1), None)).unwrap();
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
        for holds_data in [false, true] {
            let value = carry_out(group(), |value| admit(value, &stranger, Some(holds_data)));
            let value = value.unwrap();
            assert_eq!(value.voters.len(), 4);
            assert_eq!(value.config.replica(InstanceId(9)).is_some(), holds_data);
        }
    }

    #[test]
    fn a_node_that_was_shut_down_is_removed() {
        let value = carry_out(group(), |value| remove(value, "b")).unwrap();
        assert_eq!(voters(&value), [(0, "a".into()), (2, "c".into())]);
        assert_eq!(value.config.replicas.len(), 1);
        assert!(matches!(remove(&group(), "a"), MemberStep::Wait(_)), "the primary is running");
    }
}
