//! The upload of a replica's committed log, in rounds.
//!
//! Every replica runs an uploader, and moves its slot by the manifest. The preferred mirror
//! uploads. The primary takes over if the archive stands still, and it alone begins timelines and
//! confirms that an idle archive is complete. Safety does not depend on these roles.

use std::time::Duration;

use outrigger_wal::{Lsn, PAGE_BYTES};

use crate::archive::{Archive, ObjectRef};
use crate::clock::{MAX_SKEW, Uptime};
use crate::error::{ArchiveError, Result};
use crate::log_reader::for_each_block;
use crate::manifest::Manifest;
use crate::options::ArchiveOptions;
use crate::source::{Source, View};
use crate::target::Time;
use crate::timeline::{Extent, Position, Timeline, Tip};

/// Rounds for which a primary leaves a lagging archive to its mirror.
const PATIENCE_ROUNDS: u32 = 2;
/// Objects of a backlog for one change of the manifest.
const OBJECTS_PER_ROUND: usize = 8;

/// The relation of a replica's committed log to the current timeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Relation {
    /// The replica has less, or has another history that no administrator has chosen.
    Behind,
    Continues,
    /// The replica has recycled the log that comes next.
    Gap,
    /// An administrator has given up archived commits, or the replica is too far ahead to tell.
    Forked,
}

fn relation(manifest: &Manifest, view: View, source: &dyn Source) -> Result<Relation> {
    let (identity, origin, end) = (source.identity(), manifest.origin, manifest.current.end());
    let own = |lsn| source.position(Lsn(lsn)).filter(|_| lsn <= view.commit.0);
    let is_same_log = (manifest.cluster, manifest.log) == (identity.cluster.0, identity.log.0);
    if !is_same_log || own(origin.lsn).is_some_and(|own| own != origin) {
        return Err(ArchiveError::Foreign);
    }
    let is_newer =
        own(view.commit.0).is_some_and(|own| own.epoch > end.epoch && own.lsn >= origin.lsn);
    // A copy of the disks starts with a higher epoch too, so that alone proves nothing.
    let may_fork =
        view.accepted_loss_epoch > end.epoch || (view.start.0 > end.lsn && own(end.lsn).is_none());
    Ok(match own(end.lsn) == Some(end) {
        true if view.start.0 > end.lsn => Relation::Gap,
        true => Relation::Continues,
        false if is_newer && may_fork => Relation::Forked,
        false => Relation::Behind,
    })
}

/// Returns whether a replica has all commits of the current timeline.
pub(crate) fn continues(manifest: &Manifest, source: &dyn Source) -> bool {
    matches!(relation(manifest, source.view(), source), Ok(Relation::Continues | Relation::Gap))
}

/// The uploader of one replica. It has no clock and no thread of its own.
#[derive(Debug)]
pub struct Uploader {
    archive: Archive,
    options: ArchiveOptions,
    /// As the last round left it.
    pub(crate) manifest: Option<Manifest>,
    /// The end at which the archive lags, and for how many rounds it has.
    stalled: Option<(u64, u32)>,
    /// The position after all commits before a time, from the last round of a primary.
    confirmed: Option<(Time, Position)>,
}

impl Uploader {
    /// Creates an uploader for an archive that its cluster has claimed.
    #[must_use]
    pub const fn new(archive: Archive, options: ArchiveOptions) -> Self {
        Self { archive, options, manifest: None, stalled: None, confirmed: None }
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
        // An outage of the store is not the mirror's fault.
        let stalled = self.stalled.take();
        let found: Option<Manifest> =
            self.archive.read_manifest(&Manifest::name(identity.shard.0))?;
        // ORDER: the clock is read first, so the position has all commits before that time.
        let now = source.now();
        let confirmed = source.confirm().map(|position| (now, position));
        let earlier = std::mem::replace(&mut self.confirmed, confirmed).filter(|it| it.0 <= now);
        let proofs = [earlier, confirmed];
        let view = source.view();
        let Some(seen) = found else {
            if self.manifest.is_some() || self.archive.health()?.shards.contains(&identity.shard.0)
            {
                return Err(ArchiveError::Vanished);
            }
            self.archive.check_owner(identity.cluster)?;
            return confirmed.map_or(Ok(false), |(_, at)| self.begin_timeline(source, None, at));
        };
        let (relation, end) = (relation(&seen, view, source)?, seen.current.tip.lsn);
        if relation == Relation::Behind && confirmed.is_some() {
            return Err(ArchiveError::Diverged);
        }
        self.keep(source, seen.clone());
        let rounds =
            stalled.filter(|(at, _)| *at == end).map_or(0, |(_, rounds)| rounds.saturating_add(1));
        self.stalled = (view.commit.0 > end || seen.uploader == 0).then_some((end, rounds));
        let takes_over = rounds >= PATIENCE_ROUNDS || seen.uploader == identity.instance.0;
        let has_turn = view.is_preferred || (confirmed.is_some() && takes_over);
        let needs_timeline = match relation {
            Relation::Continues => seen.current.was_clock_ahead(now),
            Relation::Gap => has_turn,
            other => other == Relation::Forked,
        };
        let wants_upload = match confirmed {
            Some((_, at)) if needs_timeline => return self.begin_timeline(source, Some(&seen), at),
            _ if relation == Relation::Continues => has_turn || is_urgent,
            _ => return Ok(false),
        };
        // A store that is too full for log may still take the uptime, which its retention needs.
        let extended = wants_upload.then(|| self.upload(source, &seen, view.commit)).transpose();
        let record = |manifest: &mut Manifest| {
            if let Ok(Some((tip, extents))) = &extended
                && manifest.accepts_uploads(&seen, &self.archive)
                && (&manifest.current.tip, &manifest.current.extents)
                    == (&seen.current.tip, &seen.current.extents)
            {
                manifest.current.tip.clone_from(tip);
                manifest.current.extents.clone_from(extents);
                manifest.uploader = if has_turn { identity.instance.0 } else { manifest.uploader };
            }
            let (timeline, interval) = (&mut manifest.current, self.options.interval);
            if confirmed.is_some() && timeline.number == seen.current.number {
                manifest.uptime.advance(now, interval);
                (manifest.interval, manifest.closed_at) = (interval, None);
                timeline.tip.repeated.observe(now, seen.current.complete, interval);
            }
            let proved = proofs.iter().flatten().filter(|(_, at)| timeline.contains(*at));
            // Later blocks are sealed later, so they were not acknowledged by then.
            let by_blocks = (timeline.tip.sealed > timeline.began).then_some(timeline.tip.sealed);
            timeline.raise_complete(
                proved.map(|(time, _)| *time).chain(by_blocks).max().unwrap_or_default(),
            );
        };
        let manifest = self.archive.change(seen.shard, record)?;
        let has_moved =
            (&manifest.current, manifest.generation) != (&seen.current, seen.generation);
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

    /// Records that the log of a closed replica ends where the archive does, if that is so. The
    /// replica was confirmed as primary at the time `confirmed`; without one, nothing is recorded.
    /// Returns whether the archive restores that end.
    pub(crate) fn record_close(
        &self,
        source: &dyn Source,
        confirmed: Option<Time>,
    ) -> Result<bool> {
        let Some(end) = source.position(source.view().commit) else { return Ok(false) };
        let Manifest { current, wants_snapshot, .. } =
            self.archive.change(source.identity().shard.0, |manifest| {
                if let Some(time) = confirmed.filter(|_| end == manifest.current.end()) {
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

    fn begin_timeline(
        &mut self,
        source: &dyn Source,
        seen: Option<&Manifest>,
        start: Position,
    ) -> Result<bool> {
        let (identity, now) = (source.identity(), source.now());
        source.retain(Lsn(start.lsn));
        // The first page of a restored log is the same in every restore of that state.
        let oldest =
            [Lsn(1), source.view().start.saturating_add(PAGE_BYTES + 1).min(Lsn(start.lsn))];
        let origin = oldest.into_iter().find_map(|lsn| source.position(lsn)).unwrap_or(start);
        let manifest =
            self.archive.update(&Manifest::name(identity.shard.0), |found: Option<Manifest>| {
                let Some(mut manifest) = found else {
                    return Ok(Manifest {
                        cluster: identity.cluster.0,
                        shard: identity.shard.0,
                        log: identity.log.0,
                        segment_bytes: identity.segment_bytes,
                        origin,
                        generation: 1,
                        uptime: Uptime::new(now),
                        interval: self.options.interval,
                        closed_at: None,
                        swept: Duration::ZERO,
                        uploader: 0,
                        wants_snapshot: false,
                        pins: Vec::new(),
                        earlier: Vec::new(),
                        current: Timeline::new(1, start, now),
                    });
                };
                if seen.is_some_and(|seen| seen.current.tip == manifest.current.tip) {
                    if manifest.current.was_clock_ahead(now) {
                        manifest.current.complete = manifest.current.skipped.0;
                    }
                    let next = Timeline::new(manifest.current.number.saturating_add(1), start, now);
                    manifest.earlier.push(std::mem::replace(&mut manifest.current, next));
                    manifest.uploader = 0;
                    manifest.raise_generation();
                }
                Ok(manifest)
            })?;
        self.keep(source, manifest);
        Ok(true)
    }

    /// Uploads log up to `commit`, or a part of it. Returns the timeline's new end and extents.
    fn upload(
        &self,
        source: &dyn Source,
        seen: &Manifest,
        commit: Lsn,
    ) -> Result<(Tip, Vec<Extent>)> {
        let (mut tip, mut extents) = (seen.current.tip.clone(), seen.current.extents.clone());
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
        let mut from = tip.lsn;
        let is_adjacent =
            |it: &&Extent| !it.is_index && it.to == std::mem::replace(&mut from, it.from);
        let count = extents.iter().rev().take_while(is_adjacent).count();
        if count >= self.options.index_entries {
            let listed = extents.split_off(extents.len() - count);
            extents.push(Extent {
                from: listed.first().map_or(tip.lsn, |first| first.from),
                to: tip.lsn,
                sealed: tip.sealed,
                log_bytes: listed.iter().map(|it| it.log_bytes).fold(0, u64::saturating_add),
                object: self.archive.create_index(seen, &listed)?,
                is_index: true,
            });
        }
        Ok((tip, extents))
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
            for_each_block(&object.name, payload.clone(), seen.log, tip, |_| Ok(()))?;
            Ok(Some(ObjectRef::new(object.name.clone(), &payload)))
        });
        if matches!(adopted, Err(ArchiveError::Corrupt { .. })) {
            // The next round uses other names.
            self.archive.change(seen.shard, Manifest::raise_generation)?;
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
