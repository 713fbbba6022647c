//! openraft's log storage on [`outrigger_wal::Wal`].
//!
//! Every change is a record, and opening the store replays them. That includes the removal of a
//! suffix, because a real truncation would also remove the votes that were saved in between.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader, RaftTypeConfig};
use outrigger_wal::{Lsn, Reader, Wal, WalOptions};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The log and the vote of one Raft node. Clones share them.
#[derive(Clone)]
pub struct LogStore<C: RaftTypeConfig> {
    wal: Wal,
    state: Arc<Mutex<State<C>>>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Opens the log in `dir`, and reads all of it to find the entries.
    ///
    /// # Errors
    /// Those of [`Wal::open`], and records that cannot be read or decoded.
    pub fn open(dir: &Path, options: &WalOptions) -> io::Result<Self> {
        let wal = Wal::open(dir, options).map_err(io::Error::other)?;
        let start = wal.start_lsn().map_err(io::Error::other)?;

        let mut state = State::default();
        for record in wal.reader(start).map_err(io::Error::other)?.durable() {
            let record = record.map_err(io::Error::other)?;
            state.apply(record.lsn, Change::decode(&record.body)?);
        }
        Ok(Self { wal, state: Arc::new(Mutex::new(state)) })
    }

    /// Makes a change, which is visible at once but not durable yet.
    fn change(&self, change: Change<C>) -> io::Result<Range<Lsn>> {
        let body = postcard::to_vec(&change).map_err(io::Error::other)?;

        let mut state = self.state.lock();
        let range = self.wal.append(&body).map_err(io::Error::other)?;
        state.pending = state.pending.split_off(&self.wal.durable());
        state.pending.insert(range.start, body);
        state.apply(range.start, change);
        Ok(range.start..range.end)
    }

    async fn change_durably(&self, change: Change<C>) -> io::Result<Range<Lsn>> {
        let range = self.change(change)?;
        self.wal.wait_durable(range.end).await.map_err(io::Error::other)?;
        Ok(range)
    }

    fn metadata(&self) -> Metadata<C> {
        self.state.lock().metadata.clone()
    }

    /// Reads the durable record at `lsn`. Entries mostly follow each other, so the reader of the
    /// previous one is tried first.
    fn read(&self, previous: &mut Option<Reader>, lsn: Lsn) -> io::Result<Change<C>> {
        if let Some(reader) = previous
            && let Some(record) = reader.next_ref().map_err(io::Error::other)?
            && record.lsn == lsn
        {
            return Change::decode(record.body);
        }

        let reader = previous.insert(self.wal.reader(lsn).map_err(io::Error::other)?);
        Change::decode(&reader.next_blocking().map_err(io::Error::other)?.body)
    }
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<C>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        // The lock keeps a purge from recycling these entries while they are read.
        let state = self.state.lock();
        let mut reader = None;
        let mut entries = Vec::new();

        for (index, (lsn, _)) in state.entries.range(range) {
            let change = match state.pending.get(lsn) {
                Some(body) => Change::decode(body)?,
                None => self.read(&mut reader, *lsn)?,
            };
            let Change::Append(entry) = change else {
                return Err(io::Error::other(format!("entry {index} is not at LSN {lsn}")));
            };
            entries.push(entry);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(self.metadata().vote)
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let state = self.state.lock();
        let purged = state.metadata.purged.clone();
        let last = state.entries.values().next_back().map(|(_, id)| id.clone());
        Ok(LogState { last_log_id: last.or(purged.clone()), last_purged_log_id: purged })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        let metadata = Metadata { vote: Some(vote.clone()), ..self.metadata() };
        self.change_durably(Change::Set(metadata)).await?;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        // Waiting would add a sync to every commit. A crash may therefore lose the latest value, so
        // call `Raft::wait_for_recovery` before you serve reads.
        self.change(Change::Set(Metadata { committed, ..self.metadata() }))?;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(self.metadata().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<C>> + Send,
    {
        for entry in entries {
            self.change(Change::Append(entry))?;
        }

        // Raft goes on meanwhile, so that its next appends can share a sync.
        let durable = self.wal.wait_durable(self.wal.end());
        tokio::spawn(async move {
            flushed.io_completed(durable.await.map(drop).map_err(io::Error::other));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        let index = last.map_or(0, |id| id.index + 1);
        self.change_durably(Change::RemoveFrom { index }).await?;
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<C>) -> io::Result<()> {
        // ORDER: this saves the vote again, before the segment with its old copy is recycled.
        let metadata = Metadata { purged: Some(last), ..self.metadata() };
        let saved = self.change_durably(Change::Set(metadata)).await?;

        let state = self.state.lock();
        let oldest = state.entries.values().map(|(lsn, _)| *lsn).fold(saved.start, Lsn::min);
        self.wal.recycle_below(oldest).map_err(io::Error::other)?;
        Ok(())
    }
}

/// The body of a record.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
enum Change<C: RaftTypeConfig> {
    Append(EntryOf<C>),
    RemoveFrom { index: u64 },
    Set(Metadata<C>),
}

impl<C: RaftTypeConfig> Change<C> {
    fn decode(body: &[u8]) -> io::Result<Self> {
        postcard::from_bytes(body).map_err(io::Error::other)
    }
}

/// Always saved as a whole, so that only its latest record is needed.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct Metadata<C: RaftTypeConfig> {
    vote: Option<VoteOf<C>>,
    committed: Option<LogIdOf<C>>,
    purged: Option<LogIdOf<C>>,
}

#[derive(Default)]
struct State<C: RaftTypeConfig> {
    metadata: Metadata<C>,
    /// The record and the id of each entry, by Raft's index.
    entries: BTreeMap<u64, (Lsn, LogIdOf<C>)>,
    /// Records that may not be durable yet. A [`Reader`] does not return those, but a leader sends
    /// an entry to its followers while its own disk is still writing it.
    pending: BTreeMap<Lsn, Vec<u8>>,
}

impl<C: RaftTypeConfig> State<C> {
    fn apply(&mut self, lsn: Lsn, change: Change<C>) {
        match change {
            Change::Append(entry) => {
                self.entries.insert(entry.index(), (lsn, entry.log_id()));
            }
            Change::RemoveFrom { index } => {
                self.entries.split_off(&index);
            }
            Change::Set(metadata) => {
                if let Some(purged) = &metadata.purged {
                    self.entries = self.entries.split_off(&(purged.index + 1));
                }
                self.metadata = metadata;
            }
        }
    }
}

#[cfg(test)]
mod test_state;
#[cfg(test)]
mod tests;
