//! Methods for durable writes: system calls, page cache or direct I/O, and queue depth.
//!
//! All methods give the guarantees of the [`Disk`](super::Disk) trait; they differ in speed only.
//! [`super::choose_method()`] picks one for a directory.

use std::fmt;
use std::str::FromStr;

/// Mechanism that submits writes to the operating system.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Backend {
    /// Threads that block in a vectored write.
    Plain,
    /// An io_uring for writes of more than 64 KiB, and for smaller ones while no thread is free.
    /// Threads do everything else.
    IoUring,
}

/// Mechanism that makes a write durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SyncMode {
    /// The write itself, with `RWF_DSYNC`. Where a system lacks that, as macOS does, this works
    /// like [`SyncMode::Fdatasync`].
    Dsync,
    /// A call of `fdatasync` after the write, or of `F_FULLFSYNC` on macOS.
    Fdatasync,
}

/// Method for durable writes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct WriteMethod {
    /// Mechanism that submits the writes.
    pub backend: Backend,
    /// Whether writes bypass the page cache (`O_DIRECT`), if the file system supports it.
    pub direct: bool,
    /// Mechanism that makes them durable.
    pub sync_mode: SyncMode,
    /// Largest number of writes in flight.
    pub in_flight: usize,
}

#[doc(hidden)]
impl WriteMethod {
    /// Threads that write through the page cache: works everywhere.
    pub const BUFFERED: Self =
        Self { backend: Backend::Plain, direct: false, sync_mode: SyncMode::Dsync, in_flight: 2 };
    /// Threads with direct I/O.
    pub const DIRECT: Self = Self { direct: true, ..Self::BUFFERED };
    /// An io_uring with direct I/O.
    pub const RING: Self = Self { backend: Backend::IoUring, ..Self::DIRECT };
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "plain",
            Self::IoUring => "io_uring",
        })
    }
}

impl FromStr for Backend {
    type Err = UnknownBackend;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "plain" => Ok(Self::Plain),
            "io_uring" => Ok(Self::IoUring),
            other => Err(UnknownBackend { name: other.to_owned(), choices: "plain or io_uring" }),
        }
    }
}

/// A name, such as the value of `OUTRIGGER_WAL_BACKEND`, belongs to no known backend.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{name:?} is not a log backend; use {choices}")]
pub struct UnknownBackend {
    pub(super) name: String,
    pub(super) choices: &'static str,
}

impl fmt::Display for WriteMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { backend, direct, sync_mode, in_flight } = self;
        let cache = if *direct { "O_DIRECT" } else { "buffered" };
        let sync_mode = match sync_mode {
            SyncMode::Dsync => "RWF_DSYNC",
            SyncMode::Fdatasync => "fdatasync",
        };
        write!(f, "{backend}, {cache}, {sync_mode}, {in_flight} in flight")
    }
}
