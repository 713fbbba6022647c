//! Background maintenance of a shard's archive: uploads snapshots and deletes expired objects.
//!
//! Maintenance is slow, so it runs separately from the uploader and does not delay log uploads. The
//! manifest records which replica is responsible for it.

use std::collections::BTreeSet;

use outrigger_replica::StateStore;
use outrigger_wal::Lsn;

use crate::archive::{Archive, ObjectRef, Rule, name_hash};
use crate::error::{ArchiveError, Result};
use crate::inventory::Inventory;
use crate::manifest::Manifest;
use crate::objects::Listed;
use crate::options::ArchiveOptions;
use crate::retention::expire;
use crate::snapshot;
use crate::source::Source;
use crate::target::Time;
use crate::timeline::{Position, Snapshot};
use crate::uploader::continues;

/// Limits garbage collection, which reads every index and lists every object, because a busy shard
/// takes a snapshot every minute.
const SWEEPS_PER_SNAPSHOT_INTERVAL: u32 = 8;

/// An uploaded snapshot that cannot be recorded until the log before it has been uploaded.
#[derive(Debug)]
struct PendingSnapshot {
    seen: Manifest,
    position: Position,
    snapshot: Snapshot,
}

/// The maintenance of one replica. It has no clock and no thread of its own.
#[derive(Debug)]
pub struct Maintenance {
    archive: Archive,
    options: ArchiveOptions,
    pending: Option<PendingSnapshot>,
    has_garbage: bool,
}

impl Maintenance {
    #[must_use]
    pub const fn new(archive: Archive, options: ArchiveOptions) -> Self {
        Self { archive, options, pending: None, has_garbage: false }
    }

    /// Returns whether a round would have work under this manifest.
    pub(crate) fn is_due(&self, source: &dyn Source, manifest: &Manifest) -> bool {
        self.pending.is_some() || self.has_work(source, manifest)
    }

    fn has_work(&self, source: &dyn Source, manifest: &Manifest) -> bool {
        manifest.uploader == Some(source.identity().instance)
            && continues(manifest, source)
            && (self.has_garbage
                || self.is_sweep_due(manifest, source.now())
                || self.is_snapshot_due(source, manifest))
    }

    /// Does what is due. Returns whether it has uploaded or recorded a snapshot.
    ///
    /// # Errors
    /// Any error leaves the archive consistent, and the next round tries again.
    pub fn round(&mut self, source: &dyn Source) -> Result<bool> {
        if self.record_snapshot()? {
            return Ok(true);
        }
        let mut manifest = self.archive.manifest(source.identity().shard.0)?;
        if !self.has_work(source, &manifest) {
            return Ok(false);
        }
        let now = source.now();
        // ORDER: deletion comes first, because a full store accepts neither a snapshot nor the log
        // that a pending snapshot is waiting for.
        if self.is_sweep_due(&manifest, now) {
            let last_cut = self.read_last_cut(manifest.shard)?;
            if !self.archive.enforces(Rule::FloorBeforeDeletion) {
                self.raise_floor(&mut manifest, now, last_cut);
                self.delete_garbage(&manifest)?;
            }
            self.has_garbage = true;
            let raise_floor = |latest: &mut Manifest| self.raise_floor(latest, now, last_cut);
            manifest = self.archive.with_reserve(|| {
                self.archive.change_as(manifest.cluster, manifest.shard, raise_floor)
            })?;
        }

        // ORDER: objects are deleted only once a durable manifest no longer names them.
        let deleted = if self.has_garbage { self.delete_garbage(&manifest) } else { Ok(()) };
        self.has_garbage = deleted.is_err();
        let is_due = self.pending.is_none() && self.is_snapshot_due(source, &manifest);
        if is_due {
            self.take_snapshot(source, manifest, now)?;
        }

        // A failed deletion is reported last, so that it does not prevent a snapshot.
        deleted?;
        Ok(is_due)
    }

    fn take_snapshot(&mut self, source: &dyn Source, manifest: Manifest, now: Time) -> Result<()> {
        let store = source.store();
        if needs_checkpoint(store, &manifest) {
            source.checkpoint()?;
        }

        let checkpointed = store.checkpointed();
        let earliest = Lsn(manifest.current.earliest_replay());
        if checkpointed < earliest {
            return Err(ArchiveError::Local(format!(
                "the store's checkpoint stays at LSN {checkpointed}, and a snapshot needs one at \
                 LSN {earliest} or later"
            )));
        }

        // ORDER: the commit LSN is read afterwards, so that the files hold nothing later.
        let files = source.snapshot()?;
        let from = files.at();
        let at = source.view().commit.max(store.applied());

        let chunks = snapshot::upload(&self.archive, &manifest, files)?;
        snapshot::check(&chunks)
            .map_err(|flaw| ArchiveError::Local(format!("the store's snapshot {flaw}")))?;

        let index = self.archive.create_index(&manifest, &chunks)?;
        let snapshot = Snapshot {
            from: from.0,
            at: at.0,
            sealed: now,
            taken: source.now(),
            uptime: manifest.uptime.elapsed,
            bytes: chunks.iter().map(|chunk| chunk.object.bytes).sum(),
            index,
        };

        if let Some(position) = source.position(at) {
            self.pending = Some(PendingSnapshot { seen: manifest, position, snapshot });
            self.record_snapshot()?;
        }
        Ok(())
    }

    fn is_snapshot_due(&self, source: &dyn Source, manifest: &Manifest) -> bool {
        let view = source.view();
        if view.commit < view.fuzzy_until {
            return false;
        }

        let timeline = &manifest.current;
        let applied = source.store().applied().0;
        let Some(last) = timeline.snapshots.last() else { return applied >= timeline.start };
        // An index may begin before the snapshot, so only its share counts.
        let mut log_bytes = 0;
        for extent in &timeline.extents {
            let length = extent.to.saturating_sub(extent.from).max(1);
            let after = extent.to.saturating_sub(extent.from.max(last.at));
            log_bytes += u128::from(extent.log_bytes) * u128::from(after) / u128::from(length);
        }

        let is_long = log_bytes >= u128::from(self.options.snapshot_bytes.max(last.bytes / 2));
        let is_old = manifest.uptime.since(last.uptime) >= self.options.snapshot_interval();
        (applied > last.at && (is_long || is_old))
            || (applied >= last.at && manifest.wants_snapshot)
    }

    /// Adds the pending snapshot to its timeline, or discards it. Returns whether it did either.
    fn record_snapshot(&mut self) -> Result<bool> {
        let Some(PendingSnapshot { seen, position, snapshot }) = &self.pending else {
            return Ok(false);
        };

        let mut is_waiting = false;
        self.archive.change(seen.shard, |manifest| {
            let is_valid = manifest.accepts_uploads(seen, &self.archive);
            let timeline = &mut manifest.current;
            is_waiting = is_valid && timeline.tip.lsn < snapshot.at;

            let fits = timeline.contains(*position) || !self.archive.enforces(Rule::SameHistory);
            let is_newest = timeline.snapshots.last().is_none_or(|last| {
                last.at < snapshot.at || (last.at == snapshot.at && manifest.wants_snapshot)
            });
            let has_its_log = snapshot.from >= timeline.earliest_replay();

            if is_valid && !is_waiting && fits && is_newest && has_its_log {
                timeline.snapshots.push(Snapshot {
                    sealed: timeline.sealed_before(snapshot.at),
                    uptime: manifest.uptime.elapsed,
                    ..snapshot.clone()
                });
                manifest.wants_snapshot = false;
            }
        })?;

        if is_waiting {
            return Ok(false);
        }

        self.pending = None;
        Ok(true)
    }

    /// Returns whether something has expired, or abandoned uploads may have gathered.
    fn is_sweep_due(&self, manifest: &Manifest, now: Time) -> bool {
        let pause = manifest.uptime.since(manifest.swept);
        if pause < self.options.snapshot_interval() / SWEEPS_PER_SNAPSHOT_INTERVAL {
            return false;
        }
        let mut kept = manifest.clone();
        expire(&mut kept, &self.options, now, None);
        kept != *manifest || pause >= self.options.keep
    }

    /// The cut only advances, so it may be outdated by the time of the deletion.
    fn read_last_cut(&self, shard: i32) -> Result<Option<Position>> {
        // An inventory reads the manifest of every shard, which most sweeps can do without.
        let periods = self.archive.cluster_manifest()?.periods;
        if periods.iter().all(|period| period.is_open) {
            return Ok(None);
        }
        Ok(Inventory::read(&self.archive)?.last_cut().remove(&shard))
    }

    fn raise_floor(&self, manifest: &mut Manifest, now: Time, last_cut: Option<Position>) {
        expire(manifest, &self.options, now, last_cut);
        manifest.raise_series();
        manifest.swept = manifest.uptime.elapsed;
    }

    /// Deletes the objects of earlier series that this manifest does not name.
    fn delete_garbage(&self, manifest: &Manifest) -> Result<()> {
        let needed = self.needed_objects(manifest)?;

        let mut garbage = Vec::new();
        for kind in ["log", "state", "index"] {
            let directory = format!("{}/{kind}", Manifest::directory(manifest.shard));
            self.archive.objects.list(&directory, &mut |Listed { name, .. }| {
                let is_old = Manifest::series_of(&name).is_some_and(|series| {
                    needed.protected_series < series && series < manifest.series
                });
                if is_old && !needed.names.contains(&name_hash(&name)) {
                    garbage.push(name);
                }
            })?;
        }
        self.archive.objects.delete(garbage).map_err(|error| match error {
            ArchiveError::Unavailable(cause) => ArchiveError::Undeletable(cause),
            error => error,
        })
    }

    fn needed_objects(&self, manifest: &Manifest) -> Result<NeededObjects> {
        let mut needed = NeededObjects::default();
        let mut seen_indexes = BTreeSet::new();

        for timeline in manifest.timelines() {
            for extent in &timeline.extents {
                needed.add(&extent.object, self.archive.expand(extent), |entry| &entry.object)?;
            }

            for snapshot in &timeline.snapshots {
                if seen_indexes.insert(&snapshot.index.name) {
                    let chunks = self.archive.chunks(snapshot);
                    needed.add(&snapshot.index, chunks, |chunk| &chunk.object)?;
                }
            }
        }
        Ok(needed)
    }
}

/// Returns whether the store's latest checkpoint is too old for the next snapshot. A new checkpoint
/// may write the whole state, so the latest one is good enough if it saves a restore half of the
/// replay.
fn needs_checkpoint(store: &dyn StateStore, manifest: &Manifest) -> bool {
    let applied = store.applied().0;
    let wanted = match manifest.current.snapshots.last() {
        // A requested snapshot must not depend on earlier log, which may be what was lost.
        Some(last) if !manifest.wants_snapshot => last.at.midpoint(applied),
        _ => applied,
    };
    store.checkpointed().0 < wanted
}

/// The objects that a sweep must keep.
#[derive(Default)]
struct NeededObjects {
    /// The hashes of their names. A collision only leaves some garbage undeleted.
    names: BTreeSet<u64>,
    /// All objects up to this series stay, because a corrupt index may name any of them.
    protected_series: u64,
}

impl NeededObjects {
    /// Adds an index, and the objects of the entries that were read from it.
    fn add<T>(
        &mut self,
        index: &ObjectRef,
        entries: Result<Vec<T>>,
        object_of: fn(&T) -> &ObjectRef,
    ) -> Result<()> {
        self.names.insert(name_hash(&index.name));

        match entries {
            Ok(entries) => {
                self.names.extend(entries.iter().map(|entry| name_hash(&object_of(entry).name)));
            }
            Err(ArchiveError::Corrupt { .. } | ArchiveError::Cold { .. }) => {
                let series = Manifest::series_of(&index.name).unwrap_or(u64::MAX);
                self.protected_series = self.protected_series.max(series);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
