//! The setting `min_in_sync`, which every data shard records in its configuration.

use outrigger_net::{Copies, MinInSync, ShardConfig};

use super::replica_changes::operator_swap;
use crate::catalog::{CatalogState, Change};

pub(super) const SETTING: &str = "min_in_sync";

/// Returns the minimum size of the in-sync set for a value of the setting.
pub(super) fn from_setting(setting: u64) -> MinInSync {
    MinInSync::new(Copies::Count(u8::try_from(setting).unwrap_or(u8::MAX).max(1)))
}

/// Returns the changes that give every shard this minimum, or why writes would stop with it.
pub(super) fn changes(state: &CatalogState, setting: u64) -> Result<Vec<Change>, String> {
    let copies = from_setting(setting).copies;
    let mut changes = Vec::new();
    for shard in state.data_shards() {
        let config = state.shards.get(&shard).and_then(|row| row.register.config());
        let Some(config) = config else { continue };
        if config.min_in_sync.copies == copies {
            continue;
        }

        let seen = config.version;
        let min_in_sync = MinInSync { copies, ..config.min_in_sync };
        let new = ShardConfig { version: seen.next(), min_in_sync, ..config.clone() };
        if new.missing_copies() > 0 {
            return Err(format!("content {shard} has no mirror in sync; recover it first"));
        }

        changes.push(operator_swap(shard, seen, new));
    }

    Ok(changes)
}
