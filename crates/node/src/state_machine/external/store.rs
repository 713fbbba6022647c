//! Drives a value that the application owns from the log.
//!
//! A store is opened on copies too, and while its replica is closed, so opening it never touches
//! the value. Only the store that a replica is about to run on is attached to it, once the log has
//! been recovered. The node holds the lock of the data directory then, and has dropped the previous
//! store, which every reader keeps alive. So nothing else uses the value while it is restored.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use outrigger_replica::internals::layout::{SNAPSHOT_TAKEN, STORE, VALUE_OWNED};
use outrigger_replica::{FingerprintJob, Replica, Snapshot, StoreError};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{Lsn, Record};
use parking_lot::RwLockWriteGuard;

use super::backlog::{self, BacklogWriter};
use super::markers::Markers;
use super::snapshot::{SnapshotFiles, corrupt};
use super::{External, ExternalStateMachine};
use crate::state_machine::file_snapshot::copy_files;
use crate::state_machine::history::History;
use crate::state_machine::layout::LayoutFile;
use crate::state_machine::store::{Live, MachineKind, Progress, Saved, SnapshotStore};
use crate::state_machine::{CommandCodec, ReplicatedState, Replies, entry};

type ExternalStore<M> = SnapshotStore<Borrowed<M>>;

pub struct Borrowed<M> {
    machine: Arc<M>,
    files: SnapshotFiles,
}

/// How a store relates to the value.
pub enum Attachment {
    /// The store must not touch the value, so records go into the backlog of its snapshot.
    Detached(Option<BacklogWriter>),
    /// The value is empty, and stays the application's until the node has something to put into it.
    /// A witness never gets further.
    Unclaimed(Markers),
    /// The value has the applied commands.
    Filled(Markers),
}

impl<M: ExternalStateMachine> ReplicatedState for External<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type Change = M::Command;
    type Options = M;
    type View = M;
    type Store = ExternalStore<M>;
    type Reader = ();

    const VERSION_OF_STATE: u32 = M::STATE_VERSION;
    const RESTORES_VALUE: bool = true;
    const CODEC: CommandCodec<M::Command, M::Reply> = CommandCodec::new(M::ENCODING);

    fn open_store(dir: &Path, machine: &Arc<M>) -> Result<Self::Store, StoreError> {
        let layouts = LayoutFile::check(dir, Self::CODEC.layout())?;
        let (files, history, saved) = open_files(&**machine, dir)?;
        let kind = Borrowed { machine: Arc::clone(machine), files };
        SnapshotStore::new(kind, Attachment::Detached(None), history, saved, layouts)
    }

    fn check_value(machine: &M, data_dir: &Path) -> Result<(), StoreError> {
        check_replaceable(machine, &Markers::new(data_dir))
    }

    fn import(from: &Path, dir: &Path, at: Lsn, machine: &M) -> Result<(), StoreError> {
        import(machine, dir, at, |files| copy_files(from, files))
    }

    fn import_value(staging: &Path, at: Lsn, machine: &M) -> Result<(), StoreError> {
        let save = |files: &Path| machine.save(machine.capture(files)?, files);
        import(machine, &staging.join(STORE), at, save)?;

        // They count only once the snapshot is the first state of a group.
        let markers = Markers::new(staging);
        markers.write(SNAPSHOT_TAKEN)?;
        markers.write(VALUE_OWNED)
    }

    fn keep_locked(store: &mut Self::Store, lock: Arc<DirLock>) {
        store.lock = Some(lock);
    }

    fn reader(_: &Arc<Self::Store>, _: &Replica) -> Option<()> {
        Some(())
    }

    /// It takes no lock, because `apply` may be waiting for a task on the reader's thread.
    fn read<T>(store: &Self::Store, (): &(), look: impl FnOnce(&M) -> T) -> Result<T, StoreError> {
        store.failure.check()?;
        let found = look(&store.kind.machine);

        // A command may have failed halfway meanwhile.
        store.failure.check()?;
        Ok(found)
    }

    fn replies(store: &Self::Store) -> &Replies<M::Reply> {
        &store.replies
    }

    fn were_skipped(store: &Self::Store, ends: &[Lsn]) -> Option<Vec<bool>> {
        store.were_skipped(ends)
    }

    fn change_of(record: &Record) -> Result<(Option<SystemTime>, M::Command), StoreError> {
        entry::timed_command(&Self::CODEC, record)
    }
}

fn open_files<M: ExternalStateMachine>(
    machine: &M,
    dir: &Path,
) -> Result<(SnapshotFiles, History, Saved), StoreError> {
    SnapshotFiles::open(dir, M::STATE_VERSION, |snapshot, files| {
        StoreError::catch(|| {
            machine.convert(snapshot, files)?;
            machine.verify(files)
        })
    })
}

/// Makes what `write` puts into a directory the snapshot at `at` of a new store in `dir`.
fn import<M: ExternalStateMachine>(
    machine: &M,
    dir: &Path,
    at: Lsn,
    write: impl FnOnce(&Path) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (files, history, _) = open_files(machine, dir)?;
    files.replace(|files| {
        write(files)?;
        machine.verify(files)?;
        Ok(Progress { history, applied: at })
    })?;
    Ok(())
}

/// Refuses a value whose data might exist nowhere else.
fn check_replaceable<M: ExternalStateMachine>(
    machine: &M,
    markers: &Markers,
) -> Result<(), StoreError> {
    if markers.has(VALUE_OWNED)? || StoreError::catch(|| machine.is_empty())? {
        return Ok(());
    }
    Err(StoreError::ForeignValue)
}

impl<M: ExternalStateMachine> ExternalStore<M> {
    /// Brings the value to the state of this store.
    fn attach_value(&self, markers: Markers, log_start: Lsn) -> Result<(), StoreError> {
        let Borrowed { machine, files } = &self.kind;
        let mut live = self.live.write();

        let saved_dir = files.saved_dir();
        if saved_dir.is_none() && markers.has(SNAPSHOT_TAKEN)? {
            return Err(corrupt(&files.root(), "it is missing"));
        }

        // A value with its own files may be the last copy of the commands in between.
        if log_start > live.progress.applied {
            let what = format!("it is missing or too old for the log, which begins at {log_start}");
            return Err(corrupt(&files.root(), &what));
        }

        check_replaceable(&**machine, &markers)?;
        if saved_dir.is_none() && !markers.has(VALUE_OWNED)? {
            live.value = Attachment::Unclaimed(markers);
            return Ok(());
        }

        // ORDER: the markers are durable before the value changes, and before log is recycled.
        markers.write(VALUE_OWNED)?;
        if saved_dir.is_some() {
            markers.write(SNAPSHOT_TAKEN)?;
        }

        let restored = StoreError::catch(|| match &saved_dir {
            Some(dir) => self.restore(dir, &mut live.progress),
            None => machine.reset(),
        });
        restored.map_err(|error| match error {
            StoreError::TryAgain { .. } => error,
            // The checksums were right, so no other replica has better files, whatever the error is.
            _ => StoreError::RestoreFailed { cause: error.to_string() },
        })?;

        live.value = Attachment::Filled(markers);
        Ok(())
    }

    fn restore(&self, dir: &Path, progress: &mut Progress) -> Result<(), StoreError> {
        self.kind.machine.restore(dir)?;
        for file in self.kind.files.backlog() {
            backlog::read(&file, |batch| self.apply_to_value(progress, batch))?;
        }
        Ok(())
    }

    /// Takes over a value that is still empty, because the node is about to fill it.
    fn claim(&self, attachment: &mut Attachment) -> Result<(), StoreError> {
        if let Attachment::Unclaimed(markers) = attachment {
            check_replaceable(&*self.kind.machine, markers)?;

            // ORDER: the marker is durable before the value changes.
            markers.write(VALUE_OWNED)?;
            *attachment = Attachment::Filled(markers.clone());
        }
        Ok(())
    }

    fn apply_to_value(&self, progress: &mut Progress, batch: &[Record]) -> Result<(), StoreError> {
        self.apply_batch(progress, batch, |command| match self.kind.machine.apply(command) {
            // The replica would wait for the shortage to end, and then repeat the command.
            Err(error) if error.shortage().is_some() => Err(StoreError::other(format_args!(
                "`apply` has failed, and is not repeated because a part of the command may have \
                 taken effect: {error}, then restart the node"
            ))),
            result => result,
        })
    }

    fn add_to_backlog(
        &self,
        writer: &mut Option<BacklogWriter>,
        batch: &[Record],
    ) -> Result<(), StoreError> {
        // Otherwise the restore would succeed, and bootstrap a group whose nodes cannot start.
        for record in batch {
            entry::decode(&External::<M>::CODEC, record)?;
        }

        let mut open = self.take_or_create(writer)?;
        open.append(batch)?;
        *writer = Some(open);
        Ok(())
    }

    fn save_backlog(
        &self,
        writer: &mut Option<BacklogWriter>,
        progress: Progress,
    ) -> Result<Saved, StoreError> {
        self.take_or_create(writer)?.finish()?;
        self.kind.files.extend(progress)
    }

    fn take_or_create(
        &self,
        writer: &mut Option<BacklogWriter>,
    ) -> Result<BacklogWriter, StoreError> {
        match writer.take() {
            Some(writer) => Ok(writer),
            None => BacklogWriter::create(self.kind.files.next_backlog_file()?),
        }
    }

    /// Lets the value write itself into `dir`, and returns the commands that the files contain.
    fn save_value(&self, dir: &Path) -> Result<Progress, StoreError> {
        let machine = &self.kind.machine;

        let live = self.live.write();
        self.failure.check()?;
        let capture = self.snapshot_step("capture", || machine.capture(dir))?;
        let progress = live.progress.clone();
        drop(live);

        self.snapshot_step("save", || machine.save(capture, dir))?;
        self.snapshot_step("verify", || machine.verify(dir))?;
        Ok(progress)
    }

    /// Calls a method that works on a new snapshot. Its errors tend to occur on every replica at
    /// once, and have lost nothing, so they only refuse that snapshot. A panic may have left the
    /// value's locks poisoned.
    fn snapshot_step<T>(
        &self,
        method: &str,
        call: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        StoreError::catch(call).map_err(|error| match error {
            StoreError::DiskFull { .. } | StoreError::TryAgain { .. } => error,
            StoreError::Panicked(_) => self.failure.set(error),
            _ => StoreError::UnreadableSnapshot { reason: format!("`{method}` failed: {error}") },
        })
    }
}

impl<M: ExternalStateMachine> MachineKind for Borrowed<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type Value = Attachment;

    const CODEC: CommandCodec<M::Command, M::Reply> = External::<M>::CODEC;

    fn attach(store: &ExternalStore<M>, data_dir: &Path, log_start: Lsn) -> Result<(), StoreError> {
        store.attach_value(Markers::new(data_dir), log_start)
    }

    fn apply<'a>(
        store: &ExternalStore<M>,
        live: &mut RwLockWriteGuard<'_, Live<Attachment>>,
        batches: impl Iterator<Item = &'a [Record]>,
    ) -> Result<(), StoreError> {
        let Live { value, progress } = &mut **live;
        for batch in batches {
            if let Attachment::Detached(writer) = value {
                // Even after a shortage, the file may end in a part of a record.
                store.add_to_backlog(writer, batch).map_err(|error| store.failure.set(error))?;
                progress.applied = batch.last().map_or(progress.applied, |last| last.end);
            } else {
                store.claim(value)?;
                store.apply_to_value(progress, batch)?;
            }
        }
        Ok(())
    }

    fn save(store: &ExternalStore<M>) -> Result<Saved, StoreError> {
        let mut live = store.live.write();
        let Live { value, progress } = &mut *live;
        store.claim(value)?;

        let markers = match value {
            Attachment::Unclaimed(markers) | Attachment::Filled(markers) => markers.clone(),
            Attachment::Detached(writer) => {
                let saved = store.save_backlog(writer, progress.clone());
                return saved.map_err(|error| store.failure.set(error));
            }
        };
        drop(live);

        let saved = store.kind.files.replace(|dir| store.save_value(dir))?;

        // ORDER: the log may be recycled up to the snapshot as soon as this returns.
        markers.write(SNAPSHOT_TAKEN)?;
        Ok(saved)
    }

    fn fingerprint(store: &ExternalStore<M>) -> Result<Option<FingerprintJob>, StoreError> {
        let live = store.live.read();
        store.failure.check()?;

        match live.value {
            Attachment::Detached(_) => Ok(None),
            _ => store.maintenance.run(|| store.kind.machine.fingerprint()),
        }
    }

    fn retain_from(store: &ExternalStore<M>, value: &Attachment) -> Option<Lsn> {
        match value {
            Attachment::Detached(_) => None,
            Attachment::Unclaimed(_) | Attachment::Filled(_) => store.kind.machine.retain_from(),
        }
    }

    fn share(&self) -> Result<Option<Snapshot>, StoreError> {
        self.files.share()
    }

    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        self.files.verify(keep_going)
    }
}
