//! The archive of a group, and the restore of a new group from one.
//!
//! Only the first node restores. It is the first primary, and the others get a base backup from it.

use outrigger_archive::restore::{OpenStore, STAGING_DIR, create_replica, is_staged, stage};
use outrigger_archive::{Archive, ArchiveError, ArchiveOptions, Inventory, Location};
use outrigger_replica::control::Identity;

use super::config::{NodeConfig, Restore};
use crate::config::archive::options;
use crate::error::Error;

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

/// Creates the replica of a node that has none, if it is the one to restore. Returns whether it is.
pub(super) fn restore(
    config: &NodeConfig,
    identity: Identity,
    open: OpenStore<'_>,
) -> Result<bool, Error> {
    let dir = &config.data_dir;
    let is_first = config.peers.first() == Some(&config.address);
    let Some(Restore { from, to, key_file }) = config.restore.clone().filter(|_| is_first) else {
        if dir.join(STAGING_DIR).exists() {
            let cause = "holds an unfinished restore".to_owned();
            return Err(Error::Path {
                path: dir.clone(),
                cause,
                advice: "give the option `restore` again, or remove the directory",
            });
        }
        return Ok(false);
    };
    if !(is_staged(dir) && dir.join("store").exists()) {
        let archive = Archive::open(&Location { url: from, key_file })?;
        let plan = Inventory::read(&archive)?.plan(&to)?;
        let [shard] = plan.shards.as_slice() else {
            let cause = "the archive has several shards; restore it with `outrigger restore`";
            return Err(ArchiveError::NotRestorable(cause.to_owned()).into());
        };
        tracing::info!(time = %plan.time, bytes = shard.bytes(), "restoring from the archive");
        stage(&archive, shard, dir, open, &[], &mut |_| {})?;
    }
    create_replica(dir, identity)?;
    Ok(true)
}
