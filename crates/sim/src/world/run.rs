//! The event loop that advances simulated time, and the convergence check that ends every run.
//!
//! A shard has converged when its recorded primary serves and its replicas are in sync. Their logs
//! end at one LSN with one hash, and everything is committed and applied. The stores are equal and
//! hold what was acknowledged and took effect. New writes commit.

use std::time::Duration;

use outrigger_wal::Micros;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ControlPlane, World};
use crate::panics::catch_panic;
use crate::stats::Stats;

const MAX_EVENTS: u64 = 8_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed that repeats it.
    pub seed: u64,
    /// What happened in it.
    pub stats: Stats,
    /// A hash of all events, including those of the disks. It is equal for two runs of one plan.
    pub trace_hash: u64,
    /// The first violated property.
    pub violation: Option<String>,
    /// Whether the violation is a panic, and not a verdict of the checker. The counters and the
    /// trace hash are then lost.
    pub panicked: bool,
}

impl Outcome {
    /// Returns the outcome of a run, even if it panics.
    pub(crate) fn of(seed: u64, run: impl FnOnce() -> Self) -> Self {
        catch_panic(run).unwrap_or_else(|panic| Self {
            seed,
            stats: Stats::default(),
            trace_hash: 0,
            violation: Some(panic),
            panicked: true,
        })
    }

    /// Adds another run of the same seed, unless this one has failed.
    #[cfg(feature = "simulators")]
    pub(crate) fn followed_by(self, run: impl FnOnce() -> Self) -> Self {
        if self.violation.is_some() {
            return self;
        }

        let mut next = run();
        next.stats.add(&self.stats);
        next.trace_hash = xxh3_64_with_seed(&next.trace_hash.to_le_bytes(), self.trace_hash);
        next
    }
}

impl<C: ControlPlane> World<C> {
    /// Returns whether a test decides about all writes, faults and restarts.
    pub(crate) const fn is_scripted(&self) -> bool {
        self.plan.fault_phase.is_zero()
    }

    /// Runs the first phase of a run, with clients and faults. The faults begin after a delay.
    pub(crate) fn run_with_faults(&mut self, delay: Duration) {
        self.start_clients();
        self.after(delay, Self::inject_faults);
        self.run_until(self.now.plus(self.plan.fault_phase));
    }

    pub(crate) fn finish(mut self) -> Outcome {
        for node in 0..self.nodes.len() {
            self.collect_counters(node);
        }

        let disks = self.nodes.iter().map(|node| node.disk.trace_hash().to_le_bytes());
        let trace_hash = disks.fold(self.hash, |hash, disk| xxh3_64_with_seed(&disk, hash));

        // If a run has stopped at the documented limit, that stop is its only violation and is
        // ignored.
        let violation = self.violation.filter(|_| self.stats.unnoticed_losses == 0);
        Outcome { seed: self.plan.seed, stats: self.stats, trace_hash, violation, panicked: false }
    }

    /// Runs the next event if it is due by `until` and no property is violated. Returns whether it
    /// did.
    fn run_next_event(&mut self, until: Micros) -> bool {
        let Some(next) = self.queue.first_entry() else { return false };
        let (time, _) = *next.key();
        if time > until || self.violation.is_some() {
            return false;
        }

        let event = next.remove();
        self.now = self.now.max(time);
        self.stats.events += 1;
        event(self);
        if self.stats.events > MAX_EVENTS {
            self.record_violation("the run has too many events and does not end");
        }
        true
    }

    /// Runs all events up to a simulated time.
    pub fn run_until(&mut self, until: Micros) {
        while self.run_next_event(until) {}
        self.now = self.now.max(until);
    }

    /// Runs for this much simulated time.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(self.now.plus(duration));
    }

    /// Runs while the condition holds, at most for this time. Returns `false` if it still holds
    /// then, or if a property is violated.
    pub fn run_while(&mut self, limit: Duration, mut condition: impl FnMut(&Self) -> bool) -> bool {
        let until = self.now.plus(limit);
        while condition(self) {
            if !self.run_next_event(until) {
                return false;
            }
        }
        self.violation.is_none()
    }

    /// Runs until all shards and their control plane have converged.
    pub fn converge(&mut self) {
        let began = self.now;
        let before: Vec<u64> = self.shards.iter().map(|shard| shard.commits).collect();
        while self.violation.is_none() {
            self.run_for(Duration::from_millis(250));
            if !C::must_converge(self) {
                return;
            }

            let has_written = |shard: usize| {
                !self.holds_rows(shard) || self.shards[shard].commits > before[shard] + 2
            };
            if self.now.since(began) >= Duration::from_secs(1)
                && (0..self.shards.len()).all(has_written)
            {
                self.are_clients_stopped = true;
            }

            let is_idle =
                self.are_clients_stopped && self.clients.iter().all(|client| client.in_flight == 0);
            let is_late = self.now.since(began) >= C::CONVERGE_TIMEOUT;
            if !is_idle && !is_late {
                continue;
            }

            let reason = (0..self.shards.len())
                .find_map(|shard| self.unconverged_reason(shard))
                .or_else(|| C::unconverged_reason(self));
            let reason = match reason {
                Some(reason) => reason,
                None if is_idle => return,
                None => "new writes are not committed".to_owned(),
            };
            if is_late {
                self.record_violation(format!("no convergence: {reason}"));
            }
        }
    }

    /// Lets the requests that are still in flight take effect. A late switchover is legitimate, but
    /// would end an epoch in a scenario that allows no such thing.
    pub(crate) fn converge_after_requests(&mut self) {
        if self.now <= self.last_request_at {
            self.start_clients();
            self.run_until(self.last_request_at);
            self.converge();
        }
    }

    fn unconverged_reason(&self, shard: usize) -> Option<String> {
        let primary = self.primary(shard).filter(|primary| self.is_serving(*primary));
        let shard = &self.shards[shard];
        let Some(primary) = primary else {
            return Some(format!("the primary of shard {} is not serving", shard.id));
        };

        let log = self.core(primary)?.log();
        let store = &self.nodes[primary].store;
        let end = log.end();
        let version = shard.config.version;

        for node in shard.nodes.clone().filter(|node| !C::may_lag(self, *node)) {
            let Some(core) = self.core(node) else { return Some(format!("n{node} is down")) };
            if !self.is_of_latest_generation(node) {
                return Some(format!("n{node} runs in an earlier generation"));
            }
            if !self.is_member(node) {
                return Some(format!("n{node} is not in sync ({:?})", core.role()));
            }
            if core.config().map(|known| known.version) != Some(version) {
                return Some(format!("n{node} does not know configuration {}", version.0));
            }
            if (core.log().end(), core.log().hash()) != (end, log.hash()) {
                return Some(format!("the log of n{node} ends at {}, not {end}", core.log().end()));
            }

            let commit = core.commit();
            let applied = self.nodes[node].store.applied();
            if commit != end || applied != end {
                return Some(format!("n{node} committed {commit}, applied {applied} of {end}"));
            }
            if node != primary && !self.nodes[node].store.equals(store) {
                return Some(format!("the store of n{node} differs"));
            }
        }

        let mut acked = shard.checker.acked().iter();
        if let Some((at, _)) = acked.find(|(at, digest)| store.records.get(at) != Some(digest)) {
            return Some(format!("n{primary} lacks the write acknowledged at {at}"));
        }
        if shard.checker.committed_end() != end {
            return Some(format!("{end} of shard {} is not committed", shard.id));
        }
        if store.rows() != Ok(shard.checker.rows()) {
            return Some(format!("the rows of n{primary} differ from the writes that took effect"));
        }
        None
    }
}
