//! State machines that the node keeps in memory, clones for slow work, and saves in one file.
//!
//! Commands wait for a clone, so a primary whose clones are slow takes [a mirror's
//! snapshot](MirrorSnapshots) instead.
//!
//! A clone may share its contents with the live state, as with `Arc<Mutex<_>>`, and then changes
//! with later commands. No type shows that, so a clone is never trusted: the live state is hashed
//! while commands wait, except for the entries of its [large maps](large_map).

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::{DiskError, Lsn, Record};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde::{Deserialize, Serialize, Serializer};

use super::clone_thread::CloneThread;
use super::encoding::decode_stored_state;
use super::fingerprint::{fingerprint, strict_fingerprint};
use super::history::History;
use super::large_map::StandIn;
use super::layout::LayoutFile;
use super::snapshot_file::{Checked, SnapshotFile};
use super::store::{Live, MachineKind, Progress, Saved, SnapshotStore, StickyError};
use super::{CommandCodec, ReplicatedState, StateMachine, large_map};

/// How long commands wait inside the store for a read, before they report it as slow.
const READER_PATIENCE: Duration = Duration::from_millis(10);
/// Writers should not wait longer than this for a clone.
const SLOW_CLONE: Duration = Duration::from_millis(20);
/// One clone may be slow only because its thread was not scheduled.
const SLOW_CLONES_IN_A_ROW: u32 = 2;

/// A store whose commands wait while its state is cloned.
pub trait ClonedStore: Send + Sync {
    /// Lets the store take the snapshots of its group's mirrors.
    fn set_mirrors(&self, mirrors: Box<dyn MirrorSnapshots>);

    /// Returns whether writers would notice a clone. Unless the latest clones were slow, this tries
    /// one, because a single command can make a state large.
    fn is_clone_slow(&self) -> bool;
}

/// The mirrors, as a source of snapshots for their primary.
pub trait MirrorSnapshots: Send + Sync {
    /// Offers a snapshot with all commands up to `applied`; `None` if the store has to clone. The
    /// longest wait for it grows with `likely_bytes`.
    fn offer(&self, applied: Lsn, likely_bytes: u64) -> Option<FetchSnapshot<'_>>;
}

/// Writes the file of a mirror's snapshot, and fails unless a majority has confirmed its state.
pub(crate) type FetchSnapshot<'a> = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + 'a>;

/// A [`StateStore`](outrigger_replica::StateStore) that holds a [`StateMachine`] in memory.
///
/// Commands and reads use the one value that the store was opened with. At most one clone of it
/// exists at a time, for a snapshot or for a fingerprint.
pub(crate) type MachineStore<S> = SnapshotStore<InMemory<S>>;

/// The state, as it is encoded into snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct State<S> {
    pub(super) machine: S,
    pub(super) history: History,
}

pub struct InMemory<S> {
    /// Locked after the store's [`Live`]. Reads keep only this lock, so that a slow one does not
    /// keep other callers out of the store.
    machine: Arc<RwLock<S>>,
    file: Arc<SnapshotFile>,
    clones: CloneThread,
    /// How many of the latest clones were slow.
    slow_clones: Arc<AtomicU32>,
    mirrors: OnceLock<Box<dyn MirrorSnapshots>>,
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

        let kind = InMemory {
            machine: Arc::new(RwLock::new(machine)),
            file,
            clones: CloneThread::start()?,
            slow_clones: Arc::default(),
            mirrors: OnceLock::new(),
        };
        Self::new(kind, (), history, saved(checked), layouts)
    }

    /// Calls `look` with the current state, which contains committed commands only.
    ///
    /// # Errors
    /// The state machine has failed, and may have applied a part of a command.
    pub fn read<T>(&self, look: impl FnOnce(&S) -> T) -> Result<T, StoreError> {
        let live = self.live.read();
        self.failure.check()?;

        let machine = self.kind.machine.read();
        drop(live);
        Ok(look(&machine))
    }

    /// Changes the state behind the log's back.
    #[cfg(test)]
    pub(crate) fn tamper(&self, change: impl FnOnce(&mut S)) {
        change(&mut self.kind.machine.write());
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

impl<S: StateMachine> ClonedStore for MachineStore<S> {
    fn set_mirrors(&self, mirrors: Box<dyn MirrorSnapshots>) {
        self.kind.mirrors.get_or_init(|| mirrors);
    }

    fn is_clone_slow(&self) -> bool {
        let slow_clones = || self.kind.slow_clones.load(Ordering::Relaxed);
        while slow_clones() < SLOW_CLONES_IN_A_ROW {
            let source = CloneSource::of(self);
            let Some(trial) = self.kind.clones.try_start(move || source.clone_state().map(drop))
            else {
                // The thread may be busy for long, but its job has begun with a clone.
                std::thread::sleep(SLOW_CLONE * SLOW_CLONES_IN_A_ROW);
                return slow_clones() > 0;
            };

            // A state that cannot be saved is best left to the primary, which then reports that.
            if trial.wait().is_err() || slow_clones() == 0 {
                return false;
            }
        }
        true
    }
}

/// What the [`CloneThread`] needs of a store.
struct CloneSource<S> {
    live: Arc<RwLock<Live<()>>>,
    machine: Arc<RwLock<S>>,
    failure: StickyError,
    slow_clones: Arc<AtomicU32>,
}

struct Cloned<S> {
    state: State<S>,
    applied: Lsn,
    /// The [`outline`] that the live state had.
    outline: u64,
}

impl<S: StateMachine> CloneSource<S> {
    fn of(store: &MachineStore<S>) -> Self {
        Self {
            live: Arc::clone(&store.live),
            machine: Arc::clone(&store.kind.machine),
            failure: store.failure.clone(),
            slow_clones: Arc::clone(&store.kind.slow_clones),
        }
    }

    fn clone_state(&self) -> Result<Cloned<S>, StoreError> {
        let live = self.live.read();
        self.failure.check()?;

        // It counts as slow until it is done, for whoever asks meanwhile.
        self.slow_clones.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let original = self.machine.read();
        let outline = outline(&*original)?;
        let machine = original.clone();
        let Progress { history, applied } = live.progress.clone();

        if began.elapsed() <= SLOW_CLONE {
            self.slow_clones.store(0, Ordering::Relaxed);
        }
        Ok(Cloned { state: State { machine, history }, applied, outline })
    }

    fn save(&self, file: &SnapshotFile) -> Result<Checked, StoreError> {
        let Cloned { state, applied, outline: original } = self.clone_state()?;
        let is_original = |copy: &State<S>| outline(&copy.machine) == Ok(original);
        match file.save_as(applied, state, &is_original) {
            // The clone may have changed with the live state, so that one decides.
            Err(StoreError::UnreadableSnapshot { .. }) => {
                tracing::info!(
                    "a clone of the state cannot be trusted; commands wait for the snapshot"
                );
                self.save_live_state(file)
            }
            saved => saved,
        }
    }

    /// Commands wait while the state is encoded, but not while it is read back.
    fn save_live_state(&self, file: &SnapshotFile) -> Result<Checked, StoreError> {
        let live = self.live.read();
        self.failure.check()?;

        let Progress { history, applied } = live.progress.clone();
        let state =
            State { machine: LockedMachine { machine: &self.machine, _live: live }, history };
        file.save_as::<State<S>>(applied, state, &|_| true)
    }
}

/// Encodes as the live state, to which no command is applied until this is dropped.
struct LockedMachine<'a, S> {
    machine: &'a RwLock<S>,
    _live: RwLockReadGuard<'a, Live<()>>,
}

impl<S: Serialize> Serialize for LockedMachine<'_, S> {
    fn serialize<T: Serializer>(&self, serializer: T) -> Result<T::Ok, T::Error> {
        self.machine.read().serialize(serializer)
    }
}

/// Hashes a state without the entries of its large maps, in a way that survives a snapshot.
fn outline(machine: &impl Serialize) -> Result<u64, StoreError> {
    let (hash, _) = large_map::without_entries(StandIn::Nothing, || strict_fingerprint(machine));
    hash.map_err(|error| StoreError::UnreadableSnapshot { reason: error.to_string() })
}

fn hash_entries(machine: &impl Serialize) -> Result<u64, StoreError> {
    let (walked, hash) = large_map::hashing_entries(|| fingerprint(machine));
    walked.map(|_| hash).map_err(StoreError::other)
}

fn job_of(hash: u64) -> FingerprintJob {
    FingerprintJob::new(move |hasher| hasher.add(hash.to_le_bytes()))
}

const fn saved(Checked { at, bytes, .. }: Checked) -> Saved {
    Saved { at, bytes, written_bytes: bytes }
}

impl<S: StateMachine> InMemory<S> {
    /// Returns `None` if the state has to be cloned.
    fn take_mirrors_snapshot(store: &MachineStore<S>) -> Result<Option<Checked>, StoreError> {
        let Some(mirrors) = store.kind.mirrors.get() else { return Ok(None) };
        let applied = store.applied();
        let log_bytes = applied.since(store.checkpointed());
        let likely_bytes = store.approximate_bytes().unwrap_or(0).saturating_add(log_bytes);
        let Some(fetch) = mirrors.offer(applied, likely_bytes) else { return Ok(None) };

        // A restart would otherwise skip commands, or need log that has been recycled.
        let fits = |at| (store.checkpointed()..=store.applied()).contains(&at);
        store.kind.file.adopt(fetch, fits)
    }

    /// Returns the job that hashes the entries of the large maps, for which commands do not wait.
    fn job_with_entries(
        store: &MachineStore<S>,
        outline: u64,
    ) -> Result<FingerprintJob, StoreError> {
        let machine = &store.kind.machine;
        let original = Arc::clone(machine);
        let (cloned, has_cloned) = mpsc::channel();
        let hashing = store.kind.clones.try_start(move || {
            let clone = original.read().clone();
            cloned.send(()).ok();
            hash_entries(&clone)
        });

        let Some(hashing) = hashing else {
            // Commands wait for this pass, which is shorter than a snapshot. If the round were left
            // out instead, a replica with long snapshots might never be compared.
            return Ok(job_of(outline ^ hash_entries(&*machine.read())?));
        };

        // If the clone has panicked, the job reports that.
        has_cloned.recv().ok();
        Ok(FingerprintJob::new(move |hasher| hasher.add((outline ^ hashing.wait()?).to_le_bytes())))
    }
}

impl<S: StateMachine> MachineKind for InMemory<S> {
    type Command = S::Command;
    type Reply = S::Reply;
    type Value = ();

    const CODEC: CommandCodec<S::Command, S::Reply> = <S as ReplicatedState>::CODEC;

    fn apply<'a>(
        store: &MachineStore<S>,
        live: &mut RwLockWriteGuard<'_, Live<()>>,
        batches: impl Iterator<Item = &'a [Record]>,
    ) -> Result<(), StoreError> {
        // If commands went on with a clone, the duration of a read would decide whether they lose
        // what `Clone` leaves out, and whether shared contents change under the reader.
        let machine = store.kind.machine.try_write_for(READER_PATIENCE);
        let mut machine = machine.ok_or(StoreError::BeingRead)?;

        for batch in batches {
            store.apply_batch(&mut live.progress, batch, |command| Ok(machine.apply(command)))?;
        }
        Ok(())
    }

    /// A clone is made on the [`CloneThread`], once no other exists.
    fn save(store: &MachineStore<S>) -> Result<Saved, StoreError> {
        if let Some(checked) = Self::take_mirrors_snapshot(store)? {
            return Ok(saved(checked));
        }

        let source = CloneSource::of(store);
        let file = Arc::clone(&store.kind.file);
        store.kind.clones.run(move || source.save(&file).map(saved))
    }

    /// Only the embedder's state counts. The remembered replies are encoded bytes, which may differ
    /// harmlessly in the order of a `HashMap`.
    fn fingerprint(store: &MachineStore<S>) -> Result<Option<FingerprintJob>, StoreError> {
        store.failure.check()?;
        let _live = store.live.read();
        let machine = &store.kind.machine;

        store.maintenance.run(|| {
            let (outline, has_large_maps) =
                large_map::without_entries(StandIn::Length, || fingerprint(&*machine.read()));
            let outline = outline.map_err(StoreError::other)?;
            if has_large_maps {
                Self::job_with_entries(store, outline).map(Some)
            } else {
                Ok(Some(job_of(outline)))
            }
        })
    }

    fn retain_from(store: &MachineStore<S>, (): &()) -> Option<Lsn> {
        store.kind.machine.read().retain_from()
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
