//! Receiver for a store that is sent as files, for a replica without any state.
//!
//! A chunk that does not match its digest is never written. Data from an earlier attempt is reused
//! if it has the right hash. [`StoreFileSink`] is the directory.

use std::sync::Arc;

use bytes::Bytes;

use super::streaming_restore::RestoredStore;
use crate::store::files::FilePosition;
use crate::store::{StateStore, StoreError};
use crate::transfer::file_chunks::{FileListHash, decode_key};
use crate::transfer::{RangeDigest, RangeHash};

/// Directory of a new store, which may have data from an earlier attempt.
pub trait StoreFileSink: Send {
    /// Returns the SHA-256 of the `bytes` bytes at this position, or `None` if the file is
    /// shorter. These bytes then belong to the store, as if they had been written.
    fn hash_existing(&mut self, position: &FilePosition, bytes: u64) -> Option<RangeHash>;

    /// Starts to write bytes at this position, and creates the file if it is missing.
    ///
    /// # Errors
    /// Returns the error of the disk, possibly that of an earlier write.
    fn write(&mut self, position: &FilePosition, bytes: &Bytes) -> Result<(), StoreError>;

    /// Removes everything that was neither written nor hashed, and makes the rest durable.
    fn finalize(&mut self) -> Result<(), StoreError>;

    /// Opens the store, after [`StoreFileSink::finalize`].
    fn open(self: Box<Self>) -> Result<Arc<dyn StateStore>, StoreError>;
}

/// The files of one session.
pub(super) struct FileReceiver {
    sink: Box<dyn StoreFileSink>,
    /// Whether the sink may have data of an earlier attempt.
    is_resumed: bool,
    /// Hash of everything that was listed.
    hasher: FileListHash,
}

impl FileReceiver {
    pub(super) fn new(sink: Box<dyn StoreFileSink>, is_resumed: bool) -> Self {
        Self { sink, is_resumed, hasher: FileListHash::default() }
    }

    /// Adds the next range to the hash of the whole state. Returns whether the directory already
    /// has its data.
    pub(super) fn has(&mut self, digest: &RangeDigest) -> bool {
        self.hasher.add(digest);
        if !self.is_resumed {
            return false;
        }

        let Some(position) = decode_key(&digest.range.from) else { return false };
        self.sink.hash_existing(&position, digest.bytes) == Some(digest.hash)
    }

    /// Verifies and writes a range. Returns `false` if it does not match its digest.
    pub(super) fn write_verified(
        &mut self,
        digest: &RangeDigest,
        bytes: &Bytes,
    ) -> Result<bool, StoreError> {
        let Some(position) = decode_key(&digest.range.from) else { return Ok(false) };
        if RangeHash::of_file(bytes, self.is_resumed) != digest.hash {
            return Ok(false);
        }

        self.sink.write(&position, bytes)?;
        Ok(true)
    }

    /// Makes everything durable, once all ranges are here.
    pub(super) fn finalize(&mut self) -> Result<(), StoreError> {
        self.sink.finalize()
    }

    /// Opens the store, after [`FileReceiver::finalize`].
    pub(super) fn open_store(self) -> Result<RestoredStore, StoreError> {
        Ok(RestoredStore { store: self.sink.open()?, hash: self.hasher.digest() })
    }
}
