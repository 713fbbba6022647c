//! Tests of incremental snapshot uploads, and of the points in time that a snapshot can restore.

use bytes::Bytes;
use outrigger_replica::{FileSource, PairStore, Snapshot, StateStore, StoreFile};
use outrigger_wal::Lsn;
use xxhash_rust::xxh3::xxh3_128;

use super::site::{Site, open_store, store_with, time};
use crate::internals::*;
use crate::{restore, *};

fn restored_value(site: &Site, target: &Target) -> Bytes {
    let plan = site.inventory().plan(target).unwrap().shards.remove(0);
    let dir = tempfile::tempdir().unwrap();
    let open = |dir: &std::path::Path| PairStore::open(dir).map(std::sync::Arc::new);

    let store = restore::into_directory(&site.archive, &plan, dir.path(), &open, &mut |_| {});
    store.unwrap().get(b"key").unwrap()
}

#[test]
fn a_snapshot_sends_only_the_chunks_that_changed_even_if_the_others_have_moved() {
    let words = (0..1_u64 << 20).map(|number| xxh3_128(&number.to_le_bytes()).to_le_bytes());
    let value = Vec::from_iter(words).into_flattened();

    let mut site = Site::new();
    site.replica.store = store_with("key", &value, site.replica.end());
    site.archive.request_snapshot(0).unwrap();
    site.round(1010).unwrap();
    assert!(restored_value(&site, &Target::Latest) == value);

    let chunks = || site.bucket.names("/state/").len();
    let before = chunks();
    let mut manifest = site.archive.manifest(0).unwrap();
    manifest.raise_series();

    let mut files = site.replica.store.snapshot().unwrap().into_memory().unwrap();
    let shorter = files.pop_first().unwrap().1.slice(1..);
    snapshot::upload(&site.archive, &manifest, Snapshot::inline(Lsn(1), "renamed", shorter))
        .unwrap();
    assert!(before > 4 && chunks() == before + 1, "{before}, then {}", chunks());
}

#[test]
fn each_file_has_chunks_of_its_own_even_if_it_is_empty() {
    let sizes = [("a", 5), ("empty", 0), ("full", 8 << 20), ("z", 1)];
    let files = sizes.map(|(name, size)| StoreFile {
        name: name.to_owned(),
        source: FileSource::Inline(vec![0; size].into()),
    });

    let site = Site::new();
    let manifest = site.archive.manifest(0).unwrap();
    let files = Snapshot::new(Lsn(1), files.into(), ());
    let chunks = snapshot::upload(&site.archive, &manifest, files).unwrap();

    let found = Vec::from_iter(chunks.iter().map(|it| (&*it.file, it.offset, it.object.bytes)));
    assert_eq!(found, sizes.map(|(name, size)| (name, 0, size as u64)));
}

/// Archives commits at 1010 to 1040, and a snapshot that opens after the second one, but whose file
/// already has the row of the last.
fn site_with_fuzzy_snapshot() -> Site {
    let mut site = Site::brief();
    let is_urgent = true;
    site.replica.commit(1, 1010);
    site.replica.commit(1, 1020);
    site.uploader.round(&site.replica, is_urgent).unwrap();
    let fuzzy = store_with("key", b"1040", site.replica.end());

    site.replica.commit(1, 1030);
    site.replica.commit(1, 1040);
    site.replica.store = fuzzy;
    site.round(1045).unwrap();

    let snapshot = &site.archive.manifest(0).unwrap().current.snapshots[1];
    assert!(snapshot.from < snapshot.at);
    site
}

#[test]
fn a_fuzzy_snapshot_restores_no_moment_before_it_was_taken() {
    let site = site_with_fuzzy_snapshot();
    assert_eq!(restored_value(&site, &Target::Time(time(1025))), "1020");

    let mut found = verify(&site.archive, &mut |_| {}).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    assert_eq!(found.replay_all(scratch.path(), Some(&open_store)).unwrap(), 2);
    assert_eq!(found.findings.len(), 0);

    site.bucket.delete(site.bucket.names("/log/").split_off(1)).unwrap();
    let found = verify(&site.archive, &mut |_| {}).unwrap();
    assert_eq!(found.broken, [0], "the files alone are no state");
}

#[test]
fn retention_keeps_the_log_that_completes_a_snapshot() {
    let mut site = site_with_fuzzy_snapshot();
    site.write([1050]);
    (1100..2000).step_by(50).for_each(|at| site.round(at).unwrap());

    assert_eq!(*site.restorable()[0].start(), time(1040));
    assert_eq!(restored_value(&site, &Target::Time(time(1045))), "1040");
}

#[test]
fn a_restarted_replica_takes_no_snapshot_before_it_knows_all_that_its_files_may_hold() {
    let mut site = Site::brief();
    let mut before_restart = site.copy();
    before_restart.replica.commit(1, 1010);
    before_restart.replica.commit(1, 1020);
    site.replica.fuzzy_until = Lsn(before_restart.replica.end().lsn);

    let snapshots = |site: &Site| site.archive.manifest(0).unwrap().current.snapshots.len();
    site.write([1010]);
    assert_eq!(snapshots(&site), 1);

    site.write([1020]);
    assert_eq!(snapshots(&site), 2);
}
