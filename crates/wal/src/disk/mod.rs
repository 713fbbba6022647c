//! Disk abstraction: the file operations that the log submits, and their completions.
//!
//! Every implementation guarantees:
//!
//! - Operations may complete in any order.
//! - A completed `Write { dsync: true }` or `Sync` is durable.
//! - A name that `Create`, `Rename` or `Remove` changed is durable only after a `SyncDir` of its
//!   directory.
//! - An operation owns its buffers until its completion is reaped.
//! - An operation that completes with [`DiskError::Refused`] can be submitted again.
//!
//! Implementations: [`PlainDisk`] (files), `MemoryDisk`, and the simulator's. File names are
//! derived from a [`FileId`] only, never from a peer's input.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use crate::lsn::Lsn;

mod blocking;
pub(crate) mod lock;
#[cfg(feature = "testing")]
pub(crate) mod memory;
pub(crate) mod method;
pub(crate) mod method_choice;
pub(crate) mod plain;
mod private;
mod probe;
mod retries;
mod shortage;
mod volume;

pub use crate::platform::{evict, read_ahead};
pub use blocking::{BlockingDisk, DiskExt};
pub use lock::{DirLock, LOCK_NAME, LockError};
#[cfg(feature = "testing")]
pub use memory::{MemoryDisk, Page, SparseBytes};
pub use method::{Backend, SyncMode, UnknownBackend, WriteMethod};
pub use method_choice::{MethodConstraints, choose_method};
pub use plain::{
    InlineDisk, OpenDirectory, PlainDisk, PlainOptions, free_bytes, link, make_dir, move_to,
    remove_all, replace,
};
pub use private::{check_key, create_private, private_options, write_private};
pub use probe::{PROBE_NAME, Probe};
pub use retries::Retries;
pub use shortage::Shortage;
pub use volume::{NEW_DISK_NAME, VOLUME_DIR, is_log_entry, is_mount_point, is_volume_entry};

/// Id of a submitted operation. The caller chooses it, unique among the operations in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpId(pub u64);

/// Directory of one instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Dir {
    /// The log: segments, prepared segments, and the clean-close mark.
    Log,
    /// `saved/` below the log's directory: bytes that recovery, or a replica's truncation,
    /// removed from the log.
    Saved,
    /// Files of the instance that are not log: the control file, and the state and chunks of a
    /// rebuild.
    Instance,
}

/// The names of the two [`FileId::Control`] files.
pub const CONTROL_NAMES: [&str; 2] = ["control-0", "control-1"];
/// The name of [`FileId::ControlNew`].
pub const CONTROL_NEW_NAME: &str = "control-new";
/// The name of [`FileId::Rebuild`].
pub const REBUILD_NAME: &str = "rebuild";
/// The name of [`FileId::RebuildNew`].
pub const REBUILD_NEW_NAME: &str = "rebuild-new";

/// File of one instance; determines the file's name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileId {
    /// The segment with this number (start LSN / segment size): `{:016x}.seg`.
    Segment(u64),
    /// A zero-filled file that becomes a segment by a rename: `prepared-{:04x}.tmp`.
    Prepared(u32),
    /// The rewritten version of a segment, before it replaces the segment by a rename:
    /// `{:016x}.fresh`. A segment that recovery is removing has this name, too.
    RewrittenSegment(u64),
    /// The clean-close mark: `clean`.
    CleanMark,
    /// Bytes that were saved before they were zeroed, by their LSN and a serial number:
    /// `{:016x}-{:04x}.cut`.
    Saved(Lsn, u32),
    /// Slot 0 or 1 of the control file: `control-{0,1}`.
    Control(u8),
    /// The next version of a control slot, before a rename: `control-new`.
    ControlNew,
    /// Progress of a rebuild: `rebuild`. The instance does not start while this file exists.
    Rebuild,
    /// The next version of that file, before a rename: `rebuild-new`.
    RebuildNew,
}

impl FileId {
    /// Temporary name of the clean-close mark. Recovery removes a file with this name.
    #[doc(hidden)]
    pub const NEW_CLEAN_MARK: Self = Self::Prepared(u32::MAX);

    /// Temporary name of a repaired segment, before it replaces the corrupt one. Recovery removes a
    /// file with this name.
    #[doc(hidden)]
    pub const REPAIRED_SEGMENT: Self = Self::Prepared(u32::MAX - 3);

    /// Marker file: exists while the name of a rewritten segment may be in the page cache only.
    pub(crate) const UNSYNCED_NAMES: Self = Self::Prepared(u32::MAX - 2);

    /// Marker file: exists only while every complete segment of a standalone log has a successor.
    pub(crate) const SUCCESSOR_MARK: Self = Self::Prepared(u32::MAX - 4);

    /// Returns the directory that holds the file.
    #[must_use]
    pub const fn dir(self) -> Dir {
        match self {
            Self::Segment(_) | Self::Prepared(_) | Self::RewrittenSegment(_) | Self::CleanMark => {
                Dir::Log
            }
            Self::Saved(..) => Dir::Saved,
            Self::Control(_) | Self::ControlNew | Self::Rebuild | Self::RebuildNew => Dir::Instance,
        }
    }

    /// Returns the file's name within its directory.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Self::Segment(n) => format!("{n:016x}.seg"),
            Self::Prepared(n) => format!("prepared-{n:04x}.tmp"),
            Self::RewrittenSegment(n) => format!("{n:016x}.fresh"),
            Self::CleanMark => "clean".to_owned(),
            Self::Saved(at, n) => format!("{:016x}-{n:04x}.cut", at.0),
            Self::Control(slot) => format!("control-{slot}"),
            Self::ControlNew => CONTROL_NEW_NAME.to_owned(),
            Self::Rebuild => REBUILD_NAME.to_owned(),
            Self::RebuildNew => REBUILD_NEW_NAME.to_owned(),
        }
    }

    /// Returns the file with this name in `dir`; `None` for a foreign name.
    #[doc(hidden)]
    #[must_use]
    pub fn parse(dir: Dir, name: &str) -> Option<Self> {
        let hex = |text: &str| u64::from_str_radix(text, 16).ok();
        let hex32 = |text: &str| u32::from_str_radix(text, 16).ok();
        let id = match dir {
            Dir::Log if name == "clean" => Self::CleanMark,
            Dir::Log => {
                if let Some(stem) = name.strip_suffix(".seg") {
                    Self::Segment(hex(stem)?)
                } else if let Some(stem) = name.strip_suffix(".fresh") {
                    Self::RewrittenSegment(hex(stem)?)
                } else {
                    Self::Prepared(hex32(name.strip_prefix("prepared-")?.strip_suffix(".tmp")?)?)
                }
            }
            Dir::Saved => {
                let (at, serial) = name.strip_suffix(".cut")?.split_once('-')?;
                Self::Saved(Lsn(hex(at)?), hex32(serial)?)
            }
            Dir::Instance => match name {
                _ if name == CONTROL_NAMES[0] => Self::Control(0),
                _ if name == CONTROL_NAMES[1] => Self::Control(1),
                CONTROL_NEW_NAME => Self::ControlNew,
                REBUILD_NAME => Self::Rebuild,
                REBUILD_NEW_NAME => Self::RebuildNew,
                _ => return None,
            },
        };
        (id.name() == name).then_some(id)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl fmt::Debug for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One operation on a disk.
#[derive(Clone, Debug)]
pub enum DiskOp {
    /// Writes `parts` one after the other from offset `at`, and extends the file if necessary.
    /// With `dsync`, the operation completes only when the bytes are durable.
    Write {
        /// The file.
        file: FileId,
        /// Offset of the first byte.
        at: u64,
        /// The bytes; the operation owns them until its completion is reaped.
        parts: Vec<Bytes>,
        /// Whether the bytes must be durable at the completion.
        dsync: bool,
    },
    /// Writes zeros. They are not durable before a `Sync`.
    Zero {
        /// The file.
        file: FileId,
        /// Offset of the first byte.
        at: u64,
        /// Number of bytes.
        len: u64,
    },
    /// Extends a file with space that reads as zeros, without writing them where the file system
    /// allows that safely (`fallocate`). The space is not durable before a `Sync`, and a failure may leave
    /// a part of it. The first durable write to each page takes longer than after a `Zero`, because
    /// it also changes the file's metadata.
    Allocate {
        /// The file.
        file: FileId,
        /// The current length of the file.
        at: u64,
        /// Number of bytes, more than zero.
        len: u64,
    },
    /// Makes all earlier writes to the file durable, its size included (`fdatasync`).
    Sync(FileId),
    /// Reads bytes; returns fewer than `len` at the end of the file.
    Read {
        /// The file.
        file: FileId,
        /// Offset of the first byte.
        at: u64,
        /// Largest number of bytes to read.
        len: u32,
    },
    /// Reads bytes from the device itself. The page cache keeps showing bytes that it failed to
    /// write, so an ordinary read cannot find such a loss. Dirty pages in the range are written
    /// first, and are durable after a [`DiskOp::Sync`] of the file.
    ///
    /// Offset and length must be multiples of the page size. The operation fails where the bytes
    /// are not known to come from the device.
    ReadDevice {
        /// The file.
        file: FileId,
        /// Offset of the first byte.
        at: u64,
        /// Largest number of bytes to read.
        len: u32,
    },
    /// Creates an empty file, or empties an existing one.
    Create(FileId),
    /// Renames the first file to the second within one directory, and replaces an existing one.
    Rename(FileId, FileId),
    /// Removes the file; succeeds if there is none.
    Remove(FileId),
    /// Makes creations, renames and removals in the directory durable.
    SyncDir(Dir),
    /// Returns the size of a file in bytes, or `None` if there is none.
    Len(FileId),
    /// Lists a directory: the log's own files and the foreign names, both sorted.
    List(Dir),
}

/// Result of a completed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOutput {
    /// Success of `Write`, `Zero`, `Allocate`, `Sync`, `Create`, `Rename`, `Remove` or `SyncDir`.
    Done,
    /// The bytes of a `Read` or `ReadDevice`.
    Bytes(Bytes),
    /// Result of `Len`.
    Len(Option<u64>),
    /// Result of `List`.
    Files {
        /// Files whose names [`FileId::parse`] knows, sorted.
        ours: Vec<FileId>,
        /// All other names, sorted; the log never touches these files.
        foreign: Vec<String>,
    },
}

/// Error of a disk operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// The device or file system reported an error.
    #[error("{file}: {operation} failed: {cause}")]
    Failed {
        /// The file or directory.
        file: String,
        /// The operation that failed.
        operation: &'static str,
        /// Error text of the operating system.
        cause: String,
    },
    /// The device is full.
    #[error("{file}: {operation} failed because the disk is full; free some space")]
    NoSpace {
        /// The file or directory.
        file: String,
        /// The operation that failed.
        operation: &'static str,
    },
    /// The operating system lacked descriptors, memory or threads. No write or fsync has failed, so
    /// the operation can be repeated.
    #[error("{file}: {operation} has to wait, because {shortage}")]
    Refused {
        /// The file or directory.
        file: String,
        /// The operation that was refused.
        operation: &'static str,
        /// What was lacking. A full disk is reported as [`Self::NoSpace`] instead.
        shortage: Shortage,
    },
    /// The file does not exist.
    #[error("{file}: not found")]
    NotFound {
        /// The file.
        file: String,
    },
    /// The disk was closed, or has crashed in a simulation.
    #[error("the disk is closed")]
    Closed,
}

impl DiskError {
    /// Wraps the error of a call that has written nothing if it fails, such as opening, listing or
    /// reading.
    #[doc(hidden)]
    #[must_use]
    pub fn of_open(path: &Path, operation: &'static str, error: &io::Error) -> Self {
        match Shortage::of(error) {
            Some(shortage) if shortage != Shortage::DiskSpace && Self::within(error).is_none() => {
                Self::Refused { file: path.display().to_string(), operation, shortage }
            }
            _ => Self::of_write(path, operation, error),
        }
    }

    /// Wraps the error of a call that may have changed a file in part, such as a write or an fsync.
    #[doc(hidden)]
    #[must_use]
    pub fn of_write(path: &Path, operation: &'static str, error: &io::Error) -> Self {
        if let Some(fault) = Self::within(error) {
            return fault.clone();
        }

        let file = path.display().to_string();
        if Shortage::of(error) == Some(Shortage::DiskSpace) {
            Self::NoSpace { file, operation }
        } else if error.kind() == ErrorKind::NotFound {
            Self::NotFound { file }
        } else {
            Self::Failed { file, operation, cause: error.to_string() }
        }
    }

    /// Returns the error for a thread that could not be started.
    #[doc(hidden)]
    #[must_use]
    pub fn no_thread(name: &str) -> Self {
        let file = format!("the {name} thread");
        Self::Refused { file, operation: "start", shortage: Shortage::Threads }
    }

    /// Returns what the operating system lacked, if that was the cause.
    #[must_use]
    pub const fn shortage(&self) -> Option<Shortage> {
        match self {
            Self::NoSpace { .. } => Some(Shortage::DiskSpace),
            Self::Refused { shortage, .. } => Some(*shortage),
            _ => None,
        }
    }

    fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<DiskError> for io::Error {
    fn from(fault: DiskError) -> Self {
        Self::other(fault)
    }
}

/// A disk with asynchronous operations, which complete in any order.
pub trait Disk: Send {
    /// Starts an operation. Never blocks on the device.
    fn submit(&mut self, op: OpId, io: DiskOp);

    /// Performs an operation before it returns, if the disk can: for a caller that would wait for
    /// it anyway. The completion is reaped like any other.
    fn submit_and_wait(&mut self, op: OpId, io: DiskOp) {
        self.submit(op, io);
    }

    /// Waits until no write of a dead process is still on its way to the file. Direct I/O that a
    /// killed process has started can reach the device after the process and its locks are gone.
    /// The default does nothing.
    fn wait_for_orphaned_writes(&mut self, file: FileId) -> Result<(), DiskError> {
        let _ = file;
        Ok(())
    }

    /// Returns the offset from which the file can be overwritten in place. A write before it may
    /// need new space, because the file has a hole there, shares its space with a copy, or is
    /// subject to copy-on-write. The default is 0.
    fn shared_bytes(&mut self, file: FileId) -> Result<u64, DiskError> {
        let _ = file;
        Ok(0)
    }

    /// Moves completed operations into `done`. With `wait`, blocks until there is at least one or
    /// that time has passed; with `None`, returns at once.
    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    );
}
