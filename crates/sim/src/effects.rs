//! What the store of a simulated replica reports to the checker.

use bytes::Bytes;
use outrigger_wal::Lsn;

/// The name of a write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct WriteId {
    pub(crate) client: u64,
    pub(crate) sequence: u64,
}

/// What a store knows of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteStatus {
    /// The write has not been in the log, but may still arrive.
    Unknown,
    Applied,
    /// The write has no effect, even if it arrives later.
    Refused,
    /// The write is older than what the store remembers.
    Forgotten,
}

/// A record that the store received.
#[derive(Clone, Debug)]
pub(crate) struct AppliedRecord {
    pub(crate) lsn: Lsn,
    pub(crate) digest: u64,
}

/// The effect of an applied record.
#[derive(Clone, Debug)]
pub(crate) struct WriteEffect {
    pub(crate) lsn: Lsn,
    pub(crate) write_id: WriteId,
    /// The row that the record writes, and a digest of its value; `None` if the record has no
    /// effect.
    pub(crate) effect: Option<(Bytes, u64)>,
}
