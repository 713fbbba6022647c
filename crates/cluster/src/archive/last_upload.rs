//! What the archive lacks of a stopped cluster.
//!
//! The coordinator is gone by then, so each primary leaves the result of its last upload in its
//! data directory, where its agent finds it.

use std::collections::BTreeSet;

use outrigger_archive::ArchiveStatus;
use outrigger_wal::ShardId;

use super::ArchiveSettings;
use crate::agent::{ControlState, DataDirState, InstanceInventory};
use crate::catalog::CatalogState;

/// Describes each part of a stopped cluster that is not known to be in its archive, if it has one.
#[must_use]
pub fn unarchived(catalog: &CatalogState, instances: &[&InstanceInventory]) -> Vec<String> {
    let follow = match ArchiveSettings::of(catalog) {
        Ok(ArchiveSettings { location: None, .. }) => return Vec::new(),
        Ok(settings) => settings.follow,
        Err(error) => return vec![format!("an archive may lack commits, because {error}")],
    };

    let shards: BTreeSet<_> =
        catalog.instances.values().map(|row| row.shard).filter(|shard| shard.0 >= 0).collect();
    let mut lines = Vec::new();
    for shard in &shards {
        if let Some(gap) = describe_gap(last_status(&replicas_of(*shard, instances))) {
            lines.push(format!("the archive of content {shard} {gap}"));
        }
    }

    // While rows move, the archive can be restored only up to the coordinator's last cut.
    let is_expanding = catalog
        .partition_map
        .as_ref()
        .is_some_and(|map| map.moves.is_some() || map.shards != shards);
    if is_expanding && follow.is_none() {
        lines.push(
            "the archive cannot restore the last seconds before the stop, because an expansion is \
             in progress"
                .to_owned(),
        );
    }
    lines
}

fn replicas_of<'a>(shard: ShardId, instances: &[&'a InstanceInventory]) -> Vec<&'a ControlState> {
    instances
        .iter()
        .filter(|instance| instance.spec.shard == shard)
        .filter_map(|instance| match &instance.data {
            DataDirState::Replica(control) => Some(&**control),
            _ => None,
        })
        .collect()
}

/// Describes what the archive lacks of a shard. Returns `None` if it has everything.
fn describe_gap(status: Option<&ArchiveStatus>) -> Option<String> {
    Some(match status {
        Some(ArchiveStatus { is_complete: true, .. }) => return None,
        Some(ArchiveStatus { lag_bytes, restorable_until: Some(time), .. }) if *lag_bytes > 0 => {
            format!("lacks the commits after {time} ({lag_bytes} bytes of log)")
        }
        Some(_) => "cannot be reached, or is still waiting for a snapshot".to_owned(),
        None => "may lack commits, because no primary has reported its last upload".to_owned(),
    })
}

/// Returns the report of a shard's last primary, if it is certain which replica that was.
fn last_status<'a>(replicas: &[&'a ControlState]) -> Option<&'a ArchiveStatus> {
    let newest = replicas.iter().max_by_key(|replica| {
        (replica.epoch.number, replica.config.as_ref().map(|config| config.version))
    })?;

    // An in-sync replica that does not answer may have been promoted since.
    let answered: BTreeSet<_> = replicas.iter().map(|replica| replica.identity.instance).collect();
    if !newest.config.as_ref()?.members().all(|member| answered.contains(&member)) {
        return None;
    }

    let mut uploads = replicas.iter().flat_map(|replica| &replica.last_upload);
    let last = uploads.find(|upload| upload.epoch == newest.epoch)?;
    Some(&last.status)
}
