//! The queue: a value that the server keeps for as long as it runs, and shares with its node.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outrigger::store::{FingerprintJob, InMemorySnapshot, StoreError};
use outrigger::{ApplyContext, ExternalStateMachine};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// Clones are handles to the same queue.
#[derive(Clone, Default)]
pub(crate) struct Queue {
    jobs: Arc<Mutex<Jobs>>,
    /// Wakes the long polls of this process. It is not replicated, and outlives every restore.
    job_ready: Arc<Notify>,
}

/// The replicated data.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Jobs {
    ready: VecDeque<String>,
    /// A lease is named by the LSN at which it was granted.
    leases: BTreeMap<u64, Lease>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Lease {
    end: SystemTime,
    job: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Push(String),
    Take { lease_ms: u32, wait_ms: u32 },
    Done(u64),
    Expire,
}

/// The name of a lease and its job, if the command has granted or ended one.
pub(crate) type Reply = Option<(u64, String)>;

impl Queue {
    pub(crate) fn jobs(&self) -> MutexGuard<'_, Jobs> {
        self.jobs.lock()
    }

    /// Waits until this node has a job that is ready. That is only a hint, because the node may lag.
    pub(crate) async fn wait_for_job(&self) {
        loop {
            let notified = self.job_ready.notified();
            if !self.jobs().ready.is_empty() {
                return;
            }
            notified.await;
        }
    }

    /// Every change wakes the long polls, because a replay or a restore may bring their job too.
    fn change<T>(&self, change: impl FnOnce(&mut Jobs) -> T) -> T {
        let mut jobs = self.jobs();
        let outcome = change(&mut jobs);
        if !jobs.ready.is_empty() {
            self.job_ready.notify_waiters();
        }
        outcome
    }
}

impl ExternalStateMachine for Queue {
    type Command = Command;
    type Reply = Reply;
    type Capture = Jobs;

    fn apply(&self, command: Command) -> Result<Reply, StoreError> {
        Ok(self.change(|jobs| jobs.apply(command)))
    }

    fn capture(&self, _dir: &Path) -> Result<Jobs, StoreError> {
        Ok(self.jobs().clone())
    }

    fn save(&self, jobs: Jobs, dir: &Path) -> Result<(), StoreError> {
        fs::write(dir.join("jobs.json"), jobs.to_json()?)
            .map_err(|error| StoreError::io(dir, "saving the jobs", &error))
    }

    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        let restored = Jobs::load(dir)?;
        self.change(|jobs| *jobs = restored);
        Ok(())
    }

    fn reset(&self) -> Result<(), StoreError> {
        *self.jobs() = Jobs::default();
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(*self.jobs() == Jobs::default())
    }

    fn verify(&self, dir: &Path) -> Result<(), StoreError> {
        Jobs::load(dir).map(drop)
    }

    /// The queue's first release kept its jobs in a `StateMachine`.
    fn convert(&self, snapshot: &mut InMemorySnapshot, dir: &Path) -> Result<(), StoreError> {
        self.save(snapshot.decode()?, dir)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let jobs = self.jobs().clone();
        Ok(Some(FingerprintJob::new(move |hash| hash.add(jobs.to_json()?))))
    }
}

impl Jobs {
    fn load(dir: &Path) -> Result<Self, StoreError> {
        let json = fs::read(dir.join("jobs.json"))
            .map_err(|error| StoreError::io(dir, "reading the jobs", &error))?;
        serde_json::from_slice(&json).map_err(StoreError::other)
    }

    fn apply(&mut self, command: Command) -> Reply {
        let ApplyContext { lsn, time, is_replay, .. } = ApplyContext::current();
        match command {
            Command::Push(job) => {
                self.ready.push_back(job);
                None
            }
            Command::Take { lease_ms, .. } => {
                // A client chooses this number, and an overflow would stop every replica.
                let end = time.checked_add(Duration::from_millis(lease_ms.into()))?;
                let job = self.ready.pop_front()?;
                self.leases.insert(lsn.0, Lease { end, job: job.clone() });
                Some((lsn.0, job))
            }
            Command::Done(name) => {
                let lease = self.leases.remove(&name)?;
                Some((name, lease.job))
            }
            Command::Expire => {
                for lease in self.leases.values().filter(|lease| lease.end <= time) {
                    // A restart must not repeat old warnings.
                    if !is_replay {
                        tracing::warn!(job = lease.job, "a worker has not reported in time");
                    }
                    self.ready.push_back(lease.job.clone());
                }
                self.leases.retain(|_, lease| lease.end > time);
                None
            }
        }
    }

    pub(crate) fn has_lease_due(&self, now: SystemTime) -> bool {
        self.leases.values().any(|lease| lease.end <= now)
    }

    fn to_json(&self) -> Result<Vec<u8>, StoreError> {
        serde_json::to_vec(self).map_err(StoreError::other)
    }
}
