//! Replaces the `archive` module when the crate is built without the feature `archive`.

use std::path::Path;
use std::sync::Arc;

use outrigger_replica::Identity;
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::RESTORE;

use super::directory::bootstrap_dir;
use crate::error::Error;
use crate::group::NodeConfig;
use crate::group::local_node::LocalNode;
use crate::host::{LockedReplica, ReplicaDir, ReplicaHost, ReplicaParts};
use crate::node_core::ArchiveFault;
use crate::state_machine::{CommandFilter, ReplicatedState};

const NO_FEATURE: &str = "the program was built without the feature `archive`";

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

pub(crate) const fn fault(_: &ReplicaHost) -> Option<ArchiveFault> {
    None
}

pub(crate) const fn record_skips(_: &ReplicaHost, _: &CommandFilter) {}

pub(crate) const fn permit_creation(_: &ReplicaHost) {}

pub(crate) async fn begin(_: &LocalNode) -> Result<(), Error> {
    Err(Error::refused(NO_FEATURE))
}

pub(crate) async fn create_restore_point(_: &LocalNode, _name: String) -> Result<(), Error> {
    Err(Error::refused(NO_FEATURE))
}

pub(crate) fn stage<S: ReplicatedState>(
    config: &NodeConfig,
    _: &Arc<S::Options>,
) -> Result<(), Error> {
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
