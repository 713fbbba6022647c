//! Checks of applying records: order, atomicity, idempotence, refusals, fingerprints.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_wal::{Lsn, RecordFlag};

use super::lab::{Lab, Subject};
use super::test_log::TestLog;
use super::{Check, Failure, Harness, ensure, ensure_eq};
use crate::store::StateStore;

pub(super) fn checks<H: Harness>() -> Vec<Check<H>> {
    vec![
        Check::new("later_records_win_over_earlier_ones", order),
        Check::new("readers_see_whole_batches_and_never_go_back", atomicity),
        Check::new("what_is_applied_is_not_applied_again", idempotence),
        Check::new("a_run_that_breaks_the_contract_is_refused_whole", invalid_runs),
        Check::new("advancing_moves_the_applied_lsn_and_nothing_else", advance),
        Check::new("stores_fed_alike_are_equal_however_the_log_is_cut", determinism),
        Check::new("a_fingerprint_is_of_the_state_that_was_captured", fingerprints),
    ]
}

fn order<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let mut hashes = Vec::new();
    for values in [[1, 2], [2, 1], [2, 2]] {
        let store = lab.create()?;
        let mut log = TestLog::new();
        for value in values {
            log.push_record(lab.harness.record(7, value));
        }

        store.state.apply(&log.records)?;
        ensure_eq!(store.state.applied(), log.end(), "applied LSN after a run");
        hashes.push(lab.observe(&store)?);
    }

    ensure!(hashes[0] != hashes[1], "two records in either order give the same state");
    ensure!(hashes[0] == hashes[2], "an overwritten record is visible");
    Ok(())
}

fn atomicity<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 200);
    let expected = log.hashes(lab)?;
    let store = lab.create()?;
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_until(lab, &store, &expected, &done));
        let applied = log.runs(3).try_for_each(|run| store.state.apply(run));
        done.store(true, Ordering::Release);
        let read = reader.join().map_err(|_| Failure("the reader panicked".to_owned()))?;
        applied?;
        read
    })?;

    ensure_eq!(store.state.applied(), log.end(), "applied LSN");
    ensure_eq!(
        Some(lab.observe(&store)?),
        expected.get(&log.end()).copied(),
        "hash of the whole log"
    );
    Ok(())
}

/// Hashes the state until told to stop. Each hash must be that of the state after some batch, and
/// the LSN must never go back.
fn read_until<H: Harness>(
    lab: &Lab<'_, H>,
    store: &Subject<H>,
    expected: &BTreeMap<Lsn, u64>,
    done: &AtomicBool,
) -> Result<(), Failure> {
    let mut last = Lsn::ZERO;
    loop {
        let stop = done.load(Ordering::Acquire);
        let applied = store.state.applied();
        let found = lab.observe(store)?;
        let Some((&at, _)) = expected.iter().find(|(_, hash)| **hash == found) else {
            return Err(Failure("a reader saw a state that follows no whole batch".to_owned()));
        };

        ensure!(at >= applied, "a reader saw the state at {at}, although {applied} was applied");
        ensure!(at >= last, "a reader went back from {last} to {at}");
        last = at;
        if stop {
            return Ok(());
        }
    }
}

fn idempotence<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 12);
    let store = lab.create()?;
    store.state.apply(&log.records)?;

    let once = lab.observe(&store)?;
    store.state.apply(&log.records)?;
    ensure_eq!(lab.observe(&store)?, once, "hash after the whole run came again");

    for run in log.runs(1) {
        store.state.apply(run)?;
        ensure_eq!(lab.observe(&store)?, once, "hash after an old batch came again");
        ensure_eq!(store.state.applied(), log.end(), "applied LSN after an old batch came again");
    }

    let other = lab.create()?;
    let half = log.runs(6).next().unwrap_or_default();
    other.state.apply(half)?;
    other.state.apply(&log.records)?;
    ensure_eq!(lab.observe(&other)?, once, "hash after a run that overlaps what is applied");
    Ok(())
}

fn invalid_runs<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let store = lab.create()?;
    let log = TestLog::of_batches(lab, 4);
    let (first, rest) = log.records.split_at(3);
    store.state.apply(first)?;

    let before = lab.observe(&store)?;
    let mut void = rest.to_vec();
    void[4].flag = RecordFlag::Void;

    let mut backwards = rest.to_vec();
    backwards.swap(3, 6);
    let open = &rest[..5];
    let inside = &log.records[1..3];
    let mut half = inside.to_vec();
    half[1].end = rest[0].end;

    let runs = [
        ("a void", void.as_slice()),
        ("records out of order", backwards.as_slice()),
        ("an open batch", open),
        ("a batch applied in part", half.as_slice()),
    ];

    for (what, run) in runs {
        let refused = store.state.apply(run);
        let about_the_run = refused.as_ref().is_err_and(|error| error.is_invalid_run());
        ensure!(about_the_run, "a run with {what} is not refused as such: {refused:?}");
        ensure_eq!(lab.observe(&store)?, before, "hash after a refused run with {what}");
        ensure_eq!(store.state.applied(), first[2].end, "applied LSN after {what}");
    }

    store.state.apply(rest)?;
    ensure_eq!(store.state.applied(), log.end(), "applied LSN after refusals");
    Ok(())
}

fn advance<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let store = lab.create()?;
    let log = TestLog::of_batches(lab, 4);
    let (first, rest) = log.records.split_at(6);
    store.state.apply(first)?;

    let before = lab.observe(&store)?;
    let at = store.state.applied();
    store.state.advance(Lsn(1));
    ensure_eq!(store.state.applied(), at, "applied LSN after advancing backwards");
    store.state.advance(log.end());
    ensure_eq!(store.state.applied(), log.end(), "applied LSN after advancing");
    store.state.apply(rest)?;
    ensure_eq!(lab.observe(&store)?, before, "hash after records before the advanced LSN");
    ensure_eq!(store.state.checkpoint()?, log.end(), "checkpoint after advancing");

    let store = lab.crash(store)?;
    ensure_eq!(store.state.applied(), log.end(), "applied LSN after advancing and a crash");
    ensure_eq!(lab.observe(&store)?, before, "hash after advancing and a crash");
    Ok(())
}

fn determinism<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 60);
    let mut hashes = Vec::new();
    for (batches, checkpoints) in [(60, false), (1, true), (7, true)] {
        let store = lab.create()?;
        for run in log.runs(batches) {
            store.state.apply(run)?;
            if checkpoints {
                store.state.checkpoint()?;
            }
        }
        hashes.push((store.state.applied(), lab.observe(&store)?));
    }

    ensure_eq!(hashes[1], hashes[0], "hash of a store fed batch by batch, with checkpoints");
    ensure_eq!(hashes[2], hashes[0], "hash of a store fed seven batches at a time");
    let store = lab.create()?;
    let mut other = TestLog::of_batches(lab, 59);
    other.push_batch([lab.harness.record(0, 0)]);
    store.state.apply(&other.records)?;
    ensure!(lab.observe(&store)? != hashes[0].1, "stores fed differently have one hash");
    Ok(())
}

fn fingerprints<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 40);
    let (first, rest) = log.records.split_at(60);
    let store = lab.create()?;
    store.state.apply(first)?;
    let Some(job) = store.state.fingerprint()? else { return Ok(()) };
    let expected = job.run()?;

    // The same content in other files.
    let other = lab.create()?;
    for run in log.runs(5).take(4) {
        other.state.apply(run)?;
        other.state.checkpoint()?;
    }
    let other = lab.reopen(other)?;

    if let Some(job) = other.state.fingerprint()? {
        other.state.apply(rest)?;
        let found = std::thread::scope(|scope| {
            // A checkpoint may wait for the job, so it needs a thread of its own.
            let checkpointer = scope.spawn(|| other.state.checkpoint());
            let found = job.run()?;
            checkpointer.join().map_err(|_| Failure("a checkpoint panicked".to_owned()))??;
            Ok::<_, Failure>(found)
        })?;
        ensure_eq!(found, expected, "fingerprint of an equal store that has moved on since");
    }

    if let Some(job) = other.state.fingerprint()?
        && other.state.applied() == log.end()
    {
        ensure!(job.run()? != expected, "different states have one fingerprint");
    }
    Ok(())
}
