//! Running replicas take their fingerprints exactly where the log says, whatever the store.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::internals::{AnnouncedFingerprint, Fingerprint};
use outrigger_replica::{LocalCluster, PairStore, Replica, StateStore};
use outrigger_testkit::eventually;
use outrigger_wal::Lsn;

/// Waits until the replica has finished the round at this LSN.
pub(crate) fn fingerprint_at(replica: &Replica, at: Lsn) -> Fingerprint {
    eventually("the round is over", || {
        let round = replica.fingerprint_rounds().borrow().clone();
        (round.at == at && round.own != Fingerprint::Running).then_some(round.own)
    })
}

fn set(primary: &Replica, value: &str) -> Lsn {
    let write = primary.append(PairStore::record("key", value)).unwrap();
    assert!(write.wait().is_committed());
    write.end()
}

#[test]
fn a_mirror_that_lags_hashes_the_state_at_the_mark_and_learns_the_primarys_result() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::new().unwrap();
    let store = Arc::new(PairStore::default());
    let primary = cluster.open(&dir.path().join("a"), store.clone()).unwrap();
    let mirror = cluster.open(&dir.path().join("b"), Arc::new(PairStore::default())).unwrap();
    assert!(cluster.wait_in_sync(&primary, 2));

    // The mirror gets the mark together with the records around it. A `PairStore` would fail if it
    // were given the mark as a record.
    let stall = mirror.stall_store();
    let end = set(&primary, "before");
    eventually("the primary has applied the record", || store.applied() >= end);
    let expected = store.fingerprint().unwrap().unwrap().run().unwrap();
    let at = primary.request_fingerprints().unwrap();
    let end = set(&primary, "after");
    eventually("the mirror knows of the commit", || mirror.status().commit >= end);
    drop(stall);

    assert_eq!(fingerprint_at(&primary, at), Fingerprint::Taken(expected));
    assert_eq!(fingerprint_at(&mirror, at), Fingerprint::Taken(expected));

    let result = AnnouncedFingerprint { value: expected, build: 7 };
    primary.announce_fingerprint(at, result).unwrap();
    let rounds = mirror.fingerprint_rounds();
    eventually("the mirror has the result", || rounds.borrow().announced == Some(result));
}

#[test]
fn a_mark_that_the_store_has_passed_begins_no_round() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("a");
    let cluster = LocalCluster::new().unwrap();
    let store = Arc::new(PairStore::default());
    let primary = cluster.open(&home, store.clone()).unwrap();
    assert!(primary.wait_serving(Duration::from_secs(60)));

    store.advance(Lsn(1 << 30));
    let at = primary.request_fingerprints().unwrap();
    eventually("the replica has passed the mark", || primary.status().applied >= at);
    assert_eq!(primary.fingerprint_rounds().borrow().at, Lsn::ZERO);
}
