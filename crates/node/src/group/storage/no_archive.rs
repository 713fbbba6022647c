//! Replaces the `archive` module when the crate is built without the feature `archive`.

use std::path::Path;

use outrigger_replica::Identity;
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::RESTORE;

use super::directory::bootstrap_dir;
use crate::error::Error;
use crate::group::NodeConfig;
use crate::group::local_node::LocalNode;
use crate::host::rebuild::OpenStore;
use crate::host::{LockedReplica, ReplicaDir, ReplicaHost, ReplicaParts};

pub(crate) fn open_host(
    _: &NodeConfig,
    locked: LockedReplica,
    parts: ReplicaParts,
) -> Result<ReplicaHost, Error> {
    locked.open(parts)
}

pub(crate) const fn restore_hash(_: &NodeConfig) -> Option<u64> {
    None
}

pub(crate) const fn trouble(_: &LocalNode) -> Option<String> {
    None
}

pub(crate) fn stage(config: &NodeConfig, _: &OpenStore) -> Result<(), Error> {
    refuse_restore(&config.data_dir)
}

pub(crate) fn create_restored_replica(locked: &mut ReplicaDir, _: Identity) -> Result<bool, Error> {
    refuse_restore(locked.path()).map(|()| false)
}

/// Refuses a directory with an unfinished restore or import, because bootstrapping an empty group
/// would hide that the intended state is missing.
fn refuse_restore(dir: &Path) -> Result<(), Error> {
    if bootstrap_dir(dir).exists() || DataPart::store(dir).work_dir().join(RESTORE).exists() {
        let advice =
            "give `import` again, or restore with a program that has the feature `archive`";
        return Err(Error::path(dir, "holds an unfinished restore or import", advice));
    }
    Ok(())
}
