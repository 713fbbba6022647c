//! The archive of a fault test. It is written during all faults, then verified and restored.

use std::path::Path;
use std::time::Duration;

use outrigger_archive::internals::{Archive, detached, restore, verify};
use outrigger_archive::{Location, Target};
use outrigger_cluster::internals::ArchiveSettings;
use outrigger_cluster::internals::placement::Role;
use outrigger_kv::internals::open_store;
use outrigger_testkit::{Cluster, Error, store_digest};
use outrigger_wal::ShardId;

/// Starts an archive whose snapshots and deletions are so frequent that faults meet them.
pub(super) async fn start(cluster: &Cluster) -> Result<Location, Error> {
    let location = Location::new(format!("file://{}/archive", cluster.spec.dir.display()));
    let mut settings =
        ArchiveSettings { location: Some(location.clone()), ..ArchiveSettings::default() };
    settings.options.interval = Duration::from_millis(500);
    settings.options.keep = Duration::from_secs(20);
    settings.options.index_entries = 8;
    cluster.ask(&settings.replacing(None)).await?;
    Ok(location)
}

/// Restores every shard of the stopped cluster. Returns how many have the rows of their primary.
pub(super) async fn restore_all(cluster: &Cluster, location: Location) -> Result<usize, Error> {
    let scratch = cluster.spec.dir.join("restored");
    let restore = move || {
        let archive = Archive::open(&location)?;
        let mut found = verify(&archive, &mut |_| {})?;
        found.replay_all(&scratch, Some(&open_store))?;

        if let Some(finding) = found.findings.pop() {
            return Err(finding);
        }

        let mut restored = Vec::new();
        for plan in found.sound.plan(&Target::Latest)?.shards {
            let dir = scratch.join(format!("shard{}", plan.shard));
            restore::into_directory(&archive, &plan, &dir, &open_store, &mut |_| {})?
                .checkpoint()?;
            restored.push((ShardId(plan.shard), dir));
        }
        Ok(restored)
    };

    let rows = |dir: &Path| store_digest(dir).map(|(_, count, hash)| (count, hash));
    let mut equal = 0;
    for (shard, dir) in detached(restore).await? {
        if let Some(primary) = cluster.layout.replica(shard, Role::Primary)
            && rows(&dir)? == rows(primary.location.data_dir.as_ref())?
        {
            equal += 1;
        }
    }
    Ok(equal)
}
