//! The archive of a fault test. It is written during all faults, then verified and restored.

use std::path::Path;
use std::time::Duration;

use outrigger_archive::{Archive, Location, Target, Time, detached, restore, verify};
use outrigger_cluster::admin::{Answer, Request};
use outrigger_cluster::admin_rpc;
use outrigger_cluster::archive::{ArchiveReport, ArchiveSettings};
use outrigger_cluster::placement::Role;
use outrigger_kv::open_store;
use outrigger_net::rpc::RpcClient;
use outrigger_server::Error;
use outrigger_wal::ShardId;

use super::super::POLL_INTERVAL;
use super::super::cluster::Cluster;
use super::verify::store_digest;

/// Starts an archive whose snapshots and deletions are so frequent that faults meet them.
pub(super) async fn start(cluster: &Cluster) -> Result<Location, Error> {
    let dir = cluster.hosts.host_dir("archive");
    let dir =
        std::path::absolute(&dir).map_err(|cause| Error::file("cannot be used", &dir, cause))?;
    let location = Location::new(format!("file://{}", dir.display()));
    let mut settings =
        ArchiveSettings { location: Some(location.clone()), ..ArchiveSettings::default() };
    (settings.options.interval, settings.options.keep) =
        (Duration::from_millis(500), Duration::from_secs(20));
    settings.options.index_entries = 8;
    cluster.command(&Request::SetArchiveSettings(settings.encode())).await.map(|_| location)
}

/// Waits until the archive reports that it has all commits so far.
pub(super) async fn wait_complete(cluster: &Cluster, max_wait: Duration) -> Result<(), Error> {
    let (now, mut report) = (Time::now(), None);
    while report.as_ref().and_then(ArchiveReport::restorable_until) < Some(now) {
        if Time::now().since(now) > max_wait {
            return Err(Error::Partial(format!("the archive does not catch up: {report:?}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(Answer::Diagnostics(found)) = admin_rpc::ask(
            &RpcClient::default(),
            &cluster.coordinators.join(","),
            &Request::Diagnostics,
            max_wait,
        )
        .await
        {
            report = ArchiveReport::of(&found);
        }
    }
    Ok(())
}

/// Restores every shard of the stopped cluster. Returns how many have the rows of their primary.
pub(super) async fn restore_all(cluster: &Cluster, location: Location) -> Result<usize, Error> {
    let scratch = cluster.hosts.host_dir("restored");
    let restore = move || {
        let archive = Archive::open(&location)?;
        let mut found = verify(&archive, &mut |_| {})?;
        found.replay_all(&scratch, &open_store)?;
        found.findings.pop().map_or(Ok(()), Err)?;
        let mut restored = Vec::new();
        for plan in found.sound.plan(&Target::Latest)?.shards {
            let dir = scratch.join(format!("shard{}", plan.shard));
            restore::into_folder(&archive, &plan, &dir, &open_store, &mut |_| {})?.checkpoint()?;
            restored.push((ShardId(plan.shard), dir));
        }
        Ok(restored)
    };
    let rows = |dir: &Path| store_digest(dir).map(|(_, count, hash)| (count, hash));
    let mut equal = 0;
    for (shard, dir) in detached(restore).await? {
        if let Some(primary) = cluster.layout.replica(shard, Role::Primary) {
            equal += usize::from(rows(&dir)? == rows(primary.location.data_dir.as_ref())?);
        }
    }
    Ok(equal)
}
