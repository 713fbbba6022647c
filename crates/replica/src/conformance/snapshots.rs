//! Checks that a snapshot, opened in another directory, yields the store's state at the snapshot's
//! LSN.

use std::collections::BTreeMap;

use outrigger_wal::Lsn;

use super::lab::{Lab, Subject};
use super::test_log::TestLog;
use super::{Check, Failure, Harness, ensure, ensure_eq};
use crate::Snapshot;
use crate::store::StateStore;

pub(super) fn checks<H: Harness>() -> Vec<Check<H>> {
    vec![
        Check::new("a_snapshot_opens_elsewhere_as_the_state_at_its_lsn", opens_elsewhere),
        Check::new("a_snapshot_is_unmoved_by_later_records_and_checkpoints", unmoved),
        Check::new("a_snapshot_beside_applying_is_a_prefix", during_apply),
    ]
}

fn opens_elsewhere<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 20);
    let expected = log.hashes(lab)?;
    let store = lab.create()?;
    check_copy(lab, take(&store)?, store.state.applied(), &log, &expected)?;

    for run in log.runs(10) {
        store.state.apply(run)?;
        check_copy(lab, take(&store)?, store.state.applied(), &log, &expected)?;
        store.state.checkpoint()?;
        check_copy(lab, take(&store)?, store.state.applied(), &log, &expected)?;
    }
    Ok(())
}

fn unmoved<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 60);
    let expected = log.hashes(lab)?;
    let store = lab.create()?;

    let mut snapshots = Vec::new();
    for run in log.runs(10) {
        store.state.apply(run)?;
        store.state.checkpoint()?;
        // It is read later, when the store has continued and compacted its files.
        snapshots.push((take(&store)?, store.state.applied()));
    }

    for (snapshot, reached) in snapshots {
        check_copy(lab, snapshot, reached, &log, &expected)?;
    }
    Ok(())
}

fn during_apply<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 100);
    let expected = log.hashes(lab)?;
    let store = lab.create()?;

    std::thread::scope(|scope| {
        let applier = scope.spawn(|| {
            for (index, run) in log.runs(1).enumerate() {
                store.state.apply(run)?;
                if index % 10 == 0 {
                    store.state.checkpoint()?;
                }
            }
            Ok(())
        });

        loop {
            let is_last = applier.is_finished();
            check_copy(lab, take(&store)?, log.end(), &log, &expected)?;
            if is_last {
                return applier.join().map_err(|_| Failure("applying panicked".to_owned()))?;
            }
        }
    })
}

/// Takes a snapshot, and checks that a replica would still have the log after it.
fn take<H: Harness>(store: &Subject<H>) -> Result<Snapshot, Failure> {
    let checkpointed = store.state.checkpointed();
    let snapshot = store.state.snapshot()?;

    let at = snapshot.at();
    ensure!(
        at >= checkpointed,
        "a snapshot at {at} is older than the checkpoint at {checkpointed}"
    );
    Ok(snapshot)
}

/// Does with a snapshot what a new replica would, and crashes that replica once. The source had
/// applied no more than `reached` when it gave the snapshot.
fn check_copy<H: Harness>(
    lab: &Lab<'_, H>,
    snapshot: Snapshot,
    reached: Lsn,
    log: &TestLog,
    expected: &BTreeMap<Lsn, u64>,
) -> Result<(), Failure> {
    let at = snapshot.at();
    let copy = lab.open_snapshot(snapshot)?;
    ensure_eq!(copy.state.applied(), at, "applied LSN of an opened snapshot");
    ensure_eq!(copy.state.checkpointed(), at, "checkpoint of an opened snapshot");
    ensure!(log.matches(lab, &copy, reached, expected)?, "the snapshot at {at} has another state");

    let copy = lab.crash(copy)?;
    let is_kept = copy.state.applied() >= at && log.matches(lab, &copy, reached, expected)?;
    ensure!(is_kept, "the snapshot at {at} does not survive a crash after it was opened");

    copy.state.apply(&log.records)?;
    let last = expected.get(&log.end());
    ensure_eq!(
        Some(&lab.observe(&copy)?),
        last,
        "hash of the snapshot at {at} and the log after it"
    );
    Ok(())
}
