//! Base backups of the catalog.
//!
//! Under load the catalog records durable floors every second, so the start of its log is soon
//! recycled. A new standby must then fetch the state before it can follow. Only a standby without
//! any log does that, because one with a log may hold changes that its coordinator lacks.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_node::Error;
use outrigger_node::internals::{RebuildOptions, ReplicaDir, create_dir};
use outrigger_replica::internals::{FileSlots, Rules};
use outrigger_replica::{Replica, StateStore, StoreError};
use outrigger_wal::{FileId, Lsn};

use crate::catalog::Catalog;
use crate::config::InstanceConfig;

/// Time between two checks of a standby that has no log.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the coordinator may refuse a base backup, or be unreachable.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the addresses of the coordinator once it has told this empty standby to fetch the state.
/// Never returns for a replica that has a log.
pub(super) async fn needed_from(replica: &Replica) -> Vec<String> {
    loop {
        let status = replica.status();
        if status.durable > Lsn::ZERO {
            return std::future::pending().await;
        }

        if status.needs_base_backup.is_some()
            && let Some(config) = &status.config
            && let Some(primary) = config.replica(config.primary)
        {
            return primary.addresses.clone();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Replaces the closed replica by a base backup.
pub(super) async fn fetch(
    config: &InstanceConfig,
    tls: Option<&Tls>,
    from: Vec<String>,
) -> Result<(), Error> {
    let mut dir = ReplicaDir::lock(&config.data_dir)?;
    let options =
        RebuildOptions::new(from, Arc::new(open_store)).with_source_timeout(SOURCE_TIMEOUT);
    dir.rebuild(tls, &options).await?;
    tracing::info!("fetched the catalog from the coordinator; the standby must start again");
    Ok(())
}

/// Completes or discards a base backup that was interrupted.
pub(super) fn settle_interrupted(dir: &Path) -> Result<(), Error> {
    if !dir.join(FileId::Rebuild.name()).exists() {
        return Ok(());
    }
    ReplicaDir::lock(dir)?.settle_rebuild(Arc::new(open_store))
}

fn open_store(dir: &Path) -> Result<Arc<dyn StateStore>, StoreError> {
    create_dir(dir).map_err(store_error)?;
    let slots = Box::new(FileSlots::new(dir, "catalog"));
    Ok(Arc::new(Catalog::open(slots, Rules::all()).map_err(store_error)?))
}

fn store_error(cause: impl Display) -> StoreError {
    StoreError::Other { cause: cause.to_string() }
}
