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
    let follow = match ArchiveSettings::of(catalog) {
        Ok(ArchiveSettings { location: None, .. }) => return Vec::new(),
        Ok(settings) => settings.follow,
        Err(error) => return vec![format!("an archive may lack commits, because {error}")],
    };

    let shards: BTreeSet<_> =
        catalog.instances.values().map(|row| row.shard).filter(|shard| shard.0 >= 0).collect();
    let mut lines = Vec::new();
    for shard in &shards {
        let replicas = instances.iter().filter_map(|instance| match &instance.data {
            DataDirState::Replica(control) if instance.spec.shard == *shard => Some(&**control),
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

    if follow.is_none()
        && let Some(map) = &catalog.partition_map
        && (map.moves.is_some() || map.shards != shards)
    {
        lines.push("during an expansion, the archive cannot restore the last seconds".to_owned());
    }
    lines
}

/// Returns the report of a shard's last primary, if it is certain which replica that was.
fn last_status<'a>(replicas: &[&'a ControlState]) -> Option<&'a ArchiveStatus> {
    let version = |replica: &ControlState| replica.config.as_ref().map(|config| config.version);
    let newest = replicas.iter().max_by_key(|replica| (replica.epoch.number, version(replica)))?;

    // An in-sync replica that does not answer may have been promoted since.
    let answers = |instance| replicas.iter().any(|replica| replica.identity.instance == instance);
    if !newest.config.as_ref()?.members().all(answers) {
        return None;
    }

    let mut uploads = replicas.iter().flat_map(|replica| &replica.last_upload);
    let last = uploads.find(|upload| upload.epoch == newest.epoch)?;
    Some(&last.status)
}
