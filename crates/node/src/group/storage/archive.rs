//! Archives the log of a group, and restores a new group from an archive.
//!
//! Only the first peer restores, and only during bootstrap. It becomes the first primary, and the
//! other nodes get a base backup from it.
//!
//! Likewise, only that peer creates the archive, and only for a new group. Later, a node cannot tell
//! a new location from one that is not mounted, or was deleted. So a missing archive is a fault,
//! until an administrator asks for a new one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrigger_archive::internals::restore::{self, is_staged};
use outrigger_archive::internals::{
    Archive, ArchiveOptions, ArchiveUrl, Inventory, ShardPlan, SkippedCommands,
};
use outrigger_archive::{ArchiveError, ArchiveStatus, Location, Target, Time};
use outrigger_replica::Identity;
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::RESTORE;
use outrigger_wal::internals::disk::{move_to, remove_all};
use outrigger_wal::{DiskError, Lsn};
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::directory::bootstrap_dir;
use crate::error::{Error, ErrorKind};
use crate::group::Node;
use crate::group::config::NodeConfig;
use crate::group::local_node::LocalNode;
use crate::group::replica::lifecycle::filtered_store_opener;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::handle::Owner;
use crate::host::{LockedReplica, ReplicaDir, ReplicaHost, ReplicaParts};
use crate::node_core::ArchiveFault;
use crate::overload::RETRY_INTERVAL;
use crate::process::on_runtime;
use crate::settings::archive::archive_options;
use crate::state_machine::{CommandFilter, CommandId, ReplicatedState};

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
pub(crate) fn stage<S: ReplicatedState>(
    config: &NodeConfig,
    options: &Arc<S::Options>,
) -> Result<(), Error> {
    let dir = &config.data_dir;
    let staging = bootstrap_dir(dir);

    let Some(restore) = &config.restore else {
        // Bootstrapping an empty group now would hide that the intended state is missing.
        if staging.exists() {
            let advice = "give the option `restore` or `import` again, or remove the directory";
            return Err(Error::path(dir, "holds an unfinished restore or import", advice));
        }
        return Ok(());
    };
    check_can_restore(dir)?;

    let RestorePlan { archive, shard, time, filter } = restore.plan()?;
    tracing::info!(%time, bytes = shard.bytes(), "restoring from the archive");
    let open_store = filtered_store_opener::<S>(options, filter);
    Ok(restore::stage(&archive, &shard, &staging, &*open_store, &[], &mut |_| {})?)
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

    pub(super) fn plan(&self) -> Result<RestorePlan, Error> {
        let url = ArchiveUrl::parse(&self.from)
            .map_err(|cause| ArchiveError::Config(cause.to_string()))?;
        let archive = Archive::open(&Location { url, key_file: self.key_file.clone() })?;
        let plan = Inventory::read(&archive)?.plan(&self.to)?;
        let Ok([shard]) = <[ShardPlan; 1]>::try_from(plan.shards) else {
            let cause = "the archive has several shards, so only a cluster can be restored from it";
            return Err(ArchiveError::NotRestorable(cause.to_owned()).into());
        };

        let skipped = archive.skipped_commands()?.0.into_iter();
        let skipped = skipped.map(|(end, digest)| CommandId { end: Lsn(end), digest });
        let filter = Arc::new(CommandFilter::default());
        filter.set(&skipped.collect(), None);
        Ok(RestorePlan { archive, shard, time: plan.time, filter })
    }
}

/// What a [`Restore`] has to read, and which commands it has to skip.
pub(super) struct RestorePlan {
    pub(super) archive: Archive,
    pub(super) shard: ShardPlan,
    pub(super) time: Time,
    pub(super) filter: Arc<CommandFilter>,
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

/// Lets the first replica of a new group create the archive.
pub(crate) fn permit_creation(host: &ReplicaHost) {
    if let Some(archiver) = host.archiver() {
        archiver.permit_creation();
    }
}

/// Creates the missing archive of a running group.
pub(crate) async fn begin(local: &LocalNode) -> Result<(), Error> {
    let member = local.member().ok_or_else(no_archive)?;
    let archiver = member.host.archiver().ok_or_else(no_archive)?;
    record_skips(&member.host, &local.command_filter);
    drop(member);

    Ok(outrigger_archive::internals::detached(move || archiver.create_archive()).await?)
}

fn no_archive() -> ArchiveError {
    ArchiveError::Config("the node has no archive".to_owned())
}

pub(crate) fn fault(host: &ReplicaHost) -> Option<ArchiveFault> {
    let status = host.archiver()?.status();
    match status.failure.filter(|failure| !failure.is_over) {
        Some(failure) => Some(ArchiveFault::Failing(format!(
            "its archive has been failing since {}: {}",
            failure.since, failure.cause
        ))),
        None => status.restorable_until.is_none().then_some(ArchiveFault::NothingRestorable),
    }
}

/// Lets the archive know which commands a restore has to skip.
pub(crate) fn record_skips(host: &ReplicaHost, filter: &CommandFilter) {
    let skipped = filter.skipped();
    if let Some(archiver) = host.archiver().filter(|_| !skipped.is_empty()) {
        let commands = skipped.into_iter().map(|CommandId { end, digest }| (end.0, digest));
        archiver.record_skips(SkippedCommands(commands.collect()));
    }
}

/// Creates a restore point, if this node is the primary.
pub(crate) async fn create_restore_point(local: &LocalNode, name: String) -> Result<(), Error> {
    let archiver =
        local.member().and_then(|member| member.host.archiver()).ok_or_else(no_archive)?;

    let max_wait = local.config.write_timeout;
    let create = move || archiver.create_restore_point(&name, max_wait);
    Ok(outrigger_archive::internals::detached(create).await?)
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

    /// Creates the group's archive, as the command `group begin-archive` does. A new group does that
    /// by itself. Call this when an administrator has given a running group a new
    /// [`NodeConfig::archive`], or has deleted its archive on purpose.
    ///
    /// Needs the feature `archive`.
    ///
    /// # Errors
    /// The node has no open replica or no `archive`, or the location cannot be written. It is also
    /// an error if the archive exists, because a call at every start would hide a missing mount.
    pub async fn begin_archive(&self) -> Result<(), Error> {
        let shared = &self.shared;
        shared.check_open()?;
        on_runtime(shared.runtime(), std::pin::pin!(begin(&shared.local))).await
    }

    /// Creates a named restore point at the current state, and returns once it can be restored. Any
    /// node accepts this, and forwards it to the primary.
    ///
    /// Needs the feature `archive`.
    ///
    /// # Errors
    /// The group has no primary or no archive, the name is taken, or the archive does not catch up
    /// within [`NodeConfig::write_timeout`].
    pub async fn create_restore_point(&self, name: impl Into<String>) -> Result<(), Error> {
        let shared = &self.shared;
        let local = &shared.local;
        let name = name.into();

        let create = async {
            let limit = local.config.write_timeout;
            let deadline = Instant::now() + limit;
            loop {
                shared.check_open()?;
                if local.member().is_some_and(|member| member.is_serving()) {
                    return create_restore_point(local, name).await;
                }

                // The primary waits for the first snapshot, and then for the log.
                let request = NodeRequest::CreateRestorePoint { name: name.clone() };
                let answer = shared.forwarder.forward(local, &request, deadline + limit * 2, None);
                let reason = match answer.await {
                    NodeResponse::Changed => return Ok(()),
                    NodeResponse::Refused(cause) => {
                        return Err(Error::new(ErrorKind::Archive, cause));
                    }
                    NodeResponse::NotWritten(_) if Instant::now() < deadline => {
                        sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                    NodeResponse::NotWritten(reason) | NodeResponse::InDoubt(reason) => reason,
                    _ => "the primary has sent an unexpected answer".to_owned(),
                };
                let message = format!("the restore point was not confirmed: {reason}");
                return Err(Error::new(ErrorKind::Timeout, message));
            }
        };
        on_runtime(shared.runtime(), std::pin::pin!(create)).await
    }
}
