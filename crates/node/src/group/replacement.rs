//! Replacement of a node's replica while the node stays open.
//!
//! A replica that lacks log which no other node has any more gets the state of the primary. An
//! empty node that is added to a group gets a replica of that group. Meanwhile the node neither
//! votes nor reads, and forwards writes. If the replacement fails or is interrupted, the node goes
//! on with the old files, and begins again.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::control::Identity;
use outrigger_replica::store::StateStore;
use outrigger_wal::ClusterId;
use outrigger_wal::disk::lock::DirLock;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Shared;
use super::member::{Member, create_replica};
use super::running::Running;
use crate::application::OpenStore;
use crate::error::Error;
use crate::process::runtime;
use crate::rebuild::{self, RebuildProgress};
use crate::state_machine::ReplicatedState;

/// Files and folders of a replica in a node's directory.
const REPLICA_PARTS: [&str; 5] = ["control-0", "control-1", "control-new", "wal", "store"];
/// Exists while these are removed.
const REMOVAL_MARKER: &str = "removing";
/// Pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed replacement, before the next one.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// How long a primary may refuse or be unreachable before another one is looked for.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a replica has to be replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replacement {
    /// It needs the state of another one.
    Rebuild,
    /// It is empty, and its peers belong to this group.
    Enter(ClusterId),
}

/// Replaces the replica whenever that is needed, until the node is closed.
pub(super) async fn replace_when_needed<S: ReplicatedState>(weak: Weak<Shared<S>>) {
    loop {
        let Some(shared) = weak.upgrade() else { return };
        let mut needed = shared.running().member.replacement.subscribe();
        drop(shared);
        let needed = needed.wait_for(Option::is_some).await.map(|needed| *needed);
        if let (Ok(Some(replacement)), Some(shared)) = (needed, weak.upgrade()) {
            shared.replace(replacement).await;
            if *shared.closing.borrow() {
                return;
            }
        }
    }
}

impl<S: ReplicatedState> Shared<S> {
    async fn replace(&self, replacement: Replacement) {
        let _replacing = self.replacing.lock().await;
        let mut closing = self.closing.subscribe();
        let member = Arc::clone(&self.running().member);
        // ORDER: the node votes until the primary is known. The primary may need its vote to start.
        let primary = tokio::select! {
            primary = member.find_primary() => primary,
            _ = closing.wait_for(|closing| *closing) => return,
        };
        tracing::info!(?replacement, "replacing the replica of this node");
        let closed = Arc::clone(&member);
        if let Ok(Err(error)) = spawn_blocking(move || closed.close()).await {
            tracing::warn!(
                %error,
                "the old replica was not closed cleanly; it is being replaced, so nothing needs \
                 to be done"
            );
        }
        let renewed = self.renew_files(replacement, &member, primary).await;
        let has_failed = renewed.is_err();
        if let Err(error) = renewed {
            tracing::warn!(%error, "the replica could not be replaced; going on with the old one");
        }
        // After a failure the node votes again, and its primary asks for the replacement again.
        while !*closing.borrow_and_update() {
            match self.reopen().await {
                Ok(running) => {
                    *self.running.write() = running;
                    if has_failed {
                        // The node votes meanwhile.
                        drop(timeout(FAILURE_PAUSE, closing.wait_for(|closing| *closing)).await);
                    }
                    return;
                }
                Err(error) => tracing::warn!(%error, "the node cannot be opened; trying again"),
            }
            drop(timeout(RETRY_INTERVAL, closing.wait_for(|closing| *closing)).await);
        }
    }

    async fn reopen(&self) -> Result<Arc<Running<S>>, Error> {
        let (config, status) = (Arc::clone(&self.config), self.status.clone());
        let tasks = self.control.handle().clone();
        let opening = spawn_blocking(move || Running::open(config, status, &tasks));
        opening.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Writes the files of the new replica, or leaves the old ones.
    async fn renew_files(
        &self,
        replacement: Replacement,
        old: &Member,
        primary: Vec<String>,
    ) -> Result<(), Error> {
        let (dir, tls) = (self.config.data_dir.clone(), self.config.tls.clone());
        let (identity, closing) = (old.replica.identity(), self.closing.subscribe());
        let working = spawn_blocking(move || match replacement {
            Replacement::Enter(cluster) => {
                remove_replica(&dir)?;
                create_replica(&dir, cluster)
            }
            Replacement::Rebuild => {
                fetch_state::<S>((&dir, tls.as_deref()), identity, primary, closing)
            }
        });
        working.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

/// Opens the store of a state machine for a rebuild.
pub(super) fn store_opener<S: ReplicatedState>() -> OpenStore {
    Arc::new(|folder: &Path| {
        S::open_store(folder).map(|store| Arc::new(store) as Arc<dyn StateStore>)
    })
}

/// Fetches the state of the primary, unless the node is closed meanwhile.
fn fetch_state<S: ReplicatedState>(
    (dir, tls): (&Path, Option<&Path>),
    identity: Identity,
    primary: Vec<String>,
    mut closing: watch::Receiver<bool>,
) -> Result<(), Error> {
    let _lock = DirLock::acquire(dir)?;
    let options = rebuild::Options {
        from: primary,
        primary: Vec::new(),
        mode: None,
        bytes_per_second: None,
        repair: false,
        identity: Some(identity),
        keep_old: false,
        source_timeout: SOURCE_TIMEOUT,
        on_progress: Arc::new(log_progress),
        open_store: store_opener::<S>(),
    };
    runtime()?.block_on(async {
        tokio::select! {
            done = rebuild::rebuild(dir, tls, &options) => done,
            _ = closing.wait_for(|closing| *closing) => Ok(()),
        }
    })
}

#[expect(clippy::unnecessary_wraps, reason = "a command's output may fail")]
fn log_progress(progress: &RebuildProgress<'_>) -> Result<(), Error> {
    let RebuildProgress { step, done_bytes, total_bytes, waits_for, .. } = progress;
    tracing::info!(?step, done_bytes, total_bytes, ?waits_for, "fetching the primary's state");
    Ok(())
}

/// Finishes the removal of a replica that was interrupted.
pub(super) fn finish_removal(dir: &Path) -> Result<(), Error> {
    if dir.join(REMOVAL_MARKER).exists() { remove_replica(dir) } else { Ok(()) }
}

/// Removes a replica that holds nothing.
fn remove_replica(dir: &Path) -> Result<(), Error> {
    let _lock = DirLock::acquire(dir)?;
    let marker = dir.join(REMOVAL_MARKER);
    let synced = |made: std::io::Result<File>| made.and_then(|file| file.sync_all());
    // ORDER: without the marker, a start after a crash would find half a replica.
    synced(File::create(&marker))
        .and_then(|()| synced(File::open(dir)))
        .map_err(|cause| Error::file("cannot be written", &marker, cause))?;
    for path in REPLICA_PARTS.map(|part| dir.join(part)) {
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        match removed {
            Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::file("cannot be removed", &path, cause));
            }
            _ => {}
        }
    }
    std::fs::remove_file(&marker).map_err(|cause| Error::file("cannot be removed", &marker, cause))
}
