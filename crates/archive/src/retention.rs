//! Retention: the snapshots and the log that a manifest stops naming.
//!
//! Every moment within `keep` stays restorable, and so do the newest snapshots and all restore
//! points. Age counts by the clock and by the uptime, so a clock that jumps ahead deletes nothing.
//! This file does no I/O.

use crate::manifest::Manifest;
use crate::options::ArchiveOptions;
use crate::target::Time;
use crate::timeline::Timeline;

/// Removes what has expired.
pub(crate) fn expire(manifest: &mut Manifest, options: &ArchiveOptions, now: Time) {
    let all: Vec<_> = manifest.timelines().flat_map(|timeline| &timeline.snapshots).collect();
    // The oldest moment to keep needs the snapshot before it.
    let by_age = all.iter().rposition(|it| {
        now.since(it.sealed.max(it.taken)).min(manifest.uptime.since(it.uptime)) >= options.keep
    });
    let mut expired = by_age.unwrap_or(0).min(all.len().saturating_sub(options.keep_snapshots));
    let pins = manifest.pins.clone();
    for timeline in manifest.timelines_mut().filter(|it| !it.snapshots.is_empty()) {
        let count = expired.min(timeline.snapshots.len());
        expired -= count;
        let pins = pins.iter().map(|pin| pin.position).filter(|it| timeline.contains(*it));
        let pins: Vec<_> = pins.map(|it| it.lsn).collect();
        if count > 0 {
            remove_oldest(timeline, count, &pins);
        }
    }
    manifest.earlier.retain(|timeline| !timeline.snapshots.is_empty());
}

fn remove_oldest(timeline: &mut Timeline, count: usize, pins: &[u64]) {
    let snapshots = std::mem::take(&mut timeline.snapshots);
    let base = |pin: u64| snapshots.iter().enumerate().rfind(|(_, it)| it.at <= pin);
    let pinned: Vec<_> =
        pins.iter().filter_map(|pin| base(*pin).map(|(index, it)| (index, it.at, *pin))).collect();
    let floor = snapshots.get(count).map_or(u64::MAX, |it| it.at);
    timeline.extents.retain(|it| {
        it.to > floor || pinned.iter().any(|(_, from, to)| it.to > *from && it.from < *to)
    });
    let is_kept = |index: usize| index >= count || pinned.iter().any(|it| it.0 == index);
    let kept = snapshots.into_iter().enumerate().filter(|(index, _)| is_kept(*index));
    timeline.snapshots = kept.map(|(_, snapshot)| snapshot).collect();
}
