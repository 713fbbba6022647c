//! Checks of durability: checkpoints, crashes, reopening, restoring.

use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_wal::Lsn;

use super::test_log::{TestLog, hash};
use super::{Failure, Run, StoreFactory, ensure, ensure_eq};
use crate::store::{KeyRange, Pair, StoreError};

pub(super) const CHECKS: &[(&str, Run)] = &[
    ("a_crash_falls_back_to_exactly_the_checkpoint", crash),
    ("a_checkpoint_beside_applying_is_exactly_a_prefix", checkpoint_during_apply),
    ("a_clean_reopening_finds_the_checkpoint", clean_reopen),
    ("a_restored_store_equals_the_one_that_was_exported", restore),
    ("an_interrupted_restore_leaves_nothing", interrupted_restore),
    ("exported_files_open_elsewhere_as_the_same_state", store_files),
];

fn crash(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let log = TestLog::of_batches(factory, 60);
    let expected = log.hashes(factory)?;
    let mut store = factory.create()?;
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
        store = factory.crash(store)?;
        let found = store.state.applied();

        // It may be newer, because the store may have made another checkpoint on its own.
        ensure!(
            found >= reported,
            "after a crash the applied LSN is {found}, but {reported} was reported as durable"
        );

        ensure_eq!(store.state.checkpointed(), found, "checkpoint after a crash");
        let hash = hash(&store)?;
        ensure!(
            expected.get(&found) == Some(&hash),
            "after a crash the state at {found} differs from that of the log"
        );

        // Replay from the start of the log. The store ignores what it already has.
        let replayed = log.records.iter().take_while(|record| record.end <= run_end(run));
        let replayed: Vec<_> = replayed.cloned().collect();
        store.state.apply(&replayed)?;
    }

    ensure_eq!(store.state.applied(), log.end(), "applied LSN after crashes and replays");
    let last = expected.get(&log.end()).copied();
    ensure_eq!(Some(hash(&store)?), last, "hash after crashes and replays");
    Ok(())
}

fn checkpoint_during_apply(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let log = TestLog::of_batches(factory, 300);
    let expected = log.hashes(factory)?;
    let store = factory.create()?;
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

    let store = factory.crash(store)?;
    let found = store.state.applied();
    ensure!(
        found >= reported,
        "after a crash the applied LSN is {found}, but {reported} was reported as durable"
    );

    let matches_log = expected.get(&found) == Some(&hash(&store)?);
    ensure!(matches_log, "after a crash the state at {found} differs from that of the log");
    Ok(())
}

fn run_end(run: &[outrigger_wal::format::Record]) -> Lsn {
    run.last().map_or(Lsn::ZERO, |last| last.end)
}

fn clean_reopen(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let store = factory.create()?;
    let store = factory.reopen(store)?;
    ensure_eq!(store.state.applied(), Lsn::ZERO, "applied LSN of an empty store");

    let log = TestLog::of_batches(factory, 20);
    store.state.apply(&log.records)?;
    let at = store.state.checkpoint()?;
    let before = hash(&store)?;
    let store = factory.reopen(store)?;
    ensure_eq!(store.state.applied(), at, "applied LSN after reopening");
    ensure_eq!(hash(&store)?, before, "hash after reopening");
    ensure_eq!(store.state.checkpoint()?, at, "a checkpoint of nothing new");
    Ok(())
}

fn restore(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let log = TestLog::of_batches(factory, 40);
    let (first, rest) = log.records.split_at(60);
    let source = factory.create()?;
    source.state.apply(first)?;

    let mut snapshot = source.state.snapshot(&KeyRange::all())?;
    let at = snapshot.at();
    let before = hash(&source)?;
    let replica = factory.create()?;
    replica.state.restore(at, &mut snapshot)?;
    ensure_eq!(replica.state.applied(), at, "applied LSN after restoring");
    ensure_eq!(replica.state.checkpointed(), at, "checkpoint after restoring");
    ensure_eq!(hash(&replica)?, before, "hash after restoring");

    let replica = factory.crash(replica)?;
    ensure_eq!(replica.state.applied(), at, "applied LSN after restoring and a crash");
    ensure_eq!(hash(&replica)?, before, "hash after restoring and a crash");

    let again = replica.state.restore(at, &mut source.state.snapshot(&KeyRange::all())?);
    ensure!(again.is_err(), "a store that is not empty accepted a restore");
    for store in [&source, &replica] {
        store.state.apply(rest)?;
    }

    ensure_eq!(hash(&replica)?, hash(&source)?, "hash after both applied the rest of the log");
    Ok(())
}

fn interrupted_restore(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let log = TestLog::of_batches(factory, 20);
    let source = factory.create()?;
    source.state.apply(&log.records)?;

    let pairs: Vec<Pair> =
        source.state.snapshot(&KeyRange::all())?.collect::<Result<_, StoreError>>()?;
    let half = pairs.len() / 2;
    let mut failing = pairs.iter().take(half).cloned().map(Ok).chain(std::iter::once_with(|| {
        Err(StoreError::Source { cause: "the link broke".to_owned() })
    }));
    let mut backwards = pairs.iter().rev().cloned().map(Ok);
    let replica = factory.create()?;
    let empty = hash(&replica)?;

    let failed = replica.state.restore(log.end(), &mut failing);
    ensure!(failed.is_err(), "a restore whose source failed succeeded");
    ensure_eq!(replica.state.applied(), Lsn::ZERO, "applied LSN after a failed restore");
    ensure_eq!(hash(&replica)?, empty, "hash after a failed restore");

    let failed = replica.state.restore(log.end(), &mut backwards);
    ensure!(failed.is_err(), "pairs in descending order were restored");
    let replica = factory.crash(replica)?;
    ensure_eq!(replica.state.applied(), Lsn::ZERO, "applied LSN after failed restores and a crash");
    ensure_eq!(hash(&replica)?, empty, "hash after failed restores and a crash");
    replica.state.restore(log.end(), &mut pairs.into_iter().map(Ok))?;
    ensure_eq!(hash(&replica)?, hash(&source)?, "hash after the successful restore");
    Ok(())
}

fn store_files(factory: &mut dyn StoreFactory) -> Result<(), Failure> {
    let log = TestLog::of_batches(factory, 60);
    let expected = log.hashes(factory)?;
    let store = factory.create()?;

    let mut exported = Vec::new();
    for run in log.runs(10) {
        store.state.apply(run)?;
        // They are opened later, when the store has continued and compacted its files.
        if let Some(files) = store.state.files()? {
            exported.push(files);
        }
    }

    store.state.checkpoint()?;
    for files in exported {
        let at = files.at();
        let replica = factory.open_files(files)?;
        ensure_eq!(replica.state.applied(), at, "applied LSN of exported files");
        ensure_eq!(replica.state.checkpointed(), at, "checkpoint of exported files");
        ensure_eq!(Some(&hash(&replica)?), expected.get(&at), "hash of the files exported at {at}");
        replica.state.apply(&log.records)?;
        ensure_eq!(
            hash(&replica)?,
            hash(&store)?,
            "hash after the other store applied the rest of the log"
        );
    }

    Ok(())
}
