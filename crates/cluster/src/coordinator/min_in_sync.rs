//! The setting `min_in_sync`: on how many replicas a write must be before it is acknowledged.
//!
//! A primary takes the value from its shard's configuration, so a change of the setting is a change
//! of every data shard's configuration.

use outrigger_net::{MinInSync, ShardConfig};
use outrigger_replica::internals::Denial;

use super::replica_changes::operator_swap;
use crate::catalog::{CatalogState, Change};

pub(super) const SETTING: &str = "min_in_sync";

pub(super) const fn from_setting(setting: u64) -> MinInSync {
    if setting > 1 { MinInSync::Two } else { MinInSync::One }
}

/// Returns the changes that give every shard this minimum, or why a shard would not keep it.
pub(super) fn changes(state: &CatalogState, setting: u64) -> Result<Vec<Change>, Denial> {
    let min_in_sync = from_setting(setting);
    let mut changes = Vec::new();
    for shard in state.data_shards() {
        let config = state.shards.get(&shard).and_then(|row| row.register.config());
        let Some(config) = config else { continue };
        if config.min_in_sync == min_in_sync {
            continue;
        }

        let seen = config.version;
        let new = ShardConfig { version: seen.next(), min_in_sync, ..config.clone() };
        let lacks_mirror = config.replicas.len() > 1 && config.members().count() == 1;
        if min_in_sync == MinInSync::Two && lacks_mirror {
            return Err(format!("content {shard} has no mirror in sync; recover it first").into());
        }

        changes.push(operator_swap(shard, seen, new));
    }

    Ok(changes)
}
