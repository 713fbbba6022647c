//! The state on disk: PostgreSQL's segments under their own names, and a small file beside them.
//!
//! A command is durable in the group's log before it is applied, so segments are written without a
//! sync. After a crash they may hold later bytes than the small file knows of. That is harmless,
//! because the bytes of whole records never change, and the replay writes the same ones again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use crc32c::crc32c;
use outrigger::OnDiskStateMachine;
use outrigger::store::{KeyRange, Pairs, StoreError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::{Command, Log, Receipt, Refusal, Scanner, State, take};

type Result<T, E = StoreError> = std::result::Result<T, E>;

const STATE_FILE: &str = "state";
const READ_BYTES: u64 = 256 << 10;
/// How much of the latest log the node's checks read. A snapshot is checked too, and must not take
/// long, so older segments are checked only on their way to the archive.
const CHECKED_BYTES: u64 = 1 << 30;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Committed {
    state: State,
    node_pairs: BTreeMap<Bytes, Bytes>,
}

#[derive(Default)]
pub(crate) struct Store {
    dir: PathBuf,
    committed: Arc<Mutex<Committed>>,
    open_segment: Mutex<Option<(PathBuf, File)>>,
    unsynced: Mutex<BTreeSet<PathBuf>>,
    /// Held by a sync, which removes trimmed files, and by a snapshot, which needs them.
    removing: Mutex<()>,
}

impl Store {
    pub(crate) fn state(&self) -> State {
        self.committed.lock().state.clone()
    }

    pub(crate) fn segments(&self) -> Result<Segments, Refusal> {
        let State { generation, log, .. } = self.state();
        let dir = log_dir(&self.dir, generation);
        Ok(Segments { dir, generation, log: log.ok_or(Refusal::NoLog)? })
    }

    /// Writes what an accepted command has added to a log that was on `earlier_timeline`.
    fn write(&self, state: &State, command: &Command, earlier_timeline: u32) -> io::Result<()> {
        let Some(log) = &state.log else { return Ok(()) };
        let dir = log_dir(&self.dir, state.generation);
        let (system, history) = (log.source.system, &log.source.history);
        for (name, text) in history.files(earlier_timeline, log.timeline()) {
            write_file(&dir.join(&name), text.as_bytes())?;
            self.unsynced.lock().insert(dir.join(name));
        }
        let &Command::Append { mut position, ref bytes, .. } = command else { return Ok(()) };
        let (mut bytes, mut open) = (&**bytes, self.open_segment.lock());
        while !bytes.is_empty() {
            let file_before = |it| system.file_name(history.timeline_before(it), position);
            let (path, segment) = (dir.join(file_before(position + 1)), system.segment(position));
            let file = match open.take() {
                Some((open_path, file)) if open_path == path => file,
                _ => open_sized(&path, system.segment_bytes)?,
            };
            let (branches, offset) = (history.before(position + 1), position - segment.start);
            if offset > 0 && branches.last().is_some_and(|it| it.begin == position) {
                // As in PostgreSQL, the first segment of a timeline begins with its parent's log.
                let mut prefix = File::open(dir.join(file_before(position)))?.take(offset);
                io::copy(&mut prefix, &mut open_sized(&path, system.segment_bytes)?)?;
            }
            let child = history.branches.get(branches.len()).map_or(u64::MAX, |it| it.begin);
            let part = take(&mut bytes, child.min(segment.end) - position);
            file.write_all_at(part, offset)?;
            position += part.len() as u64;
            self.unsynced.lock().insert(path.clone());
            *open = Some((path, file));
        }
        Ok(())
    }

    fn save(&self) -> io::Result<()> {
        let _removing = self.removing.lock();
        // ORDER: the state is read first, so the list has every file that it relies on.
        let committed = self.committed.lock().clone();
        let files = std::mem::take(&mut *self.unsynced.lock());
        for path in BTreeSet::from_iter(files.iter().flat_map(|file| file.ancestors().take(3))) {
            // The kernel drops what it could not write, so not even a full disk is tried again.
            File::open(path).and_then(|file| file.sync_all()).map_err(io::Error::other)?;
        }
        let next = self.dir.join(STATE_FILE).with_extension("new");
        write_state(&next, &committed)?.sync_all()?;
        fs::rename(next, self.dir.join(STATE_FILE))?;
        // ORDER: no file is removed while a restart could find a state that needs it.
        File::open(&self.dir)?.sync_all()?;
        let State { log: Some(log), generation, .. } = committed.state else { return Ok(()) };
        let dir = log_dir(&self.dir, generation);
        let mut trimmed = list(&dir)?.into_iter().filter(|it| ends_by(it, &log, log.start));
        trimmed.try_for_each(|entry| fs::remove_file(entry.path()))
    }

    /// Files that no longer change are linked, so a snapshot takes little time and space.
    fn copy_to(&self, target: &Path) -> io::Result<()> {
        let _removing = self.removing.lock();
        let committed = self.committed.lock().clone();
        let State { generation: latest, ref log, .. } = committed.state;
        for generation in 0..=latest {
            let to = log_dir(target, generation);
            make_dir(&to)?;
            for file in list(&log_dir(&self.dir, generation))? {
                let is_finished = log.iter().any(|log| ends_by(&file, log, log.end()));
                let (is_linked, from) = (generation < latest || is_finished, file.path());
                let to = to.join(file.file_name());
                if is_linked { fs::hard_link(from, to) } else { fs::copy(from, to).map(drop) }?;
            }
        }
        write_state(&target.join(STATE_FILE), &committed).map(drop)
    }
}

impl OnDiskStateMachine for Store {
    type Command = Command;
    type Reply = Result<Receipt, Refusal>;
    type Options = ();
    /// The store, and what it will hold after the commit.
    type Transaction<'a> = (&'a Self, Committed);

    fn open(dir: &Path, (): &()) -> Result<Self> {
        let path = dir.join(STATE_FILE);
        let committed = read_state(&path).map_err(|error| StoreError::io(&path, "read", &error))?;
        Ok(Self { dir: dir.to_owned(), committed: Arc::new(committed.into()), ..Self::default() })
    }

    fn begin(&self) -> Result<Self::Transaction<'_>> {
        Ok((self, self.committed.lock().clone()))
    }

    fn apply((store, next): &mut Self::Transaction<'_>, command: Command) -> Result<Self::Reply> {
        let (timeline, state) = (next.state.log().map_or(0, Log::timeline), &mut next.state);
        let reply = state.apply(&command);
        let written = if reply.is_ok() { store.write(state, &command, timeline) } else { Ok(()) };
        written.map(|()| reply).map_err(|error| StoreError::io(&store.dir, "write", &error))
    }

    fn put((_, next): &mut Self::Transaction<'_>, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        next.node_pairs.remove(key);
        next.node_pairs.extend(value.map(|value| (key.to_vec().into(), value.to_vec().into())));
        Ok(())
    }

    fn commit(&self, (_, next): Self::Transaction<'_>) -> Result<()> {
        *self.committed.lock() = next;
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.save().map_err(|error| StoreError::io(&self.dir, "sync", &error))
    }

    /// Each recent segment has an empty pair that is checked when it is read. That is how the node
    /// finds bit rot, and rebuilds a mirror that has it.
    fn pairs(&self, range: &KeyRange) -> Result<Pairs> {
        let Committed { state, node_pairs: mut pairs } = self.committed.lock().clone();
        let encoded = postcard::to_stdvec(&state).map_err(StoreError::other)?;
        pairs.insert("state".into(), encoded.into());
        pairs.retain(|key, _| range.contains(key));
        let (pairs, range) = (pairs.into_iter().map(Ok), range.clone());
        let Ok(segments) = self.segments() else { return Ok(Box::new(pairs)) };
        let (log, latest) = (&segments.log, Arc::clone(&self.committed));
        let (size, end) = (log.source.system.segment_bytes, log.end());
        let numbers = log.start.max(end.saturating_sub(CHECKED_BYTES)) / size..end.div_ceil(size);
        Ok(Box::new(pairs.chain(numbers.filter_map(move |number| {
            let (key, start) = (Bytes::from(format!("wal {number:016X}")), number * size);
            let is_kept = |_: &_| latest.lock().state.log().is_ok_and(|log| start >= log.start);
            let error = range.contains(&key).then(|| segments.check(start))?.err().filter(is_kept);
            let error = error.map(|error| StoreError::io(&segments.path(start), "check", &error));
            Some(error.map_or(Ok((key, Bytes::new())), Err))
        }))))
    }

    fn file_snapshot(&self) -> Option<impl FnOnce(&Path) -> Result<()>> {
        Some(|to: &Path| self.copy_to(to).map_err(|error| StoreError::io(to, "copy", &error)))
    }
}

/// The files of the log as it was at one moment.
#[derive(Clone)]
pub(crate) struct Segments {
    pub(crate) dir: PathBuf,
    pub(crate) generation: u32,
    pub(crate) log: Log,
}

impl Segments {
    pub(crate) fn path(&self, position: u64) -> PathBuf {
        self.dir.join(self.log.file_name(position))
    }

    /// Reads the first part of a range. It ends with a page or with the range, as standbys expect.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let length = range.end.min((range.start + 1).next_multiple_of(READ_BYTES)) - range.start;
        let mut bytes = vec![0; length.try_into().map_err(io::Error::other)?];
        let offset = range.start % self.log.source.system.segment_bytes;
        let (path, gap) = (self.path(range.start), "a segment is missing");
        path.try_exists()?.then_some(()).ok_or(io::Error::new(ErrorKind::InvalidData, gap))?;
        File::open(path)?.read_exact_at(&mut bytes, offset).map(|()| bytes)
    }

    /// Checks the pages of the segment at `start`, and the records that begin in it.
    pub(crate) fn check(&self, start: u64) -> io::Result<()> {
        let (system, log_end) = (self.log.source.system, self.log.end());
        let (mut scan, end) = (Scanner::new(system, start), system.segment(start).end.min(log_end));
        while scan.whole() < end && !(scan.is_in_remainder() && scan.received() >= end) {
            let bytes = Some(self.read(scan.received()..log_end)?).filter(|it| !it.is_empty());
            let fed = scan.feed(&bytes.ok_or(ErrorKind::UnexpectedEof)?, self.log.timeline());
            fed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        }
        Ok(())
    }
}

fn log_dir(dir: &Path, generation: u32) -> PathBuf {
    dir.join(format!("wal-{generation}"))
}

fn list(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    if dir.try_exists()? { fs::read_dir(dir)?.collect() } else { Ok(Vec::new()) }
}

fn ends_by(file: &fs::DirEntry, log: &Log, position: u64) -> bool {
    let segment = log.source.system.segment_of_file(&file.file_name().to_string_lossy());
    segment.is_some_and(|segment| segment.end <= position)
}

fn make_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Opens or creates a file, and keeps what it has within `length`.
fn open_sized(path: &Path, length: u64) -> io::Result<File> {
    path.parent().map_or(Ok(()), make_dir)?;
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.set_len(length).map(|()| file)
}

pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = open_sized(path, bytes.len() as u64)?;
    file.write_all_at(bytes, 0).map(|()| file)
}

fn write_state(path: &Path, committed: &Committed) -> io::Result<File> {
    let mut bytes = postcard::to_stdvec(committed).map_err(io::Error::other)?;
    bytes.extend(crc32c(&bytes).to_le_bytes());
    write_file(path, &bytes)
}

fn read_state(path: &Path) -> io::Result<Committed> {
    if !path.try_exists()? {
        return Ok(Committed::default());
    }
    let bytes = fs::read(path)?;
    let checked = bytes.split_last_chunk().filter(|(it, sum)| crc32c(it).to_le_bytes() == **sum);
    postcard::from_bytes(checked.ok_or(ErrorKind::InvalidData)?.0).map_err(io::Error::other)
}
