//! A conformance test that runs an embedder's engine on real nodes.
//!
//! The first stage, [`one_epoch`], checks snapshots and the WAL rule on a pair of nodes. The second
//! interrupts a transaction in a [`Group`] of three, and then takes that through its failovers.

mod one_epoch;

use std::error::Error;
use std::fmt::Debug;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use outrigger_replica::{ReadLevel, StateStore};

use super::failovers::Group;
use super::{PATIENCE, Verdict, join, wait_for};
use crate::{Engine, ErrorKind, Node, PrimaryGuard, StoreRef};

type Execute<'a, S> = &'a (dyn Fn(&PrimaryGuard<Engine<S>>, u64) -> Verdict + Sync);
type EngineGroup<'a, S, T> = Group<'a, Engine<S>, T>;

const TRANSACTIONS_PER_STEP: usize = 10;

/// Tests the store of an engine on real nodes, whether or not it
/// [runs ahead](StateStore::runs_ahead). It blocks for several seconds, and checks that:
///
/// - mirrors replay what the primary has executed, and have the same fingerprint
/// - a snapshot does not change while it is held
/// - no read, checkpoint or snapshot sees a slow transaction that has not appended its record yet
/// - a transaction whose epoch ends before its append leaves no trace
/// - all commits survive a failover, a restart, and a rebuild from a snapshot, and the engine can
///   commit again after each
/// - a store that runs ahead keeps uncommitted changes out of its checkpoints, snapshots and
///   fingerprints, which is the WAL rule
///
/// It does not simulate a power failure, so it cannot detect a missing fsync.
///
/// - `dir` is an empty directory, and `peers` are three free loopback addresses.
/// - `execute` runs a transaction that leaves a trace of its number in the store, and returns the
///   error of its append. If the store runs ahead, it must not wait for the commit.
/// - `observe` returns the content of a store as your readers would see it.
///
/// Needs the feature `conformance`.
///
/// # Errors
/// The first check that the engine fails, or the error of a node or of `execute`.
pub fn check_engine<S: StateStore + 'static, T: PartialEq + Debug + Send>(
    engine: &Engine<S>,
    dir: &Path,
    peers: &[String; 3],
    execute: impl Fn(&PrimaryGuard<Engine<S>>, u64) -> Result<(), Box<dyn Error + Send + Sync>> + Sync,
    observe: impl Fn(&S) -> T + Sync,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let subject =
        Subject { engine, execute: &execute, observe: &observe, next_number: AtomicU64::new(0) };
    one_epoch::check(&subject, dir, &peers[..2])?;

    let options = || Ok(engine.clone());
    let mut group = Group::start(dir, peers, &options, &observe)?;
    let commit = |group: &EngineGroup<'_, S, T>| on_primary(group, |guard| subject.commit(guard));

    let committed = commit(&group)?;
    interrupt_transaction(&subject, &group)?;
    group.expect_everywhere("a node after an interrupted transaction", &committed)?;
    group.check_failovers(commit)
}

/// The engine under test.
struct Subject<'a, S: StateStore + 'static, T> {
    engine: &'a Engine<S>,
    execute: Execute<'a, S>,
    observe: &'a (dyn Fn(&S) -> T + Sync),
    next_number: AtomicU64,
}

impl<S: StateStore, T> Subject<'_, S, T> {
    fn execute(&self, guard: &PrimaryGuard<Engine<S>>) -> Verdict {
        (self.execute)(guard, self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Commits several transactions, and returns the state after them.
    fn commit(&self, guard: &PrimaryGuard<Engine<S>>) -> Verdict<T> {
        for _ in 0..TRANSACTIONS_PER_STEP {
            self.execute(guard)?;

            // Unless the store runs ahead, the next transaction sees this one only once it is
            // applied.
            if !guard.store()?.runs_ahead() {
                self.settle(guard)?;
            }
        }
        self.settle(guard)
    }

    /// Waits until everything that was appended is committed and applied, and returns the state.
    fn settle(&self, guard: &PrimaryGuard<Engine<S>>) -> Verdict<T> {
        let (store, replica) = guard.store_and_replica()?;
        let last = StoreRef::last_append(&store, &replica, guard.epoch);
        drop(store);

        if !last.is_some_and(|last| last.with_timeout(PATIENCE).wait().is_committed()) {
            return Err("a transaction was not committed".into());
        }
        guard.handle().blocking().read(ReadLevel::Linearizable, self.observe).map_err(blame)
    }

    /// Pauses a transaction in its append, with whatever locks it holds there, and runs
    /// `meanwhile`. Returns the outcomes of both.
    fn during_transaction<R>(
        &self,
        guard: &PrimaryGuard<Engine<S>>,
        meanwhile: impl FnOnce() -> R,
    ) -> Verdict<(Verdict, R)> {
        let store = guard.store()?;
        let before = StoreRef::begun_appends(&store);

        thread::scope(|scope| {
            let stopped = StoreRef::hold_appends(&store);
            let transaction = scope.spawn(|| self.execute(guard));
            wait_for("`execute` to append", || {
                let has_arrived = StoreRef::begun_appends(&store) > before;
                Ok((has_arrived || transaction.is_finished()).then_some(()))
            })?;

            let outcome = meanwhile();
            drop(stopped);
            Ok((join(transaction), outcome))
        })
    }

    fn read(&self, node: &Node<Engine<S>>) -> Verdict<T> {
        node.blocking().read(ReadLevel::Linearizable, self.observe).map_err(blame)
    }

    fn read_files(&self, dir: &Path) -> Verdict<T> {
        Ok((self.observe)(&self.engine.open(dir)?))
    }
}

/// Ends the epoch while a transaction has made its changes, and waits in its append.
fn interrupt_transaction<S: StateStore, T: PartialEq + Debug>(
    subject: &Subject<'_, S, T>,
    group: &EngineGroup<'_, S, T>,
) -> Verdict {
    let (outcome, ()) =
        on_primary(group, |guard| subject.during_transaction(guard, || guard.step_down()))?;
    match outcome {
        Ok(()) => Err("`execute` has succeeded, although its append has failed".into()),
        Err(_) => Ok(()),
    }
}

/// Runs `step` on the primary, and again on the next primary if a failover made it fail.
fn on_primary<S: StateStore + 'static, T: PartialEq + Debug, R>(
    group: &EngineGroup<'_, S, T>,
    step: impl Fn(&PrimaryGuard<Engine<S>>) -> Verdict<R>,
) -> Verdict<R> {
    group.wait_for("a primary that commits", || {
        let guard = group.nodes().iter().find_map(Node::try_primary)?;
        let outcome = step(&guard);
        (outcome.is_ok() || !has_epoch_ended(&guard)).then_some(outcome)
    })?
}

fn has_epoch_ended<S: StateStore + 'static>(guard: &PrimaryGuard<Engine<S>>) -> bool {
    let Ok((store, replica)) = guard.store_and_replica() else { return true };
    StoreRef::last_append(&store, &replica, guard.epoch).is_none()
}

/// Names the fingerprint if the nodes' own comparison has found a difference before the test's.
fn blame(error: crate::Error) -> Box<dyn Error + Send + Sync> {
    match error.kind() {
        ErrorKind::CorruptState => format!("the fingerprint differs between nodes: {error}").into(),
        _ => error.into(),
    }
}
