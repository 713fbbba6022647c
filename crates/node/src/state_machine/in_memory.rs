//! State machines that the node keeps in memory, copies for slow work, and saves in one file.
//!
//! A copy is usually a clone, for which commands wait. If the state is large, a primary with mirrors
//! uses a [`ReplayedCopy`] instead. It saves that copy as its snapshot. A comparison has to see the
//! live state, so for that the two change places: commands go on with the copy, and the state that
//! they have left is hashed.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use outrigger_replica::{FingerprintJob, Replica, Snapshot, StoreError};
use outrigger_wal::{DiskError, Lsn, Record};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};

use super::clone_cost::is_small;
use super::clone_thread::{CloneThread, Outcome};
use super::encoding::decode_stored_state;
use super::fingerprint::fingerprint;
use super::history::History;
use super::layout::LayoutFile;
use super::replayed_copy::{CommandLog, ReplayedCopy};
use super::snapshot_file::{Checked, SnapshotFile};
use super::store::{Live, MachineKind, Progress, Saved, SnapshotStore};
use super::{CommandCodec, ReplicatedState, StateMachine};

/// How long commands wait for readers at least, before they go on with a clone of the state.
const READER_PATIENCE: Duration = Duration::from_millis(10);
/// A clone that keeps commands waiting for longer than this is reported, and avoided from then on.
const SLOW_CLONE: Duration = Duration::from_millis(50);
/// The most log that is replayed while commands wait, when a comparison finds a copy prepared.
const MAX_LAG_BYTES: u64 = 64 << 20;

/// A [`StateStore`](outrigger_replica::StateStore) that holds a [`StateMachine`] in memory.
///
/// At most one clone of the state exists at a time, whether for a snapshot, for a fingerprint or
/// for a slow reader.
pub(crate) type MachineStore<S> = SnapshotStore<InMemory<S>>;

/// The state, as it is encoded into snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct State<S> {
    pub(super) machine: S,
    pub(super) history: History,
}

pub struct InMemory<S> {
    file: Arc<SnapshotFile>,
    copies: Arc<Copies<S>>,
    clones: CloneThread,
}

/// What decides how a state is copied.
struct Copies<S> {
    log: OnceLock<CommandLog>,
    was_clone_slow: AtomicBool,
    for_comparison: Mutex<Prepared<S>>,
}

/// What the primary has prepared for the next comparison.
#[derive(Default)]
enum Prepared<S> {
    #[default]
    Nothing,
    /// The state is to be cloned.
    Clone,
    /// It counts as the one clone, so whoever needs another takes it away first.
    Copy(Box<ReplayedCopy<S>>),
}

pub struct Current<S> {
    /// Readers keep only this lock, so that a slow one can be left behind with the old state.
    machine: Arc<RwLock<S>>,
    /// How long the latest clone for that purpose took.
    clone_time: Duration,
}

impl<S: StateMachine> MachineStore<S> {
    /// Opens the store in a directory, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// The snapshot cannot be read, or a newer release wrote it.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let layouts = LayoutFile::check(dir, InMemory::<S>::CODEC.layout())?;
        let file = Arc::new(SnapshotFile::open(dir, S::STATE_VERSION)?);
        let (checked, State { machine, history }) = file.load()?.unwrap_or_default();

        let copies = Arc::new(Copies {
            log: OnceLock::new(),
            was_clone_slow: AtomicBool::new(false),
            for_comparison: Mutex::default(),
        });
        let kind = InMemory { file, copies, clones: CloneThread::start()? };
        let machine = Arc::new(RwLock::new(machine));
        let current = Current { machine, clone_time: Duration::ZERO };
        Self::new(kind, current, history, saved(checked), layouts)
    }

    /// Calls `look` with the current state, which contains committed commands only.
    ///
    /// # Errors
    /// The state machine has failed, and may have applied a part of a command.
    pub fn read<T>(&self, look: impl FnOnce(&S) -> T) -> Result<T, StoreError> {
        let live = self.live.read();
        self.failure.check()?;

        let machine = Arc::clone(&live.value.machine);
        let machine = machine.read();
        drop(live);
        Ok(look(&machine))
    }

    /// Changes the state behind the log's back.
    #[cfg(test)]
    pub(crate) fn tamper(&self, change: impl FnOnce(&mut S)) {
        change(&mut self.live.write().value.machine.write());
    }

    pub(super) fn attach_log(&self, replica: &Replica) {
        self.kind.copies.log.get_or_init(|| CommandLog(replica.downgrade()));
    }

    /// As [`ReplicatedState::prepare_fingerprint`].
    pub(super) fn prepare_fingerprint(&self) -> bool {
        if !matches!(*self.kind.copies.for_comparison.lock(), Prepared::Nothing) {
            return true;
        }

        let live = Arc::clone(&self.live);
        let copies = Arc::clone(&self.kind.copies);
        let file = Arc::clone(&self.kind.file);
        self.kind.clones.try_start(move || {
            // ORDER: set first, so that a panic in the embedder's code is not repeated for ever.
            *copies.for_comparison.lock() = Prepared::Clone;

            let applied = || live.read().progress.applied;
            if let Some(copy) =
                copies.replayed(&live, &file, |copy, log| copy.catch_up(log, applied))
            {
                *copies.for_comparison.lock() = Prepared::Copy(Box::new(copy));
            }
            Ok(())
        });
        false
    }

    /// Saves the state in the CBOR file `from` as the snapshot at `at` in `dir`.
    pub(super) fn import(from: &Path, dir: &Path, at: Lsn) -> Result<(), StoreError> {
        let file = File::open(from).map_err(|error| DiskError::of_open(from, "opening", &error))?;
        let bytes = file.metadata().map_err(StoreError::other)?.len();
        let machine: S = decode_stored_state(BufReader::new(file), bytes, || File::open(from))
            .map_err(StoreError::other)?;
        SnapshotFile::open(dir, S::STATE_VERSION)?
            .save(at, State { machine, history: History::default() })?;
        Ok(())
    }
}

fn job_of(hashing: Outcome<u64>) -> FingerprintJob {
    FingerprintJob::new(move |hasher| hasher.add(hashing.wait()?.to_le_bytes()))
}

const fn saved(Checked { at, bytes, .. }: Checked) -> Saved {
    Saved { at, bytes, written_bytes: bytes }
}

impl<S: StateMachine> Copies<S> {
    fn take_prepared(&self) -> Option<ReplayedCopy<S>> {
        let mut prepared = self.for_comparison.lock();
        match std::mem::take(&mut *prepared) {
            Prepared::Copy(copy) => Some(*copy),
            other => {
                *prepared = other;
                None
            }
        }
    }

    /// Returns a copy that `replay` has brought up to date, or `None` if the state is to be cloned.
    fn replayed(
        &self,
        live: &RwLock<Live<Current<S>>>,
        file: &SnapshotFile,
        replay: impl FnOnce(&mut ReplayedCopy<S>, &CommandLog) -> Result<(), StoreError>,
    ) -> Option<ReplayedCopy<S>> {
        let prepared = self.take_prepared();
        let log = self.log.get().filter(|log| log.of_primary_with_mirrors().is_some())?;
        if !self.was_clone_slow.load(Ordering::Relaxed)
            && is_small(&*live.read().value.machine.read())
        {
            return None;
        }

        let copy = prepared.map_or_else(|| ReplayedCopy::load(file), Ok);
        let copy = copy.and_then(|mut copy| replay(&mut copy, log).map(|()| copy));
        copy.inspect_err(|error| tracing::warn!(%error, "cannot copy the state from its snapshot and the log; cloning it instead")).ok()
    }

    fn clone_of(&self, machine: &S) -> S {
        drop(self.take_prepared());
        let began = Instant::now();
        let clone = machine.clone();

        let took = began.elapsed();
        if took > SLOW_CLONE && !self.was_clone_slow.swap(true, Ordering::Relaxed) {
            tracing::info!(
                ?took,
                "commands have waited on this node while its state was cloned; only the primary of \
                 several replicas avoids that"
            );
        }
        clone
    }
}

impl<S: StateMachine> InMemory<S> {
    /// Lets commands go on with the prepared copy, and hashes the state that they have left.
    fn hash_behind_copy(store: &MachineStore<S>) -> Option<Outcome<u64>> {
        let Self { copies, clones, .. } = &store.kind;
        let Prepared::Copy(mut copy) = std::mem::take(&mut *copies.for_comparison.lock()) else {
            return None;
        };

        // A copy is stale if a failover has lost the mark for which it was prepared.
        let at = store.live.read().progress.applied;
        let log = copies.log.get().filter(|_| at.since(copy.applied()) <= MAX_LAG_BYTES);
        if log.is_none_or(|log| copy.replay(log, at).is_err()) {
            // Even dropping a large state takes long.
            clones.submit(move || {
                drop(copy);
                Ok(())
            });
            return None;
        }

        let State { machine, history } = copy.state;
        let machine = Arc::new(RwLock::new(machine));
        let left = std::mem::replace(&mut store.live.write().value.machine, machine);
        Some(clones.submit(move || {
            drop(history);
            let hash = fingerprint(&*left.read()).map_err(StoreError::other);

            // The old state counts as the clone until its last reader has left.
            drop(std::mem::take(&mut *left.write()));
            hash
        }))
    }

    /// Makes sure that nobody reads the live state, by waiting or by going on with a clone. Waiting
    /// is cheaper until it has taken as long as a clone, and is all that is left while there is one.
    fn leave_readers(
        &self,
        live: &mut RwLockWriteGuard<'_, Live<Current<S>>>,
    ) -> Result<(), StoreError> {
        let mut patience = live.value.clone_time.max(READER_PATIENCE);
        while live.value.machine.try_write_for(patience).is_none() {
            let began = Instant::now();
            let old = Arc::clone(&live.value.machine);

            // The clone travels beside the channel, because a channel for each type of state takes
            // long to compile.
            let slot = Arc::new(Mutex::new(None));
            let slot_of_job = Arc::clone(&slot);
            let (cloned, has_cloned) = mpsc::channel();
            let copies = Arc::clone(&self.copies);
            let job = self.clones.try_start(move || {
                *slot_of_job.lock() = Some(copies.clone_of(&old.read()));
                cloned.send(()).ok();

                // The old state counts as the clone until its last reader has left.
                drop(std::mem::take(&mut *old.write()));
                Ok(())
            });

            if let Some(job) = job {
                has_cloned.recv().ok();
                let Some(clone) = slot.lock().take() else { return job.wait() };
                live.value.machine = Arc::new(RwLock::new(clone));
                live.value.clone_time = began.elapsed();
            } else {
                // The thread's job may be a snapshot that waits for this lock. New readers get in
                // with it, so the patience grows until it outlasts them.
                RwLockWriteGuard::bump(live);
                patience = patience.saturating_mul(2);
            }
        }
        Ok(())
    }
}

impl<S: StateMachine> MachineKind for InMemory<S> {
    type Command = S::Command;
    type Reply = S::Reply;
    type Value = Current<S>;

    const CODEC: CommandCodec<S::Command, S::Reply> = <S as ReplicatedState>::CODEC;

    fn apply<'a>(
        store: &MachineStore<S>,
        live: &mut RwLockWriteGuard<'_, Live<Current<S>>>,
        batches: impl Iterator<Item = &'a [Record]>,
    ) -> Result<(), StoreError> {
        store.maintenance.run(|| store.kind.leave_readers(live))?;

        let Live { value, progress } = &mut **live;
        let mut machine = value.machine.write();
        for batch in batches {
            store.apply_batch(progress, batch, |command| Ok(machine.apply(command)))?;
        }
        Ok(())
    }

    /// The work is done on the [`CloneThread`], once no other clone exists.
    fn save(store: &MachineStore<S>) -> Result<Saved, StoreError> {
        let live = Arc::clone(&store.live);
        let failure = store.failure.clone();
        let file = Arc::clone(&store.kind.file);
        let copies = Arc::clone(&store.kind.copies);

        store.kind.clones.run(move || {
            let at = live.read().progress.applied;
            failure.check()?;
            if let Some(copy) = copies.replayed(&live, &file, |copy, log| copy.replay(log, at)) {
                return file.save(copy.applied(), copy.state).map(saved);
            }

            let live = live.read();
            failure.check()?;
            let machine = copies.clone_of(&live.value.machine.read());
            let Progress { history, applied } = live.progress.clone();
            drop(live);

            file.save(applied, State { machine, history }).map(saved)
        })
    }

    /// Only the embedder's state counts. The remembered replies are encoded bytes, which may differ
    /// harmlessly in the order of a `HashMap`.
    fn fingerprint(store: &MachineStore<S>) -> Result<Option<FingerprintJob>, StoreError> {
        store.failure.check()?;
        if let Some(hashing) = store.maintenance.run(|| Self::hash_behind_copy(store)) {
            return Ok(Some(job_of(hashing)));
        }

        let live = store.live.read();
        let machine = Arc::clone(&live.value.machine);
        let copies = Arc::clone(&store.kind.copies);
        let (cloned, has_cloned) = mpsc::channel();
        let hashing = store.kind.clones.try_start(move || {
            let clone = copies.clone_of(&machine.read());
            cloned.send(()).ok();
            fingerprint(&clone).map_err(StoreError::other)
        });

        let Some(hashing) = hashing else {
            // Commands wait for this pass, which is shorter than a snapshot. If the round were left
            // out instead, a replica with slow readers or long snapshots might never be compared.
            let hash = store.maintenance.run(|| fingerprint(&*live.value.machine.read()));
            let hash = hash.map_err(StoreError::other)?;
            return Ok(Some(FingerprintJob::new(move |hasher| hasher.add(hash.to_le_bytes()))));
        };

        // If the clone has panicked, the job reports that.
        store.maintenance.run(|| has_cloned.recv().ok());
        Ok(Some(job_of(hashing)))
    }

    fn retain_from(_: &MachineStore<S>, value: &Current<S>) -> Option<Lsn> {
        value.machine.read().retain_from()
    }

    fn share(&self) -> Result<Option<Snapshot>, StoreError> {
        self.file.share()
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.file.verify(keep_going)
    }

    fn is_busy(&self) -> bool {
        self.clones.is_busy()
    }
}
