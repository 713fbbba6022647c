//! Uploads a replica's committed log to the archive, in periodic rounds.
//!
//! Every replica runs an uploader, which advances the archive's replication slot to the position in
//! the manifest. Normally only the first in-sync mirror uploads. If archiving stalls, the primary
//! takes over, and after that any replica that has the missing log. Only the primary starts
//! timelines and confirms that the archive of an idle shard is up to date. Safety does not depend
//! on which replica uploads.

use std::time::Duration;

use outrigger_wal::Lsn;
use outrigger_wal::internals::PAGE_BYTES;

use crate::archive::{Archive, ObjectRef};
use crate::clock::{MAX_SKEW, Uptime};
use crate::error::{ArchiveError, Result};
use crate::log_reader::for_each_block;
use crate::manifest::Manifest;
use crate::options::ArchiveOptions;
use crate::owner::check_writer;
use crate::source::{Source, View};
use crate::target::Time;
use crate::timeline::{Extent, Position, Timeline, Tip};

/// How many rounds a primary waits for its mirror before it uploads to a lagging archive itself.
/// Other replicas wait one round longer.
const PATIENCE_ROUNDS: u32 = 2;
/// Intervals for which a primary that lacks the next log waits for another replica to upload it.
/// That replica needs up to four of them to take its turn.
const GAP_PATIENCE_INTERVALS: u32 = 8;
/// The most objects that are uploaded per manifest update while there is a backlog.
const OBJECTS_PER_ROUND: usize = 8;

/// The relation of a replica's committed log to the current timeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Relation {
    /// The replica has less log than the archive, or a different history that no administrator has
    /// chosen.
    Behind,
    Continues,
    /// The replica has recycled the log that comes next.
    Gap,
    /// An administrator has given up archived commits, or the replica is too far ahead to tell.
    Forked,
    /// An earlier generation has written the manifest last.
    Inherited,
    /// The shard was restarted from an empty log, so this replica and the archive have unrelated
    /// logs.
    OtherLog,
}

fn relation(manifest: &Manifest, view: View, source: &dyn Source) -> Result<Relation> {
    let identity = source.identity();
    let origin = manifest.origin;
    let end = manifest.current.end();
    let committed_at = |lsn| {
        if lsn <= view.commit.0 { source.position(Lsn(lsn)) } else { None }
    };

    check_writer(manifest.cluster, identity.cluster)?;
    if manifest.current.branch.log != identity.log {
        return Ok(Relation::OtherLog);
    }
    if manifest.cluster != identity.cluster {
        return Ok(Relation::Inherited);
    }
    if committed_at(origin.lsn).is_some_and(|own| own != origin) {
        return Err(ArchiveError::Foreign);
    }
    if committed_at(end.lsn) == Some(end) {
        let has_recycled_next = view.start.0 > end.lsn;
        return Ok(if has_recycled_next { Relation::Gap } else { Relation::Continues });
    }

    let is_newer = committed_at(view.commit.0)
        .is_some_and(|own| own.epoch > end.epoch && own.lsn >= origin.lsn);
    // A higher epoch alone proves nothing, because a clone of the disks also starts with one.
    let may_fork = view.accepted_loss_epoch > end.epoch
        || (view.start.0 > end.lsn && committed_at(end.lsn).is_none());
    if is_newer && may_fork { Ok(Relation::Forked) } else { Ok(Relation::Behind) }
}

/// Returns an early position of a log that reaches `end`.
fn origin_of(source: &dyn Source, end: Position) -> Position {
    // The first page of a restored log is the same in every restore of that state.
    let after_first_page = source.view().start.saturating_add(PAGE_BYTES + 1);
    let candidates = [Lsn(1), after_first_page.min(Lsn(end.lsn))];
    candidates.into_iter().find_map(|lsn| source.position(lsn)).unwrap_or(end)
}

/// Returns whether a replica has all commits of the current timeline.
pub(crate) fn continues(manifest: &Manifest, source: &dyn Source) -> bool {
    matches!(relation(manifest, source.view(), source), Ok(Relation::Continues | Relation::Gap))
}

/// Returns the latest time before which the timeline provably has every acknowledged commit.
fn complete_until(timeline: &Timeline, confirmations: [Option<Confirmation>; 2]) -> Time {
    let mut complete = Time::default();

    // Later blocks are sealed later, so they were not acknowledged by then.
    if timeline.tip.sealed > timeline.began {
        complete = timeline.tip.sealed;
    }

    for confirmation in confirmations.into_iter().flatten() {
        if timeline.contains(confirmation.position) {
            complete = complete.max(confirmation.time);
        }
    }
    complete
}

/// Returns how many extents before `end` are log objects without a hole between them.
fn count_unindexed(extents: &[Extent], mut end: u64) -> usize {
    let mut count = 0;
    for extent in extents.iter().rev() {
        if extent.is_index || extent.to != end {
            break;
        }
        end = extent.from;
        count += 1;
    }
    count
}

/// The uploader of one replica. It has no clock and no thread of its own.
#[derive(Debug)]
pub struct Uploader {
    archive: Archive,
    options: ArchiveOptions,
    /// The manifest at the end of the last round.
    pub(crate) manifest: Option<Manifest>,
    /// Whether the health record is known to list the shard.
    is_listed: bool,
    stalled: Option<Stall>,
    gap: Option<GapWait>,
    /// From the last round, if this replica was the primary then.
    confirmed: Option<Confirmation>,
}

/// The LSN at which a lagging archive has stopped, and for how many rounds.
#[derive(Clone, Copy, Debug)]
struct Stall {
    end: u64,
    rounds: u32,
}

/// The archive's end, if the primary lacks the log after it, and since when the primary has waited
/// for another replica to upload that log.
#[derive(Clone, Copy, Debug)]
struct GapWait {
    end: u64,
    since: Time,
}

/// A primary's proof that all commits before `time` lie before `position`.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    time: Time,
    position: Position,
}

/// A timeline's log after an upload that the manifest does not record yet.
struct ExtendedLog {
    tip: Tip,
    extents: Vec<Extent>,
}

impl Uploader {
    /// Creates an uploader for an archive that its cluster has claimed.
    #[must_use]
    pub const fn new(archive: Archive, options: ArchiveOptions) -> Self {
        Self {
            archive,
            options,
            manifest: None,
            is_listed: false,
            stalled: None,
            gap: None,
            confirmed: None,
        }
    }

    /// Returns the newest restorable moment of the shard, as of the last round.
    #[must_use]
    pub fn restorable_until(&self) -> Option<Time> {
        self.manifest.as_ref()?.restorable_until()
    }

    /// Uploads committed log, if that is this replica's turn or `is_urgent`. Returns whether the
    /// next round should follow at once.
    ///
    /// # Errors
    /// Any error leaves the archive consistent, and the next round tries again.
    pub fn round(&mut self, source: &dyn Source, is_urgent: bool) -> Result<bool> {
        let identity = source.identity();
        // An error below resets both waits, because an outage is not the mirror's fault.
        let stalled = self.stalled.take();
        let gap = self.gap.take();
        let found: Option<Manifest> =
            self.archive.read_manifest(&Manifest::name(identity.shard.0))?;

        // ORDER: the clock is read first, so the position has all commits before that time.
        let now = source.now();
        let confirmed = source.confirm().map(|position| Confirmation { time: now, position });
        let earlier = self.confirmed.filter(|earlier| earlier.time <= now);
        self.confirmed = confirmed;
        let is_primary = confirmed.is_some();
        let view = source.view();

        let Some(seen) = found else { return self.begin_archive(source) };
        let relation = relation(&seen, view, source)?;
        let end = seen.current.tip.lsn;
        if relation == Relation::Behind && is_primary {
            return Err(ArchiveError::Diverged);
        }
        if relation == Relation::OtherLog {
            return self.replace_log(source, &seen);
        }
        if relation == Relation::Inherited
            && let Some(confirmed) = confirmed
        {
            return self.take_over(source, confirmed.position);
        }
        self.keep(source, seen.clone());

        // No upload depends on this record, so the next round tries again after an error.
        if is_primary && !self.is_listed {
            let listed = self.archive.change_health(|health| {
                health.shards.insert(seen.shard);
            });
            self.is_listed = listed.is_ok();
        }

        let rounds = match stalled {
            Some(stall) if stall.end == end => stall.rounds.saturating_add(1),
            _ => 0,
        };
        if view.commit.0 > end || seen.uploader.is_none() {
            self.stalled = Some(Stall { end, rounds });
        }
        let patience = if is_primary { PATIENCE_ROUNDS } else { PATIENCE_ROUNDS + 1 };
        let takes_over = rounds >= patience || seen.uploader == Some(identity.instance);
        let has_turn = view.is_preferred || takes_over;

        let gap = gap.filter(|gap| gap.end == end && gap.since <= now);
        let gap = gap.unwrap_or(GapWait { end, since: now });
        let gap_patience = self.options.interval.saturating_mul(GAP_PATIENCE_INTERVALS);

        let needs_timeline = match relation {
            Relation::Continues => seen.current.was_clock_ahead(now),
            Relation::Gap => view.is_preferred || now.since(gap.since) >= gap_patience,
            Relation::Forked => true,
            Relation::Behind | Relation::Inherited | Relation::OtherLog => false,
        };
        if needs_timeline && let Some(confirmed) = confirmed {
            return self.begin_timeline(source, Some(&seen), confirmed.position);
        }
        if relation == Relation::Gap && is_primary {
            self.check_writable(source, &seen, now)?;
            self.gap = Some(gap);
        }
        if relation != Relation::Continues {
            return Ok(false);
        }

        // A failed upload is reported only after the manifest is changed. A store that is too full
        // for log may still accept the updated uptime, which retention needs.
        let wants_upload = has_turn || is_urgent;
        let extended =
            if wants_upload { self.upload(source, &seen, view.commit).map(Some) } else { Ok(None) };

        let manifest = self.archive.change_as(identity.cluster, seen.shard, |manifest| {
            if let Ok(Some(log)) = &extended
                && self.can_extend(manifest, &seen)
            {
                manifest.current.tip.clone_from(&log.tip);
                manifest.current.extents.clone_from(&log.extents);
                if has_turn {
                    manifest.uploader = Some(identity.instance);
                }
            }
            if is_primary && manifest.current.number == seen.current.number {
                self.record_sign_of_life(manifest, &seen, now);
            }

            let complete = complete_until(&manifest.current, [earlier, confirmed]);
            manifest.current.raise_complete(complete);
        })?;

        let has_moved = manifest.current != seen.current || manifest.series != seen.series;
        let has_more = wants_upload && has_moved && manifest.current.tip.lsn < view.commit.0;
        self.keep(source, manifest);
        extended?;

        if seen.current.complete.since(now) > MAX_SKEW && !has_more {
            return Err(ArchiveError::Local(format!(
                "the archive has reached {}, and this host's clock only {now}; the log is \
                 uploaded, but times that a clock shows twice cannot be restored; check the clocks",
                seen.current.complete
            )));
        }
        Ok(has_more)
    }

    /// Checks that the store accepts writes of a manifest and of an object, as another replica's
    /// upload would require. Reads would not show this, because they succeed on a full or read-only
    /// store.
    fn check_writable(&self, source: &dyn Source, seen: &Manifest, now: Time) -> Result<()> {
        self.archive.change_as(source.identity().cluster, seen.shard, |manifest| {
            if manifest.current.number == seen.current.number {
                self.record_sign_of_life(manifest, seen, now);
            }
        })?;

        // No manifest names this index, so the next sweep deletes it.
        self.archive.create_index(seen, &Vec::<Extent>::new()).map(drop)
    }

    /// Creates the first manifest of the shard, if this replica is the primary.
    fn begin_archive(&mut self, source: &dyn Source) -> Result<bool> {
        let identity = source.identity();
        self.archive.check_owner(identity.cluster)?;
        if self.archive.health()?.shards.contains(&identity.shard.0) {
            // ORDER: a shard is listed after its manifest is written, and the primary may have done
            // both since this round found none.
            let name = Manifest::name(identity.shard.0);
            let found: Option<Manifest> = self.archive.read_manifest(&name)?;
            return if found.is_some() { Ok(true) } else { Err(ArchiveError::Vanished) };
        }
        self.is_listed = false;

        match self.confirmed {
            Some(confirmed) => self.begin_timeline(source, None, confirmed.position),
            None => Ok(false),
        }
    }

    /// Returns whether log that was uploaded under `seen` still continues this manifest.
    fn can_extend(&self, manifest: &Manifest, seen: &Manifest) -> bool {
        manifest.accepts_uploads(seen, &self.archive)
            && manifest.current.tip == seen.current.tip
            && manifest.current.extents == seen.current.extents
    }

    /// Records that a primary serves at the time `now`.
    fn record_sign_of_life(&self, manifest: &mut Manifest, seen: &Manifest, now: Time) {
        let interval = self.options.interval;
        manifest.uptime.advance(now, interval);
        manifest.interval = interval;
        manifest.closed_at = None;
        manifest.current.tip.repeated.observe(now, seen.current.complete, interval);
    }

    /// Records that the archive ends where the log of a closed replica does, if that is true.
    /// `confirmed` is when the replica was last confirmed as primary; without it, nothing is
    /// recorded. Returns whether that end can be restored.
    pub(crate) fn record_close(
        &self,
        source: &dyn Source,
        confirmed: Option<Time>,
    ) -> Result<bool> {
        let Some(end) = source.position(source.view().commit) else { return Ok(false) };
        let identity = source.identity();
        let Manifest { current, wants_snapshot, .. } =
            self.archive.change_as(identity.cluster, identity.shard.0, |manifest| {
                if let Some(time) = confirmed
                    && end == manifest.current.end()
                {
                    manifest.closed_at = Some(end);
                    manifest.current.raise_complete(time);
                }
            })?;

        // A verification that finds the latest state lost asks for a snapshot.
        Ok(current.contains(end) && current.restores_its_end() && !wants_snapshot)
    }

    fn keep(&mut self, source: &dyn Source, manifest: Manifest) {
        // ORDER: log is released only after a durable manifest names it.
        source.retain(Lsn(manifest.current.tip.lsn));
        self.manifest = Some(manifest);
    }

    /// Transfers the manifest to this primary's generation. `end` is a position after all its
    /// commits.
    ///
    /// The earlier generation may have archived commits that no survivor has. They stay restorable
    /// in their timeline, and this log begins the next one.
    fn take_over(&mut self, source: &dyn Source, end: Position) -> Result<bool> {
        let identity = source.identity();
        let now = source.now();

        let manifest = self.archive.change_as(identity.cluster, identity.shard.0, |manifest| {
            if manifest.cluster == identity.cluster {
                return;
            }
            manifest.cluster = identity.cluster;
            manifest.uploader = None;

            // The earlier generation may still be uploading, so switch to object names that it will
            // not use.
            manifest.raise_series();

            let archived = manifest.current.end();
            if archived.lsn > end.lsn || source.position(Lsn(archived.lsn)) != Some(archived) {
                manifest.origin = origin_of(source, end);
                manifest.begin_timeline(identity.into(), end, now);
            }
        })?;
        self.keep(source, manifest);
        Ok(true)
    }

    /// Begins a timeline with this primary's log, once the coordinator has recorded a position in
    /// that log. This distinguishes it from an abandoned log whose primary may still be running.
    /// Earlier timelines stay restorable.
    fn replace_log(&mut self, source: &dyn Source, seen: &Manifest) -> Result<bool> {
        // Only a coordinator can restart a shard from an empty log.
        let period = self.archive.cluster_manifest()?.periods.pop();
        let period = period.filter(|it| it.layout.map.is_some()).ok_or(ArchiveError::Foreign)?;

        let recorded = period.last.positions.get(&seen.shard);
        let is_recorded = recorded.is_some_and(|at| source.position(Lsn(at.lsn)) == Some(*at));
        let Some(confirmed) = self.confirmed.filter(|_| is_recorded) else { return Ok(false) };

        let identity = source.identity();
        let start = confirmed.position;
        source.retain(Lsn(start.lsn));
        self.archive.change_as(identity.cluster, seen.shard, |manifest| {
            if manifest.current.branch == seen.current.branch {
                manifest.cluster = identity.cluster;
                manifest.origin = origin_of(source, start);
                manifest.begin_timeline(identity.into(), start, source.now());
            }
        })?;
        Ok(true)
    }

    fn begin_timeline(
        &mut self,
        source: &dyn Source,
        seen: Option<&Manifest>,
        start: Position,
    ) -> Result<bool> {
        let identity = source.identity();
        let now = source.now();
        source.retain(Lsn(start.lsn));
        let origin = origin_of(source, start);

        let name = Manifest::name(identity.shard.0);
        let manifest = self.archive.update(&name, |found: Option<Manifest>| {
            let Some(mut manifest) = found else {
                return Ok(Manifest {
                    cluster: identity.cluster,
                    shard: identity.shard.0,
                    origin,
                    series: 1,
                    uptime: Uptime::new(now),
                    interval: self.options.interval,
                    closed_at: None,
                    swept: Duration::ZERO,
                    uploader: None,
                    wants_snapshot: false,
                    pins: Vec::new(),
                    earlier: Vec::new(),
                    current: Timeline::new(1, identity.into(), start, now),
                });
            };

            check_writer(manifest.cluster, identity.cluster)?;
            if seen.is_some_and(|seen| seen.current.tip == manifest.current.tip) {
                manifest.begin_timeline(manifest.current.branch, start, now);
            }
            Ok(manifest)
        })?;
        self.keep(source, manifest);
        Ok(true)
    }

    /// Uploads log up to `commit`, or a part of it. Returns the timeline's new end and extents.
    fn upload(&self, source: &dyn Source, seen: &Manifest, commit: Lsn) -> Result<ExtendedLog> {
        let mut tip = seen.current.tip.clone();
        let mut extents = seen.current.extents.clone();
        for _ in 0..OBJECTS_PER_ROUND {
            let from = tip.lsn;
            let Some(object) = self.upload_object(source, seen, &mut tip, commit)? else { break };
            extents.push(Extent {
                from,
                to: tip.lsn,
                sealed: tip.sealed,
                log_bytes: object.bytes,
                object,
                is_index: false,
            });

            // The log of another uploader may belong to another history.
            if tip.lsn > commit.0 || source.position(Lsn(tip.lsn)) != Some(tip.position(tip.lsn)) {
                break;
            }
        }

        // Entries move into an index, so that the manifest stays small.
        let count = count_unindexed(&extents, tip.lsn);
        if count >= self.options.index_entries {
            let listed = extents.split_off(extents.len() - count);
            let sizes = listed.iter().map(|extent| extent.log_bytes);
            extents.push(Extent {
                from: listed.first().map_or(tip.lsn, |first| first.from),
                to: tip.lsn,
                sealed: tip.sealed,
                log_bytes: sizes.fold(0, u64::saturating_add),
                object: self.archive.create_index(seen, &listed)?,
                is_index: true,
            });
        }

        Ok(ExtendedLog { tip, extents })
    }

    /// Uploads the blocks after `tip`, or adopts the object of an earlier attempt.
    fn upload_object(
        &self,
        source: &dyn Source,
        seen: &Manifest,
        tip: &mut Tip,
        commit: Lsn,
    ) -> Result<Option<ObjectRef>> {
        let mut after = tip.clone();
        let payload = self.collect(source, &mut after, commit)?;
        if payload.is_empty() {
            return Ok(None);
        }

        let object = ObjectRef::new(seen.log_name(tip.position(tip.lsn)), &payload);
        if self.archive.create(&object.name, payload)? {
            *tip = after;
            return Ok(Some(object));
        }

        let adopted = self.archive.read_unlisted(&object.name).and_then(|payload| {
            for_each_block(
                &object.name,
                payload.clone(),
                seen.current.branch.log,
                tip,
                |_| Ok(()),
            )?;
            Ok(Some(ObjectRef::new(object.name.clone(), &payload)))
        });
        if matches!(adopted, Err(ArchiveError::Corrupt { .. } | ArchiveError::Cold { .. })) {
            // An unreadable object occupies this name, so the next round must use new names.
            self.archive.change(seen.shard, Manifest::raise_series)?;
        }
        adopted
    }

    /// Returns the blocks of one object, and moves `tip` after them.
    fn collect(&self, source: &dyn Source, tip: &mut Tip, commit: Lsn) -> Result<Vec<u8>> {
        let limit =
            usize::try_from(self.options.object_bytes.min(commit.since(Lsn(tip.lsn)))).unwrap_or(0);
        let mut payload = Vec::with_capacity(limit + 64);
        while tip.lsn < commit.0 {
            let blocks = source.blocks(Lsn(tip.lsn), commit)?;
            if blocks.is_empty() {
                break;
            }

            for block in blocks {
                if !payload.is_empty() && payload.len() + block.stored().len() > limit {
                    return Ok(payload);
                }
                if !tip.advance(&block) {
                    let at = block.lsn();
                    return Err(ArchiveError::Local(format!(
                        "the local log differs from the archived one at LSN {at}; use a new archive"
                    )));
                }
                payload.extend_from_slice(block.stored());
            }
        }

        Ok(payload)
    }
}
