//! Wrapper of the crate `lsm-tree`, which no other file uses: a multi-version tree without a log of
//! its own.
//!
//! # Sequence numbers
//! The sequence number of an entry is the LSN of its record plus [`SEQNO_BASE`]. Readers read at
//! the *visible* LSN, which is published once whole batches are inserted.
//!
//! The crate also numbers its file versions. It expects both numbers to come from one counter, and
//! shows a reader the newest version below the reader's number. This module sets the counter of
//! versions back to 0 before each operation that creates one. So every reader gets the newest
//! version, and [`SEQNO_BASE`] keeps the numbers of readers above it.
//!
//! # Why no reader loses an entry that it needs
//! Flushing and compaction drop an entry if the same table has a newer one of its key and the
//! dropped one is below a threshold. That is harmless to a reader that sees the newer entry.
//!
//! So [`Tree::threshold`] takes the visible LSN, which is at or above everything in a sealed
//! memtable or a table. It then waits until all earlier readers are done (`gate`). An open iterator
//! keeps the memtables and tables that it began with.
//!
//! # Durability (3.1.14, verified in its source)
//! A flush writes and syncs each table and its directory, then the version file and its directory.
//! It then replaces `current` by a synced temporary file, and syncs the directory again. Opening
//! deletes tables and versions that `current` does not name. Dropping the tree flushes nothing.

use std::any::Any;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lsm_tree::compaction::Leveled;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, Guard, SeqNo, SequenceNumberCounter,
};
use outrigger_replica::{FileSource, StoreError, StoreFile};
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::make_dir;
use parking_lot::RwLock;
use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::Xxh3Default;

use super::manifest::{self, CURRENT, TABLES};
use crate::store::{MAX_KEY_BYTES, Pair};

/// Lowest sequence number of a reader. The numbers of file versions stay below it.
const SEQNO_BASE: u64 = 16;

/// Number of tables in level 0 at which they are merged into level 1.
pub(super) const LEVEL0_TABLES: u8 = 4;

/// Size at which compaction begins another table: 16 MiB.
const TABLE_BYTES: u64 = 16 * 1024 * 1024;

/// One byte more than the longest key in the tree, which consists of a prefix and the key of a row.
const MAX_BOUND_BYTES: usize = MAX_KEY_BYTES + 2;

const OPEN_FILES: usize = 128;

/// The error of a read if the device cannot return what was written.
const EIO: i32 = 5;

/// Size of one read when a whole table is verified.
const VERIFY_READ_BYTES: usize = 1 << 20;

pub(super) const fn seqno(lsn: Lsn) -> SeqNo {
    lsn.0.saturating_add(SEQNO_BASE)
}

/// The tree, and the LSN up to which readers see it.
pub(super) struct Tree {
    path: PathBuf,
    tree: AnyTree,
    /// Numbers the file versions; see the documentation of the module.
    versions: SequenceNumberCounter,
    visible: AtomicU64,
    gate: RwLock<()>,
}

impl Tree {
    /// Opens the tree in a directory, which is created if it is missing.
    pub(super) fn open(path: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        // ORDER: the directory entry is made durable before anything is stored in the directory.
        make_dir(path).map_err(|fault| StoreError::Io {
            path: path.to_owned(),
            operation: "creating the directory",
            cause: fault.to_string(),
        })?;
        manifest::check(path)?;

        let versions = SequenceNumberCounter::default();
        let config = Config::new(path, versions.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_FILES))));
        let tree = call_tree(path, "opening", || config.open())?;
        let visible = AtomicU64::new(0);
        let gate = RwLock::new(());
        Ok(Self { path: path.to_owned(), tree, versions, visible, gate })
    }

    /// Returns the visible LSN: readers see everything before it.
    pub(super) fn visible(&self) -> Lsn {
        Lsn(self.visible.load(Ordering::Acquire))
    }

    /// Makes everything before `to` visible to readers. The visible LSN never moves back.
    pub(super) fn publish(&self, to: Lsn) {
        self.visible.fetch_max(to.0, Ordering::AcqRel);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tree.approximate_len() == 0
    }

    /// Inserts an entry into the memtable, where `None` deletes the key. Returns the size of the
    /// memtable in bytes.
    pub(super) fn insert(
        &self,
        key: &[u8],
        value: Option<&[u8]>,
        seqno: SeqNo,
    ) -> Result<u64, StoreError> {
        self.call("inserting", || {
            let (_, bytes) = match value {
                Some(value) => self.tree.insert(key, value, seqno),
                None => self.tree.remove(key, seqno),
            };
            Ok(bytes)
        })
    }

    pub(super) fn memtable_bytes(&self) -> u64 {
        self.tree.active_memtable().size()
    }

    /// Closes the memtable and begins another one. [`Tree::flush`] makes the closed one durable.
    pub(super) fn seal(&self) -> Result<(), StoreError> {
        self.call("sealing", || {
            self.tree.rotate_memtable();
            Ok(())
        })
    }

    /// Makes all sealed memtables durable as one table, or none of them.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let threshold = self.threshold();
        self.versions.set(0);
        self.call("flushing", || {
            let lock = self.tree.get_flush_lock();
            self.tree.flush(&lock, threshold)?;
            Ok(())
        })
    }

    /// Runs one compaction if one is due. Returns whether the files changed.
    pub(super) fn compact(&self) -> Result<bool, StoreError> {
        let strategy =
            Leveled::default().with_l0_threshold(LEVEL0_TABLES).with_table_target_size(TABLE_BYTES);
        let threshold = self.threshold();
        self.versions.set(0);
        self.call("compacting", || {
            let before = self.tree.current_version().id();
            self.tree.compact(Arc::new(strategy), threshold)?;
            Ok(self.tree.current_version().id() != before)
        })
    }

    /// Reads the manifest and each table from the device, and verifies their checksums. See
    /// [`StateStore::verify`](outrigger_replica::StateStore::verify).
    pub(super) fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        // The version itself is not kept: as long as it exists, all files that were merged since
        // then use disk space.
        let tables = || {
            self.call("listing tables", || {
                let version = self.tree.current_version();
                Ok(version
                    .iter_tables()
                    .map(|table| (table.id(), table.checksum()))
                    .collect::<Vec<_>>())
            })
        };

        // Opening the store depends on the manifest, so it is verified as well.
        drop(self.files()?);
        let mut buffer = vec![0; VERIFY_READ_BYTES];
        for (id, checksum) in tables()? {
            let path = self.path.join(TABLES).join(id.to_string());
            let failed = |cause: std::io::Error| match cause.raw_os_error() {
                // The device has lost the data.
                Some(EIO) => corrupt(&path, format!("it cannot be read: {cause}")),
                _ => StoreError::Io {
                    path: path.clone(),
                    operation: "verifying a table",
                    cause: cause.to_string(),
                },
            };

            let mut file = match File::open(&path) {
                Ok(file) => file,
                Err(cause) if cause.kind() == ErrorKind::NotFound => {
                    if tables()?.iter().any(|(found, _)| *found == id) {
                        return Err(corrupt(&path, "it is missing".to_owned()));
                    }
                    // A compaction has merged this table into others meanwhile.
                    continue;
                }
                Err(cause) => return Err(failed(cause)),
            };

            // Reading from the page cache would not test the device, so evict the pages first. If
            // that fails, the cached data is verified.
            fadvise(&file, 0, None, Advice::DontNeed).ok();

            let mut hash = Xxh3Default::new();
            loop {
                let read = file.read(&mut buffer).map_err(failed)?;
                if read == 0 {
                    break;
                }

                hash.update(&buffer[..read]);
                if !keep_going(read as u64) {
                    return Ok(());
                }
            }

            if hash.digest128() != checksum.into_u128() {
                return Err(corrupt(&path, "its checksum is wrong".to_owned()));
            }
        }

        Ok(())
    }

    /// Returns the files of the latest version, and a guard that keeps them on disk.
    pub(super) fn files(&self) -> Result<(Vec<StoreFile>, impl Send + use<>), StoreError> {
        loop {
            let version = self.call("listing tables", || Ok(self.tree.current_version()))?;
            let found = manifest::read_manifest(&self.path);
            let (current, manifest) = match found {
                Ok(Some((current, manifest))) if current.version == version.id() => {
                    (current, manifest)
                }
                // A compaction has replaced this version meanwhile.
                _ if self.tree.current_version().id() != version.id() => continue,
                Err(error) => return Err(error),
                Ok(_) => {
                    let what = format!("`current` does not name version {}", version.id());
                    return Err(corrupt(&self.path, what));
                }
            };

            let mut files = vec![
                StoreFile {
                    name: CURRENT.to_owned(),
                    source: FileSource::Inline(current.encode()),
                },
                StoreFile { name: current.manifest_name(), source: FileSource::Inline(manifest) },
            ];

            files.extend(version.iter_tables().map(|table| {
                let name = format!("{TABLES}/{}", table.id());
                let path = self.path.join(&name);
                let hash = Some(table.checksum().into_u128());
                StoreFile { name, source: FileSource::OnDisk { path, hash } }
            }));
            return Ok((files, version));
        }
    }

    pub(super) fn level0_runs(&self) -> Result<usize, StoreError> {
        self.call("counting tables", || Ok(self.tree.l0_run_count()))
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.tree.disk_space()
    }

    /// Returns the visible value of a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let _reading = self.gate.read();
        let at = seqno(self.visible());
        let value = self.call("reading", || self.tree.get(key, at))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns the visible entries from `from` up to, but not including, `to`.
    pub(super) fn range(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + Send + 'static {
        let _opening = self.gate.read();
        let at = seqno(self.visible());
        self.entries(from, to, at)
    }

    /// Returns all entries of a range, whether visible or not. Used to open the store.
    pub(super) fn newest_range(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + Send + 'static {
        self.entries(from, to, SeqNo::MAX)
    }

    fn entries(
        &self,
        from: &[u8],
        to: &[u8],
        at: SeqNo,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + Send + 'static {
        let path = self.path.clone();

        // No key is longer, so the shortened bounds select the same keys. The crate asserts a limit
        // of 64 KiB.
        let from = from.get(..MAX_BOUND_BYTES).unwrap_or(from);
        let to = to.get(..MAX_BOUND_BYTES).unwrap_or(to);
        let opened = self.call("reading", || {
            if from >= to {
                return Ok(None);
            }
            Ok(Some(self.tree.range::<&[u8], _>(from..to, at, None)))
        });

        let (mut entries, mut failed) = match opened {
            Ok(entries) => (entries, None),
            Err(error) => (None, Some(error)),
        };
        std::iter::from_fn(move || {
            if let Some(error) = failed.take() {
                return Some(Err(error));
            }

            let next = call_tree(&path, "reading", || {
                entries.as_mut().and_then(Iterator::next).map(Guard::into_inner).transpose()
            });
            match next {
                Ok(None) => None,
                Ok(Some((key, value))) => {
                    Some(Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))))
                }
                Err(error) => {
                    entries = None;
                    Some(Err(error))
                }
            }
        })
    }

    /// Returns the number below which entries may be dropped in favour of newer ones; see the
    /// documentation of the module.
    fn threshold(&self) -> SeqNo {
        let threshold = seqno(self.visible());
        // ORDER: readers that began below the threshold are done before anything is dropped.
        drop(self.gate.write());
        threshold
    }

    fn call<T>(
        &self,
        operation: &'static str,
        run: impl FnOnce() -> lsm_tree::Result<T>,
    ) -> Result<T, StoreError> {
        call_tree(&self.path, operation, run)
    }
}

pub(super) fn io_error(path: &Path, operation: &'static str, cause: &std::io::Error) -> StoreError {
    StoreError::Io { path: path.to_owned(), operation, cause: cause.to_string() }
}

pub(super) fn corrupt(path: &Path, what: String) -> StoreError {
    StoreError::Corrupt { place: path.display().to_string(), what }
}

/// Calls the crate. Converts its errors, and its panics about corrupt files, into [`StoreError`].
fn call_tree<T>(
    path: &Path,
    operation: &'static str,
    run: impl FnOnce() -> lsm_tree::Result<T>,
) -> Result<T, StoreError> {
    let cause = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(lsm_tree::Error::Io(cause))) if is_disk_full(&cause) => {
            let cause = cause.to_string();
            return Err(StoreError::DiskFull { path: path.to_owned(), operation, cause });
        }
        Ok(Err(lsm_tree::Error::Io(cause))) => cause.to_string(),
        Ok(Err(cause)) => cause.to_string(),
        Err(panic) => {
            format!("an internal check of the tree failed: {}", panic_message(panic.as_ref()))
        }
    };
    Err(StoreError::Io { path: path.to_owned(), operation, cause })
}

fn is_disk_full(cause: &std::io::Error) -> bool {
    matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}
