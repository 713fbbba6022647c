//! State machines that the node keeps in memory, clones for slow work, and saves in one file.

use std::fs::File;
use std::io::BufReader;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use outrigger_replica::{FingerprintJob, Snapshot, StoreError};
use outrigger_wal::{DiskError, Lsn, Record};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};

use super::clone_thread::CloneThread;
use super::encoding::decode_stored_state;
use super::fingerprint::fingerprint;
use super::history::History;
use super::layout::LayoutFile;
use super::snapshot_file::{Checked, SnapshotFile};
use super::store::{Live, MachineKind, Progress, Saved, SnapshotStore};
use super::{CommandCodec, ReplicatedState, StateMachine};

/// How long commands wait for readers at least, before they go on with a clone of the state.
const READER_PATIENCE: Duration = Duration::from_millis(10);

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
    clones: CloneThread,
    machine: PhantomData<S>,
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

        let kind = InMemory { file, clones: CloneThread::start()?, machine: PhantomData };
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

const fn saved(Checked { at, bytes, .. }: Checked) -> Saved {
    Saved { at, bytes, written_bytes: bytes }
}

impl<S: StateMachine> InMemory<S> {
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
            let job = self.clones.try_start(move || {
                *slot_of_job.lock() = Some(old.read().clone());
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

        store.kind.clones.run(move || {
            let live = live.read();
            failure.check()?;
            let machine = live.value.machine.read().clone();
            let Progress { history, applied } = live.progress.clone();
            drop(live);

            file.save(applied, State { machine, history }).map(saved)
        })
    }

    /// Only the embedder's state counts. The remembered replies are encoded bytes, which may differ
    /// harmlessly in the order of a `HashMap`.
    fn fingerprint(store: &MachineStore<S>) -> Result<Option<FingerprintJob>, StoreError> {
        let live = store.live.read();
        store.failure.check()?;

        let machine = Arc::clone(&live.value.machine);
        let (cloned, has_cloned) = mpsc::channel();
        let hashing = store.kind.clones.try_start(move || {
            let clone = machine.read().clone();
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
        Ok(Some(FingerprintJob::new(move |hasher| hasher.add(hashing.wait()?.to_le_bytes()))))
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
