//! The old data of a replica that a recovery has rebuilt. It stays until the new data is in sync.
//!
//! What an administrator keeps with `rebuild --keep-old` has no marker, and is not removed here.

use std::path::Path;
use std::time::Duration;

use outrigger_replica::runtime::Replica;
use outrigger_wal::disk::private;

const FOLDER: &str = "set-aside";
const MARKER: &str = "until-in-sync";
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Marks the old data in a data directory for removal.
pub(crate) fn keep_until_in_sync(dir: &Path) {
    // Without the marker the data stays until the next rebuild.
    private::write(dir.join(FOLDER).join(MARKER), "").ok();
}

/// Removes the marked data once the replica is in sync; never returns.
pub(crate) async fn remove_when_in_sync(dir: &Path, replica: &Replica) {
    let folder = dir.join(FOLDER);
    if folder.join(MARKER).exists() {
        let own = replica.identity().instance;
        while !replica.status().config.is_some_and(|config| config.is_in_sync(own)) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let removal = tokio::task::spawn_blocking(|| std::fs::remove_dir_all(folder));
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
