//! Detects that two groups claim one address, as after a second bootstrap on a wiped node.
//!
//! A member finds the other group when it looks at a voter that does not answer. That look
//! introduces it, so the node at the address looks back. Both only report what they find, because
//! neither can tell a second bootstrap from an address that was merely reused.

use outrigger_replica::internals::voters::RegisterValue;

use super::NodeCore;
use super::description::Description;
use super::tasks::Task;
use crate::error::{Error, ErrorKind};

impl NodeCore {
    /// Asks who has introduced itself, if that is no member of this node's group.
    pub(super) fn look_at_introducer(&mut self, address: &String) {
        if self.open_replica.is_some()
            && !lists(self.newest_value(), address)
            && !self.tasks.is_waiting(Task::Introducer)
        {
            self.describe_all(Task::Introducer, [address.clone()]);
        }
    }

    /// Takes note of a node of another group, whichever task has asked it.
    pub(super) fn watch_for_conflict(&mut self, node: &Description) {
        let Some(own) = self.group() else { return };
        let Some(group) = node.group().filter(|group| !group.is_same_cluster(own)) else { return };

        let address = &node.address;
        let message = if lists(self.newest_value(), address) {
            format!(
                "{address} is a member of this group {own}, but a node of group {group} answers \
                 there; if it has bootstrapped a second group by mistake, keep clients away from \
                 it, save what they wrote there, and start it with an empty directory and without \
                 `init`. If the address was reused, remove that member"
            )
        } else if lists(node.accepted().as_ref(), &self.options.address) {
            format!(
                "{address} of group {group} expects a member at this node's address, but this node \
                 belongs to group {own}; if it has bootstrapped a second group by mistake, keep \
                 clients away from it, save what they wrote here, and start it with an empty \
                 directory and without `init`. If the address was reused, remove it from group \
                 {group}"
            )
        } else {
            return;
        };

        // The first message stays, so that several nodes of one group cause only one warning.
        let shown = self.address_conflicts.remove(&group);
        let error = shown.unwrap_or_else(|| Error::new(ErrorKind::Config, message));
        self.address_conflicts.record(group, error, self.now);
    }

    pub(super) fn address_conflict(&self) -> Option<&Error> {
        self.address_conflicts.iter().next().map(|(_, error)| error)
    }
}

fn lists(value: Option<&RegisterValue>, address: &String) -> bool {
    value.is_some_and(|value| value.members().contains(address))
}
