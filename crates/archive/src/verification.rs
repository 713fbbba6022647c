//! Archive verification: reads the objects, and checks the running hash along the archived log.
//!
//! The result is an inventory that omits corrupt objects, so a restore that is planned from it uses
//! only intact data.
//!
//! Retention may delete an object during verification, but only after removing it from the manifest
//! for good. A missing object is therefore reported only if the manifest, read again afterwards,
//! still refers to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use outrigger_replica::{FingerprintJob, StateStore};
use outrigger_wal::LogId;
use outrigger_wal::internals::disk::remove_all;

use crate::archive::{Archive, ObjectRef, name_hash};
use crate::cluster_manifest::RestorePoint;
use crate::error::{ArchiveError, COLD, Result};
use crate::inventory::{Inventory, ShardPlan};
use crate::listing::{ColdSearch, Listing};
use crate::log_reader::for_each_block;
use crate::manifest::Manifest;
use crate::restore::{self, OpenStore};
use crate::timeline::{Extent, Snapshot, Timeline, Tip};

/// Limits the passes over the manifests. Each one reads only what the earlier ones have not seen.
const MAX_PASSES: usize = 5;
const WRONG_STATE: &str = "has another state than the snapshot before it with the log between them";

/// What is wrong, by the name of the object.
type Findings = BTreeMap<String, ArchiveError>;

/// The result of [`verify`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Verification {
    /// Each is an [`ArchiveError::Corrupt`].
    pub findings: Vec<ArchiveError>,
    /// The part of the archive that is intact.
    pub sound: Inventory,
    /// The shards whose latest state is lost.
    pub(crate) broken: Vec<i32>,
    /// The most objects that the store has listed for one shard.
    pub(crate) listed: usize,
}

/// Reads all objects of an archive. `progress` gets the bytes of each.
///
/// # Errors
/// The archive cannot be read, or the key is wrong. Corruption is a finding.
pub fn verify(archive: &Archive, progress: &mut dyn FnMut(u64)) -> Result<Verification> {
    check(archive, Depth::Contents, &mut BTreeSet::new(), progress)
}

impl Inventory {
    /// As [`Self::read`]. With `accepts_nearest` it verifies the archive, and [`Self::plan`] then
    /// gives the nearest sound state.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn for_restore(archive: &Archive, accepts_nearest: bool) -> Result<Self> {
        if !accepts_nearest {
            return Self::read(archive);
        }
        Ok(Self { accepts_nearest, ..verify(archive, &mut |_| {})?.sound })
    }
}

/// Which log objects and chunks are read. Manifests and indexes always are.
#[derive(Clone, Copy)]
pub(crate) enum Depth<'a> {
    /// Only objects that are missing from the listing, have the wrong size there or are in cold
    /// storage, and those whose name hashes are given. A store may list what it refuses to serve, so
    /// one small, old object of each kind is read as well.
    Existence {
        suspects: &'a BTreeSet<u64>,
    },
    Contents,
}

/// Verifies an archive. `read` gathers the sound objects, so a repeated call continues.
pub(crate) fn check(
    archive: &Archive,
    depth: Depth<'_>,
    read: &mut BTreeSet<u64>,
    progress: &mut dyn FnMut(u64),
) -> Result<Verification> {
    let mut earlier = BTreeMap::new();
    let mut passes = 0;
    loop {
        let mut findings = Vec::new();
        let mut sound = Inventory::check(archive, &mut findings)?;
        let mut found = BTreeMap::new();
        let mut broken = Vec::new();
        let mut listed = 0;

        for manifest in sound.shards.values_mut() {
            check_points(&sound.cluster.points, manifest, &mut found);
            let mut trusted = Listing::default();
            if let Depth::Existence { suspects } = depth {
                let directory = Manifest::directory(manifest.shard);
                trusted = archive.readable_listing(&directory, ColdSearch::Oldest)?;
                for suspect in suspects {
                    trusted.remove(*suspect);
                }
                recall_wrong_states(suspects, manifest, &mut found);
            }

            listed = trusted.len().max(listed);
            let mut check = ShardCheck {
                archive,
                progress,
                trusted,
                is_cold_lost: matches!(depth, Depth::Existence { .. }),
                read,
                found: &mut found,
                indexes: BTreeMap::new(),
            };

            let was_whole = manifest.current.restores_its_end();
            for timeline in manifest.timelines_mut() {
                check.timeline(timeline)?;
            }
            if was_whole && !manifest.current.restores_its_end() {
                broken.push(manifest.shard);
            }
        }

        passes += 1;

        // A new manifest's backup copy is written a moment later, so a finding counts only when it
        // is seen again.
        let is_confirmed = found.keys().all(|name| earlier.contains_key(name))
            && (findings.is_empty() || passes > 1);
        if is_confirmed || passes == MAX_PASSES {
            findings.extend(found.keys().filter_map(|name| earlier.remove(name)));
            return Ok(Verification { findings, sound, broken, listed });
        }
        earlier = found;
    }
}

/// Reports the restore points that a shard can no longer restore.
fn check_points(points: &[RestorePoint], manifest: &Manifest, found: &mut Findings) {
    for point in points {
        let Some(position) = point.cut.positions.get(&manifest.shard) else { continue };
        if !manifest.restores(*position) {
            let name = format!("the restore point {}", point.name);
            found.insert(name.clone(), ArchiveError::corrupt(&name, "has lost its state"));
        }
    }
}

/// Reports the snapshots that an earlier replay has found wrong. Checksums cannot detect that kind
/// of error, so such a finding lasts until the snapshot expires.
fn recall_wrong_states(suspects: &BTreeSet<u64>, manifest: &Manifest, found: &mut Findings) {
    for window in manifest.windows() {
        let name = state_name(window.snapshot);
        if suspects.contains(&name_hash(&name)) {
            found.insert(name.clone(), ArchiveError::corrupt(&name, WRONG_STATE));
        }
    }
}

/// Names the state of a snapshot in a finding, as opposed to the bytes of its index.
fn state_name(snapshot: &Snapshot) -> String {
    format!("{}@{:x}", snapshot.index.name, snapshot.at)
}

struct ShardCheck<'a> {
    archive: &'a Archive,
    progress: &'a mut dyn FnMut(u64),
    /// The objects that count as sound without being read, if their size is right.
    trusted: Listing,
    /// Whether an object in cold storage is a finding, so that a new snapshot replaces what needs
    /// it. A full verification fails instead: a restore must not settle for an older state because
    /// of it.
    is_cold_lost: bool,
    read: &'a mut BTreeSet<u64>,
    found: &'a mut Findings,
    /// Whether the snapshot with each index is sound. Snapshots may share one.
    indexes: BTreeMap<String, bool>,
}

impl ShardCheck<'_> {
    /// Records the result of reading an object, and turns corruption into a finding.
    fn record<T>(&mut self, name: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => {
                self.read.insert(name_hash(name));
                Ok(Some(value))
            }
            Err(finding @ ArchiveError::Corrupt { .. }) => {
                self.found.insert(name.to_owned(), finding);
                Ok(None)
            }
            Err(ArchiveError::Cold { object }) if self.is_cold_lost => {
                self.record(name, Err(ArchiveError::corrupt(&object, COLD)))
            }
            Err(error) => Err(error),
        }
    }

    fn is_unknown(&self, object: &ObjectRef) -> bool {
        !self.trusted.has_complete(object)
            && !self.read.contains(&name_hash(&object.name))
            && !self.found.contains_key(&object.name)
    }

    /// Removes what is corrupt from a timeline.
    fn timeline(&mut self, timeline: &mut Timeline) -> Result<()> {
        let mut tip = Tip::default();

        // Objects outside of an index are read together, as those of an index are.
        let extents = std::mem::take(&mut timeline.extents);
        for group in extents.chunk_by(|extent, next| !extent.is_index && !next.is_index) {
            let mut objects = match group {
                [index] if index.is_index => {
                    self.record(&index.object.name, self.archive.expand(index))?.unwrap_or_default()
                }
                _ => group.to_vec(),
            };
            self.read_log(timeline.branch.log, &objects, &mut tip)?;

            let count = objects.len();
            objects.retain(|extent| !self.found.contains_key(&extent.object.name));
            let is_whole = objects.len() == count && !objects.is_empty();
            timeline.extents.extend_from_slice(if is_whole { group } else { &objects });
        }

        for snapshot in std::mem::take(&mut timeline.snapshots) {
            let is_sound = match self.indexes.get(&snapshot.index.name) {
                Some(is_sound) => *is_sound,
                None => self.is_sound(&snapshot)?,
            };
            self.indexes.insert(snapshot.index.name.clone(), is_sound);
            if is_sound {
                timeline.snapshots.push(snapshot);
            }
        }

        Ok(())
    }

    fn read_log(&mut self, log: LogId, extents: &[Extent], tip: &mut Tip) -> Result<()> {
        let is_first = tip.lsn == 0;
        if is_first && let Some(sample) = extents.iter().min_by_key(|extent| extent.object.bytes) {
            self.trusted.remove(name_hash(&sample.object.name));
        }

        let new: Vec<_> = extents.iter().filter(|extent| self.is_unknown(&extent.object)).collect();
        let payloads =
            self.archive.read_each(new.iter().map(|extent| extent.object.clone()).collect());
        for (Extent { from, object, .. }, payload) in new.into_iter().zip(payloads) {
            if tip.lsn != *from {
                *tip = Tip { lsn: *from, ..Tip::default() };
            }

            let read = payload
                .and_then(|payload| for_each_block(&object.name, payload, log, tip, |_| Ok(())));
            if self.record(&object.name, read)?.is_some() {
                (self.progress)(object.bytes);
            }
        }

        Ok(())
    }

    fn is_sound(&mut self, snapshot: &Snapshot) -> Result<bool> {
        let archive = self.archive;
        let Some(chunks) = self.record(&snapshot.index.name, archive.chunks(snapshot))? else {
            return Ok(false);
        };
        let objects = || chunks.iter().map(|chunk| &chunk.object);
        let is_first = self.indexes.is_empty();
        if is_first && let Some(sample) = objects().min_by_key(|object| object.bytes) {
            self.trusted.remove(name_hash(&sample.name));
        }

        // Files may repeat a chunk, which is read only once.
        let mut new: Vec<_> = objects().filter(|object| self.is_unknown(object)).cloned().collect();
        new.sort_by(|left, right| left.name.cmp(&right.name));
        new.dedup_by(|left, right| left.name == right.name);

        for (payload, object) in archive.read_each(new.clone()).zip(new) {
            if self.record(&object.name, payload)?.is_some() {
                (self.progress)(object.bytes);
            }
        }
        Ok(objects().all(|object| !self.found.contains_key(&object.name)))
    }
}

impl Verification {
    /// Restores every sound snapshot in `scratch`, and replays the log after it. The result must
    /// have the fingerprint of the next snapshot, if the store has fingerprints. Returns the number
    /// of restores, not counting those whose objects expired meanwhile.
    ///
    /// Without `open`, the files are assembled and the records are decoded, but nothing is applied.
    ///
    /// # Errors
    /// A restore fails. States that differ are a finding.
    pub fn replay_all(&mut self, scratch: &Path, open: Option<OpenStore<'_>>) -> Result<u64> {
        let mut replay = Replay {
            archive: &self.sound.archive,
            dir: &scratch.join("restore"),
            open,
            findings: &mut self.findings,
        };

        let mut restores = 0;
        for manifest in self.sound.shards.values() {
            for timeline in manifest.timelines() {
                restores += replay.timeline(manifest, timeline)?;
            }
        }
        Ok(restores)
    }
}

/// The restores of [`Verification::replay_all`], which use one directory in turn.
struct Replay<'a> {
    archive: &'a Archive,
    dir: &'a Path,
    open: Option<OpenStore<'a>>,
    findings: &'a mut Vec<ArchiveError>,
}

impl Replay<'_> {
    /// Replays from each snapshot to the next, and returns the number of restores.
    fn timeline(&mut self, manifest: &Manifest, timeline: &Timeline) -> Result<u64> {
        let mut restores = 0;
        let mut replayed = None;

        let mut windows = timeline.windows().peekable();
        while let Some(window) = windows.next() {
            let plan = |lsn| ShardPlan::new(manifest, &window, timeline.tip.position(lsn));
            let next = windows.peek().map(|next| next.snapshot);
            let start = plan(window.snapshot.at);
            let end = plan(next.map_or(window.end, |next| next.at.min(window.end)));

            let previous = replayed.take().filter(|(at, _)| *at == start.end.lsn);
            let result = self.window(&start, &end, previous.map(|(_, state)| state));
            remove_all(self.dir).map_err(ArchiveError::local)?;

            match result {
                Ok(state) => {
                    replayed = state.map(|state| (end.end.lsn, state));
                    restores += 1;
                }

                // Retention has deleted the objects meanwhile.
                Err(_) if !end.is_kept_by(&self.archive.manifest(end.shard)?) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(restores)
    }

    /// Restores `start`, compares it with the fingerprint that the previous replay has reached
    /// there, and returns the fingerprint at `end`.
    fn window(
        &mut self,
        start: &ShardPlan,
        end: &ShardPlan,
        previous: Option<u64>,
    ) -> Result<Option<u64>> {
        let Some(open) = self.open else {
            return restore::rehearse(self.archive, end, self.dir).map(|()| None);
        };
        let store = restore::into_directory(self.archive, start, self.dir, open, &mut |_| {})?;

        if fingerprint(&*store)?.zip(previous).is_some_and(|(found, replayed)| found != replayed) {
            self.findings.push(ArchiveError::corrupt(&state_name(&start.snapshot), WRONG_STATE));
        }

        restore::replay(self.archive, end, &*store, &mut |_| {})?;
        fingerprint(&*store)
    }
}

fn fingerprint(store: &dyn StateStore) -> Result<Option<u64>> {
    Ok(store.fingerprint()?.map(FingerprintJob::run).transpose()?)
}
