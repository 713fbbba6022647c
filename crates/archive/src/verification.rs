//! The verification of an archive: every object is read, and the running hashes are followed.
//!
//! The result is an inventory without the corrupt objects, so it plans only sound restores.

use std::collections::BTreeMap;
use std::path::Path;

use outrigger_replica::store::KeyRange;
use outrigger_wal::disk::plain::remove_all;

use crate::archive::Archive;
use crate::error::{ArchiveError, Result};
use crate::inventory::{Inventory, ShardPlan};
use crate::log_reader::for_each_block;
use crate::manifest::Manifest;
use crate::restore::{self, OpenStore};
use crate::timeline::{Snapshot, Timeline, Tip};

/// How often a shard is checked while its retention deletes what the check looks for.
const MAX_ATTEMPTS: usize = 5;

/// The result of [`verify`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Verification {
    /// Each is an [`ArchiveError::Corrupt`].
    pub findings: Vec<ArchiveError>,
    /// The sound part of the archive.
    pub sound: Inventory,
}

/// Reads all objects of an archive. `progress` gets the bytes of each.
///
/// # Errors
/// The archive cannot be read, or the key is wrong. Corruption is a finding.
pub fn verify(archive: &Archive, progress: &mut dyn FnMut(u64)) -> Result<Verification> {
    let mut findings = Vec::new();
    let mut sound = Inventory::check(archive, &mut findings)?;
    for manifest in sound.shards.values_mut() {
        for attempt in 1..=MAX_ATTEMPTS {
            let mut check = ShardCheck {
                archive,
                log: manifest.log,
                progress,
                findings: Vec::new(),
                chunks: BTreeMap::new(),
            };
            manifest.timelines_mut().try_for_each(|timeline| check.timeline(timeline))?;
            if !check.findings.is_empty() && attempt < MAX_ATTEMPTS {
                let newer = archive.manifest(manifest.shard)?;
                if newer.generation > manifest.generation {
                    *manifest = newer;
                    continue;
                }
            }
            findings.append(&mut check.findings);
            break;
        }
    }
    Ok(Verification { findings, sound })
}

struct ShardCheck<'a> {
    archive: &'a Archive,
    log: u128,
    progress: &'a mut dyn FnMut(u64),
    findings: Vec<ArchiveError>,
    /// Whether each chunk or index that was read is sound. Snapshots share them.
    chunks: BTreeMap<String, bool>,
}

impl ShardCheck<'_> {
    /// Turns corruption into a finding.
    fn sound<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(finding @ ArchiveError::Corrupt { .. }) => {
                self.findings.push(finding);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Removes what is corrupt from a timeline.
    fn timeline(&mut self, timeline: &mut Timeline) -> Result<()> {
        let (archive, mut extents) = (self.archive, Vec::new());
        for extent in std::mem::take(&mut timeline.extents) {
            extents.extend(self.sound(archive.expand(&extent))?.unwrap_or_default());
        }
        let payloads = archive.read_each(extents.iter().map(|it| it.object.clone()).collect());
        let mut tip = Tip::default();
        for (extent, payload) in extents.into_iter().zip(payloads) {
            if tip.lsn != extent.from {
                tip = Tip { lsn: extent.from, ..Tip::default() };
            }
            (self.progress)(extent.object.bytes);
            let read = payload.and_then(|it| {
                for_each_block(&extent.object.name, it, self.log, &mut tip, |_| Ok(()))
            });
            timeline.extents.extend(self.sound(read)?.map(|()| extent));
        }
        for snapshot in std::mem::take(&mut timeline.snapshots) {
            let known = self.chunks.get(&snapshot.index.name).copied();
            let is_sound = known.map_or_else(|| self.is_sound(&snapshot), Ok)?;
            self.chunks.insert(snapshot.index.name.clone(), is_sound);
            if is_sound {
                timeline.snapshots.push(snapshot);
            }
        }
        Ok(())
    }

    fn is_sound(&mut self, snapshot: &Snapshot) -> Result<bool> {
        let archive = self.archive;
        let Some(chunks) = self.sound(archive.chunks(snapshot))? else {
            return Ok(false);
        };
        let objects = || chunks.iter().map(|chunk| &chunk.object);
        let new = objects().filter(|it| !self.chunks.contains_key(&it.name));
        let new: BTreeMap<_, _> = new.map(|it| (&it.name, it)).collect();
        let new: Vec<_> = new.into_values().cloned().collect();
        for (payload, object) in archive.read_each(new.clone()).zip(new) {
            (self.progress)(object.bytes);
            let is_sound = self.sound(payload)?.is_some();
            self.chunks.insert(object.name, is_sound);
        }
        Ok(objects().all(|it| self.chunks.get(&it.name) == Some(&true)))
    }
}

impl Verification {
    /// Restores every sound snapshot in `scratch`, and replays the log after it. The result must
    /// equal the next snapshot. Returns the number of restores.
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
                let dir = scratch.join(restores.to_string());
                let store = restore::into_directory(
                    archive,
                    &plan(window.snapshot.at),
                    &dir,
                    open,
                    &mut |_| {},
                )?;
                let found = store.hash(&KeyRange::all())?;
                if replayed.is_some_and(|(at, hash)| at == found.at && hash != found.hash) {
                    let cause =
                        "has another state than the snapshot before it with the log between them";
                    self.findings.push(ArchiveError::corrupt(&window.snapshot.index.name, cause));
                }
                let next = timeline
                    .snapshots
                    .get(index + 1)
                    .map_or(window.end, |it| it.at.min(window.end));
                restore::replay(archive, &plan(next), &*store, &mut |_| {})?;
                replayed = Some(store.hash(&KeyRange::all()).map(|it| (it.at, it.hash))?);
                drop(store);
                remove_all(&dir).map_err(ArchiveError::local)?;
                restores += 1;
            }
        }
        Ok(restores)
    }
}
