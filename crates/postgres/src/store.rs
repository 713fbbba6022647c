//! The state on disk: PostgreSQL's segments under their own names, and a small file beside them.
//!
//! A command is durable in the group's log before it is applied, so segments are written without a
//! sync. After a crash they may hold later bytes than the small file knows of. That is harmless,
//! because the bytes of whole records never change, and the replay writes the same ones again.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crc32c::crc32c;
use outrigger::OnDiskStateMachine;
use outrigger::store::{FingerprintJob, NodeEntries, StoreError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::{Command, Log, Receipt, Refusal, Scanner, Server, State, Waiting, take};
use crate::version;

type Result<T, E = StoreError> = std::result::Result<T, E>;

const STATE_FILE: &str = "state";
/// The state file has this, its version, the encoded [`Committed`], from version 2 on the encoded
/// [`Waiting`], and a checksum of all that.
const STATE_MAGIC: &[u8] = b"outrigger-pg";
/// The archiver's directory beside the segments. It is no part of the state.
pub(crate) const ARCHIVE_STATUS: &str = "archive_status";
const READ_BYTES: u64 = 256 << 10;
/// How much of the latest log the node's checks read. A snapshot is checked too, and must not take
/// long, so older segments are checked only on their way to the archive.
const CHECKED_BYTES: u64 = 1 << 30;

/// The content of the state file.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Committed {
    state: State,
    /// What the library keeps in the store for itself.
    node_entries: NodeEntries,
}

#[derive(Default)]
pub(crate) struct Store {
    dir: PathBuf,
    committed: Mutex<Committed>,
    /// The segment that was written last, which the next command most likely continues.
    open_segment: Mutex<Option<OpenSegment>>,
    /// The files that were written since the last sync.
    unsynced: Mutex<BTreeSet<PathBuf>>,
    /// Held by a sync, which removes trimmed files, and by a snapshot, which needs them.
    removing: Mutex<()>,
}

struct OpenSegment {
    path: PathBuf,
    file: File,
}

pub(crate) struct Transaction<'a> {
    store: &'a Store,
    /// What the store will hold after the commit.
    next: Committed,
}

impl Store {
    pub(crate) fn state(&self) -> State {
        self.committed.lock().state.clone()
    }

    pub(crate) fn segments(&self) -> Result<Segments, Refusal> {
        let State { resets, log, .. } = self.state();
        let dir = log_dir(&self.dir, resets);
        Ok(Segments { dir, resets, log: log.ok_or(Refusal::NoLog)? })
    }

    /// Writes what an accepted command has added to a log that was on `earlier_timeline`.
    fn write(&self, state: &State, command: &Command, earlier_timeline: u32) -> io::Result<()> {
        let Some(log) = &state.log else { return Ok(()) };
        let dir = log_dir(&self.dir, state.resets);

        for (name, text) in log.source.history.files(earlier_timeline, log.timeline()) {
            let path = dir.join(name);
            write_file(&path, text.as_bytes())?;
            self.unsynced.lock().insert(path);
        }

        if let Command::Append { position, bytes, .. }
        | Command::AppendByMagic { position, bytes, .. } = command
        {
            self.write_segments(&dir, &log.source, *position, bytes)?;
        }
        Ok(())
    }

    /// Writes bytes of the log, with a new file for each segment and each timeline.
    fn write_segments(
        &self,
        dir: &Path,
        source: &Server,
        mut position: u64,
        mut bytes: &[u8],
    ) -> io::Result<()> {
        let Server { system, history, .. } = source;
        let mut open_segment = self.open_segment.lock();

        while !bytes.is_empty() {
            let timeline = history.timeline_before(position + 1);
            let path = dir.join(system.file_name(timeline, position));
            let file = match open_segment.take() {
                Some(open) if open.path == path => open.file,
                _ => open_sized(&path, system.segment_bytes)?,
            };

            // As in PostgreSQL, the first segment of a timeline begins with its parent's log.
            let segment = system.segment(position);
            let offset = position - segment.start;
            let previous_timeline = history.timeline_before(position);
            if offset > 0 && previous_timeline != timeline {
                let parent = File::open(dir.join(system.file_name(previous_timeline, position)))?;
                io::copy(&mut parent.take(offset), &mut open_sized(&path, system.segment_bytes)?)?;
            }

            let file_end = match history.branches.iter().find(|branch| branch.begin > position) {
                Some(child) => child.begin.min(segment.end),
                None => segment.end,
            };
            let part = take(&mut bytes, file_end - position);
            file.write_all_at(part, offset)?;
            position += part.len() as u64;

            self.unsynced.lock().insert(path.clone());
            *open_segment = Some(OpenSegment { path, file });
        }
        Ok(())
    }

    /// Makes the committed state durable, and then removes the segments that it has trimmed.
    fn save(&self) -> io::Result<()> {
        let _removing = self.removing.lock();

        // ORDER: the state is read first, so the sync covers every file that it relies on.
        let committed = self.committed.lock().clone();
        self.sync_written_files()?;

        let path = self.dir.join(STATE_FILE);
        let temporary = path.with_extension("new");
        write_state(&temporary, &committed)?.sync_all()?;
        fs::rename(temporary, path)?;

        // ORDER: no file is removed while a restart could find a state that needs it.
        File::open(&self.dir)?.sync_all()?;
        self.remove_trimmed(&committed.state)
    }

    fn sync_written_files(&self) -> io::Result<()> {
        let files = std::mem::take(&mut *self.unsynced.lock());

        // A file and the directory of its log may be new, so both directories above it count too.
        let paths: BTreeSet<&Path> =
            files.iter().flat_map(|file| file.ancestors().take(3)).collect();
        for path in paths {
            // The kernel drops what it could not write. Hiding the kind of the error keeps the node
            // from trying again, as it otherwise would on a full disk.
            File::open(path).and_then(|file| file.sync_all()).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn remove_trimmed(&self, state: &State) -> io::Result<()> {
        let Some(log) = &state.log else { return Ok(()) };

        for file in list(&log_dir(&self.dir, state.resets))? {
            if ends_by(&file, log, log.start) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Writes a snapshot. Files that no longer change are linked, which takes little time or space.
    fn write_copy(&self, target: &Path) -> io::Result<()> {
        let _removing = self.removing.lock();
        let committed = self.committed.lock().clone();
        let state = &committed.state;

        for resets in 0..=state.resets {
            let is_set_aside = resets < state.resets;
            let target_dir = log_dir(target, resets);
            make_dir(&target_dir)?;

            for file in list(&log_dir(&self.dir, resets))? {
                if file.file_name() == ARCHIVE_STATUS {
                    continue;
                }

                let is_finished = state.log().is_ok_and(|log| ends_by(&file, log, log.end()));
                let copy = target_dir.join(file.file_name());
                if is_set_aside || is_finished {
                    fs::hard_link(file.path(), copy)?;
                } else {
                    fs::copy(file.path(), copy)?;
                }
            }
        }

        write_state(&target.join(STATE_FILE), &committed)?;
        Ok(())
    }
}

impl OnDiskStateMachine for Store {
    type Command = Command;
    type Reply = Result<Receipt, Refusal>;
    type Options = ();
    type Transaction<'a> = Transaction<'a>;

    const APPLIES_INLINE: bool = true;

    fn open(dir: &Path, (): &()) -> Result<Self> {
        let committed = read_state(&dir.join(STATE_FILE))?;
        Ok(Self { dir: dir.to_owned(), committed: committed.into(), ..Self::default() })
    }

    fn begin(&self) -> Result<Self::Transaction<'_>> {
        Ok(Transaction { store: self, next: self.committed.lock().clone() })
    }

    fn apply(transaction: &mut Self::Transaction<'_>, command: Command) -> Result<Self::Reply> {
        let Transaction { store, next } = transaction;
        let earlier_timeline = next.state.log().map_or(0, Log::timeline);

        let reply = next.state.apply(&command);
        if reply.is_ok() {
            store
                .write(&next.state, &command, earlier_timeline)
                .map_err(|error| StoreError::io(&store.dir, "write", &error))?;
        }
        Ok(reply)
    }

    fn set_node_entry(
        transaction: &mut Self::Transaction<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<()> {
        let entries = &mut transaction.next.node_entries;
        match value {
            Some(value) => entries.insert(key.to_vec(), value.to_vec()),
            None => entries.remove(key),
        };
        Ok(())
    }

    fn commit(&self, transaction: Self::Transaction<'_>) -> Result<()> {
        *self.committed.lock() = transaction.next;
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.save().map_err(|error| StoreError::io(&self.dir, "sync", &error))
    }

    fn node_entries(&self) -> Result<NodeEntries> {
        Ok(self.committed.lock().node_entries.clone())
    }

    fn copy_to(&self, dir: &Path) -> Result<()> {
        self.write_copy(dir).map_err(|error| StoreError::io(dir, "copy", &error))
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>> {
        let state = self.state();
        let mut bytes = postcard::to_vec(&state).map_err(StoreError::other)?;
        bytes.extend(encode_waiting(&state).map_err(StoreError::other)?);
        Ok(Some(FingerprintJob::new(move |fingerprint| fingerprint.add(bytes))))
    }

    /// Checks the recent segments. That is how the node finds bit rot, and rebuilds a mirror that
    /// has it.
    fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<()> {
        let Ok(segments) = self.segments() else { return Ok(()) };
        let log = &segments.log;
        let segment_bytes = log.source.system.segment_bytes;
        let checked_from = log.start.max(log.end().saturating_sub(CHECKED_BYTES));

        for number in checked_from / segment_bytes..log.end().div_ceil(segment_bytes) {
            let start = number * segment_bytes;

            // A segment may be trimmed and removed meanwhile, which is no corruption.
            if let Err(error) = segments.check(start)
                && self.state().log().is_ok_and(|latest| start >= latest.start)
            {
                return Err(StoreError::io(&segments.path(start), "check", &error));
            }

            let reads = segment_bytes.min(log.end() - start).div_ceil(READ_BYTES);
            if !(0..reads).all(|_| keep_going(READ_BYTES)) {
                break;
            }
        }
        Ok(())
    }
}

/// The files of the log as it was at one moment.
#[derive(Clone)]
pub(crate) struct Segments {
    pub(crate) dir: PathBuf,
    pub(crate) resets: u32,
    pub(crate) log: Log,
}

impl Segments {
    pub(crate) fn path(&self, position: u64) -> PathBuf {
        self.dir.join(self.log.file_name(position))
    }

    /// Reads the first part of a range. It ends with a page or with the range, as standbys expect.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let file = match File::open(self.path(range.start)) {
            // The state says that this segment exists. Reporting its absence as corruption makes
            // the node rebuild this replica.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(io::Error::new(ErrorKind::InvalidData, "a segment is missing"));
            }
            opened => opened?,
        };

        let end = range.end.min((range.start + 1).next_multiple_of(READ_BYTES));
        let length = usize::try_from(end - range.start).map_err(io::Error::other)?;
        let offset = range.start % self.log.source.system.segment_bytes;

        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Checks the pages of the segment at `start`, and the records that begin in it.
    pub(crate) fn check(&self, start: u64) -> io::Result<()> {
        let system = self.log.source.system;
        let end = system.segment(start).end.min(self.log.end());
        let mut scanner = Scanner::new(system, start);

        while scanner.whole() < end {
            // A record that spans this whole segment is checked with the one in which it begins.
            if scanner.is_in_remainder() && scanner.received() >= end {
                break;
            }

            let bytes = self.read(scanner.received()..self.log.end())?;
            if bytes.is_empty() {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            scanner
                .feed(&bytes, self.log.timeline())
                .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        }
        Ok(())
    }
}

fn log_dir(dir: &Path, resets: u32) -> PathBuf {
    dir.join(format!("wal-{resets}"))
}

pub(crate) fn list(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    if dir.try_exists()? { fs::read_dir(dir)?.collect() } else { Ok(Vec::new()) }
}

/// Returns whether the file is a segment that ends at or before `position`.
fn ends_by(file: &fs::DirEntry, log: &Log, position: u64) -> bool {
    let segment = log.source.system.segment_of_file(&file.file_name().to_string_lossy());
    segment.is_some_and(|segment| segment.end <= position)
}

fn make_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Opens or creates a file, and keeps what it has within `length`.
fn open_sized(path: &Path, length: u64) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        make_dir(dir)?;
    }

    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.set_len(length)?;
    Ok(file)
}

pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = open_sized(path, bytes.len() as u64)?;
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

fn write_state(path: &Path, committed: &Committed) -> io::Result<File> {
    let encoded = postcard::to_vec(committed).map_err(io::Error::other)?;
    let waiting = encode_waiting(&committed.state)?;
    let version = if waiting.is_empty() { version::STATE_WITHOUT_WAITING } else { version::STATE };

    let mut bytes = [STATE_MAGIC, &version.to_le_bytes(), &encoded, &waiting].concat();
    bytes.extend(crc32c(&bytes).to_le_bytes());
    write_file(path, &bytes)
}

/// Returns no bytes for an empty [`Waiting`], so that the state file and the fingerprint equal those
/// of a node that knows only version 1.
fn encode_waiting(state: &State) -> io::Result<Vec<u8>> {
    match &state.log {
        Some(log) if *log.retention.waiting != Waiting::default() => {
            postcard::to_vec(&log.retention.waiting).map_err(io::Error::other)
        }
        _ => Ok(Vec::new()),
    }
}

fn read_state(path: &Path) -> Result<Committed> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Committed::default()),
        read => read.map_err(|error| StoreError::io(path, "read", &error))?,
    };
    decode_state(path, &bytes)
}

#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_state_file(bytes: &[u8]) -> bool {
    decode_state(Path::new("state"), bytes).is_ok()
}

fn decode_state(path: &Path, bytes: &[u8]) -> Result<Committed> {
    // ORDER: the checksum comes first. A corrupt store is rebuilt, while a store of another version
    // must be left alone, so a flipped bit must not look like a different version.
    let content = match bytes.split_last_chunk() {
        Some((content, checksum)) if crc32c(content) == u32::from_le_bytes(*checksum) => content,
        _ => {
            let place = path.display().to_string();
            return Err(StoreError::Corrupt { place, what: "its checksum is wrong".to_owned() });
        }
    };

    let (found, encoded) = match content.strip_prefix(STATE_MAGIC) {
        Some([low, high, encoded @ ..]) => (u16::from_le_bytes([*low, *high]), encoded),
        _ => (0, content),
    };
    if !(version::STATE_WITHOUT_WAITING..=version::STATE).contains(&found) {
        return Err(StoreError::other(format_args!(
            "{} has version {found}, but this program reads versions {} to {}; run the release \
             that wrote it",
            path.display(),
            version::STATE_WITHOUT_WAITING,
            version::STATE
        )));
    }

    let (mut committed, rest): (Committed, _) =
        postcard::take_from_bytes(encoded).map_err(StoreError::other)?;
    if found > version::STATE_WITHOUT_WAITING
        && let Some(log) = &mut committed.state.log
    {
        log.retention.waiting = Arc::new(postcard::from_bytes(rest).map_err(StoreError::other)?);
    }
    Ok(committed)
}
