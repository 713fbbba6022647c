//! The `StateStore` of a state machine on disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use outrigger_replica::{FingerprintJob, Snapshot, StateStore, StoreError};
use outrigger_wal::internals::disk::{DirLock, make_dir};
use outrigger_wal::{Lsn, Record};
use parking_lot::{FairMutex, Mutex};

use super::entries::{
    CONVERSION, Mark, Schema, commit_with_mark, conversion_of, history_of, mark_of,
};
use super::migration::{LocalWork, Migrations};
use super::{CopyProgress, OnDisk, OnDiskStateMachine, SchemaView};
use crate::state_machine::ReplicatedState;
use crate::state_machine::context::ReplayEnd;
use crate::state_machine::file_snapshot::{self, SnapshotDir};
use crate::state_machine::history::History;
use crate::state_machine::layout::LayoutFile;
use crate::state_machine::maintenance::MaintenanceTracker;
use crate::state_machine::replies::Replies;

/// A [`StateStore`] that drives an [`OnDiskStateMachine`] from the log.
pub struct OnDiskStore<M: OnDiskStateMachine> {
    /// Shared with the threads that copy and check it.
    pub(super) machine: Arc<M>,
    pub(super) migrations: Migrations<M>,
    pub(super) dir: PathBuf,
    pub(super) options: Arc<M::Options>,
    layouts: LayoutFile,
    /// Fair, so that a backlog of commands cannot keep a checkpoint waiting.
    pub(super) live: FairMutex<Live>,
    /// Apart from `live`, which a migration holds for as long as it runs.
    pub(super) shown_schema: Mutex<SchemaView>,
    applied: AtomicU64,
    checkpointed: AtomicU64,
    /// A snapshot begins with a checkpoint, which must not overlap with one of the replica.
    checkpointing: Mutex<()>,
    pub(super) replay_end: ReplayEnd,
    maintenance: MaintenanceTracker,
    pub(super) copy_progress: Mutex<Option<CopyProgress>>,
    pub(super) is_closing: AtomicBool,
    pub(in crate::state_machine) replies: Replies<M::Reply>,
    /// The last field, so that the directory is unlocked only after the rest is dropped.
    pub(in crate::state_machine) lock: Option<Arc<DirLock>>,
}

pub(super) struct Live {
    pub(super) history: History,
    /// Whether `history` has the changes of a transaction that was undone.
    pub(super) is_history_ahead: bool,
    pub(super) schema: Schema,
    pub(super) applied: Lsn,
    /// The applied LSN that the last commit contains.
    pub(super) committed: Lsn,
    pub(super) failed: Option<StoreError>,
}

impl Live {
    /// Returns the error that has made the store unusable, if there is one.
    pub(super) fn check_intact(&self) -> Result<(), StoreError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    const fn is_empty(&self) -> bool {
        self.schema.version == 0 && !self.history.has_begun()
    }

    /// In an empty database a local migration takes no time, so taking turns would gain nothing.
    pub(super) const fn local_work(&self) -> LocalWork {
        if self.is_empty() { LocalWork::Now } else { LocalWork::Later }
    }
}

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    /// Opens the store in a directory, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// The state cannot be opened or read, or was not created by a node
    /// ([`StoreError::ForeignDatabase`]).
    pub fn open(dir: &Path, options: &Arc<M::Options>) -> Result<Self, StoreError> {
        let layouts = LayoutFile::check(dir, OnDisk::<M>::CODEC.layout())?;
        make_dir(dir)?;
        SnapshotDir::remove_abandoned(dir)?;
        let is_new = file_snapshot::mark_if_new(dir)?;
        let machine = M::open(dir, options)?;

        let entries = machine.node_entries()?;
        let mark = mark_of(&entries, dir, M::STATE_VERSION)?;
        let migrations = Migrations::new();
        let schema = Schema::of(&entries)?;
        migrations.check_known(schema, dir)?;

        let mut converted_at = conversion_of(&entries)?;
        let at = match mark {
            // `open` may have converted the database, even if no command follows.
            Some(Mark { applied, state_version }) if state_version < M::STATE_VERSION => {
                let mut transaction = machine.begin()?;
                M::set_node_entry(&mut transaction, CONVERSION, Some(&applied.0.to_be_bytes()))?;
                commit_with_mark(&machine, transaction, applied)?;
                converted_at = Some(applied);
                applied
            }
            Some(Mark { applied, .. }) => applied,
            None if is_new && entries.is_empty() => {
                commit_with_mark(&machine, machine.begin()?, Lsn::ZERO)?;
                Lsn::ZERO
            }
            None => return Err(StoreError::ForeignDatabase { path: dir.to_owned() }),
        };

        // ORDER: the log may be recycled up to here as soon as this returns.
        machine.sync()?;
        file_snapshot::unmark_new(dir)?;

        let history = history_of(&entries)?;
        history.check_encoding(M::ENCODING)?;
        layouts.record()?;

        let store = Self {
            machine: Arc::new(machine),
            migrations,
            dir: dir.to_owned(),
            options: Arc::clone(options),
            layouts,
            live: FairMutex::new(Live {
                history,
                is_history_ahead: false,
                schema,
                applied: at,
                committed: at,
                failed: None,
            }),
            shown_schema: Mutex::new(SchemaView { converted_at, ..SchemaView::default() }),
            applied: AtomicU64::new(at.0),
            checkpointed: AtomicU64::new(at.0),
            checkpointing: Mutex::default(),
            replay_end: ReplayEnd::default(),
            maintenance: MaintenanceTracker::default(),
            copy_progress: Mutex::default(),
            is_closing: AtomicBool::new(false),
            replies: Replies::new()?,
            lock: None,
        };
        store.show_schema(&store.live.lock());
        store.replies.note_skipped(&store.live.lock().history);
        Ok(store)
    }

    /// Returns the state machine, to read from it.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub(in crate::state_machine) fn were_skipped(&self, ends: &[Lsn]) -> Option<Vec<bool>> {
        let live = self.live.lock();
        ends.iter().map(|end| live.history.was_skipped(*end)).collect()
    }

    pub(super) fn set_applied(&self, live: &mut Live, to: Lsn) {
        live.applied = live.applied.max(to);
        self.applied.store(live.applied.0, Ordering::Release);
    }

    pub(super) fn show_schema(&self, live: &Live) {
        let mut shown = self.shown_schema.lock();
        shown.version = live.schema.version;
        shown.has_local_work = live.schema.done < live.schema.version;
        shown.is_empty = live.is_empty();
    }
}

impl<M: OnDiskStateMachine> StateStore for OnDiskStore<M> {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        live.check_intact()?;
        let Err(error) = self.apply_run(&mut live, run) else { return Ok(()) };

        if error.shortage().is_some() {
            // The shortage may prevent the read as well, so the next attempt restores the history.
            live.is_history_ahead = true;
        } else if !error.is_invalid_run() {
            live.failed = Some(error.clone());
        }
        Err(error)
    }

    fn end_replay(&self, at: Lsn) {
        self.replay_end.set(at);
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        self.machine.fingerprint()
    }

    fn retain_from(&self) -> Result<Option<Lsn>, StoreError> {
        let mut live = self.live.lock();
        live.check_intact()?;

        let from = match self.machine.retain_from() {
            // The program may ask a table that its next migration creates.
            Err(_) if live.schema.version < self.migrations.count() => Some(Lsn::ZERO),
            from => from?,
        };
        live.history.retained_from = from;
        Ok(from)
    }

    fn advance(&self, to: Lsn) {
        let mut live = self.live.lock();
        self.set_applied(&mut live, to);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let _checkpointing = self.checkpointing.lock();
        let applied = {
            let mut live = self.live.lock();
            live.check_intact()?;
            if live.committed != live.applied {
                commit_with_mark(&*self.machine, self.machine.begin()?, live.applied)?;
                live.committed = live.applied;
            }
            live.applied
        };

        self.maintenance.run(|| self.machine.sync()).inspect_err(|error| {
            // A replica outlives the error of a snapshot, but no later sync could be trusted.
            if error.shortage().is_none() {
                self.live.lock().failed.get_or_insert_with(|| error.clone());
            }
        })?;
        self.checkpointed.fetch_max(applied.0, Ordering::AcqRel);
        Ok(applied)
    }

    fn is_busy(&self) -> bool {
        self.maintenance.is_running()
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        Ok(self.layouts.add_to(self.maintenance.run(|| self.copy())?))
    }

    fn cancel_copies(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.machine.cancel_copies();
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.check(keep_going)
    }
}
