//! The manifest of a shard: its timelines, and the names of its objects.
//!
//! An object belongs to the archive only once the manifest refers to it. A missing object is
//! therefore corruption, and is never mistaken for the end of the log.
//!
//! A counter in the manifest, the *series*, keeps garbage collection from racing with uploads. Each
//! object name ends with the series that was current at its upload. Garbage collection first
//! increments the series, and then deletes only objects of earlier series. The manifest rejects
//! uploads of an earlier series, so it never comes to refer to a deleted object.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use outrigger_wal::{ClusterId, InstanceId};
use serde::{Deserialize, Serialize};

use crate::archive::{Archive, ObjectRef, Rule};
use crate::clock::Uptime;
use crate::document::{Checked, Flaw, MAX_INDEX_BYTES, encode};
use crate::error::{ArchiveError, Result};
use crate::owner::check_writer;
use crate::target::Time;
use crate::timeline::{Branch, Position, Timeline, Window};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The latest generation whose primary has written here.
    pub(crate) cluster: ClusterId,
    pub(crate) shard: i32,
    /// An early position in the log. It distinguishes groups that have the same peers, and
    /// therefore the same ids.
    pub(crate) origin: Position,
    pub(crate) series: u64,
    pub(crate) uptime: Uptime,
    /// The pause between two rounds of the primary, each of which changes the uptime.
    pub(crate) interval: Duration,
    /// The position at which a primary closed its log cleanly, unless a primary has served since.
    pub(crate) closed_at: Option<Position>,
    /// The uptime at which the last deletion began.
    pub(crate) swept: Duration,
    /// The replica that uploaded last, and takes the snapshots.
    pub(crate) uploader: Option<InstanceId>,
    /// Whether the next snapshot is due, and must not reuse chunks.
    pub(crate) wants_snapshot: bool,
    pub(crate) pins: Vec<Pin>,
    pub(crate) earlier: Vec<Timeline>,
    pub(crate) current: Timeline,
}

/// A position that a restore point needs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Pin {
    pub(crate) name: String,
    pub(crate) position: Position,
    /// The cluster manifest's count of deletions when the creation of this restore point began.
    pub(crate) deletions: u64,
}

impl Checked for Manifest {
    fn check(&self) -> std::result::Result<(), Flaw> {
        let mut objects = BTreeSet::new();
        for timeline in self.timelines() {
            if !timeline.is_ordered() {
                return Err("has a timeline that is out of order");
            }

            for extent in &timeline.extents {
                if !objects.insert(&extent.object.name) {
                    return Err("lists an object twice");
                }
            }
        }

        Ok(())
    }
}

impl Manifest {
    pub(crate) fn name(shard: i32) -> String {
        format!("{}/manifest", Self::directory(shard))
    }

    pub(crate) fn directory(shard: i32) -> String {
        format!("shards/{shard}")
    }

    /// Returns the name of the object whose log starts at this position.
    pub(crate) fn log_name(&self, start: Position) -> String {
        let Position { epoch, lsn, .. } = start;
        format!("{}/log/{epoch:08}-{lsn:016x}.{}", Self::directory(self.shard), self.series)
    }

    /// Returns the series in which an object was uploaded, or `None` for a name that an uploader
    /// would not create.
    pub(crate) fn series_of(name: &str) -> Option<u64> {
        let (stem, series) = name.rsplit('/').next()?.split_once('.')?;
        let is_ours =
            stem.len() > 24 && stem.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        if is_ours { series.parse().ok() } else { None }
    }

    pub(crate) const fn raise_series(&mut self) {
        self.series = self.series.saturating_add(1);
    }

    /// Ends the current timeline, and begins the next one at `start`.
    pub(crate) fn begin_timeline(&mut self, branch: Branch, start: Position, now: Time) {
        if self.current.was_clock_ahead(now) {
            self.current.complete = self.current.skipped.start;
        }

        let next = Timeline::new(self.current.number.saturating_add(1), branch, start, now);
        self.earlier.push(std::mem::replace(&mut self.current, next));
        self.uploader = None;
        self.raise_series();
    }

    /// Returns whether objects that were uploaded under `seen` may enter this manifest.
    pub(crate) fn accepts_uploads(&self, seen: &Self, archive: &Archive) -> bool {
        self.current.number == seen.current.number
            && (self.series == seen.series || !archive.enforces(Rule::SameSeries))
    }

    pub(crate) fn timelines(&self) -> impl DoubleEndedIterator<Item = &Timeline> {
        self.earlier.iter().chain([&self.current])
    }

    pub(crate) fn timelines_mut(&mut self) -> impl Iterator<Item = &mut Timeline> {
        self.earlier.iter_mut().chain([&mut self.current])
    }

    pub(crate) fn timeline(&self, number: u64) -> Result<&Timeline> {
        self.timelines().find(|timeline| timeline.number == number).ok_or_else(|| self.expired())
    }

    /// Returns the generations whose positions can be compared with this archived one.
    pub(crate) fn generations_of(&self, position: Position) -> Range<ClusterId> {
        let own = self.timelines().rfind(|timeline| timeline.contains(position));
        let first = own.unwrap_or(&self.current).branch.generation;

        let mut branches = self.timelines().map(|timeline| timeline.branch.generation);
        let next = branches.find(|generation| *generation > first);
        first..next.unwrap_or(ClusterId(self.cluster.0.saturating_add(1)))
    }

    pub(crate) fn expired(&self) -> ArchiveError {
        ArchiveError::NotRestorable(format!(
            "the archive no longer has the needed log of content {}; restore a later moment",
            self.shard
        ))
    }

    /// Returns all windows, the newest first.
    pub(crate) fn windows(&self) -> impl Iterator<Item = Window<'_>> {
        self.timelines().flat_map(Timeline::windows).rev()
    }

    pub(crate) fn restores(&self, position: Position) -> bool {
        self.windows().any(|window| window.contains(position))
    }

    /// Returns the newest restorable moment of the present log.
    pub(crate) fn restorable_until(&self) -> Option<Time> {
        let log = self.current.branch.log;
        let mut windows = self.windows().filter(|window| window.timeline.branch.log == log);
        windows.find(|window| !window.times.is_empty()).map(|window| *window.times.end())
    }
}

impl Archive {
    /// Reads the manifest of a shard that must have one.
    pub(crate) fn manifest(&self, shard: i32) -> Result<Manifest> {
        self.read_manifest(&Manifest::name(shard))?.ok_or_else(|| not_archived(shard))
    }

    /// Changes the manifest of a shard that must have one.
    pub(crate) fn change(
        &self,
        shard: i32,
        mut change: impl FnMut(&mut Manifest),
    ) -> Result<Manifest> {
        self.update(&Manifest::name(shard), |manifest| {
            let mut manifest = manifest.ok_or_else(|| not_archived(shard))?;
            change(&mut manifest);
            Ok(manifest)
        })
    }

    /// As [`Self::change`], unless a later generation than `writer` has taken the shard over.
    pub(crate) fn change_as(
        &self,
        writer: ClusterId,
        shard: i32,
        mut change: impl FnMut(&mut Manifest),
    ) -> Result<Manifest> {
        self.update(&Manifest::name(shard), |manifest: Option<Manifest>| {
            let mut manifest = manifest.ok_or_else(|| not_archived(shard))?;
            check_writer(manifest.cluster, writer)?;
            change(&mut manifest);
            Ok(manifest)
        })
    }

    /// Runs a manifest update that allows objects to be deleted, and may therefore use the reserved
    /// space of a full store. If the update failed for a reason other than space, the next upload
    /// recreates the reserve.
    pub(crate) fn with_reserve<T>(&self, mut change: impl FnMut() -> Result<T>) -> Result<T> {
        match change() {
            Err(ArchiveError::Unavailable(_)) if self.objects.release_reserve() => change(),
            result => result,
        }
    }

    /// Names an object by its contents.
    pub(crate) fn hashed(
        &self,
        manifest: &Manifest,
        kind: &str,
        payload: &[u8],
    ) -> Result<ObjectRef> {
        let object = ObjectRef::new(String::new(), payload);
        let directory = Manifest::directory(manifest.shard);
        let hash = self.keys()?.name(&object.hash)?;
        Ok(ObjectRef { name: format!("{directory}/{kind}/{hash}.{}", manifest.series), ..object })
    }

    /// Uploads a list of extents or chunks.
    pub(crate) fn create_index(
        &self,
        manifest: &Manifest,
        list: &impl Serialize,
    ) -> Result<ObjectRef> {
        let payload = encode(list, MAX_INDEX_BYTES)?;
        let object = self.hashed(manifest, "index", &payload)?;
        self.create_hashed(&object, payload)?;
        Ok(object)
    }

    /// Asks for a snapshot of a shard that shares no object with earlier ones.
    ///
    /// # Errors
    /// The manifest cannot be replaced.
    pub fn request_snapshot(&self, shard: i32) -> Result<()> {
        let request = |manifest: &mut Manifest| {
            manifest.wants_snapshot = true;
            manifest.raise_series();
        };
        self.change(shard, request)?;
        Ok(())
    }
}

pub(crate) fn not_archived(shard: i32) -> ArchiveError {
    ArchiveError::NotRestorable(format!("the archive has no snapshot of content {shard}"))
}
