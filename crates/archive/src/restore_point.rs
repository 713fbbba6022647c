//! Creation and deletion of restore points.
//!
//! A new restore point is first pinned in the manifest of every shard, and only then listed in the
//! cluster manifest. Retention keeps pinned positions, so every listed point can be restored.
//!
//! The cluster manifest counts deletions, to resolve races with creations. A creation fails if the
//! count changes while it runs, and a deletion removes only pins that record a lower count, meaning
//! that their creation began before the deletion.

use std::time::{Duration, Instant};

use outrigger_wal::ClusterId;

use crate::archive::Archive;
use crate::cluster_manifest::{ClusterManifest, RestorePoint};
use crate::error::{ArchiveError, Result};
use crate::manifest::Pin;
use crate::target::Target;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Archive {
    /// Records a restore point, if all its positions can be restored by now.
    ///
    /// # Errors
    /// [`ArchiveError::NotRestorable`] if not, and [`ArchiveError::Config`] if the name is taken.
    pub fn try_create_point(&self, cluster: ClusterId, point: &RestorePoint) -> Result<()> {
        Target::check_name(&point.name)?;
        let before = self.cluster_manifest()?;
        check_free(&before, point)?;

        let lags = |shard| {
            ArchiveError::NotRestorable(format!(
                "no restore point was created, because content {shard} is not archived that far; \
                 check the status of the archive, and try again"
            ))
        };

        // All shards are checked first, because a pin without its point would keep log for ever.
        for (shard, position) in &point.cut.positions {
            if !self.manifest(*shard)?.restores(*position) {
                return Err(lags(shard));
            }
        }

        for (shard, position) in &point.cut.positions {
            let pin =
                Pin { name: point.name.clone(), position: *position, deletions: before.deletions };
            let manifest = self.change_as(cluster, *shard, |manifest| {
                if !manifest.pins.contains(&pin) && manifest.restores(*position) {
                    manifest.pins.push(pin.clone());
                }
            })?;
            if !manifest.pins.contains(&pin) {
                return Err(lags(shard));
            }
        }

        self.change_cluster(cluster, |manifest| {
            check_free(manifest, point)?;
            if manifest.points.contains(point) {
                return Ok(());
            }
            if manifest.deletions != before.deletions {
                let cause =
                    "no restore point was created, because one was deleted meanwhile; try again";
                return Err(ArchiveError::NotRestorable(cause.to_owned()));
            }

            manifest.points.push(point.clone());
            Ok(())
        })?;
        Ok(())
    }

    /// As [`Self::try_create_point`], but waits for the uploads.
    ///
    /// # Errors
    /// As [`Self::try_create_point`], after `max_wait`.
    pub fn create_point(
        &self,
        cluster: ClusterId,
        point: &RestorePoint,
        max_wait: Duration,
    ) -> Result<()> {
        let began = Instant::now();
        loop {
            match self.try_create_point(cluster, point) {
                Err(ArchiveError::NotRestorable(_)) if began.elapsed() < max_wait => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                result => return result,
            }
        }
    }

    /// Deletes a restore point, or what an interrupted creation has left. Returns whether there
    /// was either. Retention removes its objects later.
    ///
    /// # Errors
    /// A manifest cannot be replaced. The call can be repeated.
    pub fn delete_point(&self, name: &str) -> Result<bool> {
        let before = self.cluster_manifest()?;

        // ORDER: the restore point is removed before its pins.
        let after = self.with_reserve(|| {
            self.change_cluster(before.cluster, |manifest| {
                manifest.deletions = manifest.deletions.saturating_add(1);
                manifest.points.retain(|point| point.name != name);
                Ok(())
            })
        })?;

        let mut is_found = before.points.iter().any(|point| point.name == name);
        let is_deleted = |pin: &Pin| pin.name == name && pin.deletions < after.deletions;
        for shard in before.shards().union(&after.shards()) {
            self.with_reserve(|| {
                self.change(*shard, |manifest| {
                    is_found |= manifest.pins.iter().any(is_deleted);
                    manifest.pins.retain(|pin| !is_deleted(pin));
                })
            })?;
        }
        Ok(is_found)
    }
}

fn check_free(manifest: &ClusterManifest, point: &RestorePoint) -> Result<()> {
    if manifest.points.iter().any(|other| other.name == point.name && other != point) {
        return Err(ArchiveError::Config(format!(
            "the restore point {} exists already; choose another name",
            point.name
        )));
    }
    Ok(())
}
