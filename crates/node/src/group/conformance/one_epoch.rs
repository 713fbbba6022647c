//! The checks of an engine within one epoch, above all of the WAL rule.
//!
//! The group is a pair that commits only on both replicas. So once the mirror is shut down, the
//! primary goes on executing transactions that cannot commit.
//!
//! The whole check has to run in one epoch, so the pair has no witness: a takeover then needs the
//! primary's own vote. A long `takeover` would not be enough, because connections time out on a busy
//! machine, and a closed connection counts as a primary that has exited.

use std::fmt::Debug;
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use outrigger_replica::{FingerprintJob, ReadLevel, StateStore, StoreError};

use super::{PATIENCE, Subject, TRANSACTIONS_PER_STEP, Verdict, expect_equal, join};
use crate::settings::DAY;
use crate::state_machine::copy_files;
use crate::{Engine, Node, NodeConfig, PrimaryGuard};

/// How long a slow transaction waits for a reader and a snapshot, which may be waiting for its lock.
const SLOW_TRANSACTION: Duration = Duration::from_secs(3);

pub(super) fn check<S: StateStore, T: PartialEq + Debug + Send>(
    subject: &Subject<'_, S, T>,
    dir: &Path,
    peers: &[String],
) -> Verdict {
    let Subject { engine, observe, .. } = *subject;
    let open = |name: &str, address: &String| {
        let config = NodeConfig::new(dir.join(name), address, peers)
            .with_init(true)
            .with_min_in_sync(2)
            .with_takeover(DAY)
            .with_write_timeout(PATIENCE);
        Node::<Engine<S>>::open_with_blocking(config, engine.clone())
    };
    let primary = open("primary", &peers[0])?;
    let mirror = open("mirror", &peers[1])?;

    let guard = primary.blocking().primary()?;
    let store = guard.store()?;
    let commit = || -> Verdict<T> {
        let state = subject.commit(&guard)?;
        primary.blocking().take_snapshot()?;
        Ok(state)
    };

    let earlier = commit()?;
    let held = store.snapshot()?;
    let committed = commit()?;
    held.write_to(&dir.join("held"))?;
    let copy = subject.read_files(&dir.join("held"))?;
    expect_equal("a snapshot that was held during a checkpoint", &copy, &earlier)?;

    primary.blocking().take_snapshot()?;
    check_slow_transaction(subject, &guard, &dir.join("slow"), &committed)?;
    let committed = subject.settle(&guard)?;

    let replayed = subject.read(&mirror)?;
    expect_equal("the mirror", &replayed, &committed)?;
    let mirrors_fingerprint = mirror.blocking().read(ReadLevel::Local, fingerprint)??;
    primary.blocking().take_snapshot()?;
    let checkpointed = store.checkpointed();
    mirror.blocking().shutdown()?;

    if store.runs_ahead() {
        for _ in 0..2 * TRANSACTIONS_PER_STEP {
            subject.execute(&guard)?;
        }
    }
    if committed == earlier || (store.runs_ahead() && observe(&store) == committed) {
        return Err("`observe` does not show what `execute` has changed".into());
    }
    if let (Some(found), Some(expected)) = (fingerprint(&*store)?, mirrors_fingerprint) {
        expect_equal("the fingerprint of the primary", &found, &expected)?;
    }

    let snapshot = dir.join("snapshot");
    let (done, saved) = channel();
    thread::scope(|scope| {
        scope.spawn(|| done.send(save(&guard, &snapshot)).is_ok());
        let saved = saved.recv_timeout(PATIENCE);
        primary.blocking().shutdown()?;
        saved.map_err(|_| "a snapshot waits for the mirror, which may be waiting for a snapshot")?
    })?;

    let closed = dir.join("primary/store");
    let crashed = dir.join("crashed");
    copy_files(&closed, &crashed)
        .map_err(|error| format!("cannot copy the checkpoint: {error}"))?;
    drop(store);

    let copies = [
        ("the store after a crash", crashed),
        ("the reopened store", closed),
        ("the snapshot", snapshot),
    ];
    for (what, dir) in copies {
        let copy = engine.open(&dir)?;
        let at = copy.applied().min(copy.checkpointed());
        if at < checkpointed {
            return Err(format!(
                "{what} opens at LSN {at}, before its checkpoint at {checkpointed}"
            )
            .into());
        }

        let breach = format!("{what} breaks the WAL rule, which allows only committed changes: it");
        expect_equal(&breach, &observe(&copy), &committed)?;
    }
    Ok(())
}

/// A reader or a snapshot may wait for a transaction, but must not see its changes before its append.
fn check_slow_transaction<S: StateStore, T: PartialEq + Debug + Send>(
    subject: &Subject<'_, S, T>,
    guard: &PrimaryGuard<Engine<S>>,
    snapshot_dir: &Path,
    committed: &T,
) -> Verdict {
    thread::scope(|scope| {
        let (outcome, beside) = subject.during_transaction(guard, || {
            let reader =
                scope.spawn(|| guard.handle().blocking().read(ReadLevel::Local, subject.observe));
            let saver = scope.spawn(|| save(guard, snapshot_dir));

            let began = Instant::now();
            let is_over = || {
                (reader.is_finished() && saver.is_finished()) || began.elapsed() > SLOW_TRANSACTION
            };
            while !is_over() {
                thread::sleep(SLOW_TRANSACTION / 100);
            }
            (reader.is_finished(), reader, saver.is_finished(), saver)
        })?;
        let (has_read, reader, has_saved, saver) = beside;

        outcome?;
        join(saver)?;
        let read = join(reader)?;
        if has_read {
            expect_equal("a read during a slow transaction", &read, committed)?;
        }
        if has_saved {
            let saved = subject.read_files(snapshot_dir)?;
            expect_equal("a snapshot during a slow transaction", &saved, committed)?;
        }
        Ok(())
    })
}

fn save<S: StateStore + 'static>(guard: &PrimaryGuard<Engine<S>>, snapshot_dir: &Path) -> Verdict {
    let (store, replica) = guard.store_and_replica()?;
    replica.checkpoint(&*store)?;
    replica.snapshot(&*store)?.write_to(snapshot_dir)?;
    Ok(())
}

fn fingerprint(store: &impl StateStore) -> Result<Option<u64>, StoreError> {
    store.fingerprint()?.map(FingerprintJob::run).transpose()
}
