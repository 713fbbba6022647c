//! The archive of a group, and the restore of a new group from one.
//!
//! Only the first peer restores, and only when it founds the group. It is the first primary, and
//! the others get a base backup from it.

use std::path::Path;

use outrigger_archive::restore::{self, STAGING_DIR, create_replica, is_staged};
use outrigger_archive::{Archive, ArchiveError, ArchiveOptions, Inventory, Location};
use outrigger_replica::control::Identity;
use outrigger_wal::disk::plain::{move_to, remove_all};

use super::config::{NodeConfig, Restore};
use crate::application::OpenStore;
use crate::config::archive::options;
use crate::error::Error;

/// The directory in which the first state waits for the founding. Until then the node is empty, and
/// may still join a group instead.
pub(super) const FOUNDING_DIR: &str = "founding";

/// Returns the archive that a node writes, with its options.
pub(super) fn open(config: &NodeConfig) -> Result<Option<(Archive, ArchiveOptions)>, Error> {
    let Some(url) = config.archive.clone() else { return Ok(None) };
    if config.restore.as_ref().is_some_and(|restore| restore.from == url) {
        return Err(ArchiveError::Foreign.into());
    }
    let options =
        options(config.archive_interval, config.archive_keep, config.archive_keep_snapshots);
    options.check()?;
    Ok(Some((
        Archive::open(&Location { url, key_file: config.archive_key_file.clone() })?,
        options,
    )))
}

/// Reads the first state of a new group from its archive, if it has one. An interrupted call
/// resumes.
pub(super) fn stage(config: &NodeConfig, open_store: &OpenStore) -> Result<(), Error> {
    let (dir, staging) = (&config.data_dir, config.data_dir.join(FOUNDING_DIR));
    let unusable = |cause: &str, advice| Err(Error::path(&dir, cause.to_owned(), advice));
    let Restore { from, to, key_file } = match config.restore.clone() {
        None if staging.exists() => {
            let advice = "give the option `restore` again, or remove the directory";
            return unusable("holds an unfinished restore", advice);
        }
        None => return Ok(()),
        Some(_) if dir.join("store").exists() => {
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

/// Creates the replica of a founder from what [`stage`] has read. Returns `false` if the group
/// begins with the empty state. The call can be repeated after a crash.
pub(super) fn create_restored_replica(dir: &Path, identity: Identity) -> Result<bool, Error> {
    let staging = dir.join(FOUNDING_DIR);
    let failed = |cause| Error::file("cannot be moved", &staging, std::io::Error::other(cause));
    if is_staged(&staging) {
        move_to(&staging.join(STAGING_DIR), &dir.join(STAGING_DIR)).map_err(failed)?;
    }
    if !is_staged(dir) {
        return Ok(false);
    }
    remove_all(&staging).map_err(failed)?;
    create_replica(dir, identity)?;
    Ok(true)
}
