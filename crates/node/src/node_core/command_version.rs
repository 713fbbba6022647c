//! The version of the embedder's commands that every replica of a group can apply.
//!
//! A committed command that a replica cannot decode stops that replica, so one early write during
//! an upgrade could stop a majority. As with etcd's cluster version, each replica therefore
//! announces what it can apply, and the primary accepts no write that requires more than the
//! lowest.
//!
//! The versions are part of the recorded configuration. If the primary had to ask for them, it
//! would not know the version of a dead member, and would refuse writes after every failover. A
//! replica enters the configuration together with its version, so none is ever unknown. A witness
//! applies nothing, and has no version until it becomes a replica.

use outrigger_net::ShardConfig;
use outrigger_wal::InstanceId;

use super::event::{MemberChange, Request};
use super::tasks::{Answers, PollPause, Task};
use super::{NodeCore, Phase};

impl NodeCore {
    /// Returns the highest version that a write may require; `None` until the node has learned a
    /// recorded configuration, which a primary has before it serves.
    pub(super) fn lowest_command_version(&self) -> Option<u32> {
        let config = &self.recorded.as_ref()?.config;
        lowest(config, self.options.instance, self.options.program.command_version)
    }

    pub(super) fn watch_command_version(&mut self) {
        if self.must_announce() && !self.tasks.is_waiting(Task::Announcement) {
            self.tasks.sleep_until(Task::Announcement, self.now);
        }
    }

    /// Asks the primary, which may be this node, to look at this node and to record what it finds.
    /// The request carries no version, so a late one of an earlier process cannot undo a rollback.
    pub(super) fn announce_command_version(&mut self, answers: Option<Answers>) {
        if answers.is_some() {
            // Only the recorded value shows whether the request has worked, so the answer is
            // ignored.
            self.sleep(Task::Announcement, PollPause::LONGEST);
        } else if self.must_announce() {
            let change = MemberChange::Rejoin { address: self.options.address.clone() };
            let primary = self.routing_state().primary();
            let limit = self.options.write_timeout;
            self.ask(Task::Announcement, primary, &Request::Change(change), limit);
        }
    }

    /// Returns whether the group has recorded another version for this node. Only a member
    /// announces, because a node in any other phase may be a copy, or is about to be recorded
    /// anyway.
    pub(super) fn must_announce(&self) -> bool {
        let Phase::Member = &self.phase else { return false };
        let Some(value) = &self.recorded else { return false };

        let own = value.config.replica(self.options.instance);
        own.is_some_and(|replica| replica.command_version != self.options.program.command_version)
    }
}

/// Returns the lowest version of all replicas. The rollback of the node `me` counts before it is
/// recorded, and its upgrade only afterwards, so that a failover does not take an upgrade back.
fn lowest(config: &ShardConfig, me: InstanceId, own_version: u32) -> Option<u32> {
    let versions = config.replicas.iter().filter(|replica| !replica.excluded).map(|replica| {
        if replica.instance == me {
            replica.command_version.min(own_version)
        } else {
            replica.command_version
        }
    });
    versions.min()
}

#[cfg(test)]
mod tests {
    use super::super::Description;
    use super::super::bootstrap::first_value;
    use super::super::bootstrap::tests::empty;
    use super::*;

    #[test]
    fn a_replica_counts_its_own_rollback_at_once_and_its_upgrade_when_it_is_recorded() {
        let nodes = [("a", 2), ("b", 3), ("c", 0)]
            .map(|(address, command_version)| Description { command_version, ..empty(address, 1) });
        let config = first_value(&nodes.each_ref(), 2).config;
        let [replica, _, witness] = nodes.map(|node| InstanceId(node.instance));

        assert_eq!(lowest(&config, replica, 1), Some(1));
        assert_eq!(lowest(&config, replica, 3), Some(2));
        assert_eq!(lowest(&config, witness, 0), Some(2));
    }
}
