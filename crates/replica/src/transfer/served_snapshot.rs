//! The snapshot that a source serves during a base backup.
//!
//! Each request specifies its own file and offset, so the client can pipeline and retry requests.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_wal::Lsn;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::chunk::{ChunkRange, ChunkReader, ListedFile, MAX_CHUNK_BYTES};
use crate::store::files::{FileSource, Snapshot, StoreFile, check_name};
use crate::store::{CORRUPTION_MARKER, StoreError};

/// Maximum number of files in one response.
const FILES_PER_RESPONSE: usize = 1024;

pub(super) struct ServedSnapshot {
    snapshot: Arc<Mutex<Snapshot>>,
    sources: Vec<StoreFile>,
    pub(super) files: Vec<ListedFile>,
    reader: ChunkReader,
}

impl ServedSnapshot {
    /// The snapshot of a corrupt store gets the marker as its last file, so that no copy can be
    /// installed without it.
    pub(super) fn new(snapshot: Snapshot, corruption: Option<String>) -> Result<Self, StoreError> {
        let mut sources = snapshot.files().to_vec();
        if let Some(reason) = corruption {
            let source = FileSource::Inline(reason.into());
            sources.retain(|file| file.name != CORRUPTION_MARKER);
            sources.push(StoreFile { name: CORRUPTION_MARKER.to_owned(), source });
        }

        let files = sources.iter().map(describe).collect::<Result<_, _>>()?;
        let snapshot = Arc::new(Mutex::new(snapshot));
        Ok(Self { snapshot, sources, files, reader: ChunkReader::default() })
    }

    /// Returns the same files for another client, which reads them at its own pace.
    pub(super) fn share(&self) -> Self {
        Self {
            snapshot: Arc::clone(&self.snapshot),
            sources: self.sources.clone(),
            files: self.files.clone(),
            reader: ChunkReader::default(),
        }
    }

    pub(super) fn at(&self) -> Lsn {
        self.snapshot.lock().at()
    }

    pub(super) fn read(&mut self, range: ChunkRange) -> Result<Bytes, StoreError> {
        let is_valid = range.len <= MAX_CHUNK_BYTES
            && self.files.get(range.file).is_some_and(|file| range.end() <= file.bytes);
        let Some(file) = self.sources.get(range.file).filter(|_| is_valid) else {
            return Err(StoreError::other(format_args!("the snapshot has no {range:?}")));
        };

        match &file.source {
            FileSource::Inline(bytes) => {
                let from = usize::try_from(range.offset).map_err(StoreError::other)?;
                let to = usize::try_from(range.end()).map_err(StoreError::other)?;
                Ok(bytes.slice(from..to))
            }
            FileSource::OnDisk { path, .. } => self
                .reader
                .read(path, range.offset, range.len)
                .map_err(|cause| StoreError::io(path, "reading a file of a snapshot", &cause)),
        }
    }

    /// Returns the files from this index on, as many as fit into a response.
    pub(super) fn list(&self, from: usize) -> Vec<ListedFile> {
        self.files.iter().skip(from).take(FILES_PER_RESPONSE).cloned().collect()
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.snapshot.lock().is_revoked()
    }

    pub(super) fn is_revocable(&self) -> bool {
        self.snapshot.lock().is_revocable()
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }
}

fn describe(file: &StoreFile) -> Result<ListedFile, StoreError> {
    check_name(&file.name)?;

    let name = file.name.clone();
    match &file.source {
        FileSource::Inline(bytes) => {
            Ok(ListedFile { name, bytes: bytes.len() as u64, hash: Some(xxh3_128(bytes)) })
        }
        FileSource::OnDisk { path, hash } => match path.metadata() {
            Ok(metadata) => Ok(ListedFile { name, bytes: metadata.len(), hash: *hash }),
            Err(cause) => Err(StoreError::io(path, "listing a file of a snapshot", &cause)),
        },
    }
}
