//! Receiver for the files of a snapshot. It decides what is requested, written and read back, and
//! [`StagedFiles`] does the I/O.
//!
//! The replica may already have data at a chunk's file and offset, from an earlier attempt or in
//! its old store. Each request carries the hashes of those local copies, and the source omits the
//! data if one matches. The receiver therefore persists no progress: an interrupted transfer starts
//! over with the source's current snapshot, and skips the unchanged chunks.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::RebuildError;
use super::staging::Staging;
use crate::store::files::is_safe_name;
use crate::store::{CORRUPTION_MARKER, StoreError};
use crate::transfer::chunk::MAX_CHUNK_BYTES;
use crate::transfer::{ChunkHash, ChunkRange, ListedFile, TransferRequest};

/// Chunks that may be requested at once, which are at most 4 MiB.
const CHUNKS_IN_FLIGHT: usize = 16;
/// A long file is synced and read back in parts of this size, while the next ones arrive.
const READ_BACK_BYTES: u64 = 32 << 20;

/// The files of a new store, which may have data from an earlier attempt.
pub trait StagedFiles: Send {
    /// Returns `len` bytes of a file, or `None` if they are missing or cannot be read.
    fn read(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes>;

    /// Does the same with the file of this name in the old store.
    fn read_old(&mut self, name: &str, offset: u64, len: u32) -> Option<Bytes>;

    /// Writes bytes to a file, and creates it if it is missing.
    ///
    /// # Errors
    /// Returns the error of the disk.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StoreError>;

    /// Starts to make the first `len` bytes of a file durable, and to check that the device returns
    /// them with this XXH3-128. The calls for one file are consecutive, and `len` grows.
    ///
    /// # Errors
    /// Fails if this check or an earlier one has failed.
    fn read_back(&mut self, name: &str, len: u64, hash: u128) -> Result<(), StoreError>;

    /// Waits for all checks, and makes the names of the files durable.
    ///
    /// # Errors
    /// Fails if a check has failed, or if the disk does.
    fn finish(&mut self) -> Result<(), StoreError>;
}

/// Receives the chunks of one transfer session, in order.
pub(super) struct FileReceiver {
    staged: Box<dyn StagedFiles>,
    session: u64,
    files: Vec<ListedFile>,
    chunk_bytes: u32,
    wanted: VecDeque<WantedChunk>,
    /// Index of the file, and offset in it, of the chunk after those.
    next_file: usize,
    next_offset: u64,
    /// Hash of the current file, as far as it is in place.
    file_hash: Xxh3Default,
    /// Bytes that are in place, whether fetched or reused.
    pub(super) done_bytes: u64,
}

/// A chunk to request, with the bytes that this replica has at its place.
struct WantedChunk {
    range: ChunkRange,
    staged: Option<LocalCopy>,
    old: Option<LocalCopy>,
}

struct LocalCopy {
    hash: ChunkHash,
    bytes: Bytes,
}

impl FileReceiver {
    pub(super) fn new(
        staging: &mut dyn Staging,
        session: u64,
        files: Vec<ListedFile>,
        chunk_bytes: u32,
    ) -> Result<Self, RebuildError> {
        let mut names = BTreeSet::new();
        for ListedFile { name, .. } in &files {
            debug_assert!(is_safe_name(name), "names are checked as they arrive");
            if !names.insert(Path::new(name)) {
                let what = format!("the repeated file name {name:?}");
                return Err(RebuildError::InvalidResponse(what));
            }
        }

        let mut receiver = Self {
            staged: staging.stage_files(&files)?,
            session,
            files,
            chunk_bytes: chunk_bytes.clamp(1, MAX_CHUNK_BYTES),
            wanted: VecDeque::new(),
            next_file: 0,
            next_offset: 0,
            file_hash: Xxh3Default::new(),
            done_bytes: 0,
        };
        receiver.look_ahead();
        Ok(receiver)
    }

    /// Takes the response to the first of the [requests](Self::requests). Returns `false` if it does
    /// not match its hash, in which case that request stays the first.
    pub(super) fn receive(
        &mut self,
        range: ChunkRange,
        hash: ChunkHash,
        sent: &Bytes,
    ) -> Result<bool, RebuildError> {
        let wanted = self.wanted.front().filter(|wanted| wanted.range == range);
        let Some((wanted, file)) = wanted.zip(self.files.get(range.file)) else {
            return Err(RebuildError::InvalidResponse("a chunk that was not requested".to_owned()));
        };

        let staged = wanted.staged.as_ref().filter(|copy| copy.hash == hash);
        let old = wanted.old.as_ref().filter(|copy| copy.hash == hash);
        let is_whole = u32::try_from(sent.len()) == Ok(range.len);
        let bytes = match staged.or(old) {
            Some(copy) => &copy.bytes,
            None if is_whole && ChunkHash::of(self.session, sent) == hash => sent,
            None => return Ok(false),
        };

        self.file_hash.update(bytes);
        if staged.is_none() {
            self.staged.write(&file.name, range.offset, bytes)?;
        }

        let ends_file = range.end() == file.bytes;
        if ends_file || range.offset / READ_BACK_BYTES != range.end() / READ_BACK_BYTES {
            self.staged.read_back(&file.name, range.end(), self.file_hash.digest128())?;
        }

        if ends_file {
            // Every chunk is what the source has read, so a mismatch comes from the source's disk.
            let is_changed = file.hash.is_some_and(|written| written != self.file_hash.digest128());
            if is_changed && !self.is_marked_corrupt() {
                return Err(RebuildError::CorruptSourceFile(file.name.clone()));
            }
            self.file_hash.reset();
        }

        self.done_bytes = self.done_bytes.saturating_add(range.len.into());
        self.wanted.pop_front();
        self.look_ahead();
        Ok(true)
    }

    /// Waits until all files are durable and have been read back.
    pub(super) fn finish(&mut self) -> Result<(), StoreError> {
        debug_assert!(self.wanted.is_empty(), "chunks are missing");
        self.staged.finish()
    }

    fn look_ahead(&mut self) {
        while self.wanted.len() < CHUNKS_IN_FLIGHT
            && let Some(file) = self.files.get(self.next_file)
        {
            // An empty file has one empty chunk, which creates it.
            let offset = self.next_offset;
            let rest = u32::try_from(file.bytes.saturating_sub(offset)).unwrap_or(u32::MAX);
            let len = rest.min(self.chunk_bytes);
            let range = ChunkRange { file: self.next_file, offset, len };

            let copy =
                |bytes: Bytes| LocalCopy { hash: ChunkHash::of(self.session, &bytes), bytes };
            let staged = self.staged.read(&file.name, offset, len).map(copy);
            let old = self.staged.read_old(&file.name, offset, len).map(copy);
            self.wanted.push_back(WantedChunk { range, staged, old });

            self.next_offset = range.end();
            if self.next_offset == file.bytes {
                self.next_file += 1;
                self.next_offset = 0;
            }
        }
    }

    /// Returns the next requests, or none if all chunks are in place.
    pub(super) fn requests(&self) -> impl Iterator<Item = TransferRequest> {
        self.wanted.iter().map(|WantedChunk { range, staged, old }| TransferRequest::ReadChunk {
            session: self.session,
            range: *range,
            known: staged.iter().chain(old).map(|copy| copy.hash).collect(),
        })
    }

    /// Returns whether the source has said that these files are corrupt.
    pub(super) fn is_marked_corrupt(&self) -> bool {
        self.files.last().is_some_and(|file| file.name == CORRUPTION_MARKER)
    }

    /// Returns whether every file is checked against the hash with which its store wrote it.
    pub(super) fn has_all_hashes(&self) -> bool {
        self.files.iter().all(|file| file.hash.is_some())
    }
}
