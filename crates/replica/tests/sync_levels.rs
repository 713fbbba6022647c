//! Guarantees of the sync levels: one test for each row of the table in docs/design/replication.md
//! ("Sync levels").

use std::time::Duration;

use outrigger_replica::internals::{Input, commit_status};
use outrigger_replica::{CommitStatus, SyncLevel};
use outrigger_wal::{Epoch, Lsn};

use crate::pair::{A, B, Pair};

/// A caller waits for `end` on A.
fn wait(pair: &mut Pair, level: SyncLevel, end: Lsn) -> Epoch {
    let epoch = pair.sides[A].core.serving_epoch().unwrap();
    pair.give(A, Input::AwaitLevel { epoch, level, end });
    epoch
}

fn reached(pair: &Pair, level: SyncLevel) -> Lsn {
    let core = &pair.sides[A].core;
    match level {
        SyncLevel::Local => core.levels().local,
        SyncLevel::Received => core.levels().received,
        SyncLevel::Durable => core.commit(),
        SyncLevel::Applied => core.levels().applied,
    }
}

/// Returns the commit status at B, once B is the primary.
fn status_at_b(pair: &Pair, epoch: Epoch, end: Lsn) -> CommitStatus {
    let core = &pair.sides[B].core;
    commit_status(core.log().epochs(), core.commit(), epoch, end)
}

#[test]
fn local_waits_for_no_mirror_and_a_failover_may_lose_it() {
    let mut pair = Pair::in_sync();
    // The mirror is gone, and A does not know whether it may continue without it.
    pair.cut = true;
    pair.sides[A].config_store_unreachable = true;

    let end = pair.append(A);
    let epoch = wait(&mut pair, SyncLevel::Local, end);
    assert!(reached(&pair, SyncLevel::Local) >= end);
    assert!(pair.sides[A].core.commit() < end, "it is not committed");
    assert!(pair.sides[A].core.applied() < end, "an uncommitted write is not applied");

    pair.promote_b();
    assert_eq!(status_at_b(&pair, epoch, end), CommitStatus::Lost);
}

#[test]
fn local_waits_for_the_disk_of_the_primary() {
    let mut pair = Pair::in_sync();
    pair.sides[A].disk_stalled = true;
    let end = pair.append(A);
    wait(&mut pair, SyncLevel::Local, end);
    pair.pass(Duration::from_millis(5));
    assert!(reached(&pair, SyncLevel::Local) < end);

    pair.resume(A);
    assert!(reached(&pair, SyncLevel::Local) >= end);
}

#[test]
fn received_waits_for_the_mirrors_memory_and_not_for_its_disk() {
    let mut pair = Pair::in_sync();
    pair.sides[B].disk_stalled = true;
    let end = pair.append(A);
    let epoch = wait(&mut pair, SyncLevel::Received, end);
    assert!(
        reached(&pair, SyncLevel::Received) >= end,
        "reported at once, not with the next keepalive"
    );
    assert!(pair.sides[A].core.commit() < end, "it is not committed");

    // The primary dies. The mirror writes what it has received before it serves.
    pair.cut = true;
    pair.sides[A].config_store_unreachable = true;
    pair.resume(B);
    pair.promote_b();
    assert_eq!(status_at_b(&pair, epoch, end), CommitStatus::Committed);
}

#[test]
fn received_waits_while_the_mirror_is_down_until_it_has_left_the_set() {
    let mut pair = Pair::in_sync();
    pair.cut = true;
    let end = pair.append(A);
    wait(&mut pair, SyncLevel::Received, end);
    pair.pass(Duration::from_millis(50));
    assert!(reached(&pair, SyncLevel::Received) < end);

    pair.until(|pair| pair.config.members().count() == 1);
    assert!(reached(&pair, SyncLevel::Received) >= end);
    assert!(reached(&pair, SyncLevel::Durable) >= end);
}

#[test]
fn durable_waits_for_the_mirrors_disk_and_a_failover_keeps_it() {
    let mut pair = Pair::in_sync();
    pair.sides[B].disk_stalled = true;
    let end = pair.append(A);
    pair.pass(Duration::from_millis(5));
    assert!(reached(&pair, SyncLevel::Durable) < end);

    pair.resume(B);
    assert!(reached(&pair, SyncLevel::Durable) >= end);
    let epoch = pair.sides[A].core.epoch();
    pair.cut = true;
    pair.sides[A].config_store_unreachable = true;
    pair.promote_b();
    assert_eq!(status_at_b(&pair, epoch, end), CommitStatus::Committed);
}

#[test]
fn applied_waits_for_the_mirrors_store_and_is_told_when_it_is_there() {
    let mut pair = Pair::in_sync();
    pair.sides[B].store_stalled = true;
    let end = pair.append(A);
    wait(&mut pair, SyncLevel::Applied, end);
    pair.pass(Duration::from_millis(5));
    assert!(reached(&pair, SyncLevel::Durable) >= end, "it is committed");
    assert!(reached(&pair, SyncLevel::Applied) < end);

    // It is reported at once, without the next commit or keepalive.
    pair.resume(B);
    assert!(reached(&pair, SyncLevel::Applied) >= end);
    assert!(pair.sides[B].core.applied() >= end);
}

#[test]
fn applied_does_not_wait_for_a_mirror_that_has_left_the_set() {
    let mut pair = Pair::in_sync();
    pair.cut = true;
    let end = pair.append(A);
    wait(&mut pair, SyncLevel::Applied, end);
    pair.pass(Duration::from_millis(50));
    assert!(reached(&pair, SyncLevel::Applied) < end);

    pair.until(|pair| pair.config.members().count() == 1);
    assert!(reached(&pair, SyncLevel::Applied) >= end);
}
