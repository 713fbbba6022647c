//! openraft's suite for log storages, and the restart that the suite does not try.

use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::{StorageError, Vote};
use tempfile::TempDir;

use super::test_state::{State, TypeConfig};
use super::*;

type Store = LogStore<TypeConfig>;

fn open(dir: &TempDir) -> Store {
    let options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    Store::open(dir.path(), &options).unwrap()
}

struct Builder;

impl StoreBuilder<TypeConfig, Store, State, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Store, State), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        Ok((dir, store, State::default()))
    }
}

#[tokio::test]
async fn the_store_passes_the_suite_of_openraft() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn a_restart_keeps_the_vote_and_brings_no_removed_entry_back() {
    let id = |term, index| log_id::<TypeConfig>(term, 1, index);
    let entry = |term, index| blank_ent::<TypeConfig>(term, 1, index);
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);

    let vote = Vote::new(2, 1);
    store.save_vote(&vote).await.unwrap();
    for index in 0..400 {
        store.blocking_append([entry(1, index)]).await.unwrap();
    }
    store.truncate_after(Some(id(1, 390))).await.unwrap();
    store.blocking_append([entry(2, 391)]).await.unwrap();
    store.purge(id(1, 388)).await.unwrap();
    assert!(store.wal.start_lsn().unwrap() > Lsn::ZERO, "the segment with the vote is recycled");

    // A log that is dropped without being closed ends as in a crash.
    drop(store);
    let mut store = open(&dir);

    assert_eq!(store.read_vote().await.unwrap(), Some(vote));
    let entries = store.try_get_log_entries(..).await.unwrap();
    let ids: Vec<_> = entries.iter().map(|entry| entry.log_id).collect();
    assert_eq!(ids, [id(1, 389), id(1, 390), id(2, 391)]);
}
