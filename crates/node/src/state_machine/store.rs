//! The `StateStore` of an in-memory state machine, which applies commands from the log and delivers
//! their replies.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError, batches};
use outrigger_wal::Lsn;
use outrigger_wal::disk::{DirLock, DiskError};
use outrigger_wal::format::Record;
use parking_lot::{RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::clone_thread::CloneThread;
use super::encoding::decode_state;
use super::fingerprint::fingerprint;
use super::history::History;
use super::replies::Replies;
use super::snapshot_file::SnapshotFile;
use super::upkeep::Upkeep;

/// How long commands wait for readers at least, before they go on with a clone of the state.
const READER_PATIENCE: Duration = Duration::from_millis(10);

/// The state, as it is encoded into snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct State<S> {
    machine: S,
    history: History,
}

struct Live<S> {
    /// Readers keep only this lock, so that a slow one can be left behind with the old state.
    machine: Arc<RwLock<S>>,
    /// How long the latest clone for that purpose took.
    clone_time: Duration,
    history: History,
    applied: Lsn,
    failed: Option<StoreError>,
}

impl<S: Clone> Live<S> {
    fn new(State { machine, history }: State<S>, applied: Lsn) -> Self {
        let machine = Arc::new(RwLock::new(machine));
        Self { machine, clone_time: Duration::ZERO, history, applied, failed: None }
    }

    fn state(&self) -> State<S> {
        State { machine: self.machine.read().clone(), history: self.history.clone() }
    }

    /// Returns the state, unless a command has failed halfway.
    fn intact(&self) -> Result<&Self, StoreError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(self),
        }
    }
}

/// A [`StateStore`] that holds a [`StateMachine`] in memory.
///
/// Checkpoints are snapshots in a file, so the log can be recycled, and a restart replays only what
/// is after the last one. A snapshot that does not decode to the same state is refused with
/// [`StoreError::UnreadableSnapshot`], and the previous one stays.
///
/// At most one clone of the state exists at a time, whether for a snapshot, for a fingerprint or
/// for a slow reader.
pub struct MachineStore<S: StateMachine> {
    live: Arc<RwLock<Live<S>>>,
    durable: Arc<Durable>,
    clones: CloneThread,
    pub(super) upkeep: Upkeep,
    pub(super) replies: Replies<S::Reply>,
    /// The last field, so that the directory is unlocked only after the rest is dropped.
    pub(super) lock: Option<Arc<DirLock>>,
}

/// The latest snapshot. The thread that applies commands reads its numbers, so they have no lock.
struct Durable {
    file: SnapshotFile,
    at: AtomicU64,
    bytes: AtomicU64,
    /// Whether the last check has found the file corrupt.
    is_rotten: AtomicBool,
}

impl Durable {
    fn at(&self) -> Lsn {
        Lsn(self.at.load(Ordering::Acquire))
    }

    /// Replaces the snapshot with one of the live state. It runs on the [`CloneThread`].
    fn replace<S: StateMachine>(&self, live: &RwLock<Live<S>>) -> Result<Lsn, StoreError> {
        let live = live.read();
        let state = live.intact()?.state();
        let applied = live.applied;
        drop(live);

        let saved = self.file.save(applied, state)?;
        self.bytes.store(saved.bytes, Ordering::Release);
        self.at.store(applied.0, Ordering::Release);
        Ok(applied)
    }
}

impl<S: StateMachine> MachineStore<S> {
    /// Opens the store in a directory, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// The snapshot cannot be read, or a newer release wrote it.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let file = SnapshotFile::open(dir, S::STATE_VERSION)?;
        let (saved, state) = file.load()?.unwrap_or_default();
        Ok(Self {
            live: Arc::new(RwLock::new(Live::new(state, saved.at))),
            durable: Arc::new(Durable {
                file,
                at: saved.at.0.into(),
                bytes: saved.bytes.into(),
                is_rotten: false.into(),
            }),
            clones: CloneThread::start()?,
            upkeep: Upkeep::default(),
            replies: Replies::new()?,
            lock: None,
        })
    }

    /// Calls `look` with the current state, which contains committed commands only.
    ///
    /// # Errors
    /// The state machine has failed, and may have applied a part of a command.
    pub fn read<T>(&self, look: impl FnOnce(&S) -> T) -> Result<T, StoreError> {
        let live = self.live.read();
        let machine = Arc::clone(&live.intact()?.machine);
        let machine = machine.read();
        drop(live);
        Ok(look(&machine))
    }

    /// Saves the state in the CBOR file `from` as the snapshot at `at` in `dir`.
    pub(super) fn import(from: &Path, dir: &Path, at: Lsn) -> Result<(), StoreError> {
        let file = File::open(from).map_err(|error| DiskError::of_open(from, "opening", &error))?;
        let bytes = file.metadata().map_err(StoreError::other)?.len();
        let machine: S = decode_state(BufReader::new(file), bytes).map_err(StoreError::other)?;
        SnapshotFile::open(dir, S::STATE_VERSION)?
            .save(at, State { machine, history: History::default() })?;
        Ok(())
    }

    pub(super) fn were_skipped(&self, ends: &[Lsn]) -> Option<Vec<bool>> {
        let live = self.live.read();
        ends.iter().map(|end| live.history.was_skipped(*end)).collect()
    }

    /// Makes sure that nobody reads the live state, by waiting or by going on with a clone. Waiting
    /// is cheaper until it has taken as long as a clone, and is all that is left while there is one.
    fn leave_readers(&self, live: &mut RwLockWriteGuard<'_, Live<S>>) -> Result<(), StoreError> {
        let mut patience = live.clone_time.max(READER_PATIENCE);
        while live.machine.try_write_for(patience).is_none() {
            let began = Instant::now();
            let old = Arc::clone(&live.machine);
            let (cloned, clone) = mpsc::channel();
            let job = self.clones.try_start(move || {
                cloned.send(old.read().clone()).ok();

                // The old state counts as the clone until its last reader has left.
                drop(std::mem::take(&mut *old.write()));
                Ok(())
            });

            if let Some(job) = job {
                let Ok(clone) = clone.recv() else { return job.wait() };
                live.machine = Arc::new(RwLock::new(clone));
                live.clone_time = began.elapsed();
            } else {
                // The thread's job may be a snapshot that waits for this lock. New readers get in
                // with it, so the patience grows until it outlasts them.
                RwLockWriteGuard::bump(live);
                patience = patience.saturating_mul(2);
            }
        }
        Ok(())
    }

    /// Runs a job that may write a snapshot, once no other clone exists.
    fn with_snapshot(
        &self,
        job: fn(&Durable, &RwLock<Live<S>>) -> Result<Lsn, StoreError>,
    ) -> Result<Lsn, StoreError> {
        let durable = Arc::clone(&self.durable);
        let live = Arc::clone(&self.live);
        self.upkeep.run(|| self.clones.run(move || job(&durable, &live)))
    }
}

impl<S: StateMachine> StateStore for MachineStore<S> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.write();
        live.intact()?;
        if let Err(error) = self.upkeep.run(|| self.leave_readers(&mut live)) {
            return Err(live.failed.insert(error).clone());
        }

        let live = &mut *live;
        let mut machine = live.machine.write();
        for batch in batches(run, live.applied)? {
            for record in batch {
                match live.history.apply(record, |command| Ok(machine.apply(command))) {
                    Ok((head, reply)) => self.replies.hand_out(&head, record.end, reply),
                    Err(error) => return Err(live.failed.insert(error).clone()),
                }
            }

            if let Some(last) = batch.last() {
                live.applied = last.end;
            }
        }

        Ok(())
    }

    fn applied(&self) -> Lsn {
        self.live.read().applied
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.write();
        live.applied = live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        self.with_snapshot(|durable, live| {
            let applied = live.read().intact()?.applied;
            if applied == durable.at() { Ok(applied) } else { durable.replace(live) }
        })
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        self.live.read().intact()?;
        if let Some(snapshot) = self.durable.file.share()? {
            return Ok(snapshot);
        }

        // The state in memory is sound, whatever has happened to its file.
        self.with_snapshot(Durable::replace)?;
        let snapshot = self.durable.file.share()?;
        snapshot.ok_or_else(|| StoreError::other("a snapshot was lost as soon as it was written"))
    }

    /// Only the embedder's state counts. The remembered replies are encoded bytes, which may differ
    /// harmlessly in the order of a `HashMap`.
    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let live = self.live.read();
        let machine = Arc::clone(&live.intact()?.machine);
        let (cloned, has_cloned) = mpsc::channel();
        let hashing = self.clones.try_start(move || {
            let clone = machine.read().clone();
            cloned.send(()).ok();
            fingerprint(&clone).map_err(StoreError::other)
        });

        let Some(hashing) = hashing else {
            // Commands wait for this pass, which is shorter than a snapshot. If the round were left
            // out instead, a replica with slow readers or long snapshots might never be compared.
            let hash = self.upkeep.run(|| fingerprint(&*live.machine.read()));
            let hash = hash.map_err(StoreError::other)?;
            return Ok(Some(FingerprintJob::new(move |hasher| hasher.add(hash.to_le_bytes()))));
        };

        // If the clone has panicked, the job reports that.
        self.upkeep.run(|| has_cloned.recv().ok());
        Ok(Some(FingerprintJob::new(move |hasher| hasher.add(hashing.wait()?.to_le_bytes()))))
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        // The corruption was reported, and no other replica has been able to replace this one. The
        // state in memory is sound, and others can be rebuilt from it only once its file is too.
        if self.durable.is_rotten.load(Ordering::Acquire) {
            self.with_snapshot(Durable::replace)?;
        }

        let verified = self.durable.file.verify(keep_going);
        let is_rotten = matches!(verified, Err(StoreError::Corrupt { .. }));
        self.durable.is_rotten.store(is_rotten, Ordering::Release);
        verified
    }

    fn rewritten_bytes(&self) -> Option<u64> {
        self.approximate_bytes()
    }

    fn approximate_bytes(&self) -> Option<u64> {
        Some(self.durable.bytes.load(Ordering::Acquire))
    }

    fn is_busy(&self) -> bool {
        self.upkeep.is_running() || self.clones.is_busy()
    }

    fn checkpointed(&self) -> Lsn {
        self.durable.at()
    }
}
