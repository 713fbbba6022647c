//! Simulated time for tasks that block. A task runs until it waits; then the earliest one is next.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_archive::Time;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::rng::Rng;

pub(super) const SECOND: u64 = 1_000_000;

struct State {
    now: u64,
    rng: Rng,
    running: usize,
    /// The tasks that wait, by their times.
    waiting: BTreeSet<(u64, usize)>,
    counts: BTreeMap<&'static str, u64>,
    trace: String,
}

pub(super) struct Scheduler {
    state: Mutex<State>,
    turns: Vec<Condvar>,
}

/// Passes the turn on when a task ends, also by a panic.
struct LastTurn<'a>(&'a Scheduler);

impl Drop for LastTurn<'_> {
    fn drop(&mut self) {
        self.0.pass_turn(&mut self.0.state.lock());
    }
}

impl Scheduler {
    pub(super) fn new(seed: u64, tasks: usize) -> Self {
        let waiting = (1..tasks).map(|task| (0, task)).collect();
        let state = State {
            now: 1,
            rng: Rng::new(seed),
            running: 0,
            waiting,
            counts: BTreeMap::new(),
            trace: String::new(),
        };
        Self { state: Mutex::new(state), turns: (0..tasks).map(|_| Condvar::new()).collect() }
    }

    /// Repeats each task until `end`. A task returns its pause, in microseconds.
    pub(super) fn run(&self, tasks: Vec<Box<dyn FnMut() -> u64 + Send + '_>>, end: u64) {
        std::thread::scope(|scope| {
            for (number, mut task) in tasks.into_iter().enumerate() {
                scope.spawn(move || {
                    self.wait_for_turn(&mut self.state.lock(), number);
                    let _last = LastTurn(self);
                    while self.now().0 < end {
                        self.wait(task());
                    }
                });
            }
        });
    }

    /// Lets other tasks run for this many microseconds.
    pub(super) fn wait(&self, micros: u64) {
        let mut state = self.state.lock();
        let until = state.now + micros;
        let task = state.running;
        state.waiting.insert((until, task));
        self.pass_turn(&mut state);
        self.wait_for_turn(&mut state, task);
    }

    fn pass_turn(&self, state: &mut State) {
        if let Some((time, task)) = state.waiting.pop_first() {
            state.now = time.max(state.now + 1);
            state.running = task;
            self.turns[task].notify_one();
        }
    }

    fn wait_for_turn(&self, state: &mut MutexGuard<'_, State>, task: usize) {
        self.turns[task].wait_while(state, |state| state.running != task);
    }

    pub(super) fn now(&self) -> Time {
        Time(self.state.lock().now)
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.state.lock().rng.below(limit)
    }

    pub(super) fn chance(&self, per_mille: u32) -> bool {
        self.state.lock().rng.chance(per_mille)
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.state.lock().counts.entry(event).or_default() += 1;
        self.trace(event);
    }

    pub(super) fn trace(&self, text: &str) {
        let mut state = self.state.lock();
        let line = format!("{:>10} task {}: {text}\n", state.now, state.running);
        state.trace.push_str(&line);
    }

    pub(super) fn take_records(&self) -> (BTreeMap<&'static str, u64>, String) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.counts), std::mem::take(&mut state.trace))
    }
}
