//! Tests that verification finds every loss without false alarms, including in copied archives and
//! while retention runs.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::StateStore;

use super::site::{Bucket, Site, open_store, store_with, time};
use crate::internals::*;
use crate::*;

fn losses(site: &Site) -> usize {
    site.archive.check_health().unwrap().losses.len()
}

#[test]
fn a_lost_snapshot_is_replaced_and_reported_until_the_loss_is_accepted() {
    let mut site = Site::new();
    site.write([1010]);
    assert_eq!(losses(&site), 0);

    site.bucket.delete(site.bucket.names("/state/")).unwrap();
    let health = site.archive.check_health().unwrap();
    assert!(health.is_broken);
    assert!(health.restorable.is_empty());

    site.write([1020, 1030]);
    let health = site.archive.check_health().unwrap();
    assert_eq!((health.is_broken, health.losses.len()), (false, 1));
    assert_eq!(health.restorable, [time(1020)..=time(1030)]);

    site.archive.accept_losses().unwrap();
    assert_eq!(losses(&site), 0);
    site.bucket.delete(vec![site.bucket.names("/log/").remove(0)]).unwrap();
    site.bucket.refuse("");
    assert_eq!(losses(&site), 1, "another loss, in a store that takes no write");
}

/// Returns a site with several log objects, and a snapshot of several chunks.
fn site_with_large_objects() -> Site {
    let mut site = Site::new();
    site.replica.store = store_with("ballast", &vec![7; 9 << 20], site.replica.end());
    site.archive.request_snapshot(0).unwrap();
    site.write([1010]);

    site.replica.padding_bytes = 10_000;
    site.write([1020]);
    site
}

/// Moves what a lifecycle rule of S3 would: the objects of 128 KiB or more.
fn move_to_cold_storage(site: &Site) -> Vec<String> {
    let objects = site.bucket.objects.lock();
    let large = objects.iter().filter(|(_, bytes)| bytes.len() >= 128 << 10);
    let names: Vec<_> = large.map(|(name, _)| name.clone()).collect();
    site.bucket.cold.lock().clone_from(&names);
    names
}

/// Returns a site whose snapshot has a small chunk beside its large ones, which stays readable.
fn site_with_a_small_last_chunk() -> Site {
    let mut site = Site::new();
    site.replica.store = store_with("ballast", &vec![7; (8 << 20) + 100], site.replica.end());
    site.archive.request_snapshot(0).unwrap();
    site.write([1010]);
    site
}

#[test]
fn the_frequent_check_notices_cold_storage_and_the_return_from_it() {
    let site = site_with_a_small_last_chunk();
    assert_eq!(losses(&site), 0);

    move_to_cold_storage(&site);
    let health = site.archive.check_health().unwrap();
    let is_cold = health.losses.iter().any(|loss| loss.to_string().contains("cold storage"));
    assert!(is_cold, "{:?}", health.losses);

    let verified = verify(&site.archive, &mut |_| {});
    assert!(matches!(verified, Err(ArchiveError::Cold { .. })));

    site.bucket.cold.lock().clear();
    assert_eq!(losses(&site), 0);
}

#[test]
fn a_new_snapshot_shares_no_chunk_in_cold_storage() {
    let site = site_with_a_small_last_chunk();
    let cold = move_to_cold_storage(&site);
    let upload = || {
        let manifest = site.archive.manifest(0).unwrap();
        snapshot::upload(&site.archive, &manifest, site.replica.store.snapshot().unwrap())
    };

    // The first attempt finds the names taken, and begins a new series.
    let chunks = upload().or_else(|_| upload()).unwrap();
    assert!(!cold.is_empty() && !chunks.is_empty());
    assert!(chunks.iter().all(|chunk| !cold.contains(&chunk.object.name)));
}

#[test]
fn the_probe_names_a_store_that_refuses_a_condition_that_holds() {
    let bucket = Bucket { refuses_versions: true, ..Bucket::default() };
    let archive = Archive::new(std::sync::Arc::new(bucket), None);
    let error = archive.check_conditions("probe").unwrap_err().to_string();
    assert!(error.contains("refuses a write with a correct If-Match"), "{error}");
}

/// Truncates the largest object of a kind, and returns its name. The frequent check would read the
/// smallest one anyway, as a sample.
fn truncate_largest(site: &Site, kind: &str) -> String {
    let mut objects = site.bucket.objects.lock();
    let of_kind = objects.iter_mut().filter(|(name, _)| name.contains(kind));
    let (name, bytes) = of_kind.max_by_key(|(_, bytes)| bytes.len()).unwrap();

    bytes.truncate(bytes.len() - 1);
    name.clone()
}

#[test]
fn a_truncated_object_fails_the_frequent_check() {
    for kind in ["/log/", "/state/"] {
        let site = site_with_large_objects();
        assert_eq!(losses(&site), 0);

        let name = truncate_largest(&site, kind);
        let health = site.archive.check_health().unwrap();
        let lost: Vec<_> = health.losses.iter().filter_map(ArchiveError::object).collect();
        assert_eq!(lost, [name]);
    }
}

#[test]
fn a_new_snapshot_does_not_reuse_a_truncated_chunk() {
    let site = site_with_large_objects();
    let truncated = truncate_largest(&site, "/state/");
    let upload = || {
        let manifest = site.archive.manifest(0).unwrap();
        snapshot::upload(&site.archive, &manifest, site.replica.store.snapshot().unwrap())
    };

    assert_eq!(upload().unwrap_err().object(), Some(&*truncated));

    let chunks = upload().unwrap();
    assert!(chunks.iter().all(|chunk| chunk.object.name != truncated));
}

#[test]
fn corruption_is_found_when_reading_is_due_and_remembered_until_it_is_repaired() {
    let mut site = Site::with_options(ArchiveOptions { index_entries: 2, ..Default::default() });
    site.write([1010, 1020, 1030]);
    let read_back = |at| {
        site.archive.read_back(time(at), Duration::from_secs(100), &mut BTreeSet::new()).unwrap()
    };
    read_back(2000);

    let name = site.bucket.names("/log/").pop().unwrap();
    let sound = site.bucket.objects.lock()[&name].clone();
    site.bucket.objects.lock().insert(name.clone(), Bytes::from(vec![0; sound.len()]));
    assert_eq!((read_back(2060).as_secs(), losses(&site)), (40, 0));

    read_back(2100);
    assert_eq!([losses(&site), losses(&site)], [1, 1]);
    assert_eq!(site.archive.check_health().unwrap().read_at, Some(time(2000)));

    site.bucket.objects.lock().insert(name, sound);
    assert_eq!(losses(&site), 0);
}

#[test]
fn objects_that_are_listed_but_not_served_fail_the_frequent_check() {
    for kind in ["/log/", "/state/"] {
        let mut site = Site::new();
        site.write([1010, 1020]);
        *site.bucket.unreadable.lock() = Some(kind);
        assert!(matches!(site.archive.check_health(), Err(ArchiveError::Unavailable(_))), "{kind}");
        *site.bucket.unreadable.lock() = None;
        assert_eq!(losses(&site), 0);
    }
}

#[test]
fn retention_that_overtakes_every_pass_of_a_verification_is_no_finding() {
    let mut site = Site::brief();
    let mut seconds = (1050..).step_by(50);
    site.write(seconds.by_ref().take(20));
    let found = verify(&site.archive.clone(), &mut |_| site.write(seconds.by_ref().take(2)));
    assert_eq!(found.unwrap().findings.len(), 0);
}

#[test]
fn a_replay_skips_what_has_expired_and_fails_at_what_is_lost() {
    let mut site = Site::brief();
    let scratch = tempfile::tempdir().unwrap();
    site.write([1050, 1100, 1150, 1200]);

    let mut found = verify(&site.archive, &mut |_| {}).unwrap();
    let mut replay = || found.replay_all(scratch.path(), Some(&open_store));
    (1250..2000).step_by(50).for_each(|at| site.round(at).unwrap());
    assert_eq!(replay().unwrap(), 2);

    site.bucket.delete(site.bucket.names("/state/")).unwrap();
    replay().unwrap_err();
}

#[test]
fn only_a_copy_may_lack_the_last_uploads_and_none_may_have_a_hole() {
    let bucket = Bucket { place: Some(1).into(), ..Bucket::default() };
    let mut site = Site::in_bucket(bucket, ArchiveOptions::default());
    site.write([1010, 1020]);

    let listed = site.bucket.names("");
    let end = site.replica.end();
    site.archive.request_snapshot(0).unwrap();
    site.write([1030]);

    let manifest = site.bucket.objects.lock()["shards/0/manifest"].clone();
    site.write([1040]);
    site.bucket.objects.lock().retain(|name, _| listed.contains(name));
    site.bucket.objects.lock().insert("shards/0/manifest".to_owned(), manifest);

    let findings = || verify(&site.archive, &mut |_| {}).unwrap().findings.len();
    assert_eq!(findings(), 4);
    *site.bucket.place.lock() = Some(2);
    assert_eq!((findings(), site.latest()), (0, end));
    assert_eq!(site.restorable(), [time(1000)..=time(1020)]);

    site.bucket.delete(vec![site.bucket.names("/log/").remove(0)]).unwrap();
    assert_eq!(findings(), 1);
    assert_eq!(losses(&site), 4, "a copy that the cluster moves to must be whole");
}

#[test]
fn without_the_right_to_delete_only_retention_fails() {
    let options = ArchiveOptions { keep: Duration::from_secs(60), ..ArchiveOptions::default() };
    let mut site = Site::in_bucket(Bucket { denies_deletion: true, ..Bucket::default() }, options);
    let mut last = Ok(());
    for at in (1010..1200).step_by(10) {
        site.replica.commit(1, at);
        last = site.round(at);
    }

    assert!(matches!(last, Err(ArchiveError::Undeletable(_))), "{last:?}");
    assert_eq!(site.latest(), site.replica.end());
    assert_eq!(site.bucket.names("probe").len(), 3, "only the objects of one probe are left");
}

#[test]
fn a_closed_log_is_complete_only_while_the_archive_restores_its_end() {
    let mut site = Site::new();
    let is_complete = |site: &Site| site.uploader.record_close(&site.replica, None);
    assert!(is_complete(&site).unwrap());
    site.replica.commit(1, 1010);
    assert!(!is_complete(&site).unwrap(), "a commit is not uploaded");
    site.round(1010).unwrap();
    site.bucket.delete(site.bucket.names("/state/")).unwrap();
    site.archive.check_health().unwrap();
    assert!(!is_complete(&site).unwrap(), "the snapshot is lost");
    site.round(1015).unwrap();
    assert!(is_complete(&site).unwrap());

    let mut fork = site.copy();
    site.write([1020]);
    fork.replica.commit(2, 1021);
    fork.replica.accepted_loss_epoch = 2;
    fork.bucket.refuse("/index/");
    fork.round(1021).unwrap_err();
    assert!(!is_complete(&fork).unwrap(), "the new timeline has no snapshot");
    fork.bucket.objects.lock().clear();
    is_complete(&fork).unwrap_err();
}

#[test]
fn a_shard_that_is_removed_during_a_stop_does_not_begin_again_unnoticed() {
    let mut site = Site::new();
    site.archive.try_create_point(super::CLUSTER, &site.point("kept")).unwrap();

    // An uploader of 0.2 does not list its shard, so only a check does.
    site.archive.change_health(|health| health.shards.clear()).unwrap();
    let mut restart_without_shard = |at| {
        site.bucket.delete(site.bucket.names("shards/0/")).unwrap();
        site = site.copy();
        site.replica.commit(1, at);
        site.round(at).map(|()| losses(&site))
    };
    assert_eq!(restart_without_shard(1010).unwrap(), 1, "before any check, only the point tells");
    assert!(matches!(restart_without_shard(1020), Err(ArchiveError::Vanished)));
}

#[test]
fn a_wrong_state_with_valid_checksums_is_reported_until_it_expires() {
    let mut site = Site::brief();
    let scratch = tempfile::tempdir().unwrap();
    site.replica.commit(1, 1050);
    site.replica.store = store_with("key", b"wrong", site.replica.end());
    site.round(1050).unwrap();

    let mut found = verify(&site.archive, &mut |_| {}).unwrap();
    found.replay_all(scratch.path(), Some(&open_store)).unwrap();
    site.archive.suspect(&Vec::from_iter(found.lost())).unwrap();
    assert_eq!([losses(&site), losses(&site)], [1, 1]);

    site.write((1100..2500).step_by(50));
    assert_eq!(losses(&site), 0);
}
