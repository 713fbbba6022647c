//! Tests of archives and second sites that early 0.1 has written.

use outrigger_wal::InstanceId;

use super::*;
use crate::cluster_manifest::ClusterManifest;
use crate::document::{compress, decode_manifest};
use crate::envelope::Keys;
use crate::manifest::Manifest;

fn plain(site: &Site, name: &str) -> Vec<u8> {
    zstd::decode_all(&*site.archive.read_unlisted(name).unwrap()).unwrap()
}

/// Replaces a manifest and its copy.
fn put(site: &Site, name: &str, plain: &[u8]) {
    for name in [name.to_owned(), format!("{name}-copy")] {
        let sealed = Keys::read(None).unwrap().seal(&name, compress(plain).unwrap()).unwrap();
        site.bucket.objects.lock().insert(name, sealed);
    }
}

/// Returns a manifest with this uploader, and the bytes that early 0.1 wrote for it.
fn early_manifest(site: &Site, uploader: u128) -> (Manifest, Vec<u8>) {
    let mut manifest = site.archive.manifest(0).unwrap();
    manifest.uploader = (uploader != 0).then_some(InstanceId(uploader));

    let Manifest { cluster, shard, origin, series, uptime, interval, closed_at, swept, .. } =
        &manifest;
    let Manifest { wants_snapshot, pins, earlier, current, .. } = &manifest;
    let head = (7_u64, cluster, shard, origin, series, uptime, interval, closed_at, swept);
    let early = postcard::to_vec(&(head, uploader, wants_snapshot, pins, earlier, current));
    (manifest, early.unwrap())
}

fn make_cluster_manifest_early(site: &Site) {
    put(site, "cluster", plain(site, "cluster").strip_suffix(&[0]).unwrap());
}

#[test]
fn both_layouts_of_a_manifest_give_its_uploader_even_if_that_looks_like_a_tag() {
    let site = Site::new();
    for uploader in [0, 1, 2, 127, 128, 257, u128::MAX] {
        let (manifest, early) = early_manifest(&site, uploader);
        let current = postcard::to_vec(&(7_u64, &manifest)).unwrap();
        for plain in [early, current] {
            let decoded = decode_manifest::<Manifest>("name", &compress(&plain).unwrap());
            assert_eq!(decoded.unwrap(), (7, manifest.clone()), "uploader {uploader}");
        }
    }
}

#[test]
fn an_early_archive_is_read_unchanged_and_then_continued() {
    let mut site = Site::new();
    site.write([1010]);
    let before_upgrade = site.replica.end();
    put(&site, &Manifest::name(0), &early_manifest(&site, 300).1);
    make_cluster_manifest_early(&site);

    let stored = site.bucket.objects.lock().clone();
    assert_eq!(site.latest(), before_upgrade);
    assert!(verify(&site.archive, &mut |_| {}).unwrap().findings.is_empty());
    assert!(*site.bucket.objects.lock() == stored);

    site.write([1020]);
    assert_eq!(site.latest(), site.replica.end());
    let plan = site.inventory().plan(&Target::Time(time(1010))).unwrap();
    assert_eq!(plan.shards[0].end, before_upgrade);
}

#[test]
fn a_manifest_of_another_layout_is_neither_corrupt_nor_replaced() {
    for name in ["cluster".to_owned(), Manifest::name(0)] {
        let mut site = Site::new();
        put(&site, &name, &[plain(&site, &name), vec![9, 9]].concat());
        let stored = site.bucket.objects.lock()[&name].clone();

        let error = Inventory::read(&site.archive).unwrap_err();
        assert!(matches!(error, ArchiveError::UnknownFormat { .. }), "{error}");
        site.replica.commit(1, 1010);
        drop(site.round(1010));
        assert_eq!(site.bucket.objects.lock()[&name], stored);
    }
}

#[test]
fn the_shards_that_early_0_1_has_added_to_an_embedders_cluster_are_restored() {
    let mut first = Site::new();
    let map = Some(RowMap { version: 1, moves: None, value: Vec::new() });
    let layout = Layout { shards: [0].into(), map, is_key_value: false };
    let record = |site: &Site, positions| {
        let cut = ConsistentCut { positions, ..site.point("").cut };
        site.archive.record_layout(CLUSTER, 1, &layout, OPEN, Some(&cut)).unwrap();
    };
    record(&first, [(0, first.replica.end())].into());
    first.write([1010]);

    // The layout stayed as it was, because its fingerprint covered only the empty map.
    let mut added = first.other_shard(1);
    added.write([1020, 1030]);
    first.write([1030]);
    record(&first, [(0, first.replica.end()), (1, added.replica.end())].into());
    make_cluster_manifest_early(&first);

    let check = || {
        let shards = |target| first.inventory().plan(&target).unwrap().shards.len();
        assert_eq!(shards(Target::Time(time(1010))), 1);
        assert_eq!(shards(Target::Time(time(1025))), 2);
        assert_eq!(shards(Target::Latest), 2);
    };
    check();

    let upgrade = |manifest: &mut ClusterManifest| {
        manifest.epoch += 1;
        Ok(())
    };
    first.archive.change_cluster(CLUSTER, upgrade).unwrap();
    check();
}

#[test]
fn a_second_site_finds_its_layout_by_the_fingerprint_of_either_release() {
    let layout = |value: &[u8]| Layout {
        shards: [0, 1].into(),
        map: Some(RowMap { version: 1, moves: None, value: value.to_vec() }),
        is_key_value: true,
    };

    for stored in [0x68dc_79c3_1202_0102, 0x5420_b33d_1fac_3fcd] {
        assert!(layout(b"map").has_fingerprint(stored));
        assert!(!layout(b"other").has_fingerprint(stored));
    }
}
