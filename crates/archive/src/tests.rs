//! An idle primary with a clock that the test sets, and its archive in a folder.

use std::cell::Cell;

use bytes::Bytes;
use outrigger_replica::control::Identity;
use outrigger_replica::store::memory::MemoryStore;
use outrigger_replica::store::{StateStore, kv};
use outrigger_wal::format::Block;
use outrigger_wal::{ClusterId, InstanceId, Lsn};

use crate::error::Result;
use crate::*;

const COMMIT: Lsn = Lsn(8192);
const DAY: u64 = 86_400;

#[derive(Default)]
struct Primary {
    seconds: Cell<u64>,
    store: MemoryStore,
}

const fn time(seconds: u64) -> Time {
    Time(seconds * 1_000_000)
}

impl Source for Primary {
    fn identity(&self) -> Identity {
        Identity { instance: InstanceId(1), ..Identity::default() }
    }

    fn now(&self) -> Time {
        time(self.seconds.get())
    }

    fn view(&self) -> View {
        View { start: Lsn::ZERO, commit: COMMIT, is_preferred: true }
    }

    fn position(&self, lsn: Lsn) -> Option<Position> {
        Some(Position { epoch: 1, lsn: lsn.0, nonce: 7 })
    }

    fn confirm(&self) -> Option<Position> {
        self.position(COMMIT)
    }

    fn blocks(&self, _: Lsn, _: Lsn) -> Result<Vec<Block>> {
        Ok(Vec::new())
    }

    fn retain(&self, _: Lsn) {}

    fn store(&self) -> &dyn StateStore {
        &self.store
    }
}

struct Site {
    dir: tempfile::TempDir,
    archive: Archive,
    primary: Primary,
    uploader: Uploader,
}

/// Returns a store with 8 MiB of rows. `changed` has another length than the others.
fn rows(changed: u32) -> MemoryStore {
    let (store, value) = (MemoryStore::default(), Bytes::from(vec![7; 16 << 10]));
    let row = |key: u32| {
        Ok((kv::row_key(&key.to_be_bytes()), value.slice(usize::from(key == changed)..)))
    };
    store.restore(COMMIT, &mut (0..512).map(row)).unwrap();
    store
}

impl Site {
    /// Returns a site whose archive is restorable from second 1,000 to second 1,005.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let archive =
            Archive::open(&Location::new(format!("file://{}", dir.path().display()))).unwrap();
        archive.claim(ClusterId(0), 0).unwrap();
        let uploader = Uploader::new(archive.clone(), ArchiveOptions::default());
        let mut site = Self {
            dir,
            archive,
            primary: Primary { store: rows(0), ..Primary::default() },
            uploader,
        };
        site.round(1000).and_then(|()| site.round(1005)).unwrap();
        site
    }

    fn round(&mut self, seconds: u64) -> Result<()> {
        self.primary.seconds.set(seconds);
        while self.uploader.round(&self.primary, false)? {}
        Maintenance::new(self.archive.clone(), ArchiveOptions::default())
            .round(&self.primary)
            .map(drop)
    }

    fn inventory(&self) -> Inventory {
        Inventory::read(&self.archive).unwrap()
    }

    fn chunks(&self) -> usize {
        std::fs::read_dir(self.dir.path().join("shards/0/state")).unwrap().count()
    }
}

#[test]
fn a_clock_that_was_ahead_does_not_vouch_for_the_future() {
    let mut site = Site::new();
    [DAY, DAY + 5, 1020, 1025].into_iter().for_each(|at| site.round(at).unwrap());
    assert_eq!(site.inventory().restorable(), [time(1000)..=time(1005), time(1020)..=time(1025)]);
}

#[test]
fn a_clock_that_falls_behind_is_reported_and_takes_no_moment_away() {
    let mut site = Site::new();
    site.round(5).unwrap_err();
    site.round(1010).unwrap();
    assert_eq!(site.inventory().restorable(), [time(1000)..=time(1010)]);
}

#[test]
fn an_archive_that_has_vanished_is_not_started_again() {
    let mut site = Site::new();
    std::fs::remove_dir_all(site.dir.path().join("shards")).unwrap();
    for at in [1010, 1015] {
        assert!(matches!(site.round(at), Err(ArchiveError::Vanished)));
    }
}

#[test]
fn a_snapshot_sends_only_the_chunks_that_changed() {
    let site = Site::new();
    let (before, mut manifest) = (site.chunks(), site.archive.manifest(0).unwrap());
    manifest.raise_generation();
    snapshot::upload(&site.archive, &manifest, &rows(u32::MAX)).unwrap();
    assert!(before > 3 && site.chunks() == before + 1, "{before}, then {}", site.chunks());
}

#[test]
fn a_corrupt_index_neither_stops_retention_nor_loses_its_objects() {
    let mut site = Site::new();
    let before = site.chunks();
    std::fs::remove_dir_all(site.dir.path().join("shards/0/index")).unwrap();
    site.round(20 * DAY).unwrap();
    assert_eq!((site.archive.manifest(0).unwrap().generation, site.chunks()), (2, before));
}

#[test]
fn the_latest_state_is_not_the_one_before_a_lost_shard_was_added() {
    let mut site = Site::new();
    let map = Some(RowMap { version: 2, moves: None, value: vec![2] });
    let cut = Cut { began: time(1004), ended: time(1004), ..Cut::default() };
    let record =
        |layout| site.archive.record_layout((ClusterId(0), 1), &layout, true, Some(&cut)).unwrap();
    record(Layout::default());
    record(Layout { shards: [0, 1].into(), map, is_key_value: true });
    assert_eq!(site.inventory().plan(&Target::Latest).unwrap().time, time(1004), "it may be new");
    site.round(1030).unwrap();
    site.inventory().plan(&Target::Latest).unwrap_err();
    assert_eq!(site.inventory().plan_nearest(&Target::Latest).unwrap().time, time(1004));
}
