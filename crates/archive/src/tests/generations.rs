//! Tests of archiving after a forced recovery, while hosts of the old generation keep running.

use outrigger_wal::{ClusterId, LogId};

use super::site::{Replica, Site, time};
use super::{CLUSTER, OPEN};
use crate::internals::*;
use crate::*;

fn second_generation() -> ClusterId {
    CLUSTER.next_generation(1_000, 0)
}

/// Returns the primary of a new generation, which begins with the log that `old` has now.
fn survivor(old: &Site) -> Site {
    let mut new = old.copy();
    new.replica.cluster = second_generation();
    new.replica.commit(2, 1011);
    new
}

#[test]
fn a_generation_that_has_every_commit_continues_the_timeline() {
    let old = Site::new();
    let mut new = survivor(&old);
    new.round(1012).unwrap();

    assert_eq!(new.latest(), new.replica.end());
    assert_eq!(new.restorable(), [time(1000)..=time(1012)]);
}

#[test]
fn an_embedders_cluster_is_not_restored_past_a_forced_recovery_that_may_have_added_shards() {
    let old = Site::new();
    let map = Some(RowMap { version: 1, moves: None, value: Vec::new() });
    let layout = Layout { shards: [0].into(), map, is_key_value: false };
    let positions = [(0, old.replica.end())].into();
    let cut = ConsistentCut { began: time(1005), ended: time(1005), positions };
    old.archive.record_layout(CLUSTER, 1, &layout, OPEN, Some(&cut)).unwrap();

    // The shard uploads before the new coordinator has said which shards there are.
    let mut new = survivor(&old);
    new.round(1012).unwrap();
    for target in [Target::Latest, Target::Time(time(1011))] {
        let refusal = new.inventory().plan(&target).unwrap_err().to_string();
        assert!(refusal.contains("may have had more contents"), "{refusal}");
        new.inventory().plan_nearest(&target).unwrap();
    }
    new.inventory().plan(&Target::Time(time(1005))).unwrap();

    new.archive.record_layout(second_generation(), 1, &layout, OPEN, None).unwrap();
    assert_eq!(new.latest(), new.replica.end());
}

#[test]
fn a_new_generation_takes_the_archive_from_one_that_is_ahead_in_log_and_epoch() {
    let mut old = Site::new();
    let mut new = survivor(&old);
    old.write([1010]);
    old.replica.commit(9, 1020);
    old.round(1020).unwrap();

    new.round(1030).unwrap();
    assert_eq!(new.latest(), new.replica.end());

    let lost = new.inventory().plan(&Target::Time(time(1020))).unwrap();
    assert_eq!(lost.shards[0].end, old.replica.end(), "the lost commits can still be restored");

    let before = old.bucket.objects.lock().clone();
    old.replica.commit(9, 1040);
    assert!(matches!(old.round(1040), Err(ArchiveError::Superseded)));
    assert!(*old.bucket.objects.lock() == before, "the old generation has written");
}

#[test]
fn a_round_that_a_takeover_interrupts_changes_nothing() {
    let mut old = Site::new();
    let mut new = survivor(&old);
    let end = new.replica.end();

    let mut take_over = Some(move || new.round(1012).unwrap());
    old.bucket.set_hook(move |_| {
        if let Some(mut take_over) = take_over.take() {
            take_over();
        }
        Ok(())
    });
    assert!(matches!(old.round(1050), Err(ArchiveError::Superseded)));

    assert_eq!(old.latest(), end);
    assert_eq!(old.restorable(), [time(1000)..=time(1012)]);
}

#[test]
fn the_coordinator_of_an_earlier_generation_is_refused_whatever_its_epoch() {
    let site = Site::new();
    let RestorePoint { layout, cut, .. } = site.point("");
    let record =
        |cluster, epoch| site.archive.record_layout(cluster, epoch, &layout, OPEN, Some(&cut));

    record(CLUSTER, 9).unwrap();
    record(second_generation(), 2).unwrap();
    assert!(matches!(record(CLUSTER, 10), Err(ArchiveError::Superseded)));
}

/// Records the end of a primary's log, as its coordinator does.
fn record_cut(site: &Site, map: u8) {
    let RestorePoint { mut layout, cut, .. } = site.point("");
    layout.map = Some(RowMap { version: map.into(), moves: None, value: vec![map] });
    site.archive.record_layout(site.replica.cluster, 1, &layout, OPEN, Some(&cut)).unwrap();
}

/// Returns the primary of the same shard with an empty log, at second 1,030.
fn begin_empty(old: &Site, generation: ClusterId) -> Site {
    let mut new = old.copy();
    new.replica = Replica::default();
    new.replica.cluster = generation;
    new.replica.log = LogId(2);
    new.replica.commit(1, 1030);

    new.round(1030).unwrap();
    record_cut(&new, 1);
    new.round(1030).unwrap();
    new
}

#[test]
fn the_last_state_of_a_shard_stays_restorable_after_it_has_begun_empty() {
    // The first position of the new log is after the first cut, or before it.
    for rows_before_cut in [0, 3] {
        let mut old = Site::new();
        old.write(1006..1006 + rows_before_cut);
        record_cut(&old, 1);
        old.write(1010..1020);
        let point = old.inventory().latest_time_of(0).unwrap();

        let mut new = begin_empty(&old, second_generation());
        new.write([1040]);
        record_cut(&new, 2);

        assert_eq!(new.latest(), new.replica.end());
        let plan = new.inventory().plan(&Target::Time(point)).unwrap();
        assert_eq!(plan.shards[0].end, old.replica.end());
        assert!(verify(&new.archive, &mut |_| {}).unwrap().findings.is_empty());
    }
}

#[test]
fn a_log_that_was_given_up_does_not_take_the_archive_back() {
    let mut old = Site::new();
    record_cut(&old, 1);
    let new = begin_empty(&old, CLUSTER);

    old.write([1040]);
    assert_eq!(new.latest(), new.replica.end());
}
