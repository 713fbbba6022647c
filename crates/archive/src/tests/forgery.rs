//! Tests of oversized objects, and of forged objects that have a valid checksum.

use outrigger_replica::{Identity, PairStore};
use outrigger_wal::ClusterId;
use outrigger_wal::internals::disk::DirLock;

use super::site::{Site, open_store, time};
use crate::archive::ObjectRef;
use crate::envelope::Keys;
use crate::internals::*;
use crate::manifest::Manifest;
use crate::snapshot::Chunk;
use crate::timeline::Extent;
use crate::{restore, *};

/// Returns a document with each byte changed, and with each byte replaced by the largest number.
fn forgeries(payload: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
    let plain = zstd::decode_all(payload).unwrap();
    (0..plain.len()).flat_map(move |at| {
        let largest = postcard::to_vec(&u64::MAX).unwrap();
        [vec![plain[at] ^ 1], largest].map(|bytes| {
            zstd::bulk::compress(&[&plain[..at], &bytes, &plain[at + 1..]].concat(), 1).unwrap()
        })
    })
}

/// Puts a payload in the place of a manifest, or of the index that a manifest names.
fn forge(site: &Site, name: &str, payload: Vec<u8>) {
    let forged = ObjectRef::new(name.to_owned(), &payload);
    let rename = |manifest: &mut Manifest| {
        let extents = manifest.current.extents.iter_mut().map(|extent| &mut extent.object);
        let all = extents
            .chain(manifest.current.snapshots.iter_mut().map(|snapshot| &mut snapshot.index));
        all.filter(|object| object.name == name).for_each(|object| *object = forged.clone());
    };
    site.archive.change(0, rename).unwrap();

    let mut objects = site.bucket.objects.lock();
    objects.remove(&format!("{name}-copy"));
    objects.insert(name.to_owned(), Keys::read(None).unwrap().seal(name, payload).unwrap());
}

#[test]
fn no_bytes_in_a_manifest_or_an_index_cause_a_panic() {
    let mut site = Site::with_options(ArchiveOptions { index_entries: 2, ..Default::default() });
    site.write([1010, 1020, 1030]);
    site.archive.try_create_point(ClusterId(0), &site.point("point")).unwrap();
    site.replica.commit(1, 1040);

    let sound = site.bucket.objects.lock().clone();
    let mut restores = 0;
    let manifests = ["cluster".to_owned(), Manifest::name(0)];
    for name in site.bucket.names("/index/").into_iter().chain(manifests) {
        site.bucket.objects.lock().clone_from(&sound);
        for payload in forgeries(&site.archive.read_unlisted(&name).unwrap()) {
            site.bucket.objects.lock().clone_from(&sound);
            forge(&site, &name, payload);
            drop(verify(&site.archive, &mut |_| {}));

            let Ok(inventory) = Inventory::read(&site.archive) else { continue };
            inventory.shards().for_each(drop);
            for target in [Target::Latest, Target::Time(time(1015))] {
                for plan in inventory.plan_nearest(&target).iter().flat_map(|plan| &plan.shards) {
                    let restored = restore::into_memory(&site.archive, plan, PairStore::from_files);
                    restores += u32::from(restored.is_ok());
                }
            }

            let is_urgent = true;
            drop(site.uploader.round(&site.replica, is_urgent));
            drop(site.maintenance.round(&site.replica));
        }
    }

    assert!(restores > 100, "{restores}: many forgeries get past the decoder");
}

#[test]
fn a_huge_object_is_corrupt_and_is_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let archive =
        Archive::open(&Location::new(format!("file://{}", dir.path().display()))).unwrap();
    archive.claim(ClusterId(0), 0).unwrap();

    let path = dir.path().join("cluster");
    std::fs::File::create(&path).unwrap().set_len(1 << 40).unwrap();
    let read = archive.read_each(vec![ObjectRef::new("cluster".to_owned(), b"small")]).next();
    assert!(matches!(read, Some(Err(ArchiveError::Corrupt { .. }))));

    archive.claim(ClusterId(0), 0).unwrap();
    assert!(path.metadata().unwrap().len() < 1000, "the copy has replaced it");
}

fn encode(value: &impl serde::Serialize) -> error::Result<Vec<u8>> {
    document::encode(value, document::MAX_INDEX_BYTES)
}

/// Returns whether `verify` finds the one object corrupt, and reads nothing that it lists.
fn is_refused(site: &Site, name: &str) -> bool {
    let findings = verify(&site.archive, &mut |_| {}).unwrap().findings;
    matches!(&*findings, [ArchiveError::Corrupt { object, .. }] if object == name)
}

#[test]
fn a_small_object_cannot_expand_into_a_large_one() {
    let site = Site::new();
    let index = site.archive.manifest(0).unwrap().current.snapshots[0].index.name.clone();
    let chunks = (0..100_000).map(|_| Chunk {
        file: "file".to_owned(),
        offset: 0,
        object: ObjectRef::new(String::new(), b""),
    });
    let plain = postcard::to_vec(&Vec::from_iter(chunks)).unwrap();
    let payload = zstd::bulk::compress(&plain, 1).unwrap();
    assert!(payload.len() < 2000);

    forge(&site, &index, payload);
    let object = site.archive.manifest(0).unwrap().current.snapshots[0].index.clone();
    assert!(site.archive.read_index::<Vec<Chunk>>(&object).is_err());
    assert!(is_refused(&site, &index));
}

#[test]
fn a_document_that_compresses_well_can_be_read_back() {
    let site = Site::new();
    let mut point = site.point("point");
    point.layout.map = Some(RowMap { version: 1, moves: None, value: vec![0; 1 << 20] });
    site.archive.try_create_point(ClusterId(0), &point).unwrap();
    assert_eq!(site.inventory().points(), [point]);
}

#[test]
fn an_index_cannot_make_a_restore_repeat_its_work() {
    let in_file = |chunk: &Chunk, name: &str, offset| Chunk {
        file: name.to_owned(),
        offset,
        ..chunk.clone()
    };
    type Forgery<'a> = &'a dyn Fn(&Chunk) -> Vec<Chunk>;

    let forgeries: [Forgery<'_>; 5] = [
        &|chunk| vec![chunk.clone(); 3],
        &|chunk| vec![in_file(chunk, "a", 0); 3],
        &|chunk| vec![in_file(chunk, "a", 0), in_file(chunk, "b", 0), in_file(chunk, "a", 0)],
        &|chunk| vec![in_file(chunk, "a", 1 << 40)],
        &|chunk| vec![in_file(chunk, "../a", 0)],
    ];

    for (number, forgery) in forgeries.into_iter().enumerate() {
        let site = Site::new();
        let index = site.archive.manifest(0).unwrap().current.snapshots[0].index.clone();
        let chunks = forgery(&site.archive.read_index::<Vec<Chunk>>(&index).unwrap()[0]);
        forge(&site, &index.name, encode(&chunks).unwrap());
        let bytes = chunks.iter().map(|chunk| chunk.object.bytes).sum();
        site.archive.change(0, |manifest| manifest.current.snapshots[0].bytes = bytes).unwrap();
        assert!(is_refused(&site, &index.name), "forgery {number}");
    }
}

#[test]
fn an_index_of_the_log_lists_its_own_range_once() {
    let mut site = Site::with_options(ArchiveOptions { index_entries: 2, ..Default::default() });
    site.write([1010, 1020, 1030]);
    let extent = site.archive.manifest(0).unwrap().current.extents[0].clone();
    let listed: Vec<Extent> = site.archive.expand(&extent).unwrap();
    forge(&site, &extent.object.name, encode(&[&*listed, &*listed].concat()).unwrap());
    assert!(is_refused(&site, &extent.object.name));
}

#[test]
fn a_manifest_lists_each_range_of_the_log_once() {
    let mut site = Site::new();
    site.write([1010]);
    let mut manifest = site.archive.manifest(0).unwrap();
    manifest.current.extents.extend_from_within(..);
    forge(&site, &Manifest::name(0), encode(&(9_u64, manifest)).unwrap());
    assert!(matches!(site.archive.manifest(0), Err(ArchiveError::Corrupt { .. })));
}

#[test]
fn the_length_of_an_index_is_checked_before_its_entries_are_decoded() {
    let site = Site::new();
    let manifest = site.archive.manifest(0).unwrap();
    let index = site.archive.create_index(&manifest, &(1_u64 << 24)).unwrap();
    assert!(site.archive.read_index::<Vec<()>>(&index).is_err());
}

#[test]
fn a_staged_restore_with_any_flipped_bit_in_its_position_creates_no_replica() {
    let site = Site::new();
    let dir = tempfile::tempdir().unwrap();
    let plan = site.inventory().plan(&Target::Latest).unwrap().shards.remove(0);
    restore::stage(&site.archive, &plan, dir.path(), &open_store, &[], &mut |_| {}).unwrap();

    let identity = Identity { segment_bytes: 1 << 20, ..Identity::default() };
    let lock = DirLock::acquire(dir.path()).unwrap();
    let path = dir.path().join(outrigger_replica::internals::layout::RESTORE).join("complete");
    let sound = std::fs::read(&path).unwrap();
    for at in 0..sound.len() {
        let mut flipped = sound.clone();
        flipped[at] ^= 1;
        std::fs::write(&path, flipped).unwrap();
        assert!(restore::create_replica(&lock, identity).is_err(), "byte {at}");
    }

    std::fs::write(&path, sound).unwrap();
    restore::create_replica(&lock, identity).unwrap();
}
