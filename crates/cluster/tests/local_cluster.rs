//! A cluster within one process keeps its commits, and the right to serve, over a restart.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::{LocalCluster, PairStore, Replica, ReplicaError};

const TIMEOUT: Duration = Duration::from_secs(30);

fn open(cluster: &LocalCluster, dir: &Path) -> Result<Replica, ReplicaError> {
    cluster.open(dir, Arc::new(PairStore::default()))
}

fn commit(replica: &Replica) {
    let record = PairStore::record("key", "value");
    assert!(replica.append(&record).unwrap().wait().is_committed());
}

/// The replica that was out of sync must not become the primary, although it is opened first.
#[test]
fn a_reopened_cluster_serves_from_its_in_sync_replica() {
    let dir = tempfile::tempdir().unwrap();
    let homes = [dir.path().join("a"), dir.path().join("b")];
    let cluster = LocalCluster::new().unwrap();
    let a = open(&cluster, &homes[0]).unwrap();
    assert!(a.wait_serving(TIMEOUT));
    let b = open(&cluster, &homes[1]).unwrap();
    assert!(cluster.wait_in_sync(&a, 2));
    b.close().unwrap();
    // This commit waits until the mirror has left the in-sync set.
    commit(&a);
    let end = a.status().commit;
    a.close().unwrap();
    drop((a, b, cluster));

    let refused = open(&LocalCluster::new().unwrap(), &homes[1]).unwrap_err();
    assert!(refused.to_string().contains("LocalCluster::reopen"), "{refused}");
    let refused = LocalCluster::reopen(&homes[..1]).unwrap_err();
    assert!(refused.to_string().contains("is missing"), "{refused}");

    let cluster = LocalCluster::reopen(&homes).unwrap();
    let b = open(&cluster, &homes[1]).unwrap();
    let a = open(&cluster, &homes[0]).unwrap();
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());
    assert!(a.status().commit >= end);
    commit(&a);
    assert!(cluster.wait_in_sync(&a, 2));
    b.close().unwrap();
    a.close().unwrap();
}

#[test]
fn a_requested_switchover_makes_the_chosen_mirror_the_primary() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::new().unwrap();
    let a = open(&cluster, &dir.path().join("a")).unwrap();
    assert!(a.wait_serving(TIMEOUT));

    let other = open(&cluster, &dir.path().join("other")).unwrap();
    let b = open(&cluster, &dir.path().join("b")).unwrap();
    assert!(cluster.wait_in_sync(&a, 3));

    commit(&a);
    a.request_switchover(b.instance(), Duration::from_secs(5)).unwrap();
    assert!(b.wait_serving(TIMEOUT), "{:?}", b.status());

    commit(&b);
    assert!(a.append(b"x").is_err());
    other.close().unwrap();
    a.close().unwrap();
    b.close().unwrap();
}
