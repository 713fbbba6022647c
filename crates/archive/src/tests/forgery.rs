//! Objects with a valid checksum and arbitrary contents, and objects of any size.

use outrigger_replica::store::memory::MemoryStore;
use outrigger_wal::ClusterId;

use super::site::{Site, time};
use crate::archive::ObjectRef;
use crate::envelope::Keys;
use crate::manifest::Manifest;
use crate::*;

/// Returns a document with each byte changed, and with each byte replaced by the largest number.
fn forgeries(payload: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
    let plain = zstd::decode_all(payload).unwrap();
    (0..plain.len()).flat_map(move |at| {
        let largest = postcard::to_stdvec(&u64::MAX).unwrap();
        [vec![plain[at] ^ 1], largest].map(|bytes| {
            zstd::bulk::compress(&[&plain[..at], &bytes, &plain[at + 1..]].concat(), 1).unwrap()
        })
    })
}

/// Puts a payload in the place of a manifest, or of the index that a manifest names.
fn forge(site: &Site, name: &str, payload: Vec<u8>) {
    let forged = ObjectRef::new(name.to_owned(), &payload);
    let rename = |manifest: &mut Manifest| {
        let extents = manifest.current.extents.iter_mut().map(|it| &mut it.object);
        let all = extents.chain(manifest.current.snapshots.iter_mut().map(|it| &mut it.index));
        all.filter(|it| it.name == name).for_each(|it| *it = forged.clone());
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
    let (sound, mut restores) = (site.bucket.objects.lock().clone(), 0);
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
                for plan in inventory.plan_nearest(&target).iter().flat_map(|it| &it.shards) {
                    let restored =
                        restore::into_store(&site.archive, plan, &MemoryStore::default());
                    restores += u32::from(restored.is_ok());
                }
            }
            drop(site.uploader.round(&site.replica, true));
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
