//! A conformance test that runs an embedder's engine on real nodes.
//!
//! The first stage, [`one_epoch`], checks snapshots and the WAL rule on a pair of nodes. The
//! second, [`failovers`], takes three nodes through a failover, a restart and a rebuild.

mod failovers;
mod one_epoch;

use std::error::Error;
use std::fmt::Debug;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use outrigger_replica::{ReadLevel, StateStore};

use crate::{Engine, Node, PrimaryGuard, StoreRef};

type Verdict<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Execute<'a, S> = &'a (dyn Fn(&PrimaryGuard<Engine<S>>, u64) -> Verdict + Sync);

const TRANSACTIONS_PER_STEP: usize = 10;
/// How long a step may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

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
    failovers::check(&subject, dir, peers)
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
        Ok(guard.handle().blocking().read(ReadLevel::Linearizable, self.observe)?)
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
        Ok(node.blocking().read(ReadLevel::Linearizable, self.observe)?)
    }

    fn read_files(&self, dir: &Path) -> Verdict<T> {
        Ok((self.observe)(&self.engine.open(dir)?))
    }
}

fn expect_equal<T: PartialEq + Debug>(what: &str, found: &T, committed: &T) -> Verdict {
    if found == committed {
        return Ok(());
    }
    Err(format!("{what} has {found:?}, but the committed state has {committed:?}").into())
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Repeats `attempt` until it returns a value or an error.
fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Verdict<Option<T>>) -> Verdict<T> {
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        if let Some(found) = attempt()? {
            return Ok(found);
        }
        thread::sleep(Duration::from_millis(10));
    }
    Err(format!("timed out waiting for {what}").into())
}
