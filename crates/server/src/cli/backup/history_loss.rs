//! The plans of the commands that give up history of an archive: what will no longer be restorable.

use outrigger_archive::Time;
use outrigger_archive::internals::{Archive, ArchiveOptions, Inventory, detached};
use outrigger_cluster::internals::ArchiveSettings;

use crate::cli::admin_client::AdminClient;
use crate::cli::page::Page;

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

    if !is_shorter && old_url == Some(&location.url) {
        return None;
    }

    // An archive that the cluster returns to may have been written with a longer retention.
    let archive = if old_url == Some(&location.url) {
        Ok(super::relay(client, client.timeouts.response()).into_archive())
    } else {
        Archive::open_with_timeout(location, client.timeouts.response())
    };

    let options = new.clone();
    let read = detached(move || {
        let mut inventory = Inventory::read(&archive?)?;
        let now = history(&inventory);
        inventory.apply_retention(&options, Time::now());
        Ok((now, history(&inventory)))
    });

    // Only the hosts have to reach a new archive, so a plan must do without.
    let preview = read.await.ok();
    let may_lose = match &preview {
        Some((now, later)) => now != later,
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
        Some((now, later)) => plan.line(format!("now: {now}")).line(format!("afterwards: {later}")),
        None => plan.line(
            "the archive cannot be read from here; `outrigger backup list` on a host \
             shows its history",
        ),
    };
    Some(plan)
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
