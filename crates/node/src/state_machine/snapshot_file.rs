//! Durable snapshot of a state machine: one file that is replaced atomically.
//!
//! The head has the format's version, the LSN, and the length and checksum of the body.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use outrigger_replica::store::StoreError;
use outrigger_wal::Lsn;
use outrigger_wal::disk::private;
use outrigger_wal::disk::{DiskError, plain};
use xxhash_rust::xxh3::xxh3_128;

const FILE: &str = "snapshot";
const NEW_FILE: &str = "snapshot-new";
const MAGIC: [u8; 7] = *b"OUTRSNP";
const VERSION: u8 = 1;
const HEAD_BYTES: usize = 8 + 8 + 8 + 16;
/// Bytes between two syncs of a new file.
const SYNC_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct SnapshotFile {
    dir: PathBuf,
}

impl SnapshotFile {
    /// Creates the folder if it does not exist.
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        plain::make_dir(dir).map_err(StoreError::other)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the LSN and the encoded state; `None` if no snapshot was written yet.
    pub(super) fn load(&self) -> Result<Option<(Lsn, Vec<u8>)>, StoreError> {
        let path = self.dir.join(FILE);
        let mut bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(cause) => return Err(self.error("reading the snapshot", &cause)),
        };
        let corrupt = |what: &str| StoreError::Corrupt {
            place: path.display().to_string(),
            what: what.to_owned(),
        };
        let (Some(head), true) = (bytes.get(..HEAD_BYTES), bytes.starts_with(&MAGIC)) else {
            return Err(corrupt("it is no snapshot"));
        };
        let number = |at: usize| {
            let bytes = head.get(at..at + 8).and_then(|bytes| bytes.try_into().ok());
            u64::from_le_bytes(bytes.unwrap_or_default())
        };
        if head.get(7) != Some(&VERSION) {
            let found = head.get(7).copied().map_or(0, u16::from);
            return Err(StoreError::NewerFormat { path: self.dir.clone(), found });
        }
        let (at, len) = (Lsn(number(8)), number(16));
        let checksum = u128::from(number(24)) | (u128::from(number(32)) << 64);
        let body = bytes.split_off(HEAD_BYTES);
        if body.len() as u64 != len || xxh3_128(&body) != checksum {
            return Err(corrupt("its checksum does not match"));
        }
        Ok(Some((at, body)))
    }

    /// Replaces the snapshot. It is durable when this returns.
    pub(super) fn save(&self, at: Lsn, body: &[u8]) -> Result<(), StoreError> {
        self.write(at, body).map_err(|cause| self.error("writing the snapshot", &cause))
    }

    fn write(&self, at: Lsn, body: &[u8]) -> io::Result<()> {
        let new = self.dir.join(NEW_FILE);
        let mut file = private::create(&new)?;
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.extend_from_slice(&MAGIC);
        head.push(VERSION);
        head.extend_from_slice(&at.0.to_le_bytes());
        head.extend_from_slice(&(body.len() as u64).to_le_bytes());
        head.extend_from_slice(&xxh3_128(body).to_le_bytes());
        file.write_all(&head)?;
        // ORDER: synced in parts. Otherwise the log's own writes would wait behind all of it.
        for part in body.chunks(SYNC_BYTES) {
            file.write_all(part)?;
            file.sync_data()?;
        }
        // This syncs the rest first.
        plain::replace(&new, &self.dir.join(FILE)).map_err(|error| match error {
            DiskError::NoSpace { .. } => ErrorKind::StorageFull.into(),
            other => io::Error::other(other.to_string()),
        })
    }

    fn error(&self, operation: &'static str, cause: &io::Error) -> StoreError {
        let (path, text) = (self.dir.clone(), cause.to_string());
        if matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            StoreError::DiskFull { path, operation, cause: text }
        } else {
            StoreError::Io { path, operation, cause: text }
        }
    }
}
