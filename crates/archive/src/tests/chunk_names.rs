//! Tests that clients cannot make snapshot chunks collide, and that chunk names depend on the
//! encryption key.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::Snapshot;
use outrigger_wal::Lsn;
use xxhash_rust::xxh3::xxh3_128;

use super::site::{Bucket, Site};
use crate::archive::Archive;
use crate::snapshot;

/// Returns a snapshot of one file. Two words of its chunk cancel the public constants of XXH3, so
/// `first` and `second` can be exchanged without changing that hash.
fn files(first: &[u8; 4], second: &[u8; 4]) -> Snapshot {
    let mut value = vec![b'.'; 410];
    value[64..72].copy_from_slice(&[*b"\x7c\x01\x81\x2c", *first].concat());
    value[128..136].copy_from_slice(&[*b"\xde\xd4\x6d\xe9", *second].concat());
    Snapshot::inline(Lsn(1), "state", Bytes::from(value))
}

#[test]
fn a_client_cannot_make_an_old_chunk_pass_for_a_new_one() {
    let site = Site::new();
    let manifest = site.archive.manifest(0).unwrap();
    let [old, new] = [files(b"0001", b"9999"), files(b"9999", b"0001")].map(|files| {
        let mut chunks = snapshot::upload(&site.archive, &manifest, files).unwrap();
        site.archive.read_each(vec![chunks.remove(0).object]).next().unwrap().unwrap()
    });
    assert_eq!(xxh3_128(&old), xxh3_128(&new), "the values were chosen to collide");
    assert_ne!(old, new);
}

#[test]
fn the_name_of_a_chunk_depends_on_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let mut manifest = Site::new().archive.manifest(0).unwrap();
    manifest.wants_snapshot = true;

    let name = |digit: Option<&str>| {
        let key_file = digit.map(|digit| {
            let mut file = tempfile::NamedTempFile::new_in(&dir).unwrap();
            std::io::Write::write_all(&mut file, digit.repeat(64).as_bytes()).unwrap();
            file.keep().unwrap().1
        });

        let archive = Archive::new(Arc::new(Bucket::default()), key_file);
        let uploaded = snapshot::upload(&archive, &manifest, files(b"0001", b"9999"));
        uploaded.unwrap().remove(0).object.name
    };
    assert_eq!(name(Some("1")), name(Some("1")));
    assert_ne!(name(Some("1")), name(Some("2")));
    assert_ne!(name(Some("1")), name(None));
}
