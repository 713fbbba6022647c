//! Directory of a store that is received as files.
//!
//! The store is opened after everything received is durable. Each file then has the length that was
//! sent, and there are no other files. `file_receiver` verifies the data.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use outrigger_wal::disk::{DiskError, make_dir, remove_all};
use rustix::fs::{Advice, fadvise};

use super::file_receiver::StoreFileSink;
use super::staging::{OpenStore, store_error};
use crate::if_missing::IfMissing;
use crate::store::files::FilePosition;
use crate::store::{StateStore, StoreError};
use crate::transfer::RangeHash;

/// Number of bytes after which the device is asked to start writing.
const WRITEBACK_BYTES: u64 = 1 << 20;
const MAX_QUEUED_CHUNKS: usize = 16;

/// The directory, and the files that belong in it.
pub(super) struct StoreDir {
    path: PathBuf,
    open_store: OpenStore,
    /// Received files, with their lengths.
    lengths: BTreeMap<String, u64>,
    /// The file that was used last. Chunks arrive in order, so it is mostly the next one, too.
    open_file: Option<OpenFile>,
    writer: Option<Writer>,
}

struct OpenFile {
    name: String,
    file: Arc<File>,
}

/// A thread that writes chunks, because copying them into the page cache takes longer than
/// receiving them.
struct Writer {
    queue: SyncSender<QueuedChunk>,
    thread: JoinHandle<io::Result<()>>,
}

struct QueuedChunk {
    file: Arc<File>,
    offset: u64,
    bytes: Bytes,
}

impl QueuedChunk {
    fn write(self) -> io::Result<()> {
        self.file.write_all_at(&self.bytes, self.offset)?;

        let end = self.offset.saturating_add(self.bytes.len() as u64);
        let from = self.offset - self.offset % WRITEBACK_BYTES;
        let to = end - end % WRITEBACK_BYTES;
        if let Some(len) = NonZeroU64::new(to - from) {
            // This hint starts the write-back without waiting for it, so that less is left for the
            // final sync.
            fadvise(&*self.file, from, Some(len), Advice::DontNeed).ok();
        }
        Ok(())
    }
}

impl Writer {
    fn start() -> io::Result<Self> {
        let (queue, chunks) = sync_channel(MAX_QUEUED_CHUNKS);
        let write = move || chunks.into_iter().try_for_each(QueuedChunk::write);
        let thread = std::thread::Builder::new().name("outrigger-write".to_owned()).spawn(write)?;
        Ok(Self { queue, thread })
    }

    /// Waits until all chunks are written, or one has failed.
    fn finish(self) -> io::Result<()> {
        drop(self.queue);
        self.thread.join().unwrap_or_else(|_| Err(io::Error::other("the writing thread panicked")))
    }
}

impl OpenFile {
    /// Returns `bytes` bytes from offset `at`, or `None` if the file is shorter.
    fn read(&self, at: u64, bytes: u64) -> io::Result<Option<Vec<u8>>> {
        // Nothing is allocated for an unverified length.
        if self.file.metadata()?.len() < at.saturating_add(bytes) {
            return Ok(None);
        }
        let mut existing = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut existing, at)?;
        Ok(Some(existing))
    }
}

fn io_error(error: DiskError) -> io::Error {
    io::Error::other(error.to_string())
}

impl StoreDir {
    /// Opens the directory at `path`, and creates it if it is missing.
    pub(super) fn new(path: PathBuf, open_store: OpenStore) -> Result<Self, StoreError> {
        make_dir(&path).map_err(store_error(&path))?;
        Ok(Self { path, open_store, lengths: BTreeMap::new(), open_file: None, writer: None })
    }

    /// Opens the file of this name, unless it is the one that is open already.
    fn cached_file(&mut self, name: &str, if_missing: IfMissing) -> io::Result<&mut OpenFile> {
        let open = match self.open_file.take().filter(|open| open.name == name) {
            Some(open) => open,
            None => {
                let path = self.path.join(name);
                let create = if_missing == IfMissing::Create;
                if create && let Some(directory) = path.parent() {
                    self.remove_conflicts(name)?;
                    make_dir(directory).map_err(io_error)?;
                }

                let mut options = OpenOptions::new();
                options.read(true).write(true).create(create).mode(0o600);
                OpenFile { name: name.to_owned(), file: Arc::new(options.open(path)?) }
            }
        };
        Ok(self.open_file.insert(open))
    }

    /// Removes a file where a directory belongs, and a directory where the file belongs. Both may
    /// be left over from another source.
    fn remove_conflicts(&self, name: &str) -> io::Result<()> {
        let mut path = self.path.clone();
        let mut parts = Path::new(name).components().peekable();
        while let Some(part) = parts.next() {
            path.push(part);
            match path.symlink_metadata() {
                Ok(found) if found.is_dir() == parts.peek().is_some() => {}
                Ok(_) => return remove_all(&path).map_err(io_error),
                Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(()),
                Err(cause) => return Err(cause),
            }
        }
        Ok(())
    }

    fn track_length(&mut self, position: &FilePosition, bytes: u64) {
        let end = position.offset.saturating_add(bytes);
        let len = self.lengths.entry(position.name.clone()).or_default();
        *len = end.max(*len);
    }

    fn write_at(&mut self, position: &FilePosition, bytes: &Bytes) -> io::Result<()> {
        let file = Arc::clone(&self.cached_file(&position.name, IfMissing::Create)?.file);
        self.track_length(position, bytes.len() as u64);

        let writer = match self.writer.take() {
            Some(writer) => writer,
            None => Writer::start()?,
        };
        let chunk = QueuedChunk { file, offset: position.offset, bytes: bytes.clone() };
        if writer.queue.send(chunk).is_err() {
            // The thread has exited, and its result says why.
            return writer.finish();
        }

        self.writer = Some(writer);
        Ok(())
    }

    fn io_error(&self, operation: &'static str, cause: &io::Error) -> StoreError {
        StoreError::Io { path: self.path.clone(), operation, cause: cause.to_string() }
    }

    /// Makes the received files durable, and removes everything else.
    fn sync_files(&mut self) -> io::Result<()> {
        if let Some(writer) = self.writer.take() {
            writer.finish()?;
        }

        for (name, len) in &self.lengths {
            let file = OpenOptions::new().write(true).open(self.path.join(name))?;
            // An earlier attempt may have left a longer file.
            file.set_len(*len)?;
            file.sync_all()?;
        }
        self.remove_strays(&self.path)
    }

    /// Removes everything below `directory` that was not received, and syncs the directory.
    fn remove_strays(&self, directory: &Path) -> io::Result<()> {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.strip_prefix(&self.path).ok().and_then(Path::to_str);
            if name.is_some_and(|name| self.lengths.contains_key(name)) {
                continue;
            }

            if path.is_dir() && !path.is_symlink() {
                self.remove_strays(&path)?;
            } else {
                std::fs::remove_file(&path)?;
            }
        }

        File::open(directory)?.sync_all()
    }
}

impl Drop for StoreDir {
    fn drop(&mut self) {
        // Nothing may be written once another attempt uses the files. That attempt verifies them,
        // so an error does not matter here.
        if let Some(writer) = self.writer.take() {
            writer.finish().ok();
        }
    }
}

impl StoreFileSink for StoreDir {
    fn hash_existing(&mut self, position: &FilePosition, bytes: u64) -> Option<RangeHash> {
        let read = self
            .cached_file(&position.name, IfMissing::Fail)
            .and_then(|open| open.read(position.offset, bytes));
        let existing = match read {
            Ok(existing) => existing?,
            Err(cause) if cause.kind() == ErrorKind::NotFound => return None,
            Err(cause) => {
                tracing::warn!(
                    %cause, ?position,
                    "a local file of the new store cannot be read; fetching it from the source"
                );
                return None;
            }
        };

        self.track_length(position, bytes);
        Some(RangeHash::of(&existing))
    }

    fn write(&mut self, position: &FilePosition, bytes: &Bytes) -> Result<(), StoreError> {
        self.write_at(position, bytes)
            .map_err(|cause| self.io_error("writing a received file", &cause))
    }

    fn finalize(&mut self) -> Result<(), StoreError> {
        // ORDER: the files and their names are durable before the store is opened, because it may
        // delete files that it does not know.
        self.sync_files().map_err(|cause| self.io_error("syncing the received files", &cause))
    }

    fn open(self: Box<Self>) -> Result<Arc<dyn StateStore>, StoreError> {
        (self.open_store)(&self.path)
    }
}
