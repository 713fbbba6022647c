//! Tests of the simulation for embedders: it accepts a correct state machine, and finds wrong ones.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::time::SystemTime;

use outrigger_node::{NodeEntries, OnDisk, OnDiskStateMachine, StateMachine};
use outrigger_replica::{FingerprintJob, StoreError};
use outrigger_sim::{Simulation, SimulationFailure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const TOTAL: u64 = 1_000;

/// Accounts between which money moves.
#[derive(Clone, Serialize, Deserialize)]
struct Accounts(BTreeMap<u8, u64>);

impl Default for Accounts {
    fn default() -> Self {
        Self((0..10).map(|account| (account, TOTAL / 10)).collect())
    }
}

impl Accounts {
    fn total(&self) -> u64 {
        self.0.values().sum()
    }
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    from: u8,
    to: u8,
    amount: u64,
}

impl StateMachine for Accounts {
    type Command = Transfer;
    type Reply = bool;

    fn apply(&mut self, Transfer { from, to, amount }: Transfer) -> bool {
        let is_covered = self.0[&from] >= amount;
        if is_covered {
            *self.0.get_mut(&from).unwrap() -= amount;
            *self.0.get_mut(&to).unwrap() += amount;
        }
        is_covered
    }
}

fn account(number: u64) -> u8 {
    u8::try_from(number).unwrap()
}

#[test]
fn a_correct_state_machine_keeps_its_invariants_through_all_faults() {
    simulate_accounts(3);
}

#[test]
#[ignore = "slow"]
fn a_correct_state_machine_keeps_its_invariants_through_all_faults_with_many_seeds() {
    simulate_accounts(20);
}

fn simulate_accounts(seeds: u64) {
    let report = Simulation::new(3, Accounts::default())
        .commands(|rng| Transfer {
            from: account(rng.below(10)),
            to: account(rng.below(10)),
            amount: rng.below(200),
        })
        .always(|accounts| accounts.total() == TOTAL)
        .run(seeds)
        .unwrap();
    assert!(
        report.commands > 25 * seeds && report.crashes > seeds && report.promotions > seeds / 4,
        "{report:?}"
    );
}

/// Runs a state machine whose commands have no content.
fn run<S: StateMachine<Command = ()>>(first: S) -> Result<(), SimulationFailure> {
    Simulation::new(2, first).commands(|_| ()).run(10).map(drop)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ReadsClock(u128);

impl StateMachine for ReadsClock {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0 = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos();
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct DependsOnHashMap(HashMap<u32, u32>);

impl Default for DependsOnHashMap {
    fn default() -> Self {
        Self((0..100).map(|key| (key, key)).collect())
    }
}

impl StateMachine for DependsOnHashMap {
    type Command = ();
    type Reply = Option<u32>;

    fn apply(&mut self, (): ()) -> Option<u32> {
        self.0.keys().next().copied()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Panics(u8);

impl StateMachine for Panics {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0 = self.0.checked_add(1).unwrap();
    }
}

#[test]
fn a_state_machine_whose_replicas_differ_is_found() {
    let clock = run(ReadsClock::default()).unwrap_err();
    assert!(clock.cause.contains("another state"), "{clock}");
    let map = run(DependsOnHashMap::default()).unwrap_err();
    assert!(map.cause.contains("another reply"), "{map}");
    assert!(run(Panics::default()).unwrap_err().cause.contains("panicked"));
}

#[test]
fn a_broken_invariant_names_its_line_and_a_seed_that_repeats_it() {
    let simulation = || {
        Simulation::new(2, Accounts::default())
            .commands(|rng| Transfer { from: 0, to: 1, amount: rng.below(20) })
            .always(|accounts| accounts.0[&1] < 150)
    };
    let found = simulation().run(20).unwrap_err();
    assert!(found.cause.contains("simulated_state_machines.rs:"), "{found}");
    assert_eq!(simulation().run_seed(found.seed).unwrap_err(), found);
}

#[test]
fn a_panic_anywhere_in_a_run_names_its_seed() {
    let simulation = Simulation::new(2, Accounts::default()).commands(|_| panic!("no command"));

    let found = simulation.run_seed(7).unwrap_err();
    assert_eq!(found.seed, 7);
    assert_eq!(found.cause, "the run panicked: no command");
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Rows {
    numbers: BTreeSet<u8>,
    node: NodeEntries,
}

/// A set of numbers, whose snapshots leave out the one that it is opened with.
struct Numbers(Mutex<Rows>, Option<u8>);

impl OnDiskStateMachine for Numbers {
    type Command = u8;
    type Reply = bool;
    type Options = Option<u8>;
    type Transaction<'a> = Rows;

    fn open(dir: &Path, forgotten: &Option<u8>) -> Result<Self, StoreError> {
        let rows = match std::fs::read(dir.join("rows")) {
            Ok(copy) => postcard::from_bytes(&copy).map_err(StoreError::other)?,
            Err(_) => Rows::default(),
        };
        Ok(Self(Mutex::new(rows), *forgotten))
    }

    fn begin(&self) -> Result<Rows, StoreError> {
        Ok(self.0.lock().clone())
    }

    fn apply(rows: &mut Rows, number: u8) -> Result<bool, StoreError> {
        Ok(rows.numbers.insert(number))
    }

    fn set_node_entry(rows: &mut Rows, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        rows.node.remove(key);
        rows.node.extend(value.map(|value| (key.to_vec(), value.to_vec())));
        Ok(())
    }

    fn commit(&self, rows: Rows) -> Result<(), StoreError> {
        *self.0.lock() = rows;
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        Ok(self.begin()?.node)
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        let mut rows = self.begin()?;
        rows.numbers.retain(|number| Some(*number) != self.1);
        let copy = postcard::to_vec(&rows).map_err(StoreError::other)?;
        std::fs::write(dir.join("rows"), copy).map_err(StoreError::other)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        // A lost row must be found without a fingerprint too, by the replies.
        if self.1.is_some() {
            return Ok(None);
        }

        let numbers = Vec::from_iter(self.begin()?.numbers);
        Ok(Some(FingerprintJob::new(move |fingerprint| fingerprint.add(numbers))))
    }
}

#[test]
fn a_state_on_disk_is_simulated_and_a_snapshot_that_loses_a_row_is_found() {
    simulate_numbers(2);
}

#[test]
#[ignore = "slow"]
fn a_state_on_disk_is_simulated_and_a_snapshot_that_loses_a_row_is_found_with_many_seeds() {
    simulate_numbers(8);
}

fn simulate_numbers(seeds: u64) {
    let run = |forgotten| {
        let simulation = Simulation::<OnDisk<Numbers>>::on_disk(3, forgotten);
        simulation.commands(|rng| account(rng.below(5))).run(seeds)
    };
    let report = run(None).unwrap();
    assert!(report.commands > 100 && report.crashes > 0, "{report:?}");
    let found = run(Some(3)).unwrap_err();
    assert!(found.cause.contains("another reply"), "{found}");
}
