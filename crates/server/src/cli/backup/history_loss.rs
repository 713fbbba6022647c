//! The plans of the commands that give up history of an archive: what will no longer be restorable.

use outrigger_archive::internals::{Archive, ArchiveOptions, Inventory, detached};
use outrigger_archive::{ArchiveError, Time};
use outrigger_cluster::internals::ArchiveSettings;

use crate::cli::admin_client::AdminClient;
use crate::cli::page::Page;

/// What an archive can restore, before and after a retention is applied to it.
struct Preview {
    now: String,
    afterwards: String,
}

/// Returns whether the new retention keeps less than the old one in any respect.
pub(super) fn is_shorter(new: &ArchiveOptions, old: &ArchiveOptions) -> bool {
    new.keep < old.keep || new.keep_snapshots < old.keep_snapshots
}

/// Returns what a change of the settings gives up, if anything. `before` is `None` for a cluster
/// that never had an archive.
pub(super) async fn of_change(
    client: &AdminClient,
    before: Option<&ArchiveSettings>,
    after: &ArchiveSettings,
) -> Option<Page> {
    let before = before?;
    let old = &before.options;
    let new = &after.options;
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

    // Another archive may be one that the cluster returns to, and may have been written with a
    // longer retention. So only the present one is safe without a look.
    let is_same_archive = old_url == Some(&location.url);
    if !is_shorter && is_same_archive {
        return None;
    }

    let archive = if is_same_archive {
        Ok(super::relay(client, client.timeouts.response()).into_archive())
    } else {
        Archive::open_with_timeout(location, client.timeouts.response())
    };

    // Only the hosts have to reach a new archive, so this command may be unable to read it.
    let preview = preview(archive, new.clone()).await;
    let may_lose = match &preview {
        Some(preview) => preview.now != preview.afterwards,
        None => before.was_shortened,
    };
    if !is_shorter && !may_lose {
        return None;
    }

    plan.line(format!("plan: keep {} in {}", new.retention(), location.url));
    if is_shorter {
        plan.line(format!("until now: {}", old.retention()));
    }

    plan.line("older history is deleted for good, except what restore points need");
    match preview {
        Some(Preview { now, afterwards }) => {
            plan.line(format!("now: {now}")).line(format!("afterwards: {afterwards}"))
        }
        None => plan.line(
            "the archive cannot be read from here; `outrigger backup list` on a host \
             shows its history",
        ),
    };
    Some(plan)
}

/// Works out what `options` would delete from an archive, without changing it. Returns `None` if
/// the archive cannot be read.
async fn preview(
    archive: Result<Archive, ArchiveError>,
    options: ArchiveOptions,
) -> Option<Preview> {
    let read = detached(move || {
        let mut inventory = Inventory::read(&archive?)?;
        let now = history(&inventory);
        inventory.apply_retention(&options, Time::now());
        Ok(Preview { now, afterwards: history(&inventory) })
    });
    read.await.ok()
}

fn history(inventory: &Inventory) -> String {
    let snapshots: usize = inventory.shards().map(|shard| shard.snapshots.len()).sum();
    format!("{snapshots} snapshots, restorable: {}", inventory.describe_restorable())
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
