//! Durable snapshot of a state machine: one file that is replaced atomically.
//!
//! | bytes | field |
//! |---|---|
//! | 7, 1 | magic, format version |
//! | 8 | the applied LSN, little-endian |
//! | any | the encoded state |
//! | 16 | XXH3-128 of all bytes before, little-endian |

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use outrigger_wal::disk::{DiskError, create_private, make_dir, replace};
use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

const FILE: &str = "snapshot";
const NEW_FILE: &str = "snapshot-new";
const MAGIC: [u8; 7] = *b"OUTRSNP";
const VERSION: u8 = 2;
/// Bytes between two syncs of a new file.
const SYNC_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct SnapshotFile {
    dir: PathBuf,
}

impl SnapshotFile {
    /// Creates the directory if it does not exist.
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        make_dir(dir).map_err(StoreError::other)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the LSN and the encoded state; `None` if no snapshot was written yet.
    pub(super) fn load(&self) -> Result<Option<(Lsn, Bytes)>, StoreError> {
        let path = self.dir.join(FILE);
        match fs::read(&path) {
            Ok(file) => self.parse(&path, &file.into()).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(self.error("reading the snapshot", &cause)),
        }
    }

    fn parse(&self, path: &Path, file: &Bytes) -> Result<(Lsn, Bytes), StoreError> {
        let corrupt = |what: &str| StoreError::Corrupt {
            place: path.display().to_string(),
            what: what.to_owned(),
        };

        let checked = match file.split_last_chunk() {
            Some((checked, checksum)) if xxh3_128(checked) == u128::from_le_bytes(*checksum) => {
                checked
            }
            _ => return Err(corrupt("its checksum does not match")),
        };

        let head = checked.strip_prefix(&MAGIC).and_then(<[u8]>::split_first_chunk::<9>);
        let (&[version, at @ ..], body) = head.ok_or_else(|| corrupt("it is no snapshot"))?;
        if version != VERSION {
            return Err(StoreError::NewerFormat { path: self.dir.clone(), found: version.into() });
        }
        Ok((Lsn(u64::from_le_bytes(at)), file.slice_ref(body)))
    }

    /// Writes a new snapshot, reads it back, and gives its body to `decode`. Only if that succeeds
    /// does it replace the previous one. It is durable when this returns.
    pub(super) fn save<T>(
        &self,
        at: Lsn,
        body: Vec<u8>,
        decode: impl FnOnce(&[u8]) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let new = self.dir.join(NEW_FILE);
        let failed = |cause: io::Error| self.error("writing the snapshot", &cause);
        write(&new, at, &body).map_err(failed)?;
        drop(body);

        let decoded = match self.read_back(&new).and_then(|body| decode(&body)) {
            Ok(decoded) => decoded,
            Err(error) => {
                // A file that stays only takes space, and the caller needs the first error.
                fs::remove_file(&new).ok();
                return Err(error);
            }
        };

        replace(&new, &self.dir.join(FILE)).map_err(|error| match error {
            DiskError::NoSpace { .. } => failed(ErrorKind::StorageFull.into()),
            other => failed(io::Error::other(other.to_string())),
        })?;
        Ok(decoded)
    }

    fn read_back(&self, path: &Path) -> Result<Bytes, StoreError> {
        let file =
            fs::read(path).map_err(|cause| self.error("reading the new snapshot", &cause))?;
        let (_, body) = self.parse(path, &file.into())?;
        Ok(body)
    }

    fn error(&self, operation: &'static str, cause: &io::Error) -> StoreError {
        StoreError::io(&self.dir, operation, cause)
    }
}

fn write(path: &Path, at: Lsn, body: &[u8]) -> io::Result<()> {
    let mut file = create_private(path)?;
    let mut checksum = Xxh3::new();
    let head = [&MAGIC[..], &[VERSION], &at.0.to_le_bytes()].concat();
    checksum.update(&head);
    checksum.update(body);
    file.write_all(&head)?;

    // ORDER: synced in parts. Otherwise the log's own writes would wait behind all of it.
    let mut parts = body.chunks_exact(SYNC_BYTES);
    for part in &mut parts {
        file.write_all(part)?;
        file.sync_data()?;
    }

    file.write_all(parts.remainder())?;
    file.write_all(&checksum.digest128().to_le_bytes())?;
    file.sync_data()?;

    // The page cache proves nothing about the device. If this hint is ignored, the cache is read.
    fadvise(&file, 0, None, Advice::DontNeed).ok();
    Ok(())
}
