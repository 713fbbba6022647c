//! The archive of a group, and the restore of a new group from one.
//!
//! Only the first peer restores, and only when it bootstraps the group. It is the first primary,
//! and the others get a base backup from it.

use std::path::{Path, PathBuf};

use outrigger_archive::restore::{self, STAGING_DIR, create_replica, is_staged};
use outrigger_archive::{
    Archive, ArchiveError, ArchiveOptions, ArchiveStatus, Inventory, Location, Target,
};
use outrigger_replica::{DataPart, Identity};
use outrigger_wal::disk::{move_to, remove_all};
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use super::directory::bootstrap_dir;
use crate::error::Error;
use crate::group::Node;
use crate::group::config::NodeConfig;
use crate::group::local_node::LocalNode;
use crate::host::{LockedReplica, ReplicaHost, ReplicaParts};
use crate::rebuild::OpenStore;
use crate::settings::archive::archive_options;
use crate::state_machine::ReplicatedState;

/// Returns the archive that a node writes, with its options.
pub(crate) fn open(config: &NodeConfig) -> Result<Option<(Archive, ArchiveOptions)>, Error> {
    let Some(url) = config.archive.clone() else { return Ok(None) };
    if config.restore.as_ref().is_some_and(|restore| restore.from == url) {
        return Err(ArchiveError::Foreign.into());
    }
    let options = archive_options(
        config.archive_interval,
        config.archive_keep,
        config.archive_keep_snapshots,
    );
    options.check()?;
    Ok(Some((
        Archive::open(&Location { url, key_file: config.archive_key_file.clone() })?,
        options,
    )))
}

/// Reads the first state of a new group from its archive, if it has one. An interrupted call
/// resumes.
pub(crate) fn stage(config: &NodeConfig, open_store: &OpenStore) -> Result<(), Error> {
    let dir = &config.data_dir;
    let staging = bootstrap_dir(dir);
    let unusable = |cause: &str, advice| Err(Error::path(dir, cause.to_owned(), advice));
    let Restore { from, to, key_file } = match config.restore.clone() {
        None if staging.exists() => {
            let advice = "give the option `restore` or `import` again, or remove the directory";
            return unusable("holds an unfinished restore or import", advice);
        }
        None => return Ok(()),
        Some(_) if super::import::staging(dir).exists() => {
            let advice = "give the option `import` again, or remove the directory";
            return unusable("holds an unfinished import", advice);
        }
        Some(_) if !DataPart::store(dir).is_vacant() => {
            let advice = "a restore overwrites nothing, so choose an empty directory";
            return unusable("has a store from a start without `restore`", advice);
        }
        Some(restore) => restore,
    };
    let archive = Archive::open(&Location { url: from, key_file })?;
    let plan = Inventory::read(&archive)?.plan(&to)?;
    let [shard] = plan.shards.as_slice() else {
        let cause = "the archive has several shards, so only a cluster can be restored from it";
        return Err(ArchiveError::NotRestorable(cause.to_owned()).into());
    };
    tracing::info!(time = %plan.time, bytes = shard.bytes(), "restoring from the archive");
    Ok(restore::stage(&archive, shard, &staging, &**open_store, &[], &mut |_| {})?)
}

/// Creates the replica of an initial member from what [`stage`] has read. Returns `false` if the
/// group begins with the empty state. The call can be repeated after a crash.
pub(crate) fn create_restored_replica(dir: &Path, identity: Identity) -> Result<bool, Error> {
    let staging = bootstrap_dir(dir);
    let failed = |cause| Error::file("cannot be moved", &staging, std::io::Error::other(cause));
    if is_staged(&staging) {
        move_to(&staging.join(STAGING_DIR), &staging.with_file_name(STAGING_DIR))
            .map_err(failed)?;
    }
    if !is_staged(dir) {
        return Ok(false);
    }
    remove_all(&staging).map_err(failed)?;
    create_replica(dir, identity)?;
    Ok(true)
}

/// A state in the archive of another group.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Restore {
    /// The URL of the archive.
    pub from: String,
    /// Default `"latest"`.
    #[serde(default)]
    pub to: Target,
    /// The file with its key. Default: none.
    pub key_file: Option<PathBuf>,
}

impl Restore {
    /// Names a state in the archive at this location.
    #[must_use]
    pub fn new(Location { url, key_file }: Location, to: Target) -> Self {
        Self { from: url, to, key_file }
    }
}

/// Returns what the initial members compare to be sure that they name the same first state.
pub(crate) fn restore_hash(config: &NodeConfig) -> Option<u64> {
    let Restore { from, to, .. } = config.restore.as_ref()?;
    Some(xxh3_64(format!("{from} {to}").as_bytes()))
}

/// Opens the replica, and starts its archiver if the group has an archive.
pub(crate) fn open_host(
    config: &NodeConfig,
    locked: LockedReplica,
    mut parts: ReplicaParts,
) -> Result<ReplicaHost, Error> {
    let archive = open(config)?;
    parts.options.is_archived = archive.is_some();
    let host = locked.open(parts)?;
    if let Some((archive, options)) = archive {
        host.start_archiver(archive, options, outrigger_archive::Claimant::Replica)?;
    }
    Ok(host)
}

/// Returns why this node cannot archive at present.
pub(crate) fn trouble(local: &LocalNode) -> Option<String> {
    let failure = local.member()?.host.archiver()?.status().failure.filter(|it| !it.is_over)?;
    Some(format!("its archive has been failing since {}: {}", failure.since, failure.cause))
}

impl<S: ReplicatedState> Node<S> {
    /// Returns the lag, the newest restorable moment and the last error of the group's archive.
    /// `None` without an archive, and on a node without the data.
    #[must_use]
    pub fn archive_status(&self) -> Option<ArchiveStatus> {
        let local = &self.shared.local;
        let archiver = local.member()?.host.archiver()?;
        let holds_data = local.outlook.read().holds_data;
        holds_data.then(|| archiver.status())
    }

    /// Names the present state in the archive, and returns when it can be restored.
    ///
    /// # Errors
    /// This node is not the primary, the name is taken, or the archive lags for longer than a write
    /// may take.
    pub async fn create_restore_point(&self, name: impl Into<String>) -> Result<(), Error> {
        let archiver = self.shared.local.member().and_then(|it| it.host.archiver());
        let archiver =
            archiver.ok_or_else(|| ArchiveError::Config("the node has no archive".to_owned()))?;
        let (name, max_wait) = (name.into(), self.shared.local.config.write_timeout);
        Ok(outrigger_archive::detached(move || archiver.create_restore_point(&name, max_wait))
            .await?)
    }
}
