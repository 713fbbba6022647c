//! Support for replicating a storage engine that generates its own redo records.

mod store;
#[cfg(test)]
pub(crate) mod test_ledger;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use outrigger_replica::{Replica, StateStore, StoreError};
use outrigger_wal::internals::disk::{DirLock, make_dir};
use outrigger_wal::{Lsn, Record};
use serde::{Deserialize, Serialize};

pub use self::store::{EngineStore, StoreRef};
use crate::feed::as_record;
use crate::state_machine::{
    CommandCodec, CommandEncoding, CommandFilter, DrivenStore, ReplicatedState, Replies, Seen,
    check_import, copy_files,
};

type Open<S> = dyn Fn(&Path) -> Result<S, StoreError> + Send + Sync;

/// An engine's own [`StateStore`] as the state of a node: `Node<Engine<Database>>`.
///
/// The engine executes transactions on the primary, and logs their redo with
/// [`PrimaryGuard::append`](crate::PrimaryGuard::append). Mirrors get those bytes in
/// [`StateStore::apply`]: each append as one record, in order, and only after the store's applied
/// LSN. Such a node has no commands, so it forwards no writes, and its change feed has the records.
///
/// ```
/// # use outrigger_node::{Engine, Node, NodeConfig};
/// # use outrigger_replica::PairStore as Database;
/// # async fn run(config: NodeConfig, redo: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::<Engine<Database>>::open_with(config, Engine::new(Database::open)).await?;
///
/// let primary = node.primary().await?;
/// let commit = primary.append(redo)?;
/// println!("the record ends at LSN {}", commit.end());
///
/// if commit.committed().await.is_committed() {
///     println!("every later primary has it");
/// }
/// # Ok(()) }
/// ```
pub struct Engine<S> {
    open: Arc<Open<S>>,
}

impl<S: StateStore> Engine<S> {
    /// Takes the function that opens the store in a directory, at its latest checkpoint.
    ///
    /// The directory exists and belongs to the store, except for names that begin with
    /// `outrigger-`. It is empty at the first start, except for those and for the
    /// `lost+found` of a disk of its own. It may also hold the files of a
    /// [snapshot](StateStore::snapshot), or those of [`NodeConfig::import`](crate::NodeConfig::import),
    /// which must open at LSN zero.
    ///
    /// A running node calls `open` too, and repeats the call after [`StoreError::TryAgain`].
    pub fn new(open: impl Fn(&Path) -> Result<S, StoreError> + Send + Sync + 'static) -> Self {
        Self { open: Arc::new(open) }
    }

    pub(crate) fn open(&self, dir: &Path) -> Result<S, StoreError> {
        (self.open)(dir)
    }
}

impl<S> Clone for Engine<S> {
    fn clone(&self) -> Self {
        Self { open: Arc::clone(&self.open) }
    }
}

impl<S> fmt::Debug for Engine<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

/// The command of an [`Engine`]. It has no value, so `write` cannot be called.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum NoCommand {}

impl<S: StateStore + 'static> ReplicatedState for Engine<S> {
    type Command = NoCommand;
    type Reply = ();
    type Change = Record;
    type Options = Self;
    type View = S;
    type Store = EngineStore<S>;
    type Reader = StoreRef<S>;

    const HAS_COMMANDS: bool = false;
    const CODEC: CommandCodec<NoCommand, ()> = CommandCodec::new(CommandEncoding::Postcard);

    fn open_store(dir: &Path, engine: &Arc<Self>) -> Result<EngineStore<S>, StoreError> {
        make_dir(dir)?;
        let open = Arc::clone(&engine.open);
        let dir = dir.to_owned();
        EngineStore::open(move || open(&dir))
    }

    fn import(from: &Path, dir: &Path, at: Lsn, engine: &Self) -> Result<(), StoreError> {
        copy_files(from, dir)?;
        check_import(dir, |empty| engine.open(empty).map(drop))?;

        let store = engine.open(dir)?;
        if store.applied() != Lsn::ZERO {
            return Err(StoreError::other(format_args!(
                "the store is at LSN {} of another log, and must be at zero",
                store.applied()
            )));
        }

        store.advance(at);
        let checkpointed = store.checkpoint()?;
        if checkpointed != at {
            return Err(StoreError::other(format_args!(
                "the store was advanced to LSN {at}, but its checkpoint is at {checkpointed}"
            )));
        }
        Ok(())
    }

    fn keep_locked(store: &mut EngineStore<S>, lock: Arc<DirLock>) {
        store.lock = Some(lock);
    }

    fn driven(store: Arc<EngineStore<S>>, _: Arc<CommandFilter>) -> Arc<dyn DrivenStore> {
        store
    }

    fn reader(store: &Arc<EngineStore<S>>, replica: &Replica) -> Option<StoreRef<S>> {
        store.for_reader(|| replica.serving_epoch())
    }

    fn read<T>(
        _: &EngineStore<S>,
        reader: &StoreRef<S>,
        look: impl FnOnce(&S) -> T,
    ) -> Result<T, StoreError> {
        Ok(look(reader))
    }

    fn seen(reader: &StoreRef<S>, replica: &Replica) -> Seen {
        StoreRef::seen(reader, replica)
    }

    fn replies(store: &EngineStore<S>) -> &Replies<()> {
        &store.replies
    }

    fn were_skipped(_: &EngineStore<S>, ends: &[Lsn]) -> Option<Vec<bool>> {
        Some(vec![false; ends.len()])
    }

    fn change_of(record: &Record) -> Result<(Option<SystemTime>, Record), StoreError> {
        Ok((None, as_record(record)))
    }
}
