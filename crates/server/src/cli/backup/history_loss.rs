//! The plans of the commands that give up history of an archive: what will no longer be restorable.

use std::time::Duration;

use outrigger_archive::{
    Archive, ArchiveError, ArchiveOptions, Inventory, Location, Time, detached,
};
use outrigger_cluster::archive::ArchiveSettings;

use crate::cli::page::Page;

/// The time limit for reading the archive. Only the hosts have to reach it, so a plan must do
/// without.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes a retention.
pub(super) fn retention(options: &ArchiveOptions) -> String {
    let keep = humantime::format_duration(options.keep);
    format!("{keep} and at least {} snapshots", options.keep_snapshots)
}

pub(super) fn is_shorter(new: &ArchiveOptions, old: &ArchiveOptions) -> bool {
    new.keep < old.keep || new.keep_snapshots < old.keep_snapshots
}

/// Returns what a change of the settings gives up, if anything. `before` is `None` for a cluster
/// that never had an archive.
pub(super) async fn of_change(
    before: Option<&ArchiveSettings>,
    after: &ArchiveSettings,
) -> Option<Page> {
    let before = before?;
    let (old, new) = (&before.options, &after.options);
    let is_shorter = is_shorter(new, old);
    let old_url = before.location.as_ref().map(|location| &location.url);
    let mut plan = Page::default();
    let Some(location) = &after.location else {
        plan.line(format!(
            "plan: stop archiving to {}; it stays as it is, and no later commit can be restored",
            old_url?
        ));
        return Some(plan);
    };
    if !is_shorter && old_url == Some(&location.url) {
        return None;
    }
    // An archive that the cluster returns to may have been written with a longer retention.
    let preview = preview(location.clone(), new.clone()).await;
    let may_lose = preview.as_ref().map_or(before.was_shortened, |(now, later)| now != later);
    if !is_shorter && !may_lose {
        return None;
    }
    plan.line(format!("plan: keep {} in {}", retention(new), location.url));
    if is_shorter {
        plan.line(format!("until now: {}", retention(old)));
    }
    plan.line("older history is deleted for good, except what restore points need");
    match preview {
        Some((now, later)) => plan.line(format!("now: {now}")).line(format!("afterwards: {later}")),
        None => plan.line(
            "the archive cannot be read from here; `outrigger backup list` on a host \
                           shows its history",
        ),
    };
    Some(plan)
}

/// Describes the history of an archive as it is, and as these options would leave it.
async fn preview(location: Location, options: ArchiveOptions) -> Option<(String, String)> {
    let read = detached(move || {
        let mut inventory = Inventory::read(&Archive::open(&location)?)?;
        let now = history(&inventory);
        inventory.apply_retention(&options, Time::now());
        Ok::<_, ArchiveError>((now, history(&inventory)))
    });
    tokio::time::timeout(READ_TIMEOUT, read).await.ok()?.ok()
}

fn history(inventory: &Inventory) -> String {
    let snapshots: usize = inventory.shards().map(|shard| shard.snapshots.len()).sum();
    let range =
        |times: &std::ops::RangeInclusive<Time>| format!("{} to {}", times.start(), times.end());
    let ranges: Vec<_> = inventory.restorable().iter().map(range).collect();
    let ranges = if ranges.is_empty() { "nothing".to_owned() } else { ranges.join(", ") };
    format!("{snapshots} snapshots, restorable: {ranges}")
}

/// Returns what the deletion of a restore point gives up, or `None` if there is no such point.
pub(super) fn of_deletion(inventory: &Inventory, name: &str) -> Option<Page> {
    let text = match inventory.points().iter().find(|point| point.name == name) {
        Some(point) => format!(
            "plan: delete the restore point {name} of {}; once that moment is older than the \
             retention, its state is deleted for good",
            point.cut.began
        ),
        None if inventory.unfinished_points().contains(name) => {
            format!("plan: delete the unfinished restore point {name}, and release its log")
        }
        None => return None,
    };
    let mut plan = Page::default();
    plan.line(text);
    Some(plan)
}
