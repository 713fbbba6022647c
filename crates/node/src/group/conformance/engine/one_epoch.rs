//! Checks an engine within one epoch, in particular that it obeys the WAL rule.
//!
//! The group is a pair that needs both replicas to commit. Once the mirror is shut down, the
//! primary can therefore execute transactions that never commit.
//!
//! The pair has no witness, so that a failover would need the primary's own vote. A long `takeover`
//! alone would not keep the epoch, because connections time out on a busy machine, and a closed
//! connection counts as a primary that has exited.

use std::fmt::Debug;
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use outrigger_replica::internals::layout::VOTE;
use outrigger_replica::{FingerprintJob, ReadLevel, StateStore, StoreError};
use outrigger_wal::Lsn;

use super::{Subject, TRANSACTIONS_PER_STEP};
use crate::group::conformance::{PATIENCE, Verdict, expect_equal, join};
use crate::settings::DAY;
use crate::state_machine::copy_files;
use crate::{Engine, Node, NodeConfig, PrimaryGuard};

/// How long a slow transaction waits for a reader and a snapshot, which may be blocked by its lock.
const SLOW_TRANSACTION: Duration = Duration::from_secs(3);

pub(super) fn check<S: StateStore, T: PartialEq + Debug + Send>(
    subject: &Subject<'_, S, T>,
    dir: &Path,
    peers: &[String],
) -> Verdict {
    let Subject { engine, observe, .. } = *subject;
    let primary = open_node(engine, &dir.join("primary"), &peers[0], peers)?;
    let mirror = open_node(engine, &dir.join("mirror"), &peers[1], peers)?;
    let guard = primary.blocking().primary()?;
    let store = guard.store()?;

    // A snapshot must not change while it is held, even across a checkpoint.
    let earlier = subject.commit(&guard)?;
    primary.blocking().take_snapshot()?;
    let held = store.snapshot()?;
    let committed = subject.commit(&guard)?;
    primary.blocking().take_snapshot()?;
    held.write_to(&dir.join("held"))?;
    let copy = subject.read_files(&dir.join("held"))?;
    expect_equal("a snapshot that was held during a checkpoint", &copy, &earlier)?;

    primary.blocking().take_snapshot()?;
    check_slow_transaction(subject, &guard, &dir.join("slow"), &committed)?;
    let committed = subject.settle(&guard)?;

    // Replaying the log must give the same state as executing the transactions.
    let replayed = subject.read(&mirror)?;
    expect_equal("the mirror", &replayed, &committed)?;
    let mirrors_fingerprint = mirror.blocking().read(ReadLevel::Local, fingerprint)??;
    primary.blocking().take_snapshot()?;
    let checkpointed = store.checkpointed();
    mirror.blocking().shutdown()?;

    // Nothing commits without the mirror, so these changes must stay out of the fingerprint, the
    // checkpoint and the snapshot.
    if store.runs_ahead() {
        for _ in 0..2 * TRANSACTIONS_PER_STEP {
            subject.execute(&guard)?;
        }
    }
    if committed == earlier || (store.runs_ahead() && observe(&store) == committed) {
        return Err("`observe` does not show what `execute` has changed".into());
    }
    if let Some(found) = fingerprint(&*store)?
        && let Some(expected) = mirrors_fingerprint
    {
        expect_equal("the fingerprint of the primary", &found, &expected)?;
    }

    let snapshot = dir.join("snapshot");
    save_and_close(&primary, &guard, &snapshot)?;

    // A copy made while the store is still open has the files that a crash would leave.
    let closed = dir.join("primary/store");
    let crashed = dir.join("crashed");
    copy_files(&closed, &crashed)
        .map_err(|error| format!("cannot copy the checkpoint: {error}"))?;
    drop(store);
    primary.blocking().shutdown()?;

    check_saved_store(subject, "the store after a crash", &crashed, checkpointed, &committed)?;
    check_saved_store(subject, "the reopened store", &closed, checkpointed, &committed)?;
    check_saved_store(subject, "the snapshot", &snapshot, checkpointed, &committed)
}

fn open_node<S: StateStore + 'static>(
    engine: &Engine<S>,
    dir: &Path,
    address: &str,
    peers: &[String],
) -> Verdict<Node<Engine<S>>> {
    let config = NodeConfig::new(dir, address, peers)
        .with_init(!dir.join(VOTE).exists())
        .with_min_in_sync(2)
        .with_takeover(DAY)
        .with_write_timeout(PATIENCE);
    Ok(Node::open_with_blocking(config, engine.clone())?)
}

/// Saves a snapshot and closes the primary's replica, without waiting for the users of its store.
/// The snapshot runs on another thread, because a faulty store would wait for a commit that cannot
/// happen.
fn save_and_close<S: StateStore + 'static>(
    primary: &Node<Engine<S>>,
    guard: &PrimaryGuard<Engine<S>>,
    snapshot_dir: &Path,
) -> Verdict {
    let (done, saved) = channel();
    thread::scope(|scope| {
        scope.spawn(|| done.send(save(guard, snapshot_dir)).is_ok());
        let saved = saved.recv_timeout(PATIENCE);
        primary.shared.withdraw()?;
        saved.map_err(|_| "a snapshot waits for the mirror, which may be waiting for a snapshot")?
    })
}

/// Checks that the store in `dir` has kept its checkpoint, and holds exactly the committed state.
fn check_saved_store<S: StateStore, T: PartialEq + Debug>(
    subject: &Subject<'_, S, T>,
    what: &str,
    dir: &Path,
    checkpointed: Lsn,
    committed: &T,
) -> Verdict {
    let store = subject.engine.open(dir)?;
    let at = store.applied().min(store.checkpointed());
    if at < checkpointed {
        let message = format!("{what} opens at LSN {at}, before its checkpoint at {checkpointed}");
        return Err(message.into());
    }

    let breach = format!("{what} breaks the WAL rule, which allows only committed changes: it");
    expect_equal(&breach, &(subject.observe)(&store), committed)
}

/// Checks that no reader or snapshot sees the changes of a transaction before its append. Both are
/// allowed to wait for the transaction instead.
fn check_slow_transaction<S: StateStore, T: PartialEq + Debug + Send>(
    subject: &Subject<'_, S, T>,
    guard: &PrimaryGuard<Engine<S>>,
    snapshot_dir: &Path,
    committed: &T,
) -> Verdict {
    thread::scope(|scope| {
        let (outcome, observers) = subject.during_transaction(guard, || {
            let reader =
                scope.spawn(|| guard.handle().blocking().read(ReadLevel::Local, subject.observe));
            let saver = scope.spawn(|| save(guard, snapshot_dir));

            let began = Instant::now();
            while !(reader.is_finished() && saver.is_finished())
                && began.elapsed() <= SLOW_TRANSACTION
            {
                thread::sleep(SLOW_TRANSACTION / 100);
            }
            Observers {
                has_read: reader.is_finished(),
                has_saved: saver.is_finished(),
                reader,
                saver,
            }
        })?;

        outcome?;
        join(observers.saver)?;
        let read = join(observers.reader)?;

        // An observer that finished after the append may rightly have seen the transaction.
        if observers.has_read {
            expect_equal("a read during a slow transaction", &read, committed)?;
        }
        if observers.has_saved {
            let saved = subject.read_files(snapshot_dir)?;
            expect_equal("a snapshot during a slow transaction", &saved, committed)?;
        }
        Ok(())
    })
}

/// The threads that run beside a slow transaction, and whether each finished before its append.
struct Observers<'scope, T> {
    reader: ScopedJoinHandle<'scope, Result<T, crate::Error>>,
    saver: ScopedJoinHandle<'scope, Verdict>,
    has_read: bool,
    has_saved: bool,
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
