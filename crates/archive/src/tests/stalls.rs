//! Tests of an expansion that stalls, so that no further cut is recorded while a shard goes on
//! committing.

use super::site::Site;
use super::{CLOSED, CLUSTER, OPEN};
use crate::Target;
use crate::internals::{Layout, RestorePoint, RowMap, Source};

/// Records a cut at the end of the log, under this version of the partition map.
fn record(site: &Site, version: u8, is_open: bool) {
    let RestorePoint { layout, cut, .. } = site.point("");
    let map = Some(RowMap { version: version.into(), moves: None, value: vec![version] });
    let layout = Layout { map, ..layout };
    site.archive.record_layout(CLUSTER, 1, &layout, is_open, Some(&cut)).unwrap();
}

#[test]
fn retention_keeps_everything_from_the_last_cut_until_the_stall_ends() {
    let mut site = Site::brief();
    site.write([1010, 1020]);
    record(&site, 1, CLOSED);
    let cut = site.replica.end();

    site.write((1050..4000).step_by(50));
    let plan = site.inventory().plan_consistent(&Target::Latest).unwrap();
    assert_eq!(plan.shards[0].end, cut);

    let manifest = site.archive.manifest(0).unwrap();
    let end = site.replica.end();
    assert!(manifest.windows().any(|window| window.contains(cut) && window.contains(end)));
    assert_eq!(manifest.current.snapshots[0].at, cut.lsn, "what is older has expired");

    record(&site, 2, OPEN);
    site.write((4000..4200).step_by(50));
    assert!(!site.archive.manifest(0).unwrap().restores(cut));
}

#[test]
fn one_shard_is_read_to_its_end_across_a_gap_after_the_last_cut() {
    let mut site = Site::new();
    record(&site, 1, CLOSED);

    site.replica.commit(1, 1006);
    site.replica.log_start = site.replica.view().commit;
    site.write((1010..1100).step_by(5));
    assert_eq!(site.archive.manifest(0).unwrap().current.number, 2);

    let mut inventory = site.inventory();
    inventory.plan(&Target::Latest).unwrap_err();
    inventory.retain_shard(0).unwrap();
    assert_eq!(inventory.plan(&Target::Latest).unwrap().shards[0].end, site.replica.end());
}
