//! Options of the simulated disk: latency, fault rates and capacity.

use std::ops::Range;

use outrigger_wal::internals::disk::DiskOp;

/// Options of a [`super::SimDisk`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SimDiskOptions {
    /// The seed of all random decisions.
    pub seed: u64,
    /// How long operations take.
    pub latency: Latency,
    /// How often operations fail.
    pub faults: FaultRates,
    /// The probability, per mille, that an operation which may have to open a file is refused,
    /// as in a process without free descriptors.
    pub refusal_per_mille: u32,
    /// The capacity in bytes; `None` means unlimited.
    pub capacity_bytes: Option<u64>,
    /// Whether all queued operations complete when they are reaped, in random order. Otherwise the
    /// simulator completes them with [`super::SimDisk::advance`].
    pub immediate: bool,
    /// The probability, per mille, that the operating system writes a dirty page before it is
    /// overwritten. A power cut can therefore leave an older version of a page.
    pub writeback_per_mille: u32,
    /// Whether a power cut loses only the latest changes of names, as in a journaling file system.
    /// By default it can lose any of them.
    pub ordered_names: bool,
}

impl SimDiskOptions {
    /// Returns an unlimited disk without faults that a simulator drives.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            latency: Latency::default(),
            faults: FaultRates::default(),
            refusal_per_mille: 0,
            capacity_bytes: None,
            immediate: false,
            writeback_per_mille: 300,
            ordered_names: false,
        }
    }

    /// Returns the same for synchronous callers.
    #[must_use]
    pub fn immediate(seed: u64) -> Self {
        Self { immediate: true, ..Self::new(seed) }
    }

    outrigger_wal::setters! {
        with_latency(latency: Latency);
        with_faults(faults: FaultRates);
        with_capacity_bytes(capacity_bytes: Option<u64>);
        with_immediate(immediate: bool);
        with_writeback_per_mille(writeback_per_mille: u32);
        with_ordered_names(ordered_names: bool);
    }
}

/// The duration of operations, in simulated microseconds.
#[derive(Clone, Debug)]
pub struct Latency {
    /// Reads, lengths and lists.
    pub read_micros: Range<u64>,
    /// Zeros, and writes that need not be durable.
    pub write_micros: Range<u64>,
    /// Durable writes, and syncs of files and directories.
    pub sync_micros: Range<u64>,
    /// Creations, renames and removals.
    pub name_micros: Range<u64>,
    /// The probability that an operation is slow, per mille.
    pub slow_per_mille: u32,
    /// The additional duration of a slow operation.
    pub slow_micros: Range<u64>,
}

impl Default for Latency {
    fn default() -> Self {
        Self {
            read_micros: 20..200,
            write_micros: 5..50,
            sync_micros: 100..1000,
            name_micros: 20..200,
            slow_per_mille: 5,
            slow_micros: 1000..20_000,
        }
    }
}

/// The probability that an operation fails, per mille, by kind.
#[derive(Clone, Copy, Default, Debug)]
pub struct FaultRates {
    /// See [`OpKind::Read`].
    pub read_per_mille: u32,
    /// See [`OpKind::Write`].
    pub write_per_mille: u32,
    /// See [`OpKind::Sync`].
    pub sync_per_mille: u32,
    /// See [`OpKind::Name`].
    pub name_per_mille: u32,
}

impl FaultRates {
    pub(super) const fn of(self, kind: OpKind) -> u32 {
        match kind {
            OpKind::Read => self.read_per_mille,
            OpKind::Write => self.write_per_mille,
            OpKind::Sync => self.sync_per_mille,
            OpKind::Name => self.name_per_mille,
        }
    }
}

/// The kinds of operations that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OpKind {
    /// `Read` and `ReadDevice`: they return nothing.
    Read,
    /// `Write`, `Zero` and `Allocate`: any prefix of the bytes may have been written.
    Write,
    /// `Sync` and `SyncDir`: a part became durable, and everything counts as clean afterwards.
    Sync,
    /// `Create`, `Rename` and `Remove`: nothing happened.
    Name,
}

impl OpKind {
    /// Returns the kind of an operation, or `None` for `Len` and `List`, which never fail.
    #[must_use]
    pub const fn of(io: &DiskOp) -> Option<Self> {
        match io {
            DiskOp::Read { .. } | DiskOp::ReadDevice { .. } => Some(Self::Read),
            DiskOp::Write { .. } | DiskOp::Zero { .. } | DiskOp::Allocate { .. } => {
                Some(Self::Write)
            }
            DiskOp::Sync(_) | DiskOp::SyncDir(_) => Some(Self::Sync),
            DiskOp::Create(_) | DiskOp::Rename(..) | DiskOp::Remove(_) => Some(Self::Name),
            DiskOp::Len(_) | DiskOp::List(_) => None,
        }
    }
}
