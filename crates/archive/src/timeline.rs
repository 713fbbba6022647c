//! Timelines: unforked stretches of a shard's archived log, together with their snapshots.
//!
//! A failover continues the current timeline. A new timeline starts when an administrator has
//! accepted data loss, when log was recycled before it was archived, when a clock was far ahead, or
//! when the shard starts over with an empty log. Retention and corruption can leave holes in a
//! timeline.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use outrigger_replica::Identity;
use outrigger_wal::{Block, ClusterId, Epoch, LogId, Lsn};
use serde::{Deserialize, Serialize};

use crate::archive::ObjectRef;
use crate::clock::{MAX_SKEW, RepeatedTimes};
use crate::target::Time;

/// An LSN together with the epoch of the byte before it. Two logs that share a position are
/// identical up to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub struct Position {
    /// The number of the epoch.
    pub epoch: u64,
    pub lsn: u64,
    /// The nonce of the epoch.
    pub nonce: u128,
}

impl Position {
    /// Returns the position at `lsn`, after a byte of this epoch.
    #[must_use]
    pub const fn new(epoch: Epoch, lsn: Lsn) -> Self {
        Self { epoch: epoch.number, lsn: lsn.0, nonce: epoch.nonce }
    }
}

/// A range of log: an object with its blocks, or an index that lists such extents.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The latest time in any block of the timeline up to `to`. Clocks may step back.
    pub(crate) sealed: Time,
    /// The stored bytes of its blocks.
    pub(crate) log_bytes: u64,
    pub(crate) object: ObjectRef,
    pub(crate) is_index: bool,
}

/// The files of a store, which give the state at one LSN together with the log before it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// The LSN at which the files open, and from which a restore replays.
    pub(crate) from: u64,
    /// The earliest LSN that it can restore, which is the commit LSN after the files were captured.
    /// A checkpoint may be fuzzy, so the files may hold parts of any record before that.
    pub(crate) at: u64,
    /// No block before `at` was sealed after this time.
    pub(crate) sealed: Time,
    pub(crate) taken: Time,
    /// The uptime of the manifest when the snapshot entered it.
    pub(crate) uptime: Duration,
    pub(crate) bytes: u64,
    /// The list of its chunks.
    pub(crate) index: ObjectRef,
}

/// The end of a timeline's log.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Tip {
    pub(crate) lsn: u64,
    /// The running hash; `None` before the first block.
    pub(crate) hash: Option<u128>,
    pub(crate) sealed: Time,
    pub(crate) repeated: RepeatedTimes,
    /// The start of the timeline, then that of each later epoch.
    pub(crate) epochs: Vec<Position>,
}

fn epoch_begun_by(block: &Block) -> Option<Epoch> {
    match block.segment_head_entry() {
        Some(head) => head.starting_epoch().map(|entry| entry.epoch),
        None => block.epoch_begin_entry().map(|begin| begin.epoch),
    }
}

impl Tip {
    /// Moves after a block. Returns `false` if the block does not continue the log.
    pub(crate) fn advance(&mut self, block: &Block) -> bool {
        if block.lsn().0 != self.lsn || self.hash.is_some_and(|hash| hash != block.hash_before().0)
        {
            return false;
        }

        if self.epochs.last().is_some_and(|last| last.epoch != block.epoch()) {
            let Some(epoch) = epoch_begun_by(block) else { return false };
            self.epochs.push(Position::new(epoch, block.lsn()));
        }

        self.lsn = block.end().0;
        self.hash = Some(block.hash_after().0);

        // The head of a segment has no time.
        let sealed = Time(block.header().sealed_micros);
        if sealed != Time(0) {
            self.repeated.observe(sealed, self.sealed, Duration::ZERO);
            self.sealed = self.sealed.max(sealed);
        }
        true
    }

    pub(crate) fn position(&self, lsn: u64) -> Position {
        let begun = self.epochs.partition_point(|start| start.lsn < lsn);
        let epoch = self.epochs.get(begun.saturating_sub(1));
        Position { lsn, ..epoch.copied().unwrap_or_default() }
    }
}

/// A history in which positions only grow. A generation that lacks archived commits begins another
/// one, because its epochs may be lower than theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Branch {
    /// The generation that has begun it.
    pub(crate) generation: ClusterId,
    pub(crate) log: LogId,
    pub(crate) segment_bytes: u64,
}

impl From<Identity> for Branch {
    fn from(Identity { cluster, log, segment_bytes, .. }: Identity) -> Self {
        Self { generation: cluster, log, segment_bytes }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Timeline {
    pub(crate) number: u64,
    pub(crate) branch: Branch,
    pub(crate) start: u64,
    pub(crate) began: Time,
    pub(crate) tip: Tip,
    /// The timeline has every commit that was acknowledged before this time.
    pub(crate) complete: Time,
    /// The range of times that `complete` last skipped, because of an outage or a clock that jumped
    /// ahead.
    pub(crate) skipped: Range<Time>,
    /// Extents and snapshots are in the order of their LSNs.
    pub(crate) extents: Vec<Extent>,
    pub(crate) snapshots: Vec<Snapshot>,
}

/// The states that one snapshot and the log after it can restore.
#[derive(Clone, Debug)]
pub(crate) struct Window<'a> {
    pub(crate) timeline: &'a Timeline,
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) end: u64,
    pub(crate) times: RangeInclusive<Time>,
}

impl Window<'_> {
    /// Returns the window's times that identify a single state.
    pub(crate) fn restorable(&self) -> Vec<RangeInclusive<Time>> {
        self.timeline.tip.repeated.removed_from(&self.times)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        (self.snapshot.at..=self.end).contains(&position.lsn) && self.timeline.contains(position)
    }
}

impl Timeline {
    /// Returns a timeline without log. Everything before `start` was sealed by `began`.
    pub(crate) fn new(number: u64, branch: Branch, start: Position, began: Time) -> Self {
        Self {
            number,
            branch,
            start: start.lsn,
            began,
            tip: Tip { lsn: start.lsn, sealed: began, epochs: vec![start], ..Tip::default() },
            complete: Time::default(),
            skipped: Range::default(),
            extents: Vec::new(),
            snapshots: Vec::new(),
        }
    }

    pub(crate) fn raise_complete(&mut self, time: Time) {
        let before = self.complete.max(self.began);
        if time.since(before) > MAX_SKEW {
            self.skipped = before..time;
        }
        self.complete = self.complete.max(time);
    }

    /// Returns whether a clock jumped ahead and has since been set back into the range that it
    /// skipped.
    pub(crate) fn was_clock_ahead(&self, now: Time) -> bool {
        now > self.skipped.start && self.skipped.end.since(now) > MAX_SKEW
    }

    pub(crate) fn end(&self) -> Position {
        self.tip.position(self.tip.lsn)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        (self.start..=self.tip.lsn).contains(&position.lsn)
            && self.tip.position(position.lsn) == position
    }

    /// Returns the lowest [`Snapshot::from`] of a new snapshot. Retention keeps the log from there.
    pub(crate) fn earliest_replay(&self) -> u64 {
        self.snapshots.last().map_or(self.start, |last| last.from)
    }

    /// Returns a time by which everything before `lsn` was sealed.
    pub(crate) fn sealed_before(&self, lsn: u64) -> Time {
        if lsn <= self.start {
            return self.began;
        }
        let extent = self.extents.iter().find(|extent| extent.to >= lsn);
        extent.map_or(self.tip.sealed, |extent| extent.sealed)
    }

    /// Returns whether the lists are sorted, as their searches require.
    pub(crate) fn is_ordered(&self) -> bool {
        self.extents.iter().flat_map(|extent| [extent.from, extent.to]).is_sorted()
            && self.tip.epochs.is_sorted_by_key(|start| start.lsn)
            && self.snapshots.iter().all(|snapshot| snapshot.from <= snapshot.at)
            && self.tip.repeated.is_bounded()
    }

    pub(crate) fn restores_its_end(&self) -> bool {
        self.windows().any(|window| window.end == self.tip.lsn)
    }

    pub(crate) fn windows(&self) -> impl DoubleEndedIterator<Item = Window<'_>> {
        // The first and the last extent of each part of the log that has no hole.
        let runs = self.extents.chunk_by(|extent, next| extent.to == next.from);
        let runs: Vec<_> = runs.filter_map(|run| run.first().zip(run.last())).collect();
        self.snapshots.iter().filter_map(move |snapshot| {
            let run = runs.get(runs.partition_point(|(_, last)| last.to < snapshot.at));
            let (end, until) = match run {
                Some((first, last)) if first.from <= snapshot.from => (last.to, last.sealed),
                _ if snapshot.from == snapshot.at => (snapshot.at, Time::default()),
                // The log that is needed to make the snapshot's files consistent is lost.
                _ => return None,
            };
            let until = if end == self.tip.lsn { self.complete } else { until.min(self.complete) };
            Some(Window { timeline: self, snapshot, end, times: snapshot.sealed..=until })
        })
    }
}
