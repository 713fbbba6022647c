//! Quorum calculation: the highest value, such as an LSN, that a majority of the members has
//! reached.
//!
//! The primary is part of every majority. While the recorded set changes, a value counts only if a
//! majority of the old set and one of the new set have reached it, as in Raft's joint consensus
//! (S2, S4).

use outrigger_net::ShardConfig;
use outrigger_wal::InstanceId;

use super::membership::SetChange;
use super::{Peer, Peers};
use crate::rules::Rule;

impl Peers {
    /// Returns the highest value that this replica and enough others have reached for a commit.
    /// `own` is the value of this replica, and `value_of` tells that of another one.
    pub(super) fn reached<T: Ord + Copy + Default>(
        &self,
        config: &ShardConfig,
        own: T,
        value_of: impl Fn(InstanceId, &Peer) -> T,
    ) -> T {
        let in_old_set = self.reached_in(config.members(), own, &value_of);
        let Some(change) = &self.change else { return in_old_set };

        let in_new_set = self.reached_after(change, config, own, &value_of);
        if !self.rules.enforces(Rule::S2Shrink) && change.joins.is_none() {
            return in_new_set;
        }
        if !self.rules.enforces(Rule::S4Wait) {
            return in_old_set;
        }
        in_old_set.min(in_new_set)
    }

    /// Returns the highest value that a majority of the set after `change` has reached.
    pub(super) fn reached_after<T: Ord + Copy + Default>(
        &self,
        change: &SetChange,
        config: &ShardConfig,
        own: T,
        value_of: impl Fn(InstanceId, &Peer) -> T,
    ) -> T {
        let staying = config.members().filter(|member| Some(*member) != change.leaves);
        self.reached_in(staying.chain(change.joins), own, &value_of)
    }

    /// This runs for every acknowledgement and sets are small, so it counts instead of sorting.
    pub(super) fn reached_in<T: Ord + Copy + Default>(
        &self,
        members: impl Iterator<Item = InstanceId> + Clone,
        own: T,
        value_of: &impl Fn(InstanceId, &Peer) -> T,
    ) -> T {
        let mirrors = members.filter(|member| *member != self.me);
        let mut needed = mirrors.clone().count().div_ceil(2);
        if !self.rules.enforces(Rule::S1Majority) {
            needed = needed.saturating_sub(1);
        }
        if needed == 0 {
            return own;
        }

        let values = mirrors.filter_map(|mirror| Some(value_of(mirror, self.get(mirror)?)));
        let is_reached =
            |value: &T| values.clone().filter(|other| other >= value).count() >= needed;
        let highest = values.clone().filter(is_reached).max();
        highest.unwrap_or_default().min(own)
    }

    /// Returns whether a replica counts for commits: it is a member, or is joining.
    pub(in crate::core) fn counts(&self, config: &ShardConfig, instance: InstanceId) -> bool {
        config.is_member(instance) || self.joining() == Some(instance)
    }

    /// Returns whether commits wait for this very replica, because too few others stream.
    pub(in crate::core) fn is_needed(&self, config: &ShardConfig, instance: InstanceId) -> bool {
        let stands_in = |other, peer: &Peer| other != instance && peer.is_streaming();
        self.counts(config, instance) && !self.reached(config, true, stands_in)
    }
}
