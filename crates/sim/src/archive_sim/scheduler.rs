//! Simulated time for blocking tasks. A task runs until it waits, and then the task that is due
//! first runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_archive::Time;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::rng::Rng;

struct State {
    now: Time,
    rng: Rng,
    running: usize,
    /// The tasks that wait, by their times.
    waiting: BTreeSet<(Time, usize)>,
    counts: BTreeMap<&'static str, u64>,
    trace: String,
}

pub(super) struct Scheduler {
    state: Mutex<State>,
    turns: Vec<Condvar>,
}

/// Schedules the next task when a task ends, even if it panics.
struct LastTurn<'a>(&'a Scheduler);

impl Drop for LastTurn<'_> {
    fn drop(&mut self) {
        self.0.pass_turn(&mut self.0.state.lock());
    }
}

impl Scheduler {
    pub(super) fn new(seed: u64, tasks: usize) -> Self {
        let waiting = (1..tasks).map(|task| (Time(0), task)).collect();
        let state = State {
            now: Time(1),
            rng: Rng::new(seed),
            running: 0,
            waiting,
            counts: BTreeMap::new(),
            trace: String::new(),
        };
        Self { state: Mutex::new(state), turns: (0..tasks).map(|_| Condvar::new()).collect() }
    }

    /// Repeats each task until `end`. A task returns its pause.
    pub(super) fn run(&self, tasks: Vec<Box<dyn FnMut() -> Duration + Send + '_>>, end: Time) {
        std::thread::scope(|scope| {
            for (number, mut task) in tasks.into_iter().enumerate() {
                scope.spawn(move || {
                    self.wait_for_turn(&mut self.state.lock(), number);
                    let _last = LastTurn(self);
                    while self.now() < end {
                        self.wait(task());
                    }
                });
            }
        });
    }

    /// Lets other tasks run for this long.
    pub(super) fn wait(&self, pause: Duration) {
        let mut state = self.state.lock();
        let until = Time(state.now.0 + whole_micros(pause));
        let task = state.running;
        state.waiting.insert((until, task));
        self.pass_turn(&mut state);
        self.wait_for_turn(&mut state, task);
    }

    fn pass_turn(&self, state: &mut State) {
        if let Some((time, task)) = state.waiting.pop_first() {
            state.now = time.max(Time(state.now.0 + 1));
            state.running = task;
            self.turns[task].notify_one();
        }
    }

    fn wait_for_turn(&self, state: &mut MutexGuard<'_, State>, task: usize) {
        self.turns[task].wait_while(state, |state| state.running != task);
    }

    pub(super) fn now(&self) -> Time {
        self.state.lock().now
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.state.lock().rng.below(limit)
    }

    /// Draws a duration that is shorter than `limit`.
    pub(super) fn duration_below(&self, limit: Duration) -> Duration {
        Duration::from_micros(self.below(whole_micros(limit)))
    }

    /// Draws a time that is less than `limit` from now.
    pub(super) fn time_within(&self, limit: Duration) -> Time {
        Time(self.now().0 + self.below(whole_micros(limit)))
    }

    pub(super) fn chance_per_mille(&self, per_mille: u32) -> bool {
        self.state.lock().rng.chance_per_mille(per_mille)
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.state.lock().counts.entry(event).or_default() += 1;
        self.trace(event);
    }

    pub(super) fn trace(&self, text: &str) {
        let mut state = self.state.lock();
        let line = format!("{:>10} task {}: {text}\n", state.now.0, state.running);
        state.trace.push_str(&line);
    }

    pub(super) fn take_records(&self) -> (BTreeMap<&'static str, u64>, String) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.counts), std::mem::take(&mut state.trace))
    }
}

fn whole_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
