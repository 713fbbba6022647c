//! Checks of durability: checkpoints, crashes, reopening.

use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_wal::Lsn;

use super::lab::Lab;
use super::test_log::TestLog;
use super::{Check, Failure, Harness, ensure, ensure_eq};
use crate::store::StateStore;

pub(super) fn checks<H: Harness>() -> Vec<Check<H>> {
    vec![
        Check::new("a_crash_falls_back_to_exactly_the_checkpoint", crash),
        Check::new("a_checkpoint_beside_applying_is_exactly_a_prefix", checkpoint_during_apply),
        Check::new("a_clean_reopening_finds_the_checkpoint", clean_reopen),
    ]
}

fn crash<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 60);
    let expected = log.hashes(lab)?;
    let mut store = lab.create()?;
    for (index, run) in log.runs(4).enumerate() {
        store.state.apply(run)?;
        if index % 3 == 1 {
            let at = store.state.checkpoint()?;
            ensure_eq!(at, store.state.applied(), "the LSN that a checkpoint returned");
            ensure_eq!(
                store.state.checkpointed(),
                at,
                "the checkpoint that the store reports afterwards"
            );
        }

        let reported = store.state.checkpointed();
        store = lab.crash(store)?;
        let found = store.state.applied();

        // It may be newer, because the store may have made another checkpoint on its own.
        ensure!(
            found >= reported,
            "after a crash the applied LSN is {found}, but {reported} was reported as durable"
        );

        ensure_eq!(store.state.checkpointed(), found, "checkpoint after a crash");
        ensure!(
            log.matches(lab, &store, run_end(run), &expected)?,
            "after a crash the state at {found} differs from that of the log"
        );

        // Replay from the start of the log. The store ignores what it already has.
        let replayed = log.records.iter().take_while(|record| record.end <= run_end(run));
        let replayed: Vec<_> = replayed.cloned().collect();
        store.state.apply(&replayed)?;
    }

    ensure_eq!(store.state.applied(), log.end(), "applied LSN after crashes and replays");
    let last = expected.get(&log.end()).copied();
    ensure_eq!(Some(lab.observe(&store)?), last, "hash after crashes and replays");
    Ok(())
}

fn checkpoint_during_apply<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let log = TestLog::of_batches(lab, 300);
    let expected = log.hashes(lab)?;
    let store = lab.create()?;
    let done = AtomicBool::new(false);
    let reported = std::thread::scope(|scope| {
        let checkpointer = scope.spawn(|| {
            let mut reported = Lsn::ZERO;
            loop {
                let last = done.load(Ordering::Acquire);
                let at = store.state.checkpoint()?;
                ensure!(at >= reported, "a checkpoint at {at} follows one at {reported}");
                reported = at;
                if last {
                    return Ok::<_, Failure>(reported);
                }
            }
        });

        let mut applied = Ok(());
        for (index, run) in log.runs(3).enumerate() {
            // The last checkpoint is made while more is applied.
            if index == 60 {
                done.store(true, Ordering::Release);
            }
            if applied.is_ok() {
                applied = store.state.apply(run);
            }
        }

        let reported =
            checkpointer.join().map_err(|_| Failure("the other thread panicked".to_owned()))?;
        applied?;
        reported
    })?;

    let store = lab.crash(store)?;
    let found = store.state.applied();
    ensure!(
        found >= reported,
        "after a crash the applied LSN is {found}, but {reported} was reported as durable"
    );

    let matches_log = log.matches(lab, &store, log.end(), &expected)?;
    ensure!(matches_log, "after a crash the state at {found} differs from that of the log");
    Ok(())
}

fn run_end(run: &[outrigger_wal::Record]) -> Lsn {
    run.last().map_or(Lsn::ZERO, |last| last.end)
}

fn clean_reopen<H: Harness>(lab: &Lab<'_, H>) -> Result<(), Failure> {
    let store = lab.create()?;
    let store = lab.reopen(store)?;
    ensure_eq!(store.state.applied(), Lsn::ZERO, "applied LSN of an empty store");

    let log = TestLog::of_batches(lab, 20);
    store.state.apply(&log.records)?;
    let at = store.state.checkpoint()?;
    let before = lab.observe(&store)?;
    let store = lab.reopen(store)?;
    ensure_eq!(store.state.applied(), at, "applied LSN after reopening");
    ensure_eq!(lab.observe(&store)?, before, "hash after reopening");
    ensure_eq!(store.state.checkpoint()?, at, "a checkpoint of nothing new");
    Ok(())
}
