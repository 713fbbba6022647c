//! Tracks the voters that have moved to an address which the group has not recorded yet.
//!
//! Only a primary can record a new address, but choosing a primary may require the voter that has
//! moved. So a node also contacts each voter at the address where that voter was last seen. This
//! applies only if an administrator has declared the move with `previous_address`. Otherwise the
//! voter could be a copy, and the copy and the original could each complete a different majority.

use std::collections::BTreeMap;

use outrigger_replica::internals::voters::VoterId;
use outrigger_wal::ClusterId;

use super::description::Description;

#[derive(Default, Debug)]
pub(super) struct Moves(BTreeMap<VoterId, Move>);

#[derive(Debug)]
struct Move {
    from: String,
    to: String,
}

impl Moves {
    /// Remembers where a node is, if it belongs to `group` and reports that it has moved.
    pub(super) fn note(&mut self, group: Option<ClusterId>, node: &Description) {
        if let (Some(voter), Some(from)) = (node.voter(), node.previous_address.clone())
            && node.group() == group
        {
            self.0.insert(voter, Move { from, to: node.address.clone() });
        }
    }

    /// Returns the address to which a vote has moved from its recorded ones.
    pub(super) fn destination(&self, voter: VoterId, recorded: &[String]) -> Option<String> {
        let Move { from, to } = self.0.get(&voter)?;
        (recorded.contains(from) && !recorded.contains(to)).then(|| to.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::super::bootstrap::tests::member;
    use super::*;

    /// Returns where the vote of "b" is also asked, after it was seen at "new".
    fn destination(previous_address: Option<&str>, recorded: &str) -> Option<String> {
        let node = Description {
            address: "new".to_owned(),
            previous_address: previous_address.map(str::to_owned),
            ..member("b", 1, true)
        };

        let mut moves = Moves::default();
        moves.note(node.group(), &node);
        moves.destination(node.voter()?, &[recorded.to_owned()])
    }

    #[test]
    fn a_vote_is_asked_elsewhere_only_if_it_has_left_its_recorded_address() {
        assert_eq!(destination(Some("b"), "b").as_deref(), Some("new"));
        assert_eq!(destination(None, "b"), None, "it may be a copy");
        assert_eq!(destination(Some("b"), "newer"), None, "another process has taken its place");
    }
}
