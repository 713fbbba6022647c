//! What the archive lacks of a stopped cluster.
//!
//! The coordinator is gone by then, so each primary leaves the result of its last upload in its
//! data directory, where its agent finds it.

use std::collections::BTreeSet;

use outrigger_archive::ArchiveStatus;

use super::ArchiveSettings;
use crate::agent::{ControlState, DataDirState, InstanceInventory};
use crate::catalog::CatalogState;

/// Describes each part of a stopped cluster that is not known to be in its archive, if it has one.
#[must_use]
pub fn unarchived(catalog: &CatalogState, instances: &[&InstanceInventory]) -> Vec<String> {
    let ArchiveSettings { location: Some(_), follow, .. } = ArchiveSettings::of(catalog) else {
        return Vec::new();
    };

    let shards: BTreeSet<_> =
        catalog.instances.values().map(|it| it.shard).filter(|it| it.0 >= 0).collect();
    let mut lines = Vec::new();
    for shard in &shards {
        let replicas = instances.iter().filter_map(|it| match &it.data {
            DataDirState::Replica(control) if it.spec.shard == *shard => Some(&**control),
            _ => None,
        });
        let lack = match last_status(&replicas.collect::<Vec<_>>()) {
            Some(ArchiveStatus { is_complete: true, .. }) => continue,
            Some(ArchiveStatus { lag_bytes, restorable_until: Some(time), .. })
                if *lag_bytes > 0 =>
            {
                format!("lacks the commits after {time} ({lag_bytes} bytes of log)")
            }
            Some(_) => "cannot be reached, or waits for a snapshot".to_owned(),
            None => "may lack commits, because no primary has reported its last upload".to_owned(),
        };
        lines.push(format!("the archive of content {shard} {lack}"));
    }

    let map = catalog.partition_map.as_ref().filter(|_| follow.is_none());
    if map.is_some_and(|map| map.moves.is_some() || map.shards != shards) {
        lines.push("during an expansion, the archive cannot restore the last seconds".to_owned());
    }
    lines
}

/// Returns the report of a shard's last primary. A silent replica in sync may have succeeded it.
fn last_status<'a>(replicas: &[&'a ControlState]) -> Option<&'a ArchiveStatus> {
    let newest = replicas.iter().max_by_key(|it| (it.epoch.number, it.version))?;
    let answers = |instance| replicas.iter().any(|it| it.identity.instance == instance);
    let last =
        replicas.iter().flat_map(|it| &it.last_upload).find(|it| it.epoch == newest.epoch)?;
    newest.config.as_ref()?.in_sync_set().all(answers).then_some(&last.status)
}
