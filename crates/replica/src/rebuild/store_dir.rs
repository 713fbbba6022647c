//! Writes the received snapshot files into the directory of the new store.
//!
//! A background thread syncs the files and reads them back from the device while later chunks are
//! still arriving, so little verification is left when the transfer finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use outrigger_wal::internals::disk::{evict, make_dir};
use xxhash_rust::xxh3::Xxh3Default;

use super::file_receiver::StagedFiles;
use crate::store::StoreError;
use crate::transfer::ListedFile;
use crate::transfer::chunk::ChunkReader;

/// Number of bytes after which the device is asked to start writing.
const WRITEBACK_BYTES: u64 = 4 << 20;
/// Size of one read when a file is read back.
const READ_BYTES: usize = 256 << 10;
/// This bounds the open files, and the bytes that are written and not yet synced.
const MAX_QUEUED_CHECKS: usize = 4;

pub(super) struct StoreDir {
    path: PathBuf,
    reader: ChunkReader,
    old_path: PathBuf,
    old_reader: ChunkReader,
    /// The directories that hold files.
    directories: BTreeSet<PathBuf>,
    /// The file that is being received.
    current: Option<Arc<OpenFile>>,
    checker: Option<Checker>,
}

struct OpenFile {
    path: PathBuf,
    file: File,
}

impl StoreDir {
    /// Prepares the directory at `path` for these files. The old store is at `old_path`.
    pub(super) fn new(
        path: PathBuf,
        old_path: PathBuf,
        files: &[ListedFile],
    ) -> Result<Self, StoreError> {
        let failed = |cause| StoreError::io(&path, "preparing the new store", &cause);
        let lengths: BTreeMap<_, _> =
            files.iter().map(|file| (path.join(&file.name), file.bytes)).collect();

        // ORDER: before anything is fetched, because the check for disk space has counted the
        // leftovers of earlier attempts as free.
        make_dir(&path)?;
        remove_strays(&path, &lengths).map_err(failed)?;

        let directories: BTreeSet<_> =
            lengths.keys().filter_map(|file| file.parent()).map(Path::to_owned).collect();
        for directory in &directories {
            make_dir(directory)?;
        }

        Ok(Self {
            checker: Some(Checker::start().map_err(failed)?),
            path,
            reader: ChunkReader::default(),
            old_path,
            old_reader: ChunkReader::default(),
            directories,
            current: None,
        })
    }

    fn open(&mut self, name: &str) -> Result<Arc<OpenFile>, StoreError> {
        let path = self.path.join(name);
        if let Some(current) = self.current.as_ref().filter(|current| current.path == path) {
            return Ok(Arc::clone(current));
        }

        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).mode(0o600);
        let file = options.open(&path).map_err(|cause| StoreError::io(&path, "opening", &cause))?;
        Ok(Arc::clone(self.current.insert(Arc::new(OpenFile { path, file }))))
    }

    /// Waits until all checks are done, or one has failed.
    fn join_checker(&mut self) -> Result<(), StoreError> {
        let has_stopped = || StoreError::other("the received files are no longer read back");
        let Checker { queue, thread } = self.checker.take().ok_or_else(has_stopped)?;
        drop(queue);
        thread.join().map_err(|_| has_stopped())?
    }
}

impl StagedFiles for StoreDir {
    fn read(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes> {
        self.reader.read(&self.path.join(name), offset, len).ok()
    }

    fn read_old(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes> {
        self.old_reader.read(&self.old_path.join(name), offset, len).ok()
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let OpenFile { path, file } = &*self.open(name)?;
        file.write_all_at(bytes, offset)
            .map_err(|cause| StoreError::io(path, "writing", &cause))?;

        let end = offset.saturating_add(bytes.len() as u64);
        let filled = offset - offset % WRITEBACK_BYTES..end - end % WRITEBACK_BYTES;
        if !filled.is_empty() {
            // This starts the write-back without waiting for it.
            evict(file, filled);
        }
        Ok(())
    }

    fn read_back(&mut self, name: &str, len: u64, hash: u128) -> Result<(), StoreError> {
        let check = Check { open: self.open(name)?, len, hash };
        match &self.checker {
            Some(checker) if checker.queue.send(check).is_ok() => Ok(()),
            // The thread has exited, and its result says why.
            _ => self.join_checker(),
        }
    }

    fn finish(&mut self) -> Result<(), StoreError> {
        self.join_checker()?;

        for directory in &self.directories {
            let synced = File::open(directory).and_then(|directory| directory.sync_all());
            synced.map_err(|cause| StoreError::io(directory, "syncing", &cause))?;
        }
        Ok(())
    }
}

impl Drop for StoreDir {
    fn drop(&mut self) {
        // The next attempt checks all files again, so an error does not matter here.
        self.join_checker().ok();
    }
}

/// Removes everything below `directory` that is no part of the files with these paths and lengths.
fn remove_strays(directory: &Path, lengths: &BTreeMap<PathBuf, u64>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let found = path.symlink_metadata()?;
        if found.is_dir() {
            remove_strays(&path, lengths)?;
            if fs::read_dir(&path)?.next().is_none() {
                fs::remove_dir(&path)?;
            }
            continue;
        }

        match lengths.get(&path).filter(|_| found.is_file()) {
            Some(&len) if found.len() > len => {
                OpenOptions::new().write(true).open(&path)?.set_len(len)?;
            }
            Some(_) => {}
            None => fs::remove_file(&path)?,
        }
    }

    File::open(directory)?.sync_all()
}

/// The thread that syncs files and reads them back.
struct Checker {
    queue: SyncSender<Check>,
    thread: JoinHandle<Result<(), StoreError>>,
}

impl Checker {
    fn start() -> io::Result<Self> {
        let (queue, checks) = sync_channel(MAX_QUEUED_CHECKS);
        let thread = std::thread::Builder::new().name("outrigger-read-back".to_owned());
        Ok(Self { queue, thread: thread.spawn(move || Self::run(checks))? })
    }

    fn run(checks: Receiver<Check>) -> Result<(), StoreError> {
        let mut buffer = vec![0; READ_BYTES];
        let mut read = ReadPrefix::default();
        for check in checks {
            if read.path != check.open.path {
                read = ReadPrefix { path: check.open.path.clone(), ..ReadPrefix::default() };
            }

            let checked_bytes = read.len;
            if let Err(cause) = check.run(&mut read, &mut buffer) {
                // After a failed sync the page cache may hold bytes that the device lacks, and the
                // next attempt would keep them. The first error says more than this one could.
                check.open.file.set_len(checked_bytes).ok();
                return Err(StoreError::io(&read.path, "reading back", &cause));
            }
        }
        Ok(())
    }
}

/// The first `len` bytes of a file must be durable and have this hash.
struct Check {
    open: Arc<OpenFile>,
    len: u64,
    hash: u128,
}

/// The part of a file that has been read back.
#[derive(Default)]
struct ReadPrefix {
    path: PathBuf,
    len: u64,
    hash: Xxh3Default,
}

impl Check {
    fn run(&self, read: &mut ReadPrefix, buffer: &mut [u8]) -> io::Result<()> {
        // ORDER: only pages that were written to the device can be evicted, and reading the others
        // would prove nothing about it.
        let file = &self.open.file;
        file.sync_data()?;
        evict(file, 0..self.len);

        while read.len < self.len {
            let rest = usize::try_from(self.len - read.len).unwrap_or(usize::MAX);
            let (part, _) = buffer.split_at_mut(rest.min(buffer.len()));
            file.read_exact_at(part, read.len)?;
            read.hash.update(part);
            read.len += part.len() as u64;
        }

        if read.hash.digest128() != self.hash {
            let what = "the disk returns other bytes than were just written";
            return Err(io::Error::new(ErrorKind::InvalidData, what));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_128;

    use super::*;

    #[test]
    fn each_part_of_a_file_is_read_back_and_kept_only_if_it_is_right() {
        for (on_disk, kept) in [("abcd", "abcd"), ("Xbcd", ""), ("abcX", "ab"), ("abc", "ab")] {
            let home = tempfile::tempdir().unwrap();
            let files = [ListedFile { name: "file".to_owned(), bytes: 4, hash: None }];
            let path = home.path().join("new");
            let mut dir = StoreDir::new(path.clone(), home.path().join("old"), &files).unwrap();
            dir.write("file", 0, b"abcd").unwrap();
            fs::write(path.join("file"), on_disk).unwrap();

            let checked = dir
                .read_back("file", 2, xxh3_128(b"ab"))
                .and_then(|()| dir.read_back("file", 4, xxh3_128(b"abcd")))
                .and_then(|()| dir.finish());
            assert_eq!(checked.is_ok(), on_disk == "abcd", "{on_disk}: {checked:?}");
            assert_eq!(fs::read_to_string(path.join("file")).unwrap(), kept);
        }
    }
}
