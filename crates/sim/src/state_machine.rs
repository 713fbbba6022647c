//! Simulation of your own state machine: replicas with kills, power cuts, partitions and pauses.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use ciborium::Value;
use outrigger_node::internals::{OnDiskStore, copy_through_snapshot};
use outrigger_node::{ApplyContext, OnDisk, OnDiskStateMachine, ReplicatedState, StateMachine};
use outrigger_replica::{Register, StateStore, StoreError};
use outrigger_wal::Lsn;
use serde::Serialize;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::effects::WriteId;
use crate::rng::Rng;
use crate::shard_sim::ShardSim;
use crate::world::{Outcome, Plan, UserState};

type Commands<S> = Box<dyn Fn(&mut Rng) -> <S as ReplicatedState>::Command + Send + Sync>;
type Invariant<S> =
    (&'static Location<'static>, Box<dyn Fn(&<S as ReplicatedState>::View) -> bool + Send + Sync>);

/// Runs a state machine on simulated replicas, and compares these.
///
/// All replicas apply the same commands in the same order, so they must give the same replies and
/// reach the same state. A machine that reads a clock or iterates over a `HashMap` does not. The
/// order of a `HashMap` in the state is ignored when states are compared, but that of a `HashSet`
/// is not.
///
/// In the [`ApplyContext`], the epoch is always 1, and about a second passes with each block. A
/// command is a replay on all replicas but the first, so a state that depends on this flag is
/// detected.
///
/// ```
/// # use outrigger_node::StateMachine;
/// use outrigger_sim::Simulation;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Stock(u64);
///
/// impl StateMachine for Stock {
///     type Command = i64;
///     type Reply = bool;
///
///     fn apply(&mut self, change: i64) -> bool {
///         let new = self.0.checked_add_signed(change);
///         self.0 = new.unwrap_or(self.0);
///         new.is_some()
///     }
/// }
///
/// let report = Simulation::new(3, Stock(100))
///     .commands(|rng| rng.range(0..10) as i64 - 5)
///     .always(|stock| stock.0 < 100_000)
///     .run(5)
///     .unwrap();
/// assert!(report.commands > 0);
/// ```
pub struct Simulation<S: ReplicatedState> {
    replicas: usize,
    first: Box<dyn Fn() -> Opened<S> + Send + Sync>,
    commands: Option<Commands<S>>,
    invariants: Vec<Invariant<S>>,
}

impl<S: ReplicatedState> fmt::Debug for Simulation<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("replicas", &self.replicas).finish_non_exhaustive()
    }
}

/// What happened in all runs together.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct SimulationReport {
    /// Commands that were committed.
    pub commands: u64,
    /// Processes that were killed, and machines that lost their power.
    pub crashes: u64,
    /// Mirrors that became the primary.
    pub promotions: u64,
}

/// The first run that found a fault.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{cause}; `run_seed({seed})` repeats it")]
pub struct SimulationFailure {
    /// The seed of the run.
    pub seed: u64,
    /// What went wrong.
    pub cause: String,
}

impl<S: StateMachine> Simulation<S> {
    /// Creates a simulation with this number of replicas, which begin with the state `first`.
    #[must_use]
    pub fn new(replicas: usize, first: S) -> Self {
        Self::with_first(replicas, move || Ok(Box::new(first.clone())))
    }
}

impl<M: OnDiskStateMachine> Simulation<OnDisk<M>> {
    /// Creates a simulation of a state on disk, which begins in temporary directories with all of
    /// its migrations.
    ///
    /// A replica restarts from a snapshot, so this also finds one that loses data. The files are
    /// real, so it does not test what the database does in a power cut.
    #[must_use]
    pub fn on_disk(replicas: usize, options: M::Options) -> Self {
        let options = Arc::new(options);
        let open = move |dir: &Path| {
            let store = OnDiskStore::open(dir, &options)?;
            store.migrate_for_test(OnDisk::<M>::migration_count(), true)?;
            Ok(store)
        };
        Self::with_first(replicas, move || Database::open(&open))
    }
}

impl<S: ReplicatedState> Simulation<S> {
    fn with_first(replicas: usize, first: impl Fn() -> Opened<S> + Send + Sync + 'static) -> Self {
        Self { replicas, first: Box::new(first), commands: None, invariants: Vec::new() }
    }

    /// Sets the function that draws a command.
    #[must_use]
    pub fn commands(
        mut self,
        draw: impl Fn(&mut Rng) -> S::Command + Send + Sync + 'static,
    ) -> Self {
        self.commands = Some(Box::new(draw));
        self
    }

    /// Adds a property that must hold after every command. A failure names the line of this call.
    #[must_use]
    #[track_caller]
    pub fn always(mut self, holds: impl Fn(&S::View) -> bool + Send + Sync + 'static) -> Self {
        self.invariants.push((Location::caller(), Box::new(holds)));
        self
    }

    /// Runs the seeds from 0 up to this number. A seed always produces the same run.
    ///
    /// # Errors
    /// [`SimulationFailure`] names the first seed that breaks a property, makes a command panic, or
    /// lets the replicas differ.
    ///
    /// # Panics
    /// No commands were set.
    pub fn run(self, seeds: u64) -> Result<SimulationReport, SimulationFailure> {
        let machine = Arc::new(self);
        let mut report = SimulationReport::default();
        for seed in 0..seeds {
            let run = simulate(&machine, seed)?;
            report.commands += run.commands;
            report.crashes += run.crashes;
            report.promotions += run.promotions;
        }
        Ok(report)
    }

    /// Runs one seed, to repeat a failure.
    ///
    /// # Errors
    /// As [`Self::run`].
    ///
    /// # Panics
    /// As [`Self::run`].
    pub fn run_seed(self, seed: u64) -> Result<SimulationReport, SimulationFailure> {
        simulate(&Arc::new(self), seed)
    }
}

fn simulate<S: ReplicatedState>(
    machine: &Arc<Simulation<S>>,
    seed: u64,
) -> Result<SimulationReport, SimulationFailure> {
    assert!(machine.commands.is_some(), "set the commands before the simulation runs");
    let mut plan = Plan::swarm(seed);
    plan.replicas = machine.replicas;

    // These faults end with an accepted loss, or with a replica that must be rebuilt.
    plan.faults.forced_step_down = 0;
    plan.faults.bit_flip = 0;
    plan.faults.rollback = 0;

    let run = Arc::new(Run { machine: Arc::clone(machine), seed, seen: Mutex::default() });
    let mut sim = ShardSim::with_register(plan, Register::default());
    let first = Replica { state: (machine.first)(), run };
    for node in &mut sim.nodes {
        node.store.set_user_state(&first);
    }

    let outcome = Outcome::of(seed, || sim.run());
    match outcome.violation {
        Some(cause) => Err(SimulationFailure { seed, cause }),
        None => Ok(SimulationReport {
            commands: outcome.stats.commits,
            crashes: outcome.stats.kills + outcome.stats.power_cuts,
            promotions: outcome.stats.promotions,
        }),
    }
}

/// One run, with what its first replica did at each LSN.
struct Run<S: ReplicatedState> {
    machine: Arc<Simulation<S>>,
    seed: u64,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    replies: BTreeMap<Lsn, u64>,
    states: BTreeMap<Lsn, u64>,
}

/// The state of one replica.
struct Replica<S: ReplicatedState> {
    state: Opened<S>,
    run: Arc<Run<S>>,
}

impl<S: ReplicatedState> UserState for Replica<S> {
    fn apply(&mut self, lsn: Lsn, write: WriteId) -> Result<(), String> {
        let state = self.state.as_mut().map_err(|cause| cause.clone())?;
        let machine = &self.run.machine;
        let Some(draw) = &machine.commands else { return Ok(()) };

        let label = format!("{}.{}", write.client, write.sequence);
        let command = draw(&mut Rng::new(self.run.seed).fork(&label));
        let command = S::CODEC.copy_through_log(&command).map_err(|error| error.to_string())?;

        let mut seen = self.run.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let mut context = ApplyContext::new(lsn, 1, UNIX_EPOCH + Duration::from_millis(lsn.0 / 4));
        context.schema_version = S::migration_count();
        context.is_replay = seen.replies.contains_key(&lsn);

        let reply = catch_unwind(AssertUnwindSafe(|| context.scope(|| state.apply(command))))
            .map_err(|_| "a command panicked".to_owned())??;
        compare(&mut seen.replies, lsn, digest(&reply)?, "gave another reply to a command")?;

        match machine.invariants.iter().find(|(_, holds)| !holds(state.view())) {
            Some((at, _)) => Err(format!("the property at {at} does not hold after a command")),
            None => Ok(()),
        }
    }

    fn finish(&self, applied: Lsn) -> Result<(), String> {
        let mut seen = self.run.seen.lock().unwrap_or_else(PoisonError::into_inner);
        compare(&mut seen.states, applied, self.state.as_ref()?.digest()?, "has another state")
    }

    fn duplicate(&self) -> Box<dyn UserState> {
        // The copy goes through a snapshot, which also gives each `HashMap` an order of its own.
        let state = self.state.as_ref().map_err(String::clone).and_then(|state| state.copy());
        Box::new(Self { state, run: Arc::clone(&self.run) })
    }
}

/// A state, or why it could not be opened or copied.
type Opened<S> = Result<Box<dyn State<S>>, String>;

/// A state in memory or on disk.
trait State<S: ReplicatedState>: Send {
    fn apply(&mut self, command: S::Command) -> Result<S::Reply, String>;
    fn view(&self) -> &S::View;
    fn digest(&self) -> Result<u64, String>;
    fn copy(&self) -> Opened<S>;
}

impl<S: StateMachine> State<S> for S {
    fn apply(&mut self, command: S::Command) -> Result<S::Reply, String> {
        Ok(StateMachine::apply(self, command))
    }

    fn view(&self) -> &S {
        self
    }

    fn digest(&self) -> Result<u64, String> {
        digest(self)
    }

    fn copy(&self) -> Opened<S> {
        Ok(Box::new(copy_through_snapshot(self).map_err(|error| error.to_string())?))
    }
}

struct Database<M: OnDiskStateMachine> {
    store: OnDiskStore<M>,
    _dir: TempDir,
}

impl<M: OnDiskStateMachine> Database<M> {
    fn open(open: impl FnOnce(&Path) -> Result<OnDiskStore<M>, StoreError>) -> Opened<OnDisk<M>> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let store = open(dir.path()).map_err(|error| error.to_string())?;
        Ok(Box::new(Self { store, _dir: dir }))
    }
}

impl<M: OnDiskStateMachine> State<OnDisk<M>> for Database<M> {
    fn apply(&mut self, command: M::Command) -> Result<M::Reply, String> {
        let machine = self.store.machine();
        let applied = machine.begin().and_then(|mut transaction| {
            let reply = M::apply(&mut transaction, command)?;
            if !M::is_refusal(&reply) {
                machine.commit(transaction)?;
            }
            Ok(reply)
        });
        applied.map_err(|error| format!("a command failed: {error}"))
    }

    fn view(&self) -> &M {
        self.store.machine()
    }

    fn digest(&self) -> Result<u64, String> {
        let job = self.store.fingerprint().map_err(|error| error.to_string())?;
        // Without a fingerprint, only the replies are compared.
        let Some(job) = job else { return Ok(0) };
        job.run().map_err(|error| error.to_string())
    }

    fn copy(&self) -> Opened<OnDisk<M>> {
        Self::open(|dir| self.store.copy_through_snapshot(dir))
    }
}

fn compare(seen: &mut BTreeMap<Lsn, u64>, at: Lsn, new: u64, what: &str) -> Result<(), String> {
    if *seen.entry(at).or_insert(new) == new {
        Ok(())
    } else {
        Err(format!(
            "this replica {what} than another one, at LSN {at}; `apply` may depend only on \
             the state and the command"
        ))
    }
}

/// Hashes a value. The order of the entries of a map has no influence.
fn digest(value: &impl Serialize) -> Result<u64, String> {
    let mut value = Value::serialized(value).map_err(|error| error.to_string())?;
    sort_maps(&mut value)?;
    Ok(xxh3_64(&encoded(&value)?))
}

fn encoded(value: &Value) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

fn sort_maps(value: &mut Value) -> Result<(), String> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(sort_maps),
        Value::Tag(_, tagged) => sort_maps(tagged),
        Value::Map(entries) => {
            let mut sorted = BTreeMap::new();
            for (mut key, mut value) in entries.drain(..) {
                sort_maps(&mut key)?;
                sort_maps(&mut value)?;
                sorted.insert(encoded(&key)?, (key, value));
            }

            entries.extend(sorted.into_values());
            Ok(())
        }
        _ => Ok(()),
    }
}
