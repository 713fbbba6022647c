//! Archives the log of a group, and restores a new group from an archive.
//!
//! Only the first peer restores, and only during bootstrap. It becomes the first primary, and the
//! other nodes get a base backup from it.

use std::path::{Path, PathBuf};

use outrigger_archive::internals::restore::{self, is_staged};
use outrigger_archive::internals::{Archive, ArchiveOptions, ArchiveUrl, Inventory};
use outrigger_archive::{ArchiveError, ArchiveStatus, Location, Target};
use outrigger_replica::Identity;
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::RESTORE;
use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::{move_to, remove_all};
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use super::directory::bootstrap_dir;
use crate::error::Error;
use crate::group::Node;
use crate::group::config::NodeConfig;
use crate::group::local_node::LocalNode;
use crate::host::rebuild::OpenStore;
use crate::host::{LockedReplica, ReplicaDir, ReplicaHost, ReplicaParts};
use crate::settings::archive::archive_options;
use crate::state_machine::ReplicatedState;

/// Returns the archive that a node writes, with its options.
pub(crate) fn open(config: &NodeConfig) -> Result<Option<(Archive, ArchiveOptions)>, Error> {
    let Some(url) = config.archive.clone() else { return Ok(None) };

    // A restored group is a new group, and must not write into the archive of the old one.
    if config.restore.as_ref().is_some_and(|restore| restore.from == url) {
        return Err(ArchiveError::Foreign.into());
    }

    let options = archive_options(
        config.archive_interval,
        config.archive_keep,
        config.archive_keep_snapshots,
    );
    options.check()?;

    let archive = Archive::open(&Location { url, key_file: config.archive_key_file.clone() })?;
    Ok(Some((archive, options)))
}

/// Downloads the initial state of a new group, if `restore` is set. After an interruption, the next
/// call resumes the download.
pub(crate) fn stage(config: &NodeConfig, open_store: &OpenStore) -> Result<(), Error> {
    let dir = &config.data_dir;
    let staging = bootstrap_dir(dir);

    let Some(Restore { from, to, key_file }) = config.restore.clone() else {
        // Bootstrapping an empty group now would hide that the intended state is missing.
        if staging.exists() {
            let advice = "give the option `restore` or `import` again, or remove the directory";
            return Err(Error::path(dir, "holds an unfinished restore or import", advice));
        }
        return Ok(());
    };
    check_can_restore(dir)?;

    let from = ArchiveUrl::parse(&from).map_err(|cause| ArchiveError::Config(cause.to_string()))?;
    let archive = Archive::open(&Location { url: from, key_file })?;
    let plan = Inventory::read(&archive)?.plan(&to)?;
    let [shard] = plan.shards.as_slice() else {
        let cause = "the archive has several shards, so only a cluster can be restored from it";
        return Err(ArchiveError::NotRestorable(cause.to_owned()).into());
    };

    tracing::info!(time = %plan.time, bytes = shard.bytes(), "restoring from the archive");
    Ok(restore::stage(&archive, shard, &staging, &**open_store, &[], &mut |_| {})?)
}

/// Refuses a directory that already holds a state from another source.
fn check_can_restore(dir: &Path) -> Result<(), Error> {
    if super::import::staging(dir).exists() {
        let advice = "give the option `import` again, or remove the directory";
        return Err(Error::path(dir, "holds an unfinished import", advice));
    }
    if !DataPart::store(dir).is_vacant() {
        let advice = "a restore overwrites nothing, so choose an empty directory";
        return Err(Error::path(dir, "has a store from a start without `restore`", advice));
    }
    Ok(())
}

/// Creates the replica of the first primary from what [`stage`] has read. Returns `false` if the
/// group begins with the empty state. The call can be repeated after a crash.
pub(crate) fn create_restored_replica(
    locked: &mut ReplicaDir,
    identity: Identity,
) -> Result<bool, Error> {
    let dir = locked.path();
    let staging = bootstrap_dir(dir);

    // After a crash, the state may already have been moved.
    if is_staged(&staging) {
        move_to(&staging.join(RESTORE), &staging.with_file_name(RESTORE))
            .map_err(|cause| move_error(&staging, cause))?;
    }
    if !is_staged(dir) {
        return Ok(false);
    }

    remove_all(&staging).map_err(|cause| move_error(&staging, cause))?;
    locked.init_restored(identity)?;
    Ok(true)
}

fn move_error(staging: &Path, cause: DiskError) -> Error {
    Error::file("cannot be moved", staging, std::io::Error::other(cause))
}

/// The archived state of another group, from which a new group starts.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Restore {
    /// The URL of the archive.
    pub from: String,
    /// The point to restore to. Default `"latest"`.
    #[serde(default)]
    pub to: Target,
    /// The file with the archive's encryption key. Default: none.
    pub key_file: Option<PathBuf>,
}

impl Restore {
    /// Selects the state at `to` in the archive at this location.
    #[must_use]
    pub fn new(Location { url, key_file }: Location, to: Target) -> Self {
        Self { from: url, to, key_file }
    }
}

/// Returns a hash of `restore`, with which the peers check that they agree on the initial state.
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
        host.start_archiver(
            archive,
            options,
            outrigger_archive::internals::ArchiveInitializer::Replica,
        )?;
    }
    Ok(host)
}

/// Returns why this node cannot archive at present.
pub(crate) fn trouble(local: &LocalNode) -> Option<String> {
    let failure =
        local.member()?.host.archiver()?.status().failure.filter(|failure| !failure.is_over)?;
    Some(format!("its archive has been failing since {}: {}", failure.since, failure.cause))
}

impl<S: ReplicatedState> Node<S> {
    /// Returns the lag, the newest restorable moment and the last error of the group's archive.
    /// `None` without an archive, and on a node without the data.
    ///
    /// Needs the feature `archive`.
    #[must_use]
    pub fn archive_status(&self) -> Option<ArchiveStatus> {
        let local = &self.shared.local;
        let archiver = local.member()?.host.archiver()?;
        let holds_data = local.routing_state.read().holds_data;
        holds_data.then(|| archiver.status())
    }

    /// Creates a named restore point at the current state, and returns once it can be restored.
    ///
    /// Needs the feature `archive`.
    ///
    /// # Errors
    /// This node is not the primary or has no archive, the name is taken, or the archive does not
    /// catch up within [`NodeConfig::write_timeout`].
    pub async fn create_restore_point(&self, name: impl Into<String>) -> Result<(), Error> {
        let local = &self.shared.local;
        let Some(archiver) = local.member().and_then(|member| member.host.archiver()) else {
            return Err(ArchiveError::Config("the node has no archive".to_owned()).into());
        };

        let name = name.into();
        let max_wait = local.config.write_timeout;
        outrigger_archive::internals::detached(move || {
            archiver.create_restore_point(&name, max_wait)
        })
        .await?;
        Ok(())
    }
}
