//! Store that drives a state machine from the log, and hands out its replies.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_replica::{
    FingerprintJob, KeyRange, Pair, Snapshot, StateStore, StoreError, batches,
};
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::encoding::{decode_state, encode_state};
use super::fingerprint::fingerprint;
use super::history::History;
use super::replies::Replies;
use super::snapshot_file::SnapshotFile;
use super::upkeep::Upkeep;

/// Size of the pairs in which the state is exported.
const CHUNK_BYTES: usize = 256 << 10;
/// How long commands wait for readers at least, before they go on with a clone of the state.
const READER_PATIENCE: Duration = Duration::from_millis(10);

/// The state, as it is encoded into snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
struct State<S> {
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

    /// Makes sure that nobody reads `machine`. Waiting is cheaper than a clone until it has taken
    /// as long as one.
    fn leave_readers(&mut self) {
        if self.machine.try_write_for(self.clone_time.max(READER_PATIENCE)).is_none() {
            let began = Instant::now();
            let clone = self.machine.read().clone();
            self.machine = Arc::new(RwLock::new(clone));
            self.clone_time = began.elapsed();
        }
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
pub struct MachineStore<S: StateMachine> {
    live: RwLock<Live<S>>,
    file: SnapshotFile,
    /// LSN of the durable snapshot. The thread that applies commands reads it, so it needs no lock.
    checkpointed: AtomicU64,
    /// Locked while a snapshot is written.
    snapshotting: Mutex<()>,
    /// The state as it was exported last, and its LSN.
    exported: Mutex<Option<(Lsn, Bytes)>>,
    upkeep: Upkeep,
    pub(super) replies: Replies<S::Reply>,
}

impl<S: StateMachine> MachineStore<S> {
    /// Opens the store in a directory, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// The snapshot cannot be read, or a newer release wrote it.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let file = SnapshotFile::open(dir)?;
        let (applied, state) = match file.load()? {
            None => (Lsn::ZERO, State::default()),
            Some((at, body)) => (at, decode(&format!("the snapshot in {}", dir.display()), &body)?),
        };
        Ok(Self {
            live: RwLock::new(Live::new(state, applied)),
            file,
            checkpointed: AtomicU64::new(applied.0),
            snapshotting: Mutex::default(),
            exported: Mutex::default(),
            upkeep: Upkeep::default(),
            replies: Replies::new()?,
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
        let encoded = std::fs::read(from).map_err(StoreError::other)?;
        let machine = decode_state(&encoded).map_err(StoreError::other)?;
        let (encoded, original) = encode_state(&State::<S> { machine, ..State::default() })?;
        SnapshotFile::open(dir)?.save(at, encoded, |body| original.read_back::<State<S>>(body))?;
        Ok(())
    }

    /// Returns the encoded state. A rebuild asks for it range by range, so it is kept until the
    /// state changes.
    fn exported(&self) -> Result<(Lsn, Bytes), StoreError> {
        let mut exported = self.exported.lock();
        let (state, applied) = {
            let live = self.live.read();
            let live = live.intact()?;
            if let Some((at, encoded)) = &*exported
                && *at == live.applied
            {
                return Ok((*at, encoded.clone()));
            }
            (self.upkeep.run(|| live.state()), live.applied)
        };

        let (encoded, original) = encode_state(&state)?;
        drop(state);

        // An archive gives up older snapshots and their log for this one.
        original.read_back::<State<S>>(&encoded)?;
        let encoded = Bytes::from(encoded);
        *exported = Some((applied, encoded.clone()));
        Ok((applied, encoded))
    }

    pub(super) fn were_skipped(&self, ends: &[Lsn]) -> Option<Vec<bool>> {
        let live = self.live.read();
        ends.iter().map(|end| live.history.was_skipped(*end)).collect()
    }
}

/// Returns the key of an exported pair.
fn pair_key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Decodes a snapshot whose checksum is right, so that a failure is not corruption.
fn decode<T: DeserializeOwned>(snapshot: &str, body: &[u8]) -> Result<T, StoreError> {
    decode_state(body).map_err(|reason| {
        StoreError::other(format_args!(
            "this program cannot decode {snapshot}: {reason}; run the release that wrote it, or \
             one whose state can read it"
        ))
    })
}

impl<S: StateMachine> StateStore for MachineStore<S> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.write();
        live.intact()?;
        let live = &mut *live;
        self.upkeep.run(|| live.leave_readers());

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

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let machine = self.upkeep.run(|| self.read(S::clone))?;
        Ok(Some(FingerprintJob::new(move |hasher| {
            hasher.add(fingerprint(&machine).map_err(StoreError::other)?.to_le_bytes())
        })))
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.write();
        live.applied = live.applied.max(to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let _one_at_a_time = self.snapshotting.lock();
        let (state, applied) = {
            let live = self.live.read();
            let live = live.intact()?;
            if live.applied == self.checkpointed() {
                return Ok(live.applied);
            }
            (self.upkeep.run(|| live.state()), live.applied)
        };

        let (encoded, original) = encode_state(&state)?;
        drop(state);

        // An export of an older state will not be asked for again, so its memory is freed.
        self.exported.lock().take_if(|(at, _)| *at != applied);
        self.file.save(applied, encoded, |body| original.read_back::<State<S>>(body))?;
        self.checkpointed.store(applied.0, Ordering::Release);
        Ok(applied)
    }

    /// Reads the durable snapshot.
    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        // The bytes are freed first, because the caller may pause for long.
        let read = self.file.load()?.map(|(_, body)| body.len() as u64);
        if let Some(bytes) = read {
            keep_going(bytes);
        }
        Ok(())
    }

    fn is_busy(&self) -> bool {
        self.upkeep.is_running()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Snapshot, StoreError> {
        let (applied, encoded) = self.exported()?;
        let chunks = (0..encoded.len())
            .step_by(CHUNK_BYTES)
            .map(|from| encoded.slice(from..from.saturating_add(CHUNK_BYTES).min(encoded.len())));

        // The first pair has the length, so that a restore notices missing chunks.
        let length = Bytes::copy_from_slice(&(encoded.len() as u64).to_le_bytes());
        let pairs = (0_u32..).map(pair_key).zip(std::iter::once(length).chain(chunks));
        let pairs: Vec<_> = pairs.filter(|(key, _)| range.contains(key)).map(Ok).collect();
        Ok(Snapshot::new(applied, pairs.into_iter()))
    }

    fn restore(
        &self,
        at: Lsn,
        pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<(), StoreError> {
        let _one_at_a_time = self.snapshotting.lock();
        let applied = self.applied();
        if applied > Lsn::ZERO {
            return Err(StoreError::NotEmpty { applied });
        }

        let mut length = Bytes::new();
        let mut encoded = Vec::new();
        for (number, pair) in (0_u32..).zip(pairs) {
            let (key, value) = pair?;
            if key != pair_key(number) {
                return Err(StoreError::PairOrder);
            }

            match number {
                0 => length = value,
                _ => encoded.extend_from_slice(&value),
            }
        }

        if *length != (encoded.len() as u64).to_le_bytes() {
            return Err(StoreError::PairOrder);
        }

        let state = self.file.save(at, encoded, |body| decode("the snapshot to restore", body))?;
        *self.live.write() = Live::new(state, at);
        self.checkpointed.store(at.0, Ordering::Release);
        Ok(())
    }
}
