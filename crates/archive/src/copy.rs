//! Support for copies that a tool such as `rsync` has made of a live archive.
//!
//! The tool lists the objects first and reads the manifests later, so the copied manifests may
//! refer to uploads that the copy lacks. This looks exactly like data loss. An archive therefore
//! records the location at which it is written, and its newest objects may be missing only if it is
//! read from another location.

use crate::archive::Archive;
use crate::error::Result;
use crate::health::HealthRecord;
use crate::manifest::Manifest;

impl Archive {
    /// Records the location at which the archive is written, if the store can identify locations.
    pub(crate) fn mark_home(&self) -> Result<HealthRecord> {
        let Some(place) = self.objects.place() else { return self.health() };
        self.change_health(|health| health.home = Some(place))
    }

    /// Returns whether the archive is known to have been written elsewhere.
    pub(crate) fn is_copy(&self) -> bool {
        let Some(place) = self.objects.place() else { return false };
        let Ok(health) = self.health() else { return false };
        health.home.is_some_and(|home| home != place)
    }

    /// Removes the newest uploads from a manifest if they were not copied, and returns whether that
    /// removed any log. Objects that are missing before those still count as corruption.
    /// corruption.
    pub(crate) fn end_at_copied(&self, manifest: &mut Manifest) -> Result<bool> {
        let listing = self.listing(&Manifest::directory(manifest.shard))?;
        let timeline = &mut manifest.current;
        let end = timeline.tip.lsn;
        let first = timeline.snapshots.first().map_or(timeline.start, |snapshot| snapshot.at);

        while let Some(last) =
            timeline.extents.pop_if(|extent| listing.lacks(&extent.object) && extent.from >= first)
        {
            timeline.tip.lsn = last.from;
        }

        while let [.., _, last] = &*timeline.snapshots
            && (last.at > timeline.tip.lsn || listing.lacks(&last.index))
        {
            timeline.snapshots.pop();
        }

        if timeline.tip.lsn < end {
            timeline.complete = timeline.complete.min(timeline.sealed_before(timeline.tip.lsn));
        }
        Ok(timeline.tip.lsn < end)
    }
}
