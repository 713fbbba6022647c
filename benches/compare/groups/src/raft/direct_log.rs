//! A log for openraft that writes as Outrigger's does: whatever has queued up goes into one direct,
//! durable write, with a checksum, over space that was written before.
//!
//! It does nothing else. Entries are read from memory, the file is reused without regard for what it
//! holds, and there is no recovery. A real log can only be slower.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::RangeBounds;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use rustix::fs::{Mode, OFlags};

use super::TypeConfig;
use super::log::indexes;

const PAGE_BYTES: usize = 4096;
const FILE_BYTES: usize = 32 << 20;

#[derive(Clone)]
pub(crate) struct DirectLog {
    memory: Arc<Mutex<Memory>>,
    queue: mpsc::Sender<Append>,
}

#[derive(Default)]
struct Memory {
    /// Nothing is purged, so an entry's index is its position.
    entries: Vec<EntryOf<TypeConfig>>,
    vote: Option<VoteOf<TypeConfig>>,
}

struct Append {
    bytes: Vec<u8>,
    flushed: IOFlushed<TypeConfig>,
}

impl DirectLog {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::DIRECT | OFlags::DSYNC;
        let file = File::from(rustix::fs::open(dir.join("log"), flags, Mode::RUSR | Mode::WUSR)?);
        let mut memory = vec![0; FILE_BYTES + PAGE_BYTES];
        file.write_all_at(aligned(&mut memory), 0)?;

        let (queue, queued) = mpsc::channel();
        std::thread::spawn(move || write_queued(&file, aligned(&mut memory), &queued));
        Ok(Self { memory: Arc::default(), queue })
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    &mut memory[start..start + FILE_BYTES]
}

fn write_queued(file: &File, buffer: &mut [u8], queued: &mpsc::Receiver<Append>) {
    let mut at = 0;
    while let Ok(first) = queued.recv() {
        let appends = Vec::from_iter(std::iter::once(first).chain(queued.try_iter()));
        let mut end = size_of::<u32>();
        for Append { bytes, .. } in &appends {
            buffer[end..end + bytes.len()].copy_from_slice(bytes);
            end += bytes.len();
        }

        let (checksum, payload) = buffer[..end].split_at_mut(size_of::<u32>());
        checksum.copy_from_slice(&crc32fast::hash(payload).to_le_bytes());

        let block = &buffer[..end.next_multiple_of(PAGE_BYTES)];
        if at + block.len() > FILE_BYTES {
            at = 0;
        }
        let written = file.write_all_at(block, at as u64).map_err(|error| error.kind());
        at += block.len();

        for Append { flushed, .. } in appends {
            flushed.io_completed(written.map_err(io::Error::from));
        }
    }
}

impl RaftLogReader<TypeConfig> for DirectLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<TypeConfig>>> {
        let range = indexes(&range);
        let entries = &self.lock().entries;
        let end = entries.len().min(range.end as usize);
        Ok(entries[end.min(range.start as usize)..end].to_vec())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for DirectLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_log_id = self.lock().entries.last().map(|last| last.log_id);
        Ok(LogState { last_log_id, last_purged_log_id: None })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        let bytes = postcard::to_vec(&entries).map_err(io::Error::other)?;
        self.lock().entries.extend(entries);
        self.queue.send(Append { bytes, flushed }).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<TypeConfig>>) -> io::Result<()> {
        self.lock().entries.truncate(last.map_or(0, |last| last.index as usize + 1));
        Ok(())
    }

    async fn purge(&mut self, _: LogIdOf<TypeConfig>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
