//! Tests of one shard's archive under clock jumps, cloned disks, races and lost objects.
//!
//! Several of these faults once lost data: a replica on cloned disks took over the archive, a clock
//! that jumped ahead expired the history, and a deletion removed the pins of a listed restore
//! point.

mod chunk_names;
mod forgery;
mod generations;
mod health;
mod migration;
mod site;
mod snapshots;
mod stalls;

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_replica::PairStore;
use outrigger_wal::ClusterId;

use self::site::{Bucket, Site, open_store, time};
use crate::internals::*;
use crate::verification::Verification;
use crate::{restore, *};

const DAY: u64 = 86_400;
/// Whether the period of a recorded layout is open, so that no rows may move.
const OPEN: bool = true;
const CLOSED: bool = false;
const CLUSTER: ClusterId = ClusterId(0);

#[test]
fn the_mirror_uploads_until_it_falls_silent() {
    let mut primary = Site::new();
    let mut mirror = primary.copy();
    primary.replica.has_mirror = true;
    mirror.replica.is_mirror = true;
    mirror.round(1006).unwrap();

    let before = primary.latest();
    primary.write([1010]);
    assert_eq!(primary.latest(), before);

    mirror.replica.catch_up(&primary.replica);
    mirror.round(1011).unwrap();
    assert_eq!(primary.latest(), primary.replica.end());

    primary.write([1015, 1020, 1025]);
    assert_eq!(primary.latest(), primary.replica.end());
}

/// Returns a primary that was rebuilt while the archive lagged, and whose first mirror is down.
fn rebuilt_primary() -> Site {
    let mut primary = Site::new();
    primary.replica.has_mirror = true;
    primary.replica.commit(1, 1006);
    primary.replica.log_start = primary.replica.view().commit;
    primary
}

#[test]
fn the_archive_gets_no_gap_while_any_running_replica_has_the_log() {
    // The outage may end at any point of the primary's wait, and may spare the manifests.
    for refused in ["shards", "."] {
        for outage_end in (1010..1100).step_by(5) {
            let mut primary = rebuilt_primary();
            let mut third = primary.copy();
            third.replica.is_mirror = true;
            third.replica.has_mirror = true;

            primary.bucket.refuse(refused);
            for at in (1010..1200).step_by(5) {
                if at == outage_end {
                    primary.bucket.set_hook(|_| Ok(()));
                }
                let results = [primary.round(at), third.round(at)];
                assert!(at < outage_end || results.iter().all(Result::is_ok));
            }

            assert_eq!(primary.archive.manifest(0).unwrap().current.number, 1);
            assert_eq!(primary.latest(), primary.replica.end());
        }
    }
}

#[test]
fn a_new_timeline_begins_if_no_replica_supplies_the_missing_log() {
    let mut primary = rebuilt_primary();
    primary.write((1010..1100).step_by(5));
    assert_eq!(primary.restorable().len(), 2);
    assert_eq!(primary.latest(), primary.replica.end());
}

#[test]
fn a_copy_of_the_disks_forks_the_archive_only_after_an_accepted_loss() {
    let mut original = Site::new();
    let mut copy = original.copy();
    original.write([1010]);
    original.archive.request_snapshot(0).unwrap();

    let before = original.bucket.objects.lock().clone();
    copy.replica.commit(2, 1011);
    assert!(matches!(copy.round(1011), Err(ArchiveError::Diverged)));
    assert!(*original.bucket.objects.lock() == before, "the copy has written");

    original.write([1015]);
    assert_eq!(original.latest(), original.replica.end());
    copy.replica.accepted_loss_epoch = 2;
    copy.round(1020).unwrap();
    assert_eq!(original.latest(), copy.replica.end());
    assert!(matches!(original.round(1025), Err(ArchiveError::Diverged)));
}

#[test]
fn a_clock_that_was_ahead_does_not_vouch_for_the_future() {
    let mut site = Site::new();
    [DAY, DAY + 5, 1020, 1025].into_iter().for_each(|at| site.round(at).unwrap());
    assert_eq!(site.restorable(), [time(1000)..=time(1005), time(1020)..=time(1025)]);
}

#[test]
fn a_clock_that_falls_behind_is_reported_and_takes_no_moment_away() {
    let mut site = Site::new();
    site.round(5).unwrap_err();
    site.round(1010).unwrap();
    assert_eq!(site.restorable(), [time(1000)..=time(1010)]);
}

#[test]
fn a_time_that_a_clock_shows_twice_is_refused() {
    let by_a_round: fn(&mut Site) = |site| drop(site.round(1500).unwrap_err());
    for step_back in [by_a_round, |site| site.replica.commit(1, 1500)] {
        let mut site = Site::new();
        site.write((1050..=2000).step_by(50));
        step_back(&mut site);
        site.write([2010]);
        let plan = |at| site.inventory().plan(&Target::Time(time(at)));
        assert_eq!([1400, 1510, 2005].map(|at| plan(at).is_ok()), [true, false, true]);
        assert_eq!((site.restorable().len(), site.latest()), (2, site.replica.end()));
    }
}

#[test]
fn a_clock_that_jumps_ahead_expires_nothing() {
    let mut site = Site::brief();
    site.write((1050..=1400).step_by(50).chain([DAY, DAY + 5]));
    assert_eq!(*site.restorable()[0].start(), time(1000));
    (DAY + 50..DAY + 800).step_by(50).for_each(|at| site.round(at).unwrap());
    let kept = site.archive.manifest(0).unwrap().current.snapshots.len();
    assert_eq!(kept, ArchiveOptions::default().keep_snapshots, "time that passes still counts");
}

#[test]
fn retention_works_in_a_store_that_takes_no_more_log() {
    let mut site = Site::brief();
    site.write([1050, 1100, 1150]);
    site.bucket.refuse("/log/");
    site.replica.commit(1, 1200);
    (1200..2000).step_by(50).for_each(|at| drop(site.round(at).unwrap_err()));
    assert_eq!(site.bucket.names("/log/").len(), 1);
}

#[test]
fn the_last_space_of_a_full_store_is_kept_for_retention() {
    let bucket = Bucket { has_reserve: true, ..Bucket::default() };
    let options = ArchiveOptions { snapshot_bytes: 1, ..ArchiveOptions::default() };
    let mut site = Site::in_bucket(bucket, options.clone());
    site.write([1050, 1100, 1150]);
    site.bucket.refuse("shards");
    site.round(1200).unwrap_err();
    site.round(1205).unwrap_err();

    let brief = ArchiveOptions { keep: std::time::Duration::from_secs(1), ..options };
    Maintenance::new(site.archive.clone(), brief).round(&site.replica).unwrap();
    assert_eq!(site.bucket.names("/log/").len(), 1);
}

#[test]
fn sweeps_are_rarer_than_snapshots_and_expired_periods_go_too() {
    let mut site = Site::brief();
    let record = |site: &Site, version: u8, is_open| {
        let RestorePoint { layout, cut, .. } = site.point("");
        let map = Some(RowMap { version: version.into(), moves: None, value: vec![version] });
        let layout = Layout { map, ..layout };
        site.archive.record_layout(CLUSTER, 1, &layout, is_open, Some(&cut)).unwrap();
        let periods = site.archive.cluster_manifest().unwrap().periods;
        Vec::from_iter(periods.into_iter().filter_map(|period| Some(period.layout.map?.version)))
    };
    record(&site, 1, CLOSED);
    site.write((1010..1500).step_by(10));
    record(&site, 2, CLOSED);
    assert_eq!(record(&site, 3, OPEN), [1, 2, 3]);

    site.write((1500..2000).step_by(10));
    assert_eq!(record(&site, 3, OPEN), [2, 3]);
    let sweeps = site.archive.manifest(0).unwrap().series - 1;
    assert!((1..=10).contains(&sweeps), "{sweeps} for 39 snapshots that have expired");
}

#[test]
fn an_archive_that_has_vanished_is_not_started_again() {
    let mut site = Site::new();
    site.bucket.delete(site.bucket.names("shards")).unwrap();
    for at in [1010, 1015] {
        assert!(matches!(site.round(at), Err(ArchiveError::Vanished)));
    }
}

#[test]
fn nothing_is_written_where_an_archive_is_missing_until_one_is_begun() {
    let mut site = Site::new();
    let RestorePoint { layout, cut, .. } = site.point("");
    site.bucket.objects.lock().clear();

    let is_missing = |result| matches!(result, Err(ArchiveError::NoArchive));
    assert!(is_missing(site.round(1010).map(drop)));
    assert!(is_missing(site.archive.claim_existing(CLUSTER, 0)));
    assert!(is_missing(site.archive.record_layout(CLUSTER, 1, &layout, OPEN, Some(&cut))));
    assert!(is_missing(site.archive.check_health().map(drop)));
    assert!(site.bucket.objects.lock().is_empty());

    site.archive.claim(CLUSTER, 0).unwrap();
    site.write([1015, 1020]);
    assert_eq!(site.latest(), site.replica.end());
}

#[test]
fn a_restarted_uploader_does_not_replace_the_lost_manifest_of_its_shard() {
    let site = Site::new();
    site.bucket.delete(site.bucket.names("shards")).unwrap();
    let mut restarted = Uploader::new(site.archive.clone(), ArchiveOptions::default());
    assert!(matches!(restarted.round(&site.replica, true), Err(ArchiveError::Vanished)));
}

#[test]
fn the_copy_of_a_manifest_never_goes_back_and_is_not_taken_for_the_latest_state() {
    let mut site = Site::new();
    site.write([1010, 1020]);
    let late = site.bucket.writes.lock().clone();
    for (name, bytes, condition) in late.into_iter().rev() {
        site.bucket.write(&name, bytes, condition).unwrap();
    }

    site.bucket.delete(vec!["shards/0/manifest".to_owned()]).unwrap();
    site.inventory().plan(&Target::Latest).unwrap_err();
    site.inventory().plan(&Target::Time(time(1020))).unwrap();

    let nearest = site.inventory().plan_nearest(&Target::Latest).unwrap();
    assert_eq!(nearest.shards[0].end, site.replica.end());
    site.round(1020).unwrap();
    assert_eq!(site.latest(), site.replica.end(), "a round without news repairs it");
}

#[test]
fn a_listed_point_has_its_pin_whenever_a_deletion_runs() {
    for second_step in ["cluster", "shards/0/manifest"] {
        let site = Site::new();
        let archive = site.archive.clone();
        let point = site.point("point");
        let create = move || drop(archive.try_create_point(CLUSTER, &point));
        let archive = site.archive.clone();
        let delete = move || assert!(archive.delete_point("point").is_ok());
        let [outer, inner]: [Box<dyn Fn() + Send>; 2] = if second_step == "cluster" {
            [Box::new(create), Box::new(delete)]
        } else {
            create();
            [Box::new(delete), Box::new(create)]
        };

        let mut inner = Some(inner);
        site.bucket.set_hook(move |name| {
            inner.take_if(|_| name == second_step).inspect(|inner| inner());
            Ok(())
        });
        outer();
        let pins = site.archive.manifest(0).unwrap().pins;
        assert_eq!(site.inventory().points().len(), pins.len(), "{second_step}");
    }
}

#[test]
fn what_a_failed_creation_has_pinned_is_shown_and_can_be_deleted() {
    let site = Site::new();
    site.bucket.refuse("cluster");
    site.archive.try_create_point(CLUSTER, &site.point("point")).unwrap_err();
    assert_eq!(site.inventory().unfinished_points(), ["point"].into());
    site.bucket.set_hook(|_| Ok(()));
    assert!(site.archive.delete_point("point").unwrap());
    assert!(site.inventory().unfinished_points().is_empty());
}

#[test]
fn an_interrupted_restore_keeps_its_plan_only_while_that_answers_the_target() {
    let mut site = Site::new();
    site.archive.try_create_point(CLUSTER, &site.point("nightly")).unwrap();
    let earlier = site.inventory().plan(&Target::Latest).unwrap();
    let continues = |site: &Site| {
        [Target::Latest, Target::Name("nightly".to_owned())].map(|target| {
            let inventory = site.inventory();
            inventory.can_continue(&earlier, &target, &inventory.plan(&target).unwrap())
        })
    };

    site.write([1010]);
    assert_eq!(continues(&site), [true, true]);
    site.archive.delete_point("nightly").unwrap();
    site.archive.try_create_point(CLUSTER, &site.point("nightly")).unwrap();
    assert_eq!(continues(&site), [true, false]);

    site.write([DAY]);
    assert_eq!(continues(&site), [false, false]);
}

#[test]
fn verification_names_the_moments_around_a_lost_object() {
    let mut site = Site::new();
    site.write([1010, 1020, 1030, 1040]);
    site.archive.request_snapshot(0).unwrap();
    site.write([1050, 1060]);
    site.bucket.delete(vec![site.bucket.names("/log/").remove(2)]).unwrap();

    let Verification { findings, sound, .. } = verify(&site.archive, &mut |_| {}).unwrap();
    assert_eq!(findings.len(), 1);
    assert_eq!(sound.restorable(), [time(1000)..=time(1020), time(1050)..=time(1060)]);
    assert_eq!(sound.plan_nearest(&Target::Time(time(1040))).unwrap().time, time(1020));
}

#[test]
fn a_restore_that_reads_ahead_has_every_row_or_stops_at_a_lost_object() {
    let mut site = Site::new();
    site.replica.padding_bytes = 400_000;
    for at in [1010, 1020, 1030] {
        (at - 3..at).for_each(|at| site.replica.commit(1, at));
        site.round(at).unwrap();
    }

    let plan = site.inventory().plan(&Target::Latest).unwrap().shards.remove(0);
    let restore = || restore::into_memory(&site.archive, &plan, PairStore::from_files);
    assert_eq!(restore().unwrap().pairs(), site.replica.store.pairs());

    site.bucket.delete(vec![site.bucket.names("/log/").remove(0)]).unwrap();
    restore().unwrap_err();
}

#[test]
fn a_corrupt_index_neither_stops_retention_nor_loses_its_objects() {
    let mut site = Site::brief();
    let before = site.bucket.names("/state/");
    site.bucket.delete(site.bucket.names("/index/")).unwrap();
    (1050..=1650).step_by(50).for_each(|at| site.round(at).unwrap());
    let series = site.archive.manifest(0).unwrap().series;
    assert_eq!((series, site.bucket.names("/state/")), (2, before));
}

#[test]
fn the_latest_state_is_not_the_one_before_a_lost_shard_was_added() {
    let mut site = Site::new();
    let map = Some(RowMap { version: 2, moves: None, value: vec![2] });
    let cut = ConsistentCut { began: time(1004), ended: time(1004), ..ConsistentCut::default() };
    let record =
        |layout| site.archive.record_layout(ClusterId(0), 1, &layout, OPEN, Some(&cut)).unwrap();
    record(Layout::default());
    record(Layout { shards: [0, 1].into(), map, is_key_value: true });

    for now in [1006, 1030] {
        site.round(now).unwrap();
        let refusal = site.inventory().plan(&Target::Latest).unwrap_err().to_string();
        assert!(refusal.contains("content 1"), "{refusal}");
        assert_eq!(site.inventory().plan_nearest(&Target::Latest).unwrap().time, time(1004));
    }
}

#[test]
fn the_latest_state_does_not_need_a_new_shard_to_which_no_rows_have_moved() {
    let mut site = Site::new();
    let map = Some(RowMap {
        version: 2,
        moves: Some(MoveProgress { moved: 0, planned: 8 }),
        value: vec![2],
    });
    let cut = ConsistentCut { began: time(1004), ended: time(1004), ..ConsistentCut::default() };
    let record =
        |layout| site.archive.record_layout(ClusterId(0), 1, &layout, OPEN, Some(&cut)).unwrap();
    record(Layout::default());
    record(Layout { shards: [0, 1].into(), map, is_key_value: true });

    site.round(1006).unwrap();
    assert_eq!(site.inventory().plan(&Target::Latest).unwrap().time, time(1004));
}

/// Returns a site whose second shard was added at second 1,010, right after a commit of the first
/// one that is not uploaded yet. The second shard is archived up to second 1,020.
fn expanded_site(is_key_value: bool) -> Site {
    let record = |site: &Site, ends: &[Position], seconds| {
        let value = if is_key_value { vec![0; ends.len()] } else { Vec::new() };
        let positions: BTreeMap<_, _> = (0..).zip(ends.iter().copied()).collect();
        let map = Some(RowMap { version: ends.len() as u64, moves: None, value });
        let layout = Layout { shards: positions.keys().copied().collect(), map, is_key_value };
        let cut = ConsistentCut { began: time(seconds), ended: time(seconds), positions };
        site.archive.record_layout(CLUSTER, 1, &layout, OPEN, Some(&cut)).unwrap();
    };

    let mut first = Site::new();
    record(&first, &[first.replica.end()], 1005);

    let mut second = first.other_shard(1);
    second.write([1008]);
    first.replica.commit(1, 1009);
    record(&first, &[first.replica.end(), second.replica.end()], 1010);
    second.write([1015]);
    second.round(1020).unwrap();
    first
}

#[test]
fn a_shard_that_an_embedder_has_added_is_restored_although_its_map_is_the_same() {
    let mut site = expanded_site(false);
    site.round(1020).unwrap();

    let shards = |target| site.inventory().plan(&target).unwrap().shards.len();
    assert_eq!(shards(Target::Latest), 2);
    assert_eq!(shards(Target::Time(time(1016))), 2);
    assert_eq!(shards(Target::Time(time(1005))), 1);
    assert_eq!(site.archive.check_health().unwrap().shards, [0, 1].into());
}

#[test]
fn the_latest_state_never_lacks_a_shard_that_an_embedder_uses_without_a_cut() {
    let mut site = expanded_site(false);
    site.round(1020).unwrap();

    let mut layout = site.inventory().plan(&Target::Latest).unwrap().layout;
    site.archive.record_layout(CLUSTER, 1, &layout, OPEN, None).unwrap();
    assert_eq!(site.inventory().plan(&Target::Latest).unwrap().shards.len(), 2);

    layout.shards.insert(2);
    site.archive.record_layout(CLUSTER, 1, &layout, OPEN, None).unwrap();
    let mut inventory = site.inventory();
    let refusal = inventory.plan(&Target::Latest).unwrap_err().to_string();
    assert!(refusal.contains("since content 2 was added"), "{refusal}");
    assert!(inventory.unlisted_shards().eq([2]));
    assert_eq!(inventory.plan_nearest(&Target::Latest).unwrap().shards.len(), 2);

    inventory.retain_shard(0).unwrap();
    assert_eq!(inventory.plan(&Target::Latest).unwrap().shards.len(), 1);
}

#[test]
fn a_new_layout_awaits_the_upload_of_its_first_cut() {
    let mut site = expanded_site(false);
    assert!(site.inventory().awaits_first_cut());

    site.round(1020).unwrap();
    let mut inventory = site.inventory();
    assert!(!inventory.awaits_first_cut());

    // A shard that cannot reach the archive has no manifest at all.
    inventory.shards.remove(&0).unwrap();
    assert!(inventory.awaits_first_cut());
}

#[test]
fn the_layout_before_an_expansion_is_not_the_latest_state_if_the_archive_has_later_commits() {
    let inventory = expanded_site(true).inventory();
    let refusal = inventory.plan(&Target::Latest).unwrap_err().to_string();
    assert!(refusal.contains("later commits of content 1"), "{refusal}");
    let plan = inventory.plan_nearest(&Target::Latest).unwrap();
    assert_eq!((plan.shards.len(), plan.time), (1, time(1005)));

    let inventory = expanded_site(false).inventory();
    let refusal = inventory.plan(&Target::Latest).unwrap_err().to_string();
    assert!(refusal.contains("since content 1 was added"), "{refusal}");
    assert_eq!(inventory.plan_nearest(&Target::Latest).unwrap().time, time(1005));
}

#[test]
fn a_restore_removes_no_file_that_it_has_not_written() {
    let site = Site::new();
    let plan = site.inventory().plan(&Target::Latest).unwrap().shards.remove(0);
    let open = &open_store;
    for name in ["restore/notes", "download/notes"] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let file = home.path().join(name);
        std::fs::create_dir(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "precious").unwrap();
        assert!(restore::stage(&site.archive, &plan, dir, open, &[], &mut |_| {}).is_err());
        assert!(restore::into_directory(&site.archive, &plan, dir, open, &mut |_| {}).is_err());
        assert!(file.exists(), "{name}");
    }
}

#[test]
fn a_sweep_deletes_no_object_that_no_uploader_has_named() {
    let mut site = Site::brief();
    let foreign = ["shards/0/log/syslog.1", "shards/0/state/2026-01-01.2"];
    for name in foreign {
        site.archive.objects.write(name, Bytes::new(), Condition::Always).unwrap();
    }

    let before = site.restorable();
    site.write((1..200).map(|round| 1000 + 5 * round));
    assert!(site.restorable()[0].start() > before[0].start(), "nothing has expired");
    assert!(foreign.iter().all(|name| site.bucket.names(name).len() == 1));
}

#[test]
fn an_idle_source_shows_life_and_is_stopped_only_at_its_last_commit() {
    let mut site = Site::new();
    let source = FollowSource::new(&site.inventory().plan(&Target::Latest).unwrap());
    let activity = |site: &Site| source.activity(&site.inventory()).unwrap();
    let close = |site: &Site| {
        let uploader = Uploader::new(site.archive.clone(), ArchiveOptions::default());
        uploader.record_close(&site.replica, Some(time(1011))).unwrap();
    };
    let before = activity(&site);

    site.round(1010).unwrap();
    assert_ne!(activity(&site), before);
    site.replica.commit(1, 1011);
    close(&site);
    assert!(activity(&site).stopped_at.is_none(), "a commit is not archived");

    site.round(1012).unwrap();
    close(&site);
    assert!(activity(&site).stopped_at.is_some());

    site.round(1020).unwrap();
    assert!(activity(&site).stopped_at.is_none(), "a primary serves again");
}
