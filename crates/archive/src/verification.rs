//! The verification of an archive: its objects are read, and the running hashes are followed.
//!
//! The result is an inventory without the corrupt objects, so it plans only sound restores.
//!
//! Retention may delete an object while it is looked for. A manifest gives an object up before
//! that, and never names it again. So a finding counts only if a manifest that was read afterwards
//! still names the object.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use outrigger_replica::store::KeyRange;
use outrigger_wal::disk::plain::remove_all;

use crate::archive::{Archive, ObjectRef, name_hash};
use crate::cluster_manifest::RestorePoint;
use crate::error::{ArchiveError, Result};
use crate::inventory::{Inventory, ShardPlan};
use crate::listing::Listing;
use crate::log_reader::for_each_block;
use crate::manifest::Manifest;
use crate::restore::{self, OpenStore};
use crate::timeline::{Extent, Snapshot, Timeline, Tip};

/// Limits the passes over the manifests. Each one reads only what the earlier ones have not seen.
const MAX_PASSES: usize = 5;
const WRONG_STATE: &str = "has another state than the snapshot before it with the log between them";

/// The result of [`verify`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Verification {
    /// Each is an [`ArchiveError::Corrupt`].
    pub findings: Vec<ArchiveError>,
    /// The sound part of the archive.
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

/// Which log objects and chunks are read. Manifests and indexes always are.
#[derive(Clone, Copy)]
pub(crate) enum Depth<'a> {
    /// Those that a listing lacks or shows with a wrong size, and those with these hashes of their
    /// names. A store may list what it refuses to serve, so one small, old object of each kind is
    /// read as well.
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
    let (mut earlier, mut passes) = (BTreeMap::new(), 0);
    loop {
        let mut findings = Vec::new();
        let mut sound = Inventory::check(archive, &mut findings)?;
        let (mut found, mut broken, mut listed) = (BTreeMap::new(), Vec::new(), 0);
        for manifest in sound.shards.values_mut() {
            for RestorePoint { name, cut, .. } in &sound.cluster.points {
                if cut.positions.get(&manifest.shard).is_some_and(|at| !manifest.restores(*at)) {
                    let name = format!("the restore point {name}");
                    found.insert(name.clone(), ArchiveError::corrupt(&name, "has lost its state"));
                }
            }
            let mut trusted = Listing::default();
            if let Depth::Existence { suspects } = depth {
                trusted = archive.listing(&Manifest::directory(manifest.shard))?;
                for suspect in suspects {
                    trusted.remove(*suspect);
                }
                // No checksum refutes what a replay has found, so that lasts until it expires.
                let states = manifest.windows().map(|it| state_name(it.snapshot));
                for name in states.filter(|it| suspects.contains(&name_hash(it))) {
                    found.insert(name.clone(), ArchiveError::corrupt(&name, WRONG_STATE));
                }
            }
            listed = trusted.len().max(listed);
            let (log, found, indexes) = (manifest.log, &mut found, BTreeMap::new());
            let mut check = ShardCheck { archive, log, progress, trusted, read, found, indexes };
            let was_whole = manifest.current.restores_its_end();
            manifest.timelines_mut().try_for_each(|timeline| check.timeline(timeline))?;
            if was_whole && !manifest.current.restores_its_end() {
                broken.push(manifest.shard);
            }
        }
        passes += 1;
        // The copy of a new manifest follows it within a moment.
        let is_confirmed = found.keys().all(|name| earlier.contains_key(name))
            && (findings.is_empty() || passes > 1);
        if is_confirmed || passes == MAX_PASSES {
            findings.extend(found.keys().filter_map(|name| earlier.remove(name)));
            return Ok(Verification { findings, sound, broken, listed });
        }
        earlier = found;
    }
}

/// Names the state of a snapshot in a finding, as opposed to the bytes of its index.
fn state_name(snapshot: &Snapshot) -> String {
    format!("{}@{:x}", snapshot.index.name, snapshot.at)
}

struct ShardCheck<'a> {
    archive: &'a Archive,
    log: u128,
    progress: &'a mut dyn FnMut(u64),
    /// The objects that count as sound without being read, if their size is right.
    trusted: Listing,
    read: &'a mut BTreeSet<u64>,
    found: &'a mut BTreeMap<String, ArchiveError>,
    /// Whether the snapshot with each index is sound. Snapshots may share one.
    indexes: BTreeMap<String, bool>,
}

impl ShardCheck<'_> {
    /// Records the result of reading an object, and turns corruption into a finding.
    fn record<T>(&mut self, name: &str, result: Result<T>) -> Result<Option<T>> {
        if let Err(finding @ ArchiveError::Corrupt { .. }) = result {
            self.found.insert(name.to_owned(), finding);
            return Ok(None);
        }
        self.read.extend(result.is_ok().then(|| name_hash(name)));
        result.map(Some)
    }

    fn is_unknown(&self, object: &ObjectRef) -> bool {
        !self.trusted.has_whole(object)
            && !self.read.contains(&name_hash(&object.name))
            && !self.found.contains_key(&object.name)
    }

    /// Removes what is corrupt from a timeline.
    fn timeline(&mut self, timeline: &mut Timeline) -> Result<()> {
        let mut tip = Tip::default();
        // Objects outside of an index are read together, as those of an index are.
        let extents = std::mem::take(&mut timeline.extents);
        for group in extents.chunk_by(|one, next| !one.is_index && !next.is_index) {
            let mut objects = match group {
                [index] if index.is_index => {
                    self.record(&index.object.name, self.archive.expand(index))?.unwrap_or_default()
                }
                _ => group.to_vec(),
            };
            self.read_log(&objects, &mut tip)?;
            let lost =
                objects.extract_if(.., |it| self.found.contains_key(&it.object.name)).count();
            let is_whole = lost == 0 && !objects.is_empty();
            timeline.extents.extend_from_slice(if is_whole { group } else { &objects });
        }
        for snapshot in std::mem::take(&mut timeline.snapshots) {
            let known = self.indexes.get(&snapshot.index.name).copied();
            let is_sound = known.map_or_else(|| self.is_sound(&snapshot), Ok)?;
            self.indexes.insert(snapshot.index.name.clone(), is_sound);
            timeline.snapshots.extend(is_sound.then_some(snapshot));
        }
        Ok(())
    }

    fn read_log(&mut self, extents: &[Extent], tip: &mut Tip) -> Result<()> {
        let is_first = tip.lsn == 0;
        if let Some(sample) = extents.iter().min_by_key(|it| it.object.bytes).filter(|_| is_first) {
            self.trusted.remove(name_hash(&sample.object.name));
        }
        let new: Vec<_> = extents.iter().filter(|it| self.is_unknown(&it.object)).collect();
        let payloads = self.archive.read_each(new.iter().map(|it| it.object.clone()).collect());
        for (Extent { from, object, .. }, payload) in new.into_iter().zip(payloads) {
            if tip.lsn != *from {
                *tip = Tip { lsn: *from, ..Tip::default() };
            }
            let read =
                payload.and_then(|it| for_each_block(&object.name, it, self.log, tip, |_| Ok(())));
            self.record(&object.name, read)?.inspect(|()| (self.progress)(object.bytes));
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
        if let Some(sample) = objects().min_by_key(|it| it.bytes).filter(|_| is_first) {
            self.trusted.remove(name_hash(&sample.name));
        }
        let new = objects().filter(|it| self.is_unknown(it));
        let new: BTreeMap<_, _> = new.map(|it| (&it.name, it)).collect();
        let new: Vec<_> = new.into_values().cloned().collect();
        for (payload, object) in archive.read_each(new.clone()).zip(new) {
            self.record(&object.name, payload)?.inspect(|_| (self.progress)(object.bytes));
        }
        Ok(objects().all(|it| !self.found.contains_key(&it.name)))
    }
}

impl Verification {
    /// Restores every sound snapshot in `scratch`, and replays the log after it. The result must
    /// equal the next snapshot. Returns the number of restores, without those that retention has
    /// overtaken.
    ///
    /// # Errors
    /// A restore fails. States that differ are a finding.
    pub fn replay_all(&mut self, scratch: &Path, open: OpenStore<'_>) -> Result<u64> {
        let (archive, mut restores) = (&self.sound.archive, 0);
        let timelines = |it| Manifest::timelines(it).map(move |timeline| (it, timeline));
        for (manifest, timeline) in self.sound.shards.values().flat_map(timelines) {
            let mut replayed = None;
            for (index, window) in timeline.windows().enumerate() {
                let plan = |lsn| ShardPlan::new(manifest, &window, timeline.tip.position(lsn));
                let (at, name) = (window.snapshot.at, state_name(window.snapshot));
                let next = timeline.snapshots.get(index + 1);
                let end = plan(next.map_or(window.end, |it| it.at.min(window.end)));
                let (dir, before) = (scratch.join("restore"), replayed.take());
                let store = restore::into_directory(archive, &plan(at), &dir, open, &mut |_| {});
                let result = store.and_then(|store| {
                    let found = store.hash(&KeyRange::all())?;
                    if before.is_some_and(|(at, hash)| at == found.at && hash != found.hash) {
                        self.findings.push(ArchiveError::corrupt(&name, WRONG_STATE));
                    }
                    restore::replay(archive, &end, &*store, &mut |_| {})?;
                    replayed = Some(store.hash(&KeyRange::all()).map(|it| (it.at, it.hash))?);
                    Ok(())
                });
                remove_all(&dir).map_err(ArchiveError::local)?;
                match result {
                    Ok(()) => restores += 1,
                    Err(_) if !end.is_kept_by(&archive.manifest(end.shard)?) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(restores)
    }
}
