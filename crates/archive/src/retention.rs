//! Retention policy: removes expired snapshots and log ranges from a manifest, without doing any
//! I/O.
//!
//! Every point in time within `keep` stays restorable, as do the newest snapshots, all restore
//! points and the latest state of the cluster. Data expires only when it is old by both the wall
//! clock and the recorded uptime, so a clock that jumps ahead cannot cause a deletion.

use crate::manifest::Manifest;
use crate::options::ArchiveOptions;
use crate::target::Time;
use crate::timeline::{Position, Timeline};

/// Removes what has expired, but keeps every state from `last_cut` on.
///
/// See [`Inventory::last_cut`](crate::inventory::Inventory::last_cut).
pub(crate) fn expire(
    manifest: &mut Manifest,
    options: &ArchiveOptions,
    now: Time,
    last_cut: Option<Position>,
) {
    let mut expired = count_expired(manifest, options, now);
    if let Some(unneeded) = last_cut.and_then(|cut| count_before(manifest, cut)) {
        expired = expired.min(unneeded);
    }
    let pins: Vec<_> = manifest.pins.iter().map(|pin| pin.position).collect();

    for timeline in manifest.timelines_mut() {
        let count = expired.min(timeline.snapshots.len());
        if count > 0 {
            remove_oldest(timeline, count, &pins);
            expired -= count;
        }
    }

    manifest.earlier.retain(|timeline| !timeline.snapshots.is_empty());
}

/// Returns how many of the oldest snapshots have expired, over all timelines.
fn count_expired(manifest: &Manifest, options: &ArchiveOptions, now: Time) -> usize {
    let snapshots: Vec<_> = manifest.timelines().flat_map(|timeline| &timeline.snapshots).collect();

    // Keep the newest of the expired snapshots, because restoring the oldest retained time starts
    // from it.
    let by_age = snapshots.iter().rposition(|snapshot| {
        let age_by_clock = now.since(snapshot.sealed.max(snapshot.taken));
        let age_by_uptime = manifest.uptime.since(snapshot.uptime);
        age_by_clock.min(age_by_uptime) >= options.keep
    });
    let by_count = snapshots.len().saturating_sub(options.keep_snapshots);

    by_age.unwrap_or(0).min(by_count)
}

/// Returns how many of the oldest snapshots no state from `position` on needs, or `None` if that
/// position is not archived.
fn count_before(manifest: &Manifest, position: Position) -> Option<usize> {
    let mut earlier = 0;
    for timeline in manifest.timelines() {
        let snapshots = &timeline.snapshots;
        if timeline.contains(position) {
            let base = snapshots.iter().rposition(|snapshot| snapshot.at <= position.lsn);
            return Some(earlier + base.unwrap_or(0));
        }
        earlier += snapshots.len();
    }
    None
}

/// Removes the `count` oldest snapshots and their log, except what restore points need.
fn remove_oldest(timeline: &mut Timeline, count: usize, pins: &[Position]) {
    let snapshots = std::mem::take(&mut timeline.snapshots);

    // A restore point needs the last snapshot before it, and the log from there.
    let mut pinned_snapshots = Vec::new();
    let mut pinned_log = Vec::new();
    for pin in pins.iter().filter(|pin| timeline.contains(**pin)) {
        if let Some(index) = snapshots.iter().rposition(|snapshot| snapshot.at <= pin.lsn) {
            pinned_snapshots.push(index);
            pinned_log.push(snapshots[index].from..pin.lsn);
        }
    }

    let oldest_kept = snapshots.get(count);
    timeline.extents.retain(|extent| {
        oldest_kept.is_some_and(|snapshot| extent.to > snapshot.from)
            || pinned_log.iter().any(|range| extent.to > range.start && extent.from < range.end)
    });

    for (index, snapshot) in snapshots.into_iter().enumerate() {
        if index >= count || pinned_snapshots.contains(&index) {
            timeline.snapshots.push(snapshot);
        }
    }
}
