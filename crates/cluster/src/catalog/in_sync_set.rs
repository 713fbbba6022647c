//! The last change of each shard's in-sync set, which the agents keep in their backups.
//!
//! No primary is chosen by it. The plan of a forced recovery shows it, so that an administrator can
//! tell a survivor that has every commit from one that has been out of sync for a week.

use std::collections::BTreeSet;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

use super::state::CatalogState;
use super::tables::Dbid;

/// The replicas of a shard that are in sync.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InSyncSet {
    pub members: BTreeSet<Dbid>,
    /// The first configuration with these members.
    pub version: ConfigVersion,
    /// When that was recorded, in microseconds UTC.
    pub since: u64,
}

impl CatalogState {
    /// Takes note of a configuration that was recorded at the time `at`.
    pub(crate) fn note_in_sync_set(&mut self, at: u64, shard: ShardId, config: &ShardConfig) {
        let members = config.members().filter_map(|member| Some(self.row_of(member)?.0)).collect();
        let is_known = self.in_sync_sets.get(&shard).is_some_and(|set| set.members == members);
        let has_had_primary = config.epoch.number > 0;
        if is_known || !has_had_primary {
            return;
        }

        self.in_sync_sets.insert(shard, InSyncSet { members, version: config.version, since: at });

        // Most swaps leave the agents' backups as they are, but this one changes them.
        self.revision = self.revision.saturating_add(1);
    }
}
