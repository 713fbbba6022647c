//! What every change of the catalog preserves.
//!
//! A checkpoint or a restored catalog comes from outside and may contain anything. So the assertion
//! is not that a catalog is consistent, but that no change makes a consistent one inconsistent.

use std::collections::BTreeSet;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::{Rule, Rules};

use super::state::{CatalogState, is_segment_size};
use super::tables::MAX_HISTORY;

impl CatalogState {
    /// Returns the first way in which the tables contradict each other, if there is one.
    pub(crate) fn find_inconsistency(&self) -> Option<&'static str> {
        self.find_inconsistent_instance()
            .or_else(|| self.find_inconsistent_shard())
            .or_else(|| self.find_inconsistent_table())
    }

    fn find_inconsistent_instance(&self) -> Option<&'static str> {
        let mut instances = BTreeSet::new();
        for row in self.instances.values() {
            if !self.hosts.contains_key(&row.host) {
                return Some("an instance is on an unknown host");
            }
            if !instances.insert(row.instance) {
                return Some("two rows describe the same instance");
            }
        }
        None
    }

    fn find_inconsistent_shard(&self) -> Option<&'static str> {
        let mut replicas = BTreeSet::new();
        for entry in self.shards.values() {
            let Some(config) = entry.register.config() else {
                return Some("a shard has no configuration");
            };
            if config.members().next().is_none() {
                return Some("a shard has no replica in sync");
            }
            if !is_segment_size(entry.segment_bytes) {
                return Some("a shard has an invalid segment size");
            }

            for replica in &config.replicas {
                if !replicas.insert(replica.instance) {
                    return Some("an instance has two replicas");
                }
            }
        }
        None
    }

    /// Checks the partition map, the operations and the history.
    fn find_inconsistent_table(&self) -> Option<&'static str> {
        if let Some(map) = &self.partition_map
            && map.shards.iter().any(|shard| !self.shards.contains_key(shard))
        {
            return Some("the partition map assigns rows to an unknown shard");
        }
        if self.operations.iter().any(|operation| operation.id > self.last_operation) {
            return Some("the id of an operation would be given out again");
        }
        if self.history.len() > MAX_HISTORY {
            return Some("the history exceeds its limit");
        }

        None
    }
}

/// Checks the configurations of a shard before and after a successful compare-and-swap.
pub(super) fn check_succession(before: &ShardConfig, after: &ShardConfig, rules: Rules) {
    // A repeated proposal succeeds without changing anything.
    if before == after {
        return;
    }

    debug_assert_eq!(after.version, before.version.next(), "a version was skipped or reused");

    if after.primary != before.primary || after.epoch != before.epoch {
        debug_assert!(after.epoch.number > before.epoch.number, "an epoch number was reused");
    }

    let accepts_loss = after.accepted_loss != before.accepted_loss;
    if after.primary != before.primary && !accepts_loss && rules.enforces(Rule::S3Member) {
        debug_assert!(before.is_member(after.primary), "a replica was promoted out of sync");
    }
}
