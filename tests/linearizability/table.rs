//! Registers in a value that the server owns, and the reads through its own handle that the guide
//! calls linearizable.
//!
//! A replay makes up for most faults of a restore, because the last write to a register wins. So the
//! registers are rows without a key: a row that outlives a restore remains, and later reads find it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use std::{fs, thread};

use outrigger::store::StoreError;
use outrigger::{Error, External, ExternalStateMachine, Node, ReadLevel};
use outrigger_testkit::TIMEOUT;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long a restore leaves the table empty, so that a read which overlaps it gives a wrong answer.
const RESTORE_TIME: Duration = Duration::from_millis(50);
/// How long a read gives a restore the chance to begin, although that has to wait for the read.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub(crate) struct Table {
    rows: Arc<Mutex<Vec<(usize, u64)>>>,
    /// The restores and resets that have begun.
    refills: Arc<AtomicU64>,
    restores: Arc<AtomicU64>,
}

/// How a read through the server's own handle protects itself from a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Guard {
    /// It runs inside the closure of `Node::read`.
    Closure,
    /// It runs after `Node::read`, and is repeated if a restore has begun meanwhile.
    Counter,
}

impl Table {
    pub(crate) fn get(&self, register: usize) -> u64 {
        self.rows.lock().iter().find(|(it, _)| *it == register).map_or(0, |(_, value)| *value)
    }

    pub(crate) fn restores(&self) -> u64 {
        self.restores.load(SeqCst)
    }

    /// Calls `meanwhile` once, when the node has found the table recent enough.
    pub(crate) fn read(
        &self,
        node: &Node<External<Self>>,
        register: usize,
        guard: Guard,
        meanwhile: impl FnOnce(),
    ) -> Result<u64, Error> {
        let node = node.blocking();
        if guard == Guard::Closure {
            return node.read(ReadLevel::Linearizable, |_| {
                meanwhile();
                self.get(register)
            });
        }

        let mut meanwhile = Some(meanwhile);
        loop {
            let before = node.read(ReadLevel::Linearizable, |_| self.refills.load(SeqCst))?;
            if let Some(meanwhile) = meanwhile.take() {
                meanwhile();
            }

            let value = self.get(register);
            if self.refills.load(SeqCst) == before {
                return Ok(value);
            }
        }
    }

    /// Has the node rebuilt, and waits for the restore for as long as a read with `guard` can.
    pub(crate) fn provoke_restore(&self, node: &Node<External<Self>>, guard: Guard) {
        let before = self.restores();
        node.handle().report_corruption("the test asks for a rebuild");

        // A backoff would miss the moment at which the table is empty.
        let deadline = Instant::now() + if guard == Guard::Closure { LINGER } else { TIMEOUT };
        while self.restores() == before && Instant::now() < deadline {
            thread::sleep(RESTORE_TIME / 10);
        }
    }
}

impl ExternalStateMachine for Table {
    type Command = (usize, u64);
    type Reply = u64;
    type Capture = Vec<(usize, u64)>;

    fn apply(&self, (register, value): (usize, u64)) -> Result<u64, StoreError> {
        let mut rows = self.rows.lock();
        let old = rows.iter().position(|(it, _)| *it == register).map(|at| rows.remove(at));
        rows.push((register, value));
        Ok(old.map_or(0, |(_, value)| value))
    }

    fn capture(&self, _: &Path) -> Result<Self::Capture, StoreError> {
        Ok(self.rows.lock().clone())
    }

    fn save(&self, rows: Self::Capture, dir: &Path) -> Result<(), StoreError> {
        fs::write(dir.join("rows"), serde_json::to_vec(&rows).unwrap()).map_err(StoreError::other)
    }

    fn verify(&self, dir: &Path) -> Result<(), StoreError> {
        let json = fs::read(dir.join("rows")).map_err(StoreError::other)?;
        serde_json::from_slice::<Self::Capture>(&json).map(drop).map_err(StoreError::other)
    }

    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        self.reset()?;
        self.restores.fetch_add(1, SeqCst);
        thread::sleep(RESTORE_TIME);

        let json = fs::read(dir.join("rows")).map_err(StoreError::other)?;
        self.rows.lock().extend(serde_json::from_slice::<Self::Capture>(&json).unwrap());
        Ok(())
    }

    fn reset(&self) -> Result<(), StoreError> {
        self.refills.fetch_add(1, SeqCst);
        self.rows.lock().clear();
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.rows.lock().is_empty())
    }
}
