//! A simulated object store: requests stall, fail, arrive late or twice, and listings lag.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::internals::{Condition, Listed, Objects, Version};
use outrigger_archive::{ArchiveError, Time};
use parking_lot::Mutex;

use super::FAULTS_END;
use super::scheduler::Scheduler;

#[derive(Clone)]
enum Change {
    Write(String, Bytes, Condition),
    Delete(String),
}

#[derive(Default)]
pub(super) struct Bucket {
    objects: BTreeMap<String, (Bytes, Version)>,
    writes: u64,
    /// The names and sizes as listings show them.
    listed: BTreeMap<String, u64>,
    late: Vec<(Time, Change)>,
    fails_until: Time,
    full_until: Time,
    /// The rate of each fault of a request in this run, per mille.
    fault_rate: u32,
}

impl Bucket {
    pub(super) fn new(sim: &Scheduler) -> Self {
        Self {
            fault_rate: [2, 10, 30].into_iter().find(|_| sim.chance_per_mille(400)).unwrap_or(60),
            ..Self::default()
        }
    }

    /// Delivers late requests, and begins faults that last.
    pub(super) fn step(&mut self, sim: &Scheduler) {
        let now = sim.now();
        for (_, change) in Vec::from_iter(self.late.extract_if(.., |(at, _)| *at <= now)) {
            sim.count("late requests");
            self.apply(sim, change);
        }

        if sim.chance_per_mille(150) {
            self.listed.clear();
            for (name, (bytes, _)) in &self.objects {
                self.listed.insert(name.clone(), bytes.len() as u64);
            }
        }

        let until = FAULTS_END.min(sim.time_within(Duration::from_secs(180)));
        if now < until && sim.chance_per_mille(2) {
            sim.count("outages");
            self.fails_until = until;
        } else if sim.chance_per_mille(2) {
            self.full_until = until;
        }
    }

    fn apply(&mut self, sim: &Scheduler, change: Change) -> bool {
        match change {
            Change::Delete(name) => {
                sim.count("deleted objects");
                sim.trace(&name);
                self.objects.remove(&name).is_some()
            }
            Change::Write(name, bytes, condition) => {
                match (condition, self.objects.get(&name).map(|(_, version)| version)) {
                    (Condition::Absent, Some(_)) => sim.count("names that were taken"),
                    (Condition::Unchanged(seen), found) if found != Some(&seen) => {
                        sim.count("swaps that lost")
                    }
                    _ => {
                        // A probe is left out of the trace, because its name contains the real
                        // time.
                        if name.contains('/') {
                            sim.trace(&format!("wrote {name}"));
                        }

                        self.writes += 1;
                        let version =
                            Version { tag: Some(self.writes.to_string()), generation: None };
                        self.objects.insert(name, (bytes, version));
                        return true;
                    }
                }

                false
            }
        }
    }
}

/// A connection to the bucket. Without faults its requests take no time, so they see a consistent
/// state.
pub(super) struct Client {
    pub(super) sim: Arc<Scheduler>,
    pub(super) bucket: Arc<Mutex<Bucket>>,
    pub(super) is_faulty: bool,
}

fn unavailable<T>(cause: &str) -> Result<T, ArchiveError> {
    Err(ArchiveError::Unavailable(cause.to_owned()))
}

impl Client {
    fn draws_fault(&self) -> bool {
        self.is_faulty
            && self.sim.now() < FAULTS_END
            && self.sim.chance_per_mille(self.bucket.lock().fault_rate)
    }

    /// Waits for the request's network delay, or for a pause of its process.
    fn send(&self) -> Result<(), ArchiveError> {
        if !self.is_faulty {
            return Ok(());
        }
        let longest =
            if self.draws_fault() { Duration::from_secs(40) } else { Duration::from_millis(100) };
        self.sim.wait(self.sim.duration_below(longest));
        let is_down = self.sim.now() < self.bucket.lock().fails_until;
        if is_down || self.draws_fault() { unavailable("503") } else { Ok(()) }
    }

    fn change(&self, change: Change) -> Result<bool, ArchiveError> {
        let sim = &*self.sim;
        let now = self.sim.now();
        let is_late = self.draws_fault();
        let is_doubled = self.draws_fault();
        let is_unanswered = self.draws_fault();
        let mut bucket = self.bucket.lock();
        if matches!(change, Change::Write(..)) && now < bucket.full_until {
            sim.count("writes to a full bucket");
            return unavailable("the quota is exceeded");
        }

        if is_late {
            bucket.late.push((sim.time_within(Duration::from_secs(60)), change.clone()));
            // Either the client gives up, or its retry overtakes the late request.
            if sim.chance_per_mille(500) {
                return unavailable("timeout");
            }
        }

        if is_doubled {
            sim.count("doubled requests");
            bucket.apply(sim, change.clone());
        }

        if !bucket.apply(sim, change) {
            return Ok(false);
        }
        if is_unanswered {
            sim.count("timeouts whose write took effect");
            return unavailable("timeout");
        }
        Ok(true)
    }
}

impl Objects for Client {
    fn write(&self, name: &str, bytes: Bytes, condition: Condition) -> Result<bool, ArchiveError> {
        self.send()?;
        self.change(Change::Write(name.to_owned(), bytes, condition))
    }

    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>, ArchiveError> {
        self.send()?;
        Ok(self.bucket.lock().objects.get(name).cloned())
    }

    fn list(&self, prefix: &str, found: &mut dyn FnMut(Listed)) -> Result<(), ArchiveError> {
        self.send()?;
        let bucket = self.bucket.lock();
        if !bucket.objects.keys().eq(bucket.listed.keys()) {
            self.sim.count("listings that lag");
        }
        for (name, bytes) in &bucket.listed {
            if name.starts_with(prefix) {
                found(Listed { name: name.clone(), bytes: *bytes, written_at: 0 });
            }
        }
        Ok(())
    }

    fn delete(&self, names: Vec<String>) -> Result<(), ArchiveError> {
        self.send()?;
        if !self.is_faulty {
            self.bucket.lock().objects.retain(|name, _| !names.contains(name));
            return Ok(());
        }

        for name in names {
            self.change(Change::Delete(name))?;
        }
        Ok(())
    }
}
