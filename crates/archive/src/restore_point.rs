//! Creation and deletion of restore points.
//!
//! Each shard's manifest pins its position before the cluster's manifest names the point. So a
//! listed point can be restored, and retention cannot overtake its creation.

use std::time::{Duration, Instant};

use outrigger_wal::ClusterId;

use crate::archive::Archive;
use crate::cluster_manifest::{ClusterManifest, RestorePoint};
use crate::error::{ArchiveError, Result};
use crate::target::Target;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Archive {
    /// Records a restore point, if all its positions can be restored by now.
    ///
    /// # Errors
    /// [`ArchiveError::NotRestorable`] if not, and [`ArchiveError::Config`] if the name is taken.
    pub fn try_create_point(&self, cluster: ClusterId, point: &RestorePoint) -> Result<()> {
        Target::check_name(&point.name)?;
        check_free(&self.cluster_manifest()?, point)?;
        let lags = |shard| {
            ArchiveError::NotRestorable(format!(
                "no restore point was created, because content {shard} is not archived that far; \
                 check the status of the archive, and try again"
            ))
        };
        // A pin that no point follows would keep its log for ever.
        for (shard, position) in &point.cut.positions {
            self.manifest(*shard)?
                .windows()
                .find(|it| it.contains(*position))
                .ok_or_else(|| lags(shard))?;
        }
        for (shard, position) in &point.cut.positions {
            let pin = (point.name.clone(), *position);
            let manifest = self.change(*shard, |manifest| {
                if !manifest.pins.contains(&pin)
                    && manifest.windows().any(|it| it.contains(*position))
                {
                    manifest.pins.push(pin.clone());
                }
            })?;
            if !manifest.pins.contains(&pin) {
                return Err(lags(shard));
            }
        }
        self.change_cluster(cluster.0, |manifest| {
            check_free(manifest, point)?;
            if !manifest.points.contains(point) {
                manifest.points.push(point.clone());
            }
            Ok(())
        })
    }

    /// As [`Self::try_create_point`], but waits for the uploads.
    ///
    /// # Errors
    /// The same, after `max_wait`.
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

    /// Deletes a restore point, or what an interrupted creation has left. Returns whether it was
    /// listed. Retention removes its objects later.
    ///
    /// # Errors
    /// A manifest cannot be replaced. The call can be repeated.
    pub fn delete_point(&self, name: &str) -> Result<bool> {
        let before = self.cluster_manifest()?;
        // ORDER: the point is gone before its pins are.
        self.change_cluster(before.cluster, |manifest| {
            manifest.points.retain(|point| point.name != name);
            Ok(())
        })?;
        for shard in before.periods.last().iter().flat_map(|period| &period.layout.shards) {
            self.change(*shard, |manifest| manifest.pins.retain(|(of, _)| of != name))?;
        }
        Ok(before.points.iter().any(|point| point.name == name))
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
