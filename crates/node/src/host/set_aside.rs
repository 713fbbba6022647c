//! Cleanup of `set-aside/`, where a rebuild leaves the replica's old data.
//!
//! If the directory contains a marker file, it is deleted once the rebuilt replica is in sync. Data
//! that an administrator keeps with `rebuild --keep-old` has no marker, and survives both later
//! rebuilds and the removal of the instance.

use std::path::Path;
use std::time::Duration;

use outrigger_replica::internals::layout::{KEPT_PREFIX, REBUILD, SET_ASIDE};
use outrigger_replica::internals::{CORRUPTION_MARKER, DataPart};
use outrigger_replica::{Replica, Status};
use outrigger_wal::internals::disk::{move_to, write_private};

use crate::error::Error;

const MARKER: &str = "until-in-sync";
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Marks the old data in a data directory for removal, unless its store was corrupt. The
/// replacement may be corrupt elsewhere, and that may be found only much later.
pub(crate) fn keep_until_in_sync(dir: &Path) {
    if DataPart::store(dir).path_in(SET_ASIDE).join(CORRUPTION_MARKER).exists() {
        return;
    }

    let directory = dir.join(SET_ASIDE);
    // The directory is missing if there was no old data.
    if let Err(error) = write_private(directory.join(MARKER), "")
        && directory.exists()
    {
        tracing::warn!(
            %error,
            "the old data in set-aside/ cannot be marked for removal; remove it by hand once the \
             replica is in sync"
        );
    }
}

/// Renames old data that is not marked for removal to `set-aside.1` and so on, because rebuilds
/// and removals empty `set-aside/`. During a rebuild, the directory belongs to that rebuild.
pub(crate) fn preserve_kept(dir: &Path) -> Result<(), Error> {
    let is_rebuilding = dir.join(REBUILD).exists();
    if is_rebuilding || dir.join(SET_ASIDE).join(MARKER).exists() {
        return Ok(());
    }

    let mut work_dirs = DataPart::work_dirs(dir);
    work_dirs.retain(|work_dir| {
        let kept = work_dir.join(SET_ASIDE);
        let is_empty = std::fs::read_dir(&kept).is_ok_and(|mut entries| entries.next().is_none());
        kept.exists() && !is_empty
    });

    let mut names = (1..u32::MAX).map(|number| format!("{KEPT_PREFIX}{number}"));
    let is_free = |name: &String| work_dirs.iter().all(|work_dir| !work_dir.join(name).exists());
    let free = names.find(is_free).unwrap_or_default();

    for work_dir in work_dirs {
        let kept = work_dir.join(SET_ASIDE);
        move_to(&kept, &work_dir.join(&free)).map_err(|error| {
            Error::file("cannot be renamed", &kept, std::io::Error::other(error))
        })?;
    }
    Ok(())
}

/// Removes the marked data once the replica is in sync; never returns.
pub async fn remove_when_in_sync(dir: &Path, replica: &Replica) {
    if dir.join(SET_ASIDE).join(MARKER).exists() {
        let own = replica.identity().instance;
        let is_in_sync = |status: Status| {
            !status.is_lost && status.config.is_some_and(|config| config.is_member(own))
        };
        while !is_in_sync(replica.status()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }

        let dir = dir.to_owned();
        let removal = tokio::task::spawn_blocking(move || DataPart::remove_work(&dir, SET_ASIDE));
        if let Ok(Err(error)) = removal.await {
            tracing::warn!(
                %error,
                "the old data in set-aside/ cannot be removed; it is no longer needed, so remove \
                 it by hand"
            );
        }
    }

    std::future::pending().await
}
