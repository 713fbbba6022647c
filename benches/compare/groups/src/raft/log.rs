//! The log that a user of openraft would pick: the crate `raft-log`, by the same author.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::alias::{EntryOf, EntryPayloadOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{Entry, LogState, OptionalSend, RaftLogReader};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use raft_log::{Callback, RaftLog, Types};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::TypeConfig;

/// How long the log collects queued entries before it syncs. It takes at least what has queued up
/// during the last sync.
const COLLECT: Duration = Duration::from_micros(20);

#[derive(Clone)]
pub(crate) struct LogStore(Arc<Mutex<RaftLog<LogTypes>>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LogTypes;

/// A value in the log, encoded by `postcard`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stored<T>(T);

/// Who waits until a write to the log is durable.
enum Waiter {
    Append(IOFlushed<TypeConfig>),
    Call(oneshot::Sender<io::Result<()>>),
}

impl Types for LogTypes {
    type LogId = Stored<LogIdOf<TypeConfig>>;
    type LogPayload = Stored<EntryPayloadOf<TypeConfig>>;
    type Vote = Stored<VoteOf<TypeConfig>>;
    type Callback = Waiter;
    type UserData = u64;

    fn log_index(log_id: &Self::LogId) -> u64 {
        log_id.0.index
    }

    fn payload_size(_: &Self::LogPayload) -> u64 {
        size_of::<Self::LogPayload>() as u64
    }
}

impl<T: Serialize> Encode for Stored<T> {
    fn encode<W: Write>(&self, writer: W) -> io::Result<usize> {
        postcard::to_vec(&self.0).map_err(io::Error::other)?.encode(writer)
    }
}

impl<T: DeserializeOwned> Decode for Stored<T> {
    fn decode<R: Read>(reader: R) -> io::Result<Self> {
        let bytes = Vec::<u8>::decode(reader)?;
        postcard::from_bytes(&bytes).map(Self).map_err(io::Error::other)
    }
}

impl Callback for Waiter {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Append(flushed) => flushed.io_completed(result),
            // The caller may have gone away.
            Self::Call(caller) => drop(caller.send(result)),
        }
    }
}

impl LogStore {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut config = raft_log::Config::new(dir.display());
        config.wal.flush_batch_wait = Some(COLLECT);
        Ok(Self(Arc::new(Mutex::new(RaftLog::open(Arc::new(config))?))))
    }

    fn lock(&self) -> io::Result<MutexGuard<'_, RaftLog<LogTypes>>> {
        self.0.lock().map_err(|error| io::Error::other(error.to_string()))
    }

    /// Writes to the log, and returns when that is durable.
    async fn write<T>(
        &self,
        write: impl FnOnce(&mut RaftLog<LogTypes>) -> io::Result<T>,
    ) -> io::Result<()> {
        let (caller, flushed) = oneshot::channel();
        {
            let mut log = self.lock()?;
            write(&mut log)?;
            log.flush(true, Some(Waiter::Call(caller)))?;
        }
        flushed.await.map_err(io::Error::other)?
    }
}

pub(super) fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<TypeConfig>>> {
        let Range { start, end } = indexes(&range);
        let entry = |(Stored(log_id), Stored(payload))| Entry { log_id, payload };
        self.lock()?.read(start, end).map(|stored| stored.map(entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        Ok(self.lock()?.log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = self.lock()?;
        let last = log.log_state().last();
        let purged = log.log_state().purged();
        Ok(LogState {
            last_log_id: last.map(|last| last.0),
            last_purged_log_id: purged.map(|purged| purged.0),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        self.write(|log| log.save_vote(Stored(*vote))).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let stored = |entry: EntryOf<TypeConfig>| (Stored(entry.log_id), Stored(entry.payload));
        let mut log = self.lock()?;
        log.append(entries.into_iter().map(stored))?;
        log.flush(true, Some(Waiter::Append(flushed)))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.write(|log| log.truncate(last.map_or(0, |last| last.index + 1))).await
    }

    async fn purge(&mut self, last: LogIdOf<TypeConfig>) -> io::Result<()> {
        self.write(|log| log.purge(Stored(last))).await
    }
}
